//! Leaves half of a node's cores to other requests, however many searches examine agents.

use std::num::NonZero;
use std::sync::Arc;
use std::time::Duration;

use rafted_value::PendingPermit;
use tokio::sync::{Semaphore, oneshot};

/// A page stops counting after this time, so that a query that hangs does not stop all searches.
const COUNTED_FOR: Duration = Duration::from_millis(500);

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
        Box::pin(async move {
            let (permit, (reading, ended)) = (permits.acquire_owned().await, oneshot::channel::<()>());
            tokio::spawn(async move { drop((tokio::time::timeout(COUNTED_FOR, ended).await, permit)) });
            Box::new(reading) as Box<dyn Send>
        })
    }
}
