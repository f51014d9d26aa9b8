//! The outbox of the *directory*, which is the state machine that manages a node's worker names. The outbox tracks the
//! in-flight calls to other nodes, and collects the effects that result from the current event. An effect is an action
//! that the directory's caller must perform.

use std::collections::{BTreeMap, BTreeSet};

use super::{Answer, Call, Cursor, Effect, Name, ProcessId, Run, Slot, Ticket};

/// Identifies a *run* (one execution of a worker) on this node. The fields are the name's slot (a hash bucket of
/// names), the name, and the run's token, a number that increases with each run. The key includes the token because a
/// name can briefly have two runs on one node: the old run is ending while the new run waits for the name.
pub(super) type Key = (Slot, Name, u64);

/// Identifies one requested part of a *report*, in which another node sends its data about this node's slots. This node
/// requests reports from all nodes in one round, called an *inquiry*.
///
/// The first field is the number of the inquiry. The second is `true` if the report covers all slots, and `false` if it
/// covers only those that changed their owner. The third is the position at which the part starts.
pub(super) type Asked = (u64, bool, Option<Cursor>);

/// Describes an in-flight call. The outbox does not send a call if an equal one is already in flight.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum PendingCall {
    /// A request for a report. See [`Asked`].
    Ask(ProcessId, Asked),
    /// Replicates the changes in these slots to the given node. The number distinguishes this call from earlier calls.
    Copy(u64, ProcessId, Vec<Slot>),
    End(Name, Run),
    HandOver(Name, Run),
    /// A call about a run on this node, sent to the node that owns the run's name.
    Run(Key),
}

/// The output of a directory.
#[derive(Debug, Default)]
pub(super) struct Outbox {
    calls: BTreeMap<u64, PendingCall>,
    /// The values of `calls`.
    in_flight: BTreeSet<PendingCall>,
    last_call: u64,
    pub(super) effects: Vec<Effect>,
}

impl Outbox {
    pub(super) fn reply(&mut self, ticket: Ticket, answer: Answer) {
        self.effects.push(Effect::Reply { ticket, answer });
    }

    pub(super) fn call(&mut self, to: ProcessId, sent: PendingCall, call: Call) {
        if self.in_flight.insert(sent.clone()) {
            self.last_call += 1;
            self.calls.insert(self.last_call, sent);
            self.effects.push(Effect::Call { id: self.last_call, to, call });
        }
    }

    /// The id of the next call.
    pub(super) fn next_id(&self) -> u64 {
        self.last_call + 1
    }

    /// Removes and returns a call that was answered or has timed out.
    pub(super) fn ended(&mut self, id: u64) -> Option<PendingCall> {
        let sent = self.calls.remove(&id)?;
        self.in_flight.remove(&sent);
        Some(sent)
    }

    pub(super) fn calls(&self) -> usize {
        self.calls.len()
    }
}
