//! The rule for times in searches. Conditions, bounds of indexes, orders and groups all use it.
//!
//! - A text with an offset is that instant. A date stands for its midnight.
//! - A text without an offset is in the zone that it names, or otherwise in the search's zone.
//! - If the clocks have skipped or repeated such a local time, it has the offset from before their change.
//! - A number is in milliseconds since 1970.
//!
//! An instant is the duration since 1970, because jiff's `Timestamp` ends before Python's `datetime.max`.

use std::ops::Range;

use jiff::civil::{DateTime, Time};
use jiff::fmt::temporal::Pieces;
use jiff::tz::{AmbiguousOffset, Offset, TimeZone};
use jiff::{SignedDuration, Timestamp, ToSpan as _};

/// A time for error messages, as JSON.
pub const TIME_EXAMPLE: &str = r#""2026-01-05T14:30:00Z""#;

pub(super) const EPOCH: DateTime = DateTime::constant(1970, 1, 1, 0, 0, 0, 0);
pub(super) const PERIODS: [&str; 5] = ["hour", "day", "week", "month", "year"];

/// The years 2001 to 2099, in seconds since 1970. Only these times are recognized in a wrong unit, so that callers
/// can use 0 for "now", and their largest integer for "never".
const LIKELY_SECONDS: Range<u64> = 1_000_000_000..4_102_444_800;
/// The years that are recognized in a number such as 2026 or 20261025.
const LIKELY_YEARS: Range<u64> = 1_900..2_101;
/// Each unit with its number per second, and its conversion to ms.
const WRONG_UNITS: [(&str, u64, &str); 3] = [
    ("seconds", 1, "multiply it by 1000"),
    ("microseconds", 1_000_000, "divide it by 1000"),
    ("nanoseconds", 1_000_000_000, "divide it by 1000000"),
];

/// Looks up the zone of a search.
pub fn zone_named(name: &str) -> Result<TimeZone, String> {
    TimeZone::get(name).map_err(|_| format!("the zone {name:.100} is not known: use one such as Europe/Berlin"))
}

/// Parses a date or a time in RFC 3339. Without a `zone`, the text must have its own offset or zone.
pub fn instant(text: &str, zone: Option<&TimeZone>) -> Option<SignedDuration> {
    let pieces = Pieces::parse(text).ok()?;
    let local = pieces.date().to_datetime(pieces.time().unwrap_or(Time::midnight()));
    let offset = match pieces.to_numeric_offset() {
        Some(offset) => offset,
        None => match pieces.to_time_zone().ok()?.as_ref().or(zone)?.to_ambiguous_timestamp(local).offset() {
            AmbiguousOffset::Unambiguous { offset } => offset,
            AmbiguousOffset::Gap { before, .. } | AmbiguousOffset::Fold { before, .. } => before,
        },
    };
    Some(local.duration_since(EPOCH) - ahead(offset))
}

/// Returns the unit that a number probably has instead of milliseconds, and the remedy.
pub fn wrong_unit(millis: u64) -> Option<(&'static str, &'static str)> {
    let found = WRONG_UNITS.iter().find(|(_, per_second, _)| LIKELY_SECONDS.contains(&(millis / per_second)));
    found.map(|(unit, _, remedy)| (*unit, *remedy))
}

/// Refuses a searched number that is probably not in milliseconds.
pub fn check_unit(millis: f64) -> Result<(), String> {
    let whole = millis as u64;
    let (year, month, day) = (whole / 10_000, whole / 100 % 100, whole % 100);
    let is_date = LIKELY_YEARS.contains(&year) && (1..=12).contains(&month) && (1..=31).contains(&day);
    if is_date || LIKELY_YEARS.contains(&whole) {
        return Err(format!(
            "it looks like a year or a date, but would count as milliseconds since 1970: send a time such as \
             {TIME_EXAMPLE}"
        ));
    }
    // Programs write 10^15 or 2^60 for "no end", which selects the right rows.
    let is_round = |number: u64| number.is_power_of_two() || number.to_string().trim_end_matches('0').len() == 1;
    let is_open_end = whole > u64::from(u32::MAX) && (is_round(whole) || is_round(whole.saturating_add(1)));
    wrong_unit(whole).filter(|_| !is_open_end).map_or(Ok(()), |(unit, remedy)| {
        Err(format!(
            "it looks like {unit}, but must be in milliseconds since 1970: if it is a time in {unit}, {remedy}, or \
             send a time such as {TIME_EXAMPLE}"
        ))
    })
}

/// Returns the period that contains an instant: a number by which periods are sorted, and its name.
pub(super) fn period_of(period: &str, instant: SignedDuration, zone: &TimeZone) -> Option<(i64, String)> {
    // Clocks change at whole seconds. Before 1970, `as_secs` alone would round up.
    let second = instant.as_secs() - i64::from(instant.subsec_nanos() < 0);
    let at = Timestamp::from_second(second.clamp(Timestamp::MIN.as_second(), Timestamp::MAX.as_second() - 1)).ok()?;
    let offset = zone.to_offset(at);
    let local_at = |second: i64| EPOCH.checked_add(SignedDuration::from_secs(second).checked_add(ahead(offset))?).ok();
    let local = local_at(second)?;
    let day = match period {
        "hour" => {
            let full_hour = second - i64::from(local.minute()) * 60 - i64::from(local.second());
            // Some clocks change in the middle of an hour.
            let change = zone.preceding(Timestamp::from_second(at.as_second() + 1).ok()?).next();
            let start = change.map_or(full_hour, |change| full_hour.max(change.timestamp().as_second()));
            return Some((start, format!("{}{}", local_at(start)?, spelled(offset))));
        }
        "week" => local.date().checked_sub(i64::from(local.weekday().to_monday_zero_offset()).days()).ok()?,
        "month" => local.date().first_of_month(),
        "year" => local.date().first_of_year(),
        _ => local.date(),
    };
    Some((day.duration_since(EPOCH.date()).as_secs(), day.to_string()))
}

fn ahead(offset: Offset) -> SignedDuration {
    SignedDuration::from_secs(offset.seconds().into())
}

/// Keeps the seconds of an offset, which some zones had until 1972. jiff's RFC 3339 would round them.
fn spelled(offset: Offset) -> String {
    let (sign, all) = (if offset.seconds() < 0 { '-' } else { '+' }, offset.seconds().abs());
    let seconds = if all % 60 == 0 { String::new() } else { format!(":{:02}", all % 60) };
    format!("{sign}{:02}:{:02}{seconds}", all / 3_600, all / 60 % 60)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_local_time_has_the_offset_from_before_a_change_of_the_clocks() {
        for (zone, local, expected) in [
            ("Europe/Berlin", "2026-03-10T23:30:00", "2026-03-10T22:30:00Z"),
            ("Europe/Berlin", "2026-03-29T02:30:00", "2026-03-29T01:30:00Z"),
            ("Europe/Berlin", "2026-10-25T02:30:00", "2026-10-25T00:30:00Z"),
            ("Europe/Berlin", "2026-10-25T02:30:00+01:00", "2026-10-25T01:30:00Z"),
            ("Europe/Berlin", "2026-01-05T09:00[Asia/Tokyo]", "2026-01-05T00:00:00Z"),
            ("Europe/Berlin", "1970-01-01T00:59:59.999999", "1969-12-31T23:59:59.999999Z"),
            ("Europe/Berlin", "9999-12-31T23:59:59.999999", "9999-12-31T22:59:59.999999Z"),
            ("America/Sao_Paulo", "2018-11-04", "2018-11-04T03:00:00Z"),
            ("Africa/Monrovia", "1960-01-01", "1960-01-01T00:44:30Z"),
        ] {
            let found = instant(local, Some(&zone_named(zone).unwrap()));
            assert_eq!(found, Some(instant(expected, None).unwrap()), "{local}");
        }
        assert_eq!(["2026-01-05", "2026-01-05T09:00[Nowhere/Town]"].map(|text| instant(text, None)), [None; 2]);
    }

    #[test]
    fn periods_begin_in_their_zone() {
        let name = |period: &str, time: &str, zone: &str| {
            period_of(period, instant(time, None).unwrap(), &zone_named(zone).unwrap()).unwrap().1
        };
        let expected = ["2026-01-01T00:00:00+01:00", "2026-01-01", "2025-12-29", "2026-01-01", "2026-01-01"];
        assert_eq!(PERIODS.map(|period| name(period, "2025-12-31T23:30:00Z", "Europe/Berlin")), expected);
        for (time, zone, hour) in [
            ("2026-10-25T00:30:00Z", "Europe/Berlin", "2026-10-25T02:00:00+02:00"),
            ("2026-10-25T01:00:00Z", "Europe/Berlin", "2026-10-25T02:00:00+01:00"),
            ("1969-12-31T23:59:59.5Z", "UTC", "1969-12-31T23:00:00+00:00"),
            ("1969-10-26T08:59:59.5Z", "America/Los_Angeles", "1969-10-26T01:00:00-07:00"),
            ("1960-01-01T01:00:00Z", "Africa/Monrovia", "1960-01-01T00:00:00-00:44:30"),
            ("2026-10-03T15:30:00Z", "Australia/Lord_Howe", "2026-10-04T02:30:00+11:00"),
            ("9999-12-31T23:59:59.999999Z", "UTC", "9999-12-31T23:00:00+00:00"),
        ] {
            assert_eq!(name("hour", time, zone), hour);
        }
    }

    #[test]
    fn only_likely_times_in_another_unit_are_refused() {
        for millis in [0.0, -1.8e9, 7.0, 5_000.0, 2e7, 1.8e12, 1e15, 1e18, 2_f64.powi(50) - 1.0, 2_f64.powi(53), 1e300]
        {
            assert_eq!(check_unit(millis), Ok(()));
        }
        for other in [1_798_761_600.5, 2e9, f64::from(i32::MAX), 1.8e15, 1.8e18, 2_026.0, 20_261_025.0] {
            assert!(check_unit(other).is_err(), "{other}");
        }
    }
}
