//! Durations on the command line, such as `250ms` or `5s`.

use std::time::Duration;

use crate::time::{span, split_while};

/// The longest time for which a history can be kept.
pub const MAX_KEPT_FOR: Duration = Duration::from_secs(10 * 366 * 24 * 3_600);

/// The word that switches a history off.
pub const OFF: &str = "off";

/// Parses how long a history is to be kept. Only [`OFF`] gives zero, because a user could mistake `0d` for "unlimited".
pub fn history_duration(given: &str) -> Result<Duration, String> {
    refuse_months(given)?;
    shown_history_duration(given)
}

/// Like [`history_duration`], for a time in a node's answer. A node of the previous release writes minutes as `m`.
pub fn shown_history_duration(given: &str) -> Result<Duration, String> {
    match duration(given) {
        _ if given == OFF => Ok(Duration::ZERO),
        Ok(keep) if !keep.is_zero() && keep <= MAX_KEPT_FOR => Ok(keep),
        _ => Err(format!(
            "a history cannot be kept for {given:?}: give a whole number with s, min, h or d, up to 3650d, such as \
             12h or 30d, or `{OFF}`"
        )),
    }
}

/// Parses how long data is kept. Use this wherever a time that is far too short would delete something.
pub fn retention(given: &str) -> Result<Duration, String> {
    refuse_months(given)?;
    duration(given)
}

/// Refuses the unit `m`, unless it follows another unit, as in `1h 30m`.
fn refuse_months(given: &str) -> Result<(), String> {
    let (count, rest) = split_while(given, char::is_ascii_digit);
    match (count.parse::<u64>(), split_while(rest.trim_start(), char::is_ascii_alphabetic).0) {
        (Ok(count), "m" | "M") => Err(format!(
            "in {given:?}, the unit could mean months or minutes: write {}d, or {count}min",
            count.saturating_mul(30)
        )),
        _ => Ok(()),
    }
}

/// Parses whole numbers with units, such as `5s`, `30 days` or `1h 30m`.
pub fn duration(given: &str) -> Result<Duration, String> {
    let millis = span(given).ok_or_else(|| {
        format!("{given:?} is not a whole number with ms, s, m, h or d, such as 30d for a month, or is too long")
    });
    millis.map(Duration::from_millis)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_for_which_data_is_kept_never_mistakes_months_for_minutes() {
        for read in [history_duration, retention] {
            for given in ["6m", "6 m", "6M", "6m 15d"] {
                assert!(read(given).unwrap_err().ends_with("months or minutes: write 180d, or 6min"), "{given}");
            }
            for (given, millis) in [("6min", 360_000), ("6 minutes", 360_000), ("1h 6m", 3_960_000), ("6ms", 6)] {
                assert_eq!(read(given), Ok(Duration::from_millis(millis)));
            }
        }
        assert_eq!(shown_history_duration("6m"), history_duration("6min"));
    }
}
