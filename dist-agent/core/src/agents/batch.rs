//! Atomic batches: commands and queries for several agents, which run as one transaction.

use std::any::Any;
use std::time::Duration;

use rafted_value::{Wire, deadline_in, encode_to_vec};
use tokio::time::Instant;

pub use super::command_execution::BatchCall;
use super::command_execution::run_batch;
use super::replies::{count_refusal, result_of};
use super::{Agents, Cost, UntypedAgents};
use crate::agent::module::Module;
use crate::caller::Caller;
use crate::config::DEFAULT_TIMEOUT;
use crate::error::{AgentError, IdempotencyKey, IdempotencyKeyError};
use crate::id::AgentId;

impl BatchCall {
    /// Returns a command in the module's newest format. With `if_exists`, it creates no agent.
    pub fn command(id: AgentId, module: &'static dyn Module, caller: Caller, bytes: Vec<u8>, if_exists: bool) -> Self {
        Self { id, module, caller, bytes, is_query: false, if_exists }
    }

    /// Returns a query in the module's newest format.
    pub fn query(id: AgentId, module: &'static dyn Module, caller: Caller, bytes: Vec<u8>) -> Self {
        Self { is_query: true, ..Self::command(id, module, caller, bytes, false) }
    }

    /// Encodes `message` as the bytes of this call, and adds it to `calls`. `read` extracts the result of its method.
    pub(crate) fn add<T: Wire, R: 'static>(
        self,
        calls: &mut Vec<Self>,
        message: &impl Wire,
        read: fn(T) -> Option<R>,
    ) -> Result<ReadResults<R>, AgentError> {
        let bytes =
            encode_to_vec(message).map_err(|error| AgentError::malformed(self.id.module(), error.to_string()))?;
        calls.push(Self { bytes, ..self });
        Ok(Box::new(move |results| result_of(&results.next().unwrap_or_default(), read).map_err(AgentError::unknown)))
    }
}

/// Takes the results of some calls from those of their batch.
pub type ReadResults<T> = Box<dyn FnOnce(&mut dyn Iterator<Item = Vec<u8>>) -> Result<T, AgentError> + Send>;

/// The calls of an atomic batch: a command or query that is not awaited, or a tuple or a `Vec` of such calls.
pub trait Calls {
    /// The results, in the same shape.
    type Output: Any;

    /// Adds the encoded calls to a batch.
    fn add_to(self, calls: &mut Vec<BatchCall>) -> Result<ReadResults<Self::Output>, AgentError>;
}

impl<C: Calls> Calls for Vec<C> {
    type Output = Vec<C::Output>;

    fn add_to(self, calls: &mut Vec<BatchCall>) -> Result<ReadResults<Self::Output>, AgentError> {
        let all = self.into_iter().map(|one| one.add_to(calls)).collect::<Result<Vec<_>, _>>()?;
        Ok(Box::new(move |results| all.into_iter().map(|read| read(results)).collect()))
    }
}

macro_rules! tuples {
    ($(($($name:ident $at:tt),*))*) => {$(
        impl<$($name: Calls),*> Calls for ($($name,)*) {
            type Output = ($($name::Output,)*);

            fn add_to(self, calls: &mut Vec<BatchCall>) -> Result<ReadResults<Self::Output>, AgentError> {
                let all = ($(self.$at.add_to(calls)?,)*);
                Ok(Box::new(move |results| Ok(($((all.$at)(results)?,)*))))
            }
        }
    )*};
}

tuples!((A 0, B 1) (A 0, B 1, C 2) (A 0, B 1, C 2, D 3) (A 0, B 1, C 2, D 3, E 4) (A 0, B 1, C 2, D 3, E 4, F 5));

/// An atomic batch that is sent when it is awaited.
#[must_use = "a batch is sent when it is awaited"]
pub struct AtomicRequest<T> {
    agents: Agents,
    calls: Vec<BatchCall>,
    read: Result<ReadResults<T>, AgentError>,
    key: Result<Option<IdempotencyKey>, IdempotencyKeyError>,
    timeout: Duration,
}

impl Agents {
    /// Runs up to 128 commands and queries of one tenant as a transaction, in the given order:
    /// `let (a, b) = agents.atomically((ann.balance(), bob.balance())).await?`. The queries see all agents at the same
    /// moment, and cost as much as commands.
    ///
    /// If a method returns `Err`, fails, or finds no agent, no agent changes, and you get
    /// [`AgentError::CallRefused`]. So each `Result` of a batch that succeeds is `Ok`.
    pub fn atomically<C: Calls>(&self, calls: C) -> AtomicRequest<C::Output> {
        let mut encoded = Vec::new();
        let read = calls.add_to(&mut encoded);
        AtomicRequest { agents: self.clone(), calls: encoded, read, key: Ok(None), timeout: DEFAULT_TIMEOUT }
    }
}

impl<T> AtomicRequest<T> {
    /// Sets the timeout for the batch, including all retries. The default is [`DEFAULT_TIMEOUT`].
    pub fn timeout(self, timeout: Duration) -> Self {
        Self { timeout, ..self }
    }

    /// Names the batch, so that it runs once. A retry must have the same calls in the same order.
    pub fn run_once(self, key: impl TryInto<IdempotencyKey, Error: Into<IdempotencyKeyError>>) -> Self {
        Self { key: key.try_into().map(Some).map_err(Into::into), ..self }
    }

    async fn run(self) -> Result<T, AgentError> {
        let (read, module) = (self.read?, self.calls.first().map_or("", |call| call.id.module()));
        let key = self.key.map_err(|error| AgentError::malformed(module, error.to_string()))?;
        let (results, _) = UntypedAgents::new(&self.agents).atomically(&self.calls, key, None, self.timeout).await;
        read(&mut results.inspect_err(count_refusal)?.into_iter())
    }
}

rafted_value::awaited!(AtomicRequest<T: Any> => Result<T, AgentError>);

impl UntypedAgents<'_> {
    /// Applies the rate limits, and runs a batch. Returns its encoded results, and whether `key` has remembered them.
    pub async fn atomically(
        self,
        calls: &[BatchCall],
        key: Option<IdempotencyKey>,
        rate: Option<quota::Rate>,
        timeout: Duration,
    ) -> (Result<Vec<Vec<u8>>, AgentError>, bool) {
        let deadline = deadline_in(timeout);
        let left = || deadline.saturating_duration_since(Instant::now());
        for call in calls {
            let cost = if call.is_query { Cost::Query } else { Cost::Command };
            if let Err(error) = self.check_admission(&call.id, rate, cost, left()).await {
                return (Err(error), false);
            }
        }
        if calls.is_empty() { (Ok(Vec::new()), false) } else { run_batch(&self.agents.inner, calls, key, left()).await }
    }

    /// Returns the code of an agent's module.
    pub fn module_of(self, id: &AgentId) -> Result<&'static dyn Module, AgentError> {
        self.agents.inner.registered(id)
    }
}
