//! Watches one key. After each write to the key, the watch runs a query again and returns the new answer.

use std::time::Duration;

use futures_util::stream::{self, BoxStream, StreamExt};
use tokio::time::Instant;

use super::subscription::{MAX_WAIT, Subscription};
use super::{Keyspace, check_key};
use crate::error::KvError;
use crate::keyed_value::KeyedValue;
use crate::routing::dispatcher::Reading;
use crate::routing::request::{DEFAULT_TIMEOUT, TimeLimit};
use crate::shard::{ShardQuery, WaitsFor};

/// An answer that depends on the time can change without a write. So a watch also reads after a pause, which is this
/// long if the last answer has changed in that way.
const DRIFT_PAUSE: Duration = Duration::from_millis(250);
/// The pause after an answer to a write.
const WRITE_PAUSE: Duration = Duration::from_secs(1);
/// After each unchanged answer, the pause grows by this factor, up to [`MAX_WAIT`].
const PAUSE_GROWTH: u32 = 4;

/// Watches one key: see [`Keyspace::watch`].
pub struct Watch<K: KeyedValue> {
    keyspace: Keyspace<K>,
    key: String,
    query: ShardQuery<K::Query>,
    subscription: Subscription<K>,
    /// A hash of the last answer and of the value's version; `None` before the first answer.
    last_fingerprint: Option<u64>,
    /// The version of the value in the last answer.
    last_version: Option<u64>,
    /// When to read without a write; `None` if the key has no value, or if a read is already due.
    check_at: Option<Instant>,
    pause: Duration,
}

/// The state of a watched key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WatchedKey<A> {
    /// The answer to the query, and the version of the value; `None` if the key has no value.
    pub value: Option<(A, u64)>,
}

impl<K: KeyedValue> Keyspace<K> {
    /// Watches a key: [`Watch::next`] returns the answer to the query now, and again after each write. All watches of a
    /// process share one pending request for each shard, and a write wakes only the watches of its key.
    pub fn watch(&self, key: &str, query: K::Query) -> Result<Watch<K>, KvError> {
        check_key(key)?;
        let (keyspace, key) = (self.clone(), key.to_owned());
        let query = self.query_of(&key, query, WaitsFor::Any);
        Ok(Watch {
            subscription: self.subscribe(&key),
            keyspace,
            key,
            query,
            last_fingerprint: None,
            last_version: None,
            check_at: None,
            pause: WRITE_PAUSE,
        })
    }
}

impl<K: KeyedValue> Watch<K> {
    /// Waits until the key has been written since the last call, then runs the query as a linearizable read and returns
    /// its answer. The first call does not wait for a write. If the query's answer depends on the time, the answer can
    /// change without a write. Such changes are returned too, at most every 250 ms, and at the latest after 30 s.
    ///
    /// If several writes follow each other quickly, you may see only the last one. The watch continues if the shard
    /// elects a new leader, or if the key moves to another shard. After an error, call this method again. The method is
    /// cancel safe: if you drop its future, the next call still returns the answer for the latest write.
    pub async fn next(&mut self) -> Result<WatchedKey<K::Answer>, KvError> {
        loop {
            let change = match self.check_at {
                Some(check_at) => tokio::time::timeout_at(check_at, self.subscription.changed()).await,
                None => Ok(self.subscription.changed().await),
            };
            let Ok(change) = change else {
                self.check_at = None;
                self.subscription.recheck();
                continue;
            };
            let (keyspace, key, query) = (&self.keyspace, &self.key, &self.query);
            let ask = || keyspace.get(key, query, Reading::Latest, TimeLimit::new(DEFAULT_TIMEOUT + MAX_WAIT));
            let (value, encoded) = change?.read(ask).await?;
            let fingerprint = rafted_value::encoded::answer_fingerprint(&encoded);
            let is_new = self.last_fingerprint.replace(fingerprint) != Some(fingerprint);
            let version = value.as_ref().map(|(_, version)| *version);
            self.pause = match (is_new, version == self.last_version) {
                (false, _) => MAX_WAIT.min(self.pause * PAUSE_GROWTH),
                (true, true) => DRIFT_PAUSE,
                (true, false) => WRITE_PAUSE,
            };
            (self.last_version, self.check_at) = (version, version.map(|_| Instant::now() + self.pause));
            if is_new {
                return Ok(WatchedKey { value });
            }
        }
    }

    /// Returns the results of [`Watch::next`] as a stream. The stream never ends, not even after an error.
    pub fn into_stream(self) -> BoxStream<'static, Result<WatchedKey<K::Answer>, KvError>> {
        stream::unfold(self, async |mut watch| Some((watch.next().await, watch))).boxed()
    }
}

impl<K: KeyedValue> std::fmt::Debug for Watch<K> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Watch").field("keyspace", &self.keyspace.name).field("key", &self.key).finish_non_exhaustive()
    }
}
