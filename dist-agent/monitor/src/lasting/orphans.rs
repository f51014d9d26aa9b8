//! Finds *orphans*: agents whose module no node has. They can only appear when a module disappears. So one node lists
//! the agents after each change of the modules, and from then on only checks that its examples still exist.

use std::collections::BTreeSet;
use std::time::Duration;

use checked_locks::Mutex;
use dist_agent_api::bodies::{Problem, Severity};
use dist_agent_core::agents::listing::first_agents;
use dist_agent_core::agents::nodes::modules_of;
use dist_agent_core::agents::{Agents, Inspector};
use dist_agent_core::id::AgentId;
use raft_fleet::info::NodeState;
use tokio::time::{Instant, sleep};

use super::surveyed_nodes;
use crate::problems::BuildProblem as _;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// A listing is followed by a pause of this many times its duration.
const PAUSE_FACTOR: u32 = 4;

/// One orphan of each module.
#[derive(Default)]
pub(super) struct Orphans(Mutex<Vec<AgentId>>);

impl Orphans {
    pub(super) async fn follow(&self, agents: impl Fn() -> Option<Agents>) {
        let (mut listed_with, mut pause) = (None, Duration::ZERO);
        loop {
            sleep(CHECK_INTERVAL + std::mem::take(&mut pause)).await;
            let agents = agents();
            let kv = agents.as_ref().and_then(Agents::kv).filter(|kv| surveyed_nodes(kv.fleet()).is_some());
            let Some((agents, kv)) = agents.as_ref().zip(kv) else {
                (*self.0.lock(), listed_with) = Default::default();
                continue;
            };
            let mut nodes = kv.fleet().nodes();
            nodes.retain(|node| node.state != NodeState::Dead);
            let known = BTreeSet::from_iter(nodes.iter().flat_map(modules_of).map(|(module, _)| module.to_owned()));
            if listed_with.as_ref() == Some(&known) && self.all_exist(agents).await {
                continue;
            }
            let began = Instant::now();
            if let Ok(agents) = first_agents(kv).await {
                *self.0.lock() = agents.into_values().filter(|id| !known.contains(id.module())).collect();
                listed_with = Some(known);
            }
            pause = began.elapsed() * PAUSE_FACTOR;
        }
    }

    async fn all_exist(&self, agents: &Agents) -> bool {
        let examples = self.0.lock().clone();
        for id in examples {
            if matches!(Inspector::new(agents).is_orphan(&id, CHECK_INTERVAL).await, Ok(false)) {
                return false;
            }
        }
        true
    }

    pub(super) fn problems(&self) -> Vec<Problem> {
        let problem = |id: &AgentId| {
            let module = id.module();
            let message = format!(
                "no node has the module {module:?}, but it still has agents, such as {id}. Their data is intact, but \
                 they cannot run, and this program cannot restore a backup that contains them. Run a program with \
                 that module. Or, to delete these agents, add --end to the command that lists them"
            );
            let problem = Problem::new(Severity::Critical, "module_missing", module, message);
            problem.command(format!("ctl agents --module {module}"))
        };
        self.0.lock().iter().map(problem).collect()
    }
}
