//! Tests that commands get the right time when the members' time reports are slow or missing. A command whose time is
//! too early would shorten the lease that it grants. All machines' clocks are right, and the tests use virtual time.

use std::time::Duration;

use rafted_value::encoded::encode_command;
use rafted_value::{Clock, Context, TokioClock};
use tokio::time::sleep;

use crate::cluster::{Cluster, Command, GROUP, Journal, TIMEOUT, eventually};

const THREE: [&str; 3] = ["n1", "n2", "n3"];
const TOLERANCE_MILLIS: u64 = 5;

/// Sends a command without an id, because an id would contain the machine's real time.
async fn add(cluster: &Cluster, node: &str) {
    let command = encode_command::<Journal>(&Command::Add(1), None, 0).unwrap();
    cluster.client(node).command(GROUP, command, TIMEOUT).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_new_leader_without_time_reports_does_not_stamp_commands_in_the_past() {
    let clock = TokioClock::default();
    let cluster = Cluster::in_virtual_time(&THREE, clock.clone()).await;
    cluster.lead("n1").await;
    add(&cluster, "n1").await;
    sleep(Duration::from_secs(10)).await;

    // n2 applies the second command a minute late. So the last stamp that it knows is a minute older than it seems.
    cluster.hub.isolate("n2", &THREE);
    add(&cluster, "n1").await;
    sleep(Duration::from_secs(60)).await;
    cluster.hub.heal();
    eventually("n2 catches up", || cluster.local("n2").len() == 2).await;

    cluster.hub.delay_time_reports(Duration::from_secs(1));
    cluster.lead("n2").await;
    let sent = clock.wall().as_millis();
    add(&cluster, "n2").await;
    let read = |_: &Journal, context: &Context<'_>| context.log_time().as_millis();
    let stamp = cluster.nodes["n2"].replica.read_local(read).unwrap();
    assert!(stamp + TOLERANCE_MILLIS >= sent, "the stamp is {} ms before the command was sent", sent - stamp);
    cluster.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn slow_time_reports_do_not_move_a_nodes_time() {
    let clock = TokioClock::default();
    let cluster = Cluster::in_virtual_time(&THREE, clock.clone()).await;
    cluster.hub.delay_time_reports(Duration::from_millis(280));
    cluster.lead("n1").await;
    add(&cluster, "n1").await;
    sleep(Duration::from_secs(10)).await;
    for (name, node) in &cluster.nodes {
        let off = node.store.clock().wall().as_millis().abs_diff(clock.wall().as_millis());
        assert!(off <= TOLERANCE_MILLIS, "{name} is {off} ms off");
    }
    cluster.shutdown().await;
}
