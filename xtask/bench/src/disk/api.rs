//! Sends requests to a cluster, and retries them until they succeed or their phase is out of time.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, ensure};
use dist_agent_dev::client::{Client, Request};
use dist_agent_dev::signals;
use serde_json::Value;

use crate::numbered_keys::batch_item;

/// The number of threads that send requests.
pub const THREADS: u64 = 8;
/// How long a request is retried.
const REQUEST_LIMIT: Duration = Duration::from_secs(90);
const ATTEMPT_LIMIT: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

#[derive(Clone)]
pub struct Api {
    pub client: Arc<Client>,
    phase_start: Instant,
    phase_limit: Duration,
}

impl Api {
    pub fn new(client: Client, phase_limit: Duration) -> Api {
        Api { client: Arc::new(client.cancel_when(signals::interrupted)), phase_start: Instant::now(), phase_limit }
    }

    pub fn begin_phase(&mut self) {
        self.phase_start = Instant::now();
    }

    /// Fails if the phase must end.
    pub fn check_time(&self) -> Result<()> {
        let limit = self.phase_limit;
        ensure!(self.phase_start.elapsed() < limit, "the phase has not ended within {limit:?} (--phase-limit)");
        signals::check()
    }

    pub fn wait_until(&self, what: &str, mut is_done: impl FnMut() -> Result<bool>) -> Result<()> {
        let mut poll = || self.check_time().and_then(|()| is_done());
        while !poll().with_context(|| format!("while waiting until {what}"))? {
            thread::sleep(POLL_INTERVAL);
        }
        Ok(())
    }

    /// Sends a request, which must be safe to repeat.
    pub fn send(&self, request: Request<'_>) -> Result<Value> {
        self.check_time()?;
        let request = request.idempotent().patience(ATTEMPT_LIMIT).within(REQUEST_LIMIT);
        Ok(self.client.send(&request, || false).with_context(|| request.path.clone())?.json()?)
    }

    pub fn get(&self, path: &str) -> Result<Value> {
        self.send(Request::get(path))
    }

    pub fn create_quota(&self, quota: &str) -> Result<()> {
        self.send(Request::put(format!("/v1/quotas/{quota}"), br#"{"limit":null}"#)).map(drop)
    }

    /// Sends commands in one request, and repeats those that may succeed later.
    pub fn batch(&self, quota: &str, commands: impl Iterator<Item = String>) -> Result<()> {
        self.batch_with("", quota, commands.collect())
    }

    /// Like `batch`, but the commands for one agent run concurrently. Earlier releases refuse such a request.
    pub fn unordered_batch(&self, quota: &str, commands: impl Iterator<Item = String>) -> Result<()> {
        self.batch_with(r#""ordered":false,"#, quota, commands.collect())
    }

    fn batch_with(&self, fields: &str, quota: &str, mut commands: Vec<String>) -> Result<()> {
        let start = Instant::now();
        self.wait_until("a batch has succeeded", || {
            let body = format!(r#"{{{fields}"commands":[{}]}}"#, commands.join(","));
            let answer = self.send(Request::post(format!("/v1/agents/{quota}"), body.as_bytes()))?;
            let results = array(&answer, "results")?;
            ensure!(results.len() == commands.len(), "{} commands got {} results", commands.len(), results.len());
            for (command, result) in std::mem::take(&mut commands).into_iter().zip(results) {
                if result.get("error").is_some() {
                    let is_temporary = matches!(result["status"].as_u64(), Some(429 | 503 | 504));
                    ensure!(is_temporary && start.elapsed() < REQUEST_LIMIT, "a command has failed: {result}");
                    commands.push(command);
                }
            }
            Ok(commands.is_empty())
        })
    }
}

/// Returns an element of a batch. `body` is JSON.
pub fn command(module: &str, key: &str, body: &str) -> String {
    batch_item(module, key, body, None)
}

pub fn array<'a>(answer: &'a Value, field: &str) -> Result<&'a Vec<Value>> {
    answer[field].as_array().with_context(|| format!("the answer has no array `{field}`: {answer}"))
}

/// Calls `work` with each number below `count`, on several threads, and sums the results. Stops at the first error.
pub fn sum_in_parallel(count: u64, work: impl Fn(u64) -> Result<u64> + Sync) -> Result<u64> {
    let next = AtomicU64::new(0);
    let share = || {
        let numbers = std::iter::repeat_with(|| next.fetch_add(1, Ordering::Relaxed));
        let sum: Result<u64> = numbers.take_while(|number| *number < count).map(&work).sum();
        sum.inspect_err(|_| next.store(count, Ordering::Relaxed))
    };
    thread::scope(|scope| {
        let threads = Vec::from_iter((0..THREADS).map(|_| scope.spawn(share)));
        threads.into_iter().map(|thread| thread.join().map_err(|_| anyhow!("a client has panicked"))?).sum()
    })
}

/// Divides the numbers below `count` into ranges of `size`, and calls `work` with each, on several threads.
pub fn in_chunks(count: u64, size: u64, work: impl Fn(std::ops::Range<u64>) -> Result<()> + Sync) -> Result<()> {
    let chunk = |number: u64| work(number * size..count.min((number + 1) * size)).map(|()| 0);
    sum_in_parallel(count.div_ceil(size), chunk).map(drop)
}
