//! Keeps a runner of tasks alive, and passes its messages to the running attempts. The pipes block, so each
//! direction has a thread.
//!
//! ```text
//!   Starting --> Up --the runner dies--> Starting
//!      '--> Down --a later start succeeds--> Up
//! ```

#[cfg(feature = "test-runner")]
pub(super) mod simulated;

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::thread;
use std::time::{Duration, Instant};

use checked_locks::{Mutex, Published, Subscription};
use rafted_value::Backoff;
use tokio::sync::mpsc;

use super::messages::{Event, MAX_HTTP_REQUESTS, ToRunner};
use crate::pipes::{PipeError, Sender};
use crate::pool::Pool;
use crate::runner::{MEMORY_CHECK_INTERVAL, Runner};

/// The pauses between two starts of the runner.
const RESTART_BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(5));
/// After a runner has lived this long, the pauses begin again with the shortest one.
const STABLE_AFTER: Duration = Duration::from_secs(2);
/// A runner that leaves its pipe full for this long is replaced.
const WRITE_TIMEOUT: Duration = Duration::from_secs(60);
/// How often a silent runner's process is checked. If it has forked, its pipe stays open after its death.
const EXIT_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The open requests of an attempt, and its end.
const MAX_UNREAD_EVENTS: usize = MAX_HTTP_REQUESTS + 2;

/// A handle of a runner of tasks, which stays valid when that runner is replaced. Dropping it ends the runner.
pub(super) struct TaskRunner(Subscription<State>);

enum State {
    Starting,
    Up(Arc<Mutex<Link>>),
    Down(String),
}

/// The connection to one process. Dropping it ends the attempts, and closes the pipe.
struct Link {
    /// This queue needs no limit of its own. For each attempt, it holds at most a few replies and a cancellation.
    lines: mpsc::UnboundedSender<String>,
    attempts: BTreeMap<u64, mpsc::Sender<Event>>,
    last_number: u64,
    /// Whether the process has grown too much.
    is_large: bool,
}

/// One run of a task. Dropping it cancels the run.
pub(super) struct Attempt {
    link: Weak<Mutex<Link>>,
    number: u64,
    events: mpsc::Receiver<Event>,
}

impl TaskRunner {
    pub(super) fn start(pool: Weak<Pool>) -> Result<Arc<Self>, String> {
        let (state, watched) = Published::channel(State::Starting);
        thread::Builder::new()
            .name("task-results".to_owned())
            .spawn(move || supervise(&pool, &state))
            .map_err(|error| format!("cannot start a thread for tasks: {error}"))?;
        Ok(Arc::new(Self(watched)))
    }

    /// Whether the runner has grown too much; `None` unless it runs.
    pub(super) fn is_large(&self) -> Option<bool> {
        self.0.read(|state| if let State::Up(link) = state { Some(link.lock().is_large) } else { None })
    }

    /// Waits while the runner starts. Returns the cause if it cannot start.
    pub(super) async fn begin(&self) -> Result<Attempt, String> {
        let mut state = self.0.clone();
        let begun = state.wait_for_some(|state| match state {
            State::Up(link) => Some(Ok(Attempt::new(link))),
            State::Down(cause) => Some(Err(format!("the runner of tasks does not start: {cause}"))),
            State::Starting => None,
        });
        begun.await.map_err(|_| "the node is stopping".to_owned())?
    }
}

impl Link {
    fn new(lines: mpsc::UnboundedSender<String>) -> Arc<Mutex<Self>> {
        Arc::new(Mutex::new(Self { lines, attempts: BTreeMap::new(), last_number: 0, is_large: false }))
    }
}

impl Attempt {
    fn new(link: &Arc<Mutex<Link>>) -> Self {
        let (sender, events) = mpsc::channel(MAX_UNREAD_EVENTS);
        let mut locked = link.lock();
        locked.last_number += 1;
        let number = locked.last_number;
        locked.attempts.insert(number, sender);
        Self { link: Arc::downgrade(link), number, events }
    }

    pub(super) fn send(&self, message: ToRunner<'_>) {
        let line = message.line(self.number);
        if let Some(link) = self.link.upgrade() {
            // If the runner has died, `receive` reports that.
            let _ = link.lock().lines.send(line);
        }
    }

    /// Returns `None` if the runner has died.
    pub(super) async fn receive(&mut self) -> Option<Event> {
        self.events.recv().await
    }
}

impl Drop for Attempt {
    fn drop(&mut self) {
        if let Some(link) = self.link.upgrade() {
            link.lock().attempts.remove(&self.number);
        }
        self.send(ToRunner::Cancel);
    }
}

/// Starts one runner after the other, until the pool is closed or the handle is dropped.
fn supervise(pool: &Weak<Pool>, state: &Published<State>) {
    let open_pool = || pool.upgrade().filter(|pool| !pool.is_closed() && !state.is_closed());
    let mut backoff = RESTART_BACKOFF;
    while let Some(started) = open_pool().map(|pool| pool.start_task_runner()) {
        match started {
            Ok(runner) => {
                let began = Instant::now();
                let Some(cause) = serve(runner, pool, state) else { return };
                if pool.upgrade().is_some_and(|pool| !pool.is_closed()) {
                    tracing::warn!(cause, "a runner of tasks is replaced, and its tasks run again");
                }
                if began.elapsed() >= STABLE_AFTER {
                    backoff = RESTART_BACKOFF;
                }
            }
            Err(cause) => drop(state.send_replace(State::Down(cause))),
        }
        thread::sleep(backoff.step());
    }
}

/// Uses a runner until it fails, and returns the cause. Returns `None` once the handle is dropped.
fn serve(
    Runner { sender, mut receiver, process }: Runner,
    pool: &Weak<Pool>,
    state: &Published<State>,
) -> Option<String> {
    let Some(process) = process else { return Some("the node has not started it".to_owned()) };
    let ((lines, queued), written_to) = (mpsc::unbounded_channel(), process.clone());
    let writer = thread::Builder::new().name("task-calls".to_owned()).spawn(move || {
        write_lines(sender, queued);
        written_to.kill();
    });
    if let Err(error) = writer {
        return Some(format!("cannot start a thread: {error}"));
    }
    let link = Link::new(lines);
    state.send_replace(State::Up(link.clone()));
    let (mut measured_at, mut is_large) = (Instant::now(), false);
    let cause = loop {
        if measured_at.elapsed() >= MEMORY_CHECK_INTERVAL {
            is_large = pool.upgrade().is_some_and(|pool| pool.is_too_large(&process, is_large));
            (link.lock().is_large, measured_at) = (is_large, Instant::now());
        }
        let failure = match receiver.receive(Some(Instant::now() + EXIT_CHECK_INTERVAL)) {
            Ok(line) => pass_on_event(line, &link).err(),
            Err(PipeError::TimedOut) => process.exit_status(),
            Err(error) => Some(process.exit_status().unwrap_or_else(|| error.to_string())),
        };
        if failure.is_some() || state.is_closed() {
            break failure;
        }
    };
    state.send_replace(State::Starting);
    process.kill();
    cause
}

fn write_lines(mut sender: Sender, mut queued: mpsc::UnboundedReceiver<String>) {
    while let Some(line) = queued.blocking_recv() {
        if sender.send(line.as_bytes(), Some(Instant::now() + WRITE_TIMEOUT)).is_err() {
            return;
        }
    }
}

fn pass_on_event(line: &[u8], link: &Mutex<Link>) -> Result<(), String> {
    let (number, event) = Event::parse(line).map_err(|error| format!("it has sent an invalid message: {error}"))?;
    let is_full = link.lock().attempts.get(&number).is_some_and(|events| events.try_send(event).is_err());
    if is_full { Err("it has too many open requests".to_owned()) } else { Ok(()) }
}
