//! *Erases* what outlives a key's value: its history, the rows of its unfinished restores, its remembered replies, and
//! the key's text in its records of requests. The records stay as rows, which contain only hashes. So a repeated
//! request still does not run again.
//!
//! A key may have millions of such rows. So an *erasure* is a row with a position, and each command of the shard
//! advances it. Commands for the key wait until the erasure has ended.
//!
//! A client's window loses only its replies, so a retry still learns whether its request has run or was refused. Before
//! forms 7, it was reduced to its highest serial, unless the key kept a value. If the key keeps a value, its history
//! keeps the entries from the erasure on.
//!
//! If a key returns to an earlier value, a kind of erasure *undoes* its later requests: it deletes their receipts, so
//! that a repeated request runs again. It leaves the history, the marks and the windows alone.

use rafted_value::{Context, LogTime};

use super::Shard;
use super::histories::prefix_of;
use super::moves::{Moves, Tracker};
use super::requests::receipts_prefix;
use super::row_store::RowStore;
use super::rules::EntryRules;
use crate::hash::KeyHash;
use crate::history::layout::{cost_of, is_history, key_id_of, version_of};
use crate::keyed_value::KeyedValue;
use crate::rows::layout::{Space, after_prefix, hash_of};

/// Each command erases up to this many entries and records.
pub(super) const ERASED_PER_COMMAND: usize = 128;

/// Begins the row of an erasure whose key keeps a value. No position begins with this byte.
const KEEPS_ENTRIES: u8 = u8::MAX;
/// Comes before everything else in the row of an erasure that has begun with forms 7.
const KEEPS_RECEIPTS: u8 = u8::MAX - 1;
/// Begins the row of an erasure that undoes requests. Their time and the position follow.
const UNDOES: u8 = u8::MAX - 2;

/// The value of an erasure's row.
struct Progress<'a> {
    /// Whether the erasure has begun under the rule `erasures_keep_receipts`.
    keeps_receipts: bool,
    /// If the key keeps a value, the version of the first entry that stays.
    first_kept: Option<u64>,
    /// The next row to erase.
    position: &'a [u8],
}

impl<'a> Progress<'a> {
    fn read(value: &'a [u8]) -> Self {
        let rest = value.strip_prefix(&[KEEPS_RECEIPTS]);
        let (keeps_receipts, value) = (rest.is_some(), rest.unwrap_or(value));
        let (first_kept, position) = match value.strip_prefix(&[KEEPS_ENTRIES]).and_then(<[u8]>::split_first_chunk) {
            Some((version, position)) => (Some(u64::from_be_bytes(*version)), position),
            None => (None, value),
        };
        Self { keeps_receipts, first_kept, position }
    }

    fn to_bytes(&self) -> Vec<u8> {
        let head: &[u8] = if self.keeps_receipts { &[KEEPS_RECEIPTS] } else { &[] };
        match self.first_kept {
            Some(version) => [head, &[KEEPS_ENTRIES], &version.to_be_bytes(), self.position].concat(),
            None => [head, self.position].concat(),
        }
    }

    fn keeps_windows(&self) -> bool {
        self.keeps_receipts || self.first_kept.is_some()
    }
}

impl<K: KeyedValue> Shard<K> {
    /// `first_kept` is the version of the change, if it leaves the key a value.
    pub(super) fn begin_erasure(&mut self, context: &Context<'_>, hash: KeyHash, key: &str, first_kept: Option<u64>) {
        let (now, rules) = (context.log_time(), EntryRules::of(context));
        let first_kept = first_kept.filter(|_| rules.erasures_spare_values);
        let progress = Progress { keeps_receipts: rules.erasures_keep_receipts, first_kept, position: &[] };
        self.parker().wake_clients(hash, key);
        let mut requests = self.requests(now);
        requests.replace_pages(hash, key);
        match progress.keeps_windows() {
            true => requests.move_windows_to_rows(hash, key),
            false => requests.replace_windows(hash, key, rules.erases_fully),
        }
        let mut tracker = Tracker::new(&mut self.moves, now, !self.checkpoints.is_empty());
        self.rows.write(&mut tracker, &erasure_of::<K>(key), Some(&progress.to_bytes()));
        if rules.erases_fully {
            self.rows.drop_staged(&mut tracker, hash);
        }
    }

    pub(super) fn begin_undoing(&mut self, now: LogTime, key: &str, after: LogTime) {
        let erasure = erasure_of::<K>(key);
        if self.receipts.bytes() > 0 {
            self.undo_requests(now, &erasure, (after, &[]), ERASED_PER_COMMAND);
        }
    }

    /// Checks up to `limit` receipts from `position` on, and stores the progress. Returns how many it has checked.
    fn undo_requests(&mut self, now: LogTime, erasure: &[u8], from: (LogTime, &[u8]), limit: usize) -> usize {
        let ((after, position), prefix) =
            (from, receipts_prefix(Space::Receipts, hash_of(erasure), key_id_of(erasure)));
        let all = self.table().range(Ord::max(position, &prefix), &after_prefix(&prefix));
        let rows = Vec::from_iter(all.take(limit + 1).map(|(row, _)| row));
        for row in rows.iter().take(limit) {
            self.requests(now).delete_if_after(row, after);
        }
        let next = rows.get(limit).map(|row| [&[UNDOES][..], &after.as_millis().to_be_bytes(), row].concat());
        if next.is_some() || !position.is_empty() {
            let mut tracker = Tracker::new(&mut self.moves, now, !self.checkpoints.is_empty());
            self.rows.write(&mut tracker, erasure, next.as_deref());
        }
        rows.len().min(limit)
    }

    /// Removes the text of a key without a value from its records of requests, if its type asks for that. The caller
    /// must mark the key for a move.
    pub(super) fn hide_if_deleted(&mut self, context: &Context<'_>, hash: KeyHash, key: &str) {
        if hides_deleted_keys::<K>(context) && self.keys().version_and_deadline(key).is_none() {
            self.parker().wake_clients(hash, key);
            self.requests(context.log_time()).move_windows_to_rows(hash, key);
        }
    }

    pub(super) fn continue_erasures(&mut self, now: LogTime, mut limit: usize) {
        while limit > 0
            && let Some((erasure, value)) = self.rows.next_erasure(self.moves.ownership())
        {
            if let Some(from) = read_undoing(&value) {
                limit = limit.saturating_sub(1 + self.undo_requests(now, &erasure, from, limit));
                continue;
            }
            let progress = Progress::read(&value);
            let Progress { keeps_receipts, first_kept, position } = progress;
            let is_kept = |row: &[u8]| is_history(row) && first_kept.is_some_and(|first| version_of(row) >= first);
            let of_requests = |space| receipts_prefix(space, hash_of(&erasure), key_id_of(&erasure));
            let prefixes =
                [of_requests(Space::Receipts), of_requests(Space::Marks), Space::History.counterpart(&erasure)];
            let all = prefixes
                .iter()
                .flat_map(|prefix| self.table().range(Ord::max(position, prefix), &after_prefix(prefix)));
            let (mut history, mut records, mut next) = (Vec::new(), Vec::new(), None);
            for (row, value) in all.take_while(|(row, _)| !is_kept(row)) {
                let cost = if is_history(&row) { cost_of(&row, &value) } else { 1 };
                if cost > 0 && limit == 0 {
                    next = Some(row);
                    break;
                }
                limit = limit.saturating_sub(cost);
                if is_history(&row) { history.push((row, value.len())) } else { records.push(row) }
            }
            for row in &records {
                match progress.keeps_windows() {
                    true => self.requests(now).drop_only_replies(row, keeps_receipts),
                    false => self.requests(now).drop_reply(row),
                }
            }
            let mut tracker = Tracker::new(&mut self.moves, now, !self.checkpoints.is_empty());
            history
                .iter()
                .for_each(|(row, length)| self.histories.expire::<K>(&mut self.rows, &mut tracker, row, *length));
            let next = next.map(|position| Progress { keeps_receipts, first_kept, position: &position }.to_bytes());
            self.rows.write(&mut tracker, &erasure, next.as_deref());
            limit = limit.saturating_sub(1);
        }
    }
}

/// If an erasure undoes requests, returns the time after which they ran, and its position.
fn read_undoing(value: &[u8]) -> Option<(LogTime, &[u8])> {
    let (after, position) = value.strip_prefix(&[UNDOES])?.split_first_chunk()?;
    Some((LogTime::from_millis(u64::from_be_bytes(*after)), position))
}

fn erasure_of<K: KeyedValue>(key: &str) -> Vec<u8> {
    Space::Erasures.counterpart(&prefix_of::<K>(key))
}

pub(super) fn hides_deleted_keys<K: KeyedValue>(context: &Context<'_>) -> bool {
    K::REQUESTS.hides_deleted_keys() && EntryRules::of(context).hides_deleted_keys
}

pub(super) fn is_being_erased<K: KeyedValue>(rows: &RowStore, moves: &Moves, key: &str) -> bool {
    let has_row = |erasure: Vec<u8>| rows.table_of(&erasure).get(&erasure).is_some();
    rows.next_erasure(moves.ownership()).is_some() && has_row(erasure_of::<K>(key))
}

/// If a running erasure leaves the key a value, returns the version of the first entry that stays.
pub(super) fn first_kept_entry<K: KeyedValue>(rows: &RowStore, key: &str) -> Option<u64> {
    let erasure = erasure_of::<K>(key);
    let value = rows.table_of(&erasure).get(&erasure)?;
    if read_undoing(&value).is_some() { Some(0) } else { Progress::read(&value).first_kept }
}

#[cfg(test)]
mod tests;
#[cfg(test)]
mod deleted_keys_tests;
