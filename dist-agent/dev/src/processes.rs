//! Starts, kills, pauses and stops the process of one node. Dropping a `Process` kills the process, so it is never left
//! running.

use std::{
    fs::{File, OpenOptions},
    io::{Read, Seek, SeekFrom},
    path::{Path, PathBuf},
    process::{Child, Command, ExitStatus, Stdio},
    time::{Duration, Instant},
};

use anyhow::{Context, Result, bail, ensure};

/// How many bytes are read from the end of a log to find its last lines.
const TAIL_BYTES: u64 = 16 * 1024;

/// How often to check whether a child has ended.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Environment variables that the nodes must not inherit, because the user may have set them for an unrelated node.
/// Some of these variables need a different value on each node. Others would conflict with a flag, or make the nodes
/// reject the console's requests.
const SETTINGS_OF_OTHER_NODES: [&str; 14] = [
    "DIST_AGENT_ADVERTISE",
    "DIST_AGENT_ADVERTISE_HTTP",
    "DIST_AGENT_AWAIT_RESTORE",
    "DIST_AGENT_BOOTSTRAP_EXPECT",
    "DIST_AGENT_BOOTSTRAP_NODE",
    "DIST_AGENT_CONFIG",
    "DIST_AGENT_DATA_DIR",
    "DIST_AGENT_HTTP_TLS",
    "DIST_AGENT_MEMORY",
    "DIST_AGENT_REPLACE",
    "DIST_AGENT_SEED_FILE",
    "DIST_AGENT_SEED_SRV",
    "DIST_AGENT_TLS_DIR",
    "DIST_AGENT_TOKENS",
];

/// The settings for starting and restarting a process.
#[derive(Clone, Debug)]
pub struct Launch {
    /// The executable.
    pub program: PathBuf,
    /// The arguments, without the name of the executable.
    pub arguments: Vec<String>,
    /// Further environment variables.
    pub environment: Vec<(String, String)>,
    /// The file to which the output of the process is appended.
    pub log: PathBuf,
}

/// A process and its state.
#[derive(Debug)]
pub struct Process {
    launch: Launch,
    state: State,
    /// The length of the log before the latest start.
    earlier_log_bytes: u64,
}

/// The state of a process. Only `Alive` holds the `Child`, because only then can the process be running.
#[derive(Debug)]
enum State {
    NotStarted,
    Alive {
        child: Child,
        since: Instant,
        is_paused: bool,
    },
    /// The console killed the process.
    Killed,
    /// The console stopped the process gracefully.
    Stopped,
    /// The process exited on its own.
    Ended(ExitStatus),
}

/// The state of a process as callers see it, without the `Child` handle.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProcessStatus {
    /// The process has never run.
    NotStarted,
    /// The process runs.
    Running {
        /// The time since its start.
        uptime: Duration,
    },
    /// The process is suspended.
    Paused {
        /// The time since its start.
        uptime: Duration,
    },
    /// The console has killed the process.
    Killed,
    /// The console has stopped the process gracefully.
    Stopped,
    /// The process has ended without a request.
    Ended(ExitStatus),
}

impl Process {
    /// Prepares a process, without starting it.
    pub fn new(launch: Launch) -> Process {
        Process { launch, state: State::NotStarted, earlier_log_bytes: 0 }
    }

    /// Returns the file with the process's output.
    pub fn log(&self) -> &Path {
        &self.launch.log
    }

    /// Starts the process, and returns its id. Returns an error if it is already running.
    pub fn start(&mut self) -> Result<u32> {
        ensure!(self.pid().is_none(), "the process is already running");
        let log = OpenOptions::new().create(true).append(true).open(&self.launch.log);
        let log = log.with_context(|| format!("cannot write {}", self.launch.log.display()))?;
        self.earlier_log_bytes = log.metadata()?.len();
        let mut command = Command::new(&self.launch.program);
        command.args(&self.launch.arguments).stdin(Stdio::null());
        for name in SETTINGS_OF_OTHER_NODES {
            command.env_remove(name);
        }
        command.envs(self.launch.environment.iter().map(|(name, value)| (name, value)));
        command.stdout(log.try_clone()?).stderr(log);
        // Give the child its own process group, so that a Ctrl-C in the terminal reaches only the console. The console
        // then stops the nodes gracefully.
        #[cfg(unix)]
        std::os::unix::process::CommandExt::process_group(&mut command, 0);
        let child = command.spawn().with_context(|| format!("cannot start {}", self.launch.program.display()))?;
        let pid = child.id();
        self.state = State::Alive { child, since: Instant::now(), is_paused: false };
        Ok(pid)
    }

    /// Sets the executable for later starts.
    pub fn set_program(&mut self, program: PathBuf) {
        self.launch.program = program;
    }

    /// Sets the arguments for later starts.
    pub fn set_arguments(&mut self, arguments: Vec<String>) {
        self.launch.arguments = arguments;
    }

    /// Returns the process id if the process is running or paused. The id cannot belong to another process, because the
    /// system does not reuse an id until its process has been reaped.
    pub fn pid(&mut self) -> Option<u32> {
        self.poll_exit();
        match &self.state {
            State::Alive { child, .. } => Some(child.id()),
            State::NotStarted | State::Killed | State::Stopped | State::Ended(_) => None,
        }
    }

    /// Returns the current state.
    pub fn status(&mut self) -> ProcessStatus {
        self.poll_exit();
        match &self.state {
            State::NotStarted => ProcessStatus::NotStarted,
            State::Alive { since, is_paused: false, .. } => ProcessStatus::Running { uptime: since.elapsed() },
            State::Alive { since, .. } => ProcessStatus::Paused { uptime: since.elapsed() },
            State::Killed => ProcessStatus::Killed,
            State::Stopped => ProcessStatus::Stopped,
            State::Ended(status) => ProcessStatus::Ended(*status),
        }
    }

    /// Sends SIGKILL without waiting, so that several processes can be killed together. Call [`reap`](Self::reap)
    /// afterwards.
    pub fn send_kill(&mut self) -> Result<()> {
        match &mut self.state {
            State::Alive { child, .. } => child.kill().context("cannot kill the process"),
            _ => bail!("the process is not running"),
        }
    }

    /// If the process has exited on its own, marks it as `Stopped`, so that the exit does not count as a failure.
    pub fn accept_end(&mut self) {
        self.poll_exit();
        if let State::Ended(_) = self.state {
            self.state = State::Stopped;
        }
    }

    /// Waits for the process to exit after SIGKILL.
    pub fn reap(&mut self) -> Result<()> {
        if let State::Alive { child, .. } = &mut self.state {
            child.wait().context("cannot wait for the process")?;
            self.state = State::Killed;
        }
        Ok(())
    }

    /// Sends SIGSTOP if `pauses` is true, and otherwise SIGCONT.
    pub fn set_paused(&mut self, pauses: bool) -> Result<()> {
        self.poll_exit();
        let State::Alive { child, is_paused, .. } = &mut self.state else { bail!("the process is not running") };
        if *is_paused == pauses {
            bail!("the process is {} paused", if pauses { "already" } else { "not" });
        }
        send(child, if pauses { Signal::Pause } else { Signal::Resume })?;
        *is_paused = pauses;
        Ok(())
    }

    /// Sends SIGTERM, and does not wait. A paused process is resumed first.
    pub fn send_stop(&mut self) {
        if let State::Alive { is_paused: true, .. } = self.state {
            // Ignore an error: either the process has already exited, or the caller will kill it when `wait_stopped`
            // times out.
            let _ = self.set_paused(false);
        }
        if let State::Alive { child, is_paused: false, .. } = &self.state {
            let _ = send(child, Signal::Stop);
        }
    }

    /// Waits for the process to exit after SIGTERM, and returns whether it did. Stops waiting at the deadline, or as
    /// soon as `should_cancel` returns `true`.
    pub fn wait_stopped(&mut self, deadline: Instant, should_cancel: impl Fn() -> bool) -> bool {
        loop {
            let State::Alive { child, .. } = &mut self.state else {
                return true;
            };
            match child.try_wait() {
                Ok(Some(_)) => {
                    self.state = State::Stopped;
                    return true;
                }
                Ok(None) if Instant::now() < deadline && !should_cancel() => std::thread::sleep(POLL_INTERVAL),
                Ok(None) | Err(_) => return false,
            }
        }
    }

    /// Returns the last lines that the process has logged since its latest start.
    pub fn log_tail(&self, lines: usize) -> String {
        tail(&self.launch.log, self.earlier_log_bytes, lines).unwrap_or_else(|error| format!("(no log: {error})"))
    }

    /// Returns the CPU time that the process has used, if the system reports it.
    pub fn cpu_time(&mut self) -> Option<Duration> {
        self.pid().and_then(cpu_time)
    }

    /// Returns the resident memory of the process in bytes, if the system reports it.
    pub fn memory(&mut self) -> Option<u64> {
        let status = std::fs::read_to_string(format!("/proc/{}/status", self.pid()?)).ok()?;
        let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"))?;
        let kib: u64 = line.trim().strip_suffix("kB")?.trim().parse().ok()?;
        Some(kib * 1024)
    }

    fn poll_exit(&mut self) {
        if let State::Alive { child, .. } = &mut self.state
            && let Ok(Some(status)) = child.try_wait()
        {
            self.state = State::Ended(status);
        }
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        if let State::Alive { child, .. } = &mut self.state {
            // These calls fail only if the process has already exited.
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

enum Signal {
    Stop,
    Pause,
    Resume,
}

/// Sends a signal to a child. Call this only before the child is reaped. Afterwards, its id could belong to another
/// process.
#[cfg(unix)]
fn send(child: &Child, signal: Signal) -> Result<()> {
    use rustix::process::{Pid, Signal as Unix, kill_process};
    let signal = match signal {
        Signal::Stop => Unix::TERM,
        Signal::Pause => Unix::STOP,
        Signal::Resume => Unix::CONT,
    };
    let pid = i32::try_from(child.id()).ok().and_then(Pid::from_raw);
    let pid = pid.context("the process has no usable id")?;
    kill_process(pid, signal).context("cannot send the signal")
}

#[cfg(not(unix))]
fn send(_: &Child, signal: Signal) -> Result<()> {
    match signal {
        Signal::Stop => Ok(()), // The process is killed after the deadline.
        Signal::Pause | Signal::Resume => bail!("this system cannot pause or resume a process"),
    }
}

#[cfg(target_os = "linux")]
fn cpu_time(pid: u32) -> Option<Duration> {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    // Skip the process name, which is in parentheses. The rest begins with field 3 of proc(5). Fields 14 and 15 are the
    // user time and the system time, in clock ticks.
    let fields: Vec<&str> = stat.rsplit_once(')')?.1.split_whitespace().collect();
    let ticks = fields.get(11)?.parse::<u64>().ok()? + fields.get(12)?.parse::<u64>().ok()?;
    let per_second = rustix::param::clock_ticks_per_second();
    Some(Duration::from_millis(ticks * 1_000 / per_second.max(1)))
}

#[cfg(not(target_os = "linux"))]
fn cpu_time(_: u32) -> Option<Duration> {
    None
}

fn tail(path: &Path, skipped_bytes: u64, lines: usize) -> std::io::Result<String> {
    let mut file = File::open(path)?;
    let length = file.metadata()?.len();
    file.seek(SeekFrom::Start(length.saturating_sub(TAIL_BYTES).max(skipped_bytes)))?;
    let mut bytes = Vec::new();
    file.read_to_end(&mut bytes)?;
    let text = String::from_utf8_lossy(&bytes);
    let all: Vec<&str> = text.lines().collect();
    Ok(all[all.len().saturating_sub(lines)..].join("\n"))
}

#[cfg(all(test, unix))]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn process(directory: &Path, script: &str) -> Process {
        let arguments = vec!["-c".to_owned(), script.to_owned()];
        let log = directory.join("log");
        Process::new(Launch { program: "/bin/sh".into(), arguments, environment: Vec::new(), log })
    }

    fn wait_until(what: &str, mut condition: impl FnMut() -> bool) {
        let deadline = Instant::now() + Duration::from_secs(10);
        while !condition() {
            assert!(Instant::now() < deadline, "timed out after 10 s waiting for: {what}");
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    fn is_alive(pid: u32) -> bool {
        let pid = rustix::process::Pid::from_raw(i32::try_from(pid).unwrap()).unwrap();
        rustix::process::test_kill_process(pid).is_ok()
    }

    #[test]
    fn a_killed_process_starts_again() {
        let directory = tempfile::tempdir().unwrap();
        let mut process = process(directory.path(), "echo up; exec sleep 600");
        assert_eq!(process.status(), ProcessStatus::NotStarted);
        assert!(process.send_kill().is_err());
        let first = process.start().unwrap();
        assert!(process.start().is_err(), "a process cannot be started twice");
        wait_until("a line in the log", || process.log_tail(5) == "up");
        process.send_kill().unwrap();
        process.reap().unwrap();
        assert_eq!(process.status(), ProcessStatus::Killed);
        let second = process.start().unwrap();
        assert_ne!(first, second);
        wait_until("two lines in the log", || std::fs::read(process.log()).unwrap() == b"up\nup\n");
        assert_eq!(process.log_tail(5), "up");
    }

    #[test]
    fn a_process_that_ends_by_itself_is_noticed() {
        let directory = tempfile::tempdir().unwrap();
        let mut process = process(directory.path(), "echo bad disk >&2; exit 3");
        process.start().unwrap();
        wait_until("the end", || process.pid().is_none());
        assert!(matches!(process.status(), ProcessStatus::Ended(status) if status.code() == Some(3)));
        process.accept_end();
        assert_eq!(process.status(), ProcessStatus::Stopped);
        assert_eq!(process.log_tail(20), "bad disk");
    }

    #[test]
    fn wait_stopped_returns_whether_the_process_exited_after_sigterm() {
        let directory = tempfile::tempdir().unwrap();
        let mut cooperative = process(directory.path(), "trap 'exit 0' TERM; echo up; while :; do sleep 0.01; done");
        cooperative.start().unwrap();
        wait_until("the trap is set", || cooperative.log_tail(1) == "up");
        cooperative.set_paused(true).unwrap();
        assert!(matches!(cooperative.status(), ProcessStatus::Paused { .. }));
        cooperative.send_stop();
        assert!(cooperative.wait_stopped(Instant::now() + Duration::from_secs(10), || false));
        assert_eq!(cooperative.status(), ProcessStatus::Stopped);

        let directory = tempfile::tempdir().unwrap();
        let mut stubborn = process(directory.path(), "trap '' TERM; echo up; while :; do sleep 0.01; done");
        stubborn.start().unwrap();
        wait_until("the trap is set", || stubborn.log_tail(1) == "up");
        stubborn.send_stop();
        assert!(!stubborn.wait_stopped(Instant::now() + Duration::from_millis(50), || false));
        let far = Instant::now() + Duration::from_secs(600);
        assert!(!stubborn.wait_stopped(far, || true), "`should_cancel` ends the wait");
    }

    #[test]
    fn a_dropped_process_is_killed() {
        let directory = tempfile::tempdir().unwrap();
        let mut process = process(directory.path(), "exec sleep 600");
        let pid = process.start().unwrap();
        process.set_paused(true).unwrap();
        assert!(is_alive(pid));
        drop(process);
        assert!(!is_alive(pid));
    }

    #[test]
    fn pause_and_resume_fail_in_the_wrong_state() {
        let directory = tempfile::tempdir().unwrap();
        let mut process = process(directory.path(), "exec sleep 600");
        assert!(process.set_paused(true).is_err());
        process.start().unwrap();
        assert!(process.set_paused(false).is_err());
        process.set_paused(true).unwrap();
        assert!(process.set_paused(true).is_err());
        process.set_paused(false).unwrap();
        assert!(matches!(process.status(), ProcessStatus::Running { .. }));
    }
}
