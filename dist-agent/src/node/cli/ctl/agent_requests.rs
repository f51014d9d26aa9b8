//! `ctl command`, `query`, `watch`, `listen` and `end`: requests to one agent.

use std::convert::Infallible;

use dist_agent_dev::client::Request;
use dist_agent_dev::table::for_terminal;
use serde_json::value::RawValue;
use ureq::http::Method;

use super::requests::{Answered, with_max_age};
use super::{Answer, Client, CtlError, encode, events, input, write_out};
use crate::node::settings::{AgentArgs, ListenArgs, MaxAgeArgs, OnceArgs, Output};

const JSON: &str = "application/json";

/// Sends a command with an idempotency key, so that it runs only once, and prints the reply.
pub(super) fn command(client: &Client, agent: &AgentArgs, once: &OnceArgs, output: Output) -> Result<(), CtlError> {
    let command = input::json(&agent.json)?;
    let sent = Some((JSON, &command[..]));
    let answered = client.once(&Method::POST, &path(agent, "command"), sent, once.idempotency_key.as_ref())?;
    print(&answered, "reply", output)
}

/// Sends a query, and prints the answer.
pub(super) fn query(client: &Client, agent: &AgentArgs, age: MaxAgeArgs, output: Output) -> Result<(), CtlError> {
    let query = input::json(&agent.json)?;
    let request = Request::query(path(agent, "query"), &query).with("Content-Type", JSON);
    let answered = client.read(with_max_age(request, age))?;
    print(&answered, "answer", output)
}

/// Prints the answer to a query now and after each change, until the program is interrupted.
pub(super) fn watch(client: &Client, agent: &AgentArgs, output: Output) -> Result<Infallible, CtlError> {
    let query = input::optional_json(&agent.json)?;
    let query = query.map(|query| format!("?query={}", encode(&String::from_utf8_lossy(&query))));
    events::follow_agent(client, &format!("{}{}", path(agent, "watch"), query.unwrap_or_default()), output)
}

/// Prints the messages that the agent sends to its listeners, until the program is interrupted.
pub(super) fn listen(client: &Client, agent: &ListenArgs, output: Output) -> Result<Infallible, CtlError> {
    let ListenArgs { quota, module, key, after } = agent;
    let after = after.as_ref().map(|id| format!("?after={}", encode(id.trim()))).unwrap_or_default();
    let path = format!("/v1/agents/{}/{}/{}/listen{after}", encode(quota), encode(module), encode(key));
    events::follow_messages(client, &path, output)
}

/// Ends an agent. The request has an idempotency key, so that a retry reports the result of the first attempt.
pub(super) fn end(
    client: &Client,
    (quota, module, key): (&str, &str, &str),
    once: &OnceArgs,
) -> Result<Answer, CtlError> {
    let path = format!("/v1/agents/{}/{}/{}", encode(quota), encode(module), encode(key));
    client.once(&Method::DELETE, &path, None, once.idempotency_key.as_ref())?;
    Ok(Answer::message(format!("{quota}/{module}/{key} has ended")))
}

fn path(agent: &AgentArgs, verb: &str) -> String {
    let AgentArgs { quota, module, key, .. } = agent;
    format!("/v1/agents/{}/{}/{}/{verb}", encode(quota), encode(module), encode(key))
}

fn print(answered: &Answered, member: &str, output: Output) -> Result<(), CtlError> {
    let text = shown(&answered.body, member, output)?;
    write_out(std::io::stdout().lock(), for_terminal(&format!("{text}\n")).as_bytes())
}

/// Returns the text to print: the whole `body` for JSON output, or only the value of `member` for human-readable
/// output.
fn shown<'a>(body: &'a [u8], member: &str, output: Output) -> Result<&'a str, serde_json::Error> {
    match output {
        Output::Json => serde_json::from_slice::<&RawValue>(body).map(RawValue::get),
        Output::Table => {
            let members: events::Members<'_> = serde_json::from_slice(body)?;
            Ok(members.get(member).map_or("null", |value| value.get()))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_numbers_keep_their_digits() {
        let body = br#"{"reply":[340282366920938463463374607431768211455,0.10]}"#;
        let reply = "[340282366920938463463374607431768211455,0.10]";
        assert_eq!(shown(body, "reply", Output::Table).unwrap(), reply);
        assert_eq!(shown(body, "reply", Output::Json).unwrap(), format!("{{\"reply\":{reply}}}"));
        assert_eq!(shown(br#"{"reply":null}"#, "reply", Output::Table).unwrap(), "null");
    }
}
