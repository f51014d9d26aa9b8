//! Tests that the counts of quotas stay right, and that their cost does not grow with the number of tenants.

use std::time::Duration;

use dist_agent::modules::{Counter, CounterCommand};
use dist_agent::{AgentError, Agents};
use futures_util::future::join_all;
use testkit::fleet::DELAY;
use tokio::time::{Instant, sleep};

use crate::decided::lead;
use crate::in_process::{Site, eventually, registry, stop_all};

const TIMEOUT: Duration = Duration::from_secs(30);

async fn add(agents: &Agents, quota: &str, key: &str) -> Result<(), AgentError> {
    agents.agent::<Counter>(quota, key).unwrap().command(CounterCommand::Add(1)).timeout(TIMEOUT).await.map(drop)
}

/// Creates tenants with the longest names and a limit of 2. Each gets the agent `a`.
async fn tenants(agents: &Agents, count: usize) -> Vec<String> {
    let names: Vec<String> = (0..count).map(|number| format!("{number:0128}")).collect();
    for some in names.chunks(200) {
        join_all(some.iter().map(async |name| {
            agents.quotas().put(name, Some(2), TIMEOUT).await.unwrap();
            add(agents, name, "a").await.unwrap();
        }))
        .await;
    }
    names
}

async fn counted(agents: &Agents, quota: &str, expected: u64) {
    eventually("the count", expected, async || agents.quotas().get(quota, TIMEOUT).await.unwrap().count).await;
}

async fn a_new_agent_logs_little_beside(count: usize) {
    // Dropping the site deletes the node's directory.
    let site = Site::new(1, 1).on_disk();
    let nodes = site.start_all(|_| registry::<Counter>()).await;
    let agents = &nodes[0].agents;
    let names = tenants(agents, count).await;
    counted(agents, &names[count - 1], 1).await;
    agents.quotas().put("new", None, TIMEOUT).await.unwrap();
    let logged = || nodes[0].kv.fleet().store().log_stats().bytes;
    let mut costs = Vec::new();
    for number in 1..=5 {
        // The sleep advances virtual time, so that the agent needs its own grant.
        sleep(Duration::from_secs(2)).await;
        let before = logged();
        add(agents, "new", &number.to_string()).await.unwrap();
        counted(agents, "new", number).await;
        costs.push(logged() - before);
    }
    // Take the median, because the log also stores small snapshots.
    costs.sort_unstable();
    println!("bytes per new agent: {costs:?}");
    assert!(costs[2] < 2_000, "{costs:?}");
    stop_all(nodes).await;
}

#[tokio::test(start_paused = true)]
async fn a_new_agent_logs_little_beside_100_tenants() {
    a_new_agent_logs_little_beside(100).await;
}

/// A single command cannot list this many tenants.
#[tokio::test(start_paused = true)]
#[ignore = "long"]
async fn heavy_a_new_agent_logs_little_beside_15_000_tenants() {
    a_new_agent_logs_little_beside(15_000).await;
}

#[tokio::test(start_paused = true)]
async fn unlimited_tenants_need_no_grants_and_a_first_limit_or_a_deletion_still_takes_effect() {
    let nodes = Site::new(3, 2).start_all(|_| registry::<Counter>()).await;
    let (agents, other) = (&nodes[0].agents, &nodes[1].agents);
    let names = ["a", "b", "c", "d"];
    join_all(names.map(async |name| agents.quotas().put(name, None, TIMEOUT).await.unwrap())).await;
    let mut times = Vec::new();
    for (round, name) in (0..5).flat_map(|round| names.map(|name| (round, name))) {
        sleep(Duration::from_millis(400)).await;
        let timed = async || {
            let began = Instant::now();
            add(agents, name, &round.to_string()).await.unwrap();
            began.elapsed()
        };
        times.push((timed().await, timed().await));
    }
    // The first rounds fill the cache. A grant would add at least a round trip to each later creation.
    let (creations, commands): (Vec<_>, Vec<_>) = times[8..].iter().copied().unzip();
    assert!(creations.iter().sum::<Duration>() < commands.iter().sum::<Duration>() + 12 * DELAY, "{times:?}");

    other.quotas().put("a", Some(6), TIMEOUT).await.unwrap();
    sleep(Duration::from_secs(5)).await;
    add(agents, "a", "last").await.unwrap();
    let refused = add(agents, "a", "one more").await;
    assert!(matches!(refused, Err(AgentError::QuotaLimitReached { used: 6, .. })), "{refused:?}");

    let burst = join_all((0..60).map(async |number| {
        sleep(Duration::from_millis(20 * number)).await;
        add(agents, "b", &format!("late {number}")).await.is_ok()
    }));
    let (created, deleted) = tokio::join!(burst, other.quotas().delete("b", TIMEOUT));
    assert!(deleted.is_ok() && created[0] && !created[59], "{created:?}");
    let shards = async || nodes[0].kv.shards("agents").await.unwrap().into_iter().filter_map(|shard| shard.stats);
    eventually("the agents of the other tenants", 16, async || shards().await.map(|stats| stats.keys).sum()).await;
    stop_all(nodes).await;
}

#[tokio::test(start_paused = true)]
async fn the_quotas_outlast_two_of_five_nodes() {
    let mut nodes = Site::new(5, 1).start_all(|_| registry::<Counter>()).await;
    let members = || nodes[0].kv.fleet().groups().into_iter().find(|it| it.name == "agents.quotas").unwrap().members;
    eventually("the replicas of the quota group", 5, async || members().len()).await;
    let shard = nodes[0].kv.shards("agents").await.unwrap().remove(0).group;
    let (quotas, holders) = (nodes[0].kv.fleet().places("agents.quotas", 3), nodes[0].kv.fleet().places(&shard, 3));
    // Lose two nodes that would be a majority of three replicas. The shard must keep its majority.
    let mut lost = quotas.clone();
    lost.sort_by_key(|node| holders.contains(node));
    for node in nodes.extract_if(.., |node| lost[..2].contains(&node.kv.fleet().name().to_string())).collect::<Vec<_>>()
    {
        node.crash().await;
    }
    nodes[0].agents.quotas().put("new", Some(1), TIMEOUT).await.unwrap();
    if !holders.contains(&lost[0]) {
        add(&nodes[0].agents, "new", "a").await.unwrap();
    }
    stop_all(nodes).await;
}

#[tokio::test(start_paused = true)]
async fn limits_hold_across_elections_and_the_release_of_an_upgrade() {
    let nodes = Site::new(3, 2).upgraded().start_all(|_| registry::<Counter>()).await;
    let agents = &nodes[0].agents;
    let names = tenants(agents, 4).await;
    for (round, name) in names.iter().enumerate() {
        if round == 1 {
            nodes[0].kv.fleet().release_upgrade(TIMEOUT).await.unwrap();
        }
        add(agents, name, "b").await.unwrap();
        lead(&nodes, round % 3).await;
        counted(agents, name, 2).await;
        let refused = add(agents, name, "c").await;
        assert!(matches!(refused, Err(AgentError::QuotaLimitReached { used: 2, .. })), "{refused:?}");
        agents.agent::<Counter>(name, "a").unwrap().end().await.unwrap();
        counted(agents, name, 1).await;
        add(agents, name, "c").await.unwrap();
    }
    for name in &names {
        counted(agents, name, 2).await;
    }
    stop_all(nodes).await;
}

#[tokio::test(start_paused = true)]
async fn commands_of_quiet_tenants_do_not_wait_for_their_quotas_and_still_notice_a_deletion() {
    let site = Site::new(3, 1);
    let nodes = site.start_all(|_| registry::<Counter>()).await;
    let client = site.client("app").await;
    let names = tenants(&client, 6).await;
    let mut times = Vec::new();
    for name in names.iter().cycle().take(5 * names.len()) {
        sleep(Duration::from_millis(300)).await;
        let began = Instant::now();
        add(&client, name, "a").await.unwrap();
        times.push(began.elapsed());
    }
    // The first rounds fill the cache. A read of the quota would double the time of a command.
    let mut times = times.split_off(2 * names.len());
    times.sort_unstable();
    assert!(times[times.len() - 1] <= times[0].mul_f64(1.5), "{times:?}");
    let one_read = Instant::now();
    client.quotas().get(&names[0], TIMEOUT).await.unwrap();
    assert!(times[0] < one_read.elapsed().mul_f64(1.5), "{times:?}");
    nodes[0].agents.quotas().delete(&names[0], TIMEOUT).await.unwrap();
    assert_eq!(add(&client, &names[0], "a").await, Err(AgentError::QuotaNotFound { quota: names[0].clone() }));
    client.shutdown().await;
    stop_all(nodes).await;
}
