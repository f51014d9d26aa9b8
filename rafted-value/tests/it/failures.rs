//! Tests that a group keeps working while a minority of its members is down, and what happens when it loses its
//! majority.

use std::time::Duration;

use rafted_value::encoded::encode_command;
use rafted_value::{Clock, CommandError, Role, TokioClock};

use crate::cluster::{Cluster, Command, GROUP, Journal, TIMEOUT, eventually, wall};

const NAMES: [&str; 7] = ["n1", "n2", "n3", "n4", "n5", "n6", "n7"];

/// Sends a command, and waits only a short time for its outcome.
async fn add_briefly(cluster: &Cluster, here: &str, n: i64) -> Result<(), CommandError> {
    let open = cluster.session.open(wall(), TIMEOUT).await;
    let bytes = encode_command::<Journal>(&Command::Add(n), Some(open.id()), 0).unwrap();
    cluster.client(here).command(GROUP, bytes, Duration::from_millis(600)).await.map(drop)
}

async fn tolerates(count: usize, failures: usize) {
    let names = &NAMES[..count];
    let cluster = Cluster::memory(names).await;
    cluster.add("n1", 0).await.unwrap();
    // Sort the leader first, so that it is among the members that fail.
    let leader = cluster.wait_leader().await;
    let mut order: Vec<&str> = names.to_vec();
    order.sort_by_key(|name| *name != leader);
    let (failing, rest) = order.split_at(failures);
    failing.iter().for_each(|name| cluster.hub.isolate(name, names));
    cluster.add(rest[0], 1).await.unwrap();
    assert_eq!(cluster.all(rest[1]).await.unwrap(), [0, 1], "{failures} of {count} members are down");
    let leads = || rest.iter().find(|name| cluster.nodes[**name].replica.status().role == Role::Leader);
    eventually("one of the remaining members leads", || leads().is_some()).await;
    let leader = *leads().unwrap();
    let one_more = rest.iter().find(|name| **name != leader).unwrap();
    cluster.hub.isolate(one_more, names);
    // The leader has lost its majority, but may not have noticed yet. If it still accepts the command, the outcome is
    // unknown.
    let lost = add_briefly(&cluster, leader, 2).await.unwrap_err();
    assert!(matches!(lost, CommandError::Unknown(_) | CommandError::NotHappened(_)), "{lost}");
    eventually("the leader steps down", || cluster.nodes[leader].replica.status().role != Role::Leader).await;
    let status = cluster.nodes[leader].replica.status();
    assert_eq!(status.leader, None, "the former leader must report no leader");
    let refused = add_briefly(&cluster, leader, 3).await.unwrap_err();
    // A read of a member's local value needs no majority, so it is answered immediately. The answer may be stale.
    for name in [leader, one_more] {
        let answer = cluster.any(name).await.unwrap();
        assert!(answer.starts_with(&[0, 1]), "{name} without a majority: {answer:?}");
    }
    cluster.hub.heal();
    cluster.add(leader, 4).await.unwrap();
    let all = cluster.all(one_more).await.unwrap();
    assert!(all.starts_with(&[0, 1]) && all.ends_with(&[4]), "an acknowledged command is missing: {all:?}");
    for (n, error) in [(2, lost), (3, refused)] {
        assert!(error.is_unknown() || !all.contains(&n), "{n} has run, but its caller got: {error}");
    }
    cluster.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn three_members_tolerate_one_failure() {
    tolerates(3, 1).await;
}

#[tokio::test(start_paused = true)]
async fn four_members_tolerate_one_failure() {
    tolerates(4, 1).await;
}

#[tokio::test(start_paused = true)]
async fn five_members_tolerate_two_failures() {
    tolerates(5, 2).await;
}

#[tokio::test(start_paused = true)]
async fn six_members_tolerate_two_failures() {
    tolerates(6, 2).await;
}

#[tokio::test(start_paused = true)]
async fn seven_members_tolerate_three_failures() {
    tolerates(7, 3).await;
}

#[tokio::test(start_paused = true)]
async fn a_command_that_waits_for_a_silent_leader_follows_its_successor() {
    // The client asks n2 first. That node either answers as the new leader, or names the new leader.
    for successor in ["n2", "n3"] {
        let clock = TokioClock::default();
        let cluster = Cluster::in_virtual_time(&NAMES[..3], clock.clone()).await;
        cluster.lead("n1").await;
        cluster.hub.silence("client", "n1");
        let open = cluster.session.open(clock.wall(), TIMEOUT).await;
        let bytes = encode_command::<Journal>(&Command::Add(7), Some(open.id()), 0).unwrap();
        let replace_leader = async {
            tokio::time::sleep(Duration::from_secs(4)).await;
            assert_eq!(cluster.hub.sent("client", "n1"), 1, "a node that still leads gets no second copy");
            cluster.lead(successor).await;
        };
        let client = cluster.client("client");
        let (reply, ()) = tokio::join!(client.command(GROUP, bytes, Duration::from_secs(7)), replace_leader);
        assert!(reply.is_ok(), "{successor}: {reply:?}");
        assert_eq!(cluster.local(successor), [7]);
        cluster.shutdown().await;
    }
}
