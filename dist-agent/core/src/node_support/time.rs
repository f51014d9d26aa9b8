//! Times as people type them, such as `10m ago` or `2026-12-29 14:02 +01:00`.

use std::time::{Duration, SystemTime};

use dist_agent_api::rfc3339;
use rafted_value::LogTime;
use time::{Date, Month, OffsetDateTime};

/// Each unit's milliseconds and names. The first name is its symbol, and the last is its plural.
const UNITS: [(u64, &[&str]); 5] = [
    (86_400_000, &["d", "day", "days"]),
    (3_600_000, &["h", "hour", "hours"]),
    (60_000, &["min", "m", "mins", "minute", "minutes"]),
    (1_000, &["s", "sec", "secs", "second", "seconds"]),
    (1, &["ms", "millisecond", "milliseconds"]),
];

/// Formats a time as RFC 3339, in UTC.
pub fn time_text(time: LogTime) -> String {
    rfc3339(SystemTime::UNIX_EPOCH + Duration::from_millis(time.as_millis()))
}

/// Formats a duration in the largest unit that gives a whole number.
pub fn duration_text(duration: Duration) -> String {
    in_largest_unit(duration).map(|(count, names)| format!("{count}{}", names[0])).unwrap_or_default()
}

/// Like [`duration_text`], but spells the unit out.
pub fn duration_in_words(duration: Duration) -> String {
    let words = in_largest_unit(duration).and_then(|(count, names)| {
        let plural = *names.last()?;
        Some(format!("{count} {}", if count == 1 { plural.trim_end_matches('s') } else { plural }))
    });
    words.unwrap_or_default()
}

fn in_largest_unit(duration: Duration) -> Option<(u64, &'static [&'static str])> {
    let millis = u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
    UNITS.iter().find(|(unit, _)| millis % unit == 0).map(|(unit, names)| (millis / unit, *names))
}

/// Parses a time. A time without a zone is refused, because the person and the machine may be in different zones.
pub fn read_time(given: &str, now: SystemTime) -> Result<LogTime, String> {
    // The console of `dev` keeps double quotes.
    let text = given.trim_matches('"').trim().to_ascii_lowercase();
    if text.ends_with("ago") && given.split(|character: char| !character.is_ascii_alphabetic()).any(|unit| unit == "M")
    {
        return Err(format!("in {given:?}, M could mean months or minutes: write '30d ago', or '1min ago'"));
    }
    let now = now.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_millis() as u64;
    let millis = match text.strip_suffix("ago") {
        Some(length) => span(length).map(|span| now.saturating_sub(span)),
        None => absolute(&text, now),
    };
    millis.map(LogTime::from_millis).ok_or_else(|| match absolute(&format!("{text}z"), now) {
        Some(_) => format!("the time {given:?} has no zone: append Z for UTC, or your offset, such as +01:00"),
        None => format!(
            "{given:?} is not a time: write '10m ago', or a date and time with a zone, such as {} or \
             '2026-12-29 14:02 +01:00'",
            time_text(LogTime::from_millis(now))
        ),
    })
}

/// Splits a text after the characters at its start that fit.
pub(super) fn split_while(text: &str, fits: impl Fn(&char) -> bool) -> (&str, &str) {
    text.split_at(text.find(|character| !fits(&character)).unwrap_or(text.len()))
}

/// Parses a length of time such as `1h 30m`, in milliseconds.
pub(super) fn span(mut text: &str) -> Option<u64> {
    let mut total = 0_u64;
    loop {
        let (count, rest) = split_while(text, char::is_ascii_digit);
        let (name, rest) = split_while(rest.trim_start(), char::is_ascii_alphabetic);
        let (unit, _) = UNITS.iter().find(|(_, names)| names.contains(&name))?;
        total = total.checked_add(unit.checked_mul(count.parse().ok()?)?)?;
        text = rest.trim_start();
        if text.is_empty() {
            return Some(total);
        }
    }
}

/// Parses a date, a time and a zone. Returns milliseconds since 1970.
fn absolute(text: &str, now: u64) -> Option<u64> {
    let named = ["today", "yesterday"].into_iter().find_map(|day| Some((day, text.strip_prefix(day)?)));
    let (date, rest) = named.or_else(|| text.split_once(['t', ' ']))?;
    let (clock, zone) = split_while(rest.trim_start(), |character| matches!(character, '0'..='9' | ':' | '.' | ','));
    let (hour, minute, second) = match Vec::from_iter(clock.split(':'))[..] {
        [hour, minute] => (hour, minute, "0"),
        [hour, minute, second] => (hour, minute, second),
        _ => return None,
    };
    let (second, fraction) = second.split_once(['.', ',']).unwrap_or((second, ""));
    let ahead = offset(zone.trim())?;
    let today = ((now / 60_000) as i64 + ahead).div_euclid(24 * 60);
    let day = match date {
        "today" => today,
        "yesterday" => today - 1,
        _ => days(date)?,
    };
    let minutes = (day * 24 + below(hour, 24)?) * 60 + below(minute, 60)? - ahead;
    u64::try_from((minutes * 60 + below(second, 60)?) * 1_000 + below(&format!("{fraction:0<3.3}"), 1_000)?).ok()
}

fn below(digits: &str, end: i64) -> Option<i64> {
    digits.parse().ok().filter(|number| *number < end && digits.bytes().all(|byte| byte.is_ascii_digit()))
}

/// Parses a date. Returns days since 1970.
fn days(date: &str) -> Option<i64> {
    let [year, month, day] = Vec::from_iter(date.split('-'))[..] else { return None };
    let (year, month) = (below(year, 10_000).filter(|year| *year >= 1970)?, Month::try_from(below(month, 13)? as u8));
    let date = Date::from_calendar_date(year as i32, month.ok()?, below(day, 32)? as u8).ok()?;
    Some((date - OffsetDateTime::UNIX_EPOCH.date()).whole_days())
}

/// Parses a zone. Returns its minutes ahead of UTC.
fn offset(zone: &str) -> Option<i64> {
    if ["z", "utc", "gmt"].contains(&zone) {
        return Some(0);
    }
    let (sign, digits) =
        zone.strip_prefix('+').map(|rest| (1, rest)).or_else(|| Some((-1, zone.strip_prefix('-')?)))?;
    let (hours, minutes) = match digits.len() {
        _ if digits.contains(':') => digits.split_once(':')?,
        1 | 2 => (digits, "0"),
        4 => digits.split_at_checked(2)?,
        _ => return None,
    };
    Some(sign * (below(hours, 24)? * 60 + below(minutes, 60)?))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(given: &str) -> Result<String, String> {
        read_time(given, SystemTime::UNIX_EPOCH + Duration::from_millis(1_709_210_096_789)).map(time_text)
    }

    #[test]
    fn times_are_read_as_people_type_them() {
        for (given, expected) in [
            ("10m ago", "2024-02-29T12:24:56.789Z"),
            ("\"1 hour 30min ago\"", "2024-02-29T11:04:56.789Z"),
            ("2024-02-29 14:02 UTC", "2024-02-29T14:02:00.000Z"),
            ("2024-03-01T00:02:03.5+05:30", "2024-02-29T18:32:03.500Z"),
            ("2023-12-31 23:00:00,123999 -0130", "2024-01-01T00:30:00.123Z"),
            ("Yesterday 18:00 UTC", "2024-02-28T18:00:00.000Z"),
            ("today 0:30 +13", "2024-02-29T11:30:00.000Z"),
            ("2024-02-29 9:02+01", "2024-02-29T08:02:00.000Z"),
        ] {
            assert_eq!(read(given).as_deref(), Ok(expected), "{given}");
        }
        for text in (0..5_000).map(|step| time_text(LogTime::from_millis(step * 987_654_321))) {
            assert_eq!(read(&text), Ok(text));
        }
    }

    #[test]
    fn unclear_times_are_refused() {
        assert!(read("2024-02-29T14:02:00").unwrap_err().contains("has no zone"));
        assert!(read("1M ago").unwrap_err().contains("months or minutes"));
        let relative = ["", "ago", "10m", "10 ago", "1.5h ago", "1 month ago", "99999999999999999d ago", "14:02"];
        let dates = ["2024-02-29", "2023-02-29 1:00Z", "2024-00-01 1:00Z", "24-02-01 1:00Z", "2024-02-01 24:00Z"];
        let zones = ["CST", "pm", "01:00", "+aéa", "+-1", "+130"].map(|zone| format!("2024-02-29 2:02 {zone}"));
        for given in relative.into_iter().chain(dates).chain(zones.iter().map(String::as_str)) {
            assert!(read(given).unwrap_err().contains("is not a time"), "{given}");
        }
    }
}
