//! Finds out whether a kind of work is slow, and limits the threads that such work takes from a node.
//!
//! A read of a table takes microseconds from a cache, and milliseconds from some disks. Only a slow read is worth a
//! thread of its own. The operating system does not report what it has cached, so recent reads serve as the estimate.

use std::sync::Arc;
use std::sync::atomic::AtomicU32;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use tokio::sync::Semaphore;
use tokio::time::Instant;

/// The maximum number of a node's threads that finish slow queries. The rest of the pool stays free for commands.
const MAX_SLOW_QUERIES_PER_NODE: usize = 48;

/// Each sample has the weight `1 / SAMPLES` in a [`MeanTime`].
const SAMPLES: u32 = 32;
/// A longer sample counts as this long, so that one preemption of a thread changes the mean only a little.
const MAX_SAMPLE: Duration = Duration::from_millis(2);

/// Has one permit for each thread that may finish a slow query. Clones share the permits.
#[derive(Clone)]
pub(crate) struct SlowQueryThreads(pub(crate) Arc<Semaphore>);

impl Default for SlowQueryThreads {
    fn default() -> Self {
        Self(Arc::new(Semaphore::new(MAX_SLOW_QUERIES_PER_NODE)))
    }
}

/// The moving average of the time that some work takes. Concurrent samples may be lost.
#[derive(Default)]
pub(crate) struct MeanTime {
    nanos: AtomicU32,
}

impl MeanTime {
    pub(crate) fn get(&self) -> Duration {
        Duration::from_nanos(self.nanos.load(Relaxed).into())
    }

    pub(crate) fn measure<T>(&self, work: impl FnOnce() -> T) -> T {
        let began = Instant::now();
        let result = work();
        self.add(began.elapsed());
        result
    }

    pub(crate) fn add(&self, sample: Duration) {
        let sum = self.nanos.load(Relaxed) * (SAMPLES - 1) + sample.min(MAX_SAMPLE).subsec_nanos();
        self.nanos.store(sum / SAMPLES, Relaxed);
    }
}
