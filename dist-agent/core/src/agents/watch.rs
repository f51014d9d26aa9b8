//! Watches. A watch returns an agent's answer to a query immediately, and again after each change.

use std::marker::PhantomData;
use std::time::Duration;

use futures_util::stream::{self, BoxStream, StreamExt};
use raft_kv::fingerprint;
use raft_kv::request::Watch;
use tokio::time::Instant;

use super::replies::{AnswerPart, Whole, answered};
use super::{Agents, other_version};
use crate::agent::Agent;
use crate::agent::module::Module;
use crate::caller::Caller;
use crate::error::AgentError;
use crate::id::AgentId;
use crate::stored::message::{AgentAnswer, AgentCell, AgentQuery, UserQuery};

/// The timeout for looking up the agent's quota (its tenant).
const QUOTA_TIMEOUT: Duration = Duration::from_secs(5);

/// How long a watch uses an older query format before it tries the newest format again. A watch may have to fall back
/// to an older format during an upgrade, but answers in that format lack the newer fields.
const RETRY_NEWEST_AFTER: Duration = Duration::from_secs(5);

/// Watches an agent, and returns encoded answers. Created by [`Agents::watch_bytes`].
#[derive(Debug)]
pub struct AgentWatch {
    agents: Agents,
    id: AgentId,
    module: &'static dyn Module,
    query: Option<Vec<u8>>,
    caller: Caller,
    adapted: Option<AdaptedQuery>,
    watch: Option<Watch<AgentCell>>,
    /// The fingerprint of the last answer to the query. `None` means that there has been no answer yet. `Some(None)`
    /// means that the agent did not exist.
    last: Option<Option<u64>>,
}

/// A copy of the query for another version of the module. The watch sends this copy while the leader of the agent's
/// shard runs that version.
#[derive(Debug)]
struct AdaptedQuery {
    version: u32,
    query: Vec<u8>,
    /// When to try the newest format again, because the leader may have been upgraded by then.
    until: Instant,
}

/// One result of an [`AgentWatch`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AgentUpdate {
    /// The encoded answer to the query, and the revision number of the agent's state, which changes with each write.
    /// `None` if the agent does not exist.
    pub answer: Option<(Vec<u8>, u64)>,
}

impl Agents {
    /// Watches an agent: [`AgentWatch::next`] returns the answer to the encoded `query` now, and again whenever the
    /// answer changes. You can also watch an agent that does not exist yet. If `query` is `None`, the watch returns an
    /// empty answer after each write to the agent.
    pub fn watch_bytes(&self, id: &AgentId, query: Option<Vec<u8>>) -> Result<AgentWatch, AgentError> {
        Ok(AgentWatch::new(self, id, self.inner.registered(id)?, query))
    }
}

impl AgentWatch {
    pub(super) fn new(agents: &Agents, id: &AgentId, module: &'static dyn Module, query: Option<Vec<u8>>) -> Self {
        Self {
            agents: agents.clone(),
            id: id.clone(),
            module,
            query,
            caller: Caller::Program,
            adapted: None,
            watch: None,
            last: None,
        }
    }

    /// Sets the caller of the query.
    #[must_use]
    pub fn on_behalf_of(self, caller: Caller) -> Self {
        Self { caller, watch: None, ..self }
    }

    async fn begin(&mut self, version: u32) -> Result<Watch<AgentCell>, AgentError> {
        let inner = &self.agents.inner;
        let incarnation = inner.quotas.incarnation(self.id.quota(), QUOTA_TIMEOUT).await?;
        let query = match &self.query {
            Some(query) => {
                let caller = self.module.check_query(query, &self.caller)?;
                let query = self.adapted.as_ref().map_or(query, |adapted| &adapted.query).clone();
                UserQuery { incarnation, version, query }.sent_by(caller)
            }
            None => AgentQuery::CheckExists { incarnation },
        };
        Ok(inner.keyspace.watch(&self.id.stored(), query)?)
    }

    /// Waits until the answer has changed since the last call, and reads the new answer linearizably. If changes follow
    /// each other quickly, only the last one may be returned. After an error, call this method again to continue. If
    /// you drop the future, no change is lost.
    pub async fn next(&mut self) -> Result<AgentUpdate, AgentError> {
        loop {
            if self.adapted.as_ref().is_some_and(|adapted| adapted.until <= Instant::now()) {
                (self.adapted, self.watch) = (None, None);
            }
            let version = self.adapted.as_ref().map_or(self.module.query_version(), |adapted| adapted.version);
            let Some(watch) = &mut self.watch else {
                self.watch = Some(self.begin(version).await?);
                continue;
            };
            let until = self.adapted.as_ref().map(|adapted| adapted.until);
            let next = tokio::select! {
                biased;
                next = watch.next() => Some(next),
                () = tokio::time::sleep_until(until.unwrap_or_else(Instant::now)), if until.is_some() => None,
            };
            let Some(next) = next else {
                self.watch = None;
                continue;
            };
            let answer = match next?.value {
                None => None,
                Some((AgentAnswer::NotFound { newer: true }, _)) => {
                    // The quota was deleted and created again.
                    self.agents.inner.quotas.forget(self.id.quota());
                    self.watch = None;
                    continue;
                }
                Some((AgentAnswer::UnknownModule, _)) => {
                    return Err(self.agents.inner.nodes.unknown_module(self.id.module()));
                }
                Some((AgentAnswer::OtherVersion { known }, _)) => {
                    let query = self.query.as_ref().and_then(|query| self.module.adapt_query(version, known, query));
                    let (version, query) =
                        query.ok_or_else(|| other_version(&self.id, self.module.query_version(), known))?;
                    self.adapted = Some(AdaptedQuery { version, query, until: Instant::now() + RETRY_NEWEST_AFTER });
                    self.watch = None;
                    continue;
                }
                Some((answer, changed)) => match answered(&self.id, self.module, version, answer) {
                    Err(AgentError::AgentNotFound { .. }) => None,
                    answer => Some((answer?, changed)),
                },
            };
            let seen = answer.as_ref().map(|(answer, _)| fingerprint(answer));
            // Skip an answer that equals the previous one. A write can leave the answer unchanged, for instance if the
            // write only records that an effect (an outgoing message) was delivered.
            let is_known = self.last.replace(seen) == Some(seen);
            if self.query.is_none() || !is_known {
                return Ok(AgentUpdate { answer });
            }
        }
    }
}

/// Watches an agent of type `A`. Created by [`AgentHandle::watch`](crate::AgentHandle::watch).
#[derive(Debug)]
pub struct TypedWatch<A, P = Whole> {
    watch: AgentWatch,
    part: P,
    agent: PhantomData<fn() -> A>,
}

impl<A: Agent, P: AnswerPart<A>> TypedWatch<A, P> {
    pub(super) fn new(watch: AgentWatch, part: P) -> Self {
        Self { watch, part, agent: PhantomData }
    }

    /// Waits until the answer has changed since the last call, as [`AgentWatch::next`] does, and returns the answer.
    /// Returns `None` if the agent does not exist.
    pub async fn next(&mut self) -> Result<Option<P::Output>, AgentError> {
        let Some((answer, _)) = self.watch.next().await?.answer else { return Ok(None) };
        self.part.read(&answer).map(Some).map_err(AgentError::not_happened)
    }

    /// Returns the results of [`TypedWatch::next`] as a stream. The stream never ends, not even after an error.
    pub fn into_stream(self) -> BoxStream<'static, Result<Option<P::Output>, AgentError>>
    where
        Self: Send + 'static,
    {
        stream::unfold(self, async |mut watch| Some((watch.next().await, watch))).boxed()
    }
}
