//! The receiver's side of flows.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};

use checked_locks::Mutex;

use super::{FlowState, Meter, Report, Reporter, message_bytes};
use crate::error::FrameError;
use crate::format::Label;
use crate::name::NodeName;

/// A flow into a mailbox of this node.
pub(crate) struct Inflow {
    id: u64,
    /// The reporter is dropped when its connection ends.
    reporter: Weak<dyn Reporter>,
    counts: Mutex<Counts>,
    /// Whether a message was undecodable. The later ones are then dropped, and the sender gets no further report.
    has_gap: AtomicBool,
}

struct Counts {
    received: Meter,
    report: Report,
}

impl Inflow {
    /// Counts a message that has arrived, like [`Meter::count`].
    pub(crate) fn receive(&self, body_bytes: usize, label: Label) -> Result<(Label, u32), FrameError> {
        let mut counts = self.counts.lock();
        if !counts.received.has_room(counts.report.taken_bytes) {
            return Err(FrameError::Shape("a stream exceeds its window"));
        }
        Ok(counts.received.count(body_bytes, label))
    }

    /// Reports that user code has taken a message.
    pub(crate) fn take(&self, body_bytes: usize, outline_bytes: u32) {
        self.update(|report| report.taken_bytes += message_bytes(body_bytes, outline_bytes));
    }

    /// Ends the flow before an undecodable message.
    pub(crate) fn end_before_gap(&self) {
        self.update(|report| report.state = FlowState::Undecodable);
        self.has_gap.store(true, Ordering::Relaxed);
    }

    pub(crate) fn has_gap(&self) -> bool {
        self.has_gap.load(Ordering::Relaxed)
    }

    /// Changes the report, and sends it. The lock keeps the reports in order.
    fn update(&self, change: impl FnOnce(&mut Report)) {
        let mut counts = self.counts.lock();
        change(&mut counts.report);
        if let Some(reporter) = self.reporter.upgrade().filter(|_| !self.has_gap()) {
            reporter.report(self.id, counts.report);
        }
    }

    fn unread_bytes(&self) -> u64 {
        let counts = self.counts.lock();
        counts.received.bytes - counts.report.taken_bytes
    }
}

/// The flows into one mailbox.
#[derive(Default)]
pub(crate) struct Inflows {
    by_sender: BTreeMap<NodeName, Arc<Inflow>>,
    /// Flows that have ended, but may still have messages in the mailbox.
    lost: Vec<Arc<Inflow>>,
}

impl Inflows {
    /// Opens a flow, which replaces any earlier one of its sender, and reports the result.
    ///
    /// If lost flows have left `max_lost_bytes` unread, the flow is refused. Otherwise each reconnect could add another
    /// window to a mailbox that is never read.
    pub(crate) fn open(&mut self, from: &NodeName, id: u64, reporter: &Arc<dyn Reporter>, max_lost_bytes: usize) {
        self.by_sender.retain(|sender, flow| {
            let is_open = sender != from && flow.reporter.strong_count() > 0;
            if !is_open {
                self.lost.push(flow.clone());
            }
            is_open
        });
        self.lost.retain(|flow| flow.unread_bytes() > 0);
        let has_room = self.lost.iter().map(|flow| flow.unread_bytes()).sum::<u64>() < max_lost_bytes as u64;
        let report = Report { state: if has_room { FlowState::Open } else { FlowState::MailboxFull }, taken_bytes: 0 };
        if has_room {
            let counts = Mutex::new(Counts { received: Meter::default(), report });
            let flow = Inflow { id, reporter: Arc::downgrade(reporter), counts, has_gap: AtomicBool::new(false) };
            self.by_sender.insert(from.clone(), Arc::new(flow));
        }
        reporter.report(id, report);
    }

    pub(crate) fn get(&self, from: &NodeName, id: u64) -> Option<Arc<Inflow>> {
        self.by_sender.get(from).filter(|flow| flow.id == id).cloned()
    }

    /// Ends all flows, because the mailbox is closed.
    pub(crate) fn close(&mut self) {
        for flow in std::mem::take(&mut self.by_sender).into_values() {
            flow.update(|report| report.state = FlowState::Closed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::flow::STREAM_WINDOW_BYTES;

    struct Latest(Mutex<FlowState>);

    impl Reporter for Latest {
        fn report(&self, _: u64, report: Report) {
            *self.0.lock() = report.state;
        }
    }

    #[test]
    fn senders_that_ignore_the_window_or_reconnect_get_bounded_memory() {
        let mut flows = Inflows::default();
        let mut connect = |name: &str| {
            let (from, latest) = (name.parse::<NodeName>().unwrap(), Arc::new(Latest(Mutex::new(FlowState::Opening))));
            let reporter: Arc<dyn Reporter> = latest.clone();
            flows.open(&from, 1, &reporter, 2 * STREAM_WINDOW_BYTES);
            let state = *latest.0.lock();
            flows.get(&from, 1).ok_or(state)
        };
        let filled = ["n1", "n1"].map(|name| {
            let flow = connect(name).unwrap();
            assert!(flow.receive(STREAM_WINDOW_BYTES, Label::Unknown).is_ok());
            assert!(flow.receive(0, Label::Unknown).is_err());
            flow
        });
        assert_eq!(connect("n2").err(), Some(FlowState::MailboxFull));
        filled[0].take(STREAM_WINDOW_BYTES, 0);
        assert!(connect("n2").is_ok());
    }
}
