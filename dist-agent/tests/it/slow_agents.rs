//! Tests agents with slow handlers, and idle agents.

use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Duration;

use dist_agent::{Agent, AgentError, AgentId, Effect, OnTick, Outcome, messages};
use dist_agent_core::stored::message::AGENTS_KEYSPACE;
use raft_fleet::info::GroupState;
use tokio::time::Instant;

use crate::in_process::{self, Node, Site, eventually, stop_all};

messages! {
    /// An agent that counts its commands and timeouts. The command `Work` blocks the handler.
    pub struct Worker { commands: u64, timeouts: u64 }
    pub enum WorkerCommand { Count, Work { test: u8 }, Wake { ticks: u64 }, CountAgain }
}

/// The handler of [`WorkerCommand::Work`] blocks while its flag is `true`. Each test that uses it has its own flag.
static WORKS: [AtomicBool; 2] = [AtomicBool::new(true), AtomicBool::new(true)];
/// Whether the handler of `Work` has started, for each test.
static HAS_BEGUN: [AtomicBool; 2] = [AtomicBool::new(false), AtomicBool::new(false)];
/// The maximum time for which `Work` blocks. A test fails if another request is delayed for this long.
const LONGEST_WORK: Duration = Duration::from_secs(20);
const TIMEOUT: Duration = Duration::from_secs(30);

impl Agent for Worker {
    const MODULE: &'static str = "worker";
    type Command = WorkerCommand;
    type Reply = u64;
    type Query = ();
    type Answer = (u64, u64);

    fn handle_command(id: &AgentId, state: Option<&Self>, command: WorkerCommand) -> Outcome<Self, u64> {
        let Worker { commands, timeouts } = state.cloned().unwrap_or(Self { commands: 0, timeouts: 0 });
        let next = Outcome::set(Self { commands: commands + 1, timeouts }, commands + 1);
        match command {
            WorkerCommand::Count => next,
            WorkerCommand::CountAgain => {
                next.effect(Effect::command::<Self>(id.quota(), id.key(), &WorkerCommand::Count))
            }
            WorkerCommand::Work { test } => {
                let (begun, test) = (std::time::Instant::now(), usize::from(test));
                HAS_BEGUN[test].store(true, Ordering::SeqCst);
                while WORKS[test].load(Ordering::SeqCst) && begun.elapsed() < LONGEST_WORK {
                    std::thread::sleep(Duration::from_millis(1));
                }
                next
            }
            WorkerCommand::Wake { ticks } => next.on_tick(OnTick::Timeout { ticks }),
        }
    }

    fn handle_query(&self, _: &AgentId, (): ()) -> (u64, u64) {
        (self.commands, self.timeouts)
    }

    fn handle_timeout(&self, _: &AgentId) -> Outcome<Self, ()> {
        Outcome::set(Self { timeouts: self.timeouts + 1, ..self.clone() }, ())
    }
}

/// Returns the keys of two agents in different shards.
fn apart(node: &Node) -> [String; 2] {
    let group = |key: &str| node.kv.shard_of(AGENTS_KEYSPACE, &format!("q/worker/{key}")).unwrap();
    let other = (0..).map(|number| format!("w{number}")).find(|key| group(key) != group("slow")).unwrap();
    ["slow".to_owned(), other]
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
#[ignore = "long"]
async fn a_slow_handler_gives_an_unknown_outcome_in_time_and_other_shards_continue() {
    let nodes = Site::real(3, 2).start_all(|_| in_process::registry::<Worker>()).await;
    nodes[0].agents.quotas().put("q", None, TIMEOUT).await.unwrap();
    let [slow, other] = apart(&nodes[0]).map(|key| nodes[0].agents.agent::<Worker>("q", &key).unwrap());
    assert_eq!(slow.command(WorkerCommand::Count).await, Ok(1));
    let begun = Instant::now();
    let work = slow.command(WorkerCommand::Work { test: 0 }).timeout(Duration::from_millis(500)).await;
    assert!(matches!(work, Err(AgentError::Unknown { .. })), "{work:?}");
    assert!(begun.elapsed() < LONGEST_WORK / 2, "{:?}", begun.elapsed());
    for count in 1..=50 {
        assert_eq!(other.command(WorkerCommand::Count).timeout(TIMEOUT).await, Ok(count));
    }
    assert!(begun.elapsed() < LONGEST_WORK, "the other agent waited for the slow one");
    WORKS[0].store(false, Ordering::SeqCst);
    // The command that timed out takes effect at most once.
    let count = slow.command(WorkerCommand::Count).timeout(TIMEOUT).await;
    assert!(matches!(count, Ok(2 | 3)), "{count:?}");
    stop_all(nodes).await;
}

/// The cluster has only one node, so both shards have the same leader.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn effects_are_carried_out_while_an_agent_of_another_shard_works() {
    let nodes = Site::real(1, 2).start_all(|_| in_process::registry::<Worker>()).await;
    nodes[0].agents.quotas().put("q", None, TIMEOUT).await.unwrap();
    let [slow, other] = apart(&nodes[0]).map(|key| nodes[0].agents.agent::<Worker>("q", &key).unwrap());
    let work = tokio::spawn(slow.command(WorkerCommand::Work { test: 1 }).timeout(TIMEOUT).into_future());
    eventually("the slow command runs", true, async || HAS_BEGUN[1].load(Ordering::SeqCst)).await;
    let begun = Instant::now();
    other.command(WorkerCommand::CountAgain).timeout(TIMEOUT).await.unwrap();
    eventually("the effect is carried out", Ok((2, 0)), async || other.query(()).await).await;
    assert!(begun.elapsed() < LONGEST_WORK / 2, "the effect waited for the slow agent: {:?}", begun.elapsed());
    WORKS[1].store(false, Ordering::SeqCst);
    assert_eq!(work.await.unwrap(), Ok(1));
    stop_all(nodes).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "long"]
async fn shards_sleep_while_no_agent_is_due_and_wake_for_one_that_is() {
    let site = Site::new(3, 2).sleeping_after(Duration::from_millis(500));
    let nodes = site.start_all(|_| in_process::registry::<Worker>()).await;
    nodes[0].agents.quotas().put("q", None, TIMEOUT).await.unwrap();
    let worker = nodes[0].agents.agent::<Worker>("q", "w").unwrap();
    // A tick takes 100 ms.
    let begun = Instant::now();
    worker.command(WorkerCommand::Wake { ticks: 250 }).await.unwrap();
    let group = nodes[0].kv.shard_of(AGENTS_KEYSPACE, "q/worker/w").unwrap();
    let sleeps = || {
        let is_asleep = |node: &Node| {
            let groups = node.kv.fleet().groups();
            groups.iter().any(|found| *found.name == *group && found.state == GroupState::Hibernating)
        };
        nodes.iter().all(is_asleep)
    };
    eventually("the shard hibernates for 3 s while no timeout is due", true, async || {
        let checked_at = Instant::now();
        while sleeps() && checked_at.elapsed() < Duration::from_secs(3) {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        sleeps() && checked_at.elapsed() >= Duration::from_secs(3)
    })
    .await;
    assert!(begun.elapsed() < Duration::from_secs(25), "the timeout must not be due yet");
    eventually("the timeout runs", Ok((1, 1)), async || worker.query(()).await).await;
    assert!(begun.elapsed() >= Duration::from_secs(24), "{:?}", begun.elapsed());
    stop_all(nodes).await;
}

/// The query of the agent `hangs` blocks while this is `true`.
static HANGS: AtomicBool = AtomicBool::new(true);
/// The number of times that this query has begun.
static HANGING_RUNS: AtomicU32 = AtomicU32::new(0);

messages! { pub struct Page {} }

impl Agent for Page {
    const MODULE: &'static str = "page";
    type Command = ();
    type Reply = ();
    type Query = ();
    type Answer = ();

    fn handle_command(_: &AgentId, _: Option<&Self>, (): ()) -> Outcome<Self, ()> {
        Outcome::set(Self {}, ())
    }

    fn handle_query(&self, id: &AgentId, (): ()) {
        let begun = std::time::Instant::now();
        HANGING_RUNS.fetch_add(u32::from(id.key() == "hangs"), Ordering::SeqCst);
        while id.key() == "hangs" && HANGS.load(Ordering::SeqCst) && begun.elapsed() < LONGEST_WORK {
            std::thread::sleep(Duration::from_millis(10));
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_hanging_query_costs_one_row_and_one_thread() {
    let nodes = Site::real(1, 1).start_all(|_| in_process::registry::<Page>()).await;
    let agents = &nodes[0].agents;
    agents.quotas().put("q", None, TIMEOUT).await.unwrap();
    for key in ["a", "b", "hangs", "c"] {
        agents.agent::<Page>("q", key).unwrap().command(()).timeout(TIMEOUT).await.unwrap();
    }
    for _ in 0..2 {
        let (mut pages, mut rows) = (agents.query_all::<Page>("q", &()).unwrap().timeout(TIMEOUT), Vec::new());
        while let Some(page) = pages.next_page().await.unwrap() {
            rows.extend(page.rows);
        }
        let failed = Vec::from_iter(rows.iter().filter(|row| row.answer.is_err()).map(|row| row.id.key()));
        assert_eq!((rows.len(), failed), (4, vec!["hangs"]));
    }
    assert_eq!(HANGING_RUNS.load(Ordering::SeqCst), 1);
    HANGS.store(false, Ordering::SeqCst);
    stop_all(nodes).await;
}
