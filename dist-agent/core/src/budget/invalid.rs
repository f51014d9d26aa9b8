//! The maximum sizes of a budget, and the reasons why a command is not valid. Even a budget that reaches all these
//! sizes stays below the maximum size of an agent's state.

use std::ops::Range;
use std::time::Duration;

use super::messages::{Limit, millis};

/// The maximum number of limits in a budget.
pub const MAX_LIMITS: usize = 1_000;

/// The maximum number of open holds in a budget. A hold is a reservation of units, and is open until it is settled, is
/// released or times out.
pub const MAX_HOLDS: usize = 10_000;

/// The maximum number of limits that one hold covers.
pub const MAX_LIMITS_PER_HOLD: usize = 32;

/// The maximum length of the name of a limit or hold, in bytes.
pub const MAX_NAME_BYTES: usize = 128;

/// The maximum number of units in a limit or command. JavaScript represents all integers up to this one exactly.
pub const MAX_UNITS: u64 = (1 << 53) - 1;

/// The maximum of a limit's used units, and of its added ones. The units that are left then fit into an `i64`.
pub(super) const MAX_COUNT: u64 = 1 << 62;

/// The maximum duration of a hold. It is also the maximum of `Limit::every_ms`, the time that a limit needs to
/// refill.
pub const MAX_TIME: Duration = Duration::from_secs(366 * 24 * 60 * 60);

/// The maximum length of the sink name in a limit, in bytes. The *sink* is the external system that the limit notifies
/// about its usage. With longer names, the largest budget would exceed the maximum size of a state.
pub const MAX_SINK_NAME_BYTES: usize = 32;

/// The maximum number of percentages at which a limit notifies its sink.
pub const MAX_PERCENTAGES: usize = 10;

/// The error for an unknown limit lists at most this many of the existing limits.
pub(super) const MAX_LISTED_NAMES: usize = 10;

/// The allowed values of [`Limit::anchor_ms`], from 1973 to 2286. Today's time in seconds or microseconds is outside
/// this range, so a wrong unit causes an error, and not a wrong billing day.
const ANCHORS: Range<u64> = 100_000_000_000..10_000_000_000_000;

/// Why a command is not valid.
#[derive(Debug, thiserror::Error)]
pub(super) enum Invalid {
    #[error("the name of a {kind} has {bytes} bytes, but 1 to {MAX_NAME_BYTES} are allowed")]
    Name { kind: &'static str, bytes: usize },
    #[error("{units} units were given for {limit:?}, but at most {MAX_UNITS} are allowed")]
    Units { limit: String, units: u64 },
    #[error("the limit {limit:?} would count {count} units, but at most {MAX_COUNT} are allowed: use larger units")]
    Overflow { limit: String, count: u64 },
    #[error("{field} is {given}, but must be from 1 to {} (366 days)", millis(MAX_TIME))]
    Time { field: &'static str, given: u64 },
    #[error("the limit {limit:?} has both every_ms and resets: give only one of them")]
    TwoRefills { limit: String },
    #[error("the limit {limit:?} has a window without a length: add every_ms")]
    NoLength { limit: String },
    #[error("the limit {limit:?} has anchor_ms without a calendar period: add resets")]
    NoPeriod { limit: String },
    #[error("anchor_ms of {limit:?} is {given}, but must be in {ANCHORS:?}: give the time in milliseconds since 1970")]
    Anchor { limit: String, given: u64 },
    #[error("the limit {limit:?} cannot notify: {reason}")]
    Notify { limit: String, reason: String },
    #[error("the command names no limit: name at least one, with its units")]
    NoLimit,
    #[error("there is no limit {limit:?}, and the budget has {known}: check the name, or create the limit with `set`")]
    UnknownLimit { limit: String, known: String },
    #[error("{asked} units of {limit:?} were requested, but it never has more than {most}: take fewer, or raise it")]
    NeverEnough { limit: String, asked: u64, most: u64 },
    #[error(
        "the budget would have more than {MAX_LIMITS} limits: drop some, give them forget_after_ms, or use several \
         budgets"
    )]
    TooManyLimits,
    #[error("the hold would cover {given} limits, but at most {MAX_LIMITS_PER_HOLD} are allowed")]
    HoldTooWide { given: usize },
    #[error(
        "the budget has {MAX_HOLDS} open holds, which is the maximum: settle or release some, or use several budgets"
    )]
    TooManyHolds,
    #[error("the hold {hold:?} is open with other units: choose another name, or release the hold first")]
    HoldInUse { hold: String },
}

pub(super) fn check_name(kind: &'static str, name: &str) -> Result<(), Invalid> {
    match name.len() {
        1..=MAX_NAME_BYTES => Ok(()),
        bytes => Err(Invalid::Name { kind, bytes }),
    }
}

pub(super) fn check_units(limit: &str, units: u64) -> Result<(), Invalid> {
    if units > MAX_UNITS { Err(Invalid::Units { limit: limit.to_owned(), units }) } else { Ok(()) }
}

pub(super) fn check_time(field: &'static str, given: u64) -> Result<(), Invalid> {
    if (1..=millis(MAX_TIME)).contains(&given) { Ok(()) } else { Err(Invalid::Time { field, given }) }
}

pub(super) fn check_limit(name: &str, limit: &Limit) -> Result<(), Invalid> {
    check_name("limit", name)?;
    check_units(name, limit.units)?;
    check_notify(limit).map_err(|reason| Invalid::Notify { limit: name.to_owned(), reason })?;
    limit.forget_after_ms.map_or(Ok(()), |idle| check_time("forget_after_ms", idle))?;
    match limit.anchor_ms {
        Some(_) if limit.resets.is_none() => return Err(Invalid::NoPeriod { limit: name.to_owned() }),
        Some(given) if !ANCHORS.contains(&given) => return Err(Invalid::Anchor { limit: name.to_owned(), given }),
        _ => {}
    }
    match (limit.every_ms, limit.window, limit.resets) {
        (Some(_), _, Some(_)) => Err(Invalid::TwoRefills { limit: name.to_owned() }),
        (Some(every), ..) => check_time("every_ms", every),
        (None, Some(_), _) => Err(Invalid::NoLength { limit: name.to_owned() }),
        (None, None, _) => Ok(()),
    }
}

fn check_notify(limit: &Limit) -> Result<(), String> {
    let Some(notify) = &limit.notify else { return Ok(()) };
    crate::id::check_name("sink", &notify.sink).map_err(|error| error.to_string())?;
    if notify.sink.len() > MAX_SINK_NAME_BYTES {
        let bytes = notify.sink.len();
        return Err(format!(
            "its sink has a name of {bytes} bytes, but at most {MAX_SINK_NAME_BYTES} are allowed here"
        ));
    }
    if limit.every_ms.is_some() && limit.window.is_none() {
        return Err(r#"it refills steadily, so it has no periods: add "window": "fixed", or use resets"#.to_owned());
    }
    let count = notify.at_percent.len();
    if !(1..=MAX_PERCENTAGES).contains(&count) {
        return Err(format!("at_percent has {count} numbers, but 1 to {MAX_PERCENTAGES} are allowed"));
    }
    match notify.at_percent.iter().find(|percent| !(1..=100).contains(*percent)) {
        Some(percent) => Err(format!("at_percent has {percent}, but each number must be from 1 to 100")),
        None => Ok(()),
    }
}
