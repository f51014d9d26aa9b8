//! Benchmarks raft-fleet, which runs many Raft groups on a set of nodes (a *fleet*). The benchmarks measure the cost of
//! idle groups, and how fast hibernating groups wake up. An idle group *hibernates* after a while, which means that it
//! stops its heartbeats. The benchmarks also measure how a fleet handles a node's death, a new node, and a restart of
//! all nodes. There is no comparable system, so the rows of the result table have absolute targets instead of ratios to
//! a baseline.

use std::ffi::OsString;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use tempfile::TempDir;

use super::Options;
use super::child::{Peer, free_address, number};
use super::machine::{cpu_time_of, memory_of};
use super::profile;
use super::protocols::{self, Protocol, Role};
use super::row::{Rounds, Row};
use super::side::at_most;

pub const NODES: [&str; 4] = ["n1", "n2", "n3", "n4"];
/// The number of nodes that bootstrap the cluster. The last node in `NODES` joins later.
const FOUNDERS: usize = 3;
/// The number of groups in the `failover` benchmark. Its result does not depend on this number.
const SOME_GROUPS: usize = 60;
/// How long the CPU usage of an idle fleet is measured.
const IDLE: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The timeout for changes that the nodes make automatically, such as elections and rebalancing.
const WAIT_LIMIT: Duration = Duration::from_secs(180);
/// The number of hibernating groups that are woken up in one round of measurement. Each is woken up by one command.
const WOKEN: usize = 300;

type Group = fn(&Options, &Path) -> Result<Vec<Row>>;

/// Measures all rows.
pub fn measure(options: &Options) -> Result<Vec<Row>> {
    let tls = tempfile::tempdir().context("cannot create a folder for the certificates")?;
    protocols::make_certificates(tls.path(), &NODES)?;
    let idle = |options: &Options, tls: &Path| idle(options, tls, 1_000, IDLE_1000, 0.5);
    let more_idle = |options: &Options, tls: &Path| self::idle(options, tls, 10_000, IDLE_10000, 2.0);
    let groups: [(&[&str], Group); 6] = [
        (&IDLE_1000, idle),
        (&["awake-300"], idle_awake),
        (&["failover-awake", "failover-asleep"], failover),
        (&["join-2000", "join-2000-p99"], join),
        (&["restart-1000"], restart),
        (&IDLE_10000, more_idle),
    ];
    let mut rows = Vec::new();
    for (names, group) in groups.into_iter().filter(|(names, _)| options.selects(names)) {
        options.begin(names);
        rows.extend(group(options, tls.path())?);
    }
    Ok(rows)
}

const IDLE_1000: [&str; 4] = ["idle-1000", "idle-1000-memory", "idle-1000-first", "idle-1000-one-down"];
const IDLE_10000: [&str; 4] = ["idle-10000", "idle-10000-memory", "idle-10000-first", "idle-10000-one-down"];

/// The node processes of a fleet. Dropping this value kills the processes, and then deletes their data.
pub struct FleetProcesses<'a> {
    protocol: Protocol,
    tls: &'a Path,
    addresses: Vec<SocketAddr>,
    /// The process of each node; `None` if the node was killed, or has not been started yet.
    nodes: Vec<Option<Peer>>,
    data: TempDir,
    /// Whether hibernation is disabled.
    awake: bool,
}

impl<'a> FleetProcesses<'a> {
    fn start(tls: &'a Path) -> Result<Self> {
        Self::start_with(Protocol::Fleet, tls, false)
    }

    pub fn start_with(protocol: Protocol, tls: &'a Path, awake: bool) -> Result<Self> {
        let program = std::env::current_exe()?;
        let data = tempfile::tempdir_in(program.parent().context("the executable has no parent folder")?)?;
        let addresses = NODES.iter().map(|_| free_address()).collect::<Result<Vec<_>>>()?;
        let nodes = NODES.iter().map(|_| None).collect();
        let mut fleet = FleetProcesses { protocol, tls, addresses, nodes, data, awake };
        fleet.start_nodes(0..FOUNDERS)?;
        Ok(fleet)
    }

    /// Starts nodes, and waits until they are ready.
    fn start_nodes(&mut self, nodes: std::ops::Range<usize>) -> Result<()> {
        for node in nodes.clone() {
            let mut arguments: Vec<OsString> =
                vec!["--tls".into(), self.tls.into(), "--name".into(), NODES[node].into()];
            arguments.extend(["--address".into(), self.addresses[node].to_string().into()]);
            arguments.extend(["--data".into(), self.directory(node).into()]);
            let expect = if node < FOUNDERS { FOUNDERS } else { 0 };
            arguments.extend(["--groups".into(), expect.to_string().into()]);
            for (name, address) in NODES.iter().zip(&self.addresses).take(FOUNDERS) {
                arguments.extend(["--member".into(), format!("{name}={address}").into()]);
            }
            if self.awake {
                arguments.push("--awake".into());
            }
            self.nodes[node] = Some(Peer::spawn(self.protocol, Role::Server, &arguments)?.0);
        }
        for node in nodes {
            self.send_command(node, "ready")?;
        }
        Ok(())
    }

    fn directory(&self, node: usize) -> PathBuf {
        self.data.path().join(NODES[node])
    }

    pub fn send_command(&mut self, node: usize, command: &str) -> Result<Value> {
        self.begin(node, command)?;
        self.end(node)
    }

    pub fn process_of(&mut self, node: usize) -> Result<&mut Peer> {
        self.nodes[node].as_mut().context("the node is not running")
    }

    pub fn begin(&mut self, node: usize, command: &str) -> Result<()> {
        self.process_of(node)?.send_command(command)
    }

    pub fn end(&mut self, node: usize) -> Result<Value> {
        self.process_of(node)?.json()
    }

    /// Kills a node.
    pub fn kill(&mut self, node: usize) {
        self.nodes[node] = None;
    }

    pub fn running(&self) -> Vec<usize> {
        (0..NODES.len()).filter(|node| self.nodes[*node].is_some()).collect()
    }

    pub fn process(&self, node: usize) -> Result<u32> {
        Ok(self.nodes[node].as_ref().context("the node is not running")?.id())
    }

    pub fn processes(&self) -> Result<Vec<u32>> {
        self.running().into_iter().map(|node| self.process(node)).collect()
    }

    /// Waits until every node reports that all `groups` groups are in the state `what`. The states are `led` (the group
    /// has a leader), `asleep` (it hibernates) and `placed` (its replicas are on their assigned nodes). Returns how
    /// long it waited.
    fn wait(&mut self, what: &str, groups: usize) -> Result<Duration> {
        let start = Instant::now();
        loop {
            let mut counts = Vec::new();
            for node in self.running() {
                counts.push(number(&self.send_command(node, &format!("state 0 {groups}"))?, what)?);
            }
            if counts.iter().all(|count| *count == groups as f64) {
                return Ok(start.elapsed());
            }
            ensure!(start.elapsed() < WAIT_LIMIT, "not all of {groups} groups are {what}: {counts:?}");
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    /// Waits until all running nodes report that `node` leads no group.
    fn wait_deposed(&mut self, node: usize) -> Result<()> {
        let start = Instant::now();
        for asked in self.running() {
            while led_by(self, asked, node).is_ok() {
                ensure!(start.elapsed() < WAIT_LIMIT, "a killed node is still reported as a leader");
                std::thread::sleep(POLL_INTERVAL);
            }
        }
        Ok(())
    }

    /// Returns the CPU usage of the busiest node while the fleet is idle, in percent of one core.
    fn idle_cpu(&self) -> Result<f64> {
        let times = |fleet: &Self| -> Result<Vec<Duration>> {
            fleet.running().into_iter().map(|node| Ok(cpu_time_of(fleet.process(node)?))).collect()
        };
        let sampling = profile::start(&format!("with {}", self.running().len()), vec![("nodes", self.processes()?)])?;
        let (start, before) = (Instant::now(), times(self)?);
        std::thread::sleep(IDLE);
        let (time, after) = (start.elapsed(), times(self)?);
        sampling.draw()?;
        let shares =
            before.iter().zip(after).map(|(before, after)| (after - *before).as_secs_f64() / time.as_secs_f64());
        Ok(shares.fold(0.0, f64::max) * 100.0)
    }

    /// Returns the mean memory usage of the running nodes, in bytes.
    pub fn memory(&self) -> Result<f64> {
        let running = self.running();
        let mut sum = 0.0;
        for node in &running {
            sum += memory_of(self.process(*node)?).context("cannot read a process's memory usage")? as f64;
        }
        Ok(sum / running.len() as f64)
    }
}

fn idle(options: &Options, tls: &Path, groups: usize, names: [&'static str; 4], target: f64) -> Result<Vec<Row>> {
    let mut fleet = FleetProcesses::start(tls)?;
    let before = fleet.memory()?;
    let added = number(&fleet.send_command(0, &format!("add 0 {groups}"))?, "seconds")?;
    let slept = fleet.wait("asleep", groups)?;
    println!("  {groups} groups added in {added:.1} s, hibernating {:.1} s later", slept.as_secs_f64());
    let mut memory = Rounds::default();
    memory.add((fleet.memory()? - before) / groups as f64 / 1e3, None);
    let (mut cpu, mut one_down, mut first) = (Rounds::default(), Rounds::default(), Rounds::default());
    let rounds = options.rounds.min(3);
    for round in 0..rounds {
        cpu.add(fleet.idle_cpu()?, None);
        let from = (round as usize * WOKEN) % (groups - WOKEN);
        let woken = fleet.send_command(1, &format!("one-by-one {from} {}", from + WOKEN))?;
        println!("  {:.2} % of a core; the first command to each hibernating group: {woken}", cpu.median());
        first.add(number(&woken, "p99_ms")?, None);
        fleet.wait("asleep", groups)?;
    }
    fleet.kill(2);
    let start = Instant::now();
    fleet.wait_deposed(2)?;
    fleet.wait("led", groups)?;
    let led = start.elapsed();
    let slept = fleet.wait("asleep", groups)?;
    println!(
        "  a node was killed: all groups had a leader after {:.1} s, and hibernated {:.1} s later",
        led.as_secs_f64(),
        slept.as_secs_f64()
    );
    for _ in 0..rounds {
        one_down.add(fleet.idle_cpu()?, None);
    }
    Ok(vec![
        Row::alone(names[0], "% of a core", &cpu, at_most(target)),
        Row::alone(names[1], "KB/replica", &memory, at_most(160.0)),
        Row::alone(names[2], "ms p99", &first, at_most(5.0)),
        Row::alone(names[3], "% of a core", &one_down, at_most(target)),
    ])
}

/// Measures the CPU usage of idle groups with hibernation disabled.
fn idle_awake(options: &Options, tls: &Path) -> Result<Vec<Row>> {
    const GROUPS: usize = 300;
    let mut fleet = FleetProcesses::start_with(Protocol::Fleet, tls, true)?;
    fleet.send_command(0, &format!("add 0 {GROUPS}"))?;
    fleet.wait("led", GROUPS)?;
    fleet.wait("placed", GROUPS)?;
    let mut cpu = Rounds::default();
    for _ in 0..options.rounds.min(3) {
        cpu.add(fleet.idle_cpu()?, None);
    }
    Ok(vec![Row::alone("awake-300", "% of a core", &cpu, None)])
}

/// Kills the node that leads a group, and measures the longest time that a client waits for an answer. In one row, the
/// client sends commands continuously. In the other row, the group is hibernating when the node is killed.
fn failover(options: &Options, tls: &Path) -> Result<Vec<Row>> {
    let mut fleet = FleetProcesses::start(tls)?;
    fleet.send_command(0, &format!("add 0 {SOME_GROUPS}"))?;
    let (mut awake, mut asleep) = (Rounds::default(), Rounds::default());
    for round in 0..options.rounds {
        for is_awake in [true, false] {
            fleet.wait("placed", SOME_GROUPS)?;
            fleet.wait("asleep", SOME_GROUPS)?;
            let group = led_by(&mut fleet, 0, 2)?;
            let took = if is_awake {
                fleet.begin(0, &format!("load {group} {} 1 4000", group + 1))?;
                std::thread::sleep(Duration::from_secs(1));
                fleet.kill(2);
                fleet.end(0)?
            } else {
                fleet.kill(2);
                fleet.send_command(0, &format!("one-by-one {group} {}", group + 1))?
            };
            let gap = number(&took, "max_ms")?;
            println!("  round {round}, {}: {gap:.0} ms", if is_awake { "awake" } else { "asleep" });
            if is_awake { &mut awake } else { &mut asleep }.add(gap, None);
            fleet.start_nodes(2..3)?;
            // Wait until the restarted node leads at least one group again.
            let start = Instant::now();
            while led_by(&mut fleet, 0, 2).is_err() {
                ensure!(start.elapsed() < WAIT_LIMIT, "the restarted node leads no group");
                std::thread::sleep(POLL_INTERVAL);
            }
        }
    }
    Ok(vec![
        Row::alone("failover-awake", "ms", &awake, at_most(700.0)),
        Row::alone("failover-asleep", "ms", &asleep, at_most(700.0)),
    ])
}

/// Returns a group whose leader is on the node `leader`, according to the node `asked`. Returns an error if there is no
/// such group.
fn led_by(fleet: &mut FleetProcesses<'_>, asked: usize, leader: usize) -> Result<u64> {
    let answer = fleet.send_command(asked, &format!("led-by {}", NODES[leader]))?;
    answer["groups"].as_array().and_then(|groups| groups.first()?.as_u64()).context("the node leads no group")
}

/// Adds a fourth node to a fleet of three nodes and 2,000 groups, while clients keep writing to some of the groups.
/// Measures how long the rebalancing takes, and how it affects the clients' latency.
fn join(_: &Options, tls: &Path) -> Result<Vec<Row>> {
    const GROUPS: usize = 2_000;
    const CLIENTS: usize = 16;
    let mut fleet = FleetProcesses::start(tls)?;
    fleet.send_command(0, &format!("add 0 {GROUPS}"))?;
    fleet.wait("placed", GROUPS)?;
    let load = format!("load 0 {CLIENTS} {CLIENTS}");
    fleet.send_command(0, &format!("{load} 2000"))?;
    let before = number(&fleet.send_command(0, &format!("{load} 10000"))?, "p99_ms")?;
    let start = Instant::now();
    fleet.start_nodes(3..4)?;
    let mut during = 0.0_f64;
    // Until the groups are rebalanced, run the clients for five seconds at a time.
    while fleet.running().len() < NODES.len() || !is_placed(&mut fleet, GROUPS)? {
        ensure!(start.elapsed() < WAIT_LIMIT * 2, "the groups were not spread over four nodes in time");
        during = during.max(number(&fleet.send_command(0, &format!("{load} 5000"))?, "p99_ms")?);
    }
    let took = start.elapsed().as_secs_f64();
    println!("  rebalanced after {took:.1} s; p99 {before:.1} ms before the join, {during:.1} ms during it");
    let (mut seconds, mut p99, mut p99_before) = (Rounds::default(), Rounds::default(), Rounds::default());
    seconds.add(took, None);
    p99.add(during, None);
    p99_before.add(before, None);
    Ok(vec![
        Row::alone("join-2000", "s", &seconds, at_most(60.0)),
        Row::against("join-2000-p99", "ms", &p99, ("before", &p99_before), at_most(3.0)),
    ])
}

fn is_placed(fleet: &mut FleetProcesses<'_>, groups: usize) -> Result<bool> {
    let state = fleet.send_command(3, &format!("state 0 {groups}"))?;
    Ok(number(&state, "placed")? == groups as f64 && number(&state, "nodes")? == NODES.len() as f64)
}

/// Kills and restarts all nodes. Measures the time until 99 % of the groups have answered.
fn restart(options: &Options, tls: &Path) -> Result<Vec<Row>> {
    const GROUPS: usize = 1_000;
    let mut fleet = FleetProcesses::start(tls)?;
    fleet.send_command(0, &format!("add 0 {GROUPS}"))?;
    let entries = options.entries / GROUPS;
    let filled = number(&fleet.send_command(0, &format!("fill 0 {GROUPS} {entries}"))?, "seconds")?;
    println!("  {entries} entries were written to each of {GROUPS} groups in {filled:.0} s");
    let mut seconds = Rounds::default();
    for _ in 0..options.rounds.min(3) {
        for node in 0..FOUNDERS {
            fleet.kill(node);
        }
        let start = Instant::now();
        fleet.start_nodes(0..FOUNDERS)?;
        let ready = start.elapsed().as_secs_f64();
        let answered = fleet.send_command(0, &format!("ask 0 {GROUPS}"))?;
        let took = ready + number(&answered, "p99_ms")? / 1e3;
        println!("  ready after {ready:.1} s, 99 % of the groups answered after {took:.1} s: {answered}");
        seconds.add(took, None);
    }
    Ok(vec![Row::alone("restart-1000", "s", &seconds, at_most(10.0))])
}
