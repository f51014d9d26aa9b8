//! Runs the timeouts of a shard's keys. A key is *due* once the deadline of its value has passed.

use std::collections::BTreeSet;
use std::panic::{AssertUnwindSafe, catch_unwind};

use rafted_value::{Context, LogTime};

use super::Shard;
use super::locks::Locks;
use super::message::{DueKey, Ticked, clamp_limit};
use super::parking::KeyReader;
use super::results::{Results, read_outcome};
use super::version::written_version;
use crate::hash::KeyHash;
use crate::keyed_value::{KeyResult, KeyedValue, Outcome, recording};

/// A tick looks at this many due keys to find those of other groups. Commands wait meanwhile.
const MAX_SEARCHED_DUE_KEYS: usize = 10_000;

/// Some due keys, the earliest first, and whether more keys are due.
type DueKeys<K> = (Vec<DueKey<<K as KeyedValue>::Command>>, bool);

/// Returns up to `limit` keys whose deadlines have passed at `now`. Leaves out the first `skipped` ones, or, if there
/// are `resting` groups, the keys of those.
pub(super) fn due_keys<K: KeyedValue>(
    keys: &KeyReader<'_, K>,
    now: LogTime,
    (skipped, resting): (usize, &BTreeSet<String>),
    limit: u32,
) -> DueKeys<K> {
    let Ok(range) = keys.moves.served() else { return (Vec::new(), false) };
    let (skipped, searched) = if resting.is_empty() { (skipped, usize::MAX) } else { (0, MAX_SEARCHED_DUE_KEYS) };
    let is_awake = |key: &str| resting.is_empty() || K::group(key).is_none_or(|group| !resting.contains(group));
    let due = keys.due_keys(now, range).skip(skipped).take(searched).filter(|key| is_awake(key.as_str()));
    let mut due = due.map(|key| DueKey { key: key.as_str().to_owned(), command: None });
    (due.by_ref().take(clamp_limit(limit)).collect(), due.next().is_some())
}

impl<K: KeyedValue> Shard<K> {
    /// Cleans up, and then runs the timeouts of the keys that `due` selects. Each timeout runs only once per call, even
    /// if its key is still due afterwards.
    pub(super) fn tick(&mut self, context: &Context<'_>, due: impl FnOnce(&Self) -> DueKeys<K>) -> Ticked {
        let has_more_to_clean = self.clean(context);
        let (keys, Results { keys: results, more }) = match Results::of(context) {
            Some(results) => (Vec::new(), results),
            None => {
                let (keys, more) = due(self);
                (keys, Results { keys: Vec::new(), more })
            }
        };
        let mut ticked = Ticked { more: more || has_more_to_clean, ..Ticked::default() };
        keys.into_iter().for_each(|key| self.run_timeout(context, key, None, &mut ticked));
        for result in results {
            self.run_timeout(context, DueKey { key: result.key.clone(), command: None }, Some(result), &mut ticked);
        }
        ticked
    }

    /// Runs the timeout of a key that has expired, so that the current command finds no value. The next tick may be a
    /// second away, or much more if many keys have expired together. Returns whether the key had expired.
    pub(super) fn remove_if_expired(&mut self, context: &Context<'_>, hash: KeyHash, key: &str) -> bool {
        let now = context.log_time();
        let has_expired = K::EXPIRY.is_some_and(|expiry| written_version(context) >= expiry.first_version())
            && self.cells.has_due(now)
            && self.cells.get(hash, key).is_some_and(|record| record.has_expired(|| now));
        if has_expired {
            self.run_timeout(context, DueKey { key: key.to_owned(), command: None }, None, &mut Ticked::default());
        }
        has_expired
    }

    /// Uses the command or result that the leader has supplied for a key, or else runs `KeyedValue::timeout` if the key
    /// is due. Unlike a user's command, a timeout that does not count as run is not committed, so it uses no version and
    /// adds no load.
    fn run_timeout(
        &mut self,
        context: &Context<'_>,
        DueKey { key, command }: DueKey<K::Command>,
        result: Option<KeyResult>,
        ticked: &mut Ticked,
    ) {
        if Locks::of(&self.rows).has(&key) {
            return;
        }
        let hash = KeyHash::of(&key);
        let Ok(mut change) = self.moves.serves(hash).map(|_| self.prepare(context, hash, &key)) else { return };
        let Some(value) = self.cells.get(hash, &key).map(|record| &record.value) else { return };
        let is_due = || command.is_some() || value.deadline().is_some_and(|due| due <= context.log_time());
        if !result.as_ref().map_or_else(is_due, |result| self.accept(result, &mut change)) {
            return;
        }
        if K::RUNS_ON_LEADER && result.is_none() {
            context.report_code();
        }
        let (with_table, recorder) = (context.with_table(self.rows.table(), change.version), &mut change.recorder);
        // Catching a panic is safe: the user's code gets only a shared reference to the current value, so it cannot
        // leave the value half changed.
        let outcome = catch_unwind(AssertUnwindSafe(|| {
            let outcome = if let Some(result) = result {
                let Outcome { next, load, ran, .. } = read_outcome(context, result.outcome);
                Outcome { next, load, ran, reply: () }
            } else if let Some(command) = command {
                let Outcome { next, load, ran, .. } =
                    recording::<K>().command(&with_table, Some(value), &key, command, recorder);
                Outcome { next, load, ran, reply: () }
            } else {
                recording::<K>().timeout(&with_table, value, &key, recorder)
            };
            self.rows.assert_present(&with_table, hash, Some(value), &outcome.next);
            self.size_check.assert_storable(context, &outcome.next);
            outcome
        }));
        match outcome {
            Ok(outcome) if outcome.ran => {
                self.commit(context, change, |_, _, _| outcome);
                ticked.ran.push(key);
            }
            Ok(_) => {}
            Err(_) => ticked.failed.push(key),
        }
    }
}
