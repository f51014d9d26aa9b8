//! Measures how much a snapshot of a large shard delays concurrent commands, and how much memory the snapshot needs.
//! Rounds (timed runs) without snapshots alternate with rounds in which every node takes snapshots continuously.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use super::Options;
use super::child::{Round, number};
use super::cluster::{Cluster, Side};
use super::load::{Kind, Work};
use super::machine::{peak_memory_of, reset_peak_memory_of};
use super::protocols::{SHARD_KEYS, SHARD_VALUE_BYTES};
use super::row::{Rounds, Row};
use super::side::{Measured, at_most, describe, undisturbed};

pub const NAMES: [&str; 2] = ["snapshot-p99", "snapshot-memory"];

const CLIENTS: usize = 64;
/// Each round lasts `options.seconds * ROUND_LENGTH_FACTOR`. A round of the usual length would be too short for a
/// snapshot, which takes about four seconds.
const ROUND_LENGTH_FACTOR: f64 = 2.5;
const WARM_UP: Duration = Duration::from_secs(1);
/// The timeout for the first snapshot of the filled shard.
const WAIT_LIMIT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The total size of all keys and values.
const STATE_BYTES: f64 = (SHARD_KEYS * (SHARD_VALUE_BYTES as u64 + 12)) as f64;

/// Measures all rows.
pub fn measure(options: &Options, tls: &Path) -> Result<Vec<Row>> {
    let mut cluster = Cluster::start(Side::Shard, tls).context("cannot start the nodes with the shard")?;
    fill(&mut cluster)?;
    let (mut without, mut with) = (Measured::default(), Measured::default());
    let mut extra = Rounds::default();
    for _ in 0..options.rounds {
        options.name_profile("snapshots-off");
        let (round, before) = phase(options, &mut cluster)?;
        println!("  without snapshots: {}, {}", describe(&round), mebibytes(&before));
        without.add(&round);
        cluster.command_nodes("snapshots on")?;
        options.name_profile("snapshots-on");
        let (round, peaks) = phase(options, &mut cluster)?;
        let taken = numbers(&cluster.command_nodes("snapshots off")?, "snapshots")?;
        println!("  with {taken:?} snapshots: {}, {}", describe(&round), mebibytes(&peaks));
        ensure!(taken.iter().all(|count| *count >= 1.0), "a node took no snapshot");
        let more = peaks.iter().zip(&before).map(|(with, without)| (with - without) / STATE_BYTES);
        extra.add(more.fold(0.0, f64::max), Some(round.cpu_us));
        with.add(&round);
    }
    let without_any = ("without", &without.p99_us);
    Ok(vec![
        Row::against(NAMES[0], "us", &with.p99_us, without_any, at_most(1.5)),
        Row::alone(NAMES[1], "of the state", &extra, at_most(0.3)),
        Row::against("snapshot-rate", "1/s", &with.per_second, ("without", &without.per_second), None),
    ])
}

/// Fills the shard, and waits until every node has taken a snapshot of it. A node takes an automatic snapshot when its
/// new log entries are as large as its last snapshot. So after this large snapshot, no automatic one disturbs the
/// measurement.
fn fill(cluster: &mut Cluster) -> Result<()> {
    let filled = cluster.command_client(&format!("fill {SHARD_KEYS} {SHARD_VALUE_BYTES}"))?;
    println!("  {SHARD_KEYS} keys of {SHARD_VALUE_BYTES} bytes were written in {:.1} s", number(&filled, "seconds")?);
    // Commands share log entries, so there are fewer entries than keys.
    let applied = numbers(&cluster.command_nodes("count")?, "applied")?.into_iter().fold(0.0, f64::max);
    cluster.command_nodes("snapshots on")?;
    let start = Instant::now();
    while numbers(&cluster.command_nodes("count")?, "snapshot")?.iter().any(|entries| *entries < applied) {
        ensure!(start.elapsed() < WAIT_LIMIT, "timed out waiting for a snapshot of the filled shard");
        std::thread::sleep(POLL_INTERVAL);
    }
    cluster.command_nodes("snapshots off").map(drop)
}

/// Runs a round. Also returns each node's peak memory usage during the round.
fn phase(options: &Options, cluster: &mut Cluster) -> Result<(Round, Vec<f64>)> {
    let measure = Duration::from_secs_f64(options.seconds * ROUND_LENGTH_FACTOR);
    let work = Work { kind: Kind::Write, bytes: SHARD_VALUE_BYTES, tasks: CLIENTS, warm_up: WARM_UP, measure };
    let nodes = cluster.node_ids();
    for node in &nodes {
        reset_peak_memory_of(*node).context("cannot reset a process's peak memory usage")?;
    }
    let round = undisturbed(options, || Ok(cluster.round(work)?.0))?;
    let peaks = nodes.iter().map(|node| peak_memory_of(*node).map(|bytes| bytes as f64));
    Ok((round, peaks.collect::<Option<_>>().context("cannot read a process's memory usage")?))
}

fn numbers(answers: &[Value], field: &str) -> Result<Vec<f64>> {
    answers.iter().map(|answer| number(answer, field)).collect()
}

fn mebibytes(peaks: &[f64]) -> String {
    let peaks: Vec<_> = peaks.iter().map(|bytes| format!("{:.0}", bytes / f64::from(1 << 20))).collect();
    format!("peak memory {} MiB", peaks.join(", "))
}
