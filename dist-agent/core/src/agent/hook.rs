//! A hook is asynchronous code that the user provides. It runs on the leader of an agent's shard, after a command or
//! timeout of that agent is committed.

use std::marker::PhantomData;
use std::pin::Pin;
use std::sync::Arc;

use rafted_value::decode;

use crate::agent::Agent;
use crate::agent::versions::conversions::{read, read_command, read_reply};
use crate::id::AgentId;
use crate::stored::state::{HandlerError, StoredState, failed};

/// Code that runs after an agent has run a command or a timeout. Implement the methods that you need as plain
/// `async fn`s. Register the hook with [`AgentsBuilder::agent_with`](crate::AgentsBuilder::agent_with), or with
/// `NodeBuilder::agent_with` if your nodes have the HTTP interface.
///
/// A call to the hook can be lost if the process dies, if the leader changes, or if too many calls are queued. After a
/// leader change, the hook may also be called twice for the same command or timeout. For an action that must happen,
/// use an [`Effect`](crate::Effect).
pub trait AgentHook<A: Agent>: Send + Sync + 'static {
    /// Called after the agent has run `command` and returned `reply`. A refused command counts only if it is an effect.
    fn after_command(
        &self,
        id: &AgentId,
        change: &Change<A>,
        command: A::Command,
        reply: A::Reply,
    ) -> impl Future<Output = ()> + Send {
        let _ = (id, change, command, reply);
        async {}
    }

    /// Called after the agent's timeout handler has run. Also called when the agent was removed because it received no
    /// command for too long (`OnTick::Deactivate`).
    fn after_timeout(&self, id: &AgentId, change: &Change<A>) -> impl Future<Output = ()> + Send {
        let _ = (id, change);
        async {}
    }
}

/// The state of an agent before and after a command or timeout.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Change<A> {
    /// The state before; `None` if the agent did not exist.
    pub before: Option<A>,
    /// The state after; `None` if the agent no longer exists.
    pub after: Option<A>,
}

/// The event that a hook is called for: either an encoded command with its encoded reply, or a timeout.
pub(crate) enum RanBytes<'a> {
    Command { version: u32, command: &'a [u8], reply: &'a [u8] },
    Timeout,
}

/// A type-erased [`AgentHook`].
pub(crate) trait AnyHook: Send + Sync {
    fn ran<'a>(
        &'a self,
        id: &'a AgentId,
        before: Option<StoredState<'a>>,
        after: Option<StoredState<'a>>,
        ran: RanBytes<'a>,
    ) -> Pin<Box<dyn Future<Output = Result<(), HandlerError>> + Send + 'a>>;
}

struct TypedHook<A, H> {
    hook: H,
    agent: PhantomData<fn() -> A>,
}

impl<A: Agent, H: AgentHook<A>> AnyHook for TypedHook<A, H> {
    fn ran<'a>(
        &'a self,
        id: &'a AgentId,
        before: Option<StoredState<'a>>,
        after: Option<StoredState<'a>>,
        ran: RanBytes<'a>,
    ) -> Pin<Box<dyn Future<Output = Result<(), HandlerError>> + Send + 'a>> {
        Box::pin(async move {
            let change =
                Change { before: before.map(read::<A>).transpose()?, after: after.map(read::<A>).transpose()? };
            match ran {
                RanBytes::Command { version, command, reply } => {
                    let command = read_command::<A>(version, command).map_err(failed)?;
                    let reply = decode(&read_reply::<A>(reply.to_vec())?).map_err(failed)?;
                    self.hook.after_command(id, &change, command, reply).await;
                }
                RanBytes::Timeout => self.hook.after_timeout(id, &change).await,
            }
            Ok(())
        })
    }
}

pub(crate) fn erased<A: Agent>(hook: impl AgentHook<A>) -> Arc<dyn AnyHook> {
    Arc::new(TypedHook { hook, agent: PhantomData::<fn() -> A> })
}
