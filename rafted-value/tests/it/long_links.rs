//! Tests a group whose members are far apart. They use real QUIC on a simulated network, in virtual time.

use batched_comm::test_net::TestNet;
use futures_util::future::join_all;
use rafted_value::Role;
use tokio::time::{Instant, sleep};

use crate::cluster::TIMEOUT;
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
