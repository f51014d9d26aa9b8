//! Sends the reports on [flows](crate::flow). Only the latest report of each flow is kept until the next write. So a
//! report needs no room in the send queue, and is never dropped while its lane exists.

use std::sync::Arc;

use super::{Outbox, OutboxState};
use crate::content::Raw;
use crate::error::FrameError;
use crate::flow::{Report, Reporter};
use crate::frame::{Head, Kind};

/// If a peer opens a flow while this many reports are unsent, its connection is closed.
const MAX_UNSENT_REPORTS: usize = 64 * 1024;

struct LaneReporter {
    outbox: Arc<Outbox>,
    lane: u64,
}

impl Reporter for LaneReporter {
    fn report(&self, flow: u64, report: Report) {
        let mut state = self.outbox.state.lock();
        let is_new = state.lane == Some(self.lane) && state.reports.insert(flow, report).is_none();
        drop(state);
        if is_new {
            self.outbox.not_empty.notify_one();
        }
    }
}

impl Outbox {
    /// The reporter for the flows that arrive over `lane`.
    pub(crate) fn reporter(self: &Arc<Self>, lane: u64) -> Arc<dyn Reporter> {
        Arc::new(LaneReporter { outbox: self.clone(), lane })
    }

    /// Checks that the peer may open another flow.
    pub(crate) fn check_unsent_reports(&self) -> Result<(), FrameError> {
        let has_room = self.state.lock().reports.len() < MAX_UNSENT_REPORTS;
        if has_room { Ok(()) } else { Err(FrameError::Shape("more than 65,536 streams are opened at the same time")) }
    }
}

impl OutboxState {
    pub(super) fn append_reports(&mut self) {
        while let Some((flow, report)) = self.reports.pop_first() {
            let head = Head { kind: Kind::FlowReport, mailbox: "", type_number: report.state as u32, call: flow };
            // This cannot fail, because the bytes need no encoding, and have no limit here.
            let _ = self.append(&head, &Raw(report.taken_bytes.to_le_bytes()), usize::MAX);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::EndpointConfig;
    use crate::flow::FlowState;

    #[test]
    fn no_flow_may_open_while_too_many_reports_are_unsent() {
        let config = EndpointConfig::new();
        let outbox = Arc::new(Outbox::new("n2".parse().unwrap(), &config, config.batching()));
        outbox.open(1);
        let (reporter, report) = (outbox.reporter(1), Report { state: FlowState::Open, taken_bytes: 0 });
        for flow in 1..MAX_UNSENT_REPORTS as u64 {
            reporter.report(flow, report);
        }
        reporter.report(1, report);
        outbox.reporter(2).report(0, report);
        assert_eq!(outbox.check_unsent_reports(), Ok(()), "a repeated report, or one of another lane, needs no room");

        reporter.report(0, report);
        let error = outbox.check_unsent_reports().unwrap_err().to_string();
        assert!(error.replace(',', "").contains(&MAX_UNSENT_REPORTS.to_string()), "{error}");
        outbox.state.lock().append_reports();
        assert_eq!(outbox.check_unsent_reports(), Ok(()));
    }
}
