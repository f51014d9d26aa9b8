//! Tests that a handler runs only once, on the leader of its shard, which writes the result to the log. All replicas
//! therefore have equal states, even if the handler uses random numbers or clocks, or if its code changes without a new
//! module version.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, SystemTime};

use dist_agent::requests::IdempotencyKey;
use dist_agent::{Agent, AgentError, AgentId, Agents, Moment, OnTick, Outcome, messages};
use rafted_value::{Forms, LogTime};

use crate::in_process::{Node, Site, eventually, registry, stop_all};

const QUOTA: &str = "q";
/// The request timeout. It is much longer than any request takes, so that no request ends with an unknown outcome.
const TIMEOUT: Duration = Duration::from_secs(60);
/// The maximum number of concurrent requests when a test sends one request to each of many agents.
const AT_ONCE: usize = 64;

messages! {
    /// An agent that records the random values that its handlers have drawn, in order.
    pub struct Draws { draws: Vec<Draw>, timeouts: u64 }

    /// A random number and the current time, so the value differs each time a handler runs.
    #[derive(Copy, Eq)]
    pub struct Draw { random: u64, nanos: u64, log_time: u64 }

    pub enum DrawCommand {
        Draw,
        /// Draws a value, and schedules the agent's timeout for the given log time, in ms.
        WakeAt(u64),
    }
}

impl Draw {
    fn new(moment: Moment) -> Self {
        let nanos = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap().as_nanos() as u64;
        Self { random: rand::random(), nanos, log_time: moment.log_time().as_millis() }
    }
}

impl Agent for Draws {
    const MODULE: &'static str = "draws";
    type Command = DrawCommand;
    /// The index of the new draw in `draws`, and the draw itself.
    type Reply = (u64, Draw);
    type Query = ();
    type Answer = Draws;

    fn handle_command(_: &AgentId, _: Option<&Self>, _: DrawCommand) -> Outcome<Self, (u64, Draw)> {
        unreachable!("`handle_command_at` is called instead")
    }

    fn handle_command_at(
        moment: Moment,
        _: &AgentId,
        state: Option<&Self>,
        command: DrawCommand,
    ) -> Outcome<Self, (u64, Draw)> {
        let mut next = state.cloned().unwrap_or(Draws { draws: Vec::new(), timeouts: 0 });
        let (place, draw) = (next.draws.len() as u64, Draw::new(moment));
        next.draws.push(draw);
        let outcome = Outcome::set(next, (place, draw));
        match command {
            DrawCommand::Draw => outcome,
            DrawCommand::WakeAt(time) => {
                let ticks = moment.ticks_until(LogTime::from_millis(time));
                outcome.on_tick(OnTick::Timeout { ticks })
            }
        }
    }

    fn handle_query(&self, _: &AgentId, (): ()) -> Draws {
        self.clone()
    }

    fn handle_timeout_at(&self, moment: Moment, _: &AgentId) -> Outcome<Self, ()> {
        let mut next = Self { timeouts: self.timeouts + 1, ..self.clone() };
        next.draws.push(Draw::new(moment));
        Outcome::set(next, ())
    }
}

/// Queries the agents with the given keys. Returns the answers in the order of `keys`.
pub async fn read_all<A: Agent<Query = ()>>(agents: &Agents, keys: &[String]) -> Vec<A::Answer> {
    let mut answers = Vec::with_capacity(keys.len());
    for keys in keys.chunks(AT_ONCE) {
        let asked: Vec<_> = keys
            .iter()
            .map(|key| {
                let agent = agents.agent::<A>(QUOTA, key).unwrap();
                tokio::spawn(async move { agent.query(()).timeout(TIMEOUT).await.unwrap() })
            })
            .collect();
        for answer in asked {
            answers.push(answer.await.unwrap());
        }
    }
    answers
}

/// Makes `nodes[at]` the leader of all shards that store agents.
pub async fn lead(nodes: &[Node], at: usize) {
    let leader = nodes[at].kv.fleet();
    let is_shard = |type_name: &str| type_name == "kv.shard.agent";
    let shards = || leader.groups().into_iter().filter(|group| is_shard(&group.type_name)).map(|group| group.name);
    eventually("the node leads all shards", shards().count(), async || {
        let wanted: BTreeMap<_, _> = shards().map(|shard| (shard, leader.name().to_string())).collect();
        nodes.iter().for_each(|node| node.kv.fleet().placement().prefer_leaders(wanted.clone()));
        leader.led_groups().iter().filter(|group| is_shard(&group.type_name)).count()
    })
    .await;
}

/// Asserts that the given agents have the same states on all replicas, and returns the states. Only a leader answers
/// queries, so this function makes each node the leader in turn.
pub async fn equal_states<A: Agent<Query = (), Answer: PartialEq + std::fmt::Debug>>(
    nodes: &[Node],
    keys: &[String],
) -> Vec<A::Answer> {
    let mut first: Option<Vec<A::Answer>> = None;
    for at in 0..nodes.len() {
        lead(nodes, at).await;
        let states = read_all::<A>(&nodes[at].agents, keys).await;
        if let Some(first) = &first {
            for (key, (one, other)) in keys.iter().zip(first.iter().zip(&states)) {
                assert!(one == other, "{key} is {one:?} on one node, and {other:?} on {}", nodes[at].kv.fleet().name());
            }
        }
        first.get_or_insert(states);
    }
    first.unwrap()
}

fn keys(count: usize) -> Vec<String> {
    (0..count).map(|number| format!("a{number}")).collect()
}

/// Sends `Draw` commands to an agent until `stopped` is set. Returns the replies.
async fn draw(agents: Agents, client: String, key: String, stopped: Arc<AtomicBool>) -> Vec<(u64, Draw)> {
    const PAUSE: Duration = Duration::from_millis(100);
    let agent = agents.agent::<Draws>(QUOTA, &key).unwrap();
    let mut replies = Vec::new();
    for serial in 1.. {
        if stopped.load(Ordering::Relaxed) {
            break;
        }
        let name = IdempotencyKey::new(&client, serial).unwrap();
        let send = |timeout| agent.command(DrawCommand::Draw).run_once(name.clone()).timeout(timeout);
        let impatient = match serial % 4 {
            // Use a very short timeout. If the request times out, its command may still run.
            0 => send(Duration::from_millis(20)).await.ok(),
            _ => None,
        };
        let reply = send(TIMEOUT).await.unwrap();
        assert!(impatient.is_none_or(|first| first == reply), "{impatient:?}, then {reply:?}");
        if serial % 4 == 1 {
            assert_eq!(send(TIMEOUT).await, Ok(reply), "a repeated request gets the same reply");
        }
        replies.push(reply);
        tokio::time::sleep(PAUSE).await;
    }
    replies
}

/// Sends `Draw` commands from many clients while nodes are killed and restarted, one at a time. At least `least`
/// commands must succeed.
async fn draw_while_nodes_are_killed(kills: usize, least: usize) {
    const CLIENTS: usize = 64;
    const AGENTS: usize = 8;
    let site = Site::new(3, 4).on_disk();
    let mut nodes = site.start_all(|_| registry::<Draws>()).await;
    nodes[0].agents.quotas().put(QUOTA, None, TIMEOUT).await.unwrap();
    let (app, stopped) = (site.client("app").await, Arc::new(AtomicBool::new(false)));
    let key = |client: usize| format!("a{}", client % AGENTS);
    let clients: Vec<_> = (0..CLIENTS)
        .map(|client| tokio::spawn(draw(app.clone(), format!("c{client}"), key(client), stopped.clone())))
        .collect();
    for kill in 0..kills {
        tokio::time::sleep(Duration::from_secs(1)).await;
        nodes.remove(0).crash().await;
        nodes.push(site.start(kill % 3, registry::<Draws>()).await.unwrap());
    }
    stopped.store(true, Ordering::Relaxed);
    let mut replies = vec![BTreeMap::new(); AGENTS];
    for (client, drawn) in clients.into_iter().enumerate() {
        for (place, draw) in drawn.await.unwrap() {
            let other = replies[client % AGENTS].insert(place, draw);
            assert_eq!(other, None, "two commands returned the index {place}");
        }
    }
    let total: usize = replies.iter().map(BTreeMap::len).sum();
    assert!(total >= least, "only {total} commands succeeded");
    for (state, replies) in equal_states::<Draws>(&nodes, &keys(AGENTS)).await.into_iter().zip(replies) {
        assert_eq!(
            state.draws,
            replies.into_values().collect::<Vec<_>>(),
            "each command ran once, and stored the draw that it returned"
        );
    }
    app.shutdown().await;
    stop_all(nodes).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "long"]
async fn random_replies_are_in_the_state_of_each_replica_though_nodes_are_killed() {
    draw_while_nodes_are_killed(3, 2_000).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "long"]
async fn heavy_random_replies_are_in_the_state_of_each_replica_though_nodes_are_killed_for_long() {
    draw_while_nodes_are_killed(8, 4_000).await;
}

messages! {
    pub struct Sum { total: u64 }
    /// The same module as `Sum`, with changed handlers but the same version.
    pub struct ChangedSum { total: u64 }

    pub enum SumCommand {
        Add(u64),
        /// Makes the agent add a fixed amount at each tick, until it gets the command `Rest`.
        Beat,
        Rest,
    }
}

macro_rules! sum {
    ($sum:ident, panics on $panics:expr, adds $beat:literal at each tick) => {
        impl Agent for $sum {
            const MODULE: &'static str = "sum";
            type Command = SumCommand;
            type Reply = u64;
            type Query = ();
            type Answer = u64;

            fn handle_command(_: &AgentId, state: Option<&Self>, command: SumCommand) -> Outcome<Self, u64> {
                let total = state.map_or(0, |sum| sum.total);
                let set = |total| Outcome::set(Self { total }, total);
                match command {
                    SumCommand::Add(more) if $panics(more) => panic!("it cannot add {more}"),
                    SumCommand::Add(more) => set(total + more),
                    SumCommand::Beat => set(total).on_tick(OnTick::Timeout { ticks: 1 }),
                    SumCommand::Rest => set(total).on_tick(OnTick::None),
                }
            }

            fn handle_query(&self, _: &AgentId, (): ()) -> u64 {
                self.total
            }

            fn handle_timeout(&self, _: &AgentId) -> Outcome<Self, ()> {
                Outcome::set(Self { total: self.total + $beat }, ()).on_tick(OnTick::Timeout { ticks: 1 })
            }
        }
    };
}

sum!(Sum, panics on |more: u64| more.is_multiple_of(7), adds 1 at each tick);
sum!(ChangedSum, panics on |_: u64| false, adds 1_000 at each tick);

/// Sends a command through `node`, and returns the new total. Returns `None` if the handler panicked.
async fn sum(node: &Node, key: &str, command: SumCommand) -> Option<u64> {
    match node.agents.agent::<Sum>(QUOTA, key).unwrap().command(command).timeout(TIMEOUT).await {
        Ok(total) => Some(total),
        Err(AgentError::AgentFailed { reason }) => {
            assert!(reason.contains("it cannot add"), "{reason}");
            None
        }
        Err(other) => panic!("{other:?}"),
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "long"]
async fn a_handler_that_panicked_is_corrected_without_a_new_version_and_all_sums_are_equal() {
    let site = Site::new(3, 1).on_disk();
    let mut nodes = site.start_all(|_| registry::<Sum>()).await;
    nodes[0].agents.quotas().put(QUOTA, None, TIMEOUT).await.unwrap();
    let (mut total, mut panics) = (0, 0);
    for at in 0..=3 {
        for more in 1..=21 {
            match sum(&nodes[more as usize % 3], "a0", SumCommand::Add(more)).await {
                Some(now) => {
                    total += more;
                    assert_eq!(now, total);
                }
                None => panics += 1,
            }
        }
        assert_eq!(at == 0, panics == 3 && total == 21 * 22 / 2 - 42, "only the first round has 3 panics");
        if at < 3 {
            nodes.remove(0).stop().await;
            nodes.push(site.start(at, registry::<ChangedSum>()).await.unwrap());
        }
    }
    assert_eq!(equal_states::<Sum>(&nodes, &keys(1)).await, [total]);
    stop_all(nodes).await;
}

#[tokio::test(start_paused = true)]
async fn the_rule_of_a_timeout_changes_without_a_new_version_and_all_replicas_are_equal() {
    const AGENTS: usize = 5;
    let (site, keys) = (Site::new(3, 1).on_disk(), keys(AGENTS));
    let mut nodes = site.start_all(|_| registry::<Sum>()).await;
    nodes[0].agents.quotas().put(QUOTA, None, TIMEOUT).await.unwrap();
    for key in &keys {
        sum(&nodes[0], key, SumCommand::Beat).await.unwrap();
    }
    let all_have = async |node: &Node, least: u64| {
        eventually("all agents reach the minimum total", true, async || {
            read_all::<Sum>(&node.agents, &keys).await.into_iter().all(|total| total >= least)
        })
        .await;
    };
    all_have(&nodes[0], 10).await;
    for at in 0..3 {
        nodes.remove(0).stop().await;
        nodes.push(site.start(at, registry::<ChangedSum>()).await.unwrap());
    }
    all_have(&nodes[0], 5_000).await;
    let mut totals = Vec::new();
    for key in &keys {
        totals.push(sum(&nodes[0], key, SumCommand::Rest).await.unwrap());
    }
    assert_eq!(equal_states::<Sum>(&nodes, &keys).await, totals);
    assert!(totals.iter().all(|total| total % 1_000 >= 10), "old timeouts ran again with the new rule: {totals:?}");
    stop_all(nodes).await;
}

/// Schedules the timeouts of `count` agents for the same tick, and kills the shard's leader while the timeouts run.
async fn wake_all(count: usize, within: Duration) {
    let (site, keys) = (Site::new(3, 1).on_disk(), keys(count));
    let mut nodes = site.start_all(|_| registry::<Draws>()).await;
    nodes[0].agents.quotas().put(QUOTA, None, TIMEOUT).await.unwrap();
    let app = site.client("app").await;
    let first = app.agent::<Draws>(QUOTA, "first").unwrap();
    let (_, Draw { log_time, .. }) = first.command(DrawCommand::Draw).timeout(TIMEOUT).await.unwrap();
    let due = log_time + within.as_millis() as u64;
    for keys in keys.chunks(AT_ONCE) {
        let sent: Vec<_> = keys
            .iter()
            .map(|key| {
                let agent = app.agent::<Draws>(QUOTA, key).unwrap();
                tokio::spawn(async move { agent.command(DrawCommand::WakeAt(due)).timeout(TIMEOUT).await.unwrap() })
            })
            .collect();
        for reply in sent {
            let (_, draw) = reply.await.unwrap();
            assert!(draw.log_time < due, "the agents took longer to create than {within:?}");
        }
    }
    let leader = nodes
        .iter()
        .position(|node| !node.kv.fleet().led_groups().iter().all(|group| group.type_name != "kv.shard.agent"));
    let leader = leader.unwrap();
    // Wait until log time reaches `due`. At that point, the first timeouts have run and the others are still pending.
    let is_due = async || first.command(DrawCommand::Draw).timeout(TIMEOUT).await.unwrap().1.log_time >= due;
    while !is_due().await {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    nodes.remove(leader).crash().await;
    eventually("all timeouts have run", count, async || {
        read_all::<Draws>(&app, &keys).await.iter().filter(|state| state.timeouts > 0).count()
    })
    .await;
    nodes.insert(leader, site.start(leader, registry::<Draws>()).await.unwrap());
    for (key, state) in keys.iter().zip(equal_states::<Draws>(&nodes, &keys).await) {
        assert_eq!((state.timeouts, state.draws.len()), (1, 2), "{key}");
    }
    app.shutdown().await;
    stop_all(nodes).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "long"]
async fn each_of_many_random_timeouts_runs_once_though_the_leader_is_killed() {
    wake_all(300, Duration::from_secs(10)).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "long"]
async fn heavy_each_of_1_500_random_timeouts_runs_once_though_the_leader_is_killed() {
    wake_all(1_500, Duration::from_secs(120)).await;
}

/// Repeatedly adds 1 to an agent's total until `stopped` is set. Returns the replies.
async fn add_ones(agents: Agents, agent: usize, stopped: Arc<AtomicBool>) -> Vec<u64> {
    let agent = agents.agent::<Sum>(QUOTA, &format!("a{agent}")).unwrap();
    let mut totals = Vec::new();
    while !stopped.load(Ordering::Relaxed) {
        totals.push(agent.command(SumCommand::Add(1)).timeout(TIMEOUT).await.unwrap());
        tokio::time::sleep(Duration::from_millis(rand::random_range(0..10))).await;
    }
    totals
}

/// Nodes learn at different times that the upgrade is released. A node that does not know it yet still sends commands
/// in the old format, for which every replica runs the handler.
#[tokio::test(start_paused = true)]
#[ignore = "long"]
async fn no_command_is_lost_while_the_upgrade_is_released() {
    const CLIENTS: usize = 48;
    const AGENTS: usize = 4;
    let site = Site::new(3, 1).upgraded().on_disk();
    let nodes = site.start_all(|_| registry::<Sum>()).await;
    nodes[0].agents.quotas().put(QUOTA, None, TIMEOUT).await.unwrap();
    let stopped = Arc::new(AtomicBool::new(false));
    let clients: Vec<_> = (0..CLIENTS)
        .map(|client| tokio::spawn(add_ones(nodes[client % 3].agents.clone(), client % AGENTS, stopped.clone())))
        .collect();
    tokio::time::sleep(Duration::from_millis(500)).await;
    nodes[0].kv.fleet().release_upgrade(TIMEOUT).await.unwrap();
    eventually("all nodes know that the upgrade is released", true, async || {
        nodes.iter().all(|node| node.kv.fleet().written_forms() == Forms::NEWEST)
    })
    .await;
    tokio::time::sleep(Duration::from_millis(500)).await;
    stopped.store(true, Ordering::Relaxed);
    let mut totals = vec![Vec::new(); AGENTS];
    for (client, replies) in clients.into_iter().enumerate() {
        totals[client % AGENTS].extend(replies.await.unwrap());
    }
    for (mut totals, state) in totals.into_iter().zip(equal_states::<Sum>(&nodes, &keys(AGENTS)).await) {
        totals.sort_unstable();
        assert_eq!(totals, (1..=state).collect::<Vec<_>>(), "each command adds 1");
    }
    stop_all(nodes).await;
}
