//! Saves and restores some agents, as `ctl backups add` and `ctl restore --replace --only` do.

use std::rc::Rc;

use dist_agent::agents::{Cost, Restorer, UntypedAgents};
use dist_agent::quotas::state::RestoreStep;
use dist_agent::{AgentId, Agents};
use dist_agent_backup::Error;
use dist_agent_backup::format::Block;
use dist_agent_backup::nodes::Request;
use dist_agent_backup::repository::Name;
use dist_agent_backup::restore::{self, Only, Options, Report};

use super::requests::{Requests, TIMEOUT};
use crate::cluster::PATIENT;
use crate::job::{Call, Job, Link, Tamper};
use crate::points::{Repository, explained, fetch};

/// A block also stops the other workloads, which must retry.
const BLOCKING_PERCENT: usize = 25;

/// A point, and the agents that will be restored from it.
#[derive(Clone)]
pub struct Backup {
    repository: Repository,
    point: Name,
    ids: Vec<AgentId>,
}

/// A restore that has replaced its agents. Their timers and effects still wait.
pub struct Restoring<'a> {
    job: Job<'a, Result<Report, Error>>,
}

/// The agents call only each other, and go back to one moment. So their pending calls must run exactly once, as in a
/// new cluster, although `ctl` cannot know that.
struct SendsCalls {
    /// Only the HTTP interface can make the restore of a part block the clients.
    block_clients: bool,
}

impl Tamper for SendsCalls {
    fn request(&self, request: &mut Request) {
        match request {
            Request::BeginRestore(begin) => begin.block_clients = self.block_clients,
            Request::Release(release) => release.send_effects = true,
            _ => {}
        }
    }
}

impl Backup {
    pub async fn take(requests: &mut Requests<'_>, repository: &Repository, ids: &[AgentId]) -> Self {
        let point = repository.add(requests.cluster, &mut requests.random, Rc::new(())).await;
        Self { repository: repository.clone(), point, ids: ids.to_vec() }
    }

    pub fn has_pages(&self) -> bool {
        let is_own = |agent: &str| self.ids.iter().any(|id| id.as_stored() == agent);
        self.repository
            .blocks(self.point)
            .iter()
            .any(|block| matches!(block, Block::Rows { agent, .. } if is_own(agent)))
    }

    pub async fn restore(&self, requests: &mut Requests<'_>) {
        self.write(requests, false).await.finish().await;
    }

    /// Also checks that the cluster's record of the restore, and its block, have survived the faults.
    pub async fn begin_restore<'a>(&self, requests: &mut Requests<'a>) -> Restoring<'a> {
        let blocks_clients = requests.random.percent(BLOCKING_PERCENT);
        let (name, restoring) = self.run(requests, blocks_clients, is_after_writing).await;
        let read = async |agents: Agents| Restorer::new(&agents).restores(TIMEOUT).await;
        let restores = requests.operate("a read of the restores", read).await;
        let own = restores.unfinished.iter().find(|restore| restore.name == name);
        assert_eq!(own.map(|restore| restore.blocks_clients), Some(blocks_clients), "{name}: {restores:?}");
        if blocks_clients {
            let admit = async |agents: Agents, id: AgentId| {
                UntypedAgents::new(&agents).check_admission(&id, None, Cost::Command, TIMEOUT).await
            };
            let request = |agents| admit(agents, self.ids[0].clone());
            let admitted = requests.cluster.anywhere(&mut requests.random, request).await;
            assert!(admitted.is_err(), "a command has passed the block of {name}");
        }
        restoring
    }

    /// Kills a restore before its first agent, and gives it up. Rows may be back on the disks.
    pub async fn abandon_restore(&self, requests: &mut Requests<'_>) {
        let has_agents = |bytes: &[u8]| matches!(Block::from_bytes(bytes), Ok(Block::Agents { .. }));
        let stops = |request: &Request| matches!(request, Request::Restore { block, .. } if has_agents(block));
        let (name, _) = self.run(requests, false, stops).await;
        let end = async |agents: Agents, name| {
            Restorer::new(&agents).change_restores(&[RestoreStep::End(name)], TIMEOUT).await
        };
        requests.operate("the end of a restore", |agents| end(agents, name.clone())).await;
    }

    async fn write<'a>(&self, requests: &mut Requests<'a>, block_clients: bool) -> Restoring<'a> {
        self.run(requests, block_clients, is_after_writing).await.1
    }

    /// Runs the restore until it is about to send a certain request. Also returns its name.
    async fn run<'a>(
        &self,
        requests: &mut Requests<'a>,
        block_clients: bool,
        stops: impl Fn(&Request) -> bool,
    ) -> (String, Restoring<'a>) {
        let only = Only::new(&Vec::from_iter(self.ids.iter().map(AgentId::to_string)), &[]).unwrap();
        let options = Options { only, replace: true, timeout: PATIENT.timeout, ..Options::default() };
        let (cluster, mut name) = (requests.cluster, String::new());
        let attempt = async || {
            let (options, point) = (options.clone(), self.point);
            let restore = move |link: &Link| restore::run(link, &fetch(link, point)?, options);
            let mut job = Job::new(
                (cluster, &mut requests.random),
                &self.repository.store,
                Rc::new(SendsCalls { block_clients }),
                restore,
            );
            let is_stop = |call: &Call| {
                if let Some(Request::BeginRestore(begin)) = call.request() {
                    name.clone_from(&begin.name);
                }
                call.request().is_some_and(&stops)
            };
            let result = job.run_until(is_stop).await;
            job.settle().await;
            match result {
                None => Ok(Restoring { job }),
                Some(Ok(report)) => panic!("the restore has ended early: {report:?}"),
                Some(Err(error)) => Err(explained(cluster, &error)),
            }
        };
        let restoring = PATIENT.until("a restore", attempt).await;
        (name, restoring)
    }
}

impl Restoring<'_> {
    pub async fn finish(mut self) {
        let report = self.job.run_until(|_| false).await.unwrap().unwrap();
        assert_eq!(report.failed.count, 0, "{report:?}");
        self.job.settle().await;
    }
}

fn is_after_writing(request: &Request) -> bool {
    matches!(request, Request::Release(_) | Request::EndRestore(_))
}
