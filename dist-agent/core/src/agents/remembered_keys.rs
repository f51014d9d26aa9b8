//! Asks a shard whether it remembers an idempotency key, or when it will have room to remember that key. These are only
//! queries: they never run the request that the idempotency key belongs to.

use std::time::Duration;

use dist_agent_api::RefusalReason;
use raft_kv::{KeyedValue, Keyspace, KvError};

use crate::agents::nodes::Nodes;
use crate::error::cause::{Cause, RequestError};
use crate::error::{AgentError, IdempotencyKey};
use crate::forms::LASTING_KEYS_FORMS;

impl IdempotencyKey {
    /// Fails if the cluster cannot yet remember this idempotency key for as long as the caller has asked.
    #[doc(hidden)]
    pub async fn check_keep(&self, nodes: &Nodes, timeout: Duration) -> Result<(), RequestError> {
        if !self.is_kept_long() {
            return Ok(());
        }
        Box::pin(nodes.require_forms(LASTING_KEYS_FORMS, "keeping an idempotency key for more than 24 hours", timeout))
            .await
    }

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
    ) -> impl Future<Output = RequestError> + use<K> {
        let wait = self.ask_for_room(keyspace, key).timeout(timeout);
        async move {
            let Ok(wait) = wait.await else { return KvError::TooManyClients.into() };
            let retry_after = wait.unwrap_or_default().max(Duration::from_millis(1));
            let error = AgentError::Overloaded { reason: KvError::TooManyClients.to_string(), retry_after };
            error.because(Cause::Refused(RefusalReason::IdempotencyKeys))
        }
    }
}
