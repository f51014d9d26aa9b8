//! Sends any HTTP requests to the nodes. Unlike the other clients, this one treats a refusal or a timeout as a result.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use futures_util::{StreamExt, TryStreamExt};
use serde_json::{Value, json};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::timeout_at;

use super::{Nodes, POLL_INTERVAL};
use crate::protocols::agents::QUOTA;

/// The deadline of requests whose duration is not measured.
pub const PATIENT: Duration = Duration::from_secs(60);
/// How long after its deadline a request still waits for the answer.
const GRACE: Duration = Duration::from_secs(1);
/// The maximum number of requests in flight. Each needs a file and a port. The number exceeds the requests that three
/// nodes accept by default, so a load reaches their limit first.
const MAX_IN_FLIGHT: usize = 15_000;
/// How often [`Http::offer`] starts the requests that are due.
const TICK: Duration = Duration::from_millis(1);

/// An encoded request.
pub struct Request {
    bytes: Vec<u8>,
    deadline: Duration,
}

impl Request {
    pub fn new(method: &str, path: &str, body: &str, deadline: Duration) -> Request {
        let header = format!("x-timeout-ms: {}\r\n", deadline.as_millis());
        Request { bytes: super::request(method, path, &header, body.as_bytes()), deadline }
    }
}

/// Returns a command. `agent` has the form `QUOTA/MODULE/KEY`.
pub fn command(agent: &str, body: &str, deadline: Duration) -> Request {
    Request::new("POST", &format!("/v1/agents/{agent}/command"), body, deadline)
}

/// Returns a command that adds 1 to a counter.
pub fn add_one(key: &str, deadline: Duration) -> Request {
    command(&format!("{QUOTA}/counter/{key}"), r#"{"add":1}"#, deadline)
}

/// Returns one request that adds 1 to each of these counters.
pub fn add_one_to_each(keys: impl Iterator<Item = String>, deadline: Duration) -> Request {
    let commands: Vec<_> =
        keys.map(|key| json!({ "module": "counter", "key": key, "command": { "add": 1 } })).collect();
    Request::new("POST", &format!("/v1/agents/{QUOTA}"), &json!({ "commands": commands }).to_string(), deadline)
}

/// How a request has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Outcome {
    Status(u16),
    /// The request was sent, but its connection broke, or the answer did not arrive in time.
    Unanswered,
    /// The request got no connection in time.
    Unsent,
}

/// The result of one request.
pub struct Answer {
    pub outcome: Outcome,
    /// The body of the response, or the reason why there is none.
    pub body: String,
    pub took: Duration,
    pub ended: Instant,
}

impl Answer {
    pub fn is_success(&self) -> bool {
        matches!(self.outcome, Outcome::Status(200..300))
    }
}

/// Counts the answers by their outcome.
pub fn outcomes(answers: &[Answer]) -> BTreeMap<Outcome, usize> {
    let mut counts = BTreeMap::new();
    answers.iter().for_each(|answer| *counts.entry(answer.outcome).or_default() += 1);
    counts
}

/// A pool of connections for each node. Clones share the pools.
#[derive(Clone)]
pub struct Http {
    nodes: Arc<[Nodes]>,
    in_flight: Arc<Semaphore>,
}

impl Http {
    pub fn new(addresses: &[SocketAddr]) -> Http {
        let nodes = addresses.iter().map(|address| Nodes::new(vec![*address])).collect();
        Http { nodes, in_flight: Arc::new(Semaphore::new(MAX_IN_FLIGHT)) }
    }

    /// Puts all agents into one shard, which has a replica on every node.
    pub async fn use_one_shard(&self) -> Result<()> {
        Nodes::new(self.nodes.iter().map(|node| node.inner.addresses[0]).collect()).use_one_shard().await
    }

    /// Sends a request once. Successive values of `number` select the nodes in turn.
    pub async fn send(&self, number: u64, request: &Request) -> Answer {
        let (start, mut outcome) = (Instant::now(), Outcome::Unsent);
        let exchange = async {
            let (node, _permit) = (&self.nodes[number as usize % self.nodes.len()], self.in_flight.try_acquire()?);
            let mut connection = node.take().await?;
            outcome = Outcome::Unanswered;
            let (status, body) = connection.exchange(&request.bytes).await?;
            let body = String::from_utf8_lossy(body).into_owned();
            outcome = Outcome::Status(status);
            let head = &connection.read[..connection.read.len().saturating_sub(body.len())];
            if status < 300 || !String::from_utf8_lossy(head).contains("connection: close") {
                node.give_back(connection);
            }
            anyhow::Ok(body)
        };
        let body = timeout_at((start + request.deadline + GRACE).into(), exchange).await;
        let body = body.unwrap_or_else(|late| Err(late.into())).unwrap_or_else(|error| error.to_string());
        Answer { outcome, body, took: start.elapsed(), ended: Instant::now() }
    }

    /// Like [`Self::send`], but repeats a refused request until its deadline. Returns the body of a success.
    pub async fn insist(&self, number: u64, request: &Request) -> Result<String> {
        let start = Instant::now();
        loop {
            let Answer { outcome, body, .. } = self.send(number, request).await;
            match outcome {
                Outcome::Status(200..300) => return Ok(body),
                Outcome::Status(429 | 503) if start.elapsed() < request.deadline => {
                    tokio::time::sleep(POLL_INTERVAL).await;
                }
                _ => bail!("a request has ended with {outcome:?}: {body}"),
            }
        }
    }

    /// Runs [`Self::insist`] for each number, with `concurrency` requests in flight. Returns the bodies in any order.
    pub async fn insist_on_each(
        &self,
        numbers: impl IntoIterator<Item = u64>,
        concurrency: usize,
        request: impl Fn(u64) -> Request,
    ) -> Result<Vec<(u64, String)>> {
        let send = async |number| Ok((number, self.insist(number, &request(number)).await?));
        futures_util::stream::iter(numbers).map(send).buffer_unordered(concurrency).try_collect().await
    }

    /// Starts `rate` requests per second until `end` completes. A request does not wait for earlier ones. Returns the
    /// requests, some of which may still be in flight.
    pub async fn offer(&self, rate: f64, request: impl Fn(u64) -> Request, end: impl Future) -> JoinSet<Answer> {
        let (start, mut answers, mut end) = (Instant::now(), JoinSet::new(), std::pin::pin!(end));
        loop {
            for number in answers.len() as u64..=(start.elapsed().as_secs_f64() * rate) as u64 {
                let (http, request) = (self.clone(), request(number));
                answers.spawn(async move { http.send(number, &request).await });
            }
            if tokio::time::timeout(TICK, &mut end).await.is_ok() {
                return answers;
            }
        }
    }

    /// Sends a `GET`, and returns the JSON in its answer.
    pub async fn get(&self, path: &str) -> Result<Value> {
        Ok(serde_json::from_str(&self.insist(0, &Request::new("GET", path, "", PATIENT)).await?)?)
    }

    /// Returns the mean of a metric over the nodes. `series` is the metric's name with all its labels. On a node that
    /// does not list the series yet, its value is 0.
    pub async fn metric(&self, series: &str) -> Result<f64> {
        let (request, mut sum) = (Request::new("GET", "/metrics", "", PATIENT), 0.0);
        for node in 0..self.nodes.len() {
            let text = self.insist(node as u64, &request).await?;
            let value = text.lines().find_map(|line| line.strip_prefix(series)?.strip_prefix(' '));
            sum += value.map_or(Ok(0.0), str::parse).with_context(|| format!("{series} is not a number"))?;
        }
        Ok(sum / self.nodes.len() as f64)
    }
}
