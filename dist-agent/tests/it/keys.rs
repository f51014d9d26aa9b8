//! Tests `Keys` on a node and in a process that is not a node, and the writes of keys on a full node.

use std::net::SocketAddr;
use std::time::Duration;

use batched_comm::test_net::TestNet;
use dist_agent::errors::KeysError;
use dist_agent::{AgentError, Agents, AgentsBuilder, AgentsConfig, Identity, Keys};
use raft_kv::{KeyHash, KvError, Policy};
use rafted_value::{FaultyDisk, StoreConfig};

use crate::in_process::eventually;
use crate::support::{Cluster, until};

/// Returns a node, and a process that is not a node. The keyspace `notes` exists.
async fn start(settings: impl FnOnce(AgentsBuilder) -> AgentsBuilder) -> (Agents, Agents) {
    let (net, authority) = (TestNet::new(1), Identity::in_memory_ca().unwrap());
    let address = SocketAddr::from(([127, 0, 0, 1], 7_001));
    let client = raft_fleet::Client::builder(authority.issue("web").unwrap()).seeds(vec![address]).in_test_net(&net);
    let builder = Agents::builder("n1").in_memory().listen(address).identity(authority.issue("n1").unwrap());
    let builder = builder.keyspace_types(Keys::types()).fleet_settings(move |fleet| Ok(fleet.in_test_net(&net)));
    let node = settings(builder).start().await.unwrap();
    node.keys("notes").unwrap().create().await.unwrap();
    (node, Agents::from_client(raft_kv::Client::new(client.connect().await.unwrap())))
}

#[tokio::test(start_paused = true)]
async fn a_node_and_a_client_read_and_write_the_same_keys() {
    let (node, client) = start(|builder| builder).await;
    let (here, there) = (node.keys("notes").unwrap(), client.keys("notes").unwrap());
    here.create().await.unwrap();
    assert_eq!(there.get("a").await, Ok(None));
    let first = here.put("a", "one").if_absent().await.unwrap();
    assert_eq!(there.put("a", "two").if_absent().await, Err(KeysError::ConditionFailed { version: Some(first) }));
    let second = there.put("a", "two").if_version(first).await.unwrap();
    let outdated = KeysError::ConditionFailed { version: Some(second) };
    assert_eq!(here.put("a", "three").if_version(first).await, Err(outdated.clone()));
    assert_eq!(here.delete("a").if_version(first).await, Err(outdated));
    let found = here.get("a").await.unwrap().unwrap();
    assert_eq!((found.bytes, found.version), (b"two".to_vec(), second));

    assert_eq!(there.clone().with_max_age(Duration::MAX).get("a").await, here.get("a").await);

    there.put("ab", []).expires_in(Duration::from_secs(2)).await.unwrap();
    there.put("b", []).await.unwrap();
    let page = there.list("a", None, 1).await.unwrap();
    assert_eq!((page.keys, page.more), (vec!["a".to_owned()], true));
    assert_eq!(there.list("a", Some("a"), 10).await.unwrap().keys, ["ab"]);
    eventually("the key expires", Ok(None), async || here.get("ab").await).await;
    assert_eq!((there.delete("a").await, there.delete("a").await), (Ok(true), Ok(false)));

    for name in ["", "a b", "agents"] {
        assert!(matches!(node.keys(name), Err(KeysError::Invalid(_))), "{name:?}");
    }
    let invalid = [
        there.put("", "x").await.map(drop),
        there.get(&"k".repeat(1_025)).await.map(drop),
        there.delete(&"k".repeat(1_025)).await.map(drop),
        there.put("a", "x").expires_in(Duration::from_millis(999)).await.map(drop),
        there.put("a", "x").expires_in(Duration::MAX).await.map(drop),
        there.list("", None, 0).await.map(drop),
        there.list("", None, 1_001).await.map(drop),
        there.create().await,
    ];
    assert!(invalid.iter().all(|result| matches!(result, Err(KeysError::Invalid(_)))), "{invalid:?}");
    assert_eq!(there.put("a", vec![0; (1 << 20) + 1]).await, Err(KeysError::TooLarge { bytes: (1 << 20) + 1 }));
    let missing = client.keys("other").unwrap().get("a").await;
    assert_eq!(missing, Err(KeysError::Keyspace(KvError::KeyspaceNotFound { name: "other".into() })));
    node.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn a_full_node_refuses_only_writes_that_add_data() {
    let (node, client) =
        start(|builder| builder.config(AgentsConfig::default().with_max_data_bytes(1 << 20).unwrap())).await;
    let lock = node.keys("notes").unwrap().put("lock", "ann").await.unwrap();
    node.keys("notes").unwrap().put("large", vec![0; 1 << 20]).await.unwrap();
    let notes = client.keys("notes").unwrap();
    let is_refused = async |key, value: &str| {
        matches!(notes.put(key, value).await, Err(KeysError::Refused(AgentError::Overloaded { .. })))
    };
    eventually("new keys are refused", true, async || notes.delete("a").await.is_ok() && is_refused("a", "").await)
        .await;
    notes.put("lock", "ann").if_version(lock).expires_in(Duration::from_secs(30)).await.unwrap();
    assert_eq!((is_refused("lock", "anne").await, is_refused("lock", "al").await), (true, false));
    assert_eq!(notes.delete("large").await, Ok(true));
    eventually("writes work again", true, async || notes.put("a", "x").await.is_ok()).await;
    node.shutdown().await;
}

/// Puts a node's data on a simulated disk, and parks all its keys.
pub fn on_disk(builder: AgentsBuilder, directory: &tempfile::TempDir, disk: &FaultyDisk) -> AgentsBuilder {
    let store = StoreConfig::default().with_memory_bytes(1 << 20).with_faulty_disk(disk.clone(), 4 << 20);
    builder.data_dir(directory).fleet_settings(|fleet| Ok(fleet.store_config(store)))
}

#[tokio::test(start_paused = true)]
async fn a_nearly_full_disk_refuses_only_writes_that_add_data() {
    let (directory, disk) = (tempfile::tempdir().unwrap(), FaultyDisk::default());
    let (node, client) = start(|builder| on_disk(builder, &directory, &disk)).await;
    let notes = client.keys("notes").unwrap();
    notes.put("lock", "ann").await.unwrap();
    disk.set_capacity(Some(120 << 20));
    let is_refused = async || notes.delete("a").await.is_ok() && notes.put("a", "").await.is_err();
    eventually("new keys are refused", true, is_refused).await;
    let refusal = notes.put("a", "").await.unwrap_err().to_string();
    assert!(refusal.contains("the disk of n1 is nearly full") && refusal.contains("needs 160.0 MiB"), "{refusal}");
    notes.put("lock", "bob").await.unwrap();
    assert_eq!(notes.get("lock").await.unwrap().unwrap().bytes, b"bob");
    assert_eq!(notes.delete("lock").await, Ok(true));
    disk.set_capacity(None);
    eventually("writes work again", true, async || notes.put("a", "x").await.is_ok()).await;
    node.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn shards_with_former_defaults_get_larger_and_a_split_leaves_the_heavy_part() {
    let (directory, disk) = (tempfile::tempdir().unwrap(), FaultyDisk::default());
    let (node, client) = start(|builder| on_disk(builder, &directory, &disk)).await;
    let (kv, notes) = (node.kv().unwrap(), client.keys("notes").unwrap());
    let former = Policy::builder().max_load_per_shard(700_000).max_keys_per_shard(1_000_000);
    let former = |most| former.clone().max_bytes_per_shard(256 << 20).shards(1..=most).build().unwrap();
    kv.set_policy("notes", former(64)).await.unwrap();
    kv.set_policy("agents", former(63)).await.unwrap();
    let info = async |name| kv.keyspace_info(name).await.unwrap();
    eventually("the default is replaced", Policy::by_load(), async || info("notes").await.policy).await;
    assert_eq!(info("agents").await.policy, former(63));

    let (light, heavy, first) = ("k1", "k7", kv.shard_of("notes", "k7"));
    assert!(KeyHash::of(light).0 < 1 << 31 && KeyHash::of(heavy).0 >= 1 << 31);
    notes.put(light, "x").await.unwrap();
    notes.put(heavy, vec![0; 300_000]).await.unwrap();
    kv.set_policy("notes", Policy::for_nodes(2)).await.unwrap();
    eventually("the shard is split", 2, async || info("notes").await.shards).await;
    assert!(kv.shard_of("notes", heavy) == first && kv.shard_of("notes", light) != first);
    assert_eq!(notes.list("", None, 10).await.unwrap().keys, [light, heavy]);
    node.shutdown().await;
}

#[test]
fn a_new_keyspace_has_one_shard_unless_its_policy_asks_for_more() {
    let cluster = Cluster::start(1, true, &[]);
    let client = cluster.client(0);
    let put = |name: &str, policy: &str, status| {
        let path = format!("/v1/keyspaces/{name}");
        client.send("PUT", &path, &[("X-Timeout-Ms", "30000")], Some(policy.as_bytes())).expect(status);
        let found = client.get(&path).expect(200).json();
        [&found["shards"], &found["policy"]["min_shards"]].map(|number| number.as_u64().unwrap())
    };
    assert_eq!([put("new", "", 201), put("new", "{}", 204)], [[1, 1]; 2]);
    assert_eq!([put("old", r#"{"replicas": 3}"#, 201), put("old", "", 204)], [[8, 8]; 2]);
}

#[test]
fn a_full_node_shows_the_size_of_its_idempotency_keys_and_when_they_expire() {
    let (cluster, timeout) = (Cluster::start(1, true, &["--max-data", "1MiB"]), Duration::from_secs(30));
    let client = cluster.client(0);
    client.send("PUT", "/v1/keyspaces/k", &[("X-Timeout-Ms", "30000")], Some(b"{}")).expect(201);
    let once = |method, key: &str, name| {
        let headers = [("Idempotency-Key", name), ("Idempotency-Keep-Ms", "7200000")];
        client.send(method, &format!("/v1/kv/k/{key}"), &headers, (method == "PUT").then_some(b"ann"))
    };
    once("PUT", "lock", "taken").expect(204);
    // Each deletion leaves a record of about 350 bytes, but no key.
    for number in 0..320 {
        once("DELETE", &format!("{number:01000}"), "_web:1").expect(204);
    }
    client.put("/v1/kv/k/large", vec![0; 1_000_000]).expect(204);
    let message = until(timeout, "the node refuses new keys", || {
        client.delete("/v1/kv/k/new").expect(204);
        let response = client.put("/v1/kv/k/new", "");
        (response.status == 429).then(|| response.json()["message"].to_string())
    });
    assert!(message.contains("Idempotency keys take 0.1 MiB") && message.contains("in 2 h 0 min"), "{message}");
    once("PUT", "lock", "renewed").expect(204);
    until(timeout, "the metric shows the records", || {
        let metrics = String::from_utf8(client.get("/metrics").body).unwrap();
        let bytes = metrics.lines().find_map(|line| line.strip_prefix("dist_agent_idempotency_bytes "))?;
        (100_000..120_000).contains(&bytes.parse::<u64>().unwrap()).then_some(())
    });
}

#[test]
#[ignore = "long"]
fn idempotency_keys_move_to_the_disk_before_they_fill_a_node() {
    let cluster = Cluster::start(1, false, &["--max-data", "1MiB", "--max-memory", "1GiB"]);
    let (client, patient) = (cluster.client(0), ("X-Timeout-Ms", "30000"));
    client.send("PUT", "/v1/keyspaces/k", &[patient], Some(b"{}")).expect(201);
    // Each deletion leaves a record of about 350 bytes, but no key.
    let delete = |number: u32| {
        let headers = [patient, ("Idempotency-Key", "_web:1")];
        client.send("DELETE", &format!("/v1/kv/k/{number}"), &headers, None).expect(204);
    };
    std::thread::scope(|scope| {
        for first in 0..16 {
            scope.spawn(move || (first..3_400).step_by(16).for_each(delete));
        }
    });
    until(Duration::from_secs(30), "most records have left memory", || {
        let metrics = String::from_utf8(client.get("/metrics").body).unwrap();
        let metric = |name| metrics.lines().find_map(|line| line.strip_prefix(name)?.parse::<u64>().ok());
        (metric("dist_agent_table_disk_bytes ")? > 100_000 && metric("dist_agent_data_bytes ")? < 600_000).then_some(())
    });
    assert!(!cluster.nodes[0].logged().contains("this node is full"));
}
