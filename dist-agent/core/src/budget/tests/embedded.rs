//! Tests programs that use the types of budgets in their own agents and hooks. The files in `embedded/` were written
//! with the types of commit bed0190d, for the agent in this file. Never update them.

use std::path::{Path, PathBuf};

use rafted_value::{decode, encode};

use crate::budget::state::first_version::FirstBudget;
use crate::budget::*;
use crate::state_machine::registry::Registry;
use crate::{Agent, AgentHook, AgentId, Agents, Change, Outcome};

/// Declares an agent of version 3, with the types of budgets that are in scope.
macro_rules! plan {
    () => {
        crate::messages! {
            pub(super) struct Plan {
                pub(super) limit: Limit,
                commands: Vec<BudgetCommand>,
                #[since(3)] usage: Option<Usage>,
            }
            pub(super) enum PlanCommand { Change(Limit), Forward(BudgetCommand) }
        }

        impl Agent for Plan {
            crate::versions!();
            const MODULE: &'static str = "plan";
            type Command = PlanCommand;
            type Reply = BudgetReply;
            type Query = BudgetQuery;
            type Answer = BudgetAnswer;

            fn handle_command(_: &AgentId, _: Option<&Self>, _: PlanCommand) -> Outcome<Self, BudgetReply> {
                Outcome::keep(BudgetReply::Changed { left: Left::new() })
            }

            fn handle_query(&self, _: &AgentId, _: BudgetQuery) -> BudgetAnswer {
                BudgetAnswer::Usage([].into())
            }
        }
    };
}

mod with_public_types {
    use super::*;

    plan!();
}

/// A program has to copy the types that have gained fields, if its own version 2 or later has stored them without.
mod with_copied_types {
    use std::collections::BTreeMap;

    use super::*;

    crate::messages! {
        pub(super) struct Limit {
            pub(super) units: u64,
            every_ms: Option<u64>,
            window: Option<Window>,
            pub(super) resets: Option<Resets>,
            notify: Option<Box<Notify>>,
        }
        struct Notify { sink: String, at_percent: Vec<u8> }
        pub(super) enum BudgetCommand {
            Set(BTreeMap<String, Limit>),
            Take(Take),
            Reserve(Reserve),
            Settle(Settle),
            Extend { hold: String, for_ms: u64 },
            Release { hold: String },
            Add(Units),
            Drop(Vec<String>),
        }
        pub(super) struct Take { units: Units, limits: BTreeMap<String, Limit> }
        pub(super) struct Reserve {
            hold: String, units: Units, for_ms: u64, at_end: AtEnd, limits: BTreeMap<String, Limit>,
        }
        pub(super) enum BudgetAnswer { Usage(BTreeMap<String, Usage>), Holds(HoldPage) }
        pub(super) struct Usage { limit: Limit, used: u64, held: u64, added: u64, left: i64, resets_at_ms: Option<u64> }
    }

    plan!();
}

fn directory(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("src/budget/tests").join(name)
}

#[test]
fn a_program_that_has_stored_limits_without_options_is_refused_at_its_start() {
    let mut registry = Registry::new();
    registry.register::<with_public_types::Plan>().unwrap();
    let error = registry.check_types(&directory("embedded")).unwrap_err();
    assert!(error.contains("anchor_ms"), "{error}");
}

#[test]
fn copies_of_the_types_without_options_read_what_a_program_has_stored() {
    let mut registry = Registry::new();
    registry.register::<with_copied_types::Plan>().unwrap();
    assert_eq!((registry.check_types(&directory("embedded")), registry.has_run_here()), (Ok(()), true));
    registry.register::<Budget>().unwrap();
    assert_eq!(registry.check_types(&directory("embedded")), Ok(()));

    let hex = include_str!("embedded/stored.txt");
    let bytes = Vec::from_iter((0..hex.len()).step_by(2).map(|at| u8::from_str_radix(&hex[at..at + 2], 16).unwrap()));
    let stored = decode::<(with_copied_types::Plan, FirstBudget)>(&bytes).unwrap();
    assert_eq!((stored.0.limit.units, stored.0.limit.resets), (9, Some(Resets::Monthly)));
    assert_eq!(encode(&stored).unwrap()[..], bytes);
}

/// The file has the budget's lines from the data directory of a node of commit fc660eca. Never update it.
#[test]
fn the_module_keeps_its_descriptions() {
    let mut registry = Registry::new();
    registry.register::<Budget>().unwrap();
    assert_eq!((registry.check_types(&directory("described")), registry.has_run_here()), (Ok(()), true));
}

struct Audit(tokio::sync::mpsc::UnboundedSender<(BudgetCommand, BudgetReply, Option<Budget>)>);

impl AgentHook<Budget> for Audit {
    async fn after_command(&self, _: &AgentId, change: &Change<Budget>, command: BudgetCommand, reply: BudgetReply) {
        self.0.send((command, reply, change.after.clone())).unwrap();
    }
}

#[tokio::test]
async fn hooks_and_plain_commands_see_the_options_of_a_limit() {
    let (sender, mut seen) = tokio::sync::mpsc::unbounded_channel();
    let agents = Agents::builder("n1").in_memory().agent_with::<Budget>(Audit(sender)).start().await.unwrap();
    let budget = agents.budget("default", "b").unwrap();
    let left = budget.set([("a", Limit::total(5).forget_after(super::DAY))]).await.unwrap();
    let (command, reply, state) = tokio::time::timeout(super::MINUTE, seen.recv()).await.unwrap().unwrap();
    assert_eq!(command, BudgetCommand::Set([("a".to_owned(), Limit::total(5).forget_after(super::DAY))].into()));
    assert_eq!(reply, BudgetReply::Changed { left });
    let usage = BudgetAnswer::Usage(budget.usage().await.unwrap());
    assert_eq!(state.unwrap().handle_query(budget.agent().id(), BudgetQuery::Usage), usage);

    let take = |units| budget.agent().command(BudgetCommand::Take(Take::new([("a", units)])));
    assert!(matches!(take(1).await, Ok(BudgetReply::Taken { .. })));
    assert!(matches!(take(6).await, Ok(BudgetReply::Refused { .. })));
    agents.shutdown().await;
}
