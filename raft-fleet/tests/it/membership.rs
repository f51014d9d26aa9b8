//! Tests of the API for higher layers: the list of nodes, node attributes, and the work that `Fleet::on_leave` runs
//! before a node leaves.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use raft_fleet::info::{NodeList, NodeState};
use raft_fleet::limits::{MAX_ATTRIBUTES_BYTES, MAX_WORK_BEFORE_SHUTDOWN};
use raft_fleet::{AttributeError, Fleet, FleetEvent, NodeFailure};
use tokio::time::Instant;

use crate::harness::{Int, all_ready, crash, eventually, increment, shutdown_all, simulated, within};

fn attribute(fleet: &Fleet, node: &str, key: &str) -> Option<String> {
    fleet.watch_nodes().borrow().get(node)?.info.attributes.get(key).cloned()
}

#[tokio::test(start_paused = true)]
async fn all_nodes_see_the_same_lists_of_nodes_which_rise_and_are_never_behind_events() {
    let world = simulated(3, 4).on_disk();
    let mut fleets = world.start_all(0..3).await;
    type Seen = Arc<Mutex<Vec<Arc<NodeList>>>>;
    let mut seen: Vec<Seen> = Vec::new();
    for fleet in &fleets {
        let (mut lists, lots) = (fleet.watch_nodes(), Seen::default());
        seen.push(lots.clone());
        tokio::spawn(async move {
            loop {
                lots.lock().push(lists.borrow_and_update().clone());
                if lists.changed().await.is_err() {
                    return;
                }
            }
        });
    }
    let (mut events, lists) = (fleets[0].events(), fleets[0].watch_nodes());
    let unreachable = tokio::spawn(async move {
        while events.recv().await.unwrap() != (FleetEvent::NodeUnreachable { node: "n3".into() }) {}
        lists.borrow().get("n3").unwrap().unreachable_since.is_some()
    });
    let list = fleets[0].watch_nodes().borrow().clone();
    let instance = |node: usize| list.get(&world.name(node)).map(|node| node.instance);
    assert_eq!(instance(1), Some(fleets[1].endpoint().instance()));
    assert_eq!(list.nodes.iter().map(|node| node.revision).max(), Some(list.revision));
    // Wait until the nodes have reported their upgrade states, because each report changes the list's revision.
    tokio::time::sleep(Duration::from_secs(10)).await;
    let before = fleets[0].watch_nodes().borrow().revision;
    fleets[0].add_group::<Int>("g", 3).await.unwrap();
    assert_eq!(fleets[0].watch_nodes().borrow().revision, before, "a new group does not change the list of nodes");
    fleets.extend(world.start_all([3]).await);
    let first = fleets[0].watch_nodes().borrow().get("n3").cloned();
    crash(fleets.remove(3)).await;
    assert!(within("the event arrives", unreachable).await.unwrap(), "the list is updated before the event");
    fleets.extend(world.start_all([3]).await);
    let again = || fleets[0].watch_nodes().borrow().get("n3").cloned().filter(|node| node.info.boot == 2);
    let (first, again) = (first.unwrap(), eventually("the restarted node is listed", again).await);
    assert!(again.revision > first.revision && again.instance != first.instance && again.unreachable_since.is_none());
    within("drained", fleets[0].drain("n3")).await.unwrap();
    assert!(fleets[0].watch_nodes().borrow().get("n3").is_none());
    let latest = fleets[0].watch_nodes().borrow().revision;
    let is_latest = |fleet: &Fleet| fleet.watch_nodes().borrow().revision == latest;
    eventually("all nodes have the latest list", || fleets[..3].iter().all(is_latest)).await;
    shutdown_all(fleets).await;
    let mut all = std::collections::BTreeMap::new();
    for lists in seen {
        let lists = lists.lock();
        assert!(lists.len() > 4 && lists.is_sorted_by(|a, b| a.revision < b.revision), "revisions must increase");
        for list in lists.iter() {
            let other = all.entry(list.revision).or_insert_with(|| list.clone());
            assert_eq!(other, list, "lists with the same revision are equal");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn attributes_change_while_a_node_runs_and_the_last_change_wins() {
    let world = simulated(3, 3).on_disk();
    let third = world.builder(2).attribute("http", "a").attribute("zone", "z");
    let fleets = [world.start(0).await, world.start(1).await, third.start().await.unwrap()];
    all_ready(&fleets).await;
    let n2 = &fleets[2];
    n2.set_attributes([("workers", Some("ready")), ("zone", None)]).await.unwrap();
    let said = |key: &str| attribute(n2, "n2", key);
    assert_eq!([said("http"), said("workers"), said("zone")], [Some("a".into()), Some("ready".into()), None]);
    assert!(said("upgrade").is_some(), "the attribute `upgrade` is kept");
    for turn in 0..5 {
        let (one, two) = (format!("one {turn}"), format!("two {turn}"));
        let (first, second) = tokio::join!(
            n2.set_attributes([("workers", Some(one.as_str()))]),
            n2.set_attributes([("workers", Some(two.as_str()))])
        );
        assert_eq!((first, second), (Ok(()), Ok(())));
        assert_eq!(said("workers"), Some(two.clone()));
        let is_known = || (attribute(&fleets[0], "n2", "workers") == Some(two.clone())).then_some(());
        eventually("another node sees the attribute", is_known).await;
    }
    let refused = n2.set_attributes([("upgrade", None)]).await;
    assert_eq!(refused, Err(AttributeError::Reserved { key: "upgrade".into() }));
    let long = "x".repeat(MAX_ATTRIBUTES_BYTES);
    let refused = n2.set_attributes([("long", Some(long.as_str()))]).await;
    assert!(matches!(refused, Err(AttributeError::TooLarge { max_bytes: MAX_ATTRIBUTES_BYTES, .. })), "{refused:?}");

    // The node is cut off, changes an attribute, and is reported as unreachable. When the node is reachable again, all
    // nodes get the change.
    let others = [world.address(0), world.address(1)];
    world.net().partition(&[&[world.address(2)], &others]);
    let late = n2.set_attributes([("workers", Some("alone"))]).await;
    assert!(matches!(late, Err(AttributeError::Late { .. })), "{late:?}");
    assert_eq!(fleets[0].watch_nodes().borrow().get("n2").map(|node| node.info.state), Some(NodeState::Unreachable));
    world.net().heal_all();
    let is_known = || (attribute(&fleets[0], "n2", "workers") == Some("alone".into())).then_some(());
    eventually("the change is sent automatically", is_known).await;
    shutdown_all(fleets.into()).await;
}

#[tokio::test(start_paused = true)]
async fn a_node_that_was_declared_dead_registers_with_its_latest_attributes() {
    let world = simulated(4, 4).with_config(|config| config.with_purge_after(Duration::from_secs(1)));
    let fleets = world.start_all(0..4).await;
    fleets[3].set_attributes([("workers", Some("ready"))]).await.unwrap();
    let others = [world.address(0), world.address(1), world.address(2)];
    world.net().partition(&[&[world.address(3)], &others]);
    let state = || fleets[0].watch_nodes().borrow().get("n3").map(|node| node.info.state);
    eventually("n3 is dead", || state() == Some(NodeState::Dead)).await;
    world.net().heal_all();
    eventually("n3 is active", || state() == Some(NodeState::Active)).await;
    assert_eq!(attribute(&fleets[0], "n3", "workers"), Some("ready".into()));
    shutdown_all(fleets).await;
}

#[tokio::test(start_paused = true)]
async fn a_drain_and_a_shutdown_wait_for_the_work_that_is_done_before_a_node_leaves() {
    let world = simulated(4, 4).on_disk();
    let mut fleets = world.start_all(0..4).await;
    fleets[0].add_group::<Int>("g", 3).await.unwrap();
    let takes = Duration::from_secs(5);
    let done = Arc::new(AtomicUsize::new(0));
    for fleet in &fleets[2..] {
        let (done, endpoint) = (done.clone(), fleet.endpoint().clone());
        fleet.on_leave(move || {
            let (done, endpoint) = (done.clone(), endpoint.clone());
            async move {
                tokio::time::sleep(takes).await;
                let reached: BTreeSet<_> = endpoint.peers().into_iter().map(|peer| peer.name.to_string()).collect();
                assert!(reached.contains("n0"), "the node can still reach the others");
                done.fetch_add(1, Ordering::Relaxed);
            }
        });
    }
    let began = Instant::now();
    let gone = fleets.remove(3);
    within("drained", fleets[0].drain("n3")).await.unwrap();
    assert_eq!(done.load(Ordering::Relaxed), 1);
    assert!(began.elapsed() >= takes && began.elapsed() < takes * 2, "{:?}", began.elapsed());
    assert_eq!(within("failure", gone.failed()).await, NodeFailure::Removed);
    let began = Instant::now();
    gone.shutdown().await;
    assert!(began.elapsed() < takes, "a node that has left does not run the work");

    let leaving = fleets.remove(2);
    let began = Instant::now();
    leaving.shutdown().await;
    assert_eq!(done.load(Ordering::Relaxed), 2);
    assert!(began.elapsed() >= takes && began.elapsed() < takes * 2, "{:?}", began.elapsed());

    // If the work hangs, the shutdown stops waiting for it after a timeout.
    fleets[1].on_leave(std::future::pending);
    let began = Instant::now();
    fleets[1].shutdown().await;
    assert!(began.elapsed() >= MAX_WORK_BEFORE_SHUTDOWN && began.elapsed() < MAX_WORK_BEFORE_SHUTDOWN + takes);
    shutdown_all(fleets).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "long"]
async fn a_drain_that_was_cancelled_does_the_work_again_the_next_time() {
    let world = simulated(4, 4);
    let fleets = world.start_all(0..4).await;
    fleets[0].add_group::<Int>("g", 3).await.unwrap();
    assert_eq!(increment(&fleets[0], "g").await, 0);
    let (begun, go_on) = (Arc::new(AtomicUsize::new(0)), Arc::new(tokio::sync::Semaphore::new(0)));
    let (counted, waited) = (begun.clone(), go_on.clone());
    fleets[3].on_leave(move || {
        let (begun, go_on) = (counted.clone(), waited.clone());
        async move {
            begun.fetch_add(1, Ordering::Relaxed);
            go_on.acquire().await.unwrap().forget();
        }
    });
    fleets[0].begin_drain("n3").await.unwrap();
    eventually("the work has begun", || begun.load(Ordering::Relaxed) == 1).await;
    // Wait much longer than the replicas need to move off the node.
    tokio::time::sleep(Duration::from_secs(20)).await;
    assert!(fleets[3].store().replicas().is_empty(), "the replicas did not wait for the work");
    assert!(fleets[0].nodes().iter().any(|node| node.name == "n3"), "the node waited for the work");
    fleets[0].activate("n3").await.unwrap();
    go_on.add_permits(1);
    fleets[0].begin_drain("n3").await.unwrap();
    eventually("the work has begun again", || begun.load(Ordering::Relaxed) == 2).await;
    go_on.add_permits(1);
    within("drained", fleets[0].drained("n3")).await.unwrap();
    shutdown_all(fleets).await;
}
