//! Ends the locks of transactions: for the process that runs one, and for the leader of a shard in which one is overdue.
//! Both may do so at the same time, because each command names its attempt, and can be repeated.
//! `shard/transactions.rs` describes the protocol.

use std::collections::BTreeMap;
use std::marker::PhantomData;
use std::sync::{Arc, Weak};
use std::time::Duration;

use checked_locks::Mutex;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use rafted_value::error::NotHappened;

use super::Route;
use super::dispatcher::{Dispatcher, MAX_SHARDS_AT_ONCE, Target, unpack};
use super::request::{DEFAULT_TIMEOUT, TimeLimit};
use crate::error::{KvError, malformed};
use crate::hash::KeyHash;
use crate::keyed_value::KeyedValue;
use crate::shard::{Attempt, Overdue, Settle, Settled, Shard, ShardCommand, ShardReply, Unlock};

/// Health reports a lock of this age, in ms.
const REPORTED_AGE_MS: u64 = 10_000;
const OVERLOAD_PAUSE: Duration = Duration::from_millis(10);
/// It is far below the first lease, after which a leader deletes a verdict itself.
const FORGET_DELAY: Duration = Duration::from_millis(100);

/// Sends the commands of transactions to one keyspace. They never reach a later keyspace with the same name.
pub(crate) struct Driver<K> {
    pub(crate) dispatcher: Arc<Dispatcher>,
    route: Arc<Route>,
    value: PhantomData<fn() -> K>,
}

impl<K: KeyedValue> Driver<K> {
    pub(crate) fn new(dispatcher: Arc<Dispatcher>, route: Arc<Route>) -> Self {
        Self { dispatcher, route, value: PhantomData }
    }

    pub(crate) fn target<'a>(&'a self, key: &'a str) -> Target<'a> {
        Target { keyspace: &self.route.name, id: Some(self.route.id), type_name: K::NAME, key, hash: KeyHash::of(key) }
    }

    /// Ends locks, that of the last key after all others. Returns whether all of them were still there.
    pub(crate) async fn unlock(&self, unlock: Unlock, limit: TimeLimit) -> Result<bool, KvError> {
        let Unlock { attempt, keys, commits, receipt } = unlock;
        let shard_of = |key: &String| self.route.shard(KeyHash::of(key)).map(|shard| shard.number);
        let (last, mut by_shard) = (keys.last().and_then(shard_of), BTreeMap::<_, Vec<_>>::new());
        keys.into_iter().for_each(|key| by_shard.entry(shard_of(&key)).or_default().push(key));
        let keys = by_shard.remove(&last).unwrap_or_default();
        if commits && is_planted!(UnlockRootFirst) {
            self.unlock_in_order(
                Unlock { attempt, keys: keys.clone(), commits, receipt: receipt.clone() },
                true,
                limit,
            )
            .await?;
        }
        let others = by_shard.into_values().map(|keys| Unlock { attempt, keys, commits, receipt: None });
        let others = Vec::from_iter(others.map(|unlock| self.unlock_in_order(unlock, true, limit)));
        let found: Vec<bool> = stream::iter(others).buffer_unordered(MAX_SHARDS_AT_ONCE).try_collect().await?;
        self.unlock_in_order(Unlock { attempt, keys, commits, receipt }, !found.contains(&false), limit).await
    }

    /// Deletes the verdict of an attempt whose locks have ended. The verdicts of one shard share a command, which the
    /// caller with the first of them sends after a delay. If that fails, the shard's leader deletes them.
    pub(crate) async fn forget_soon(&self, attempt: Attempt) {
        let (anchor, waiting) = (attempt.anchor, &self.dispatcher.verdicts);
        let shard = (self.route.id, self.route.shard(anchor).map(|shard| shard.number));
        let attempts = {
            let mut waiting = waiting.lock();
            if let Some(attempts) = waiting.get(&shard).and_then(Weak::upgrade) {
                return attempts.lock().push(attempt);
            }
            let attempts = Arc::new(Mutex::new(vec![attempt]));
            waiting.insert(shard, Arc::downgrade(&attempts));
            attempts
        };
        tokio::time::sleep(FORGET_DELAY).await;
        waiting.lock().remove(&shard);
        let forget = Settle::Forget(std::mem::take(&mut attempts.lock()));
        let _ = self.settle(anchor, forget, TimeLimit::new(DEFAULT_TIMEOUT)).await;
    }

    /// Finishes a transaction whose driver is slow or gone. After a failure, the next tick tries again.
    pub(crate) async fn recover(self, overdue: Overdue) {
        let limit = TimeLimit::new(DEFAULT_TIMEOUT);
        metrics::counter!("raft_kv_transaction_recoveries_total").increment(1);
        match overdue {
            Overdue::Verdict(attempt, unlock) => drop(self.finish(attempt, unlock, limit).await),
            Overdue::Locks(attempt, keys, age_ms) => {
                let key = keys.first().cloned();
                if let Err(error) = self.resolve(attempt, keys, limit).await
                    && age_ms >= REPORTED_AGE_MS
                {
                    tracing::warn!(
                        keyspace = self.route.name, key, age_ms, %error,
                        "a key stays locked, because a shard of its transaction does not answer: start the missing nodes"
                    );
                }
            }
        }
    }

    /// Asks the anchor whether an attempt has committed, ends its locks accordingly, and returns the answer.
    pub(crate) async fn resolve(&self, attempt: Attempt, keys: Vec<String>, limit: TimeLimit) -> Result<bool, KvError> {
        match self.settle(attempt.anchor, Settle::Ask(attempt.clone()), limit).await? {
            Settled::Verdict(None) => self.unlock(Unlock::dropping(&attempt, keys), limit).await.map(|_| false),
            Settled::Verdict(unlock) => self.finish(attempt, unlock, limit).await.map(|()| true),
            _ => Err(mismatch()),
        }
    }

    async fn finish(&self, attempt: Attempt, unlock: Option<Unlock>, limit: TimeLimit) -> Result<(), KvError> {
        if let Some(unlock) = unlock {
            self.unlock(unlock, limit).await?;
        }
        self.settle(attempt.anchor, Settle::Forget(vec![attempt]), limit).await.map(drop)
    }

    /// Sends an unlock from shard to shard, until no key is left.
    async fn unlock_in_order(&self, mut unlock: Unlock, mut has_all: bool, limit: TimeLimit) -> Result<bool, KvError> {
        while let Some(first) = unlock.keys.first() {
            // The root must not remember the failure of an attempt that has lost a lock.
            unlock.receipt.take_if(|_| !unlock.commits && !has_all);
            let settled = self.settle(KeyHash::of(first), Settle::Unlock(unlock.clone()), limit).await?;
            let Settled::Unlocked { rest, has_found_all } = settled else { return Err(mismatch()) };
            (unlock.keys, has_all) = (rest, has_all && has_found_all);
        }
        Ok(has_all)
    }

    /// Sends a command without admission, and repeats it while its shard is overloaded, because others wait for it.
    async fn settle(&self, hash: KeyHash, settle: Settle, limit: TimeLimit) -> Result<Settled, KvError> {
        let (command, read) = (ShardCommand::Settle(Box::new(settle)), unpack!(ShardReply::Settled(it) => *it));
        loop {
            match self
                .dispatcher
                .command::<Shard<K>, _>(Target { hash, ..self.target("") }, None, &command, limit, read)
                .await
            {
                Err(KvError::NotHappened(NotHappened::Overloaded { .. })) if limit.left() > OVERLOAD_PAUSE => {
                    limit.pause(OVERLOAD_PAUSE).await;
                }
                settled => return settled,
            }
        }
    }
}

/// Describes a shard's locks that have reached [`REPORTED_AGE_MS`].
pub(crate) fn describe_stuck(group: &str, overdue: &[Overdue]) -> Option<String> {
    let stuck = overdue.iter().filter_map(|overdue| match overdue {
        Overdue::Locks(_, keys, age_ms) if *age_ms >= REPORTED_AGE_MS => Some((age_ms / 1_000, keys)),
        _ => None,
    });
    let (count, (seconds, keys)) = (stuck.clone().map(|(_, keys)| keys.len()).sum::<usize>(), stuck.max()?);
    Some(format!(
        "in {group}, the key {:?} has been locked for {seconds} s, so its commands and queries fail. Keys with such a \
         lock: {count}. Another shard of the transaction does not answer: start the missing nodes, or recover that shard",
        keys.first()?
    ))
}

pub(crate) fn describe_contention(group: &str, (key, percent): (String, u64)) -> String {
    format!(
        "in {group}, transactions have locked the key {key:?} for {percent} % of the time, so its other commands wait. \
         Make it the last step of its transactions, which is never locked, or change it outside of them"
    )
}

fn mismatch() -> KvError {
    malformed("the shard's reply does not match the command of the transaction")
}
