//! Threads for blocking work and for user code. Such work never runs on the threads that drive Raft and the network. In
//! a simulation, it runs as an ordinary task, sometimes after a delay in virtual time.

use std::future::Future;
use std::io;
use std::sync::{Arc, mpsc};
use std::time::Duration;

use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;

use super::job_queue::{JobQueue, STANDBY_TIME};
use super::slow_work::SlowWork;

/// Threads for blocking work. Clones share the threads.
#[derive(Debug, Clone)]
pub(crate) enum Threads {
    /// The blocking threads of runtimes.
    Pool(Arc<Pools>),
    /// No threads: work runs as tasks of the simulated node.
    #[cfg(any(test, feature = "test-store"))]
    Simulated {
        /// If `true`, jobs start without delay. If `false`, some jobs are delayed, as if they had to wait for a free
        /// thread.
        are_free: bool,
    },
}

#[derive(Debug)]
pub(crate) struct Pools {
    main: JobQueue,
    /// In the order of [`SlowWork::ALL`].
    slow: [Handle; SlowWork::ALL.len()],
}

#[cfg(any(test, feature = "test-store"))]
const MAX_SIMULATED_WAIT: Duration = Duration::from_millis(4);
/// On average, `1 / WORK_PER_WAIT` of the jobs wait for a simulated thread.
#[cfg(any(test, feature = "test-store"))]
const WORK_PER_WAIT: u32 = 4;

#[cfg(any(test, feature = "test-store"))]
thread_local! {
    /// The threads of the last simulated store that this thread has opened.
    pub(crate) static SIMULATED: std::cell::RefCell<Option<Threads>> = const { std::cell::RefCell::new(None) };
}

/// Starts work on one of the current runtime's blocking threads. In a simulation, the work runs as a task instead,
/// because a real thread would end at a different moment in each run.
pub fn spawn_blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> JoinHandle<T> {
    let work: Box<dyn FnOnce() -> T + Send> = Box::new(work);
    #[cfg(any(test, feature = "test-store"))]
    if let Some(threads) = SIMULATED.with_borrow(Clone::clone) {
        return threads.spawn_boxed(work);
    }
    tokio::task::spawn_blocking(work)
}

impl Threads {
    /// The threads of a test's own runtime. No thread stays on standby, because that would stop the
    /// runtime's virtual time.
    #[cfg(test)]
    pub(crate) fn of(runtime: Handle) -> Self {
        let slow = SlowWork::ALL.map(|_| runtime.clone());
        Self::Pool(Arc::new(Pools { main: JobQueue::new(runtime, Duration::ZERO), slow }))
    }

    /// The blocking threads of `runtime`. Some of them stay on standby between short jobs (`job_queue.rs`).
    /// `runtime_for` provides the threads for slow work.
    pub(crate) fn dedicated(runtime: Handle, runtime_for: impl FnMut(SlowWork) -> Handle) -> Self {
        Self::Pool(Arc::new(Pools { main: JobQueue::new(runtime, STANDBY_TIME), slow: SlowWork::ALL.map(runtime_for) }))
    }

    /// Starts work. The work runs to completion, even if no task waits for it any more.
    pub(crate) fn spawn<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> JoinHandle<T> {
        self.spawn_boxed(Box::new(work))
    }

    /// Like [`Threads::spawn`], for work that waits for the disk on many threads at once. The caller must keep within
    /// [`SlowWork::max_threads`].
    pub(crate) fn spawn_slow<T: Send + 'static>(
        &self,
        kind: SlowWork,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> JoinHandle<T> {
        match self {
            Self::Pool(pool) => {
                let runtime = pool.main.runtime.clone();
                let work: Box<dyn FnOnce() -> T + Send> = Box::new(move || {
                    // Only the main runtime can run tasks that the user's code spawns.
                    let _entered = runtime.enter();
                    work()
                });
                pool.slow[kind as usize].spawn_blocking(work)
            }
            #[cfg(any(test, feature = "test-store"))]
            Self::Simulated { .. } => self.spawn(work),
        }
    }

    /// Starts boxed work. Boxing saves compiled code: tokio's task code is instantiated once per result type instead of
    /// once per closure type.
    fn spawn_boxed<T: Send + 'static>(&self, work: Box<dyn FnOnce() -> T + Send>) -> JoinHandle<T> {
        match self {
            Self::Pool(pool) => pool.main.runtime.spawn_blocking(work),
            #[cfg(any(test, feature = "test-store"))]
            &Self::Simulated { are_free } => crate::runtime::spawn(async move {
                if !are_free && crate::runtime::random_range(0..WORK_PER_WAIT) == 0 {
                    tokio::time::sleep(crate::runtime::random_range(Duration::ZERO..MAX_SIMULATED_WAIT)).await;
                }
                work()
            }),
        }
    }

    /// Runs work and waits for it. An error means that it panicked, or that the runtime has shut down.
    pub(crate) async fn run<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> io::Result<T> {
        self.spawn(work).await.map_err(io::Error::other)
    }

    /// Like [`Threads::run`], for a replica's frequent work that is usually short. One thread may run this work and
    /// other groups' work in the same batch (`job_queue.rs`).
    pub(crate) async fn run_short<T: Send + 'static>(
        &self,
        replica: u64,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> io::Result<T> {
        match self {
            Self::Pool(pool) => pool.main.run(replica, work).await,
            #[cfg(any(test, feature = "test-store"))]
            Self::Simulated { .. } => self.run(work).await,
        }
    }

    /// Runs long work that is not urgent, and waits for it. The work runs on a thread with a low priority, if the
    /// system supports priorities per thread. So the work hardly delays commands, even when all processors are busy
    /// with commands.
    pub(crate) async fn run_in_background<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> io::Result<T> {
        self.run_on_new_thread(lower_priority, work).await
    }

    /// Runs long work for which a caller waits. It has the usual priority, but leaves the pool's threads to commands.
    pub(crate) async fn run_long<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> io::Result<T> {
        self.run_on_new_thread(|| (), work).await
    }

    async fn run_on_new_thread<T: Send + 'static>(
        &self,
        prepare: fn(),
        work: impl FnOnce() -> T + Send + 'static,
    ) -> io::Result<T> {
        match self {
            Self::Pool(pool) => {
                let (runtime, (done, result)) = (pool.main.runtime.clone(), oneshot::channel());
                self.start_thread(
                    prepare,
                    Box::new(move || {
                        // Enter the runtime, so that the user's code can use it just as on the pool's threads.
                        let _entered = runtime.enter();
                        drop(done.send(work()));
                    }),
                );
                result.await.map_err(|_| io::Error::other("background work panicked"))
            }
            #[cfg(any(test, feature = "test-store"))]
            Self::Simulated { .. } => self.run(work).await,
        }
    }

    /// Runs `prepare` and the work on a new thread. `prepare` never runs on a thread of the pool, which would keep a
    /// low priority afterwards: only a privileged process may raise a priority.
    fn start_thread(&self, prepare: fn(), work: Box<dyn FnOnce() + Send>) {
        let (hand, taken) = mpsc::channel::<Box<dyn FnOnce() + Send>>();
        let run = move || {
            prepare();
            if let Ok(work) = taken.recv() {
                work();
            }
        };
        match std::thread::Builder::new().name("background".into()).spawn(run) {
            // Sending cannot fail, because the new thread waits for the work.
            Ok(_) => drop(hand.send(work)),
            Err(error) => {
                tracing::debug!(%error, "failed to start a background thread; using the thread pool instead");
                drop(self.spawn(work));
            }
        }
    }

    /// Starts a future that may block. It runs on one of the current runtime's blocking threads.
    pub(crate) fn spawn_async(&self, work: impl Future<Output = ()> + Send + 'static) -> JoinHandle<()> {
        match self {
            Self::Pool(_) => {
                let runtime = Handle::current();
                tokio::task::spawn_blocking(move || runtime.block_on(work))
            }
            // Use a task instead of a thread. Virtual time stands still while a thread blocks, so on a thread, a timer
            // in `work` would never fire.
            #[cfg(any(test, feature = "test-store"))]
            Self::Simulated { .. } => crate::runtime::spawn(work),
        }
    }

    /// The number of threads among which work for the processor should be divided.
    pub(crate) fn parallelism(&self) -> usize {
        match self {
            Self::Pool(pool) => pool.main.max_threads,
            #[cfg(any(test, feature = "test-store"))]
            Self::Simulated { .. } => 1,
        }
    }

    /// Whether to treat the next work as slow. Work takes no virtual time, so a simulation chooses at random.
    pub(crate) fn simulates_slow_work(&self) -> bool {
        match self {
            Self::Pool(_) => false,
            #[cfg(any(test, feature = "test-store"))]
            &Self::Simulated { are_free } => !are_free && crate::runtime::random_range(0..WORK_PER_WAIT) == 0,
        }
    }

    /// Whether work may wait for a task. In a simulation, that would stop all tasks.
    pub(crate) fn may_block(&self) -> bool {
        matches!(self, Self::Pool(_))
    }

    /// Puts the calling thread to sleep. In a simulation, the work has no thread of its own, so this does nothing.
    pub(crate) fn sleep(&self, pause: Duration) {
        match self {
            Self::Pool(_) => std::thread::sleep(pause),
            #[cfg(any(test, feature = "test-store"))]
            Self::Simulated { .. } => {}
        }
    }
}

/// How much a background thread raises its nice value. The scheduler then gives the thread about a tenth of a normal
/// thread's weight. So other threads go first, but background work still makes progress under full load. That matters
/// for snapshots, because without them the logs would grow without bound.
#[cfg(target_os = "linux")]
const NICE: i32 = 10;

/// Permanently lowers the priority of the calling thread.
#[cfg(target_os = "linux")]
fn lower_priority() {
    if let Err(error) = rustix::process::nice(NICE) {
        tracing::debug!(%error, "failed to lower the priority of a background thread");
    }
}

/// Does nothing, because outside Linux `nice` would lower the priority of the whole process.
#[cfg(not(target_os = "linux"))]
fn lower_priority() {}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn work_in_the_background_gives_its_result_and_its_panic_is_an_error() {
        let pool = Threads::of(Handle::current());
        for threads in [&pool, &Threads::Simulated { are_free: false }] {
            assert_eq!(threads.run_in_background(|| 7).await.unwrap(), 7);
            assert!(threads.run_in_background(|| -> u64 { panic!("deliberate panic in a test") }).await.is_err());
            threads.run_in_background(Handle::current).await.unwrap();
        }
    }

    #[cfg(target_os = "linux")]
    #[tokio::test]
    async fn only_work_in_the_background_has_a_low_priority() {
        const LOWEST: i32 = 19;
        let threads = Threads::of(Handle::current());
        let nice = || rustix::process::getpriority_process(None).unwrap();
        let usual = nice();
        assert_eq!(threads.run_in_background(nice).await.unwrap(), LOWEST.min(usual + NICE));
        assert_eq!(threads.run_long(nice).await.unwrap(), usual);
        assert_eq!((threads.run(nice).await.unwrap(), nice()), (usual, usual));
    }
}
