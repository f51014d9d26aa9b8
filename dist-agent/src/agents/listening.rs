//! Listeners, which receive the messages that an agent sends ([`Outcome::tell`](crate::Outcome::tell)).
//!
//! ```text
//!   the agent's feed, in its shard <--- one watch --- a hub in this process <--- any number of listeners
//! ```
//!
//! An agent's *feed* is the list of its latest messages. A *hub* keeps a copy of one agent's feed up to date. It does
//! so with a *watch*, a query that the shard answers again after each change. A hub exists as long as it has listeners.

use std::collections::{HashMap, HashSet};
use std::marker::PhantomData;
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use raft_kv::{HashRange, Watch};
use rafted_value::awaited;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::AbortHandle;

use super::feed_copy::{CopiedMessage, FeedCopy};
use super::{Agents, as_not_happened, unexpected_answer};
use crate::agent::feed::Position;
use crate::agent::message::{AgentAnswer, AgentCell, AgentCommand, AgentQuery, OUTGOING_FORMS};
use crate::agent::telling::{self, Tells};
use crate::config::DEFAULT_TIMEOUT;
use crate::error::AgentError;
use crate::id::AgentId;

/// The maximum number of agents that one process can listen to. Each such agent costs a watch at its shard's leader.
const MAX_LISTENED_AGENTS: usize = 1_024;
/// The maximum number of ranges in [`SwitchedShards`]. A limit is needed because outdated ranges stay in that set when
/// shards split or merge.
const MAX_SWITCHED_SHARDS: usize = 8_192;
/// The pause after a hub has failed to read its agent.
const RETRY: Duration = Duration::from_millis(250);
/// The retry delay that is suggested if a process has reached [`MAX_LISTENED_AGENTS`].
const FULL_RETRY_AFTER: Duration = Duration::from_secs(1);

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
        Ok(message.and_then(|message| telling::read(&message.told)).map_or(Received::Missed, Received::Message))
    }

    /// The position after the last message that this listener has returned. A new listener can continue there, in any
    /// process.
    pub fn position(&self) -> Position {
        self.listener.position
    }
}

/// A request to listen to an agent, which is sent when it is awaited.
#[must_use = "listening begins when the request is awaited"]
pub struct ListenRequest<A: Tells> {
    pub(super) agents: Agents,
    pub(super) id: AgentId,
    pub(super) after: Option<Position>,
    pub(super) timeout: Duration,
    pub(super) agent: PhantomData<fn() -> A>,
}

impl<A: Tells> ListenRequest<A> {
    /// Sets how long the request may take until listening begins. The default is [`DEFAULT_TIMEOUT`].
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    async fn run(self) -> Result<Listener<A>, AgentError> {
        let listener = self.agents.listen_encoded(&self.id, self.after, self.timeout).await?;
        Ok(Listener { listener, agent: PhantomData })
    }
}

awaited!(ListenRequest<A: Tells> => Result<Listener<A>, AgentError>);

/// A listener that does not decode its messages.
#[derive(Debug)]
pub(crate) struct EncodedListener {
    pub(crate) position: Position,
    state: watch::Receiver<HubState>,
    /// The value of [`HubState::failures`] when this listener last returned an error, or when it began.
    failures: u64,
    _hub: Arc<Hub>,
}

/// The hubs of a process, by the address of their agent.
#[derive(Debug, Default)]
pub(super) struct Hubs(Arc<Mutex<HashMap<String, Weak<Hub>>>>);

/// The hash ranges of the shards that have switched to a data format that can store messages. To learn whether a shard
/// has switched, a process must send it a command. This cache avoids sending that command more than once per shard.
#[derive(Debug, Default)]
pub(super) struct SwitchedShards(Mutex<HashSet<HashRange>>);

#[derive(Debug)]
struct Hub {
    agent: String,
    state: watch::Receiver<HubState>,
    /// New listeners use this channel to request a fresh read of the agent's feed. The channel needs no limit, because
    /// each listener asks once.
    joining: mpsc::UnboundedSender<Joiner>,
    task: AbortHandle,
    hubs: Hubs,
}

/// The reply channel of a new listener. The reply is the position at the end of the agent's feed. It comes from a read
/// that began after the listener's request.
type Joiner = oneshot::Sender<Result<Position, AgentError>>;

#[derive(Debug)]
struct HubState {
    copy: FeedCopy,
    /// The number of reads that have failed.
    failures: u64,
    /// The error of the last read, if it has failed.
    error: Option<AgentError>,
}

impl Agents {
    /// Begins to listen after the position `after`. With `None`, begins after the agent's last message.
    pub(crate) async fn listen_encoded(
        &self,
        id: &AgentId,
        after: Option<Position>,
        timeout: Duration,
    ) -> Result<EncodedListener, AgentError> {
        let deadline = rafted_value::deadline_in(timeout);
        self.inner.nodes.require_forms(OUTGOING_FORMS, "listening to an agent", timeout).await?;
        let hub = self.inner.hubs.hub_of(self, id)?;
        // Wait for a fresh read. The listener may have got its position from another node, and that position may be
        // ahead of this hub's copy.
        let (joiner, joined) = oneshot::channel();
        // If the hub's task has ended, `joined` fails.
        let _ = hub.joining.send(joiner);
        let Ok(Ok(end)) = tokio::time::timeout_at(deadline, joined).await else {
            return Err(AgentError::NotHappened { reason: format!("the agent {id} could not be read in {timeout:?}") });
        };
        let (end, state) = (end?, hub.state.clone());
        let failures = state.borrow().failures;
        Ok(EncodedListener { position: after.unwrap_or(end), state, failures, _hub: hub })
    }

    /// The number of agents that have listeners in this process.
    #[cfg(feature = "node")]
    pub(crate) fn listened_agents(&self) -> usize {
        self.inner.hubs.0.lock().len()
    }
}

impl EncodedListener {
    /// Waits for the next message. `None` means that messages may be missing.
    pub(crate) async fn next(&mut self) -> Result<Option<Arc<CopiedMessage>>, AgentError> {
        loop {
            if let Some(message) = self.try_next() {
                return Ok(message);
            }
            let failure = {
                let state = self.state.borrow();
                state.error.clone().filter(|_| std::mem::replace(&mut self.failures, state.failures) != state.failures)
            };
            failure.map_or(Ok(()), Err)?;
            let stopped = |_| AgentError::NotHappened { reason: "this process has stopped listening".to_owned() };
            self.state.changed().await.map_err(stopped)?;
        }
    }

    /// Like [`Self::next`], but returns `None` instead of waiting.
    pub(crate) fn try_next(&mut self) -> Option<Option<Arc<CopiedMessage>>> {
        let (position, message) = self.state.borrow_and_update().copy.after(self.position)?;
        self.position = position;
        Some(message)
    }
}

impl Hubs {
    /// Returns the agent's hub, and starts it if necessary.
    fn hub_of(&self, agents: &Agents, id: &AgentId) -> Result<Arc<Hub>, AgentError> {
        let mut hubs = self.0.lock();
        if let Some(hub) = hubs.get(id.as_stored()).and_then(Weak::upgrade) {
            return Ok(hub);
        }
        if hubs.len() >= MAX_LISTENED_AGENTS {
            let reason = format!("this process listens to {MAX_LISTENED_AGENTS} agents, the maximum: ask another node");
            return Err(AgentError::Overloaded { reason, retry_after: FULL_RETRY_AFTER });
        }
        let (publish, state) = watch::channel(HubState { copy: FeedCopy::EMPTY, failures: 0, error: None });
        let (joining, joiners) = mpsc::unbounded_channel();
        let task =
            tokio::spawn(HubTask { agents: agents.clone(), id: id.clone(), publish }.run(joiners)).abort_handle();
        let hub = Arc::new(Hub { agent: id.stored(), state, joining, task, hubs: Self(self.0.clone()) });
        hubs.insert(id.stored(), Arc::downgrade(&hub));
        Ok(hub)
    }
}

impl SwitchedShards {
    fn contains(&self, range: Option<HashRange>) -> bool {
        range.is_some_and(|range| self.0.lock().contains(&range))
    }

    /// If the set is full, this first forgets all ranges. Each shard is then asked again.
    fn add(&self, range: Option<HashRange>) {
        let mut ranges = self.0.lock();
        if ranges.len() >= MAX_SWITCHED_SHARDS {
            ranges.clear();
        }
        ranges.extend(range);
    }
}

impl Drop for Hub {
    fn drop(&mut self) {
        self.task.abort();
        let mut hubs = self.hubs.0.lock();
        // A new listener may already have started another hub for this agent.
        if hubs.get(&self.agent).is_some_and(|hub| hub.strong_count() == 0) {
            hubs.remove(&self.agent);
        }
    }
}

/// Keeps a hub's copy up to date.
struct HubTask {
    agents: Agents,
    id: AgentId,
    publish: watch::Sender<HubState>,
}

impl HubTask {
    async fn run(self, mut asking: mpsc::UnboundedReceiver<Joiner>) {
        let mut joiners = Vec::new();
        loop {
            let followed = match self.admit(&mut asking, &mut joiners).await {
                // Keep the same watch while listeners join, instead of replacing it. Replacing is costly: a dropped
                // watch stays on the shard's leader for up to 30 s, and slows down the other watches there.
                Ok(Some(watch)) => tokio::select! {
                    followed = self.wait_for_news(watch) => followed,
                    followed = self.admit_until_news(&mut asking, &mut joiners) => followed,
                },
                other => other.map(drop),
            };
            if let Err(error) = followed {
                self.publish.send_modify(|state| (state.failures, state.error) = (state.failures + 1, Some(error)));
                tokio::time::sleep(RETRY).await;
            }
        }
    }

    /// Like [`Self::open`], but also answers the listeners that have asked to join. If this future is dropped, those
    /// listeners stay in `joiners`.
    async fn admit(
        &self,
        asking: &mut mpsc::UnboundedReceiver<Joiner>,
        joiners: &mut Vec<Joiner>,
    ) -> Result<Option<Watch<AgentCell>>, AgentError> {
        joiners.extend(std::iter::from_fn(|| asking.try_recv().ok()));
        let opened = self.open().await;
        let end = opened.as_ref().map(|_| self.publish.borrow().copy.end()).map_err(Clone::clone);
        // Ignore the errors: such a listener has stopped waiting.
        joiners.drain(..).for_each(|joiner| drop(joiner.send(end.clone())));
        opened
    }

    /// Answers new listeners as they join. Each answer needs a fresh read of the agent's feed. Returns as soon as such
    /// a read changes the copy.
    async fn admit_until_news(
        &self,
        asking: &mut mpsc::UnboundedReceiver<Joiner>,
        joiners: &mut Vec<Joiner>,
    ) -> Result<(), AgentError> {
        while let Some(joiner) = asking.recv().await {
            joiners.push(joiner);
            if self.admit(asking, joiners).await?.is_none() {
                break;
            }
        }
        Ok(())
    }

    /// Reads the messages that follow the copy. If there are none, returns a watch that waits for them.
    async fn open(&self) -> Result<Option<Watch<AgentCell>>, AgentError> {
        let inner = &self.agents.inner;
        let incarnation = inner.quotas.incarnation(self.id.quota(), DEFAULT_TIMEOUT).await?;
        let Position { epoch, number } = self.publish.borrow().copy.end();
        let query = AgentQuery::Told { incarnation, after: Box::new((epoch, number)) };
        let mut watch = inner.keyspace.watch(self.id.as_stored(), query)?;
        let has_news = self.read(&mut watch).await?;
        self.require_kept_messages().await?;
        Ok((!has_news).then_some(watch))
    }

    /// Returns an error if the agent's shard would drop messages. The data format of earlier releases cannot store
    /// messages. Even after an upgrade is final, a shard keeps that format until all its replicas are reachable.
    async fn require_kept_messages(&self) -> Result<(), AgentError> {
        let inner = &self.agents.inner;
        let range = inner.keyspace.range_of(self.id.as_stored());
        let has_feed = self.publish.borrow().copy.end() != Position::START;
        if has_feed || inner.switched_shards.contains(range) {
            return Ok(());
        }
        let request = inner.keyspace.command(self.id.as_stored(), AgentCommand::RequireNewestFormat);
        request.await.map_err(|error| as_not_happened(error.into()))?;
        // Remember the range only if it is unchanged. If shards have split or merged meanwhile, the command may have
        // reached a different shard.
        if range == inner.keyspace.range_of(self.id.as_stored()) {
            inner.switched_shards.add(range);
        }
        Ok(())
    }

    async fn wait_for_news(&self, mut watch: Watch<AgentCell>) -> Result<(), AgentError> {
        while !self.read(&mut watch).await? {}
        Ok(())
    }

    /// Adds the watch's next answer to the copy. Returns whether the copy has changed. If it has, you must replace the
    /// watch, because the watch still asks for the messages after the old position.
    async fn read(&self, watch: &mut Watch<AgentCell>) -> Result<bool, AgentError> {
        let news = match watch.next().await?.value {
            Some((AgentAnswer::Told(news), _)) => Some(news),
            Some((AgentAnswer::NotFound { newer: true }, _)) => {
                self.agents.inner.quotas.forget(self.id.quota());
                let reason = format!("the quota {:?} was just deleted and created again", self.id.quota());
                return Err(AgentError::NotHappened { reason });
            }
            Some((AgentAnswer::NotFound { .. }, _)) | None => None,
            Some(_) => return Err(unexpected_answer()),
        };
        Ok(self.publish.send_if_modified(|state| {
            state.error = None;
            state.copy.update(news.as_deref())
        }))
    }
}

#[cfg(test)]
mod tests {
    use raft_kv::KeyHash;

    use super::*;

    #[test]
    fn a_full_set_of_switched_shards_starts_again() {
        let (shards, range) = (SwitchedShards::default(), |hash| HashRange::new(KeyHash(hash), KeyHash(hash)));
        let max = MAX_SWITCHED_SHARDS as u32;
        (0..max).for_each(|hash| shards.add(range(hash)));
        assert!(shards.contains(range(0)) && !shards.contains(range(max)) && !shards.contains(None));
        shards.add(range(max));
        assert!(shards.contains(range(max)));
        assert_eq!(shards.0.lock().len(), 1);
    }
}
