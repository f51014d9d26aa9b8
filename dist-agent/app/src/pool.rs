//! The node's runners for methods. A call runs on its caller's thread, and usually makes three system calls.
//!
//! | event | result |
//! |---|---|
//! | A runner dies in a call. | The call is repeated once, because a logged failure is final. |
//! | A call times out, or a runner breaks the protocol. | The runner is killed, and the call fails. |
//! | No runner is alive for 2 s. | Calls are unavailable until a runner has started. |
//! | A method keeps failing, but only on this node. | Its failed calls are unavailable (`failing.rs`). |
//! | A runner has grown too much. | The runner is replaced between two calls. |
//! | A restarted runner has another manifest. | The runner is rejected. |

#[cfg(test)]
#[cfg(unix)]
mod tests;
mod roster;

use std::collections::BTreeMap;
use std::collections::BTreeSet;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::{Arc, Weak};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use checked_locks::Mutex;
use dist_agent_core::Caller;
use dist_agent_core::runner_gate::{RunnerGate, SLOW_CALL, add_processor_time, add_processor_wait};
use dist_agent_core::state_machine::local_state::failures::Trace;
use dist_agent_core::stored::state::HandlerError;

use self::roster::{OUTAGE_AFTER, Roster, count_failure, idle_death, report_replacement};
use crate::failing::FailedCall;
use crate::health::Problem;
use crate::manifest::Manifest;
use crate::pipes::Pipes;
use crate::process::Process;
use crate::protocol::{Call, CallKind, Ending, Finished, Host};
use crate::runner::{Fault, MethodRunner, Runner, Starting};
use crate::task_api::TaskApi;

/// The time limit of a query, even if other calls have a longer one. No node waits longer for an answer.
const MAX_QUERY_TIME: Duration = Duration::from_secs(8);
/// A call fails once this many runners have died in it.
const MAX_DEATHS: usize = 2;
/// After a page, or a command with indexes, has lost its runner, no calls are combined for this long.
const SEPARATE_CALLS_FOR: Duration = Duration::from_secs(600);
/// A shorter call is not worth asking the system how long it has waited for a processor.
const MAY_HAVE_WAITED: Duration = Duration::from_micros(500);

/// The endings of a page's first calls, or the position of the call that has timed out, with a description.
pub type PageResult = Result<Vec<Ending>, (usize, String)>;

/// The settings of a pool.
#[derive(Debug, Clone)]
pub struct PoolConfig {
    /// The shell command that starts the app.
    pub command: String,
    /// The number of runners for methods. At least one is started.
    pub runners: usize,
    /// The time limit of one call, including its reads. With `None`, a debugger can pause a runner.
    pub timeout: Option<Duration>,
    /// A runner is replaced once its memory has grown by this much.
    pub max_growth_bytes: u64,
}

/// The runners of one app.
#[derive(Debug)]
pub struct Pool {
    manifest: Manifest,
    roster: Arc<Roster>,
    /// `None` if the node has not started the runner.
    supervision: Option<Supervision>,
    /// When a page, or a command with indexes, has last lost its runner, by class.
    joint_loss: Mutex<BTreeMap<String, Instant>>,
    /// The HTTP interface for the app's tasks.
    pub task_api: TaskApi,
}

#[derive(Debug)]
struct Supervision {
    config: PoolConfig,
    gate: RunnerGate,
    thread: Mutex<Option<JoinHandle<()>>>,
}

/// The numbers of runners for methods.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Stats {
    /// The configured number.
    pub wanted: usize,
    /// The runners that are idle or busy.
    pub alive: usize,
    /// The runners that are in a call.
    pub busy: usize,
}

/// Why a call has no ending.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CallError {
    /// This node has no runner for the call. Another node may have one, so this is not the command's result.
    Unavailable(String),
    /// The call has timed out, or its runners have died or broken the protocol.
    Failed(String),
    /// [`Host::read`] has failed, or a message for the runner is too long.
    Aborted(HandlerError),
}

impl From<CallError> for HandlerError {
    fn from(error: CallError) -> Self {
        match error {
            CallError::Unavailable(cause) => Self::Unable(cause),
            CallError::Failed(cause) => Self::Failed(cause),
            CallError::Aborted(error) => error,
        }
    }
}

impl Pool {
    /// Starts the runners, and blocks until all have sent the same manifest.
    pub fn start(config: PoolConfig) -> Result<Arc<Self>, String> {
        if cfg!(not(unix)) {
            return Err("--app needs Linux or macOS: run the node in WSL or in a container".to_owned());
        }
        // The command is not quoted, because any of its words may be a secret.
        Self::start_runners(config).map_err(|cause| format!("the app cannot start: {cause}"))
    }

    fn start_runners(config: PoolConfig) -> Result<Arc<Self>, String> {
        let (command, wanted) = (config.command.clone(), config.runners.max(1));
        // The first runner starts alone, so that a broken program prints its error only once.
        let mut pool = Self::with_runner(Starting::spawn(&command, "methods")?, wanted, config.max_growth_bytes)?;
        let others = Vec::from_iter((1..wanted).map(|_| Starting::spawn(&command, "methods")));
        for starting in others {
            let (runner, manifest) = starting?.wait(&|| false)?;
            pool.roster.check_manifest(&manifest).map_err(|problem| match problem {
                Problem::CannotStart(cause) => cause,
                _ => "two runs of the program have declared different agents: check that no default value depends on \
                      the time, on random numbers or on the order of a set"
                    .to_owned(),
            })?;
            pool.roster.add(runner);
        }
        let (supervised, watched, counted) = (pool.roster.clone(), pool.roster.clone(), pool.roster.clone());
        let thread = std::thread::Builder::new().name("app-runners".to_owned());
        let thread = thread.spawn(move || supervised.supervise(&command)).map_err(|error| error.to_string())?;
        let gate = RunnerGate::new(wanted, move || watched.state.lock().outage())
            .with_alive(move || counted.state.lock().alive);
        pool.supervision = Some(Supervision { config, gate, thread: Mutex::new(Some(thread)) });
        Ok(Arc::new(pool))
    }

    /// Blocks until another process has opened the pipes, and has sent its manifest. That process is the only runner.
    /// Its calls have no time limit, and it is never killed or replaced.
    pub fn attach(pipes: Pipes) -> Result<Arc<Self>, String> {
        Self::with_runner(Starting::attach(pipes), 1, u64::MAX).map(Arc::new)
    }

    fn with_runner(first: Starting, wanted: usize, max_growth_bytes: u64) -> Result<Self, String> {
        let (runner, line) = first.wait(&|| false)?;
        let manifest = Manifest::parse(&line)?;
        let roster = Arc::new(Roster::new(line, wanted, max_growth_bytes));
        roster.add(runner);
        Ok(Self { manifest, roster, supervision: None, joint_loss: Mutex::default(), task_api: TaskApi::default() })
    }

    /// The manifest that all runners have sent.
    pub fn manifest(&self) -> &Manifest {
        &self.manifest
    }

    /// The gate that admits the shards' calls. An attached runner has none.
    pub fn gate(&self) -> Option<&RunnerGate> {
        self.supervision.as_ref().map(|supervision| &supervision.gate)
    }

    /// Runs a call, and blocks until it has ended. If no runner is idle, the call waits for one.
    pub fn call(&self, call: &Call<'_>, host: &mut dyn Host) -> Result<Ending, CallError> {
        // Failing timers and indexes have their own reports and retries.
        if matches!(call.kind, CallKind::Index | CallKind::Convert) || may_be_timer(call) {
            return self.attempts(call, host);
        }
        let hand_over =
            |cause: &str| Err(CallError::Unavailable(format!("`{}` keeps failing on this node: {cause}", call.name())));
        if self.roster.state.lock().failing.is_paused(|| call.name(), Instant::now()) {
            return hand_over("it hangs, or ends its runner");
        }
        let result = self.attempts(call, host);
        let failing = &mut self.roster.state.lock().failing;
        match &result {
            Ok(Ending::Done(_) | Ending::Refused(_)) => failing.record_success(|| call.name()),
            Ok(Ending::Failed(_)) | Err(CallError::Failed(_)) => {
                let (method, agent) = (call.name(), raft_kv::fingerprint(call.id.as_stored().as_bytes()) as u32);
                if failing.record_failure(FailedCall {
                    method,
                    agent,
                    has_lost_runner: result.is_err(),
                    at: Instant::now(),
                }) {
                    return hand_over("its log has the cause");
                }
            }
            _ => {}
        }
        result
    }

    /// Runs queries with one message, and returns the endings of the first ones. After a fault there are none. Unless
    /// the runner shows which call has timed out, the callers' single calls then find the agent that is to blame.
    pub fn page(&self, calls: &[Call<'_>], hosts: &mut [&mut dyn Host]) -> PageResult {
        let [first, _, ..] = calls else { return Ok(Vec::new()) };
        let is_paused = || self.roster.state.lock().failing.is_paused(|| first.name(), Instant::now());
        if !self.manifest.answers_pages || !self.may_combine(first) || is_paused() {
            return Ok(Vec::new());
        }
        let Ok(runner) = self.roster.take(self.timeout(first)) else { return Ok(Vec::new()) };
        let mut blamed = None;
        let result = self.attempt(runner, first, |runner, deadline| {
            runner.page(calls, hosts, deadline).inspect_err(|_| blamed = runner.position_in_page(calls.len()))
        });
        match (result, blamed) {
            (Ok(all), _) => {
                if all.iter().any(|finished| matches!(finished.ending, Ending::Done(_) | Ending::Refused(_))) {
                    self.roster.state.lock().failing.record_success(|| first.name());
                }
                add_processor_time(all.iter().map(|finished| finished.processor_time).sum());
                Ok(all.into_iter().map(|finished| finished.ending).collect())
            }
            (Err((Fault::TimedOut, cause)), Some(at)) if first.kind == CallKind::Query => Err((at, cause)),
            (Err((fault, _)), _) => {
                if fault != Fault::DiedIdle {
                    self.note_joint_loss(first);
                }
                Ok(Vec::new())
            }
        }
    }

    fn may_combine(&self, call: &Call<'_>) -> bool {
        self.joint_loss.lock().get(call.id.module()).is_none_or(|lost| lost.elapsed() >= SEPARATE_CALLS_FOR)
    }

    fn note_joint_loss(&self, call: &Call<'_>) {
        self.joint_loss.lock().insert(call.id.module().to_owned(), Instant::now());
    }

    fn attempts(&self, call: &Call<'_>, host: &mut dyn Host) -> Result<Ending, CallError> {
        let max_wait = self.timeout(call).map(|timeout| timeout.saturating_add(OUTAGE_AFTER));
        let (mut deaths, mut idle_deaths, mut call) = (0, 0, *call);
        loop {
            if call.indexes > 0 && !self.may_combine(&call) {
                call.indexes = 0;
            }
            let call = &call;
            let runner = self.roster.take(max_wait).map_err(CallError::Unavailable)?;
            let (fault, cause) = match self.attempt(runner, call, |runner, deadline| runner.call(call, host, deadline))
            {
                Ok(finished) => return finished.map(|finished| report(call, finished)).map_err(CallError::Aborted),
                Err(lost) => lost,
            };
            match fault {
                _ if self.is_closed() => return Err(CallError::Unavailable(cause)),
                Fault::DiedIdle if idle_deaths > self.roster.wanted => return Err(CallError::Unavailable(cause)),
                Fault::DiedIdle => idle_deaths += 1,
                // Only separate calls can show whether the method or an index is to blame.
                _ if call.indexes > 0 => {
                    self.note_joint_loss(call);
                    deaths += 1;
                }
                Fault::Died if deaths + 1 < MAX_DEATHS && !self.is_repeated_by_caller(call) => deaths += 1,
                Fault::Died | Fault::TimedOut | Fault::Protocol(_) => return Err(CallError::Failed(cause)),
            }
            host.restart();
        }
    }

    /// If the common call of several indexes fails, each gets a call of its own (`module/indexes.rs`).
    fn is_repeated_by_caller(&self, call: &Call<'_>) -> bool {
        call.kind == CallKind::Index
            && self.manifest.module(call.id.module()).is_some_and(|class| class.indexes.len() > 1)
    }

    /// Runs a call on one runner, and then returns the runner to the roster, or removes it.
    fn attempt<T>(
        &self,
        mut runner: MethodRunner,
        call: &Call<'_>,
        run: impl FnOnce(&mut MethodRunner, Option<Instant>) -> Result<T, Fault>,
    ) -> Result<T, (Fault, String)> {
        let (waited, start) = (runner.processor_wait(), Instant::now());
        let deadline = self.timeout(call).and_then(|timeout| start.checked_add(timeout));
        let result = catch_unwind(AssertUnwindSafe(|| run(&mut runner, deadline)));
        let time = start.elapsed();
        metrics::histogram!("dist_agent_app_call_seconds").record(time.as_secs_f64());
        if time >= MAY_HAVE_WAITED {
            let wait = runner.processor_wait().saturating_sub(waited).min(time);
            add_processor_wait(wait);
            if time - wait >= SLOW_CALL {
                self.roster.state.lock().incidents.record_slow_call(call.name(), time - wait, start + time);
            }
        }
        match result {
            Ok(Ok(finished)) => {
                self.roster.give_back(runner);
                self.gate().filter(|_| may_be_timer(call)).inspect(|gate| gate.record_timer_end(call.id));
                Ok(finished)
            }
            Ok(Err(fault)) => {
                let cause = self.discard(runner, &fault, call);
                Err((fault, cause))
            }
            // The host has panicked, and the runner still waits for its answer.
            Err(panic) => {
                self.roster.remove(runner, false);
                resume_unwind(panic)
            }
        }
    }

    /// Kills a runner, and describes why.
    fn discard(&self, runner: MethodRunner, fault: &Fault, call: &Call<'_>) -> String {
        let status = self.roster.remove(runner, matches!(fault, Fault::Died | Fault::DiedIdle));
        let name = call.name() + if call.indexes > 0 { "` or `<indexes>" } else { "" };
        let timeout = self.timeout(call).unwrap_or_default();
        let advice =
            if call.kind == CallKind::Query && timeout == MAX_QUERY_TIME { "" } else { ", or raise --app-timeout" };
        let (label, cause) = match fault {
            Fault::DiedIdle => ("died", idle_death(&status)),
            Fault::Died => (
                "died",
                format!("a runner has died in `{name}` ({status}): check the node's log, and the method's memory use"),
            ),
            Fault::TimedOut => (
                "timeout",
                format!(
                    "`{name}` took longer than {timeout:?}, so its runner was killed: move slow work into a task{advice}"
                ),
            ),
            Fault::Protocol(error) => {
                ("protocol", format!("a runner has sent an invalid message in `{name}`, and was killed: {error}"))
            }
        };
        if let Some(gate) = self.gate().filter(|_| may_be_timer(call) && *fault != Fault::DiedIdle) {
            gate.record_timer_loss(call.id);
        }
        self.roster.report_loss(label, &cause);
        cause
    }

    fn timeout(&self, call: &Call<'_>) -> Option<Duration> {
        let timeout = self.supervision.as_ref()?.config.timeout?;
        Some(if call.kind == CallKind::Query { timeout.min(MAX_QUERY_TIME) } else { timeout })
    }

    /// Starts a runner for tasks, and blocks until it has sent the pool's manifest. The pool does not replace it.
    pub fn start_task_runner(&self) -> Result<Runner, String> {
        let Some(supervision) = self.supervision.as_ref().filter(|_| !self.is_closed()) else {
            return Err("the node starts no further runners".to_owned());
        };
        let started = Starting::spawn(&supervision.config.command, "tasks")
            .and_then(|starting| starting.wait(&|| self.is_closed()))
            .map_err(Problem::CannotStart)
            .and_then(|(runner, manifest)| self.roster.check_manifest(&manifest).map(|()| runner));
        let mut state = self.roster.state.lock();
        state.failed_task_start = started.as_ref().err().cloned();
        match &started {
            Ok(runner) => state.track(runner),
            Err(_) => count_failure("start"),
        }
        started.map_err(|problem| problem.to_string())
    }

    /// Checks whether a runner of tasks has grown too much, and reports that. `was_large` is the previous result.
    pub(crate) fn is_too_large(&self, process: &Process, was_large: bool) -> bool {
        let Some(bytes) = process.oversize(self.roster.max_growth_bytes) else { return was_large };
        self.roster.state.lock().incidents.record_growth(bytes, Instant::now());
        if !was_large {
            report_replacement();
        }
        true
    }

    /// Returns the private memory of all runners, or `None` if the system does not show it.
    pub fn memory_bytes(&self) -> Option<u64> {
        let processes = self.roster.state.lock().processes.clone();
        let sizes = processes.iter().filter_map(Weak::upgrade).filter_map(|it| Some(it.vitals()?.memory_bytes()));
        sizes.reduce(|sum, bytes| sum + bytes)
    }

    /// Takes the failing methods of the other nodes, or `None` if no node could take over. Returns this node's.
    pub fn compare_failures(&self, others: Option<&BTreeSet<&str>>) -> BTreeSet<String> {
        self.roster.state.lock().failing.compare(others, Instant::now())
    }

    /// If no runner has been alive for two seconds, returns the cause.
    pub fn outage(&self) -> Option<String> {
        self.roster.state.lock().outage()
    }

    /// Returns the problems for the node's health, the worst first.
    pub fn problems(&self) -> Vec<Problem> {
        let state = self.roster.state.lock();
        let mut problems = Vec::from_iter(state.outage().map(Problem::Down));
        problems.extend(state.failed_start.as_ref().or(state.failed_task_start.as_ref()).cloned());
        problems.extend(state.failing.problems());
        problems.extend(state.incidents.problems(Instant::now()));
        problems
    }

    /// Counts the runners for methods.
    pub fn stats(&self) -> Stats {
        let state = self.roster.state.lock();
        Stats { wanted: self.roster.wanted, alive: state.alive, busy: state.alive - state.idle.len() }
    }

    /// Whether the pool was closed, or has lost its attached runner.
    pub fn is_closed(&self) -> bool {
        self.roster.state.lock().is_closed
    }

    /// Ends all runners, and blocks for up to a second. Interrupted and later calls are unavailable.
    pub fn close(&self) {
        self.roster.close();
        if let Some(thread) = self.supervision.as_ref().and_then(|supervision| supervision.thread.lock().take()) {
            let _ = thread.join();
        }
    }
}

impl Drop for Pool {
    fn drop(&mut self) {
        self.close();
    }
}

/// Whether an agent has called itself, as in a timer.
fn may_be_timer(call: &Call<'_>) -> bool {
    matches!(call.caller, Caller::Agent(id) if id == call.id)
}

/// Adds a call's CPU time to the load of its shard, and logs its exception.
fn report(call: &Call<'_>, finished: Finished) -> Ending {
    add_processor_time(finished.processor_time);
    let mut trace = None;
    if let Ending::Failed(message) = &finished.ending {
        let details = if finished.traceback.is_empty() { message } else { &finished.traceback };
        // An exception may quote a caller's text, which must not look like a line of the log.
        let details = details.trim_end().replace(['\n', '\r'], "\n    ");
        tracing::error!("`{}` has failed for the agent {:?}:\n    {details}", call.name(), call.id.as_stored());
        trace = Some(Trace { method: call.name(), exception: message.clone(), traceback: finished.traceback });
    }
    Trace::leave(call.id, trace);
    finished.ending
}
