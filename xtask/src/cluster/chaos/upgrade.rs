//! `cargo xtask upgrade OLD_PROGRAM`: upgrades a cluster from an older executable to the current one, and rolls it
//! back. Both steps go node by node. Meanwhile, clients increment counters.
//!
//! ```text
//! n1  old -new-----------------------old----  and so on
//! n2  old ------new-----------------------old
//! n3  old ----------- lags ---new------------
//!                     '- n3 is down while shards are split; then the other nodes send it snapshots
//! ```
//!
//! A node *lags* if it misses writes because the test keeps it down. After its restart, it must catch up from
//! snapshots. n3 lags during the upgrade, and n1 lags during the rollback. In both cases, the lagging node runs the old
//! executable, while the others run the new one. So both the upgrade and the rollback test that the old executable can
//! install snapshots from the new one.
//!
//! To *release* an upgrade means to finalize it, so that it can no longer be rolled back. Normally, the cluster
//! releases an upgrade once all nodes have run the new executable for a day. An operator can prevent this by putting
//! the upgrade *on hold*. A held upgrade stays reversible until the operator lifts the hold. One *round* of this test
//! is an upgrade and a rollback. Every second round puts the upgrade on hold. The other rounds need no hold, because
//! they take far less than a day.
//!
//! At the end, all nodes get the new executable, and the test releases the upgrade. Then each node in turn lags, and
//! receives snapshots in the newest data formats.

use std::{
    path::Path,
    process::Command,
    sync::atomic::{AtomicBool, Ordering},
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, bail, ensure};
use serde_json::Value;

use super::{
    super::{
        client::{Client, Request},
        command::NodeSelection,
        counting::{self, Counting, KEYSPACE, QUOTA, Tally},
        load::LoadGenerator,
        nodes::Nodes,
        random,
    },
    ANSWER_TIMEOUT, CLIENTS, INTERNAL_GROUPS, check, health, print_anomaly,
};

/// The number of nodes. Three nodes still have a majority while one is stopped.
pub const NODES: usize = 3;
/// The test divides the clients' keys into a changing number of shards. It requests 2 shards at the start, 5 during an
/// upgrade, 3 when all nodes are upgraded, and 2 again during a rollback.
const SHARDS: [u64; 3] = [2, 5, 3];
/// The timeout for changing the number of shards.
const RESHARD_TIMEOUT: Duration = Duration::from_secs(120);
/// The number of large writes while a node is down. These writes make each affected shard take two snapshots. By then,
/// the shard has deleted its older log entries, so the node that was down can catch up only from a snapshot.
const LARGE_WRITES: usize = 96;
const LARGE_KEYS: usize = 4;
const LARGE_BYTES: usize = 96 << 10;

/// The cluster under test, and the old and new executables.
pub struct Plan<'a> {
    /// The nodes. They are set up with the old executable, and have not been started yet.
    pub nodes: &'a mut Nodes,
    pub client: &'a Client,
    /// The directory with the nodes' data. It has one subdirectory per node, named after the node.
    pub directory: &'a Path,
    pub old: &'a Path,
    pub new: &'a Path,
    /// How many times the cluster is upgraded and rolled back.
    pub rounds: u64,
}

struct Upgrade<'a> {
    plan: Plan<'a>,
    load: LoadGenerator<'a>,
    start: Instant,
}

/// Runs the upgrades and rollbacks. Returns an error if a write was lost or applied twice, if a read was stale, or if a
/// node did not start.
pub fn run(plan: Plan<'_>) -> Result<()> {
    let (client, rounds) = (plan.client, plan.rounds);
    plan.nodes.start(&NodeSelection::All, client)?;
    client.put(&format!("/v1/quotas/{QUOTA}"), r#"{"limit":null}"#)?;
    let mut upgrade = Upgrade { plan, load: LoadGenerator::new(client, NODES), start: Instant::now() };
    upgrade.load.ensure_demo()?;
    upgrade.reshard(SHARDS[0])?;
    let tally = Tally::new(ANSWER_TIMEOUT, print_anomaly);
    let seed = random::number();
    let clients = (0..CLIENTS).map(|number| Counting::new(client, &tally, seed, number)).collect();
    let clients = counting::run_all(clients, Counting::round)?;
    let stop = AtomicBool::new(false);
    let (rolled, clients) = thread::scope(|scope| {
        let counting = scope.spawn(|| counting::run_all(clients, |client| client.run(&stop)));
        let rolled = (0..rounds).try_for_each(|round| upgrade.upgrade_and_roll_back(round % 2 == 1));
        let rolled = rolled.and_then(|()| upgrade.release());
        stop.store(true, Ordering::SeqCst);
        (rolled, counting.join())
    });
    rolled?;
    let Ok(clients) = clients else { bail!("the clients have panicked") };
    counting::run_all(clients?, Counting::round)?;
    upgrade.log(&tally.summary());
    check(client, &tally)?;
    println!("upgraded and downgraded {rounds} times, then released: lost 0, doubled 0, stale 0");
    Ok(())
}

impl Upgrade<'_> {
    fn upgrade_and_roll_back(&mut self, is_held: bool) -> Result<()> {
        let names = self.plan.nodes.names();
        let [first, others @ .., last] = &names[..] else { bail!("there are too few nodes") };
        let (old, new) = (self.plan.old.to_owned(), self.plan.new.to_owned());
        for name in [first].into_iter().chain(others) {
            self.restart_with(name, &new, "the new program")?;
            if is_held {
                self.plan.client.put("/v1/upgrade", r#"{"hold":true}"#)?;
            }
        }
        self.force_snapshots(last, SHARDS[1])?;
        self.restart_with(last, &new, "the new program")?;
        self.check_rollback_possible()?;
        // All nodes can now read the newer data formats. They must keep writing the old formats, because the upgrade is
        // not released yet. Change the number of shards, so that every Raft group logs some commands now. If a group
        // wrongly uses a newer format, the rollback will fail.
        self.reshard(SHARDS[2])?;

        self.restart_with(first, &old, "the old program again")?;
        self.force_snapshots(first, SHARDS[0])?;
        for name in others.iter().chain([last]) {
            self.restart_with(name, &old, "the old program again")?;
        }
        self.check_keys()
    }

    /// Upgrades all nodes, and makes the upgrade irreversible.
    fn release(&mut self) -> Result<()> {
        let (names, new) = (self.plan.nodes.names(), self.plan.new.to_owned());
        for name in &names {
            self.restart_with(name, &new, "the new program")?;
        }
        self.plan.client.put("/v1/upgrade", r#"{"hold":false}"#)?;
        self.plan.client.send(&Request::post("/v1/upgrade/release", b"").idempotent(), || false)?;
        self.log("the upgrade is released");
        for (name, shards) in names.iter().zip(SHARDS) {
            self.force_snapshots(name, shards)?;
        }
        self.check_keys()
    }

    fn restart_with(&mut self, name: &str, program: &Path, what: &str) -> Result<()> {
        let Plan { nodes, client, .. } = &mut self.plan;
        nodes.start_with(&NodeSelection::One(name.to_owned()), program, client)?;
        self.settle()?;
        self.log(&format!("{name} runs {what}"));
        Ok(())
    }

    /// Kills a node, and keeps it down until it has missed so many entries that the other nodes must send it snapshots.
    /// Also changes the number of shards to `shards` while the node is down.
    fn force_snapshots(&mut self, name: &str, shards: u64) -> Result<()> {
        let which = NodeSelection::One(name.to_owned());
        self.plan.nodes.kill(&which, self.plan.client)?;
        for number in 0..LARGE_WRITES {
            let value = format!("{number}{}", "x".repeat(LARGE_BYTES));
            self.load.put(&format!("large-{}", number % LARGE_KEYS), value.as_bytes())?;
        }
        self.reshard(shards)?;
        self.plan.nodes.start(&which, self.plan.client)?;
        self.settle()?;
        self.check_keys()?;
        self.plan.nodes.kill(&which, self.plan.client)?;
        let received_snapshots = self.received_snapshots(name)?;
        self.plan.nodes.start(&which, self.plan.client)?;
        self.log(&format!(
            "{name} was stopped, and got {received_snapshots} snapshots; {KEYSPACE} has {shards} shards"
        ));
        ensure!(received_snapshots > 0, "{name} got no snapshot, although it missed many entries");
        Ok(())
    }

    /// Inspects the data of a stopped node, and counts the replicas whose snapshot came from another node. A replica
    /// that receives a snapshot deletes all log entries that the snapshot covers. A replica that takes its own snapshot
    /// normally keeps some of those entries.
    fn received_snapshots(&self, name: &str) -> Result<usize> {
        let mut inspect = Command::new(self.plan.new);
        inspect.args(["wal", "--output", "json", "inspect"]).arg(self.plan.directory.join(name));
        let output = inspect.output().context("cannot run the new program")?;
        let found: Value = serde_json::from_slice(&output.stdout)
            .with_context(|| format!("`wal inspect` printed {}", String::from_utf8_lossy(&output.stderr)))?;
        let replicas = found["replicas"].as_array().map(Vec::as_slice).unwrap_or_default();
        let was_received =
            |replica: &&Value| !replica["snapshot"].is_null() && replica["snapshot"] == replica["purged"];
        Ok(replicas.iter().filter(was_received).count())
    }

    fn reshard(&self, shards: u64) -> Result<()> {
        let (client, path, start) = (self.plan.client, format!("/v1/keyspaces/{KEYSPACE}"), Instant::now());
        client.put(&path, &format!(r#"{{"min_shards":{shards},"max_shards":{shards}}}"#))?;
        loop {
            let found = client.send(&Request::get(&path), || false)?.json()?;
            if found["shards"] == shards && found["moves"] == 0 {
                return Ok(());
            }
            ensure!(
                start.elapsed() < RESHARD_TIMEOUT,
                "resharding to {shards} shards did not finish within {RESHARD_TIMEOUT:?}: {found}"
            );
            health::wait(Duration::from_millis(200))?;
        }
    }

    fn settle(&self) -> Result<()> {
        health::settle(self.plan.client, &self.plan.nodes.names(), INTERNAL_GROUPS).map(drop)
    }

    /// Reads all large keys, and checks that they have their acknowledged values.
    fn check_keys(&self) -> Result<()> {
        let report = self.load.check()?;
        ensure!(report.is_clean(), "acknowledged writes are missing: {report}");
        Ok(())
    }

    /// Checks that every node reports that it can be rolled back.
    fn check_rollback_possible(&self) -> Result<()> {
        let found = self.plan.client.send(&Request::get("/v1/upgrade"), || false)?.json()?;
        let nodes = found["nodes"].as_array().map(Vec::as_slice).unwrap_or_default();
        let can = nodes.iter().filter(|node| node["can_go_back"] == true).count();
        ensure!(can == NODES, "only {can} of {NODES} nodes can be rolled back: {found}");
        Ok(())
    }

    fn log(&self, what: &str) {
        println!("{:6.1} s  {what}", self.start.elapsed().as_secs_f64());
    }
}
