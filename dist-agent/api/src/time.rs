//! Formats times and durations, and parses them as people type them, such as `10m ago` or `2026-12-29 14:02 +01:00`.

use std::time::{Duration, SystemTime};

use jiff::SignedDuration;
use jiff::civil::{Date, DateTime, Time};

const EPOCH: DateTime = DateTime::constant(1970, 1, 1, 0, 0, 0, 0);

/// The calendar repeats after 400 years, which have this many seconds.
const CYCLE_SECONDS: u64 = 146_097 * 86_400;

/// Each unit's milliseconds and names. The first name is its symbol, and the last is its plural.
const UNITS: [(u64, &[&str]); 5] = [
    (86_400_000, &["d", "day", "days"]),
    (3_600_000, &["h", "hour", "hours"]),
    (60_000, &["min", "m", "mins", "minute", "minutes"]),
    (1_000, &["s", "sec", "secs", "second", "seconds"]),
    (1, &["ms", "millisecond", "milliseconds"]),
];

/// Formats a time as RFC 3339, in UTC and with milliseconds. A time before 1970 is clamped to the Unix epoch.
pub fn rfc3339(time: impl Into<SystemTime>) -> String {
    let since = time.into().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    // A timer may be due after the year 9999, in which jiff's calendar ends.
    let at = EPOCH.saturating_add(SignedDuration::from_secs((since.as_secs() % CYCLE_SECONDS) as i64));
    let year = at.year() as u64 + since.as_secs() / CYCLE_SECONDS * 400;
    format!("{year}-{}.{:03}Z", at.strftime("%m-%dT%H:%M:%S"), since.subsec_millis())
}

/// Like [`rfc3339`], for a time in milliseconds since 1970.
pub fn time_text(millis: u64) -> String {
    rfc3339(SystemTime::UNIX_EPOCH.checked_add(Duration::from_millis(millis)).unwrap_or(SystemTime::UNIX_EPOCH))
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

/// Parses a time, and returns its milliseconds since 1970. A time without a zone is refused, because the person and the
/// machine may be in different zones.
pub fn read_time(given: &str, now: SystemTime) -> Result<u64, String> {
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
    millis.ok_or_else(|| match absolute(&format!("{text}z"), now) {
        Some(_) => format!("the time {given:?} has no zone: append Z for UTC, or your offset, such as +01:00"),
        None => format!(
            "{given:?} is not a time: write '10m ago', or a date and time with a zone, such as {} or \
             '2026-12-29 14:02 +01:00'",
            time_text(now)
        ),
    })
}

/// Splits a text after the characters at its start that fit.
pub(crate) fn split_while(text: &str, fits: impl Fn(&char) -> bool) -> (&str, &str) {
    text.split_at(text.find(|character| !fits(&character)).unwrap_or(text.len()))
}

/// Parses a length of time such as `1h 30m`, in milliseconds.
pub(crate) fn span(mut text: &str) -> Option<u64> {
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
    let ahead = offset(zone.trim())?;
    let today = EPOCH.checked_add(SignedDuration::from_millis(now as i64) + ahead).ok()?.date();
    let day = match date {
        "today" => today,
        "yesterday" => today.yesterday().ok()?,
        _ => Date::strptime("%Y-%m-%d", date).ok().filter(|day| day.year() >= 1970)?,
    };
    let clock = clock.split_once(['.', ',']).map_or(clock.to_owned(), |(whole, part)| format!("{whole}.{part:0<3.3}"));
    // jiff would turn a leap second into the second before it.
    let time = on_clock(&clock, ["%H:%M", "%H:%M:%S%.f"]).filter(|_| !clock.contains(":60"))?;
    u64::try_from((day.to_datetime(time).duration_since(EPOCH) - ahead).as_millis()).ok()
}

/// Parses a zone. Returns how far it is ahead of UTC.
fn offset(zone: &str) -> Option<SignedDuration> {
    let length = |digits| Some(on_clock(digits, ["%H", "%H:%M", "%H%M"])?.duration_since(Time::midnight()));
    match zone.split_at_checked(1)? {
        _ if ["z", "utc", "gmt"].contains(&zone) => Some(SignedDuration::ZERO),
        // `+130` could mean 1:30 or 13:00.
        (_, digits) if digits.contains(char::is_whitespace) || (digits.len() == 3 && !digits.contains(':')) => None,
        ("+", digits) => length(digits),
        ("-", digits) => length(digits).map(|behind| -behind),
        _ => None,
    }
}

fn on_clock<const N: usize>(text: &str, formats: [&str; N]) -> Option<Time> {
    formats.into_iter().find_map(|format| Time::strptime(format, text).ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(given: &str) -> Result<String, String> {
        read_time(given, SystemTime::UNIX_EPOCH + Duration::from_millis(1_709_210_096_789)).map(time_text)
    }

    #[test]
    fn times_are_written_as_calendars_have_them() {
        let rows = [
            (0, "1970-01-01T00:00:00.000Z"),
            (951_782_399_999, "2000-02-28T23:59:59.999Z"),
            (951_782_400_000, "2000-02-29T00:00:00.000Z"),
            (951_868_800_000, "2000-03-01T00:00:00.000Z"),
            (1_709_210_096_789, "2024-02-29T12:34:56.789Z"),
            (4_107_542_400_000, "2100-03-01T00:00:00.000Z"),
            (253_402_300_800_000, "10000-01-01T00:00:00.000Z"),
        ];
        for (millis, expected) in rows {
            assert_eq!(rfc3339(SystemTime::UNIX_EPOCH + Duration::from_millis(millis)), expected);
        }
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
            ("2024-2-9 9:2:3 -1:5", "2024-02-09T10:07:03.000Z"),
            ("9999-12-31 23:59:59 GMT", "9999-12-31T23:59:59.000Z"),
        ] {
            assert_eq!(read(given).as_deref(), Ok(expected), "{given}");
        }
        for text in (0..5_000).map(|step| time_text(step * 987_654_321)) {
            assert_eq!(read(&text), Ok(text));
        }
    }

    #[test]
    fn unclear_times_are_refused() {
        assert!(read("2024-02-29T14:02:00").unwrap_err().contains("has no zone"));
        assert!(read("1M ago").unwrap_err().contains("months or minutes"));
        let relative = ["", "ago", "10m", "10 ago", "1.5h ago", "1 month ago", "99999999999999999d ago", "14:02"];
        let dates = ["2024-02-29", "2023-02-29 1:00Z", "2024-00-01 1:00Z", "24-02-01 1:00Z", "2024-02-01 24:00Z"];
        let clocks = ["2016-12-31 23:59:60Z", "2024-02-01 1:00.5Z", "2024-02-01 1Z"];
        let zones =
            ["CST", "pm", "01:00", "+aéa", "+-1", "+130", "+24", "+ 1"].map(|zone| format!("2024-02-29 2:02 {zone}"));
        for given in relative.into_iter().chain(dates).chain(clocks).chain(zones.iter().map(String::as_str)) {
            assert!(read(given).unwrap_err().contains("is not a time"), "{given}");
        }
    }
}
