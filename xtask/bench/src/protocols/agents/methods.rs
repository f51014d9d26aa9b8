//! Calls agents with methods. Each command makes one call for each number in `FROM..TO`, and answers `{}`.
//!
//! ```text
//!   "fill FROM TO"                  appends `FILL_ROWS` rows to the list
//!   "append FROM TO"                appends a row, and trims the oldest one
//!   "lookup FROM TO"                reads a random row
//!   "newest FROM TO"                reads the newest 50 rows
//!   "method-counter FROM TO"        adds 1 to a random counter with methods
//!   "trait-counter FROM TO"         adds 1 to a random counter on the trait
//! ```

use anyhow::{Result, bail, ensure};
use dist_agent::Agents;
use dist_agent::modules::{Counter, CounterCommand};
use futures_util::{StreamExt, TryStreamExt};
use serde_json::{Value as Json, json};

pub use self::{counter::MethodCounter, room::Room};
use super::{AGENTS, QUOTA, TIMEOUT, key};
use crate::protocols::budget_load::{Tally, range};

/// The length of the text in each row.
pub const ROW_BYTES: usize = 64;
/// The number of rows that one call of `fill` appends.
pub const FILL_ROWS: u64 = 100;
const NEWEST: usize = 50;
/// The number of calls in flight on each node.
const CONCURRENCY: usize = 64;

#[dist_agent::agent("room")]
mod room {
    use dist_agent::List;

    #[derive(Default)]
    pub struct Room {
        lines: List<String>,
    }

    impl Room {
        pub fn fill(&mut self, lines: Vec<String>) {
            for line in lines {
                self.lines.push(line);
            }
        }

        /// Appends a line, and keeps the length of the list.
        pub fn append(&mut self, line: String) -> u64 {
            let length = self.lines.len();
            let number = self.lines.push(line);
            self.lines.keep_last(length);
            number
        }

        pub fn lookup(&self, random: u64) -> Option<String> {
            self.lines.get(self.lines.next_number() - 1 - random % self.lines.len())
        }

        pub fn newest(&self) -> Vec<String> {
            self.lines.iter().rev().take(super::NEWEST).collect()
        }
    }
}

// The module's name is as long as `counter`, so that the stored keys of both counters have the same length.
#[dist_agent::agent("methods")]
mod counter {
    #[derive(Default)]
    pub struct MethodCounter {
        value: i64,
    }

    impl MethodCounter {
        pub fn increase(&mut self, by: i64) -> i64 {
            self.value = self.value.saturating_add(by);
            self.value
        }
    }
}

/// Runs one of the control commands that are listed at the top of this file, and returns its answer.
pub async fn answer(agents: &Agents, tally: &Tally, command: &[&str]) -> Result<Json> {
    let [operation, from, to] = *command else { bail!("expected an operation and a range") };
    let (agents, tally, operation, numbers) = (agents.clone(), tally.clone(), operation.to_owned(), range(from, to)?);
    // Use a task, so that the calls run on the node's own threads.
    let task = tokio::spawn(async move {
        let calls = futures_util::stream::iter(numbers).map(|_| call(&agents, &operation, tally.random()));
        calls.buffer_unordered(CONCURRENCY).try_collect::<()>().await
    });
    task.await??;
    Ok(json!({}))
}

async fn call(agents: &Agents, operation: &str, random: u64) -> Result<()> {
    let room = || agents.get::<Room>(QUOTA, "lobby");
    let line = |index: u64| format!("{:ROW_BYTES$}", random ^ index);
    match operation {
        "fill" => room()?.fill((0..FILL_ROWS).map(line).collect()).timeout(TIMEOUT).await?,
        "append" => ensure!(room()?.append(line(0)).timeout(TIMEOUT).await? > 0, "the list was empty"),
        "lookup" => ensure!(room()?.lookup(random).timeout(TIMEOUT).await?.is_some(), "a row is missing"),
        "newest" => ensure!(room()?.newest().timeout(TIMEOUT).await?.len() == NEWEST, "rows are missing"),
        "method-counter" => {
            agents.get::<MethodCounter>(QUOTA, &key(random % AGENTS))?.increase(1).timeout(TIMEOUT).await?;
        }
        "trait-counter" => {
            let counter = agents.agent::<Counter>(QUOTA, &key(random % AGENTS))?;
            counter.command(CounterCommand::Add(1)).timeout(TIMEOUT).await?;
        }
        _ => bail!("unknown operation {operation:?}"),
    }
    Ok(())
}
