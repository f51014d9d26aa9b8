//! Tests effects in large numbers, and effects that their targets refuse.

use std::time::Duration;

use dist_agent::{Agent, AgentError, AgentHandle, AgentId, Effect, Outcome, messages};
use futures_util::future::try_join_all;

use crate::in_process::{Node, Site, eventually, registry};

const TIMEOUT: Duration = Duration::from_secs(20);

messages! {
    pub struct Purse { coins: u64 }
    pub enum PurseCommand {
        Open,
        /// A purse that does not exist refuses this command.
        Credit,
        /// Sends this many coins to the purse `shop`, one by one.
        Pay(u32),
        PayAndEnd,
        /// Sends this many bytes to a sink that does not exist.
        Mail(u32),
    }
}

impl Agent for Purse {
    const MODULE: &'static str = "purse";
    const KEEPS_REFUSED_EFFECTS: bool = false;
    type Command = PurseCommand;
    type Reply = String;
    type Query = ();
    type Answer = u64;

    fn handle_command(id: &AgentId, state: Option<&Self>, command: PurseCommand) -> Outcome<Self, String> {
        let with = |more| Outcome::set(Self { coins: state.map_or(0, |purse| purse.coins) + more }, String::new());
        let coin = || Effect::command::<Self>(id.quota(), "shop", &PurseCommand::Credit);
        match command {
            PurseCommand::Open => with(0),
            PurseCommand::Credit if state.is_none() => Outcome::refuse("there is no such purse".to_owned()),
            PurseCommand::Credit => with(1),
            PurseCommand::Pay(coins) => (0..coins).fold(with(0), |outcome, _| outcome.effect(coin())),
            PurseCommand::PayAndEnd => Outcome::remove(String::new()).effect(coin()),
            PurseCommand::Mail(bytes) => with(0).effect(Effect::deliver("mail", vec![7; bytes as usize])),
        }
    }

    fn handle_query(&self, _: &AgentId, (): ()) -> u64 {
        self.coins
    }
}

async fn start(site: &Site) -> Node {
    let node = site.start(0, registry::<Purse>()).await.unwrap();
    let fleet = node.kv.fleet();
    eventually("the newest formats are written", rafted_value::Forms::NEWEST, async || fleet.written_forms()).await;
    node
}

fn purse(node: &Node, key: &str) -> AgentHandle<Purse> {
    node.agents.agent("default", key).unwrap()
}

async fn letters(node: &Node, key: &str) -> usize {
    let letters = node.agents.dead_letters(purse(node, key).id(), TIMEOUT).await.unwrap();
    assert!(letters.iter().all(|letter| letter.reason.contains("there is no such purse")), "{letters:?}");
    letters.len()
}

#[tokio::test(start_paused = true)]
#[ignore = "long"]
async fn thousands_of_payments_reach_one_agent_through_restarts() {
    let site = Site::new(1, 1).on_disk();
    let mut node = start(&site).await;
    purse(&node, "shop").command(PurseCommand::Open).await.unwrap();
    for round in 0..10 {
        let pay = async |payer| purse(&node, &format!("{round}-{payer}")).command(PurseCommand::Pay(1)).await;
        try_join_all((0..250).map(pay)).await.unwrap();
        if round % 3 == 2 {
            node.stop().await;
            node = start(&site).await;
        }
    }
    purse(&node, "ann").command(PurseCommand::Pay(1_000)).await.unwrap();
    eventually("each coin has arrived once", Ok(3_500), async || purse(&node, "shop").query(()).await).await;
    node.stop().await;
}

#[tokio::test(start_paused = true)]
#[ignore = "long"]
async fn routine_refusals_never_stop_their_sender() {
    let node = start(&Site::new(1, 1)).await;
    purse(&node, "ann").command(PurseCommand::Pay(270)).await.unwrap();
    eventually("the letters are full", 256, async || letters(&node, "ann").await).await;
    purse(&node, "shop").command(PurseCommand::Open).await.unwrap();
    purse(&node, "ann").command(PurseCommand::Pay(20)).await.unwrap();
    eventually("later coins arrive", true, async || purse(&node, "shop").query(()).await.unwrap() >= 20).await;
    assert_eq!(letters(&node, "ann").await, 256);
    node.stop().await;
}

#[tokio::test(start_paused = true)]
async fn the_refusals_of_an_ended_agent_are_kept_and_take_no_slot() {
    let node = start(&Site::new(1, 1)).await;
    node.agents.quotas().put("default", Some(1), TIMEOUT).await.unwrap();
    purse(&node, "ann").command(PurseCommand::Open).await.unwrap();
    assert!(purse(&node, "bob").command(PurseCommand::Open).await.is_err());
    purse(&node, "ann").command(PurseCommand::PayAndEnd).await.unwrap();
    eventually("the coin is a dead letter", 1, async || letters(&node, "ann").await).await;
    eventually("the slot is free", true, async || purse(&node, "shop").command(PurseCommand::Open).await.is_ok()).await;
    assert!(purse(&node, "ann").command(PurseCommand::Open).await.is_err(), "a new life needs a slot");
    node.agents.send_dead_letters(purse(&node, "ann").id(), TIMEOUT).await.unwrap();
    eventually("the coin arrives", Ok(1), async || purse(&node, "shop").query(()).await).await;
    node.stop().await;
}

#[tokio::test(start_paused = true)]
async fn effects_without_room_stay_out_of_the_log() {
    let site = Site::new(1, 1).limiting_backlogs(500_000).on_disk();
    let node = start(&site).await;
    let (ann, logged) = (purse(&node, "ann"), || node.kv.fleet().store().log_stats().bytes);
    ann.command(PurseCommand::Mail(600_000)).await.unwrap();
    let before = logged();
    for (command, size) in
        [(PurseCommand::Mail(1_100_000), "1100004 bytes"), (PurseCommand::Pay(10_001), "10001 effects")]
    {
        let error = ann.command(command).await.unwrap_err();
        assert!(matches!(&error, AgentError::AgentFailed { reason } if reason.contains(size)), "{error}");
    }
    let error = ann.command(PurseCommand::Mail(600_000)).await.unwrap_err();
    assert!(matches!(error, AgentError::Overloaded { .. }), "{error}");
    assert!(before > 600_000 && logged() - before < 30_000, "{before}, then {} bytes", logged());
    node.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_full_node_runs_only_the_commands_that_add_nothing() {
    let node = start(&Site::new(1, 1).limiting_data(1 << 20)).await;
    for key in ["ann", "bob"] {
        purse(&node, key).command(PurseCommand::Mail(600_000)).await.unwrap();
    }
    let is_refused = async |key, command| {
        purse(&node, key).command(command).await.is_err_and(|error| error.to_string().contains("n1 is full"))
    };
    eventually("new effects are refused", true, async || is_refused("ann", PurseCommand::Mail(1)).await).await;
    assert!(is_refused("new", PurseCommand::Open).await);
    purse(&node, "ann").command(PurseCommand::Credit).await.unwrap();
    assert_eq!(purse(&node, "ann").query(()).await, Ok(1));
    node.stop().await;
}
