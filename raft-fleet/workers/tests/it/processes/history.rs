//! Records all events of a test cluster of real processes, and checks them for violated guarantees.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::event::{Call, Event, Outcome};

/// The maximum number of events in the message of a failed check.
const MAX_SHOWN_EVENTS: usize = 60;

#[derive(Default)]
pub struct History {
    /// Each event with its time and node, in the order in which the test process received the events.
    events: Vec<(Duration, usize, Event)>,
}

/// The outcome of one message.
#[derive(Debug, Default)]
struct MessageRecord {
    outcome: Option<Outcome>,
    /// How many times a worker has taken the message from its inbox.
    taken: u32,
    is_lost: bool,
}

/// How the nodes of a test have ended. If a node has crashed, messages sent with `tell` may have been lost with it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Nodes {
    Crashed,
    Left,
}

impl History {
    pub fn add(&mut self, at: Duration, node: usize, event: Event) {
        self.events.push((at, node, event));
    }

    /// Checks each message, and returns how many were answered or delivered.
    pub fn check(&self, nodes: Nodes) -> usize {
        self.check_with_conflicts(nodes, &BTreeSet::new())
    }

    /// Like `check`, but the workers `conflicts` have run twice. The loser passes its inbox to the winner, which may
    /// already have taken a later message. So a one-way message to these workers may arrive late.
    pub fn check_with_conflicts(&self, nodes: Nodes, conflicts: &BTreeSet<u32>) -> usize {
        let mut records: BTreeMap<Call, MessageRecord> = BTreeMap::new();
        for (_, _, event) in &self.events {
            match *event {
                Event::Takes { call, .. } => records.entry(call).or_default().taken += 1,
                Event::Returns { call, outcome, .. } => records.entry(call).or_default().outcome = Some(outcome),
                Event::Lost { call } => records.entry(call).or_default().is_lost = true,
                _ => {}
            }
        }
        for (call, record) in &records {
            let is_right = match record.outcome {
                Some(Outcome::Answered) => record.taken == 1,
                Some(Outcome::Delivered) => {
                    record.taken == 1 || (record.taken == 0 && (record.is_lost || nodes == Nodes::Crashed))
                }
                Some(Outcome::NotHappened) => record.taken == 0,
                // A message has no outcome if its caller was killed.
                Some(Outcome::Unknown) | None => record.taken <= 1,
            };
            assert!(is_right, "{call:?}: {record:?}\n{}", self.excerpt_for_call(*call));
        }
        self.check_order(|name, call| conflicts.contains(&name) && records[&call].outcome == Some(Outcome::Delivered));
        let is_done = |record: &&MessageRecord| matches!(record.outcome, Some(Outcome::Answered | Outcome::Delivered));
        records.values().filter(is_done).count()
    }

    /// Checks that messages from one caller to one worker arrive in order, even if the worker moves between nodes.
    fn check_order(&self, may_be_late: impl Fn(u32, Call) -> bool) {
        let mut taken: BTreeMap<(u32, u64), Vec<(u64, u64)>> = BTreeMap::new();
        for (_, _, event) in &self.events {
            if let Event::Takes { name, token, call } = *event
                && !may_be_late(name, call)
            {
                taken.entry((name, call.caller)).or_default().push((token, call.number));
            }
        }
        for ((name, caller), mut numbers) in taken {
            // Order the worker's instances by token, because events of different processes may arrive in any order. The
            // sort is stable, so each instance's events stay in their correct order.
            numbers.sort_by_key(|(token, _)| *token);
            for pair in numbers.windows(2) {
                let call = Call { caller, number: pair[1].1 };
                assert!(pair[0].1 < pair[1].1, "{name}: {pair:?} out of order\n{}", self.excerpt_for_call(call));
            }
        }
    }

    /// How many messages each worker has taken.
    pub fn taken(&self) -> BTreeMap<u32, u64> {
        let mut taken = BTreeMap::new();
        for (_, _, event) in &self.events {
            if let Event::Takes { name, .. } = event {
                *taken.entry(*name).or_default() += 1;
            }
        }
        taken
    }

    /// Returns the highest number of restarts of any one worker.
    pub fn most_moves(&self) -> usize {
        let mut runs: BTreeMap<u32, BTreeSet<u64>> = BTreeMap::new();
        for (_, _, event) in &self.events {
            if let Event::Runs { name, token } = event {
                runs.entry(*name).or_default().insert(*token);
            }
        }
        runs.values().map(|tokens| tokens.len() - 1).max().unwrap_or(0)
    }

    /// Checks that no name ever had two running instances at the same time.
    pub fn check_no_overlap(&self) {
        let mut runs: Vec<(u32, Duration, Duration, u64)> = Vec::new();
        let mut begun = BTreeMap::new();
        for (at, node, event) in &self.events {
            match *event {
                Event::Runs { name, token } => drop(begun.insert((*node, name, token), *at)),
                Event::Stops { name, token } => {
                    runs.extend(begun.remove(&(*node, name, token)).map(|since| (name, since, *at, token)));
                }
                Event::Dies => begun.retain(|(on, name, token), since| {
                    if on == node {
                        runs.push((*name, *since, *at, *token));
                    }
                    on != node
                }),
                _ => {}
            }
        }
        runs.extend(begun.into_iter().map(|((_, name, token), since)| (name, since, Duration::MAX, token)));
        runs.sort_unstable();
        for pair in runs.windows(2) {
            let (name, _, until, token) = pair[0];
            let (other, since, _, next) = pair[1];
            assert!(
                name != other || (until <= since && token < next),
                "{name} ran twice\n{}",
                self.excerpt_for_name(name)
            );
        }
    }

    /// Counts the stale writes of the node `of`. A write is stale if a store would refuse it, because the store has
    /// seen a higher fencing token of the same worker. Panics if any other node has a stale write.
    pub fn refused_writes(&self, of: usize) -> usize {
        let mut greatest: BTreeMap<u32, u64> = BTreeMap::new();
        let mut refused = 0;
        for (_, node, event) in &self.events {
            let Event::Writes { name, token } = *event else { continue };
            let greatest = greatest.entry(name).or_default();
            if token >= *greatest {
                *greatest = token;
                continue;
            }
            assert_eq!(
                *node,
                of,
                "an unexpected node has a stale write\n{}",
                self.excerpt(|event| is_about(event, name))
            );
            refused += 1;
        }
        refused
    }

    fn excerpt_for_call(&self, call: Call) -> String {
        let has = |event: &Event| match event {
            Event::Takes { call: other, .. } | Event::Returns { call: other, .. } | Event::Lost { call: other } => {
                *other == call
            }
            _ => false,
        };
        let name = self.events.iter().find_map(|(_, _, event)| match event {
            Event::Takes { name, .. } | Event::Returns { name, .. } if has(event) => Some(*name),
            _ => None,
        });
        let is_part = |event: &Event| match event {
            Event::Runs { name: other, .. } | Event::Stops { name: other, .. } => Some(*other) == name,
            Event::Dies => true,
            _ => has(event),
        };
        self.excerpt(is_part)
    }

    /// Returns the events of the worker `name` as text.
    pub fn excerpt_for_name(&self, name: u32) -> String {
        self.excerpt(|event| is_about(event, name))
    }

    fn excerpt(&self, is_part: impl Fn(&Event) -> bool) -> String {
        let began = self.events.first().map_or(Duration::ZERO, |(at, ..)| *at);
        let since = |at: &Duration| at.saturating_sub(began).as_secs_f64();
        let lines = self.events.iter().filter(|(_, _, event)| is_part(event));
        let mut lines: Vec<_> = lines.map(|(at, node, event)| format!("{:8.3} n{node} {event}", since(at))).collect();
        lines.drain(..lines.len().saturating_sub(MAX_SHOWN_EVENTS));
        lines.join("\n")
    }
}

fn is_about(event: &Event, of: u32) -> bool {
    match event {
        Event::Runs { name, .. } | Event::Stops { name, .. } | Event::Writes { name, .. } => *name == of,
        Event::Dies => true,
        _ => false,
    }
}
