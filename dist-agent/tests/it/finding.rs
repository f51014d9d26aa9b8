//! Tests `query_all` through the library. A *pass* is one run of `query_all`: it reads the answers of all agents, page
//! by page.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use dist_agent::requests::QueryAll;
use dist_agent::{Agent, AgentError, AgentId, Agents, Effect, Outcome, QuotaLimits, Rate, messages};
use futures_util::future::join_all;
use raft_kv::{KeyHash, Policy};
use tokio::sync::Mutex;

use crate::in_process::{Node, Site, cluster, eventually, registry};

const TIMEOUT: Duration = Duration::from_secs(30);

/// The query of `Item::Blocks` sets `BLOCKS`, and then waits for `GATE`.
static BLOCKS: AtomicBool = AtomicBool::new(false);
static GATE: Mutex<()> = Mutex::const_new(());

messages! {
    /// An agent whose state says how it answers.
    pub enum Item { Bytes(u32), Panics, Slow, Blocks }
    pub enum ItemCommand { Set(Item), EndWithEffect }
}

impl Agent for Item {
    const MODULE: &'static str = "item";
    type Command = ItemCommand;
    type Reply = ();
    type Query = ();
    type Answer = Vec<u8>;

    fn handle_command(_: &AgentId, _: Option<&Self>, command: ItemCommand) -> Outcome<Self, ()> {
        match command {
            ItemCommand::Set(item) => Outcome::set(item, ()),
            // No node has this sink, so the effect is never delivered. An ended agent stays stored while it has an
            // undelivered effect.
            ItemCommand::EndWithEffect => Outcome::remove(()).effect(Effect::deliver("missing", Vec::new())),
        }
    }

    fn handle_query(&self, _: &AgentId, (): ()) -> Vec<u8> {
        match self {
            Self::Bytes(count) => vec![7; *count as usize],
            Self::Panics => panic!("broken on purpose"),
            Self::Slow => {
                std::thread::sleep(Duration::from_millis(25));
                Vec::new()
            }
            Self::Blocks => {
                BLOCKS.store(true, Ordering::SeqCst);
                drop(GATE.blocking_lock());
                Vec::new()
            }
        }
    }
}

/// The size of each agent's answer, or its error.
type Found = BTreeMap<String, Result<usize, AgentError>>;

async fn send(agents: &Agents, quota: &str, key: &str, command: ItemCommand) {
    agents.agent::<Item>(quota, key).unwrap().command(command).timeout(TIMEOUT).await.unwrap();
}

/// Creates the agents `0` to `count - 1` in the quota `default`.
async fn fill(agents: &Agents, count: usize, item: Item) {
    let create = async |key: usize| send(agents, "default", &key.to_string(), ItemCommand::Set(item.clone())).await;
    join_all((0..count).map(create)).await;
}

fn items(agents: &Agents, quota: &str) -> QueryAll<Item> {
    agents.query_all::<Item>(quota, &()).unwrap().timeout(TIMEOUT)
}

/// Adds the rows of the next page to `found`, and fails if an agent appears twice. Returns the number of rows, or
/// `None` after the last page.
async fn read_page(pass: &mut QueryAll<Item>, found: &mut Found) -> Option<usize> {
    let rows = pass.next_page().await.unwrap()?.rows;
    for row in &rows {
        let size = row.answer.clone().map(|answer| answer.len());
        assert!(found.insert(row.id.key().to_owned(), size).is_none(), "{} appears twice", row.id);
    }
    Some(rows.len())
}

/// Reads all remaining pages. Also returns the number of rows in the largest page.
async fn read_all(mut pass: QueryAll<Item>) -> (Found, usize) {
    let (mut found, mut most) = (Found::new(), 0);
    while let Some(rows) = read_page(&mut pass, &mut found).await {
        most = most.max(rows);
    }
    (found, most)
}

async fn stop(nodes: Vec<Node>) {
    join_all(nodes.into_iter().map(Node::stop)).await;
}

#[tokio::test(start_paused = true)]
async fn a_failed_agent_is_a_row_and_an_ended_agent_is_not() {
    let site = Site::new(1, 2);
    let nodes = site.start_all(|_| registry::<Item>()).await;
    let client = site.client("app").await;
    for quota in ["q", "q2"] {
        client.quotas().put(quota, None, TIMEOUT).await.unwrap();
    }
    let all =
        [("a", Item::Bytes(3)), ("ended", Item::Bytes(1)), ("huge", Item::Bytes(9 << 20)), ("panics", Item::Panics)];
    for (key, item) in all {
        send(&client, "q", key, ItemCommand::Set(item)).await;
    }
    send(&client, "q", "ended", ItemCommand::EndWithEffect).await;
    send(&client, "q2", "other", ItemCommand::Set(Item::Bytes(1))).await;
    assert_eq!(client.list("q", None, None, 9, TIMEOUT).await.unwrap().agents.len(), 4, "`ended` must still be stored");

    let (found, _) = read_all(items(&client, "q")).await;
    assert_eq!((found.len(), &found["a"]), (3, &Ok(3)), "{found:?}");
    assert!(matches!(&found["huge"], Err(AgentError::TooLarge { reason }) if reason.contains("alone")), "{found:?}");
    assert!(matches!(&found["panics"], Err(AgentError::AgentFailed { reason }) if reason.contains("on purpose")));

    // Delete the quota, and create it again. The old agents are still stored for a while, but a pass must skip them.
    let quotas = nodes[0].agents.quotas();
    quotas.force_delete("q", TIMEOUT).await.unwrap();
    assert_eq!(items(&client, "q").next_page().await, Err(AgentError::QuotaNotFound { quota: "q".into() }));
    quotas.put("q", None, TIMEOUT).await.unwrap();
    send(&nodes[0].agents, "q", "new", ItemCommand::Set(Item::Bytes(2))).await;
    assert_eq!(read_all(items(&client, "q")).await.0, Found::from([("new".into(), Ok(2))]));
    assert!(client.list("q", None, None, 9, TIMEOUT).await.unwrap().agents.len() > 1, "leftovers must still be stored");
    client.shutdown().await;
    stop(nodes).await;
}

#[tokio::test(start_paused = true)]
async fn a_pass_notices_a_deleted_or_replaced_quota_that_is_still_cached() {
    let site = Site::new(1, 1);
    let nodes = site.start_all(|_| registry::<Item>()).await;
    let (node, first, second) = (&nodes[0].agents, site.client("app").await, site.client("app").await);
    fill(node, 3, Item::Bytes(1)).await;
    // Both clients cache the quota.
    let (mut begun, mut found) = (items(&first, "default").limit(1), Found::new());
    assert_eq!(read_page(&mut begun, &mut found).await, Some(1));
    assert_eq!(read_all(items(&second, "default")).await.0.len(), 3);
    // `delete` returns only after the clients' caches have expired. To read with a stale cache, run the reads
    // concurrently with `delete`.
    let meanwhile = async {
        eventually("the quota is deleted", true, async || first.quotas().get("default", TIMEOUT).await.is_err()).await;
        let missing = AgentError::QuotaNotFound { quota: "default".into() };
        assert_eq!(items(&second, "default").next_page().await, Err(missing));
        node.quotas().put("default", None, TIMEOUT).await.unwrap();
        fill(node, 3, Item::Bytes(2)).await;
        assert_eq!(read_all(begun).await.0.into_values().collect::<Vec<_>>(), [Ok(2), Ok(2)]);
    };
    tokio::join!(node.quotas().delete("default", TIMEOUT), meanwhile).0.unwrap();
    join_all([first.shutdown(), second.shutdown()]).await;
    stop(nodes).await;
}

#[tokio::test(start_paused = true)]
async fn pages_are_limited_in_rows_and_bytes_and_take_no_tokens() {
    let nodes = cluster::<Item>(1, 1).await;
    let agents = &nodes[0].agents;
    fill(agents, 9, Item::Bytes(100 << 10)).await;
    let rate = Rate::new(Duration::from_secs(3_600), 3).unwrap();
    agents.quotas().put("default", QuotaLimits { rate: Some(rate), ..None.into() }, TIMEOUT).await.unwrap();
    for (limit, expected) in [(1, 1), (2, 2), (4, 3), (1_000, 3)] {
        let (found, most) = read_all(items(agents, "default").limit(limit)).await;
        assert_eq!((found.values().flatten().count(), most), (9, expected), "limit {limit}");
    }
    let one = agents.agent::<Item>("default", "0").unwrap();
    let admitted = join_all((0..4).map(async |_| one.query(()).await.is_ok())).await;
    assert_eq!(admitted.into_iter().filter(|is_ok| *is_ok).count(), 3, "the agent must still have all its tokens");

    let cursor = items(agents, "default").limit(2).next_page().await.unwrap().unwrap().next.unwrap();
    assert_eq!(read_all(items(agents, "default").after(&cursor)).await.0.len(), 7);
    for mut wrong in [items(agents, "other").after(&cursor), items(agents, "default").limit(0)] {
        assert!(matches!(wrong.next_page().await, Err(AgentError::Malformed { .. })));
    }
    stop(nodes).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_page_ends_after_a_slow_agent() {
    let nodes = Site::real(1, 1).start_all(|_| registry::<Item>()).await;
    fill(&nodes[0].agents, 5, Item::Slow).await;
    let (found, most) = read_all(items(&nodes[0].agents, "default")).await;
    assert_eq!((found.len(), most), (5, 1));
    stop(nodes).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn commands_and_queries_do_not_wait_for_a_page() {
    let nodes = Site::real(1, 1).start_all(|_| registry::<Item>()).await;
    let agents = &nodes[0].agents;
    fill(agents, 1, Item::Blocks).await;
    let gate = GATE.lock().await;
    let meanwhile = async {
        eventually("the query blocks", true, async || BLOCKS.load(Ordering::SeqCst)).await;
        fill(agents, 1, Item::Bytes(3)).await;
        let agent = agents.agent::<Item>("default", "0").unwrap();
        assert_eq!(agent.query(()).timeout(TIMEOUT).await.unwrap(), [7; 3]);
        drop(gate);
    };
    let ((found, _), ()) = tokio::join!(read_all(items(agents, "default")), meanwhile);
    // On a slow machine, the request may have timed out. Its retry then sees the command.
    assert!(matches!(found["0"], Ok(0 | 3)), "{found:?}");
    stop(nodes).await;
}

#[tokio::test(start_paused = true)]
async fn each_agent_appears_once_while_shards_split_merge_and_lose_leaders() {
    const AGENTS: usize = 60;
    let site = Site::new(3, 1);
    let mut nodes = site.start_all(|_| registry::<Item>()).await;
    let client = site.client("app").await;
    fill(&client, AGENTS, Item::Bytes(1)).await;
    // The pass `slow` reads one page after each change of the number of shards. During each change, other passes read
    // all agents.
    let (mut slow, mut found) = (items(&client, "default").limit(7), Found::new());
    read_page(&mut slow, &mut found).await.unwrap();
    for shards in [4, 2] {
        let kv = &nodes[0].kv;
        kv.set_policy("agents", Policy::new().with_shards(shards..=shards).unwrap()).timeout(TIMEOUT).await.unwrap();
        eventually("the shards have moved", true, async || {
            assert_eq!(read_all(items(&client, "default").limit(25)).await.0.len(), AGENTS);
            kv.keyspace_info("agents").await.is_ok_and(|info| info.shards == shards && info.moves == 0)
        })
        .await;
        read_page(&mut slow, &mut found).await.unwrap();
    }
    // Crash the leader of the last shard, which `slow` has not reached yet. The pass must find that shard's new leader.
    let last = (0..).map(|key: u32| key.to_string()).find(|key| KeyHash::of(key).0 > u32::MAX - (1 << 20)).unwrap();
    let group = nodes[0].kv.shard_of("agents", &last).unwrap();
    let leads_last = |node: &Node| node.kv.fleet().led_groups().iter().any(|led| *led.name == *group);
    let leader = nodes.iter().position(leads_last).unwrap();
    nodes.remove(leader).crash().await;
    while read_page(&mut slow, &mut found).await.is_some() {}
    assert_eq!(found, (0..AGENTS).map(|key| (key.to_string(), Ok(1))).collect());
    client.shutdown().await;
    stop(nodes).await;
}
