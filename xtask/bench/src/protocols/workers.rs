//! A benchmark node that runs named workers. These are supervised async tasks, which any node can look up by name in a
//! registry. The node reads commands from stdin, one per line.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail, ensure};
use fleet_workers::{Attached, Failure, Handoff, Inbox, Origin, Ref, Registry, Worker, WorkerContext, Workers};
use futures_util::StreamExt;
use raft_fleet::Fleet;
use raft_fleet::batched_comm::{Address, Identity, Mailbox, Message, Request, Sender};
use raft_fleet::info::ListedNode;
use raft_fleet::rafted_value::messages;
use serde_json::{Value as Json, json};

use super::{Client, PeerOptions, do_work, input, now_us, parse};
use crate::load::percentiles;

/// The maximum number of concurrent registrations in one `register` or `connect` command.
const CONCURRENCY: usize = 256;
/// The name of a plain mailbox that answers calls without a worker. These calls are the baseline for calls to workers.
const BARE: &str = "bare";
const BARE_CAPACITY: usize = 1 << 16;
const TIMEOUT: Duration = Duration::from_secs(10);

messages! {
    pub struct Payload { bytes: [u8; 64] }
}

impl Message for Payload {
    const TYPE: u32 = 1;
}

impl Request for Payload {
    type Reply = Payload;
}

impl Payload {
    fn of(body: &[u8]) -> Result<Self> {
        Ok(Payload { bytes: body.try_into().context("64 bytes are expected")? })
    }
}

/// The named workers that run in this process. Each is identified by the number in its name.
static RUNNING: Mutex<BTreeSet<u64>> = Mutex::new(BTreeSet::new());
/// The downtime of each worker that has moved to this node.
static PAUSES: Mutex<Vec<Duration>> = Mutex::new(Vec::new());

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// A worker that echoes each message. A worker named `device-N` holds the number N, which is listed in `RUNNING` while
/// the worker runs. Other workers hold `None`.
struct Echo(Option<u64>);

impl Worker for Echo {
    const KIND: &'static str = "echo";
    type Args = Option<u64>;
    type Message = Payload;
    type Reply = Payload;
    /// The time at which the worker began its handoff (its move to another node), as returned by `now_us`.
    type State = u64;

    async fn start(number: &Option<u64>, _: &WorkerContext<Self>) -> Result<Self, Failure> {
        Ok(Echo(*number))
    }

    async fn run(&mut self, inbox: &mut Inbox<Self>) -> Result<(), Failure> {
        if let Some(number) = self.0 {
            lock(&RUNNING).insert(number);
        }
        while let Some(letter) = inbox.recv().await {
            let answer = letter.message.clone();
            letter.reply(answer);
        }
        if let Some(number) = self.0 {
            lock(&RUNNING).remove(&number);
        }
        Ok(())
    }

    async fn begin_handoff(&mut self) -> Handoff<u64> {
        Handoff::Resume(now_us())
    }

    async fn resolve_conflict(&mut self, _: u64) {}

    async fn end_handoff(&mut self, since: u64, _: Origin) {
        lock(&PAUSES).push(Duration::from_micros(now_us().saturating_sub(since)));
    }
}

/// Runs a node until its stdin is closed, or the process is killed.
pub async fn serve(options: &PeerOptions) -> Result<()> {
    let seeds = options.members.iter().map(|member| member.address).collect();
    let builder = Fleet::builder(&options.name).listen(options.address);
    let mut builder = builder.identity(Identity::load(&options.tls, &options.name)?).seeds(seeds);
    if options.groups > 0 {
        builder = builder.bootstrap_expect(u32::try_from(options.groups)?);
    }
    let fleet = builder.data_dir(options.data.as_ref().context("the node needs --data")?).start().await?;
    tokio::spawn(answer(fleet.endpoint().mailbox(BARE, BARE_CAPACITY)?));
    println!("ready {} {}", fleet.address(), now_us());
    let (workers, mut input) = (Workers::new(), input());
    // These calls wait until the cluster has formed. Meanwhile, the benchmark starts the other nodes.
    let names = workers.registry(&fleet, "names").await.map_err(|error| anyhow!(error))?;
    let sessions = workers.registry(&fleet, "sessions").await.map_err(|error| anyhow!(error))?;
    let mut node = Node { fleet, workers, names, sessions, registered: Arc::default() };
    while let Some(line) = input.recv().await {
        node.handle_command(&line).await.with_context(|| format!("the command {line:?} failed"))?;
    }
    Ok(())
}

/// Waits until all nodes have joined a registry. A registry spreads its workers over the nodes that have joined. If a
/// node joined after the workers were registered, it would get its share of them only after a delay.
async fn all_serve(fleet: &Fleet, registry: &str) -> Result<()> {
    let key = format!("workers.names-{registry}");
    let serves = |node: &ListedNode| node.info.attributes.get(&key).is_some_and(|said| said.starts_with("serves"));
    fleet.watch_nodes().wait_for(|list| list.nodes.iter().all(serves)).await?;
    Ok(())
}

async fn answer(mut mailbox: Mailbox) {
    while let Some(incoming) = mailbox.recv().await {
        let (_, _, body, reply) = incoming.into_parts();
        // If the caller is gone, the answer is not needed.
        let _ = reply.map(|reply| reply.reply_bytes(&body));
    }
}

/// A worker that represents the connection of a simulated device. The device may later reconnect to another node.
type Session = Attached<Payload, Payload>;

struct Node {
    fleet: Fleet,
    workers: Workers,
    names: Registry<Echo>,
    sessions: Registry<Session>,
    /// The number of names that the load generator has registered.
    registered: Arc<AtomicU64>,
}

impl Node {
    async fn handle_command(&mut self, line: &str) -> Result<()> {
        let words: Vec<_> = line.split_whitespace().collect();
        let number = |text: &str| text.parse::<u64>().with_context(|| format!("{text:?} is not a number"));
        let done = match words[..] {
            ["ready"] => {
                all_serve(&self.fleet, "names").await?;
                all_serve(&self.fleet, "sessions").await?;
                json!({})
            }
            ["register", from, to] => {
                let names = self.names.clone();
                let register = move |number| {
                    let names = names.clone();
                    async move { anyhow::Ok(names.get_or_register(&name(number), &Some(number)).await.map(drop)?) }
                };
                each(number(from)?..number(to)?, register).await?
            }
            ["connect", from, to] => {
                let sessions = self.sessions.clone();
                let connect = move |number| {
                    let sessions = sessions.clone();
                    async move {
                        let mut inbox = sessions.attach(&name(number)).replacing().await?;
                        // The worker runs until the device connects elsewhere.
                        tokio::spawn(async move { inbox.each(|message| async move { message }).await });
                        anyhow::Ok(())
                    }
                };
                each(number(from)?..number(to)?, connect).await?
            }
            // Switches to an available registry, which needs no leases.
            ["available"] => {
                let names = self.workers.registry::<Echo>(&self.fleet, "available").available().await;
                self.names = names.map_err(|error| anyhow!(error))?;
                all_serve(&self.fleet, "available").await?;
                json!({})
            }
            ["count"] => json!({ "running": lock(&RUNNING).len() }),
            ["pauses"] => percentiles(std::mem::take(&mut *lock(&PAUSES))),
            ["leave"] => {
                self.fleet.shutdown().await;
                json!({})
            }
            ["idle", count] => {
                let idle = self.workers.make_group::<Echo>("idle").run(None, number(count)? as usize);
                idle.await.context("cannot start the group of idle workers")?;
                json!({})
            }
            // Runs a closed-loop load. The line has three parts: the target (`names`, `workers` or `bare`), the number
            // of registered names, and the parameters of the load.
            [what, known, "work", ..] => {
                let (_, work) = line.split_once(" work ").context("the command has no `work` parameters")?;
                return self.work(what, number(known)?, &format!("work {work}")).await;
            }
            _ => bail!("unknown command for a node with workers"),
        };
        println!("{done}");
        Ok(())
    }

    async fn work(&self, what: &str, known: u64, line: &str) -> Result<()> {
        let (names, work) = (self.names.clone(), parse(line)?);
        match what {
            "names" => {
                let (own, registered) = (self.fleet.name().to_string(), self.registered.clone());
                do_work(&Names { names, own, registered, known, asked: Arc::default() }, work).await
            }
            "workers" => do_work(&Elsewhere { workers: self.elsewhere(known).await?.into() }, work).await,
            "bare" => {
                let own = self.fleet.name();
                let nodes = self.fleet.nodes().into_iter().filter(|node| *node.name != *own.as_str());
                let to = |name: String| anyhow::Ok(self.fleet.endpoint().sender(&Address::new(&name.parse()?, BARE)?));
                let others = nodes.map(|node| to(node.name)).collect::<Result<Vec<_>>>()?;
                do_work(&Bare { others: others.into() }, work).await
            }
            _ => bail!("expected `names`, `workers` or `bare`"),
        }
    }

    /// Looks up the workers with the numbers `0..known`, and returns those that run on other nodes.
    async fn elsewhere(&self, known: u64) -> Result<Vec<Ref<Echo>>> {
        let here = lock(&RUNNING).clone();
        let mut workers = Vec::new();
        for number in (0..known).filter(|number| !here.contains(number)) {
            workers.push(self.names.whereis(&name(number)).await?.with_context(|| format!("no worker {number}"))?);
        }
        ensure!(!workers.is_empty(), "expected workers on other nodes, but all run on this node");
        Ok(workers)
    }
}

fn name(number: u64) -> String {
    format!("device-{number}")
}

/// Calls `work` for each number. The calls are spread over several tasks to keep all cores busy.
async fn each<F: Future<Output = Result<()>> + Send + 'static>(
    numbers: std::ops::Range<u64>,
    work: impl Fn(u64) -> F + Clone + Send + 'static,
) -> Result<Json> {
    const TASKS: usize = 4;
    let began = std::time::Instant::now();
    let mut tasks = tokio::task::JoinSet::new();
    for task in 0..TASKS {
        let (work, numbers) = (work.clone(), numbers.clone().skip(task).step_by(TASKS));
        tasks.spawn(async move {
            let mut working = futures_util::stream::iter(numbers.map(work)).buffer_unordered(CONCURRENCY / TASKS);
            while let Some(done) = working.next().await {
                done?;
            }
            anyhow::Ok(())
        });
    }
    while let Some(ended) = tasks.join_next().await {
        ended??;
    }
    Ok(json!({ "seconds": began.elapsed().as_secs_f64() }))
}

/// A client of the registry. Each write registers a new name. Each read looks up one of the `known` registered names.
/// If `known` is 0, each read looks up a name that does not exist.
#[derive(Clone)]
struct Names {
    names: Registry<Echo>,
    own: String,
    registered: Arc<AtomicU64>,
    known: u64,
    asked: Arc<AtomicU64>,
}

impl Client for Names {
    async fn write(&self, _: u64, _: &[u8]) -> Result<()> {
        let number = self.registered.fetch_add(1, Ordering::Relaxed);
        self.names.register(&format!("{}-{number}", self.own), &None).await?;
        Ok(())
    }

    async fn read(&self, _: u64, _: &[u8]) -> Result<()> {
        let asked = self.asked.fetch_add(1, Ordering::Relaxed);
        let found = self.names.whereis(&name(asked.checked_rem(self.known).unwrap_or(u64::MAX - asked))).await?;
        ensure!(
            found.is_some() == (self.known > 0),
            "expected the lookup to find a worker: {}, but it returned {found:?}",
            self.known > 0
        );
        Ok(())
    }
}

/// Calls named workers that run on other nodes.
#[derive(Clone)]
struct Elsewhere {
    workers: Arc<[Ref<Echo>]>,
}

impl Client for Elsewhere {
    async fn call(&self, body: &[u8]) -> Result<()> {
        let worker = &self.workers[usize::from(body[0]) % self.workers.len()];
        let answer = worker.ask(Payload::of(body)?).timeout(TIMEOUT).await?;
        ensure!(answer.bytes == body, "the answer is wrong");
        Ok(())
    }
}

/// The baseline: calls a plain mailbox on other nodes. No worker is involved in these calls.
#[derive(Clone)]
struct Bare {
    others: Arc<[Sender<Payload>]>,
}

impl Client for Bare {
    async fn call(&self, body: &[u8]) -> Result<()> {
        let answer = self.others[usize::from(body[0]) % self.others.len()].call(&Payload::of(body)?, TIMEOUT).await?;
        ensure!(answer.bytes == body, "the answer is wrong");
        Ok(())
    }
}
