//! Runs the commands that callers send: checks ownership, named requests and preconditions, and commits the change.

use rafted_value::{Context, LogTime};

use super::Shard;
use super::archive::Key;
use super::commit::Change;
use super::erasing::{hides_deleted_keys, is_being_erased};
use super::history_messages::KeepHistory;
use super::locks::{Locks, passes_locks};
use super::message::{Precondition, Refused, Removed, Reply, Run, ShardReply, StagedRows, clamp_limit};
use super::moves::{Moved, Tracker};
use super::requests::{KeptReply, KeyRequests, Mark, Named, Position, RequestCells as _, RequestId, Rules, window_of};
use super::results::{Results, or_stop, read_outcome, read_reply};
use super::rules::EntryRules;
use super::version::schema_in;
use crate::hash::KeyHash;
use crate::history::{first_version_after, time_of_version};
use crate::keyed_value::{KeyedValue, Outcome, recording};
use crate::rows::batch::RowBatch;
use crate::rows::draw_id;
use crate::rows::layout::{Space, hash_of};

/// Each command also cleans up: it removes expired records of named requests from up to this many keys. A command adds
/// at most one such record, so expired records do not pile up.
const FORGOTTEN_PER_COMMAND: usize = 4;

/// A user's command on a key that the shard serves.
struct Call<'a, K: KeyedValue> {
    key: &'a str,
    hash: KeyHash,
    precondition: Precondition,
    /// The request's name, another name under which it may have run, and its rules.
    named: Option<(Named, Option<Named>, Rules)>,
    command: K::Command,
}

impl<K: KeyedValue> Shard<K> {
    pub(super) fn run(&mut self, context: &Context<'_>, run: Run<K::Command>) -> Reply<K> {
        let Run { key, precondition, once, command } = run;
        let call = Call { key: &key, hash: KeyHash::of(&key), precondition, named: None, command };
        self.moves.serves(call.hash)?;
        let named = match once.map(RequestId::from) {
            None => None,
            Some(RequestId::Named(named, retention, other)) => {
                Some((named, other, self.receipts.rules::<K>(context, retention)))
            }
            Some(RequestId::InSequence(at, sender)) => return self.run_in_sequence(context, call, at, &sender),
            Some(RequestId::Malformed) => return Ok(ShardReply::Refused(Refused::IdempotencyConflict)),
        };
        Ok(self.run_call(context, Call { named, ..call }).0)
    }

    /// Returns the reply, and whether the command counts as run.
    fn run_call(&mut self, context: &Context<'_>, call: Call<'_, K>) -> (ShardReply<K::Reply>, bool) {
        let (Call { key, hash, precondition, named, command }, now) = (call, context.log_time());
        let mut change = self.prepare(context, hash, key);
        let must_wait = self.tracker(now).is_throttled(hash)
            && (change.recorder.earliest.is_some()
                || self.indexes.covers::<K>(key)
                || named
                    .as_ref()
                    .is_some_and(|(named, _, rules)| rules.gives_receipt(named) || rules.gives_window_rows(named))
                || self.cells.get(hash, key).is_none_or(|record| record.has_rows()));
        let is_locked = Locks::of(&self.rows).has(key) && !passes_locks::<K>(&command);
        if must_wait || is_locked || is_being_erased::<K>(&self.rows, &self.moves, key) {
            return (Moved::WAIT.into(), false);
        }
        self.cells.forget_idle(now, FORGOTTEN_PER_COMMAND);
        // If a removal moves the key's records, it must happen before they are read.
        let has_expired = hides_deleted_keys::<K>(context) && self.remove_if_expired(context, hash, key);
        if let Some((named, other, rules)) = named {
            self.parker().wake_clients(hash, key);
            let records = KeyRequests::of(key, self.cells.requests(hash), &self.receipts, self.table());
            match records.admit::<K>((named, other), rules, now) {
                Ok(request) => change.request = Some(request),
                Err(reply) => return (reply, false),
            }
        }
        if has_expired || self.remove_if_expired(context, hash, key) {
            change.version = self.next_version(now);
        }
        if precondition != Precondition::None
            && let version = self.cells.get(hash, key).map(|record| record.version)
            && !precondition.holds(version)
        {
            if let Some(request) = change.request {
                self.requests(now).record(hash, key, request, KeptReply::PreconditionFailed { version });
                self.tracker(now).mark_key(hash, key);
                self.hide_if_deleted(context, hash, key);
            }
            return (ShardReply::Refused(Refused::PreconditionFailed { version }), false);
        }
        let result = Results::of(context).and_then(|mut results| results.keys.pop());
        if result.as_ref().is_some_and(|result| !self.accept(result, &mut change)) {
            context.decide_again();
            return (Moved::WAIT.into(), false);
        }
        if K::RUNS_ON_LEADER && result.is_none() {
            context.report_code();
        }
        let (reply, ran) = self.commit(context, change, |context, value, recorder| {
            let Some(result) = result else {
                return recording::<K>().command(context, value, key, command, recorder);
            };
            let Outcome { next, reply, load, ran } = read_outcome(context, result.outcome);
            Outcome { next, reply: or_stop(context, read_reply::<K>(schema_in::<K>(context), &reply)), load, ran }
        });
        (ShardReply::Ran(reply), ran)
    }

    /// Runs a request of a sequence, unless its sender's mark has passed it (`sequences.rs`).
    fn run_in_sequence(&mut self, context: &Context<'_>, call: Call<'_, K>, at: Position, sender: &str) -> Reply<K> {
        let (key, now) = (call.key, context.log_time());
        self.tracker(now).check_rate(call.hash)?;
        let find_slot =
            |shard: &Self| KeyRequests::of(key, None, &shard.receipts, shard.table()).slot(Space::Marks, sender);
        let slot = find_slot(self);
        let Some(mut mark) = Mark::find(&slot, at, now) else {
            return Ok(ShardReply::Refused(Refused::SerialTooOld));
        };
        let (reply, ran) = mark.repeat(at).map_or_else(|| self.run_call(context, call), |reply| (reply, false));
        if ran && let ShardReply::Ran(ran) = &reply {
            mark = Mark::after(at, Some(&ran.reply).filter(|reply| K::REQUESTS.is_failure(reply)));
        }
        // An erasure or a deletion may write receipts, which makes the slot outdated.
        let slot = if is_being_erased::<K>(&self.rows, &self.moves, key) || hides_deleted_keys::<K>(context) {
            find_slot(self)
        } else {
            slot
        };
        // Renew the mark even if nothing ran. So a request can be retried for many days, and its outcome stays known.
        self.requests(now).write_mark(slot, &mark);
        Ok(reply)
    }

    pub(super) fn remove_prefix(&mut self, context: &Context<'_>, prefix: &str, limit: u32) -> Reply<K> {
        let (range, limit) = (self.moves.served()?, clamp_limit(limit));
        let locks = Locks::of(&self.rows);
        let stored = self.keys();
        let free = stored.sorted_keys(range, prefix, None, None).filter(|key| !locks.has(key.as_str()));
        let keys: Vec<Key> = free.take(limit + 1).collect();
        let more = keys.len() > limit || locks.has_prefix(range, prefix);
        for key in keys.iter().take(limit).map(Key::as_str) {
            let change = self.prepare(context, KeyHash::of(key), key);
            // Only the entry of a history needs a version.
            let version = change.recorder.earliest.map_or(self.last_version, |_| change.version);
            self.commit(context, Change { version, is_hooked: false, ..change }, |context, value, recorder| {
                recorder.entry = recorder.earliest.and_then(|_| recording::<K>().removal_entry(context, value?, key));
                Outcome::remove(())
            });
        }
        Ok(ShardReply::Removed(Removed { range, count: keys.len().min(limit) as u64, more }))
    }

    /// Makes the key forget the named requests of `client`. The client must not send these requests again, because they
    /// would run a second time. Does nothing unless the log time is later than `after`.
    pub(super) fn forget_client(&mut self, now: LogTime, key: &str, client: &str, after: u64) -> Reply<K> {
        let hash = KeyHash::of(key);
        self.moves.serves(hash)?;
        if now.as_millis() <= after {
            return Ok(ShardReply::Forgot(false));
        }
        self.parker().wake_clients(hash, key);
        Ok(ShardReply::Forgot(self.requests(now).forget(hash, key, client)))
    }

    /// Adds saved records of requests, up to the first one that the shard does not serve.
    pub(super) fn restore_requests(&mut self, context: &Context<'_>, entries: &RowBatch) -> Reply<K> {
        let (now, mut count) = (context.log_time(), 0);
        // An erasure that undoes requests could delete the records that this command adds.
        if EntryRules::of(context).erasures_keep_receipts && self.rows.next_erasure(self.moves.ownership()).is_some() {
            return Err(Moved::WAIT);
        }
        for (entry, value) in entries.iter() {
            let hash = hash_of(entry);
            match self.tracker(now).check_rate(hash) {
                Ok(()) => count += 1,
                Err(_) if count > 0 => break,
                Err(moved) => return Err(moved),
            }
            let window = window_of(entry);
            if let Some((_, key)) = window {
                self.parker().wake_clients(hash, key);
            }
            self.requests(now).restore(entry, value.unwrap_or_default(), EntryRules::of(context).erases_fully);
            if let Some((_, key)) = window {
                self.hide_if_deleted(context, hash, key);
            }
        }
        Ok(ShardReply::RestoredRequests(count))
    }

    pub(super) fn stage_rows(&mut self, context: &Context<'_>, page: &StagedRows) -> Reply<K> {
        let (now, version) = (context.log_time(), self.next_version(context.log_time()));
        let mut tracker = Tracker::new(&mut self.moves, now, !self.checkpoints.is_empty());
        tracker.check_rate(KeyHash::of(&page.key))?;
        self.last_version = version;
        let generation = draw_id(&context.with_table(self.rows.table(), version), 0);
        self.rows.stage(&mut tracker, page, generation);
        Ok(ShardReply::Staged)
    }

    pub(super) fn keep_history(&mut self, now: LogTime, asked: &KeepHistory) -> Reply<K> {
        let served = self.moves.serves(asked.hash)?;
        // All further changes get a later time than the rule.
        let now = time_of_version(self.next_version(now));
        self.last_version = first_version_after(now);
        self.histories.set_rule(&asked.group, asked.keep_ms, now);
        Ok(ShardReply::KeepsHistory(served.upper()))
    }
}
