//! Waits until the answer to a query meets a condition.

use std::{
    collections::BTreeMap,
    ops::ControlFlow,
    time::{Duration, Instant},
};

use dist_agent_api::{Code, bodies::WatchQuery, routes};
use serde::de::DeserializeOwned;
use serde_json::{Value, value::RawValue};

use super::{
    Client, Request, Seen,
    call::{Kind, Problem},
};

/// Longer timeouts are cut to this time, about ten years, so that the clock cannot overflow.
const LONGEST_WAIT: Duration = Duration::from_secs(10 * 365 * 86_400);

impl Request<'_> {
    /// Returns the request that watches an agent's answer to a query, for [`Client::until`] or [`Client::follow`].
    pub fn watch(quota: &str, module: &str, key: &str, query: &Value) -> Self {
        let query = WatchQuery { query: Some(query.to_string()) };
        Self::get(routes::WATCH.at(&[quota, module, key]).query(&query).target)
    }

    pub(super) fn time_left(&self) -> Option<Duration> {
        self.end.map(|end| end.saturating_duration_since(Instant::now()))
    }
}

impl Client {
    /// Follows a [`Request::watch`] until the answer meets `condition`, and returns that answer. Returns `None` if
    /// `timeout` passes first.
    ///
    /// A watch may skip rapid changes, so choose a condition that stays true. The wait continues while the agent does
    /// not exist, and if a node fails. It fails if the watch cannot start, if the agent's method
    /// [refuses](Problem::refusal) the query, or if an answer is not a `T`.
    pub fn until<T: DeserializeOwned>(
        &self,
        watch: &Request<'_>,
        timeout: Duration,
        mut condition: impl FnMut(&T) -> bool,
    ) -> Result<Option<T>, Problem> {
        let (timeout, mut was_read) = (timeout.min(LONGEST_WAIT), false);
        let request = Request { end: Some(Instant::now() + timeout), deadline: Some(timeout), ..watch.clone() };
        let ended = self.follow(&request, |seen| {
            let Seen::Event(event) = seen else { return ControlFlow::Continue(()) };
            was_read = true;
            match answer_in::<T>(&event.data).map(|answer| answer.filter(&mut condition)) {
                Ok(None) => ControlFlow::Continue(()),
                end => ControlFlow::Break(end),
            }
        });
        match ended {
            Err(problem) if was_read && problem.kind == Kind::NotHappened => Ok(None),
            ended => ended?,
        }
    }
}

/// Reads an event of a watch. Returns `None` if the agent does not exist.
fn answer_in<T: DeserializeOwned>(event: &str) -> Result<Option<T>, Problem> {
    let problem = |code: Code, message: String| Problem::new(Kind::Refused, "the cluster", code.name(), message);
    let unreadable = |error: serde_json::Error| {
        let expected = std::any::type_name::<T>();
        problem(Code::InvalidRequest, format!("the answer is not a `{expected}` ({error}): use the query's type"))
    };
    let fields: BTreeMap<&str, &RawValue> = serde_json::from_str(event).map_err(unreadable)?;
    if let Some(refusal) = fields.get("refusal") {
        return Err(problem(Code::Refused, refusal.get().to_owned()));
    }
    fields.get("answer").map(|answer| serde_json::from_str(answer.get())).transpose().map_err(unreadable)
}
