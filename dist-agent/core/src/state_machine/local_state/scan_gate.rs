//! Leaves half of a node's cores to other requests, however many searches examine agents.

use std::num::NonZero;
use std::sync::Arc;
use std::time::Duration;

use rafted_value::PendingPermit;
use tokio::sync::{Semaphore, oneshot};

/// A page stops counting after this time, so that a query that hangs does not stop all searches.
const COUNTED_FOR: Duration = Duration::from_millis(500);
/// Pages have at most this many threads, also if they hang. Those threads are also needed to apply commands.
const MAX_THREADS: usize = 32;

/// One permit for each page that is being read.
pub(crate) struct ScanGate {
    cores: Arc<Semaphore>,
    threads: Arc<Semaphore>,
}

impl Default for ScanGate {
    fn default() -> Self {
        let cores = std::thread::available_parallelism().map_or(1, NonZero::get);
        Self { cores: Arc::new(Semaphore::new((cores / 2).max(1))), threads: Arc::new(Semaphore::new(MAX_THREADS)) }
    }
}

impl ScanGate {
    pub(crate) fn enter(&self) -> PendingPermit {
        let (permits, threads) = (self.cores.clone(), self.threads.clone());
        Box::pin(async move {
            let thread = threads.acquire_owned().await;
            let (permit, (reading, ended)) = (permits.acquire_owned().await, oneshot::channel::<()>());
            tokio::spawn(async move { drop((tokio::time::timeout(COUNTED_FOR, ended).await, permit)) });
            Box::new((reading, thread)) as Box<dyn Send>
        })
    }
}
