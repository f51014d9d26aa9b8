//! Keeps the latest failures of the agents' code on this node, in memory only. They are grouped by their *cause*: the
//! place in the code if a failure has a traceback, and otherwise its message without the parts that vary.

use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use checked_locks::Mutex;
use rafted_value::LogTime;

use crate::id::AgentId;

/// How long a failure is kept.
const KEPT_FOR: Duration = Duration::from_secs(3_600);
/// A further cause replaces the one that has been quiet for the longest time.
pub const MAX_CAUSES: usize = 100;
/// Beyond this size, the largest cause loses its oldest failure. So a flood displaces no rare cause.
const MAX_BYTES: usize = 8 << 20;
/// The memory of a failure, without its texts.
const FIXED_BYTES: usize = 512;
const MAX_MESSAGE_BYTES: usize = 4 << 10;
/// Of a longer traceback, the end is kept.
const MAX_TRACEBACK_BYTES: usize = 16 << 10;

/// The details that only an app knows of a failure.
#[derive(Debug, Clone, Default)]
pub struct Trace {
    pub method: String,
    /// The type and the text of the exception.
    pub exception: String,
    pub traceback: String,
}

thread_local! {
    static LATEST_TRACE: RefCell<Option<(AgentId, Trace)>> = const { RefCell::new(None) };
}

impl Trace {
    /// An app calls this after each call, on the thread that then records the failure. So no trace enters the log.
    pub fn leave(agent: &AgentId, trace: Option<Self>) {
        LATEST_TRACE.set(trace.map(|trace| (agent.clone(), trace)));
    }

    /// Not each failure is recorded, so a trace that is left may belong to another agent.
    fn take_for(agent: &str) -> Self {
        LATEST_TRACE.take().filter(|(id, _)| id.as_stored() == agent).map(|(_, trace)| trace).unwrap_or_default()
    }
}

/// The latest failure of one agent with one cause.
#[derive(Debug, Clone)]
pub struct Failure {
    pub agent: String,
    /// `command`, `query`, `timer` or `task`.
    pub kind: &'static str,
    pub method: String,
    pub message: String,
    pub traceback: String,
    pub count: u64,
    pub first: LogTime,
    pub last: LogTime,
}

#[derive(Debug, Default)]
pub struct Failures(Mutex<BTreeMap<u64, Cause>>);

#[derive(Debug, Default)]
struct Cause {
    /// The oldest comes first.
    failures: VecDeque<Failure>,
    bytes: usize,
    /// The number of failures that were dropped for lack of room.
    dropped: u64,
}

/// The failures with one cause.
#[derive(Debug)]
pub struct Group {
    /// It is the same on all nodes.
    pub cause: u64,
    pub count: u64,
    pub first: LogTime,
    /// The latest failures of different agents, the newest first. There is at least one.
    pub latest: Vec<Failure>,
}

impl Failures {
    /// Records the failure of a call that has just run on this thread.
    pub(crate) fn record(&self, agent: &str, kind: &'static str, message: &str, now: LogTime) {
        self.record_traced(agent, kind, (message, Trace::take_for(agent)), now);
    }

    pub(crate) fn record_traced(&self, agent: &str, kind: &'static str, (message, trace): (&str, Trace), now: LogTime) {
        let message = start_of(message, MAX_MESSAGE_BYTES).to_owned();
        let id = cause_of(agent, kind, &message, &trace);
        let Trace { method, traceback, .. } = trace;
        let ends = (traceback.len().saturating_sub(MAX_TRACEBACK_BYTES)..).find_map(|start| traceback.get(start..));
        let (agent, traceback) = (agent.to_owned(), ends.unwrap_or_default().to_owned());
        let mut causes = self.0.lock();
        if causes.len() >= MAX_CAUSES && !causes.contains_key(&id) {
            let quietest = causes.iter().min_by_key(|(_, cause)| cause.failures.back().map(|failure| failure.last));
            let quietest = quietest.map(|(id, _)| *id);
            causes.retain(|id, _| Some(*id) != quietest);
        }
        let failure = Failure { agent, kind, method, message, traceback, count: 1, first: now, last: now };
        causes.entry(id).or_default().add(failure);
        while causes.values().map(|cause| cause.bytes).sum::<usize>() > MAX_BYTES {
            causes.values_mut().max_by_key(|cause| cause.bytes).into_iter().for_each(Cause::drop_oldest);
        }
    }

    /// Returns the failures of one agent, or of all. Each group has at most `max_agents` agents.
    pub(crate) fn groups(&self, agent: Option<&str>, max_agents: usize) -> Vec<Group> {
        let group = |(id, cause): (&u64, &Cause)| {
            let all = || cause.failures.iter().rev().filter(|failure| agent.is_none_or(|agent| agent == failure.agent));
            let count = all().map(|failure| failure.count).sum::<u64>() + agent.map_or(cause.dropped, |_| 0);
            let first = all().map(|failure| failure.first).min()?;
            Some(Group { cause: *id, count, first, latest: all().take(max_agents).cloned().collect() })
        };
        self.0.lock().iter().filter_map(group).collect()
    }

    pub(crate) fn expire(&self, now: LogTime) {
        self.retain(|failure| failure.last.saturating_add(KEPT_FOR) > now);
    }

    pub(crate) fn retain(&self, mut is_kept: impl FnMut(&Failure) -> bool) {
        self.0.lock().retain(|_, cause| {
            cause.failures.retain(&mut is_kept);
            cause.bytes = cause.failures.iter().map(Failure::bytes).sum();
            !cause.failures.is_empty()
        });
    }
}

impl Cause {
    fn add(&mut self, mut failure: Failure) {
        let at = self.failures.iter().rposition(|earlier| earlier.agent == failure.agent);
        if let Some(earlier) = at.and_then(|at| self.failures.remove(at)) {
            self.bytes -= earlier.bytes();
            (failure.count, failure.first) = (earlier.count + 1, earlier.first);
        }
        self.bytes += failure.bytes();
        self.failures.push_back(failure);
    }

    fn drop_oldest(&mut self) {
        if let Some(oldest) = self.failures.pop_front() {
            (self.bytes, self.dropped) = (self.bytes - oldest.bytes(), self.dropped + oldest.count);
        }
    }
}

impl Failure {
    fn bytes(&self) -> usize {
        FIXED_BYTES + self.agent.len() + self.method.len() + self.message.len() + self.traceback.len()
    }
}

fn cause_of(agent: &str, kind: &str, message: &str, Trace { method, exception, traceback }: &Trace) -> u64 {
    let mut text = format!("{} {kind} {method} ", agent.split('/').nth(1).unwrap_or_default());
    if traceback.is_empty() {
        let message = message.replace(agent, "");
        let unquoted = message.split('"').step_by(2).flat_map(str::chars);
        text.extend(unquoted.filter(|character| !character.is_ascii_digit()));
    } else {
        text.extend(exception.split(':').take(1));
        // The folder of an app may differ between nodes.
        let frames = traceback.lines().filter(|line| line.starts_with("  File \""));
        text.extend(frames.filter_map(|frame| frame.rsplit('/').next()));
    }
    raft_kv::fingerprint(text.as_bytes())
}

fn start_of(text: &str, max_bytes: usize) -> &str {
    (0..=max_bytes.min(text.len())).rev().find_map(|end| text.get(..end)).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: LogTime = LogTime::from_millis(1);

    fn counts(failures: &Failures, agent: Option<&str>) -> Vec<u64> {
        let mut counts = Vec::from_iter(failures.groups(agent, 1).iter().map(|group| group.count));
        counts.sort_unstable();
        counts
    }

    #[test]
    fn a_flood_is_one_bounded_cause_and_displaces_no_other() {
        let failures = Failures::default();
        failures.record("q/m/rare", "command", "it is rare", NOW);
        for number in 0..5_000 {
            let agent = format!("q/m/k{}", char::from_u32(0x4e00 + number).unwrap());
            let message = format!("agent {agent} has no row {number} in {agent:?}: {}", "7".repeat(MAX_MESSAGE_BYTES));
            failures.record(&agent, "command", &message, NOW);
        }
        assert_eq!((counts(&failures, None), counts(&failures, Some("q/m/rare"))), (vec![1, 5_000], vec![1]));
        let kept = failures.groups(None, usize::MAX).into_iter().flat_map(|group| group.latest);
        assert!(kept.map(|failure| failure.bytes()).sum::<usize>() <= MAX_BYTES);
    }

    #[test]
    fn the_quietest_cause_makes_room_and_all_expire() {
        let failures = Failures::default();
        for number in 0..=MAX_CAUSES {
            failures.record(&format!("q/m{number}/k"), "query", "no", LogTime::from_millis(number as u64));
        }
        assert_eq!((counts(&failures, None).len(), counts(&failures, Some("q/m0/k"))), (MAX_CAUSES, vec![]));
        failures.expire(LogTime::from_millis(MAX_CAUSES as u64 - 1).saturating_add(KEPT_FOR));
        assert_eq!(counts(&failures, None), [1]);
    }

    #[test]
    fn a_trace_reaches_only_its_own_failure_and_groups_by_the_place() {
        let (failures, id) = (Failures::default(), AgentId::of("q", "m", "k").unwrap());
        for (name, line) in [("ann", 1), ("bob", 1), ("eva", 2)] {
            let exception = format!("KeyError: {name}");
            let traceback = format!("{}\n  File \"/{name}/app.py\", line {line}\n{exception}", "ä".repeat(20_000));
            Trace::leave(&id, Some(Trace { method: "get".into(), exception: exception.clone(), traceback }));
            failures.record("q/m/k", "query", &exception, NOW);
        }
        Trace::leave(&id, Some(Trace { traceback: "joe".into(), ..Trace::default() }));
        failures.record("q/m/other", "query", "it is too large", NOW);
        assert_eq!(counts(&failures, Some("q/m/k")), [1, 2]);
        assert_eq!(failures.groups(Some("q/m/other"), 1)[0].latest[0].traceback, "");
    }
}
