//! The leader of a shard runs a handler first, and then writes the result to the log. These tests cover three edge
//! cases of this design: a handler that never returns, a node with an older version of the module, and a large state.

use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::{Duration, Instant};

use dist_agent::errors::UpgradeError;
use dist_agent::{Agent, AgentError, AgentId, Outcome, messages};
use rafted_value::{decode, encode};

use crate::decided::{equal_states, lead};
use crate::in_process::{Node, Site, eventually, registry, stop_all};

const QUOTA: &str = "q";
const TIMEOUT: Duration = Duration::from_secs(60);

messages! {
    pub struct Turns { turns: u64 }
    pub enum TurnCommand {
        Take,
        /// Blocks the handler until the test ends.
        TakeForever,
    }
}

/// The number of `TakeForever` handlers that have started.
static ENDLESS: AtomicU32 = AtomicU32::new(0);
static IS_OVER: AtomicBool = AtomicBool::new(false);

/// A guard that unblocks the `TakeForever` handlers when it is dropped, even if the test fails. Otherwise the runtime
/// would wait forever for their threads.
struct Over;

impl Drop for Over {
    fn drop(&mut self) {
        IS_OVER.store(true, Ordering::Relaxed);
    }
}

impl Agent for Turns {
    const MODULE: &'static str = "turns";
    type Command = TurnCommand;
    type Reply = u64;
    type Query = ();
    type Answer = u64;

    fn handle_command(_: &AgentId, state: Option<&Self>, command: TurnCommand) -> Outcome<Self, u64> {
        let turns = state.map_or(0, |state| state.turns) + 1;
        if matches!(command, TurnCommand::TakeForever) {
            ENDLESS.fetch_add(1, Ordering::Relaxed);
            while !IS_OVER.load(Ordering::Relaxed) {
                std::thread::sleep(Duration::from_millis(5));
            }
        }
        Outcome::set(Self { turns }, turns)
    }

    fn handle_query(&self, _: &AgentId, (): ()) -> u64 {
        self.turns
    }
}

async fn turn(node: &Node, key: &str, command: TurnCommand, timeout: Duration) -> Result<u64, AgentError> {
    node.agents.agent::<Turns>(QUOTA, key).unwrap().command(command).timeout(timeout).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_handler_that_never_returns_delays_its_agent_alone_and_no_restart() {
    const LIMIT: Duration = Duration::from_secs(1);
    /// Once this many handlers of a module are stuck, the node refuses further commands for that module.
    const MAX_ENDLESS: usize = 8;
    let _over = Over;
    let site = Site::real(1, 1).on_disk().limiting_handlers(LIMIT);
    let node = site.start(0, registry::<Turns>()).await.unwrap();
    node.agents.quotas().put(QUOTA, None, TIMEOUT).await.unwrap();
    assert_eq!(turn(&node, "slow", TurnCommand::Take, TIMEOUT).await, Ok(1));
    let others = async || {
        eventually("the endless handler runs", 1, async || ENDLESS.load(Ordering::Relaxed)).await;
        let began = Instant::now();
        for key in ["a", "b", "c"] {
            assert_eq!(turn(&node, key, TurnCommand::Take, TIMEOUT).await, Ok(1));
        }
        began.elapsed()
    };
    let (refused, took) = tokio::join!(turn(&node, "slow", TurnCommand::TakeForever, TIMEOUT), others());
    let is_late = |refused: &Result<u64, AgentError>| matches!(refused, Err(AgentError::AgentFailed { reason }) if reason.contains("has not returned within 1s"));
    assert!(is_late(&refused), "{refused:?}");
    assert!(took < LIMIT, "the other agents waited for the endless handler: {took:?}");
    assert_eq!(turn(&node, "slow", TurnCommand::Take, TIMEOUT).await, Ok(2), "the agent runs its next command");

    let endless = (1..MAX_ENDLESS).map(|number| {
        let agent = node.agents.agent::<Turns>(QUOTA, &format!("slow{number}")).unwrap();
        tokio::spawn(async move { agent.command(TurnCommand::TakeForever).timeout(TIMEOUT).await })
    });
    for refused in endless.collect::<Vec<_>>() {
        let refused = refused.await.unwrap();
        assert!(is_late(&refused), "{refused:?}");
    }
    let began = Instant::now();
    // The client retries a refused command until its timeout. If the timeout expires in the middle of an attempt, the
    // error is `Unknown` and lacks the reason for the refusal. In that case, send the command again.
    let refused = loop {
        match turn(&node, "a", TurnCommand::Take, Duration::from_secs(2)).await {
            Err(AgentError::Unknown { .. }) if began.elapsed() < TIMEOUT => {}
            refused => break refused,
        }
    };
    let says = |error: &AgentError| error.to_string().contains("correct the module, and restart the node");
    assert!(refused.as_ref().is_err_and(says), "{refused:?}");
    node.stop().await;

    // The log has no `TakeForever` command to replay, so the restart does not run those handlers again.
    let node = site.start(0, registry::<Turns>()).await.unwrap();
    assert_eq!(turn(&node, "slow", TurnCommand::Take, TIMEOUT).await, Ok(3));
    assert_eq!(turn(&node, "a", TurnCommand::Take, TIMEOUT).await, Ok(2));
    assert_eq!(ENDLESS.load(Ordering::Relaxed) as usize, MAX_ENDLESS, "each endless handler ran once");
    node.stop().await;
}

messages! {
    pub struct Tally { total: u32 }
    /// Version 2 of `Tally`. It can encode its commands in the format of version 1.
    pub struct WideTally { total: u64 }
}

impl Agent for Tally {
    const MODULE: &'static str = "tally";
    type Command = u32;
    type Reply = u64;
    type Query = ();
    type Answer = u64;

    fn handle_command(_: &AgentId, state: Option<&Self>, more: u32) -> Outcome<Self, u64> {
        let total = state.map_or(0, |tally| tally.total) + more;
        Outcome::set(Self { total }, total.into())
    }

    fn handle_query(&self, _: &AgentId, (): ()) -> u64 {
        self.total.into()
    }
}

impl Agent for WideTally {
    const MODULE: &'static str = "tally";
    const VERSION: u32 = 2;
    type Command = u32;
    type Reply = u64;
    type Query = ();
    type Answer = u64;

    fn handle_command(_: &AgentId, state: Option<&Self>, more: u32) -> Outcome<Self, u64> {
        let total = state.map_or(0, |tally| tally.total) + u64::from(more);
        Outcome::set(Self { total }, total)
    }

    fn handle_query(&self, _: &AgentId, (): ()) -> u64 {
        self.total
    }

    fn upgrade(_: u32, bytes: &[u8]) -> Result<Self, UpgradeError> {
        Ok(Self { total: decode::<Tally>(bytes)?.total.into() })
    }

    fn upgrade_command(_: u32, bytes: &[u8]) -> Result<u32, UpgradeError> {
        Ok(decode(bytes)?)
    }

    fn downgrade_command(_: u32, more: &u32) -> Option<Vec<u8>> {
        encode(more).ok().map(|bytes| bytes.to_vec())
    }
}

#[tokio::test(start_paused = true)]
async fn a_leader_that_cannot_read_the_state_hands_its_shard_over_at_a_command() {
    let site = Site::new(3, 1).on_disk();
    let mut nodes = site.start_all(|_| registry::<WideTally>()).await;
    nodes[0].agents.quotas().put(QUOTA, None, TIMEOUT).await.unwrap();
    let tally = nodes[0].agents.agent::<WideTally>(QUOTA, "t").unwrap();
    assert_eq!(tally.command(1).timeout(TIMEOUT).await, Ok(1));
    nodes.remove(2).stop().await;
    nodes.push(site.start(2, registry::<Tally>()).await.unwrap());
    lead(&nodes, 2).await;
    // The command itself must make the node with the older module hand over its leadership. The cluster's regular
    // balancing of leaders would do so, too, but it runs only once a second. So allow only half a second.
    let began = tokio::time::Instant::now();
    assert_eq!(tally.command(1).timeout(TIMEOUT).await, Ok(2));
    assert!(began.elapsed() < Duration::from_millis(500), "the command took {:?}", began.elapsed());
    stop_all(nodes).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "long"]
async fn a_node_with_an_older_module_keeps_up_and_hands_its_shard_over() {
    let site = Site::new(3, 1).on_disk();
    let mut nodes = site.start_all(|_| registry::<WideTally>()).await;
    nodes[0].agents.quotas().put(QUOTA, None, TIMEOUT).await.unwrap();
    let mut total = 0;
    let mut add = async |node: &Node| {
        total += 1;
        let tally = node.agents.agent::<WideTally>(QUOTA, "t").unwrap();
        if total > 1 {
            assert_eq!(tally.query(()).timeout(TIMEOUT).await, Ok(total - 1));
        }
        assert_eq!(tally.command(1).timeout(TIMEOUT).await, Ok(total));
    };
    add(&nodes[0]).await;
    // Find the shard's preferred leader, and restart that node with the older module.
    lead(&nodes, 0).await;
    let shard = nodes[0].kv.fleet().led_groups().into_iter().find(|group| group.type_name == "kv.shard.agent").unwrap();
    let place = nodes[0].kv.fleet().places(&shard.name, 3)[0].clone();
    let older = nodes.iter().position(|node| *node.kv.fleet().name().to_string() == place).unwrap();
    nodes.remove(older).stop().await;
    nodes.insert(older, site.start(older, registry::<Tally>()).await.unwrap());
    let newer = (older + 1) % 3;
    let began = tokio::time::Instant::now();
    for _ in 0..50 {
        add(&nodes[newer]).await;
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
    let took = began.elapsed();
    assert!(took < Duration::from_secs(20), "50 commands took {took:?}, including 10 s of pauses");
    assert_eq!(nodes[older].kv.fleet().stopped_replicas(), []);
    // Check that the node with the older module has kept up. After another node crashes, it is needed for a majority.
    let gone = (older + 2) % 3;
    nodes[newer]
        .kv
        .fleet()
        .placement()
        .prefer_leaders([(shard.name.clone(), nodes[newer].kv.fleet().name().to_string())].into());
    let crashed = nodes.remove(gone);
    crashed.crash().await;
    let newer = nodes.iter().position(|node| node.kv.fleet().name().to_string() != place).unwrap();
    add(&nodes[newer]).await;
    stop_all(nodes).await;
}

messages! {
    /// A long text, and bytes that cannot be compressed.
    pub struct Page { lines: Vec<String>, noise: Vec<u8> }
    pub enum PageCommand {
        /// Replaces the text with the given number of lines.
        Fill(u64),
        Append(String),
        /// Replaces `noise` with the given number of random bytes.
        Noise(u64),
    }
}

impl Agent for Page {
    const MODULE: &'static str = "page";
    type Command = PageCommand;
    type Reply = ();
    type Query = ();
    /// The number of lines, the number of random bytes, and a hash of both.
    type Answer = (u64, u64, u64);

    fn handle_command(_: &AgentId, state: Option<&Self>, command: PageCommand) -> Outcome<Self, ()> {
        let Page { mut lines, mut noise } = state.cloned().unwrap_or(Page { lines: Vec::new(), noise: Vec::new() });
        match command {
            PageCommand::Fill(count) => {
                lines = (0..count).map(|line| format!("line {line} says {:x}", rand::random::<u64>())).collect();
            }
            PageCommand::Append(line) => lines.push(line),
            PageCommand::Noise(bytes) => {
                noise = vec![0; bytes as usize];
                rand::fill(&mut noise[..]);
            }
        }
        Outcome::set(Self { lines, noise }, ())
    }

    fn handle_query(&self, _: &AgentId, (): ()) -> (u64, u64, u64) {
        let text = self.lines.join("\n");
        let hash = raft_kv::fingerprint(text.as_bytes()) ^ raft_kv::fingerprint(&self.noise).rotate_left(1);
        (self.lines.len() as u64, self.noise.len() as u64, hash)
    }
}

/// Returns the number of bytes that the node has written to its log, for all groups together.
fn logged(node: &Node) -> u64 {
    node.kv.fleet().store().log_stats().bytes
}

#[tokio::test(start_paused = true)]
#[ignore = "long"]
async fn the_log_grows_by_what_changes_in_a_large_state() {
    const LINES: u64 = 8_000;
    const APPENDED: u64 = 20;
    let site = Site::new(3, 1).on_disk();
    let nodes = site.start_all(|_| registry::<Page>()).await;
    nodes[0].agents.quotas().put(QUOTA, None, TIMEOUT).await.unwrap();
    let page = nodes[0].agents.agent::<Page>(QUOTA, "p").unwrap();
    let send = async |command| page.command(command).timeout(TIMEOUT).await;
    send(PageCommand::Fill(LINES)).await.unwrap();
    let before = logged(&nodes[0]);
    for line in 0..APPENDED {
        send(PageCommand::Append(format!("another line, {line}"))).await.unwrap();
    }
    let each = (logged(&nodes[0]) - before) / APPENDED;
    println!("appending a line writes {each} bytes to the log");
    assert!(each < 40_000, "appending a line writes {each} bytes to the log");
    let keys = ["p".to_owned()];
    assert_eq!(equal_states::<Page>(&nodes, &keys).await[0].0, LINES + APPENDED);

    // Grow the state to nearly the size limit with incompressible bytes. Then append a line, and replace the bytes.
    const NOISE: u64 = 5_500_000;
    for command in [PageCommand::Noise(NOISE), PageCommand::Append("more".into()), PageCommand::Noise(NOISE + 1)] {
        send(command).await.unwrap();
    }
    let states = equal_states::<Page>(&nodes, &keys).await;
    let refused = send(PageCommand::Noise(7 << 20)).await;
    assert!(matches!(&refused, Err(AgentError::AgentFailed { reason }) if reason.contains("at most")), "{refused:?}");
    assert_eq!((states[0].0, states[0].1), (LINES + APPENDED + 1, NOISE + 1));
    assert_eq!(equal_states::<Page>(&nodes, &keys).await, states, "a refused command changes nothing");
    stop_all(nodes).await;
}
