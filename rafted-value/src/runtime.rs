//! The async runtime for openraft. It wraps tokio, and lets a simulation control two things. First, all tasks of a node
//! can be aborted together when the node is killed. Second, random numbers come from a seed, so that a simulation can
//! be repeated exactly.
//!
//! Each simulated node has a [`Scope`]. Outside a scope, tasks are plain tokio tasks, and random numbers come from the
//! operating system.
//!
//! Outside a simulation, this runtime also aligns the timers of all groups in the process: their deadlines are rounded
//! up to a multiple of [`GRID`], so that they fire together. As a result, the messages that many groups send to the
//! same node, mostly heartbeats, are batched into a few packets.
//!
//! The rounding delays a heartbeat by at most one [`GRID`]. The alternative to rounding would be a queue that batches
//! the heartbeats. That would be more complex, because the queue would have to parse and answer openraft's messages.

pub(crate) mod threads;
pub(crate) mod job_queue;
pub(crate) mod slow_work;
pub(crate) mod round_window;
mod watch_channel;

use std::future::Future;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use checked_locks::Mutex;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use openraft::{AsyncRuntime, OptionalSend};
use rand::distr::StandardUniform;
use rand::distr::uniform::{SampleRange, SampleUniform};
use rand::prelude::Distribution;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::task::{AbortHandle, JoinHandle, JoinSet};

type Tokio = openraft::impls::TokioRuntime;
type Instant = <Tokio as AsyncRuntime>::Instant;

tokio::task_local! {
    static SCOPE: Scope;
}

/// The tasks and the randomness of one simulated node. Tasks that are spawned by a task of the scope also belong to it.
#[derive(Debug, Clone)]
pub(crate) struct Scope {
    inner: Arc<Mutex<ScopeState>>,
}

#[derive(Debug)]
struct ScopeState {
    random: StdRng,
    tasks: Vec<AbortHandle>,
    /// When `tasks` reaches this length, the finished tasks are removed from it.
    sweep_at: usize,
    ended: bool,
    /// How often the scope's tasks were polled.
    #[cfg(test)]
    polls: u64,
}

const FIRST_SWEEP: usize = 256;

impl Scope {
    /// Creates a scope whose random numbers come from `seed`.
    #[cfg(test)]
    pub(crate) fn new(seed: u64) -> Self {
        let random = StdRng::seed_from_u64(seed);
        let owned = ScopeState { random, tasks: Vec::new(), sweep_at: FIRST_SWEEP, ended: false, polls: 0 };
        Self { inner: Arc::new(Mutex::new(owned)) }
    }

    /// Runs a future in the scope, as a part of the task that polls it.
    #[cfg(test)]
    pub(crate) async fn run<F: Future>(&self, future: F) -> F::Output {
        SCOPE.scope(self.clone(), future).await
    }

    /// Spawns a task that belongs to the scope.
    #[cfg(test)]
    pub(crate) fn spawn<F>(&self, future: F) -> JoinHandle<F::Output>
    where
        F: Future<Output: Send + 'static> + Send + 'static,
    {
        SCOPE.sync_scope(self.clone(), || spawn(future))
    }

    /// Aborts every task of the scope. Tasks that are spawned in it later are aborted immediately.
    #[cfg(test)]
    pub(crate) fn end(&self) {
        let mut owned = self.inner.lock();
        owned.ended = true;
        owned.tasks.drain(..).for_each(|task| task.abort());
    }

    /// How often the scope's tasks were polled. A task is polled when it starts, and after each wake-up.
    #[cfg(test)]
    pub(crate) fn polls(&self) -> u64 {
        self.inner.lock().polls
    }

    /// Wraps the future of a new task, so that it runs in the scope.
    fn enclose<T>(&self, mut future: BoxFuture<'static, T>) -> impl Future<Output = T> + use<T> {
        let poll = move |context: &mut std::task::Context<'_>| {
            #[cfg(test)]
            SCOPE.with(|scope| scope.inner.lock().polls += 1);
            future.poll_unpin(context)
        };
        SCOPE.scope(self.clone(), std::future::poll_fn(poll))
    }

    fn add_task(&self, task: AbortHandle) {
        let mut owned = self.inner.lock();
        if owned.ended {
            return task.abort();
        }
        if owned.tasks.len() >= owned.sweep_at {
            owned.tasks.retain(|task| !task.is_finished());
            owned.sweep_at = FIRST_SWEEP.max(2 * owned.tasks.len());
        }
        owned.tasks.push(task);
    }
}

/// Spawns a task. Within a scope, the task belongs to the scope.
#[track_caller]
pub(crate) fn spawn<F>(future: F) -> JoinHandle<F::Output>
where
    F: Future<Output: Send + 'static> + Send + 'static,
{
    spawn_boxed(future.boxed())
}

/// Spawns a task on a `JoinSet`. Within a scope, the task also belongs to the scope.
#[track_caller]
pub(crate) fn spawn_on<F>(tasks: &mut JoinSet<F::Output>, future: F)
where
    F: Future<Output: Send + 'static> + Send + 'static,
{
    spawn_boxed_on(tasks, future.boxed());
}

/// Spawns a boxed future. Boxing saves compiled code: tokio's task code is instantiated once per output type instead of
/// once per future type.
#[track_caller]
fn spawn_boxed<T: Send + 'static>(future: BoxFuture<'static, T>) -> JoinHandle<T> {
    let Ok(scope) = SCOPE.try_with(Scope::clone) else { return tokio::spawn(future) };
    let task = tokio::spawn(scope.enclose(future).boxed());
    scope.add_task(task.abort_handle());
    task
}

#[track_caller]
fn spawn_boxed_on<T: Send + 'static>(tasks: &mut JoinSet<T>, future: BoxFuture<'static, T>) {
    match SCOPE.try_with(Scope::clone) {
        Ok(scope) => scope.add_task(tasks.spawn(scope.enclose(future).boxed())),
        Err(_) => drop(tasks.spawn(future)),
    }
}

/// A random value.
pub(crate) fn random<T>() -> T
where
    StandardUniform: Distribution<T>,
{
    SCOPE.try_with(|scope| scope.inner.lock().random.random()).unwrap_or_else(|_| rand::random())
}

/// A random value within a range.
pub(crate) fn random_range<T: SampleUniform>(range: impl SampleRange<T> + Clone) -> T {
    let within = range.clone();
    SCOPE.try_with(|scope| scope.inner.lock().random.random_range(within)).unwrap_or_else(|_| rand::random_range(range))
}

/// The granularity of the groups' timers: they fire only at multiples of this interval. `GRID` is much shorter than the
/// heartbeat interval, which begins at a different time in each group. So only some of a node's groups send their
/// heartbeats at the same moment.
const GRID: Duration = Duration::from_millis(10);

/// The longest wait that uses a busy loop instead of a timer. A timer's deadline would be rounded up, which would delay
/// a group's commits by up to [`GRID`].
const MAX_BUSY_WAIT: Duration = Duration::from_micros(1);
/// The maximum number of times that a busy wait reads the clock. The limit is needed in virtual time, where the clock
/// stands still during a busy wait.
const MAX_CLOCK_READS: usize = 200;

/// Returns the time at which a timer should fire. If `deadline` is very near, this function waits for it in a busy
/// loop. It then returns a time in the past, so that the timer fires immediately.
fn timer_for(deadline: Instant) -> Instant {
    let now = <Instant as openraft::Instant>::now;
    let passes = || (0..MAX_CLOCK_READS).any(|_| now() >= deadline);
    // Some tests look for races between threads. They stop the clock, so no timer would ever fire. In these tests,
    // treat a very near deadline as passed.
    #[cfg(test)]
    let passes = || checked_locks::pauses::has_seed() || passes();
    if deadline <= now() + MAX_BUSY_WAIT && passes() { deadline - GRID } else { on_grid(deadline) }
}

/// Rounds `deadline` up to the next multiple of [`GRID`], counted from a fixed origin.
fn on_grid(deadline: Instant) -> Instant {
    static ORIGIN: LazyLock<Instant> = LazyLock::new(<Instant as openraft::Instant>::now);
    let step = GRID.as_nanos();
    let since = (deadline - *ORIGIN).as_nanos();
    let late = (step - since % step) % step;
    deadline + Duration::from_nanos(u64::try_from(late).unwrap_or_default())
}

/// The runtime that openraft uses for its tasks, timers and random numbers.
#[derive(Debug)]
pub(crate) struct Runtime {
    inner: Tokio,
}

impl AsyncRuntime for Runtime {
    type JoinError = <Tokio as AsyncRuntime>::JoinError;
    type JoinHandle<T: OptionalSend + 'static> = <Tokio as AsyncRuntime>::JoinHandle<T>;
    type Sleep = <Tokio as AsyncRuntime>::Sleep;
    type Instant = <Tokio as AsyncRuntime>::Instant;
    type TimeoutError = <Tokio as AsyncRuntime>::TimeoutError;
    type Timeout<R, T: Future<Output = R> + OptionalSend> = <Tokio as AsyncRuntime>::Timeout<R, T>;
    type ThreadLocalRng = StdRng;
    type Mpsc = <Tokio as AsyncRuntime>::Mpsc;
    type Watch = watch_channel::OrderedWatch;
    type Oneshot = <Tokio as AsyncRuntime>::Oneshot;
    type Mutex<T: OptionalSend + 'static> = <Tokio as AsyncRuntime>::Mutex<T>;

    fn spawn<T>(future: T) -> Self::JoinHandle<T::Output>
    where
        T: Future + OptionalSend + 'static,
        T::Output: OptionalSend + 'static,
    {
        spawn(future)
    }

    fn sleep(duration: Duration) -> Self::Sleep {
        Tokio::sleep(duration)
    }

    /// openraft calls this method mainly to pause for a microsecond between two reports of log writes.
    fn sleep_until(deadline: Self::Instant) -> Self::Sleep {
        let in_simulation = SCOPE.try_with(|_| ()).is_ok();
        Tokio::sleep_until(if in_simulation { deadline } else { timer_for(deadline) })
    }

    fn timeout<R, F: Future<Output = R> + OptionalSend>(duration: Duration, future: F) -> Self::Timeout<R, F> {
        Tokio::timeout(duration, future)
    }

    /// openraft calls this method to wait for its next heartbeat or election.
    fn timeout_at<R, F: Future<Output = R> + OptionalSend>(deadline: Self::Instant, future: F) -> Self::Timeout<R, F> {
        let in_simulation = SCOPE.try_with(|_| ()).is_ok();
        Tokio::timeout_at(if in_simulation { deadline } else { on_grid(deadline) }, future)
    }

    fn is_panic(join_error: &Self::JoinError) -> bool {
        Tokio::is_panic(join_error)
    }

    fn thread_rng() -> StdRng {
        StdRng::seed_from_u64(random())
    }

    fn new(threads: usize) -> Self {
        Self { inner: Tokio::new(threads) }
    }

    fn block_on<F, T>(&mut self, future: F) -> T
    where
        F: Future<Output = T>,
    {
        self.inner.block_on(future)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn draws() -> (u64, u64, u64) {
        let child = spawn(async { random::<u64>() });
        let here = Runtime::thread_rng().random::<u64>();
        (here, child.await.unwrap(), random_range(0..u64::MAX))
    }

    #[test]
    fn timers_go_off_together_a_little_late_and_never_early() {
        // The first call sets the origin of the grid, so make that call before reading the clock.
        on_grid(<Instant as openraft::Instant>::now());
        let now = on_grid(<Instant as openraft::Instant>::now());
        let moments: std::collections::BTreeSet<_> =
            (0..50_000).map(|us| (now + Duration::from_micros(us), on_grid(now + Duration::from_micros(us)))).collect();
        assert!(moments.iter().all(|(given, grid)| grid >= given && *grid - *given < GRID));
        let distinct: std::collections::BTreeSet<_> = moments.iter().map(|(_, grid)| *grid).collect();
        assert!((5..=6).contains(&distinct.len()), "{}", distinct.len());
        assert!(distinct.iter().zip(distinct.iter().skip(1)).all(|(a, b)| *b - *a == GRID));
    }

    #[test]
    fn a_wait_of_a_microsecond_needs_no_timer() {
        let now = <Instant as openraft::Instant>::now;
        assert!(timer_for(now() + MAX_BUSY_WAIT) < now());
        let tick = now() + Duration::from_secs(60);
        assert_eq!(timer_for(tick), on_grid(tick));
    }

    #[tokio::test]
    async fn the_same_seed_repeats_the_random_numbers_of_every_task() {
        let first = Scope::new(7).run(draws()).await;
        let again = Scope::new(7).run(draws()).await;
        let other = Scope::new(8).run(draws()).await;
        assert_eq!(first, again);
        assert_ne!(first, other);
        assert_ne!(draws().await, draws().await, "outside a scope, random numbers are not seeded");
    }

    #[tokio::test]
    async fn ending_a_scope_also_aborts_indirectly_spawned_tasks() {
        let scope = Scope::new(1);
        let (alive, mut gone) = tokio::sync::mpsc::channel::<()>(1);
        scope
            .run(async {
                spawn(async move {
                    let grandchild = spawn(async move {
                        let _alive = alive;
                        std::future::pending::<()>().await;
                    });
                    grandchild.await.ok();
                });
            })
            .await;
        tokio::task::yield_now().await;
        assert!(gone.try_recv().is_err_and(|error| error == tokio::sync::mpsc::error::TryRecvError::Empty));
        scope.end();
        assert_eq!(gone.recv().await, None, "no task holds the sender any more");
        let late = scope.spawn(std::future::pending::<()>());
        assert!(late.await.unwrap_err().is_cancelled());
    }
}
