//! Tests replicas that store their log faster than they apply it.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use raft_fleet::Fleet;
use raft_fleet::info::NodeState;
use rafted_value::{Context, Value, messages};

use crate::harness::{DEADLINE, World, crash, eventually, leader, members, real, shutdown_all, state_of};

/// Without a backlog, the leadership moves well within this time.
const OBSERVED_FOR: Duration = Duration::from_secs(3);

messages! { #[derive(Default)] pub struct Gated {} }

/// Commands wait while the node's environment is `true`.
impl Value for Gated {
    const RUNS_ON_LEADER: bool = false;
    type Command = ();
    type Reply = ();
    type Query = ();
    type Answer = ();

    fn command_in(&mut self, context: &Context<'_>, (): ()) {
        let (is_closed, start) = (context.environment::<AtomicBool>().unwrap(), Instant::now());
        while is_closed.load(Ordering::SeqCst) && start.elapsed() < DEADLINE {
            std::thread::sleep(Duration::from_millis(5));
        }
    }

    fn command(&mut self, (): ()) {}
    fn query(&self, (): ()) {}
}

/// Returns nodes with a gate each. No election happens unless a leader hands its group over.
fn gated(expect: u32, count: usize) -> (World, Vec<Arc<AtomicBool>>) {
    let is_closed = Vec::from_iter((0..count).map(|_| Arc::new(AtomicBool::new(false))));
    let gates = is_closed.clone();
    let world = real(expect, count);
    let world = world.with(move |node, one| one.register_with::<Gated>("gated", gates[node].clone()).unwrap());
    (world.with_timing(Duration::from_millis(100), DEADLINE / 6, DEADLINE / 3), is_closed)
}

/// Starts two nodes, and drains the first one, which has the only replica of the group `g`.
async fn drain_the_only_replica(world: &World) -> (Fleet, Fleet) {
    let first = world.start(0).await;
    first.ready().await.unwrap();
    first.add_group::<Gated>("g", 1).await.unwrap();
    first.group::<Gated>("g").command(()).await.unwrap();
    let second = world.start(1).await;
    eventually("the second node is active", || state_of(&first, &world.name(1)) == Some(NodeState::Active)).await;
    first.begin_drain(&world.name(0)).await.unwrap();
    eventually("the second node has a replica", || members(&first, "g").len() == 2).await;
    (first, second)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_replica_gets_the_leadership_only_once_it_has_applied_its_log() {
    let (world, is_closed) = gated(1, 2);
    is_closed[1].store(true, Ordering::SeqCst);
    let (first, second) = drain_the_only_replica(&world).await;
    let start = Instant::now();
    while start.elapsed() < OBSERVED_FOR {
        first.group::<Gated>("g").command(()).await.unwrap();
        tokio::time::sleep(OBSERVED_FOR / 30).await;
    }
    assert_eq!(leader(&first, "g"), Some(world.name(0)));
    is_closed[1].store(false, Ordering::SeqCst);
    eventually("the second node leads", || leader(&second, "g") == Some(world.name(1))).await;
    shutdown_all(vec![first, second]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_drain_does_not_wait_forever_for_a_replica_that_stays_behind() {
    let (world, is_closed) = gated(1, 2);
    let world = world.with_config(|config| config.with_purge_after(OBSERVED_FOR));
    is_closed[1].store(true, Ordering::SeqCst);
    let start = Instant::now();
    let (first, second) = drain_the_only_replica(&world).await;
    eventually("the second node leads", || leader(&second, "g") == Some(world.name(1))).await;
    assert!(start.elapsed() < DEADLINE, "the leadership has moved only because the gate has timed out");
    is_closed[1].store(false, Ordering::SeqCst);
    second.group::<Gated>("g").command(()).await.unwrap();
    shutdown_all(vec![first, second]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_shutdown_hands_a_group_to_the_replica_that_has_applied_its_log() {
    // Both followers store the whole log, so each of them must be the slow one once.
    for turn in 1..=2 {
        let (world, is_closed) = gated(3, 3);
        let nodes = world.start_all(0..3).await;
        eventually("all nodes are active", || nodes.iter().all(|node| node.places("g", 3).len() == 3)).await;
        nodes[0].add_group::<Gated>("g", 3).await.unwrap();
        let preferred = nodes[0].places("g", 3).remove(0);
        eventually("the preferred node leads", || leader(&nodes[0], "g").as_ref() == Some(&preferred)).await;
        let leading = (0..3).find(|node| world.name(*node) == preferred).unwrap();
        let (slow, quick) = ((leading + turn) % 3, (leading + 3 - turn) % 3);
        is_closed[slow].store(true, Ordering::SeqCst);
        nodes[leading].group::<Gated>("g").command(()).await.unwrap();
        nodes[leading].shutdown().await;
        let successor = || leader(&nodes[quick], "g").filter(|name| *name != preferred);
        eventually("another node leads", || successor().is_some()).await;
        assert_eq!(successor(), Some(world.name(quick)));
        is_closed[slow].store(false, Ordering::SeqCst);
        shutdown_all(nodes).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_elected_leader_with_a_backlog_hands_over_to_a_replica_that_can_answer() {
    let (world, is_closed) = gated(3, 3);
    let mut nodes = world.start_all(0..3).await;
    eventually("all nodes are active", || nodes.iter().all(|node| node.places("g", 3).len() == 3)).await;
    nodes[0].add_group::<Gated>("g", 3).await.unwrap();
    let places = nodes[0].places("g", 3);
    eventually("the preferred node leads", || leader(&nodes[0], "g").as_ref() == Some(&places[0])).await;
    // After a failure, the second place is the first to ask for votes.
    let [leading, slow, quick] = [0, 1, 2].map(|at| (0..3).find(|node| world.name(*node) == places[at]).unwrap());
    let (group, observer) = (nodes[quick].group::<Gated>("g"), nodes[quick].clone());
    is_closed[slow].store(true, Ordering::SeqCst);
    let start = Instant::now();
    group.command(()).await.unwrap();
    crash(nodes.remove(leading)).await;
    eventually("the quick node leads", || leader(&observer, "g") == Some(world.name(quick))).await;
    group.command(()).await.unwrap();
    assert!(start.elapsed() < DEADLINE, "the group answers only because the gate has timed out");
    is_closed[slow].store(false, Ordering::SeqCst);
    eventually("the second place leads", || leader(&observer, "g") == Some(world.name(slow))).await;
    shutdown_all(nodes).await;
}
