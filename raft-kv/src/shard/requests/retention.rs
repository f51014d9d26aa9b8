//! How long a key remembers a named request. Each record has a *timestamp*, and expires a day after it.

use std::time::Duration;

use rafted_value::LogTime;

/// How long a key keeps a reply and remembers an idle client, in log time. A client can ask for another time.
pub const KEPT_FOR: Duration = Duration::from_secs(24 * 60 * 60);

/// The maximum time for which a client can ask to be remembered.
pub const MAX_KEPT_FOR: Duration = Duration::from_secs(90 * 24 * 60 * 60);

/// The minimum time for which a client can ask to be remembered. A merge moves a key to another shard, and the log
/// times of the two shards may differ by up to this much. If a shorter retention time were allowed, that difference
/// alone could make the key forget a client right after the merge.
pub const MIN_KEPT_FOR: Duration = Duration::from_secs(60);

/// How long a key remembers a request, and how many clients it remembers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Retention {
    /// The rules of this crate's first published version: a client is remembered for a day, and a key has at most
    /// `FIRST_MAX_CLIENTS` clients.
    FirstRelease,
    /// The client is remembered for as long as it asks.
    Requested(Duration),
}

impl Retention {
    /// Returns the time to store for a request that runs at `now`. The request expires a day after the stored time, so
    /// any other retention shifts the time.
    pub(super) fn timestamp(self, now: LogTime) -> LogTime {
        let Self::Requested(keep) = self else { return now };
        LogTime::from_millis(now.saturating_add(keep).as_millis().saturating_sub(KEPT_FOR.as_millis() as u64))
    }

    /// Returns the retention that a record with this timestamp has left.
    pub(super) fn left_of(timestamp: LogTime, now: LogTime) -> Self {
        Self::Requested(Duration::from_millis(
            timestamp.saturating_add(KEPT_FOR).as_millis().saturating_sub(now.as_millis()),
        ))
    }

    pub(super) fn at_most(self, most: Duration) -> Self {
        if let Self::Requested(keep) = self { Self::Requested(keep.min(most)) } else { self }
    }
}

/// Whether more than `KEPT_FOR` has passed between `since` and `now`. Idle clients and kept replies expire after that
/// time.
pub(crate) fn has_expired(since: LogTime, now: LogTime) -> bool {
    now > since.saturating_add(KEPT_FOR)
}
