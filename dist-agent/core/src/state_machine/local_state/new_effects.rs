//! A queue of reports about new *effects*: messages that agents send to other agents or to external systems. This
//! node's replicas add the reports. The delivery task takes them, and carries the effects out.

use checked_locks::Mutex;
use tokio::sync::Notify;

/// The maximum number of reports that wait for the task. Further reports are dropped. The task still finds the
/// unreported effects when it next searches its shards.
const MAX_REPORTS: usize = 16_384;

/// The agents that have new effects, each with the target of such an effect.
#[derive(Debug, Default)]
pub(crate) struct NewEffects {
    reports: Mutex<Vec<(String, String)>>,
    arrived: Notify,
}

impl NewEffects {
    pub(crate) fn report(&self, agent: &str, targets: impl Iterator<Item = String>) {
        let mut reports = self.reports.lock();
        let before = reports.len();
        reports.extend(targets.take(MAX_REPORTS - before).map(|target| (agent.to_owned(), target)));
        if reports.len() > before {
            self.arrived.notify_one();
        }
    }

    /// Waits for reports, and takes them out of the queue. If you drop the future, no report is lost.
    pub(crate) async fn take(&self) -> Vec<(String, String)> {
        self.arrived.notified().await;
        std::mem::take(&mut self.reports.lock())
    }
}
