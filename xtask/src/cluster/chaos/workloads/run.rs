//! The state that the workloads share with each other and with the fault injector, and the methods with which the
//! workloads send requests.

use std::{
    sync::atomic::{AtomicBool, AtomicU64, Ordering},
    time::{Duration, Instant},
};

use anyhow::{Context, Result, bail};
use parking_lot::Mutex;
use serde_json::Value;

use crate::cluster::{
    chaos::{ANSWER_TIMEOUT, Sink, backup::Backup, health},
    client::{Client, Request, Response},
    counting::{QUOTA, Tally},
    signals,
};

/// The pause between two checks of a condition. Workloads that need no high rate also use it between their requests.
const PAUSE: Duration = Duration::from_millis(50);

/// One run of the test.
pub struct Run<'a> {
    pub client: &'a Client,
    pub tally: &'a Tally,
    pub sink: &'a Sink,
    pub backup: Backup,
    pub seed: u64,
    /// Set when the faults have ended.
    pub stop: AtomicBool,
    /// Set while nodes may run the old executable.
    pub is_upgrading: AtomicBool,
    /// Set while a node's disk is full, but its log still has room.
    pub is_filling_a_disk: AtomicBool,
    /// The number of answered operations that `tally` does not count.
    pub recorded: AtomicU64,
    /// How often all nodes were killed together.
    pub kills_of_all: AtomicU64,
    /// The URL paths of the agents whose replicas are compared at the end.
    pub replicated: Mutex<Vec<String>>,
    /// The number of idempotency keys that `run_once` has used.
    keys: AtomicU64,
}

impl<'a> Run<'a> {
    pub fn new(
        client: &'a Client,
        tally: &'a Tally,
        sink: &'a Sink,
        backup: Backup,
        seed: u64,
        is_upgrading: bool,
    ) -> Run<'a> {
        Run {
            client,
            tally,
            sink,
            backup,
            seed,
            stop: AtomicBool::new(false),
            is_upgrading: AtomicBool::new(is_upgrading),
            is_filling_a_disk: AtomicBool::new(false),
            recorded: AtomicU64::new(0),
            kills_of_all: AtomicU64::new(0),
            replicated: Mutex::default(),
            keys: AtomicU64::new(0),
        }
    }

    pub fn is_over(&self) -> bool {
        self.stop.load(Ordering::SeqCst) || signals::interrupted()
    }

    /// Returns the number of answered operations of all clients.
    pub fn answered(&self) -> u64 {
        self.tally.answered() + self.recorded.load(Ordering::Relaxed)
    }

    /// Whether the nodes have this agent type.
    pub fn has_module(&self, name: &str) -> Result<bool> {
        Ok(self.client.list("/v1/modules", "modules")?.iter().any(|module| module["name"] == name))
    }

    pub fn pause(&self) -> Result<()> {
        health::wait(PAUSE)
    }

    /// Waits until `is_true` returns `true`. `what` describes the condition, for the error after `ANSWER_TIMEOUT`.
    pub fn wait_until(&self, what: &str, mut is_true: impl FnMut() -> Result<bool>) -> Result<()> {
        let start = Instant::now();
        while !is_true()? {
            if start.elapsed() > ANSWER_TIMEOUT {
                bail!("timed out after {ANSWER_TIMEOUT:?} of waiting until {what}");
            }
            self.pause()?;
        }
        Ok(())
    }

    /// Retries a request until it succeeds, and returns the response's body.
    pub fn send(&self, request: &Request<'_>) -> Result<Vec<u8>> {
        self.tally
            .send_until_known(self.client, "a request", request)
            .with_context(|| format!("{} failed", request.path))
    }

    /// Like [`Self::send`], but adds a new idempotency key to the request.
    pub fn run_once(&self, request: Request<'_>) -> Result<Vec<u8>> {
        self.send(&request.run_once_short_lived(format!("workload/{}", self.keys.fetch_add(1, Ordering::Relaxed))))
    }

    /// Runs a command once, and returns its reply. `agent` is the agent's `MODULE/KEY`.
    pub fn command(&self, agent: &str, command: &Value) -> Result<Value> {
        let body = self
            .run_once(Request::post(format!("/v1/agents/{QUOTA}/{agent}/command"), command.to_string().as_bytes()))?;
        Ok(serde_json::from_slice::<Value>(&body)?["reply"].take())
    }

    /// Reads the key with this URL path. Returns `None` if it does not exist.
    pub fn read_key(&self, path: &str) -> Result<Option<Response>> {
        let found = match self.client.send(&Request::get(path).within(ANSWER_TIMEOUT), || false) {
            Ok(response) => Some(response),
            Err(problem) if problem.code == "key_not_found" => None,
            Err(problem) => return Err(problem).with_context(|| format!("cannot read {path}")),
        };
        self.recorded.fetch_add(1, Ordering::Relaxed);
        Ok(found)
    }
}
