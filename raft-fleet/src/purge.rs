//! Decides when this node *purges*: when it removes deleted data from its files. [`Scrubber`] does the work. Each node
//! keeps its own schedule, so no leader is involved, and a node that was down purges when it returns.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use rafted_value::LogTime;
use rafted_value::hosting::{ScrubDelay, Scrubber, UntypedReplica};
use tokio::time::Instant;

use crate::cluster::CLUSTER_GROUP;
use crate::messages::PurgeProgress;
use crate::node_context::Node;

/// How often a node purges within `erase_within`. Data may need two purges, because a replica may move from a node
/// that has not purged yet to one that just has. The last third of the period is left for the work itself.
const PURGES_PER_PERIOD: u32 = 3;
/// The pause between two attempts grows from `MIN_PAUSE` to `MAX_PAUSE`.
const MIN_PAUSE: Duration = Duration::from_millis(200);
const MAX_PAUSE: Duration = Duration::from_secs(30);
/// Each pause is `1 / PAUSE_SHARE` of all earlier pauses together.
const PAUSE_SHARE: u32 = 8;
/// A purge is stuck if faults have lasted this long. Elections and restarts of replicas take less time.
const MAX_FAULT_TIME: Duration = Duration::from_secs(30);
/// A purge is also stuck if it has waited this long for other work, such as a backup.
const MAX_WAIT: Duration = Duration::from_secs(1_800);
/// The maximum number of kept replicas that a stuck purge names.
const MAX_NAMED: usize = 20;
/// The timeout for updating this node's copy of the cluster's state.
const VIEW_TIMEOUT: Duration = Duration::from_secs(3);

/// Purges when that is due or requested. Runs for the lifetime of the node.
pub(crate) async fn run_purges(node: Arc<Node>) {
    if !node.store.has_files() {
        return;
    }
    node.running().await;
    let (state, interval) = (&node.purges.state, node.config.erase_within() / PURGES_PER_PERIOD);
    let stored = node.store.scrubbed_at().await;
    let mut began = stored.unwrap_or_else(|| node.store.clock().wall());
    if stored.is_none() {
        // Otherwise each restart would postpone the first purge.
        store_time(&node, began).await;
    }
    state.lock().purged_at = Some(began);
    let (mut scrubber, mut waited, mut faulty_since) = (Scrubber::new(node.store.clone()), Duration::ZERO, None);
    loop {
        node.running().await;
        if state.lock().begin(age(&node, began) >= interval) {
            (began, waited, faulty_since) = (node.store.clock().wall(), Duration::ZERO, None);
            scrubber.begin_again();
        }
        let is_running = state.lock().is_running;
        let pause = if !is_running {
            interval.saturating_sub(age(&node, began))
        } else if let Err(delay) = advance(&node, &mut scrubber, began).await {
            faulty_since = delay.is_fault.then(|| faulty_since.unwrap_or_else(Instant::now));
            let is_stuck = waited >= MAX_WAIT || faulty_since.is_some_and(|since| since.elapsed() >= MAX_FAULT_TIME);
            tracing::debug!(reason = delay.reason, "purge is waiting");
            if state.lock().delay(&delay.reason, is_stuck, node.store.clock().wall()) {
                tracing::warn!(reason = delay.reason, "purge is stuck; the node keeps trying");
            }
            waited / PAUSE_SHARE
        } else {
            faulty_since = None;
            continue;
        };
        let paused = Instant::now();
        // Both outcomes lead to the next check.
        let _ = tokio::time::timeout(pause.clamp(MIN_PAUSE, MAX_PAUSE), node.purges.requested.notified()).await;
        waited = if is_running { waited + paused.elapsed() } else { Duration::ZERO };
    }
}

/// Returns the distance of `time` from now. A time in the future counts, too, so that a wrong clock postpones nothing.
pub(crate) fn age(node: &Node, time: LogTime) -> Duration {
    Duration::from_millis(node.store.clock().wall().as_millis().abs_diff(time.as_millis()))
}

/// Starts the purge `id` if it is new, and returns its progress.
pub(crate) fn progress(node: &Node, id: u64) -> PurgeProgress {
    if !node.store.has_files() {
        return PurgeProgress::Done;
    }
    let (replicas, mut state) = (node.replicas.all(), node.purges.state.lock());
    let round = state.round_of(id);
    if round > state.begun {
        if !state.is_running || state.failure.is_some() {
            node.purges.requested.notify_one();
        }
        return PurgeProgress::Running;
    }
    if round <= state.completed && replicas.iter().all(|hosted| state.covered.contains(&hosted.replica.origin())) {
        return PurgeProgress::Done;
    }
    // A replica that has arrived since the end of the round may have brought deleted data, so resume the round.
    if !std::mem::replace(&mut state.is_running, true) {
        node.purges.requested.notify_one();
    }
    state.failure.clone().map_or(PurgeProgress::Running, PurgeProgress::Failed)
}

/// Continues the round that began at `began`, and records its end.
async fn advance(node: &Node, scrubber: &mut Scrubber, began: LogTime) -> Result<(), ScrubDelay> {
    let is_current = async {
        node.view.reach(node.changed_at(VIEW_TIMEOUT).await.ok()?).await;
        Some(())
    };
    let is_current = matches!(tokio::time::timeout(VIEW_TIMEOUT, is_current).await, Ok(Some(())));
    let mut replicas: Vec<UntypedReplica> = node.replicas.all().into_iter().map(|hosted| hosted.replica).collect();
    // A rewrite would meet the damage, and stop a replica that its group still needs.
    replicas.retain(|replica| !node.replicas.copies.is_damaged(replica.spec().replica));
    let (covered, checked) = (replicas.iter().map(UntypedReplica::origin).collect(), check_stored(node, &replicas));
    // Despite a fault, purge as much as possible.
    checked.and(scrubber.advance(replicas).await)?;
    if !is_current {
        return Err(ScrubDelay::fault("the cluster group does not answer; start the nodes that are down"));
    }
    store_time(node, began).await;
    tracing::info!("purge complete: the files contain no data that was deleted before it began");
    node.purges.state.lock().complete(covered, began);
    Ok(())
}

/// Fails if a stored replica is not among `running`, or belongs to a removed group.
fn check_stored(node: &Node, running: &[UntypedReplica]) -> Result<(), ScrubDelay> {
    let running: BTreeSet<_> = running.iter().map(|replica| replica.spec().replica).collect();
    let view = node.view.get();
    let mut kept = node.replicas.stored();
    kept.retain(|stored| node.replicas.copies.is_kept(stored.replica));
    if !kept.is_empty() {
        let names = kept.iter().take(MAX_NAMED).map(|stored| format!("{} of {}", stored.replica, stored.group));
        return Err(ScrubDelay::fault(format!(
            "damaged or abandoned replicas are kept until a majority of their group has verified its own files: {} \
             ({} in all); start the nodes that are down, and check the cluster's health",
            names.collect::<Vec<_>>().join(", "),
            kept.len()
        )));
    }
    for stored in node.replicas.stored() {
        let fault = |what| Err(ScrubDelay::fault(format!("the replica of {} {what}", stored.group)));
        if stored.group != CLUSTER_GROUP && view.group(&stored.group).is_none() {
            return fault("is not deleted yet, although its group was removed; see the node's log");
        }
        if !running.contains(&stored.replica) {
            return fault("is stopped or damaged, so its files stay as they are; check the cluster's health");
        }
    }
    Ok(())
}

async fn store_time(node: &Node, time: LogTime) {
    if let Err(error) = node.store.set_scrubbed_at(time).await {
        tracing::warn!(%error, "the time of the last purge was not stored");
    }
}
