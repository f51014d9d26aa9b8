//! Benchmarks rafted-value against etcd and against plain openraft.
//!
//! Each system under test (a *side*) has three node processes and one client process. The reported CPU time is the sum
//! over all four processes. The exceptions are `Side::InProcess` and `Side::Openraft`, which each run in a single
//! process.

use std::collections::HashMap;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result};

use super::Options;
use super::child::Round;
use super::cluster::{Cluster, NODES, Side, has_etcd};
use super::load::{Kind, Work};
use super::protocols;
use super::row::{Rounds, Row};
use super::side::{Measured, at_least, at_most, describe, exactly, undisturbed, versus_etcd};
use super::snapshots;

/// The size of the values that are written and read.
const BYTES: usize = 64;
/// The number of concurrent clients in the throughput rows. Each client has one request in flight.
const CLIENTS: usize = 256;
const SOME_CLIENTS: usize = 64;
/// The number of groups in the row `entries-per-sync`. All groups of a node share one log.
const GROUPS: usize = 2_000;
/// The duration of the warm-up. It is longer than in the benchmarks of batched-comm, because the Raft logs and their
/// segment files must warm up, too.
const WARM_UP: Duration = Duration::from_secs(1);

/// A function that computes several rows of the result table from the same rounds (timed runs).
type Group<'a> = fn(&mut Bench<'a>) -> Result<Vec<Row>>;

struct Bench<'a> {
    options: &'a Options,
    tls: &'a Path,
    has_etcd: bool,
    clusters: HashMap<Side, Cluster>,
}

/// The results of one side. `client_us` is the CPU time per operation of the client process alone.
#[derive(Default)]
struct Split {
    all: Measured,
    client_us: Rounds,
}

/// Measures all rows.
pub fn measure(options: &Options) -> Result<Vec<Row>> {
    let tls = tempfile::tempdir().context("cannot create a folder for the certificates")?;
    let names = [NODES.as_slice(), &["client"]].concat();
    protocols::make_certificates(tls.path(), &names)?;
    let has_etcd = has_etcd()?;
    if !has_etcd {
        println!("etcd is not on the PATH (Debian 13: etcd-server): rows that compare with it have no ratio");
    }
    Bench { options, tls: tls.path(), has_etcd, clusters: HashMap::new() }.rows()
}

impl<'a> Bench<'a> {
    fn rows(mut self) -> Result<Vec<Row>> {
        let mut rows = Vec::new();
        let groups: [(&[&str], Group<'a>); 6] = [
            (&["durable-1-p50", "durable-1-p99"], |bench| bench.one_client(Kind::Write)),
            (&["durable-64"], Bench::some_clients),
            (&["durable-256", "durable-256-p99", "durable-256-cpu"], |bench| bench.many_clients(Kind::Write)),
            (&["query-1-p50", "query-1-p99"], |bench| bench.one_client(Kind::Read)),
            (&["query-256", "query-256-p99", "query-256-cpu"], |bench| bench.many_clients(Kind::Read)),
            (&["entries-per-sync"], Bench::entries_per_sync),
        ];
        for (names, group) in groups.into_iter().filter(|(names, _)| self.options.selects(names)) {
            self.options.begin(names);
            rows.extend(group(&mut self)?);
        }
        // End the processes of earlier rows, so that they do not use the machine during the next ones.
        self.clusters.clear();
        if self.options.selects(&snapshots::NAMES) {
            self.options.begin(&snapshots::NAMES);
            rows.extend(snapshots::measure(self.options, self.tls)?);
        }
        if self.options.selects(&["memory-256-cpu"]) {
            self.options.begin(&["memory-256-cpu"]);
            rows.extend(self.in_memory()?);
        }
        Ok(rows)
    }

    fn work(&self, kind: Kind, tasks: usize) -> Work {
        let measure = Duration::from_secs_f64(self.options.seconds);
        Work { kind, bytes: BYTES, tasks, warm_up: WARM_UP, measure }
    }

    /// Measures the sides alternately: each side once per round.
    fn interleave(&mut self, sides: &[Side], work: Work) -> Result<Vec<Split>> {
        for side in sides {
            if !self.clusters.contains_key(side) {
                let cluster = Cluster::start(*side, self.tls).with_context(|| format!("cannot start {side:?}"))?;
                self.clusters.insert(*side, cluster);
            }
        }
        let mut measured: Vec<_> = sides.iter().map(|_| Split::default()).collect();
        for _ in 0..self.options.rounds {
            for (side, measured) in sides.iter().zip(&mut measured) {
                let (round, client_us) = self.round(*side, work)?;
                println!("  {side:?} {:?} {}: {}", work.kind, work.tasks, describe(&round));
                measured.all.add(&round);
                measured.client_us.add(client_us, Some(client_us));
            }
        }
        Ok(measured)
    }

    fn round(&mut self, side: Side, work: Work) -> Result<(Round, f64)> {
        let cluster = self.clusters.get_mut(&side).context("the cluster was not started")?;
        let mut client_us = f64::NAN;
        let round = undisturbed(self.options, || {
            let (round, client) = cluster.round(work)?;
            client_us = client;
            Ok(round)
        })?;
        Ok((round, client_us))
    }

    /// Measures our side, and etcd if it is installed.
    fn compare_with_etcd(&mut self, work: Work) -> Result<(Split, Option<Split>)> {
        let sides = [Side::Ours { groups: 1 }, Side::Etcd];
        let count = if self.has_etcd { 2 } else { 1 };
        let mut measured = self.interleave(&sides[..count], work)?.into_iter();
        Ok((measured.next().context("nothing was measured")?, measured.next()))
    }

    fn one_client(&mut self, kind: Kind) -> Result<Vec<Row>> {
        let (ours, etcd) = self.compare_with_etcd(self.work(kind, 1))?;
        let etcd = etcd.map(|split| split.all);
        let (names, target) = match kind {
            Kind::Read => (["query-1-p50", "query-1-p99"], None),
            _ => (["durable-1-p50", "durable-1-p99"], at_most(0.6)),
        };
        Ok(vec![
            versus_etcd(names[0], "us", &ours.all.p50_us, etcd.as_ref().map(|etcd| &etcd.p50_us), target),
            versus_etcd(names[1], "us", &ours.all.p99_us, etcd.as_ref().map(|etcd| &etcd.p99_us), None),
        ])
    }

    fn some_clients(&mut self) -> Result<Vec<Row>> {
        let (ours, etcd) = self.compare_with_etcd(self.work(Kind::Write, SOME_CLIENTS))?;
        let etcd = etcd.as_ref().map(|split| &split.all.per_second);
        Ok(vec![versus_etcd("durable-64", "1/s", &ours.all.per_second, etcd, None)])
    }

    fn many_clients(&mut self, kind: Kind) -> Result<Vec<Row>> {
        let (ours, etcd) = self.compare_with_etcd(self.work(kind, CLIENTS))?;
        let (names, times) = match kind {
            Kind::Read => (["query-256", "query-256-p99", "query-256-cpu", "query-256-client-cpu"], 5.0),
            _ => (["durable-256", "durable-256-p99", "durable-256-cpu", "durable-256-client-cpu"], 8.0),
        };
        let of = |pick: fn(&Split) -> &Rounds| etcd.as_ref().map(pick);
        Ok(vec![
            versus_etcd(names[0], "1/s", &ours.all.per_second, of(|etcd| &etcd.all.per_second), at_least(times)),
            versus_etcd(names[1], "us", &ours.all.p99_us, of(|etcd| &etcd.all.p99_us), None),
            versus_etcd(names[2], "us", ours.all.cpu(), of(|etcd| etcd.all.cpu()), None),
            versus_etcd(names[3], "us", &ours.client_us, of(|etcd| &etcd.client_us), None),
        ])
    }

    /// Measures the number of log entries per disk sync, averaged over all nodes. One sync serves all groups of a node,
    /// and covers the entries that arrived during the previous sync.
    ///
    /// With a fast disk and few cores, a sync covers far fewer entries than there are clients. Each client has one
    /// write in flight, but most of these writes are waiting for a CPU core and not for the disk. This benchmark does
    /// not cover slow disks, but a test of rafted-value's log simulates one. In that test, a sync lasts long enough for
    /// a client to send its next write. The test checks that a sync then covers the writes of at least half of the
    /// clients.
    fn entries_per_sync(&mut self) -> Result<Vec<Row>> {
        self.clusters.clear();
        let side = Side::Ours { groups: GROUPS };
        let mut cluster = Cluster::start(side, self.tls).context("cannot start the nodes with many groups")?;
        let mut per_sync = Rounds::default();
        for _ in 0..self.options.rounds {
            let before = cluster.log_count()?;
            let work = self.work(Kind::Write, CLIENTS);
            let (round, _) = cluster.round(work)?;
            let after = cluster.log_count()?;
            let value = (after.entries - before.entries) / (after.batches - before.batches);
            println!("  {GROUPS} groups, {CLIENTS} writers: {value:.1} entries per sync, {}", describe(&round));
            per_sync.add(value, Some(round.cpu_us));
        }
        Ok(vec![Row::alone("entries-per-sync", "entries", &per_sync, at_least(0.5 * CLIENTS as f64))])
    }

    fn in_memory(&mut self) -> Result<Vec<Row>> {
        let sides = [Side::InProcess, Side::Openraft, Side::InMemory];
        let measured = self.interleave(&sides, self.work(Kind::Write, CLIENTS))?;
        let [ours, openraft, over_quic] = exactly(measured.into_iter().map(|split| split.all).collect())?;
        let (peer, cpu) = ("openraft alone", openraft.cpu());
        Ok(vec![
            Row::against("memory-256-cpu", "us", ours.cpu(), (peer, cpu), at_most(2.0)),
            Row::against("memory-256", "1/s", &ours.per_second, (peer, &openraft.per_second), None),
            Row::against("memory-256-quic-cpu", "us", over_quic.cpu(), (peer, cpu), None),
        ])
    }
}
