//! Sends requests to the chat service, and keeps the first finding. An agent is named as `MODULE/KEY`.

use std::{
    net::SocketAddr,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicU64, Ordering},
    },
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, bail, ensure};
use parking_lot::Mutex;
use serde_json::Value;

use crate::cluster::{
    chaos::ANSWER_TIMEOUT,
    client::{self, Client, Problem, Request},
    signals,
};

pub const QUOTA: &str = "chat";
/// The shortest and the longest pause between two attempts of [`Service::eventually`].
const RETRY_PAUSES: (Duration, Duration) = (Duration::from_millis(10), Duration::from_millis(500));
/// The number of threads of [`Service::in_parallel`].
const THREADS: usize = 32;

/// The first error of any thread. Clones share it.
#[derive(Clone, Default)]
pub struct Finding(Arc<OnceLock<String>>);

impl Finding {
    pub fn record(&self, result: Result<()>) {
        if let Err(error) = result {
            self.0.get_or_init(|| format!("{error:#}"));
        }
    }
}

pub struct Service {
    pub client: Client,
    pub http: Vec<(String, SocketAddr)>,
    pub finding: Finding,
    /// The release that all nodes run.
    pub release: AtomicU64,
    /// The duration of each request since the last report, including its retries.
    pub latencies: Mutex<Vec<Duration>>,
    idempotency_keys: AtomicU64,
}

impl Service {
    pub fn new(http: Vec<(String, SocketAddr)>) -> Service {
        Service {
            client: Client::new(http.clone()).cancel_when(signals::interrupted),
            http,
            finding: Finding::default(),
            release: AtomicU64::new(1),
            latencies: Mutex::default(),
            idempotency_keys: AtomicU64::new(0),
        }
    }

    /// Fails if the test must end.
    pub fn check(&self) -> Result<()> {
        if let Some(defect) = self.client.take_defects().pop() {
            self.finding.0.get_or_init(|| defect);
        }
        match self.finding.0.get() {
            Some(finding) => bail!("{finding}"),
            None => signals::check(),
        }
    }

    pub fn send(&self, request: Request<'_>) -> Result<Value> {
        let (request, start) = (request.within(ANSWER_TIMEOUT), Instant::now());
        let response = self.client.send(&request, || self.finding.0.get().is_some());
        self.latencies.lock().push(start.elapsed());
        Ok(response.context(request.path)?.json()?)
    }

    /// Runs a command once, and returns its reply.
    pub fn command(&self, agent: &str, command: Value) -> Result<Value> {
        let (path, body) = (format!("/v1/agents/{QUOTA}/{agent}/command"), command.to_string());
        let key = format!("year/{}", self.idempotency_keys.fetch_add(1, Ordering::Relaxed));
        let answer = self.send(Request::post(path, body.as_bytes()).run_once_short_lived(key));
        Ok(answer.with_context(|| format!("{body:.60}"))?["reply"].take())
    }

    pub fn query(&self, agent: &str, query: Value) -> Result<Value> {
        let (path, body) = (format!("/v1/agents/{QUOTA}/{agent}/query"), query.to_string());
        Ok(self.send(Request::query(path, body.as_bytes())).with_context(|| body.clone())?["answer"].take())
    }

    /// Returns the cluster's description of an agent, which need not exist.
    pub fn describe(&self, agent: &str) -> Result<Value> {
        self.send(Request::get(format!("/v1/agents/{QUOTA}/{agent}")))
    }

    /// Waits until an effect has created or ended an agent.
    pub fn wait_for_agent(&self, agent: &str, exists: bool) -> Result<()> {
        self.eventually(|| {
            let found = self.describe(agent)?;
            ensure!(found["active"] == exists, "{agent} should have \"active\": {exists}, but is {found}");
            Ok(())
        })
    }

    /// Lists the agents that match a query string.
    pub fn agents(&self, filter: &str) -> Result<Vec<Value>> {
        let get = |path: &str| self.send(Request::get(path));
        let mut list = client::whole(&format!("/v1/agents/{QUOTA}"), filter, "agents", get)?;
        Ok(serde_json::from_value(list["agents"].take())?)
    }

    /// Repeats a check until it passes, because effects, timers and messages take time. A failed request is final.
    pub fn eventually<T>(&self, mut check: impl FnMut() -> Result<T>) -> Result<T> {
        let start = Instant::now();
        loop {
            self.check()?;
            match check() {
                Err(error) if error.is::<Problem>() => return Err(error),
                Err(_) if start.elapsed() < ANSWER_TIMEOUT => {
                    thread::sleep(start.elapsed().clamp(RETRY_PAUSES.0, RETRY_PAUSES.1));
                }
                result => return result.with_context(|| format!("still wrong after {ANSWER_TIMEOUT:?}")),
            }
        }
    }

    /// Calls `work` for each item, on several threads.
    pub fn in_parallel<T>(
        &self,
        items: impl Iterator<Item = T> + Send,
        work: impl Fn(T) -> Result<()> + Sync,
    ) -> Result<()> {
        let items = Mutex::new(items);
        let share =
            || std::iter::from_fn(|| items.lock().next()).try_for_each(|item| self.check().and_then(|()| work(item)));
        thread::scope(|scope| {
            for _ in 0..THREADS {
                scope.spawn(|| self.finding.record(share()));
            }
        });
        self.check()
    }
}
