//! Runs the code of `ctl` for backups and restores against a simulated cluster, in place of HTTP.
//!
//! That code blocks, so each job has a thread. The run stands still while the thread works, and the thread stands
//! still during each call. So the job sees only virtual time, and the run repeats. A job can be killed at any call.

use std::cell::Cell;
use std::collections::VecDeque;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::thread::JoinHandle;
use std::time::Duration;
use std::{fmt, io};

use dist_agent::agents::Inspector;
use dist_agent::node_support::http_error::ApiError;
use dist_agent::{AgentError, Agents};
use dist_agent_api::Code;
use dist_agent_backup::Error;
use dist_agent_backup::format::Block;
use dist_agent_backup::nodes::{Nodes, Reply, Request, Ticket};
use dist_agent_backup::serving::reading::{self, checkpoint};
use dist_agent_backup::serving::{Node, restores, writing};
use dist_agent_backup::store::{Memory, Object, Store};
use futures_util::future::LocalBoxFuture;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt as _, StreamExt as _};
use parking_lot::Mutex;
use testkit::Random;
use testkit::faults::Nodes as _;
use tokio::time::{Instant, sleep, sleep_until};

use crate::cluster::Cluster;
use crate::pinning;

/// The time that a node has for a request.
const TIMEOUT: Duration = Duration::from_secs(10);

type Answered = (Ticket, Result<Reply, Error>);

/// The time after a call, and its answer if it has one.
type Turn = (Duration, Option<Answered>);

/// A step of a job.
#[derive(Debug)]
pub enum Call {
    Send(Request),
    Start(Ticket, Request, Duration),
    Wait,
    Repeat(Option<(Request, Duration)>),
    Sleep(Duration),
    Now,
    Note(String),
    /// The job is about to use the store.
    Store,
}

/// The job's end of its connection.
pub struct Link {
    channels: Mutex<(Sender<Call>, Receiver<Turn>)>,
    store: Arc<Memory>,
}

/// Changes requests on their way, and replies on theirs.
pub trait Tamper {
    fn request(&self, _: &mut Request) {}

    fn reply(&self, _: &Request, _: &mut Reply) {}

    /// The longest delay of a request in ms.
    fn max_delay_ms(&self) -> u64 {
        1
    }
}

impl Tamper for () {}

pub struct Job<'a, T> {
    cluster: &'a Cluster<'a>,
    random: Random,
    thread: Option<JoinHandle<T>>,
    channels: Option<(Receiver<Call>, Sender<Turn>)>,
    /// The call at which the job has been stopped.
    pub next: Option<Call>,
    tamper: Rc<dyn Tamper>,
    background: Background<'a>,
    /// Whether a request has had an unknown outcome, so that it may still arrive.
    may_be_late: Rc<Cell<bool>>,
}

struct Background<'a> {
    began: Instant,
    /// The results of repeated requests have no ticket.
    in_flight: FuturesUnordered<LocalBoxFuture<'a, Option<Answered>>>,
    ended: VecDeque<Answered>,
    /// A request, its pause, and its next time.
    repeated: Option<(Request, Duration, Instant)>,
}

impl Call {
    pub fn request(&self) -> Option<&Request> {
        if let Self::Send(request) | Self::Start(_, request, _) = self { Some(request) } else { None }
    }
}

impl<'a, T: Send + 'static> Job<'a, T> {
    pub fn new(
        (cluster, random): (&'a Cluster<'a>, &mut Random),
        store: &Arc<Memory>,
        tamper: Rc<dyn Tamper>,
        work: impl FnOnce(&Link) -> T + Send + 'static,
    ) -> Self {
        let ((call, calls), (answer, answers), seed) = (channel(), channel(), random.number());
        let link = Link { channels: Mutex::new((call, answers)), store: store.clone() };
        let thread = std::thread::spawn(move || {
            pinning::pin(seed);
            link.now();
            work(&link)
        });
        let (in_flight, ended, repeated, may_be_late) = Default::default();
        let background = Background { began: Instant::now(), in_flight, ended, repeated };
        let (thread, channels, random) = (Some(thread), Some((calls, answer)), Random(seed));
        Self { cluster, random, thread, channels, next: None, tamper, background, may_be_late }
    }

    /// Runs the job until it ends, and returns its result. Returns `None` before a call for which `stops` holds.
    pub async fn run_until(&mut self, mut stops: impl FnMut(&Call) -> bool) -> Option<T> {
        loop {
            let call = match self.next.take() {
                Some(call) => call,
                None => match self.channels.as_ref()?.0.recv() {
                    Ok(call) if stops(&call) => {
                        self.next = Some(call);
                        return None;
                    }
                    Ok(call) => call,
                    Err(_) => return self.thread.take()?.join().ok(),
                },
            };
            let answered = self.carry_out(call).await;
            self.channels.as_ref()?.1.send((self.background.began.elapsed(), answered)).unwrap();
        }
    }

    /// Runs the job, but kills it after this many calls.
    pub async fn run_for(&mut self, mut calls: usize) -> Option<T> {
        let is_over = |call: &Call| {
            calls = calls.saturating_sub(usize::from(!matches!(call, Call::Now)));
            calls == 0
        };
        self.run_until(is_over).await
    }

    /// Waits for `work`, while the job's requests in the background continue.
    pub async fn beside<W>(&mut self, work: impl Future<Output = W>) -> W {
        let mut work = pin!(work);
        loop {
            tokio::select! {
                biased;
                result = &mut work => return result,
                () = self.advance() => {}
            }
        }
    }

    /// Waits until no request of the job can still arrive.
    pub async fn settle(&mut self) {
        while !self.background.in_flight.is_empty() {
            self.advance().await;
        }
        if self.may_be_late.take() {
            self.cluster.calm().await;
        }
    }

    async fn carry_out(&mut self, call: Call) -> Option<Answered> {
        match call {
            Call::Send(request) => {
                let attempt = self.attempt(request, Duration::ZERO);
                return Some((0, self.beside(attempt).await));
            }
            Call::Start(ticket, request, pause) => {
                let attempt = self.attempt(request, pause);
                self.background.in_flight.push(attempt.map(move |result| Some((ticket, result))).boxed_local());
            }
            Call::Wait => {
                while self.background.ended.is_empty() {
                    assert!(!self.background.in_flight.is_empty(), "the job waits for nothing");
                    self.advance().await;
                }
                return self.background.ended.pop_front();
            }
            Call::Repeat(repeated) => {
                self.background.repeated = repeated.map(|(request, pause)| (request, pause, Instant::now() + pause));
            }
            Call::Sleep(pause) => self.beside(sleep(pause)).await,
            Call::Note(text) => self.cluster.note(format!("ctl: {}", text.chars().take(200).collect::<String>())),
            Call::Now | Call::Store => {}
        }
        None
    }

    /// Waits for one event in the background.
    async fn advance(&mut self) {
        let Background { in_flight, ended, repeated, .. } = &mut self.background;
        let due = repeated.as_ref().map(|(.., due)| *due);
        tokio::select! {
            biased;
            Some(answered) = in_flight.next() => return ended.extend(answered),
            () = async { sleep_until(due.unwrap()).await }, if due.is_some() => {}
            else => std::future::pending().await,
        }
        let (request, pause, due) = repeated.as_mut().unwrap();
        *due = Instant::now() + *pause;
        let request = request.clone();
        let attempt = self.attempt(request, Duration::ZERO);
        self.background.in_flight.push(attempt.map(|_| None).boxed_local());
    }

    fn attempt(&mut self, mut request: Request, pause: Duration) -> LocalBoxFuture<'a, Result<Reply, Error>> {
        let (cluster, mut random) = (self.cluster, Random(self.random.number()));
        let (tamper, may_be_late) = (self.tamper.clone(), self.may_be_late.clone());
        tamper.request(&mut request);
        let changes = matches!(request, Request::BeginRestore(_) | Request::Restore { .. } | Request::Release(_));
        let changes = changes || matches!(request, Request::GoLive | Request::EndRestore(_));
        async move {
            sleep(pause + random.ms(0..tamper.max_delay_ms())).await;
            let sent = request.clone();
            let result = cluster.on_node(&mut random, async |agents| Ok(answer(agents, sent).await)).await;
            let ApiError { code, detail, message, .. } = match result.unwrap_or_else(|error| Err(error.into())) {
                Ok(mut reply) => {
                    tamper.reply(&request, &mut reply);
                    return Ok(reply);
                }
                Err(error) => error,
            };
            may_be_late.update(|earlier| earlier || (changes && code == Code::UnknownOutcome));
            Err(match code.status() {
                503 => Error::NoNode { message, answered: true },
                _ => Error::Refused { code: Some(code), detail, message },
            })
        }
        .boxed_local()
    }
}

/// Kills the job. Its requests that have reached a node continue.
impl<T> Drop for Job<'_, T> {
    fn drop(&mut self) {
        drop(self.channels.take());
        self.thread.take().map(JoinHandle::join);
    }
}

/// Does the work of the node's routes.
async fn answer(agents: Agents, request: Request) -> Result<Reply, ApiError> {
    let node = &Node::new(agents.kv().unwrap().clone(), agents.clone(), TIMEOUT);
    let bytes = |(block, next): (Block, _)| Reply::Bytes(block.to_bytes(), next);
    let exists = |found: Result<bool, AgentError>| match found {
        Err(AgentError::QuotaNotFound { .. }) => Ok(Reply::Exists(false)),
        found => found.map(Reply::Exists),
    };
    Ok(match request {
        Request::TakeCheckpoint(asked) => Reply::Checkpoint(checkpoint::take(node, asked).await?),
        Request::KeepCheckpoint(asked) => checkpoint::keep(node, asked).await.map(|()| Reply::Done)?,
        Request::Block(asked) => bytes(reading::read(node, asked).await?),
        Request::Rows(asked) => bytes(checkpoint::rows(node, asked).await?),
        Request::Values(asked) => Reply::Bytes(reading::values::read(node, asked).await?, None),
        Request::UnfinishedRestores => Reply::Texts(restores::unfinished(node).await?.names),
        Request::CheckTypes(asked) => Reply::Texts(writing::check_types(node, asked).conflicts),
        Request::BeginRestore(asked) => Reply::State(restores::begin(node, asked).await?),
        Request::Restore { query, block, .. } => {
            Reply::Restored(writing::restore(node, query, Block::from_bytes(&block).unwrap()).await?)
        }
        Request::Release(asked) => writing::release(node, asked).await.map(|()| Reply::Done)?,
        Request::GoLive => Reply::State(restores::go_live(node).await?),
        Request::EndRestore(asked) => Reply::State(restores::end(node, asked).await?),
        Request::HasQuota(quota) => exists(agents.quotas().get(&quota, TIMEOUT).await.map(|_| true))?,
        Request::HasAgent(id) => {
            exists(Inspector::new(&agents).stored(&id, TIMEOUT).await.map(|found| found.version.is_some()))?
        }
        Request::HistorySettings => {
            let settings = agents.history_settings(TIMEOUT).await?.into_iter();
            Reply::Histories(settings.map(|one| (one.module, one.keep.as_millis() as u64)).collect())
        }
        Request::KeepHistory { module, keep } => {
            agents.keep_history(&module, keep, TIMEOUT).await.map(|()| Reply::Done)?
        }
    })
}

impl Link {
    fn call(&self, call: Call) -> Turn {
        let channels = self.channels.lock();
        match channels.0.send(call).ok().and_then(|()| channels.1.recv().ok()) {
            Some(answer) => answer,
            None if std::thread::panicking() => (Duration::ZERO, Some((0, Ok(Reply::Done)))),
            // The job is killed. Unlike a panic, this is no finding.
            None => std::panic::resume_unwind(Box::new(())),
        }
    }

    fn store(&self) -> &Memory {
        self.call(Call::Store);
        &self.store
    }
}

impl Nodes for Link {
    fn send(&self, request: Request) -> Result<Reply, Error> {
        self.call(Call::Send(request)).1.unwrap().1
    }

    fn start(&self, ticket: Ticket, request: Request, pause: Duration) {
        self.call(Call::Start(ticket, request, pause));
    }

    fn wait(&self) -> Answered {
        self.call(Call::Wait).1.unwrap()
    }

    fn repeat(&self, request: Option<(Request, Duration)>) {
        self.call(Call::Repeat(request));
    }

    fn sleep(&self, pause: Duration) {
        self.call(Call::Sleep(pause));
    }

    fn now(&self) -> Duration {
        self.call(Call::Now).0
    }

    fn note(&self, text: &str) {
        self.call(Call::Note(text.to_owned()));
    }
}

impl Store for Link {
    fn put(&self, name: &str, bytes: &[u8]) -> io::Result<()> {
        self.store().put(name, bytes)
    }

    fn get(&self, name: &str) -> io::Result<Option<Vec<u8>>> {
        self.store().get(name)
    }

    fn list(&self, folder: &str) -> io::Result<Vec<Object>> {
        self.store().list(folder)
    }

    fn delete(&self, name: &str) -> io::Result<()> {
        self.store().delete(name)
    }
}

impl fmt::Display for Link {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.store.fmt(formatter)
    }
}
