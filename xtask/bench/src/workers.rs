//! Benchmarks fleet-workers on three nodes. A *worker* is a supervised async task. Any node can look up a named worker
//! in a registry.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};

use super::Options;
use super::child::{Round, WARM_UP, foreign_share, number};
use super::load::{Kind, Work};
use super::machine::{busy_time, cpu_time_of, memory_of};
use super::profile;
use super::protocols::{self, Protocol};
use super::raft_fleet::{FleetProcesses, NODES};
use super::row::{Rounds, Row};
use super::side::{Measured, at_least, at_most, describe, undisturbed};

/// The number of registered names in the benchmarks of lookups and calls.
const KNOWN: u64 = 1_000;
/// The number of concurrent callers on a node.
const CALLERS: usize = 256;
/// The number of workers per node in the benchmarks `crash` (a node is killed) and `moves` (a node leaves the cluster).
/// It is also the total number of simulated devices in `reconnect`.
const ON_ONE_NODE: u64 = 10_000;
const IDLE_WORKERS: u64 = 200_000;
const POLL_INTERVAL: Duration = Duration::from_millis(10);
const WAIT_LIMIT: Duration = Duration::from_secs(120);
/// The targets for memory usage. Each of the three nodes stores every registered name, and may use `NAME_BYTES` per
/// name. A worker may use `WORKER_BYTES` on the node that runs it.
const NAME_BYTES: f64 = 200.0;
const WORKER_BYTES: f64 = 1_500.0;

type Group = fn(&Options, &Path) -> Result<Vec<Row>>;

/// Measures all rows.
pub fn measure(options: &Options) -> Result<Vec<Row>> {
    let tls = tempfile::tempdir().context("cannot create a folder for the certificates")?;
    protocols::make_certificates(tls.path(), &NODES)?;
    let available = |options: &Options, tls: &Path| crash(options, tls, "names-crash-available", true, 2.0);
    let consistent = |options: &Options, tls: &Path| crash(options, tls, "names-crash", false, 3.0);
    let groups: [(&[&str], Group); 8] = [
        (&["names-register"], register),
        (&["names-reconnect"], reconnect),
        (&["names-find", "names-find-nobody"], find),
        (&["names-ask"], ask),
        (&["names-crash-available"], available),
        (&["names-crash"], consistent),
        (&["names-move"], moves),
        (&["names-memory", "worker-memory"], memory),
    ];
    let mut rows = Vec::new();
    for (names, group) in groups.into_iter().filter(|(names, _)| options.selects(names)) {
        options.begin(names);
        rows.extend(group(options, tls.path())?);
    }
    Ok(rows)
}

fn start(tls: &Path) -> Result<FleetProcesses<'_>> {
    FleetProcesses::start_with(Protocol::Workers, tls, false)
}

/// Makes each node register its share of the names.
fn register_all(fleet: &mut FleetProcesses<'_>, names: u64) -> Result<f64> {
    let nodes = fleet.running();
    distribute(fleet, &nodes, "register", names)
}

/// Divides the names evenly among `nodes`, and sends each node the command `what` for its share. Returns the throughput
/// in names per second.
fn distribute(fleet: &mut FleetProcesses<'_>, nodes: &[usize], what: &str, names: u64) -> Result<f64> {
    let began = Instant::now();
    let border = |at: usize| names * at as u64 / nodes.len() as u64;
    for (at, node) in nodes.iter().enumerate() {
        fleet.begin(*node, &format!("{what} {} {}", border(at), border(at + 1)))?;
    }
    for node in nodes {
        fleet.end(*node)?;
    }
    Ok(names as f64 / began.elapsed().as_secs_f64())
}

/// Runs one round of closed-loop load on `nodes`. Reports the latencies of the slowest node.
fn round(
    fleet: &mut FleetProcesses<'_>,
    options: &Options,
    nodes: &[usize],
    what: &str,
    kind: Kind,
    tasks: usize,
) -> Result<Round> {
    let measure = Duration::from_secs_f64(options.seconds);
    for node in nodes {
        let work = Work { kind, bytes: 64, tasks, warm_up: WARM_UP, measure };
        fleet.process_of(*node)?.send_work(&format!("{what} "), work)?;
    }
    for node in nodes {
        fleet.process_of(*node)?.expect("begin")?;
    }
    let cpu = |fleet: &FleetProcesses<'_>| -> Result<f64> {
        fleet.running().into_iter().map(|node| Ok(cpu_time_of(fleet.process(node)?).as_secs_f64())).sum()
    };
    let (busy, began, cpu_before) = (busy_time(), Instant::now(), cpu(fleet)?);
    let sampling = profile::start(what, vec![("nodes", fleet.processes()?)])?;
    std::thread::sleep(measure.saturating_sub(began.elapsed()));
    let (busy_end, time, own) = (busy_time(), began.elapsed(), cpu(fleet)? - cpu_before);
    let (mut operations, mut per_second, mut p50_us, mut p99_us) = (0.0, 0.0, 0.0_f64, 0.0_f64);
    for node in nodes {
        let done = fleet.end(*node)?;
        operations += number(&done, "operations")?;
        per_second += number(&done, "operations")? / number(&done, "seconds")?;
        p50_us = p50_us.max(number(&done, "p50_us")?);
        p99_us = p99_us.max(number(&done, "p99_us")?);
    }
    sampling.draw()?;
    ensure!(operations > 0.0, "no operation was completed; a longer round may help (--seconds)");
    let foreign_share = foreign_share(busy, busy_end, time, own);
    let round = Round { per_second, cpu_us: own * 1e6 / operations, p50_us, p99_us, foreign_share };
    println!("  {what}: {}", describe(&round));
    Ok(round)
}

/// Measures the throughput when all nodes register new names at the same time. Each registration starts a worker.
fn register(options: &Options, tls: &Path) -> Result<Vec<Row>> {
    let mut measured = Measured::default();
    for _ in 0..options.rounds.min(3) {
        let mut fleet = start(tls)?;
        let nodes = fleet.running();
        measured.add(&undisturbed(options, || round(&mut fleet, options, &nodes, "names 0", Kind::Write, CALLERS))?);
    }
    Ok(vec![Row::alone("names-register", "1/s", &measured.per_second, at_least(100_000.0))])
}

/// Measures how fast simulated devices can reconnect to other nodes while their old connections still exist.
fn reconnect(options: &Options, tls: &Path) -> Result<Vec<Row>> {
    let mut fleet = start(tls)?;
    let (mut nodes, mut per_second) = (fleet.running(), Rounds::default());
    distribute(&mut fleet, &nodes, "connect", ON_ONE_NODE)?;
    for _ in 0..options.rounds {
        nodes.rotate_left(1);
        let rate = distribute(&mut fleet, &nodes, "connect", ON_ONE_NODE)?;
        println!("  {rate:.0}/s");
        per_second.add(rate, None);
    }
    Ok(vec![Row::alone("names-reconnect", "1/s", &per_second, at_least(1_000.0))])
}

fn find(options: &Options, tls: &Path) -> Result<Vec<Row>> {
    let mut fleet = start(tls)?;
    register_all(&mut fleet, KNOWN)?;
    let (mut known, mut nobody) = (Measured::default(), Measured::default());
    for _ in 0..options.rounds {
        let what = format!("names {KNOWN}");
        known.add(&undisturbed(options, || round(&mut fleet, options, &[0], &what, Kind::Read, 1))?);
        nobody.add(&undisturbed(options, || round(&mut fleet, options, &[0], "names 0", Kind::Read, 1))?);
    }
    Ok(vec![
        Row::alone("names-find", "us p50", &known.p50_us, at_most(1.0)),
        Row::alone("names-find-nobody", "us p50", &nobody.p50_us, at_most(200.0)),
    ])
}

/// Compares calls to workers on other nodes with plain calls to the same nodes, which involve no worker.
fn ask(options: &Options, tls: &Path) -> Result<Vec<Row>> {
    let mut fleet = start(tls)?;
    register_all(&mut fleet, KNOWN)?;
    let (mut workers, mut bare) = (Measured::default(), Measured::default());
    for _ in 0..options.rounds {
        let what = format!("workers {KNOWN}");
        workers.add(&undisturbed(options, || round(&mut fleet, options, &[0], &what, Kind::Call, CALLERS))?);
        bare.add(&undisturbed(options, || round(&mut fleet, options, &[0], "bare 0", Kind::Call, CALLERS))?);
    }
    let bare = ("a bare call", &bare.per_second);
    Ok(vec![Row::against("names-ask", "1/s", &workers.per_second, bare, at_least(0.8))])
}

/// Waits until the total number of running workers on all nodes is `workers`.
fn wait_running(fleet: &mut FleetProcesses<'_>, workers: u64) -> Result<()> {
    let began = Instant::now();
    loop {
        let mut running = 0.0;
        for node in fleet.running() {
            running += number(&fleet.send_command(node, "count")?, "running")?;
        }
        if running == workers as f64 {
            return Ok(());
        }
        ensure!(began.elapsed() < WAIT_LIMIT, "{running} workers run instead of {workers}");
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Kills one of three nodes. Measures the time until all workers of that node run again on the other nodes.
fn crash(options: &Options, tls: &Path, row: &'static str, is_available: bool, target: f64) -> Result<Vec<Row>> {
    let mut seconds = Rounds::default();
    for _ in 0..options.rounds.min(3) {
        let mut fleet = start(tls)?;
        if is_available {
            let nodes = fleet.running();
            nodes.iter().try_for_each(|node| fleet.begin(*node, "available"))?;
            nodes.iter().try_for_each(|node| fleet.end(*node).map(drop))?;
        }
        register_all(&mut fleet, 3 * ON_ONE_NODE)?;
        wait_running(&mut fleet, 3 * ON_ONE_NODE)?;
        let began = Instant::now();
        fleet.kill(2);
        wait_running(&mut fleet, 3 * ON_ONE_NODE)?;
        println!("  all workers were running again after {:?}", began.elapsed());
        seconds.add(began.elapsed().as_secs_f64(), None);
    }
    Ok(vec![Row::alone(row, "s", &seconds, at_most(target))])
}

/// Makes a node leave the cluster gracefully, so that its workers move to other nodes. Measures a worker's downtime:
/// the time to request its state, send the state to another node, and start the worker there.
fn moves(options: &Options, tls: &Path) -> Result<Vec<Row>> {
    let mut pauses = Rounds::default();
    for _ in 0..options.rounds.min(3) {
        let mut fleet = start(tls)?;
        register_all(&mut fleet, 3 * ON_ONE_NODE)?;
        wait_running(&mut fleet, 3 * ON_ONE_NODE)?;
        let leaving = number(&fleet.send_command(2, "count")?, "running")?;
        let began = Instant::now();
        fleet.send_command(2, "leave")?;
        let left = began.elapsed();
        fleet.kill(2);
        let (mut longest, mut moved) = (0.0_f64, 0.0);
        for node in fleet.running() {
            let took = fleet.send_command(node, "pauses")?;
            println!("  the node left after {left:?}; downtimes: {took}");
            longest = longest.max(number(&took, "p99_ms")?);
            moved += number(&took, "operations")?;
        }
        // Check that all workers have moved. A worker whose move fails restarts without its state, so its downtime
        // would be missing from the result.
        ensure!(moved >= leaving, "only {moved} of {leaving} workers have moved");
        pauses.add(longest, None);
    }
    Ok(vec![Row::alone("names-move", "ms p99", &pauses, at_most(20.0))])
}

/// Measures a node's memory usage per registered name, and per idle, unnamed worker. Each name has a worker. A node
/// stores all names, but runs only a third of their workers. So the result per name includes a third of a worker's
/// memory.
fn memory(options: &Options, tls: &Path) -> Result<Vec<Row>> {
    let (mut names, mut workers) = (Rounds::default(), Rounds::default());
    let mut fleet = start(tls)?;
    let before = fleet.memory()?;
    let rate = register_all(&mut fleet, options.agents)?;
    println!("  {} names: {rate:.0}/s", options.agents);
    names.add((fleet.memory()? - before) / options.agents as f64, None);
    drop(fleet);
    let mut fleet = start(tls)?;
    let memory =
        |fleet: &FleetProcesses<'_>| memory_of(fleet.process(0)?).context("cannot read a process's memory usage");
    let before = memory(&fleet)?;
    fleet.send_command(0, &format!("idle {IDLE_WORKERS}"))?;
    workers.add((memory(&fleet)? - before) as f64 / IDLE_WORKERS as f64, None);
    Ok(vec![
        Row::alone("names-memory", "B/name", &names, at_most(NAME_BYTES + WORKER_BYTES / 3.0)),
        Row::alone("worker-memory", "B", &workers, at_most(WORKER_BYTES)),
    ])
}
