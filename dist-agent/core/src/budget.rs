//! Exact limits for credits, rates and seats, shared by all processes of a cluster. The manual's page [Budgets] has the
//! rules and recipes.
//!
//! A [`Budget`] is an agent with many named limits. Each limit counts *units*, such as requests or tokens. A command
//! can take units from several limits. If one of them has too few, the command takes nothing. A *hold* reserves units
//! for a while, until the caller knows how many it has used.
//!
//! ```
//! use std::time::Duration;
//!
//! use dist_agent::Agents;
//! use dist_agent::budget::{Budget, BudgetError, Limit, Resets};
//!
//! # async fn call_the_model() -> Result<u64, Box<dyn std::error::Error>> { Ok(850) }
//! # #[tokio::main]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let agents = Agents::builder("n1").in_memory().agent::<Budget>().start().await?;
//! let budget = agents.budget("default", "acme")?;
//! let minute = Duration::from_secs(60);
//! budget.set([("requests", Limit::rate(60, minute)), ("tokens", Limit::resetting(1_000, Resets::Monthly))]).await?;
//!
//! let hold = budget.reserve("req-8f3", [("requests", 1), ("tokens", 900)], 2 * minute).await?;
//! hold.run(async {
//!     hold.settle([("tokens", call_the_model().await?)]).await?;
//!     Ok::<_, Box<dyn std::error::Error>>(())
//! })
//! .await?;
//!
//! match budget.take([("tokens", 200)]).await {
//!     Err(BudgetError::LimitReached { limit, retry_after, .. }) => println!("out of {limit} for {retry_after:?}"),
//!     other => panic!("only 150 tokens are left: {other:?}"),
//! }
//! # agents.shutdown().await;
//! # Ok(())
//! # }
//! ```
//!
//! [Budgets]: https://github.com/dist-agent/dist-agent/blob/main/docs/build/budgets.md

mod handle;
mod state;
#[cfg(feature = "node")]
mod description;
mod holds;
mod account;
mod notices;
mod balance;
mod invalid;
mod messages;

pub use self::handle::{BudgetError, BudgetHandle, BudgetRequest, Hold, Taken};
pub use self::invalid::{
    MAX_HOLDS, MAX_LIMITS, MAX_LIMITS_PER_HOLD, MAX_NAME_BYTES, MAX_PERCENTAGES, MAX_SINK_NAME_BYTES, MAX_TIME,
    MAX_UNITS,
};
pub use self::messages::{
    AtEnd, BudgetAnswer, BudgetCommand, BudgetQuery, BudgetReply, HoldPage, Left, Limit, Limits, Notify, OpenHold,
    Reserve, Resets, Settle, Take, Units, Usage, Window,
};
pub use self::state::Budget;

#[cfg(test)]
mod tests;
