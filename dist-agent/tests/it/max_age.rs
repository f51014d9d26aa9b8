//! Tests reads that allow an old answer: in the library, over HTTP and with `ctl`.

use std::net::SocketAddr;
use std::time::Duration;

use dist_agent::{Agent, AgentError, AgentId, Agents, Outcome, messages};
use futures_util::future::join_all;
use tokio::time::{Instant, interval};

use crate::in_process::{Node, Site, cluster, registry};
use crate::support::{Cluster, START, run, until};

const MAX_AGE: Duration = Duration::from_secs(8);

messages! {
    pub struct Number { value: u64 }
}

impl Agent for Number {
    const MODULE: &'static str = "number";
    type Command = u64;
    type Reply = ();
    type Query = ();
    type Answer = u64;

    fn handle_command(_: &AgentId, _: Option<&Self>, value: u64) -> Outcome<Self, ()> {
        Outcome::set(Self { value }, ())
    }

    fn handle_query(&self, _: &AgentId, (): ()) -> u64 {
        self.value
    }
}

async fn set(agents: &Agents, value: u64) {
    agents.agent::<Number>("default", "n").unwrap().command(value).timeout(START).await.unwrap();
}

async fn read(agents: &Agents) -> Result<u64, AgentError> {
    agents.agent::<Number>("default", "n").unwrap().query(()).max_age(MAX_AGE).timeout(Duration::from_millis(200)).await
}

#[tokio::test(start_paused = true)]
#[ignore = "long"]
async fn without_a_majority_queries_continue_for_half_of_the_age_and_then_fail() {
    let site = Site::new(3, 1);
    let nodes = site.start_all(|_| registry::<Number>()).await;
    let client = site.client("app").await;
    set(&client, 1).await;
    let readers: Vec<&Agents> = nodes.iter().map(|node| &node.agents).chain([&client]).collect();
    let read_all = || join_all(readers.iter().map(|agents| read(agents)));
    // The first query caches two things: the quota, and a confirmation that the replica is up to date. Keep querying
    // until both have nearly expired.
    let (mut ticks, began) = (interval(Duration::from_millis(250)), Instant::now());
    while began.elapsed() < MAX_AGE * 7 / 8 {
        ticks.tick().await;
        assert_eq!(read_all().await, vec![Ok(1); readers.len()]);
    }
    let addresses: Vec<SocketAddr> = nodes.iter().map(|node| node.kv.fleet().endpoint().local_address()).collect();
    (0..3).for_each(|at| site.world.net().cut(addresses[at], addresses[(at + 1) % 3]));
    let lost = Instant::now();
    while lost.elapsed() < MAX_AGE * 5 / 4 {
        ticks.tick().await;
        let waited = lost.elapsed();
        for answer in read_all().await {
            match answer {
                Ok(value) => assert!(value == 1 && waited <= MAX_AGE, "an answer after {waited:?}"),
                Err(AgentError::NotHappened { .. }) if waited >= MAX_AGE / 2 => {}
                Err(error) => panic!("after {waited:?}: {error}"),
            }
        }
    }
    site.world.net().heal_all();
    client.shutdown().await;
    join_all(nodes.into_iter().map(Node::stop)).await;
}

#[tokio::test(start_paused = true)]
async fn nodes_that_got_no_reads_before_answer_without_a_majority() {
    let site = Site::new(3, 1);
    let nodes = site.start_all(|_| registry::<Number>()).await;
    let read_within = async |node: &Node, seconds| {
        node.agents.agent::<Number>("default", "n").unwrap().query(()).max_age(Duration::from_secs(seconds)).await
    };
    set(&nodes[0].agents, 7).await;
    // The sleeps advance virtual time. The shard hibernates, and then only the first node gets a read.
    tokio::time::sleep(Duration::from_secs(20)).await;
    assert_eq!(read_within(&nodes[0], 15).await, Ok(7));
    tokio::time::sleep(Duration::from_secs(1)).await;
    let addresses: Vec<SocketAddr> = nodes.iter().map(|node| node.kv.fleet().endpoint().local_address()).collect();
    (0..3).for_each(|at| site.world.net().cut(addresses[at], addresses[(at + 1) % 3]));
    assert_eq!(join_all(nodes.iter().map(|node| read_within(node, 15))).await, vec![Ok(7); 3]);
    for too_old in join_all(nodes.iter().map(|node| read_within(node, 1))).await {
        assert!(matches!(too_old, Err(AgentError::NotHappened { .. })), "{too_old:?}");
    }
    site.world.net().heal_all();
    join_all(nodes.into_iter().map(Node::stop)).await;
}

#[tokio::test(start_paused = true)]
async fn a_query_notices_in_time_that_its_quota_was_replaced_or_deleted() {
    let nodes = cluster::<Number>(2, 1).await;
    let (writer, reader) = (&nodes[0].agents, &nodes[1].agents);
    set(writer, 1).await;
    assert_eq!(read(reader).await, Ok(1));
    writer.quotas().delete("default", START).await.unwrap();
    writer.quotas().put("default", None, START).await.unwrap();
    set(writer, 2).await;
    // The sleeps advance virtual time.
    tokio::time::sleep(Duration::from_millis(500)).await;
    assert_eq!(read(reader).await, Ok(2), "the reader still has the deleted quota in its cache");
    writer.quotas().delete("default", START).await.unwrap();
    tokio::time::sleep(MAX_AGE).await;
    assert_eq!(read(reader).await, Err(AgentError::QuotaNotFound { quota: "default".into() }));
    join_all(nodes.into_iter().map(Node::stop)).await;
}

#[test]
#[ignore = "long"]
fn the_last_node_answers_reads_that_allow_an_old_value() {
    let mut cluster = Cluster::start(3, true, &[]);
    let client = cluster.client(0).clone();
    client.put_quota("q", "null");
    client.command("counter/c", r#"{"add": 7}"#).expect(200);
    let policy = br#"{"min_shards": 1, "max_shards": 1}"#;
    client.send("PUT", "/v1/keyspaces/demo", &[("X-Timeout-Ms", "25000")], Some(policy)).expect(201);
    client.put("/v1/kv/demo/k", "hello").expect(204);
    let both = |max_age: &str, timeout: &str| {
        let headers = [("X-Max-Age-Ms", max_age), ("X-Timeout-Ms", timeout)];
        let query = client.send("POST", "/v1/agents/q/counter/c/query", &headers, Some(br#""get""#));
        [client.send("GET", "/v1/kv/demo/k", &headers, None), query]
    };
    for wrong in ["", "-1", "1.5", "5s", "NaN", "86400001", "99999999999999999999"] {
        both(wrong, "5000").into_iter().for_each(|answer| drop(answer.expect_error(400, "invalid_request")));
    }
    for allowed in ["0", "86400000"] {
        both(allowed, "25000").into_iter().for_each(|answer| drop(answer.expect(200)));
    }

    cluster.nodes[1..].iter_mut().for_each(|node| node.kill());
    until(START, "answers are too old", || both("1500", "100").iter().all(|answer| answer.status == 503).then_some(()));
    both("0", "100").into_iter().for_each(|answer| drop(answer.expect_error(503, "no_leader")));
    client.get("/readyz").expect_error(503, "not_ready");
    let address = client.address.to_string();
    let ctl = |line: &str| run(&["ctl", "--http", &address].into_iter().chain(line.split(' ')).collect::<Vec<_>>());
    assert_eq!(ctl("get demo k --max-age 1h"), (0, "hello".to_owned()));
    assert_eq!(ctl("query q counter c get --max-age 1h"), (0, "7\n".to_owned()));
    client.send("GET", "/v1/kv/demo/none", &[("X-Max-Age-Ms", "3600000")], None).expect_error(404, "key_not_found");
    for (wrong, reason) in [("25h", "at most 24h"), ("-1s", "whole number"), ("5", "whole number")] {
        let (code, text) = ctl(&format!("get demo k --max-age {wrong}"));
        assert!(code == 2 && text.contains(reason), "{text}");
    }
}
