//! Runs users' commands: checks ownership, idempotency and preconditions, and stores the next value.

use std::sync::Arc;

use rafted_value::{Context, LogTime, decode, encode};

use super::archive::Key;
use super::message::{Precondition, Refused, Removed, Run, ShardReply, VersionedReply};
use super::moves::ownership::Owner;
use super::moves::step::Phase;
use super::requests::idempotency::{KeptReply, Verdict};
use super::requests::named_requests::Rules;
use super::row_store::RowUpdate;
use super::{Shard, clamp_limit};
use crate::hash::KeyHash;
use crate::keyed_value::{KeyedValue, Next, Outcome};
use crate::rows::Rows;

/// Each command also cleans up: it removes expired records of named requests from up to this many keys. A command adds
/// at most one such record, so expired records do not pile up.
const FORGOTTEN_PER_COMMAND: usize = 4;

impl<K: KeyedValue> Shard<K> {
    /// Runs a user's command. Sets `has_run` if the command counts as run ([`Outcome::ran`]).
    pub(super) fn run(
        &mut self,
        context: &Context<'_>,
        run: Run<K::Command>,
        rules: Rules,
        has_run: &mut bool,
    ) -> ShardReply<K::Reply> {
        let Run { key, precondition, once, command } = run;
        let hash = KeyHash::of(&key);
        if let Owner::Moved { wait } = self.ownership.owner(hash) {
            return ShardReply::Moved { wait, to: self.redirects.find(hash).filter(|_| !wait) };
        }
        let now = context.log_time();
        self.wake(hash, &key);
        let has_rows = |value: &K| {
            value.rows().into_iter().chain((K::EXTENSION.side_rows)(value)).find_map(Rows::identity).is_some()
        };
        let mut recorder = self.recorder(&key, now);
        let may_write_rows = || {
            recorder.earliest.is_some()
                || once.as_ref().is_some_and(|once| rules.gives_receipt(once))
                || self.value(&key).is_none_or(has_rows)
        };
        if (self.is_throttled(hash, now) && may_write_rows()) || self.is_being_erased(&key) {
            return ShardReply::Moved { wait: true, to: None };
        }
        self.cells.forget_idle(now, FORGOTTEN_PER_COMMAND);
        let mut slot = None;
        if let Some(once) = &once {
            self.wake_clients(hash, &key);
            match self.check_request(&self.cells, (hash, &key), once, (rules, now)) {
                (Verdict::Run, found) => slot = found,
                (Verdict::Ran(kept), _) => return repeat_reply(&kept),
                (Verdict::Refused(refused), _) => return ShardReply::Refused(refused),
            }
        }
        self.remove_if_expired(context, hash, &key);
        if precondition != Precondition::None
            && let found = self.cells.get(hash, &key).map(|record| record.version)
            && !precondition.holds(found)
        {
            if let Some(once) = once {
                let kept = KeptReply::PreconditionFailed { version: found };
                self.record_request((hash, &key), (once, slot), kept, (rules, now));
                self.mark_changed(hash, &key);
            }
            return ShardReply::Refused(Refused::PreconditionFailed { version: found });
        }
        let before = context.is_hooked().then(|| self.cells.record_of(&key).cloned());
        let next_version = self.next_version(now);
        let (reply, version, ran, rows) = self.cells.update(hash, &key, (next_version, now), |current| {
            let value = current.map(|record| &record.value);
            let context = context.with_table(&self.table, next_version);
            let Outcome { mut next, reply, load, ran } =
                (K::EXTENSION.recorded_command)(&context, value, &key, command, &mut recorder);
            let rows = RowUpdate::take(value, &mut next);
            self.load = self.load.saturating_add(u64::from(load));
            let version = match &next {
                Next::Keep => current.map(|record| record.version),
                Next::Set(_) => Some(next_version),
                Next::Remove => None,
            };
            if version != current.map(|record| record.version) {
                self.journal.add(&key, now);
            }
            (next, (load, (reply, version, ran, rows)))
        });
        if version.is_none() {
            self.erase_parked(hash, &key);
        }
        (self.last_version, *has_run) = (next_version, ran);
        self.mark_changed(hash, &key);
        if let Some(before) = before.filter(|_| ran) {
            self.notify_hook(context, &key, before);
        }
        if let Some(once) = once
            && ran
        {
            self.record_request((hash, &key), (once, slot), to_kept_reply(&reply, version), (rules, now));
        }
        self.finish_change(&key, rows, recorder, now);
        ShardReply::Ran(VersionedReply { reply, version, repeated: false })
    }

    pub(super) fn remove_prefix(&mut self, context: &Context<'_>, prefix: &str, limit: u32) -> ShardReply<K::Reply> {
        let Some(range) = self.ownership.served() else {
            return ShardReply::Moved { wait: *self.ownership.phase() != Phase::Dropped, to: None };
        };
        let limit = clamp_limit(limit);
        let mut keys: Vec<Key> = self.sorted_keys(range, prefix, None, None).take(limit.saturating_add(1)).collect();
        let more = keys.len() > limit;
        keys.truncate(limit);
        for key in &keys {
            let hash = KeyHash::of(key.as_str());
            self.wake(hash, key.as_str());
            let mut recorder = self.recorder(key.as_str(), context.log_time());
            if recorder.earliest.is_some() {
                self.last_version = self.next_version(context.log_time());
                let context = context.with_table(&self.table, self.last_version);
                recorder.entry = self
                    .value(key.as_str())
                    .and_then(|value| (K::EXTENSION.removal_entry)(value, &context, key.as_str()));
            }
            let rows = RowUpdate::take(self.value(key.as_str()), &mut Next::Remove);
            self.cells.apply(hash, key.as_str(), Next::Remove, 0, (1, LogTime::default()));
            self.erase_parked(hash, key.as_str());
            self.finish_change(key.as_str(), rows, recorder, context.log_time());
            self.mark_changed(hash, key.as_str());
            self.journal.add(key.as_str(), context.log_time());
        }
        let count = keys.len() as u64;
        self.load = self.load.saturating_add(count);
        ShardReply::Removed(Removed { range, count, more })
    }
}

fn to_kept_reply<R: rafted_value::Wire>(reply: &R, version: Option<u64>) -> KeptReply {
    match encode(reply) {
        Ok(bytes) => KeptReply::Reply { bytes: Arc::from(&bytes[..]), version },
        Err(_) => KeptReply::Gone,
    }
}

fn repeat_reply<R: rafted_value::Wire>(kept: &KeptReply) -> ShardReply<R> {
    match kept {
        KeptReply::PreconditionFailed { version } => {
            ShardReply::Refused(Refused::PreconditionFailed { version: *version })
        }
        KeptReply::Gone => ShardReply::Refused(Refused::AlreadyDone),
        KeptReply::Reply { bytes, version } => match decode(bytes) {
            Ok(reply) => ShardReply::Ran(VersionedReply { reply, version: *version, repeated: true }),
            // The reply was stored by a program with a different reply format.
            Err(_) => ShardReply::Refused(Refused::AlreadyDone),
        },
    }
}
