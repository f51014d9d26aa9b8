//! Runs the short jobs of many groups in batches, so that one wake-up of a thread serves many jobs. A typical job
//! applies a few commands. Waking a thread often costs more than such a job.
//!
//! ```text
//!   first job --> wait until the runtime's other ready tasks have run --> wake a thread, which empties the queue
//!   a job that is still queued after MAX_WAIT ------------------------> wake one more thread
//! ```
//!
//! The second rule keeps a slow job of one group from delaying the jobs of other groups. The first job does not wait if
//! the previous job came from the same replica, because then probably no other group is busy.
//!
//! When the queue is empty, a few threads stay *on standby*, and the oldest of them is always woken first. tokio's pool
//! would instead use all its idle threads in turn. Each job would then run with cold caches, and would free memory that
//! belongs to the heap of another thread.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::pin;
use std::sync::Arc;
use std::thread::{self, Thread};
use std::time::Duration;

use checked_locks::Mutex;
use futures_util::FutureExt;
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;

/// If a job is still queued after this time, one more thread is woken for it.
pub(crate) const MAX_WAIT: Duration = Duration::from_millis(2);
/// How long a thread stays on standby before it returns to the pool.
pub(super) const STANDBY_TIME: Duration = Duration::from_millis(100);
/// The maximum number of threads on standby. They cannot run the pool's other work, so this is far below its size.
const MAX_ON_STANDBY: usize = 16;

#[derive(Clone)]
pub(crate) struct JobQueue {
    /// The runtime whose blocking threads run the jobs.
    pub(super) runtime: Handle,
    /// The maximum number of threads that are woken together.
    pub(super) max_threads: usize,
    standby_time: Duration,
    state: Arc<Mutex<State>>,
}

#[derive(Default)]
struct State {
    jobs: VecDeque<Box<dyn FnOnce() + Send>>,
    /// The number of jobs that have left the queue.
    started: u64,
    /// Whether a task is about to wake threads for the queued jobs.
    is_wake_pending: bool,
    /// The replica that has queued a job most recently.
    last_replica: Option<u64>,
    /// The threads on standby. A thread's key is the value of `wakes` when the thread was taken from the pool.
    standby: BTreeMap<u64, Thread>,
    /// How often a thread was woken.
    wakes: u64,
    /// Each thread that was requested from the pool holds a clone of this, until it begins to run.
    requested: Arc<()>,
}

/// A guard that wakes threads for the queued jobs when it is dropped. So the jobs run even if the task that holds the
/// guard is cancelled.
struct PendingWake<'a>(&'a JobQueue);

impl Drop for PendingWake<'_> {
    fn drop(&mut self) {
        let queued = {
            let mut state = self.0.state.lock();
            state.is_wake_pending = false;
            state.jobs.len()
        };
        (0..queued.min(self.0.max_threads)).for_each(|_| drop(self.0.wake_thread()));
    }
}

impl JobQueue {
    pub(crate) fn new(runtime: Handle, standby_time: Duration) -> Self {
        // Leave half of the cores to the threads of Raft and the network.
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        Self { runtime, max_threads: (cores / 2).max(1), standby_time, state: Arc::default() }
    }

    /// Runs a replica's job, and waits for it. An error means that it panicked, or that the runtime has shut down.
    pub(crate) async fn run<T: Send + 'static>(
        &self,
        replica: u64,
        job: impl FnOnce() -> T + Send + 'static,
    ) -> io::Result<T> {
        let (done, result) = oneshot::channel();
        let is_alone = self.state.lock().last_replica.replace(replica) == Some(replica);
        let (number, wake) = self.push(Box::new(move || drop(done.send(job()))));
        if wake.is_some() && !is_alone {
            tokio::task::yield_now().await;
        }
        drop(wake);
        let mut result = pin!(async { result.await.map_err(|_| io::Error::other("the job panicked")) });
        // Wake one more thread after each `MAX_WAIT`, until this job has started. One extra thread may not be enough,
        // because that thread may pick up an earlier job that is slow.
        let mut thread = None::<JoinHandle<()>>;
        loop {
            if let Ok(result) = tokio::time::timeout(MAX_WAIT, &mut result).await {
                return result;
            }
            if self.state.lock().started > number {
                return result.await;
            }
            if let Some(Err(shut_down)) = thread.and_then(FutureExt::now_or_never) {
                return Err(io::Error::other(shut_down));
            }
            thread = self.wake_thread();
        }
    }

    /// Queues a job, and returns how many jobs were queued before it. If no other task is about to wake the threads,
    /// also returns a guard that wakes them when it is dropped.
    fn push(&self, job: Box<dyn FnOnce() + Send>) -> (u64, Option<PendingWake<'_>>) {
        let mut state = self.state.lock();
        let number = state.started + state.jobs.len() as u64;
        state.jobs.push_back(job);
        let is_first = !std::mem::replace(&mut state.is_wake_pending, true);
        (number, is_first.then(|| PendingWake(self)))
    }

    /// Wakes a thread on standby. If there is none, requests a thread from the pool, and returns that request.
    ///
    /// On a saturated machine, a thread may need many times [`MAX_WAIT`] to get a core. Further requests would only fill
    /// the pool, and the allocator keeps memory for each thread. So at most one request per job is pending.
    fn wake_thread(&self) -> Option<JoinHandle<()>> {
        let (number, on_standby, requested) = {
            let mut state = self.state.lock();
            if state.standby.is_empty() && Arc::strong_count(&state.requested) > state.jobs.len() {
                return None;
            }
            state.wakes += 1;
            (state.wakes, state.standby.pop_first(), state.requested.clone())
        };
        if let Some((_, thread)) = on_standby {
            drop(requested);
            thread.unpark();
            return None;
        }
        let (state, standby_time) = (self.state.clone(), self.standby_time);
        Some(self.runtime.spawn_blocking(move || {
            drop(requested);
            run_jobs(&state, number, standby_time);
        }))
    }
}

/// Runs jobs on the current thread, until the thread has been on standby for `standby_time` without being woken.
fn run_jobs(queue: &Mutex<State>, number: u64, standby_time: Duration) {
    loop {
        let mut state = queue.lock();
        // `wake_thread` removes a thread from `standby`. So no job relies on a thread that is still there.
        if state.standby.remove(&number).is_some() {
            return;
        }
        if let Some(job) = state.jobs.pop_front() {
            state.started += 1;
            drop(state);
            // A panic drops the job's sender, which reports the panic to the waiting task.
            drop(catch_unwind(AssertUnwindSafe(job)));
        } else if state.standby.len() < MAX_ON_STANDBY {
            state.standby.insert(number, thread::current());
            drop(state);
            thread::park_timeout(standby_time);
        } else {
            return;
        }
    }
}

impl std::fmt::Debug for JobQueue {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("JobQueue").field("wakes", &self.state.lock().wakes).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Barrier;

    use tokio::task::JoinSet;

    use super::*;

    fn queue() -> JobQueue {
        JobQueue { max_threads: 1, ..JobQueue::new(Handle::current(), Duration::ZERO) }
    }

    /// Virtual time stands still while a thread runs, so no job reaches `MAX_WAIT`.
    #[tokio::test(start_paused = true)]
    async fn the_jobs_of_forty_ready_tasks_wake_one_thread() {
        let (queue, mut tasks) = (queue(), JoinSet::new());
        for number in 0..40 {
            let queue = queue.clone();
            tasks.spawn(async move { queue.run(number, move || number).await.unwrap() });
        }
        assert_eq!(tasks.join_all().await.iter().sum::<u64>(), 780);
        assert_eq!(queue.state.lock().wakes, 1);
    }

    #[tokio::test(start_paused = true)]
    async fn the_only_busy_group_wakes_a_thread_without_delay() {
        let queue = queue();
        queue.state.lock().last_replica = Some(1);
        for replica in [1, 2] {
            let mut job = pin!(queue.run(replica, || ()));
            _ = futures_util::poll!(&mut job);
            assert_eq!(queue.state.lock().wakes, 1, "only the job of replica 1 wakes a thread immediately");
        }
    }

    #[tokio::test]
    async fn blocked_jobs_do_not_hold_up_the_jobs_behind_them() {
        let (queue, barrier) = (queue(), Arc::new(Barrier::new(5)));
        // Each job ends only when all five run at the same time.
        let jobs = (0..5).map(|_| barrier.clone()).map(|barrier| queue.run(1, move || barrier.wait().is_leader()));
        let ended = futures_util::future::try_join_all(jobs).await.unwrap();
        assert_eq!(ended.iter().filter(|is_leader| **is_leader).count(), 1);
    }

    #[tokio::test]
    async fn blocked_jobs_of_cancelled_tasks_do_not_hold_up_the_job_behind_them() {
        let (queue, barrier) = (queue(), Arc::new(Barrier::new(4)));
        let wait = |barrier: Arc<Barrier>| {
            move || {
                barrier.wait();
            }
        };
        let blocked: Vec<_> = (0..3).map(|_| queue.push(Box::new(wait(barrier.clone())))).collect();
        drop(blocked);
        queue.run(1, wait(barrier)).await.unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn a_job_runs_after_an_earlier_one_has_panicked_or_was_cancelled() {
        let queue = queue();
        let (failed, next) =
            tokio::join!(queue.run(1, || -> u8 { panic!("deliberate panic in a test") }), queue.run(2, || 1));
        assert_eq!((failed.is_err(), next.unwrap()), (true, 1));
        assert!(queue.run(3, || 2).now_or_never().is_none());
        let start = tokio::time::Instant::now();
        assert_eq!((queue.run(4, || 3).await.unwrap(), start.elapsed()), (3, Duration::ZERO));
    }

    const TIMEOUT: Duration = Duration::from_secs(20);

    async fn until_on_standby(queue: &JobQueue, threads: usize) {
        let deadline = tokio::time::Instant::now() + TIMEOUT;
        while queue.state.lock().standby.len() != threads {
            assert!(tokio::time::Instant::now() < deadline, "expected {threads} threads on standby");
            tokio::task::yield_now().await;
        }
    }

    #[tokio::test]
    async fn one_thread_runs_consecutive_jobs_although_many_are_idle() {
        let (queue, threads) = (JobQueue { standby_time: TIMEOUT, ..queue() }, MAX_ON_STANDBY + 3);
        let barriers = std::iter::repeat_n(Arc::new(Barrier::new(threads)), threads);
        let jobs = barriers.map(|barrier| queue.run(1, move || barrier.wait().is_leader()));
        futures_util::future::try_join_all(jobs).await.unwrap();
        // Each thread has a reference to the state until it returns to the pool.
        let surplus_returned = async {
            while Arc::strong_count(&queue.state) > 1 + MAX_ON_STANDBY {
                tokio::task::yield_now().await;
            }
        };
        tokio::time::timeout(TIMEOUT / 2, surplus_returned).await.unwrap();
        let mut used = std::collections::HashSet::new();
        for _ in 0..20 {
            until_on_standby(&queue, MAX_ON_STANDBY).await;
            // Bypass `run`: on a busy machine, its timer would rightly wake a second thread after `MAX_WAIT`.
            let (done, ran) = std::sync::mpsc::channel();
            drop(queue.push(Box::new(move || done.send(thread::current().id()).unwrap())));
            used.insert(ran.recv_timeout(TIMEOUT).unwrap());
        }
        until_on_standby(&queue, MAX_ON_STANDBY).await;
        assert_eq!(used.len(), 1);
        // End the standby early, because the runtime waits for its threads.
        queue.state.lock().standby.values().for_each(Thread::unpark);
    }

    /// This test bypasses `run`, whose timer would hide a lost wake-up.
    #[tokio::test]
    async fn no_job_is_lost_while_threads_return_to_the_pool() {
        let queue = JobQueue { standby_time: Duration::from_micros(1), ..queue() };
        for _ in 0..300 {
            let (done, ran) = std::sync::mpsc::channel();
            drop(queue.push(Box::new(move || done.send(()).unwrap())));
            ran.recv_timeout(TIMEOUT).unwrap();
        }
        until_on_standby(&queue, 0).await;
    }

    #[tokio::test(start_paused = true)]
    async fn a_job_requests_no_further_thread_while_the_first_one_has_not_started() {
        let runtime = tokio::runtime::Builder::new_current_thread().max_blocking_threads(1).build().unwrap();
        let (release, blocked) = std::sync::mpsc::channel::<()>();
        runtime.spawn_blocking(move || blocked.recv());
        let queue = JobQueue::new(runtime.handle().clone(), Duration::ZERO);
        let mut job = pin!(queue.run(1, || ()));
        assert!(tokio::time::timeout(100 * MAX_WAIT, &mut job).await.is_err());
        let wakes = queue.state.lock().wakes;
        drop(release);
        job.await.unwrap();
        runtime.shutdown_background();
        assert_eq!(wakes, 1);
    }

    #[tokio::test]
    async fn a_job_fails_if_the_threads_have_shut_down() {
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        let queue = JobQueue::new(runtime.handle().clone(), STANDBY_TIME);
        runtime.shutdown_background();
        assert!(queue.run(1, || ()).await.is_err());
    }
}
