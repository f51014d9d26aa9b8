//! Tests that failing reports are noticed, and that deleted quotas lose their agents, on one node in virtual time.

use raft_fleet::Fleet;
use raft_fleet::batched_comm::Identity;
use raft_fleet::batched_comm::test_net::TestNet;
use raft_kv::KeyedTypes;
use tokio::time::{sleep, timeout};

use super::*;
use crate::quotas::state::{DEFAULT_QUOTA, GROUP_NAME, QuotaGroup};
use crate::released::command::AgentCommand;
use crate::state_machine::registry::Registry;
use crate::{Agent, AgentId, Agents, AgentsConfig, Outcome};

rafted_value::messages! { struct Present; }

impl Agent for Present {
    const MODULE: &'static str = "present";
    type Command = ();
    type Reply = ();
    type Query = ();
    type Answer = ();

    fn handle_command(_: &AgentId, _: Option<&Self>, (): ()) -> Outcome<Self, ()> {
        Outcome::set(Self, ())
    }

    fn handle_query(&self, _: &AgentId, (): ()) {}
}

async fn one_node(net: &TestNet) -> (Fleet, Agents) {
    let mut registry = Registry::new();
    registry.register::<Present>().unwrap();
    let (registry, config) = (Arc::new(registry), AgentsConfig::default().with_shards(1).unwrap());
    let identity = Identity::in_memory_ca().unwrap().issue("n1").unwrap();
    let builder = Fleet::builder("n1").listen(([127, 0, 0, 1], 7_000).into()).identity(identity);
    let builder = builder.bootstrap_expect(1).in_test_net(net).in_memory();
    let (builder, types) = Agents::register(builder, KeyedTypes::new(), registry.clone(), &config).unwrap();
    let fleet = builder.start().await.unwrap();
    fleet.ready().await.unwrap();
    (fleet.clone(), Agents::start(Kv::start(fleet, types), registry, config).await)
}

async fn until(what: &str, mut holds: impl AsyncFnMut() -> bool) {
    let waiting = async {
        while !holds().await {
            sleep(CHECK_INTERVAL).await;
        }
    };
    timeout(4 * STALE_AFTER, waiting).await.expect(what);
}

#[tokio::test(start_paused = true)]
async fn failing_reports_are_a_health_problem_until_the_counts_are_right_again() {
    let net = TestNet::new(1);
    let (fleet, agents) = one_node(&net).await;
    let count = async || agents.quotas().get(DEFAULT_QUOTA, TIMEOUT).await.map(|quota| quota.count);
    let problem = || agents.inner.report_health.lock().clone();
    for key in ["a", "b", "c"] {
        agents.agent::<Present>(DEFAULT_QUOTA, key).unwrap().command(()).await.unwrap();
    }
    until("three agents are counted", async || count().await == Ok(3)).await;
    let incarnation = agents.quotas().incarnation(DEFAULT_QUOTA, TIMEOUT).await.unwrap();

    let began = Instant::now();
    fleet.remove_group(GROUP_NAME).await.unwrap();
    let ended = AgentId::new(DEFAULT_QUOTA, Present::MODULE, "a").unwrap();
    agents.inner.keyspace.command(ended.as_stored(), AgentCommand::Drop { incarnation }).await.unwrap();
    until("the problem appears", async || problem().is_some()).await;
    assert!(began.elapsed() >= STALE_AFTER);
    let failing = problem().unwrap();
    assert!(failing.group.starts_with("kv.") && !failing.reason.is_empty(), "{failing:?}");

    // This group has no earlier report, so it refuses a report of changes, and gets a full one.
    fleet.add_group_with_value(GROUP_NAME, 1, &QuotaGroup::first()).await.unwrap();
    until("the problem ends", async || problem().is_none()).await;
    assert_eq!(count().await, Ok(2));
    agents.shutdown().await;
    fleet.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn a_deletion_continues_after_its_cursor_and_then_begins_again() {
    let net = TestNet::new(1);
    let (fleet, agents) = one_node(&net).await;
    for key in 10..35 {
        agents.agent::<Present>(DEFAULT_QUOTA, &key.to_string()).unwrap().command(()).await.unwrap();
    }
    let crate::agents::Access::Node { kv, .. } = &agents.inner.access else { panic!() };
    let shard = kv.led_shards::<AgentCell>(AGENTS_KEYSPACE).remove(0);
    let quota = (agents.quotas().incarnation(DEFAULT_QUOTA, TIMEOUT).await.unwrap(), DEFAULT_QUOTA.to_owned());
    let mut cursors = Cursors::from([(quota.clone(), "default/present/12".to_owned())]);
    for left in [15, 5, 3, 0] {
        cursors = drop_agents(shard.clone(), agents.inner.keyspace.clone(), vec![quota.clone()], cursors).await;
        assert_eq!(shard.read(|shard, _| shard.keys_of("default/", quota.0, None).count()), Some(left));
    }
    agents.shutdown().await;
    fleet.shutdown().await;
}
