//! Tests of commands that take long to send. The members use real QUIC on a simulated network, in virtual time. QUIC
//! sends at most 1 MiB per round trip, so a long round trip makes a link slow.

use std::net::SocketAddr;
use std::time::Duration;

use batched_comm::test_net::{Link, TestNet};
use batched_comm::{Endpoint, EndpointConfig, Identity};
use rafted_value::{GroupConfig, Replica, Role, Store, Value};

use crate::cluster::{TIMEOUT, eventually};

const NAMES: [&str; 3] = ["n1", "n2", "n3"];
const MAX_COMMAND_BYTES: usize = 4 << 20;
/// The one-way delay. With this delay, the largest command needs over a second to reach another member.
pub const DELAY: Duration = Duration::from_millis(150);

rafted_value::messages! {
    /// Counts the bytes of its commands.
    #[derive(Default)]
    pub struct Total { bytes: u64 }
}

impl Value for Total {
    type Command = String;
    type Reply = u64;
    type Query = ();
    type Answer = ();

    fn command(&mut self, text: String) -> u64 {
        self.bytes += text.len() as u64;
        self.bytes
    }

    fn query(&self, (): ()) {}
}

/// Starts a group in which a follower starts an election after 1.4 s without a heartbeat.
pub async fn slow_group(net: &TestNet) -> Vec<(Replica<Total>, Store, Endpoint)> {
    net.set_default_link(Link::with_delay(DELAY..DELAY));
    let ms = Duration::from_millis;
    let config = GroupConfig::builder().heartbeat(ms(340)).election(ms(680), ms(720));
    let config = config.max_command_bytes(MAX_COMMAND_BYTES).build().unwrap();
    let ca = Identity::in_memory_ca().unwrap();
    let placed = (1..).zip(NAMES).map(|(number, name)| (name, SocketAddr::from(([10, 0, 0, number], 1))));
    let mut members = Vec::new();
    for (name, address) in placed.clone() {
        let endpoint = Endpoint::bind_in(net, address, ca.issue(name).unwrap(), EndpointConfig::new()).await.unwrap();
        let builder = Replica::builder("total").config(config.clone());
        let builder = placed.clone().fold(builder, |builder, (name, address)| builder.member(name, address));
        let store = Store::memory_simulated(name);
        members.push((builder.start(&store, &endpoint).await.unwrap(), store, endpoint));
    }
    members
}

#[tokio::test(start_paused = true)]
async fn commands_that_queue_for_seconds_are_logged_once() {
    const COMMANDS: u64 = 8;
    let net = TestNet::new(1);
    let members = slow_group(&net).await;
    let replicas = || members.iter().map(|(replica, ..)| replica);
    for replica in replicas() {
        replica.command(String::new()).timeout(TIMEOUT).await.unwrap();
    }
    let leader = replicas().find(|replica| replica.status().role == Role::Leader).unwrap();
    let follower = replicas().find(|replica| replica.status().role != Role::Leader).unwrap();
    let (before, began) = (leader.status().last_log_index, tokio::time::Instant::now());

    let send = |_| follower.command("x".repeat(400_000)).timeout(TIMEOUT).into_future();
    assert!(futures_util::future::join_all((0..COMMANDS).map(send)).await.iter().all(Result::is_ok));
    assert!(began.elapsed() > Duration::from_millis(1_500), "the link is too fast: {:?}", began.elapsed());
    assert_eq!(leader.status().last_log_index, before.map(|index| index + COMMANDS));
}

#[tokio::test(start_paused = true)]
async fn a_command_on_a_slow_link_is_logged_once_and_causes_no_election() {
    let net = TestNet::new(1);
    let members = slow_group(&net).await;
    let replicas = || members.iter().map(|(replica, ..)| replica);
    for replica in replicas() {
        replica.command(String::new()).timeout(TIMEOUT).await.unwrap();
    }
    let leader = replicas().find(|replica| replica.status().role == Role::Leader).unwrap();
    let follower = replicas().find(|replica| replica.status().role != Role::Leader).unwrap();
    let before = leader.status();

    let text = "x".repeat(MAX_COMMAND_BYTES - 64);
    let reply = follower.command(text.clone()).timeout(TIMEOUT).await;
    assert_eq!(reply, Ok(text.len() as u64));
    let after = leader.status();
    assert_eq!(after.term, before.term, "the command must not delay the heartbeats");
    assert_eq!(
        after.last_log_index,
        before.last_log_index.map(|index| index + 1),
        "the command must not be sent again"
    );
    eventually("all members have the command", || {
        replicas().all(|replica| replica.status().last_log_index == after.last_log_index)
    })
    .await;
}
