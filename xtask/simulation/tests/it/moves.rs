//! Observes splits and merges, and aborts some of them.

use dist_agent::Agents;
use raft_kv::{Effect, KEYSPACES_GROUP, Keyspaces, KeyspacesCommand, MoveStep};
use testkit::Random;
use testkit::faults::Nodes as _;

use crate::cluster::Cluster;

/// The longest pause between two checks of the moves, in ms. On average, a pause is shorter than a step.
pub const MAX_PAUSE_MS: u64 = 50;

const MAX_ABORTS: usize = 2;

/// Returns the keyspace, the workflow and the step of a move during which two shards may have the same keys. This reads
/// only the leader's memory.
pub fn running(cluster: &Cluster<'_>) -> Option<(u64, u64, MoveStep)> {
    let effects = |(_, agents): (usize, Agents)| {
        agents.fleet()?.led::<Keyspaces>(KEYSPACES_GROUP)?.read(|keyspaces, _| keyspaces.effects())
    };
    cluster.serving().into_iter().filter_map(effects).flatten().find_map(|(keyspace, effect)| {
        let Effect::Move { workflow, step } = effect else { return None };
        let is_apart =
            [MoveStep::Create, MoveStep::Open, MoveStep::RemoveSource, MoveStep::RemoveTarget].contains(&step);
        (!is_apart).then_some((keyspace, workflow, step))
    })
}

/// Aborts moves at random steps, as their driver does after an error. Some aborts come too late.
pub async fn abort_some(cluster: &Cluster<'_>, mut random: Random) {
    let mut aborts = 0;
    while aborts < MAX_ABORTS && cluster.continues(&mut random, 4 * MAX_PAUSE_MS).await {
        let Some((keyspace, workflow, step)) = running(cluster) else { continue };
        if matches!(step, MoveStep::Copy | MoveStep::Freeze | MoveStep::Finish(_) | MoveStep::Own(_)) {
            let abort = move |agents: Agents| async move {
                let group = agents.fleet().unwrap().group::<Keyspaces>(KEYSPACES_GROUP);
                Ok(group.command(KeyspacesCommand::Abort { keyspace, workflow }).await.is_ok())
            };
            let is_logged = cluster.on_node(&mut random, abort).await;
            cluster.note(format!("the move {workflow} is aborted after {step:?}: {is_logged:?}"));
            aborts += 1;
        }
    }
}
