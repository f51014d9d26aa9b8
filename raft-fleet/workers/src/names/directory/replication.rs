//! Replicates the slots (hash buckets of names) that this node owns. The owner of a slot is called its *registrar*. A
//! slot's replicas on other nodes are called *copies*. A change takes effect only when the copies have stored it.
//!
//! One message carries the changes to many slots. Only a few messages may be in flight to each node. When this limit is
//! reached, further changes for that node are batched into the next message. So the cost per name falls when many names
//! are registered at the same time.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::super::copies::Copies;
use super::{
    Answer, BySlot, Call, Copied, EndReason, MAX_RETRIES, Mode, Name, Nodes, Outbox, PendingCall, ProcessId,
    REPORT_TIMEOUT, Run, Slot, States, Ticket, next_batch,
};

/// The maximum number of messages in flight to one node. A higher limit would make the batches smaller. With a limit of
/// 1, a single lost message would delay all changes.
pub(super) const MAX_MESSAGES: usize = 2;
/// The maximum number of slots in one message. The receiver needs about a millisecond to store this many slots.
const MAX_SLOTS: usize = 1_024;

/// The action to perform once the copies have stored a change.
#[derive(Debug)]
pub(super) enum OnCopied {
    Reply(Ticket, Answer),
    End(Name, Run, EndReason),
}

/// The changes that wait to be sent to one node.
#[derive(Debug, Default)]
struct Queue {
    /// The number of messages in flight.
    in_flight: usize,
    /// Slots with changes that the node does not have.
    waiting: BTreeSet<Slot>,
    /// The slot at which the next message starts. Slots are sent in round-robin order, so that no slot starves.
    next: Slot,
}

impl Queue {
    fn take_next(&mut self) -> Option<Slot> {
        let slot = self.waiting.range(self.next..).next().or_else(|| self.waiting.first()).copied()?;
        self.waiting.remove(&slot);
        self.next = Slot(slot.0.wrapping_add(1));
        Some(slot)
    }
}

/// The copies of this registrar's slots, and the changes that still have to be sent to them.
#[derive(Debug, Default)]
pub(super) struct Replication {
    copies: BySlot<Copies<OnCopied>>,
    /// Slots that this node has just taken over. It has not replicated their records yet.
    opened: BTreeSet<Slot>,
    /// Slots whose copies may have to move to other nodes, because the list of nodes has changed.
    misplaced: BTreeSet<Slot>,
    /// Slots with copies that are not up to date.
    behind: BTreeSet<Slot>,
    last_retried: Option<Slot>,
    queues: BTreeMap<ProcessId, Queue>,
    /// Nodes to which more messages may be sent now.
    ready: BTreeSet<ProcessId>,
}

impl Replication {
    pub(super) fn open(&mut self, slots: BTreeSet<Slot>) {
        self.opened.extend(slots);
    }

    /// Whether this node has just taken over the slot and has not started to replicate it. Returns `true` at most once
    /// per takeover.
    pub(super) fn take_unreplicated(&mut self, slot: Slot) -> bool {
        self.opened.remove(&slot) && self.copies.get(slot).is_none()
    }

    pub(super) fn is_misplaced(&self, slot: Slot) -> bool {
        self.misplaced.contains(&slot)
    }

    /// Marks the copies of all slots as possibly misplaced. Called when the list of nodes has changed.
    pub(super) fn mark_misplaced(&mut self) {
        self.misplaced = self.copies.slots().collect();
    }

    /// Slots whose copies are not up to date.
    pub(super) fn behind(&self) -> Vec<Slot> {
        self.behind.iter().copied().collect()
    }

    /// Returns the next batch of slots whose copies are not up to date, so that their replication is retried.
    pub(super) fn next_behind(&mut self) -> Vec<Slot> {
        next_batch(&self.behind, &mut self.last_retried, MAX_RETRIES)
    }

    /// The total length of all nodes' queues. A slot counts once for each node that is waiting for its changes.
    pub(super) fn waiting(&self) -> usize {
        self.queues.values().map(|queue| queue.waiting.len()).sum()
    }

    /// Called when `node` has lost its copies. Forgets which versions of the slots that node has confirmed as stored,
    /// so that the node gets all records again.
    pub(super) fn distrust_all(&mut self, node: ProcessId) {
        self.copies.values_mut().for_each(|copies| copies.distrust(node));
    }

    /// Forgets which version of `slot` the given node has confirmed. Call this if that node's copy may differ from the
    /// confirmed version.
    pub(super) fn distrust(&mut self, node: ProcessId, slot: Slot) {
        if let Some(copies) = self.copies.get_mut(slot) {
            copies.distrust(node);
            self.behind.insert(slot);
        }
    }

    /// Records that `names` changed in the slot's new `version`. The action `then` waits until the copies have stored
    /// the change.
    pub(super) fn change(&mut self, nodes: &Nodes, slot: Slot, version: u64, names: &[Name], then: Option<OnCopied>) {
        let copies = self.copies.get_or_insert_with(slot, || Copies::new(nodes.copies(slot)));
        copies.change(version, names.iter().cloned());
        copies.wait(version, nodes.now, then);
    }

    fn assign(&mut self, nodes: &Nodes, slot: Slot) {
        if self.misplaced.remove(&slot)
            && let Some(copies) = self.copies.get_mut(slot)
        {
            copies.assign(nodes.copies(slot));
        }
    }

    /// Queues the changes of a slot for its copies. Returns the actions that no longer have to wait for the copies.
    pub(super) fn replicate(&mut self, nodes: &Nodes, states: &States, slot: Slot) -> Vec<OnCopied> {
        self.assign(nodes, slot);
        let (Some(copies), Some(state)) = (self.copies.get(slot), states.get(slot)) else {
            self.behind.remove(&slot);
            return Vec::new();
        };
        for node in copies.unsent(state.version) {
            self.queues.entry(node).or_default().waiting.insert(slot);
            self.ready.insert(node);
        }
        self.release(nodes, states, slot)
    }

    /// Returns the actions that no longer have to wait for the slot's copies.
    pub(super) fn release(&mut self, nodes: &Nodes, states: &States, slot: Slot) -> Vec<OnCopied> {
        self.assign(nodes, slot);
        let Some(copies) = self.copies.get_mut(slot) else { return Vec::new() };
        // A consistent registry (one in which no name ever has two workers) waits for the slot's two copies without a
        // timeout. With a timeout, the next registrar might miss an acknowledged change. If a copy's node does not
        // answer, the wait ends in one of two ways: a new list of nodes assigns the copy to another node, or this
        // node's lease (its time-limited permission to assign names) expires.
        let done = match nodes.mode {
            Mode::Available => copies.done(nodes.now, REPORT_TIMEOUT, |node| nodes.is_silent(node)),
            Mode::Consistent => copies.done(nodes.now, Duration::MAX, |_| false),
        };
        if copies.are_current(states.version(slot)) {
            self.behind.remove(&slot);
        } else {
            self.behind.insert(slot);
        }
        done
    }

    /// Sends the queued changes to each node that has fewer than [`MAX_MESSAGES`] messages in flight.
    pub(super) fn send(&mut self, nodes: &Nodes, states: &States, out: &mut Outbox, max_bytes: usize) {
        for to in std::mem::take(&mut self.ready) {
            while let Some(queue) = self.queues.get_mut(&to).filter(|queue| queue.in_flight < MAX_MESSAGES) {
                let (id, mut slots, mut changes, mut bytes) = (out.next_id(), Vec::new(), Vec::new(), 0);
                while slots.len() < MAX_SLOTS
                    && bytes < max_bytes / 2
                    && let Some(slot) = queue.take_next()
                {
                    let (Some(copies), Some(state)) = (self.copies.get_mut(slot), states.get(slot)) else { continue };
                    let Some(change) = copies.send(to, id, (slot, nodes.revision()), state, max_bytes) else {
                        continue;
                    };
                    bytes += change.bytes();
                    slots.push(slot);
                    changes.push(change);
                }
                if slots.is_empty() {
                    if queue.in_flight == 0 {
                        self.queues.remove(&to);
                    }
                    break;
                }
                queue.in_flight += 1;
                out.call(to, PendingCall::Copy(id, to, slots), Call::Copy(changes));
            }
        }
    }

    /// Handles the answer to a message. Returns the slots for which the call succeeded. These slots may have further
    /// changes that still have to be sent.
    pub(super) fn answered(&mut self, id: u64, node: ProcessId, slots: Vec<Slot>, answer: Option<Answer>) -> Vec<Slot> {
        if let Some(queue) = self.queues.get_mut(&node) {
            queue.in_flight -= 1;
            self.ready.insert(node);
        }
        let outcomes = if let Some(Answer::Copied(outcomes)) = answer { outcomes } else { Vec::new() };
        // Treat a missing outcome as a failure. Failed slots are retried on the next tick.
        let mut outcomes = outcomes.into_iter();
        let mut needs_more = |slot: &Slot| {
            let outcome = outcomes.next().unwrap_or(Copied::Nothing);
            self.copies.get_mut(*slot).is_some_and(|copies| copies.answered(node, id, outcome))
        };
        slots.into_iter().filter(|slot| needs_more(slot)).collect()
    }

    /// Stops replicating the slots that this node no longer owns.
    pub(super) fn close(&mut self, nodes: &Nodes, out: &mut Outbox) {
        for slot in self.copies.slots().filter(|slot| !nodes.is_open(*slot)).collect::<Vec<_>>() {
            self.behind.remove(&slot);
            for then in self.copies.remove(slot).into_iter().flat_map(Copies::into_waiting) {
                match then {
                    OnCopied::Reply(ticket, Answer::Registered(run)) => out.reply(ticket, Answer::Lost(Some(run))),
                    OnCopied::Reply(ticket, _) => out.reply(ticket, Answer::Lost(None)),
                    OnCopied::End(..) => {}
                }
            }
        }
        self.opened.retain(|slot| nodes.is_open(*slot));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    impl Replication {
        /// The largest number of messages that are in flight to any one node.
        pub(crate) fn most_messages(&self) -> usize {
            self.queues.values().map(|queue| queue.in_flight).max().unwrap_or(0)
        }

        pub(crate) fn is_idle(&self) -> bool {
            self.queues.is_empty()
        }

        /// Resets the replication state, as if another node had owned the slot in the meantime.
        pub(crate) fn reopen(&mut self, slot: Slot) {
            self.copies.retain(|_| false);
            self.opened.insert(slot);
        }
    }
}
