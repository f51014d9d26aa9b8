//! Tests that only the leader runs a handler, both during and after upgrades. The handlers store random numbers, so the
//! replicas would differ if each of them ran the handler.

use std::time::Duration;

use dist_agent::{Agent, AgentError, Agents};

use crate::decided::{equal_states, lead};
use crate::in_process::{Site, registry, stop_all};

const QUOTA: &str = "q";
const TIMEOUT: Duration = Duration::from_secs(60);

/// Declares a version of the module `dice`. Its only command rolls the dice, and replies with the result.
macro_rules! dice {
    ($version:ident { $($fields:tt)* } |$roll:ident| $state:expr, |$this:ident| $read:expr; $($items:tt)*) => {
        mod $version {
            use dist_agent::*;

            messages! {
                pub struct Dice { $($fields)* }
                pub enum DiceCommand { Roll }
            }

            impl Agent for Dice {
                $($items)*
                const MODULE: &'static str = "dice";
                type Command = DiceCommand;
                type Reply = u64;
                type Query = ();
                type Answer = u64;

                fn handle_command(_: &AgentId, _: Option<&Self>, _: DiceCommand) -> Outcome<Self, u64> {
                    let $roll: u64 = rand::random_range(1..u64::MAX);
                    Outcome::set($state, $roll)
                }

                fn handle_query(&self, _: &AgentId, (): ()) -> u64 {
                    let $this = self;
                    $read
                }
            }
        }
    };
}

dice!(first { was_rolled: bool } |roll| Self { was_rolled: true }, |dice| dice.was_rolled.into(); versions!(););
dice!(second { was_rolled: bool, #[since(2)] last: u64 }
    |roll| Self { was_rolled: true, last: roll }, |dice| dice.last; versions!(););
dice!(first_by_hand { was_rolled: bool } |roll| Self { was_rolled: true }, |dice| dice.was_rolled.into(););
dice!(second_by_hand { last: u64 } |roll| Self { last: roll }, |dice| dice.last;
    const VERSION: u32 = 2;
    fn upgrade_command(_: u32, bytes: &[u8]) -> Result<DiceCommand, errors::UpgradeError> {
        Ok(wire::decode(bytes)?)
    }
);

async fn roll<A: Agent<Reply = u64>>(agents: &Agents, command: A::Command) -> Result<u64, AgentError> {
    agents.agent::<A>(QUOTA, "d").unwrap().command(command).await
}

#[tokio::test(start_paused = true)]
async fn a_random_new_field_is_equal_on_all_replicas_although_a_node_had_the_older_version() {
    let site = Site::new(3, 1).on_disk();
    let mut nodes =
        site.start_all(|at| if at < 2 { registry::<second::Dice>() } else { registry::<first::Dice>() }).await;
    nodes[0].agents.quotas().put(QUOTA, None, TIMEOUT).await.unwrap();
    lead(&nodes, 0).await;
    let rolled = roll::<second::Dice>(&nodes[0].agents, second::DiceCommand::Roll).await.unwrap();
    nodes.remove(2).stop().await;
    nodes.push(site.start(2, registry::<second::Dice>()).await.unwrap());
    assert_eq!(equal_states::<second::Dice>(&nodes, &["d".to_owned()]).await, [rolled]);
    stop_all(nodes).await;
}

#[tokio::test(start_paused = true)]
async fn a_command_that_sets_a_new_field_is_refused_until_the_hold_ends() {
    let site = Site::new(1, 1).on_disk();
    let node = site.start(0, registry::<first::Dice>()).await.unwrap();
    node.agents.quotas().put(QUOTA, None, TIMEOUT).await.unwrap();
    roll::<first::Dice>(&node.agents, first::DiceCommand::Roll).await.unwrap();
    node.agents.hold_upgrade(true, TIMEOUT).await.unwrap();
    node.stop().await;

    let node = site.start(0, registry::<second::Dice>()).await.unwrap();
    let dice = node.agents.agent::<second::Dice>(QUOTA, "d").unwrap();
    assert_eq!(dice.query(()).timeout(TIMEOUT).await, Ok(0));
    let began = tokio::time::Instant::now();
    let refused = dice.command(second::DiceCommand::Roll).timeout(TIMEOUT).await;
    assert!(began.elapsed() < TIMEOUT / 4, "the command was retried: {refused:?}");
    let end = "`ctl upgrade hold --end`, or see `ctl upgrade status`";
    assert!(matches!(&refused, Err(AgentError::NotHappened { reason, .. }) if reason.ends_with(end)), "{refused:?}");
    tokio::time::sleep(Duration::from_secs(4)).await;
    assert!(node.kv.fleet().known_leaderless().is_empty());
    assert_eq!(dice.query(()).timeout(TIMEOUT).await, Ok(0));

    // This refusal renews the leader's cache, which then shows the hold for a moment after its end.
    dice.command(second::DiceCommand::Roll).await.unwrap_err();
    node.agents.hold_upgrade(false, TIMEOUT).await.unwrap();
    let rolled = dice.command(second::DiceCommand::Roll).timeout(TIMEOUT).await.unwrap();
    assert_eq!(dice.query(()).timeout(TIMEOUT).await, Ok(rolled));
    node.stop().await;
}

#[tokio::test(start_paused = true)]
async fn the_command_of_an_older_client_runs_once_when_all_nodes_have_the_new_version() {
    let site = Site::new(3, 1).on_disk();
    let nodes = site.start_all(|_| registry::<second_by_hand::Dice>()).await;
    nodes[0].agents.quotas().put(QUOTA, None, TIMEOUT).await.unwrap();
    lead(&nodes, 0).await;
    let app = site.client("app").await;
    let rolled = roll::<first_by_hand::Dice>(&app, first_by_hand::DiceCommand::Roll).await.unwrap();
    assert_eq!(equal_states::<second_by_hand::Dice>(&nodes, &["d".to_owned()]).await, [rolled]);
    app.shutdown().await;
    stop_all(nodes).await;
}
