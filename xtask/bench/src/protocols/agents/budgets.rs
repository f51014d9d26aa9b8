//! Runs the budget benchmarks inside a node, through dist-agent's Rust API. The node reads control commands from its
//! standard input. It accepts those of the module `budget_load`, and two more:
//!
//! ```text
//!   "enlarge FROM TO"                 --> {}: gives each budget in the range many limits and open holds
//!   "reserve BUDGET work KIND ..."    --> "begin", {"operations", ...}: each caller reserves and settles in turn
//! ```

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use dist_agent::Agents;
use dist_agent::budget::{Hold, Limit};
use serde_json::{Value as Json, json};
use tokio::sync::Mutex;

use super::{QUOTA, TIMEOUT, key};
use crate::load::Client;
use crate::protocols::budget_load::{self, Budgets, Tally, UNITS, range};
use crate::protocols::parse;

/// The name of the limit that all measured operations use.
const CREDITS: &str = "credits";
/// The number of limits that a large budget has in addition to [`CREDITS`].
const OTHER_LIMITS: u64 = 99;
/// The number of holds (reservations of units) that stay open in a large budget.
const HOLDS: u64 = 1_000;
const HOLD_TIME: Duration = Duration::from_secs(3_600);

/// Runs one control command, and returns its answer.
pub async fn answer(agents: &Agents, tally: &Tally, command: &[&str]) -> Result<Json> {
    match *command {
        ["enlarge", from, to] => {
            for budget in range(from, to)? {
                enlarge(agents, tally, budget).await?;
            }
            Ok(json!({}))
        }
        ["reserve", budget, ref work @ ..] => {
            let holds = (0..parse(&work.join(" "))?.tasks).map(|_| Mutex::new(None)).collect();
            let pairs = Pairs { agents: agents.clone(), tally: tally.clone(), budget: budget.parse()?, holds };
            let results = tally.measure(&pairs, work).await?;
            // Settle the remaining holds, so that each round begins with a budget of the same size.
            for open in pairs.holds.iter() {
                let hold = open.lock().await.take();
                if let Some(hold) = hold {
                    pairs.settle(hold).await?;
                }
            }
            Ok(results)
        }
        _ => budget_load::answer(agents, tally, command).await,
    }
}

impl Budgets for Agents {
    async fn create(&self, budget: u64) -> Result<()> {
        let budget = self.budget(QUOTA, &key(budget))?;
        budget.set([(CREDITS, Limit::total(UNITS))]).timeout(TIMEOUT).await?;
        Ok(())
    }

    async fn take_one(&self, _caller: u64, budget: u64) -> Result<()> {
        let budget = self.budget(QUOTA, &key(budget))?;
        budget.take([(CREDITS, 1)]).timeout(TIMEOUT).await?;
        Ok(())
    }

    async fn used(&self, budget: u64) -> Result<u64> {
        let budget = self.budget(QUOTA, &key(budget))?;
        let usage = budget.usage().timeout(TIMEOUT).await?;
        Ok(usage.get(CREDITS).context("the budget's usage does not list its limit")?.used)
    }
}

/// Adds limits and holds to a budget. The holds reserve nothing from [`CREDITS`], so they do not disturb the final
/// check. That check compares the used units of `CREDITS` with the units that were acknowledged to callers.
async fn enlarge(agents: &Agents, tally: &Tally, budget: u64) -> Result<()> {
    let budget = agents.budget(QUOTA, &key(budget))?;
    let other = |number: u64| format!("limit-{:02}", number % OTHER_LIMITS);
    let names = (0..OTHER_LIMITS).map(other).chain([CREDITS.to_owned()]);
    budget.set(names.map(|name| (name, Limit::total(UNITS)))).timeout(TIMEOUT).await?;
    for number in 0..HOLDS {
        let (name, amounts) = (hold_name(tally), [(other(number), 1), (other(number + 1), 1)]);
        let _stays_open = budget.reserve(name.as_str(), amounts, HOLD_TIME).timeout(TIMEOUT).await?;
    }
    Ok(())
}

/// Returns a random name, such as `req-8f3a91c2d4e5`.
fn hold_name(tally: &Tally) -> String {
    format!("req-{:012x}", tally.random() >> 16)
}

/// A workload in which each caller alternates between two operations. The first reserves 2 units, and the second
/// settles that hold with 1 unit.
#[derive(Clone)]
struct Pairs {
    agents: Agents,
    tally: Tally,
    budget: u64,
    /// The open hold of each caller.
    holds: Arc<[Mutex<Option<Hold>>]>,
}

impl Pairs {
    async fn reserve(&self) -> Result<Hold> {
        let (budget, name) = (self.agents.budget(QUOTA, &key(self.budget))?, hold_name(&self.tally));
        let hold = budget.reserve(name.as_str(), [(CREDITS, 2)], HOLD_TIME).timeout(TIMEOUT).await?;
        self.tally.acknowledge(0);
        Ok(hold)
    }

    async fn settle(&self, hold: Hold) -> Result<()> {
        hold.settle([(CREDITS, 1)]).timeout(TIMEOUT).await?;
        self.tally.acknowledge(1);
        Ok(())
    }
}

impl Client for Pairs {
    async fn write(&self, task: u64, _body: &[u8]) -> Result<()> {
        let mut open = self.holds[task as usize].lock().await;
        match open.take() {
            Some(hold) => self.settle(hold).await?,
            None => *open = Some(self.reserve().await?),
        }
        Ok(())
    }
}
