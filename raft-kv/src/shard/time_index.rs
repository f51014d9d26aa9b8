//! Helps with the indexes that find keys and rows by the time at which they are due.

use std::time::Duration;

use imbl::OrdSet;
use rafted_value::LogTime;

/// Commands leave a row alone until it has been due for this long, so that one read of its index finds many rows.
pub(super) const DELETED_AFTER: Duration = Duration::from_secs(1);

/// If a row or a record of a named request has been due for this long, the shard gets a `Tick` command that removes it.
/// This cleans up shards that get no other commands.
pub(super) const CLEANED_AFTER: Duration = Duration::from_secs(60);

/// Returns the time that lies `time` before `now`.
pub(super) fn before(now: LogTime, time: Duration) -> LogTime {
    LogTime::from_millis(now.as_millis().saturating_sub(time.as_millis() as u64))
}

/// Moves `entry` from time `before` to time `after` in an index that is sorted by time. `None` means that the entry is
/// not in the index.
pub(super) fn update_index<T: Ord + Clone>(
    index: &mut OrdSet<(LogTime, T)>,
    entry: &T,
    before: Option<LogTime>,
    after: Option<LogTime>,
) {
    if before == after {
        return;
    }
    if let Some(at) = before {
        index.remove(&(at, entry.clone()));
    }
    if let Some(at) = after {
        index.insert((at, entry.clone()));
    }
}
