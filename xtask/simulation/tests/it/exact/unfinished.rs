//! Records a restore in the cluster, and checks that the record and its block survive the faults. A block also stops
//! the other workloads, which must retry.

use dist_agent::agents::Cost;
use dist_agent::quotas::state::RestoreStep;
use dist_agent::{AgentId, Agents};

use super::requests::{Requests, TIMEOUT};

const BLOCKING_PERCENT: usize = 25;

pub struct Unfinished {
    id: AgentId,
    blocks_clients: bool,
}

impl Unfinished {
    pub async fn begin(requests: &mut Requests<'_>, id: AgentId) -> Self {
        let blocks_clients = requests.random.percent(BLOCKING_PERCENT);
        record(requests, RestoreStep::Begin { name: id.to_string(), is_whole: false, blocks_clients }).await;
        Self { id, blocks_clients }
    }

    pub async fn end(self, requests: &mut Requests<'_>) {
        let Self { id, blocks_clients } = self;
        let read = async |agents: Agents| agents.restores(TIMEOUT).await;
        let restores = requests.operate("a read of the restores", read).await;
        let own = restores.unfinished.iter().find(|restore| restore.name == id.to_string());
        assert_eq!(own.map(|restore| restore.blocks_clients), Some(blocks_clients), "{id}: {restores:?}");
        if blocks_clients {
            let admit = async |agents: Agents, id: AgentId| agents.admit(&id, None, Cost::Command, TIMEOUT).await;
            let admitted = requests.cluster.anywhere(&mut requests.random, |agents| admit(agents, id.clone())).await;
            assert!(admitted.is_err(), "a command for {id} has passed the block");
        }
        record(requests, RestoreStep::End(id.to_string())).await;
    }
}

async fn record(requests: &mut Requests<'_>, step: RestoreStep) {
    let change = async |agents: Agents, step| agents.change_restores(step, TIMEOUT).await;
    requests.operate(&format!("{step:?}"), |agents| change(agents, step.clone())).await;
}
