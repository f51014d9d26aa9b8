//! Lets a stopping node finish its running calls of sinks. Otherwise, each restart would repeat them.

use std::sync::OnceLock;
use std::time::Duration;

use checked_locks::{Published, Subscription};

use crate::agents::LocalAgents;

/// How often a node transfers its leaderships while it waits for calls. It may get some of them back.
const TRANSFER_INTERVAL: Duration = Duration::from_secs(1);

/// Counts the turns that call sinks, and admits no more of them once the node stops.
#[derive(Default)]
pub(crate) struct SinkGate {
    /// Each [`SinkPermit`] has a subscription.
    is_closed: Published<bool>,
    /// Each turn without a claim has a subscription. A new leader would repeat the call of such a turn.
    unclaimed: Published<()>,
    /// How long a stop may wait for the turns. Only nodes set this.
    pub(crate) stop_timeout: OnceLock<Duration>,
}

/// Delays the node's stop. A turn keeps it until the results of its calls are stored.
pub(super) struct SinkPermit {
    is_closed: Subscription<bool>,
    unclaimed: Option<Subscription<()>>,
}

impl SinkPermit {
    /// Records that the turn has stored a claim, so that its shard may get another leader.
    pub(super) fn mark_claimed(&mut self) {
        drop(self.unclaimed.take());
    }
}

impl SinkGate {
    pub(super) fn enter(&self) -> Option<SinkPermit> {
        let permit = SinkPermit { is_closed: self.is_closed.subscribe(), unclaimed: Some(self.unclaimed.subscribe()) };
        let is_closed = permit.is_closed.get();
        (!is_closed).then_some(permit)
    }

    pub(super) fn is_closed(&self) -> bool {
        self.is_closed.get()
    }
}

impl LocalAgents<'_> {
    /// Begins no further calls of sinks, and waits until the results of the running ones are stored. `passed` is the
    /// time since the stop has begun, which counts towards the timeout. Only the first call waits.
    pub async fn finish_sink_calls(self, passed: Duration) {
        let SinkGate { is_closed, unclaimed, stop_timeout } = &self.agents.inner.sink_gate;
        if is_closed.send_replace(true) || is_closed.receiver_count() == 0 {
            return;
        }
        let timeout = stop_timeout.get().copied().unwrap_or_default().saturating_sub(passed);
        tracing::info!(calls = is_closed.receiver_count(), ?timeout, "waiting for running calls of sinks");
        let finished = async {
            while tokio::time::timeout(TRANSFER_INTERVAL, is_closed.closed()).await.is_err() {
                // Only leaders begin calls. Without the transfer, all new calls would wait for the slowest running one.
                if let Some(fleet) = self.agents.fleet().filter(|_| unclaimed.is_closed()) {
                    fleet.transfer_leaderships().await;
                }
            }
        };
        if tokio::time::timeout(timeout, finished).await.is_err() && is_closed.receiver_count() > 0 {
            let calls = is_closed.receiver_count();
            tracing::warn!(calls, "calls of sinks are cut off, and will be repeated: raise --sink-stop-timeout");
        }
    }
}
