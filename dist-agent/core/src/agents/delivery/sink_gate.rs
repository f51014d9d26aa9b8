//! Lets a stopping node finish its running calls of sinks. Otherwise, each restart would repeat them.

use std::sync::OnceLock;
use std::time::Duration;

use tokio::sync::watch;

use crate::agents::Agents;

/// Counts the turns that call sinks, and admits no more of them once the node stops.
#[derive(Default)]
pub(crate) struct SinkGate {
    /// Each [`SinkPermit`] has a receiver.
    is_closed: watch::Sender<bool>,
    /// How long a stop may wait for the turns. Only nodes set this.
    pub(crate) stop_timeout: OnceLock<Duration>,
}

/// Delays the node's stop. A turn keeps it until the results of its calls are stored.
pub(super) struct SinkPermit(watch::Receiver<bool>);

impl SinkGate {
    pub(super) fn enter(&self) -> Option<SinkPermit> {
        let permit = SinkPermit(self.is_closed.subscribe());
        let is_closed = *permit.0.borrow();
        (!is_closed).then_some(permit)
    }

    pub(super) fn is_closed(&self) -> bool {
        *self.is_closed.borrow()
    }
}

impl Agents {
    /// Begins no further calls of sinks, and waits until the results of the running ones are stored. `passed` is the
    /// time since the stop has begun, which counts towards the timeout. Only the first call waits.
    #[doc(hidden)]
    pub async fn finish_sink_calls(&self, passed: Duration) {
        let SinkGate { is_closed, stop_timeout } = &self.inner.sink_gate;
        if is_closed.send_replace(true) || is_closed.receiver_count() == 0 {
            return;
        }
        let timeout = stop_timeout.get().copied().unwrap_or_default().saturating_sub(passed);
        tracing::info!(calls = is_closed.receiver_count(), ?timeout, "waiting for running calls of sinks");
        if tokio::time::timeout(timeout, is_closed.closed()).await.is_err() {
            let calls = is_closed.receiver_count();
            tracing::warn!(calls, "calls of sinks are cut off, and will be repeated: raise --sink-stop-timeout");
        }
    }
}
