//! Tests of clients: processes that send requests but are not nodes.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use raft_kv::{Keyspace, KvError, Policy};

use crate::harness::{DEADLINE, connect, eventually, simulated, start_all, stop, stop_all, within};
use crate::values::{List, ListCommand, Versions};

const WRITERS: usize = 8;

fn policy(shards: u32) -> Policy {
    Policy::new().with_shards(shards..=shards).unwrap()
}

/// Appends to the list at `key` until `stopped` is set. Returns the number of items.
async fn append(lists: Keyspace<List>, key: String, stopped: Arc<AtomicBool>) -> u32 {
    let mut items = 0;
    while !stopped.load(Ordering::Relaxed) {
        let append = lists.command(&key, ListCommand::Append(items)).timeout(DEADLINE);
        assert_eq!(append.await, Ok(u64::from(items) + 1), "{key}");
        items += 1;
    }
    items
}

#[tokio::test(start_paused = true)]
#[ignore = "long"]
async fn clients_write_once_and_in_order_while_shards_split_and_a_node_dies() {
    let world = simulated(3);
    let mut nodes = start_all(&world).await;
    nodes[0].create_keyspace::<List>("lists", policy(1)).timeout(DEADLINE).await.unwrap();
    let clients = [connect(&world, "app").await, connect(&world, "app").await];
    let stopped = Arc::new(AtomicBool::new(false));
    let writers: Vec<_> = (0..WRITERS)
        .map(|writer| {
            let lists = clients[writer % 2].keyspace::<List>("lists");
            tokio::spawn(append(lists, format!("own/{writer}"), stopped.clone()))
        })
        .collect();
    nodes[0].set_policy("lists", policy(4)).await.unwrap();
    within("four shards", async {
        while !nodes[1].keyspace_info("lists").await.is_ok_and(|info| info.shards == 4 && info.moves == 0) {
            tokio::time::sleep(std::time::Duration::from_millis(20)).await;
        }
    })
    .await;
    stop(nodes.remove(0)).await;
    let lists = clients[0].keyspace::<List>("lists");
    for number in 0..20 {
        let append = lists.command(&format!("late/{number}"), ListCommand::Append(number)).timeout(DEADLINE);
        assert_eq!(append.await, Ok(1), "commands succeed while one node is down");
    }
    stopped.store(true, Ordering::Relaxed);
    for (number, writer) in writers.into_iter().enumerate() {
        let items = within("a writer", writer).await.unwrap();
        let key = format!("own/{number}");
        for client in &clients {
            let found = client.keyspace::<List>("lists").query(&key, ()).timeout(DEADLINE).await;
            assert_eq!(found, Ok((0..items).collect()), "{key}");
        }
    }
    let [kept, dropped] = clients;
    assert_eq!(lists.count_by_account().timeout(DEADLINE).await.unwrap()["late"], 20);
    let connected = || {
        let peers = nodes.iter().flat_map(|kv| kv.fleet().endpoint().peers());
        let mut clients: Vec<_> = peers.map(|peer| peer.name).filter(|name| name.is_client()).collect();
        clients.sort();
        clients.dedup();
        clients
    };
    assert_eq!(connected().len(), 2);
    drop(dropped);
    eventually("one client is left", || connected() == [kept.fleet().name().clone()]).await;
    within("shutdown", kept.shutdown()).await;
    eventually("the nodes have forgotten all clients", || connected().is_empty()).await;
    stop_all(nodes).await;
}

#[tokio::test(start_paused = true)]
async fn a_client_learns_of_keyspaces_as_they_come_and_go() {
    let world = simulated(1);
    let nodes = start_all(&world).await;
    let client = connect(&world, "app").await;
    let lists = client.keyspace::<List>("lists");
    drop(client);
    let missing = KvError::KeyspaceNotFound { name: "lists".into() };
    assert_eq!(lists.query("a", ()).await, Err(missing.clone()));
    nodes[0].create_keyspace::<Versions>("lists", policy(1)).timeout(DEADLINE).await.unwrap();
    assert!(matches!(lists.query("a", ()).await, Err(KvError::WrongType { .. })));
    nodes[0].delete_keyspace("lists").await.unwrap();
    nodes[0].create_keyspace::<List>("lists", policy(2)).timeout(DEADLINE).await.unwrap();
    assert_eq!(lists.command("a", ListCommand::Append(1)).timeout(DEADLINE).await, Ok(1));
    nodes[0].delete_keyspace("lists").await.unwrap();
    assert_eq!(lists.command("a", ListCommand::Append(2)).timeout(DEADLINE).await, Err(missing));
    stop_all(nodes).await;
}
