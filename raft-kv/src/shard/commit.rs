//! The only place at which a shard changes the value of a key that it serves. Commands, timeouts and bulk removals all
//! end in [`Shard::commit`]. A feature that must follow each change of a key belongs there.
//!
//! Parking and moves put keys into cells, too. They change neither a value nor its version.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use rafted_value::{Context, LogTime, Wire};

use super::Shard;
use super::keys::Record;
use super::message::VersionedReply;
use super::moves::Tracker;
use super::new_fields;
use super::requests::{Admitted, KeptReply};
use super::row_store::RowUpdate;
use crate::hash::KeyHash;
use crate::history::{HistoryEntry, Recorder, VERSIONS_PER_MILLISECOND_BITS};
use crate::keyed_value::{KeyOutcome, KeyResult, KeyedValue, Next, NextBytes, Outcome};
use crate::rows::batch::RowBatch;

/// The event that the user's hook (`KeyedHook`) gets after a command or timeout has run on a key. It has the key's old
/// and new record.
pub(crate) struct KeyTransition<K> {
    pub(crate) key: String,
    pub(crate) before: Option<Arc<Record<K>>>,
    pub(crate) after: Option<Arc<Record<K>>>,
}

/// A change of one key, before its outcome is known.
pub(super) struct Change<'a> {
    pub(super) key: &'a str,
    pub(super) hash: KeyHash,
    /// The version of the next value. It becomes the shard's last version, even if the value stays as it is.
    pub(super) version: u64,
    pub(super) recorder: Recorder,
    /// The request to record, if the change counts as run.
    pub(super) request: Option<Admitted>,
    pub(super) is_hooked: bool,
    /// If the change has run on the leader, the size of the next value in the log.
    pub(super) logged_bytes: Option<usize>,
}

impl<K: KeyedValue> Shard<K> {
    /// Returns the next key version: `max(last_version + 1, log time in ms << VERSIONS_PER_MILLISECOND_BITS)`. Versions
    /// thus grow with the log time. So a key never gets the same version twice, even if its keyspace is deleted and
    /// created again, or is restored from a backup.
    pub(super) fn next_version(&self, now: LogTime) -> u64 {
        self.last_version.saturating_add(1).max(now.as_millis() << VERSIONS_PER_MILLISECOND_BITS)
    }

    /// Wakes a key that the shard serves, and describes its next change.
    pub(super) fn prepare<'a>(&mut self, context: &Context<'_>, hash: KeyHash, key: &'a str) -> Change<'a> {
        self.parker().wake(hash, key);
        let (now, is_hooked) = (context.log_time(), context.is_hooked());
        let recorder = Recorder { earliest: self.histories.earliest::<K>(key, now), ..Recorder::default() };
        Change { key, hash, version: self.next_version(now), recorder, request: None, is_hooked, logged_bytes: None }
    }

    /// Whether the leader has computed `result` from the key's present value. If so, the change gets its version.
    pub(super) fn accept(&self, result: &KeyResult, change: &mut Change<'_>) -> bool {
        change.version = result.version;
        if let Ok(KeyOutcome { next: NextBytes::Set(value), .. }) = &result.outcome {
            change.logged_bytes = Some(value.len());
        }
        let version = self.cells.get(change.hash, change.key).map(|record| record.version);
        result.basis == version && result.version > self.last_version
    }

    /// Passes the key's value to `run`, and stores the outcome. Returns the reply, and whether the change counts as run
    /// ([`Outcome::ran`]). If `run` panics, nothing changes.
    ///
    /// Old logs are replayed through this function, so its results must stay the same for each format.
    pub(super) fn commit<R: Wire>(
        &mut self,
        context: &Context<'_>,
        change: Change<'_>,
        run: impl FnOnce(&Context<'_>, Option<&K>, &mut Recorder) -> Outcome<K, R>,
    ) -> (VersionedReply<R>, bool) {
        let (Change { key, hash, version: next_version, mut recorder, request, is_hooked, logged_bytes }, now) =
            (change, context.log_time());
        let before = is_hooked.then(|| self.cells.get(hash, key).cloned());

        // The cell, the load and the journal.
        let (reply, old_version, version, ran, rows) = self.cells.update(hash, key, (next_version, now), |current| {
            let (value, old_version) = current.map(|record| (&record.value, record.version)).unzip();
            let with_table = context.with_table(self.rows.table(), next_version);
            let Outcome { mut next, reply, load, ran } = run(&with_table, value, &mut recorder);
            self.rows.assert_present(&with_table, hash, value, &next);
            new_fields::reset(context, &mut next);
            if recorder.earliest.is_some() && recorder.entry.is_none() && !recorder.erases {
                recorder.entry = entry_of(&with_table, key, (value, &next), logged_bytes);
            }
            let rows = RowUpdate::take(value, &mut next);
            self.size_check.assert_storable(context, &next);
            let version = match &next {
                Next::Keep => old_version,
                Next::Set(_) => Some(next_version),
                Next::Remove => None,
            };
            self.load = self.load.saturating_add(u64::from(load));
            if version != old_version {
                self.journal.add(key, now);
            }
            (next, (load, (reply, old_version, version, ran, rows)))
        });
        self.last_version = next_version;

        // The parked copy.
        if version.is_none() {
            self.parker().erase(hash, key);
        }

        // The request's record. It comes before an erasure, which must see it.
        if let Some(request) = request.filter(|_| ran) {
            let kept = KeptReply::of::<K, R>(context, &reply, version, recorder.refusal);
            self.requests(now).record(hash, key, request, kept);
        }

        // The move, the rows and the history. A recorded change keeps the rows that it drops.
        let (mut tracker, mut kept) =
            (Tracker::new(&mut self.moves, now, !self.checkpoints.is_empty()), RowBatch::default());
        tracker.mark_key(hash, key);
        if let Some(rows) = rows {
            let is_undoable = recorder.entry.is_some() && !recorder.erases;
            self.rows.update(&mut tracker, key, rows, is_undoable.then_some(&mut kept));
        }
        if let Some(entry) = &recorder.entry {
            self.histories.record::<K>(context, &mut self.rows, &mut tracker, (key, next_version), entry, &kept);
        }
        if recorder.erases {
            self.begin_erasure(context, hash, key, version.map(|_| next_version));
        } else if version.is_none() {
            self.hide_if_deleted(context, hash, key);
        } else if let Some(after) = recorder.undoes_after {
            self.begin_undoing(now, key, after);
        }

        // The indexes.
        if version != old_version {
            self.index_change(context, (hash, key), (old_version.is_some(), version.is_some()), recorder.terms);
        }

        // The hook.
        if let Some(before) = before.filter(|_| ran) {
            let after = self.cells.get(hash, key).cloned();
            let bytes = [&before, &after].into_iter().flatten().map(|record| record.size).sum();
            context.tell_hook(KeyTransition { key: key.to_owned(), before, after }, bytes);
        }
        (VersionedReply { reply, version, repeated: false }, ran)
    }
}

/// Returns the entry of `KeyedValue::HISTORY`, if the value changes. If commands run on the leader, replicas may have
/// different code for the entry. So its weight must come from the log, and a panic must not fail the change.
fn entry_of<K: KeyedValue>(
    context: &Context<'_>,
    key: &str,
    (before, next): (Option<&K>, &Next<K>),
    logged_bytes: Option<usize>,
) -> Option<HistoryEntry> {
    let (history, after) = match next {
        Next::Set(value) => (K::HISTORY?, Some(value)),
        Next::Remove if before.is_some() => (K::HISTORY?, None),
        _ => return None,
    };
    let bytes = catch_unwind(AssertUnwindSafe(|| history.entry(context, key, before, after))).unwrap_or_else(|_| {
        tracing::error!(type_name = K::NAME, "`History::entry` has panicked, so the entry is empty: correct that code");
        Vec::new()
    });
    let weight = after.map_or(0, |_| logged_bytes.unwrap_or(bytes.len()));
    Some(HistoryEntry { bytes, weight: u32::try_from(weight).unwrap_or(u32::MAX) })
}
