//! The *kinds* of refusals. If the record of an idempotency key loses a reply, because that is large or is erased, the
//! record keeps its kind. So a retry never takes a refused command for one that has run. The numbers are stored.

use std::num::NonZeroU8;

use super::message::{AgentReply, Refusal};

const DECLINED: u8 = 1;
const FAILED: u8 = 2;
const NOT_FOUND: u8 = 3;
const EXISTS: u8 = 4;

const FAILURE_GONE: &str =
    "the agent has failed at this command earlier, with a text that is too large or no longer kept";

/// Returns the kind that a caller keeps for the refusal of an atomic call. It must not seem to be about the caller.
pub(crate) fn of_call(kind: NonZeroU8) -> Option<NonZeroU8> {
    NonZeroU8::new(if kind.get() == FAILED { FAILED } else { DECLINED })
}

impl AgentReply {
    /// Returns `None` unless the reply is a refusal that an idempotency key can remember.
    pub(crate) fn refusal_kind(&self) -> Option<NonZeroU8> {
        NonZeroU8::new(match self {
            Self::Declined(_) => DECLINED,
            Self::Failed(_) => FAILED,
            Self::Refused(Refusal::NotFound) => NOT_FOUND,
            Self::Refused(Refusal::Exists) => EXISTS,
            _ => return None,
        })
    }

    /// Returns the reply for a refusal of which only the kind is left.
    pub(crate) fn of_refusal_kind(kind: u8) -> Option<Self> {
        Some(match kind {
            DECLINED => Self::Refused(Refusal::DeclinedBefore),
            FAILED => Self::Failed(FAILURE_GONE.to_owned()),
            NOT_FOUND => Self::Refused(Refusal::NotFound),
            EXISTS => Self::Refused(Refusal::Exists),
            _ => return None,
        })
    }
}
