//! Two random number generators. [`Random`] takes a seed, for tests that must be repeatable. The free functions need no
//! seed, and are used to pick a node or to make a unique name.

use std::hash::{BuildHasher, RandomState};

/// A seeded random number generator (SplitMix64: Steele, Lea and Flood, 2014).
#[derive(Debug, Clone)]
pub struct Random(pub u64);

impl Random {
    /// Returns a number below `bound`, or 0 if `bound` is 0.
    pub fn below(&mut self, bound: u64) -> u64 {
        self.0 = self.0.wrapping_add(0x9E37_79B9_7F4A_7C15);
        let mixed = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
        (mixed ^ (mixed >> 31)) % bound.max(1)
    }

    /// Returns a random element, or `None` if the slice is empty.
    pub fn of<T: Copy>(&mut self, all: &[T]) -> Option<T> {
        all.get(self.below(all.len() as u64) as usize).copied()
    }
}

/// Returns a random number. Each `RandomState` has its own keys, so each call gives another hash.
pub fn number() -> u64 {
    RandomState::new().hash_one(())
}

/// Returns a random number below `bound`; 0 if `bound` is 0.
pub fn below(bound: usize) -> usize {
    (number() >> 16) as usize % bound.max(1)
}
