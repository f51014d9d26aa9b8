//! Stand-ins for the model and the tool, so that the example runs without other programs.

use std::time::Duration;

use dist_agent::{Delivery, NodeBuilder, NotDelivered, SinkAnswer};

use super::{Assistant, Command, Entry};

/// A call that takes longer is cancelled and retried.
const PATIENCE: Duration = Duration::from_secs(120);

/// Adds both stand-ins as sinks. To use a real model and tool instead, set the environment variable `NO_STAND_INS`, and
/// add the sinks with flags such as `--sink`.
pub(super) fn add_to(node: NodeBuilder) -> NodeBuilder {
    if std::env::var_os("NO_STAND_INS").is_some_and(|value| !value.is_empty()) {
        return node;
    }
    node.sink_fn("model", PATIENCE, |_, delivery| model(delivery))
        .sink_fn("tool", PATIENCE, |_, delivery| tool(delivery))
}

/// Proposes a tool call for a text with the word "book", and repeats every other text.
async fn model(delivery: Delivery) -> Result<SinkAnswer, NotDelivered> {
    let answer = match parse::<Vec<Entry>>(&delivery)?.pop() {
        Some(Entry::Person(text)) if text.to_lowercase().contains("book") => Command::ModelProposed(text),
        Some(Entry::Person(text)) => Command::ModelAnswered(format!("You said: {text}")),
        Some(Entry::Tool(result)) => Command::ModelAnswered(format!("The tool reports: {result}")),
        other => return Err(NotDelivered::Never(format!("the talk ends with {other:?}, which needs no answer"))),
    };
    Ok(SinkAnswer::command::<Assistant>(&answer))
}

/// Books nothing. A real tool passes `delivery.id` to the booking system, so that a repeated call books only once.
async fn tool(delivery: Delivery) -> Result<SinkAnswer, NotDelivered> {
    let result = format!("done: {}", parse::<String>(&delivery)?);
    Ok(SinkAnswer::command::<Assistant>(&Command::ToolAnswered(result)))
}

fn parse<T: serde::de::DeserializeOwned>(delivery: &Delivery) -> Result<T, NotDelivered> {
    serde_json::from_slice(&delivery.payload).map_err(|error| NotDelivered::Never(error.to_string()))
}
