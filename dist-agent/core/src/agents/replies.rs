//! Converts a shard's reply to a command, or its answer to a query, into the result for the caller.

use dist_agent_api::RefusalReason;
use raft_kv::{KeyAnswer, MAX_SCANNED_ANSWER_BYTES};
use rafted_value::{Wire, decode};

use super::{malformed, not_found, other_version, read_answer, unexpected_answer};
use crate::agent::Agent;
use crate::agent::module::Module;
use crate::error::AgentError;
use crate::error::cause::Cause;
use crate::id::AgentId;
use crate::quotas::client::Quotas;
use crate::stored::message::{AgentAnswer, AgentReply, Refusal};

/// Returns the reply to a command, in the newest format of the module (agent type). Some refusals never reach this
/// function, because the calling code fixes their cause and retries. For instance, a shard refuses to create an agent
/// unless room is reserved in the tenant's quota. The calling code then reserves room, and sends the command again.
pub(crate) fn replied(id: &AgentId, module: &dyn Module, reply: AgentReply) -> Result<Vec<u8>, AgentError> {
    let unknown = AgentError::unknown;
    let outcome = if matches!(reply, AgentReply::Declined(_)) { "was refused" } else { "ran" };
    Err(match reply {
        AgentReply::Ran { reply, .. } | AgentReply::Declined(reply) => match module.read_reply(reply) {
            Ok(reply) => return Ok(reply),
            Err(error) => unknown(format!("the command {outcome}, but its reply cannot be read: {error}")),
        },
        AgentReply::Failed(reason) => AgentError::AgentFailed { reason },
        AgentReply::Refused(Refusal::Malformed(reason)) => malformed(id, reason),
        AgentReply::Refused(Refusal::NotFound) => not_found(id),
        AgentReply::Refused(Refusal::Exists) => malformed(id, format!("the agent {id}")).because(Cause::Exists),
        AgentReply::Refused(Refusal::TooManyEffects) => {
            AgentError::refusing(RefusalReason::PendingEffects, format!("the agent {id}"))
        }
        AgentReply::Refused(Refusal::Rewinding) => being_rewound(id),
        AgentReply::Refused(Refusal::TooLate) => {
            AgentError::not_happened("the effect expired before it arrived".to_owned())
        }
        _ => unknown("the shard's reply does not match the command".to_owned()),
    })
}

pub(super) fn being_rewound(id: &AgentId) -> AgentError {
    AgentError::refusing(RefusalReason::Rewinding, format!("the agent {id}"))
}

/// Decodes a reply or an answer, and extracts the result of the method that was called.
pub(crate) fn result_of<T: Wire, R>(bytes: &[u8], read: fn(T) -> Option<R>) -> Result<R, String> {
    read(decode(bytes).map_err(|error| error.to_string())?)
        .ok_or_else(|| "the result is that of another method".to_owned())
}

/// Returns the answer to a query. The answer is converted from the format of `version` to the module's newest format.
pub(crate) fn answered(
    id: &AgentId,
    module: &dyn Module,
    version: u32,
    answer: AgentAnswer,
) -> Result<Vec<u8>, AgentError> {
    match answer {
        AgentAnswer::Answer(answer) => read_answer(module, version, answer),
        AgentAnswer::NotFound { .. } | AgentAnswer::Effects { .. } => Err(not_found(id)),
        AgentAnswer::OtherVersion { known } => Err(other_version(id, version, known)),
        AgentAnswer::Malformed(reason) => Err(malformed(id, reason)),
        AgentAnswer::Failed(reason) => Err(AgentError::AgentFailed { reason }),
        AgentAnswer::Cell { .. }
        | AgentAnswer::Told(_)
        | AgentAnswer::Rows { .. }
        | AgentAnswer::SavedRows(_)
        | AgentAnswer::EffectFailures(_)
        | AgentAnswer::UnknownModule => Err(unexpected_answer()),
    }
}

/// Decodes the shard's result for one agent in a page.
pub(super) fn read_row(answer: KeyAnswer) -> Result<AgentAnswer, AgentError> {
    match answer {
        KeyAnswer::Encoded(bytes) => decode(&bytes).map_err(unreadable),
        KeyAnswer::Failed(reason) => Err(AgentError::AgentFailed { reason }),
        KeyAnswer::TooLarge { bytes } => Err(too_large_for_page(bytes)),
    }
}

pub(super) fn too_large_for_page(bytes: u64) -> AgentError {
    AgentError::TooLarge {
        reason: format!(
            "the answer has {bytes} bytes, but a page of answers allows at most {MAX_SCANNED_ANSWER_BYTES} for each \
             agent: query this agent alone"
        ),
    }
}

pub(super) fn unreadable(error: impl std::fmt::Display) -> AgentError {
    AgentError::AgentFailed { reason: format!("its answer cannot be read: {error}") }
}

/// The part of an agent's answers that a watch, or a query of all agents, returns.
pub trait AnswerPart<A: Agent> {
    /// The type of that part.
    type Output;

    /// Decodes an answer.
    fn read(&self, answer: &[u8]) -> Result<Self::Output, String>;
}

/// The whole answer.
#[derive(Debug)]
pub struct Whole;

/// The result of one method.
#[derive(Debug)]
pub struct OfMethod<A: Agent, R>(pub(super) fn(A::Answer) -> Option<R>);

impl<A: Agent> AnswerPart<A> for Whole {
    type Output = A::Answer;

    fn read(&self, answer: &[u8]) -> Result<A::Answer, String> {
        result_of(answer, Some)
    }
}

impl<A: Agent, R> AnswerPart<A> for OfMethod<A, R> {
    type Output = R;

    fn read(&self, answer: &[u8]) -> Result<R, String> {
        result_of(answer, self.0)
    }
}

/// Converts the reply to a restore, rewind or erasure that has changed nothing.
pub(super) fn refusal(quotas: &Quotas, id: &AgentId, reply: AgentReply) -> AgentError {
    match reply {
        AgentReply::Refused(Refusal::OldIncarnation) => {
            quotas.forget(id.quota());
            let reason = format!("the quota {:?} was just deleted and created again", id.quota());
            AgentError::not_happened(reason)
        }
        AgentReply::Refused(Refusal::Rewinding) => being_rewound(id),
        AgentReply::Refused(Refusal::Malformed(reason)) => malformed(id, reason),
        AgentReply::Failed(reason) => AgentError::AgentFailed { reason },
        _ => unexpected_answer(),
    }
}
