//! The sink that computes reports, and stand-ins for the payment provider and for analytics.

use std::{ops::Range, time::Duration};

use dist_agent::{AgentError, Agents, Delivery, LogTime, NodeBuilder, NotDelivered, SinkAnswer};

use super::types::{Payment, SHOP};
use super::{office::Office, order::Order};

/// A call that takes longer is cancelled and retried.
const PATIENCE: Duration = Duration::from_secs(5);
const REPORT_PATIENCE: Duration = Duration::from_secs(600);

/// Adds the sinks. To use real services, set the environment variable `NO_STAND_INS`, and add them with `--sink`.
pub fn add_to(node: NodeBuilder) -> NodeBuilder {
    let node = node.sink_fn("revenue", REPORT_PATIENCE, report);
    if std::env::var_os("NO_STAND_INS").is_some_and(|value| !value.is_empty()) {
        return node;
    }
    node.sink_fn("payments", PATIENCE, pay).sink_fn("analytics", PATIENCE, export)
}

/// Returns the cents that were paid in a period.
pub async fn revenue(agents: &Agents, period: Range<LogTime>) -> Result<u64, AgentError> {
    let mut pages = agents.find::<Order>(SHOP).by_payment().range(period).ids();
    let mut cents = 0;
    while let Some(page) = pages.next_page().await? {
        cents += page.rows.iter().map(|row| row.value.1).sum::<u64>();
    }
    Ok(cents)
}

async fn report(agents: Agents, delivery: Delivery) -> Result<SinkAnswer, NotDelivered> {
    let period: Range<LogTime> = parse(&delivery)?;
    let cents = revenue(&agents, period.clone()).await.map_err(|error| NotDelivered::Later(error.to_string()))?;
    Ok(SinkAnswer::call::<Office>(|office| office.record(period.end, cents)))
}

/// Accepts only the card `valid`. A real sink passes `order` to its provider as the idempotency key. An order is charged
/// once, so then neither a retry nor a restore charges it again.
async fn pay(_: Agents, delivery: Delivery) -> Result<SinkAnswer, NotDelivered> {
    Ok(match parse::<Payment>(&delivery)? {
        Payment::Charge { card, .. } => SinkAnswer::call::<Order>(|order| order.charged(card == "valid")),
        Payment::Refund { .. } => SinkAnswer::done(),
    })
}

async fn export(_: Agents, delivery: Delivery) -> Result<SinkAnswer, NotDelivered> {
    println!("{}: {}", delivery.sender, String::from_utf8_lossy(&delivery.payload));
    Ok(SinkAnswer::done())
}

fn parse<T: serde::de::DeserializeOwned>(delivery: &Delivery) -> Result<T, NotDelivered> {
    serde_json::from_slice(&delivery.payload).map_err(|error| NotDelivered::Never(error.to_string()))
}
