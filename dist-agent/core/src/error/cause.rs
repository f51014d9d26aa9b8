//! Distinguishes errors that have the same variant of [`AgentError`]. Only this file looks at an error's wording.
//!
//! The type is released, so it cannot get a field or a variant. Nodes of earlier releases also send a reason only as
//! text. So a reason ends with one of the phrases here, and **these phrases must never change**.

use super::AgentError;

pub(crate) const UPGRADE_FIRST: &str = "see `ctl upgrade status`";
pub(crate) const ASK_ANOTHER_NODE: &str = "ask another node, or upgrade the older program";
pub(crate) const SEND_AGAIN: &str = "then send it again";
pub(crate) const NOT_ALLOWED: &str = "may not send this command (see Agent::allows)";
pub(crate) const EXISTS: &str = "exists already: use another key, or end the agent first";
pub(crate) const QUOTA_FULL: &str = "Delete rows or end agents, or raise the limit with `ctl quota put --max-bytes`";
pub(crate) const REPLY_GONE: &str =
    "the request ran, and its reply is too large to send or is no longer kept: read the state to see the result";
pub(crate) const TOO_MANY_EFFECTS: &str =
    "has too many effects waiting (the limits are 1,024 effects and 1 MiB): `ctl effects` shows why they wait";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Cause {
    /// All nodes refuse the request until an upgrade is finished, or its hold is ended.
    UpgradePending,
    /// A node with a different version of the program would accept the request.
    OtherVersion,
    /// The leader's node has a problem, such as a full disk.
    LeaderUnable,
    /// The agent does not allow the command from this caller.
    NotAllowed,
    /// The command creates an agent, which exists already.
    Exists,
    /// The request ran, but its reply is lost.
    ReplyGone,
    /// The command would give its agent too many undelivered effects.
    TooManyEffects,
    /// The command would add data to a quota that has reached its byte limit.
    QuotaFull,
    /// An encoded value exceeds a size limit.
    EncodedSize,
}

impl Cause {
    pub(crate) fn of(error: &AgentError) -> Option<Self> {
        use AgentError::{AgentFailed, Malformed, NotHappened, Overloaded, TooLarge, Unknown};
        match error {
            NotHappened { reason } if reason.ends_with(UPGRADE_FIRST) => Some(Self::UpgradePending),
            NotHappened { reason } if reason.ends_with(ASK_ANOTHER_NODE) => Some(Self::OtherVersion),
            NotHappened { reason } if reason.ends_with(SEND_AGAIN) => Some(Self::LeaderUnable),
            Malformed { reason, .. } if reason.ends_with(NOT_ALLOWED) => Some(Self::NotAllowed),
            Malformed { reason, .. } if reason.ends_with(EXISTS) => Some(Self::Exists),
            Unknown { reason } if reason == REPLY_GONE => Some(Self::ReplyGone),
            Overloaded { reason, .. } if reason.ends_with(TOO_MANY_EFFECTS) => Some(Self::TooManyEffects),
            Overloaded { reason, .. } if reason.ends_with(QUOTA_FULL) => Some(Self::QuotaFull),
            TooLarge { reason } | Malformed { reason, .. } | AgentFailed { reason } => {
                (reason.contains(" bytes") && reason.contains(", and at most ")).then_some(Self::EncodedSize)
            }
            _ => None,
        }
    }
}
