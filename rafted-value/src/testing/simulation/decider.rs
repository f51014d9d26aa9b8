//! The decider of the simulated group, whose value is a list. A *decider* runs on the leader before a command is
//! written to the log, and may add a *decision* to the command. This decider uses random numbers, as the handler of an
//! agent in `dist-agent` may do.
//!
//! A *name* is a random number that identifies one state of the list. A decision is made for a command that appends an
//! item, and contains two names. The first identifies the state that the decider saw. The second is a new name for the
//! state after the append. The value applies the command only if the list still has the first name. A decision also
//! records the list's length, so that the test can detect a command that runs on the wrong state.
//!
//! Some appends enter the log without a decision. After such an append, the list has no name, so the value cannot
//! recognize the state that the decider saw. Two rules then replace the comparison of names. The leader may decide only
//! while no other command is in flight. And its decision is valid only in the term in which it was made.

use checked_locks::Mutex;

use super::checker::Observer;
use super::plant::Plant;
use super::value::{Chain, ChainChange, ChainDecision, Order, StateName};
use crate::runtime::random_range;
use crate::value::decider::{Candidate, Decider, Decision, Round};

/// One in `UNDECIDED_EVERY` appends enters the log without a decision.
const UNDECIDED_EVERY: u64 = 8;

/// The decider of one replica.
#[derive(Debug, Default)]
pub(crate) struct ChainDecider {
    plan: Mutex<Plan>,
}

#[derive(Debug)]
struct Plan {
    /// The number of the last round (batch of commands) that had an append.
    last: u64,
    after: After,
}

/// The state that the list will have once all commands in flight are applied.
#[derive(Debug, Clone, Copy)]
enum After {
    Applied,
    Predicted { since: u64, name: u64, length: u64 },
    Unknown,
}

impl Default for Plan {
    fn default() -> Self {
        Self { last: 0, after: After::Applied }
    }
}

impl Decider<Chain> for ChainDecider {
    fn decide(&self, round: &Round<'_, Chain>, commands: Vec<Candidate<Order>>) {
        let mut plan = self.plan.lock();
        for candidate in commands {
            let place = candidate.place;
            round.decided(place, plan.decide_one(round, candidate));
        }
    }
}

impl Plan {
    fn decide_one(&mut self, round: &Round<'_, Chain>, candidate: Candidate<Order>) -> Decision<Order> {
        let Candidate { command, rejected_in, .. } = candidate;
        let ChainChange::Append(item) = command.change else { return Decision::Unchanged };
        if let After::Predicted { since, .. } = self.after
            && rejected_in >= Some(since)
        {
            self.after = After::Applied;
        }
        let is_alone = self.last <= round.ended();
        if is_alone {
            self.after = After::Applied;
        }
        if item % UNDECIDED_EVERY == 0 {
            (self.last, self.after) = (round.number(), After::Unknown);
            return Decision::Unchanged;
        }
        let context = round.context();
        let plant = context.environment::<Observer>().map(|observer| observer.plant);
        let (since, name, length) = match self.after {
            After::Unknown if plant != Some(Plant::DecideTooEarly) => return Decision::Later,
            After::Predicted { since, name, length } => (since, name, length),
            After::Applied | After::Unknown => {
                let Some((name, length)) = round.read(|chain| (chain.name, chain.items.len() as u64)) else {
                    return Decision::Later;
                };
                (round.number(), name, length)
            }
        };
        let on = match name {
            0 if (is_alone && round.is_current()) || plant == Some(Plant::DecideTooEarly) => {
                StateName::Unnamed { term: context.term() }
            }
            0 => return Decision::Later,
            name => StateName::Named(name),
        };
        let name = random_range(1..u64::MAX);
        (self.last, self.after) = (round.number(), After::Predicted { since, name, length: length + 1 });
        let mut decision = ChainDecision { on, name, seen: length };
        if let (StateName::Unnamed { term }, Some(observer)) = (on, context.environment::<Observer>()) {
            decision = observer.checker.late_decision(term, decision).unwrap_or(decision);
        }
        Decision::Decided(Order { decision: Some(decision), ..command })
    }
}
