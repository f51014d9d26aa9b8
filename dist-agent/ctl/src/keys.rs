//! `ctl get`, `put`, `delete` and `keyspace`: read and write the values in keyspaces (sharded key-value maps), and
//! manage the keyspaces.

use std::io::IsTerminal as _;
use std::time::Duration;

use dist_agent_api::bodies::KeyspaceRow;
use dist_agent_api::headers::Header;
use dist_agent_api::routes;
use dist_agent_client::Request;
use dist_agent_dev::table::for_terminal;
use serde_json::json;

use super::requests::with_max_age;
use super::{Answer, Client, CtlError, input, write_out};
use crate::arguments::{JsonArgs, KeyspaceCommand, MaxAgeArgs, OnceArgs, ValueArgs};
use crate::table::table;

/// Prints a value as raw bytes. This ignores `--output`, because a value need not be text. A terminal gets the
/// value as text, with its control characters escaped.
pub(super) fn print(client: &Client, keyspace: &str, key: &str, age: MaxAgeArgs) -> Result<(), CtlError> {
    let value = client.read(with_max_age(Request::of(&routes::KEY.at(&[keyspace, key])), age))?.body;
    let output = std::io::stdout().lock();
    if !output.is_terminal() {
        return write_out(output, &value);
    }
    let text = for_terminal(&String::from_utf8_lossy(&value));
    // End with a newline, so that the shell's prompt begins on its own line.
    write_out(output, format!("{}\n", text.strip_suffix('\n').unwrap_or(&text)).as_bytes())
}

pub(super) fn put(
    client: &Client,
    (keyspace, key): (&str, &str),
    value: &ValueArgs,
    expires: Option<Duration>,
    once: &OnceArgs,
) -> Result<Answer, CtlError> {
    let call = routes::PUT_KEY.at(&[keyspace, key]).bytes(input::value(value)?);
    let request = Request::of(&call);
    let Some(lifetime) = expires else {
        client.run_once(request, once)?;
        return Ok(Answer::message(format!("{key} is stored")));
    };
    client.run_once(request.with(Header::ExpiresIn.name(), lifetime.as_millis().to_string()), once)?;
    Ok(Answer::message(format!("{key} is stored, and expires in {lifetime:?}")))
}

pub(super) fn delete(client: &Client, keyspace: &str, key: &str, once: &OnceArgs) -> Result<Answer, CtlError> {
    client.run_once(Request::of(&routes::DELETE_KEY.at(&[keyspace, key])), once)?;
    Ok(Answer::message(format!("{key} has no value now")))
}

pub(super) fn keyspace(client: &Client, command: &KeyspaceCommand) -> Result<Answer, CtlError> {
    let table = |rows: &[KeyspaceRow]| table!(rows; name, r#type, state, shards);
    match command {
        KeyspaceCommand::List => Ok(client.list(&routes::KEYSPACES.at(&[]))?.shown(|list| table(&list.keyspaces))),
        KeyspaceCommand::Get { keyspace } => {
            let found = client.ask(&routes::KEYSPACE.at(&[keyspace]))?;
            let policy = json!(found.body.policy);
            Ok(found.shown(|row| format!("{}\npolicy: {policy}\n", table(&[row]))))
        }
        KeyspaceCommand::Put { keyspace, policy } => {
            let policy = input::optional_json(&JsonArgs { words: policy.clone(), file: None })?.unwrap_or_default();
            let answered = client.send(Request::of(&routes::PUT_KEYSPACE.at(&[keyspace]).bytes(policy)))?;
            let made = if answered.status == 201 { "is created and ready" } else { "existed, and now has this policy" };
            Ok(Answer::message(format!("{keyspace} {made}")))
        }
        KeyspaceCommand::Delete { keyspace } => {
            client.ask(&routes::DELETE_KEYSPACE.at(&[keyspace]))?;
            Ok(Answer::message(format!("{keyspace} is deleted, with all of its keys")))
        }
    }
}
