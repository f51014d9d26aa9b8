//! Runs the timeouts of a shard's keys. A key is *due* once the deadline of its value has passed.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use rafted_value::{Context, LogTime};

use super::keys::Record;
use super::message::{DueKey, ShardReply, Ticked};
use super::parking::Found;
use super::remembering::DELETED_AFTER;
use super::row_store::{RowUpdate, SWEPT_PER_TICK};
use super::{Shard, clamp_limit, has_receipts, written_version};
use crate::hash::KeyHash;
use crate::history::Recorder;
use crate::keyed_value::{KeyedValue, Next, Outcome};

/// Limits the cleanup in one *tick*, the command that runs timeouts. A shard keeps records of the requests that have
/// run, to recognize retries. One tick removes the expired records of at most this many keys. The same limit applies to
/// the number of *pages*, which are small arrays of such records (`receipts.rs`).
const FORGOTTEN_PER_TICK: usize = 1_000;

/// A key with its current value.
type Current<K> = (String, Found<K>);

impl<K: KeyedValue> Shard<K> {
    /// Returns up to `limit` keys whose deadlines have passed at `now`, the earliest first, and whether more keys are
    /// due.
    pub(super) fn due_records(&self, now: LogTime, limit: usize) -> (Vec<Current<K>>, bool) {
        let Some(range) = self.ownership.served() else { return (Vec::new(), false) };
        let mut due: Vec<_> = self.due_keys(now, range).take(limit.saturating_add(1)).collect();
        let more = due.len() > limit;
        due.truncate(limit);
        (due.iter().map(|key| (key.as_str().to_owned(), self.find(key.as_str()))).collect(), more)
    }

    /// Runs the timeouts of up to `limit` due keys. Each timeout runs only once per call, even if its key is still due
    /// afterwards.
    pub(super) fn tick(&mut self, context: &Context<'_>, limit: u32) -> ShardReply<K::Reply> {
        self.clean(context);
        let (due, more) = self.due_records(context.log_time(), clamp_limit(limit));
        let mut ticked = Ticked { more: more || self.has_more_to_clean(context.log_time()), ..Ticked::default() };
        for (key, _) in due {
            let Some(current) = self.woken(&key) else { continue };
            self.run_timeout(context, key, &current, K::EXTENSION.recorded_timeout, &mut ticked);
        }
        ShardReply::Ticked(ticked)
    }

    /// Runs the timeouts of the keys that the leader has selected. If the leader has supplied a command for a key, that
    /// command runs instead of `KeyedValue::timeout`.
    pub(super) fn run_decided_timeouts(
        &mut self,
        context: &Context<'_>,
        keys: Vec<DueKey<K::Command>>,
        more: bool,
    ) -> ShardReply<K::Reply> {
        self.clean(context);
        let mut ticked = Ticked { more: more || self.has_more_to_clean(context.log_time()), ..Ticked::default() };
        for DueKey { key, command } in keys {
            let Some(current) = self.woken(&key) else { continue };
            match command {
                Some(command) => {
                    let run = |context: &Context<'_>, current: &K, key: &str, recorder: &mut Recorder| {
                        let Outcome { next, load, ran, .. } =
                            (K::EXTENSION.recorded_command)(context, Some(current), key, command, recorder);
                        Outcome { next, load, ran, reply: () }
                    };
                    self.run_timeout(context, key, &current, run, &mut ticked);
                }
                None if current.value.deadline().is_some_and(|due| due <= context.log_time()) => {
                    self.run_timeout(context, key, &current, K::EXTENSION.recorded_timeout, &mut ticked);
                }
                None => {}
            }
        }
        ShardReply::Ticked(ticked)
    }

    /// Runs the timeout of a key that has expired, so that the current command finds no value. The next tick may be a
    /// second away, or much more if many keys have expired together.
    pub(super) fn remove_if_expired(&mut self, context: &Context<'_>, hash: KeyHash, key: &str) {
        let now = context.log_time();
        if K::EXTENSION.expires_since.is_some_and(|since| written_version(context) >= since)
            && self.cells.has_due(now)
            && let Some(current) = self.cells.get(hash, key).filter(|record| record.has_expired(|| now)).cloned()
        {
            self.run_timeout(context, key.to_owned(), &current, K::EXTENSION.recorded_timeout, &mut Ticked::default());
        }
    }

    /// Wakes a key and returns its record, if the shard serves the key.
    fn woken(&mut self, key: &str) -> Option<Arc<Record<K>>> {
        let hash = KeyHash::of(key);
        self.ownership.served().filter(|range| range.contains(hash))?;
        self.wake(hash, key);
        self.cells.get(hash, key).cloned()
    }

    /// Removes garbage rows and expired records of requests. Users' commands do this, too, but an idle shard gets none.
    fn clean(&mut self, context: &Context<'_>) {
        self.trim_histories(context.log_time(), SWEPT_PER_TICK / 2);
        self.continue_erasures(context.log_time(), SWEPT_PER_TICK / 2);
        self.clean_rows(context.log_time());
        self.receipts.delete_expired(&mut self.table, context.log_time(), SWEPT_PER_TICK / 2);
        if has_receipts(context) {
            self.cells.forget_idle(context.log_time(), FORGOTTEN_PER_TICK);
        }
    }

    fn has_more_to_clean(&self, now: LogTime) -> bool {
        self.has_garbage(now)
            || self.receipts.is_overdue(DELETED_AFTER, now)
            || self.overdue_history(DELETED_AFTER, now).is_some()
    }

    fn run_timeout(
        &mut self,
        context: &Context<'_>,
        key: String,
        current: &Arc<Record<K>>,
        run: impl FnOnce(&Context<'_>, &K, &str, &mut Recorder) -> Outcome<K, ()>,
        ticked: &mut Ticked,
    ) {
        let version = self.next_version(context.log_time());
        let mut recorder = self.recorder(&key, context.log_time());
        // Catching a panic is safe: the user's code gets only a shared reference to the current value, so it cannot
        // leave the value half changed.
        let outcome = catch_unwind(AssertUnwindSafe(|| {
            run(&context.with_table(&self.table, version), &current.value, &key, &mut recorder)
        }));
        let Ok(mut outcome) = outcome else {
            ticked.failed.push(key);
            return;
        };
        if !outcome.ran {
            return;
        }
        let (now, hash) = (context.log_time(), KeyHash::of(&key));
        self.load = self.load.saturating_add(u64::from(outcome.load));
        let rows = RowUpdate::take(Some(&current.value), &mut outcome.next);
        if !matches!(outcome.next, Next::Keep) {
            self.journal.add(&key, now);
        }
        if matches!(outcome.next, Next::Remove) {
            self.erase_parked(hash, &key);
        }
        self.cells.apply(hash, &key, outcome.next, version, (outcome.load, now));
        self.last_version = version;
        self.finish_change(&key, rows, recorder, now);
        self.mark_changed(hash, &key);
        if context.is_hooked() {
            self.notify_hook(context, &key, Some(current.clone()));
        }
        ticked.ran.push(key);
    }
}
