//! A rate limiter that several callers share. It limits bytes per second. The code reads no clock: callers pass the
//! current time.

use std::time::Duration;

/// Limits how much unused bandwidth is saved up for a burst. After an idle period, up to `bytes_per_second * BURST`
/// bytes pass without waiting.
const BURST: Duration = Duration::from_millis(50);

/// Calculates how long each caller must wait, so that the total throughput stays within the limit.
#[derive(Debug, Clone)]
pub(super) struct Rate {
    bytes_per_second: u64,
    /// The time at which all bytes counted so far will have passed, if they flow at the configured rate. This is a time
    /// on a monotonic clock.
    free_at: Duration,
}

impl Rate {
    pub(super) fn new(bytes_per_second: u64) -> Self {
        Self { bytes_per_second: bytes_per_second.max(1), free_at: Duration::ZERO }
    }

    pub(super) fn set(&mut self, bytes_per_second: u64) {
        self.bytes_per_second = bytes_per_second.max(1);
    }

    /// Counts `bytes` against the limit at the time `now`. Returns how long the caller must wait to stay within the
    /// limit.
    pub(super) fn take(&mut self, bytes: u64, now: Duration) -> Duration {
        let start = self.free_at.max(now.saturating_sub(BURST));
        let nanos = u128::from(bytes) * 1_000_000_000 / u128::from(self.bytes_per_second);
        let cost = Duration::from_nanos(u64::try_from(nanos).unwrap_or(u64::MAX));
        self.free_at = start.saturating_add(cost);
        self.free_at.saturating_sub(now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn callers_share_the_rate_and_idle_time_allows_only_a_short_burst() {
        let mut rate = Rate::new(1_000);
        let mut now = Duration::from_secs(100);
        let start = now;
        for _ in 0..50 {
            now += rate.take(100, now);
        }
        let passed = now - start;
        assert!(passed >= Duration::from_millis(4_900) && passed <= Duration::from_secs(5), "{passed:?}");
        now += Duration::from_secs(1_000);
        assert_eq!(rate.take(50, now), Duration::ZERO, "a burst passes without waiting");
        assert_eq!(rate.take(1_000, now), Duration::from_secs(1));
        rate.set(u64::MAX);
        assert_eq!(rate.take(u64::MAX, now + Duration::from_secs(2)), Duration::from_millis(950));
    }
}
