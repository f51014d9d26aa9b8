//! Runs four nodes in two zones, all in one process. Five groups each replicate a counter. Clients on two nodes keep
//! incrementing the counters, while a third node is drained and the remaining node is killed. No increment is lost or
//! applied twice. With the argument `console`, you operate the cluster instead: see [`operate`].
//!
//! ```text
//! cargo run --release -p raft-fleet --example counting
//! cargo run --release -p raft-fleet --example counting console
//! ```

use std::error::Error;
use std::io::Write;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use raft_fleet::batched_comm::{Identity, MemoryCa};
use raft_fleet::disaster_recovery::RecoveryPlan;
use raft_fleet::rafted_value::{CommandError, Value, messages};
use raft_fleet::{Fleet, FleetError};
use tokio::sync::watch;
use tokio::task::JoinHandle;

messages! {
    /// The state that each group replicates.
    #[derive(Default)]
    pub struct Counter { count: u64 }
    /// The commands that change a counter.
    pub enum CounterCommand {
        /// Adds one to the count.
        Increment,
    }
}

impl Value for Counter {
    type Command = CounterCommand;
    type Reply = u64;
    type Query = ();
    type Answer = u64;

    /// Returns the count before this command.
    fn command(&mut self, CounterCommand::Increment: CounterCommand) -> u64 {
        self.count += 1;
        self.count - 1
    }

    fn query(&self, (): ()) -> u64 {
        self.count
    }
}

const GROUPS: [&str; 5] = ["apples", "bananas", "cherries", "dates", "elderberries"];
/// The timeout of a request. It is longer than an election, so that requests succeed even if a leader is lost.
const TIMEOUT: Duration = Duration::from_secs(10);
/// The number of increments per group that the example waits for after the drain, and again after the kill.
const COUNTS: u64 = 25;
const HELP: &str = "the commands are:
  nodes | drain NODE | activate NODE | remove-node NODE
  groups | add GROUP | remove GROUP | increment GROUP | replicas GROUP COUNT | heartbeat GROUP MILLISECONDS
  export GROUP FILE | import GROUP FILE
  health | plan FILE | recover FILE
  upgrade | hold | resume | release";

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error + Send + Sync>> {
    match std::env::args().nth(1).as_deref() {
        None => run().await,
        Some("console") => console().await,
        Some(other) => Err(format!("unknown argument {other}: pass `console`, or nothing").into()),
    }
}

async fn console() -> Result<(), Box<dyn Error + Send + Sync>> {
    let fleets = start_cluster().await?;
    println!("{HELP}");
    while let Some(line) = tokio::task::spawn_blocking(|| std::io::stdin().lines().next()).await? {
        let fleet = fleets.iter().find(|fleet| fleet.is_ready()).ok_or("no node is left")?;
        println!("{}", operate(fleet, &line?).await.unwrap_or_else(|error| format!("error: {error}")));
    }
    for fleet in fleets {
        fleet.shutdown().await;
    }
    Ok(())
}

/// Runs an operator's command on any node. In your service, call this from an authenticated route.
pub async fn operate(fleet: &Fleet, line: &str) -> Result<String, Box<dyn Error + Send + Sync>> {
    let words: Vec<&str> = line.split_whitespace().collect();
    let mut out: Vec<String> = Vec::new();
    match words[..] {
        ["nodes"] => out.extend(fleet.nodes().iter().map(|node| format!("{}: {:?}", node.name, node.state))),
        ["drain", node] => fleet.drain(node).await?,
        ["activate", node] => fleet.activate(node).await?,
        ["remove-node", node] => fleet.remove_node(node).await?,
        ["groups"] => {
            for group in fleet.groups() {
                out.push(format!("{}: {:?} on {}", group.name, group.state, group.members.join(", ")));
            }
        }
        ["add", group] => fleet.add_group::<Counter>(group, 3).await?,
        ["remove", group] => fleet.remove_group(group).await?,
        ["increment", group] => out.push((increment(fleet, group).await? + 1).to_string()),
        ["replicas", group, count] => fleet.set_replicas(group, count.parse()?).await?,
        ["heartbeat", group, milliseconds] => {
            let heartbeat = Duration::from_millis(milliseconds.parse()?);
            let config = fleet.config().group().clone().with_timing(heartbeat, heartbeat * 3, heartbeat * 6)?;
            fleet.set_group_config(group, config).await?;
        }
        // A counter is small. For a large value, pass a `tokio::fs::File` instead of a buffer.
        ["export", group, path] => {
            let mut saved = Vec::<u8>::new();
            fleet.group::<Counter>(group).export(&mut saved).await?;
            let mut file = std::fs::File::create_new(path)?;
            file.write_all(&saved)?;
            file.sync_all()?;
        }
        ["import", group, path] => {
            let saved = std::fs::read(path)?;
            fleet.import_group::<Counter>(group, 3, &saved[..]).await?;
        }
        // Before you restart a node, wait until this lists nothing.
        ["health"] => {
            for group in fleet.group_replicas(TIMEOUT).await.ok_or("the cluster does not answer")? {
                out.extend(group.lacking().map(|(node, problem)| format!("{} on {node}: {problem}", group.name)));
            }
            out.extend(fleet.disk_faults().iter().map(|fault| format!("{fault:?}")));
        }
        // A recovery can lose data, so the operator reads the plan first.
        ["plan", path] => {
            let plan = fleet.recovery_plan().await?;
            std::fs::write(path, plan.to_text())?;
            out.push(plan.to_string());
        }
        ["recover", path] => {
            let plan = RecoveryPlan::from_text(&std::fs::read_to_string(path)?)?;
            for (group, outcome) in fleet.recover(&plan).await? {
                out.push(format!("{group}: {outcome}"));
            }
        }
        ["upgrade"] => out.push(format!("{:#?}", fleet.upgrade())),
        [word @ ("hold" | "resume")] => {
            fleet.hold_upgrade(word == "hold", "from the console", TIMEOUT).await?;
        }
        ["release"] => fleet.release_upgrade(TIMEOUT).await?,
        _ => return Err(format!("unknown command {line:?}; {HELP}").into()),
    }
    Ok(if out.is_empty() { "ok".to_owned() } else { out.join("\n") })
}

/// Runs the example. If anything is wrong, it returns an error or panics.
pub async fn run() -> Result<(), Box<dyn Error + Send + Sync>> {
    let fleets = start_cluster().await?;
    for name in GROUPS {
        fleets[0].add_group::<Counter>(name, 3).await?;
    }
    for (number, name) in GROUPS.into_iter().enumerate() {
        let (here, elsewhere) = (&fleets[number % 4], &fleets[(number + 1) % 4]);
        let before = increment(here, name).await?;
        let count = elsewhere.group::<Counter>(name).query(()).timeout(TIMEOUT).await?;
        println!("{name}: {} increments from {before}, {} reads {count}", here.name(), elsewhere.name());
        assert_eq!((before, count), (0, 1));
    }
    let (mut left, going) = (fleets, watch::Sender::new(true));
    let counted = Arc::new(AtomicU64::new(0));
    let clients: Vec<_> = left[..2].iter().map(|fleet| count(fleet.clone(), going.subscribe(), &counted)).collect();
    let drained = left.remove(3);
    left[0].drain(drained.name().as_str()).await?;
    println!("{} was drained, and has no replica left", drained.name());
    drained.shutdown().await;
    wait_for(&counted, COUNTS).await;
    let killed = left.remove(2);
    // Simulate a crash by closing the connections. The node can then neither hand over its leaderships nor notify the
    // other nodes.
    killed.endpoint().shutdown().await;
    println!("{} was killed", killed.name());
    wait_for(&counted, COUNTS).await;
    going.send_replace(false);
    let mut answers = vec![vec![0]; GROUPS.len()];
    for client in clients {
        for (all, own) in answers.iter_mut().zip(client.await??) {
            all.extend(own);
        }
    }
    for (name, mut answers) in GROUPS.into_iter().zip(answers) {
        answers.sort_unstable();
        let expected = answers.len() as u64;
        assert!(answers.into_iter().eq(0..expected), "{name}: each count must be returned exactly once");
        for fleet in &left {
            assert_eq!(fleet.group::<Counter>(name).query(()).timeout(TIMEOUT).await?, expected);
        }
        println!("{name}: counted to {expected}, without losses or duplicates");
    }
    for fleet in left.into_iter().chain([killed]) {
        fleet.shutdown().await;
    }
    Ok(())
}

async fn start_cluster() -> Result<Vec<Fleet>, Box<dyn Error + Send + Sync>> {
    let ca = Identity::in_memory_ca()?;
    let first = start(&ca, 0, Vec::new()).await?;
    let seeds = vec![first.address()];
    let mut fleets = vec![first];
    for number in 1..4 {
        fleets.push(start(&ca, number, seeds.clone()).await?);
    }
    for fleet in &fleets {
        fleet.ready().await?;
    }
    Ok(fleets)
}

/// Starts a node in one of two zones. Node `n0` creates the cluster when all four nodes have started. The other nodes
/// find `n0` at the addresses in `seeds`.
async fn start(ca: &MemoryCa, number: usize, seeds: Vec<SocketAddr>) -> Result<Fleet, FleetError> {
    let name = format!("n{number}");
    Fleet::builder(&name)
        .zone(&format!("z{}", number % 2))
        .listen(([127, 0, 0, 1], 0).into())
        .identity(ca.issue(&name)?)
        .in_memory()
        .seeds(seeds)
        .bootstrap_node("n0")
        .bootstrap_expect(4)
        .group_type::<Counter>("counter")
        .start()
        .await
}

async fn increment(fleet: &Fleet, group: &str) -> Result<u64, CommandError> {
    fleet.group::<Counter>(group).command(CounterCommand::Increment).timeout(TIMEOUT).await
}

/// Spawns a client that increments each group's counter in turn, until `going` is false. The task returns the replies
/// of each group.
fn count(
    fleet: Fleet,
    going: watch::Receiver<bool>,
    counted: &Arc<AtomicU64>,
) -> JoinHandle<Result<Vec<Vec<u64>>, CommandError>> {
    let counted = counted.clone();
    tokio::spawn(async move {
        let mut answers = vec![Vec::new(); GROUPS.len()];
        while *going.borrow() {
            for (name, answers) in GROUPS.into_iter().zip(&mut answers) {
                answers.push(increment(&fleet, name).await?);
                counted.fetch_add(1, Ordering::Relaxed);
            }
        }
        Ok(answers)
    })
}

/// Waits until the clients together have made `counts` more increments per group.
async fn wait_for(counted: &AtomicU64, counts: u64) {
    let enough = counted.load(Ordering::Relaxed) + counts * GROUPS.len() as u64;
    while counted.load(Ordering::Relaxed) < enough {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}
