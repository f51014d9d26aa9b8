//! Remembers *gaps*: ranges of a table that have no rows. A deleted row stays in the files until they are compacted,
//! and each scan must step over it. Without gaps, emptying a range from its front would take quadratic time.

use imbl::OrdMap;
use parking_lot::Mutex;

use super::Shared;

/// Beyond this number, a new gap replaces one whose key has the same first byte. So one kind of row cannot take the
/// gaps of the others.
const MAX_GAPS: usize = 1_024;

/// The end of each gap, by its start. Gaps neither overlap nor touch.
#[derive(Default)]
pub(super) struct Gaps(Mutex<OrdMap<Shared, Shared>>);

impl Gaps {
    /// Returns the end of the gap that contains `key`.
    pub(super) fn end_of(&self, key: &[u8]) -> Option<Shared> {
        self.0.lock().get_prev(key).map(|(_, end)| end).filter(|end| ***end > *key).cloned()
    }

    pub(super) fn add(&self, start: &[u8], end: &[u8]) {
        if start >= end || self.end_of(start).is_some_and(|known| *known >= *end) {
            return;
        }
        let (mut gaps, mut start, mut end) = (self.0.lock(), Shared::from(start), Shared::from(end));
        while let Some((from, to)) = gaps.get_prev(&end).filter(|(_, to)| **to >= start) {
            let from = from.clone();
            (start, end) = (start.min(from.clone()), end.max(to.clone()));
            gaps.remove(&from);
        }
        let kind = start.get(..1).unwrap_or_default();
        if gaps.len() >= MAX_GAPS
            && let Some(other) = gaps.get_next(kind).map(|(other, _)| other.clone()).filter(|key| key.starts_with(kind))
        {
            gaps.remove(&other);
        }
        gaps.insert(start, end);
    }

    /// Ends the gap that contains a new row before that row.
    pub(super) fn fill(&mut self, key: &[u8]) {
        let gaps = self.0.get_mut();
        if let Some((start, _)) = gaps.get_prev(key).filter(|(_, end)| ***end > *key) {
            gaps.insert(start.clone(), key.into());
        }
    }
}

impl Clone for Gaps {
    fn clone(&self) -> Self {
        Self(Mutex::new(self.0.lock().clone()))
    }
}
