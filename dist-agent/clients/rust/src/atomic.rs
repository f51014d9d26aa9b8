//! Atomic batches: commands and queries for several agents, which run as one transaction.

use dist_agent_api::{
    bodies::{Commands, RawJson},
    routes,
};
use serde_json::{Value, json, value::to_raw_value};

use super::{
    Client, Request,
    call::{Kind, Problem},
};

/// One call in [`Client::atomically`].
#[derive(Debug, Clone)]
pub struct Item(Value);

impl Item {
    /// Returns a command for an agent.
    pub fn command(module: &str, key: &str, command: Value) -> Self {
        Self(json!({"module": module, "key": key, "command": command}))
    }

    /// Returns a query for an agent.
    pub fn query(module: &str, key: &str, query: Value) -> Self {
        Self(json!({"module": module, "key": key, "query": query}))
    }

    /// Lets the batch fail if the command's agent does not exist.
    #[must_use]
    pub fn if_exists(mut self) -> Self {
        self.0["if_exists"] = true.into();
        self
    }
}

impl Client {
    /// Runs up to 128 calls as one transaction, and returns their results as JSON text. If a call fails, no agent
    /// changes, and [`Problem::agent`] names its agent.
    ///
    /// `key` is the batch's idempotency key, as in [`Request::run_once`]. Without a key, a batch with commands is not
    /// sent again once it may have run.
    pub fn atomically(&self, quota: &str, key: Option<&str>, items: &[Item]) -> Result<Vec<RawJson>, Problem> {
        let commands = items.iter().map(|item| to_raw_value(&item.0).expect("a value can be written")).collect();
        let call = routes::COMMANDS.at(&[quota]).json(&Commands { commands, ordered: None, atomic: Some(true) });
        let request = match key {
            Some(key) => Request::of(&call).run_once(key),
            None if items.iter().all(|item| item.0.get("query").is_some()) => Request::of(&call).idempotent(),
            None => Request::of(&call),
        };
        let answer = call.answer(&self.send(&request, || false)?.body).ok();
        let replies = answer.filter(|it| it.results.len() == items.len()).map(|it| it.results);
        let null = || to_raw_value(&()).expect("null can be written");
        replies.map(|all| all.into_iter().map(|one| one.reply.unwrap_or_else(null)).collect()).ok_or_else(|| {
            let message = "the answer is not the result of a batch; give the address of a node".to_owned();
            Problem::new(Kind::Unknown, "the cluster", "http_200", message)
        })
    }
}
