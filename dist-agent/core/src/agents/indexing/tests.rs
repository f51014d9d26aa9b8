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
use crate::agents::finding::Selection;
use crate::state_machine::registry::Registry;
use crate::stored::message::{AGENTS_KEYSPACE, AgentCell};
use crate::{Agent, Agents, AgentsConfig, Outcome};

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
            let progress = Searches::new(agents).index_progress(TIMEOUT).await.unwrap();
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
        let page = Searches::new(agents).check_indexes("default", "number", cursor.as_deref(), TIMEOUT).await.unwrap();
        wrong.extend(page.wrong.into_iter().map(|failure| failure.index));
        cursor = page.next;
        if cursor.is_none() {
            return wrong;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn entries_follow_the_code_and_a_panic_for_a_few_agents_stops_no_search() {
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
    for value in 0..20_u8 {
        agents.agent::<Number>("default", &value.to_string()).unwrap().command(value).await.unwrap();
    }
    assert!(until_indexed(&agents, [20, 20]).await[1].is_on_all_nodes);
    assert!(check(&agents).await.is_empty());
    agents.shutdown().await;
    let start = || tokio::spawn(backfill::run((kv.clone(), registry.clone(), agents.inner.nodes.clone())));
    let shard = kv.led_shards::<AgentCell>(AGENTS_KEYSPACE).remove(0);
    // Runs the task of a node that has just started, for longer than it needs, and returns its report.
    let run = async |offset| {
        OFFSET.store(offset, Relaxed);
        let task = start();
        sleep(Duration::from_secs(20)).await;
        task.abort();
        registry.local.backfills.by_module().remove("number").unwrap_or_default()
    };
    let shifted = async || {
        let selection = Selection::new("default", "number", Number::declared_indexes().remove(1));
        let rows = Searches::new(&agents).find_page(&selection, None).await.map_err(|error| error.code())?.rows;
        Ok::<_, dist_agent_api::Code>(Vec::from_iter(rows.iter().map(|row| row.value[0])))
    };
    let mark = || registry.current_indexes("number").mark;
    run(0).await;
    assert_eq!(mark(), None, "equal entries start no refresh");

    OFFSET.store(1, Relaxed);
    assert_eq!(check(&agents).await, ["shifted"; 20]);
    let report = run(1).await;
    assert_eq!((report.failure.unwrap().agent.as_str(), report.failed, report.blocking), ("default/number/0", 1, 0));
    assert_eq!(shifted().await, Ok(Vec::from_iter([0].into_iter().chain(0..19))), "one agent keeps its old value");
    assert_eq!(run(0).await.failed, 0, "a failed agent is tried again");
    assert_eq!(shifted().await, Ok(Vec::from_iter(0..20)));

    // A command removes the old entries of an agent that fails. That must not hide any number of agents.
    OFFSET.store(15, Relaxed);
    let write =
        async |key: u8, value| agents.agent::<Number>("default", &key.to_string()).unwrap().command(value).await;
    for key in 0..15 {
        write(key, (key + 1) % 15).await.unwrap();
    }
    let report = run(15).await;
    assert_eq!((report.failed, report.blocking, shifted().await), (15, 5, Err(dist_agent_api::Code::IndexBuilding)));

    // In a new index, failed agents have no old values.
    for (offset, expected) in [(10, Ok(Vec::from_iter(0..10))), (11, Err(dist_agent_api::Code::IndexBuilding))] {
        while !shard.index_group("number", false).await.unwrap() {}
        assert!(!Searches::new(&agents).index_progress(TIMEOUT).await.unwrap()[0].is_ready());
        let report = run(offset).await;
        assert_eq!((report.failed, report.blocking), (offset.into(), u64::from(offset) - 10));
        assert_eq!(shifted().await, expected);
    }
    fleet.shutdown().await;
}
