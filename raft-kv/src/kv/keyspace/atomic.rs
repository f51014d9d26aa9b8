//! The requests that run commands on several keys as one transaction (`shard/transactions.rs`).

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use rafted_value::error::NotHappened;
use rafted_value::{awaited, decode, encode_to_vec};

use super::driving::{Ended, Stopped, Transaction};
use super::{IdempotencyKey, Keyspace, remembered_for};
use crate::error::{KvError, check_key, interrupted, malformed};
use crate::hash::fingerprint;
use crate::keyed_value::{AtomicStep, KeyedValue, MAX_STEPS};
use crate::routing::request::{DEFAULT_TIMEOUT, TimeLimit};
use crate::routing::transactions::Driver;
use crate::shard::{Failure, HopStep, Hopped, KEPT_FOR, Once, Run, VersionedReply};

/// Why a transaction has not committed, or why that is unknown. `R` is the type of a reply.
#[derive(Debug, Clone, PartialEq, thiserror::Error)]
#[non_exhaustive]
pub enum AtomicError<R> {
    /// No key has changed, because this step has failed. It is the first such step in the list.
    #[error("nothing happened: the step of the key {key:?} has failed with {reply:?}")]
    Refused {
        /// The position of the step in the list.
        place: usize,
        /// The key of the step.
        key: String,
        /// The reply of its command.
        reply: R,
    },
    /// No key has changed, because the precondition of this step did not hold.
    #[error("nothing happened: the precondition of the key {key:?} has failed; read the key again")]
    PreconditionFailed {
        /// The key of the step.
        key: String,
        /// The version of the key; `None` if it had no value.
        version: Option<u64>,
    },
    /// No key has changed, because other transactions have used the same keys until the timeout.
    #[error(
        "nothing happened: the transaction could not reach the key {key:?} in time, for {waited:?}; retry, and put the \
         busiest key last, because the last key is never locked"
    )]
    Contended {
        /// The key at which the last attempt has ended.
        key: String,
        /// The timeout.
        waited: Duration,
    },
    /// Any error that a single command can have. If its outcome is unknown, either all keys change or none.
    #[error(transparent)]
    Kv(#[from] KvError),
}

/// A transaction, which is sent when it is awaited.
#[must_use = "a transaction is sent when it is awaited"]
pub struct AtomicRequest<K: KeyedValue> {
    keyspace: Keyspace<K>,
    steps: Vec<AtomicStep<K::Command>>,
    once: Option<Once>,
    keep: Duration,
    timeout: Duration,
}

type Replies<K> = Result<Vec<<K as KeyedValue>::Reply>, AtomicError<<K as KeyedValue>::Reply>>;

impl<K: KeyedValue> Keyspace<K> {
    /// Runs up to [`MAX_STEPS`](crate::limits::MAX_STEPS) commands, and returns their replies in the same order. Their
    /// keys must differ, unless the type has [`KeyedValue::DECIDES`].
    ///
    /// Either all of them take effect, or none. Transactions, commands and linearizable queries appear to
    /// run one at a time, in whichever shards their keys are. This compiles only with [`KeyedValue::TRANSACTIONS`].
    ///
    /// **Put the busiest key last.** Across shards, the other keys are locked for at least three commits, while their
    /// commands and queries wait. If this process dies, the locks end after about two seconds.
    ///
    /// Once awaited, the transaction continues even if you drop its future.
    pub fn atomically(&self, steps: impl IntoIterator<Item = AtomicStep<K::Command>>) -> AtomicRequest<K> {
        const {
            assert!(
                K::TRANSACTIONS.is_some(),
                "`atomically` must know which replies are failures: set `KeyedValue::TRANSACTIONS`, such as to \
                 `Some(&raft_kv::FailsOnErr)`"
            );
        }
        let steps = steps.into_iter().collect();
        AtomicRequest { keyspace: self.clone(), steps, once: None, keep: KEPT_FOR, timeout: DEFAULT_TIMEOUT }
    }

    /// Finishes the transaction that the leader has begun for a command. `name` is the request's name as its caller
    /// gave it.
    pub(super) async fn continue_command(
        &self,
        (run, name): (&Run<K::Command>, &Option<Once>),
        hopped: Hopped<K::Reply>,
        limit: TimeLimit,
    ) -> Result<VersionedReply<K::Reply>, KvError> {
        let ended = match Ended::at_once(hopped) {
            Ok(ended) => ended,
            Err(hopped) => {
                let unknown = |error: KvError| interrupted("a transaction has begun", error);
                let driver = Driver::new(self.dispatcher.clone(), self.route(limit).await.map_err(unknown)?);
                let copy = encode_to_vec(&run.command).and_then(|bytes| decode(&bytes));
                let root =
                    HopStep::new(0, run.key.clone(), run.precondition, copy.map_err(|it| unknown(malformed(it)))?);
                let (driver, name, once) = (Arc::new(driver), name.clone(), run.once.clone());
                let transaction = Transaction::<K> { driver, name, once, is_command: true, limit };
                transaction.spawn(vec![root], Some(*hopped)).await.map_err(|error| match error {
                    Stopped::Kv(error) => error,
                    Stopped::Contended(key) => {
                        let group = self.group_of(&key).unwrap_or_default().to_string();
                        let reason = AtomicError::<()>::Contended { key, waited: limit.timeout }.to_string();
                        NotHappened::Stopped { group, reason }.into()
                    }
                })?
            }
        };
        match (ended.replies.into_iter().next(), ended.failure) {
            (Some((_, reply)), _) => Ok(VersionedReply { reply, version: None, repeated: ended.is_repeated }),
            (None, failure) => Err(KvError::PreconditionFailed { version: failure.and_then(|it| it.version) }),
        }
    }
}

impl<K: KeyedValue> AtomicRequest<K> {
    /// Sets the time limit of the whole transaction, waits and retries included. Default: [`DEFAULT_TIMEOUT`].
    pub fn timeout(self, timeout: Duration) -> Self {
        Self { timeout, ..self }
    }

    /// Names the transaction, as [`CommandRequest::run_once`](super::CommandRequest::run_once) names a command. The
    /// first key remembers the name, so a retry must have the same keys in the same order. It gets the first outcome.
    pub fn run_once(self, key: impl Into<IdempotencyKey>) -> Self {
        Self { once: Some(key.into().0), ..self }
    }

    /// Sets for how long the name is remembered: see [`CommandRequest::keep_for`](super::CommandRequest::keep_for).
    pub fn keep_for(self, keep: Duration) -> Self {
        Self { keep, ..self }
    }

    /// Like awaiting the request, but also returns whether the first key has remembered the outcome.
    pub async fn detailed(self) -> (Replies<K>, bool) {
        let (keys, waited) = (Vec::from_iter(self.steps.iter().map(|step| step.key.clone())), self.timeout);
        let Ended { mut replies, failure, is_repeated } = match self.send(&keys).await {
            Ok(ended) => ended,
            Err(Stopped::Kv(error)) => return (Err(error.into()), false),
            Err(Stopped::Contended(key)) => return (Err(AtomicError::Contended { key, waited }), false),
        };
        let Some(Failure { place, version, .. }) = failure else {
            replies.sort_by_key(|(place, _)| *place);
            return (Ok(replies.into_iter().map(|(_, reply)| reply).collect()), is_repeated);
        };
        let (place, key) = (place as usize, keys.get(place as usize).cloned().unwrap_or_default());
        let error = match replies.pop() {
            Some((_, reply)) => AtomicError::Refused { place, key, reply },
            None => AtomicError::PreconditionFailed { key, version },
        };
        (Err(error), is_repeated)
    }

    async fn run(self) -> Replies<K> {
        self.detailed().await.0
    }

    async fn send(self, keys: &[String]) -> Result<Ended<K::Reply>, Stopped> {
        let (limit, Self { keyspace, steps, once: name, keep, .. }) = (TimeLimit::new(self.timeout), self);
        check_keys::<K>(keys)?;
        if steps.is_empty() {
            return Ok(Ended { replies: Vec::new(), failure: None, is_repeated: false });
        }
        // With the keys in the fingerprint, no command and no other transaction gets this one's replies.
        let with_keys = |once: &Once| {
            let mut bytes = once.fingerprint.to_le_bytes().to_vec();
            keys.iter().for_each(|key| bytes.extend((key.len() as u32).to_le_bytes().into_iter().chain(key.bytes())));
            Once { fingerprint: fingerprint(&bytes), ..once.clone() }
        };
        if name.as_ref().is_some_and(|once| once.own_client() != once.client) {
            return Err(malformed("a transaction can have only one name: leave out `IdempotencyKey::or`").into());
        }
        let once = name.as_ref().map(|once| remembered_for(with_keys(once), keep)).transpose()?;
        let driver = Arc::new(Driver::new(keyspace.dispatcher.clone(), keyspace.route(limit).await?));
        let steps = steps.into_iter().zip(0..);
        let steps = steps.map(|(step, place)| HopStep::new(place, step.key, step.precondition, step.command));
        Transaction::<K> { driver, name, once, is_command: false, limit }.spawn(steps.collect(), None).await
    }
}

awaited!(AtomicRequest<K: KeyedValue> => Result<Vec<K::Reply>, AtomicError<K::Reply>>);

impl<K: KeyedValue> std::fmt::Debug for AtomicRequest<K> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let keys = Vec::from_iter(self.steps.iter().map(|step| &step.key));
        f.debug_struct("AtomicRequest").field("keys", &keys).finish_non_exhaustive()
    }
}

fn check_keys<K: KeyedValue>(keys: &[String]) -> Result<(), KvError> {
    if keys.len() > MAX_STEPS {
        let count = keys.len();
        return Err(malformed(format!(
            "a transaction has {count} steps, and at most {MAX_STEPS} are allowed: split it"
        )));
    }
    let mut seen = HashSet::new();
    keys.iter().try_for_each(|key| {
        check_key(key)?;
        let twice = || format!("the key {key:?} has two steps, but may have only one: combine them into one command");
        if K::DECIDES || seen.insert(key) { Ok(()) } else { Err(malformed(twice())) }
    })
}
