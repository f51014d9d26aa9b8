//! Sends a query to one key, and waits if a transaction has locked that key.

use bytes::Bytes;
use rafted_value::encoded::answer_fingerprint;
use rafted_value::error::NotHappened;
use rafted_value::{decode, encode_to_vec};

use super::Keyspace;
use crate::error::{KvError, malformed};
use crate::forms::TRANSACTIONS;
use crate::keyed_value::KeyedValue;
use crate::routing::dispatcher::{Reading, unpack};
use crate::routing::request::TimeLimit;
use crate::shard::{Moved, Read, Shard, ShardAnswer, ShardQuery, WaitsFor};

/// The answer and the version of a key, if it has a value, and the shard's encoded answer.
type Found<K> = (Got<K>, Bytes);
type Got<K> = Option<(<K as KeyedValue>::Answer, u64)>;

impl<K: KeyedValue> Keyspace<K> {
    /// Returns the message for a query. At a lock, a `Get` only polls, so it may miss the gaps between many locks.
    pub(super) fn query_of(&self, key: &str, query: K::Query, waits_for: WaitsFor) -> ShardQuery<K::Query> {
        match K::TRANSACTIONS.is_some() && TRANSACTIONS.is_open(self.dispatcher.forms()) {
            true => ShardQuery::Read(Box::new(Read { key: key.to_owned(), waits_for, query })),
            false => ShardQuery::Get { key: key.to_owned(), query },
        }
    }

    pub(super) async fn get(
        &self,
        key: &str,
        query: &ShardQuery<K::Query>,
        reading: Reading,
        limit: TimeLimit,
    ) -> Result<Found<K>, KvError> {
        match self.dispatcher.query_by::<Shard<K>, _>(self.target(key), query, reading, limit, Self::unpack).await? {
            (Ok(found), bytes) => Ok((found, bytes)),
            (Err(attempt), bytes) => Box::pin(self.get_after_lock(query, attempt, bytes, limit)).await,
        }
    }

    /// Repeats a query until the lock of `attempt` has ended. The shard answers as soon as that happens.
    async fn get_after_lock(
        &self,
        query: &ShardQuery<K::Query>,
        attempt: u128,
        locked: Bytes,
        limit: TimeLimit,
    ) -> Result<Found<K>, KvError> {
        // A user's query need not implement `Clone`.
        let copy = encode_to_vec(query).and_then(|bytes| decode(&bytes)).map_err(malformed)?;
        let ShardQuery::<K::Query>::Read(mut read) = copy else { return Err(super::mismatch()) };
        read.waits_for = WaitsFor::Only(attempt);
        let (key, query, known) = (read.key.clone(), ShardQuery::Read(read), answer_fingerprint(&locked));
        // The last tenth of the time is left unused, so that the error names the lock instead of a timeout.
        while limit.left() > limit.timeout / 10 {
            let reading = Reading::Changed { known, wait: limit.attempt_timeout() / 2 };
            let asked =
                self.dispatcher.query_by::<Shard<K>, _>(self.target(&key), &query, reading, limit, Self::unpack);
            if let (Ok(found), bytes) = asked.await? {
                return Ok((found, bytes));
            }
        }
        let reason = format!(
            "a transaction has locked the key {key:?} for {:?}; retry, and check that all shards have a majority",
            limit.timeout
        );
        Err(NotHappened::Stopped { group: self.group_of(&key).unwrap_or_default().to_string(), reason }.into())
    }

    fn unpack(answer: ShardAnswer<K::Answer>) -> Result<Result<Got<K>, u128>, Moved> {
        let unpack = unpack! {
            ShardAnswer::Got { answer, version } => Ok(Some((answer, version))),
            ShardAnswer::NotFound => Ok(None),
            ShardAnswer::Locked(attempt) => Err(*attempt),
        };
        unpack(answer)
    }
}
