//! Spreads the replicas of groups by their bytes, and their leaders by their load. The leader of the cluster group runs
//! the *planner* in passes:
//!
//! ```text
//!   weighing.rs: each node measures --> survey.rs: remembers and smooths --> plan.rs: decides --> `Assign`
//! ```
//!
//! The planner only changes which nodes are assigned. The reconciler moves the replicas, as it does for a drain. So a
//! wrong plan costs time, but never data. No measurement is logged.

pub(crate) mod weighing;
mod survey;
mod imbalance;
mod plan;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use rafted_value::CommandError;
use rafted_value::hosting::spawn_blocking;
use tokio::time::{Instant, sleep, timeout};

use self::survey::{Pass, Survey};
use crate::cluster::assignments::Assign;
use crate::cluster::{Command, NodePhase, Reply};
use crate::messages::balancing::AskWeights;
use crate::node_context::{Node, leadership};

/// The pause between two passes while nothing changes.
const CALM_INTERVAL: Duration = Duration::from_secs(10);
/// The pause while replicas move, and for [`CALM_INTERVAL`] after any change of the cluster's state.
const BUSY_INTERVAL: Duration = Duration::from_secs(2);
const ASK_TIMEOUT: Duration = Duration::from_secs(3);
const ASSIGN_TIMEOUT: Duration = Duration::from_secs(3);
const GROUPS_PER_COMMAND: usize = 500;

/// Plans while this node leads the cluster group. Runs for the lifetime of the node.
pub(crate) async fn balance(node: Arc<Node>) {
    let (mut leads, mut changes) = (node.cluster_role.leads.subscribe(), node.view.subscribe());
    loop {
        let led = leadership(&mut leads).await;
        let (mut survey, mut busy_until) = (Survey::default(), Instant::now() + CALM_INTERVAL);
        loop {
            let until_calm_pass =
                if Instant::now() < busy_until { Duration::ZERO } else { CALM_INTERVAL - BUSY_INTERVAL };
            if timeout(until_calm_pass, changes.changed()).await.is_ok() {
                busy_until = Instant::now() + CALM_INTERVAL;
            }
            sleep(BUSY_INTERVAL).await;
            if node.cluster_role.leads.get() != Some(led) {
                break;
            }
            let is_wanted = !node.local.lock().balancing.weighers.is_empty();
            if is_wanted && pass(&node, &mut survey).await {
                busy_until = Instant::now() + CALM_INTERVAL;
            }
        }
    }
}

/// Returns whether replicas are moving.
async fn pass(node: &Node, survey: &mut Survey) -> bool {
    let view = node.view.get();
    let alive =
        view.nodes().filter(|(_, record)| record.phase != NodePhase::Dead && record.unreachable_since.is_none());
    let ask =
        alive.map(async |(name, _)| Some((name.clone(), node.call(name, &AskWeights {}, ASK_TIMEOUT).await.ok()?)));
    let weights: BTreeMap<_, _> = join_all(Vec::from_iter(ask)).await.into_iter().flatten().collect();
    let (view, now, mut taken) = (node.view.get(), Instant::now(), std::mem::take(survey));
    let current = view.clone();
    let planning = spawn_blocking(move || (taken.plan(&current, weights, now), taken));
    let Ok((Pass { full, placings, report }, taken)) = planning.await else { return false };
    *survey = taken;
    let full = (full != view.assignments.full).then_some(Assign::Full(full));
    for change in full.into_iter().chain(placings.chunks(GROUPS_PER_COMMAND).map(|part| Assign::Groups(part.to_vec())))
    {
        if let Err(error) = assign(node, change, ASSIGN_TIMEOUT).await {
            tracing::debug!(%error, "the plan was not stored; the next pass plans again");
            break;
        }
    }
    view.nodes().filter(|(name, _)| !node.is_here(name)).for_each(|(name, _)| node.cast(name, &report));
    let is_moving = !report.moves.is_empty();
    node.local.lock().balancing.set_report(report);
    is_moving
}

/// Changes the assignments, and waits until this node's copy shows that.
pub(crate) async fn assign(node: &Node, change: Assign, limit: Duration) -> Result<(), CommandError> {
    if let Reply::Done { index } = node.access.cluster_command(Command::Assign(Box::new(change)), limit).await? {
        let _ = timeout(limit, node.view.reach(index)).await;
    }
    Ok(())
}
