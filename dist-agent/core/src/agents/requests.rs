//! Typed requests to one agent. Each request is a builder, which sends the request when you await it.

use std::any::Any;
use std::fmt;
use std::marker::PhantomData;
use std::time::Duration;

use quota::Rate;
use rafted_value::{awaited, deadline_in, encode_to_vec};
use tokio::time::Instant;

use super::batch::{BatchCall, Calls, ReadResults};
use super::command_execution::CommandExecution;
use super::querying::QueryOptions;
use super::replies::{OfMethod, Whole, count_refusal, result_of};
use super::{AgentWatch, Agents, Cost, TypedWatch, UntypedAgents, malformed};
use crate::agent::Agent;
use crate::agent::listeners::Tells;
use crate::agent::methods::{Answers, TakesCommands, TakesQueries};
use crate::agent::module::{Module, module_of};
use crate::agents::listening::ListenRequest;
use crate::caller::Caller;
use crate::config::DEFAULT_TIMEOUT;
use crate::error::IdempotencyKeyError;
use crate::error::refused_call::RefusedCall;
use crate::error::{AgentError, IdempotencyKey};
use crate::id::AgentId;
use crate::stored::listeners::feed::Position;

/// A handle to one agent of type `A`. The agent does not have to exist. Clones are cheap.
pub struct AgentHandle<A> {
    agents: Agents,
    id: AgentId,
    agent: PhantomData<fn() -> A>,
}

impl<A: Agent> AgentHandle<A> {
    pub(super) fn new(agents: Agents, id: AgentId) -> Self {
        Self { agents, id, agent: PhantomData }
    }

    /// The address of the agent.
    pub fn id(&self) -> &AgentId {
        &self.id
    }

    /// Runs a command once. If the agent does not exist and the command sets a state, the agent is created. The reply
    /// arrives when the command is durable on a majority of the replicas. Await the returned request to send it. You
    /// can set a [`timeout`](AgentCommandRequest::timeout) on it first.
    pub fn command(&self, command: A::Command) -> AgentCommandRequest<A> {
        TakesCommands::take::<_, (), (), ()>(self, command, Some)
    }

    /// Watches the agent: [`TypedWatch::next`] returns the answer to this query now, and again after each change.
    pub fn watch(&self, query: &A::Query) -> Result<TypedWatch<A>, AgentError> {
        Ok(TypedWatch::new(self.watch_bytes(query)?, Whole))
    }

    fn watch_bytes(&self, query: &A::Query) -> Result<AgentWatch, AgentError> {
        let query = encode_to_vec(query).map_err(|error| malformed(&self.id, error.to_string()))?;
        Ok(AgentWatch::new(&self.agents, &self.id, module_of::<A>(), Some(query)))
    }

    /// Runs a query as a linearizable read. A query never creates the agent. Await the returned request to send it. You
    /// can set a [`timeout`](AgentQueryRequest::timeout) or a [`max_age`](AgentQueryRequest::max_age) on it first.
    pub fn query(&self, query: A::Query) -> AgentQueryRequest<A> {
        TakesQueries::take(self, query, Some)
    }

    /// Ends the agent without running its code: deletes its state and its timers. A later command creates the agent
    /// again. Await the returned request to send it. You can set a [`timeout`](AgentEndRequest::timeout) on it first.
    ///
    /// The request waits until the agent's pending effects are carried out, and fails if the agent has dead letters.
    /// With [`force`](AgentEndRequest::force), it drops both.
    ///
    /// Returns [`AgentError::AgentNotFound`] if the agent has no state, waiting effects, dead letters or recent
    /// messages.
    pub fn end(&self) -> AgentEndRequest<A> {
        AgentEndRequest { handle: self.clone(), key: Ok(None), force: false, timeout: DEFAULT_TIMEOUT }
    }

    /// Erases the agent with its history, as [`Agents::erase`] does. Await the returned request to send it.
    pub fn erase(&self) -> AgentEraseRequest<A> {
        AgentEraseRequest { handle: self.clone(), force: false, timeout: DEFAULT_TIMEOUT }
    }
}

impl<A: Agent> TakesCommands<A> for AgentHandle<A> {
    type Output<R: 'static, T: 'static, E: 'static, F> = AgentCommandRequest<A, R>;

    fn take<R: 'static, T: 'static, E: 'static, F>(
        &self,
        command: A::Command,
        read: fn(A::Reply) -> Option<R>,
    ) -> Self::Output<R, T, E, F> {
        let (handle, caller) = (self.clone(), Caller::Program);
        let refused = RefusedCall::as_result::<R, T, E>;
        AgentCommandRequest {
            handle,
            command,
            read,
            refused,
            caller,
            key: Ok(None),
            rate: None,
            timeout: DEFAULT_TIMEOUT,
        }
    }
}

impl<A> Answers for AgentHandle<A> {}

impl<A: Agent> TakesQueries<A> for AgentHandle<A> {
    type Output<R: 'static> = AgentQueryRequest<A, R>;

    fn take<R: 'static>(&self, query: A::Query, read: fn(A::Answer) -> Option<R>) -> Self::Output<R> {
        let options =
            QueryOptions { caller: Caller::Program, rate: None, max_age: Duration::ZERO, timeout: DEFAULT_TIMEOUT };
        AgentQueryRequest { handle: self.clone(), query, read, options }
    }
}

impl<A: Tells> AgentHandle<A> {
    /// Listens to the messages that the agent sends with [`Outcome::tell`](crate::Outcome::tell). The agent does not
    /// have to exist yet. Await the returned request to get the [`Listener`](crate::Listener).
    ///
    /// With `None`, the listener gets all messages that the agent sends from now on. With a [`Position`], it gets the
    /// messages after that position. [`Position::START`] begins at the oldest message that the agent keeps.
    ///
    /// All listeners of one agent in this process share a single request to the agent's shard.
    pub fn listen(&self, after: Option<Position>) -> ListenRequest<A> {
        let Self { agents, id, agent } = self.clone();
        ListenRequest { agents, id, after, timeout: DEFAULT_TIMEOUT, agent }
    }
}

impl<A> Clone for AgentHandle<A> {
    fn clone(&self) -> Self {
        Self { agents: self.agents.clone(), id: self.id.clone(), agent: PhantomData }
    }
}

impl<A> fmt::Debug for AgentHandle<A> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "AgentHandle({})", self.id)
    }
}

/// A command that is sent when it is awaited.
#[must_use = "a command is sent when it is awaited"]
pub struct AgentCommandRequest<A: Agent, R = <A as Agent>::Reply> {
    handle: AgentHandle<A>,
    command: A::Command,
    read: fn(A::Reply) -> Option<R>,
    /// Turns the refusal of an atomic call into the method's own `Err`, if the types agree.
    refused: fn(&RefusedCall, &dyn Module) -> Option<R>,
    caller: Caller,
    key: Result<Option<IdempotencyKey>, IdempotencyKeyError>,
    rate: Option<Rate>,
    timeout: Duration,
}

impl<A: Agent, R> AgentCommandRequest<A, R> {
    /// Sets the timeout for the request, including all retries. The default is [`DEFAULT_TIMEOUT`].
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    /// Applies this rate limit instead of the quota's rate limit. The limit covers the requests from this process to
    /// this agent; see [`Agents::check_rate`].
    pub fn rate_limit(mut self, rate: Rate) -> Self {
        self.rate = Some(rate);
        self
    }

    /// Names the command, such as `order-4711`, so that it runs once, whichever process sends it again within a day. Pass
    /// a text, or an [`IdempotencyKey`], which has options. If the text is no valid key, the command fails.
    pub fn run_once(mut self, key: impl TryInto<IdempotencyKey, Error: Into<IdempotencyKeyError>>) -> Self {
        self.key = key.try_into().map(Some).map_err(Into::into);
        self
    }

    /// Sets the caller that the handler sees. The default is [`Caller::Program`]. Use this if your code passes on the
    /// request of a client that it has authenticated. The key of [`run_once`](Self::run_once) then belongs to that
    /// caller.
    pub fn on_behalf_of(mut self, caller: Caller) -> Self {
        self.caller = caller;
        self
    }

    async fn run(self) -> Result<R, AgentError> {
        let AgentHandle { agents, id, .. } = &self.handle;
        let deadline = deadline_in(self.timeout);
        let command = encode_to_vec(&self.command).map_err(|error| malformed(id, error.to_string()))?;
        let key = self.key.map_err(|error| malformed(id, error.to_string()))?;
        UntypedAgents::new(agents)
            .check_admission(id, self.rate, Cost::Command, self.timeout)
            .await
            .inspect_err(count_refusal)?;
        let left = deadline.saturating_duration_since(Instant::now());
        let reply = CommandExecution::new(&agents.inner, (id, module_of::<A>()), command, key, left)
            .sent_by(self.caller)
            .run()
            .await;
        if let Err(AgentError::CallRefused(call)) = &reply
            && let Some(result) = (self.refused)(call, agents.inner.registered(&call.agent).unwrap_or(module_of::<A>()))
        {
            return Ok(result);
        }
        result_of(&reply.inspect_err(count_refusal)?, self.read).map_err(AgentError::unknown)
    }
}

impl<A: Agent, R: Any> Calls for AgentCommandRequest<A, R> {
    type Output = R;

    fn add_to(self, calls: &mut Vec<BatchCall>) -> Result<ReadResults<R>, AgentError> {
        if !matches!(self.key, Ok(None)) {
            return Err(malformed(&self.handle.id, "a call of a batch has `run_once`: set it on the batch".to_owned()));
        }
        BatchCall::command(self.handle.id, module_of::<A>(), self.caller, Vec::new(), false).add(
            calls,
            &self.command,
            self.read,
        )
    }
}

impl<A: Agent, R: Any> Calls for AgentQueryRequest<A, R> {
    type Output = R;

    fn add_to(self, calls: &mut Vec<BatchCall>) -> Result<ReadResults<R>, AgentError> {
        BatchCall::query(self.handle.id, module_of::<A>(), self.options.caller, Vec::new()).add(
            calls,
            &self.query,
            self.read,
        )
    }
}

awaited!(AgentCommandRequest<A: Agent, R: Any> => Result<R, AgentError>);

/// A query that is sent when it is awaited.
#[must_use = "a query is sent when it is awaited"]
pub struct AgentQueryRequest<A: Agent, R = <A as Agent>::Answer> {
    handle: AgentHandle<A>,
    query: A::Query,
    read: fn(A::Answer) -> Option<R>,
    options: QueryOptions,
}

impl<A: Agent, R> AgentQueryRequest<A, R> {
    /// Watches the answer instead of reading it once: `room.latest().watch()?`. See [`AgentHandle::watch`].
    pub fn watch(self) -> Result<TypedWatch<A, OfMethod<A, R>>, AgentError> {
        let watch = self.handle.watch_bytes(&self.query)?.on_behalf_of(self.options.caller);
        Ok(TypedWatch::new(watch, OfMethod(self.read)))
    }

    /// Sets the timeout for the request, including all retries. The default is [`DEFAULT_TIMEOUT`].
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.options.timeout = timeout;
        self
    }

    /// Applies this rate limit instead of the quota's rate limit. The limit covers the requests from this process to
    /// this agent; see [`Agents::check_rate`].
    pub fn rate_limit(mut self, rate: Rate) -> Self {
        self.options.rate = Some(rate);
        self
    }

    /// Sets the caller that the query sees. The default is [`Caller::Program`]. An `#[internal]` query is refused for
    /// clients and users.
    pub fn on_behalf_of(mut self, caller: Caller) -> Self {
        self.options.caller = caller;
        self
    }

    /// Allows an answer that is up to `max_age` old. The answer reflects every command that was acknowledged at least
    /// `max_age` before the request. Any replica of the agent may answer, and this node's replica is asked first. So
    /// the answer may be older than the answer to an earlier query. The default is zero, which means linearizable.
    pub fn max_age(mut self, max_age: Duration) -> Self {
        self.options.max_age = max_age;
        self
    }

    /// Sends the query, and returns `None` instead of an error if the agent does not exist:
    /// `city.events().optional().await?.unwrap_or_default()`.
    pub async fn optional(self) -> Result<Option<R>, AgentError>
    where
        R: Any,
    {
        match self.await {
            Err(error) if error.is_not_found() => Ok(None),
            answer => answer.map(Some),
        }
    }

    async fn run(self) -> Result<R, AgentError> {
        let AgentHandle { agents, id, .. } = &self.handle;
        let query = encode_to_vec(&self.query).map_err(|error| malformed(id, error.to_string()))?;
        let answer = UntypedAgents::new(agents)
            .admit_and_query(id, module_of::<A>(), query, self.options)
            .await
            .inspect_err(count_refusal)?;
        result_of(&answer, self.read).map_err(AgentError::not_happened)
    }
}

awaited!(AgentQueryRequest<A: Agent, R: Any> => Result<R, AgentError>);

/// A request to end an agent, which is sent when it is awaited. Rate limits do not apply to it.
#[must_use = "the agent is ended when the request is awaited"]
pub struct AgentEndRequest<A: Agent> {
    handle: AgentHandle<A>,
    key: Result<Option<IdempotencyKey>, IdempotencyKeyError>,
    force: bool,
    timeout: Duration,
}

impl<A: Agent> AgentEndRequest<A> {
    /// Drops the agent's pending effects and dead letters, which would otherwise prevent the deletion.
    pub fn force(mut self) -> Self {
        self.force = true;
        self
    }

    /// Sets the timeout for the request, including all retries. The default is [`DEFAULT_TIMEOUT`].
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    /// Sets an idempotency key. If the request is sent again, it returns its first result. Such a retry does not end an
    /// agent that was created in the meantime.
    pub fn run_once(mut self, key: impl TryInto<IdempotencyKey, Error: Into<IdempotencyKeyError>>) -> Self {
        self.key = key.try_into().map(Some).map_err(Into::into);
        self
    }

    async fn run(self) -> Result<(), AgentError> {
        let key = self.key.map_err(|error| malformed(&self.handle.id, error.to_string()))?;
        UntypedAgents::new(&self.handle.agents).end(&self.handle.id, key, self.force, self.timeout).await
    }
}

awaited!(AgentEndRequest<A: Agent> => Result<(), AgentError>);

/// A request to erase an agent, which is sent when it is awaited. Rate limits do not apply to it.
#[must_use = "the agent is erased when the request is awaited"]
pub struct AgentEraseRequest<A: Agent> {
    handle: AgentHandle<A>,
    force: bool,
    timeout: Duration,
}

impl<A: Agent> AgentEraseRequest<A> {
    /// Sets the timeout for the request, including the wait for pending effects. The default is [`DEFAULT_TIMEOUT`].
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    /// Drops the agent's pending effects and dead letters, which would otherwise prevent the erasure.
    pub fn force(mut self) -> Self {
        self.force = true;
        self
    }

    async fn run(self) -> Result<(), AgentError> {
        self.handle.agents.erase(&self.handle.id, self.force, self.timeout).await
    }
}

awaited!(AgentEraseRequest<A: Agent> => Result<(), AgentError>);
