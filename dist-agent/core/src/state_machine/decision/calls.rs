//! Decides a user's command, in four stages:
//!
//! ```text
//!   admit --> run --> check room --> encode
//!     '--- overdue, or refused ---------^
//! ```

use raft_kv::{Basis, Decided, Deciding, Outcome};

use super::runners::Purpose;
use super::{
    Handled, MAX_HEAD_BYTES, Undecided, atomic, decide_timed_out, deciding_module, full_disks, is_worth_omitting,
    predicted, record_failure, run_handler,
};
use crate::agent::module::{Inputs, Module};
use crate::caller::Caller;
use crate::error::cause::Cause;
use crate::id::AgentId;
use crate::state_machine::registry::Registry;
use crate::state_machine::registry::jobs::AgentJobs;
use crate::state_machine::results::{check_app_calls, find_refusal, run_decided};
use crate::state_machine::{firing, jobs, sink_room};
use crate::stored::command::{Call, Command, MAX_TOGETHER};
use crate::stored::effects::outbox::check_size;
use crate::stored::effects::timer_runs::{drop_needless_withdrawals, undelivered};
use crate::stored::effects::{EffectKind, VersionedCommand};
use crate::stored::history::{MAX_MESSAGE_BYTES, Reason};
use crate::stored::message::{AgentCell, AgentReply, Decision, Refusal, StateName};
use crate::stored::outcome::StateChange;
use crate::stored::sender::Sender;
use crate::stored::state::HandlerError;

/// A call whose module this node has, and whose agent it can predict.
struct Admitted<'a> {
    deciding: &'a Deciding<'a, AgentCell>,
    key: &'a str,
    id: AgentId,
    module: &'a dyn Module,
    call: Call,
    /// The predicted cell.
    current: Option<&'a AgentCell>,
    /// The predicted cell, if it belongs to the call's incarnation of the quota.
    known: Option<&'a AgentCell>,
    /// Whether the call is the agent's only command in flight.
    is_settled: bool,
    /// The jobs to declare, if the call is their declaration.
    declared: Option<&'a AgentJobs>,
    /// Only a hook needs the caller's command once the handler has run. Without one, the log omits that command.
    has_hook: bool,
    runs_in_node: bool,
}

pub(super) fn decide<'a>(
    deciding: &'a Deciding<'a, AgentCell>,
    key: &'a str,
    mut call: Call,
) -> Result<Decided<AgentCell>, Undecided> {
    let (context, then) = (&deciding.context, call.then.take().map(|then| (then, call.instance.take())));
    let mut admitted = admit(deciding, key, call)?;
    let prepared = match deciding.is_step {
        true => atomic::prepare(deciding, (&admitted.id, admitted.module), &mut admitted.call)?,
        false => Ok(()),
    };
    let mut atomic_calls = Vec::new();
    let Admitted { id, call, current, known, is_settled, has_hook, .. } = &admitted;
    let decision = if deciding.is_overdue {
        decide_timed_out(deciding, id)
    } else if find_refusal(context, *current, &call.command).is_some() {
        // The replicas will refuse the command, but the entry still needs a decision. This one is valid only in the
        // Raft term 0, which no leader has. So if the replicas do not refuse the command, it is decided again.
        Decision::new(StateName::Unnamed { term: 0 }, deciding, (*known, &[]), Err(HandlerError::Failed(String::new())))
    } else {
        let on = StateName::of(*known, *is_settled, context.term()).ok_or(Undecided::Later)?;
        let handled = match prepared {
            Ok(()) => admitted.check_room(admitted.run(on, then, &mut atomic_calls)?)?,
            Err(error) => Err(error),
        };
        Decision::new(on, deciding, (*known, if *has_hook { &call.command.command } else { &[] }), handled)
    };
    record_failure(context, (key, "command"), &decision);
    admitted.encode(decision, atomic_calls)
}

fn admit<'a>(deciding: &'a Deciding<'a, AgentCell>, key: &'a str, call: Call) -> Result<Admitted<'a>, Undecided> {
    let (id, module) = deciding_module(deciding, key)?;
    let Basis::Known { value: current, is_settled, .. } = deciding.basis else { return Err(Undecided::Later) };
    let (registry, command) = (deciding.context.environment::<Registry>().filter(|_| !call.is_query()), &call.command);
    Ok(Admitted {
        known: current.filter(|cell| cell.activation.incarnation == command.incarnation),
        declared: registry.and_then(|registry| registry.jobs.requested_by(&id, (command.version, &command.command))),
        has_hook: registry.is_some_and(|registry| registry.hook(id.module()).is_some()),
        runs_in_node: !call.is_query() && module.runs_in_node(&command.command),
        deciding,
        key,
        id,
        module,
        call,
        current,
        is_settled,
    })
}

impl Admitted<'_> {
    /// Runs the handler on the state with the name `on`. The calling agent gets the reply in `then`. The handler's
    /// atomic calls move to `atomic_calls`.
    fn run(
        &self,
        on: StateName,
        then: Option<(VersionedCommand, Option<u64>)>,
        atomic_calls: &mut Vec<EffectKind>,
    ) -> Result<Handled, Undecided> {
        let Self { deciding, ref id, module, ref call, known, .. } = *self;
        let (context, command, state) = (&deciding.context, &call.command, known.and_then(AgentCell::stored));
        let inputs = Inputs { id, moment: command.moment(context), context, rows: known.map(|cell| &cell.rows) };
        let code = || {
            if !call.reaches(known) {
                return Err(HandlerError::NotFound);
            }
            let encoded = (command.version, &command.command[..]);
            let mut outcome = match (self.declared, call.atomic.as_ref().and_then(|atomic| atomic.timer.as_ref())) {
                (Some(declared), _) => jobs::declare(declared, module, inputs, state)?,
                (_, Some(timer)) => firing::run_later(module, inputs, state, timer)?,
                _ if call.is_query() => atomic::query(module, inputs, state, call)?,
                _ => module.command(inputs, state, encoded, &call.caller)?,
            };
            check_app_calls(context, &outcome)?;
            *atomic_calls = atomic::take_calls(deciding, id, &mut outcome)?;
            drop_needless_withdrawals(&mut outcome.effects, undelivered(known.and_then(|cell| cell.outbox.as_deref())));
            Ok(outcome.answering(&call.caller, then))
        };
        // An unnamed state is stored again, so its index methods run.
        let is_in_node = self.runs_in_node && !matches!(on, StateName::Unnamed { .. });
        let purpose = if is_in_node { Purpose::InNode } else { Purpose::Command };
        match run_handler(deciding, (id, module), (on, known), purpose, code) {
            // An effect must wait for the end of a hold. Any other sender would only repeat the handler in vain.
            Err(Undecided::Elsewhere(obstacle)) if obstacle.cause == Some(Cause::Held) && !call.is_from_effect() => {
                match module.runner_gate() {
                    // The refusal is logged, so that a retry of a command that has run still gets its first reply.
                    Some(_) => Ok(Err(HandlerError::Malformed(obstacle.for_sender()))),
                    None => Err(Undecided::Held(obstacle)),
                }
            }
            handled => handled,
        }
    }

    /// Replaces an outcome with an error if the disks, the state or a sink's backlog have no room for it.
    fn check_room(&self, handled: Handled) -> Result<Handled, Undecided> {
        let Self { deciding, ref call, known, .. } = *self;
        let context = &deciding.context;
        let outcome = match full_disks::check_room(deciding, (self.key, known), self.module, call.may_grow, handled) {
            Ok(outcome) => outcome,
            failed => return Ok(failed),
        };
        if let Some(reason) = outcome.too_large(context, known.and_then(AgentCell::stored)) {
            return Ok(Err(HandlerError::Failed(reason)));
        }
        // A prediction still counts the deliveries that are done, so it alone must not refuse a command.
        let applied = deciding.applied.filter(|cell| cell.activation.incarnation == call.command.incarnation);
        let outbox = applied.or(known).and_then(|cell| cell.outbox.as_deref());
        let is_full = sink_room::is_full(context, outbox, &outcome.effects, call.answers.is_some());
        match is_full && check_size(context, &outcome.effects).is_ok() {
            true if applied.is_none() && !self.is_settled => Err(Undecided::Later),
            true => Ok(Err(HandlerError::OutboxFull)),
            false => Ok(Ok(outcome)),
        }
    }

    /// Predicts the next cell, and builds the command for the log, without the parts that no replica needs.
    fn encode(
        self,
        mut decision: Decision,
        mut atomic_calls: Vec<EffectKind>,
    ) -> Result<Decided<AgentCell>, Undecided> {
        let Self { deciding, mut call, declared, .. } = self;
        let context = &deciding.context;
        if declared.is_some() && matches!(decision.on, StateName::Absent) {
            decision.name |= jobs::UNTOUCHED;
        }
        let Outcome { next, reply, .. } = run_decided(context, self.current, self.key, &call.command, decision.clone());
        // A sink's answer makes room by removing its effect, which this prediction ignores.
        let is_full = reply == AgentReply::Refused(Refusal::TooManyEffects) && call.answers.is_none();
        if is_full && is_worth_omitting(&decision) {
            // While other commands are in flight, the predicted outbox may contain effects that are already done.
            if !self.is_settled {
                return Err(Undecided::Later);
            }
            decision.outcome = Err(HandlerError::OutboxFull);
        }
        atomic_calls.retain(|_| decision.outcome.is_ok());
        let steps = atomic::steps(&self.id, &call, &atomic_calls);
        let reason =
            (deciding.has_history && !call.is_query()).then(|| reason_of(&call, deciding.is_step, &atomic_calls));
        if call.is_query() {
            call.command.version = 0;
        }
        if !self.has_hook || decision.outcome.is_err() {
            call.command.command = Vec::new();
        }
        if let (Some(mut reason), Ok(outcome)) = (reason, &decision.outcome)
            && outcome.next != StateChange::Refuse
        {
            if outcome.bytes() + call.command.command.len() + MAX_MESSAGE_BYTES + MAX_HEAD_BYTES > deciding.max_bytes {
                reason.command.iter_mut().for_each(|called| called.bytes = None);
            }
            reason.command.take_if(|_| declared.is_some() || self.runs_in_node);
            call.recorded = Some(reason);
        }
        let command = Command::Call(Call { decision: Some(decision), ..call }).into();
        let next = predicted(context, self.known, next);
        Ok(if steps.is_empty() {
            Decided::Command { command, next }
        } else {
            Decided::WithSteps { command, next, steps }
        })
    }
}

/// Returns the reason for a history. A change together with other agents counts as an effect, so rewinds skip it.
fn reason_of(call: &Call, is_step: bool, atomic_calls: &[EffectKind]) -> Reason {
    let caller = if let (Caller::Agent(id), true) = (&call.caller, is_step) { Some(id.stored()) } else { None };
    let of_batch = call.atomic.iter().flat_map(|atomic| atomic.together.iter().cloned());
    let (mut together, reason) = (Vec::new(), call.reason());
    for agent in caller.into_iter().chain(atomic_calls.iter().map(EffectKind::target)).chain(of_batch) {
        together.extend((together.len() < MAX_TOGETHER && !together.contains(&agent)).then_some(agent));
    }
    match together.is_empty() {
        true => reason,
        false => Reason {
            sender: Some(Some(Sender::together(reason.sender.flatten(), together))),
            is_effect: true,
            ..reason
        },
    }
}
