//! Watches one key. After each write to the key, the watch runs a query again and returns the new answer.

use std::time::Duration;

use tokio::time::Instant;

use super::{Keyspace, check_key};
use crate::error::KvError;
use crate::keyed_value::KeyedValue;
use crate::routing::dispatcher::WaitForChange;
use crate::routing::request::{DEFAULT_TIMEOUT, TimeLimit};
use crate::shard::{Shard, ShardAnswer, ShardQuery};

/// How long a shard's leader waits for a change before it returns the unchanged answer. Even an unchanged answer is
/// useful: it confirms that the answering node is still the leader.
const MAX_WAIT: Duration = Duration::from_secs(30);

/// How long a watch pauses after an answer that changed only because time has passed, without a write.
const DRIFT_PAUSE: Duration = Duration::from_millis(250);

/// Watches one key: see [`Keyspace::watch`].
pub struct Watch<K: KeyedValue> {
    keyspace: Keyspace<K>,
    key: String,
    query: ShardQuery<K::Query>,
    /// A hash of the last answer and of the value's version; `None` before the first answer.
    last_fingerprint: Option<u64>,
    /// The version of the value in the last answer.
    last_version: Option<u64>,
    /// The end of the pause after an answer that changed without a write. Such an answer depends on the time, and may
    /// change constantly.
    paused_until: Option<Instant>,
}

/// The state of a watched key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WatchedKey<A> {
    /// The answer to the query, and the version of the value; `None` if the key has no value.
    pub value: Option<(A, u64)>,
}

impl<K: KeyedValue> Keyspace<K> {
    /// Watches a key: [`Watch::next`] returns the answer to the query now, and again after each write. A watch costs
    /// only one pending request at the leader of the key's shard.
    pub fn watch(&self, key: &str, query: K::Query) -> Result<Watch<K>, KvError> {
        check_key(key)?;
        let (keyspace, key) = (self.clone(), key.to_owned());
        let query = ShardQuery::Get { key: key.clone(), query };
        Ok(Watch { keyspace, key, query, last_fingerprint: None, last_version: None, paused_until: None })
    }
}

impl<K: KeyedValue> Watch<K> {
    /// Waits until the key has been written since the last call, then runs the query as a linearizable read and returns
    /// its answer. The first call does not wait for a write. If the query's answer depends on the time, the answer can
    /// change without a write. Such changes are returned too, at most every 250 ms.
    ///
    /// If several writes follow each other quickly, you may see only the last one. The watch continues if the shard
    /// elects a new leader, or if the key moves to another shard. After an error, call this method again. The method is
    /// cancel safe: if you drop its future, the next call still returns the answer for the latest write.
    pub async fn next(&mut self) -> Result<WatchedKey<K::Answer>, KvError> {
        if let Some(end) = self.paused_until {
            tokio::time::sleep_until(end).await;
        }
        loop {
            let read = |answer| match answer {
                ShardAnswer::Got { answer, version } => Ok(WatchedKey { value: Some((answer, version)) }),
                ShardAnswer::NotFound => Ok(WatchedKey { value: None }),
                other => Err(other.into()),
            };
            let (keyspace, limit) = (&self.keyspace, TimeLimit::new(DEFAULT_TIMEOUT + MAX_WAIT));
            let until = self.last_fingerprint.map(|known| WaitForChange { known, wait: MAX_WAIT });
            let target = keyspace.target(&self.key);
            let asked = keyspace.dispatcher.query_until::<Shard<K>, _>(target, &self.query, until, limit, read);
            let (seen, fingerprint) = asked.await?;
            if self.last_fingerprint.replace(fingerprint) != Some(fingerprint) {
                let version = seen.value.as_ref().map(|(_, version)| *version);
                let is_drifting = version.is_some() && version == self.last_version;
                self.paused_until = is_drifting.then(|| Instant::now() + DRIFT_PAUSE);
                self.last_version = version;
                return Ok(seen);
            }
        }
    }
}

impl<K: KeyedValue> std::fmt::Debug for Watch<K> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Watch").field("keyspace", &self.keyspace.name).field("key", &self.key).finish_non_exhaustive()
    }
}
