//! Writes and reads the phrases by which an [`AgentError`] shows its [`Cause`]. Programs of earlier releases look for
//! them in the errors that they receive, so **these phrases must never change**.

use std::fmt;

use dist_agent_api::RefusalReason::{self, *};
use raft_kv::KvError;
use rafted_value::{CommandError, NotHappened, QueryError, UnknownOutcome};

use crate::error::AgentError;
use crate::error::cause::{Cause, RequestError};

/// The ends of the messages. Users' keys and names are never at the end, so they cannot be mistaken for a phrase. The
/// first phrase ends with the second, so the order matters.
const ENDINGS: &[(Cause, &str)] = &[
    (Cause::Held, "end the hold with `ctl upgrade hold --end`, or see `ctl upgrade status`"),
    (Cause::Refused(UpgradePending), "see `ctl upgrade status`"),
    (Cause::Refused(OtherVersion), "ask another node, or upgrade the older program"),
    (Cause::Refused(QueueFull), "requests are in flight or waiting; retry later"),
    (Cause::Refused(QuotaBytes), "Delete rows or end agents, or raise the limit with `ctl quota put --max-bytes`"),
    (
        Cause::Refused(PendingEffects),
        "has too many effects waiting (the limits are 1,024 effects and 1 MiB, and --sink-backlog for each sink): \
         `ctl effects` shows why they wait",
    ),
    (Cause::Refused(SlowHandlers), "correct the module, and restart the node"),
    (Cause::Refused(IdempotencyKeys), "set a shorter retention time for requests"),
    (Cause::Refused(RateBuckets), "buckets: try again later, or raise the maximum"),
    (Cause::Refused(QuotaReserved), "are currently reserved for other agents"),
    (Cause::Refused(QuotaDeletion), "are still being removed"),
    (Cause::Refused(DiskFull), "or move the leader; then send it again"),
    (Cause::Refused(ClockAhead), "or the clocks of the group's nodes; then send it again"),
    (Cause::Refused(Rewinding), "is being rewound"),
    (Cause::Refused(Restoring), "until a restore has ended: retry later, or see `ctl status`"),
    (Cause::EffectsBeforeErasure, "wait for them, or force the erasure"),
    (Cause::NotAllowed, "may not send this command (see Agent::allows)"),
    (Cause::InternalCommand, "may not send this command: call it from an agent, a timer or a task"),
    (Cause::InternalQuery, "may not send this query: call it from the program's own code"),
    (Cause::Exists, "exists already: use another key, or end the agent first"),
    (Cause::IndexBuilding, "retry later, or set `allow_incomplete`; `ctl indexes` shows the progress"),
    (
        Cause::ReplyGone,
        "the request ran, and its reply is too large to send or is no longer kept: read the state to see the result",
    ),
];

/// The messages about full nodes end with varying advice, so their phrases are in the middle.
const FULL_NODES: &[(RefusalReason, &str)] = &[(DiskNearlyFull, "nearly full"), (DataFull, " is full")];

/// A replica refuses a request with `NotHappened::Stopped`, which has only a text. From forms 6 on, that text begins
/// with the code of its cause.
const CODES: &[(Cause, &str)] = &[
    (Cause::Held, "[cause 1] "),
    (Cause::Refused(UpgradePending), "[cause 2] "),
    (Cause::Refused(SlowHandlers), "[cause 3] "),
];

impl Cause {
    /// Appends this cause's phrase to the start of a message. The message of a lower crate may have it already.
    pub(crate) fn complete(self, mut message: String) -> String {
        if let Some((_, phrase)) = ENDINGS.iter().find(|(cause, phrase)| *cause == self && !message.ends_with(phrase)) {
            message.extend([if message.is_empty() { "" } else { " " }, phrase]);
        }
        message
    }

    /// Returns the text with which a replica refuses a request. `RequestError::from_replica` reads it.
    pub(crate) fn for_sender(self, message: String, reads_codes: bool) -> String {
        let code = CODES.iter().find(|(cause, _)| *cause == self && reads_codes).map_or("", |(_, code)| code);
        format!("{code}{}", self.complete(message))
    }

    /// Splits the text of [`Self::for_sender`] into its cause and its message. Users' keys are never at the start.
    pub(crate) fn read_code(text: &str) -> Option<(Self, &str)> {
        CODES.iter().find_map(|(cause, code)| Some((*cause, text.strip_prefix(code)?)))
    }

    /// Finds the cause of a public error by its phrase.
    pub(crate) fn of_public(error: &AgentError) -> Option<Self> {
        use AgentError::{Malformed, NotHappened, Overloaded, Unknown};
        let (Malformed { reason, .. } | NotHappened { reason } | Overloaded { reason, .. } | Unknown { reason }) =
            error
        else {
            return None;
        };
        let ending = ENDINGS.iter().find(|(_, phrase)| reason.ends_with(phrase)).map(|(cause, _)| *cause);
        let full =
            || FULL_NODES.iter().find(|(_, phrase)| reason.contains(phrase)).map(|(full, _)| Self::Refused(*full));
        ending.or_else(full).filter(|cause| match cause {
            Self::Refused(refusal) if refusal.code().status() == 429 => matches!(error, Overloaded { .. }),
            Self::EffectsBeforeErasure => matches!(error, Overloaded { .. }),
            Self::Refused(_) | Self::Held | Self::IndexBuilding => matches!(error, NotHappened { .. }),
            Self::NotAllowed | Self::InternalCommand | Self::InternalQuery | Self::Exists => {
                matches!(error, Malformed { .. })
            }
            Self::ReplyGone => matches!(error, Unknown { .. }),
        })
    }
}

impl RequestError {
    /// Takes back an error that a public method has returned, or that a program has made.
    pub(crate) fn from_public(kind: AgentError) -> Self {
        Self { cause: Cause::of_public(&kind), kind }
    }

    /// Reads the refusal of a replica of `group`.
    pub(crate) fn from_replica(group: String, reason: &str) -> Self {
        let stopped = |reason: &str| NotHappened::Stopped { group, reason: reason.to_owned() }.to_string();
        match Cause::read_code(reason.strip_prefix(NotHappened::HELD).unwrap_or(reason)) {
            Some((Cause::Held, message)) => Cause::Held.not_happened(message.to_owned()),
            Some((cause, message)) => cause.not_happened(stopped(message)),
            None => Self::from_public(AgentError::NotHappened { reason: stopped(reason) }),
        }
    }

    /// A leader logs the refusal of an app's command in a hold as `Malformed`. Recognizes that reason.
    pub(crate) fn from_logged_hold(reason: &str) -> Option<Self> {
        let error = match Cause::read_code(reason) {
            Some((cause, message)) => cause.not_happened(message.to_owned()),
            None => Self::from_public(AgentError::NotHappened { reason: reason.to_owned() }),
        };
        (error.cause == Some(Cause::Held)).then_some(error)
    }
}

impl From<RequestError> for AgentError {
    fn from(RequestError { mut kind, cause }: RequestError) -> Self {
        use AgentError::{Malformed, NotHappened, Overloaded, Unknown};
        if let Some(cause) = cause
            && let Malformed { reason, .. } | NotHappened { reason } | Overloaded { reason, .. } | Unknown { reason } =
                &mut kind
        {
            *reason = cause.complete(std::mem::take(reason));
        }
        debug_assert!(cause.is_none() || Cause::of_public(&kind) == cause, "{kind} does not show {cause:?}");
        kind
    }
}

impl fmt::Display for RequestError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        AgentError::from(self.clone()).fmt(f)
    }
}

impl std::error::Error for RequestError {}

macro_rules! public_conversions {
    ($($lower:ty),*) => {$(
        impl From<$lower> for AgentError {
            fn from(error: $lower) -> Self {
                RequestError::from(error).into()
            }
        }
    )*};
}

public_conversions!(KvError, CommandError, QueryError, UnknownOutcome, NotHappened);

#[cfg(test)]
mod tests;
