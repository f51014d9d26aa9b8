//! A *scrub* removes deleted and overwritten data from all files of one node. The manual calls it a purge, but in this
//! crate, that word means dropping log entries. A scrub proposes nothing, so hibernating groups stay asleep.
//!
//! ```text
//! each replica:  catch up -> drop garbage -> drop replies -> flush, compact -> snapshot -> purge entries
//! then the node: move the log to new files (`storage/wal/scrub.rs`) -> wait until no reader keeps an old file
//! ```
//!
//! A table in files needs two snapshots. The one that flushes the deletions also lists them, with their keys.
//!
//! Each step is an ordinary snapshot, compaction or write to the log, so a crash loses only the scrub's progress. A
//! step that must wait returns, so that one replica never blocks the others.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::path::{Path, PathBuf};
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::{FutureExt, StreamExt, stream};
use tokio::sync::{Mutex, oneshot};
use tokio::time::Instant;

use super::UntypedReplica;
use super::snapshotter::Job;
use crate::raft::state_machine::Shared;
use crate::sessions::client_session::RECORD_MARGIN;
use crate::sessions::command_envelope::SessionId;
use crate::status::ReplicaId;
use crate::storage::store::Store;

/// The number of replicas that take their steps at the same time. Only one of them compacts.
const MAX_CONCURRENT: usize = 16;
/// How long one attempt waits until a replica has applied all committed entries.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);
/// The pause between two steps of the value, in which commands can run.
const STEP_PAUSE: Duration = Duration::from_millis(1);
/// A stored reply stays until its command has timed out, but at most for this long.
const MAX_REPLY_WAIT: Duration = Duration::from_secs(30);
/// How long a leader keeps entries for a member that lags, but answers. Afterwards, the member needs a snapshot.
const MAX_MEMBER_WAIT: Duration = Duration::from_secs(300);
/// If a leader is replaced during a purge of entries, openraft resumes that purge only with a later index. So a new
/// snapshot is taken after this time.
const PURGE_TIMEOUT: Duration = Duration::from_secs(60);
/// After this time, the log is scrubbed without waiting for the remaining replicas. It is scrubbed again after them.
const MAX_LOG_WAIT: Duration = Duration::from_secs(60);

/// Why a scrub is not complete yet.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub struct ScrubDelay {
    /// Whether something has failed. Otherwise, the scrub waits for ordinary work.
    pub is_fault: bool,
    /// A sentence for the operator.
    pub reason: String,
}

impl ScrubDelay {
    /// A delay that may need an operator.
    pub fn fault(reason: impl Display) -> Self {
        Self { is_fault: true, reason: reason.to_string() }
    }

    fn wait(reason: impl Display) -> Self {
        Self { is_fault: false, reason: reason.to_string() }
    }
}

/// Scrubs the files of a store. A store must have only one scrubber.
#[derive(Debug)]
pub struct Scrubber {
    store: Store,
    /// The progress of the replicas, by their [origins](UntypedReplica::origin).
    replicas: BTreeMap<u64, Progress>,
    /// When this scrub began, or has last scrubbed the log.
    log_at: Instant,
    /// The stored replicas, and the origins of the finished ones, when this scrub has last scrubbed the log.
    log_covers: Option<(Vec<ReplicaId>, Vec<u64>)>,
    /// The files that have been unused since then.
    old_files: BTreeSet<PathBuf>,
}

#[derive(Debug, Default)]
struct Progress {
    stage: Stage,
    /// The number of applied entries when the replica had caught up.
    applied: u64,
    /// The value of `applied` in the last complete scrub.
    scrubbed: Option<u64>,
    /// The last entry that must leave the log.
    last_entry: u64,
}

/// The next step of a replica. Each `Instant` is the beginning of its stage.
#[derive(Debug, Default)]
enum Stage {
    #[default]
    CatchUp,
    Garbage,
    Replies(Instant, Vec<(SessionId, u64)>),
    Flush,
    Compact,
    Snapshot,
    Members(Instant),
    Entries(Instant),
    Done,
}

impl Scrubber {
    /// Begins a scrub of the data that was deleted before this call.
    pub fn new(store: Store) -> Self {
        Self { store, replicas: BTreeMap::new(), log_at: Instant::now(), log_covers: None, old_files: BTreeSet::new() }
    }

    /// Begins another scrub. It skips the replicas that have not changed since they were scrubbed.
    pub fn begin_again(&mut self) {
        self.replicas.values_mut().for_each(|progress| progress.stage = Stage::CatchUp);
        (self.log_at, self.log_covers) = (Instant::now(), None);
    }

    /// Does all work that is possible now. Repeat the call until it succeeds. Only the given replicas are scrubbed.
    pub fn advance(&mut self, replicas: Vec<UntypedReplica>) -> BoxFuture<'_, Result<(), ScrubDelay>> {
        async move {
            if !self.store.has_files() {
                return Ok(());
            }
            let delay = self.advance_replicas(replicas).await;
            let done = self.replicas.iter().filter(|(_, progress)| matches!(progress.stage, Stage::Done));
            let stored = self.store.replicas().into_iter().map(|stored| stored.replica);
            let covers = Some((stored.collect(), done.map(|(origin, _)| *origin).collect()));
            if covers != self.log_covers && (delay.is_none() || self.log_at.elapsed() >= MAX_LOG_WAIT) {
                let scrubbed = self.store.wal().scrub().await;
                scrubbed.map_err(|error| ScrubDelay::fault(format!("the log cannot be rewritten: {error}")))?;
                self.old_files = self.unused_files().await?;
                (self.log_at, self.log_covers) = (Instant::now(), covers);
            }
            delay.map_or(Ok(()), Err)?;
            let unused = self.unused_files().await?;
            self.old_files.retain(|file| is_among(file, &unused));
            let Some(file) = self.old_files.first() else { return Ok(()) };
            Err(ScrubDelay::wait(format!(
                "a backup or a transfer still uses the old file {}; if none is running, restart the node",
                file.display()
            )))
        }
        .boxed()
    }

    /// Returns the most serious delay.
    async fn advance_replicas(&mut self, replicas: Vec<UntypedReplica>) -> Option<ScrubDelay> {
        let (mut before, compacting) = (std::mem::take(&mut self.replicas), &Mutex::new(()));
        let mut steps = Vec::new();
        for replica in replicas {
            let origin = replica.origin();
            let mut progress = before.remove(&origin).unwrap_or_default();
            let step = async move {
                let mut delay = Steps { replica: &replica, compacting }.advance(&mut progress).await.err();
                if let Some(ScrubDelay { reason, .. }) = &mut delay {
                    *reason = format!("the replica of {} {reason}", replica.spec().group);
                }
                (origin, progress, delay)
            };
            steps.push(step);
        }
        let (mut steps, mut worst) = (stream::iter(steps).buffer_unordered(MAX_CONCURRENT), None);
        while let Some((origin, progress, delay)) = steps.next().await {
            self.replicas.insert(origin, progress);
            worst = worst.max(delay);
        }
        worst
    }

    async fn unused_files(&self) -> Result<BTreeSet<PathBuf>, ScrubDelay> {
        let store = self.store.clone();
        let listed = self.store.threads().run(move || store.unused_files()).await.and_then(|listed| listed);
        listed.map_err(|error| ScrubDelay::fault(format!("the data directory cannot be listed: {error}")))
    }
}

impl UntypedReplica {
    /// A number that is unique in this process. It changes when the replica restarts or installs a snapshot. Such a
    /// snapshot may bring back deleted data, so the replica then needs another scrub.
    pub fn origin(&self) -> u64 {
        self.inner.shared.origin()
    }

    /// Replaces the stored snapshot with a new one from memory. Returns whether that has succeeded.
    pub fn rewrite_snapshot(&self) -> BoxFuture<'_, bool> {
        async move { self.force_snapshot().await.is_ok() }.boxed()
    }

    /// Waits until all entries that are committed now are applied. Returns the number of applied entries.
    pub(super) async fn catch_up(&self) -> Result<u64, ScrubDelay> {
        match tokio::time::timeout(CATCH_UP_TIMEOUT, self.inner.queries.wait_until_current()).await {
            Ok(true) => Ok(self.applied().get()),
            _ if self.leads() || self.leader_node().is_none() => {
                Err(ScrubDelay::fault("cannot reach a majority of its group; start the nodes that are down"))
            }
            _ => Err(ScrubDelay::fault("is behind its leader, or cannot reach it; check the cluster's health")),
        }
    }

    pub(super) async fn force_snapshot(&self) -> Result<(), ScrubDelay> {
        let (shared, (done, built)) = (&self.inner.shared, oneshot::channel());
        let forms = shared.factory().forms();
        if forms.has_way_back() && forms.keeping_log().contains(&self.spec().group) {
            return Err(ScrubDelay::fault("keeps its log so that an upgrade can be rolled back; release the upgrade"));
        }
        self.inner.snapshot_jobs.send(Job::Build(done)).map_err(stopped)?;
        if !built.await.map_err(stopped)? || shared.table().is_some_and(|table| table.has_failed_flush()) {
            return Err(ScrubDelay::fault("cannot take a snapshot; check the disk, and see the node's log"));
        }
        shared.check_table().map_err(stopped)
    }

    pub(super) fn has_purged(&self, index: u64) -> bool {
        let state = self.inner.store.wal().state(self.spec().replica.get());
        state.and_then(|state| state.last_purged).is_some_and(|purged| purged.index >= index)
    }
}

/// The steps of a scrub on one replica.
struct Steps<'a> {
    replica: &'a UntypedReplica,
    /// Held by the one replica that compacts its table.
    compacting: &'a Mutex<()>,
}

impl Steps<'_> {
    async fn advance(&self, progress: &mut Progress) -> Result<(), ScrubDelay> {
        let table = self.replica.inner.shared.table();
        loop {
            progress.stage = match &mut progress.stage {
                Stage::CatchUp => {
                    progress.applied = self.replica.catch_up().await?;
                    if progress.scrubbed == Some(progress.applied) { Stage::Done } else { Stage::Garbage }
                }
                Stage::Garbage => {
                    progress.last_entry = self.drop_garbage().await?;
                    let replies =
                        self.blocking(|shared| shared.with_sessions(|sessions| sessions.with_replies())).await?;
                    Stage::Replies(Instant::now(), replies)
                }
                Stage::Replies(since, replies) => self.drop_replies(*since, replies).await.map(|()| Stage::Flush)?,
                Stage::Flush => {
                    self.replica.force_snapshot().await?;
                    let has_files = table.is_some_and(|table| table.tree().is_some());
                    if has_files { Stage::Compact } else { Stage::Members(Instant::now()) }
                }
                Stage::Compact => {
                    let _alone = self.compacting.lock().await;
                    let rewritten =
                        self.blocking(|shared| shared.table().map_or(Ok(()), |table| table.rewrite())).await?;
                    rewritten.map_err(|error| ScrubDelay::fault(format!("cannot rewrite its table: {error}")))?;
                    Stage::Snapshot
                }
                Stage::Snapshot => self.replica.force_snapshot().await.map(|()| Stage::Members(Instant::now()))?,
                Stage::Members(since) if self.replica.inner.installer.snapshots.is_exporting() => {
                    // The member will need the entries after its snapshot.
                    *since = Instant::now();
                    return Err(ScrubDelay::wait("is sending its table to another member"));
                }
                Stage::Members(since) => {
                    if since.elapsed() < MAX_MEMBER_WAIT && self.is_sending(progress.last_entry) {
                        return Err(ScrubDelay::wait("is sending old entries to another member"));
                    }
                    self.replica.inner.snapshot_jobs.send(Job::Purge(progress.last_entry)).map_err(stopped)?;
                    Stage::Entries(Instant::now())
                }
                Stage::Entries(_) if self.replica.has_purged(progress.last_entry) => {
                    progress.scrubbed = Some(progress.applied);
                    Stage::Done
                }
                Stage::Entries(since) if since.elapsed() >= PURGE_TIMEOUT => {
                    progress.last_entry = self.replica.catch_up().await?.saturating_sub(1);
                    Stage::Snapshot
                }
                Stage::Entries(_) => return Err(ScrubDelay::wait("has not dropped its old log entries yet")),
                Stage::Done => return Ok(()),
            };
        }
    }

    /// Returns the index of the last applied entry.
    async fn drop_garbage(&self) -> Result<u64, ScrubDelay> {
        loop {
            let (tidied, index) = self.blocking(Shared::scrub_value).await?.map_err(stopped)?;
            if tidied.has_garbage {
                return Err(ScrubDelay::wait("is still deleting rows or moving keys"));
            }
            if !tidied.has_more {
                return Ok(index);
            }
            tokio::time::sleep(STEP_PAUSE).await;
        }
    }

    async fn drop_replies(&self, since: Instant, replies: &mut Vec<(SessionId, u64)>) -> Result<(), ScrubDelay> {
        // A record expires `RECORD_MARGIN` after its command's timeout.
        let margin = if since.elapsed() < MAX_REPLY_WAIT { RECORD_MARGIN } else { Duration::MAX };
        let (limit, mut left) = (self.replica.latest_log_time().saturating_add(margin), replies.clone());
        let drop_due = move |shared: &Shared| {
            shared.with_sessions(|sessions| left.retain(|command| !sessions.drop_reply(*command, limit)));
            left
        };
        *replies = self.blocking(drop_due).await?;
        if replies.is_empty() { Ok(()) } else { Err(ScrubDelay::wait("keeps replies that their callers may need")) }
    }

    /// Whether this replica leads, and a member that answers is missing the entry `index`. A group hibernates only if
    /// all its lagging members are unreachable.
    fn is_sending(&self, index: u64) -> bool {
        let status = self.replica.status();
        let mut answering = status.matched.iter().filter(|(id, _)| !status.unresponsive.contains_key(id));
        !status.is_asleep && answering.any(|(_, matched)| *matched < Some(index))
    }

    async fn blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Shared) -> T + Send + 'static,
    ) -> Result<T, ScrubDelay> {
        let shared = self.replica.inner.shared.clone();
        self.replica.inner.store.threads().run(move || work(&shared)).await.map_err(stopped)
    }
}

/// Whether `unused` has this file, or a folder that contains it. Once a draft has replaced a tree, only the folder of
/// that tree is listed.
fn is_among(file: &Path, unused: &BTreeSet<PathBuf>) -> bool {
    file.ancestors().any(|path| unused.contains(path))
}

fn stopped(error: impl Display) -> ScrubDelay {
    ScrubDelay::fault(format!("has stopped ({error}); see the node's log"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_old_file_still_counts_after_its_tree_was_replaced() {
        let counts = |unused: &str| is_among(Path::new("tables/a/tables/5"), &BTreeSet::from([PathBuf::from(unused)]));
        assert!(counts("tables/a/tables/5") && counts("tables/a"));
        assert!(!counts("tables/a/tables/6") && !counts("tables/b"));
    }
}
