//! Tests how nodes bootstrap a new cluster.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use futures_util::future::join_all;

use crate::harness::{Int, all_ready, eventually, increment, real, shutdown_all, simulated, value, within};

fn clusters(fleets: &[raft_fleet::Fleet]) -> BTreeSet<u128> {
    fleets.iter().map(|fleet| fleet.store().node().cluster.unwrap().id).collect()
}

#[tokio::test(start_paused = true)]
async fn one_node_alone_is_a_cluster() {
    let world = simulated(1, 1);
    let fleet = world
        .place(raft_fleet::Fleet::builder("n0"))
        .listen(world.address(0))
        .identity(world.identity("n0"))
        .in_memory()
        .register::<Int>("int")
        .unwrap()
        .start()
        .await
        .unwrap();
    within("ready", fleet.ready()).await.unwrap();
    fleet.add_group::<Int>("g", 3).await.unwrap();
    assert_eq!(increment(&fleet, "g").await, 0);
    shutdown_all(vec![fleet]).await;
}

#[tokio::test(start_paused = true)]
async fn three_and_five_nodes_that_start_at_the_same_instant_are_one_cluster() {
    for count in [3, 5] {
        let world = simulated(count, count as usize);
        let fleets = world.start_all(0..count as usize).await;
        assert_eq!(clusters(&fleets).len(), 1);
        for fleet in &fleets {
            eventually("all nodes are known", || fleet.nodes().len() == count as usize).await;
        }
        shutdown_all(fleets).await;
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "long"]
async fn twelve_nodes_that_join_at_the_same_instant_are_one_cluster() {
    for expect in [3, 12] {
        let world = simulated(expect, 12).zones(3);
        let fleets = join_all((0..12).map(|node| world.start(node))).await;
        all_ready(&fleets).await;
        assert_eq!(clusters(&fleets).len(), 1);
        for fleet in &fleets {
            eventually("all nodes are known", || fleet.nodes().len() == 12).await;
        }
        fleets[11].add_group::<Int>("g", 3).await.unwrap();
        assert_eq!(increment(&fleets[5], "g").await, 0);
        assert_eq!(value(&fleets[7], "g").await, 1);
        shutdown_all(fleets).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_bootstrap_goes_on_where_a_crash_of_the_initiator_left_it() {
    let world = real(3, 3).on_disk();
    let initiator = world.start(0).await;
    let other = world.start(1).await;
    let promised = || other.store().node().cluster;
    let cluster = eventually("the other node stores the cluster's id", promised).await;
    within("shutdown", initiator.shutdown()).await;
    drop(initiator);
    let mut fleets = world.start_all([0, 2]).await;
    fleets.push(other);
    within("ready", fleets[2].ready()).await.unwrap();
    assert_eq!(clusters(&fleets), BTreeSet::from([cluster.id]));
    shutdown_all(fleets).await;
}

/// Waits until the message from `Fleet::waits_for` contains all of `words`.
async fn await_reason(fleet: &raft_fleet::Fleet, words: &[&str]) {
    let is_said = || {
        let reason = fleet.waits_for()?;
        words.iter().all(|word| reason.contains(word)).then_some(())
    };
    eventually(&format!("{} reports {words:?}", fleet.name()), is_said).await;
}

#[tokio::test(start_paused = true)]
async fn waiting_nodes_report_missing_nodes_and_differing_settings() {
    let world = simulated(3, 3);
    let n0 = world.start(0).await;
    let n1 = world.start(1).await;
    let missing = ["creates the cluster when 3 nodes are there", "So far: n0, n1", "Start the others"];
    await_reason(&n0, &missing).await;
    await_reason(&n1, &missing).await;
    let joiner = world.place(raft_fleet::Fleet::builder("n2")).listen(world.address(2)).identity(world.identity("n2"));
    let joiner = joiner.seeds(vec![world.address(0)]).in_memory().start().await.unwrap();
    await_reason(&n0, &["n2 has no FleetBuilder::bootstrap_expect"]).await;
    await_reason(&joiner, &["n2 waits until n0 has created the cluster"]).await;
    shutdown_all(vec![joiner]).await;
    let n2 = world.start(2).await;
    for fleet in [&n0, &n1, &n2] {
        within("ready", fleet.ready()).await.unwrap();
        assert_eq!(fleet.waits_for(), None);
    }
    shutdown_all(vec![n0, n1, n2]).await;

    let world = simulated(2, 2);
    let mut fleets = Vec::new();
    for node in 0..2 {
        fleets.push(world.builder(node).bootstrap_node("N0").start().await.unwrap());
    }
    await_reason(&fleets[0], &["waits for N0", "those that answer are n1", "correct FleetBuilder::bootstrap_node"])
        .await;
    shutdown_all(fleets).await;
}

#[tokio::test(start_paused = true)]
async fn a_node_that_restarts_says_which_nodes_its_cluster_lacks() {
    let world = simulated(3, 3).on_disk();
    shutdown_all(world.start_all(0..3).await).await;
    let alone = world.start(1).await;
    await_reason(&alone, &["waits for a majority of n0, n1, n2", "n0, n2 do not answer", "Start at least 1"]).await;
    let other = world.start(2).await;
    for fleet in [&alone, &other] {
        within("ready", fleet.ready()).await.unwrap();
        assert_eq!(fleet.waits_for(), None);
    }
    shutdown_all(vec![alone, other]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_first_seed_may_be_another_address_of_its_machine() {
    if std::net::UdpSocket::bind("127.0.0.2:0").is_err() {
        println!("skipped, because this machine has only one loopback address, as is usual on macOS");
        return;
    }
    let world = real(2, 2);
    let first = (Ipv4Addr::new(127, 0, 0, 2), world.address(0).port()).into();
    let mut fleets = Vec::new();
    for node in 0..2 {
        let builder = world.builder(node).listen((Ipv4Addr::UNSPECIFIED, world.address(node).port()).into());
        let builder = builder.advertise(world.address(node)).seeds(vec![first, world.address(1)]);
        fleets.push(builder.start().await.unwrap());
    }
    all_ready(&fleets).await;
    assert_eq!(clusters(&fleets).len(), 1);
    shutdown_all(fleets).await;
}

#[tokio::test(start_paused = true)]
async fn a_node_with_a_new_disk_advises_a_call_that_lets_it_join() {
    let world = simulated(3, 3).on_disk();
    let mut fleets = world.start_all(0..3).await;
    shutdown_all(fleets.split_off(2)).await;
    std::fs::remove_dir_all(world.directory(2)).unwrap();
    fleets.push(world.start(2).await);
    await_reason(&fleets[2], &["Fleet::remove_node(\"n2\")", "FleetBuilder::replace(true)"]).await;
    fleets[0].remove_node("n2").await.unwrap();
    within("ready", fleets[2].ready()).await.unwrap();
    shutdown_all(fleets).await;
}

#[tokio::test(start_paused = true)]
async fn a_program_has_its_own_flags_advised() {
    let advice = raft_fleet::Advice {
        bootstrap_expect: "--nodes",
        with_number: |flag, number| format!("{flag}={number}"),
        ..Default::default()
    };
    let world = simulated(3, 3).with(move |_, builder| builder.advice(advice));
    let fleets = vec![world.start(0).await, world.start(1).await];
    await_reason(&fleets[0], &["restart all nodes with --nodes=2"]).await;
    shutdown_all(fleets).await;
}
