//! The keys and values of one cell, which is a part of a shard's hash range. A cell also keeps indexes: the keys sorted
//! by deadline, the number of keys per account, and the total size. An *account* is a label that is derived from the
//! key (`KeyedValue::account`). Snapshots do not contain the indexes; they are rebuilt from the values.

use std::sync::Arc;

use imbl::{OrdMap, OrdSet};
use itertools::Either;
use rafted_value::LogTime;
use rafted_value::rkyv::with::Skip;
use rafted_value::rkyv::{Archive, Deserialize, Serialize};

use super::archive::{Entries, Key, SharedMap};
use super::heap_size::HeapSize;
use super::tally::CellTally;
use super::time_index::update_index;
use crate::envelope::envelope;
use crate::keyed_value::{KeyedValue, Label, Next, OlderForm, RowRole, further_rows};
use crate::rows::Rows;

/// The memory that a key needs in addition to its name and value, in bytes.
const OVERHEAD_BYTES_PER_KEY: u64 = 130;

/// A key with more data than this, including its rows, is never parked. So a split knows exactly where it is.
const MAX_PARKED_WEIGHT: u64 = 64 << 20;

/// The sizes of some keys, in bytes.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Sizes {
    /// The keys, their values and their rows.
    pub(super) data: u64,
    /// The memory for the keys and values.
    pub(super) memory: u64,
    /// The memory that parking could free.
    pub(super) movable: u64,
}

impl Sizes {
    pub(super) fn replace(&mut self, old: Self, new: Self) {
        self.data = self.data.saturating_sub(old.data).saturating_add(new.data);
        self.memory = self.memory.saturating_sub(old.memory).saturating_add(new.memory);
        self.movable = self.movable - old.movable + new.movable;
    }
}

/// Which rows a key has from the last time that it was parked (`parking/layout.rs`).
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub(super) enum Stored {
    #[default]
    Unknown,
    Small,
    Large,
}

/// The keys of a cell.
#[derive(Debug, Clone)]
pub(crate) struct Keys<K> {
    by_key: SharedMap<Record<K>>,
    /// The keys whose values have deadlines, by deadline.
    deadlines: OrdSet<(LogTime, Key)>,
    /// The keys that need background work by the shard's leader (`KeyedValue::has_work`).
    working: OrdSet<Key>,
    /// The number of keys of each account (`KeyedValue::account`).
    pub(super) tally: CellTally,
    pub(super) sizes: Sizes,
}

/// The stored record of a key: its value, version and size.
#[derive(Debug, Clone, PartialEq, Archive, Serialize, Deserialize)]
#[rkyv(crate = rafted_value::rkyv)]
pub(crate) struct Record<K> {
    pub(crate) value: K,
    /// The version of the value. Each write changes it, and a key that is removed and written again does not reuse an
    /// old version.
    pub(crate) version: u64,
    /// The length of the key, plus the size that the value reported when it was written.
    pub(super) size: u64,
    /// Saves a read when the key is parked again.
    #[rkyv(with = Skip)]
    pub(super) stored: Stored,
    /// The bytes that `size` leaves out.
    #[rkyv(with = Skip)]
    pub(super) heap: HeapSize,
}

envelope!(struct Record<K>(value, version, size; stored; heap));

impl<K: KeyedValue> Record<K> {
    pub(super) fn new(key: &str, value: K, version: u64) -> Self {
        let size = value.size().saturating_add(key.len() as u64);
        Self { value, version, size, stored: Stored::Unknown, heap: HeapSize::default() }
    }

    /// Calls the functions of a value that run when it is stored, so that their panics come before any change.
    pub(super) fn tried(key: &str, value: K) -> K {
        let record = Self::new(key, value, 0);
        let _ = (record.value.deadline(), record.value.has_work(), record.sizes(), record.label(), K::account(key));
        record.value
    }

    /// The size of the key and its value, as far as this replica has measured it.
    pub(super) fn bytes(&self) -> u64 {
        self.size.saturating_add(self.heap.bytes())
    }

    fn measure(record: &mut Arc<Self>) {
        let heap = HeapSize::of(&record.value);
        if heap != record.heap {
            Arc::make_mut(record).heap = heap;
        }
    }

    pub(super) fn downgrade<O: OlderForm<K>>(&self) -> Option<Record<O>> {
        let &Self { version, size, stored, heap, .. } = self;
        Some(Record { value: O::downgrade(&self.value)?, version, size, stored, heap })
    }

    /// The memory that parking would free; 0 if the key must stay in its cell.
    pub(super) fn movable_bytes(&self) -> u64 {
        self.sizes().movable
    }

    fn sizes(&self) -> Sizes {
        let (data, memory) = (self.weight(), self.bytes().saturating_add(OVERHEAD_BYTES_PER_KEY));
        let can_leave = || !K::stays_in_memory(&self.value) || K::parks_with_work(&self.value);
        let is_movable = K::PARKS && data <= MAX_PARKED_WEIGHT && can_leave();
        Sizes { data, memory, movable: if is_movable { memory + size_of::<K>() as u64 } else { 0 } }
    }

    /// The size including the key's rows.
    pub(super) fn weight(&self) -> u64 {
        self.bytes().saturating_add(self.all_rows().map(Rows::memory_bytes).sum())
    }

    pub(super) fn has_rows(&self) -> bool {
        self.all_rows().any(|rows| rows.identity().is_some())
    }

    fn all_rows(&self) -> impl Iterator<Item = &Rows> {
        let further = further_rows(&self.value).into_iter().filter(|(role, _)| *role != RowRole::Draft);
        self.value.rows().into_iter().chain(further.map(|(_, rows)| rows))
    }

    pub(super) fn label(&self) -> Label {
        K::label(&self.value)
    }

    /// Whether the value has expired (`KeyedValue::EXPIRY`). `now` is called only if the value can expire.
    pub(super) fn has_expired(&self, now: impl FnOnce() -> LogTime) -> bool {
        K::EXPIRY.is_some() && self.value.deadline().is_some_and(|deadline| deadline <= now())
    }
}

/// Converts values from `O`, an older version of the value type, to the current version `K`, and measures them again.
pub(super) fn upgrade_all<K: KeyedValue, O: Clone>(
    records: Entries<Record<O>>,
    upgrade: fn(O) -> K,
) -> Entries<Record<K>> {
    let upgraded = records.into_iter().map(|(key, record)| {
        let Record { value, version, .. } = Arc::unwrap_or_clone(record);
        let record = Record::new(key.as_str(), upgrade(value), version);
        (key, Arc::new(record))
    });
    upgraded.collect()
}

/// Converts values to `O`, an older version of the value type, so that they can be written in that version. Returns
/// `None` if any value cannot be converted.
pub(super) fn downgrade_all<K: KeyedValue, O: OlderForm<K>>(records: Entries<Record<K>>) -> Option<Entries<Record<O>>> {
    records.into_iter().map(|(key, record)| Some((key, Arc::new(record.downgrade()?)))).collect()
}

impl<K: KeyedValue> Keys<K> {
    /// Returns the stored record of a key.
    pub(crate) fn get(&self, key: &str) -> Option<&Arc<Record<K>>> {
        self.by_key.get(key)
    }

    pub(crate) fn len(&self) -> u64 {
        self.by_key.len() as u64
    }

    /// Passes a key's record to `run`, and stores the next value that `run` returns, with this version. The user's code
    /// may panic. It runs before anything changes, so a panic leaves the keys as they were.
    pub(crate) fn update<T>(
        &mut self,
        key: &str,
        version: u64,
        run: impl FnOnce(Option<&Record<K>>) -> (Next<K>, T),
    ) -> T {
        let found = self.by_key.get_key_value_mut(key);
        let (next, result) = run(found.as_ref().map(|(_, record)| &***record));
        match (next, found) {
            (Next::Keep, _) => {}
            (Next::Remove, _) => self.remove(key),
            (Next::Set(value), None) => self.insert_new(Key::new(key), Arc::new(Record::new(key, value, version))),
            (Next::Set(value), Some((key, known))) => {
                let heap = if known.heap.is_large() { known.heap } else { HeapSize::of(&value) };
                let record = Record { stored: known.stored, heap, ..Record::new(key.as_str(), value, version) };
                let (deadline, has_work, size) = (record.value.deadline(), record.value.has_work(), record.sizes());
                let (old_deadline, old_size) = (known.value.deadline(), known.sizes());
                let (label, old_label) = (record.label(), known.label());
                if label != old_label || size.data != old_size.data {
                    let account = K::account(key.as_str());
                    self.tally.count(account, label, size.data, 1);
                    self.tally.count(account, old_label, old_size.data, -1);
                }
                let is_indexed = deadline != old_deadline || has_work || !self.working.is_empty();
                let indexed = is_indexed.then(|| key.clone());
                // The old value is dropped last, because its destructor is user code, which may panic.
                let _replaced = match Arc::get_mut(known) {
                    Some(unshared) => Either::Left(std::mem::replace(unshared, record)),
                    None => Either::Right(std::mem::replace(known, Arc::new(record))),
                };
                self.sizes.replace(old_size, size);
                if let Some(key) = indexed {
                    update_index(&mut self.deadlines, &key, old_deadline, deadline);
                    self.set_working(&key, has_work);
                }
            }
        }
        result
    }

    /// Returns the keys that come after `after` and begin with `prefix`, in order, with their records.
    pub(crate) fn records<'a>(
        &'a self,
        prefix: &'a str,
        after: Option<&str>,
    ) -> impl Iterator<Item = (&'a Key, &'a Arc<Record<K>>)> + use<'a, K> {
        use std::ops::Bound::{Excluded, Included, Unbounded};
        let lower = match after {
            Some(after) if after >= prefix => Excluded(after),
            _ => Included(prefix),
        };
        self.by_key.range::<_, str>((lower, Unbounded)).take_while(move |(key, _)| key.as_str().starts_with(prefix))
    }

    /// Returns the keys whose timeouts are due at `now`, with their deadlines, the earliest first.
    pub(crate) fn due(&self, now: LogTime) -> impl Iterator<Item = &(LogTime, Key)> {
        self.deadlines.iter().take_while(move |(at, _)| *at <= now)
    }

    /// Returns the keys for which the leader has work to do, in order.
    pub(crate) fn working(&self) -> impl Iterator<Item = &Key> {
        self.working.iter()
    }

    /// Inserts the record of a key, as copied from another shard.
    pub(crate) fn put(&mut self, key: Key, record: Arc<Record<K>>) {
        self.remove(key.as_str());
        self.insert_new(key, record);
    }

    /// Returns the earliest deadline.
    pub(crate) fn next_deadline(&self) -> Option<LogTime> {
        self.deadlines.get_min().map(|(at, _)| *at)
    }

    pub(crate) fn remove(&mut self, key: &str) {
        let Some((key, old)) = self.by_key.get_key_value(key) else { return };
        let (key, size, deadline) = (key.clone(), old.sizes(), old.value.deadline());
        self.tally.count(K::account(key.as_str()), old.label(), size.data, -1);
        self.sizes.replace(size, Sizes::default());
        update_index(&mut self.deadlines, &key, deadline, None);
        self.set_working(&key, false);
        self.by_key.remove(key.as_str());
    }

    /// Returns all entries in order, for a snapshot.
    pub(super) fn entries(&self) -> impl Iterator<Item = (&Key, &Arc<Record<K>>)> {
        self.by_key.iter()
    }

    /// Measures the value of a key again, and returns its size.
    pub(super) fn measure(&mut self, key: &str) -> u64 {
        let Some(record) = self.by_key.get_mut(key) else { return 0 };
        let (old, label, account) = (record.sizes(), record.label(), K::account(key));
        Record::measure(record);
        let new = record.sizes();
        self.tally.count(account, label, new.data, 1);
        self.tally.count(account, label, old.data, -1);
        self.sizes.replace(old, new);
        record.bytes()
    }

    /// Inserts a key that is not present yet, and adds it to the indexes.
    pub(super) fn insert_new(&mut self, key: Key, mut record: Arc<Record<K>>) {
        if record.heap == HeapSize::default() {
            Record::measure(&mut record);
        }
        let (deadline, has_work, account) =
            (record.value.deadline(), record.value.has_work(), K::account(key.as_str()));
        let size = record.sizes();
        self.sizes.replace(Sizes::default(), size);
        update_index(&mut self.deadlines, &key, None, deadline);
        self.set_working(&key, has_work);
        self.tally.count(account, record.label(), size.data, 1);
        self.by_key.insert(key, record);
    }

    fn set_working(&mut self, key: &Key, has_work: bool) {
        if has_work {
            self.working.insert(key.clone());
        } else if !self.working.is_empty() {
            self.working.remove(key);
        }
    }
}

impl<K> Default for Keys<K> {
    fn default() -> Self {
        Self {
            by_key: OrdMap::new(),
            deadlines: OrdSet::new(),
            working: OrdSet::new(),
            tally: CellTally::default(),
            sizes: Sizes::default(),
        }
    }
}
