//! The state of the pool's runners, and the thread that replaces lost ones.
//!
//! ```text
//!   missing --> starting --the same manifest--> idle <--> busy
//!      ^-----------'-----------------------------'---------'     any failure, or too much memory
//! ```

use std::collections::VecDeque;
use std::sync::{Arc, Weak};
use std::thread::ThreadId;
use std::time::{Duration, Instant};

use checked_locks::{Condvar, Mutex};
use dist_agent_core::runner_gate::add_processor_wait;

use crate::failing::FailingMethods;
use crate::health::{Incidents, Problem};
use crate::manifest::{Manifest, declarations};
use crate::pipes::has_passed;
use crate::process::Process;
use crate::runner::{MethodRunner, Runner, Starting};

/// After this time without any runner, calls fail immediately, so that another node can take over.
pub(super) const OUTAGE_AFTER: Duration = Duration::from_secs(2);
/// How often the pipes of idle runners are checked. Their processes are not checked, because a service manager's
/// SIGTERM may end a wrapper while the runner continues.
const IDLE_CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// The delay after a failed start. It doubles with each further failure.
const MIN_BACKOFF: Duration = Duration::from_millis(100);
const MAX_BACKOFF: Duration = Duration::from_secs(5);
/// How long a runner that has closed its pipes may take to exit. Killing it immediately would hide its exit status.
const EXIT_GRACE: Duration = Duration::from_millis(50);
/// How long runners may take to exit after the node has closed their pipes.
const CLOSE_GRACE: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(super) struct Roster {
    /// The line that every runner must send first.
    manifest: Vec<u8>,
    pub(super) wanted: usize,
    pub(super) max_growth_bytes: u64,
    pub(super) state: Mutex<State>,
    /// Wakes the calls that wait for a runner.
    callers: Condvar,
    supervisor: Condvar,
}

#[derive(Debug, Default)]
pub(super) struct State {
    /// The last runner was used most recently. It is taken first, because the CPU's caches still have its memory.
    pub(super) idle: Vec<MethodRunner>,
    /// The runners that have grown too much, until the supervisor ends them.
    leaving: Vec<MethodRunner>,
    /// The number of idle and busy runners.
    pub(super) alive: usize,
    /// The threads that wait for a runner, in the order of their arrival.
    waiting: VecDeque<ThreadId>,
    /// All started processes, also those of busy runners and of the runner for tasks.
    pub(super) processes: Vec<Weak<Process>>,
    /// If no runner is alive, the time from which this is an outage.
    outage_from: Option<Instant>,
    pub(super) failed_start: Option<Problem>,
    pub(super) failed_task_start: Option<Problem>,
    pub(super) incidents: Incidents,
    pub(super) failing: FailingMethods,
    pub(super) is_closed: bool,
}

impl State {
    pub(super) fn outage(&self) -> Option<String> {
        if self.is_closed {
            return Some("the app's runners have stopped".to_owned());
        }
        self.outage_from.filter(|from| Instant::now() >= *from).map(|_| match &self.failed_start {
            Some(problem) => format!("the node has no runner, because {problem}"),
            None => "the node has no runner, because the app is still restarting: try again soon".to_owned(),
        })
    }

    /// Ensures that closing the pool ends this runner's process.
    pub(super) fn track(&mut self, runner: &Runner) {
        self.processes.retain(|process| process.strong_count() > 0);
        self.processes.extend(runner.process.as_ref().map(Arc::downgrade));
    }
}

impl Roster {
    pub(super) fn new(manifest: Vec<u8>, wanted: usize, max_growth_bytes: u64) -> Self {
        Self {
            manifest,
            wanted,
            max_growth_bytes,
            state: Mutex::default(),
            callers: Condvar::new(),
            supervisor: Condvar::new(),
        }
    }

    pub(super) fn check_manifest(&self, line: &[u8]) -> Result<(), Problem> {
        if declarations(line) == declarations(&self.manifest) {
            return Ok(());
        }
        Err(Manifest::parse(line).map_or_else(Problem::CannotStart, |_| Problem::OtherManifest))
    }

    pub(super) fn add(&self, runner: Runner) {
        let mut state = self.state.lock();
        state.track(&runner);
        state.alive += 1;
        (state.outage_from, state.failed_start) = (None, None);
        drop(state);
        self.give_back(MethodRunner::new(runner));
    }

    /// Takes an idle runner. Follow this with `give_back` or `remove`.
    pub(super) fn take(&self, max_wait: Option<Duration>) -> Result<MethodRunner, String> {
        let mut state = self.state.lock();
        if state.waiting.is_empty()
            && let Some(runner) = state.idle.pop()
        {
            return Ok(runner);
        }
        let (thread, start) = (std::thread::current().id(), Instant::now());
        let deadline = max_wait.and_then(|wait| start.checked_add(wait));
        state.waiting.push_back(thread);
        let taken = loop {
            if state.waiting.front() == Some(&thread)
                && let Some(runner) = state.idle.pop()
            {
                break Ok(runner);
            }
            if let Some(cause) = state.outage() {
                break Err(cause);
            }
            if has_passed(deadline) {
                break Err(format!("all runners of the app were busy for {:.0?}: try again", start.elapsed()));
            }
            let until = deadline.into_iter().chain(state.outage_from).min();
            if let Some(until) = until {
                self.callers.wait_until(&mut state, until);
            } else {
                self.callers.wait(&mut state);
            }
        };
        state.waiting.retain(|other| *other != thread);
        self.callers.notify_all();
        add_processor_wait(start.elapsed());
        taken
    }

    pub(super) fn give_back(&self, mut runner: MethodRunner) {
        let oversize = runner.oversize(self.max_growth_bytes);
        let mut state = self.state.lock();
        oversize.inspect(|bytes| state.incidents.record_growth(*bytes, Instant::now()));
        if state.is_closed {
            state.alive -= 1;
        // One runner leaves at a time, so that calls continue even if no new runner starts.
        } else if oversize.is_some() && state.alive == self.wanted {
            state.alive -= 1;
            state.leaving.push(runner);
            self.supervisor.notify_one();
        } else {
            state.idle.push(runner);
            self.callers.notify_all();
        }
    }

    /// Kills a runner that was taken, and returns its exit status. The supervisor then starts another one.
    pub(super) fn remove(&self, runner: MethodRunner, is_exiting: bool) -> String {
        let status = runner.runner.process.as_ref().and_then(|process| {
            process.stop(if is_exiting { EXIT_GRACE } else { Duration::ZERO });
            process.exit_status()
        });
        let mut state = self.state.lock();
        state.alive -= 1;
        if state.alive == 0 {
            state.outage_from = Some(Instant::now() + OUTAGE_AFTER);
        }
        // A runner that the node has not started cannot be replaced.
        state.is_closed |= status.is_none();
        self.callers.notify_all();
        self.supervisor.notify_one();
        status.unwrap_or_else(|| "its pipes are closed".to_owned())
    }

    /// Reports a removed runner in the log, the metrics and the health.
    pub(super) fn report_loss(&self, label: &'static str, cause: &str) {
        let mut state = self.state.lock();
        if !state.is_closed {
            state.incidents.record_loss(cause.to_owned(), Instant::now());
            drop(state);
            count_failure(label);
            tracing::warn!("{cause}");
        }
    }

    /// Lets the idle runners exit, and then kills all others, whose pipes are still in use.
    pub(super) fn close(&self) {
        let mut state = self.state.lock();
        let (idle, all) = (std::mem::take(&mut state.idle), std::mem::take(&mut state.processes));
        state.alive -= idle.len();
        state.is_closed = true;
        drop(state);
        self.callers.notify_all();
        self.supervisor.notify_one();
        // This closes all their pipes, so that the runners exit at the same time.
        let exiting = Vec::from_iter(idle.into_iter().filter_map(|idle| idle.runner.process));
        let start = Instant::now();
        exiting.iter().for_each(|process| process.stop(CLOSE_GRACE.saturating_sub(start.elapsed())));
        all.iter().filter_map(Weak::upgrade).for_each(|process| process.kill());
    }

    /// Replaces lost runners until the pool is closed.
    pub(super) fn supervise(&self, command: &str) {
        let (mut starting, mut backoff, mut next_start) = (Vec::<Starting>::new(), MIN_BACKOFF, Instant::now());
        loop {
            self.remove_dead_runners();
            self.end_large_runners();
            let mut state = self.state.lock();
            if state.is_closed {
                return;
            }
            let is_missing = state.alive + starting.len() < self.wanted;
            // While starts fail, try one at a time.
            let may_start = Instant::now() >= next_start && (starting.is_empty() || state.failed_start.is_none());
            let starts = is_missing && may_start;
            if !starts && starting.is_empty() {
                let check = Instant::now() + IDLE_CHECK_INTERVAL;
                self.supervisor.wait_until(&mut state, if is_missing { check.min(next_start) } else { check });
                continue;
            }
            drop(state);
            let new = starts.then(|| Starting::spawn(command, "methods").map_err(Problem::CannotStart));
            for runner in std::mem::take(&mut starting).into_iter().map(Ok).chain(new) {
                match runner.and_then(|runner| self.advance(runner)) {
                    Ok(Some(runner)) => starting.push(runner),
                    Ok(None) => backoff = MIN_BACKOFF,
                    Err(problem) => {
                        count_failure("start");
                        tracing::error!("{problem}");
                        self.state.lock().failed_start = Some(problem);
                        (next_start, backoff) = (Instant::now() + backoff, MAX_BACKOFF.min(backoff * 2));
                    }
                }
            }
        }
    }

    /// Adds a runner if its manifest has arrived. Otherwise returns the runner.
    fn advance(&self, mut runner: Starting) -> Result<Option<Starting>, Problem> {
        let Some(manifest) = runner.poll().map_err(Problem::CannotStart)? else { return Ok(Some(runner)) };
        self.check_manifest(&manifest)?;
        self.add(runner.started());
        Ok(None)
    }

    /// Also checks the idle runners, because a thread of the app can leak without any call.
    fn end_large_runners(&self) {
        let is_large = |idle: &mut MethodRunner| {
            idle.runner.process.as_ref().is_some_and(|process| process.oversize(self.max_growth_bytes).is_some())
        };
        let large = Vec::from_iter(self.state.lock().idle.extract_if(.., is_large));
        large.into_iter().for_each(|runner| self.give_back(runner));
        let leaving = std::mem::take(&mut self.state.lock().leaving);
        // This closes the pipes, so that the program can exit in order.
        for process in leaving.into_iter().filter_map(|left| left.runner.process) {
            report_replacement();
            process.stop(CLOSE_GRACE);
        }
    }

    fn remove_dead_runners(&self) {
        let dead = Vec::from_iter(self.state.lock().idle.extract_if(.., |idle| !idle.runner.receiver.is_quiet()));
        for runner in dead {
            self.report_loss("died", &idle_death(&self.remove(runner, true)));
        }
    }
}

pub(super) fn idle_death(status: &str) -> String {
    format!("a waiting runner has died ({status}): check the node's log, and the machine's free memory")
}

pub(super) fn report_replacement() {
    count_failure("memory");
    tracing::warn!("a runner is replaced, because it has grown by more than --app-max-growth");
}

pub(super) fn count_failure(cause: &'static str) {
    metrics::counter!("dist_agent_app_runner_failures_total", "cause" => cause).increment(1);
}
