//! Runs commands on several keys as one transaction. This process is its *driver*: it takes the steps from shard to
//! shard, and then ends the locks (`shard/transactions.rs`).

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use rafted_value::awaited;
use rafted_value::error::{NotHappened, UnknownOutcome};
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};

use super::{IdempotencyKey, Keyspace, refusal_error, remembered_for};
use crate::error::{KvError, check_key, interrupted, malformed};
use crate::forms::TRANSACTIONS;
use crate::hash::{KeyHash, fingerprint};
use crate::keyed_value::KeyedValue;
use crate::routing::dispatcher::{MIN_TIME_FOR_RETRY, unpack};
use crate::routing::request::{DEFAULT_TIMEOUT, TimeLimit};
use crate::routing::transactions::Driver;
use crate::shard::{
    Attempt, Failure, Hop, HopEnd, HopStep, Hopped, KEPT_FOR, Once, Precondition, Shard, ShardCommand, ShardReply,
    Unlock, in_users_versions,
};

/// The maximum number of steps in a transaction.
pub const MAX_STEPS: usize = 128;

/// The first lease of a transaction's locks. It doubles whenever the transaction has lost them.
const FIRST_LEASE: Duration = Duration::from_secs(1);
const MAX_LEASE: Duration = Duration::from_secs(64);
/// An attempt's deadline is this long after its lease, so that clocks need not agree.
const DEADLINE_MARGIN: Duration = Duration::from_secs(30);
/// Before its next attempt, a transaction pauses for as long as the last one took, up to this limit. So an older
/// transaction has time to pass, however far apart the nodes are.
const MAX_PAUSE: Duration = Duration::from_millis(250);

/// A command of a transaction: see [`step`].
#[derive(Debug, Clone)]
pub struct AtomicStep<C> {
    key: String,
    precondition: Precondition,
    command: C,
}

/// Returns a step for [`Keyspace::atomically`]: a command on a key.
pub fn step<C>(key: &str, command: C) -> AtomicStep<C> {
    AtomicStep { key: key.to_owned(), precondition: Precondition::None, command }
}

impl<C> AtomicStep<C> {
    /// Fails the transaction unless the key meets the precondition.
    #[must_use]
    pub fn require(self, precondition: Precondition) -> Self {
        Self { precondition, ..self }
    }
}

/// Why a transaction has not committed, or why that is unknown. `R` is the type of a reply.
#[derive(Debug, Clone, PartialEq, thiserror::Error)]
#[non_exhaustive]
pub enum AtomicError<R> {
    /// No key has changed, because this step has failed. It is the first such step in the list.
    #[error("nothing happened: the step of the key {key:?} has failed with {reply:?}")]
    Refused {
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
    /// Runs commands on up to [`MAX_STEPS`](crate::limits::MAX_STEPS) different keys, and returns their replies in the
    /// same order. Either all of them take effect, or none. Transactions, commands and linearizable queries appear to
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

    async fn run(self) -> Replies<K> {
        let (Self { keyspace, steps, once, keep, .. }, limit) = (&self, TimeLimit::new(self.timeout));
        check_steps(steps)?;
        if steps.is_empty() {
            return Ok(Vec::new());
        }
        let keys = Vec::from_iter(steps.iter().map(|step| step.key.clone()));
        // With the keys in the fingerprint, no command and no other transaction gets this one's replies.
        let with_keys = |once: &Once| {
            let mut bytes = once.fingerprint.to_le_bytes().to_vec();
            keys.iter().for_each(|key| bytes.extend((key.len() as u32).to_le_bytes().into_iter().chain(key.bytes())));
            Once { fingerprint: fingerprint(&bytes), ..once.clone() }
        };
        if once.as_ref().is_some_and(|once| once.own_client() != once.client) {
            return Err(malformed("a transaction can have only one name: leave out `IdempotencyKey::or`").into());
        }
        let stored_once = once.as_ref().map(|once| remembered_for(with_keys(once), *keep)).transpose()?;
        let driver = Arc::new(Driver::new(keyspace.dispatcher.clone(), keyspace.route(limit).await?));
        let steps = self.steps.into_iter().zip(0..);
        let steps = steps.map(|(AtomicStep { key, precondition, command }, place)| HopStep {
            place,
            key,
            precondition,
            command,
        });
        let transaction = Transaction::<K> { driver, keys, once: self.once, stored_once, limit };
        // In a task, the transaction ends its locks even if the caller drops this future.
        let ended = tokio::spawn(transaction.run(steps.collect()).inspect(count_outcome::<K>)).await;
        ended.unwrap_or_else(|error| Err(KvError::from(UnknownOutcome::Interrupted(error.to_string())).into()))
    }
}

awaited!(AtomicRequest<K: KeyedValue> => Result<Vec<K::Reply>, AtomicError<K::Reply>>);

impl<K: KeyedValue> std::fmt::Debug for AtomicRequest<K> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let keys = Vec::from_iter(self.steps.iter().map(|step| &step.key));
        f.debug_struct("AtomicRequest").field("keys", &keys).finish_non_exhaustive()
    }
}

fn check_steps<C>(steps: &[AtomicStep<C>]) -> Result<(), KvError> {
    if steps.len() > MAX_STEPS {
        let count = steps.len();
        return Err(malformed(format!(
            "a transaction has {count} steps, and at most {MAX_STEPS} are allowed: split it"
        )));
    }
    let mut keys = HashSet::new();
    steps.iter().try_for_each(|AtomicStep { key, .. }| {
        check_key(key)?;
        let twice = || format!("the key {key:?} has two steps, but may have only one: combine them into one command");
        if keys.insert(key) { Ok(()) } else { Err(malformed(twice())) }
    })
}

fn count_outcome<K: KeyedValue>(ended: &Replies<K>) {
    let outcome = match ended {
        Ok(_) | Err(AtomicError::Kv(KvError::AlreadyDone { .. })) => "committed",
        Err(AtomicError::Refused { .. } | AtomicError::PreconditionFailed { .. }) => "refused",
        Err(AtomicError::Contended { .. }) => "contended",
        Err(AtomicError::Kv(error)) if error.is_unknown() => "unknown",
        Err(AtomicError::Kv(_)) => "failed",
    };
    metrics::counter!("raft_kv_transactions_total", "outcome" => outcome).increment(1);
}

/// A running transaction.
struct Transaction<K: KeyedValue> {
    driver: Arc<Driver<K>>,
    /// The key of each place.
    keys: Vec<String>,
    /// The name as the caller gave it, and as the root stores it.
    once: Option<Once>,
    stored_once: Option<Once>,
    limit: TimeLimit,
}

/// The progress of one attempt.
struct Progress<K: KeyedValue> {
    hop: Hop<K::Command>,
    /// The steps whose keys are locked.
    done: Vec<HopStep<K::Command>>,
    replies: Vec<(u32, K::Reply)>,
}

impl<K: KeyedValue> Transaction<K> {
    async fn run(self, mut steps: Vec<HopStep<K::Command>>) -> Replies<K> {
        let (mut age, mut lease, mut anchor_time) = (None, FIRST_LEASE, 0);
        loop {
            let began = Instant::now();
            let (now, id) = self.driver.dispatcher.unique_id(self.limit).await.map_err(KvError::from)?;
            let attempt = Attempt {
                id,
                age: *age.get_or_insert((now.as_millis(), id)),
                anchor: KeyHash::of(&self.keys[self.keys.len() - 1]),
                deadline: now.as_millis().max(anchor_time) + (lease + DEADLINE_MARGIN).as_millis() as u64,
                lease_ms: lease.as_millis() as u64,
            };
            let (once, kept) = (self.stored_once.clone(), self.once.as_ref().map(|_| Vec::new()));
            let hop = Hop { attempt, once, held: Vec::new(), kept, steps };
            let (Progress { hop, done, replies }, end) =
                self.hop_to_end(Progress { hop, done: Vec::new(), replies: Vec::new() }).await;
            let abort = Unlock::dropping(&hop.attempt, hop.held);
            match end {
                Ok(HopEnd::Ended { failure: None, unlock }) => return self.finish(hop.attempt, unlock, replies).await,
                Ok(HopEnd::Ended { failure: Some(failure), unlock }) => {
                    // The root may remember the failure, but no value changes whatever becomes of this unlock.
                    if self.unlock(unlock, None).await? {
                        return Err(self.error_of(failure, replies));
                    }
                    lease = MAX_LEASE.min(2 * lease);
                }
                Ok(end @ (HopEnd::Yielded | HopEnd::TooLate(_))) => {
                    if let HopEnd::TooLate(time) = end {
                        (anchor_time, lease) = (time, MAX_LEASE.min(2 * lease));
                    }
                    // If this fails, the locks end with their leases.
                    let _ = self.unlock(abort, None).await;
                }
                // Any hop may have been the one that commits, so only the anchor can end the locks now.
                Err(error) if error.is_unknown() => return Err(error.into()),
                // A hop also fails if it has run, but its reply cannot be written in this program's version.
                Err(error @ KvError::Failed(_)) if !abort.keys.is_empty() => {
                    return Err(match self.driver.resolve(hop.attempt, abort.keys, self.limit).await {
                        Ok(false) => error.into(),
                        Ok(true) => interrupted("the transaction has committed", error).into(),
                        Err(_) => interrupted("the transaction may have committed", error).into(),
                    });
                }
                end => {
                    let _ = self.unlock(abort, None).await;
                    let reason =
                        "the shard runs commands on all replicas: give all nodes a program with `RUNS_ON_LEADER`";
                    return Err(end.err().unwrap_or_else(|| malformed(reason)).into());
                }
            }
            self.limit.pause(MAX_PAUSE.min(began.elapsed())).await;
            if self.limit.left() < MIN_TIME_FOR_RETRY {
                return Err(AtomicError::Contended { key: hop.steps[0].key.clone(), waited: self.limit.timeout });
            }
            metrics::counter!("raft_kv_transaction_restarts_total").increment(1);
            steps = done.into_iter().chain(hop.steps).collect();
            steps.sort_by_key(|step| step.place);
        }
    }

    /// Sends hops until one has locked nothing.
    async fn hop_to_end(&self, mut progress: Progress<K>) -> (Progress<K>, Result<HopEnd, KvError>) {
        loop {
            let key = &self.keys[progress.hop.steps[0].place as usize];
            // Only a new transaction waits for an overloaded shard. Other commands may wait for the locks of a later hop.
            let account = progress.hop.held.is_empty().then(|| K::account(key).unwrap_or_default());
            let read = unpack!(ShardReply::Hopped(hopped) => Ok(*hopped), ShardReply::Refused(refused) => Err(refused));
            let command = ShardCommand::Hop(Box::new(progress.hop));
            let sent = self.driver.dispatcher.command::<Shard<K>, _>(
                self.driver.target(key),
                account,
                &command,
                self.limit,
                read,
            );
            let reply = sent.await.and_then(|reply| reply.map_err(|refused| refusal_error(refused, self.once.clone())));
            let ShardCommand::Hop(hop) = command else { unreachable!("this variant was just created") };
            progress.hop = *hop;
            let Hopped { replies, end } = match reply {
                Ok(hopped) => hopped,
                Err(KvError::NotHappened(refusal)) => return (progress, Err(self.explain(refusal).into())),
                Err(error) => return (progress, Err(error)),
            };
            let has_run = |step: &mut HopStep<K::Command>| replies.iter().any(|(place, _)| *place == step.place);
            let HopEnd::Locked(kept) = end else {
                progress.replies.extend(replies);
                return (progress, Ok(end));
            };
            for step in progress.hop.steps.extract_if(.., has_run) {
                progress.hop.held.push(step.key.clone());
                progress.done.push(step);
            }
            progress.hop.kept = kept;
            progress.replies.extend(replies);
        }
    }

    /// Ends the locks of a transaction that has committed. The caller gets the replies only after all changes.
    async fn finish(&self, attempt: Attempt, unlock: Unlock, mut replies: Vec<(u32, K::Reply)>) -> Replies<K> {
        let unlocked = self.unlock(unlock, Some(attempt)).await;
        unlocked
            .map_err(|error| interrupted("the transaction has committed, but some keys are still locked", error))?;
        replies.sort_by_key(|(place, _)| *place);
        Ok(replies.into_iter().map(|(_, reply)| reply).collect())
    }

    /// Ends locks, and then deletes the verdict of `committed`. This continues after the caller's timeout, because other
    /// callers wait for the keys. Returns whether all locks were still there.
    async fn unlock(&self, unlock: Unlock, committed: Option<Attempt>) -> Result<bool, KvError> {
        if unlock.keys.is_empty() {
            return Ok(true);
        }
        let (driver, (done, unlocked)) = (self.driver.clone(), oneshot::channel());
        let limit = TimeLimit::new(DEFAULT_TIMEOUT.max(self.limit.left()));
        tokio::spawn(async move {
            let unlocked = driver.unlock(unlock, limit).await;
            let committed = committed.filter(|_| unlocked.is_ok());
            let _ = done.send(unlocked);
            if let Some(attempt) = committed {
                let _ = driver.forget(attempt, TimeLimit::new(DEFAULT_TIMEOUT)).await;
            }
        });
        let unlocked = timeout_at(self.limit.deadline, unlocked).await.ok().and_then(Result::ok);
        unlocked.unwrap_or(Err(UnknownOutcome::Timeout(self.limit.timeout).into()))
    }

    /// Replaces the numbers of this crate's formats in a refusal.
    fn explain(&self, refusal: NotHappened) -> NotHappened {
        match refusal {
            NotHappened::VersionNotReadable { group, .. } if !TRANSACTIONS.is_open(self.driver.dispatcher.forms()) => {
                let reason = "transactions need the new data formats: upgrade all nodes, and release the upgrade";
                NotHappened::Stopped { group, reason: reason.to_owned() }
            }
            refusal => in_users_versions(refusal),
        }
    }

    fn error_of(
        &self,
        Failure { place, version, .. }: Failure,
        replies: Vec<(u32, K::Reply)>,
    ) -> AtomicError<K::Reply> {
        let key = self.keys.get(place as usize).cloned().unwrap_or_default();
        match replies.into_iter().find(|(own, _)| *own == place) {
            Some((_, reply)) => AtomicError::Refused { key, reply },
            None => AtomicError::PreconditionFailed { key, version },
        }
    }
}
