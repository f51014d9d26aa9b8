//! The random numbers of an endpoint. They come from the system or, in tests, from a seeded generator.

use checked_locks::Mutex;
use rand::distr::{Distribution, StandardUniform};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

/// The source of randomness for backoff jitter, QUIC connection ids, and the *instance number*. Peers detect a restart
/// of this node by a change of its instance number.
pub(crate) enum RandomSource {
    /// The system's generator, whose numbers cannot be predicted.
    System,
    /// A generator that returns the same numbers for the same seed.
    Seeded(Box<Mutex<StdRng>>),
}

impl RandomSource {
    #[cfg_attr(not(feature = "test-net"), allow(dead_code, reason = "only simulated networks have seeds"))]
    pub(crate) fn seeded(seed: u64) -> RandomSource {
        RandomSource::Seeded(Box::new(Mutex::new(StdRng::seed_from_u64(seed))))
    }

    /// A random value. An `f64` is in the range `0.0..1.0`.
    pub(crate) fn random<T>(&self) -> T
    where
        StandardUniform: Distribution<T>,
    {
        match self {
            RandomSource::System => rand::random(),
            RandomSource::Seeded(source) => source.lock().random(),
        }
    }

    /// A seed for another generator. `None` means that the other generator must take its seed from the system.
    pub(crate) fn seed(&self) -> Option<[u8; 32]> {
        match self {
            RandomSource::System => None,
            RandomSource::Seeded(source) => Some(source.lock().random()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_seed_gives_the_same_numbers_and_the_system_does_not() {
        let take = |rng: &RandomSource| (rng.random::<u64>(), rng.random::<f64>(), rng.random::<[u8; 8]>(), rng.seed());
        assert_eq!(take(&RandomSource::seeded(7)), take(&RandomSource::seeded(7)));
        assert_ne!(take(&RandomSource::seeded(7)), take(&RandomSource::seeded(8)));
        assert_ne!(take(&RandomSource::System), take(&RandomSource::System));
    }
}
