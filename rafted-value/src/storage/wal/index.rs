//! The in-memory index of the log's live records. A record is *live* until a later record makes it obsolete. For each
//! replica, the index stores the locations of the replica's entries. It also locates the replica's latest record of
//! each of these kinds: vote, purge, committed position and snapshot pointer. For each segment (file of the log), it
//! counts the bytes of live records. In addition, it caches the payloads of recent entries.
//!
//! [`Index::apply`] adds each record to the index when the record is queued for writing. At startup, *recovery*
//! rebuilds the index: it reads the log, and applies each record again.
//!
//! Segment files are reused, so a segment is identified by its *use number* (`use_number`). A file gets the next use
//! number each time it becomes the active segment.
//!
//! Recovery starts at the oldest segment that is still needed. Before the log frees a segment, it copies the segment's
//! live records to the end of the log, after newer records. So recovery may find a replica's entries in any order, and
//! even before the replica's `Created` record. At the end, [`Index::check`] checks that no record is missing.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry as MapEntry;

use bytes::Bytes;

use super::entries::Entries;
use super::record::Record;
use super::{Pinned, ReplicaLogState, ReplicaRecord, SnapshotPointer, VoteRecord};
use crate::status::LogPosition;

/// Where a record is stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Location {
    /// Records are written in batches, and this record's batch is not synced yet. `offset` counts from the start of the
    /// batch's body.
    Queued { batch: u64, offset: u32 },
    /// The record is in a segment's file.
    Written { use_number: u64, offset: u32, length: u32 },
    /// The whole log is kept only in memory, so the record is not in any file.
    Memory,
}

/// The kind of a replica's live record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Item {
    Created,
    Entry(u64),
    Vote,
    Purged,
    Committed,
    Snapshot,
}

impl Item {
    /// Returns the kind of `record`. Returns `None` for a record that only makes other records obsolete. Such a record
    /// is never live.
    pub(crate) fn of(record: &Record<'_>) -> Option<Item> {
        match record {
            Record::Created(_) => Some(Item::Created),
            Record::Entry { index, .. } => Some(Item::Entry(*index)),
            Record::Vote(_) => Some(Item::Vote),
            Record::Purge(_) => Some(Item::Purged),
            Record::Committed(_) => Some(Item::Committed),
            Record::Snapshot(_) => Some(Item::Snapshot),
            Record::Removed | Record::Truncate(_) | Record::Closed => None,
        }
    }
}

/// A value and the location of the record that contains it.
#[derive(Debug, Clone)]
struct Located<T> {
    value: T,
    location: Location,
}

#[derive(Debug, Clone, Copy)]
struct EntryLocation {
    term: u64,
    location: Location,
    /// The key of the entry's payload in the cache, or [`NO_STAMP`] if the payload was never cached.
    stamp: u64,
}

#[derive(Debug, Default)]
struct ReplicaIndex {
    created: Option<Located<ReplicaRecord>>,
    vote: Option<Located<VoteRecord>>,
    purged: Option<Located<LogPosition>>,
    committed: Option<Located<LogPosition>>,
    snapshot: Option<Located<SnapshotPointer>>,
    /// The replica's entries. They are consecutive and begin right after `purged`. Only during recovery may there be
    /// gaps.
    entries: Entries<EntryLocation>,
    /// The replica's live bytes per segment, as `(use number, bytes)`. Segments without live bytes are left out. A
    /// `Vec` is fast enough, because a replica has records in few segments, and most updates are for the newest
    /// segments.
    live: Vec<(u64, u64)>,
}

/// The result of looking up an entry: its cached payload, or the location from which to read it.
#[derive(Debug)]
pub(crate) enum Lookup {
    Cached { term: u64, index: u64, payload: Bytes },
    Stored { term: u64, index: u64, location: Location },
}

/// Why the records that recovery has read are not a complete log.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Inconsistent {
    /// There are records of a replica, but its `Created` record is missing.
    #[error("the record that created replica {replica:016x} is missing")]
    NotCreated { replica: u64 },
    /// The entry at `index` is missing. It should exist, because the log has later entries and no purge covers `index`.
    #[error("entry {index} of replica {replica:016x} is missing")]
    Hole { replica: u64, index: u64 },
}

#[derive(Debug, Default)]
pub(crate) struct Index {
    replicas: BTreeMap<u64, ReplicaIndex>,
    /// The live bytes per segment, keyed by use number. Segments without live bytes are left out.
    live: BTreeMap<u64, u64>,
    live_bytes: u64,
    cache: Cache,
}

impl Index {
    /// Creates an empty index. Its cache is limited to `cache_bytes`. The cache may exceed this limit, because it must
    /// keep all payloads that are not on disk yet.
    pub(crate) fn new(cache_bytes: usize) -> Self {
        Self { cache: Cache { bound: cache_bytes, ..Cache::default() }, ..Self::default() }
    }

    /// Applies a record. Records must come in the order of the log. For an entry, pass `payload` to add it to the
    /// cache.
    pub(crate) fn apply(&mut self, replica: u64, record: &Record<'_>, location: Location, payload: Option<Bytes>) {
        match record {
            Record::Closed => return,
            Record::Removed => return self.remove(replica),
            // Ignore an entry that is already purged. Recovery can find such an entry, because entries of old segments
            // are copied to the end of the log. The copy may then come after the purge record.
            Record::Entry { index, .. } if self.is_purged(replica, *index) => return,
            _ => {}
        }
        self.subtract_item(replica, Item::of(record));
        self.add_live_bytes(replica, location);
        let state = self.replica(replica);
        match record {
            Record::Created(created) => state.created = Some(Located { value: created.clone(), location }),
            Record::Vote(vote) => state.vote = Some(Located { value: *vote, location }),
            Record::Committed(value) => state.committed = Some(Located { value: *value, location }),
            Record::Snapshot(value) => state.snapshot = Some(Located { value: value.clone(), location }),
            Record::Purge(value) => {
                state.purged = Some(Located { value: *value, location });
                let gone = state.entries.purge(value.index);
                self.forget(replica, gone);
            }
            Record::Truncate(after) => {
                let first = after.map_or(0, |index| index.saturating_add(1));
                let gone = state.entries.truncate(first);
                self.subtract_live_bytes(replica, location);
                self.forget(replica, gone);
            }
            Record::Entry { term, index, .. } => {
                let stamp = payload.map_or(NO_STAMP, |payload| self.cache.push(payload));
                let entry = EntryLocation { term: *term, location, stamp };
                if let Some(replaced) = self.replica(replica).entries.insert(*index, entry) {
                    self.cache.forget(replaced.stamp);
                }
            }
            Record::Removed | Record::Closed => {}
        }
    }

    /// Checks after recovery that each replica has a `Created` record and no gaps in its entries.
    pub(crate) fn check(&self) -> Result<(), Inconsistent> {
        for (&replica, state) in &self.replicas {
            if state.created.is_none() {
                return Err(Inconsistent::NotCreated { replica });
            }
            let due = state.purged.as_ref().map(|purged| purged.value.index + 1);
            let missing = due.filter(|due| state.entries.first().is_some_and(|first| first != *due));
            if let Some(index) = missing.or(state.entries.hole()) {
                return Err(Inconsistent::Hole { replica, index });
            }
        }
        Ok(())
    }

    pub(crate) fn contains(&self, replica: u64) -> bool {
        self.replicas.contains_key(&replica)
    }

    pub(crate) fn replica_count(&self) -> usize {
        self.replicas.len()
    }

    pub(crate) fn replicas(&self) -> Vec<ReplicaRecord> {
        self.replicas.values().filter_map(|state| Some(state.created.as_ref()?.value.clone())).collect()
    }

    pub(crate) fn replicas_of(&self, group: &str) -> Vec<ReplicaRecord> {
        let created = self.replicas.values().filter_map(|state| Some(&state.created.as_ref()?.value));
        created.filter(|record| record.group == group).cloned().collect()
    }

    /// Returns the record that was written when a replica was created.
    pub(crate) fn record(&self, replica: u64) -> Option<&ReplicaRecord> {
        Some(&self.replicas.get(&replica)?.created.as_ref()?.value)
    }

    /// Returns the positions of the last purged entry and of the last entry. If the replica has no entries, both are
    /// the position of the last purged entry. This is cheaper than [`Index::state`], which clones more data.
    pub(crate) fn bounds(&self, replica: u64) -> Option<(Option<LogPosition>, Option<LogPosition>)> {
        let state = self.replicas.get(&replica)?;
        let last_purged = state.purged.as_ref().map(|located| located.value);
        let last = state.entries.last().map(|(index, entry)| LogPosition { term: entry.term, index });
        Some((last_purged, last.or(last_purged)))
    }

    pub(crate) fn state(&self, replica: u64) -> Option<ReplicaLogState> {
        let state = self.replicas.get(&replica)?;
        let (last_purged, last) = self.bounds(replica)?;
        Some(ReplicaLogState {
            last_purged,
            last,
            vote: state.vote.as_ref().map(|located| located.value),
            committed: state.committed.as_ref().map(|located| located.value),
            snapshot: state.snapshot.as_ref().map(|located| located.value.clone()),
        })
    }

    /// Returns the index of the first entry, and the number of entries.
    pub(crate) fn extent(&self, replica: u64) -> (Option<u64>, u64) {
        let entries = self.replicas.get(&replica).map(|state| &state.entries);
        let first = entries.and_then(Entries::first);
        (first, entries.map_or(0, |entries| entries.len() as u64))
    }

    /// Returns the entries of `range`, up to the first missing one. It stops at about `max_bytes` of payloads, but
    /// returns at least one entry, if there is one.
    pub(crate) fn lookup(&self, replica: u64, range: std::ops::Range<u64>, max_bytes: usize) -> Vec<Lookup> {
        let mut found = Vec::new();
        let Some(state) = self.replicas.get(&replica) else {
            return found;
        };
        if range.is_empty() {
            return found;
        }
        let mut bytes = 0;
        for (index, entry) in state.entries.range(range) {
            let term = entry.term;
            let lookup = match self.cache.get(entry.stamp) {
                Some(payload) => Lookup::Cached { term, index, payload },
                None => Lookup::Stored { term, index, location: entry.location },
            };
            bytes += lookup.length();
            if bytes > max_bytes && !found.is_empty() {
                break;
            }
            found.push(lookup);
        }
        found
    }

    pub(crate) fn location(&self, replica: u64, item: Item) -> Option<Location> {
        let state = self.replicas.get(&replica)?;
        match item {
            Item::Created => state.created.as_ref().map(|located| located.location),
            Item::Entry(index) => state.entries.get(index).map(|entry| entry.location),
            Item::Vote => state.vote.as_ref().map(|located| located.location),
            Item::Purged => state.purged.as_ref().map(|located| located.location),
            Item::Committed => state.committed.as_ref().map(|located| located.location),
            Item::Snapshot => state.snapshot.as_ref().map(|located| located.location),
        }
    }

    /// Changes the location of a record from `from` to `to`. If the record is no longer at `from`, this changes nothing
    /// and returns `false`.
    pub(crate) fn relocate(&mut self, replica: u64, item: Item, from: Location, to: Location) -> bool {
        if self.location(replica, item) != Some(from) {
            return false;
        }
        self.subtract_live_bytes(replica, from);
        self.add_live_bytes(replica, to);
        let Some(state) = self.replicas.get_mut(&replica) else {
            return false;
        };
        let location = match item {
            Item::Created => state.created.as_mut().map(|located| &mut located.location),
            Item::Entry(index) => state.entries.get_mut(index).map(|entry| &mut entry.location),
            Item::Vote => state.vote.as_mut().map(|located| &mut located.location),
            Item::Purged => state.purged.as_mut().map(|located| &mut located.location),
            Item::Committed => state.committed.as_mut().map(|located| &mut located.location),
            Item::Snapshot => state.snapshot.as_mut().map(|located| &mut located.location),
        };
        if let Some(location) = location {
            *location = to;
        }
        true
    }

    /// The stamp (sequence number) that the next cached payload gets.
    pub(crate) fn next_stamp(&self) -> u64 {
        self.cache.next_stamp
    }

    /// Allows the cache to evict the payloads with stamps below `stamp`. Call this once these payloads are on disk.
    pub(crate) fn allow_eviction(&mut self, stamp: u64) {
        self.cache.evictable = stamp;
        self.cache.evict();
    }

    pub(crate) fn live_in(&self, use_number: u64) -> u64 {
        self.live.get(&use_number).copied().unwrap_or(0)
    }

    /// Returns the replicas whose live records in the given segment take more than `bytes` bytes. Omits replicas that
    /// have no entry in that segment.
    pub(crate) fn pinning(&self, use_number: u64, bytes: u64) -> Vec<(u64, Pinned)> {
        let live_there = |state: &ReplicaIndex| {
            let found = state.live.iter().find(|&&(at, live)| at == use_number && live > bytes);
            found.map(|&(_, live)| live)
        };
        let last = |state: &ReplicaIndex| {
            let is_there = |location| matches!(location, Location::Written { use_number: at, .. } if at == use_number);
            state.entries.iter().rev().find(|(_, entry)| is_there(entry.location)).map(|(index, _)| index)
        };
        let pinned = |state| Some(Pinned { bytes: live_there(state)?, last: last(state)? });
        self.replicas.iter().filter_map(|(&replica, state)| Some((replica, pinned(state)?))).collect()
    }

    pub(crate) fn live_bytes(&self) -> u64 {
        self.live_bytes
    }

    pub(crate) fn cached_bytes(&self) -> usize {
        self.cache.bytes
    }

    fn replica(&mut self, replica: u64) -> &mut ReplicaIndex {
        self.replicas.entry(replica).or_default()
    }

    fn is_purged(&self, replica: u64, index: u64) -> bool {
        let purged = self.replicas.get(&replica).and_then(|state| state.purged.as_ref());
        purged.is_some_and(|purged| index <= purged.value.index)
    }

    fn remove(&mut self, replica: u64) {
        let Some(state) = self.replicas.remove(&replica) else {
            return;
        };
        let located = [
            state.created.map(|located| located.location),
            state.vote.map(|located| located.location),
            state.purged.map(|located| located.location),
            state.committed.map(|located| located.location),
            state.snapshot.map(|located| located.location),
        ];
        located.into_iter().flatten().for_each(|location| self.subtract_live_bytes(replica, location));
        self.forget(replica, state.entries.into_values());
    }

    fn forget(&mut self, replica: u64, entries: impl IntoIterator<Item = EntryLocation>) {
        for entry in entries {
            self.subtract_live_bytes(replica, entry.location);
            self.cache.forget(entry.stamp);
        }
    }

    fn subtract_item(&mut self, replica: u64, item: Option<Item>) {
        if let Some(location) = item.and_then(|item| self.location(replica, item)) {
            self.subtract_live_bytes(replica, location);
        }
    }

    fn add_live_bytes(&mut self, replica: u64, location: Location) {
        let Location::Written { use_number, length, .. } = location else {
            return;
        };
        *self.live.entry(use_number).or_default() += u64::from(length);
        self.live_bytes += u64::from(length);
        let live = &mut self.replica(replica).live;
        match live.iter_mut().rev().find(|(at, _)| *at == use_number) {
            Some((_, bytes)) => *bytes += u64::from(length),
            None => live.push((use_number, u64::from(length))),
        }
    }

    fn subtract_live_bytes(&mut self, replica: u64, location: Location) {
        let Location::Written { use_number, length, .. } = location else {
            return;
        };
        if let Some(state) = self.replicas.get_mut(&replica) {
            for (_, bytes) in state.live.iter_mut().filter(|(at, _)| *at == use_number) {
                *bytes = bytes.saturating_sub(u64::from(length));
            }
            state.live.retain(|(_, bytes)| *bytes > 0);
        }
        if let MapEntry::Occupied(mut live) = self.live.entry(use_number) {
            *live.get_mut() = live.get().saturating_sub(u64::from(length));
            if *live.get() == 0 {
                live.remove();
            }
        }
        self.live_bytes = self.live_bytes.saturating_sub(u64::from(length));
    }
}

impl Lookup {
    fn length(&self) -> usize {
        match self {
            Lookup::Cached { payload, .. } => payload.len(),
            Lookup::Stored { location: Location::Written { length, .. }, .. } => *length as usize,
            Lookup::Stored { .. } => 0,
        }
    }
}

const NO_STAMP: u64 = u64::MAX;

/// A cache of payloads. Each added payload gets the next sequence number, which is called its *stamp*. When the cache
/// is too large, it evicts the oldest payloads first, but only those that are already on disk.
///
/// Consecutive payloads are grouped into blocks. Payloads are added, read and removed in order, so blocks are faster
/// than one map entry per payload.
#[derive(Debug, Default)]
struct Cache {
    /// The blocks, keyed by `stamp / BLOCK_PAYLOADS`. No block is empty.
    blocks: BTreeMap<u64, Box<PayloadBlock>>,
    next_stamp: u64,
    /// Payloads with smaller stamps are on disk, and may be evicted.
    evictable: u64,
    bytes: usize,
    bound: usize,
}

#[derive(Debug, Default)]
struct PayloadBlock {
    payloads: [Option<Bytes>; BLOCK_PAYLOADS],
    count: usize,
}

/// The number of payloads in a block. The number is small, because a single long-lived payload keeps its whole block
/// allocated.
const BLOCK_PAYLOADS: usize = 16;

/// The size of a block without the payloads' bytes. This overhead counts toward the cache's size, because it is
/// significant when payloads are small.
const BLOCK_BYTES: usize = size_of::<PayloadBlock>();

/// Returns the key of the block that contains `stamp`, and the index within that block.
fn cache_slot(stamp: u64) -> (u64, usize) {
    // The cast is lossless, because the remainder is below 16.
    (stamp / BLOCK_PAYLOADS as u64, (stamp % BLOCK_PAYLOADS as u64) as usize)
}

impl Cache {
    fn push(&mut self, payload: Bytes) -> u64 {
        let stamp = self.next_stamp;
        self.next_stamp += 1;
        self.bytes += payload.len();
        let (at, slot) = cache_slot(stamp);
        let block = self.blocks.entry(at).or_insert_with(|| {
            self.bytes += BLOCK_BYTES;
            Box::default()
        });
        block.payloads[slot] = Some(payload);
        block.count += 1;
        stamp
    }

    fn get(&self, stamp: u64) -> Option<Bytes> {
        let (block, slot) = cache_slot(stamp);
        self.blocks.get(&block)?.payloads[slot].clone()
    }

    fn forget(&mut self, stamp: u64) {
        let (at, slot) = cache_slot(stamp);
        let Some(block) = self.blocks.get_mut(&at) else { return };
        let Some(payload) = block.payloads[slot].take() else { return };
        self.bytes -= payload.len();
        block.count -= 1;
        if block.count == 0 {
            self.blocks.remove(&at);
            self.bytes -= BLOCK_BYTES;
        }
    }

    fn oldest(&self) -> Option<u64> {
        let (at, block) = self.blocks.first_key_value()?;
        let slot = block.payloads.iter().position(Option::is_some)?;
        Some(at * BLOCK_PAYLOADS as u64 + slot as u64)
    }

    fn evict(&mut self) {
        while self.bytes > self.bound
            && let Some(stamp) = self.oldest().filter(|stamp| *stamp < self.evictable)
        {
            self.forget(stamp);
        }
    }
}
