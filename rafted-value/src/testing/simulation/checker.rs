//! Checks the invariants at every step of the simulation: a term has at most one leader, and a replica votes at most
//! once per term. It also runs the checks of commands and answers, which are in `ledger.rs`.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;
use std::time::Duration;

use checked_locks::Mutex;
use tokio::time::Instant;

use super::counts::{Counts, Event};
use super::ledger::Ledger;
use super::plant::Plant;
use super::value::{ChainChange, ChainDecision};
use crate::runtime::random_range;
use crate::sessions::shared_entry::MAX_COMMANDS;
use crate::status::ReplicaId;

/// The records of everything that the nodes of a simulation did.
#[derive(Debug)]
pub(crate) struct Checker {
    start: Instant,
    /// Whether events are printed immediately.
    prints_events: bool,
    inner: Mutex<CheckerState>,
}

#[derive(Debug, Default)]
struct CheckerState {
    ledger: Ledger,
    counts: Counts,
    leaders: BTreeMap<u64, u64>,
    /// The candidate that got each vote, by term and voter.
    votes: BTreeMap<(u64, u64), u64>,
    /// The targets of the leadership transfers that were requested since the last election.
    expected_leaders: BTreeSet<u64>,
    /// The decision that was last passed to `Checker::late_decision`, and its term. A *decision* is a command's result,
    /// computed in advance by the leader (see `decider.rs`).
    late: Option<(u64, ChainDecision)>,
    violations: Vec<String>,
    trace: DefaultHasher,
    events: u64,
    log: Vec<String>,
}

impl Checker {
    pub(crate) fn new(start: Instant) -> Self {
        let prints_events = std::env::var("RAFTED_VALUE_SEED").is_ok();
        Self { start, prints_events, inner: Mutex::default() }
    }

    /// Records that a replica acts as the leader of a term.
    pub(crate) fn leads(&self, term: u64, replica: u64) {
        let mut inner = self.inner.lock();
        let Some(&first) = inner.leaders.get(&term) else {
            inner.leaders.insert(term, replica);
            inner.counts.add(Event::Led, 1);
            self.vote(&mut inner, term, replica, replica);
            if std::mem::take(&mut inner.expected_leaders).contains(&replica) {
                inner.counts.add(Event::LeaderReplaced, 1);
            }
            return;
        };
        if first != replica {
            let violation = format!("term {term} has two leaders: {first:016x} and {replica:016x}");
            self.violated(&mut inner, violation);
        }
    }

    /// Records that a replica has voted for a candidate.
    pub(crate) fn votes(&self, term: u64, voter: u64, candidate: u64) {
        self.vote(&mut self.inner.lock(), term, voter, candidate);
    }

    fn vote(&self, inner: &mut CheckerState, term: u64, voter: u64, candidate: u64) {
        let first = *inner.votes.entry((term, voter)).or_insert(candidate);
        if first != candidate {
            let violation = format!("{voter:016x} votes for {first:016x} and {candidate:016x} in term {term}");
            self.violated(inner, violation);
        }
    }

    /// Simulates a paused leader, whose decision reaches the log only in a later term. Pass only decisions that are
    /// valid in `term` alone, because the value is expected to reject the late decision.
    ///
    /// Each call stores `decision` for the next call. If the previous call's decision is from an earlier term, this
    /// call returns it with a probability of 50 %. The caller then uses the old decision instead of `decision`.
    pub(crate) fn late_decision(&self, term: u64, decision: ChainDecision) -> Option<ChainDecision> {
        let late = self.inner.lock().late.replace((term, decision));
        late.filter(|(earlier, _)| *earlier < term && random_range(0..2) == 0).map(|(_, late)| late)
    }

    /// The highest term that has had a leader.
    pub(crate) fn newest_term(&self) -> Option<u64> {
        self.inner.lock().leaders.last_key_value().map(|(&term, _)| term)
    }

    /// Records that a leadership transfer to `replica` was requested.
    pub(crate) fn expect_leader(&self, replica: ReplicaId) {
        self.inner.lock().expected_leaders.insert(replica.get());
    }

    pub(crate) fn count(&self, event: Event) {
        self.count_many(event, 1);
    }

    pub(crate) fn count_many(&self, event: Event, count: u64) {
        self.inner.lock().counts.add(event, count);
    }

    pub(crate) fn counts(&self) -> Counts {
        self.inner.lock().counts.clone()
    }

    /// Calls `ask` with the ledger.
    pub(crate) fn ledger<T>(&self, ask: impl FnOnce(&mut Ledger) -> T) -> T {
        ask(&mut self.inner.lock().ledger)
    }

    /// Calls `check` with the ledger and the current time. If `check` fails, records a violation whose message names
    /// `who`.
    pub(crate) fn check(&self, who: &str, check: impl FnOnce(&mut Ledger, Duration) -> Result<(), String>) {
        let mut inner = self.inner.lock();
        if let Err(error) = check(&mut inner.ledger, self.start.elapsed()) {
            self.violated(&mut inner, format!("{who}: {error}"));
        }
    }

    fn violated(&self, inner: &mut CheckerState, violation: String) {
        inner.violations.push(format!("at {} ms, {violation}", self.start.elapsed().as_millis()));
    }

    pub(crate) fn violation(&self) -> Option<String> {
        self.inner.lock().violations.first().cloned()
    }

    /// Adds an event to the trace.
    pub(crate) fn trace(&self, event: &(impl Hash + ?Sized)) {
        let mut inner = self.inner.lock();
        event.hash(&mut inner.trace);
        inner.events += 1;
    }

    /// Adds a line to the log that is printed for a failing seed. The line is part of the trace, too.
    pub(crate) fn log(&self, line: String) {
        self.trace(&line);
        let at = self.start.elapsed().as_millis();
        let line = format!("{at:>6} ms  {line}");
        if self.prints_events {
            println!("{line}");
        }
        self.inner.lock().log.push(line);
    }

    /// Returns a hash of all events, and their number.
    pub(crate) fn fingerprint(&self) -> (u64, u64) {
        let inner = self.inner.lock();
        (inner.trace.finish(), inner.events)
    }

    pub(crate) fn log_text(&self) -> String {
        self.inner.lock().log.join("\n")
    }
}

/// Gives the value's code access to the checks of the simulation.
#[derive(Debug)]
pub(crate) struct Observer {
    pub(crate) node: String,
    pub(crate) checker: Arc<Checker>,
    pub(crate) plant: Plant,
}

impl Observer {
    /// Checks that a command runs on the state on which it was decided. `seen` is the list's length at the time of the
    /// decision, and `found` is its length when the command runs.
    pub(crate) fn decided(&self, seen: u64, found: u64) {
        self.checker.count(Event::Decided);
        self.checker.check(&self.node, |_, _| match seen == found {
            true => Ok(()),
            false => Err(format!("a command was decided on a list of {seen} items, but runs on a list of {found}")),
        });
    }

    pub(crate) fn applied(&self, index: u64, change: ChainChange, length: u64, hash: u64) {
        self.checker.count_many(Event::SharedEntry, u64::from(index % MAX_COMMANDS as u64 == 1));
        self.checker.check(&self.node, |ledger, _| ledger.runs(index, change, length, hash));
    }
}
