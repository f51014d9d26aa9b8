//! Tests when replicas prefetch the rows of commands.

use std::time::Duration;

use super::group::{Group, eventually};
use super::value::{Order, PREFETCHED, Read};

#[tokio::test(start_paused = true)]
async fn after_slow_reads_the_leader_and_its_follower_prefetch() {
    let mut group = Group::start(&[true, true], 1_000).await;
    group.add(1).await;
    assert!(group.write(1, 1).await);
    eventually("the follower catches up", || group.nodes[1].steps() == Some(1)).await;
    assert!(PREFETCHED.take().is_empty(), "no read was slow");
    for node in &group.nodes {
        let table = node.replica().shared().table().unwrap();
        (0..4).for_each(|_| table.read_times().add(Duration::from_millis(5)));
    }
    let order = Order::Decide(Read::Get(0));
    assert_eq!(group.leader().command(order).await, Ok(1));
    eventually("the follower prefetches", || PREFETCHED.with_borrow(Vec::len) == 3).await;
    assert_eq!(PREFETCHED.take(), [order, Order::Decided(1), Order::Decided(1)]);
}
