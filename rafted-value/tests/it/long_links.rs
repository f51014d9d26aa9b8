//! Tests a group whose members are far apart. The tests use virtual time.

use std::time::Duration;

use batched_comm::test_net::TestNet;
use futures_util::future::join_all;
use rafted_value::encoded::encode_command;
use rafted_value::requests::ClientSession;
use rafted_value::{Clock, Role, TokioClock};
use tokio::time::{Instant, sleep};

use crate::cluster::{Cluster, Command, GROUP, Journal, TIMEOUT};
use crate::large_commands::{DELAY, slow_group};

#[tokio::test(start_paused = true)]
async fn a_command_does_not_wait_for_the_round_trip_of_an_earlier_one() {
    const COMMANDS: u32 = 100;
    let (net, round_trip) = (TestNet::new(1), 2 * DELAY);
    let members = slow_group(&net).await;
    let replicas = || members.iter().map(|(replica, ..)| replica);
    for replica in replicas() {
        replica.command(String::new()).timeout(TIMEOUT).await.unwrap();
    }
    let leader = replicas().find(|replica| replica.status().role == Role::Leader).unwrap();
    let send = async |number| {
        sleep(round_trip / 25 * number).await;
        let began = Instant::now();
        leader.command("x".into()).timeout(TIMEOUT).await.unwrap();
        began.elapsed()
    };
    let mut times = join_all((0..COMMANDS).map(send)).await;
    times.sort();
    // Without pipelining, the median is at least one and a half round trips. The slowest commands prove nothing,
    // because the first ones may have to wait until the leader has renewed its lease.
    assert!(times[times.len() / 2] < round_trip.mul_f64(1.2), "{times:?}");
}

#[tokio::test(start_paused = true)]
async fn a_new_leader_accepts_a_command_before_its_first_heartbeat_is_answered() {
    let cluster = Cluster::in_virtual_time(&["n1", "n2", "n3"], TokioClock::default()).await;
    let command = || encode_command::<Journal>(&Command::Add(1), None, 0).unwrap();
    cluster.lead("n1").await;
    cluster.nodes["n1"].replica.propose(command(), TIMEOUT).await.unwrap();
    cluster.hub.delay_answers(Duration::from_millis(30));
    let successor = &cluster.nodes["n2"].replica;
    let first_command = async {
        let mut changes = successor.status_changes();
        while successor.status().role != Role::Leader && changes.changed().await {}
        successor.propose(command(), TIMEOUT).await
    };
    tokio::join!(cluster.lead("n2"), first_command).1.unwrap();
    assert_eq!(cluster.local("n2"), [1, 1]);
    cluster.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn commands_that_wait_for_a_silent_leader_share_one_check_for_its_successor() {
    const COMMANDS: usize = 100;
    let (clock, session) = (TokioClock::default(), ClientSession::random());
    let cluster = Cluster::in_virtual_time(&["n1", "n2", "n3"], clock.clone()).await;
    cluster.lead("n1").await;
    let client = cluster.client("outside");
    let add = async || {
        let open = session.open(clock.wall(), TIMEOUT).await;
        let command = encode_command::<Journal>(&Command::Add(1), Some(open.id()), 0).unwrap();
        client.command(GROUP, command, TIMEOUT).await.unwrap();
    };
    add().await;
    cluster.hub.silence("outside", "n1");
    let (began, before) = (Instant::now(), cluster.hub.sent("outside", "n3"));
    let replace_leader = async {
        sleep(Duration::from_millis(2_500)).await;
        let checks = cluster.hub.sent("outside", "n3") - before;
        assert!((1..10).contains(&checks), "{checks}");
        cluster.lead("n2").await;
    };
    tokio::join!(join_all((0..COMMANDS).map(|_| add())), replace_leader);
    assert!(began.elapsed() < Duration::from_secs(5), "{:?}", began.elapsed());
    assert_eq!(cluster.local("n2").len(), 1 + COMMANDS);
    cluster.shutdown().await;
}
