//! The events of the cluster, and streams of them.
//!
//! ```text
//!   any stream, when a check is due --> compares the node's view with the last one --> backlog
//!   each stream --> the events after its own position in the backlog --> its reader
//! ```
//!
//! A *view* is the state of the cluster as this node knows it. A *check* compares the current view with the previous
//! one, and turns the differences into events. It appends them to the *backlog*, a buffer of the most recent events.
//!
//! While no stream is open, `sampling.rs` runs a check periodically, and whenever shards have changed. So a client that
//! connects later can still get the events from that time. A *reader* is the client of a stream. A slow reader does not
//! delay other readers. A reader that reconnects with the id of its last event gets all later events that are still in
//! the backlog. If a change is both made and undone between two checks, it is not reported.
//!
//! The crate `raft-fleet` has its own events. This module does not use them, because most of them concern only the
//! local node. All streams share the backlog, because a queue per stream would miss the events that happen while no
//! stream is open.

mod backlog;
mod changes;

use std::hash::{BuildHasher as _, RandomState};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use checked_locks::Mutex;
use dist_agent_api::bodies::{EventBody, RecentEvents};

use self::backlog::{Backlog, BacklogEntry};
use self::changes::ClusterEvent;
use crate::Monitor;
use crate::serving::Serving;

pub(crate) use self::changes::View;

/// The time between two checks of the node's view.
pub(crate) const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// The node spends at most 1/20 of its time on checks, even with very many Raft groups. For example, if a check
/// takes 50 ms, the next check is due 1 s after that check began.
const MAX_CHECKING_SHARE: u32 = 20;

/// The events that this node has seen, shared by all streams.
pub(crate) struct Events {
    /// A random number that identifies this process, and is part of every event id. It is used to detect ids that
    /// another node issued, or that this node issued before a restart.
    run: u64,
    log: Mutex<EventLog>,
}

#[derive(Default)]
struct EventLog {
    /// The last view; `None` before the first check.
    seen: Option<View>,
    /// When the next check is due.
    due: Option<Instant>,
    backlog: Backlog,
}

/// One open stream of events.
pub struct EventStream {
    monitor: Arc<Monitor>,
    /// The number of the next event in the backlog.
    position: u64,
    /// The first event of the stream; `None` once it has been sent.
    greeting: Option<ClusterEvent>,
}

impl Monitor {
    /// Returns the last `limit` events, oldest first.
    pub fn recent_events(&self, serving: &Serving, limit: usize) -> RecentEvents {
        let (end, _) = self.events.join(None, || View::of(serving));
        let node = serving.fleet().name().to_string();
        RecentEvents { node, events: self.events.before(end, limit), last_event_id: self.events.id(end) }
    }

    /// Opens a stream of the events after `last_id`. Without a known id, the stream has the events from now on.
    pub fn listen(self: Arc<Self>, serving: &Serving, last_id: Option<&str>) -> EventStream {
        let last = last_id.and_then(|id| self.events.number(id));
        let (position, resumed) = self.events.join(last, || View::of(serving));
        let greeting = Some(ClusterEvent::Listening { node: serving.fleet().name().to_string(), resumed });
        EventStream { monitor: self, position, greeting }
    }
}

impl EventStream {
    /// Waits for the next event, and returns it with its id. Returns `None` when the node stops.
    pub async fn next(&mut self) -> Option<(String, EventBody)> {
        let events = &self.monitor.events;
        if let Some(greeting) = self.greeting.take() {
            return Some((events.id(self.position), greeting.body(SystemTime::now())?));
        }
        loop {
            self.monitor.serving().map(|serving| events.check_if_due(Instant::now(), || View::of(&serving)))?;
            if let Some((time, change)) = events.next_event(&mut self.position) {
                return Some((events.id(self.position), change.body(time)?));
            }
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    }
}

impl Default for Events {
    fn default() -> Self {
        // `RandomState` is the only source of randomness in the standard library.
        let run = RandomState::new().hash_one(());
        Self { run, log: Mutex::default() }
    }
}

impl Events {
    /// Runs a check for a new reader. Returns the reader's position in the backlog, and whether it resumes an earlier
    /// stream. For a reader that reconnects, `last` is the number of the next event that it needs.
    fn join(&self, last: Option<u64>, view: impl FnOnce() -> View) -> (u64, bool) {
        let mut log = self.log.lock();
        log.check(Instant::now(), view);
        let end = log.backlog.end();
        match last.filter(|last| *last <= end) {
            Some(last) => (last, true),
            None => (end, false),
        }
    }

    /// Checks for new events if a check is due. Returns whether it was due.
    pub(crate) fn check_if_due(&self, now: Instant, view: impl FnOnce() -> View) -> bool {
        let mut log = self.log.lock();
        let is_due = log.due.is_none_or(|due| now >= due);
        if is_due {
            log.check(now, view);
        }
        is_due
    }

    /// Returns the event at `position`, if there is one, and advances `position`.
    fn next_event(&self, position: &mut u64) -> Option<(SystemTime, ClusterEvent)> {
        match self.log.lock().backlog.get(*position) {
            BacklogEntry::Next { time, change } => {
                *position += 1;
                Some((time, change))
            }
            BacklogEntry::Gone { first } => {
                let missed = ClusterEvent::Missed { events: first - *position };
                *position = first;
                Some((SystemTime::now(), missed))
            }
            BacklogEntry::Nothing => None,
        }
    }

    /// Returns the event id for `position`. A reader that reconnects with this id continues at that position.
    fn id(&self, position: u64) -> String {
        format!("{:016x}-{position}", self.run)
    }

    /// Returns up to `count` events that directly precede position `end`, oldest first.
    fn before(&self, end: u64, count: usize) -> Vec<EventBody> {
        let log = self.log.lock();
        let row = |number| match log.backlog.get(number) {
            BacklogEntry::Next { time, change } => {
                Some(EventBody { id: Some(self.id(number + 1)), ..change.body(time)? })
            }
            BacklogEntry::Gone { .. } | BacklogEntry::Nothing => None,
        };
        (end.saturating_sub(count as u64)..end).filter_map(row).collect()
    }

    /// Returns the position that an event id contains, or `None` if this process did not issue the id.
    fn number(&self, id: &str) -> Option<u64> {
        let (run, number) = id.split_once('-')?;
        let run = u64::from_str_radix(run, 16).ok()?;
        number.parse().ok().filter(|_| run == self.run)
    }
}

impl EventLog {
    fn check(&mut self, now: Instant, view: impl FnOnce() -> View) {
        let mut view = view();
        if let Some(seen) = &self.seen {
            view.keep_leaders(seen);
            let time = SystemTime::now();
            seen.changes_to(&view).into_iter().for_each(|change| self.backlog.push(time, change));
        }
        self.seen = Some(view);
        self.due = Some(now + CHECK_INTERVAL.max(now.elapsed() * MAX_CHECKING_SHARE));
    }
}

#[cfg(test)]
mod tests {
    use super::backlog::MAX_KEPT;
    use super::*;

    fn view(nodes: &[&str]) -> View {
        View::of_nodes(nodes)
    }

    #[test]
    fn a_reader_that_comes_back_continues_and_others_begin_with_new_events() {
        let events = Events::default();
        assert_eq!(events.join(None, || view(&["n1"])), (0, false), "existing nodes must not produce events");
        assert_eq!(events.join(None, || view(&["n1", "n2"])), (1, false));
        // No stream was open when n3 joined.
        assert_eq!(events.join(Some(1), || view(&["n1", "n2", "n3"])), (1, true));
        let mut position = 1;
        assert!(
            matches!(events.next_event(&mut position), Some((_, ClusterEvent::NodeJoined { node, .. })) if node == "n3")
        );
        assert_eq!((events.next_event(&mut position), position), (None, 2));
        assert!(!events.join(Some(9), || view(&["n1"])).1, "a stream must not resume from an unknown event id");
    }

    #[test]
    fn checks_keep_a_minimum_interval() {
        let (events, start) = (Events::default(), Instant::now());
        events.check_if_due(start, || view(&[]));
        events.check_if_due(start + CHECK_INTERVAL / 2, || panic!("too early"));
        events.check_if_due(start + 2 * CHECK_INTERVAL, || view(&["n1"]));
        assert!(events.next_event(&mut 0).is_some());
    }

    #[test]
    fn a_reader_of_past_events_gets_the_last_ones_and_can_continue_after_them() {
        let events = Events::default();
        events.join(None, || view(&[]));
        assert!(events.before(0, 5).is_empty());
        let (end, _) = events.join(None, || view(&["n1", "n2", "n3"]));
        let names = |count| events.before(end, count).iter().map(|row| row.fields["node"].clone()).collect::<Vec<_>>();
        assert_eq!((names(9), names(1)), (vec!["n1".into(), "n2".into(), "n3".into()], vec![serde_json::json!("n3")]));
        let id = events.before(end, 1)[0].id.as_deref().and_then(|id| events.number(id));
        assert_eq!((id, events.number(&events.id(end))), (Some(end), Some(end)));
    }

    #[test]
    fn a_slow_reader_gets_the_number_of_missed_events_and_continues_after_them() {
        let events = Events::default();
        events.join(None, || view(&[]));
        let names: Vec<String> = (0..MAX_KEPT + 5).map(|number| format!("n{number:05}")).collect();
        events.join(None, || view(&names.iter().map(String::as_str).collect::<Vec<_>>()));
        let mut position = 2;
        let mut next = || events.next_event(&mut position).map(|(_, change)| change);
        assert_eq!(next(), Some(ClusterEvent::Missed { events: 3 }));
        assert!(matches!(next(), Some(ClusterEvent::NodeJoined { node, .. }) if node == names[5]));
    }

    #[test]
    fn event_ids_of_other_nodes_and_runs_are_not_accepted() {
        let (one, other) = (Events::default(), Events::default());
        let id = format!("{:016x}-7", one.run);
        assert_eq!((one.number(&id), other.number(&id)), (Some(7), None));
        for wrong in ["", "7", "-7", "x-7", &id[..17]] {
            assert_eq!(one.number(wrong), None, "{wrong:?}");
        }
    }
}
