//! Tests replicas that store their log faster than they apply it.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use raft_fleet::NodeState;
use rafted_value::{Context, Value, messages};

use crate::harness::{DEADLINE, eventually, leader, members, real, shutdown_all, state_of};

/// Without a backlog, the leadership moves well within this time.
const OBSERVED_FOR: Duration = Duration::from_secs(3);

messages! { #[derive(Default)] pub struct Gated {} }

/// Commands wait while the node's environment is `true`.
impl Value for Gated {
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

#[tokio::test(flavor = "multi_thread")]
async fn a_new_replica_gets_the_leadership_only_once_it_has_applied_its_log() {
    let gates = [false, true].map(|is_closed| Arc::new(AtomicBool::new(is_closed)));
    let is_closed = gates[1].clone();
    let world = real(1, 2).with(move |node, one| one.register_with::<Gated>("gated", gates[node].clone()).unwrap());
    let world = world.with_timing(Duration::from_millis(100), DEADLINE / 6, DEADLINE / 3);
    let first = world.start(0).await;
    first.ready().await.unwrap();
    first.add_group::<Gated>("g", 1).await.unwrap();
    let group = first.group::<Gated>("g");
    group.command(()).await.unwrap();
    let second = world.start(1).await;
    eventually("the second node is active", || state_of(&first, &world.name(1)) == Some(NodeState::Active)).await;
    first.begin_drain(&world.name(0)).await.unwrap();
    eventually("the second node has a replica", || members(&first, "g").len() == 2).await;
    let start = Instant::now();
    while start.elapsed() < OBSERVED_FOR {
        group.command(()).await.unwrap();
        tokio::time::sleep(OBSERVED_FOR / 30).await;
    }
    assert_eq!(leader(&first, "g"), Some(world.name(0)));
    is_closed.store(false, Ordering::SeqCst);
    eventually("the second node leads", || leader(&second, "g") == Some(world.name(1))).await;
    shutdown_all(vec![first, second]).await;
}
