//! Tests programs that use the public types of budgets in their own agents and hooks. The files in `embedded/` were
//! written with the types of commit bed0190d, for the agent in this file. Never update them.

use std::path::Path;
use std::time::Duration;

use rafted_value::{decode, encode};

use crate::budget::*;
use crate::state_machine::registry::Registry;
use crate::{Agent, AgentHook, AgentId, Agents, Change, Outcome};

crate::messages! {
    struct Plan { limit: Limit, commands: Vec<BudgetCommand>, #[since(3)] usage: Option<Usage> }
    enum PlanCommand { Change(Limit), Forward(BudgetCommand) }
}

impl Agent for Plan {
    crate::versions!();
    const MODULE: &'static str = "plan";
    type Command = PlanCommand;
    type Reply = BudgetReply;
    type Query = BudgetQuery;
    type Answer = BudgetAnswer;

    fn handle_command(_: &AgentId, _: Option<&Self>, _: PlanCommand) -> Outcome<Self, BudgetReply> {
        Outcome::set(plan_and_budget().0, BudgetReply::Changed { left: Left::new() })
    }

    fn handle_query(&self, id: &AgentId, query: BudgetQuery) -> BudgetAnswer {
        Budget::default().handle_query(id, query)
    }
}

fn plan_and_budget() -> (Plan, Budget) {
    let limit = Limit::resetting(9, Resets::Monthly).notifying("mail", [80]);
    let commands = vec![
        BudgetCommand::Set([("a".to_owned(), limit.clone())].into()),
        BudgetCommand::Take(Take::new([("a", 8)])),
        BudgetCommand::Reserve(Reserve::new("h", [("a", 1)], Duration::from_secs(60))),
    ];
    let agents = crate::testing::TestAgents::new().with::<Budget>();
    let budget = agents.agent::<Budget>("q", "b");
    commands.iter().for_each(|command| drop(budget.command(command.clone()).unwrap()));
    let Ok(BudgetAnswer::Usage(mut usage)) = budget.query(BudgetQuery::Usage) else { panic!("no usage") };
    (Plan { limit, commands, usage: usage.remove("a") }, budget.state().unwrap())
}

#[test]
fn the_public_types_keep_their_bytes() {
    let bytes = encode(&plan_and_budget()).unwrap();
    let hex: String = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
    assert_eq!(hex, include_str!("embedded/stored.txt"));
    assert_eq!(decode::<(Plan, Budget)>(&bytes).unwrap(), plan_and_budget());
}

#[test]
fn the_public_types_keep_their_descriptions() {
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("src/budget/tests/embedded");
    let mut registry = Registry::new();
    registry.register::<Plan>().unwrap();
    assert_eq!((registry.check_types(&directory), registry.has_run_here()), (Ok(()), true));
    registry.register::<Budget>().unwrap();
    assert_eq!(registry.check_types(&directory), Ok(()));
}

struct Audit(tokio::sync::mpsc::UnboundedSender<(BudgetCommand, BudgetReply, Option<Budget>)>);

impl AgentHook<Budget> for Audit {
    async fn after_command(&self, _: &AgentId, change: &Change<Budget>, command: BudgetCommand, reply: BudgetReply) {
        self.0.send((command, reply, change.after.clone())).unwrap();
    }
}

#[tokio::test]
async fn hooks_and_plain_commands_work_on_a_budget_with_options() {
    let (sender, mut seen) = tokio::sync::mpsc::unbounded_channel();
    let agents = Agents::builder("n1").agent_with::<Budget>(Audit(sender)).start().await.unwrap();
    let budget = agents.budget("default", "b").unwrap();
    let left = budget.set_with_options([("a", Limit::total(5).for_plan())]).await.unwrap();
    let (command, reply, state) = tokio::time::timeout(super::MINUTE, seen.recv()).await.unwrap().unwrap();
    assert_eq!(command, BudgetCommand::Set([("a".to_owned(), Limit::total(5))].into()));
    assert_eq!(reply, BudgetReply::Changed { left });
    let usage = BudgetAnswer::Usage(budget.usage().await.unwrap());
    assert_eq!(state.unwrap().handle_query(budget.agent().id(), BudgetQuery::Usage), usage);

    let take = |units| budget.agent().command(BudgetCommand::Take(Take::new([("a", units)])));
    assert!(matches!(take(1).await, Ok(BudgetReply::Taken { .. })));
    assert!(matches!(take(6).await, Ok(BudgetReply::Refused { .. })), "the limit is still a plan");
    agents.shutdown().await;
}
