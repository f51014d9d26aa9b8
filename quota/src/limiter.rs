//! A thread-safe map from keys to token buckets.
//!
//! The map is divided into shards, and each shard has its own lock. A bucket that has not been used for a long time is
//! full, like a new one, so it can be dropped. A *sweep* drops all such buckets of a shard. Three things trigger a
//! sweep: the shard has doubled in size since its last sweep; a new key arrives while the limiter has its maximum
//! number of buckets; or [`Limiter::drop_idle`] is called.

use std::{
    collections::HashMap,
    hash::{BuildHasher, Hash, RandomState},
    sync::{
        Mutex, MutexGuard, PoisonError,
        atomic::{AtomicUsize, Ordering},
    },
    time::{Duration, Instant},
};

use crate::{
    bucket::{Bucket, Rate},
    error::{IdleError, TakeError},
};

/// The default time after which an unused bucket is dropped. It is long enough that the bucket of a busy key is not
/// created again and again, and short enough that old keys do not use memory for long.
pub const DEFAULT_IDLE_AFTER: Duration = Duration::from_secs(60);

/// The default maximum number of buckets. With short keys, this many buckets take about 100 MB.
pub const DEFAULT_MAX_BUCKETS: usize = 1_000_000;

/// The number of shards, each with a lock. This is a few times the number of cores of a typical machine, so that two
/// threads rarely need the same lock.
const SHARD_COUNT: usize = 64;

/// A shard's growth triggers a sweep only if the shard has at least this many buckets.
const MIN_SWEEP_LENGTH: usize = 64;

/// While the limiter has its maximum number of buckets, each new key can trigger a sweep. To keep a flood of new keys
/// cheap, a shard runs at most this many such sweeps per `idle_after`. That is the time after which an unused bucket is
/// dropped.
const SWEEPS_PER_IDLE_TIMEOUT: u32 = 8;

/// The behaviour when tokens are taken from an unknown bucket.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum UnknownBuckets {
    /// A full bucket is created.
    #[default]
    Create,
    /// The request is refused. You must first create the bucket with [`Limiter::insert`]. An inserted bucket is dropped
    /// like any other if it is not used for a long time.
    Refuse,
}

/// Token buckets by key. Threads can share a limiter by reference.
#[derive(Debug)]
pub struct Limiter<K> {
    rate: Rate,
    idle_after: Duration,
    max_buckets: usize,
    unknown: UnknownBuckets,
    hasher: RandomState,
    shards: Vec<Mutex<Shard<K>>>,
    /// The number of buckets in all shards. If several threads insert at the same time, it can exceed `max_buckets` by
    /// up to one bucket per thread.
    bucket_count: AtomicUsize,
}

#[derive(Debug)]
struct Shard<K> {
    buckets: HashMap<K, Bucket>,
    /// The number of buckets at which the next sweep is due.
    sweep_at: usize,
    /// The time of the last sweep.
    swept: Option<Instant>,
}

impl<K: Hash + Eq> Limiter<K> {
    /// Creates a limiter whose buckets have this rate, unless a call passes another one.
    #[must_use]
    pub fn new(rate: Rate) -> Limiter<K> {
        let shard = || Shard { buckets: HashMap::new(), sweep_at: MIN_SWEEP_LENGTH, swept: None };
        Limiter {
            rate,
            idle_after: DEFAULT_IDLE_AFTER.max(rate.refill()),
            max_buckets: DEFAULT_MAX_BUCKETS,
            unknown: UnknownBuckets::default(),
            hasher: RandomState::new(),
            shards: (0..SHARD_COUNT).map(|_| Mutex::new(shard())).collect(),
            bucket_count: AtomicUsize::new(0),
        }
    }

    /// Sets the idle timeout, after which an unused bucket is dropped. A bucket may have a slower rate than the
    /// limiter, and so need longer than the timeout to refill. Such a bucket is kept until it has had time to refill.
    ///
    /// # Errors
    /// If the timeout is shorter than the time to fill an empty bucket at the limiter's rate.
    pub fn with_idle_after(mut self, idle_after: Duration) -> Result<Limiter<K>, IdleError> {
        let refill = self.rate.refill();
        if idle_after < refill {
            return Err(IdleError { given: idle_after, refill });
        }
        self.idle_after = idle_after;
        Ok(self)
    }

    /// Sets the maximum number of buckets. At the maximum, new keys are refused until an existing bucket becomes idle
    /// and is dropped.
    #[must_use]
    pub fn with_max_buckets(mut self, max_buckets: usize) -> Limiter<K> {
        self.max_buckets = max_buckets;
        self
    }

    /// Sets what happens when tokens are taken from an unknown bucket.
    #[must_use]
    pub fn with_unknown_buckets(mut self, unknown: UnknownBuckets) -> Limiter<K> {
        self.unknown = unknown;
        self
    }

    /// The rate that applies unless a call passes another one.
    #[must_use]
    pub fn rate(&self) -> Rate {
        self.rate
    }

    /// Takes `tokens` from the bucket of `key`, at the limiter's rate and the current time.
    ///
    /// # Errors
    /// See [`TakeError`]. After an error, no token was taken.
    pub fn take(&self, key: K, tokens: u32) -> Result<(), TakeError> {
        self.take_at(key, tokens, self.rate, Instant::now())
    }

    /// Takes tokens like [`take`](Self::take), at another rate. The bucket keeps this rate until a call passes another
    /// one.
    ///
    /// # Errors
    /// See [`TakeError`]. After an error, no token was taken.
    pub fn take_with_rate(&self, key: K, tokens: u32, rate: Rate) -> Result<(), TakeError> {
        self.take_at(key, tokens, rate, Instant::now())
    }

    /// Takes tokens like [`take_with_rate`](Self::take_with_rate), at a time that the caller passes in.
    ///
    /// # Errors
    /// See [`TakeError`]. After an error, no token was taken.
    pub fn take_at(&self, key: K, tokens: u32, rate: Rate, now: Instant) -> Result<(), TakeError> {
        if tokens > rate.max_tokens() {
            let max_tokens = rate.max_tokens();
            return Err(TakeError::MoreThanMax { asked: tokens, max_tokens });
        }
        let mut shard = self.shard(&key);
        if let Some(bucket) = shard.buckets.get_mut(&key) {
            if !self.is_idle(bucket, now) {
                return bucket.take(tokens, rate, now);
            }
            shard.buckets.remove(&key);
            self.bucket_count.fetch_sub(1, Ordering::Relaxed);
        }
        if self.unknown == UnknownBuckets::Refuse {
            return Err(TakeError::UnknownBucket);
        }
        let mut bucket = Bucket::new(rate, now);
        let taken = bucket.take(tokens, rate, now);
        self.insert_new(&mut shard, key, bucket, now)?;
        taken
    }

    /// Creates a full bucket, unless there is one already.
    ///
    /// # Errors
    /// [`TakeError::TooManyBuckets`] if there is no room for another bucket.
    pub fn insert(&self, key: K) -> Result<(), TakeError> {
        self.insert_at(key, self.rate, Instant::now())
    }

    /// Creates a bucket like [`insert`](Self::insert), with a rate and a time that the caller passes in.
    ///
    /// # Errors
    /// [`TakeError::TooManyBuckets`] if there is no room for another bucket.
    pub fn insert_at(&self, key: K, rate: Rate, now: Instant) -> Result<(), TakeError> {
        let mut shard = self.shard(&key);
        match shard.buckets.get_mut(&key) {
            Some(bucket) if self.is_idle(bucket, now) => *bucket = Bucket::new(rate, now),
            Some(_) => {}
            None => self.insert_new(&mut shard, key, Bucket::new(rate, now), now)?,
        }
        Ok(())
    }

    /// Drops the bucket of `key`. Returns whether there was one.
    pub fn remove(&self, key: &K) -> bool {
        let removed = self.shard(key).buckets.remove(key).is_some();
        if removed {
            self.bucket_count.fetch_sub(1, Ordering::Relaxed);
        }
        removed
    }

    /// Drops all idle buckets and returns their number. New keys trigger this cleanup automatically, so you need this
    /// method only to free memory in a limiter that gets no new keys.
    pub fn drop_idle(&self, now: Instant) -> usize {
        let sweep = |shard: &Mutex<Shard<K>>| self.sweep(&mut lock(shard), now);
        self.shards.iter().map(sweep).sum()
    }

    /// The number of buckets, including idle ones.
    #[must_use]
    pub fn bucket_count(&self) -> usize {
        self.bucket_count.load(Ordering::Relaxed)
    }

    fn shard(&self, key: &K) -> MutexGuard<'_, Shard<K>> {
        let hash = self.hasher.hash_one(key);
        lock(&self.shards[(hash >> 32) as usize % SHARD_COUNT])
    }

    /// Whether the bucket can be dropped. A bucket counts as idle only after it has had time to refill at its own rate,
    /// which may be slower than the limiter's rate.
    fn is_idle(&self, bucket: &Bucket, now: Instant) -> bool {
        let threshold = self.idle_after.max(bucket.rate().refill());
        now.saturating_duration_since(bucket.updated()) >= threshold
    }

    fn insert_new(&self, shard: &mut Shard<K>, key: K, bucket: Bucket, now: Instant) -> Result<(), TakeError> {
        if shard.buckets.len() >= shard.sweep_at {
            self.sweep(shard, now);
        }
        if self.bucket_count() >= self.max_buckets {
            let pause = self.idle_after / SWEEPS_PER_IDLE_TIMEOUT;
            if shard.swept.is_none_or(|swept| now.saturating_duration_since(swept) >= pause) {
                self.sweep(shard, now);
            }
            if self.bucket_count() >= self.max_buckets {
                return Err(TakeError::TooManyBuckets { max_buckets: self.max_buckets });
            }
        }
        shard.buckets.insert(key, bucket);
        self.bucket_count.fetch_add(1, Ordering::Relaxed);
        Ok(())
    }

    fn sweep(&self, shard: &mut Shard<K>, now: Instant) -> usize {
        let before = shard.buckets.len();
        shard.buckets.retain(|_, bucket| !self.is_idle(bucket, now));
        let after = shard.buckets.len();
        shard.sweep_at = (after * 2).max(MIN_SWEEP_LENGTH);
        shard.buckets.shrink_to(shard.sweep_at);
        shard.swept = Some(now);
        self.bucket_count.fetch_sub(before - after, Ordering::Relaxed);
        before - after
    }
}

/// Locks a shard, even if a thread has panicked while it held the lock. Such a panic leaves the shard intact, because
/// only a key's `Hash` or `Eq` can panic here, and both run before the shard is changed.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    fn rate(millis: u32, max_tokens: u32) -> Rate {
        Rate::new(MS * millis, max_tokens).unwrap()
    }

    #[test]
    fn keys_do_not_share_tokens() {
        let limiter = Limiter::new(rate(100, 1));
        let now = Instant::now();
        assert_eq!(limiter.take_at("a", 1, limiter.rate(), now), Ok(()));
        assert_eq!(limiter.take_at("b", 1, limiter.rate(), now), Ok(()));
        let wait = TakeError::Wait { retry_after: MS * 100 };
        assert_eq!(limiter.take_at("a", 1, limiter.rate(), now), Err(wait));
        assert_eq!(wait.retry_after(), Some(MS * 100));
    }

    #[test]
    fn taking_more_than_the_maximum_creates_no_bucket() {
        let limiter = Limiter::new(rate(100, 1));
        assert_eq!(limiter.take("a", 2), Err(TakeError::MoreThanMax { asked: 2, max_tokens: 1 }));
        assert_eq!(limiter.bucket_count(), 0);
    }

    #[test]
    fn a_limiter_can_be_configured_to_refuse_unknown_buckets() {
        let limiter = Limiter::new(rate(100, 1)).with_unknown_buckets(UnknownBuckets::Refuse);
        assert_eq!(limiter.take("a", 1), Err(TakeError::UnknownBucket));
        limiter.insert("a").unwrap();
        assert_eq!(limiter.take("a", 1), Ok(()));
        limiter.insert("a").unwrap();
        assert!(
            limiter.take("a", 1).unwrap_err().retry_after().is_some(),
            "inserting does not fill an existing bucket"
        );
        assert!(limiter.remove(&"a"));
        assert_eq!(limiter.take("a", 1), Err(TakeError::UnknownBucket));
    }

    #[test]
    fn a_bucket_is_dropped_when_idle_and_a_take_refreshes() {
        let start = Instant::now();
        let rate = rate(100, 2);
        let limiter = Limiter::new(rate).with_idle_after(MS * 200).unwrap();
        let limiter = limiter.with_unknown_buckets(UnknownBuckets::Refuse);
        limiter.insert_at("a", rate, start).unwrap();
        assert_eq!(limiter.take_at("a", 1, rate, start + MS * 199), Ok(()), "the bucket is not idle yet");
        assert_eq!(
            limiter.take_at("a", 1, rate, start + MS * 398),
            Ok(()),
            "the previous take has refreshed the bucket"
        );
        assert_eq!(limiter.drop_idle(start + MS * 597), 0);
        let gone = limiter.take_at("a", 1, rate, start + MS * 598);
        assert_eq!(gone, Err(TakeError::UnknownBucket));
    }

    #[test]
    fn the_threshold_is_never_shorter_than_a_refill() {
        let limiter = || Limiter::<u32>::new(rate(100, 3));
        let refused = limiter().with_idle_after(MS * 299).unwrap_err();
        assert_eq!(refused, IdleError { given: MS * 299, refill: MS * 300 });
        assert!(limiter().with_idle_after(MS * 300).is_ok());
        // After a `take` at a slower rate, the bucket is kept until it has refilled at that rate.
        let start = Instant::now();
        let limiter = limiter().with_idle_after(MS * 300).unwrap();
        limiter.take_at(1, 3, rate(1_000, 3), start).unwrap();
        assert_eq!(limiter.drop_idle(start + MS * 2_999), 0);
        assert_eq!(limiter.drop_idle(start + MS * 3_000), 1);
    }

    #[test]
    fn new_keys_cause_idle_buckets_to_be_dropped() {
        let start = Instant::now();
        let rate = rate(1, 1);
        let limiter = Limiter::new(rate).with_idle_after(MS * 10).unwrap();
        for key in 0..100_000_u32 {
            limiter.take_at(key, 1, rate, start + MS * key / 100).unwrap();
        }
        // 100 new keys arrive per millisecond, and each is idle after 10 ms. So 1,000 buckets are in use at a time. A
        // shard is swept when it has at least 64 buckets and has doubled in size since its last sweep.
        let bound = (SHARD_COUNT * MIN_SWEEP_LENGTH).max(2 * 2 * 1_000);
        assert!(limiter.bucket_count() <= bound, "{} buckets", limiter.bucket_count());
    }

    #[test]
    fn at_the_bound_a_new_key_is_refused_until_others_are_idle() {
        let start = Instant::now();
        let rate = rate(1, 1);
        let limiter = Limiter::new(rate).with_idle_after(MS * 10).unwrap().with_max_buckets(1_000);
        for key in 0..1_000_u32 {
            limiter.take_at(key, 1, rate, start).unwrap();
        }
        let refused = Err(TakeError::TooManyBuckets { max_buckets: 1_000 });
        assert_eq!(limiter.take_at(1_000, 1, rate, start), refused);
        assert_eq!(limiter.take_at(0, 1, rate, start + MS), Ok(()), "a known key still gets tokens");
        assert_eq!(limiter.take_at(1_000, 1, rate, start + MS * 20), Ok(()));
    }
}
