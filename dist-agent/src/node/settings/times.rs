//! Checks the durations in the flags of a node.

use std::time::Duration;

use dist_agent_api::duration::duration;
use dist_agent_api::time::duration_in_words;
use dist_agent_core::config::AgentsConfig;
use raft_fleet::FleetConfig;

/// How long a Raft group must be without commands before it hibernates (stops sending messages). `None` means never.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct SleepAfter(pub(crate) Option<Duration>);

pub(super) fn tick_interval(given: &str) -> Result<Duration, String> {
    let interval = duration(given)?;
    AgentsConfig::default().with_tick_interval(interval).map(|_| interval).map_err(|error| error.to_string())
}

pub(super) fn sleep_after(given: &str) -> Result<SleepAfter, String> {
    let idle = if given == "never" { None } else { Some(duration(given)?) };
    FleetConfig::default().with_sleep_after(idle).map(|_| SleepAfter(idle)).map_err(|error| error.to_string())
}

pub(super) fn erase_within(given: &str) -> Result<Duration, String> {
    let period = duration(given)?;
    FleetConfig::builder().erase_within(period).build().map(|_| period).map_err(|error| error.to_string())
}

/// A shorter `--release-after` may have been meant in months.
const MIN_USUAL_RELEASE_AFTER: Duration = Duration::from_secs(3_600);

pub(super) fn release_after_slip(after: Duration) -> Option<String> {
    (Duration::from_secs(60)..MIN_USUAL_RELEASE_AFTER).contains(&after).then(|| {
        let words = duration_in_words(after);
        format!("--release-after lets you roll an upgrade back for only {words}; for a month, write 30d")
    })
}

/// The maximum of `--stop-delay`. To keep a node running for longer, send the signal later.
const MAX_STOP_DELAY: Duration = Duration::from_secs(3_600);

pub(super) fn stop_delay(given: &str) -> Result<Duration, String> {
    let delay = duration(given)?;
    if delay > MAX_STOP_DELAY { Err(format!("{given:?} is too long: at most 1h is allowed")) } else { Ok(delay) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_have_units_and_bounds() {
        for (given, millis) in [("250ms", 250), ("5s", 5_000), ("2m", 120_000), ("1h", 3_600_000), ("2d", 172_800_000)]
        {
            assert_eq!(duration(given), Ok(Duration::from_millis(millis)));
        }
        assert_eq!(["30 days", "5 s", "1h 30min"].map(duration), ["30d", "5s", "90m"].map(duration));
        for wrong in
            ["", "s", "5", "1M", "1 month", "1h 30", "-1s", "1.5s", "5w", "99999999999999999999s", "9999999999999999h"]
        {
            assert!(duration(wrong).is_err(), "{wrong}");
        }
        assert_eq!(sleep_after("never"), Ok(SleepAfter(None)));
        assert_eq!(sleep_after("1s"), Ok(SleepAfter(Some(Duration::from_secs(1)))));
        assert!(sleep_after("1ms").unwrap_err().contains("100 ms"));
        assert!(erase_within("119s").unwrap_err().contains("at least 2 min"));
        assert!(tick_interval("0s").is_err());
        assert_eq!((stop_delay("0s"), stop_delay("1h")), (Ok(Duration::ZERO), Ok(MAX_STOP_DELAY)));
        assert!(stop_delay("61m").unwrap_err().contains("at most 1h"));
        let slips = ["1m", "0s", "24h"].map(|given| release_after_slip(duration(given).unwrap()));
        assert!(matches!(&slips, [Some(slip), None, None] if slip.contains("only 1 minute;")), "{slips:?}");
    }
}
