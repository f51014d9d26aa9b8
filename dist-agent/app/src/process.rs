//! The processes of one runner. They form a process group, because the app's command may be a wrapper such as `uv run`.
//! The group also keeps a terminal's Ctrl-C away from the runner, which must serve until the node has stopped.

use std::io;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::OnceLock;
use std::time::{Duration, Instant};

use checked_locks::Mutex;

use crate::system;
use crate::vitals::{Growth, Vitals};

/// How often `stop` checks whether the process has ended.
const EXIT_CHECK_INTERVAL: Duration = Duration::from_millis(5);

/// Runs the command `$1` next to a process that kills the group once the node's end of the standard input is closed.
/// Otherwise a program that hangs before `serve`, or in native code, would outlive a node that a signal has ended.
const WRAPPER: &str = r#"exec 3<&0 </dev/null
(trap '' HUP INT TERM; read -r line <&3; kill -s KILL 0) >/dev/null 2>&1 &
exec /bin/sh -c "$1" 3<&-"#;

/// A started command. Dropping it kills its process group.
#[derive(Debug)]
pub struct Process {
    state: Mutex<State>,
    group: u32,
    /// The member of the group that serves the node, if the system shows it.
    runner: OnceLock<(Vitals, Mutex<Growth>)>,
}

#[derive(Debug)]
enum State {
    Running(Child),
    /// The exit status, as text. The process id may now belong to another process, so it gets no further signal.
    Ended(String),
}

impl Process {
    /// Starts a shell command. `role` is `methods` or `tasks`.
    pub(crate) fn start(command: &str, role: &str, pipes: &Path) -> io::Result<Self> {
        let mut shell = Command::new("/bin/sh");
        shell.args(["-c", WRAPPER, "sh", command]).stdin(Stdio::piped());
        shell.env("DIST_AGENT_PIPES", pipes).env("DIST_AGENT_RUNNER", role).env("PYTHONUNBUFFERED", "1");
        let child = system::spawn_group(&mut shell)?;
        Ok(Self { group: child.id(), state: Mutex::new(State::Running(child)), runner: OnceLock::new() })
    }

    /// Finds the runner among the processes. Call this once it has opened its pipes.
    pub(crate) fn find_runner(&self, pipes: &Path) {
        if let Some(vitals) = Vitals::find(self.group, pipes) {
            let growth = Mutex::new(Growth::new(vitals.memory_bytes()));
            self.runner.get_or_init(|| (vitals, growth));
        }
    }

    pub(crate) fn vitals(&self) -> Option<&Vitals> {
        self.runner.get().map(|(vitals, _)| vitals)
    }

    /// If the runner has grown by more than `max_growth_bytes`, returns its memory in bytes.
    pub(crate) fn oversize(&self, max_growth_bytes: u64) -> Option<u64> {
        let (vitals, growth) = self.runner.get()?;
        Some(vitals.memory_bytes()).filter(|bytes| growth.lock().observe(*bytes) > max_growth_bytes)
    }

    /// Kills the process group, and waits until the process has ended.
    pub fn kill(&self) {
        self.state.lock().kill();
    }

    /// Waits up to `grace` for the process to end, and then kills its group.
    pub fn stop(&self, grace: Duration) {
        let start = Instant::now();
        while self.exit_status().is_none() && start.elapsed() < grace {
            std::thread::sleep(EXIT_CHECK_INTERVAL);
        }
        self.kill();
    }

    /// If the process has ended, kills the rest of its group, and describes the exit status. The exit of a wrapper does
    /// not count while the runner lives, because a service manager's SIGTERM ends only the wrapper.
    pub(crate) fn exit_status(&self) -> Option<String> {
        let mut state = self.state.lock();
        if let State::Running(child) = &mut *state
            && !self.vitals().is_some_and(Vitals::is_alive)
            && !matches!(child.try_wait(), Ok(None))
        {
            state.kill();
        }
        match &*state {
            State::Running(_) => None,
            State::Ended(status) => Some(status.clone()),
        }
    }
}

impl State {
    fn kill(&mut self) {
        if let Self::Running(child) = self {
            let status = system::kill_group(child).map_or_else(|error| error.to_string(), |status| status.to_string());
            *self = Self::Ended(status);
        }
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.kill();
    }
}
