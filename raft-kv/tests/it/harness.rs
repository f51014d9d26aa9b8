//! Starts and stops nodes with keyspaces, in the worlds of `testkit`.

use std::time::Duration;

use raft_kv::{Client, KeyedTypes, Keyspace, Kv, ShardId};
pub use testkit::fleet::World;

use crate::values::{List, Versions};

/// The timeout for each wait in a test.
pub const DEADLINE: Duration = Duration::from_secs(60);
testkit::waits!(DEADLINE, interval_ms = 20);

pub fn simulated(count: usize) -> World {
    World::new(count).fast().sleepy()
}

pub fn real(count: usize) -> World {
    World::real(count).fast().sleepy()
}

pub async fn start_with(world: &World, node: usize, types: KeyedTypes) -> Kv {
    let filter = std::env::var("RUST_LOG").unwrap_or_default();
    let _ = tracing_subscriber::fmt().with_env_filter(filter).with_test_writer().try_init();
    let fleet = testkit::fleet::start(&|| types.register(world.builder(node)).unwrap()).await;
    Kv::start(fleet, types)
}

pub async fn connect(world: &World, name: &str) -> Client {
    Client::new(world.connect(name).await)
}

pub async fn start_all(world: &World) -> Vec<Kv> {
    start_all_with(world, || KeyedTypes::new().with::<List>().with::<Versions>()).await
}

/// Starts all nodes with these types, and waits until each node is ready to serve keyspaces.
pub async fn start_all_with(world: &World, types: fn() -> KeyedTypes) -> Vec<Kv> {
    let mut nodes = Vec::new();
    for node in 0..world.count() {
        nodes.push(start_with(world, node, types()).await);
    }
    for kv in &nodes {
        within("ready", kv.ready()).await;
    }
    nodes
}

pub fn lists(kv: &Kv) -> Keyspace<List> {
    kv.keyspace("lists")
}

/// Returns the names of all shard groups that a node knows.
pub fn shard_groups(kv: &Kv) -> Vec<String> {
    let groups = kv.fleet().groups().into_iter().map(|group| group.name);
    groups.filter(|name| ShardId::of_group(name).is_some()).collect()
}

pub async fn stop(kv: Kv) {
    within("shutdown", async {
        kv.shutdown().await;
        kv.fleet().shutdown().await;
    })
    .await;
}

pub async fn stop_all(nodes: Vec<Kv>) {
    for kv in nodes {
        stop(kv).await;
    }
}
