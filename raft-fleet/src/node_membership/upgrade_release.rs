//! Puts upgrades on hold, and releases them. A *release* lets the cluster write the new data formats, so the upgrade
//! can no longer be rolled back. A *hold* prevents the release. The release happens on request, or automatically some
//! time after the last node has started with the new program. The rules are in `upgrade.rs`.
//!
//! A node's *upgrade state* says which data formats the node can read, which formats are released, and whether there is
//! a hold. The node publishes this state as one of its attributes. To do so, it registers again with the cluster group
//! (the Raft group that stores which nodes exist). A release has two steps. A node first announces the release
//! (`releasing`). Then it checks the other nodes' states, and either completes the release or withdraws the
//! announcement.

use std::sync::Arc;
use std::time::Duration;

use rafted_value::Forms;
use rafted_value::error::{NotHappened, UnknownOutcome};
use tokio::sync::MutexGuard;
use tokio::time::{Instant, timeout_at};

use crate::cluster::{CLUSTER_GROUP, Cluster, Reply};
use crate::error::UpgradeRefused;
use crate::node_context::Node;
use crate::node_membership::registration::{attributes, send_registration};
use crate::routing::cluster_view::View;
use crate::upgrade::{self, Agreed, Hold, ReleaseBlocker, UpgradeAction};

/// How often `manage_upgrade` runs its checks. It also runs them whenever the cluster's state changes.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The timeout for sending one change of the upgrade state to the cluster group.
const TIMEOUT: Duration = Duration::from_secs(5);

/// Adopts the upgrade state that the nodes have agreed on, and publishes it as this node's own state. On the cluster
/// group's leader, also starts the countdown to the automatic release, and releases the upgrade when the countdown
/// expires. Runs until the node stops.
pub(crate) async fn manage_upgrade(node: Arc<Node>) {
    let mut changes = node.view.subscribe();
    loop {
        let cluster = changes.get_and_update();
        node.profile.upgrade_state.apply_agreed(&Agreed::of(&cluster));
        if node.is_running()
            && let Ok(_guard) = node.profile.upgrade_state.request_lock.try_lock()
        {
            // If this node announced a release and did not complete it, withdraw the announcement.
            node.profile.upgrade_state.change(|state| state.releasing = 0);
            if let Err(error) = do_due_work(&node, &cluster).await {
                tracing::debug!(%error, "could not publish the upgrade state, retrying");
            }
        }
        // If the cluster's state has changed in the meantime, this returns immediately.
        if let Ok(Err(_)) = tokio::time::timeout(CHECK_INTERVAL, changes.changed()).await {
            return;
        }
    }
}

async fn do_due_work(node: &Node, cluster: &Cluster) -> Result<(), UpgradeRefused> {
    // Register again if the cluster's record of this node's attributes is out of date. This also retries updates that
    // timed out.
    let registered = cluster.node(node.name.as_str()).map(|record| &record.attributes);
    if registered.is_some_and(|registered| *registered != attributes(node)) {
        publish(node, Instant::now() + TIMEOUT).await?;
    }
    // Wait until all expected nodes are registered, because a missing node may run an older program.
    let is_complete = cluster.nodes().count() >= node.joining.awaited_nodes();
    if node.cluster_role.leads.get().is_none() || !is_complete {
        return Ok(());
    }
    let Some(hosted) = node.replicas.of_group(CLUSTER_GROUP) else { return Ok(()) };
    let release_after = u64::try_from(node.config.release_after().as_millis()).unwrap_or(u64::MAX);
    let now = hosted.replica.log_time().as_millis();
    match upgrade::next_action(&Agreed::of(cluster), &upgrade::node_programs(cluster), now, release_after) {
        None => Ok(()),
        Some(UpgradeAction::StartCountdown(complete)) => {
            node.profile.upgrade_state.change(|state| state.agreed.complete = complete);
            publish(node, Instant::now() + TIMEOUT).await
        }
        Some(UpgradeAction::Release) => release_locked(node, Instant::now() + TIMEOUT).await,
    }
}

/// Puts upgrades on hold, or lifts the hold. Returns the version of the data formats that the cluster already writes. A
/// hold does not undo an earlier release.
pub(crate) async fn hold(node: &Node, is_held: bool, note: &str, timeout: Duration) -> Result<u32, UpgradeRefused> {
    let deadline = Instant::now() + timeout;
    let _guard = lock_and_catch_up(node, deadline).await.ok_or_else(|| timed_out(timeout))?;
    let turn = Agreed::of(&node.view.get()).hold.turn + 1;
    let since = node.access.clock.wall().as_millis();
    let hold = Hold { turn, is_held, since, note: note.to_owned() };
    node.profile.upgrade_state.change(|state| (state.releasing, state.agreed.hold) = (0, hold));
    publish(node, deadline).await?;
    let own = node.name.as_str();
    let settled = node.view.wait(|cluster| upgrade::releasing(cluster, own).is_empty().then(|| Agreed::of(cluster)));
    match timeout_at(deadline, settled).await {
        Ok(agreed) if agreed.hold.is_held != is_held => Err(UpgradeRefused::Overtaken),
        Ok(agreed) => Ok(agreed.released),
        Err(_) => Err(UpgradeRefused::Undecided { nodes: upgrade::releasing(&node.view.get(), own) }),
    }
}

/// Releases the upgrade: lets the cluster write the newest data formats that this program supports.
pub(crate) async fn release(node: &Node, timeout: Duration) -> Result<(), UpgradeRefused> {
    let deadline = Instant::now() + timeout;
    let _guard = lock_and_catch_up(node, deadline).await.ok_or_else(|| timed_out(timeout))?;
    release_locked(node, deadline).await
}

async fn release_locked(node: &Node, deadline: Instant) -> Result<(), UpgradeRefused> {
    if Agreed::of(&node.view.get()).released >= Forms::NEWEST {
        return Ok(());
    }
    check_releasable(&node.view)?;
    node.profile.upgrade_state.change(|state| state.releasing = Forms::NEWEST);
    let checked = publish(node, deadline).await.and_then(|()| check_releasable(&node.view));
    if let Err(refusal) = checked {
        node.profile.upgrade_state.change(|state| state.releasing = 0);
        // Publish the withdrawal immediately, because a concurrent request for a hold may be waiting for it. Ignore an
        // error: `manage_upgrade` retries later.
        let _ = publish(node, Instant::now() + TIMEOUT).await;
        return Err(refusal);
    }
    // From here on, the release is final. If the `publish` call below fails, `manage_upgrade` retries it until it
    // succeeds.
    node.profile.upgrade_state.change(|state| (state.releasing, state.agreed.released) = (0, Forms::NEWEST));
    publish(node, deadline).await
}

fn check_releasable(view: &View) -> Result<(), UpgradeRefused> {
    let cluster = view.get();
    match upgrade::release_blocker(&Agreed::of(&cluster), &upgrade::node_programs(&cluster)) {
        None => Ok(()),
        Some(ReleaseBlocker::Held) => Err(UpgradeRefused::Held),
        Some(ReleaseBlocker::Lagging(nodes)) => Err(UpgradeRefused::Lagging { nodes }),
    }
}

/// Sends this node's current upgrade state to the cluster group in a registration. Then waits until this node's copy of
/// the cluster's state includes the registration. The copy then also includes every hold and release that was published
/// earlier.
async fn publish(node: &Node, deadline: Instant) -> Result<(), UpgradeRefused> {
    let interrupted =
        || UpgradeRefused::Unknown(UnknownOutcome::Interrupted("the cluster did not answer in time".into()));
    match send_registration(node, deadline.saturating_duration_since(Instant::now())).await? {
        Reply::Done { index } => {
            let known = timeout_at(deadline, node.view.reach(index)).await;
            known.map_err(|_| interrupted())?;
            node.profile.upgrade_state.apply_agreed(&Agreed::of(&node.view.get()));
            Ok(())
        }
        Reply::Refused(refusal) => {
            let reason = format!("this node is not registered: {refusal}");
            Err(NotHappened::Stopped { group: CLUSTER_GROUP.to_owned(), reason }.into())
        }
    }
}

/// Takes the lock that serializes this node's requests to hold or release an upgrade. Then waits until this node's copy
/// of the cluster's state is up to date. Returns `None` if the deadline passes first, or if the cluster group cannot be
/// read.
async fn lock_and_catch_up(node: &Node, deadline: Instant) -> Option<MutexGuard<'_, ()>> {
    let guard = timeout_at(deadline, node.profile.upgrade_state.request_lock.lock()).await.ok()?;
    let index = node.changed_at(deadline.saturating_duration_since(Instant::now())).await.ok()?;
    timeout_at(deadline, node.view.reach(index)).await.ok()?;
    Some(guard)
}

/// Returns the error for a request that timed out before it changed anything.
fn timed_out(waited: Duration) -> UpgradeRefused {
    NotHappened::NoLeader { group: CLUSTER_GROUP.to_owned(), waited }.into()
}
