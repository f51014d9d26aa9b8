//! Verifies this node's files, so that damage is found while other copies are still intact. A slow *pass* reads all
//! files once per `verify_every`. A replica is also verified on request, at full speed, before another node relies on
//! it: a recovery asks for its survivors, and `groups/damage.rs` asks before it gives up a copy.
//!
//! The known damage is stored. A restarted node reports it immediately, and verifies those replicas again, because the
//! disk may have failed only for a while.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use rafted_value::ReplicaId;
use rafted_value::hosting::{StoredReplica, Verifier};
use rand::seq::SliceRandom;
use tokio::time::{Instant, sleep};

use crate::cluster::replica_report::Report;
use crate::messages::{AskVerified, Verdict, Verified};
use crate::node_context::Node;
use crate::purge;
use crate::replicas::ReplicaFailure;

/// The speed of a pass. A pass is faster if its tables would otherwise take more than half of `verify_every`.
const MIN_BYTES_PER_SECOND: u64 = 8 << 20;
/// A pass is repeated after this time if it could not check a file, or if the log is damaged.
const REPEAT_AFTER: Duration = Duration::from_secs(3_600);
/// The pause after a requested verification, or a write of the results, has failed.
const RETRY: Duration = Duration::from_secs(5);
/// How long a verification waits for the replacement of a damaged snapshot.
const REWRITE_TIMEOUT: Duration = Duration::from_secs(60);
const CALL_TIMEOUT: Duration = Duration::from_secs(3);

/// Runs for the lifetime of the node.
pub(crate) async fn run_verifications(node: Arc<Node>) {
    let (verified_at, damaged) = node.store.verified().await;
    let copies = &node.replicas.copies;
    copies.state.lock().verified_at = verified_at;
    for (id, reason) in damaged.into_iter().filter(|(id, _)| node.replicas.stored_as(*id).is_some()) {
        copies.request(id);
        copies.note_damage(id, reason);
    }
    tokio::join!(run_passes(&node), verify_requested(&node), store_results(&node));
}

/// Asks the nodes of these replicas for a verification that has ended within the given time. Repeat the call until the
/// verdicts are no longer pending. The replicas of a node that does not answer are left out.
pub(crate) async fn verdicts(node: &Node, asked: Vec<(&Report, Duration)>) -> BTreeMap<u64, Verdict> {
    let mut by_node = BTreeMap::<String, Vec<_>>::new();
    for (report, max_age) in asked {
        by_node.entry(report.node.clone()).or_default().push((report.replica, max_age.as_millis() as u64));
    }
    let calls = by_node
        .into_iter()
        .map(|(name, replicas)| async move { node.call(&name, &AskVerified { replicas }, CALL_TIMEOUT).await });
    join_all(calls).await.into_iter().flatten().flat_map(|answer| answer.verdicts).collect()
}

/// Answers immediately, and starts the verifications that are missing.
pub(crate) fn answer(node: &Node, request: AskVerified) -> Verified {
    let copies = &node.replicas.copies;
    let verdict = |(replica, max_age_ms)| {
        let id = node.replicas.stored_as(ReplicaId::new(replica)?)?.replica;
        let runs = node.replicas.get(id).is_some_and(|hosted| !hosted.replica.has_stopped());
        let state = copies.state.lock();
        let verdict = if state.requested.contains(&id) {
            Verdict::Pending
        } else if state.damaged.contains_key(&id) {
            Verdict::Damaged
        } else if state.intact_at.get(&id).is_some_and(|at| at.elapsed() <= Duration::from_millis(max_age_ms)) {
            Verdict::Intact { runs }
        } else {
            drop(state);
            copies.request(id);
            Verdict::Pending
        };
        Some((replica, verdict))
    };
    Verified { verdicts: request.replicas.into_iter().filter_map(verdict).collect() }
}

async fn run_passes(node: &Node) {
    let (copies, interval) = (&node.replicas.copies, node.config.verify_every());
    if !node.store.has_files() {
        return;
    }
    node.running().await;
    let verified_at = copies.state.lock().verified_at;
    let mut pause = verified_at.map_or(Duration::ZERO, |time| interval.saturating_sub(purge::age(node, time)));
    loop {
        sleep(pause).await;
        node.running().await;
        let (began, began_at) = (Instant::now(), node.store.clock().wall());
        copies.state.lock().due_since.get_or_insert(began);
        let is_complete =
            pass(node).await.inspect_err(|error| tracing::warn!(%error, "a file was not verified")).is_ok();
        let mut state = copies.state.lock();
        if is_complete {
            (state.verified_at, state.due_since) = (Some(began_at), None);
            copies.to_store.notify_one();
        }
        let is_done = is_complete && state.log_damage.is_none();
        pause = if is_done { interval.saturating_sub(began.elapsed()) } else { interval.min(REPEAT_AFTER) };
    }
}

/// Verifies as many files as possible, and returns the first error.
async fn pass(node: &Node) -> io::Result<()> {
    let bytes = node.store.table_stats().map_or(0, |stats| stats.disk_bytes);
    let rate = Some(MIN_BYTES_PER_SECOND.max(2 * bytes / node.config.verify_every().as_secs()));
    let mut result = Verifier::new(&node.store, rate).verify_log().await.map(|damage| {
        if let Some(reason) = &damage {
            tracing::error!(reason, "the log is damaged, so this node cannot start again");
        }
        node.replicas.copies.state.lock().log_damage = damage;
    });
    // In a fixed order, a node that restarts often would never reach its last replicas.
    let mut stored = node.replicas.stored();
    stored.shuffle(&mut rand::rng());
    for stored in stored {
        result = result.and(verify(node, stored.replica, rate).await.map(drop));
    }
    result
}

async fn verify_requested(node: &Node) {
    let copies = &node.replicas.copies;
    loop {
        copies.to_verify.notified().await;
        node.running().await;
        let requested = copies.state.lock().requested.clone();
        for id in requested {
            match verify(node, id, None).await {
                Ok(is_intact) => copies.state.lock().intact_at.extend(is_intact.then(|| (id, Instant::now()))),
                Err(error) => {
                    tracing::warn!(replica = %id, %error, "a replica was not verified");
                    sleep(RETRY).await;
                }
            }
            copies.state.lock().requested.remove(&id);
        }
    }
}

/// Verifies a replica, records its damage, and returns whether it is intact.
async fn verify(node: &Node, id: ReplicaId, bytes_per_second: Option<u64>) -> io::Result<bool> {
    let replicas = &node.replicas;
    if replicas.is_given_up(id) {
        return Ok(false);
    }
    let verifier = Verifier::new(&node.store, bytes_per_second);
    let first = verifier.verify_replica(id).await?;
    let mut damage = first.clone();
    // A running replica has the content of its snapshot in memory.
    if let Some(hosted) = replicas.get(id).filter(|_| first.is_some())
        && verifier.verify_snapshot(id).await?.is_some()
        && tokio::time::timeout(REWRITE_TIMEOUT, hosted.replica.rewrite_snapshot()).await == Ok(true)
    {
        damage = verifier.verify_replica(id).await?;
    }
    let stored = replicas.stored_as(id).filter(|_| !replicas.is_given_up(id));
    let Some(StoredReplica { group, incarnation, .. }) = stored else { return Ok(false) };
    if let Some(reason) = damage {
        tracing::error!(group, replica = %id, reason, "a verification has found damage");
        replicas.copies.note_damage(id, reason);
        return Ok(false);
    }
    replicas.copies.clear_damage(id);
    if let Some(reason) = first {
        tracing::error!(group, replica = %id, reason, "replaced a damaged snapshot; check the disk");
        replicas.past_damage().push((
            Instant::now(),
            ReplicaFailure { group, incarnation, reason, is_damaged: true, is_unusable: false },
        ));
    }
    Ok(true)
}

async fn store_results(node: &Node) {
    let copies = &node.replicas.copies;
    loop {
        copies.to_store.notified().await;
        let (verified_at, damaged) = {
            let state = copies.state.lock();
            (state.verified_at, state.damaged.clone())
        };
        if let Err(error) = node.store.set_verified(verified_at, &damaged).await {
            tracing::debug!(%error, "the results of the verification were not stored, retrying");
            sleep(RETRY).await;
            copies.to_store.notify_one();
        }
    }
}
