//! The sender's side of flows.

use std::collections::BTreeMap;
use std::sync::Arc;

use checked_locks::{Mutex, Published};
use tokio::sync::OnceCell;

use super::{FlowState, Meter, Report, Reporter};
use crate::name::MailboxName;

/// A flow from this node.
pub(crate) struct Outflow {
    pub(crate) id: u64,
    pub(crate) lane: u64,
    pub(crate) mailbox: MailboxName,
    /// Set once the request to open the flow is on its way.
    pub(crate) requested: OnceCell<()>,
    /// A stream holds this lock while it sends a message. The lock is fair, so the streams take turns.
    pub(crate) sent: tokio::sync::Mutex<Meter>,
    latest: Published<Report>,
}

impl Outflow {
    /// Waits until the flow has ended, or until it is open and `is_enough` accepts the number of taken bytes.
    pub(crate) async fn wait(&self, is_enough: impl Fn(u64) -> bool) -> Report {
        let mut latest = self.latest.subscribe();
        let found = latest.wait_for_some(|report| match report.state {
            FlowState::Opening => None,
            FlowState::Open if !is_enough(report.taken_bytes) => None,
            _ => Some(*report),
        });
        // This never fails, because `self` owns the publisher.
        found.await.unwrap_or_else(|_| self.latest.get())
    }
}

/// The flows to one node that have not ended.
#[derive(Default)]
pub(crate) struct Outflows(Mutex<Table>);

#[derive(Default)]
struct Table {
    last_id: u64,
    by_mailbox: BTreeMap<MailboxName, Arc<Outflow>>,
    by_id: BTreeMap<u64, Arc<Outflow>>,
}

impl Outflows {
    /// The flow to `mailbox`. If there is none, this creates one for `lane`.
    pub(crate) fn get(&self, mailbox: &MailboxName, lane: u64) -> Arc<Outflow> {
        let mut table = self.0.lock();
        if let Some(flow) = table.by_mailbox.get(mailbox) {
            return flow.clone();
        }
        table.last_id += 1;
        let flow = Arc::new(Outflow {
            id: table.last_id,
            lane,
            mailbox: mailbox.clone(),
            requested: OnceCell::new(),
            sent: tokio::sync::Mutex::default(),
            latest: Published::new(Report { state: FlowState::Opening, taken_bytes: 0 }),
        });
        table.by_mailbox.insert(mailbox.clone(), flow.clone());
        table.by_id.insert(flow.id, flow.clone());
        flow
    }

    /// Ends all flows, because their connection has ended.
    pub(crate) fn lose_all(&self) {
        let mut table = self.0.lock();
        table.by_mailbox.clear();
        for flow in std::mem::take(&mut table.by_id).into_values() {
            flow.latest.send_modify(|report| report.state = FlowState::Lost);
        }
    }
}

impl Reporter for Outflows {
    fn report(&self, flow: u64, report: Report) {
        let mut table = self.0.lock();
        let Some(flow) = table.by_id.get(&flow).cloned() else { return };
        if report.state != FlowState::Open {
            table.by_id.remove(&flow.id);
            table.by_mailbox.remove(&flow.mailbox);
        }
        flow.latest.send_replace(report);
    }
}
