//! Tests `AgentStateStore`, which saves the states of live workers in agents.

use std::time::Duration;

use dist_agent::AgentStateStore;
use dist_agent::fleet_workers::errors::StateStoreError;
use dist_agent::fleet_workers::saving::{MAX_SAVED_BYTES, Saved, StateStore};
use dist_agent::wire::encode;
use dist_agent_core::state_machine::registry::Registry;

use crate::in_process::{Node, Site, stop_all};

fn registry() -> Registry {
    let mut registry = Registry::new();
    AgentStateStore::register(&mut registry).unwrap();
    registry
}

fn state_store(node: &Node) -> AgentStateStore {
    AgentStateStore::new(&node.agents, "devices").unwrap()
}

#[tokio::test(start_paused = true)]
#[ignore = "long"]
async fn a_saved_state_outlives_its_node_and_an_older_start_is_refused() {
    let mut nodes = Site::new(3, 2).start_all(|_| registry()).await;
    let (key, first) = ("devices#a-17", state_store(&nodes[0]));
    assert_eq!(first.names("devices").await, Ok(Vec::new()), "there is no quota yet");
    assert_eq!(first.open(key, 5).await, Ok(None));
    let state = vec![7; MAX_SAVED_BYTES];
    assert_eq!(first.save(key, 5, state.clone()).await, Ok(()));
    nodes.remove(0).crash().await;

    let (second, third) = (state_store(&nodes[0]), state_store(&nodes[1]));
    assert_eq!(second.open(key, 6).await, Ok(Some(Saved::new(5, state.clone()))));
    assert_eq!(third.save(key, 5, vec![1]).await, Err(StateStoreError::Fenced), "the older instance is fenced");
    assert_eq!(third.open(key, 5).await, Err(StateStoreError::Fenced));
    assert_eq!(second.open(key, 6).await, Ok(Some(Saved::new(5, state))), "`open` can be called twice");
    let too_long = third.save(key, 6, vec![7; 8 * MAX_SAVED_BYTES]).await;
    assert!(matches!(too_long, Err(StateStoreError::NotDone(_))), "{too_long:?}");

    for other in ["devices#b", "device#c", "devices2#d", "devices#\u{fc}"] {
        assert_eq!(second.save(other, 1, vec![]).await, Ok(()));
    }
    assert_eq!(third.names("devices").await, Ok(["a-17", "b", "\u{fc}"].map(str::to_owned).to_vec()));
    assert_eq!(third.saved::<u64>("devices", "b").await, Ok(None), "the worker has registered, and saved nothing");
    assert_eq!(second.save(key, 6, encode(&17_u64).unwrap().to_vec()).await, Ok(()));
    assert_eq!(third.saved::<u64>("devices", "a-17").await, Ok(Some(17)));
    assert_eq!(third.forget(key, 6).await, Ok(()));
    assert_eq!(third.names("devices").await, Ok(["b", "\u{fc}"].map(str::to_owned).to_vec()));
    let quota = nodes[0].agents.quotas().get("devices", Duration::from_secs(5)).await.unwrap();
    assert_eq!(quota.limit, None);

    // Delete the quota through the node that `third` uses, so that `third` sees the deletion immediately.
    nodes[1].agents.quotas().delete("devices", Duration::from_secs(5)).await.unwrap();
    let deleted = third.save("devices#new", 1, vec![]).await;
    assert!(matches!(deleted, Err(StateStoreError::NotDone(_))), "{deleted:?}");
    assert_eq!(third.save("devices#new", 1, vec![]).await, Ok(()), "the quota is created again");
    stop_all(nodes).await;
}

#[tokio::test(start_paused = true)]
async fn names_beyond_a_page_are_listed_too() {
    let nodes = Site::new(1, 2).start_all(|_| registry()).await;
    let state_store = state_store(&nodes[0]);
    let mut expected: Vec<String> = (0..1_001).map(|number| format!("a-{number}")).collect();
    let keys: Vec<String> = expected.iter().map(|name| format!("devices#{name}")).chain(["e#x".to_owned()]).collect();
    let saved = futures_util::future::join_all(keys.iter().map(|key| state_store.save(key, 1, Vec::new()))).await;
    assert!(saved.iter().all(Result::is_ok));
    expected.sort();
    assert_eq!(state_store.names("devices").await, Ok(expected));
    stop_all(nodes).await;
}
