//! Admits calls of modules whose code runs in other processes, called *runners*. Such a call blocks its thread, and all
//! shards share their threads. So a call needs a permit, and there is one permit for each runner.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::sync::Arc;
use std::sync::mpsc::{SyncSender, sync_channel};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use futures_util::FutureExt as _;
use parking_lot::Mutex;
use rafted_value::PendingPermit;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::Instant;

use crate::id::AgentId;

pub use rafted_value::add_processor_time;

/// After a timer has lost its runner, the timers of its module are *suspects* for this long, unless their agents are
/// *proven*: a runner has finished their last timer.
const SUSPECT_FOR: Duration = Duration::from_secs(15);
/// No suspect runs for this long after a loss, so that the other timers get a tick, even with only two runners.
const PAUSE_AFTER_LOSS: Duration = Duration::from_secs(2);
/// At this number of proven agents in a module, the record begins again.
const MAX_PROVEN_AGENTS: usize = 65_536;
/// The assumed time to replace a runner.
const RESTART_TIME: Duration = Duration::from_secs(1);

thread_local! {
    static PROCESSOR_WAIT: Cell<Duration> = const { Cell::new(Duration::ZERO) };
}

/// Reports that this thread's call of a runner has waited this long for a processor.
pub fn add_processor_wait(time: Duration) {
    PROCESSOR_WAIT.set(PROCESSOR_WAIT.get().saturating_add(time));
}

/// Returns the time that was reported since the last call.
pub(crate) fn take_processor_wait() -> Duration {
    PROCESSOR_WAIT.take()
}

/// The permits for the runners of one node. Waiting callers get them in the order of their arrival.
pub struct RunnerGate {
    runners: Arc<Semaphore>,
    /// A query needs one of these permits, too. They leave one runner for commands, unless there is only one.
    queries: Arc<Semaphore>,
    /// Like `queries`, for timers.
    timers: Arc<Semaphore>,
    /// Suspects run one at a time, and only while no runner is missing.
    suspects: Semaphore,
    is_complete: Box<dyn Fn() -> bool + Send + Sync>,
    modules: Mutex<BTreeMap<String, ModuleTimers>>,
    last_timer: Mutex<Instant>,
    last_entry: Arc<Mutex<Instant>>,
    outage: Box<dyn Fn() -> Option<String> + Send + Sync>,
}

#[derive(Default)]
struct ModuleTimers {
    /// When a timer has last lost a runner.
    lost_at: Option<Instant>,
    /// The hashes of the proven agents.
    proven: BTreeSet<u64>,
}

impl RunnerGate {
    /// Creates the gate for this many runners. While none of them can start, `outage` returns the cause. It is called
    /// for each command, and must not block.
    pub fn new(runners: usize, outage: impl Fn() -> Option<String> + Send + Sync + 'static) -> Self {
        let permits = |count: usize| Arc::new(Semaphore::new(count.max(1)));
        Self {
            runners: permits(runners),
            queries: permits(runners.saturating_sub(1)),
            timers: permits(runners.saturating_sub(1)),
            suspects: Semaphore::new(1),
            is_complete: Box::new(|| true),
            modules: Mutex::default(),
            last_timer: Mutex::new(Instant::now()),
            last_entry: Arc::new(Mutex::new(Instant::now())),
            outage: Box::new(outage),
        }
    }

    /// Sets the function that returns whether all runners are alive.
    pub fn with_is_complete(self, is_complete: impl Fn() -> bool + Send + Sync + 'static) -> Self {
        Self { is_complete: Box::new(is_complete), ..self }
    }

    /// Records that a runner has finished a timer of this agent.
    pub fn record_timer_end(&self, id: &AgentId) {
        let mut modules = self.modules.lock();
        let proven = &mut modules.entry(id.module().to_owned()).or_default().proven;
        if proven.len() >= MAX_PROVEN_AGENTS {
            proven.clear();
        }
        proven.insert(hash(id));
    }

    /// Records that a runner has died or timed out in a timer of this agent.
    pub fn record_timer_loss(&self, id: &AgentId) {
        let mut modules = self.modules.lock();
        let module = modules.entry(id.module().to_owned()).or_default();
        module.lost_at = Some(Instant::now());
        // The cause may be outside the agent, such as a service that hangs. Earlier runs then prove nothing.
        if module.proven.contains(&hash(id)) {
            module.proven.clear();
        }
    }

    /// Returns for how long a timer has occupied a runner, if it has just failed after running for `spent`.
    pub(crate) fn timer_cost(&self, module: &str, spent: Duration) -> Duration {
        let lost_at = self.modules.lock().get(module).and_then(|module| module.lost_at);
        if lost_at.is_some_and(|at| at.elapsed() <= spent) { spent + RESTART_TIME } else { spent }
    }

    /// Returns `None` if a timer of this agent is a suspect, and must wait. Keep the result while the timer runs.
    pub(crate) fn admit_timer(&self, id: &AgentId) -> Option<Option<SemaphorePermit<'_>>> {
        let unless_proven = |module: &ModuleTimers| module.lost_at.filter(|_| !module.proven.contains(&hash(id)));
        let since_loss = self.modules.lock().get(id.module()).and_then(unless_proven).map(|at| at.elapsed());
        let Some(since_loss) = since_loss.filter(|time| *time < SUSPECT_FOR) else { return Some(None) };
        self.suspects.try_acquire().ok().filter(|_| since_loss >= PAUSE_AFTER_LOSS && (self.is_complete)()).map(Some)
    }

    /// Takes the permit that a timer needs before [`Self::enter`].
    pub(crate) fn enter_timer(&self, timeout: Duration) -> Option<SemaphorePermit<'_>> {
        acquire(&self.timers, timeout).inspect(|_| *self.last_timer.lock() = Instant::now())
    }

    /// Fails with the cause while no runner can start.
    pub(crate) fn check(&self) -> Result<(), String> {
        (self.outage)().map_or(Ok(()), Err)
    }

    /// The time since a caller has last got a runner, or since a timer has last got its own permit, if that is longer.
    pub(crate) fn since_last_entry(&self) -> Duration {
        self.last_entry.lock().elapsed().max(self.last_timer.lock().elapsed())
    }

    /// Takes a permit for a command or a timer. Blocks the thread for at most `timeout`.
    pub(crate) fn enter(&self, timeout: Duration) -> Option<SemaphorePermit<'_>> {
        let permit = acquire(&self.runners, timeout)?;
        *self.last_entry.lock() = Instant::now();
        Some(permit)
    }

    /// Waits for a permit for a query, without a thread.
    pub(crate) fn enter_query(&self) -> PendingPermit {
        let (queries, runners, last_entry) = (self.queries.clone(), self.runners.clone(), self.last_entry.clone());
        Box::pin(async move {
            // The semaphores are never closed, so both results are permits.
            let query = queries.acquire_owned().await;
            let runner = runners.acquire_owned().await;
            *last_entry.lock() = Instant::now();
            Box::new((runner, query)) as Box<dyn Send>
        })
    }
}

fn hash(id: &AgentId) -> u64 {
    raft_kv::fingerprint(id.as_stored().as_bytes())
}

fn acquire(semaphore: &Semaphore, timeout: Duration) -> Option<SemaphorePermit<'_>> {
    if let Ok(permit) = semaphore.try_acquire() {
        return Some(permit);
    }
    let (signal, woken) = sync_channel(1);
    let waker = Waker::from(Arc::new(Signal(signal)));
    let mut acquiring = pin!(semaphore.acquire());
    if let Poll::Ready(permit) = acquiring.as_mut().poll(&mut Context::from_waker(&waker)) {
        return permit.ok();
    }
    woken.recv_timeout(timeout).ok()?;
    acquiring.now_or_never()?.ok()
}

impl std::fmt::Debug for RunnerGate {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("RunnerGate").field("free", &self.runners.available_permits()).finish_non_exhaustive()
    }
}

/// Wakes a thread that waits for a permit.
struct Signal(SyncSender<()>);

impl Wake for Signal {
    fn wake(self: Arc<Self>) {
        // This fails if the thread has stopped waiting.
        let _ = self.0.try_send(());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn queries_leave_one_runner_for_commands() {
        let gate = RunnerGate::new(3, || None);
        let queries = Vec::from_iter(std::iter::from_fn(|| gate.enter_query().now_or_never()));
        let commands = Vec::from_iter(std::iter::from_fn(|| gate.enter(Duration::ZERO)));
        assert_eq!((queries.len(), commands.len()), (2, 1));
    }

    #[test]
    fn a_waiting_command_gets_the_only_runner_before_further_queries() {
        let gate = RunnerGate::new(1, || None);
        let mut query = gate.enter_query().now_or_never();
        assert!(query.is_some());
        std::thread::scope(|scope| {
            let command = scope.spawn(|| gate.enter(Duration::from_secs(30)));
            while !command.is_finished() {
                drop(query.take());
                query = gate.enter_query().now_or_never();
                std::thread::yield_now();
            }
            assert!(command.join().unwrap().is_some());
        });
    }
}
