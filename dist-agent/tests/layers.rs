//! The README's short tests: one for each layer, from the lowest to the highest. All layers that replicate lose a node.
//! They use the build of the README's first command, so they must not need another feature or crate.
#![allow(clippy::unwrap_used)]

#[allow(dead_code, unused_imports, reason = "the other tests use the rest")]
#[path = "it/support.rs"]
mod support;

use std::time::{Duration, Instant};

use batched_comm::{Address, Endpoint, Identity, Message, Request};
use fleet_workers::Workers;
use futures_util::future::join_all;
use quota::{Limiter, Rate, TakeError};
use raft_kv::{KeyedTypes, KeyedValue, Kv, Outcome, Policy};
use rafted_value::{Replica, Role, Store, Value};
use testkit::fleet::{DEADLINE, World, crash, eventually, shutdown_all, within};

use self::support::{Cluster, START, free_udp, until};

batched_comm::messages! {
    struct Double(u32);
}

impl Message for Double {
    const TYPE: u32 = 1;
}

impl Request for Double {
    type Reply = u32;
}

rafted_value::messages! {
    #[derive(Default)]
    struct Sum(u64);
}

impl Value for Sum {
    type Command = u64;
    type Reply = u64;
    type Query = ();
    type Answer = u64;

    fn command(&mut self, amount: u64) -> u64 {
        self.0 += amount;
        self.0
    }

    fn query(&self, (): ()) -> u64 {
        self.0
    }
}

impl KeyedValue for Sum {
    const NAME: &'static str = "sum";
    type Command = u64;
    type Reply = u64;
    type Query = ();
    type Answer = u64;

    fn command(current: Option<&Self>, _: &str, amount: u64) -> Outcome<Self, u64> {
        let sum = current.map_or(0, |sum| sum.0) + amount;
        Outcome::set(Self(sum), sum)
    }

    fn query(&self, _: &str, (): ()) -> u64 {
        self.0
    }
}

#[test]
fn quota_refuses_a_burst_until_its_bucket_has_refilled() {
    let retry_after = Duration::from_millis(100);
    let (limiter, now) = (Limiter::new(Rate::new(retry_after, 2).unwrap()), Instant::now());
    let take = |key, time| limiter.take_at(key, 1, limiter.rate(), time).map(drop);
    assert_eq!([(); 3].map(|()| take("ann", now)), [Ok(()), Ok(()), Err(TakeError::Wait { retry_after })]);
    assert_eq!((take("bob", now), take("ann", now + retry_after)), (Ok(()), Ok(())));
}

#[tokio::test]
async fn batched_comm_gives_each_of_many_calls_its_own_reply() {
    let ca = Identity::in_memory_ca().unwrap();
    let bind = |name| Endpoint::bind(([127, 0, 0, 1], 0).into(), ca.issue(name).unwrap());
    let (caller, server) = (bind("n1").await.unwrap(), bind("n2").await.unwrap());
    let mut calls = server.typed_mailbox::<Double>("doubler", 1_000).unwrap();
    tokio::spawn(async move {
        while let Some((_, Double(number), reply)) = calls.recv().await {
            reply.reply_waiting(&(2 * number)).await.unwrap();
        }
    });
    caller.set_peer(server.name(), vec![server.local_address()]);
    let doubler = Address::new(server.name(), "doubler").unwrap();
    let call = async |number| caller.call(&doubler, &Double(number), DEADLINE).await.unwrap();
    assert_eq!(join_all((0..500).map(call)).await, Vec::from_iter((0..500).map(|number| 2 * number)));
    tokio::join!(caller.shutdown(), server.shutdown());
}

#[tokio::test(flavor = "multi_thread")]
async fn rafted_value_keeps_its_value_when_the_leader_stops() {
    let (ca, members) = (Identity::in_memory_ca().unwrap(), ["n1", "n2", "n3"].map(|name| (name, free_udp())));
    let mut nodes = Vec::new();
    for (name, address) in members {
        let (endpoint, store) = (Endpoint::bind(address, ca.issue(name).unwrap()).await.unwrap(), Store::memory(name));
        let builder = members.iter().fold(Replica::<Sum>::builder("sum"), |all, (name, at)| all.member(name, *at));
        nodes.push((builder.start(&store, &endpoint).await.unwrap(), endpoint, store));
    }
    within("a leader", nodes[0].0.ready()).await.unwrap();
    assert_eq!(nodes[0].0.command(5).timeout(DEADLINE).await.unwrap(), 5);
    let leader = eventually("a leader", || nodes.iter().position(|node| node.0.status().role == Role::Leader)).await;
    let (replica, endpoint, _store) = nodes.remove(leader);
    endpoint.shutdown().await;
    replica.shutdown().await;
    assert_eq!(nodes[0].0.command(2).timeout(DEADLINE).await.unwrap(), 7);
    assert_eq!(nodes[1].0.query(()).timeout(DEADLINE).await.unwrap(), 7);
    join_all(nodes.iter().map(|node| node.0.shutdown())).await;
}

#[tokio::test(start_paused = true)]
async fn raft_fleet_keeps_its_groups_when_a_node_crashes() {
    let world = World::new(3).with(|_, builder| builder.group_type::<Sum>("sum"));
    let mut fleets = world.start_all(0..3).await;
    let groups = [("a", 1), ("b", 2), ("c", 3)];
    for (group, amount) in groups {
        fleets[0].add_group::<Sum>(group, 3).await.unwrap();
        assert_eq!(fleets[0].group::<Sum>(group).command(amount).await.unwrap(), amount);
    }
    crash(fleets.remove(0)).await;
    for (group, amount) in groups {
        assert_eq!(fleets[0].group::<Sum>(group).command(10).timeout(DEADLINE).await.unwrap(), amount + 10);
    }
    shutdown_all(fleets).await;
}

#[tokio::test(start_paused = true)]
async fn fleet_workers_answers_again_after_a_worker_has_panicked() {
    let workers = Workers::new();
    let pool = workers.make_pool("dividers", 1, |divisor: u32| async move { 12 / divisor }).await.unwrap();
    assert_eq!(pool.ask_one(3).await.unwrap(), 4);
    assert!(pool.ask_one(0).await.is_err());
    let answer = testkit::fleet::WAIT.until("an answer", async || pool.ask_one(4).await.ok()).await;
    assert_eq!(answer, 3);
    workers.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn raft_kv_keeps_its_keys_when_shards_split_and_a_node_crashes() {
    let types = || KeyedTypes::new().with::<Sum>();
    let world = World::new(3).with(move |_, builder| types().add_to(builder));
    let mut fleets = world.start_all(0..3).await;
    let nodes = Vec::from_iter(fleets.iter().map(|fleet| Kv::start(fleet.clone(), types())));
    join_all(nodes.iter().map(|kv| within("ready", kv.ready()))).await;
    let policy = |shards| Policy::builder().shards(shards).build().unwrap();
    nodes[0].put_keyspace("sums", Sum::NAME, policy(1..=1)).await.unwrap();
    let sums = nodes[1].keyspace::<Sum>("sums");
    for number in 0..40 {
        assert_eq!(sums.command(&format!("key {number}"), number).await.unwrap(), number);
    }
    nodes[0].put_keyspace("sums", Sum::NAME, policy(4..=4)).await.unwrap();
    let has_split = async || nodes[1].shards("sums").await.is_ok_and(|shards| shards.len() == 4);
    testkit::fleet::WAIT.until("four shards", has_split).await;
    crash(fleets.remove(0)).await;
    for number in 0..40 {
        assert_eq!(sums.command(&format!("key {number}"), 1).timeout(DEADLINE).await.unwrap(), number + 1);
    }
    shutdown_all(fleets).await;
}

#[test]
fn dist_agent_applies_each_command_once_while_each_node_is_killed_in_turn() {
    let mut cluster = Cluster::start(3, false, &[]);
    cluster.client(0).put_quota("q", "null");
    let add = |cluster: &Cluster, node: usize, key: &str| {
        let (path, headers) = ("/v1/agents/q/counter/c/command", [("Idempotency-Key", key)]);
        until(START, "a reply", || {
            let response = cluster.client(node).send("POST", path, &headers, Some(br#"{"add": 1}"#));
            if response.status == 200 { Ok(response.json()["reply"].clone()) } else { Err(response.error()) }
        })
    };
    for node in 0..3 {
        let (before, after) = (format!("before {node}"), format!("after {node}"));
        let reply = add(&cluster, node, &before);
        cluster.nodes[node].kill();
        assert_eq!(add(&cluster, node + 1, &before), reply, "a retry gets the first reply");
        assert_ne!(add(&cluster, node + 2, &after), reply);
        cluster.nodes[node].start();
        cluster.nodes[node].wait_until_ready();
        assert_eq!(cluster.client(node).query("counter/c", r#""get""#).expect(200).json()["answer"], 2 * node + 2);
    }
}
