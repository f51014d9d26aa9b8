//! Converts between a [`RefusalReason`] and an [`AgentError`], and counts the refusals of this process.
//!
//! `AgentError` is released, so it has no field for the reason, and other nodes send reasons as text. So each reason
//! has a phrase in the error's message, and **these phrases must never change**.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use dist_agent_api::RefusalReason;

use super::AgentError;
use super::cause::{ASK_ANOTHER_NODE, QUOTA_FULL, TOO_MANY_EFFECTS, UPGRADE_FIRST};

/// The ends of the messages. Users' keys and names are never at the end, so they cannot be mistaken for a phrase.
const ENDINGS: &[(&str, RefusalReason)] = &[
    ("requests are in flight or waiting; retry later", RefusalReason::QueueFull),
    (UPGRADE_FIRST, RefusalReason::UpgradePending),
    (ASK_ANOTHER_NODE, RefusalReason::OtherVersion),
    (QUOTA_FULL, RefusalReason::QuotaBytes),
    (TOO_MANY_EFFECTS, RefusalReason::PendingEffects),
    ("wait for them, or force the erasure", RefusalReason::PendingEffects),
    ("correct the module, and restart the node", RefusalReason::SlowHandlers),
    ("set a shorter retention time for requests", RefusalReason::IdempotencyKeys),
    ("buckets: try again later, or raise the maximum", RefusalReason::RateBuckets),
    ("are currently reserved for other agents", RefusalReason::QuotaReserved),
    ("are still being removed", RefusalReason::QuotaDeletion),
    ("or move the leader; then send it again", RefusalReason::DiskFull),
    ("or the clocks of the group's nodes; then send it again", RefusalReason::ClockAhead),
    ("is being rewound", RefusalReason::Rewinding),
    ("until a restore has ended: retry later, or see `ctl status`", RefusalReason::Restoring),
];

/// The messages about full nodes end with varying advice, so their phrases are in the middle.
const FULL_NODES: &[(&str, RefusalReason)] =
    &[("nearly full", RefusalReason::DiskNearlyFull), (" is full", RefusalReason::DataFull)];

/// The receiver of a refusal. If a program's own route passes a refusal on to its client, both receive it.
#[derive(Debug, Clone, Copy)]
pub enum Refused {
    /// An HTTP client.
    Http,
    /// Code in this process, which has used an agent's handle.
    Program,
}

/// The refusals since the start, by receiver and reason. They are global, like the metrics recorder.
static COUNTS: [[AtomicU64; RefusalReason::ALL.len()]; 2] =
    [const { [const { AtomicU64::new(0) }; RefusalReason::ALL.len()] }; 2];

impl Refused {
    /// Counts an error if it has a reason. This costs one atomic addition.
    pub fn count(self, reason: Option<RefusalReason>) {
        if let Some(reason) = reason {
            COUNTS[self as usize][reason as usize].fetch_add(1, Relaxed);
        }
    }

    /// Returns the number of refusals since the process started.
    pub fn total(self, reason: RefusalReason) -> u64 {
        COUNTS[self as usize][reason as usize].load(Relaxed)
    }
}

impl AgentError {
    /// Makes the error for a refusal, with the code and the retry delay of `reason`. `message` must have its phrase.
    pub(crate) fn refusing(reason: RefusalReason, message: String) -> Self {
        let error = match reason.retry_after().filter(|_| reason.code().status() == 429) {
            Some(retry_after) => Self::Overloaded { reason: message, retry_after },
            None => Self::NotHappened { reason: message },
        };
        debug_assert_eq!(error.refusal_reason(), Some(reason), "{error}");
        error
    }

    /// Returns the limit or condition that has kept the request from running, if there is one.
    pub(crate) fn refusal_reason(&self) -> Option<RefusalReason> {
        let (message, is_overloaded) = match self {
            Self::RateLimited { .. } => return Some(RefusalReason::RateLimit),
            Self::QuotaLimitReached { .. } => return Some(RefusalReason::QuotaAgents),
            Self::Overloaded { reason, .. } => (reason, true),
            Self::NotHappened { reason } => (reason, false),
            _ => return None,
        };
        let full = || FULL_NODES.iter().find(|(phrase, _)| message.contains(phrase));
        let &(_, reason) = ENDINGS.iter().find(|(phrase, _)| message.ends_with(phrase)).or_else(full)?;
        ((reason.code().status() == 429) == is_overloaded).then_some(reason)
    }
}
