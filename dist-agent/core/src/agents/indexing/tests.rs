//! Tests the backfill, the progress and the check, on one node in virtual time.

use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering::Relaxed};

use raft_fleet::Fleet;
use raft_fleet::batched_comm::Identity;
use raft_fleet::batched_comm::test_net::TestNet;
use raft_kv::{KeyedTypes, Kv};
use tokio::time::{sleep, timeout};

use super::*;
use crate::agent::indexes::IndexValues;
use crate::state_machine::registry::Registry;
use crate::stored::message::{AGENTS_KEYSPACE, AgentCell};
use crate::{Agent, AgentsConfig, Outcome};

const TIMEOUT: Duration = Duration::from_secs(120);

/// A change of this number stands for a new program, whose author has not raised the index's revision.
static OFFSET: AtomicU8 = AtomicU8::new(0);

rafted_value::messages! { struct Number { value: u8 } }

impl Agent for Number {
    const MODULE: &'static str = "number";
    type Command = u8;
    type Reply = ();
    type Query = ();
    type Answer = ();

    fn handle_command(_: &AgentId, _: Option<&Self>, value: u8) -> Outcome<Self, ()> {
        Outcome::set(Self { value }, ())
    }

    fn declared_indexes() -> Vec<Index> {
        vec![Index::of::<u8>("plain", 1), Index::of::<u8>("shifted", 1)]
    }

    fn index_values(&self, position: usize, values: &mut IndexValues) {
        values.add(&self.value.checked_sub(position as u8 * OFFSET.load(Relaxed)).expect("planned"));
    }
}

/// Waits until the two indexes have these numbers of agents.
async fn until_indexed(agents: &Agents, counts: [u64; 2]) -> Vec<IndexProgress> {
    let waiting = async {
        loop {
            let progress = agents.index_progress(TIMEOUT).await.unwrap();
            if progress[0].is_ready() && progress.iter().map(|index| index.indexed).eq(counts) {
                return progress;
            }
            sleep(Duration::from_millis(500)).await;
        }
    };
    timeout(TIMEOUT, waiting).await.unwrap()
}

/// Returns the index of each difference.
async fn check(agents: &Agents) -> Vec<String> {
    let (mut wrong, mut cursor) = (Vec::new(), None::<String>);
    loop {
        let page = agents.check_indexes("default", "number", cursor.as_deref(), TIMEOUT).await.unwrap();
        wrong.extend(page.wrong.into_iter().map(|failure| failure.index));
        cursor = page.next;
        if cursor.is_none() {
            return wrong;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn the_check_finds_wrong_entries_and_the_backfill_continues_after_a_panic() {
    let (net, mut registry) = (TestNet::new(1), Registry::new());
    registry.register::<Number>().unwrap();
    let (registry, config) = (Arc::new(registry), AgentsConfig::default().with_shards(1).unwrap());
    let identity = Identity::in_memory_ca().unwrap().issue("n1").unwrap();
    let builder = Fleet::builder("n1").listen(([127, 0, 0, 1], 7_000).into()).identity(identity);
    let builder = builder.bootstrap_expect(1).in_test_net(&net).in_memory();
    let (builder, types) = Agents::register(builder, KeyedTypes::new(), registry.clone(), &config).unwrap();
    let fleet = builder.start().await.unwrap();
    fleet.ready().await.unwrap();
    let kv = Kv::start(fleet.clone(), types);
    let agents = Agents::start(kv.clone(), registry.clone(), config).await;
    for value in 0..10_u8 {
        agents.agent::<Number>("default", &value.to_string()).unwrap().command(value).await.unwrap();
    }
    assert!(until_indexed(&agents, [10, 10]).await[1].is_on_all_nodes);
    assert!(check(&agents).await.is_empty());
    OFFSET.store(1, Relaxed);
    assert_eq!(check(&agents).await, ["shifted"; 10]);

    // Stop the task, and delete the indexes.
    agents.shutdown().await;
    let shard = kv.led_shards::<AgentCell>(AGENTS_KEYSPACE).remove(0);
    while !shard.index_group("number", false).await.unwrap() {}
    assert!(!agents.index_progress(TIMEOUT).await.unwrap()[0].is_ready());
    let task = tokio::spawn(backfill::run((kv.clone(), registry.clone(), agents.inner.nodes.clone())));
    assert_eq!(until_indexed(&agents, [10, 9]).await[1].missing, 1);
    let failure = || registry.local.backfills.by_module().remove("number")?.failure;
    let reported = async {
        while failure().is_none() {
            sleep(Duration::from_millis(100)).await;
        }
    };
    timeout(TIMEOUT, reported).await.unwrap();
    assert_eq!(failure().unwrap().agent, "default/number/0");

    OFFSET.store(0, Relaxed);
    assert!(until_indexed(&agents, [10, 10]).await[1].is_ready(), "a failed agent is tried again");
    task.abort();
    fleet.shutdown().await;
}
