//! Logs dropped messages, with at most one line per peer, reason and [`LOG_INTERVAL`].

use std::time::{Duration, Instant};

use checked_locks::Mutex;

use crate::clock;
use crate::name::NodeName;
use crate::stats::DropReason;

/// The minimum time between two log lines about the same problem.
const LOG_INTERVAL: Duration = Duration::from_secs(10);
/// The time between two checks for lines that have become due.
pub(crate) const FLUSH_INTERVAL: Duration = Duration::from_secs(2);
/// Whenever a node starts or stops, a few messages miss their mailbox or connection. Up to this many per line are
/// logged as information, and more as a warning.
const MAX_ROUTINE_DROPS: u64 = 100;

/// Limits the rate of a log line, and counts the events between two lines.
#[derive(Debug, Default)]
pub(crate) struct Throttle {
    logged_at: Option<Instant>,
    unlogged: u64,
}

impl Throttle {
    /// Adds `events`. If a line is due, returns the number of events since the previous line.
    pub(crate) fn count(&mut self, events: u64, now: Instant) -> Option<u64> {
        self.unlogged += events;
        if self.unlogged == 0 || self.logged_at.is_some_and(|at| now.saturating_duration_since(at) < LOG_INTERVAL) {
            return None;
        }
        self.logged_at = Some(now);
        Some(std::mem::take(&mut self.unlogged))
    }
}

/// The log of the dropped messages from and to one peer.
pub(crate) struct DropLog {
    peer: NodeName,
    /// Each reason that has occurred, with the mailbox of its latest drop.
    reasons: Mutex<Vec<(DropReason, Throttle, String)>>,
}

impl DropLog {
    pub(crate) fn new(peer: NodeName) -> DropLog {
        DropLog { peer, reasons: Mutex::default() }
    }

    /// `mailbox` is empty for answers, and if it is not known.
    #[cold]
    pub(crate) fn add(&self, reason: DropReason, mailbox: &str, messages: u64) {
        let mut reasons = self.reasons.lock();
        let index = reasons.iter().position(|(known, ..)| *known == reason).unwrap_or(reasons.len());
        if index == reasons.len() {
            reasons.push((reason, Throttle::default(), String::new()));
        }
        let (_, throttle, latest) = &mut reasons[index];
        mailbox.clone_into(latest);
        let due = throttle.count(messages, clock::now());
        drop(reasons);
        if let Some(dropped) = due {
            log(&self.peer, reason, mailbox, dropped);
        }
    }

    /// Writes the lines that are due at `now`. Call this regularly, so that the end of a burst is logged, too.
    pub(crate) fn flush(&self, now: Instant) {
        let mut due = Vec::new();
        for (reason, throttle, mailbox) in self.reasons.lock().iter_mut() {
            due.extend(throttle.count(0, now).map(|dropped| (*reason, mailbox.clone(), dropped)));
        }
        // The lock is released, because a subscriber may send its lines through this endpoint.
        for (reason, mailbox, dropped) in due {
            log(&self.peer, reason, &mailbox, dropped);
        }
    }
}

impl Drop for DropLog {
    fn drop(&mut self) {
        self.flush(clock::now() + LOG_INTERVAL);
    }
}

fn log(peer: &NodeName, reason: DropReason, mailbox: &str, dropped: u64) {
    let (may_be_routine, why) = match reason {
        DropReason::NoConnection => (true, "there is no connection"),
        DropReason::UnknownMailbox => (true, "the mailbox does not exist: check its name, or create it earlier"),
        DropReason::LateReply => (true, "their callers no longer wait"),
        DropReason::MailboxFull => (false, "the mailbox is full: raise its capacity, or send with `open_stream`"),
        DropReason::QueueFull => (false, "the send queue is full: use `send` or `reply_waiting`, which wait for room"),
        DropReason::Unsendable => (false, "they are too large, or cannot be encoded"),
    };
    let mailbox = (!mailbox.is_empty()).then_some(mailbox);
    if may_be_routine && dropped <= MAX_ROUTINE_DROPS {
        tracing::info!(%peer, mailbox, dropped, "messages were dropped, because {why}");
    } else {
        tracing::warn!(%peer, mailbox, dropped, "messages were dropped, because {why}");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_are_rare_and_count_all_events() {
        let (mut throttle, now) = (Throttle::default(), clock::now());
        let steps = [(0, 0), (1, 0), (1, 0), (2, 0), (0, 1), (0, 2), (1, 2)];
        let lines = steps.map(|(events, intervals)| throttle.count(events, now + LOG_INTERVAL * intervals));
        assert_eq!(lines, [None, Some(1), None, None, Some(3), None, Some(1)]);
    }
}
