//! Finds the problems that one look at the node cannot show: refusals that last, replicas that keep lagging,
//! restores that have not ended, overdue backups, and agents without a module.

mod backups;
mod lagging;
mod orphans;
mod refusals;
mod restores;

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::time::{Duration, SystemTime};

use checked_locks::Mutex;
use dist_agent_api::bodies::{BackupStatus, Problem};
use dist_agent_core::agents::{Agents, Restorer, Saver};
use dist_agent_core::error::refusal::Refused;
use dist_agent_core::quotas::state::{Backups, Restores};
use raft_fleet::Fleet;
use raft_fleet::info::NodeState;
use tokio::time::Instant;

use self::lagging::LaggingReplicas;
use self::orphans::Orphans;
use self::refusals::RefusalStreaks;

/// The time between two readings of the counts of refusals.
const REFUSALS_INTERVAL: Duration = Duration::from_secs(1);

/// This node's observations so far.
#[derive(Default)]
pub(crate) struct Lasting {
    lagging: Mutex<LaggingReplicas>,
    orphans: Orphans,
    refusals: Mutex<RefusalStreaks>,
    restores: Mutex<Restores>,
    backups: Mutex<Option<Backups>>,
}

impl Lasting {
    /// Observes refusals and replicas until the future is dropped.
    pub(crate) async fn observe(&self, fleet: &Fleet) {
        let refusals = async {
            loop {
                let total = |reason| [Refused::Http, Refused::Program].map(|refused| refused.total(reason));
                self.refusals.lock().observe(total, Instant::now());
                tokio::time::sleep(REFUSALS_INTERVAL).await;
            }
        };
        tokio::join!(refusals, lagging::follow(&self.lagging, fleet));
    }

    /// Looks for agents without a module until the future is dropped. `agents` returns `None` unless the node serves.
    pub(crate) async fn find_orphans(&self, agents: impl Fn() -> Option<Agents>) {
        self.orphans.follow(agents).await;
    }

    /// The problems that only this node knows.
    pub(crate) fn of_this_node(&self, node: &str) -> Vec<Problem> {
        let mut problems = self.refusals.lock().problems(node);
        problems.extend(self.lagging.lock().problems());
        problems.extend(self.orphans.problems());
        problems
    }

    /// Asks the cluster for its unfinished restores. If there is no answer in time, the previous answer counts.
    pub(crate) async fn of_restores(&self, agents: &Agents, timeout: Duration) -> Vec<Problem> {
        if let Ok(restores) = Restorer::new(agents).restores(timeout).await {
            *self.restores.lock() = restores;
        }
        restores::problems(&self.restores.lock())
    }

    /// Asks the cluster for its backups. If there is no answer in time, the previous answer counts.
    pub(crate) async fn of_backups(&self, agents: &Agents, fleet: &Fleet, timeout: Duration) -> Vec<Problem> {
        if let Ok(answer) = Saver::new(agents).backups(timeout).await {
            *self.backups.lock() = Some(answer);
        }
        self.backups.lock().as_ref().map(|known| backups::problems(known, now_ms(fleet))).unwrap_or_default()
    }

    /// The backups as of the last [`Self::of_backups`], or `None` if they are unknown.
    pub(crate) fn backup_status(&self, fleet: &Fleet) -> Option<BackupStatus> {
        self.backups.lock().as_ref().map(|known| backups::status(known, now_ms(fleet)))
    }

    /// Like [`Self::backup_status`], but returns only the last backup's moment, or 0 if there is no backup.
    pub(crate) fn last_backup_ms(&self) -> Option<u64> {
        self.backups.lock().as_ref().map(|known| known.last.as_ref().map_or(0, |last| last.moment))
    }
}

/// One node surveys the whole cluster: among the reachable nodes with the newest program, the one with the lowest name.
/// If that is this node, returns the reachable nodes.
fn surveyed_nodes(fleet: &Fleet) -> Option<BTreeSet<String>> {
    let list = fleet.subscribe_nodes().get();
    let nodes = list.nodes.iter().filter(|node| node.unreachable_since.is_none() && node.info.state != NodeState::Dead);
    let reachable = BTreeSet::from_iter(nodes.map(|node| node.info.name.clone()));
    let candidates = fleet.upgrade().nodes.into_iter().filter(|node| reachable.contains(&node.name));
    let (_, surveyor) = candidates.map(|node| (Reverse(node.reads), node.name)).min()?;
    (surveyor == fleet.name().as_str()).then_some(reachable)
}

fn now_ms(fleet: &Fleet) -> u64 {
    fleet.store().clock().wall().as_millis()
}

fn wall_time(instant: Instant) -> SystemTime {
    SystemTime::now().checked_sub(instant.elapsed()).unwrap_or(SystemTime::UNIX_EPOCH)
}
