//! The child processes of a benchmark. Each reads commands line by line from its standard input, and is killed when its
//! handle is dropped. A *side* is one of the systems that a benchmark compares, and a *round* is one timed run of a
//! side.

use std::cell::{Cell, RefCell};
use std::ffi::OsString;
use std::io::{BufRead, BufReader, Write};
use std::net::{SocketAddr, UdpSocket};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdin, Command, Stdio};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use clap::ValueEnum;
use serde_json::Value;

use super::load::{Kind, Work};
use super::machine::busy_time;
use super::profile;
use super::protocols::{Protocol, Role};

thread_local! {
    /// The program that replaces the current executable during [`with_program`].
    static OTHER_PROGRAM: RefCell<Option<PathBuf>> = const { RefCell::new(None) };
    /// The program of [`with_node_program`].
    static NODE_PROGRAM: RefCell<Option<PathBuf>> = const { RefCell::new(None) };
    /// The deadline of [`with_time_limit`].
    static DEADLINE: Cell<Option<Instant>> = const { Cell::new(None) };
}

/// Calls `measure`. Once `limit` has passed, each wait for the output of a [`Peer`] fails.
pub fn with_time_limit<T>(limit: Duration, measure: impl FnOnce() -> T) -> T {
    DEADLINE.set(Some(Instant::now() + limit));
    let measured = measure();
    DEADLINE.set(None);
    measured
}

/// Calls `start`. The servers and clients that it starts run `program` instead of the current executable.
pub fn with_program<T>(program: &Path, start: impl FnOnce() -> Result<T>) -> Result<T> {
    OTHER_PROGRAM.set(Some(std::path::absolute(program)?));
    let started = start();
    OTHER_PROGRAM.set(None);
    started.with_context(|| format!("cannot run {} as a benchmark program", program.display()))
}

/// Calls `start`. The nodes with HTTP that it starts run `program`, which may be any `dist-agent` program.
pub fn with_node_program<T>(program: &Path, start: impl FnOnce() -> Result<T>) -> Result<T> {
    let outer = NODE_PROGRAM.replace(Some(std::path::absolute(program)?));
    let started = start();
    NODE_PROGRAM.set(outer);
    started
}

/// Returns the program for `ctl`, and for nodes with HTTP.
pub fn node_program() -> Result<PathBuf> {
    NODE_PROGRAM.with_borrow(Clone::clone).map_or_else(program, Ok)
}

/// Returns the program that servers and clients run.
fn program() -> Result<PathBuf> {
    Ok(OTHER_PROGRAM.with_borrow(Clone::clone).map_or_else(std::env::current_exe, Ok)?)
}

/// A process that is killed when this is dropped.
pub struct Killed(pub Child);

impl Killed {
    /// Returns an error if the process has ended.
    pub fn check_running(&mut self) -> Result<()> {
        match self.0.try_wait()? {
            None => Ok(()),
            Some(status) => bail!("process {} has ended: {status}", self.0.id()),
        }
    }
}

impl Drop for Killed {
    fn drop(&mut self) {
        // Ignore the errors: these calls fail only if the process has already exited.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// A server or client of a benchmark: a child process that reads commands line by line.
pub struct Peer {
    pub process: Killed,
    input: ChildStdin,
    /// The lines of the output. A thread reads them, so that a wait for a line can time out.
    output: Receiver<String>,
    role: Role,
}

/// The counters of a server at one moment.
#[derive(Debug, Clone, Copy)]
pub struct Count {
    pub count: f64,
    pub cpu_us: f64,
    pub now_us: f64,
}

/// The results of one round of one side.
#[derive(Debug, Clone, Copy)]
pub struct Round {
    /// The throughput per second. It counts either the messages or bytes that the server received, or the operations
    /// that the client completed.
    pub per_second: f64,
    /// The CPU time per operation, summed over all processes of the side.
    pub cpu_us: f64,
    pub p50_us: f64,
    pub p99_us: f64,
    /// The fraction of the machine's CPU capacity that processes outside this side used.
    pub foreign_share: f64,
}

impl Peer {
    /// Starts the current executable as a server or client, and waits until it is ready.
    pub fn start(
        protocol: Protocol,
        role: Role,
        tls: &Path,
        address: SocketAddr,
        peer: Option<SocketAddr>,
    ) -> Result<Peer> {
        Ok(Self::start_at(protocol, role, tls, address, peer)?.0)
    }

    /// Like `start`, but also returns the time at which the process became ready, in microseconds since the Unix epoch.
    pub fn start_at(
        protocol: Protocol,
        role: Role,
        tls: &Path,
        address: SocketAddr,
        peer: Option<SocketAddr>,
    ) -> Result<(Peer, f64)> {
        let mut arguments: Vec<OsString> = ["--tls".into(), tls.into(), "--address".into()].into();
        arguments.push(address.to_string().into());
        if let Some(peer) = peer {
            arguments.extend(["--peer".into(), peer.to_string().into()]);
        }
        Self::spawn(protocol, role, &arguments)
    }

    /// Starts the current executable with additional arguments, and waits until it is ready. The child prints a `ready`
    /// line, which may end with the current time in microseconds since the Unix epoch. Also returns that time, or NaN
    /// if the line has no time.
    pub fn spawn(protocol: Protocol, role: Role, arguments: &[OsString]) -> Result<(Peer, f64)> {
        let mut command = Command::new(program()?);
        command.args(["peer", &value_name(protocol), &value_name(role)]).args(arguments);
        let mut peer = Peer::run(&mut command, role)?;
        let ready = peer.expect("ready").with_context(|| format!("a {protocol:?} {role:?} did not start"))?;
        let at = ready.split_whitespace().next_back().and_then(|word| word.parse().ok());
        Ok((peer, at.unwrap_or(f64::NAN)))
    }

    /// Starts any program, and does not wait for it.
    pub fn run(command: &mut Command, role: Role) -> Result<Peer> {
        let child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn();
        let mut process = Killed(child.with_context(|| format!("cannot start {:?}", command.get_program()))?);
        let input = process.0.stdin.take().context("no input")?;
        let lines = BufReader::new(process.0.stdout.take().context("no output")?).lines();
        let (sender, output) = mpsc::channel();
        std::thread::spawn(move || lines.map_while(Result::ok).try_for_each(|line| sender.send(line)));
        Ok(Peer { process, input, output, role })
    }

    pub fn id(&self) -> u32 {
        self.process.0.id()
    }

    pub fn send_command(&mut self, command: &str) -> Result<()> {
        writeln!(self.input, "{command}")?;
        Ok(self.input.flush()?)
    }

    fn line(&mut self) -> Result<String> {
        let left = DEADLINE.get().map_or(Duration::MAX, |deadline| deadline.saturating_duration_since(Instant::now()));
        match self.output.recv_timeout(left) {
            Ok(line) => Ok(line),
            Err(RecvTimeoutError::Disconnected) => bail!("the {:?} process ended; its output is above", self.role),
            Err(RecvTimeoutError::Timeout) => bail!("the {:?} process has not answered within --time-limit", self.role),
        }
    }

    /// Like `send_work`, but also waits until the client's warm-up is over.
    pub fn begin(&mut self, before: &str, work: Work) -> Result<()> {
        self.send_work(before, work)?;
        self.expect("begin").map(drop)
    }

    /// Sends a `work` command to a client. `before` is put in front of the command. The client prints `begin` when its
    /// warm-up is over.
    pub fn send_work(&mut self, before: &str, work: Work) -> Result<()> {
        let Work { kind, bytes, tasks, warm_up, measure } = work;
        let kind = value_name::<Kind>(kind);
        let (warm_up, measure) = (warm_up.as_millis(), measure.as_millis());
        self.send_command(&format!("{before}work {kind} {bytes} {tasks} {warm_up} {measure}"))
    }

    pub fn expect(&mut self, beginning: &str) -> Result<String> {
        let line = self.line()?;
        ensure!(line.starts_with(beginning), "the {:?} printed {line:?} instead of {beginning:?}", self.role);
        Ok(line)
    }

    pub fn json(&mut self) -> Result<Value> {
        let line = self.line()?;
        serde_json::from_str(&line).with_context(|| format!("the {:?} printed {line:?}", self.role))
    }

    fn count(&mut self) -> Result<Count> {
        self.send_command("count")?;
        let answer = self.json()?;
        Ok(Count {
            count: number(&answer, "count")?,
            cpu_us: number(&answer, "cpu_us")?,
            now_us: number(&answer, "now_us")?,
        })
    }
}

/// A client and a server of one protocol.
pub struct Pair {
    protocol: Protocol,
    pub client: Peer,
    pub server: Peer,
}

impl Pair {
    pub fn start(protocol: Protocol, tls: &Path) -> Result<Pair> {
        let address = free_address()?;
        let server = Peer::start(protocol, Role::Server, tls, address, None)?;
        let client = Peer::start(protocol, Role::Client, tls, address, None)?;
        Ok(Pair { protocol, client, server })
    }

    /// Runs one round. `before` is a prefix for the client's `work` command.
    pub fn round(&mut self, before: &str, work: Work) -> Result<Round> {
        self.client.begin(before, work)?;
        let (busy, start) = (busy_time(), Instant::now());
        let first = self.server.count()?;
        let roles = vec![("server", vec![self.server.id()]), ("client", vec![self.client.id()])];
        let sampling = profile::start(&format!("{:?} {before}", self.protocol), roles)?;
        std::thread::sleep(work.measure.saturating_sub(start.elapsed()));
        let last = self.server.count()?;
        let (busy_end, time) = (busy_time(), start.elapsed());
        let client = self.client.json()?;
        sampling.draw()?;
        let (operations, client_cpu) = (last.count - first.count, number(&client, "cpu_us")?);
        ensure!(operations > 0.0, "the server received nothing");
        let own = (client_cpu + last.cpu_us - first.cpu_us) / 1e6;
        let foreign_share = foreign_share(busy, busy_end, time, own);
        Ok(Round {
            per_second: operations / (last.now_us - first.now_us) * 1e6,
            cpu_us: own * 1e6 / operations,
            p50_us: number(&client, "p50_us")?,
            p99_us: number(&client, "p99_us")?,
            foreign_share,
        })
    }
}

/// Returns the fraction of the machine's CPU capacity that other processes used during an interval. `before` and
/// `after` are the results of [`busy_time`] at the start and the end of the interval. `own` is the CPU time that the
/// measured side used in the interval, in seconds.
pub fn foreign_share(
    before: Option<(Duration, usize)>,
    after: Option<(Duration, usize)>,
    time: Duration,
    own: f64,
) -> f64 {
    match (before, after) {
        (Some((before, cores)), Some((after, _))) => {
            ((after - before).as_secs_f64() - own) / (time.as_secs_f64() * cores as f64)
        }
        _ => 0.0,
    }
}

/// Returns an address that was free a moment ago.
pub fn free_address() -> Result<SocketAddr> {
    Ok(UdpSocket::bind("127.0.0.1:0")?.local_addr()?)
}

pub fn number(object: &Value, field: &str) -> Result<f64> {
    match object[field].as_f64() {
        Some(number) => Ok(number),
        None => bail!("no numeric field {field:?} in {object}"),
    }
}

fn value_name<V: ValueEnum>(value: V) -> String {
    // The name always exists: clap omits it only for variants with `#[value(skip)]`, which these enums do not use.
    value.to_possible_value().map_or_else(String::new, |value| value.get_name().to_owned())
}

/// The duration of the warm-up at the start of each round. The warm-up is not measured.
pub const WARM_UP: Duration = Duration::from_millis(300);
