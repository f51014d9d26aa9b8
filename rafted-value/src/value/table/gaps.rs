//! Remembers *gaps*: ranges of a table that have no rows. A deleted row stays in the files until they are compacted,
//! and each scan must step over it. Without gaps, emptying a range from one end would take quadratic time.
//!
//! Gaps are a cache. It is always safe to forget one, but a gap must never contain a row. A replica's snapshot keeps
//! the long ones, because only a further deletion would find them again.
//!
//! A new row ends the gap that contains it. If it lies among the deleted rows of a long gap, it *splits* that gap
//! instead. Each split costs later scans a seek, so splits need *credit*, which only deletions earn. Otherwise a range
//! that is filled again would get a gap after each row.

use std::mem::replace;
use std::ops::Bound::{Excluded, Unbounded};

use checked_locks::{Mutex, MutexGuard};
use imbl::OrdMap;

use super::Shared;

/// The memory that a gap needs in addition to its two keys.
const OVERHEAD_BYTES_PER_GAP: u64 = 110;

/// The credit that one split needs. Each deletion that is reported in a long gap earns 1.
const CREDIT_PER_SPLIT: u32 = 16;
const MAX_CREDIT: u32 = 256 * CREDIT_PER_SPLIT;
/// The credit of a table whose long gaps come from a snapshot.
const RESTORED_CREDIT: u32 = 16 * CREDIT_PER_SPLIT;

/// The memory for [`KnownGaps::splittable`].
const SPLITTABLE_BYTES: u64 = 64 << 10;

/// The gaps of one table. A clone is independent, because its rows can change separately.
#[derive(Default)]
pub(super) struct GapCache(Mutex<KnownGaps>);

#[derive(Clone, Default)]
pub(super) struct KnownGaps {
    /// A scan skips these gaps at the ends of its range.
    pub(super) all: Gaps,
    /// The gaps with many deleted rows. A scan also skips them inside its range, which costs a seek in the files.
    pub(super) long: Gaps,
    /// The long gaps, each up to its last known deleted row. These ranges are only hints, and may contain rows.
    splittable: Gaps,
    credit: u32,
}

/// Gaps that neither overlap nor touch. Each includes its start, and excludes its end.
#[derive(Clone, Default)]
pub(super) struct Gaps {
    ends_by_start: OrdMap<Shared, Shared>,
    bytes: u64,
}

/// Yields the start and the end of each part of a range that lies outside the gaps.
pub(super) struct Parts {
    gaps: Gaps,
    start: Shared,
    end: Shared,
}

impl GapCache {
    /// Do not read rows while you hold this lock.
    pub(super) fn lock(&self) -> MutexGuard<'_, KnownGaps> {
        self.0.lock()
    }

    /// Ends the gaps that contain a new row before that row. For a split, returns the end of the upper part, which the
    /// caller must add.
    pub(super) fn fill(&mut self, key: &[u8]) -> Option<Shared> {
        let known = self.0.get_mut();
        known.all.fill(key);
        let end = known.long.fill(key).filter(|_| known.splittable.around(key).is_some())?;
        if known.credit < CREDIT_PER_SPLIT {
            known.splittable.fill(key);
            return None;
        }
        known.credit -= CREDIT_PER_SPLIT;
        Some(end)
    }
}

impl KnownGaps {
    pub(super) fn add_long(&mut self, start: &[u8], end: &[u8], max_bytes: u64) {
        self.all.add(start, end, max_bytes);
        self.long.add(start, end, max_bytes);
    }

    /// Reports a deleted row in the long gap that begins at `start`.
    pub(super) fn note_deletion(&mut self, start: &[u8], key: &[u8]) {
        self.splittable.add(start, key, SPLITTABLE_BYTES);
        self.credit = MAX_CREDIT.min(self.credit + 1);
    }

    /// Reports a long gap from a snapshot. Its deleted rows may be anywhere in it.
    pub(super) fn note_restored(&mut self, start: &[u8], end: &[u8]) {
        self.splittable.add(start, end, SPLITTABLE_BYTES);
        self.credit = RESTORED_CREDIT;
    }
}

impl Clone for GapCache {
    fn clone(&self) -> Self {
        Self(Mutex::new(self.0.lock().clone()))
    }
}

impl Gaps {
    /// Returns the end of the gap that contains `key`.
    pub(super) fn end_of(&self, key: &[u8]) -> Option<Shared> {
        self.around(key).map(|(_, end)| end.clone())
    }

    /// Returns the start of the gap that contains `end`, or ends there.
    pub(super) fn start_of(&self, end: &[u8]) -> Option<Shared> {
        self.ends_by_start.get_prev(end).filter(|(_, to)| ***to >= *end).map(|(start, _)| start.clone())
    }

    pub(super) fn covers(&self, start: &[u8], end: &[u8]) -> bool {
        self.around(start).is_some_and(|(_, to)| **to >= *end)
    }

    pub(super) fn overlaps(&self, start: &[u8], end: &[u8]) -> bool {
        self.first_in(start, end).is_some()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (Shared, Shared)> {
        self.ends_by_start.iter().map(owned)
    }

    pub(super) fn parts(&self, start: &[u8], end: &[u8]) -> Parts {
        Parts { gaps: self.clone(), start: start.into(), end: end.into() }
    }

    /// Beyond `max_bytes`, the new gap replaces the next gaps whose keys have the same first byte. So one kind of row
    /// cannot take the gaps of the others, and unused gaps are replaced wherever they are.
    pub(super) fn add(&mut self, start: &[u8], end: &[u8], max_bytes: u64) {
        if start >= end || self.covers(start, end) {
            return;
        }
        let (mut start, mut end) = (Shared::from(start), Shared::from(end));
        while let Some((from, to)) = self.ends_by_start.get_prev(&end).filter(|(_, to)| **to >= start).map(owned) {
            self.remove(&from);
            (start, end) = (start.min(from), end.max(to));
        }
        let kind = start.get(..1).unwrap_or_default();
        for from in [&start[..], kind] {
            while self.bytes + gap_bytes(&start, &end) > max_bytes {
                let next = self.ends_by_start.get_next(from).map(|(other, _)| other.clone());
                let Some(other) = next.filter(|other| other.starts_with(kind)) else { break };
                self.remove(&other);
            }
        }
        self.insert(start, end);
    }

    /// Ends the gap that contains `key` there, and returns its former end.
    fn fill(&mut self, key: &[u8]) -> Option<Shared> {
        let (start, end) = self.around(key).map(owned)?;
        self.remove(&start);
        if *start < *key {
            self.insert(start, key.into());
        }
        Some(end)
    }

    fn around(&self, key: &[u8]) -> Option<(&Shared, &Shared)> {
        self.ends_by_start.get_prev(key).filter(|(_, end)| ***end > *key)
    }

    fn first_in(&self, start: &[u8], end: &[u8]) -> Option<(Shared, Shared)> {
        self.around(start).or_else(|| self.ends_by_start.get_next(start)).filter(|(from, _)| ***from < *end).map(owned)
    }

    fn last_in(&self, start: &[u8], end: &[u8]) -> Option<(Shared, Shared)> {
        let last = self.ends_by_start.range::<_, [u8]>((Unbounded, Excluded(end))).next_back();
        last.filter(|(_, to)| ***to > *start).map(owned)
    }

    fn insert(&mut self, start: Shared, end: Shared) {
        self.bytes += gap_bytes(&start, &end);
        self.ends_by_start.insert(start, end);
    }

    fn remove(&mut self, start: &[u8]) {
        if let Some(end) = self.ends_by_start.remove(start) {
            self.bytes -= gap_bytes(start, &end);
        }
    }
}

impl Iterator for Parts {
    type Item = (Shared, Shared);

    fn next(&mut self) -> Option<Self::Item> {
        while self.start < self.end {
            let gap = self.gaps.first_in(&self.start, &self.end);
            let (gap_start, gap_end) = gap.unwrap_or_else(|| (self.end.clone(), self.end.clone()));
            let start = replace(&mut self.start, gap_end);
            if start < gap_start {
                return Some((start, gap_start));
            }
        }
        None
    }
}

impl DoubleEndedIterator for Parts {
    fn next_back(&mut self) -> Option<Self::Item> {
        while self.start < self.end {
            let gap = self.gaps.last_in(&self.start, &self.end);
            let (gap_start, gap_end) = gap.unwrap_or_else(|| (self.start.clone(), self.start.clone()));
            let end = replace(&mut self.end, gap_start);
            if gap_end < end {
                return Some((gap_end, end));
            }
        }
        None
    }
}

fn owned((start, end): (&Shared, &Shared)) -> (Shared, Shared) {
    (start.clone(), end.clone())
}

fn gap_bytes(start: &[u8], end: &[u8]) -> u64 {
    (start.len() + end.len()) as u64 + OVERHEAD_BYTES_PER_GAP
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gaps_in_use_replace_unused_gaps_of_their_kind() {
        let (mut gaps, max_bytes) = (Gaps::default(), 11 * gap_bytes(&[0; 3], &[0; 3]));
        gaps.add(&[1, 0, 0], &[1, 0, 1], max_bytes);
        for owner in (100..200).chain(0..5).chain(0..5) {
            gaps.add(&[0, owner, 0], &[0, owner, 1], max_bytes);
        }
        assert_eq!((gaps.ends_by_start.len(), gaps.bytes), (11, max_bytes));
        assert!((0..5).all(|owner| gaps.covers(&[0, owner, 0], &[0, owner, 1])));
        assert!(gaps.covers(&[1, 0, 0], &[1, 0, 1]));
    }
}
