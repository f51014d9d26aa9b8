//! Dispatches hook calls to modules (agent types). A *hook* is code that runs after a command or timeout is committed.
//! Users register one hook per module, but the raft-kv keyspace that stores the agents has a single hook for all keys.
//! That single hook looks up the agent's module, and calls the user's hook for that module.

use std::sync::Arc;

use raft_kv::{KeyEvent, KeyedHook};

use crate::agent::hook::RanBytes;
use crate::id::AgentId;
use crate::released::command::AgentCommand;
use crate::state_machine::registry::Registry;
use crate::stored::message::{AgentCell, AgentReply};

/// The hook of the keyspace of agents.
pub(crate) struct HookAdapter {
    registry: Arc<Registry>,
}

impl HookAdapter {
    pub(crate) fn new(registry: Arc<Registry>) -> Self {
        Self { registry }
    }

    async fn dispatch(&self, key: &KeyEvent<'_, AgentCell>, ran: RanBytes<'_>) {
        let Ok(id) = AgentId::from_stored(key.key) else { return };
        let Some(hook) = self.registry.hook(id.module()) else { return };
        if let RanBytes::Command { version, command, .. } = ran
            && self.registry.jobs.requested_by(&id, (version, command)).is_some()
        {
            return;
        }
        let (before, after) = (key.before.and_then(AgentCell::stored), key.after.and_then(AgentCell::stored));
        if let Err(error) = hook.ran(&id, before, after, ran).await {
            tracing::warn!(%id, ?error, "hook was not called: the state, command or reply of its agent cannot be read");
        }
    }
}

impl KeyedHook<AgentCell> for HookAdapter {
    async fn command_ran(&self, key: &KeyEvent<'_, AgentCell>, command: &AgentCommand, reply: &AgentReply) {
        // The query of a batch has no version.
        let Some(command) = command.called().filter(|command| command.version != 0) else { return };
        let reply = match reply {
            AgentReply::Ran { reply, .. } => reply,
            // A caller's refused command has not run, even if its idempotency key is remembered.
            AgentReply::Declined(reply) if command.origin.is_some_and(|origin| origin.hops > 0) => reply,
            _ => return,
        };
        self.dispatch(key, RanBytes::Command { version: command.version, command: &command.command, reply }).await;
    }

    async fn timeout_ran(&self, key: &KeyEvent<'_, AgentCell>) {
        // An agent without a state has already ended. Its timer then runs no handler, and only deletes leftover data,
        // so the hook is not called. A step of a rewind runs no handler either.
        if key.before.is_some_and(|cell| cell.state.is_some() && cell.rewinding().is_none()) {
            self.dispatch(key, RanBytes::Timeout).await;
        }
    }
}
