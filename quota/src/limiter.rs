//! A thread-safe map from keys to token buckets.
//!
//! The map is divided into shards, and each shard has its own lock. A *sweep* scans a shard and drops buckets. Idle
//! buckets are swept when the shard has doubled in size, and by [`Limiter::drop_idle`].
//!
//! If a new key finds the limiter at its maximum, full buckets are swept, too, because they equal new ones. Each shard
//! records when such a sweep can next succeed, so a flood of new keys is refused without scans.

use std::{
    borrow::Borrow,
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
    wait_queue::WaitQueues,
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

/// After a sweep that makes room, a shard's next one waits this long for each remaining bucket: 156 ms in a limiter
/// with a million buckets. Otherwise, buckets that become full one by one would cost a sweep each.
const SWEEP_PAUSE_PER_BUCKET: Duration = Duration::from_micros(10);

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
    waiters: WaitQueues,
}

#[derive(Debug)]
struct Shard<K> {
    buckets: HashMap<K, Entry>,
    /// The number of buckets at which the next sweep is due.
    sweep_at: usize,
    /// No bucket can make room before this time; `None` for never.
    evictable_at: Option<Instant>,
    /// The time of the last sweep to make room, and the pause that follows it.
    evicted: Option<(Instant, Duration)>,
}

#[derive(Clone, Copy, Debug)]
struct Entry {
    bucket: Bucket,
    /// Whether [`Limiter::insert_at`] has given the key its own rate. Dropping the bucket would lose that rate.
    is_kept: bool,
}

impl<K: Hash + Eq> Limiter<K> {
    /// Creates a limiter whose buckets have this rate, unless a call passes another one.
    #[must_use]
    pub fn new(rate: Rate) -> Limiter<K> {
        let shard = || Shard { buckets: HashMap::new(), sweep_at: MIN_SWEEP_LENGTH, evictable_at: None, evicted: None };
        Limiter {
            rate,
            idle_after: DEFAULT_IDLE_AFTER.max(rate.refill()),
            max_buckets: DEFAULT_MAX_BUCKETS,
            unknown: UnknownBuckets::default(),
            hasher: RandomState::new(),
            shards: (0..SHARD_COUNT).map(|_| Mutex::new(shard())).collect(),
            bucket_count: AtomicUsize::new(0),
            waiters: WaitQueues::default(),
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

    /// Sets the maximum number of buckets. At the maximum, buckets that are full again make room for new keys. With
    /// [`UnknownBuckets::Refuse`], only idle buckets do, because a dropped key would be locked out.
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

    /// Takes `tokens` from the bucket of `key`, at the current time. The bucket keeps its rate, and a new one gets the
    /// limiter's rate.
    ///
    /// # Errors
    /// See [`TakeError`]. After an error, no token was taken.
    pub fn take(&self, key: K, tokens: u32) -> Result<(), TakeError> {
        self.take_from(key, tokens, None, Instant::now())
    }

    /// Takes tokens like [`take`](Self::take), and sets the bucket's rate. That rate ends when the bucket is dropped,
    /// so pass it in every call, or set it with [`insert_at`](Self::insert_at).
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
        self.take_from(key, tokens, Some(rate), now)
    }

    /// Without `new_rate`, the bucket keeps its rate.
    fn take_from(&self, key: K, tokens: u32, new_rate: Option<Rate>, now: Instant) -> Result<(), TakeError> {
        loop {
            let mut shard = self.shard(&key);
            if let Some(entry) = shard.buckets.get_mut(&key) {
                if !self.is_idle(entry, now) {
                    let Some(rate) = new_rate.filter(|rate| *rate != entry.bucket.rate()) else {
                        return entry.bucket.take(tokens, entry.bucket.rate(), now);
                    };
                    let taken = entry.bucket.take(tokens, rate, now);
                    let evictable_at = self.evictable_at(entry);
                    shard.note_evictable(evictable_at);
                    return taken;
                }
                shard.buckets.remove(&key);
                self.bucket_count.fetch_sub(1, Ordering::Relaxed);
            }
            let rate = new_rate.unwrap_or(self.rate);
            if tokens > rate.max_tokens() {
                return Err(TakeError::MoreThanMax { asked: tokens, max_tokens: rate.max_tokens() });
            }
            if self.unknown == UnknownBuckets::Refuse {
                return Err(TakeError::UnknownBucket);
            }
            if self.has_room() {
                return self.insert_new(&mut shard, key, tokens, (rate, false), now);
            }
            drop(shard);
            self.make_room(now)?;
        }
    }

    /// Takes tokens like [`take_with_rate`](Self::take_with_rate), but waits for them, and for room for a new bucket.
    /// `sleep` is the timer of your runtime, such as `tokio::time::sleep`.
    ///
    /// The waiting callers of a key get their tokens in the order of their arrival, but a call that does not wait can
    /// overtake them. If you drop the future, for instance in a timeout, it takes no token.
    ///
    /// # Errors
    /// If waiting does not help: see [`TakeError::retry_after`].
    pub async fn take_waiting<F: Future>(
        &self,
        key: K,
        tokens: u32,
        rate: Rate,
        mut sleep: impl FnMut(Duration) -> F,
    ) -> Result<(), TakeError>
    where
        K: Clone,
    {
        if tokens > rate.max_tokens() {
            return Err(TakeError::MoreThanMax { asked: tokens, max_tokens: rate.max_tokens() });
        }
        let ticket = self.waiters.enter(self.hasher.hash_one(&key));
        ticket.turn().await;
        loop {
            let now = Instant::now();
            let Err(refused) = self.take_at(key.clone(), tokens, rate, now) else { return Ok(()) };
            let wait = self.retry_after(refused, now).ok_or(refused)?;
            // Room can also appear earlier, because a bucket is removed.
            sleep(refused.retry_after().map_or(wait, |interval| wait.min(interval))).await;
        }
    }

    /// How many tokens [`take`](Self::take) can get from the bucket of `key` now. This changes nothing. An unknown key
    /// has a full bucket, even if there is no room for it, or no tokens with [`UnknownBuckets::Refuse`].
    #[must_use]
    pub fn remaining<Q: Hash + Eq + ?Sized>(&self, key: &Q) -> u32
    where
        K: Borrow<Q>,
    {
        let now = Instant::now();
        let own = self.shard(key).buckets.get(key).filter(|it| !self.is_idle(it, now)).map(|it| it.bucket.rate());
        self.remaining_at(key, own.unwrap_or(self.rate), now)
    }

    /// Like [`remaining`](Self::remaining), for a call of [`take_at`](Self::take_at) with this rate and time.
    #[must_use]
    pub fn remaining_at<Q: Hash + Eq + ?Sized>(&self, key: &Q, rate: Rate, now: Instant) -> u32
    where
        K: Borrow<Q>,
    {
        let copy = self.shard(key).buckets.get(key).copied().filter(|bucket| !self.is_idle(bucket, now));
        match (copy, self.unknown) {
            (Some(Entry { bucket: mut copy, .. }), _) => copy.take(0, rate, now).map_or(0, |()| copy.tokens(now)),
            (None, UnknownBuckets::Create) => rate.max_tokens(),
            (None, UnknownBuckets::Refuse) => 0,
        }
    }

    /// Like [`TakeError::retry_after`], but for [`TakeError::TooManyBuckets`] it computes how long it takes from `now`
    /// until a bucket can make room. Further takes from that bucket delay this, and another key may get the room.
    #[must_use]
    pub fn retry_after(&self, refused: TakeError, now: Instant) -> Option<Duration> {
        match refused {
            TakeError::TooManyBuckets { .. } if self.has_room() => Some(Duration::ZERO),
            TakeError::TooManyBuckets { .. } => {
                let room_at = self.shards.iter().filter_map(|shard| lock(shard).room_at()).min();
                room_at.map(|at| at.saturating_duration_since(now)).or(refused.retry_after())
            }
            _ => refused.retry_after(),
        }
    }

    /// Creates a full bucket, unless there is one already.
    ///
    /// # Errors
    /// [`TakeError::TooManyBuckets`] if there is no room for another bucket.
    pub fn insert(&self, key: K) -> Result<(), TakeError> {
        self.insert_with(key, None, Instant::now())
    }

    /// Gives `key` this rate, at a time that the caller passes in. An existing bucket keeps its tokens, and a new one
    /// is full. If the rate is not the limiter's, the bucket stays until you [`remove`](Self::remove) it.
    ///
    /// # Errors
    /// [`TakeError::TooManyBuckets`] if there is no room for another bucket.
    pub fn insert_at(&self, key: K, rate: Rate, now: Instant) -> Result<(), TakeError> {
        self.insert_with(key, Some(rate), now)
    }

    fn insert_with(&self, key: K, new_rate: Option<Rate>, now: Instant) -> Result<(), TakeError> {
        let rate = new_rate.unwrap_or(self.rate);
        let is_kept = rate != self.rate;
        loop {
            let mut shard = self.shard(&key);
            if let Some(entry) = shard.buckets.get_mut(&key).filter(|entry| !self.is_idle(entry, now)) {
                if new_rate.is_some() && (is_kept || rate != entry.bucket.rate()) {
                    entry.is_kept = is_kept;
                    entry.bucket.take(0, rate, now)?;
                    let evictable_at = self.evictable_at(entry);
                    shard.note_evictable(evictable_at);
                }
                return Ok(());
            }
            let was_idle = shard.buckets.remove(&key).is_some();
            if was_idle {
                self.bucket_count.fetch_sub(1, Ordering::Relaxed);
            }
            if was_idle || self.has_room() {
                return self.insert_new(&mut shard, key, 0, (rate, is_kept), now);
            }
            drop(shard);
            self.make_room(now)?;
        }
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
        let sweep = |shard: &Mutex<Shard<K>>| self.sweep(&mut lock(shard), |bucket| self.is_idle(bucket, now));
        self.shards.iter().map(sweep).sum()
    }

    /// The number of buckets, including idle ones.
    #[must_use]
    pub fn bucket_count(&self) -> usize {
        self.bucket_count.load(Ordering::Relaxed)
    }

    fn shard<Q: Hash + ?Sized>(&self, key: &Q) -> MutexGuard<'_, Shard<K>> {
        let hash = self.hasher.hash_one(key);
        lock(&self.shards[(hash >> 32) as usize % SHARD_COUNT])
    }

    /// Whether the bucket can be dropped. A bucket counts as idle only after it has had time to refill at its own rate,
    /// which may be slower than the limiter's rate.
    fn is_idle(&self, Entry { bucket, is_kept }: &Entry, now: Instant) -> bool {
        let threshold = self.idle_after.max(bucket.rate().refill());
        !is_kept && now.saturating_duration_since(bucket.updated()) >= threshold
    }

    /// When the bucket may be dropped to make room; `None` for never.
    fn evictable_at(&self, Entry { bucket, is_kept }: &Entry) -> Option<Instant> {
        Some(bucket.updated()).filter(|_| !is_kept)?.checked_add(match self.unknown {
            UnknownBuckets::Create => bucket.time_to_fill(),
            UnknownBuckets::Refuse => self.idle_after.max(bucket.rate().refill()),
        })
    }

    fn has_room(&self) -> bool {
        self.bucket_count() < self.max_buckets
    }

    /// Creates a bucket, and takes its first tokens.
    fn insert_new(
        &self,
        shard: &mut Shard<K>,
        key: K,
        tokens: u32,
        (rate, is_kept): (Rate, bool),
        now: Instant,
    ) -> Result<(), TakeError> {
        if shard.buckets.len() >= shard.sweep_at {
            self.sweep(shard, |bucket| self.is_idle(bucket, now));
        }
        // A thread with a later time may just have evicted this key. The time in between must not yield tokens twice.
        let mut bucket = Bucket::new(rate, shard.evicted.map_or(now, |(at, _)| at.max(now)));
        bucket.take(tokens, rate, now)?;
        let entry = Entry { bucket, is_kept };
        shard.note_evictable(self.evictable_at(&entry));
        shard.buckets.insert(key, entry);
        self.bucket_count.fetch_add(1, Ordering::Relaxed);
        Ok(())
    }

    /// Sweeps shards until there is room for a bucket. The caller must hold no lock.
    fn make_room(&self, now: Instant) -> Result<(), TakeError> {
        for shard in &self.shards {
            let mut shard = lock(shard);
            if shard.room_at().is_some_and(|at| at <= now) {
                let mut earliest = None;
                self.sweep(&mut shard, |bucket| {
                    let at = self.evictable_at(bucket);
                    earliest = earlier(earliest, at.filter(|at| *at > now));
                    at.is_some_and(|at| at <= now)
                });
                let pause = SWEEP_PAUSE_PER_BUCKET * u32::try_from(shard.buckets.len()).unwrap_or(u32::MAX);
                shard.evictable_at = earliest;
                shard.evicted = Some((now, pause));
            }
            if self.has_room() {
                return Ok(());
            }
        }
        Err(TakeError::TooManyBuckets { max_buckets: self.max_buckets })
    }

    fn sweep(&self, shard: &mut Shard<K>, mut is_dropped: impl FnMut(&Entry) -> bool) -> usize {
        let before = shard.buckets.len();
        shard.buckets.retain(|_, bucket| !is_dropped(bucket));
        let after = shard.buckets.len();
        shard.sweep_at = (after * 2).max(MIN_SWEEP_LENGTH);
        shard.buckets.shrink_to(shard.sweep_at);
        self.bucket_count.fetch_sub(before - after, Ordering::Relaxed);
        before - after
    }
}

impl<K> Shard<K> {
    fn note_evictable(&mut self, at: Option<Instant>) {
        self.evictable_at = earlier(self.evictable_at, at);
    }

    /// The earliest time at which a sweep can make room.
    fn room_at(&self) -> Option<Instant> {
        let evictable_at = self.evictable_at?;
        Some(self.evicted.map_or(evictable_at, |(at, pause)| evictable_at.max(at + pause)))
    }
}

/// Returns the earlier of two times, where `None` means never.
fn earlier(one: Option<Instant>, other: Option<Instant>) -> Option<Instant> {
    one.into_iter().chain(other).min()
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
    fn a_full_bucket_of_any_shard_makes_room_exactly_at_the_announced_time() {
        let (mut now, daily) = (Instant::now(), rate(86_400, 1_000));
        let limiter = Limiter::new(daily).with_max_buckets(2);
        limiter.take_at(0_u32, 1_000, daily, now).unwrap();
        limiter.take_at(1, 1, daily, now).unwrap();
        for key in 2..102 {
            let refused = limiter.take_at(key, 1, daily, now).unwrap_err();
            assert!(refused.retry_after().is_some());
            assert_eq!(limiter.retry_after(refused, now), Some(MS * 86_400));
            now += MS * 86_400;
            assert_eq!(limiter.take_at(key, 1, daily, now - MS), Err(refused));
            assert_eq!(limiter.take_at(key, 1, daily, now), Ok(()));
        }
        assert_eq!(limiter.remaining_at(&0, daily, now), 100, "a bucket that is not full stays");
    }

    #[test]
    fn a_faster_rate_makes_room_sooner() {
        let (start, slow) = (Instant::now(), rate(10_000, 1));
        let limiter = Limiter::new(slow).with_max_buckets(1);
        limiter.take_at("a", 1, slow, start).unwrap();
        limiter.take_at("a", 0, rate(1, 1), start).unwrap();
        assert_eq!(limiter.insert_at("b", slow, start + MS), Ok(()));
    }

    #[test]
    fn a_key_that_must_be_inserted_makes_room_only_when_idle() {
        let (start, rate) = (Instant::now(), rate(1, 1));
        let limiter = Limiter::new(rate).with_max_buckets(1).with_unknown_buckets(UnknownBuckets::Refuse);
        limiter.insert_at("a", rate, start).unwrap();
        assert!(limiter.insert_at("b", rate, start + DEFAULT_IDLE_AFTER - MS).is_err());
        assert_eq!(limiter.remaining(&"b"), 0);
        assert_eq!(limiter.insert_at("b", rate, start + DEFAULT_IDLE_AFTER), Ok(()));
    }

    #[test]
    fn a_flood_of_new_keys_causes_few_sweeps() {
        // One key arrives per microsecond, and the buckets become full one by one.
        let (start, rate) = (Instant::now(), rate(10, 1));
        let limiter = Limiter::new(rate).with_max_buckets(8_000);
        let (mut sweeps, mut admitted) = (0, 0);
        for key in 0..20_000_u32 {
            let now = start + MS * key / 1_000;
            admitted += u32::from(limiter.take_at(key, 1, rate, now).is_ok());
            sweeps += u32::from(lock(&limiter.shards[0]).evicted.is_some_and(|(at, _)| at == now));
        }
        assert!((1..30).contains(&sweeps), "{sweeps} sweeps of a shard with about 125 buckets");
        assert!(admitted > 14_000 && limiter.bucket_count() <= 8_000, "{admitted} keys were admitted");
    }

    #[test]
    fn reading_the_remaining_tokens_changes_nothing_but_a_take_with_a_rate_replaces_the_rate() {
        let (now, usual, gold) = (Instant::now(), rate(100, 20), rate(1, 1_000));
        let limiter = Limiter::<String>::new(usual);
        assert_eq!((limiter.remaining("a"), limiter.bucket_count()), (20, 0));
        limiter.insert_at("a".to_owned(), gold, now).unwrap();
        assert_eq!([usual, gold].map(|rate| limiter.remaining_at("a", rate, now)), [20, 1_000]);
        limiter.take_at("a".to_owned(), 5, usual, now).unwrap();
        assert_eq!(limiter.remaining_at("a", gold, now + MS * 250), 17);
    }

    #[test]
    fn a_key_keeps_its_own_rate_through_takes_and_sweeps() {
        let (now, usual, gold) = (Instant::now(), rate(3_600_000, 2), rate(3_600_000, 100));
        let limiter = Limiter::new(usual).with_max_buckets(2);
        limiter.take_with_rate("taken", 10, gold).unwrap();
        limiter.insert_at("inserted", gold, now).unwrap();
        limiter.insert("inserted").unwrap();
        assert_eq!([limiter.take("taken", 50), limiter.take("inserted", 50)], [Ok(()), Ok(())]);
        assert_eq!([limiter.remaining("taken"), limiter.remaining("inserted")], [40, 50]);

        let later = now + gold.refill() * 2;
        assert_eq!((limiter.drop_idle(later), limiter.take_at("a", 1, usual, later)), (1, Ok(())));
        assert!(limiter.take_at("b", 1, usual, later).is_err(), "the full bucket of its own rate makes no room");
        limiter.insert_at("inserted", usual, later).unwrap();
        assert_eq!(limiter.take_at("b", 1, usual, later + MS), Ok(()));
    }

    #[test]
    fn at_the_bound_a_new_key_is_refused_until_others_are_full() {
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
