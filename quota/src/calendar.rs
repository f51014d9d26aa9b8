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
            Self::Month => first_of(month_of(day) + 1),
            Self::Year => new_year(year_of(day) + 1),
        };
        first_day.saturating_mul(DAY)
    }

    /// Like [`Period::end`], for periods that are shifted so that one of them begins at the time `anchor`.
    pub(crate) fn anchored_end(self, anchor: u64, time: u64) -> u64 {
        let length = match self {
            Self::Hour => HOUR,
            Self::Day => DAY,
            Self::Week => 7 * DAY,
            Self::Month => return next_anniversary(anchor, 1, time),
            Self::Year => return next_anniversary(anchor, 12, time),
        };
        time.saturating_add(length - (time % length + length - anchor % length) % length)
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

/// Returns the number of days from 1970 to the first day of `month`. January 1970 is month 0.
fn first_of(month: u64) -> u64 {
    let year = 1970 + month / 12;
    let february = 28 + (new_year(year + 1) - new_year(year) - 365);
    let lengths = [31, february, 31, 30, 31, 30, 31, 31, 30, 31, 30];
    new_year(year) + lengths[..(month % 12) as usize].iter().sum::<u64>()
}

fn month_of(day: u64) -> u64 {
    let year = year_of(day);
    // No month has more than 31 days, so the estimate is right, or one month too early.
    let estimate = (year - 1970) * 12 + (day - new_year(year)) / 31;
    estimate + u64::from(first_of(estimate + 1) <= day)
}

/// Returns the first time after `time` that is a multiple of `months` months away from `anchor`. If a month is too
/// short for the anchor's day, its last day is used.
fn next_anniversary(anchor: u64, months: u64, time: u64) -> u64 {
    let anchor_month = month_of(anchor / DAY);
    let days_into_month = anchor / DAY - first_of(anchor_month);
    let time_in = |month| {
        let day = (first_of(month) + days_into_month).min(first_of(month + 1) - 1);
        day.saturating_mul(DAY).saturating_add(anchor % DAY)
    };
    let month = month_of(time / DAY) / months * months + anchor_month % months;
    if time_in(month) > time { time_in(month) } else { time_in(month + months) }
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
    fn anchored_periods_keep_their_day_after_a_short_month() {
        let at =
            |(year, month, day): (u64, u64, u64)| (first_of((year - 1970) * 12 + month - 1) + day - 1) * DAY + HOUR;
        let rows = [
            (Period::Month, [(2027, 12, 31), (2028, 1, 31), (2028, 2, 29), (2028, 3, 31), (2028, 4, 30)]),
            (Period::Month, [(2026, 12, 30), (2027, 1, 30), (2027, 2, 28), (2027, 3, 30), (2027, 4, 30)]),
            (Period::Year, [(2027, 2, 28), (2028, 2, 29), (2029, 2, 28), (2030, 2, 28), (2031, 2, 28)]),
            (Period::Week, [(2026, 12, 18), (2026, 12, 25), (2027, 1, 1), (2027, 1, 8), (2027, 1, 15)]),
            (Period::Day, [(2026, 12, 30), (2026, 12, 31), (2027, 1, 1), (2027, 1, 2), (2027, 1, 3)]),
        ];
        for (period, starts) in rows {
            let anchor = at(starts[1]);
            for pair in starts.map(at).windows(2) {
                let ends = [pair[0], pair[1] - 1].map(|time| period.anchored_end(anchor, time));
                assert_eq!(ends, [pair[1]; 2], "{starts:?}");
            }
            assert_eq!(period.anchored_end(u64::MAX, u64::MAX), u64::MAX);
        }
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
