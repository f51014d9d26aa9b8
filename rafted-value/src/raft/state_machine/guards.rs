//! Guards against code that gives other results than those that were acknowledged. The state machine stops at two
//! kinds of entries: to check a replay against a recorded digest, and to copy the value for a comparison
//! (`replica/comparison.rs`).

use std::collections::BTreeMap;
use std::io;
use std::sync::atomic::Ordering;

use checked_locks::{AtomicBool, AtomicU64, Mutex};
use tokio::sync::{Notify, oneshot};

use super::Shared;
use crate::raft_types::position;
use crate::status::LogPosition;
use crate::storage::snapshot::Content;
use crate::storage::store::digests::Digest;
use crate::value::digest::NotCompared;
use crate::value::erased_value::{AnyValue, discard};
use crate::value::size::LARGE_BYTES;

/// The kind of the error with which a replay ends if it contradicts the recorded digest.
pub(crate) const CONTRADICTION: io::ErrorKind = io::ErrorKind::InvalidInput;

/// A copy of the value after an entry, in the version that its group uses.
pub(crate) struct ValueCopy(LogPosition, Box<dyn AnyValue>);

impl ValueCopy {
    pub(crate) fn digest(self) -> Result<Digest, NotCompared> {
        let (version, hash) = (self.1.version(), self.1.digest());
        discard(self.1);
        Ok(Digest { position: self.0, version, hash: hash? })
    }
}

#[derive(Default)]
pub(crate) struct Guards {
    /// Whether `state` may have a recorded digest or a wanted copy. This saves a lock for most entries.
    has_stops: AtomicBool,
    pub(crate) state: Mutex<GuardState>,
    /// Whether the group has ever applied the result of a command that ran on the leader.
    pub(crate) has_results: AtomicBool,
    /// The number of entries up to the last one that may have run the user's code here, although that code should run
    /// only on the leader. It is reset to 0 when these entries are purged. An old leader logs such entries.
    pub(crate) code_entries: AtomicU64,
    /// Notified when `code_entries` is no longer 0.
    pub(crate) has_run_code: Notify,
    /// Notified when a result follows such entries.
    pub(crate) switched: Notify,
    /// Whether the value was large when it was last measured.
    pub(crate) is_large: AtomicBool,
    /// Notified when the value may have become large, or small again.
    pub(crate) resized: Notify,
    /// Whether this replica has logged a command without its result, although it should run only on the leader.
    pub(crate) awaits_results: AtomicBool,
    /// Notified when a new digest must be written to the disk.
    pub(crate) recorded: Notify,
}

impl Guards {
    /// Notes that the first `entries` may have commands without results.
    pub(super) fn note_code(&self, entries: u64) {
        if self.code_entries.swap(entries, Ordering::AcqRel) == 0 {
            self.has_run_code.notify_one();
        }
    }

    /// Notes the size of a result or a snapshot.
    pub(super) fn note_size(&self, bytes: usize) {
        if bytes >= LARGE_BYTES || self.is_large.load(Ordering::Acquire) {
            self.resized.notify_one();
        }
    }
}

#[derive(Default)]
pub(crate) struct GuardState {
    /// The messages for this replica's health, by their codes.
    pub(crate) findings: BTreeMap<&'static str, String>,
    /// The messages that the leader's own work has reported, by their codes.
    pub(crate) reported: BTreeMap<&'static str, String>,
    /// Why the last attempt to compute a digest has failed.
    pub(crate) not_compared: Option<NotCompared>,
    /// The digest that an earlier process has recorded.
    recorded: Option<Digest>,
    /// The index of the entry after which a copy is wanted.
    wanted: Option<(u64, oneshot::Sender<ValueCopy>)>,
}

impl Shared {
    /// Makes the replay check this digest when it reaches its position.
    pub(crate) fn expect_digest(&self, digest: Digest) {
        self.guards.state.lock().recorded = Some(digest);
        self.guards.has_stops.store(true, Ordering::Release);
    }

    /// Whether the replay has not passed the recorded digest yet.
    pub(crate) fn awaits_digest(&self) -> bool {
        let applied = self.applied.get();
        self.guards.state.lock().recorded.is_some_and(|digest| digest.position.index >= applied)
    }

    /// Requests a copy of the value after the entry `index`. The channel closes if that entry has been passed, or if
    /// the group has had no command. This blocks.
    pub(crate) fn copy_after(&self, index: u64) -> oneshot::Receiver<ValueCopy> {
        let ((sender, copy), state) = (oneshot::channel(), self.state.read());
        match state.meta.last_log_id.map(|id| id.index).cmp(&Some(index)) {
            std::cmp::Ordering::Less => {
                self.guards.state.lock().wanted = Some((index, sender));
                self.guards.has_stops.store(true, Ordering::Release);
            }
            std::cmp::Ordering::Equal => drop(self.copy(&state).map(|copy| sender.send(copy))),
            std::cmp::Ordering::Greater => {}
        }
        copy
    }

    fn copy(&self, state: &Content) -> Option<ValueCopy> {
        let (last, version) = state.meta.last_log_id.zip(state.sessions.version_in_use())?;
        let freeze = std::panic::AssertUnwindSafe(|| state.value.freeze(version));
        Some(ValueCopy(position(last), std::panic::catch_unwind(freeze).ok()?))
    }

    /// Runs after the entry `index` was applied.
    pub(super) fn guard(&self, state: &Content, index: u64) -> io::Result<()> {
        if !self.guards.has_stops.load(Ordering::Acquire) {
            return Ok(());
        }
        let (recorded, wanted) = {
            let mut stops = self.guards.state.lock();
            let due =
                (stops.recorded.take_if(|it| it.position.index <= index), stops.wanted.take_if(|it| it.0 <= index));
            self.guards.has_stops.store(stops.recorded.is_some() || stops.wanted.is_some(), Ordering::Release);
            due
        };
        if let Some((_, sender)) = wanted.filter(|(wanted, _)| *wanted == index) {
            drop(self.copy(state).map(|copy| sender.send(copy)));
        }
        let Some(recorded) = recorded.filter(|recorded| recorded.position.index == index) else { return Ok(()) };
        if !self.copy(state).and_then(|copy| copy.digest().ok()).is_some_and(|now| now.contradicts(&recorded)) {
            return Ok(());
        }
        // The wrong value must not get into a snapshot.
        self.expect_digest(Digest { position: LogPosition { index: u64::MAX, ..recorded.position }, ..recorded });
        let reason = format!(
            "replaying the log up to entry {index} gives another value than this replica had before its restart, so \
             a command has changed its result, or is not deterministic. The data is untouched. Start the former \
             program. Before you upgrade again, raise the version and keep the old results if `written_version` is \
             older, or first release a program that runs the former commands with `RUNS_ON_LEADER` true, the \
             default. If you stop the node and delete the file `digests` \
             instead, the new code rewrites acknowledged data"
        );
        tracing::error!(group = %self.group, reason, "replica stopped");
        self.guards.state.lock().findings.insert("replay_differs", reason.clone());
        Err(io::Error::new(CONTRADICTION, reason))
    }

    /// Reports that a new field was reset, or that this was impossible (`Err`).
    pub(super) fn note_reset(&self, reset: Result<&str, String>) {
        let group = &self.group;
        let advice = "Check `written_version` before a command stores new data, or set `RUNS_ON_LEADER` to `true`";
        let (code, message) = match &reset {
            Ok(field) => {
                ("field_reset", format!("`{field}` was reset, because a command of an older version had set it"))
            }
            Err(error) => {
                ("replicas_may_differ", format!("a command of an older version has stored newer data ({error})"))
            }
        };
        if self.guards.state.lock().findings.insert(code, format!("{message}. {advice}")).is_some() {
            return;
        }
        match reset {
            Ok(field) => {
                tracing::warn!(%group, field, "new fields were reset: commands of an old version had set them")
            }
            Err(error) => {
                tracing::error!(%group, error, "replicas may differ: an old command stored data of a new version")
            }
        }
    }
}
