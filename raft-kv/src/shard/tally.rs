//! Counts keys as they come and go, so that a reader learns the counts without reading the keys.
//!
//! Each *cell* (a group of keys with adjacent hashes) counts its own keys by account (`KeyedValue::account`) and
//! generation. So the counts follow the cells through splits, merges and snapshots. A reader takes a [`Tally`], a cheap
//! copy of all counts, and compares it with its previous copy. Both copies share their unchanged parts, which the
//! comparison skips. No command depends on the counts.

use std::collections::BTreeMap;
use std::ops::RangeBounds;

use imbl::OrdMap;
use imbl::ordmap::DiffItem;
use rafted_value::rkyv::{Archive, Deserialize, Serialize};

use super::archive::Key;
use crate::keyed_value::Label;

/// A shard counts the keys of this many batches. Beyond that, it forgets the batch with the lowest number.
const MAX_BATCHES: usize = 16_384;

/// A number of keys, or a change of that number.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct KeyCount {
    /// All keys.
    pub all: i32,
    /// The keys whose [`Label`] is active.
    pub active: i32,
    /// The size of all keys, with their values and rows.
    pub bytes: i64,
}

impl KeyCount {
    /// Adds `factor * other`.
    fn add(&mut self, factor: i32, other: Self) {
        self.all += factor * other.all;
        self.active += factor * other.active;
        self.bytes = self.bytes.wrapping_add(other.bytes.wrapping_mul(factor.into()));
    }
}

/// The number of keys in one cell, by account and generation. No count is 0.
#[derive(Debug, Clone, Default)]
pub(super) struct CellTally(OrdMap<(Key, u64), KeyCount>);

impl CellTally {
    /// Adds a key if `change` is 1, and removes a key if `change` is -1.
    pub(super) fn count(&mut self, account: Option<&str>, label: Label, bytes: u64, change: i32) {
        let Some(account) = account else { return };
        let one = KeyCount { all: 1, active: label.is_active.into(), bytes: bytes.cast_signed() };
        self.add((Key::new(account), label.generation), change, one);
    }

    fn add(&mut self, name: (Key, u64), factor: i32, keys: KeyCount) {
        let count = self.0.entry(name.clone()).or_default();
        count.add(factor, keys);
        if count.all == 0 {
            self.0.remove(&name);
        }
    }

    /// Returns the number of keys by account. An account appears once for each of its generations.
    pub(super) fn accounts(&self) -> impl Iterator<Item = (&str, u64)> {
        self.0.iter().map(|((account, _), count)| (account.as_str(), count.all.unsigned_abs().into()))
    }

    pub(super) fn generations(&self) -> impl Iterator<Item = (&str, u64)> {
        self.0.keys().map(|(account, generation)| (account.as_str(), *generation))
    }

    pub(super) fn has(&self, name: &(Key, u64)) -> bool {
        self.0.contains_key(name)
    }
}

/// The totals of parked keys (`parking.rs`). They belong to no cell, so that their memory does not grow with their
/// number.
#[derive(Debug, Clone, Default)]
pub(super) struct ParkedTotals {
    pub(super) keys: u64,
    pub(super) bytes: u64,
    pub(super) tally: CellTally,
    /// Whether any key was ever parked, so that the table may have outdated rows.
    pub(super) has_rows: bool,
    /// Whether any key's clients were ever parked.
    pub(super) has_clients: bool,
}

/// The form of [`ParkedTotals`] in a snapshot.
#[derive(Clone, Archive, Serialize, Deserialize)]
#[rkyv(crate = rafted_value::rkyv)]
pub(super) struct StoredTotals {
    keys: u64,
    bytes: u64,
    /// Each account and generation, with the fields of its [`KeyCount`].
    tally: Vec<((Key, u64), i32, i32, i64)>,
    has_rows: bool,
    has_clients: bool,
}

crate::envelope::opaque!(StoredTotals);

impl ParkedTotals {
    /// Like [`CellTally::count`].
    pub(super) fn count(&mut self, account: Option<&str>, label: Label, bytes: u64, change: i32) {
        self.add_sums(1, bytes, change);
        self.tally.count(account, label, bytes, change);
        self.has_rows = true;
    }

    /// Adds `factor * other`.
    pub(super) fn add(&mut self, other: &Self, factor: i32) {
        self.add_sums(other.keys, other.bytes, factor);
        other.tally.0.iter().for_each(|(name, count)| self.tally.add(name.clone(), factor, *count));
        self.has_rows |= other.has_rows;
        self.has_clients |= other.has_clients;
    }

    /// Returns `None` if nothing was ever parked.
    pub(super) fn to_stored(&self) -> Option<StoredTotals> {
        let Self { keys, bytes, has_rows, has_clients, .. } = *self;
        let tally = self.tally.0.iter().map(|(name, keys)| (name.clone(), keys.all, keys.active, keys.bytes)).collect();
        (has_rows || has_clients).then_some(StoredTotals { keys, bytes, tally, has_rows, has_clients })
    }

    pub(super) fn from_stored(StoredTotals { keys, bytes, tally, has_rows, has_clients }: StoredTotals) -> Self {
        let tally = tally.into_iter().map(|(name, all, active, bytes)| (name, KeyCount { all, active, bytes }));
        Self { keys, bytes, tally: CellTally(tally.collect()), has_rows, has_clients }
    }

    fn add_sums(&mut self, keys: u64, bytes: u64, factor: i32) {
        self.keys = self.keys.saturating_add_signed(keys.cast_signed() * i64::from(factor));
        self.bytes = self.bytes.saturating_add_signed(bytes.cast_signed() * i64::from(factor));
    }
}

/// How many keys the commands of a shard have put into each recent batch. The keys may have been removed since. Keys
/// from a snapshot or from another shard are left out, so a count may be too low, but never too high.
#[derive(Debug, Clone, Default)]
pub(super) struct Batches(OrdMap<u64, Batch>);

#[derive(Debug, Clone, PartialEq)]
struct Batch {
    account: Key,
    generation: u64,
    keys: u64,
}

impl Batches {
    /// Records that a command has changed the label of a key. `account` is called only for a new batch.
    pub(super) fn record<'a>(&mut self, before: Label, after: Label, account: impl FnOnce() -> Option<&'a str>) {
        if after.batch == before.batch || after.batch == 0 {
            return;
        }
        if let Some(batch) = self.0.get_mut(&after.batch) {
            batch.keys += 1;
        } else if let Some(account) = account() {
            self.0.insert(after.batch, Batch { account: Key::new(account), generation: after.generation, keys: 1 });
        }
        if self.0.len() > MAX_BATCHES
            && let Some(&(oldest, _)) = self.0.get_min()
        {
            self.0.remove(&oldest);
        }
    }
}

/// A copy of the counts of a shard. It keeps no keys or values in memory. The default is the tally of an empty shard.
#[derive(Debug, Clone, Default)]
pub struct Tally {
    /// The counts of each cell, sorted by the cell's first hash. The parked keys are listed as `None`.
    pub(super) cells: Vec<(Option<u32>, CellTally)>,
    pub(super) batches: Batches,
}

impl Tally {
    /// Returns the changes since the tally `earlier`, by account and generation. An account is also listed if only one
    /// of its batches has grown.
    pub fn changes_since<'a>(&'a self, earlier: &'a Self) -> BTreeMap<(&'a str, u64), KeyCount> {
        let mut changes = BTreeMap::<_, KeyCount>::new();
        let mut add = |(account, generation): &'a (Key, u64), factor, count: &KeyCount| {
            changes.entry((account.as_str(), *generation)).or_default().add(factor, *count);
        };
        for (lower, now) in &self.cells {
            let Some(before) = earlier.cell(*lower) else {
                now.0.iter().for_each(|(name, count)| add(name, 1, count));
                continue;
            };
            for difference in before.0.diff(&now.0) {
                match difference {
                    DiffItem::Add(name, count) => add(name, 1, count),
                    DiffItem::Remove(name, count) => add(name, -1, count),
                    DiffItem::Update { old, new } => {
                        add(old.0, -1, old.1);
                        add(new.0, 1, new.1);
                    }
                }
            }
        }
        for (_, gone) in earlier.cells.iter().filter(|(lower, _)| self.cell(*lower).is_none()) {
            gone.0.iter().for_each(|(name, count)| add(name, -1, count));
        }
        changes.retain(|_, change| *change != KeyCount::default());
        for account in self.grown_batches_since(earlier) {
            changes.entry(account).or_default();
        }
        changes
    }

    /// Returns the account and the generation of each batch that has grown since the tally `earlier`.
    pub fn grown_batches_since<'a>(&'a self, earlier: &'a Self) -> impl Iterator<Item = (&'a str, u64)> {
        earlier.batches.0.diff(&self.batches.0).filter_map(|difference| match difference {
            DiffItem::Add(_, batch) | DiffItem::Update { new: (_, batch), .. } => {
                Some((batch.account.as_str(), batch.generation))
            }
            DiffItem::Remove(..) => None,
        })
    }

    /// Returns the recent batches with these numbers, as `(number, generation, keys)`. `keys` counts the keys that this
    /// shard's commands have put into the batch, including keys that were removed again. It may be too low.
    pub fn batches(&self, numbers: impl RangeBounds<u64>) -> impl Iterator<Item = (u64, u64, u64)> {
        self.batches.0.range(numbers).map(|(number, batch)| (*number, batch.generation, batch.keys))
    }

    fn cell(&self, lower: Option<u32>) -> Option<&CellTally> {
        self.cells.binary_search_by_key(&lower, |(lower, _)| *lower).ok().map(|at| &self.cells[at].1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_oldest_batches_are_forgotten() {
        let mut tally = Tally::default();
        for batch in 1..=MAX_BATCHES as u64 + 2 {
            tally.batches.record(Label::default(), Label::new(7, batch, true), || Some("a"));
        }
        assert_eq!((tally.batches(..).count(), tally.batches(..).next()), (MAX_BATCHES, Some((3, 7, 1))));
    }
}
