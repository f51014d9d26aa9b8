//! Measures the cost of a command to an agent in a cluster of three nodes: the entries, batches, syncs and bytes in the
//! logs, and the messages and datagrams on the network. The tests run in virtual time, so a slow machine does not
//! change the counts, and the limits can be tight. `rafted-value` has a similar test for a single group.

use std::time::Duration;

use dist_agent::Agents;
use dist_agent::modules::{Counter, CounterCommand};
use dist_agent_core::stored::message::AGENTS_KEYSPACE;
use raft_kv::Policy;
use serde_json::json;

use crate::in_process::{Node, Site, eventually, registry, stop_all};
use crate::support::Cluster;

/// The limits for 1,000 commands. Each tuple contains the name of a counter, its maximum in each of the [`CASES`], and
/// the probable cause if a maximum is exceeded.
///
/// The tests print the counts, which differ a little from run to run. Set each limit 25 % above the highest count of
/// several runs. For bytes and requests, 5 % is enough, because they hardly depend on how commands are
/// batched.
const AT_MOST: [(&str, [u64; CASES.len()], &str); 7] = [
    (
        "entries in a node's log",
        [60, 420, 70, 60],
        "the commands of a round do not share an entry, or rounds are small",
    ),
    ("batches of a node's log", [60, 135, 70, 60], "commands are not batched, or groups do not share batches"),
    ("syncs of a node's log", [62, 143, 75, 62], "a batch takes more than one sync, or batches are small"),
    (
        "bytes in a node's log",
        [272_000, 311_000, 277_000, 272_000],
        "the overhead of an entry around its command has grown",
    ),
    (
        "requests of clients",
        [1_050, 1_050, 1_140, 1_050],
        "a command is sent more than once, or needs another request first",
    ),
    (
        "messages between nodes",
        [285, 1_750, 340, 285],
        "few commands are replicated together, or nodes send additional messages",
    ),
    ("datagrams", [1_460, 2_120, 1_650, 1_460], "messages do not share batches, or are longer"),
];

/// The cases to measure. Each has a number of shards, and the targets of the commands.
const CASES: [(u32, To); 4] = [(1, To::OwnAgent), (8, To::OwnAgent), (1, To::NewAgents), (1, To::SameAgent)];

/// The number of concurrent clients. They run outside the nodes, so that each command takes one request, no matter
/// which node leads its shard.
const CLIENTS: u64 = 64;
const COMMANDS_EACH: u64 = 16;
/// Staggers the clients: each waits `number % TURNS` milliseconds before every command. If all clients sent at the same
/// time, every replication round would be full, even if commands were not batched.
const TURNS: u64 = 5;
/// The timeout for each request.
const TIMEOUT: Duration = Duration::from_secs(20);
/// How long to wait until the shards have reported new agents to the quota. These reports add log entries, which must
/// not be counted.
const REPORTED_AFTER: Duration = Duration::from_secs(1);

/// The targets of a client's commands.
#[derive(Debug, Clone, Copy)]
enum To {
    /// The client's own agent.
    OwnAgent,
    /// A new agent for each command.
    NewAgents,
    /// One agent for all clients.
    SameAgent,
}

/// Sends `commands_each` commands from each client, and waits for the replies.
async fn serve(agents: &Agents, commands_each: u64, to: To) {
    let mut clients = Vec::new();
    for number in 0..CLIENTS {
        let agents = agents.clone();
        clients.push(tokio::spawn(async move {
            for command in 0..commands_each {
                let key = match to {
                    To::OwnAgent => format!("agent-{number:02}"),
                    To::NewAgents => format!("new-{number:02}-{command:02}"),
                    To::SameAgent => "agent-00".to_owned(),
                };
                let agent = agents.agent::<Counter>("acme", &key).unwrap();
                tokio::time::sleep(Duration::from_millis(number % TURNS)).await;
                agent.command(CounterCommand::Add(1)).timeout(TIMEOUT).await.unwrap();
            }
        }));
    }
    for client in clients {
        client.await.unwrap();
    }
}

/// Waits until every group has all its members, and its preferred leader. Otherwise, members and leaders would change
/// during the measurement.
async fn settled(node: &Node) {
    let fleet = node.kv.fleet();
    eventually("every group has its members and its preferred leader", true, async || {
        fleet.groups().iter().all(|group| {
            let places = fleet.places(&group.name, group.replicas);
            let leader = group.leader.as_ref().map(|leader| leader.as_str());
            group.members.len() == places.len() && leader == places.first().map(String::as_str)
        })
    })
    .await;
}

/// Returns the current values of the counters, in the order of [`AT_MOST`].
fn totals(site: &Site, nodes: &[Node]) -> [u64; AT_MOST.len()] {
    let logs: Vec<_> = nodes.iter().map(|node| node.kv.fleet().store().log_stats()).collect();
    let average = |sum: u64| sum / logs.len() as u64;
    let peers = nodes.iter().flat_map(|node| node.kv.fleet().endpoint().peers());
    let (clients, others): (Vec<_>, Vec<_>) = peers.partition(|peer| peer.name.is_client());
    [
        average(logs.iter().map(|log| log.entries).sum()),
        average(logs.iter().map(|log| log.batches).sum()),
        average(logs.iter().map(|log| log.syncs).sum()),
        average(logs.iter().map(|log| log.bytes).sum()),
        clients.iter().map(|peer| peer.traffic.messages_received).sum(),
        others.iter().map(|peer| peer.traffic.messages_sent).sum(),
        site.world.net().traffic().sent,
    ]
}

/// Starts three nodes and a client, which has already sent some commands to its agents.
async fn warm_cluster(shards: u32) -> (Site, Vec<Node>, Agents) {
    let site = Site::new(3, shards).on_disk().with_free_threads();
    let nodes = site.start_all(|_| registry::<Counter>()).await;
    nodes[0].agents.quotas().put("acme", None, TIMEOUT).await.unwrap();
    // Fix the number of shards. Otherwise, shards would split depending on their load, which is measured in real time.
    let policy = Policy::new().with_shards(shards..=shards).unwrap();
    nodes[0].kv.set_policy(AGENTS_KEYSPACE, policy).await.unwrap();
    settled(&nodes[0]).await;
    let agents = site.client("app").await;
    serve(&agents, 2, To::OwnAgent).await;
    tokio::time::sleep(REPORTED_AFTER).await;
    (site, nodes, agents)
}

async fn stop(agents: Agents, nodes: Vec<Node>) {
    agents.shutdown().await;
    stop_all(nodes).await;
}

/// Measures one of the [`CASES`], and compares the result with its column of [`AT_MOST`].
async fn check(case: usize) {
    let (shards, to) = CASES[case];
    let (site, nodes, agents) = warm_cluster(shards).await;
    let before = totals(&site, &nodes);
    serve(&agents, COMMANDS_EACH, to).await;
    let after = totals(&site, &nodes);
    let mut exceeded = Vec::new();
    for (at, (what, at_most, cause)) in AT_MOST.into_iter().enumerate() {
        let cost = (after[at] - before[at]) * 1_000 / (CLIENTS * COMMANDS_EACH);
        let at_most = at_most[case];
        println!("1,000 commands, {shards} shards, {to:?}: {cost} {what}, at most {at_most}");
        if !(1..=at_most).contains(&cost) {
            exceeded.push(format!("{cost} {what}, where 1 to {at_most} are allowed: {cause}"));
        }
    }
    let causes = exceeded.join("\n");
    assert!(exceeded.is_empty(), "1,000 commands cost\n{causes}\nRaise a limit only if the change is worth it.");
    stop(agents, nodes).await;
}

#[tokio::test(start_paused = true)]
async fn a_command_costs_no_more_than_it_did_with_one_shard() {
    check(0).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "long"]
async fn a_command_costs_no_more_than_it_did_with_eight_shards() {
    check(1).await;
}

#[tokio::test(start_paused = true)]
async fn a_new_agent_costs_no_more_than_it_did() {
    check(2).await;
}

/// The leader runs a command's handler without waiting for earlier commands to be replicated. It passes the handler the
/// state that those commands have produced. If the leader waited, each command would need a replication round and a
/// sync of its own.
#[tokio::test(start_paused = true)]
async fn commands_to_one_busy_agent_are_batched_like_those_to_many() {
    check(3).await;
}

/// The maximum number of allocations per command, and their maximum total size in bytes. The limits are for three nodes
/// and a client together, and include the simulated network and disks. Set each limit 10 % above the printed count.
const MAX_ALLOCATIONS: (u64, u64) = (86, 65_000);
/// The maximum size of the future of a command. A caller's task keeps it until the reply arrives.
const MAX_FUTURE_BYTES: usize = 3_328;

/// The nodes of this test run on the test's thread, so the thread's allocations are those of the whole cluster.
#[test]
fn a_command_needs_no_more_memory_than_it_did() {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().start_paused(true).build().unwrap();
    let (_site, nodes, agents) = runtime.block_on(warm_cluster(1));
    let counted = allocation_counter::measure(|| runtime.block_on(serve(&agents, COMMANDS_EACH, To::OwnAgent)));
    let commands = CLIENTS * COMMANDS_EACH;
    let (count, bytes) = (counted.count_total / commands, counted.bytes_total / commands);
    let request = agents.agent::<Counter>("acme", "agent-00").unwrap().command(CounterCommand::Add(1));
    let future_bytes = size_of_val(&*request.into_future());
    println!("a command: {count} allocations of {bytes} bytes together, and a future of {future_bytes} bytes");
    runtime.block_on(stop(agents, nodes));
    assert!(count <= MAX_ALLOCATIONS.0 && bytes <= MAX_ALLOCATIONS.1, "{count} allocations, {bytes} bytes");
    assert!(future_bytes <= MAX_FUTURE_BYTES, "{future_bytes} bytes: box the steps that are rarely needed");
}

/// Each command changes the row with its client's receipts. If those rows went to files, commands would read them back.
#[test]
#[ignore = "long"]
fn commands_with_keys_read_no_files_while_memory_is_plentiful() {
    const SENDERS: usize = 16;
    const ROUNDS: usize = 3;
    const AGENTS: usize = 1_000;
    let cluster = Cluster::start(1, false, &["--max-memory", "4GiB"]);
    let client = cluster.client(0);
    client.put_quota("q", "null");
    for (round, sender) in (0..ROUNDS).flat_map(|round| (0..SENDERS).map(move |sender| (round, sender))) {
        let commands = Vec::from_iter((0..AGENTS).map(|agent| {
            let key = format!("_sender{sender}:{}", 1 + round * AGENTS + agent);
            json!({"module": "counter", "key": agent.to_string(), "command": {"add": 1}, "idempotency_key": key})
        }));
        client.post("/v1/agents/q", json!({"ordered": false, "commands": commands}).to_string()).expect(200);
    }
    assert_eq!(client.query("counter/0", "\"get\"").json()["answer"], SENDERS * ROUNDS);
    let metrics = String::from_utf8(client.get("/metrics").expect(200).body).unwrap();
    for name in ["dist_agent_table_cache_hits_total", "dist_agent_table_cache_misses_total"] {
        let count = metrics.lines().find_map(|line| line.strip_prefix(name)?.trim().parse::<usize>().ok());
        assert!(count.is_some_and(|count| count < AGENTS), "{name} is {count:?}");
    }
}
