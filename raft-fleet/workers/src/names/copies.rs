//! Keeps the copies of one slot up to date. A slot is a hash bucket of names, and a copy is its replica on another
//! node. The slot has one record per name, and a version that increases with each change. The registrar (the slot's
//! owner) sends each copy the changes since the last version that the copy confirmed. At most one call per copy is in
//! flight, and large changes are split into parts that each fit into a message.

use std::collections::VecDeque;
use std::time::Duration;

use super::call::{Changes, Copied};
use super::history::History;
use super::run::{Name, ProcessId, Time};
use super::slot_state::SlotState;
use super::slots::Slot;

/// The maximum number of entries in a slot's log of changes. The registrar uses the log to update copies that lag
/// behind. If a copy lags so far behind that the log no longer has its missing changes, it gets all of the slot's
/// records instead. Sending all records costs little more, because a slot has few names.
const MAX_LOGGED: usize = 128;

/// The copies of one slot, and the actions (such as replies) that must wait until the copies have stored a change. Most
/// slots have no pending changes. For these slots, the queues in this struct allocate no memory.
#[derive(Debug)]
pub(crate) struct Copies<T> {
    nodes: Vec<Replica>,
    /// The changed names, each with the version of its change. The log has all changes after the version `forgotten`,
    /// and holds at most [`MAX_LOGGED`] entries.
    log: VecDeque<(u64, Name)>,
    forgotten: u64,
    waiting: VecDeque<(u64, Time, T)>,
}

#[derive(Debug)]
struct Replica {
    process: ProcessId,
    /// The version that the copy has confirmed. If `None`, the copy needs all records.
    has: Option<u64>,
    /// The id of the call that is in flight to the node. Answers to earlier calls are ignored, because they describe an
    /// outdated state of the copy.
    call: Option<u64>,
    /// Whether the last call has failed.
    fails: bool,
    /// The version that the copy will have once it has received all parts of the changes that are being sent.
    goal: Option<u64>,
    parts: VecDeque<Changes>,
}

impl Replica {
    fn new(process: ProcessId) -> Self {
        Self { process, has: None, call: None, fails: false, goal: None, parts: VecDeque::new() }
    }

    /// Whether the copy is behind, and no call to the node is in flight.
    fn needs_call(&self, version: u64) -> bool {
        self.call.is_none() && self.has != Some(version)
    }

    /// Sets the version that the copy has confirmed, and discards the unsent parts.
    fn set(&mut self, has: Option<u64>) {
        (self.has, self.goal) = (has, None);
        self.parts = VecDeque::new();
    }
}

impl<T> Copies<T> {
    pub(crate) fn new(nodes: impl IntoIterator<Item = ProcessId>) -> Self {
        let mut copies = Self { nodes: Vec::new(), log: VecDeque::new(), forgotten: 0, waiting: VecDeque::new() };
        copies.assign(nodes);
        copies
    }

    /// Sets the nodes that keep copies.
    pub(crate) fn assign(&mut self, nodes: impl IntoIterator<Item = ProcessId>) {
        let mut old = std::mem::take(&mut self.nodes);
        self.nodes = nodes
            .into_iter()
            .map(|process| match old.iter().position(|replica| replica.process == process) {
                Some(at) => old.swap_remove(at),
                None => Replica::new(process),
            })
            .collect();
        self.nodes.shrink_to_fit();
    }

    /// Forgets which version `node` has confirmed. Call this if the node's copy may differ from that version. The node
    /// gets all records next time.
    pub(crate) fn distrust(&mut self, node: ProcessId) {
        for replica in self.nodes.iter_mut().filter(|replica| replica.process == node) {
            replica.set(None);
            replica.call = None;
        }
    }

    /// Logs that `names` changed in `version`.
    pub(crate) fn change(&mut self, version: u64, names: impl IntoIterator<Item = Name>) {
        self.log.extend(names.into_iter().map(|name| (version, name)));
        self.forget();
    }

    /// Trims the log: drops the changes that all copies have, and the oldest changes beyond [`MAX_LOGGED`]. While a
    /// copy is receiving a snapshot of all records, the log keeps the changes that are newer than that snapshot.
    fn forget(&mut self) {
        let oldest = self.nodes.iter().filter_map(|replica| replica.has.or(replica.goal)).min();
        let is_needless = |version: u64| oldest.is_none_or(|oldest| version <= oldest);
        while self.log.front().is_some_and(|(version, _)| self.log.len() > MAX_LOGGED || is_needless(*version)) {
            self.forgotten = self.log.pop_front().map_or(0, |(version, _)| version);
        }
        if self.log.is_empty() {
            self.log = VecDeque::new();
        }
    }

    /// Queues the action `then` until all copies have `version`.
    pub(crate) fn wait(&mut self, version: u64, now: Time, then: Option<T>) {
        self.waiting.extend(then.map(|then| (version, now, then)));
    }

    /// The nodes whose copies are behind `version` and to which no call is in flight.
    pub(crate) fn unsent(&self, version: u64) -> impl Iterator<Item = ProcessId> {
        self.nodes.iter().filter(move |replica| replica.needs_call(version)).map(|replica| replica.process)
    }

    /// Returns the next part of the changes for a node's copy. A part has at most about `max_bytes`. Returns `None` if
    /// the copy is up to date, or if a call is already in flight.
    pub(crate) fn send(
        &mut self,
        node: ProcessId,
        call: u64,
        (slot, revision): (Slot, u64),
        state: &SlotState,
        max_bytes: usize,
    ) -> Option<Changes> {
        let replica =
            self.nodes.iter_mut().find(|replica| replica.process == node && replica.needs_call(state.version))?;
        replica.call = Some(call);
        if !replica.parts.is_empty() {
            return replica.parts.pop_front();
        }
        let since = replica.has.filter(|has| *has >= self.forgotten);
        let mut names: Vec<&Name> = match since {
            Some(since) => self.log.iter().filter(|(version, _)| *version > since).map(|(_, name)| name).collect(),
            None => state.records.iter().map(|(name, _)| name).collect(),
        };
        names.sort_unstable();
        names.dedup();
        let names = names.into_iter().map(|name| (name.clone(), state.records.get(name).cloned())).collect();
        let (version, history) = (state.version, state.history.clone());
        let all = Changes { part: 0, has_more: false, slot, revision, since, version, history, names };
        (replica.goal, replica.parts) = (Some(version), divide(all, max_bytes));
        replica.parts.pop_front()
    }

    /// Handles the outcome of a call. Returns `true` if the call succeeded, so that further changes can be sent
    /// immediately.
    pub(crate) fn answered(&mut self, node: ProcessId, call: u64, outcome: Copied) -> bool {
        let is_it = |replica: &&mut Replica| replica.process == node && replica.call == Some(call);
        let Some(replica) = self.nodes.iter_mut().find(is_it) else { return false };
        (replica.call, replica.fails) = (None, outcome == Copied::Nothing);
        match outcome {
            Copied::Part => return true,
            Copied::Has(has) => replica.set(has),
            Copied::Nothing => replica.set(replica.has),
        }
        self.forget();
        outcome != Copied::Nothing
    }

    /// Removes and returns the actions that may run now. Normally, an action waits until all copies have its version.
    /// There are two exceptions. An action never waits for a silent (unresponsive) node. And once `timeout` has passed
    /// and at least one copy has the version, the action stops waiting for nodes whose last call failed.
    pub(crate) fn done(&mut self, now: Time, timeout: Duration, is_silent: impl Fn(ProcessId) -> bool) -> Vec<T> {
        let mut done = Vec::new();
        while let Some((version, since, _)) = self.waiting.front() {
            let has = |replica: &Replica| replica.has.is_some_and(|has| has >= *version);
            let is_late = now.saturating_sub(*since) >= timeout && self.nodes.iter().any(has);
            let is_done = |replica: &Replica| has(replica) || is_silent(replica.process) || (is_late && replica.fails);
            if !self.nodes.iter().all(is_done) {
                break;
            }
            done.extend(self.waiting.pop_front().map(|(_, _, then)| then));
        }
        if self.waiting.is_empty() {
            self.waiting = VecDeque::new();
        }
        done
    }

    /// Returns the actions that are still waiting. Called when this node is no longer the slot's registrar.
    pub(crate) fn into_waiting(self) -> impl Iterator<Item = T> {
        self.waiting.into_iter().map(|(_, _, then)| then)
    }

    pub(crate) fn are_current(&self, version: u64) -> bool {
        self.waiting.is_empty() && self.nodes.iter().all(|replica| replica.has == Some(version))
    }
}

/// Divides changes into parts of about `max_bytes`, each with at least one name.
fn divide(mut part: Changes, max_bytes: usize) -> VecDeque<Changes> {
    let names = std::mem::take(&mut part.names);
    let (mut parts, mut bytes) = (VecDeque::new(), 0);
    for (name, record) in names {
        let size = Changes::bytes_of(&name, record.as_ref());
        if bytes + size > max_bytes && bytes > 0 {
            let next = Changes { part: part.part + 1, history: History::default(), names: Vec::new(), ..part };
            parts.push_back(Changes { has_more: true, ..std::mem::replace(&mut part, next) });
            bytes = 0;
        }
        bytes += size;
        part.names.push((name, record));
    }
    parts.push_back(part);
    parts
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::names::run::{Record, Run};

    const TIMEOUT: Duration = Duration::from_secs(1);
    const ONE: ProcessId = ProcessId { node_id: 1, boot: 1 };
    const TWO: ProcessId = ProcessId { node_id: 2, boot: 1 };

    fn change(state: &mut SlotState, copies: &mut Copies<u64>, name: &str, version: u64) {
        let run = Run { token: version, host: ONE };
        state.records.insert(name.into(), Record { origin: run, run, args: None });
        state.version = version;
        copies.change(version, [name.into()]);
        copies.wait(version, Time::ZERO, Some(version));
    }

    /// Sends the pending changes to all copies. Uses each node's number as the id of its call.
    fn send(copies: &mut Copies<u64>, state: &SlotState, max_bytes: usize) -> Vec<(ProcessId, Changes)> {
        let nodes: Vec<_> = copies.unsent(state.version).collect();
        let send =
            |node: ProcessId| copies.send(node, node.node_id, (Slot(0), 1), state, max_bytes).map(|copy| (node, copy));
        nodes.into_iter().filter_map(send).collect()
    }

    fn sent(copies: &mut Copies<u64>, state: &SlotState) -> Vec<(u64, Option<u64>, usize)> {
        let sent = send(copies, state, 1 << 20);
        sent.into_iter().map(|(process, copy)| (process.node_id, copy.since, copy.names.len())).collect()
    }

    fn has(copies: &mut Copies<u64>, node: ProcessId, version: u64) {
        assert!(copies.answered(node, node.node_id, Copied::Has(Some(version))));
    }

    fn done(copies: &mut Copies<u64>) -> Vec<u64> {
        copies.done(Time::ZERO, TIMEOUT, |_| false)
    }

    #[test]
    fn a_copy_gets_all_records_first_and_then_changes() {
        let (mut state, mut copies) = (SlotState::default(), Copies::new([ONE, TWO]));
        change(&mut state, &mut copies, "a", 1);
        assert_eq!(sent(&mut copies, &state), [(1, None, 1), (2, None, 1)]);
        change(&mut state, &mut copies, "b", 2);
        assert!(sent(&mut copies, &state).is_empty(), "each copy should have only one call in flight");
        has(&mut copies, ONE, 1);
        assert_eq!(sent(&mut copies, &state), [(1, Some(1), 1)]);
        assert!(done(&mut copies).is_empty());
        assert!(!copies.answered(TWO, 2, Copied::Nothing));
        assert_eq!(sent(&mut copies, &state), [(2, None, 2)], "the outcome of the first call is unknown");
        has(&mut copies, TWO, 2);
        assert_eq!(done(&mut copies), [1]);
        has(&mut copies, ONE, 2);
        assert_eq!(done(&mut copies), [2]);
        assert!(copies.are_current(2) && copies.log.is_empty());
        change(&mut state, &mut copies, "c", 3);
        copies.distrust(TWO);
        assert_eq!(sent(&mut copies, &state), [(1, Some(2), 1), (2, None, 3)]);
    }

    #[test]
    fn actions_skip_silent_nodes_at_once_and_failing_nodes_after_a_timeout() {
        let (mut state, mut copies) = (SlotState::default(), Copies::new([ONE, TWO]));
        change(&mut state, &mut copies, "a", 1);
        sent(&mut copies, &state);
        has(&mut copies, ONE, 1);
        assert!(copies.done(Time::ZERO, TIMEOUT, |process| process == ONE).is_empty());
        assert_eq!(copies.done(Time::ZERO, TIMEOUT, |process| process == TWO), [1]);
        change(&mut state, &mut copies, "b", 2);
        sent(&mut copies, &state);
        let late = |copies: &mut Copies<u64>| copies.done(2 * TIMEOUT, TIMEOUT, |_| false);
        assert!(late(&mut copies).is_empty(), "both nodes are slow, but no call has failed");
        copies.answered(TWO, 2, Copied::Nothing);
        assert!(late(&mut copies).is_empty(), "no copy has version 2 yet");
        has(&mut copies, ONE, 2);
        assert!(done(&mut copies).is_empty());
        assert_eq!(late(&mut copies), [2]);
        let three = ProcessId { node_id: 3, boot: 1 };
        change(&mut state, &mut copies, "c", 3);
        copies.assign([three, ONE]);
        assert_eq!(sent(&mut copies, &state), [(3, None, 3), (1, Some(2), 1)]);
    }

    #[test]
    fn answers_about_earlier_copies_are_ignored() {
        let (mut state, mut copies) = (SlotState::default(), Copies::new([ONE]));
        change(&mut state, &mut copies, "a", 1);
        sent(&mut copies, &state);
        copies.distrust(ONE);
        assert!(copies.send(ONE, 7, (Slot(0), 1), &state, 1 << 20).is_some_and(|all| all.since.is_none()));
        assert!(!copies.answered(ONE, 1, Copied::Has(Some(1))) && done(&mut copies).is_empty());
        assert!(copies.answered(ONE, 7, Copied::Has(Some(1))));
        assert_eq!(done(&mut copies), [1]);
    }

    #[test]
    fn without_copies_no_changes_are_kept() {
        let (mut state, mut copies) = (SlotState::default(), Copies::new([]));
        (1..=3).for_each(|version| change(&mut state, &mut copies, "a", version));
        assert!(copies.log.is_empty());
        assert_eq!(done(&mut copies), [1, 2, 3]);
        copies.assign([ONE]);
        assert_eq!(sent(&mut copies, &state), [(1, None, 1)]);
    }

    #[test]
    fn a_copy_that_fails_for_long_gets_all_records_again_and_needs_limited_memory() {
        let (mut state, mut copies) = (SlotState::default(), Copies::new([ONE]));
        change(&mut state, &mut copies, "a", 1);
        change(&mut state, &mut copies, "b", 2);
        sent(&mut copies, &state);
        has(&mut copies, ONE, 2);
        let last = 2 + MAX_LOGGED as u64;
        (3..=last).for_each(|version| change(&mut state, &mut copies, "a", version));
        assert_eq!(sent(&mut copies, &state), [(1, Some(2), 1)], "only the changed name should be sent");
        copies.answered(ONE, 1, Copied::Nothing);
        (last + 1..2 * last).for_each(|version| change(&mut state, &mut copies, "a", version));
        assert_eq!(copies.log.len(), MAX_LOGGED);
        assert_eq!(sent(&mut copies, &state), [(1, None, 2)]);
        has(&mut copies, ONE, state.version);
        assert!(copies.log.is_empty() && done(&mut copies).last() == Some(&state.version));
    }

    #[test]
    fn changes_that_exceed_a_message_come_in_parts_and_apply_together() {
        let (mut state, mut copies) = (SlotState::default(), Copies::new([ONE]));
        (1..=5).for_each(|version| change(&mut state, &mut copies, &format!("a{version}"), version));
        let room = 2 * state.records.get("a1").unwrap().bytes("a1");
        let mut parts = Vec::new();
        for _ in 0..3 {
            let sent = send(&mut copies, &state, room);
            parts.extend(sent.into_iter().map(|(_, copy)| (copy.part, copy.names.len(), copy.has_more, copy.version)));
            assert!(done(&mut copies).is_empty());
            if parts.len() < 3 {
                assert!(copies.answered(ONE, 1, Copied::Part));
            }
            // A change that happens between two parts is sent only after the last part.
            let version = state.version + 1;
            change(&mut state, &mut copies, "a1", version);
        }
        assert_eq!(parts, [(0, 2, true, 5), (1, 2, true, 5), (2, 1, false, 5)]);
        has(&mut copies, ONE, 5);
        assert_eq!(done(&mut copies), [1, 2, 3, 4, 5]);
        assert_eq!(sent(&mut copies, &state), [(1, Some(5), 1)], "only the changes since version 5 should be sent");
    }
}
