//! Leaves half of a node's cores to other requests, however many searches examine agents.

use std::num::NonZero;
use std::sync::Arc;

use rafted_value::PendingPermit;
use tokio::sync::Semaphore;

/// One permit for each page that is being read.
pub(crate) struct ScanGate(Arc<Semaphore>);

impl Default for ScanGate {
    fn default() -> Self {
        let cores = std::thread::available_parallelism().map_or(1, NonZero::get);
        Self(Arc::new(Semaphore::new((cores / 2).max(1))))
    }
}

impl ScanGate {
    pub(crate) fn enter(&self) -> PendingPermit {
        let permits = self.0.clone();
        Box::pin(async move { Box::new(permits.acquire_owned().await) as Box<dyn Send> })
    }
}
