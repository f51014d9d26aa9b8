//! Durations on the command line, such as `250ms` or `5s`.

use std::time::Duration;

use super::time::span;
use crate::agents::history::MAX_KEPT_FOR;

/// The word that switches a history off.
pub const OFF: &str = "off";

/// Parses how long a history is kept. Only [`OFF`] gives zero, because a user could mistake `0d` for "unlimited".
pub fn history_duration(given: &str) -> Result<Duration, String> {
    match duration(given) {
        _ if given == OFF => Ok(Duration::ZERO),
        Ok(keep) if !keep.is_zero() && keep <= MAX_KEPT_FOR => Ok(keep),
        _ => Err(format!(
            "a history cannot be kept for {given:?}: give a whole number with s, m, h or d, up to 3650d, such as 12h \
             or 30d, or `{OFF}`"
        )),
    }
}

/// Parses whole numbers with units, such as `5s`, `30 days` or `1h 30m`.
pub fn duration(given: &str) -> Result<Duration, String> {
    let millis = span(given).ok_or_else(|| {
        format!("{given:?} is not a whole number with ms, s, m, h or d, such as 30d for a month, or is too long")
    });
    millis.map(Duration::from_millis)
}
