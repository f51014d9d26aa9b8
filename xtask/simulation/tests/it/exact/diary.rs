//! The workload for apps. One agent, the *diary*, has rows, timers, an index and a pending task at each step.

use std::ops::Range;
use std::sync::atomic::Ordering::Relaxed;

use dist_agent::agents::UntypedAgents;
use dist_agent::agents::finding::Selection;
use dist_agent::stored::message::AGENTS_KEYSPACE;
use dist_agent::{AgentError, AgentId, Agents, Position};
use dist_agent_app::{keys, stored};
use serde_json::{Value, json};
use testkit::Random;
use testkit::faults::Nodes as _;

use super::app::{App, MODULE, PARTNER, Relay, key, query_view, search, send};
use super::backlogs::{is_parked, moving_id};
use super::backups::Backup;
use super::requests::{Requests, TIMEOUT};
use super::subject::{NUMBERS_PER_AGENT, text};
use crate::cluster::{Cluster, PATIENT};
use crate::plan::Feature;

const MAX_PAUSE_MS: u64 = 1_000;
/// No other workload has this secret, or a later one.
const FIRST_SECRET: u64 = 200 * NUMBERS_PER_AGENT;
const STEPS: [Feature; 4] = [Feature::Rewind, Feature::End, Feature::Erase, Feature::Restore];

/// The content that the diary must have, once its calls and short timers have arrived.
#[derive(Clone, Default)]
struct Content {
    text: Value,
    lines: Vec<Value>,
    /// The keys of the pages, and the names of the timers.
    keys: Vec<Value>,
}

pub struct Diary<'a> {
    requests: Requests<'a>,
    app: &'a App,
    id: AgentId,
    content: Content,
    /// The result of each pending task, or `None` if the result must be dropped.
    tasks: Vec<Option<Value>>,
    serial: u64,
    /// Each erasure begins a new secret.
    secret: u64,
}

impl<'a> Diary<'a> {
    pub fn new(cluster: &'a Cluster<'a>, app: &'a App, random: Random) -> Self {
        let (requests, id, content) = (Requests { cluster, random }, moving_id(MODULE), Content::default());
        Self { requests, app, id, content, tasks: Vec::new(), serial: 0, secret: FIRST_SECRET }
    }

    pub async fn during_held_upgrade(&mut self) {
        self.write().await;
        self.requests.cluster.reach("an app in a held upgrade");
    }

    /// Adds data of each kind, and starts a task.
    pub async fn write(&mut self) {
        self.serial += 1;
        let (number, text) = (self.serial, Value::from(text(self.secret, self.serial, 16)));
        self.content.lines.extend([json!({"timer": text}), json!({"refused": number}), json!({"relay": number})]);
        self.content.lines.push(Value::from(number));
        self.content.keys.extend([json!(["page", number]), Value::from(number.to_string())]);
        self.tasks.push(Some(json!({"task": text})));
        self.content.text = text;
        self.send_last_write().await;
        self.on_node("a call from Rust", |agents, id| relay(agents, id, number)).await;
        self.check().await;
    }

    /// Waits for a split, takes each step once in a random order, and leaves a task. The diary must have a task.
    pub async fn run(&mut self) {
        let cluster = self.requests.cluster;
        while cluster.plan.has(Feature::Moves) && cluster.continues(&mut self.requests.random, MAX_PAUSE_MS).await {
            if self.on_node("a read of the shards", |agents, _| is_split(agents)).await {
                cluster.reach("a task at a split");
                break;
            }
        }
        self.send_last_write().await;
        self.check().await;
        let mut steps = Vec::from_iter(STEPS.into_iter().filter(|step| cluster.plan.has(*step)));
        while !steps.is_empty() {
            tokio::time::sleep(self.requests.random.ms(0..MAX_PAUSE_MS)).await;
            if is_parked(cluster, &self.id, |shard, id| shard.value(id.as_stored()).is_some()) {
                cluster.reach("a parked task");
            }
            let step = steps.swap_remove(self.requests.random.below(steps.len()));
            cluster.reach(&format!("a task at {step:?}"));
            self.take(step).await;
            self.finish_tasks().await;
            self.write().await;
        }
    }

    pub fn erased_secrets(&self) -> Range<u64> {
        FIRST_SECRET..self.secret
    }

    /// Queries, searches and removals must work.
    pub async fn on_full_disks(&mut self) {
        self.check().await;
        self.command("clear").await;
        self.content.lines.clear();
        self.check().await;
        self.requests.cluster.reach("a task on full disks");
    }

    /// Checks that each result is stored once, and that listeners get the message of the last task.
    pub async fn finish_tasks(&mut self) {
        let last = self.tasks.last().cloned().flatten().expect("a task is pending").to_string();
        self.content.lines.extend(self.tasks.drain(..).flatten());
        self.app.outside.reflect_may_end.store(true, Relaxed);
        self.check().await;
        self.app.outside.reflect_may_end.store(false, Relaxed);
        self.on_node("a task's message arrives", |agents, id| await_message(agents, id, last.clone())).await;
    }

    async fn take(&mut self, step: Feature) {
        match step {
            Feature::Rewind => return self.rewind().await,
            Feature::Restore => return self.restore().await,
            Feature::End => {
                self.command("close").await;
                self.tasks.fill(None);
            }
            Feature::Erase => {
                self.erase().await;
                self.tasks.clear();
                self.secret += 1;
            }
            other => unreachable!("{other:?} is no step"),
        }
        self.content = Content::default();
        self.write().await;
    }

    /// Undoes a write. The tasks from before and after that time must still reach the agent.
    async fn rewind(&mut self) {
        let write_later = async || {
            let (kept, content) = (self.requests.history(&self.id).await.len(), self.content.clone());
            self.write().await;
            let changes = self.requests.history(&self.id).await;
            let (to, newest) = (changes[kept - 1].time, changes[changes.len() - 1].id);
            // The log's time stands still after a leader whose clock was ahead.
            (changes[kept].time > to).then_some((to, newest, content))
        };
        let (to, newest, content) = PATIENT.until("a write has a later time", write_later).await;
        self.requests.rewind(&self.id, to, newest).await;
        self.content = content;
        self.check().await;
    }

    async fn erase(&mut self) {
        let erase = async |agents: Agents, id: AgentId| agents.erase(&id, true, TIMEOUT).await;
        self.requests.operate("an erasure", |agents| erase(agents, self.id.clone())).await;
        assert_eq!(self.requests.outbox(&self.id).await, (0, 0), "a task has survived an erasure");
    }

    /// Erases the diary after the backup, so that all its data must come from there.
    async fn restore(&mut self) {
        let ids = vec![self.id.clone()];
        let backup = Backup::take(&mut self.requests, &Default::default(), &ids).await;
        self.erase().await;
        backup.restore(&mut self.requests).await;
        assert_eq!(self.requests.outbox(&self.id).await, (0, self.tasks.len()), "restored tasks are dead letters");
        let repeat = async |agents: Agents, id: AgentId| agents.send_dead_letters(&id, TIMEOUT).await;
        self.requests.operate("a repeat of dead letters", |agents| repeat(agents, self.id.clone())).await;
        self.check().await;
    }

    /// Waits until the diary has its content, and only its tasks are pending. Then checks the index.
    async fn check(&mut self) {
        let Content { text, lines, keys: names } = self.content.clone();
        let term = keys::encode(&text.to_string()).unwrap();
        let expected = sorted(&[vec![text], lines, names].concat());
        let [partner, relay] = [MODULE, "relay"].map(|module| AgentId::of("default", module, PARTNER).unwrap());
        let outboxes = [(self.id.clone(), self.tasks.len()), (partner, 0), (relay, 0)];
        let is_at_rest = async || {
            for (id, waiting) in &outboxes {
                let found = self.requests.outbox(id).await;
                if found != (*waiting, 0) {
                    return Err(format!("{id} has the effects and dead letters {found:?}, instead of ({waiting}, 0)"));
                }
            }
            let found = sorted(self.on_node("a read of the diary", query_view).await.as_array().unwrap());
            if found == expected { Ok(()) } else { Err(format!("it has {found:?},\ninstead of {expected:?}")) }
        };
        PATIENT.until("the diary has its content", is_at_rest).await;
        let selection = Selection::new("default", MODULE, self.app.index_of(MODULE));
        let terms = self.on_node("a search for the diary", |agents, _| search(agents, selection.clone())).await;
        assert_eq!(terms, [term], "the index of the diary is wrong");
        self.requests.cluster.note(format!("the diary has {} values and {} tasks", expected.len(), self.tasks.len()));
    }

    /// If the write has already run, this must get its remembered reply.
    async fn send_last_write(&mut self) {
        let (number, text) = (self.serial, self.content.text.clone());
        let command = json!({"write": {"number": number, "value": text}});
        let reply = self.on_node("a write", |agents, id| send(agents, id, command.clone(), number)).await;
        assert_eq!(reply, text);
    }

    async fn command(&mut self, method: &str) {
        self.serial += 1;
        let serial = self.serial;
        self.on_node(method, |agents, id| send(agents, id, json!({method: {}}), serial)).await;
    }

    async fn on_node<T: Send + 'static, F: Future<Output = Result<T, AgentError>> + Send + 'static>(
        &mut self,
        what: &str,
        request: impl Fn(Agents, AgentId) -> F,
    ) -> T {
        self.requests.on_node(what, |agents| request(agents, self.id.clone())).await
    }
}

fn sorted(values: &[Value]) -> Vec<String> {
    let mut texts = Vec::from_iter(values.iter().map(Value::to_string));
    texts.sort();
    texts
}

async fn relay(agents: Agents, id: AgentId, number: u64) -> Result<(), AgentError> {
    let request = agents.get::<Relay>("default", PARTNER).unwrap().pass(id.key().to_owned(), number);
    request.run_once(key(number)).await
}

async fn await_message(agents: Agents, id: AgentId, expected: String) -> Result<(), AgentError> {
    let mut listener = UntypedAgents::new(&agents).listen_encoded(&id, Some(Position::START), TIMEOUT).await?;
    while let Ok(Ok(message)) = tokio::time::timeout(TIMEOUT, listener.next()).await {
        if message.is_some_and(|message| stored::message(&message.told).as_ref() == Some(&expected)) {
            return Ok(());
        }
    }
    Err(AgentError::not_happened(format!("the message {expected} is missing")))
}

async fn is_split(agents: Agents) -> Result<bool, AgentError> {
    let info = agents.kv().unwrap().keyspace_info(AGENTS_KEYSPACE).await?;
    Ok(info.shards > 1 && info.moves == 0)
}
