//! The encoding of a [`Command`]. A released variant can get no further field, so one command may have several
//! variants. A sender chooses the oldest one that can carry its command. **Add variants only at the end.**

use raft_kv::{RowChanges, Terms};

use crate::caller::Caller;
use crate::stored::command::{AtomicParts, Call, Command};
use crate::stored::conversion::OldBatch;
use crate::stored::effects::outbox::{EffectId, OutboxEpoch};
use crate::stored::effects::{EffectKind, VersionedCommand};
use crate::stored::history::{Reason, RewindRequest};
use crate::stored::message::{ClaimRequest, DecidedTimeout, Decision, Repair, Restore, Settlement, UserCommand};
use crate::stored::sender::{BoundSender, Sender};

// Decisions, with the parts that the log has beside them.
type CallParts = (Decision, Option<Box<RowChanges>>, Option<Box<Reason>>, Box<Terms>);
type TimeoutParts = (DecidedTimeout, Option<Box<RowChanges>>, Box<Terms>);
type ConvertedParts = (Decision, Option<Box<RowChanges>>, Option<Box<Terms>>);

rafted_value::messages! {
    /// A [`Command`] in logs and messages.
    pub enum AgentCommand {
        /// A call from an unknown caller.
        User(UserCommand),
        Drop { incarnation: u64 },
        Settle { epoch: OutboxEpoch, done: Vec<u64>, dead: Vec<(u64, String)> },
        Restore(Restore),
        /// A decided call. The box must come first: another order would make this variant larger, and every encoded
        /// command takes as much space as the largest variant.
        Decided { decision: Box<Decision>, command: UserCommand },
        DecidedTimeout(Box<DecidedTimeout>),
        /// A call from Rust code.
        FromProgram(UserCommand),
        /// A call from any other caller.
        From { sender: Box<Sender>, command: UserCommand },
        Claim(Box<ClaimRequest>),
        /// A repair of all dead letters.
        DeadLetters { incarnation: u64, send: bool },
        RestoreHeld(Restore),
        Release { sends_effects: bool },
        RequireNewestFormat,
        Repair { incarnation: u64, repair: Repair, id: String },
        /// A call that must not add data. `sender` is `None` for Rust code.
        WithoutGrowth { sender: Box<Option<Sender>>, command: UserCommand },
        DecidedWithRows { decision: Box<(Decision, Box<RowChanges>)>, command: UserCommand },
        TimeoutWithRows(Box<DecidedTimeout>, Box<RowChanges>),
        OrElse(EffectId),
        /// A decided call of an agent with a history.
        Recorded { decision: Box<(Decision, Option<Box<RowChanges>>, Reason)>, command: UserCommand },
        Rewind(RewindRequest),
        Erase { incarnation: u64, force: bool },
        RewindAndRefire(RewindRequest),
        Convert(Box<OldBatch>),
        Converted(Box<ConvertedParts>),
        ReplaceEffects(Vec<(EffectKind, EffectKind)>),
        CallWithTerms { decision: Box<CallParts>, command: UserCommand },
        TimeoutWithTerms(Box<TimeoutParts>),
        OrElseWith(Box<(EffectId, VersionedCommand)>),
        /// A settlement with at least one owner.
        SettleOwned(Box<Settlement>),
        /// A client's call that creates no agent. The box has its sender, and whether it may add data.
        ForExisting { sender: Box<(Option<Sender>, bool)>, command: UserCommand },
        Forget { incarnation: u64, sender: Option<Box<Sender>> },
        End { incarnation: u64 },
        /// A settlement with its `kept_ids`.
        SettleKeepingIds(Box<(Settlement, Vec<u64>)>),
        ReleaseOf { restore: u32, sends_effects: bool },
        /// A restore with `is_held` and `undoes_after`.
        RestoreUndoing(Box<(Restore, bool, u64)>),
        /// A call with `AtomicParts`. The box also has its sender, `may_grow` and `if_exists`.
        Atomic { parts: Box<(AtomicParts, Option<Sender>, bool, bool)>, command: UserCommand },
    }
}

impl AgentCommand {
    /// A restore carries a whole agent, which may have grown through many small commands. A handler's command may be
    /// large because JSON grows when it is encoded.
    pub(crate) fn may_be_large(&self) -> bool {
        use AgentCommand::*;
        let is_undecided_call = matches!(
            self,
            User(_) | FromProgram(_) | From { .. } | WithoutGrowth { .. } | ForExisting { .. } | Atomic { .. }
        );
        is_undecided_call || matches!(self, Restore(_) | RestoreHeld(_) | RestoreUndoing(_) | ReplaceEffects(_))
    }

    /// Whether this command finishes work that a shard has accepted before.
    pub(crate) fn finishes_work(&self) -> bool {
        use AgentCommand::*;
        matches!(self, Settle { .. } | SettleOwned(_) | SettleKeepingIds(_) | OrElse(_) | OrElseWith(_) | Claim(_))
            || matches!(self, Drop { .. } | End { .. })
    }

    pub(crate) fn is_query(&self) -> bool {
        matches!(self, Self::Atomic { parts, .. } if parts.0.is_query)
    }

    /// Whether this is a decided call whose handler has refused or failed.
    pub(crate) fn will_fail(&self) -> bool {
        use AgentCommand::*;
        let decision = match self {
            Decided { decision, .. } => decision,
            DecidedWithRows { decision, .. } => &decision.0,
            Recorded { decision, .. } => &decision.0,
            CallWithTerms { decision, .. } => &decision.0,
            _ => return false,
        };
        !decision.outcome.as_ref().is_ok_and(|outcome| !outcome.is_refusal())
    }

    /// Returns the user's command, if this is a call.
    pub(crate) fn called(&self) -> Option<&UserCommand> {
        use AgentCommand::*;
        match self {
            User(command) | FromProgram(command) | From { command, .. } | WithoutGrowth { command, .. } => {
                Some(command)
            }
            Decided { command, .. } | DecidedWithRows { command, .. } => Some(command),
            Recorded { command, .. } | CallWithTerms { command, .. } | ForExisting { command, .. } => Some(command),
            _ => None,
        }
    }
}

impl From<AgentCommand> for Command {
    fn from(command: AgentCommand) -> Self {
        use AgentCommand::*;
        let timeout = |timeout: self::DecidedTimeout, rows, terms| {
            Self::Timeout(self::DecidedTimeout { decision: join(timeout.decision, rows, terms), ..timeout })
        };
        match command {
            User(command) => Self::Call(Call::new(Caller::Unknown, command)),
            FromProgram(command) => Self::Call(sent_call(None, command)),
            From { sender, command } => Self::Call(sent_call(Some(*sender), command)),
            WithoutGrowth { sender, command } => Self::Call(Call { may_grow: false, ..sent_call(*sender, command) }),
            ForExisting { sender, command } => {
                Self::Call(Call { if_exists: true, may_grow: sender.1, ..sent_call(sender.0, command) })
            }
            Atomic { parts, command } => {
                let (atomic, sender, may_grow, if_exists) = *parts;
                Self::Call(Call { atomic: Some(Box::new(atomic)), may_grow, if_exists, ..sent_call(sender, command) })
            }
            Decided { decision, command } => decided_call(*decision, None, command),
            DecidedWithRows { decision, command } => {
                decided_call(join(decision.0, Some(decision.1), None), None, command)
            }
            Recorded { decision, command } => {
                decided_call(join(decision.0, decision.1, None), Some(decision.2), command)
            }
            CallWithTerms { decision, command } => {
                let (decision, rows, reason, terms) = *decision;
                decided_call(join(decision, rows, Some(terms)), reason.map(|reason| *reason), command)
            }
            DecidedTimeout(decided) => timeout(*decided, None, None),
            TimeoutWithRows(decided, rows) => timeout(*decided, Some(rows), None),
            TimeoutWithTerms(parts) => timeout(parts.0, parts.1, Some(parts.2)),
            Drop { incarnation } => Self::Drop { incarnation },
            End { incarnation } => Self::End { incarnation },
            Erase { incarnation, force } => Self::Erase { incarnation, force },
            Forget { incarnation, sender } => Self::Forget { incarnation, sender },
            Rewind(request) => Self::Rewind { request, refires: false },
            RewindAndRefire(request) => Self::Rewind { request, refires: true },
            Restore(saved) => Self::Restore { saved, is_held: false, undoes_after: None },
            RestoreHeld(saved) => Self::Restore { saved, is_held: true, undoes_after: None },
            RestoreUndoing(parts) => Self::Restore { saved: parts.0, is_held: parts.1, undoes_after: Some(parts.2) },
            Release { sends_effects } => Self::Release { sends_effects, restore: None },
            ReleaseOf { restore, sends_effects } => Self::Release { sends_effects, restore: Some(restore) },
            Convert(batch) => Self::Convert(batch),
            Converted(parts) => Self::Converted(join(parts.0, parts.1, parts.2)),
            Settle { epoch, done, dead } => Self::Settle(Settlement::new(epoch, done, dead)),
            SettleOwned(settlement) => Self::Settle(*settlement),
            SettleKeepingIds(parts) => Self::Settle(Settlement { kept_ids: parts.1, ..parts.0 }),
            Claim(request) => Self::Claim(request),
            OrElse(effect) => Self::OrElse { effect, completed: None },
            OrElseWith(parts) => Self::OrElse { effect: parts.0, completed: Some(parts.1) },
            DeadLetters { incarnation, send } => Self::Repair {
                incarnation,
                repair: if send { self::Repair::Send } else { self::Repair::Drop },
                id: None,
            },
            Repair { incarnation, repair, id } => Self::Repair { incarnation, repair, id: Some(id) },
            ReplaceEffects(pairs) => Self::ReplaceEffects(pairs),
            RequireNewestFormat => Self::RequireNewestFormat,
        }
    }
}

impl From<Command> for AgentCommand {
    fn from(command: Command) -> Self {
        match command {
            Command::Call(call) => encode_call(call),
            Command::Timeout(DecidedTimeout { decision, due }) => match split(decision) {
                (decision, rows, Some(terms)) => {
                    Self::TimeoutWithTerms(Box::new((DecidedTimeout { decision, due }, rows, terms)))
                }
                (decision, Some(rows), None) => Self::TimeoutWithRows(Box::new(DecidedTimeout { decision, due }), rows),
                (decision, None, None) => Self::DecidedTimeout(Box::new(DecidedTimeout { decision, due })),
            },
            Command::Drop { incarnation } => Self::Drop { incarnation },
            Command::End { incarnation } => Self::End { incarnation },
            Command::Erase { incarnation, force } => Self::Erase { incarnation, force },
            Command::Forget { incarnation, sender } => Self::Forget { incarnation, sender },
            Command::Rewind { request, refires: false } => Self::Rewind(request),
            Command::Rewind { request, refires: true } => Self::RewindAndRefire(request),
            Command::Restore { saved, is_held, undoes_after: Some(time) } => {
                Self::RestoreUndoing(Box::new((saved, is_held, time)))
            }
            Command::Restore { saved, is_held: false, .. } => Self::Restore(saved),
            Command::Restore { saved, is_held: true, .. } => Self::RestoreHeld(saved),
            Command::Release { sends_effects, restore: None } => Self::Release { sends_effects },
            Command::Release { sends_effects, restore: Some(restore) } => Self::ReleaseOf { restore, sends_effects },
            Command::Convert(batch) => Self::Convert(batch),
            Command::Converted(decision) => Self::Converted(Box::new(split(decision))),
            Command::Settle(mut settlement) if !settlement.kept_ids.is_empty() => {
                let kept_ids = std::mem::take(&mut settlement.kept_ids);
                Self::SettleKeepingIds(Box::new((settlement, kept_ids)))
            }
            Command::Settle(Settlement { epoch, done, dead, owner_suffixes, .. }) if owner_suffixes.is_empty() => {
                Self::Settle { epoch, done, dead }
            }
            Command::Settle(settlement) => Self::SettleOwned(Box::new(settlement)),
            Command::Claim(request) => Self::Claim(request),
            Command::OrElse { effect, completed: None } => Self::OrElse(effect),
            Command::OrElse { effect, completed: Some(completed) } => Self::OrElseWith(Box::new((effect, completed))),
            Command::Repair { incarnation, repair: repair @ (Repair::Send | Repair::Drop), id: None } => {
                Self::DeadLetters { incarnation, send: repair == Repair::Send }
            }
            // No effect has the empty id, so giving up without an id changes nothing.
            Command::Repair { incarnation, repair, id } => {
                Self::Repair { incarnation, repair, id: id.unwrap_or_default() }
            }
            Command::ReplaceEffects(pairs) => Self::ReplaceEffects(pairs),
            Command::RequireNewestFormat => Self::RequireNewestFormat,
        }
    }
}

/// `sender` is `None` for Rust code.
fn sent_call(sender: Option<Sender>, command: UserCommand) -> Call {
    let if_exists = matches!(sender, Some(Sender::IfExists { .. } | Sender::SinkIfExists { .. }));
    let (caller, answers, then) = match sender {
        None => (Caller::Program, None, None),
        Some(Sender::Bound(sender)) => {
            let BoundSender { agent, then, if_exists, instance } = *sender;
            let call = Call::new(Sender::Agent(agent).into(), command);
            return Call { then, if_exists, instance: Some(instance), ..call };
        }
        Some(Sender::Asking { agent, then }) => (Sender::Agent(agent).into(), None, Some(then)),
        Some(Sender::IfExists { agent, then }) => (Sender::Agent(agent).into(), None, then),
        Some(Sender::Sink { name, answers } | Sender::SinkIfExists { name, answers }) => {
            (Caller::Sink(name), answers, None)
        }
        Some(other) => (other.into(), None, None),
    };
    Call { answers, then, if_exists, ..Call::new(caller, command) }
}

fn decided_call(mut decision: Decision, recorded: Option<Reason>, command: UserCommand) -> Command {
    let answers = decision.answers.take().map(|effect| *effect);
    Command::Call(Call { answers, decision: Some(decision), recorded, ..Call::new(Caller::Unknown, command) })
}

fn encode_call(call: Call) -> AgentCommand {
    use AgentCommand::*;
    let Call { command, caller, answers, then, instance, if_exists, may_grow, decision, recorded, atomic } = call;
    if let Some(decision) = decision {
        return match (split(Decision { answers: answers.map(Box::new), ..decision }), recorded) {
            ((decision, rows, Some(terms)), reason) => {
                CallWithTerms { decision: Box::new((decision, rows, reason.map(Box::new), terms)), command }
            }
            ((decision, rows, None), Some(reason)) => {
                Recorded { decision: Box::new((decision, rows, reason)), command }
            }
            ((decision, Some(rows), None), None) => DecidedWithRows { decision: Box::new((decision, rows)), command },
            ((decision, None, None), None) => Decided { decision: Box::new(decision), command },
        };
    }
    let is_known = caller != Caller::Unknown;
    let sender = match (caller, instance) {
        (Caller::Agent(id), Some(instance)) => {
            Some(Sender::Bound(Box::new(BoundSender { agent: id.stored(), then, if_exists, instance })))
        }
        (Caller::Agent(id), _) if if_exists => Some(Sender::IfExists { agent: id.stored(), then }),
        (Caller::Sink(name), _) if if_exists => Some(Sender::SinkIfExists { name, answers }),
        (caller, _) if if_exists && atomic.is_none() => {
            return ForExisting { sender: Box::new((Sender::new(caller, answers, then), may_grow)), command };
        }
        (caller, _) => Sender::new(caller, answers, then),
    };
    if let Some(atomic) = atomic {
        return Atomic { parts: Box::new((*atomic, sender, may_grow, if_exists)), command };
    }
    match sender {
        sender if !may_grow => WithoutGrowth { sender: Box::new(sender), command },
        Some(sender) => From { sender: Box::new(sender), command },
        None if is_known => FromProgram(command),
        None => User(command),
    }
}

/// Takes the rows and the terms out of a decision, because the released layout of an outcome has no room for them.
fn split(mut decision: Decision) -> ConvertedParts {
    let taken = decision.outcome.as_mut().map(|outcome| (outcome.rows.take(), outcome.terms.take()));
    let (rows, terms) = taken.unwrap_or_default();
    (decision, rows, terms)
}

/// Reverses [`split`].
fn join(mut decision: Decision, rows: Option<Box<RowChanges>>, terms: Option<Box<Terms>>) -> Decision {
    if let Ok(outcome) = &mut decision.outcome {
        (outcome.rows, outcome.terms) = (rows, terms);
    }
    decision
}
