//! Runs a test on real threads that pause at random, once for each seed.
//!
//! `THREAD_SEEDS=1000 cargo test -p batched-comm --lib thread_races` runs 1,000 seeds. By default, only a few seeds
//! run. The first seed is 0, unless you set `THREAD_FIRST_SEED`. A seed determines the random numbers of each thread,
//! but the operating system still schedules the threads. So a seed that has failed may pass the next time.

use std::future::poll_fn;
use std::panic::resume_unwind;
use std::pin::{Pin, pin};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc;
use std::task::Poll;
use std::time::Duration;

use tokio::runtime::{Builder, Handle};

use super::pauses::{pause, random, seed_this_thread};

/// A run that takes longer than this counts as a hang.
const MAX_RUN_TIME: Duration = Duration::from_secs(60);
const WORKER_THREADS: usize = 3;
/// The maximum number of times that [`or_cancel`] polls a future.
const MAX_POLLS: u64 = 4;

/// A test. Its argument is the seed.
pub type Scenario = fn(u64) -> Pin<Box<dyn Future<Output = ()>>>;

/// The behaviour of timers during a run.
#[derive(Clone, Copy)]
pub enum Timers {
    /// Timers work as usual, and spawned tasks run on several threads.
    Running,
    /// Timers never fire, so that no timeout or retry can hide a lost wake-up. All spawned tasks share one thread. Use
    /// [`on_thread`] to get more threads.
    Stopped,
}

/// Runs `scenario` with the seeds `0..default_seeds`, or with those that the environment variables select.
pub fn run_seeds(default_seeds: u64, timers: Timers, scenario: Scenario) {
    let variable = |name| Some(std::env::var(name).ok()?.parse().unwrap_or_else(|_| panic!("{name} must be a number")));
    let first: u64 = variable("THREAD_FIRST_SEED").unwrap_or(0);
    for seed in first..first + variable("THREAD_SEEDS").unwrap_or(default_seeds) {
        if let Err(error) = run(seed, timers, scenario) {
            panic!("seed {seed} has failed; repeat it with THREAD_FIRST_SEED={seed} THREAD_SEEDS=1: {error}");
        }
    }
}

/// Runs `scenario` once. Returns an error if it panics or hangs.
pub fn run(seed: u64, timers: Timers, scenario: Scenario) -> Result<(), String> {
    let mut builder = match timers {
        Timers::Running => Builder::new_multi_thread(),
        Timers::Stopped => Builder::new_current_thread(),
    };
    // With `Timers::Stopped`, the clock is paused. tokio normally advances a paused clock when it is idle, but not
    // while a blocking task runs. The whole scenario is a blocking task, so no timer fires.
    builder.start_paused(matches!(timers, Timers::Stopped)).worker_threads(WORKER_THREADS).enable_all();
    let threads = AtomicU64::new(0);
    builder.on_thread_start(move || seed_this_thread((seed, threads.fetch_add(1, Ordering::Relaxed))));
    let runtime = builder.on_thread_unpark(pause).build().map_err(|error| error.to_string())?;
    let (done, ended) = mpsc::channel();
    std::thread::spawn(move || {
        seed_this_thread(seed);
        let outcome = runtime.block_on(runtime.spawn_blocking(move || Handle::current().block_on(scenario(seed))));
        // After a panic, the scenario's other threads may wait forever.
        runtime.shutdown_background();
        drop(done.send(outcome.map_err(|panic| panic.to_string())));
    });
    ended.recv_timeout(MAX_RUN_TIME).unwrap_or_else(|_| Err(format!("the run still hangs after {MAX_RUN_TIME:?}")))
}

/// Starts `future` on a thread of its own. Await the returned value to get the output of `future`. If `future` panics,
/// the awaiting task panics, too.
pub fn on_thread<T: Send + 'static>(
    future: impl Future<Output = T> + Send + 'static,
) -> Pin<Box<dyn Future<Output = T> + Send>> {
    start_thread(Box::pin(future))
}

/// The future is boxed, so that tokio's task code is compiled once for each type of output.
fn start_thread<T: Send + 'static>(
    future: Pin<Box<dyn Future<Output = T> + Send>>,
) -> Pin<Box<dyn Future<Output = T> + Send>> {
    let thread = tokio::task::spawn_blocking(|| Handle::current().block_on(future));
    Box::pin(async { thread.await.unwrap_or_else(|error| resume_unwind(error.into_panic())) })
}

/// Polls `future` a few times, and at least once. If it is not ready by then, drops it and returns `None`.
pub async fn or_cancel<F: Future>(future: F) -> Option<F::Output> {
    let mut future = pin!(future);
    for _ in 0..=random(MAX_POLLS) {
        if let Poll::Ready(output) = poll_fn(|context| Poll::Ready(future.as_mut().poll(context))).await {
            return Some(output);
        }
        pause();
    }
    None
}
