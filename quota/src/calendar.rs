//! The periods of the calendar in UTC. Times are milliseconds since 1970.

const HOUR: u64 = 3_600_000;
const DAY: u64 = 24 * HOUR;

/// 1 January 1970 was a Thursday, which is three days after a Monday.
const DAYS_AFTER_MONDAY: u64 = 3;

/// A period of the calendar in UTC.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Period {
    /// An hour.
    Hour,
    /// A day.
    Day,
    /// A week, which begins on Monday.
    Week,
    /// A month.
    Month,
    /// A year.
    Year,
}

impl Period {
    /// Returns the end of the period that contains `time`, which is also the start of the next period. Both times are
    /// milliseconds since 1970.
    #[must_use]
    pub fn end(self, time: u64) -> u64 {
        let day = time / DAY;
        let first_day = match self {
            Self::Hour => return (time / HOUR + 1).saturating_mul(HOUR),
            Self::Day => day + 1,
            Self::Week => day + 7 - (day + DAYS_AFTER_MONDAY) % 7,
            Self::Month => first_of_next_month(day),
            Self::Year => new_year(year_of(day) + 1),
        };
        first_day.saturating_mul(DAY)
    }
}

/// Returns the number of days from 1970 to the first day of `year`.
fn new_year(year: u64) -> u64 {
    let leap_years_before = |year: u64| (year - 1) / 4 - (year - 1) / 100 + (year - 1) / 400;
    365 * (year - 1970) + leap_years_before(year) - leap_years_before(1970)
}

fn year_of(day: u64) -> u64 {
    // 400 years have 146,097 days. An estimate from this average is wrong by at most one year.
    let estimate = 1970 + day * 400 / 146_097;
    (estimate..=estimate + 1).rev().find(|year| new_year(*year) <= day).unwrap_or(estimate - 1)
}

fn first_of_next_month(day: u64) -> u64 {
    let year = year_of(day);
    let mut first = new_year(year);
    let february = 28 + (new_year(year + 1) - first - 365);
    for days in [31, february, 31, 30, 31, 30, 31, 31, 30, 31, 30, 31] {
        first += days;
        if first > day {
            break;
        }
    }
    first
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn periods_end_at_known_dates() {
        // Friday, 25 December 2026, 21:30 UTC.
        let now = 1_798_234_200_000;
        assert_eq!(Period::Hour.end(now), 1_798_236_000_000, "22:00");
        assert_eq!(Period::Day.end(now), 1_798_243_200_000, "26 December");
        assert_eq!(Period::Week.end(now), 1_798_416_000_000, "Monday, 28 December");
        assert_eq!([Period::Month.end(now), Period::Year.end(now)], [1_798_761_600_000; 2], "1 January 2027");
        assert_eq!(Period::Month.end(u64::MAX), u64::MAX);
    }

    #[test]
    fn months_and_years_follow_each_other_for_five_centuries() {
        let mut first = 0;
        for year in 1970..2470 {
            let february = if year % 4 == 0 && (year % 100 != 0 || year % 400 == 0) { 29 } else { 28 };
            let next_year = first + (337 + february) * DAY;
            for days in [31, february, 31, 30, 31, 30, 31, 31, 30, 31, 30, 31] {
                let next = first + days * DAY;
                for time in [first, next - 1] {
                    assert_eq!((Period::Month.end(time), Period::Year.end(time)), (next, next_year), "{year}");
                }
                first = next;
            }
        }
    }
}
