//! Tests the expiry of keys, using the HTTP routes of three nodes. The nodes use a simulated network and virtual time.

use std::net::SocketAddr;
use std::sync::Arc;

use axum::Router;
use axum::body::{Body, to_bytes};
use axum::extract::Request;
use batched_comm::Identity;
use batched_comm::test_net::{Link, TestNet};
use checked_locks::Published;
use dist_agent_backup::format::Block;
use dist_agent_core::agents::Agents;
use dist_agent_core::agents::keys::KeysError;
use dist_agent_core::blob::Blob;
use dist_agent_json::codec::Codecs;
use dist_agent_monitor::serving::Serving;
use futures_util::future::join_all;
use hyper::service::Service as _;
use hyper_util::service::TowerToHyperService;
use raft_kv::request::KeyChange;
use raft_kv::{DataMeter, KeyedTypes, Policy};
use tokio::time::{Instant, sleep, sleep_until};

use super::*;
use crate::node::http::{Admission, SharedState, router};

const TIMEOUT: Duration = Duration::from_secs(30);

struct Node {
    serving: Serving,
    router: Router,
}

impl Node {
    /// Returns the status and the body of the answer. `lifetime` is the value of `X-Expires-In-Ms`.
    async fn send(&self, method: &str, path: &str, lifetime: Option<&str>, body: Vec<u8>) -> (u16, String) {
        let request = Request::builder().method(method).uri(path).header("host", "localhost");
        let request = lifetime.into_iter().fold(request, |request, millis| request.header(HEADER, millis));
        let service = TowerToHyperService::new(self.router.clone());
        let response = service.call(request.body(Body::from(body)).unwrap()).await.unwrap();
        let status = response.status().as_u16();
        (status, String::from_utf8_lossy(&to_bytes(response.into_body(), usize::MAX).await.unwrap()).into_owned())
    }

    async fn put(&self, key: &str, lifetime: Option<&str>) -> (u16, String) {
        self.send("PUT", &format!("/v1/kv/demo/{key}"), lifetime, b"value".to_vec()).await
    }

    async fn has(&self, key: &str) -> bool {
        let (status, body) = self.send("GET", &format!("/v1/kv/demo/{key}"), None, Vec::new()).await;
        assert!(status == 200 || body.contains("key_not_found"), "{body}");
        status == 200
    }

    /// Returns a block of a backup with `count` keys that expire together, after `lifetime`.
    fn block(&self, count: usize, lifetime: Duration) -> Vec<u8> {
        let time = self.serving.fleet().store().clock().wall().saturating_add(lifetime).as_millis();
        let keys = (0..count).map(|number| (format!("k{number}"), vec![7], Some(time)));
        Block::of_keys("demo".into(), keys.collect()).to_bytes()
    }
}

/// Starts three nodes with the keyspace `demo`.
async fn cluster() -> Vec<Node> {
    let (net, authority) = (TestNet::new(1), Identity::in_memory_ca().unwrap());
    let delay = |millis| Link::with_delay(Duration::from_millis(millis)..Duration::from_millis(millis));
    net.set_default_link(delay(2));
    let addresses = [7_001, 7_002, 7_003].map(|port| SocketAddr::from(([127, 0, 0, 1], port)));
    let start = |(at, address): (usize, SocketAddr)| {
        let (name, net) = (format!("n{}", at + 1), net.clone());
        let builder = Agents::builder(&name).in_memory().listen(address).identity(authority.issue(&name).unwrap());
        let builder = addresses.into_iter().fold(builder, |builder, member| builder.initial_member(member));
        let builder = builder
            .keyspace_types(KeyedTypes::new().with::<Blob>())
            .fleet_settings(move |fleet| Ok(fleet.in_test_net(&net)));
        builder.start()
    };
    let node = |agents: Agents| {
        let serving = Serving { kv: agents.kv().unwrap().clone(), agents };
        let serves = Published::channel(Some(Arc::new(serving.clone()))).1;
        let shared = SharedState::new(Codecs::default(), serves, Published::new(None).subscribe(), None, None, 1);
        Node { serving, router: router(shared, Admission::new(None, 100)) }
    };
    let started = join_all(addresses.into_iter().enumerate().map(start)).await;
    let nodes: Vec<Node> = started.into_iter().map(|agents| node(agents.unwrap())).collect();
    let policy = Policy::new().with_shards(2..=2).unwrap();
    nodes[0].serving.kv.create_keyspace::<Blob>("demo", policy).await.unwrap();
    nodes
}

async fn stop(nodes: Vec<Node>) {
    for node in nodes {
        node.serving.agents.shutdown().await;
    }
}

#[test]
fn a_lifetime_is_between_a_second_and_ten_years() {
    let read = |given: &str| lifetime_millis(&[(HEADER, given.parse().unwrap())].into_iter().collect());
    assert_eq!((read("1000"), read("315360000000")), (Ok(Some(1_000)), Ok(Some(315_360_000_000))));
    for wrong in ["", "0", "999", "315360000001", "-1000", "30s", "1000.5", "99999999999999999999"] {
        assert!(read(wrong).is_err(), "{wrong:?}");
    }
    assert_eq!(lifetime_millis(&HeaderMap::new()), Ok(None));
}

#[tokio::test(start_paused = true)]
async fn shards_without_writes_accept_an_expiry_while_a_node_is_down() {
    let mut nodes = cluster().await;
    stop(nodes.split_off(2)).await;
    for number in 0..6 {
        let (status, body) = nodes[0].put(&format!("k{number}"), Some("3000")).await;
        assert_eq!(status, 204, "{body}");
    }
    stop(nodes).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "long"]
async fn thousands_of_keys_expire_together_on_all_replicas_while_other_writes_continue() {
    const KEYS: usize = 2_500;
    let nodes = cluster().await;
    assert_eq!(nodes[2].put("first", Some("1000")).await.0, 204, "a new cluster accepts an expiry immediately");
    assert_eq!((nodes[0].put("kept", Some("1000")).await.0, nodes[1].put("kept", None).await.0), (204, 204));
    let lifetime = Duration::from_secs(5);
    let end = Instant::now() + lifetime;
    let (_, restored) = nodes[0].send("POST", "/v1/restore", None, nodes[0].block(KEYS, lifetime)).await;
    assert!(restored.contains(&format!("\"restored\":{KEYS}")), "{restored}");
    let bytes =
        async || join_all(nodes.iter().map(async |node| DataMeter::default().measure(&node.serving.kv).await)).await;

    sleep_until(end - Duration::from_millis(100)).await;
    assert!(nodes[1].has("k0").await && !nodes[1].has("first").await && nodes[1].has("kept").await);
    let before = bytes().await;
    while Instant::now() < end + Duration::from_secs(2) {
        let began = Instant::now();
        assert_eq!(nodes[1].put("kept", None).await.0, 204);
        assert!(began.elapsed() < Duration::from_millis(100), "{:?}", began.elapsed());
        sleep(Duration::from_millis(50)).await;
    }
    let after = bytes().await;
    assert!(before.iter().all(|bytes| *bytes > 100 * KEYS as u64), "{before:?}");
    assert!(after[0] < 1_000 && after.iter().all(|bytes| *bytes == after[0]), "{after:?}");
    stop(nodes).await;
}

#[tokio::test(start_paused = true)]
async fn an_expired_key_is_missing_for_all_requests_before_it_is_deleted() {
    let nodes = cluster().await;
    let (node, lifetime) = (&nodes[0], Duration::from_secs(3));
    let (keys, keyspace) = (node.serving.agents.keys("demo").unwrap(), node.serving.kv.keyspace::<Blob>("demo"));
    keys.put("kept", "x").expires_in(TIMEOUT).await.unwrap();
    // Shards delete keys at each full second. Let the key expire soon after one.
    let millis = node.serving.fleet().store().clock().wall().as_millis();
    sleep(Duration::from_millis(1_100 - millis % 1_000)).await;
    let version = keys.put("code", "x").expires_in(lifetime).await.unwrap();
    let end = Instant::now() + lifetime;
    sleep_until(end - Duration::from_millis(50)).await;
    assert!(node.has("code").await);
    let stored = DataMeter::default().measure(&node.serving.kv).await;

    sleep_until(end + Duration::from_millis(10)).await;
    for node in &nodes {
        assert!(!node.has("code").await);
        assert_eq!(node.serving.agents.keys("demo").unwrap().with_max_age(TIMEOUT).get("code").await, Ok(None));
    }
    let page = keys.list("", None, 1).await.unwrap();
    assert_eq!((page.keys, page.more), (vec!["kept".to_owned()], false));
    assert_eq!(keys.watch_prefix("code").await.unwrap().next().await, Ok(KeyChange::Ready));
    // A backup reads the keys with this scan.
    let (mut scanned, mut from) = (Vec::new(), Some(None));
    while let Some(cursor) = from {
        let page = keyspace.scan_with_deadlines((), cursor).await.unwrap();
        scanned.extend(page.keys.into_iter().map(|(key, _)| key));
        from = page.next.map(Some);
    }
    assert_eq!(scanned, ["kept"]);
    assert_eq!(DataMeter::default().measure(&node.serving.kv).await, stored, "the key is not deleted yet");
    assert_eq!(keys.put("code", "y").if_version(version).await, Err(KeysError::ConditionFailed { version: None }));
    stop(nodes).await;
}

#[tokio::test(start_paused = true)]
async fn an_old_read_judges_the_expiry_by_the_time_of_its_data() {
    let mut nodes = cluster().await;
    let keys = nodes[0].serving.agents.keys("demo").unwrap().with_max_age(TIMEOUT);
    keys.put("lock", "x").expires_in(Duration::from_secs(5)).await.unwrap();
    assert!(keys.get("lock").await.unwrap().is_some());
    stop(nodes.split_off(1)).await;
    sleep(Duration::from_secs(6)).await;
    assert!(keys.get("lock").await.unwrap().is_some(), "the other nodes may have renewed the key");
    stop(nodes).await;
}
