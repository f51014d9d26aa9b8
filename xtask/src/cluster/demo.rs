//! The cache experiment (`cargo xtask cluster --demo`), which runs without user input. It writes a few thousand keys to
//! a cluster, typically of five nodes. Then it kills and restarts nodes, and reads all keys after each step.
//!
//! ```text
//!   fill - read - for the node that leads most shards, then for another one:
//!                     kill - read - fill again - start - read
//!        - kill all nodes at once, during writes - start all - read
//! ```
//!
//! Meanwhile, other clients send requests to a few shared objects, and record the answers. The recorded operations on
//! each object (its *history*) must be linearizable.

use std::{
    sync::atomic::{AtomicBool, AtomicU64, Ordering},
    thread,
    time::Duration,
};

use anyhow::{Result, anyhow, bail};

use super::{
    command::{DEMO, NodeSelection},
    console::{Console, wait_for},
    history::{self, Histories},
    random,
    record::Report,
    table::grouped,
};

/// The default number of keys.
pub const KEYS: u64 = 5_000;

/// Near its end, the experiment kills all nodes while it writes keys. The kill happens once this many of those writes
/// have been acknowledged. More writes are in flight at that moment.
const WRITES_BEFORE_KILL: u64 = 1_000;

/// The number of clients per object in the linearizability check. It is small, so that these clients hardly delay the
/// experiment's own requests.
const CLIENTS_PER_OBJECT: usize = 2;

/// The minimum number of nodes. A smaller cluster would lose its majority when a node is killed.
pub const MIN_NODES: usize = 3;

/// The key that `--plant-loss` uses to simulate a lost write. With that flag, a write to this key is recorded as
/// acknowledged, but is never sent.
const PLANTED_KEY: &str = "planted";

/// The settings of the experiment.
#[derive(Clone, Copy, Debug)]
pub struct Plan {
    /// The number of keys.
    pub keys: u64,
    /// Whether to record a write as acknowledged without sending it. The experiment must detect this loss.
    pub plant_loss: bool,
    /// Whether to also kill all nodes at the same time. This requires that the nodes store their data on disk.
    pub kill_all: bool,
}

/// The error when an acknowledged write is missing, or a read returns a stale value.
#[derive(Debug)]
pub struct Loss;

impl std::error::Error for Loss {}

impl std::fmt::Display for Loss {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("acknowledged writes were missing")
    }
}

/// Runs the experiment. Returns an error if anything was lost or stale, or if a history is not linearizable.
pub fn run(console: &mut Console<'_>, plan: Plan) -> Result<()> {
    let (_, _, client) = console.parts();
    history::prepare(client)?;
    let stop = AtomicBool::new(false);
    let seed = random::number();
    let recording = history::Plan {
        seed,
        objects_per_kind: 1,
        clients_per_object: CLIENTS_PER_OBJECT,
        time: Duration::MAX,
        plant: None,
    };
    let (result, histories) = thread::scope(|scope| {
        let recording = scope.spawn(|| history::record(client, recording, &stop, &AtomicU64::new(0)));
        let result = run_steps(console, plan);
        stop.store(true, Ordering::SeqCst);
        (result, recording.join())
    });
    result?;
    let histories = histories.map_err(|_| anyhow!("a client that records histories has panicked"))?;
    histories.and_then(Histories::verify)
}

/// Fills the keyspace, kills nodes, and reads all keys.
fn run_steps(console: &mut Console<'_>, plan: Plan) -> Result<()> {
    let mut total = Report::default();
    step(&format!("fill the keyspace {DEMO:?} with {} keys", grouped(plan.keys)));
    console.fill(plan.keys)?;
    if plan.plant_loss {
        console.load().record().acknowledged(PLANTED_KEY, b"never sent");
    }
    check_all_keys(console, &mut total)?;

    let busiest = console.busiest()?;
    kill_and_start(console, &busiest, "the node that leads most shards", plan.keys, &mut total)?;
    let another = console.another(&busiest)?;
    kill_and_start(console, &another, "another node", plan.keys, &mut total)?;

    if plan.kill_all {
        step("kill -9 all nodes at once, during writes");
        kill_all_under_writes(console, plan.keys)?;
        step("start them all");
        console.start(&NodeSelection::All)?;
        check_all_keys(console, &mut total)?;
    } else {
        step("skipped: killing all nodes at once, which would lose all data with --memory");
    }
    console.nodes().check_alive(&[])?;
    println!("\n{} reads in total", grouped(total.checked));
    println!("lost {}, stale {}", total.lost.len(), total.stale.len());
    if !total.is_clean() {
        return Err(Loss.into());
    }
    Ok(())
}

fn kill_and_start(console: &mut Console<'_>, victim: &str, what: &str, keys: u64, total: &mut Report) -> Result<()> {
    let which = NodeSelection::One(victim.to_owned());
    step(&format!("kill -9 {victim}, {what}"));
    console.kill(&which)?;
    check_all_keys(console, total)?;
    step("fill again");
    console.fill(keys)?;
    step(&format!("start {victim} again"));
    console.start(&which)?;
    check_all_keys(console, total)
}

/// Reads every key, and prints the number of keys on each node.
fn check_all_keys(console: &mut Console<'_>, total: &mut Report) -> Result<()> {
    let report = console.check()?;
    if !report.unread.is_empty() {
        bail!("not every key could be read");
    }
    total.checked += report.checked;
    // Count each key only once, even if it is lost or stale in several steps.
    for (all, found) in [(&mut total.lost, report.lost), (&mut total.stale, report.stale)] {
        all.extend(found);
        all.sort();
        all.dedup();
    }
    console.settled_stat()
}

/// Kills all nodes during writes. The writes in flight have an unknown outcome, but all acknowledged writes must
/// survive.
fn kill_all_under_writes(console: &mut Console<'_>, keys: u64) -> Result<()> {
    let (stop, ended) = (AtomicBool::new(false), AtomicBool::new(false));
    let acknowledged = AtomicU64::new(0);
    let (load, nodes, client) = console.parts();
    let filled = thread::scope(|scope| {
        let writing = scope.spawn(|| {
            let filled = load.fill_until_stopped(keys, &stop, &acknowledged);
            ended.store(true, Ordering::SeqCst);
            filled
        });
        let killed =
            wait_for(&acknowledged, WRITES_BEFORE_KILL, &ended).and_then(|()| nodes.kill(&NodeSelection::All, client));
        stop.store(true, Ordering::SeqCst);
        let filled = writing.join().map_err(|_| anyhow!("the writers panicked"));
        killed.and(filled)
    })?;
    if let Some(first) = filled.failed.first() {
        bail!("{} writes failed before the nodes were killed; first error: {first}", filled.failed.len());
    }
    println!("all nodes killed (SIGKILL) after {} writes", grouped(filled.acknowledged));
    Ok(())
}

fn step(what: &str) {
    println!("\n== {what}");
}
