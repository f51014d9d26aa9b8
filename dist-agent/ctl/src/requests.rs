//! Sends the requests of `ctl` to the nodes. The underlying client looks at each answer, and
//! decides whether to retry the request or to try another node. The development console and the tests use that client,
//! too.

use std::ops::ControlFlow;
use std::time::{Duration, Instant};

use dist_agent_api::bodies::Body;
use dist_agent_api::headers::Header;
use dist_agent_api::{Call, Code, own_name, routes};
use dist_agent_client::{Kind, Problem, Request, Seen, Waits};
use dist_agent_core::error::IdempotencyKey;
use serde_json::Value;

use super::{Answer, Client, CtlError};
use crate::arguments::MaxAgeArgs;

/// Nodes refuse a longer timeout.
const MAX_NODE_TIMEOUT: Duration = Duration::from_secs(3_600);

/// The answer of a node.
pub(super) type Answered = dist_agent_client::Response;

/// A parsed answer. `json` is for `--output json`: it has exactly the fields that the node has sent.
pub(super) struct Got<A> {
    pub(super) body: A,
    pub(super) json: Value,
}

impl<A: Body> Got<A> {
    fn new(json: Value) -> Result<Self, CtlError> {
        // Parse text instead of the `Value`, so that each type needs only one deserializer.
        Ok(Self { body: serde_json::from_slice(json.to_string().as_bytes())?, json })
    }

    /// Makes the output of a command. `text` formats the answer for a person.
    pub(super) fn shown(self, text: impl FnOnce(A) -> String) -> Answer {
        Answer::new(text(self.body), self.json)
    }

    /// The rows of a list, as the node has sent them.
    pub(super) fn rows(&self) -> &Value {
        &self.json[A::FIRST_FIELD.unwrap_or_default()]
    }
}

impl Client {
    /// Like [`Client::send`], but parses the answer.
    pub(super) fn ask<Q, B, A: Body>(&self, call: &Call<Q, B, A>) -> Result<Got<A>, CtlError> {
        Got::new(self.send(Request::of(call))?.json()?)
    }

    /// Sends an idempotent request, and retries it until `self.timeout`. Call [`Self::reach_in_time`] once before.
    pub(super) fn ask_with_retries<Q: Body, B: Body, A: Body>(&self, call: &Call<Q, B, A>) -> Result<A, CtlError> {
        let request = self.retrying(Request::of(call).idempotent(), Instant::now());
        Ok(call.answer(&self.http.send(&request, || false).map_err(|problem| failed(problem, None))?.body)?)
    }

    /// Sends a deletion that waits for pending effects. Its first attempt gets all the time, because further rounds
    /// would end with a timeout, which would hide the reason.
    pub(super) fn ask_patiently<Q, B>(&self, call: &Call<Q, B, ()>) -> Result<(), CtlError> {
        self.reach_in_time()?;
        let request = Request::of(call).waits(Waits::Never).within(self.timeout);
        let request = request.patience(self.timeout.min(MAX_NODE_TIMEOUT));
        self.http.send(&request, || false).map(drop).map_err(|problem| failed(problem, None))
    }

    /// Fetches all pages of a list, and merges them.
    pub(super) fn list<Q, A: Body>(&self, call: &Call<Q, (), A>) -> Result<Got<A>, CtlError> {
        Got::new(self.whole(&call.target, A::FIRST_FIELD.unwrap_or_default())?)
    }

    fn whole(&self, target: &str, rows: &str) -> Result<Value, CtlError> {
        let (path, filter) = target.split_once('?').unwrap_or((target, ""));
        dist_agent_client::whole(path, filter, rows, |path| Ok(self.send(Request::get(path))?.json()?))
    }

    /// Sends an administrative request. The request must be idempotent, because it may run twice. Tries each node only
    /// once, and fails if none of them succeeds. That way, the user sees quickly what is wrong.
    pub(super) fn send(&self, request: Request<'_>) -> Result<Answered, CtlError> {
        if request.writes() {
            self.reach(self.node_timeout)?;
        }
        let request = self.once_per_node(request.idempotent(), self.node_timeout);
        self.http.send(&request, || false).map_err(|problem| failed(problem, None))
    }

    /// Sends a query to an agent, or reads the value of a key.
    pub(super) fn read(&self, request: Request<'_>) -> Result<Answered, CtlError> {
        let began = Instant::now();
        self.reach_in_time()?;
        self.http.send(&self.retrying(request, began), || false).map_err(|problem| failed(problem, None))
    }

    /// Returns an error if no node can be reached, for instance because of a wrong address or certificate. Call this
    /// before a write. If the check fails, the write was never sent, so the user knows for certain that nothing has
    /// happened. `node_timeout` is the timeout per node.
    fn reach(&self, node_timeout: Duration) -> Result<(), CtlError> {
        let request = self.once_per_node(Request::get(routes::ALIVE.route.path), node_timeout);
        self.http.send(&request, || false).map(drop).map_err(|problem| failed(problem, None))
    }

    /// Checks that at least one node can be reached. Call this before a request to an agent or key. The check uses at
    /// most half of `self.timeout`, which leaves the other half for the request.
    pub(super) fn reach_in_time(&self) -> Result<(), CtlError> {
        self.reach(self.node_timeout.min(self.timeout / 2 / self.nodes()))
    }

    /// Configures a request to be retried if no node can answer it. The retries stop at `began + self.timeout`.
    pub(super) fn retrying<'a>(&self, request: Request<'a>, began: Instant) -> Request<'a> {
        request.waits(Waits::ForNodes).within(self.timeout.saturating_sub(began.elapsed()))
    }

    /// Configures a request to try each node once, with `node_timeout` as the timeout per node.
    pub(super) fn once_per_node<'a>(&self, request: Request<'a>, node_timeout: Duration) -> Request<'a> {
        request.waits(Waits::Never).patience(node_timeout).within(node_timeout.saturating_mul(self.nodes()))
    }

    fn nodes(&self) -> u32 {
        u32::try_from(self.urls.len()).unwrap_or(u32::MAX)
    }

    /// Passes each event of a stream to `see`, until `see` returns `Break`. Reports each lost connection.
    pub(super) fn follow<T>(&self, path: &str, mut see: impl FnMut(Seen<'_>) -> ControlFlow<T>) -> Result<T, CtlError> {
        let ended = self.http.follow(&self.once_per_node(Request::get(path), self.node_timeout), |seen| {
            if let Seen::Lost(node) = &seen {
                eprintln!("{} ctl: the event stream from {node} has ended; reconnecting", own_name());
            }
            see(seen)
        });
        ended.map_err(|problem| failed(problem, None))
    }
}

/// Adds the header that allows the node to answer with stale data. Does nothing if the maximum age is zero.
pub(super) fn with_max_age(request: Request<'_>, MaxAgeArgs { max_age }: MaxAgeArgs) -> Request<'_> {
    if max_age.is_zero() { request } else { request.with(Header::MaxAge.name(), max_age.as_millis().to_string()) }
}

/// Converts the client's `Problem` to a `CtlError`. `key` is the request's idempotency key. If the outcome is unknown,
/// the error suggests a retry with that key.
pub(super) fn failed(problem: Problem, key: Option<&IdempotencyKey>) -> CtlError {
    let message = problem.to_string();
    match (problem.kind, problem.status, key) {
        // Do not suggest a retry after status 409, because the same key would be rejected again.
        (Kind::Unknown, status, Some(key)) if status != Some(409) => {
            CtlError::Unknown { why: problem.message, key: key.clone() }
        }
        (Kind::NotHappened, status, _) if status != Some(429) => {
            CtlError::NoNode { message, answered: problem.by_node.iter().any(Problem::is_of_a_node) }
        }
        // The answer came from a server that is not a dist-agent node. The message ends with the advice to give a
        // node's address, so append the flag for that address.
        _ if problem.code.starts_with("http_") => {
            CtlError::Refused { code: None, detail: None, message: format!("{message} by --http") }
        }
        _ => CtlError::Refused { code: Code::from_name(&problem.code), detail: problem.detail, message },
    }
}
