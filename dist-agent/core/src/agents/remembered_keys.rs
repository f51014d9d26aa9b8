//! Asks a shard whether it remembers an idempotency key, or when it will have room to remember that key. These are only
//! queries: they never run the request that the idempotency key belongs to.

use std::time::Duration;

use dist_agent_api::RefusalReason;
use raft_kv::{KeyedValue, Keyspace, KvError};

use crate::error::cause::Cause;
use crate::error::{AgentError, IdempotencyKey};

impl IdempotencyKey {
    /// Whether the shard remembers a request with the idempotency key `self`. The parameter `key` names the request's
    /// target, an agent or a value in `keyspace`. Returns `false` if the shard does not answer.
    pub(crate) fn is_remembered<K: KeyedValue>(
        &self,
        keyspace: &Keyspace<K>,
        key: &str,
        timeout: Duration,
    ) -> impl Future<Output = bool> + use<K> {
        let wait = self.ask_for_room(keyspace, key).timeout(timeout);
        async move { wait.await == Ok(None) }
    }

    /// Returns the error for a request that was refused because its target had no room to remember this idempotency
    /// key. The parameter `key` names that target, an agent or a value in `keyspace`. To get the retry delay, this
    /// method asks the shard how long it will take until there is room.
    #[doc(hidden)]
    pub fn no_room<K: KeyedValue>(
        &self,
        keyspace: &Keyspace<K>,
        key: &str,
        timeout: Duration,
    ) -> impl Future<Output = AgentError> + use<K> {
        let wait = self.ask_for_room(keyspace, key).timeout(timeout);
        async move {
            let Ok(wait) = wait.await else { return KvError::TooManyClients.into() };
            let retry_after = wait.unwrap_or_default().max(Duration::from_millis(1));
            let error =
                AgentError::Overloaded { reason: KvError::TooManyClients.to_string(), retry_after, cause: None };
            error.because(Cause::Refused(RefusalReason::IdempotencyKeys))
        }
    }
}
