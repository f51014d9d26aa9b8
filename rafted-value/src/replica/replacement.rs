//! Replaces the value of a replica with that of another member. The replica keeps its votes and entries, so its group
//! keeps its majority throughout.
//!
//! openraft installs a snapshot only if it is ahead of the committed entries. So the replica ignores its leader's
//! commit index for a while, has the leader append an entry, and then asks the other member for a new snapshot.

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use openraft::async_runtime::watch::WatchReceiver;

use super::UntypedReplica;
use super::peers::known_leader;
use super::scrub::ScrubDelay;
use crate::raft_types::SnapshotMeta;
use crate::rpc::{Answer, RequestBody};
use crate::sessions::command_envelope::{CommandId, SessionId};
use crate::sessions::encoding::encode_config_change;
use crate::status::ReplicaId;
use crate::storage::snapshot::SnapshotBody;
use crate::value::LogTime;

/// How often the source is checked during a transfer, while the replica applies nothing.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// The timeout for a transfer of the leadership, for one entry, and for a check of the source.
const STEP_TIMEOUT: Duration = Duration::from_secs(10);
/// The timeout for taking and sending the snapshot.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(3_600);

impl UntypedReplica {
    /// Replaces this replica's value with that of the member on `node`. Returns the path of a file with the former
    /// value, unless the store is in memory.
    pub fn replace_from<'a>(&'a self, node: &'a str) -> BoxFuture<'a, io::Result<Option<PathBuf>>> {
        let failed = move |reason| {
            io::Error::other(format!("the replica of {} was not replaced from {node}: {reason}", self.spec().group))
        };
        replace(self, node).map(move |replaced| replaced.map_err(failed)).boxed()
    }
}

async fn replace(replica: &UntypedReplica, node: &str) -> Result<Option<PathBuf>, String> {
    let (peers, others) = (&replica.inner.peers, replica.inner.peers.others());
    let Some((source, member)) = others.iter().find(|(_, member)| member.name == node) else {
        let names = Vec::from_iter(others.iter().map(|(_, member)| &member.name));
        return Err(format!("name one of the other members, which are {names:?}"));
    };
    let silent = || format!("{node} does not answer");
    let answers = async || peers.ask(*source, member, RequestBody::VersionAndTime, STEP_TIMEOUT).await.is_some();
    if !answers().await {
        return Err(silent());
    }
    let kept = keep_value(replica).await.map_err(|reason| format!("its value could not be kept: {reason}"))?;
    let mut changes = replica.status_changes();
    if replica.leads() {
        replica.transfer_leader(*source).await.map_err(|error| error.to_string())?;
    }
    let other_leader = || known_leader(&replica.inner.raft).filter(|(id, _)| *id != replica.spec().replica);
    let waiting = async { while other_leader().is_none() && changes.changed().await {} };
    let _ = tokio::time::timeout(STEP_TIMEOUT, waiting).await;
    let (leader, leading) = other_leader().ok_or("no other member leads the group; try again")?;
    // A replica that lags might get a snapshot from its leader instead.
    replica.catch_up().await.map_err(|delay| format!("the replica {}", delay.reason))?;
    let _replacing = replica.inner.replacing.try_acquire().map_err(|_| "another call is replacing it")?;
    let origin = replica.origin();
    // This command has expired, so its entry changes nothing.
    let id = CommandId { session: SessionId(0), serial: 0, low_water: 0, not_after: LogTime::default(), attempt: 0 };
    let entry = RequestBody::Command(encode_config_change(&replica.inner.shared.config(), id));
    peers.ask(leader, &leading, entry, STEP_TIMEOUT).await;
    let watch_source = async {
        while answers().await {
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    };
    let sent = tokio::select! {
        biased;
        answer = peers.ask(*source, member, RequestBody::SendSnapshot, TRANSFER_TIMEOUT) => answer,
        () = watch_source => None,
    };
    match sent {
        Some(Answer::Done) if replica.origin() != origin => {}
        Some(Answer::Done) => return Err("the group has changed its leader; try again".into()),
        Some(Answer::Failed(reason)) => return Err(format!("the replica on {node} {reason}")),
        _ => return Err(silent()),
    }
    replica.inner.shared.guards.state.lock().findings.clear();
    tracing::warn!(group = %replica.spec().group, from = node, ?kept, "replica replaced");
    Ok(kept)
}

/// Copies a new snapshot, with all rows, to a file that is never deleted.
async fn keep_value(replica: &UntypedReplica) -> Result<Option<PathBuf>, String> {
    replica.force_snapshot().await.map_err(|delay| format!("the replica {}", delay.reason))?;
    let keep = async {
        let (store, (_, body)) = (&replica.inner.store, current_snapshot(replica).await?);
        let name = format!("{}-{}.snapshot", replica.spec().replica, store.clock().wall().as_millis());
        let body = body.export().await?;
        store.keep_replaced(&name, body.chunks(0)).await
    };
    keep.await.map_err(|error| error.to_string())
}

/// Answers [`RequestBody::SendSnapshot`].
pub(super) async fn send_snapshot(replica: &UntypedReplica, to: Option<ReplicaId>) -> Answer {
    let Some((to, member)) = replica.inner.peers.others().into_iter().find(|(id, _)| Some(*id) == to) else {
        return Answer::WrongReplica;
    };
    let send = async {
        replica.catch_up().await?;
        replica.force_snapshot().await?;
        let unsent = |error: &dyn std::fmt::Display| ScrubDelay::fault(format!("cannot send its snapshot: {error}"));
        let snapshot = current_snapshot(replica).await.map_err(|error| unsent(&error))?;
        let vote = replica.inner.raft.metrics().borrow_watched().vote;
        if !vote.is_committed() {
            return Err(ScrubDelay::fault("has no leader; try again"));
        }
        replica.inner.network.send_snapshot(to.get(), member.name, vote, snapshot).await.map_err(|it| unsent(&it))
    };
    send.await.map_or_else(|delay| Answer::Failed(delay.reason), |_| Answer::Done)
}

async fn current_snapshot(replica: &UntypedReplica) -> io::Result<(SnapshotMeta, SnapshotBody)> {
    let snapshots = replica.inner.installer.snapshots.clone();
    replica.inner.store.threads().run(move || snapshots.current()).await??.ok_or(io::ErrorKind::NotFound.into())
}
