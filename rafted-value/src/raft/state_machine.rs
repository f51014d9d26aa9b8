//! Applies committed entries to the value: openraft's state machine.
//!
//! ```text
//! openraft --entries--> Machine --batch--> apply threads: sessions.check -> value.command -> sessions.record -> reply
//!                          |                                 (catch_unwind around the user's code)
//!                          '--snapshot--> copy (freeze) the state under the lock, then write the copy in pieces
//! ```
//!
//! User code always runs under `catch_unwind`. It runs on the *apply threads* or on background threads, not on the
//! threads of Raft or the network. But if a long query is cancelled or refused, the caller's thread drops its copy.
//!
//! Each command has a *stamp*: the timestamp that the leader gave it. The stamps advance the group's clock, the *log
//! time*. The *sessions* record which commands have run, so that a retried command does not run twice.
//!
//! Each command also has a *version*, which identifies its encoding and rises with upgrades of the user's program. The
//! *version in use* is the newest version of any applied command.

mod scrubbing;
mod answering;
mod applying;
pub(crate) mod guards;
mod prefetching;
mod key_limit;
mod tidying;
mod builder;
mod processor_time;
mod snapshot_permit;
mod written;

use std::future::Future;
use std::io;
use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use checked_locks::{AtomicBool, AtomicU64, Mutex, Published, RwLock, Subscription};
use futures_util::{Stream, StreamExt};
use openraft::OptionalSend;
use openraft::storage::{EntryResponder, RaftStateMachine};
use tokio::sync::Notify;

use self::snapshot_permit::BuildRequests;
use crate::clock::{Clock, next_stamp};
use crate::config::GroupConfig;
use crate::disk::is_transient;
use crate::raft::log_storage::LogStore;
use crate::raft::snapshot_schedule::{Amount, Backlog};
use crate::raft_types::{LogId, SnapshotMeta, StoredMembership, Types};
use crate::runtime::threads::Threads;
use crate::sessions::command_envelope::CommandId;
use crate::sessions::session_table::Sessions;
use crate::sessions::shared_entry;
use crate::stats;
use crate::storage::snapshot::{Content, FILE_RETRY, SnapshotBody, SnapshotError, SnapshotStore};
use crate::storage::tables::ReplicaTable;
use crate::value::erased_value::{AnyValue, ValueFactory, discard};
use crate::value::hook::{HookQueue, ReadValue};
use crate::value::{Context, Host as _, LogTime};

pub(crate) use self::answering::Answer;
pub(crate) use self::builder::Builder;
pub(crate) use self::processor_time::ProcessorTime;
pub use self::processor_time::{add_processor_time, count_elapsed_time};
pub(crate) use self::snapshot_permit::Built;

/// openraft's handle to a running replica. This alias is not in `raft_types.rs` with the other aliases, because that
/// file would then depend on [`Machine`], which depends on that file.
pub(crate) type Raft = openraft::Raft<Types, Machine>;

pub(crate) type Snapshot = openraft::type_config::alias::SnapshotOf<Types, SnapshotBody>;

/// The small facts about a replica that network threads need. They have a lock apart from the state, because a slow
/// command may hold the state for a long time.
struct Summary {
    /// The last applied stamp, and the monotonic time at which it was applied.
    last_stamp: (LogTime, Duration),
    /// The settings in effect: those from the group's log if it has any, and otherwise [`Shared::first_config`].
    config: Arc<GroupConfig>,
    /// Counts the entries since the last snapshot. New entries are counted while the state is locked, so that both are
    /// at the same log index when they are read for a snapshot.
    backlog: Backlog,
    /// The newest version of any applied command, copied from the sessions.
    version_in_use: Option<u32>,
    /// Whether this replica may still change its group's entry in the node's `Forms`. A background job can outlive the
    /// replica, and the entry may then belong to its successor.
    is_in_forms: bool,
    /// The monotonic time at which the results of an entry were last sent to the task that proposes commands.
    last_result_at: Duration,
    /// The number of entries up to and including that entry.
    answered: u64,
    /// The earliest monotonic time of the next warning about refused idempotency keys.
    next_key_warning: Duration,
}

/// The state that [`Machine`] shares with the rest of the replica.
pub(crate) struct Shared {
    group: String,
    factory: ValueFactory,
    clock: Arc<dyn Clock>,
    /// The state that entries change and queries read.
    state: RwLock<Content>,
    summary: Mutex<Summary>,
    /// The settings that were passed to the replica at its start.
    first_config: Arc<GroupConfig>,
    build_requests: BuildRequests,
    /// Whether the log must be kept in case the program is downgraded ([`Context::keep_log`]). If set, the value has
    /// content that an older program cannot read from a snapshot, but can rebuild from the log.
    needs_log: AtomicBool,
    /// While a downgrade is possible, snapshots are written in the older program's format. This flag is set if such a
    /// write has failed, because that format cannot represent the value's current content.
    outgrew_older_form: AtomicBool,
    /// The last applied index + 1; 0 before the first entry is applied.
    applied: Published<u64>,
    /// Notified when this program cannot answer a query. The leadership should then move, because another member may
    /// run a different release of the program that can answer the query.
    needs_other_leader: Notify,
    /// The queue that passes applied commands to the *hook*, if there is one. The hook is user code that the leader
    /// calls after each command.
    hooks: OnceLock<Arc<HookQueue>>,
    /// Set at the start if the value has a table that may use files.
    table: OnceLock<Arc<ReplicaTable>>,
    /// The id of this replica.
    pub(crate) replica: u64,
    /// Whether this replica has been a member at any time since it started. Memberships from applied entries and from
    /// restored snapshots both count.
    was_member: AtomicBool,
    /// The number of entries up to and including the last applied membership.
    membership_count: AtomicU64,
    pub(crate) processor_time: ProcessorTime,
    commands_per_entry: AtomicU64,
    /// See [`Shared::origin`].
    origin: AtomicU64,
    /// Whether idempotency keys fill their part of the sessions (`key_limit.rs`).
    is_key_limit_reached: AtomicBool,
    pub(crate) guards: guards::Guards,
}

/// Returns the [`Context::index`] of the command at `position` in the entry with the log index `entry`.
fn context_index(factory: &ValueFactory, state: &Content, entry: u64, position: usize) -> u64 {
    let is_shared = state.sessions.version_in_use().is_some_and(|version| factory.shares_entries(version));
    if is_shared { shared_entry::command_index(entry, position) } else { entry }
}

fn entries_until(membership: &StoredMembership) -> u64 {
    membership.log_id().as_ref().map_or(0, |id| id.index + 1)
}

impl Shared {
    /// The state before anything is applied. `config` is used until this replica applies settings from the group's log.
    pub(crate) fn new(
        group: String,
        replica: u64,
        factory: ValueFactory,
        clock: Arc<dyn Clock>,
        config: GroupConfig,
    ) -> Arc<Self> {
        let state = Content {
            meta: SnapshotMeta::default(),
            log_time: LogTime::default(),
            sessions: Sessions::default(),
            config: None,
            value: factory.create(),
        };
        let first_config = Arc::new(config);
        let summary = Summary {
            last_stamp: (LogTime::default(), clock.monotonic()),
            config: first_config.clone(),
            backlog: Backlog::new(replica),
            version_in_use: None,
            is_in_forms: true,
            last_result_at: Duration::ZERO,
            answered: 0,
            next_key_warning: Duration::ZERO,
        };
        Arc::new(Self {
            group,
            factory,
            processor_time: ProcessorTime { clock: clock.clone(), nanos: AtomicU64::new(0) },
            clock,
            state: RwLock::new(state),
            summary: Mutex::new(summary),
            first_config,
            build_requests: BuildRequests::default(),
            needs_log: AtomicBool::new(false),
            outgrew_older_form: AtomicBool::new(false),
            applied: Published::new(0),
            needs_other_leader: Notify::new(),
            hooks: OnceLock::new(),
            table: OnceLock::new(),
            replica,
            was_member: AtomicBool::new(false),
            membership_count: AtomicU64::new(0),
            commands_per_entry: AtomicU64::new(1),
            origin: AtomicU64::new(scrubbing::next_origin()),
            is_key_limit_reached: AtomicBool::new(false),
            guards: guards::Guards::default(),
        })
    }

    pub(crate) fn group(&self) -> &str {
        &self.group
    }

    /// Sets the queue that passes applied commands to the hook. This happens once, before any command is applied.
    pub(crate) fn set_hooks(&self, queue: Arc<HookQueue>) {
        // A second call would keep the first queue, but no caller calls this twice.
        let _ = self.hooks.set(queue);
    }

    /// Whether this replica was a member at any time since its start, even if only for a moment.
    pub(crate) fn was_member(&self) -> bool {
        self.was_member.load(Ordering::Acquire)
    }

    /// Whether this is the last membership that was applied.
    pub(crate) fn is_applied(&self, membership: &StoredMembership) -> bool {
        self.membership_count.load(Ordering::Acquire) == entries_until(membership)
    }

    /// Whether commands are being applied.
    pub(crate) fn is_locked(&self) -> bool {
        self.state.is_locked_exclusive()
    }

    fn note_membership(&self, membership: &StoredMembership) {
        self.membership_count.store(entries_until(membership), Ordering::Release);
        if membership.membership().get_node(&self.replica).is_some() {
            self.was_member.store(true, Ordering::Release);
        }
    }

    pub(crate) fn hooks(&self) -> Option<&Arc<HookQueue>> {
        self.hooks.get()
    }

    /// This node's monotonic clock.
    pub(crate) fn monotonic(&self) -> Duration {
        self.clock.monotonic()
    }

    /// The number of applied entries, including each one whose caller has a reply. [`Self::applied_count`] rises only
    /// at the end of a batch, after its replies.
    pub(crate) fn applied_or_answered(&self) -> u64 {
        let answered = self.summary.lock().answered;
        self.applied.get().max(answered)
    }

    /// Subscribes to the number of applied entries, which is the last applied index + 1.
    pub(crate) fn applied_count(&self) -> Subscription<u64> {
        self.applied.subscribe()
    }

    pub(crate) fn factory(&self) -> &ValueFactory {
        &self.factory
    }

    /// The settings in effect, as far as this replica has applied the log.
    pub(crate) fn config(&self) -> Arc<GroupConfig> {
        self.summary.lock().config.clone()
    }

    /// This node's wall time. It does not jump when the system clock is set.
    pub(crate) fn wall(&self) -> LogTime {
        self.clock.wall()
    }

    /// The stamp for commands that this replica, as the leader, proposes now. `agreed` is the cluster's time, if
    /// it is known (`clock.rs`).
    pub(crate) fn next_stamp(&self, agreed: Option<LogTime>) -> LogTime {
        let (stamp, at) = self.summary.lock().last_stamp;
        let since_last = self.clock.monotonic().saturating_sub(at);
        next_stamp(stamp, since_last, agreed, self.clock.wall())
    }

    /// The last stamp, plus the time that has passed since then.
    pub(crate) fn log_time(&self) -> LogTime {
        let (stamp, at) = self.summary.lock().last_stamp;
        stamp.saturating_add(self.clock.monotonic().saturating_sub(at))
    }

    /// The newest version of any applied command, but at least the floor. All members read this version.
    pub(crate) fn version_in_use(&self) -> Option<u32> {
        let in_use = self.summary.lock().version_in_use;
        self.factory.floored(in_use)
    }

    /// The newest version whose commands may be proposed, as far as this node knows.
    pub(crate) fn writable_version(&self) -> u32 {
        self.factory.writable(self.version_in_use())
    }

    fn remember_version(&self, state: &Content) {
        self.summary.lock().version_in_use = state.sessions.version_in_use();
    }

    fn remember_stamp(&self, log_time: LogTime) {
        let now = self.clock.monotonic();
        self.summary.lock().last_stamp = (log_time, now);
    }

    /// Waits until a query arrives that this program cannot answer. The leadership should then move to another replica.
    pub(crate) async fn needs_other_leader(&self) {
        self.needs_other_leader.notified().await;
    }

    /// Returns for each of these commands whether it has already run, and cannot run again before `until`.
    pub(crate) fn have_run<'a>(&self, ids: impl Iterator<Item = Option<&'a CommandId>>, until: LogTime) -> Vec<bool> {
        let state = self.state.read();
        ids.map(|id| id.is_some_and(|id| state.sessions.has_outcome(id, until))).collect()
    }

    /// Reads the value in place. Call this only on a thread that may run user code. Returns `None` if the table is
    /// damaged.
    pub(crate) fn with_value<T>(&self, read: impl FnOnce(&dyn AnyValue, &Context<'_>) -> T) -> Option<T> {
        let state = self.state.read();
        self.check_table().ok()?;
        let result = read(&*state.value, &self.context(&state));
        self.check_table().ok().map(|()| result)
    }

    /// Whether enough entries have been applied since the last snapshot that a new snapshot is due, or whether the
    /// table must be flushed.
    pub(crate) fn is_snapshot_due(&self) -> bool {
        let max_entries = self.config().snapshot_after_entries();
        let is_due = self.summary.lock().backlog.is_due(max_entries);
        is_due || self.table().is_some_and(|table| table.is_flush_due())
    }

    /// See [`Backlog::oldest_within`].
    pub(crate) fn oldest_snapshot_within(&self, max_bytes: u64) -> u64 {
        self.summary.lock().backlog.oldest_within(max_bytes)
    }

    /// Records that the write-ahead log is about to copy `bytes` bytes of this replica's entries, in order to free its
    /// oldest segment. Such copies make the next snapshot due earlier.
    pub(crate) fn add_copied(&self, bytes: u64) {
        self.summary.lock().backlog.add_copied(bytes);
    }

    /// This replica's requests for snapshots, and its permit to build one.
    pub(crate) fn build_requests(&self) -> &BuildRequests {
        &self.build_requests
    }

    fn query_index(&self, state: &Content) -> u64 {
        state
            .meta
            .last_log_id
            .map_or(0, |id| context_index(&self.factory, state, id.index, shared_entry::MAX_COMMANDS - 1))
    }

    /// The number of commands in the last applied entry, or 1 if it had none.
    pub(crate) fn commands_per_entry(&self) -> u64 {
        self.commands_per_entry.load(Ordering::Relaxed)
    }

    fn context<'a>(&'a self, state: &'a Content) -> Context<'a> {
        let index = self.query_index(state);
        let keeps_log = self.needs_log.load(Ordering::Acquire) && self.factory.forms().has_way_back();
        let context = Context::new(state.log_time, index, self.factory.environment());
        let version = self.factory.snapshot_version(state.sessions.version_in_use());
        context.with_host(&state.sessions).with_written(version, keeps_log)
    }

    /// Imitates a bug by discarding the sessions. Tests use this to check that a simulation notices such a bug.
    #[cfg(test)]
    pub(crate) fn forget_sessions(&self) {
        let sessions = &mut self.state.write().sessions;
        let in_use = std::mem::take(sessions).version_in_use();
        in_use.into_iter().for_each(|version| sessions.use_version(version));
    }

    /// Copies the state, so that it can be written while commands continue. Commands wait only while the state is
    /// copied.
    fn freeze(&self, version: u32) -> (Content, Amount) {
        let state = self.state.read();
        // The caller has chosen `version` as the snapshot's format. A command of a newer version may have run since
        // then, and in that case the copy needs the newer version.
        let parts = self.factory.version_parts();
        let version = state.sessions.version_in_use().map_or(version, |in_use| parts.newer(version, in_use));
        let version = parts.older(version, self.factory.version());
        let content = Content {
            meta: state.meta.clone(),
            log_time: state.log_time,
            sessions: state.sessions.clone(),
            config: state.config.clone(),
            value: state.value.freeze(version),
        };
        (content, self.summary.lock().backlog.applied())
    }

    /// Copies the value for an export. A type with attributes loses nothing in the version that its group uses, and the
    /// older program can import that version after a rollback. Other types get this program's version.
    pub(crate) fn freeze_for_export(&self) -> Box<dyn AnyValue> {
        let state = self.state.read();
        let converts = self.factory.types().is_some_and(|types| types.converter.is_some());
        let in_use = if converts { self.factory.written(state.sessions.version_in_use()) } else { None };
        state.value.freeze(in_use.unwrap_or(self.factory.version()))
    }

    /// The last applied entry, and the members at that entry.
    pub(crate) fn applied_meta(&self) -> SnapshotMeta {
        self.state.read().meta.clone()
    }

    /// Replaces the whole state with a snapshot of `bytes` bytes.
    pub(crate) fn restore(&self, next: Content, bytes: u64) {
        let (applied, log_time) = (next.meta.last_log_id.map_or(0, |id| id.index + 1), next.log_time);
        self.remember_version(&next);
        self.guards.has_results.store(next.sessions.last_result() > 0, Ordering::Release);
        if next.sessions.last_result() == 0 && next.sessions.version_in_use().is_some() {
            self.guards.note_code(applied);
        }
        self.update_key_limit(&next);
        self.needs_log.store(false, Ordering::Release);
        self.outgrew_older_form.store(false, Ordering::Release);
        self.note_membership(&next.meta.last_membership);
        self.summary.lock().config = next.config.clone().map_or_else(|| self.first_config.clone(), Arc::new);
        let old = {
            let mut state = self.state.write();
            self.summary.lock().backlog.restored(applied.saturating_sub(1), bytes);
            self.origin.store(scrubbing::next_origin(), Ordering::Release);
            let old = std::mem::replace(&mut *state, next);
            self.tidy_locked(&mut state);
            old
        };
        self.table().inspect(|table| table.wake().notify_one());
        self.remember_stamp(log_time);
        self.applied.send_replace(applied);
        self.guards.note_size(usize::try_from(bytes).unwrap_or(usize::MAX));
        // Drop the old value only after the lock is released, because dropping a large value takes long.
        discard(old.value);
    }
}

impl Drop for Shared {
    fn drop(&mut self) {
        self.leave_forms();
    }
}

impl ReadValue for Shared {
    fn group(&self) -> &str {
        &self.group
    }

    fn environment(&self) -> Option<&(dyn std::any::Any + Send + Sync)> {
        self.factory.environment()
    }

    fn monotonic(&self) -> Duration {
        self.clock.monotonic()
    }

    fn hook_queue(&self) -> Option<&HookQueue> {
        self.hooks.get().map(Arc::as_ref)
    }

    fn read_value(&self, read: &mut dyn FnMut(&dyn std::any::Any, &Context<'_>)) -> Option<()> {
        self.with_value(|value, context| read(value.as_any(), context))
    }
}

/// If applying a batch takes longer than this, a warning is logged. While the batch keeps running, the warning repeats
/// at intervals that double each time.
const SLOW_APPLY: Duration = Duration::from_millis(200);

impl Shared {
    /// Awaits a batch of commands. If it is slow, logs warnings while it is still running.
    pub(crate) async fn report_slow<T>(&self, applying: impl Future<Output = T>) -> T {
        let mut applying = std::pin::pin!(applying);
        let mut warn_after = SLOW_APPLY;
        loop {
            match tokio::time::timeout(warn_after, &mut applying).await {
                Ok(applied) => return applied,
                Err(_) => {
                    let group = &self.group;
                    stats::count(stats::SLOW_APPLIES, self.factory.type_name());
                    tracing::warn!(%group, patience = ?warn_after, "applying a batch of commands is slow; later commands of the group wait");
                    warn_after = warn_after.saturating_mul(2);
                }
            }
        }
    }
}

/// openraft's state machine.
pub(crate) struct Machine {
    shared: Arc<Shared>,
    snapshots: SnapshotStore,
    log: LogStore,
    threads: Threads,
}

impl Machine {
    /// Restores the newest snapshot, if there is one.
    pub(crate) fn open(shared: Arc<Shared>, snapshots: SnapshotStore, log: LogStore) -> Result<Self, SnapshotError> {
        if let Some(table) = snapshots.table() {
            shared.table.get_or_init(|| table.clone());
        }
        if let Some((content, bytes)) = snapshots.load(&shared.factory)? {
            shared.restore(content, bytes);
        }
        Ok(Self { shared, threads: snapshots.threads().clone(), snapshots, log })
    }
}

impl RaftStateMachine<Types> for Machine {
    type SnapshotData = SnapshotBody;
    type SnapshotBuilder = Builder;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, StoredMembership), io::Error> {
        let state = self.shared.state.read();
        Ok((state.meta.last_log_id, state.meta.last_membership.clone()))
    }

    async fn apply<S>(&mut self, mut entries: S) -> Result<(), io::Error>
    where
        S: Stream<Item = Result<EntryResponder<Types>, io::Error>> + Unpin + OptionalSend,
    {
        loop {
            let (mut batch, mut commands) = (Vec::new(), 0);
            while commands < applying::FULL_BATCH
                && let Some(next) = entries.next().await
            {
                let (entry, responder) = next?;
                let entry = self.log.with_commands(entry).await?;
                commands += applying::weight(&entry);
                batch.push((entry, responder));
            }
            if batch.is_empty() {
                return Ok(());
            }
            let prefetch = self
                .shared
                .prefetch(&self.threads, batch.iter().flat_map(|(entry, _)| prefetching::commands_of(entry)));
            if let Some(prefetch) = prefetch {
                self.shared.report_slow(prefetch).await;
            }
            let shared = self.shared.clone();
            let applying = self
                .threads
                .run_short(shared.replica, move || shared.processor_time.count(|| shared.apply_batch(batch)));
            self.shared.report_slow(applying).await??;
            self.make_room().await?;
        }
    }

    /// Creates a builder if this replica has a permit (`snapshot_permit.rs`), or if `force` is set. A builder copies
    /// the value, which may double the value's memory use. So permits limit the number of concurrent builds on a node.
    async fn try_create_snapshot_builder(&mut self, force: bool) -> Option<Builder> {
        let build_permit = self.shared.build_requests.take();
        // Do not start a build when the disk is full, because an error during a build stops openraft's core.
        if !force && (build_permit.is_none() || self.snapshots.is_full()) {
            return None;
        }
        // A snapshot of a replay that is not checked yet could replace the right value with a wrong one.
        if !force && self.shared.awaits_digest() && !self.shared.must_flush() {
            return None;
        }
        if !force && self.written_version().await.is_none() {
            if let Some(build_permit) = build_permit {
                build_permit.end(Built::Failed);
            }
            return None;
        }
        let mut builder = self.get_snapshot_builder().await;
        builder.build_permit = build_permit;
        // `written_version` returns `None` if the log must be kept for a downgrade. Check this a second time, because
        // commands may have run while this function waited for the copy of the value. They may have added content that
        // an older program cannot read from a snapshot.
        if !force && self.written_version().await.is_none() {
            builder.frozen = None;
        }
        if builder.frozen.is_none() {
            builder.end(Built::Failed);
        }
        (force || builder.frozen.is_some()).then_some(builder)
    }

    async fn get_snapshot_builder(&mut self) -> Builder {
        let shared = self.shared.clone();
        // Copy the value on an apply thread, so that no network thread blocks. Copying may be slow. It is fast only if
        // the value's clones share their data, as in a persistent data structure.
        let version = self.written_version().await.unwrap_or(shared.factory.version());
        let (turn, frozen) = match self.snapshots.turn().await {
            Ok(turn) => (turn, self.threads.run(move || shared.freeze(version)).await),
            Err(error) => (None, Err(error)),
        };
        if let Err(error) = &frozen {
            tracing::error!(group = %self.shared.group, %error, "snapshot failed: the value cannot be cloned");
        }
        Builder {
            frozen: frozen.ok(),
            turn,
            snapshots: self.snapshots.clone(),
            shared: self.shared.clone(),
            build_permit: None,
        }
    }

    async fn install_snapshot(&mut self, _meta: &SnapshotMeta, body: SnapshotBody) -> Result<(), io::Error> {
        let (bytes, _turn) = (body.length(), self.snapshots.turn().await?);
        let content = self.snapshots.install(body, &self.shared.factory).await?;
        let shared = self.shared.clone();
        self.threads.run(move || shared.restore(content, bytes)).await
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot>, io::Error> {
        let current = loop {
            let snapshots = self.snapshots.clone();
            // This opens a file, so it must not run on a network thread.
            match self.threads.run(move || snapshots.current()).await? {
                // Retry after a transient error, because returning it would stop openraft's core.
                Err(error) if is_transient(&error) => tokio::time::sleep(FILE_RETRY).await,
                current => break current?,
            }
        };
        Ok(current.map(|(meta, snapshot)| Snapshot { meta, snapshot }))
    }
}

#[cfg(test)]
mod tests;
