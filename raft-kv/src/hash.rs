//! The stable 32-bit hash that assigns a key to a shard, and ranges of such hashes.
//!
//! The hash is computed in three steps: FNV-1a with 64 bits (Fowler, Noll and Vo), then the finalizer of MurmurHash3
//! (`fmix64`, Appleby), then truncation to the upper 32 bits. With FNV alone, short keys that differ only in their last
//! byte would get hashes that are close together. The finalizer spreads these hashes over the whole range. The hash
//! decides which shard holds a key, so it is a part of the stored format. The tests below compare the hash with values
//! that must never change.

use std::fmt;

rafted_value::messages! {
    /// The hash of a key, which decides which shard holds the key.
    #[derive(Copy, Eq, PartialOrd, Ord, Hash)]
    pub struct KeyHash(pub u32);

    /// The hashes from `lower` to `upper`, both included. A range is never empty.
    #[derive(Copy, Eq, PartialOrd, Ord, Hash)]
    pub struct HashRange {
        lower: KeyHash,
        upper: KeyHash,
    }
}

impl KeyHash {
    /// Returns the hash of a key.
    pub fn of(key: &str) -> Self {
        // After the shift, only 32 bits are left, so the cast loses nothing.
        Self((fingerprint(key.as_bytes()) >> 32) as u32)
    }
}

impl fmt::Display for KeyHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:08x}", self.0)
    }
}

impl HashRange {
    /// The range of all hashes.
    pub const ALL: Self = Self { lower: KeyHash(0), upper: KeyHash(u32::MAX) };

    /// Returns the range from `lower` to `upper`, or `None` if `lower > upper`.
    pub fn new(lower: KeyHash, upper: KeyHash) -> Option<Self> {
        (lower <= upper).then_some(Self { lower, upper })
    }

    /// The first hash of the range.
    pub fn lower(self) -> KeyHash {
        self.lower
    }

    /// The last hash of the range.
    pub fn upper(self) -> KeyHash {
        self.upper
    }

    /// Whether the hash is in the range.
    pub fn contains(self, hash: KeyHash) -> bool {
        self.lower <= hash && hash <= self.upper
    }

    /// Whether these ranges, in this order, cover every hash once.
    pub(crate) fn are_all(ranges: impl Iterator<Item = Self>) -> bool {
        ranges.map(Some).reduce(|all, next| all?.join(next?)).flatten() == Some(Self::ALL)
    }

    /// The hashes that are in both ranges.
    pub(crate) fn overlap(self, other: Self) -> Option<Self> {
        Self::new(self.lower.max(other.lower), self.upper.min(other.upper))
    }

    /// Joins two adjacent ranges. Returns `None` if the ranges overlap or have a gap between them.
    pub fn join(self, other: Self) -> Option<Self> {
        let (first, second) = if self.lower <= other.lower { (self, other) } else { (other, self) };
        (first.upper.0.checked_add(1) == Some(second.lower.0))
            .then_some(Self { lower: first.lower, upper: second.upper })
    }

    /// Removes `part` from the range, and returns what is left.
    pub fn without(self, part: Self) -> Remainder {
        let inside = self.lower <= part.lower && part.upper <= self.upper;
        match (inside, self.lower == part.lower, self.upper == part.upper) {
            (true, true, true) => Remainder::Nothing,
            // Here `part` ends before `self` does, so adding 1 cannot overflow. In the next case, `part` begins after
            // `self` does, so subtracting 1 cannot overflow either.
            (true, true, false) => Remainder::Range(Self { lower: KeyHash(part.upper.0 + 1), upper: self.upper }),
            (true, false, true) => Remainder::Range(Self { lower: self.lower, upper: KeyHash(part.lower.0 - 1) }),
            _ => Remainder::NoEdge,
        }
    }

    /// Divides all hashes into `count` ranges, whose sizes differ by at most one. A count of zero is taken as one.
    pub fn divide(count: u32) -> Vec<Self> {
        let count = u64::from(count.max(1));
        // The first hash of range `n`. For `n == count` the result is 2^32, which is only used as `border - 1`.
        let border = |n: u64| (n << 32) / count;
        let range = |n| Self { lower: KeyHash(border(n) as u32), upper: KeyHash((border(n + 1) - 1) as u32) };
        (0..count).map(range).collect()
    }
}

impl fmt::Display for HashRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}..={}", self.lower, self.upper)
    }
}

/// The rest of a range after a part of it was removed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Remainder {
    /// The part was the whole range.
    Nothing,
    /// The part was at one end of the range.
    Range(HashRange),
    /// The part is in the middle of the range, or is not contained in the range.
    NoEdge,
}

/// Returns a 64-bit hash of the bytes. A shard compares such hashes of requests to tell a retry from a different
/// request.
///
/// See [`CommandRequest::run_once`](crate::request::CommandRequest::run_once). This function also hashes keys: a
/// [`KeyHash`] is the upper 32 bits of the result.
pub fn fingerprint(bytes: &[u8]) -> u64 {
    rafted_value::stable_hash(bytes.iter().copied())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_values_never_change() {
        let golden = [
            ("", 0xEFD0_1F60_BA99_2926),
            ("a", 0x82A2_A958_A9BE_CE5B),
            ("k1", 0x4A2B_30EB_9896_2955),
            ("k2", 0x798D_032A_2B48_D2C8),
            ("alice", 0x3507_D047_A67C_08F4),
            ("ключ", 0x5905_20D7_1827_5ED5),
        ];
        for (key, expected) in golden {
            assert_eq!(fingerprint(key.as_bytes()), expected, "{key:?} {:016x}", fingerprint(key.as_bytes()));
            assert_eq!(u64::from(KeyHash::of(key).0), expected >> 32);
        }
    }

    #[test]
    fn keys_spread_evenly_over_shards() {
        for count in [2, 3, 8, 64] {
            let ranges = HashRange::divide(count);
            let mut keys = vec![0_u32; ranges.len()];
            let total = 64_000;
            for number in 0..total {
                let hash = KeyHash::of(&format!("k{number}"));
                keys[ranges.iter().position(|range| range.contains(hash)).unwrap()] += 1;
            }
            let expected = f64::from(total) / f64::from(count);
            // Allow six standard deviations, assuming uniformly distributed hashes.
            let tolerance = 6.0 * expected.sqrt();
            for (range, &found) in ranges.iter().zip(&keys) {
                assert!((f64::from(found) - expected).abs() < tolerance, "{count} shards: {found} in {range}");
            }
        }
    }

    #[test]
    fn the_divided_ranges_follow_each_other_without_a_gap() {
        for count in [0, 1, 2, 3, 5, 7, 8, 63, 64, 1_000, 4_096] {
            let ranges = HashRange::divide(count);
            assert_eq!(ranges.len(), count.max(1) as usize);
            let joined = ranges.iter().copied().reduce(|all, next| all.join(next).unwrap());
            assert_eq!(joined, Some(HashRange::ALL), "{count}");
        }
    }

    #[test]
    fn only_a_part_at_the_edge_of_a_range_can_be_removed_and_rejoined() {
        let range = |lower, upper| HashRange::new(KeyHash(lower), KeyHash(upper)).unwrap();
        let whole = range(10, 20);
        assert_eq!(whole.without(whole), Remainder::Nothing);
        assert_eq!(whole.without(range(10, 12)), Remainder::Range(range(13, 20)));
        assert_eq!(whole.without(range(15, 20)), Remainder::Range(range(10, 14)));
        for outside in [range(11, 19), range(9, 12), range(15, 21), range(0, 9), range(21, 30)] {
            assert_eq!(whole.without(outside), Remainder::NoEdge, "{outside}");
        }
        assert_eq!(range(13, 20).join(range(10, 12)), Some(whole));
        assert_eq!(range(10, 12).join(range(14, 20)), None);
        assert_eq!(HashRange::ALL.join(range(0, 0)), None);
        assert_eq!(HashRange::new(KeyHash(2), KeyHash(1)), None);
    }
}
