//! Durations on the command line, such as `250ms` or `5s`.

use std::time::Duration;

use crate::agents::history::MAX_KEPT_FOR;

/// The word that switches a history off.
pub const OFF: &str = "off";

/// Parses how long a history is kept. Only [`OFF`] gives zero, because a user could mistake `0d` for "unlimited".
pub fn history_duration(given: &str) -> Result<Duration, String> {
    match duration(given) {
        _ if given == OFF => Ok(Duration::ZERO),
        Ok(keep) if !keep.is_zero() && keep <= MAX_KEPT_FOR => Ok(keep),
        _ => Err(format!(
            "a history cannot be kept for {given:?}: give a time of up to 3650d, such as 12h or 30d, or `{OFF}`"
        )),
    }
}

/// Parses a whole number with a unit.
pub fn duration(given: &str) -> Result<Duration, String> {
    let digits = given.find(|character: char| !character.is_ascii_digit()).unwrap_or(given.len());
    let (number, unit) = given.split_at(digits);
    let number: u64 = number.parse().map_err(|_| format!("{given:?} is not a whole number with ms, s, m, h or d"))?;
    let millis = match unit {
        "ms" => Some(number),
        "s" => number.checked_mul(1_000),
        "m" => number.checked_mul(60_000),
        "h" => number.checked_mul(3_600_000),
        "d" => number.checked_mul(86_400_000),
        _ => return Err(format!("{given:?} is not a whole number with ms, s, m, h or d")),
    };
    millis.map(Duration::from_millis).ok_or_else(|| format!("{given:?} is too long"))
}
