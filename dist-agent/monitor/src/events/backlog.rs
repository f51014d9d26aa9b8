//! A bounded buffer of the most recent events, indexed by event number.

use std::collections::VecDeque;
use std::time::SystemTime;

use super::changes::ClusterEvent;

/// The maximum number of events in the backlog. It is this high because thousands of Raft groups may get a new leader
/// at the same time when a node dies, and each new leader is an event.
pub(super) const MAX_KEPT: usize = 16_384;

/// The most recent events. They are numbered from 0, in the order in which they were noticed.
#[derive(Default)]
pub(super) struct Backlog {
    /// The number of the oldest event in `kept`.
    first: u64,
    kept: VecDeque<(SystemTime, ClusterEvent)>,
}

/// The result of looking up an event by its number.
#[derive(Debug)]
pub(super) enum BacklogEntry {
    /// The requested event.
    Next { time: SystemTime, change: ClusterEvent },
    /// The event has been evicted. `first` is the number of the oldest event that is left.
    Gone { first: u64 },
    /// The event has not happened yet.
    Nothing,
}

impl Backlog {
    /// Adds an event. If the backlog is full, evicts the oldest event.
    pub(super) fn push(&mut self, time: SystemTime, change: ClusterEvent) {
        if self.kept.len() >= MAX_KEPT {
            self.kept.pop_front();
            self.first += 1;
        }
        self.kept.push_back((time, change));
    }

    /// Returns the number that the next event will get.
    pub(super) fn end(&self) -> u64 {
        self.first + self.kept.len() as u64
    }

    pub(super) fn get(&self, number: u64) -> BacklogEntry {
        let Some(at) = number.checked_sub(self.first) else { return BacklogEntry::Gone { first: self.first } };
        // An offset that overflows `usize` is beyond the last event.
        match self.kept.get(usize::try_from(at).unwrap_or(usize::MAX)) {
            Some((time, change)) => BacklogEntry::Next { time: *time, change: change.clone() },
            None => BacklogEntry::Nothing,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slow_reader_loses_the_oldest_events_and_learns_how_many() {
        let mut backlog = Backlog::default();
        let node = |number: usize| ClusterEvent::NodeDead { node: number.to_string() };
        assert!(matches!(backlog.get(0), BacklogEntry::Nothing));
        for number in 0..MAX_KEPT + 3 {
            backlog.push(SystemTime::UNIX_EPOCH, node(number));
        }
        assert!(matches!(backlog.get(2), BacklogEntry::Gone { first: 3 }));
        assert!(matches!(backlog.get(3), BacklogEntry::Next { change, .. } if change == node(3)));
        let end = MAX_KEPT as u64 + 3;
        assert_eq!(backlog.end(), end);
        assert!(matches!(backlog.get(end - 1), BacklogEntry::Next { change, .. } if change == node(MAX_KEPT + 2)));
        assert!(matches!(backlog.get(end), BacklogEntry::Nothing));
    }
}
