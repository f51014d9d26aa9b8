//! Admits calls of modules whose code runs in other processes, called *runners*. Such a call blocks its thread, and all
//! shards share their threads. So a call needs a permit, and there is one permit for each runner.
//!
//! ```text
//!   a call --> the queue of its lane --`shares.rs` admits it--> the common queue --a runner is free--> a permit
//! ```

mod admission;
pub(crate) mod shares;

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::sync::Arc;
use std::sync::mpsc::{SyncSender, sync_channel};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use checked_locks::Mutex;
use futures_util::FutureExt as _;
use rafted_value::PendingPermit;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, SemaphorePermit};
use tokio::time::Instant;

use self::admission::{Admission, Ticket};
use self::shares::{Kind, Lane};
use crate::id::AgentId;

pub use self::shares::SLOW_CALL;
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

/// Reports that this thread's call of a runner has waited this long for a processor, or for a runner to start.
pub fn add_processor_wait(time: Duration) {
    PROCESSOR_WAIT.set(PROCESSOR_WAIT.get().saturating_add(time));
}

/// The permits for the runners of one node.
pub struct RunnerGate {
    runners: Arc<Semaphore>,
    wanted: usize,
    admission: Arc<Admission>,
    /// Suspects run one at a time, and only while no runner is missing.
    suspects: Semaphore,
    modules: Mutex<BTreeMap<String, ModuleTimers>>,
    last_timer: Mutex<Instant>,
    last_entry: Arc<Mutex<Instant>>,
    outage: Box<dyn Fn() -> Option<String> + Send + Sync>,
}

/// The right to occupy a runner. Drop it on the thread of the call, so that waits for a processor do not count.
pub(crate) struct Permit {
    _runner: OwnedSemaphorePermit,
    ticket: Ticket,
    began: Instant,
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
        Self {
            runners: Arc::new(Semaphore::new(runners.max(1))),
            wanted: runners,
            admission: Admission::new(runners, Box::new(move || runners)),
            suspects: Semaphore::new(1),
            modules: Mutex::default(),
            last_timer: Mutex::new(Instant::now()),
            last_entry: Arc::new(Mutex::new(Instant::now())),
            outage: Box::new(outage),
        }
    }

    /// Sets the function that returns how many runners are alive.
    pub fn with_alive(self, alive: impl Fn() -> usize + Send + Sync + 'static) -> Self {
        Self { admission: Admission::new(self.wanted, Box::new(alive)), ..self }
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
        let is_complete = || (self.admission.alive)() == self.wanted;
        self.suspects.try_acquire().ok().filter(|_| since_loss >= PAUSE_AFTER_LOSS && is_complete()).map(Some)
    }

    /// Whether calls of this lane are slow, or recently were.
    pub(crate) fn is_slow(&self, lane: Lane) -> bool {
        self.admission.is_slow(lane)
    }

    /// Fails with the cause while no runner can start.
    pub(crate) fn check(&self) -> Result<(), String> {
        (self.outage)().map_or(Ok(()), Err)
    }

    /// The time since a caller has last got a runner, or since a timer was last admitted, if that is longer.
    pub(crate) fn since_last_entry(&self) -> Duration {
        self.last_entry.lock().elapsed().max(self.last_timer.lock().elapsed())
    }

    /// Takes a permit for a command or a timer. Blocks the thread for at most `timeout` in each of the two queues.
    pub(crate) fn enter(&self, lane: Lane, timeout: Duration) -> Option<Permit> {
        let ticket = self.admission.request(lane).map_or_else(|queued| block_on(queued, timeout), Some)?;
        if lane.kind == Kind::Timer {
            *self.last_timer.lock() = Instant::now();
        }
        let free = self.runners.clone().try_acquire_owned().ok();
        let runner = free.or_else(|| block_on(self.runners.clone().acquire_owned(), timeout))?;
        PROCESSOR_WAIT.take();
        Some(Permit::new(runner, ticket, &self.last_entry))
    }

    /// Waits for a permit for a query, without a thread.
    pub(crate) fn enter_query(&self, tenant: &str, module: &str) -> PendingPermit {
        let (admission, lane) = (self.admission.clone(), Lane::new(Kind::Query, tenant, module));
        let (runners, last_entry) = (self.runners.clone(), self.last_entry.clone());
        Box::pin(async move {
            // The queues are never closed, so both results are present.
            let ticket = admission.wait(lane).await;
            let runner = runners.acquire_owned().await.ok();
            let permit = runner.zip(ticket).map(|(runner, ticket)| Permit::new(runner, ticket, &last_entry));
            Box::new(permit) as Box<dyn Send>
        })
    }
}

impl Permit {
    fn new(runner: OwnedSemaphorePermit, ticket: Ticket, last_entry: &Mutex<Instant>) -> Self {
        let began = Instant::now();
        *last_entry.lock() = began;
        Self { _runner: runner, ticket, began }
    }

    /// For how long the call has occupied its runner, without the reported waits.
    pub(crate) fn time(&self) -> Duration {
        self.began.elapsed().saturating_sub(PROCESSOR_WAIT.get())
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        self.ticket.time = self.time();
        PROCESSOR_WAIT.take();
    }
}

fn hash(id: &AgentId) -> u64 {
    raft_kv::fingerprint(id.as_stored().as_bytes())
}

/// Blocks the thread until its turn in a queue has come, for at most `timeout`.
fn block_on<T, E>(queued: impl Future<Output = Result<T, E>>, timeout: Duration) -> Option<T> {
    let (signal, woken) = sync_channel(1);
    let (waker, mut queued) = (Waker::from(Arc::new(Signal(signal))), pin!(queued));
    if let Poll::Ready(result) = queued.as_mut().poll(&mut Context::from_waker(&waker)) {
        return result.ok();
    }
    woken.recv_timeout(timeout).ok()?;
    queued.now_or_never()?.ok()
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

    fn command(gate: &RunnerGate, timeout: Duration) -> Option<Permit> {
        gate.enter(Lane::new(Kind::Command, "a", "m"), timeout)
    }

    #[tokio::test(start_paused = true)]
    async fn queries_leave_one_runner_for_commands() {
        let gate = RunnerGate::new(3, || None);
        let queries = Vec::from_iter(std::iter::from_fn(|| gate.enter_query("a", "m").now_or_never()));
        let commands = Vec::from_iter(std::iter::from_fn(|| command(&gate, Duration::ZERO)));
        assert_eq!((queries.len(), commands.len()), (2, 1));
    }

    #[tokio::test(start_paused = true)]
    async fn another_tenants_query_overtakes_those_behind_hanging_ones() {
        let (gate, began) = (RunnerGate::new(3, || None), Instant::now());
        let hanging = [gate.enter_query("a", "m").await, gate.enter_query("a", "m").await];
        let mut next = gate.enter_query("a", "m");
        assert!((&mut next).now_or_never().is_none());
        drop(gate.enter_query("b", "m").await);
        assert!(began.elapsed() < 2 * SLOW_CALL && (&mut next).now_or_never().is_none());
        drop(hanging);
        assert!(next.now_or_never().is_some());
    }

    #[tokio::test]
    async fn a_waiting_command_gets_the_only_runner_before_further_queries() {
        let gate = RunnerGate::new(1, || None);
        let mut query = gate.enter_query("a", "m").now_or_never();
        assert!(query.is_some());
        std::thread::scope(|scope| {
            let waiting = scope.spawn(|| command(&gate, Duration::from_secs(30)));
            while !waiting.is_finished() {
                drop(query.take());
                query = tokio::task::unconstrained(gate.enter_query("a", "m")).now_or_never();
                std::thread::yield_now();
            }
            assert!(waiting.join().unwrap().is_some());
        });
    }
}
