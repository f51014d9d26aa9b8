//! The messages that nodes exchange about names, and the inputs and outputs of a
//! [`Directory`](super::directory::Directory).
//!
//! Each name hashes to a *slot*. The slot's *registrar* is the node that owns it, and two other nodes keep *copies*
//! (replicas) of it. A *run* is one execution of a worker, identified by its *host* (the node that executes it) and by
//! a *token* (a number that increases with each run). The *list* is the cluster's committed list of nodes. A node's
//! *view* is the version of the list that the node currently uses. A *registration* gives a name to a worker. It lasts
//! until the name is freed, and can span several runs. A name's *record* describes its registration and its current
//! run. A *report* is the data that a node sends to a registrar about that registrar's slots.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use super::history::History;
use super::run::{Bytes, Name, ProcessId, Record, Run, Time};
use super::slot_state::SlotState;
use super::slots::{List, Slot};

/// Identifies a waiting request, so that its answer reaches the right caller.
pub(crate) type Ticket = u64;

/// The timeout of a [`Call::Watch`]. When it expires, the watcher gets the name's current run, even if the run has not
/// changed.
pub(crate) const WATCH_TIME: Duration = Duration::from_secs(20);

wire! {
    /// A request to another node. Add new variants only at the end, both here and in [`Answer`], because nodes with
    /// other program versions identify each variant by its position.
    #[derive(Eq)]
    pub(crate) enum Call {
        // Calls to the name's registrar.
        Register { name: Name, args: Bytes },
        /// Requests a name for a worker that already runs on the calling node. The caller has chosen the run's token.
        Attach { name: Name, run: Run, replace: bool },
        Find { name: Name },
        Unregister { name: Name },
        /// Waits until the name's run differs from `known`, and then answers `Found`. The registrar also answers after
        /// [`WATCH_TIME`], so that it does not keep a call forever if the caller no longer exists. If the answer is
        /// `Elsewhere`, the caller must ask again.
        Watch { name: Name, known: Option<Run> },
        /// Reports that a worker has ended on its host. If `again` is true, the worker must be restarted.
        Over { name: Name, record: Record, again: bool },
        // Calls to any node.
        /// Lists one page of the names whose registrar is the called node. The names are ordered by (slot, name). The
        /// page starts after the name `after`, which does not have to be registered any more.
        ///
        /// A caller that fetches all pages from all nodes gets each name exactly once, provided that no node joins or
        /// leaves meanwhile. If a node does join or leave, a slot may change its registrar between two pages. Suppose
        /// that the slot moves from node A to node B. If the caller asks B before the move and A after it, the slot's
        /// names are missing. If the caller asks A before the move and B after it, the names appear twice. A name that
        /// is registered or freed during the listing may or may not appear. A node that is taking over slots answers
        /// only after the takeover.
        Names { after: Option<Name>, limit: u32 },
        // Calls from a registrar.
        /// Asks the called node to report its data on the calling registrar's slots. The report starts at the position
        /// `from`. `stamp` is the id of the caller's view. `since` holds the ids of the caller's recent views. If the
        /// caller owned a slot in all of those views, it already has the slot's data, so the report skips that slot. If
        /// `since` is empty, the report covers all of the caller's slots.
        Ask { stamp: u64, since: Vec<u64>, from: Option<Cursor> },
        /// Unused. It keeps the numbers of the later variants.
        CopyOne(Changes),
        End { name: Name, run: Run, why: EndReason },
        /// Pauses the worker between two messages and requests its state, so that the worker can move to the
        /// registrar's node. The answer is `Done` if the worker refuses to move, and `Found` if the worker is not on
        /// the called node.
        HandOver { name: Name, run: Run },
        /// Replicates changes in several slots to a node that keeps copies of these slots.
        Copy(Vec<Changes>),
    }
}

wire! {
    /// The position at which a report continues. The report continues in `slot`, with the name that follows `after`.
    /// All later slots come next. If `after` is `None`, the report continues with the first name in `slot`.
    #[derive(Eq, PartialOrd, Ord)]
    pub(crate) struct Cursor {
        pub(crate) slot: Slot,
        pub(crate) after: Option<Name>,
    }
}

wire! {
    /// The changes to one slot, for a node that keeps a copy of the slot. Changes that do not fit into one message are
    /// sent in parts. The receiver applies them when all parts have arrived.
    #[derive(Eq)]
    pub(crate) struct Changes {
        /// The index of this part, starting at 0.
        pub(crate) part: u32,
        pub(crate) has_more: bool,
        pub(crate) slot: Slot,
        pub(crate) revision: u64,
        /// The version of the slot that the copy must have before it applies the changes. If `None`, the changes are a
        /// full snapshot of the slot's records. A slot's version increases with each change.
        pub(crate) since: Option<u64>,
        pub(crate) version: u64,
        /// The slot's history of ended registrations. Only the first part carries it; in later parts, it is empty.
        pub(crate) history: History,
        /// The changed names. A name without a record was removed.
        pub(crate) names: Vec<(Name, Option<Record>)>,
    }
}

wire! {
    #[derive(Eq)]
    pub(crate) enum Answer {
        /// Nothing was done. According to the called node's list, either another node is the registrar, or the caller
        /// is not allowed to make this call.
        Elsewhere { revision: u64 },
        /// Nothing was done. The called node cannot reach the cluster group (the Raft group that stores the list), so
        /// it is not allowed to make decisions about names.
        CutOff,
        Registered(Run),
        Taken(Run),
        /// The worker did not start, and its name is free. The text is the reason.
        StartFailed(Name),
        /// The token in an `Attach` call was too low. It must be higher than the slot's version, which comes from the
        /// same counter as the tokens. The caller must retry with a token greater than `above`.
        TooLow { above: u64 },
        Found(Option<Run>),
        /// One page of names, limited by the requested `limit` and by the maximum message size. If `has_more` is true,
        /// request the next page, with the last name of this page as `after`.
        Names { names: Vec<(Name, Run)>, has_more: bool },
        /// The answer to `Call::Unregister`: the registration that was ended by the call, or `None` if the name was not
        /// registered.
        Unregistered(Option<Run>),
        /// The outcome is unknown, because the called node is no longer the registrar. If the request did succeed, the
        /// name now belongs to the run in this answer, or to a later run.
        Lost(Option<Run>),
        Done,
        /// One part of a report. `next` is the position at which the report continues. If the last slot in `slots` is
        /// incomplete, this position is inside that slot.
        Report { stamp: u64, slots: Vec<SlotReport>, next: Option<Cursor> },
        /// Unused. It keeps the numbers of the later variants.
        CopiedOne(Option<u64>),
        State(Option<Bytes>),
        /// The answer to [`Call::Copy`]: one outcome per slot, in the same order as in the call.
        Copied(Vec<Copied>),
    }
}

/// One part of a report: the reported slots, and the position at which the report continues.
pub(crate) type Report = (Vec<SlotReport>, Option<Cursor>);

impl Changes {
    /// The approximate size of these changes in a message, in bytes.
    pub(crate) fn bytes(&self) -> usize {
        let names = self.names.iter().map(|(name, record)| Self::bytes_of(name, record.as_ref()));
        size_of::<Self>() + self.history.bytes() + names.sum::<usize>()
    }

    /// The approximate size of one name with its record. A name without a record still takes the fixed size of a
    /// record.
    pub(crate) fn bytes_of(name: &Name, record: Option<&Record>) -> usize {
        record.map_or(size_of::<(Name, Record)>() + name.len(), |record| record.bytes(name))
    }
}

wire! {
    /// The outcome of sending a slot's changes to a node that keeps a copy.
    #[derive(Copy, Eq)]
    pub(crate) enum Copied {
        /// The version that the copy has now. If `None`, the copy needs a full snapshot of the slot.
        Has(Option<u64>),
        /// The part was stored, and more parts must follow.
        Part,
        /// Nothing was stored. According to the called node's list, the caller is not the slot's registrar.
        Nothing,
    }
}

wire! {
    /// A node's report on a slot.
    #[derive(Eq)]
    pub(crate) struct SlotReport {
        pub(crate) slot: Slot,
        /// The slot state that the node stores, either because it was the slot's registrar or because it keeps a copy.
        /// The state may be stale.
        pub(crate) state: Option<SlotState>,
        /// The workers that run on the node.
        pub(crate) runs: Vec<(Name, Record)>,
        /// Runs that have requested their names from the registrar, and have no answer yet. Such a run may already own
        /// its name, because the answer may be in flight.
        pub(crate) attaching: Vec<Run>,
        /// Registrations whose workers ran on the node and have ended permanently.
        pub(crate) over: Vec<Run>,
    }
}

wire! {
    /// The reason for which a worker must end.
    #[derive(Copy, Eq, PartialOrd, Ord)]
    pub(crate) enum EndReason {
        Unregistered,
        /// An existing task has taken over the name with `Call::Attach`.
        Replaced,
        /// The worker has lost its name. While nodes could not reach each other, either another worker got the same
        /// name, or the name was unregistered.
        Conflict,
        /// The worker continues on another node, and takes its state along.
        Moved,
    }
}

/// An input of a [`Directory`](super::directory::Directory).
#[derive(Debug, Clone)]
pub(crate) enum Event {
    // The list of nodes has changed.
    List(Arc<List>),
    // A linearizable read of the list has completed. The read started at `begun`. If it returned a new list, a `List`
    // event precedes this event.
    Read { begun: Time },
    // The set of silent nodes has changed. A node is silent if this node currently gets no response from it.
    Silent(BTreeSet<ProcessId>),
    Called { ticket: Ticket, from: ProcessId, call: Call },
    // A call has completed. If `answer` is `None`, the call timed out, and its outcome is unknown.
    Answered { id: u64, answer: Option<Answer> },
    // A task on this node needs a name for its inbox.
    Attach { ticket: Ticket, name: Name, replace: bool },
    // The outcome of `Effect::Start`. An error says why the worker did not start.
    Started { name: Name, token: u64, result: Result<(), Name> },
    // A worker on this node has ended, on request or on its own. If `again` is true, the worker may have to be
    // restarted, on any node.
    Ended { name: Name, token: u64, again: bool },
    // The two outcomes of `Effect::Freeze`. With `Stays`, the worker refuses to move and keeps running. With `Frozen`,
    // the worker has paused and returns its state.
    Stays { name: Name, token: u64 },
    Frozen { name: Name, token: u64, state: Option<Bytes> },
    // This node's lease (its time-limited permission to run workers) is about to expire, so a watchdog has ordered all
    // workers to end.
    LeaseUsedUp,
    // The periodic timer has fired.
    Tick,
    // Lets the directory continue its remaining work when there is no other event.
    More,
}

/// An action that the directory's caller must perform.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Effect {
    // The recipient can be this node.
    Call { id: u64, to: ProcessId, call: Call },
    Reply { ticket: Ticket, answer: Answer },
    // Starts a worker. For a restart or a move, `previous` is the token of the run before this one.
    Start { name: Name, token: u64, args: Bytes, state: Option<Bytes>, previous: Option<u64> },
    End { name: Name, token: u64, why: EndReason },
    // Pauses a worker between two messages, and gets its state.
    Freeze { name: Name, token: u64 },
    // Resumes a paused worker.
    Resume { name: Name, token: u64 },
    // Ends all workers of the registry before the deadline `by`.
    Stop { by: Time },
}

#[cfg(all(test, feature = "fleet"))]
mod tests {
    use raft_fleet::batched_comm::{Wire, encode};

    use super::*;

    #[test]
    fn the_numbers_of_calls_and_answers_do_not_change() {
        fn number<T: Wire>(value: &T) -> u8 {
            let bytes = encode(value).unwrap();
            bytes[bytes.len() - size_of::<T::Archived>()]
        }
        let (name, run) = (Name::from("a"), Run { token: 1, host: ProcessId { node_id: 1, boot: 1 } });
        let calls = [Call::Find { name: name.clone() }, Call::HandOver { name, run }, Call::Copy(Vec::new())];
        assert_eq!(calls.map(|call| number(&call)), [2, 10, 11]);
        let answers = [Answer::Done, Answer::CopiedOne(None), Answer::State(None), Answer::Copied(Vec::new())];
        assert_eq!(answers.map(|answer| number(&answer)), [10, 12, 13, 14]);
    }

    #[test]
    fn a_message_is_at_most_as_long_as_estimated() {
        let run = Run { token: 1, host: ProcessId { node_id: 1, boot: 1 } };
        for (name_bytes, args_bytes) in [(4, 0), (5, 1), (30, 100), (255, 3_000)] {
            let names = (0..1_000).map(|number| Name::from(format!("{number:0name_bytes$}")));
            let record = || Record { origin: run, run, args: Some(vec![7; args_bytes].into()) };
            let records: Vec<_> = names.map(|name| (name, record())).collect();
            let counted: usize = records.iter().map(|(name, record)| record.bytes(name)).sum();
            let state = SlotState { records: records.iter().cloned().collect(), ..SlotState::default() };
            let report =
                SlotReport { slot: Slot(0), state: Some(state), runs: records, attaching: vec![], over: vec![] };
            let answer = Answer::Report { stamp: 0, slots: vec![report], next: None };
            let sent = encode(&answer).unwrap().len();
            assert!(sent <= 2 * counted + 1_000, "sent {sent} bytes; the estimate is 2 * {counted} bytes");
        }
    }

    #[test]
    fn removed_names_count_with_the_space_that_they_take() {
        let names = (0..1_000).map(|number| (Name::from(format!("{number:04}")), None)).collect();
        let (slot, history) = (Slot(0), History::default());
        let gone = Changes { part: 0, has_more: false, slot, revision: 0, since: None, version: 1, history, names };
        let counted = gone.bytes();
        let sent = encode(&Call::Copy(vec![gone])).unwrap().len();
        assert!(sent <= counted + 1_000, "sent {sent} bytes; the estimate is {counted} bytes");
    }
}
