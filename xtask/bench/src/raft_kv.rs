//! Benchmarks raft-kv. One benchmark compares the write rates of many shards and of one shard. Another compares our
//! read rate with etcd's. A third splits a keyspace (a named set of keys) into sixteen shards while clients write, and
//! measures how long that takes.

use std::path::Path;

use anyhow::{Context, Result};

use super::Options;
use super::child::number;
use super::cluster::{Cluster, NODES, Side, has_etcd};
use super::load::{Kind, Work};
use super::protocols::{self, SHARD_KEYS};
use super::row::{Rounds, Row};
use super::side::{Measured, at_least, at_most, describe, undisturbed};

const SHARDS: usize = 64;
/// The default number of shards of a keyspace.
const DEFAULT_SHARDS: usize = 8;
const CLIENTS: usize = 256;
/// Enough clients to keep every shard busy.
const MANY_CLIENTS: usize = 4_096;
/// The size of the values that are written and read.
const BYTES: usize = 64;
/// The number of shards into which a keyspace is split.
const PARTS: usize = 16;
const WARM_UP: std::time::Duration = std::time::Duration::from_secs(1);

const RESIZE: [&str; 2] = ["resize-16", "resize-16-p99"];

/// Measures all rows.
pub fn measure(options: &Options) -> Result<Vec<Row>> {
    let tls = tempfile::tempdir().context("cannot create a folder for the certificates")?;
    protocols::make_certificates(tls.path(), &[NODES.as_slice(), &["client"]].concat())?;
    let mut rows = Vec::new();
    let sets = ["set-256", "set-4096"];
    if options.selects(&sets) {
        options.begin(&sets);
        rows.extend(set(options, tls.path(), sets)?);
    }
    if options.selects(&["get-256"]) {
        options.begin(&["get-256"]);
        rows.push(get(options, tls.path())?);
    }
    if options.selects(&RESIZE) {
        options.begin(&RESIZE);
        rows.extend(resize(options, tls.path())?);
    }
    Ok(rows)
}

/// Measures the clusters in alternating rounds.
fn interleave(options: &Options, clusters: &mut [Cluster], kind: Kind, tasks: usize) -> Result<Vec<Measured>> {
    let measure = std::time::Duration::from_secs_f64(options.seconds);
    let work = Work { kind, bytes: BYTES, tasks, warm_up: WARM_UP, measure };
    let mut measured: Vec<_> = clusters.iter().map(|_| Measured::default()).collect();
    for _ in 0..options.rounds {
        for (side, (cluster, measured)) in clusters.iter_mut().zip(&mut measured).enumerate() {
            let round = undisturbed(options, || Ok(cluster.round(work)?.0))?;
            println!("  side {side} {kind:?} {tasks}: {}", describe(&round));
            measured.add(&round);
        }
    }
    Ok(measured)
}

fn set(options: &Options, tls: &Path, names: [&'static str; 2]) -> Result<Vec<Row>> {
    let start = |shards| Cluster::start(Side::Keyspace { shards }, tls);
    let mut clusters = [start(SHARDS)?, start(1)?];
    let mut rows = Vec::new();
    for (name, tasks, share) in [(names[0], CLIENTS, 0.6), (names[1], MANY_CLIENTS, 0.7)] {
        options.name_profile(name);
        let measured = interleave(options, &mut clusters, Kind::Write, tasks)?;
        let [many, one] = &measured[..] else { continue };
        rows.push(Row::against(name, "1/s", &many.per_second, ("one shard", &one.per_second), at_least(share)));
    }
    Ok(rows)
}

fn get(options: &Options, tls: &Path) -> Result<Row> {
    let mut clusters = vec![Cluster::start(Side::Keyspace { shards: DEFAULT_SHARDS }, tls)?];
    if has_etcd()? {
        clusters.push(Cluster::start(Side::Etcd, tls)?);
    } else {
        println!("etcd is not on the PATH (Debian 13: etcd-server): the row will have no ratio");
    }
    let measured = interleave(options, &mut clusters, Kind::Read, CLIENTS)?;
    Ok(match &measured[..] {
        [ours, etcd] => Row::against("get-256", "1/s", &ours.per_second, ("etcd", &etcd.per_second), at_least(5.0)),
        ours => Row::alone("get-256", "1/s", &ours[0].per_second, None),
    })
}

/// Splits one shard with a million keys into sixteen shards, while clients write to keys all over the keyspace. If a
/// client gets an error, the benchmark fails.
fn resize(options: &Options, tls: &Path) -> Result<Vec<Row>> {
    let mut cluster = Cluster::start(Side::Keyspace { shards: 1 }, tls)?;
    let filled = number(&cluster.command_client(&format!("fill {SHARD_KEYS} {BYTES}"))?, "seconds")?;
    println!("  {SHARD_KEYS} keys were written to one shard in {filled:.0} s");
    let (mut seconds, mut p99) = (Rounds::default(), Rounds::default());
    for round in 0..options.rounds.min(3) {
        if round > 0 {
            cluster.command_node(0, "resize 1")?;
        }
        cluster.begin_load(&format!("load {BYTES} {CLIENTS}"))?;
        let sampling = cluster.sample()?;
        let took = number(&cluster.command_node(0, &format!("resize {PARTS}"))?, "seconds")?;
        let load = cluster.command_client("stop")?;
        sampling.draw()?;
        println!("  {PARTS} shards after {took:.1} s; the clients' writes meanwhile: {load}");
        seconds.add(took, None);
        p99.add(number(&load, "p99_us")? / 1e3, None);
    }
    Ok(vec![Row::alone(RESIZE[0], "s", &seconds, at_most(20.0)), Row::alone(RESIZE[1], "ms", &p99, at_most(50.0))])
}
