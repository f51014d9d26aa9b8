//! Stand-ins for the model and the tool, so that the example runs without other programs.

use std::time::Duration;

use dist_agent::{AgentError, AgentId, Agents, Delivery, NodeBuilder, NotDelivered, SinkAnswer};

use super::session::{Assistant, Entry};

/// A call that takes longer is cancelled and retried.
const PATIENCE: Duration = Duration::from_secs(120);

/// Adds both stand-ins as sinks. To use a real model and tool instead, set the environment variable `NO_STAND_INS`, and
/// add the sinks with flags such as `--sink`.
pub(super) fn add_to(node: NodeBuilder) -> NodeBuilder {
    if std::env::var_os("NO_STAND_INS").is_some_and(|value| !value.is_empty()) {
        return node;
    }
    node.sink_fn("model", PATIENCE, model).sink_fn("tool", PATIENCE, |_, delivery| tool(delivery))
}

/// Proposes a tool call for a text with the word "book", and repeats every other text.
async fn model(agents: Agents, delivery: Delivery) -> Result<SinkAnswer, NotDelivered> {
    let talk = read_talk(&agents, &delivery.sender, parse(&delivery)?).await;
    let text = match talk.map_err(|error| NotDelivered::Later(error.to_string()))?.pop() {
        Some(Entry::Person(text)) if text.to_lowercase().contains("book") => {
            return Ok(SinkAnswer::call::<Assistant>(|session| session.model_proposed(text)));
        }
        Some(Entry::Person(text)) => format!("You said: {text}"),
        Some(Entry::Tool(result)) => format!("The tool reports: {result}"),
        other => return Err(NotDelivered::Never(format!("the talk ends with {other:?}, which needs no answer"))),
    };
    Ok(SinkAnswer::call::<Assistant>(|session| session.model_answered(text)))
}

/// Reads the first `length` entries. Entries never change, so a repeated call reads the same talk.
async fn read_talk(agents: &Agents, session: &AgentId, length: usize) -> Result<Vec<Entry>, AgentError> {
    let (session, mut talk) = (agents.get::<Assistant>(session.quota(), session.key())?, Vec::new());
    while talk.len() < length {
        let page = session.talk(talk.len() as u64).await?;
        if page.is_empty() {
            break;
        }
        talk.extend(page);
    }
    talk.truncate(length);
    Ok(talk)
}

/// Books nothing. A real tool passes `delivery.id` to the booking system, so that a repeated call books only once.
async fn tool(delivery: Delivery) -> Result<SinkAnswer, NotDelivered> {
    let result = format!("done: {}", parse::<String>(&delivery)?);
    Ok(SinkAnswer::call::<Assistant>(|session| session.tool_answered(result)))
}

fn parse<T: serde::de::DeserializeOwned>(delivery: &Delivery) -> Result<T, NotDelivered> {
    serde_json::from_slice(&delivery.payload).map_err(|error| NotDelivered::Never(error.to_string()))
}
