//! A cron expression with its time zone.
//!
//! Programs may have different rules for a zone. So only a shard's leader evaluates a calendar, and the log has the
//! resulting times. Code that runs on every replica may only copy and compare calendars.

use croner::parser::{CronParser, FixedTimeRule, Seconds};
use jiff::Timestamp;
use jiff::tz::TimeZoneDatabase;
use rafted_value::LogTime;

const MAX_CALENDAR_BYTES: usize = 512;

/// A time around the year 4950. The library searches until the year 5000, and each date recurs on each weekday within
/// 40 years. So a search from this time quickly shows whether an expression ever matches.
const PROBE_FROM: LogTime = LogTime::from_millis(94_040_000_000_000);

/// The last byte of a stored calendar. It is high, because a restore takes the last byte of any row for a version.
const OF_METHOD: u8 = 254;
const OF_JOB: u8 = 255;

rafted_value::messages! {
    pub(crate) struct Calendar {
        expression: String,
        zone: String,
        /// Whether the program has declared the timer as a job. Otherwise, a method has set it.
        pub(crate) is_job: bool,
    }
}

impl Calendar {
    pub(crate) fn new(expression: &str, zone: &str) -> Result<Self, String> {
        let bytes = expression.len() + zone.len();
        if bytes > MAX_CALENDAR_BYTES {
            return Err(format!(
                "a cron expression and its time zone may have {MAX_CALENDAR_BYTES} bytes, but these have {bytes}: use \
                 ranges or steps"
            ));
        }
        let calendar = Self { expression: expression.trim().to_owned(), zone: zone.trim().to_owned(), is_job: false };
        calendar.check().map(|()| calendar)
    }

    /// In crontab(5), a day must match both day fields if one begins with `*`. The library requires that only for a
    /// bare `*`, or if the weekday begins with `+`. Returns this calendar with that `+`, if it makes a difference.
    pub(crate) fn as_in_crontab(&self) -> Option<Self> {
        let [minute, hour, day, month, weekday] = Vec::from_iter(self.expression.split_whitespace())[..] else {
            return None;
        };
        let is_bare = |field| matches!(field, "*" | "?");
        let has_star = day.starts_with('*') || weekday.starts_with('*');
        let differs = has_star && !is_bare(day) && !is_bare(weekday) && !weekday.starts_with('+');
        differs.then(|| Self { expression: format!("{minute} {hour} {day} {month} +{weekday}"), ..self.clone() })
    }

    pub(crate) fn expression(&self) -> &str {
        &self.expression
    }

    /// Fails if the calendar never matches.
    pub(crate) fn check(&self) -> Result<(), String> {
        self.next_after(PROBE_FROM).map(drop)
    }

    /// Returns the earliest matching time that is later than `now`. An error reaches the agent's caller, so it omits
    /// the expression and the zone, which may be from a hidden state.
    pub(crate) fn next_after(&self, now: LogTime) -> Result<LogTime, String> {
        let Self { expression, zone, .. } = self;
        // Other systems disagree on the meaning of a sixth field, so it would be misread.
        let parser = CronParser::builder().seconds(Seconds::Disallowed).sloppy_ranges(true);
        let cron = parser.fixed_time_rule(FixedTimeRule::NoWildcard).build().parse(expression).map_err(|error| {
            format!(
                "the cron expression is invalid ({error}): give minute (0-59), hour (0-23), day \
                 (1-31), month (1-12 or JAN-DEC) and weekday (0-7 or SUN-SAT), with each range from low to high, \
                 such as \"30 3 * * MON-FRI\""
            )
        })?;
        let rules = TimeZoneDatabase::bundled()
            .get(zone)
            .ok()
            .filter(|rules| !rules.is_unknown())
            .ok_or("the time zone is unknown: use \"UTC\", or an IANA name such as \"Europe/Berlin\"")?;
        let now = Timestamp::from_second((now.as_millis() / 1_000) as i64).map_err(|error| error.to_string())?;
        let next = cron
            .find_next_occurrence(&now.to_zoned_datetime(rules), false)
            .map_err(|_| "the cron expression never matches: use a day that exists, or L for the last day")?;
        Ok(LogTime::from_millis(next.timestamp().as_millisecond().unsigned_abs()))
    }

    pub(crate) fn to_bytes(&self) -> Vec<u8> {
        let mut bytes = format!("{} {}", self.zone, self.expression).into_bytes();
        bytes.push(if self.is_job { OF_JOB } else { OF_METHOD });
        bytes
    }

    pub(crate) fn from_bytes(bytes: &[u8]) -> Option<Self> {
        let (owner, text) = bytes.split_last()?;
        let (zone, expression) = std::str::from_utf8(text).ok()?.split_once(' ')?;
        Some(Self { expression: expression.to_owned(), zone: zone.to_owned(), is_job: *owner == OF_JOB })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_fixed_time_matches_once_when_summer_time_begins_or_ends() {
        let time = |text: &str| {
            let time: Timestamp = format!("2025-{text}:00Z").parse().unwrap();
            LogTime::from_millis(time.as_millisecond().unsigned_abs())
        };
        for (expression, zone, times) in [
            ("30 2 * * *", "Europe/Berlin", ["03-29T01:30", "03-30T01:00", "03-31T00:30"]),
            ("30 2 * * *", "Europe/Berlin", ["10-25T00:30", "10-26T00:30", "10-27T01:30"]),
            ("30 2 * * *", "Europe/Berlin", ["10-26T01:10", "10-27T01:30", "10-28T01:30"]),
            ("30 2,14 * * *", "Europe/Berlin", ["10-25T12:30", "10-26T00:30", "10-26T13:30"]),
            ("30 * * * *", "Europe/Berlin", ["10-26T00:30", "10-26T01:30", "10-26T02:30"]),
            ("@daily", "America/Santiago", ["09-06T04:00", "09-07T04:00", "09-08T03:00"]),
            ("0 0 L * *\r\n", " utc\n", ["01-31T00:00", "02-28T00:00", "03-31T00:00"]),
        ] {
            let (calendar, times) = (Calendar::new(expression, zone).unwrap(), times.map(time));
            for pair in times.windows(2) {
                assert_eq!(calendar.next_after(pair[0]), Ok(pair[1]), "{expression} in {zone}");
            }
        }
    }

    #[test]
    fn a_day_must_match_both_fields_if_one_begins_with_a_star() {
        // The number of days in 2027, by the library's rule and by that of crontab(5).
        let (first, end) = (LogTime::from_millis(1_798_761_599_000), LogTime::from_millis(1_830_297_600_000));
        let count = |calendar: &Calendar| {
            let times = std::iter::successors(Some(first), |time| calendar.next_after(*time).ok());
            times.skip(1).take_while(|time| *time < end).count()
        };
        for (expression, expected) in [
            ("0 0 1-7 * */7", [124, 12]),
            ("0 3 1 * */1", [365, 12]),
            ("0  3\t*/2 * MON", [211, 27]),
            ("0 0 1-7 * SUN", [124, 124]),
            ("0 0 */2 * *", [186, 186]),
            ("0 0 1-7 * +*/7", [12, 12]),
            ("@daily", [365, 365]),
        ] {
            let given = Calendar::new(expression, "UTC").unwrap();
            assert_eq!([&given, given.as_in_crontab().as_ref().unwrap_or(&given)].map(count), expected, "{expression}");
        }
    }

    #[test]
    fn each_usual_spelling_of_sunday_works() {
        // 3 January 1970 was a Saturday.
        let [saturday, sunday] = [2, 3].map(|days| LogTime::from_millis(days * 86_400_000));
        for expression in ["0 0 * * 0", "00\t00  * * 7", "0 0 ? jan sun", "0 0 * * Sat-Sun", "0 0 * * 5-7", "@Weekly"] {
            assert_eq!(Calendar::new(expression, "UTC").unwrap().next_after(saturday), Ok(sunday), "{expression}");
        }
    }

    #[test]
    fn a_mistake_is_named() {
        for (expression, zone, expected) in [
            ("0 0 30 2 *", "UTC", "never matches"),
            ("0 0 3 * * *", "UTC", "5 fields"),
            ("0 24 * * *", "UTC", "hour (0-23)"),
            ("0 22-2 * * *", "UTC", "from low to high"),
            ("0 3 * * Monday", "UTC", "SUN-SAT"),
            ("0 3 * * *", "Berlin", "is unknown"),
            ("0 3 * * *", "Etc/Unknown", "is unknown"),
            ("0,".repeat(256).as_str(), "UTC", "have 515"),
        ] {
            let error = Calendar::new(expression, zone).unwrap_err();
            assert!(error.contains(expected), "{error}");
        }
        assert!(Calendar::new("0 0 29 2 +MON", "UTC").is_ok(), "a rare date is no mistake");
    }

    #[test]
    fn the_stored_form_is_stable() {
        for (is_job, bytes) in [(false, b"UTC 0 3 * * *\xfe"), (true, b"UTC 0 3 * * *\xff")] {
            let calendar = Calendar { is_job, ..Calendar::new("0 3 * * *", "UTC").unwrap() };
            assert_eq!(calendar.to_bytes(), bytes);
            assert_eq!(Calendar::from_bytes(bytes), Some(calendar));
        }
    }
}
