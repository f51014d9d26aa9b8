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

/// The maximum number of a node's threads that finish slow queries.
const MAX_SLOW_QUERIES_PER_NODE: usize = 48;
/// The maximum number of a node's threads that prefetch rows for commands.
const MAX_PREFETCH_THREADS: usize = 32;

/// Each sample has the weight `1 / SAMPLES` in a [`MeanTime`].
const SAMPLES: u32 = 32;
/// A longer sample counts as this long, so that one preemption of a thread changes the mean only a little.
const MAX_SAMPLE: Duration = Duration::from_millis(2);

/// Work that needs many threads. Each kind has a pool of its own, to save memory: a pool uses its idle threads in turn,
/// and the allocator keeps a cache for each thread. In a shared pool, flushes and splits would leave megabytes in the
/// cache of every thread that small reads keep alive.
#[derive(Clone, Copy)]
pub(crate) enum SlowWork {
    Prefetch,
    Query,
}

impl SlowWork {
    pub(crate) const ALL: [Self; 2] = [Self::Prefetch, Self::Query];

    pub(crate) fn max_threads(self) -> usize {
        match self {
            Self::Prefetch => MAX_PREFETCH_THREADS,
            Self::Query => MAX_SLOW_QUERIES_PER_NODE,
        }
    }
}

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
