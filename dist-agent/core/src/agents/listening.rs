//! Listeners, which receive the messages that an agent sends ([`Outcome::tell`](crate::Outcome::tell)).
//!
//! ```text
//!   the agent's feed, in its shard <--- a read after each change --- a hub in this process <--- its listeners
//! ```
//!
//! An agent's *feed* is the list of its latest messages. A *hub* subscribes to the changes of one agent, and copies its
//! new messages (`feed_copy.rs`). A hub exists as long as it has listeners. A listener reads the feed by itself when it
//! begins, and when it has fallen behind the hub.

pub mod feed_copy;

use std::collections::HashMap;
use std::marker::PhantomData;
use std::sync::{Arc, Weak};
use std::time::Duration;

use checked_locks::{Mutex, Published, Subscription};
use raft_kv::KvError;
use rafted_value::awaited;
use tokio::task::{AbortHandle, JoinSet};

use self::feed_copy::{CopiedMessage, FeedCopy, Next, OwnPage, OwnPages, Page, Place};
use crate::agent::listeners::{self, Tells};
use crate::agents::{Agents, LocalAgents, UntypedAgents, unexpected_answer};
use crate::config::DEFAULT_TIMEOUT;
use crate::error::AgentError;
use crate::id::AgentId;
use crate::stored::listeners::feed::Position;
use crate::stored::message::{AgentAnswer, AgentQuery};

/// The pause after a failed read.
const RETRY: Duration = Duration::from_millis(250);
/// The timeout of one read of a feed. An election takes much less time.
const READ_TIMEOUT: Duration = Duration::from_secs(10);

/// Receives the messages of one agent. Created by [`AgentHandle::listen`](crate::AgentHandle::listen).
#[derive(Debug)]
pub struct Listener<A> {
    listener: EncodedListener,
    agent: PhantomData<fn() -> A>,
}

/// The result of [`Listener::next`].
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Received<M> {
    /// The agent's next message.
    Message(M),
    /// The listener may have missed messages that the agent no longer keeps. Query the agent to learn its state. The
    /// listener continues with the oldest message that is kept.
    ///
    /// `Missed` also stands for a message that this program cannot read, because the program defines that message with
    /// a different type. The listener then continues with the next message.
    Missed,
}

impl<A: Tells> Listener<A> {
    /// Waits for the next message. Messages arrive once and in order, even if nodes fail. After an error, call this
    /// method again to continue. If you drop the future, no message is lost.
    pub async fn next(&mut self) -> Result<Received<A::Message>, AgentError> {
        let message = self.listener.next().await?;
        Ok(message
            .and_then(|message| listeners::read_of::<A>(&message.told))
            .map_or(Received::Missed, Received::Message))
    }

    /// The position after the last message that this listener has returned. A new listener can continue there, in any
    /// process.
    pub fn position(&self) -> Position {
        self.listener.position()
    }
}

/// A request to listen to an agent, which is sent when it is awaited.
#[must_use = "listening begins when the request is awaited"]
pub struct ListenRequest<A: Tells> {
    pub(crate) agents: Agents,
    pub(crate) id: AgentId,
    pub(crate) after: Option<Position>,
    pub(crate) timeout: Duration,
    pub(crate) agent: PhantomData<fn() -> A>,
}

impl<A: Tells> ListenRequest<A> {
    /// Sets how long the request may take until listening begins. The default is [`DEFAULT_TIMEOUT`].
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    async fn run(self) -> Result<Listener<A>, AgentError> {
        let listener = UntypedAgents::new(&self.agents).listen_encoded(&self.id, self.after, self.timeout).await?;
        Ok(Listener { listener, agent: PhantomData })
    }
}

awaited!(ListenRequest<A: Tells> => Result<Listener<A>, AgentError>);

/// A listener that does not decode its messages.
#[derive(Debug)]
pub struct EncodedListener {
    place: Place,
    /// The listener's own read. It is a task, so that it advances even if the caller always gives up early.
    reading: Option<JoinSet<Result<OwnPage, AgentError>>>,
    state: Subscription<HubState>,
    /// The value of [`HubState::failures`] when this listener last returned an error, or when it began.
    failures: u64,
    hub: Arc<Hub>,
}

/// The hubs of a process, by the address of their agent.
#[derive(Debug, Default)]
pub(crate) struct Hubs(Mutex<HashMap<String, Weak<Hub>>>);

#[derive(Debug)]
struct Hub {
    reader: Arc<FeedReader>,
    state: Subscription<HubState>,
    task: AbortHandle,
}

/// Reads the feed of one agent.
#[derive(Debug)]
struct FeedReader {
    agents: Agents,
    id: AgentId,
    own_pages: Mutex<OwnPages>,
}

#[derive(Debug, Default)]
struct HubState {
    copy: FeedCopy,
    /// The number of reads that have failed.
    failures: u64,
    /// The error of the last read, if it has failed.
    error: Option<AgentError>,
}

impl UntypedAgents<'_> {
    /// Begins to listen after the position `after`. With `None`, begins after the agent's last message.
    pub async fn listen_encoded(
        self,
        id: &AgentId,
        after: Option<Position>,
        timeout: Duration,
    ) -> Result<EncodedListener, AgentError> {
        let deadline = rafted_value::deadline_in(timeout);
        let hub = self.agents.inner.hubs.hub_of(self.agents, id);
        let (mut place, failures) =
            hub.state.read(|state| (Place::new(after.unwrap_or(Position::END), &state.copy), state.failures));
        let first_read = self.agents.inner.keyspace.in_turn(id.as_stored(), || hub.reader.read_own(place.position));
        let Ok(page) = tokio::time::timeout_at(deadline, first_read).await else {
            return Err(AgentError::not_happened(format!("the agent {id} could not be read in {timeout:?}")));
        };
        place.continue_with(page?);
        Ok(EncodedListener { place, reading: None, state: hub.state.clone(), failures, hub })
    }
}

impl LocalAgents<'_> {
    /// The number of agents that have listeners in this process.
    pub fn listened_agents(self) -> usize {
        self.agents.inner.hubs.0.lock().len()
    }
}

#[allow(missing_docs, reason = "public only for the node")]
impl EncodedListener {
    pub fn position(&self) -> Position {
        self.place.position
    }

    /// Waits for the next message. `None` means that messages may be missing.
    pub async fn next(&mut self) -> Result<Option<Arc<CopiedMessage>>, AgentError> {
        loop {
            if let Some(reading) = &mut self.reading {
                let read = reading.join_next().await.and_then(Result::ok);
                self.reading = None;
                self.place.continue_with(read.ok_or_else(stopped)??);
            }
            let next = self.state.read_and_update(|state| self.place.next(&state.copy));
            match next {
                Next::Return(message) => return Ok(message),
                Next::Read => {
                    let read = self.hub.reader.clone().catch_up(self.place.position);
                    self.reading.insert(JoinSet::new()).spawn(read);
                }
                Next::Wait => {
                    self.take_failure()?;
                    self.state.changed().await.map_err(|_| stopped())?;
                }
            }
        }
    }

    /// Like [`Self::next`], but returns `None` instead of waiting.
    pub fn try_next(&mut self) -> Option<Option<Arc<CopiedMessage>>> {
        if self.reading.is_some() {
            return None;
        }
        match self.state.read(|state| self.place.next(&state.copy)) {
            Next::Return(message) => Some(message),
            Next::Read | Next::Wait => None,
        }
    }

    /// Returns the hub's error, unless this listener has already returned it.
    fn take_failure(&mut self) -> Result<(), AgentError> {
        self.state.read(|state| {
            let is_new = std::mem::replace(&mut self.failures, state.failures) != state.failures;
            state.error.clone().filter(|_| is_new).map_or(Ok(()), Err)
        })
    }
}

fn now() -> std::time::Instant {
    tokio::time::Instant::now().into_std()
}

fn stopped() -> AgentError {
    AgentError::not_happened("this process has stopped listening".to_owned())
}

impl Hubs {
    /// Returns the agent's hub, and starts it if necessary.
    fn hub_of(&self, agents: &Agents, id: &AgentId) -> Arc<Hub> {
        let mut hubs = self.0.lock();
        if let Some(hub) = hubs.get(id.as_stored()).and_then(Weak::upgrade) {
            return hub;
        }
        let (publish, state) = Published::channel(HubState::default());
        let reader = Arc::new(FeedReader { agents: agents.clone(), id: id.clone(), own_pages: Mutex::default() });
        let task = tokio::spawn(reader.clone().copy_to(publish)).abort_handle();
        let hub = Arc::new(Hub { reader, state, task });
        hubs.insert(id.stored(), Arc::downgrade(&hub));
        hub
    }
}

impl Drop for Hub {
    fn drop(&mut self) {
        self.task.abort();
        let (agent, mut hubs) = (self.reader.id.as_stored(), self.reader.agents.inner.hubs.0.lock());
        // A new listener may already have started another hub for this agent.
        if hubs.get(agent).is_some_and(|hub| hub.strong_count() == 0) {
            hubs.remove(agent);
        }
    }
}

impl FeedReader {
    /// Keeps a hub's copy up to date.
    async fn copy_to(self: Arc<Self>, publish: Published<HubState>) {
        let (subscription, mut position) = (self.agents.inner.keyspace.subscribe(self.id.as_stored()), Position::END);
        loop {
            let expiry = publish.read(|state| state.copy.next_expiry());
            let change = match expiry {
                Some(expiry) => tokio::time::timeout_at(expiry.into(), subscription.changed()).await,
                None => Ok(subscription.changed().await),
            };
            let read = match change {
                Ok(Ok(change)) => change.read(|| self.read(position)).await,
                Ok(Err(error)) => Err(error.into()),
                Err(_) => {
                    publish.send_if_modified(|state| {
                        state.copy.drop_old(now());
                        false
                    });
                    continue;
                }
            };
            match read {
                Ok(page) => {
                    if page.may_continue {
                        subscription.recheck();
                    }
                    let has_news = std::mem::replace(&mut position, page.end()) != page.end();
                    publish.send_if_modified(|state| {
                        state.error = None;
                        if has_news {
                            state.copy.add(page, now());
                        }
                        has_news
                    });
                }
                Err(error) => {
                    publish.send_modify(|state| (state.failures, state.error) = (state.failures + 1, Some(error)));
                    tokio::time::sleep(RETRY).await;
                }
            }
        }
    }

    /// Reads for a listener that has fallen behind the hub.
    async fn catch_up(self: Arc<Self>, after: Position) -> Result<OwnPage, AgentError> {
        let read = self.agents.inner.keyspace.in_turn(self.id.as_stored(), || self.read_own(after)).await;
        if read.is_err() {
            tokio::time::sleep(RETRY).await;
        }
        read
    }

    async fn read_own(&self, after: Position) -> Result<OwnPage, AgentError> {
        if let Some(shared) = self.own_pages.lock().after(after, now()) {
            return Ok(shared);
        }
        let page = self.read(after).await?;
        Ok(self.own_pages.lock().share(page, now()))
    }

    /// Reads the messages after a position.
    async fn read(&self, after: Position) -> Result<Page, AgentError> {
        let inner = &self.agents.inner;
        let incarnation = inner.quotas.incarnation(self.id.quota(), DEFAULT_TIMEOUT).await?;
        let mut from = after;
        loop {
            let query = AgentQuery::Told { incarnation, after: Box::new((from.epoch, from.number)) };
            let feed = match inner.keyspace.query(self.id.as_stored(), query).timeout(READ_TIMEOUT).await {
                Ok(AgentAnswer::Told(feed)) => Some(feed),
                Ok(AgentAnswer::NotFound { newer: true }) => {
                    inner.quotas.forget(self.id.quota());
                    let reason = format!("the quota {:?} was just deleted and created again", self.id.quota());
                    return Err(AgentError::not_happened(reason));
                }
                Ok(AgentAnswer::NotFound { .. }) | Err(KvError::KeyNotFound { .. }) => None,
                Ok(_) => return Err(unexpected_answer()),
                Err(error) => return Err(error.into()),
            };
            // A position beyond the end of the feed is made up, or from before a recovery. Begin again in that case.
            if !feed.as_ref().is_some_and(|feed| feed.epoch == from.epoch && feed.end().number < from.number) {
                return Ok(Page::new(after, feed.as_deref()));
            }
            from = Position::START;
        }
    }
}
