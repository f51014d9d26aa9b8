//! Keeps the indexes (`indexes.rs`) in step with the keys.
//!
//! ```text
//!   no row --the walk--> unindexed --`SetTerms`, or a change with terms--> indexed
//!                            ^--------------a change without terms------------'
//! ```
//!
//! A task on the leader proposes `IndexGroup` and `SetTerms`. They change no value or version, and wake no parked key.

use rafted_value::{Context, LogTime};

use super::Shard;
use super::archive::Key;
use super::indexes::{Deleted, IndexReader, Member, WALKED};
use super::message::{Reply, ShardReply};
use super::moves::{Moved, Phase, Tracker};
use super::parking::KeyReader;
use crate::hash::{HashRange, KeyHash};
use crate::index::{IndexGroup, KeyTerms, TermChange};
use crate::keyed_value::{KeyedValue, recording};
use crate::rows::layout::INDEX_RULES;

/// One `IndexGroup` visits or writes about this many keys and rows. Old logs must replay with the same number.
const WORK_PER_STEP: usize = if cfg!(test) { 32 } else { 8_192 };

/// The work to find a key of the group, to read its row of terms, and to write two rows.
const WORK_PER_MEMBER: usize = 4;

/// The walk lists this many keys at a time.
const KEYS_PER_PAGE: usize = WORK_PER_STEP / WORK_PER_MEMBER + 1;

impl<K: KeyedValue> Shard<K> {
    /// Returns the state of the indexes in this replica.
    pub fn indexes(&self) -> IndexReader<'_> {
        IndexReader { indexes: &self.indexes, table: self.table(), served: self.served() }
    }

    /// Follows a commit that has stored or removed a value.
    pub(super) fn index_change(
        &mut self,
        context: &Context<'_>,
        (hash, key): (KeyHash, &str),
        (had_value, has_value): (bool, bool),
        change: TermChange,
    ) {
        let terms = match change {
            TermChange::Same if had_value && has_value => return,
            TermChange::Set(terms) if has_value => terms.checked(),
            _ => None,
        };
        if terms.is_none() && !self.indexes.covers::<K>(key) {
            return;
        }
        let Some(member) = Member::of::<K>(hash, key) else { return };
        let mut tracker = Tracker::new(&mut self.moves, context.log_time(), !self.checkpoints.is_empty());
        if !has_value {
            self.indexes.remove(self.rows.table_mut(), &mut tracker, member);
        } else if self.indexes.set(self.rows.table_mut(), &mut tracker, member, terms) {
            recording::<K>().on_unindexed(context);
        }
    }

    pub(super) fn index_group(&mut self, now: LogTime, asked: &IndexGroup) -> Reply<K> {
        let (served, group) = (self.moves.served()?, asked.group.as_str());
        // The rules also hold for a frozen range, whose rows must not change.
        if matches!(self.moves.ownership().phase(), Phase::Frozen { .. }) {
            return Err(Moved::WAIT);
        }
        if let Some(moving) = self.moves.ownership().tracked_range() {
            self.tracker(now).check_rate(moving.lower())?;
            self.moves.changes_mut(true).rows.insert(INDEX_RULES.into());
        }
        let (keys, rule) = match asked.is_indexed {
            true => {
                let (keys, rule) = keys_to_mark(&self.keys(), self.indexes.rule(group), served, group);
                (keys, Some(rule))
            }
            false => (keys_to_clear(self.indexes(), group), None),
        };
        self.indexes.set_rule(group, rule);
        let mut tracker = Tracker::new(&mut self.moves, now, !self.checkpoints.is_empty());
        for member in keys.iter().filter_map(|key| Member::of::<K>(KeyHash::of(key), key)) {
            match asked.is_indexed {
                true => self.indexes.mark(self.rows.table_mut(), &mut tracker, member),
                false => self.indexes.remove(self.rows.table_mut(), &mut tracker, member),
            }
        }
        Ok(ShardReply::IndexedGroup(rule.map_or(keys.is_empty(), |rule| rule == WALKED)))
    }

    /// Returns for how many keys the terms were stored.
    pub(super) fn set_terms(&mut self, now: LogTime, keys: Vec<KeyTerms>) -> u32 {
        let (mut stored, mut deleted) = (0, Deleted::default());
        for KeyTerms { key, version, terms } in keys {
            let hash = KeyHash::of(&key);
            if self.tracker(now).check_rate(hash).is_err() {
                continue;
            }
            let Some((current, _)) = self.keys().version_and_deadline(&key) else { continue };
            let Some((member, terms)) = Member::of::<K>(hash, &key).zip(terms.checked()) else { continue };
            let mut tracker = Tracker::new(&mut self.moves, now, !self.checkpoints.is_empty());
            let table = self.rows.table_mut();
            stored +=
                u32::from(self.indexes.fill(table, &mut tracker, member, (version, current), terms, &mut deleted));
        }
        deleted.find_gaps(self.table());
        stored
    }
}

/// Returns the keys whose rows one step deletes.
fn keys_to_clear(indexes: IndexReader<'_>, group: &str) -> Vec<String> {
    let (mut found, mut work) = (Vec::new(), 0);
    for key in indexes.editions(group).into_iter().flat_map(|(edition, _)| indexes.keys(group, edition, None, None)) {
        work += WORK_PER_MEMBER + indexes.terms(&key).map_or(0, |stored| stored.terms.len());
        found.push(key);
        if work >= WORK_PER_STEP {
            break;
        }
    }
    found
}

/// Returns the group's keys in the next step of its walk, and the rule after that step.
fn keys_to_mark<K: KeyedValue>(
    keys: &KeyReader<'_, K>,
    rule: Option<u64>,
    served: HashRange,
    group: &str,
) -> (Vec<String>, u64) {
    let from = u32::try_from(rule.unwrap_or(0)).ok();
    let left = from.and_then(|from| HashRange::new(KeyHash(from).max(served.lower()), served.upper()));
    let Some(left) = left else { return (Vec::new(), WALKED) };
    let (mut found, mut work, mut last_hash) = (Vec::new(), 0, left.lower());
    let mut after = None::<Key>;
    loop {
        let page = Vec::from_iter(keys.walk_rows(left, after.as_ref().map(Key::as_str), KEYS_PER_PAGE));
        let Some(((_, last), _)) = page.last() else { return (found, WALKED) };
        after = Some(last.clone());
        for ((hash, key), row) in page {
            // A key without a value must not count, because replicas forget its clients at different times.
            if row.is_none() && keys.version_and_deadline(key.as_str()).is_none() {
                continue;
            }
            if work >= WORK_PER_STEP && hash != last_hash {
                return (found, u64::from(hash.0));
            }
            last_hash = hash;
            if K::group(key.as_str()) == Some(group) {
                found.push(key.as_str().to_owned());
                work += WORK_PER_MEMBER;
            } else {
                work += 1;
            }
        }
    }
}

#[cfg(test)]
mod tests;
