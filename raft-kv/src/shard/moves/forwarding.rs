//! The ranges that a shard has given away recently, and their new owners. The shard uses them to redirect clients whose
//! routing table is outdated. This module does no I/O.

use crate::hash::{HashRange, KeyHash};

/// The maximum number of ranges that a shard remembers. The shard cannot redirect requests for an older range, so the
/// client must then request a new routing table.
const MAX_REMEMBERED_RANGES: usize = 16;

rafted_value::messages! {
    /// The new owner of a hash range.
    #[derive(Copy, Eq)]
    pub struct Destination {
        /// The range.
        pub range: HashRange,
        /// The number of the shard that owns it.
        pub shard: u64,
    }
}

/// The ranges that a shard gave away, from oldest to newest.
#[derive(Debug, Clone, Default)]
pub(crate) struct Redirects {
    latest: Vec<Destination>,
}

impl Redirects {
    /// Records that a range was given away.
    pub(crate) fn add(&mut self, to: Destination) {
        if self.latest.len() == MAX_REMEMBERED_RANGES {
            self.latest.remove(0);
        }
        self.latest.push(to);
    }

    /// Forgets every redirect that overlaps `range`, because the shard owns that range again.
    pub(super) fn remove_overlapping(&mut self, range: HashRange) {
        self.latest.retain(|redirect| redirect.range.overlap(range).is_none());
    }

    /// Returns the new owner of the hash, if it is remembered.
    pub(crate) fn find(&self, hash: KeyHash) -> Option<Destination> {
        self.latest.iter().rev().find(|redirects| redirects.range.contains(hash)).copied()
    }

    /// Returns all ranges, for snapshots.
    pub(crate) fn all(&self) -> &[Destination] {
        &self.latest
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn to(lower: u32, upper: u32, shard: u64) -> Destination {
        Destination { range: HashRange::new(KeyHash(lower), KeyHash(upper)).unwrap(), shard }
    }

    #[test]
    fn a_redirect_applies_until_its_range_comes_back() {
        let mut redirects = Redirects::default();
        assert_eq!(redirects.find(KeyHash(5)), None);
        redirects.add(to(5, 9, 1));
        redirects.add(to(3, 4, 2));
        assert_eq!((redirects.find(KeyHash(5)), redirects.find(KeyHash(4))), (Some(to(5, 9, 1)), Some(to(3, 4, 2))));
        redirects.remove_overlapping(to(5, 9, 1).range);
        assert_eq!((redirects.find(KeyHash(5)), redirects.find(KeyHash(4))), (None, Some(to(3, 4, 2))));
        redirects.add(to(5, 5, 3));
        assert_eq!((redirects.find(KeyHash(5)), redirects.find(KeyHash(6))), (Some(to(5, 5, 3)), None));
    }

    #[test]
    fn only_the_latest_are_remembered() {
        let mut redirects = Redirects::default();
        (0..100).for_each(|number| redirects.add(to(number, number, number.into())));
        assert_eq!(redirects.all().len(), MAX_REMEMBERED_RANGES);
        assert_eq!((redirects.find(KeyHash(99)), redirects.find(KeyHash(83))), (Some(to(99, 99, 99)), None));
    }
}
