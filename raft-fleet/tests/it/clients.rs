//! Tests of clients, which are not nodes of the fleet.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use raft_fleet::batched_comm::Identity;
use raft_fleet::rafted_value::CommandError;
use raft_fleet::rafted_value::error::NotHappened;
use raft_fleet::{Client, ClientError, Fleet, Group};
use rafted_value::requests::IdempotencyKey;
use tokio::task::JoinHandle;

use crate::harness::{
    DEADLINE, Int, IntCommand, World, crash, eventually, leader, shutdown_all, simulated, value, within,
};

async fn connect(world: &World, name: &str, seeds: &[usize]) -> Client {
    let seeds = seeds.iter().map(|seed| world.address(*seed)).collect();
    let connected = world.client(world.identity(name)).seeds(seeds).connect();
    within("the client connects", connected).await.unwrap()
}

/// Spawns a task that increments the group's counter until `stopped` is set. The task returns all replies.
fn count(group: Group<Int>, stopped: &Arc<AtomicBool>) -> JoinHandle<Vec<i64>> {
    let stopped = stopped.clone();
    tokio::spawn(async move {
        let mut answers = Vec::new();
        while !stopped.load(Ordering::Relaxed) {
            answers.push(group.command(IntCommand::Increment).timeout(DEADLINE).await.unwrap());
        }
        answers
    })
}

/// Checks that the clients together got each count from 0 upwards exactly once, and that the counter's final value
/// equals the number of replies.
async fn check(fleet: &Fleet, counting: Vec<JoinHandle<Vec<i64>>>) {
    let mut answers = Vec::new();
    for client in counting {
        answers.extend(within("the client finishes", client).await.unwrap());
    }
    answers.sort_unstable();
    assert_eq!(answers, (0..answers.len() as i64).collect::<Vec<_>>());
    assert_eq!(value(fleet, "g").await, answers.len() as i64);
}

fn clients_of(fleets: &[Fleet]) -> BTreeSet<String> {
    let peers = fleets.iter().flat_map(|fleet| fleet.endpoint().peers());
    peers.filter(|peer| peer.name.is_client()).map(|peer| peer.name.to_string()).collect()
}

#[tokio::test(start_paused = true)]
#[ignore = "long"]
async fn clients_count_once_while_a_leader_crashes_and_are_no_nodes() {
    let world = simulated(3, 3);
    let mut fleets = world.start_all(0..3).await;
    fleets[0].add_group::<Int>("g", 3).await.unwrap();
    // The first client uses a node's own certificate, and the other two clients share the certificate `app`.
    let clients =
        [connect(&world, "n0", &[0]).await, connect(&world, "app", &[1]).await, connect(&world, "app", &[2]).await];
    let stopped = Arc::new(AtomicBool::new(false));
    let counting: Vec<_> = clients.iter().map(|client| count(client.group("g"), &stopped)).collect();
    let counted = |least: i64| {
        let group = clients[0].group::<Int>("g");
        async move { while group.query(()).timeout(DEADLINE).await.unwrap() < least {} }
    };
    within("the counter reaches 50", counted(50)).await;
    let names: BTreeSet<_> = clients.iter().map(|client| client.name().to_string()).collect();
    assert_eq!(clients_of(&fleets), names);
    let leads = eventually("a leader", || leader(&fleets[0], "g")).await;
    crash(fleets.remove(leads[1..].parse().unwrap())).await;
    let before = clients[1].group::<Int>("g").query(()).timeout(DEADLINE).await.unwrap();
    within("the counter grows by another 50", counted(before + 50)).await;
    stopped.store(true, Ordering::Relaxed);
    check(&fleets[0], counting).await;
    for fleet in &fleets {
        assert_eq!(fleet.nodes().len(), 3, "{:?}", fleet.nodes());
    }
    let [first, second, third] = clients;
    drop(first);
    within("shutdown", second.shutdown()).await;
    eventually("two clients leave", || clients_of(&fleets) == [third.name().to_string()].into()).await;
    drop(third);
    eventually("the nodes forget the last client", || clients_of(&fleets).is_empty()).await;
    shutdown_all(fleets).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "long"]
async fn a_client_goes_on_when_all_seeds_have_left_and_others_have_come() {
    let world = simulated(2, 5);
    let mut old = world.start_all(0..2).await;
    old[0].add_group::<Int>("g", 3).await.unwrap();
    let client = connect(&world, "app", &[0, 1]).await;
    let stopped = Arc::new(AtomicBool::new(false));
    let counting = vec![count(client.group("g"), &stopped), count(client.group("g"), &stopped)];
    // Add three nodes. They are not among the client's seeds, so the client must learn their addresses from the
    // cluster.
    let new = world.start_all(2..5).await;
    for (node, fleet) in old.drain(..).enumerate() {
        within("a drain", new[0].drain(&world.name(node))).await.unwrap();
        within("shutdown", fleet.shutdown()).await;
    }
    let left = client.group::<Int>("g").query(()).timeout(DEADLINE).await.unwrap();
    new[0].add_group::<Int>("later", 3).await.unwrap();
    assert_eq!(client.group::<Int>("later").command(IntCommand::Increment).timeout(DEADLINE).await, Ok(0));
    within("the client continues to count", async { while value(&new[0], "g").await < left + 50 {} }).await;
    stopped.store(true, Ordering::Relaxed);
    check(&new[1], counting).await;
    within("shutdown", client.shutdown()).await;
    shutdown_all(new).await;
}

#[tokio::test(start_paused = true)]
async fn a_client_that_comes_to_no_cluster_says_why_and_what_to_do() {
    let (one, other) = (simulated(1, 2), simulated(1, 1));
    let fleets = one.start_all([0]).await;
    let failed = async |identity: Identity, seeds, timeout| {
        let builder = one.client(identity).seeds(seeds).connect_timeout(timeout);
        within("an error", builder.connect()).await.unwrap_err()
    };
    let error = failed(one.identity("app"), vec![], DEADLINE).await;
    assert!(matches!(error, ClientError::NoSeeds), "{error}");
    // No node listens at the second address of this world.
    let error = failed(one.identity("app"), vec![one.address(1)], Duration::from_millis(700)).await;
    assert!(matches!(error, ClientError::NoAnswer { .. }), "{error}");
    let text = error.to_string();
    assert!(
        text.contains(&format!("{} does not answer", one.address(1))) && text.contains("start the nodes"),
        "{text}"
    );
    // The error must come without waiting for the connect timeout, which is set beyond the test's deadline here.
    let error = failed(other.identity("app"), vec![one.address(0)], DEADLINE * 2).await;
    assert!(matches!(error, ClientError::Untrusted { .. }), "{error}");
    let text = error.to_string();
    assert!(text.contains(&one.address(0).to_string()) && text.contains("issue the client a certificate"), "{text}");
    shutdown_all(fleets).await;
}

#[tokio::test(start_paused = true)]
async fn seeds_of_two_clusters_are_refused_and_a_missing_group_fails_immediately() {
    // Both clusters have the same CA, so only their ids tell them apart. Neither node learns of the other.
    let world = simulated(1, 2);
    let alone = async |node: usize| {
        let fleet = world.builder(node).seeds(vec![world.address(node)]).start().await.unwrap();
        within("ready", fleet.ready()).await.unwrap();
        fleet
    };
    let (one, other) = (alone(0).await, alone(1).await);
    let seeds = vec![world.address(0), world.address(1)];
    let error = within("an error", async {
        loop {
            match world.client(world.identity("app")).seeds(seeds.clone()).connect().await {
                Err(error) => break error,
                // Try again. If one seed answers much later than the other, the client connects without noticing the
                // second cluster.
                Ok(client) => client.shutdown().await,
            }
        }
    });
    let error = error.await;
    assert!(matches!(error, ClientError::SeveralClusters { .. }), "{error}");
    let client = connect(&world, "app", &[1]).await;
    let error = client.group::<Int>("missing").command(IntCommand::Increment).timeout(DEADLINE).await.unwrap_err();
    assert!(matches!(error, CommandError::NotHappened(NotHappened::Stopped { .. })), "{error}");
    shutdown_all(vec![one, other]).await;
}

#[tokio::test(start_paused = true)]
async fn a_client_that_is_there_before_its_cluster_waits_for_it() {
    let world = simulated(1, 1);
    let connecting = world.client(world.identity("app")).seeds(vec![world.address(0)]).connect_timeout(DEADLINE);
    let (client, fleets) = tokio::join!(connecting.connect(), world.start_all([0]));
    let client = client.unwrap();
    fleets[0].add_group::<Int>("g", 1).await.unwrap();
    assert_eq!(client.group::<Int>("g").command(IntCommand::Increment).timeout(DEADLINE).await, Ok(0));
    shutdown_all(fleets).await;
}

#[tokio::test(start_paused = true)]
async fn a_restarted_client_retries_with_its_idempotency_key() {
    let world = simulated(1, 1);
    let fleets = world.start_all(0..1).await;
    fleets[0].add_group::<Int>("g", 1).await.unwrap();
    let expires = std::time::SystemTime::now() + Duration::from_secs(3_600);
    for (key, reply) in [("a", 0), ("b", 1), ("a", 0)] {
        let client = connect(&world, "app", &[0]).await;
        let command =
            client.group::<Int>("g").command(IntCommand::Increment).run_once(IdempotencyKey::until(key, expires));
        assert_eq!(command.timeout(DEADLINE).await, Ok(reply));
        within("shutdown", client.shutdown()).await;
    }
    assert_eq!(value(&fleets[0], "g").await, 2);
    shutdown_all(fleets).await;
}
