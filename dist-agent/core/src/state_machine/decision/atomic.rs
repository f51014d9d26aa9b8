//! Turns a handler's atomic calls into steps of a transaction, which raft-kv commits together with the handler.
//!
//! No sender prepares such a call. So it inherits the quota, the slots and the origin of its caller, and its own leader
//! checks its rights and its version.

use std::num::NonZeroU8;

use raft_kv::request::AtomicStep;
use raft_kv::{Deciding, Transactions, step};

use super::{Obstacle, Undecided};
use crate::agent::effects::UNVERSIONED;
use crate::agent::module::{Inputs, Module};
use crate::caller::Caller;
use crate::error::cause::Cause;
use crate::id::AgentId;
use crate::released::command::AgentCommand;
use crate::rules::has_transactions;
use crate::state_machine::Features;
use crate::state_machine::local_state::DiskRoom;
use crate::state_machine::registry::{Registry, local};
use crate::stored::command::{AtomicParts, Call, Command};
use crate::stored::effects::EffectKind;
use crate::stored::effects::outbox::MAX_EFFECT_BYTES;
use crate::stored::kept_refusals;
use crate::stored::message::{AgentCell, AgentReply, NO_RESERVATION, Origin, UserCommand};
use crate::stored::outcome::{HandlerOutcome, StateChange};
use crate::stored::state::{HandlerError, StoredState, failed, too_early};

impl Transactions<AgentCell> for Features {
    fn has_succeeded(&self, reply: &AgentReply) -> bool {
        matches!(reply, AgentReply::Ran { .. })
    }

    fn may_add_steps(&self, command: &AgentCommand) -> bool {
        !command.is_query()
    }

    fn will_fail(&self, decided: &AgentCommand) -> bool {
        decided.will_fail()
    }

    fn passed_on(&self, key: &str, reply: AgentReply, kind: &mut Option<NonZeroU8>) -> AgentReply {
        *kind = kind.and_then(kept_refusals::of_call);
        reply.of_call(key)
    }
}

/// Takes the atomic calls out of an outcome of the agent `id`.
pub(super) fn take_calls(
    deciding: &Deciding<'_, AgentCell>,
    id: &AgentId,
    outcome: &mut HandlerOutcome,
) -> Result<Vec<EffectKind>, HandlerError> {
    let calls = Vec::from_iter(outcome.effects.extract_if(.., |kind| kind.is_atomic()));
    if calls.is_empty() || outcome.is_refusal() {
        return Ok(Vec::new());
    }
    if !has_transactions(&deciding.context) {
        return Err(too_early("`atomic`"));
    }
    let (count, bytes) = (calls.len(), calls.iter().map(EffectKind::bytes).sum::<usize>());
    if count > deciding.steps_left {
        return Err(failed(format!(
            "the agent {id} makes {count} atomic calls, and only {} fit, because a transaction has at most {} calls: make \
             fewer calls atomic, and check that no agents call each other for ever",
            deciding.steps_left,
            raft_kv::limits::MAX_STEPS
        )));
    }
    if bytes > MAX_EFFECT_BYTES {
        return Err(failed(format!("its atomic calls have {bytes} bytes, and at most {MAX_EFFECT_BYTES} are allowed")));
    }
    if calls.iter().any(|call| call.follow_ups().or_else.is_some()) {
        return Err(failed("an atomic call cannot have `or_else`, because its failure undoes the method: remove one"));
    }
    if calls.iter().any(|call| call.target().split('/').next() != Some(id.quota())) {
        return Err(failed("an atomic call cannot reach another tenant: remove `atomic` from that call"));
    }
    Ok(calls)
}

/// Returns the steps for the atomic calls that the agent `id` has made in `parent`.
pub(super) fn steps(id: &AgentId, parent: &Call, calls: &[EffectKind]) -> Vec<AtomicStep<AgentCommand>> {
    let slots = parent.atomic.as_ref().map_or(&[][..], |atomic| &atomic.slots);
    let to_step = |kind: &EffectKind| {
        let (target, (version, command)) = (kind.target(), kind.command().unwrap_or_default());
        let UserCommand { incarnation, tick_millis, grant, origin, .. } = parent.command;
        let slot = slots.iter().find(|(agent, _)| *agent == target).map(|(_, slot)| *slot);
        let grant = slot.or(grant.filter(|grant| grant.reservation == NO_RESERVATION));
        // A sink's answer must not be refused during a hold, like an effect. Only the root detects duplicates.
        let origin = origin.map(|it| Origin { hops: it.hops.max(parent.answers.is_some().into()), use_by: u64::MAX });
        let command = UserCommand { incarnation, version, tick_millis, grant, origin, command: command.to_vec() };
        let call = Call {
            then: kind.follow_ups().then.clone(),
            instance: kind.sent_instance(),
            if_exists: kind.requires_target(),
            may_grow: parent.may_grow,
            atomic: (!slots.is_empty()).then(|| Box::new(AtomicParts { slots: slots.to_vec(), ..Default::default() })),
            ..Call::new(Caller::Agent(id.clone()), command)
        };
        step(&target, Command::Call(call).into())
    };
    calls.iter().map(to_step).collect()
}

/// Does for a step what its sender would do. The inner error is the step's result.
pub(super) fn prepare(
    deciding: &Deciding<'_, AgentCell>,
    (id, module): (&AgentId, &dyn Module),
    call: &mut Call,
) -> Result<Result<(), HandlerError>, Undecided> {
    let (Some(local), Some(registry)) = (local(&deciding.context), deciding.context.environment::<Registry>()) else {
        return Err(Undecided::Later);
    };
    let (is_from_effect, Call { command, caller, may_grow, .. }) = (call.is_from_effect(), call);
    *may_grow &= is_from_effect || local.disk_room(id.as_stored()) == DiskRoom::Enough;
    if !matches!(caller, Caller::Agent(_)) {
        return Ok(Ok(()));
    }
    if command.version == UNVERSIONED {
        match module.versioned_command(&command.command) {
            Ok(versioned) => (command.version, command.command) = versioned,
            Err(error) => return Ok(Err(error)),
        }
    }
    // A reply has the version of its command, so take the newest one that all nodes have.
    let in_use = local.in_use(module.name()).ok_or(Undecided::Later)?;
    let newest = in_use.version.min(module.version());
    let converted = (command.version != newest).then(|| module.downgrade(command.version, newest, &command.command));
    if let Some(converted) = converted.flatten() {
        (command.version, command.command) = (newest, converted);
    } else if command.version > newest {
        let start =
            format!("an atomic call uses version {} of module {:?}, which is new:", command.version, id.module());
        let obstacle = Obstacle::new(if in_use.is_held { Cause::Held } else { Cause::UPGRADE_PENDING }, start);
        return Err(if in_use.is_held && !is_from_effect {
            Undecided::Held(obstacle)
        } else {
            Undecided::Elsewhere(obstacle)
        });
    }
    match module.check_caller(id, (command.version, &command.command), caller, &registry.http_sinks) {
        Ok(()) => Ok(Ok(())),
        Err(error) if error.is_retryable() => Err(Undecided::Elsewhere(error.to_string().into())),
        Err(error) => Ok(Err(HandlerError::Malformed(error.to_string()))),
    }
}

/// Runs the query of a batch as a command that changes nothing. If it returns `Err`, it refuses.
pub(super) fn query(
    module: &dyn Module,
    inputs: Inputs<'_>,
    state: Option<StoredState<'_>>,
    Call { command, caller, .. }: &Call,
) -> Result<HandlerOutcome, HandlerError> {
    let state = state.ok_or(HandlerError::NotFound)?;
    if !module.answers(command.version, state.version) {
        return Err(HandlerError::Unable(format!("this program has no queries of version {}", command.version)));
    }
    let reply = module.query(inputs, state, (command.version, &command.command), caller)?;
    let next = if module.is_refusing_answer(command.version, &reply) { StateChange::Refuse } else { StateChange::Keep };
    Ok(HandlerOutcome { next, reply, ..HandlerOutcome::unchanged(state) })
}
