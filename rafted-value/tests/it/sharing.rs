//! Tests that concurrent requests are batched, so that they need only a few messages.

use rafted_value::encoded::{decode_answer, encode_command, encode_query};

use crate::cluster::{Cluster, Command, Journal, Query, TIMEOUT};

const THREE: [&str; 3] = ["n1", "n2", "n3"];
/// The limit on the heartbeat rounds for 1,000 concurrent queries. One round confirms the leadership for all queries
/// that arrived before it. Regular heartbeats count towards the limit too.
const MAX_ROUNDS: u64 = 100;
const CLIENTS: i64 = 256;
/// The maximum number of append requests to each follower. This includes requests with entries, commit notifications,
/// and one or two heartbeats.
const MAX_APPENDS: u64 = 16;

/// Returns how many requests the leader has sent to each follower.
fn sent(cluster: &Cluster, leader: &str) -> Vec<u64> {
    THREE.iter().filter(|name| **name != leader).map(|name| cluster.hub.sent(leader, name)).collect()
}

fn since(cluster: &Cluster, leader: &str, before: &[u64]) -> Vec<u64> {
    sent(cluster, leader).iter().zip(before).map(|(now, before)| now - before).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn queries_share_rounds_of_heartbeats() {
    let cluster = Cluster::memory(&THREE).await;
    cluster.add("n1", 1).await.unwrap();
    let leader = cluster.wait_leader().await;
    let before = sent(&cluster, &leader);
    let replica = &cluster.nodes[&leader].replica;
    let query = encode_query::<Journal>(&Query::All).unwrap();
    for answer in futures_util::future::join_all((0..1_000).map(|_| replica.read(query.clone(), TIMEOUT))).await {
        assert_eq!(decode_answer::<Journal>(&answer.unwrap()).unwrap(), [1]);
    }
    let rounds = since(&cluster, &leader, &before);
    let majority_was_asked = rounds.iter().any(|&rounds| rounds > 0);
    assert!(majority_was_asked && rounds.iter().all(|&rounds| rounds < MAX_ROUNDS), "{rounds:?} for 1,000 queries");
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn commands_of_many_clients_share_rounds_of_replication() {
    let cluster = Cluster::memory(&THREE).await;
    cluster.add("n1", 0).await.unwrap();
    let leader = cluster.wait_leader().await;
    let before = sent(&cluster, &leader);
    let replica = &cluster.nodes[&leader].replica;
    let command = |n| encode_command::<Journal>(&Command::Add(n), None, 0).unwrap();
    for outcome in futures_util::future::join_all((1..=CLIENTS).map(|n| replica.propose(command(n), TIMEOUT))).await {
        outcome.unwrap();
    }
    let appends = since(&cluster, &leader, &before);
    assert_eq!(cluster.local(&leader).len() as i64, CLIENTS + 1);
    assert!(appends.iter().all(|&appends| appends <= MAX_APPENDS), "{appends:?} for {CLIENTS} commands");
    cluster.shutdown().await;
}
