//! Tests `Keys` on a node and in a process that is not a node, over a simulated network.

use std::net::SocketAddr;
use std::time::Duration;

use batched_comm::test_net::TestNet;
use dist_agent::errors::KeysError;
use dist_agent::{AgentError, Agents, AgentsBuilder, AgentsConfig, Identity, Keys};
use raft_kv::KvError;

use crate::in_process::eventually;

/// Returns a node, and a process that is not a node. The keyspace `notes` exists.
async fn start(settings: impl FnOnce(AgentsBuilder) -> AgentsBuilder) -> (Agents, Agents) {
    let (net, authority) = (TestNet::new(1), Identity::in_memory_ca().unwrap());
    let address = SocketAddr::from(([127, 0, 0, 1], 7_001));
    let client = raft_fleet::Client::builder(authority.issue("web").unwrap()).seeds(vec![address]).in_test_net(&net);
    let builder = Agents::builder("n1").listen(address).identity(authority.issue("n1").unwrap());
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
async fn an_expiry_is_refused_until_the_upgrade_is_released() {
    let (node, client) = start(|builder| builder.fleet_settings(|fleet| Ok(fleet.as_if_upgraded()))).await;
    let notes = client.keys("notes").unwrap();
    let put = async || notes.put("a", "x").expires_in(Duration::from_secs(60)).await;
    let refused = put().await;
    assert!(matches!(&refused, Err(KeysError::Refused(why)) if why.to_string().contains("upgrade")), "{refused:?}");
    notes.put("plain", "x").await.unwrap();
    node.fleet().unwrap().release_upgrade(Duration::from_secs(30)).await.unwrap();
    put().await.unwrap();
    node.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn a_full_node_refuses_writes_but_not_deletions() {
    let (node, client) =
        start(|builder| builder.config(AgentsConfig::default().with_max_data_bytes(1 << 20).unwrap())).await;
    node.keys("notes").unwrap().put("large", vec![0; 1 << 20]).await.unwrap();
    let notes = client.keys("notes").unwrap();
    let is_refused =
        async || matches!(notes.put("a", "x").await, Err(KeysError::Refused(AgentError::Overloaded { .. })));
    eventually("writes are refused", true, is_refused).await;
    assert_eq!(notes.delete("large").await, Ok(true));
    eventually("writes work again", true, async || notes.put("a", "x").await.is_ok()).await;
    node.shutdown().await;
}
