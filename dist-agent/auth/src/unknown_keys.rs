//! Notices that tokens keep arriving whose `kid` a signer lacks. Its keys are then probably outdated.

use std::time::{Duration, SystemTime};

use tokio::time::Instant;

/// A series of such tokens is reported once it has lasted this long.
const REPORTED_AFTER: Duration = Duration::from_secs(60);
/// A series ends after this time without such a token.
const QUIET_TIME: Duration = Duration::from_secs(300);

/// A series of tokens with unknown keys.
#[derive(Clone)]
pub(super) struct UnknownKeys {
    pub(super) since: SystemTime,
    pub(super) count: u64,
    /// The latest `kid`, in quotes.
    pub(super) id: String,
    first: Instant,
    last: Instant,
}

impl UnknownKeys {
    /// Adds a token. Returns whether the series has just begun to last.
    pub(super) fn add(series: &mut Option<Self>, id: String) -> bool {
        let (now, before) = (Instant::now(), series.take().filter(|series| series.last.elapsed() < QUIET_TIME));
        let has_lasted = before.as_ref().is_some_and(Self::lasts);
        let (since, first, count) = before.map_or((SystemTime::now(), now, 0), |it| (it.since, it.first, it.count));
        series.insert(Self { since, count: count + 1, id, first, last: now }).lasts() && !has_lasted
    }

    pub(super) fn lasts(&self) -> bool {
        self.last >= self.first + REPORTED_AFTER && self.last.elapsed() < QUIET_TIME
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_a_lasting_series_is_reported() {
        let mut series = None;
        let mut add_after = async |seconds| {
            tokio::time::sleep(Duration::from_secs(seconds)).await;
            (UnknownKeys::add(&mut series, String::new()), series.as_ref().is_some_and(UnknownKeys::lasts))
        };
        for (seconds, expected) in [(0, (false, false)), (59, (false, false)), (1, (true, true)), (9, (false, true))] {
            assert_eq!(add_after(seconds).await, expected);
        }
        assert_eq!(add_after(300).await, (false, false));
    }
}
