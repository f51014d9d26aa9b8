//! `cargo xtask chaos`: injects faults into real node processes, and checks the answers that their clients get.
//!
//! ```text
//! counting clients  Each client increments its own counters, writes and reads its own keys, and checks every reply.
//! history clients   They share registers, counters and keys. Their recorded operations must be linearizable.
//! workloads         Clients of raffles, transfers, budgets, expiring keys, watches, listeners, sinks and live workers.
//! faults            Kills, pauses, partitions, joins, drains, wipes, full disks, clock skew, splits and merges of
//!                   shards, rolling restarts, upgrades and rollbacks. Several faults can be active at the same time.
//! final checks      All nodes run, and each Raft group has the right replicas and the right leader. No more
//!                   elections happen, and all acknowledged values are there. The nodes use about as much memory
//!                   and disk as before the faults.
//! ```
//!
//! The same seed gives the same faults. Their durations can still vary, because they also depend on how fast the nodes
//! react.

mod fault_injector;
pub mod upgrade;
pub mod year;

mod replicas;
mod workloads;

mod backup;
mod health;
pub mod memory;
mod statistics;
mod usage;

mod faults;

use std::{
    path::Path,
    sync::atomic::Ordering,
    thread,
    time::{Duration, Instant},
};

use anyhow::{Result, bail, ensure};

pub use self::workloads::Sink;
use self::{backup::Backup, fault_injector::FaultInjector, statistics::Statistics, usage::Usage, workloads::Run};
use super::{
    client::Client,
    command::{NodeSelection, Plant},
    counting::{self, Anomaly, Counting, KEYSPACE, QUOTA, Tally},
    history::{self, Histories},
    machines::Machines,
    network::Network,
    nodes::Nodes,
    signals,
};

/// The minimum number of nodes at the start of a test.
pub const MIN_NODES: u64 = faults::MIN_MEMBERS as u64;
/// The number of spare nodes. They are not members of the cluster at first, but may join it during the test.
pub const SPARES: usize = 2;
/// The number of clients that each use their own counters and keys.
const CLIENTS: usize = 12;
/// The number of shared objects of each kind (register, counter, key) that are in use at the same time.
const OBJECTS_PER_KIND: usize = 2;
/// The number of clients per shared object.
const CLIENTS_PER_OBJECT: usize = 5;
/// Before the first fault, the clients warm up for `Plan::time / WARM_UP_SHARE`, but at most for `MAX_WARM_UP`.
const WARM_UP_SHARE: u32 = 8;
const MAX_WARM_UP: Duration = Duration::from_secs(40);
/// The number of internal Raft groups. One stores the list of keyspaces (named sets of keys), and one stores the quotas
/// (the tenants' limits). These groups exist in addition to the shards that store the clients' keys and agents.
const INTERNAL_GROUPS: usize = 2;
/// The timeout for a request, including its retries. The faults never leave a group without a leader for this long, so
/// every request must get an answer within this time.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(120);
/// The maximum number of errors that are printed.
const MAX_SHOWN: usize = 10;

/// The cluster under test, and the settings of the test.
pub struct Plan<'a> {
    pub nodes: &'a mut Nodes,
    pub client: &'a Client,
    pub network: &'a Network,
    pub machines: Option<&'a Machines>,
    pub sink: &'a Sink,
    /// The new executable, if `nodes` start with an old one.
    pub upgrade_to: Option<&'a Path>,
    pub directory: &'a Path,
    /// The values of `--max-memory`, which the nodes get in turn. If this is empty, they use their default.
    pub max_memory: &'a [String],
    /// The number of shards of the clients' keyspace. Each shard is a Raft group.
    pub shards: u64,
    /// The number of nodes in the cluster at the start. Nodes join and leave during the test, but at the end, the
    /// cluster has this many nodes again.
    pub founders: usize,
    pub seed: u64,
    pub time: Duration,
    /// The kind of error to insert into the clients' recorded operations, to test that the linearizability check
    /// detects it.
    pub plant: Option<Plant>,
}

/// Injects faults for `plan.time`. Returns an error if a write was lost or applied twice, if a read was stale, or if
/// the cluster did not recover.
pub fn run(mut plan: Plan<'_>) -> Result<()> {
    let client = plan.client;
    let mut members = plan.nodes.names();
    let spares = members.split_off(plan.founders);
    bootstrap(&mut plan, &members)?;
    let groups = plan.shards as usize + INTERNAL_GROUPS;
    let settled = health::settle(client, &members, groups)?;
    println!("settled after {:.1} s, seed {}", settled.as_secs_f64(), plan.seed);

    let tally = Tally::new(ANSWER_TIMEOUT, print_anomaly);
    let clients = (0..CLIENTS).map(|number| Counting::new(client, &tally, plan.seed, number)).collect();
    // Warm up before measuring the memory baseline. openraft has a buffer in each replica that fills as commands pass
    // through. The test compares the baseline with the memory usage at the end, when the buffers are full. If the
    // baseline were measured with empty buffers, their growth would look like a leak.
    let warm = Instant::now() + MAX_WARM_UP.min(plan.time / WARM_UP_SHARE);
    let clients = counting::run_all(clients, |client| client.rounds(warm))?;
    let backup = Backup {
        program: plan.upgrade_to.unwrap_or(plan.nodes.program()).to_owned(),
        http: plan.nodes.http(),
        directory: plan.directory.join("restored"),
        max_memory: plan.max_memory.to_vec(),
    };
    let run = Run::new(client, &tally, plan.sink, backup, plan.seed, plan.upgrade_to.is_some());
    workloads::warm_up(&run)?;
    // Wait again until every group is on its assigned nodes. The groups that store the agents did not exist before the
    // warm-up, because the first command to an agent creates them.
    health::settle(client, &members, groups)?;
    if plan.machines.is_some_and(|machines| !members.iter().all(|member| machines.is_loaded_by(member))) {
        println!("skipped: clock skew and full disks (the nodes do not use the shared C library)");
        plan.machines = None;
    }
    let before = usage::of(plan.nodes, &members, plan.directory);
    println!("before: {}", usage::summary(&before));

    let stop = &run.stop;
    let (seed, plant) = (plan.seed, plan.plant);
    let recording = history::Plan {
        seed,
        objects_per_kind: OBJECTS_PER_KIND,
        clients_per_object: CLIENTS_PER_OBJECT,
        time: Duration::MAX,
        plant,
    };
    let (injected, clients, histories, summaries) = thread::scope(|scope| {
        let counting = scope.spawn(|| counting::run_all(clients, |client| client.run(stop)));
        let recording = scope.spawn(|| history::record(client, recording, stop, &run.recorded));
        let working = scope.spawn(|| workloads::run(&run));
        let injected = FaultInjector::new(&mut plan, &run, (&members, &spares), groups).run();
        stop.store(true, Ordering::SeqCst);
        if let Err(error) = &injected
            && !signals::interrupted()
        {
            eprintln!("FAILED: {error:#}\nclients before the failure: {}", tally.summary());
        }
        (injected, counting.join(), recording.join(), working.join())
    });
    let Ok(histories) = histories else { bail!("a client that records histories has panicked") };
    let verified = histories.and_then(Histories::verify);
    if let (Err(_), Err(error)) = (&injected, &verified) {
        eprintln!("FAILED: {error:#}");
    }
    let Ok(summaries) = summaries else { bail!("a workload has panicked") };
    summaries.iter().for_each(|summary| println!("{summary}"));
    let injected = injected?;
    verified?;
    let Ok(clients) = clients else { bail!("the clients have panicked") };
    // Use every counter and key once more. Each reply shows whether the previous command ran exactly once, so this step
    // checks the last commands that were sent during the faults. Some groups may be hibernating (idle, without
    // heartbeats) by now.
    counting::run_all(clients?, Counting::round)?;
    health::settle(client, &members, groups)?;
    let after = usage::of(plan.nodes, &members, plan.directory);
    // Read the metrics first, because the comparison of the replicas restarts nodes.
    let parked = if plan.max_memory.is_empty() { Ok(()) } else { memory::check(client, &members) };
    replicas::compare(plan.nodes, client, &run.replicated.lock())?;
    report((client, &tally), &injected, (&before, &after), plan.network).and(parked)
}

/// Bootstraps a cluster of `members`, and creates the quotas and keyspaces that the clients use.
fn bootstrap(plan: &mut Plan<'_>, members: &[String]) -> Result<()> {
    for member in members {
        plan.nodes.launch(member)?;
    }
    plan.nodes.wait_up(&NodeSelection::All, plan.client)?;
    history::prepare(plan.client)?;
    plan.client.put(&format!("/v1/quotas/{QUOTA}"), r#"{"limit":null}"#)?;
    let shards = plan.shards;
    let policy = format!(r#"{{"min_shards":{shards},"max_shards":{shards},"replicas":3}}"#);
    plan.client.put(&format!("/v1/keyspaces/{KEYSPACE}"), &policy)
}

fn report(
    (client, tally): (&Client, &Tally),
    injected: &Statistics,
    (before, after): (&[Usage], &[Usage]),
    network: &Network,
) -> Result<()> {
    println!("{injected}");
    println!("{}", network.summary()?);
    println!("clients: {}", tally.summary());
    println!("before: {}", usage::summary(before));
    println!("after:  {}", usage::summary(after));
    check(client, tally)?;
    let grown = usage::grown(before, after);
    ensure!(grown.is_empty(), "the usage of memory or disk has grown too much: {}", grown.join("; "));
    let elections = match injected.inconclusive {
        0 => "no leader changed without a fault".to_owned(),
        windows => format!("the machine was too busy to check for elections in {windows} fault-free periods"),
    };
    println!(
        "lost 0, doubled 0, stale 0; every group is on its assigned nodes, and the first of them leads it; {elections}"
    );
    Ok(())
}

/// Prints a wrong answer immediately, so that it appears next to the fault that may have caused it.
fn print_anomaly(wrong: &Anomaly) {
    eprintln!("WRONG: {wrong}");
}

/// Returns an error if any answer was wrong.
fn check(client: &Client, tally: &Tally) -> Result<()> {
    let wrong: Vec<String> = tally.anomalies(client).iter().map(Anomaly::to_string).collect();
    let shown = &wrong[..wrong.len().min(MAX_SHOWN)];
    ensure!(wrong.is_empty(), "{} wrong answers, among them:\n  {}", wrong.len(), shown.join("\n  "));
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::{super::client::Request, *};

    #[test]
    fn serial_too_old_is_recorded_as_an_anomaly_immediately() {
        let client = super::super::defective::client(409, "serial_too_old");
        let tally = Tally::new(ANSWER_TIMEOUT, print_anomaly);
        let request = Request::post("/v1/agents/chaos/counter/c1/command", b"").run_once("chaos-1:1");
        assert_eq!(tally.send_until_known(&client, "an increment", &request), None);
        // The error is recorded twice: `tally` records it as a wrong answer, and `client` records it as a sign of a bug
        // in the node.
        assert_eq!(tally.anomalies(&client).len(), 2);
    }
}
