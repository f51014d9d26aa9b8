//! Tests that agents have the same replies, errors and states in the test kit `dist_agent::testing` as in a cluster.

use std::time::Duration;

use dist_agent::testing::TestAgents;
use dist_agent::{Agent, AgentId, AgentsConfig, Effect, OnTick, Outcome, messages};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use crate::in_process::cluster;

messages! {
    /// An agent that holds coins, and can give them to another purse.
    pub struct Purse { coins: i64, rings: u64, text: String }

    pub enum PurseCommand {
        Put(i64),
        Give { to: String, coins: i64 },
        /// Gives `times` coins to another purse: the first after `ticks` ticks, and then one per step.
        GiveLater { to: String, ticks: u64, times: u64 },
        /// Removes the agent after `ticks` ticks without a command.
        EndAfter { ticks: u64 },
        Rest,
        End,
        Panic,
        /// Emits more effects than an agent may have pending.
        Flood,
        /// Fills the state with the given number of bytes.
        Fill(u64),
    }
}

const QUOTA: &str = "default";
const KEYS: [&str; 4] = ["a", "b", "c", "d"];

/// The duration of one step of the test. A command is sent at the start of each step, timeouts are due in the middle,
/// and agents are removed a quarter of a step before or after the middle. These gaps ensure that events happen in the
/// same order in the test kit and in the cluster, despite the cluster's latency.
const STEP: Duration = Duration::from_secs(4);
const STEP_TICKS: u64 = 40;

impl Agent for Purse {
    const MODULE: &'static str = "purse";
    type Command = PurseCommand;
    type Reply = i64;
    type Query = ();
    type Answer = Purse;

    fn handle_command(_: &AgentId, state: Option<&Self>, command: PurseCommand) -> Outcome<Self, i64> {
        let purse = state.cloned().unwrap_or(Purse { coins: 0, rings: 0, text: String::new() });
        let (coins, text) = (purse.coins, purse.text.clone());
        let set = |coins| Outcome::set(Purse { coins, ..purse.clone() }, coins);
        match command {
            PurseCommand::Put(more) => set(coins + more),
            PurseCommand::Give { to, coins: given } => set(coins - given).effect(put(&to, given)),
            PurseCommand::GiveLater { to, ticks, times } => {
                Outcome::set(Purse { coins, rings: times, text: to }, coins).on_tick(OnTick::Timeout { ticks })
            }
            PurseCommand::EndAfter { ticks } => set(coins).on_tick(OnTick::Deactivate { ticks }),
            PurseCommand::Rest => Outcome::keep(coins).on_tick(OnTick::None),
            PurseCommand::End => Outcome::remove(coins).effect(put("a", coins)),
            PurseCommand::Panic => panic!("{text} has {coins}"),
            PurseCommand::Flood => (0..10_001).fold(set(coins), |outcome, _| outcome.effect(put("a", 1))),
            PurseCommand::Fill(bytes) => Outcome::set(Purse { text: "x".repeat(bytes as usize), ..purse }, coins),
        }
    }

    fn handle_timeout(&self, _: &AgentId) -> Outcome<Self, ()> {
        let rings = self.rings.saturating_sub(1);
        let on_tick = if rings > 0 { OnTick::Timeout { ticks: STEP_TICKS } } else { OnTick::Keep };
        let next = Self { coins: self.coins - 1, rings, text: self.text.clone() };
        Outcome::set(next, ()).on_tick(on_tick).effect(put(&self.text, 1))
    }

    fn handle_query(&self, _: &AgentId, (): ()) -> Purse {
        self.clone()
    }
}

fn put(to: &str, coins: i64) -> Effect {
    Effect::command::<Purse>(QUOTA, to, &PurseCommand::Put(coins))
}

fn random_command(random: &mut StdRng) -> PurseCommand {
    let to = KEYS[random.random_range(0..KEYS.len())].to_owned();
    let steps = random.random_range(0..4) * STEP_TICKS;
    match random.random_range(0..16) {
        0..3 => PurseCommand::Put(random.random_range(1..100)),
        3..6 => PurseCommand::Give { to, coins: random.random_range(1..100) },
        6..10 => PurseCommand::GiveLater { to, ticks: steps + STEP_TICKS / 2, times: random.random_range(1..4) },
        10..12 => PurseCommand::EndAfter { ticks: steps + STEP_TICKS / 4 },
        12 => PurseCommand::Rest,
        13 => PurseCommand::End,
        14 => PurseCommand::Panic,
        _ => PurseCommand::Flood,
    }
}

async fn compare(steps: usize) {
    let seed = rand::random();
    let mut random = StdRng::seed_from_u64(seed);
    let node = cluster::<Purse>(1, 1).await.remove(0);
    let config = AgentsConfig::default().with_tick_interval(Duration::from_millis(100)).unwrap();
    let agents = TestAgents::new().with::<Purse>().config(&config);
    let mut commands: Vec<_> = (0..steps).map(|_| random_command(&mut random)).collect();
    commands.push(PurseCommand::Fill(7 << 20));
    let mut next = tokio::time::Instant::now();
    for (step, command) in commands.into_iter().enumerate() {
        let key = KEYS[random.random_range(0..KEYS.len())];
        let at = format!("seed {seed}, step {step}: {command:?} to {key}");
        let expected = node.agents.agent::<Purse>(QUOTA, key).unwrap().command(command.clone()).await;
        assert_eq!(agents.agent::<Purse>(QUOTA, key).command(command), expected, "{at}");
        next += STEP;
        tokio::time::sleep_until(next).await;
        agents.pass(STEP);
        for key in KEYS {
            let expected = node.agents.agent::<Purse>(QUOTA, key).unwrap().query(()).await;
            assert_eq!(agents.agent::<Purse>(QUOTA, key).query(()), expected, "{at}: {key}");
        }
    }
    node.stop().await;
}

#[tokio::test(start_paused = true)]
async fn random_commands_have_the_results_that_they_have_in_a_cluster() {
    compare(25).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "long"]
async fn many_random_commands_have_the_results_that_they_have_in_a_cluster() {
    compare(100).await;
}
