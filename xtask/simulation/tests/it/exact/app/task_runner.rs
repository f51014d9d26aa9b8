//! The app's runner of tasks. It speaks the protocol of the production sink, and runs on its node in virtual time.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::SHORT_PATIENCE;
use crate::cluster::PATIENT;

/// The diary's task, which streams its arguments and returns them.
pub const REFLECT: &str = "reflect";
/// The task of a till.
pub const AUDIT: &str = "audit";
/// A task that ends as its arguments demand.
pub const ERRAND: &str = "errand";
/// A task that never ends.
pub const HANG: &str = "hang";

/// The duration of an errand. It is so long that faults often interrupt one.
const WORK_TIME: Duration = Duration::from_millis(200);

/// The world outside the cluster, which the tasks of all nodes share.
#[derive(Default)]
pub struct Outside {
    pub reflect_may_end: AtomicBool,
    pub audit_may_end: AtomicBool,
    /// For the number of each errand, its id and the count of its finished attempts.
    pub errands: Mutex<BTreeMap<u64, (Value, u64)>>,
}

pub fn start(outside: Arc<Outside>, mut calls: UnboundedReceiver<String>) -> UnboundedReceiver<String> {
    let (results, sent) = unbounded_channel();
    tokio::spawn(async move {
        let (mut running, mut attempts) = (JoinSet::new(), BTreeMap::new());
        loop {
            let line = tokio::select! {
                line = calls.recv() => line,
                Some(ended) = running.join_next() => match ended {
                    Ok(Err(Crash)) => None,
                    _ => continue,
                },
            };
            let Some(line) = line else { return };
            let (head, body) = line.split_once('\t').unwrap();
            let [head, body] = [head, body].map(|json| serde_json::from_str::<Value>(json).unwrap_or_default());
            let number = head["number"].as_u64().unwrap();
            match head["kind"].as_str().unwrap() {
                "start" => {
                    let (reply, replies) = unbounded_channel();
                    let attempt = Attempt { outside: outside.clone(), number, results: results.clone(), replies };
                    attempts.insert(number, (running.spawn(attempt.run(head, body)), reply));
                }
                "cancel" => attempts.remove(&number).unwrap().0.abort(),
                _ => attempts[&number].1.send((head, body)).unwrap(),
            }
        }
    });
    sent
}

/// Ends the runner, with all its attempts.
struct Crash;

struct Attempt {
    outside: Arc<Outside>,
    number: u64,
    results: UnboundedSender<String>,
    replies: UnboundedReceiver<(Value, Value)>,
}

impl Attempt {
    async fn run(mut self, head: Value, arguments: Value) -> Result<(), Crash> {
        match head["task"].as_str().unwrap() {
            REFLECT => {
                wait_for(&self.outside.reflect_may_end).await;
                // If the agent has ended, the sink must drop this result.
                let _ = self.request("stream", &arguments).await;
                self.send("done", &arguments);
            }
            AUDIT => {
                wait_for(&self.outside.audit_may_end).await;
                self.send("done", &arguments["key"]);
            }
            ERRAND => return self.errand(&head["id"], &arguments).await,
            _ => {
                sleep(SHORT_PATIENCE).await;
                // After a pause of the node, the sink's timeout fires together with the first sleep.
                sleep(PATIENT.interval).await;
                panic!("a task still runs after its timeout");
            }
        }
        Ok(())
    }

    /// Calls the agent. The first `times` attempts in the whole cluster then have the `end`, and later ones succeed.
    async fn errand(&mut self, id: &Value, arguments: &Value) -> Result<(), Crash> {
        let number = &arguments["number"];
        let view = self.request("query", &json!({"view": {}})).await.unwrap();
        assert!(view.as_array().unwrap().contains(&json!(["started", number])), "a task has run before its commit");
        let mark = json!({"act": {"value": [{"put": ["pages", ["visited", number], [1, 0]]}]}});
        self.request("command", &mark).await.unwrap();
        assert_eq!(self.request("command", &json!({"refuse": {"value": number}})).await.as_ref(), Err(number));
        sleep(WORK_TIME).await;
        let mut errands = self.outside.errands.lock();
        let (first_id, attempts) = errands.entry(number.as_u64().unwrap()).or_insert((id.clone(), 0));
        assert_eq!(first_id, id, "the errand {number} has got another id");
        *attempts += 1;
        match arguments["end"].as_str().filter(|_| Some(*attempts) <= arguments["times"].as_u64()) {
            Some("crash") => return Err(Crash),
            end => self.send(end.unwrap_or("done"), number),
        }
        Ok(())
    }

    /// Returns the reply or the refusal. All requests are idempotent, so they are repeated after a fault.
    async fn request(&mut self, kind: &str, body: &Value) -> Result<Value, Value> {
        loop {
            self.send(kind, body);
            let (head, reply) = self.replies.recv().await.unwrap();
            match head["kind"].as_str().unwrap() {
                "done" => return Ok(reply),
                "refused" => return Err(reply),
                _ => sleep(PATIENT.interval).await,
            }
        }
    }

    fn send(&self, kind: &str, body: &Value) {
        let head = json!({"number": self.number, "kind": kind, "message": format!("exception {body}")});
        // The node may just have replaced this runner.
        let _ = self.results.send(format!("{head}\t{body}"));
    }
}

async fn wait_for(may_end: &AtomicBool) {
    while !may_end.load(Relaxed) {
        sleep(PATIENT.interval).await;
    }
}
