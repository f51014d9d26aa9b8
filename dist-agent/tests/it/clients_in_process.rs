//! Tests clients, which use agents without being nodes.

use std::time::Duration;

use dist_agent::{Agent, AgentError, AgentId, Agents, OnTick, Outcome, messages};
use raft_kv::Policy;

use crate::in_process::{self, Site, eventually, stop_all};

const LIMIT: u64 = 30;

messages! {
    /// Counts its commands, and its timeouts since the last command.
    pub struct Clock { commands: u64, timeouts: u64 }
    /// A module that no node knows.
    pub struct Stranger { commands: u64 }
    /// Version 1 of `Clock`, which the nodes no longer support.
    pub struct Former { commands: u64 }
}

impl Agent for Clock {
    const MODULE: &'static str = "clock";
    const VERSION: u32 = 2;
    type Command = ();
    type Reply = u64;
    type Query = ();
    type Answer = (u64, u64);

    fn handle_command(_: &AgentId, state: Option<&Self>, (): ()) -> Outcome<Self, u64> {
        let commands = state.map_or(0, |clock| clock.commands) + 1;
        Outcome::set(Clock { commands, timeouts: 0 }, commands).on_tick(OnTick::Timeout { ticks: 1 })
    }

    fn handle_query(&self, _: &AgentId, (): ()) -> (u64, u64) {
        (self.commands, self.timeouts)
    }

    fn handle_timeout(&self, _: &AgentId) -> Outcome<Self, ()> {
        Outcome::set(Clock { timeouts: self.timeouts + 1, ..self.clone() }, ())
    }
}

impl Agent for Stranger {
    const MODULE: &'static str = "stranger";
    type Command = ();
    type Reply = ();
    type Query = ();
    type Answer = ();

    fn handle_command(_: &AgentId, _: Option<&Self>, (): ()) -> Outcome<Self, ()> {
        Outcome::set(Stranger { commands: 1 }, ())
    }

    fn handle_query(&self, _: &AgentId, (): ()) {}
}

impl Agent for Former {
    const MODULE: &'static str = "clock";
    type Command = ();
    type Reply = ();
    type Query = ();
    type Answer = ();

    fn handle_command(_: &AgentId, _: Option<&Self>, (): ()) -> Outcome<Self, ()> {
        Outcome::set(Former { commands: 1 }, ())
    }

    fn handle_query(&self, _: &AgentId, (): ()) {}
}

async fn activate(agents: &Agents, key: &str) -> Result<u64, AgentError> {
    agents.agent::<Clock>("acme", key).unwrap().command(()).timeout(Duration::from_secs(20)).await
}

#[tokio::test(start_paused = true)]
async fn a_client_commands_reads_and_watches_agents_and_harms_none_with_a_module_that_nodes_do_not_know() {
    let site = Site::new(3, 2);
    let mut nodes = site.start_all(|_| in_process::registry::<Clock>()).await;
    let client = site.client("web").await;
    client.quotas().put("acme", None, Duration::from_secs(5)).await.unwrap();
    let clock = client.agent::<Clock>("acme", "c").unwrap();
    assert!(matches!(clock.query(()).await, Err(AgentError::AgentNotFound { .. })));
    let mut watch = clock.watch(&()).unwrap();
    assert_eq!(watch.next().await.unwrap(), None);
    assert_eq!(clock.command(()).await, Ok(1));
    // The client's ticks have the same length as those of the nodes.
    eventually("a timeout", Some((1, 1)), async || watch.next().await.unwrap()).await;
    assert_eq!(nodes[1].agents.agent::<Clock>("acme", "c").unwrap().query(()).await, Ok((1, 1)));

    let unknown = client.agent::<Stranger>("acme", "s").unwrap().command(()).await;
    let known = vec!["clock".to_owned()];
    assert_eq!(unknown, Err(AgentError::UnknownModule { module: "stranger".into(), known: known.clone() }));
    assert_eq!(client.modules(), known);
    let outdated = client.agent::<Former>("acme", "c").unwrap().command(()).await;
    // Over HTTP, an error that ends with this text becomes a 503 with the code `other_version`.
    let end = "reads none before 2: ask another node, or upgrade the older program";
    assert!(matches!(&outdated, Err(AgentError::NotHappened { reason, .. }) if reason.ends_with(end)), "{outdated:?}");
    assert!(nodes[0].agents.agent::<Stranger>("acme", "s").unwrap().command(()).await.is_err());
    let page = client.list("acme", None, None, 10, Duration::from_secs(5)).await.unwrap();
    assert_eq!(page.agents, [AgentId::new("acme", "clock", "c").unwrap()]);

    nodes.remove(0).stop().await;
    assert_eq!(clock.command(()).timeout(Duration::from_secs(20)).await, Ok(2), "the client must fail over");
    client.shutdown().await;
    assert!(clock.command(()).timeout(Duration::from_millis(200)).await.is_err());
    stop_all(nodes).await;
}

/// A client requests a slot of a quota, cancels the request, and shuts down. The slot must be free immediately.
/// Otherwise, other callers would have to wait until its reservation expires.
#[tokio::test(start_paused = true)]
async fn slots_that_a_client_requests_during_its_shutdown_are_freed_immediately() {
    let site = Site::new(1, 1);
    let nodes = site.start_all(|_| in_process::registry::<Clock>()).await;
    let agents = &nodes[0].agents;
    let mut left = 0;
    // A datagram takes 5 ms, so these timeouts cancel the command at different stages.
    for timeout in (0..80).step_by(8).map(Duration::from_millis) {
        let quota = format!("q{}", timeout.as_millis());
        agents.quotas().put(&quota, Some(1), Duration::from_secs(5)).await.unwrap();
        let client = site.client("web").await;
        let given_up = client.agent::<Clock>(&quota, "a").unwrap().command(()).into_future();
        let _ = tokio::time::timeout(timeout, given_up).await;
        client.shutdown().await;
        let page = agents.list(&quota, None, None, 1, Duration::from_secs(5)).await.unwrap();
        if page.agents.is_empty() {
            let activated =
                agents.agent::<Clock>(&quota, "b").unwrap().command(()).timeout(Duration::from_secs(1)).await;
            assert_eq!(activated, Ok(1), "after {timeout:?}");
            left += 1;
        }
    }
    assert!((1..10).contains(&left), "the timeout cancelled {left} of ten commands");
    stop_all(nodes).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "long"]
async fn clients_and_nodes_together_fill_a_quota_exactly_while_shards_split() {
    let site = Site::new(1, 1);
    let nodes = site.start_all(|_| in_process::registry::<Clock>()).await;
    let clients = [site.client("web").await, site.client("web").await];
    nodes[0].agents.quotas().put("acme", Some(LIMIT), Duration::from_secs(5)).await.unwrap();
    // Each client learns the location of the only shard.
    for (number, agents) in clients.iter().enumerate() {
        assert_eq!(activate(agents, &format!("first-{number}")).await, Ok(1));
    }
    let split = Policy::new().with_shards(4..=4).and_then(|policy| policy.with_replicas(1)).unwrap();
    nodes[0].kv.set_policy(dist_agent_core::stored::message::AGENTS_KEYSPACE, split).await.unwrap();
    let all = [&clients[0], &clients[1], &nodes[0].agents];
    let activations = (0..2 * LIMIT).map(|number| {
        let agents = all[number as usize % 3];
        async move { activate(agents, &format!("a-{number}")).await }
    });
    let done = futures_util::future::join_all(activations).await;
    let count = done.iter().filter(|done| **done == Ok(1)).count() as u64;
    for refused in done.iter().filter_map(|done| done.as_ref().err()) {
        assert!(matches!(refused, AgentError::QuotaLimitReached { limit: LIMIT, .. }), "{refused}");
    }
    assert_eq!(count + 2, LIMIT);
    let page = clients[0].list("acme", None, None, 100, Duration::from_secs(5)).await.unwrap();
    assert_eq!(page.agents.len() as u64, LIMIT);
    for client in clients {
        client.shutdown().await;
    }
    stop_all(nodes).await;
}
