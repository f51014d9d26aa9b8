//! Measures agents with methods: a list of a million rows against one of a hundred, and a counter with methods against
//! one on the trait.
//!
//! Each side has its own three nodes, so it pays only for its own snapshots. A round lasts until its nodes are quiet
//! again, so it includes the snapshots that it has caused. Each node makes the same number of calls. Otherwise, the
//! share of cheap calls on the leader's node could differ between the sides.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};

use super::agent_nodes::AgentNodes;
use super::child::{Round, foreign_share, number};
use super::cluster::NODES;
use super::machine::busy_time;
use super::protocols::{self, FILL_ROWS, Protocol, ROW_BYTES};
use super::row::{Rounds, Row};
use super::side::{at_most, undisturbed};
use super::{Options, profile};

const APPEND: [&str; 4] = ["append-cpu", "append-mean-cpu", "append-snapshot-bytes", "append-log-bytes"];
/// The names of the rows for queries, and their operations.
const QUERIES: [(&str, &str); 2] = [("lookup-cpu", "lookup"), ("newest-50-cpu", "newest")];
const COUNTER: &str = "method-counter-cpu";

const SMALL_ROWS: u64 = 100;
const SMALL: &str = "100 rows";
const MAX_SIZE_RATIO: f64 = 1.3;
/// Rounds of appends are longer by this factor, so that the large list has several snapshots during a run.
const APPEND_LENGTH_FACTOR: f64 = 2.0;
const WARM_UP_CALLS: u64 = 15_000;
/// The nodes are quiet if together they use less than `QUIET_CPU_US` within `QUIET_TIME`.
const QUIET_TIME: Duration = Duration::from_millis(200);
const QUIET_CPU_US: f64 = 20_000.0;
const WAIT_LIMIT: Duration = Duration::from_secs(60);

struct Side {
    name: String,
    nodes: AgentNodes,
}

/// The costs of a call in each round. The CPU time is that of all nodes, and the bytes are those of one node.
#[derive(Default)]
struct Costs {
    cpu_us: Rounds,
    snapshot_bytes: Rounds,
    log_bytes_beyond_row: Rounds,
}

/// Measures all rows.
pub fn measure(options: &Options) -> Result<Vec<Row>> {
    let tls = tempfile::tempdir().context("cannot create a folder for certificates")?;
    protocols::make_certificates(tls.path(), &NODES)?;
    let mut rows = Vec::new();
    if options.selects(&APPEND) || options.selects(&QUERIES.map(|(name, _)| name)) {
        rows.extend(lists(options, tls.path())?);
    }
    if options.selects(&[COUNTER]) {
        options.begin(&[COUNTER]);
        let mut sides = [Side::start("methods", tls.path())?, Side::start("the trait", tls.path())?];
        // Both sides store both kinds of counters, so that their snapshots have the same size.
        for side in &mut sides {
            side.run("method-counter", WARM_UP_CALLS)?;
        }
        let [ours, base] = compare(options, &mut sides, ["method-counter", "trait-counter"], options.seconds)?;
        rows.push(Row::against(COUNTER, "us", &ours.cpu_us, ("the trait", &base.cpu_us), at_most(1.1)));
    }
    Ok(rows)
}

/// Here, `options.agents` is the length of the large list.
fn lists(options: &Options, tls: &Path) -> Result<Vec<Row>> {
    let mut sides = [Side::start(&format!("{} rows", options.agents), tls)?, Side::start(SMALL, tls)?];
    for (side, length) in sides.iter_mut().zip([options.agents, SMALL_ROWS]) {
        let seconds = side.run("fill", length / FILL_ROWS)?;
        println!("{}: filled in {seconds:.1} s", side.name);
    }
    let cpu =
        |name, large: &Rounds, small: &Rounds| Row::against(name, "us", large, (SMALL, small), at_most(MAX_SIZE_RATIO));
    let mut rows = Vec::new();
    if options.selects(&APPEND) {
        options.begin(&APPEND);
        let [large, small] = compare(options, &mut sides, ["append"; 2], options.seconds * APPEND_LENGTH_FACTOR)?;
        rows.extend([
            cpu(APPEND[0], &large.cpu_us, &small.cpu_us),
            // A median hides snapshots that fall into fewer than half of the rounds.
            cpu(APPEND[1], &large.cpu_us.mean(), &small.cpu_us.mean()),
            Row::against(APPEND[2], "bytes", &large.snapshot_bytes.mean(), (SMALL, &small.snapshot_bytes.mean()), None),
            Row::alone(APPEND[3], "bytes beyond the row", &large.log_bytes_beyond_row, at_most(500.0))
                .with_reference(&format!("{SMALL}: {:.0}", small.log_bytes_beyond_row.median())),
        ]);
    }
    for (name, operation) in QUERIES.into_iter().filter(|(name, _)| options.selects(&[name])) {
        options.begin(&[name]);
        let [large, small] = compare(options, &mut sides, [operation; 2], options.seconds)?;
        rows.push(cpu(name, &large.cpu_us, &small.cpu_us));
    }
    Ok(rows)
}

/// Measures both sides in turns. All rounds have the same number of calls, for which the slower side needs about
/// `seconds`.
fn compare(options: &Options, sides: &mut [Side; 2], operations: [&str; 2], seconds: f64) -> Result<[Costs; 2]> {
    let mut slowest = 0.0_f64;
    for (side, operation) in sides.iter_mut().zip(operations) {
        slowest = slowest.max(side.run(operation, WARM_UP_CALLS)?);
    }
    let calls = (WARM_UP_CALLS as f64 * seconds / slowest).ceil();
    let mut costs = <[Costs; 2]>::default();
    for _ in 0..options.rounds {
        for ((side, operation), costs) in sides.iter_mut().zip(operations).zip(&mut costs) {
            side.round(options, operation, calls, costs)?;
        }
    }
    Ok(costs)
}

impl Side {
    fn start(name: &str, tls: &Path) -> Result<Self> {
        let mut nodes = AgentNodes::start(Protocol::Agents, tls)?;
        nodes.set_shards(1)?;
        Ok(Self { name: name.to_owned(), nodes })
    }

    /// Runs one round, and adds it to `costs`.
    fn round(&mut self, options: &Options, operation: &str, calls: f64, costs: &mut Costs) -> Result<()> {
        let (mut logged, mut saved) = (0.0, 0.0);
        let Round { per_second, cpu_us, .. } = undisturbed(options, || {
            let sampling = profile::start(&self.name, vec![("nodes", self.nodes.process_ids())])?;
            let (before, busy, start) = (self.totals()?, busy_time(), Instant::now());
            let per_second = calls / self.run(operation, calls as u64)?;
            let after = self.totals()?;
            let [cpu_us, log, snapshots] = std::array::from_fn(|index| after[index] - before[index]);
            let foreign_share = foreign_share(busy, busy_time(), start.elapsed(), cpu_us / 1e6);
            sampling.draw()?;
            [logged, saved] = [log, snapshots].map(|bytes| bytes / NODES.len() as f64);
            Ok(Round { per_second, cpu_us: cpu_us / calls, p50_us: f64::NAN, p99_us: f64::NAN, foreign_share })
        })?;
        let (name, megabytes) = (&self.name, saved / 1e6);
        println!("  {name}: {per_second:.0}/s, {cpu_us:.3} us of CPU each, {megabytes:.1} MB of snapshots per node");
        costs.cpu_us.add(cpu_us, Some(cpu_us));
        costs.snapshot_bytes.add(saved / calls, None);
        costs.log_bytes_beyond_row.add(logged / calls - ROW_BYTES as f64, None);
        Ok(())
    }

    /// Makes the calls, and waits until the nodes are quiet. Returns the seconds that the calls alone took.
    fn run(&mut self, operation: &str, calls: u64) -> Result<f64> {
        let start = Instant::now();
        self.nodes.divide_among_nodes(&format!("methods {operation}"), 0..calls)?;
        let took = start.elapsed();
        loop {
            let [before, ..] = self.totals()?;
            std::thread::sleep(QUIET_TIME);
            let [after, ..] = self.totals()?;
            if after - before < QUIET_CPU_US {
                return Ok(took.as_secs_f64());
            }
            ensure!(start.elapsed() < took + WAIT_LIMIT, "the nodes are still busy {WAIT_LIMIT:?} after the last call");
        }
    }

    /// Returns the CPU time in microseconds, the logged bytes and the bytes of snapshots, of all nodes together.
    fn totals(&mut self) -> Result<[f64; 3]> {
        let counts = self.nodes.command_all("count")?;
        let sum = |field| counts.iter().map(|count| number(count, field)).sum::<Result<f64>>();
        Ok([sum("cpu_us")?, sum("log_bytes")?, sum("snapshot_bytes")?])
    }
}
