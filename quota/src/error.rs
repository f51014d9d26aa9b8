//! The errors of limiters and ledgers, with the values that explain them.

use std::time::Duration;

use thiserror::Error;

use crate::reservation::Recall;

/// The pause between two attempts of a key that has found no room, if the real time is unknown.
const ROOM_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The reason why a rate is not valid.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum RateError {
    /// The time between two tokens is zero, which would be no limit at all.
    #[error("the time per token is 0, but must be positive; for an unlimited rate, do not use a limiter")]
    NoTimePerToken,
    /// The time between two tokens is too long.
    #[error("the time per token is {given:?}, but the maximum is {allowed:?}")]
    TooSlow {
        /// The longest allowed time: [`MAX_TIME_PER_TOKEN`](crate::MAX_TIME_PER_TOKEN).
        allowed: Duration,
        /// The rejected time.
        given: Duration,
    },
    /// The number of tokens per second or the size of the bucket is 0, so every request would be refused.
    #[error("the number of tokens is 0, but must be at least 1")]
    NoTokens,
}

/// The reason why no tokens were taken.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum TakeError {
    /// There are too few tokens now. After `retry_after` there will be enough, unless other callers take them first.
    #[error("too few tokens: try again after {retry_after:?}")]
    Wait {
        /// How long to wait. The time is exact, so you need not add a margin or poll.
        retry_after: Duration,
    },
    /// The bucket can never hold this many tokens, so waiting does not help.
    #[error("{asked} tokens were requested, but a full bucket has only {max_tokens}: take fewer, or raise the maximum")]
    MoreThanMax {
        /// The requested number of tokens.
        asked: u32,
        /// The number of tokens in a full bucket.
        max_tokens: u32,
    },
    /// The bucket does not exist, and the limiter is configured not to create buckets on demand. The bucket was never
    /// inserted, or was dropped because it was idle.
    #[error("unknown bucket: insert it before taking from it")]
    UnknownBucket,
    /// There are too many buckets, and none could be dropped to make room.
    #[error("the limiter has reached its maximum of {max_buckets} buckets: try again later, or raise the maximum")]
    TooManyBuckets {
        /// The maximum number of buckets that the limiter keeps.
        max_buckets: usize,
    },
}

impl TakeError {
    /// The time to wait before trying again; `None` if waiting does not help.
    ///
    /// [`TakeError::TooManyBuckets`] contains no time, so its result is one second.
    /// [`Limiter::retry_after`](crate::Limiter::retry_after) computes the real time.
    #[must_use]
    pub fn retry_after(&self) -> Option<Duration> {
        match *self {
            TakeError::Wait { retry_after } => Some(retry_after),
            TakeError::TooManyBuckets { max_buckets: 1.. } => Some(ROOM_POLL_INTERVAL),
            TakeError::MoreThanMax { .. } | TakeError::UnknownBucket | TakeError::TooManyBuckets { .. } => None,
        }
    }
}

/// The error for an idle timeout that is too short: an unused bucket could be dropped before it has refilled.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
#[error(
    "the idle timeout is {given:?}, but it must be at least {refill:?}, which is the time to refill an empty bucket"
)]
pub struct IdleError {
    /// The rejected time.
    pub given: Duration,
    /// The time to fill an empty bucket at the limiter's rate.
    pub refill: Duration,
}

/// The reason why an operation of a ledger failed.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum LedgerError {
    /// There is no quota of this name, or the given `Incarnation` (the id of a quota) is out of date. An id is out of
    /// date if its quota was removed and then created again.
    #[error("unknown quota {quota:?}: create it first")]
    UnknownQuota {
        /// The given name.
        quota: String,
    },
}

/// The reason why nothing was granted.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum GrantError {
    /// There is no quota of this name.
    #[error("unknown quota {quota:?}: create it first")]
    UnknownQuota {
        /// The given name.
        quota: String,
    },
    /// All slots (units of the quota's limit) are used or reserved, but some reserved slots may not be needed. *Recall*
    /// each listed reservation: ask its holder, such as a shard or a process, to release the unused slots. Then try
    /// again. Later `Recall` errors do not list these reservations again.
    #[error("no slot is free: recall {} reservations and try again", recalls.len())]
    Recall {
        /// The reservations to recall, in the order of their ids.
        recalls: Vec<Recall>,
    },
    /// No slot is free, although the number of used slots is below the limit. The remaining slots are reserved, and
    /// their holders have already been asked to release them. If a holder does not release its reservation, the
    /// reservation expires at its `use_by`. The holder's next usage report then frees the unused slots. So try again
    /// after the `use_by` in this error.
    #[error("{reserved} slots are reserved and were recalled: try again; the first reservation expires at {use_by:?}")]
    Held {
        /// The number of slots that are reserved and not used.
        reserved: u64,
        /// The earliest `use_by` among the reservations.
        use_by: Duration,
    },
    /// The number of used slots has reached the limit.
    #[error("the limit of {limit} is reached, with {used} slots in use: raise the limit or free some slots")]
    LimitReached {
        /// The limit of the quota.
        limit: u64,
        /// The number of used slots, according to the holders' reports.
        used: u64,
    },
}
