//! Sends *orders*: numbered commands that add 1 to the same counter, each with its own idempotency key.
//!
//! ```text
//!   "send FROM TO CALLERS FIRST END"    --> {}: CALLERS callers share the orders, and send each of them twice;
//!                                           this node runs the callers FIRST..END
//!   "repeat FROM TO"                    --> {"seconds"}: sends earlier orders once more
//!   "count"                             --> {"orders"}: the counter's value
//! ```

use anyhow::{Result, bail, ensure};
use dist_agent::modules::{Counter, CounterCommand, Get};
use dist_agent::requests::{AgentCommandRequest, IdempotencyKey};
use dist_agent::{AgentError, AgentHandle, Agents};
use serde_json::{Value as Json, json};
use tokio::task::JoinSet;

use super::{QUOTA, TIMEOUT, each};
use crate::protocols::budget_load::range;

/// Runs one of the control commands that are listed at the top of this file, and returns its answer.
pub async fn answer(agents: &Agents, command: &[&str]) -> Result<Json> {
    let counter = agents.agent::<Counter>(QUOTA, "orders")?;
    match *command {
        ["send", from, to, callers, first, end] => {
            let (orders, callers) = (range(from, to)?, callers.parse::<usize>()?);
            let mut tasks = JoinSet::new();
            for caller in range(first, end)? {
                tasks.spawn(send_twice(counter.clone(), (orders.start + caller..orders.end).step_by(callers)));
            }
            while let Some(done) = tasks.join_next().await {
                done??;
            }
            Ok(json!({}))
        }
        ["repeat", from, to] => each(range(from, to)?, |order| repeat(&counter, order)).await,
        ["count"] => {
            let orders = counter.query(Get::Get).timeout(TIMEOUT).await?;
            Ok(json!({ "orders": orders }))
        }
        _ => bail!("unknown command for orders"),
    }
}

async fn send_twice(counter: AgentHandle<Counter>, orders: impl Iterator<Item = u64>) -> Result<()> {
    for order in orders {
        let (first, second) = (request(&counter, order)?, request(&counter, order)?);
        let (first, second) = (first.await?, second.await?);
        ensure!(first == second, "order {order} ran twice: its replies are {first} and {second}");
    }
    Ok(())
}

async fn repeat(counter: &AgentHandle<Counter>, order: u64) -> Result<()> {
    match request(counter, order)?.await {
        // An agent may drop the reply to an old order, as long as it remembers the order's idempotency key.
        Ok(_) | Err(AgentError::AlreadyDone { .. }) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

fn request(counter: &AgentHandle<Counter>, order: u64) -> Result<AgentCommandRequest<Counter>> {
    // The idempotency key of each odd-numbered order is padded to 200 characters.
    let key = if order.is_multiple_of(2) { format!("order-{order}") } else { format!("order-{order:0194}") };
    Ok(counter.command(CounterCommand::Add(1)).run_once(key.parse::<IdempotencyKey>()?).timeout(TIMEOUT))
}
