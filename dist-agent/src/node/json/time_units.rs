//! Recognizes a time that should be in milliseconds since 1970, but has another unit.

use std::ops::Range;

/// The years 2001 to 2099, in seconds since 1970. Only these times are recognized in a wrong unit, so that callers
/// can use 0 for "now", and their largest integer for "never".
const LIKELY_SECONDS: Range<u64> = 1_000_000_000..4_102_444_800;
/// Each unit with its number per second, and its conversion to ms.
const WRONG_UNITS: [(&str, u64, &str); 3] = [
    ("seconds", 1, "multiply it by 1000"),
    ("microseconds", 1_000_000, "divide it by 1000"),
    ("nanoseconds", 1_000_000_000, "divide it by 1000000"),
];

/// Returns the unit that a number probably has, and the remedy.
pub(crate) fn wrong_unit(millis: u64) -> Option<(&'static str, &'static str)> {
    let found = WRONG_UNITS.iter().find(|(_, per_second, _)| LIKELY_SECONDS.contains(&(millis / per_second)));
    found.map(|(unit, _, remedy)| (*unit, *remedy))
}
