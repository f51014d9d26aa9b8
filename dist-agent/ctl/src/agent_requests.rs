//! `ctl command`, `query`, `watch`, `listen` and `end`: requests to one agent.

use std::convert::Infallible;

use dist_agent_api::bodies::ForceQuery;
use dist_agent_api::bodies::{ListenQuery, WatchQuery};
use dist_agent_api::routes;
use dist_agent_client::Request;
use serde_json::value::RawValue;

use super::requests::with_max_age;
use super::{Answer, Client, CtlError, events, input, print_text};
use crate::arguments::{AgentArgs, ListenArgs, MaxAgeArgs, OnceArgs, Output};

/// Sends a command with an idempotency key, so that it runs only once, and prints the reply.
pub(super) fn command(client: &Client, agent: &AgentArgs, once: &OnceArgs, output: Output) -> Result<(), CtlError> {
    let call = routes::COMMAND.at(&id(agent)).bytes(input::json(&agent.json)?);
    let body = client.run_once(Request::of(&call), once)?.body;
    print_text(&format!("{}\n", shown(&body, &call.answer(&body)?.reply, output)?))
}

/// Sends a query, and prints the answer.
pub(super) fn query(client: &Client, agent: &AgentArgs, age: MaxAgeArgs, output: Output) -> Result<(), CtlError> {
    let call = routes::QUERY.at(&id(agent)).bytes(input::json(&agent.json)?);
    let body = client.read(with_max_age(Request::of(&call), age))?.body;
    print_text(&format!("{}\n", shown(&body, &call.answer(&body)?.answer, output)?))
}

/// Prints the answer to a query now and after each change, until the program is interrupted.
pub(super) fn watch(client: &Client, agent: &AgentArgs, output: Output) -> Result<Infallible, CtlError> {
    let query = input::optional_json(&agent.json)?.map(|query| String::from_utf8_lossy(&query).into_owned());
    events::follow_agent(client, &routes::WATCH.at(&id(agent)).query(&WatchQuery { query }).target, output)
}

/// Prints the messages that the agent sends to its listeners, until the program is interrupted.
pub(super) fn listen(client: &Client, agent: &ListenArgs, output: Output) -> Result<Infallible, CtlError> {
    let ListenArgs { quota, module, key, after } = agent;
    let query = ListenQuery { after: after.as_ref().map(|id| id.trim().to_owned()) };
    events::follow_messages(client, &routes::LISTEN.at(&[quota, module, key]).query(&query).target, output)
}

/// Ends an agent. The request has an idempotency key, so that a retry reports the result of the first attempt.
pub(super) fn end(
    client: &Client,
    (quota, module, key): (&str, &str, &str),
    force: bool,
    once: &OnceArgs,
) -> Result<Answer, CtlError> {
    client.run_once(Request::of(&routes::END_AGENT.at(&[quota, module, key]).query(&ForceQuery { force })), once)?;
    Ok(Answer::message(format!("{quota}/{module}/{key} has ended")))
}

fn id(agent: &AgentArgs) -> [&str; 3] {
    [&agent.quota, &agent.module, &agent.key]
}

/// Returns the text to print: the whole `body` for JSON output, or only its `value` for human-readable output.
fn shown<'a>(body: &'a [u8], value: &'a RawValue, output: Output) -> Result<&'a str, serde_json::Error> {
    match output {
        Output::Json => serde_json::from_slice::<&RawValue>(body).map(RawValue::get),
        Output::Table => Ok(value.get()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_numbers_keep_their_digits() {
        let body = br#"{"reply":[340282366920938463463374607431768211455,0.10]}"#;
        let reply = "[340282366920938463463374607431768211455,0.10]";
        let value = |body: &[u8]| routes::COMMAND.at(&["q", "m", "k"]).answer(body).unwrap().reply;
        assert_eq!(shown(body, &value(body), Output::Table).unwrap(), reply);
        assert_eq!(shown(body, &value(body), Output::Json).unwrap(), format!("{{\"reply\":{reply}}}"));
        assert_eq!(value(br#"{"reply":null}"#).get(), "null");
    }
}
