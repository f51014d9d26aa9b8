//! Converts a shard's reply to a command, or its answer to a query, into the result for the caller.

use std::any::Any;
use std::time::Duration;

use dist_agent_api::{Code, RefusalReason};
use raft_kv::{KeyAnswer, MAX_SCANNED_ANSWER_BYTES};
use rafted_value::{Wire, decode};

use super::{malformed, not_found, other_version, read_answer, unexpected_answer};
use crate::agent::Agent;
use crate::agent::failure::Failure;
use crate::agent::module::{Module, module_of};
use crate::error::AgentError;
use crate::error::cause::Cause;
use crate::error::refusal::Refused;
use crate::error::refused_call::{RefusedCall, Why};
use crate::id::AgentId;
use crate::quotas::client::Quotas;
use crate::state_machine::registry::Registry;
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
        AgentReply::Refused(Refusal::TooManyEffects) => too_many_effects(id),
        AgentReply::Refused(Refusal::Rewinding) => being_rewound(id),
        AgentReply::Refused(Refusal::TooLate) => {
            AgentError::not_happened("the effect expired before it arrived".to_owned())
        }
        _ => unknown("the shard's reply does not match the command".to_owned()),
    })
}

/// The origin of a call that has failed its transaction.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum CallKind {
    /// A method has made the call.
    Atomic,
    Command,
    Query,
}

impl CallKind {
    /// Returns the kind of the call that has failed, if an item of a batch has this reply.
    pub(crate) fn in_batch(reply: &AgentReply, is_query: bool) -> Self {
        match reply {
            AgentReply::CallFailed(_) => Self::Atomic,
            _ if is_query => Self::Query,
            _ => Self::Command,
        }
    }
}

/// Returns the error of a transaction in which the agent `id` has failed with `reply`. An error after which a retry may
/// succeed is the same as for a single command. No caller may take the failure of an atomic call for one of its own
/// agent, or of its own request. So that failure has the code of a refusal or of a panic.
pub(crate) fn call_error(registry: &Registry, id: &AgentId, reply: AgentReply, kind: CallKind) -> AgentError {
    let (is_atomic, is_query) = (kind == CallKind::Atomic, kind == CallKind::Query);
    let named = |failure, name: &str, code| match is_atomic {
        true => (failure, Some(format!("{name:?}")), Code::Refused),
        false => (failure, None, code),
    };
    let (failure, json, code) = match reply {
        AgentReply::Declined(bytes) => {
            let json = shown(registry, id, &bytes, is_query);
            (Why::Refused(if is_query { Vec::new() } else { bytes }), json, Code::Refused)
        }
        AgentReply::Refused(Refusal::NotFound) => named(Why::NotFound, "not_found", Code::AgentNotFound),
        AgentReply::Refused(Refusal::Exists) => named(Why::AlreadyExists, "already_exists", Code::AlreadyExists),
        AgentReply::Refused(Refusal::Malformed(text)) if !is_atomic => (Why::Other(text), None, Code::InvalidRequest),
        AgentReply::Refused(Refusal::Malformed(text)) | AgentReply::Failed(text) => {
            (Why::Other(text), None, Code::AgentFailed)
        }
        AgentReply::Refused(Refusal::TooManyEffects) if is_atomic => {
            let reason = format!("the called agent {id} has too many pending effects: retry later");
            return AgentError::Overloaded { reason, retry_after: Duration::from_secs(1), cause: None };
        }
        AgentReply::Refused(Refusal::TooManyEffects) => return too_many_effects(id),
        AgentReply::Refused(Refusal::Rewinding) => return being_rewound(id),
        reply => return AgentError::not_happened(format!("the agent {id} could not run its call: {reply:?}")),
    };
    AgentError::CallRefused(Box::new(RefusedCall { agent: id.clone(), failure, json, code }))
}

impl RefusedCall {
    /// Returns why the call has failed, if the agent has the type `A` and its command fails with `E`:
    /// `call.failure::<Wallet, PayError>()`. Any other refusal gives [`Failure::Other`].
    pub fn failure<A: Agent, E: Any>(&self) -> Failure<E> {
        let error = self.error_of(module_of::<A>()).and_then(|error| error.downcast().ok());
        match (error, &self.failure) {
            (Some(error), _) => Failure::Refused(*error),
            (_, Why::NotFound) => Failure::NotFound,
            (_, Why::AlreadyExists) => Failure::AlreadyExists,
            _ => Failure::Other(self.to_string()),
        }
    }

    /// Decodes the error that a command of `module` has returned.
    pub(crate) fn error_of(&self, module: &dyn Module) -> Option<Box<dyn Any>> {
        module.reply_for_agent(self.refusal().filter(|_| module.name() == self.agent.module())?.to_vec()).ok()
    }

    pub(crate) fn refusal(&self) -> Option<&[u8]> {
        if let Why::Refused(reply) = &self.failure { Some(&reply[..]).filter(|it| !it.is_empty()) } else { None }
    }

    /// Returns the result `R` of a method that returns `Result<T, E>`, if the refusal has the type `E`.
    pub(crate) fn as_result<R: Any, T: Any, E: Any>(&self, module: &dyn Module) -> Option<R> {
        let result: Box<dyn Any> = Box::new(Err::<T, E>(*self.error_of(module)?.downcast().ok()?));
        result.downcast().ok().map(|result| *result)
    }
}

/// Returns the JSON of a refusing reply or answer.
fn shown(registry: &Registry, id: &AgentId, bytes: &[u8], is_query: bool) -> Option<String> {
    let module = registry.module(id.module())?;
    match is_query {
        true => registry.shown_answers.get(id.module())?(bytes),
        false => registry.shown_replies.get(id.module())?(&module.read_reply(bytes.to_vec()).ok()?),
    }
}

/// Reads the content of [`AgentReply::CallFailed`].
pub(crate) fn failed_call((agent, reply): &(String, Vec<u8>)) -> Result<(AgentId, AgentReply), AgentError> {
    let reply = decode(reply).unwrap_or_else(|error| AgentReply::Failed(format!("its reply is unreadable: {error}")));
    Ok((AgentId::from_stored(agent)?, reply))
}

pub(super) fn count_refusal(error: &AgentError) {
    Refused::Program.count(error.refusal_reason());
}

fn too_many_effects(id: &AgentId) -> AgentError {
    AgentError::refusing(RefusalReason::PendingEffects, format!("the agent {id}"))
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
