//! A single token bucket: pure arithmetic on the times that the caller passes in.
//!
//! A [`Meter`] counts the tokens, and measures time in nanoseconds. So fractions of a token are not lost, and the
//! waiting time is exact.

use std::num::NonZeroU64;
use std::time::{Duration, Instant};

use crate::error::{RateError, TakeError};
use crate::meter::{Meter, Refill, Rule};

/// The maximum time per token.
pub const MAX_TIME_PER_TOKEN: Duration = Duration::from_secs(24 * 60 * 60);

/// How fast tokens are added to a bucket, and how many it can hold.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Rate {
    /// The time between two tokens. Never zero, and at most [`MAX_TIME_PER_TOKEN`].
    time_per_token: Duration,
    /// The size of a full bucket. Never zero.
    max_tokens: u32,
}

impl Rate {
    /// A rate of one token per `time_per_token`. A bucket stores at most `max_tokens`, which is the largest burst.
    ///
    /// # Errors
    /// If either argument is zero, or the time is above [`MAX_TIME_PER_TOKEN`].
    pub const fn new(time_per_token: Duration, max_tokens: u32) -> Result<Rate, RateError> {
        if time_per_token.is_zero() {
            return Err(RateError::NoTimePerToken);
        }
        if time_per_token.as_nanos() > MAX_TIME_PER_TOKEN.as_nanos() {
            return Err(RateError::TooSlow { allowed: MAX_TIME_PER_TOKEN, given: time_per_token });
        }
        if max_tokens == 0 {
            return Err(RateError::NoTokens);
        }
        Ok(Rate { time_per_token, max_tokens })
    }

    /// A rate of `tokens` per second, with bursts of up to `max_tokens`. The time between two tokens is rounded up to a
    /// whole nanosecond.
    ///
    /// # Errors
    /// If either argument is zero.
    pub const fn per_second(tokens: u32, max_tokens: u32) -> Result<Rate, RateError> {
        if tokens == 0 {
            return Err(RateError::NoTokens);
        }
        let nanos = 1_000_000_000_u64.div_ceil(tokens as u64);
        Rate::new(Duration::from_nanos(nanos), max_tokens)
    }

    /// The time between two tokens.
    #[must_use]
    pub const fn time_per_token(&self) -> Duration {
        self.time_per_token
    }

    /// How many tokens a full bucket holds.
    #[must_use]
    pub const fn max_tokens(&self) -> u32 {
        self.max_tokens
    }

    /// How long it takes to fill an empty bucket.
    #[must_use]
    pub fn refill(&self) -> Duration {
        // This cannot overflow: 2^32 tokens at one token per day take 3.7e14 seconds.
        self.time_per_token * self.max_tokens
    }

    #[inline]
    fn rule(&self) -> Rule {
        let every = NonZeroU64::new(nanos(self.time_per_token)).unwrap_or(NonZeroU64::MIN);
        Rule::new(self.max_tokens.into(), Refill::Steady { units: 1, every })
    }
}

/// A token bucket. It has no clock: the caller passes the time to every call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Bucket {
    /// The rate that was last passed to `new` or `take`. Tokens accrue at this rate from `updated` on.
    rate: Rate,
    /// How far the bucket was from full at the time `updated`, as returned by [`Meter::parts`]. The first number counts
    /// the missing tokens. The second says for how many nanoseconds the next token had been refilling. The bucket
    /// stores only these two numbers instead of a whole `Meter`. This saves memory, which matters because a limiter may
    /// have a million buckets.
    missing: (u64, u64),
    /// When `missing` was last brought up to date. This time never decreases.
    updated: Instant,
}

impl Bucket {
    /// Creates a full bucket.
    #[must_use]
    pub fn new(rate: Rate, now: Instant) -> Bucket {
        Bucket { rate, missing: (0, 0), updated: now }
    }

    /// Takes `tokens` from the bucket, or takes nothing if the bucket has too few. Each call may pass a different
    /// `rate`. The new rate applies from this call on; tokens for the time before the call accrue at the old rate. The
    /// bucket keeps its tokens, up to the new maximum.
    ///
    /// `now` may be earlier than in the previous call, as happens when threads race. Even then, the bucket never gets
    /// the tokens for the same period twice.
    ///
    /// # Errors
    /// [`TakeError::Wait`] with the exact time to wait, or [`TakeError::MoreThanMax`] if waiting does not help.
    pub fn take(&mut self, tokens: u32, rate: Rate, now: Instant) -> Result<(), TakeError> {
        if tokens > rate.max_tokens {
            return Err(TakeError::MoreThanMax { asked: tokens, max_tokens: rate.max_tokens });
        }
        let mut meter = self.meter_at(now);
        if rate != self.rate {
            // Keep the tokens that are left, up to the new maximum.
            meter.change_rule(self.rate.rule(), rate.rule(), 0);
            let (used, fraction) = meter.parts();
            let left = u64::from(self.rate.max_tokens) - used;
            meter = Meter::from_parts((u64::from(rate.max_tokens).saturating_sub(left), fraction));
        }
        let wait = meter.available_at(rate.rule(), tokens.into()).unwrap_or(u64::MAX);
        meter.charge(rate.rule(), if wait == 0 { tokens.into() } else { 0 });
        *self = Bucket { rate, missing: meter.parts(), updated: self.updated.max(now) };
        match Duration::from_nanos(wait) {
            Duration::ZERO => Ok(()),
            wait => Err(TakeError::Wait { retry_after: wait + self.updated.saturating_duration_since(now) }),
        }
    }

    /// How many whole tokens the bucket holds at `now`.
    #[must_use]
    pub fn tokens(&self, now: Instant) -> u32 {
        u32::try_from(self.meter_at(now).left(self.rate.rule())).unwrap_or(0)
    }

    /// The rate that was last passed to [`Bucket::new`] or [`Bucket::take`].
    #[must_use]
    pub fn rate(&self) -> Rate {
        self.rate
    }

    /// The latest time that was passed to [`Bucket::new`] or [`Bucket::take`].
    #[must_use]
    pub fn updated(&self) -> Instant {
        self.updated
    }

    /// How long after `updated` the bucket is full.
    pub(crate) fn time_to_fill(&self) -> Duration {
        let (tokens, refilled) = self.missing;
        let whole = self.rate.time_per_token * u32::try_from(tokens).unwrap_or(u32::MAX);
        whole.saturating_sub(Duration::from_nanos(refilled))
    }

    /// Returns the bucket as a meter, including the tokens that have accrued since `updated`. The meter's time 0
    /// corresponds to `now`.
    #[inline]
    fn meter_at(&self, now: Instant) -> Meter {
        let mut meter = Meter::from_parts(self.missing);
        meter.advance(self.rate.rule(), nanos(now.saturating_duration_since(self.updated)));
        Meter::from_parts(meter.parts())
    }
}

/// Converts a time to nanoseconds. Saturates at about 584 years.
#[inline]
fn nanos(time: Duration) -> u64 {
    u64::try_from(time.as_nanos()).unwrap_or(u64::MAX)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn rate(millis: u64, max_tokens: u32) -> Rate {
        Rate::new(Duration::from_millis(millis), max_tokens).unwrap()
    }

    fn ms(millis: u64) -> Duration {
        Duration::from_millis(millis)
    }

    fn wait(millis: u64) -> Result<(), TakeError> {
        Err(TakeError::Wait { retry_after: ms(millis) })
    }

    #[test]
    fn a_bucket_by_table() {
        let rate = rate(100, 3);
        let too_many = Err(TakeError::MoreThanMax { asked: 4, max_tokens: 3 });
        // (what happens, at which millisecond, tokens, answer)
        let rows = [
            ("a new bucket is full: the first take succeeds", 0, 1, Ok(())),
            ("the second take succeeds", 0, 1, Ok(())),
            ("the third take succeeds", 0, 1, Ok(())),
            ("an empty bucket returns the time to wait", 0, 1, wait(100)),
            ("a refused take changes nothing", 30, 1, wait(70)),
            ("a millisecond early is too early", 99, 1, wait(1)),
            ("waiting exactly the returned time is enough", 100, 1, Ok(())),
            ("the wait refilled only one token", 100, 1, wait(100)),
            ("the wait for two tokens is twice as long", 100, 2, wait(200)),
            ("a fraction of a token shortens the wait", 250, 2, wait(50)),
            ("the fraction of a token survives a refused take", 300, 2, Ok(())),
            ("more than the maximum is an error", 300, 4, too_many),
            ("taking 0 tokens succeeds on an empty bucket", 300, 0, Ok(())),
            ("a long pause fills the bucket", 100_000, 3, Ok(())),
            ("the bucket is not filled above its maximum", 100_000, 1, wait(100)),
        ];
        let start = Instant::now();
        let mut bucket = Bucket::new(rate, start);
        for (what, at, tokens, answer) in rows {
            assert_eq!(bucket.take(tokens, rate, start + ms(at)), answer, "{what}");
        }
    }

    #[test]
    fn a_changed_rate_applies_from_then_on() {
        let start = Instant::now();
        let mut bucket = Bucket::new(rate(100, 4), start);
        assert_eq!(bucket.take(4, rate(100, 4), start), Ok(()));
        // Two tokens were added at the old rate. The third token is added at the new rate.
        let slow = rate(1_000, 4);
        assert_eq!(bucket.take(3, slow, start + ms(200)), wait(1_000));
        assert_eq!(bucket.take(3, slow, start + ms(1_199)), wait(1));
        assert_eq!(bucket.take(3, slow, start + ms(1_200)), Ok(()));
        // A smaller maximum removes tokens. A larger maximum adds no tokens.
        let mut bucket = Bucket::new(rate(100, 10), start);
        assert_eq!(bucket.take(0, rate(100, 2), start), Ok(()));
        assert_eq!(bucket.tokens(start), 2);
        assert_eq!(bucket.take(3, rate(100, 10), start), wait(100));
    }

    #[test]
    fn an_earlier_time_adds_no_tokens_and_lengthens_the_wait() {
        let start = Instant::now();
        let rate = rate(100, 1);
        let mut bucket = Bucket::new(rate, start + ms(500));
        assert_eq!(bucket.take(1, rate, start + ms(500)), Ok(()));
        assert_eq!(bucket.take(1, rate, start + ms(400)), wait(200));
        assert_eq!(bucket.take(1, rate, start + ms(600)), Ok(()));
    }

    #[test]
    fn the_borders_of_a_rate() {
        assert_eq!(Rate::new(Duration::ZERO, 1), Err(RateError::NoTimePerToken));
        assert_eq!(Rate::new(ms(1), 0), Err(RateError::NoTokens));
        assert_eq!(Rate::per_second(0, 1), Err(RateError::NoTokens));
        let given = MAX_TIME_PER_TOKEN + Duration::from_nanos(1);
        assert_eq!(Rate::new(given, 1), Err(RateError::TooSlow { allowed: MAX_TIME_PER_TOKEN, given }));
        assert_eq!(Rate::per_second(3, 1).unwrap().time_per_token().as_nanos(), 333_333_334);
        // The bucket changes from the slowest rate to the fastest and back, without overflow.
        let start = Instant::now();
        let slowest = Rate::new(MAX_TIME_PER_TOKEN, u32::MAX).unwrap();
        let fastest = Rate::new(Duration::from_nanos(1), u32::MAX).unwrap();
        let mut bucket = Bucket::new(slowest, start);
        assert_eq!(bucket.take(1, fastest, start), Ok(()));
        assert_eq!(bucket.take(1, slowest, start), Ok(()));
        assert_eq!(bucket.tokens(start), u32::MAX - 2);
    }
}
