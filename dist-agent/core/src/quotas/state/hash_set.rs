//! A set of key hashes, stored as ranges.

use raft_kv::HashRange;

rafted_value::messages! {
    /// A set of hashes, stored as ranges. Overlapping and adjacent ranges are merged.
    #[derive(Default, Eq)]
    pub(crate) struct Hashes {
        ranges: Vec<HashRange>,
    }
}

impl Hashes {
    pub(super) fn add(&mut self, range: HashRange) {
        let (mut lower, mut upper) = (range.lower(), range.upper());
        self.ranges.retain(|other| {
            // Saturating at `u32::MAX` gives the right result, because no range lies above the highest hash.
            let is_below = other.upper().0.saturating_add(1) < lower.0;
            let is_apart = is_below || upper.0.saturating_add(1) < other.lower().0;
            if !is_apart {
                (lower, upper) = (lower.min(other.lower()), upper.max(other.upper()));
            }
            is_apart
        });
        self.ranges.extend(HashRange::new(lower, upper));
    }

    /// Whether the set contains the whole range.
    pub(super) fn covers(&self, range: HashRange) -> bool {
        self.ranges.iter().any(|own| own.contains(range.lower()) && own.contains(range.upper()))
    }
}

#[cfg(test)]
mod tests {
    use raft_kv::KeyHash;

    use super::*;

    #[test]
    fn ranges_that_touch_become_one_in_whatever_order_they_come() {
        let quarters = HashRange::divide(4);
        let orders = [[0, 1, 2, 3], [0, 2, 1, 3], [3, 0, 2, 1], [1, 3, 2, 0]];
        for order in orders {
            let mut hashes = Hashes::default();
            for at in order {
                assert!(!hashes.covers(HashRange::ALL), "{order:?}");
                assert!(!hashes.covers(quarters[at]), "{order:?}");
                hashes.add(quarters[at]);
                hashes.add(quarters[at]);
            }
            assert_eq!(hashes, Hashes { ranges: vec![HashRange::ALL] }, "{order:?}");
        }
    }

    #[test]
    fn a_gap_of_one_hash_is_a_gap() {
        let range = |lower, upper| HashRange::new(KeyHash(lower), KeyHash(upper)).unwrap();
        let mut hashes = Hashes::default();
        hashes.add(range(0, 9));
        hashes.add(range(11, u32::MAX));
        assert!(!hashes.covers(range(9, 11)) && hashes.covers(range(11, 20)));
        hashes.add(range(10, 10));
        assert!(hashes.covers(HashRange::ALL));
    }
}
