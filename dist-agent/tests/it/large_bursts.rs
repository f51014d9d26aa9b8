//! Tests a burst of large commands that takes longer than a quota's slots are valid.

use std::time::Duration;

use batched_comm::test_net::Link;
use dist_agent::modules::Json;
use dist_agent::modules::{Register, RegisterCommand};
use futures_util::future::join_all;
use tokio::time::Instant;

use crate::in_process::{Site, registry, stop_all};

const TIMEOUT: Duration = Duration::from_secs(60);
const DELAY: Duration = Duration::from_millis(150);
const COMMANDS: usize = 40;
const BYTES: usize = 900_000;

#[tokio::test(start_paused = true)]
#[ignore = "long"]
async fn large_commands_that_wait_long_for_new_agents_are_logged_once() {
    let site = Site::new(1, 1).on_disk();
    site.world.net().set_default_link(Link::with_delay(DELAY..DELAY));
    let nodes = site.start_all(|_| registry::<Register>()).await;
    nodes[0].agents.quotas().put("acme", None, TIMEOUT).await.unwrap();
    let client = site.client("far").await;
    let set = async |number: usize| {
        let register = client.agent::<Register>("acme", &number.to_string()).unwrap();
        register.command(RegisterCommand::Set(Json::String("x".repeat(BYTES)))).timeout(TIMEOUT).await.unwrap();
    };
    // The first command opens the connection's congestion window.
    set(COMMANDS).await;
    let logged = || nodes[0].kv.fleet().store().log_stats().bytes;
    let (before, began) = (logged(), Instant::now());
    join_all((0..COMMANDS).map(set)).await;
    let (copies, took) = ((logged() - before) as f64 / (COMMANDS * BYTES) as f64, began.elapsed());
    println!("{copies:.2} copies in {took:?}");
    assert!(took > Duration::from_secs(8), "the link is too fast for slots to expire: {took:?}");
    assert!(copies < 1.3, "{copies}");
    client.shutdown().await;
    stop_all(nodes).await;
}
