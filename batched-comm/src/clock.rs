//! The clock of an endpoint. It is tokio's clock, so that tests can pause it.

use std::sync::LazyLock;
use std::time::{Duration, Instant};

use tokio::time::{Interval, MissedTickBehavior, interval_at};

/// The current time according to tokio's clock.
pub(crate) fn now() -> Instant {
    tokio::time::Instant::now().into_std()
}

/// Returns an interval that ticks every `period`. In one process, all such intervals with the same period tick at the
/// same instants. So a thread wakes up only once for the periodic checks of many peers.
pub(crate) fn ticks(period: Duration) -> Interval {
    static ORIGIN: LazyLock<Instant> = LazyLock::new(Instant::now);
    ticks_aligned_with(*ORIGIN, period)
}

fn ticks_aligned_with(origin: Instant, period: Duration) -> Interval {
    let (now, step) = (now(), period.as_nanos().max(1));
    let until_next = match now.checked_duration_since(origin) {
        Some(since) => step - since.as_nanos() % step,
        // A paused clock may show a time before the origin.
        None => (origin - now).as_nanos() % step,
    };
    let first = now + Duration::from_nanos(u64::try_from(until_next).unwrap_or(u64::MAX));
    let mut ticks = interval_at(first.into(), period);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
    ticks
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn an_interval_that_starts_later_ticks_at_the_same_moments() {
        let period = Duration::from_millis(50);
        let mut first = ticks(period);
        let begun = now();
        first.tick().await;
        assert!(now() - begun <= period + Duration::from_millis(1));
        tokio::time::advance(Duration::from_millis(17)).await;
        let mut second = ticks(period);
        for _ in 0..3 {
            let a = first.tick().await;
            let b = second.tick().await;
            let apart = a.max(b) - a.min(b);
            assert!(apart < Duration::from_millis(1), "{apart:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn intervals_are_aligned_before_and_after_their_origin() {
        let (begun, ms) = (now(), Duration::from_millis);
        for expected in [4, 54, 104, 154] {
            let tick = ticks_aligned_with(begun + ms(54), ms(50)).tick().await;
            assert_eq!(tick.into_std() - begun, ms(expected));
            tokio::time::advance(ms(17)).await;
        }
    }
}
