//! The messages between the node and the runner of tasks. Each is a line `HEAD \t BODY` of compact JSON. The head has
//! a `kind`, and the `number` of an attempt.
//!
//! | sender | kind | further members of the head | body |
//! |---|---|---|---|
//! | node | `start` | `task`, `id`, `agent`, `max_requests`, `takes_result` | the arguments |
//! | node | `cancel` | | |
//! | runner | `command`, `query` | a command's idempotency `key` | a call of the task's agent: `{"method":{..}}` |
//! | runner | `stream` | | a message for the agent's listeners |
//! | node | `done`, `refused` | | the reply to a request, or its refusal |
//! | node | `failed` | `code`, `message`, `is_remembered` | |
//! | runner | `http` | `request`, `method`, `path`, `headers` | the body of a request to the HTTP interface |
//! | node | `http` | `request`, `status` | the body of the response |
//! | runner | `done`, `refused` | | the task's result, or its refusal |
//! | runner | `failed` | `message`, `traceback`, `is_final`, `is_done` | |
//! | runner | `unable` | `message` | |
//!
//! An attempt has at most one open request to its agent, and `max_requests` to the HTTP interface, which it numbers.
//! That bounds the node's memory. Both sides ignore messages for an attempt that has ended.

use std::collections::BTreeMap;

use dist_agent_core::IdempotencyKey;
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::json;

use crate::task_api::HttpRequest;

/// The number of open HTTP requests that an attempt may have.
pub(super) const MAX_HTTP_REQUESTS: usize = 8;

pub(super) enum ToRunner<'a> {
    Start { task: &'a str, id: &'a str, agent: &'a str, arguments: &'a str, takes_result: bool },
    Reply(Reply),
    Response { request: u64, status: u16, body: String },
    Cancel,
}

/// The reply to a [`Request`].
pub(super) enum Reply {
    Done(String),
    Refused(String),
    Failed { code: &'static str, message: String, is_remembered: bool },
}

/// A message from the runner.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Event {
    Request(Request),
    Http(u64, HttpRequest),
    End(End),
}

/// A request of a task to its agent, as JSON.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Request {
    Command(String, Option<IdempotencyKey>),
    Query(String),
    Stream(String),
}

/// How an attempt has ended.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum End {
    Done(String),
    Refused(String),
    /// The task has raised an exception. With `is_final`, it has ended, but its result or refusal is not valid.
    Failed {
        message: String,
        traceback: String,
        is_final: bool,
        /// The task has succeeded, so its `or_else` must not run.
        is_done: bool,
    },
    /// The task has not run, because this release of the program cannot read the arguments.
    Unable(String),
}

#[derive(Deserialize)]
struct Head {
    number: u64,
    kind: String,
    key: Option<String>,
    #[serde(default)]
    message: String,
    #[serde(default)]
    traceback: String,
    #[serde(default)]
    is_final: bool,
    #[serde(default)]
    is_done: bool,
}

#[derive(Deserialize)]
struct HttpHead {
    request: u64,
    method: String,
    path: String,
    headers: BTreeMap<String, String>,
}

impl ToRunner<'_> {
    pub(super) fn line(&self, number: u64) -> String {
        let (mut head, body) = match self {
            Self::Start { task, id, agent, arguments, takes_result } => {
                let head = json!({
                    "kind": "start", "task": task, "id": id, "agent": agent, "max_requests": MAX_HTTP_REQUESTS,
                    "takes_result": takes_result,
                });
                (head, *arguments)
            }
            Self::Response { request, status, body } => {
                (json!({"kind": "http", "request": request, "status": status}), body.as_str())
            }
            Self::Reply(Reply::Done(reply)) => (json!({"kind": "done"}), reply.as_str()),
            Self::Reply(Reply::Refused(refusal)) => (json!({"kind": "refused"}), refusal.as_str()),
            Self::Reply(Reply::Failed { code, message, is_remembered }) => {
                (json!({"kind": "failed", "code": code, "message": message, "is_remembered": is_remembered}), "")
            }
            Self::Cancel => (json!({"kind": "cancel"}), ""),
        };
        head["number"] = number.into();
        // In JSON, a line break can only be spacing.
        format!("{head}\t{}\n", body.replace('\n', " "))
    }
}

impl Event {
    /// Reads a line, and also returns the number of its attempt.
    pub(super) fn parse(line: &[u8]) -> Result<(u64, Self), String> {
        let line = std::str::from_utf8(line).map_err(|error| error.to_string())?;
        let (head, body) = line.split_once('\t').unwrap_or((line, ""));
        let Head { number, kind, key, message, traceback, is_final, is_done } =
            serde_json::from_str::<Head>(head).map_err(|error| error.to_string())?;
        let json =
            || serde_json::from_str::<IgnoredAny>(body).map(|_| body.to_owned()).map_err(|error| error.to_string());
        let event = match kind.as_str() {
            "command" => {
                let key = key.map(IdempotencyKey::try_from).transpose().map_err(|error| error.to_string())?;
                Self::Request(Request::Command(json()?, key))
            }
            "query" => Self::Request(Request::Query(json()?)),
            "stream" => Self::Request(Request::Stream(json()?)),
            "http" => {
                let HttpHead { request, method, path, headers } =
                    serde_json::from_str(head).map_err(|error| error.to_string())?;
                Self::Http(request, HttpRequest { method, path, headers, body: body.to_owned() })
            }
            "done" => Self::End(End::Done(json()?)),
            "refused" => Self::End(End::Refused(json()?)),
            "failed" => Self::End(End::Failed { message, traceback, is_final, is_done }),
            "unable" => Self::End(End::Unable(message)),
            other => return Err(format!("the kind {other:?} is unknown")),
        };
        Ok((number, event))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_complete_result_is_accepted() {
        let parse = |body: &str| Event::parse(format!("{{\"number\":7,\"kind\":\"done\"}}\t{body}").as_bytes());
        assert_eq!(parse("[1]"), Ok((7, Event::End(End::Done("[1]".to_owned())))));
        for body in ["", "[1", "1,\"admin\":true"] {
            assert!(parse(body).is_err(), "{body}");
        }
    }

    #[test]
    fn arguments_cannot_begin_another_message() {
        let start = ToRunner::Start { task: "ask", id: "i", agent: "q/m/a\nb", arguments: "{\n}", takes_result: true };
        assert_eq!(start.line(1).lines().count(), 1);
    }
}
