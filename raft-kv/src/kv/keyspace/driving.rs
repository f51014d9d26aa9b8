//! The *driver* of a transaction: it takes the steps from shard to shard, and then ends the locks
//! (`shard/transactions.rs`).

use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use rafted_value::error::{NotHappened, UnknownOutcome};
use rafted_value::{LogTime, decode, encode_to_vec};
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};

use super::refusal_error;
use crate::error::{KvError, interrupted, malformed};
use crate::forms::TRANSACTIONS;
use crate::keyed_value::KeyedValue;
use crate::routing::dispatcher::{MIN_TIME_FOR_RETRY, Target, unpack};
use crate::routing::request::{DEFAULT_TIMEOUT, TimeLimit};
use crate::routing::transactions::Driver;
use crate::shard::{
    Attempt, FIRST_LEASE, Failure, Hop, HopEnd, HopStep, Hopped, Once, Shard, ShardCommand, ShardReply, Unlock,
    in_users_versions, upgrade_command,
};

const MAX_LEASE: Duration = Duration::from_secs(64);
/// Before its next attempt, a transaction pauses for as long as the last one took, up to this limit. So an older
/// transaction has time to pass, however far apart the nodes are.
const MAX_PAUSE: Duration = Duration::from_millis(250);

/// A transaction that has committed, or that a step has failed.
pub(super) struct Ended<R> {
    /// The replies of the caller's steps with their places, or only that of the failure.
    pub(super) replies: Vec<(u32, R)>,
    pub(super) failure: Option<Failure>,
    pub(super) is_repeated: bool,
}

/// Why a transaction has no such end.
pub(super) enum Stopped {
    /// Other transactions have used this key until the timeout.
    Contended(String),
    Kv(KvError),
}

impl From<KvError> for Stopped {
    fn from(error: KvError) -> Self {
        Self::Kv(error)
    }
}

impl<R> Ended<R> {
    /// Returns the end of a transaction that has needed only this hop. Otherwise, returns the hop's reply.
    pub(super) fn at_once(hopped: Hopped<R>) -> Result<Self, Box<Hopped<R>>> {
        match hopped {
            Hopped { replies, is_repeated, end: HopEnd::Ended { failure, unlock } } if unlock.keys.is_empty() => {
                let ended = Self { replies, failure, is_repeated };
                count_outcome(Ok(&ended));
                Ok(ended)
            }
            hopped => Err(Box::new(hopped)),
        }
    }
}

fn count_outcome<R>(ended: Result<&Ended<R>, &Stopped>) {
    let outcome = match ended {
        Ok(Ended { failure: None, .. }) | Err(Stopped::Kv(KvError::AlreadyDone { .. })) => "committed",
        Ok(_) => "refused",
        Err(Stopped::Contended(_)) => "contended",
        Err(Stopped::Kv(error)) if error.is_unknown() => "unknown",
        Err(Stopped::Kv(_)) => "failed",
    };
    metrics::counter!("raft_kv_transactions_total", "outcome" => outcome).increment(1);
}

/// Completes the steps of [`HopEnd::Locked`] with the commands of the caller's steps, and with the added ones.
fn with_commands<K: KeyedValue>(
    steps: &[HopStep<()>],
    given: &[HopStep<K::Command>],
    added: &[(u32, Vec<u8>)],
) -> Option<Vec<HopStep<K::Command>>> {
    let mut added = added.iter().map(|(version, run)| upgrade_command::<K>(*version, run));
    let complete = |step: &HopStep<()>| {
        Some(step.with_command(if step.path.is_empty() {
            decode(&encode_to_vec(&given.get(step.place as usize)?.command).ok()?).ok()?
        } else {
            let Ok(ShardCommand::Run(run)) = added.next()? else { return None };
            run.command
        }))
    };
    steps.iter().map(complete).collect()
}

/// A running transaction.
pub(super) struct Transaction<K: KeyedValue> {
    pub(super) driver: Arc<Driver<K>>,
    /// The name as the caller gave it, and as the root stores it.
    pub(super) name: Option<Once>,
    pub(super) once: Option<Once>,
    /// See [`Hop::is_command`].
    pub(super) is_command: bool,
    pub(super) limit: TimeLimit,
}

impl<K: KeyedValue> Transaction<K> {
    /// Runs the transaction in a task, so that it ends its locks even if the caller drops this future. `begun` is the
    /// reply to a command that the leader has turned into the first hop.
    pub(super) async fn spawn(
        self,
        steps: Vec<HopStep<K::Command>>,
        begun: Option<Hopped<K::Reply>>,
    ) -> Result<Ended<K::Reply>, Stopped> {
        let ended = tokio::spawn(self.run(steps, begun).inspect(|ended| count_outcome(ended.as_ref()))).await;
        ended.unwrap_or_else(|error| Err(KvError::from(UnknownOutcome::Interrupted(error.to_string())).into()))
    }

    async fn run(
        self,
        mut steps: Vec<HopStep<K::Command>>,
        mut begun: Option<Hopped<K::Reply>>,
    ) -> Result<Ended<K::Reply>, Stopped> {
        let (mut age, mut lease, mut anchor_time) = (None, FIRST_LEASE, LogTime::default());
        loop {
            let (began, mut replies) = (Instant::now(), Vec::new());
            let mut reply = match begun.take() {
                Some(hopped) => Ok(hopped),
                None => {
                    let (now, id) = self.driver.dispatcher.unique_id(self.limit).await.map_err(KvError::from)?;
                    let attempt = Attempt::new(id, now.max(anchor_time), age, lease);
                    let (hop, reply) = self.send(Hop::first(attempt, self.once.clone(), self.is_command, steps)).await;
                    (age, steps) = (Some(hop.attempt.age), hop.steps);
                    reply
                }
            };
            // The last hop that was sent with locks.
            let mut last = None;
            while let Ok(Hopped { replies: more, end: HopEnd::Locked { next, added }, .. }) = &mut reply {
                replies.append(more);
                let unreadable = || malformed("this program cannot read a step that the leader has added: upgrade it");
                let next: Hop<()> = decode(next).map_err(|_| interrupted("a transaction has begun", unreadable()))?;
                let Some(rest) = with_commands::<K>(&next.steps, &steps, added) else {
                    let _ = self.unlock(Some(Unlock::dropping(&next.attempt, next.held)), None).await;
                    return Err(unreadable().into());
                };
                let (hop, next_reply) = self.send(next.with_steps(rest)).await;
                (age, last, reply) = (Some(hop.attempt.age), Some(hop), next_reply);
            }
            let blocked = last.as_ref().and_then(|hop| hop.steps.first()).unwrap_or(&steps[0]).key.clone();
            let (attempt, held) = last.map(|hop| (hop.attempt, hop.held)).unzip();
            let abort = attempt.as_ref().zip(held).map(|(attempt, held)| Unlock::dropping(attempt, held));
            match reply {
                Ok(Hopped { replies: more, is_repeated, end: HopEnd::Ended { failure: None, unlock } }) => {
                    // The caller gets the replies only after all changes.
                    let unfinished =
                        |error| interrupted("the transaction has committed, but some keys are still locked", error);
                    self.unlock(Some(unlock), attempt).await.map_err(unfinished)?;
                    replies.extend(more);
                    return Ok(Ended { replies, failure: None, is_repeated });
                }
                Ok(Hopped { replies, is_repeated, end: HopEnd::Ended { failure, unlock } }) => {
                    // The root may remember the failure, but no value changes whatever becomes of this unlock.
                    if self.unlock(Some(unlock), None).await? || is_planted!(IgnoreLostLocks) {
                        return Ok(Ended { replies, failure, is_repeated });
                    }
                    lease = MAX_LEASE.min(2 * lease);
                }
                Ok(Hopped { end: end @ (HopEnd::Yielded | HopEnd::TooLate(_)), .. }) => {
                    if let HopEnd::TooLate(time) = end {
                        (anchor_time, lease) = (LogTime::from_millis(time), MAX_LEASE.min(2 * lease));
                    }
                    // If this fails, the locks end with their leases.
                    let _ = self.unlock(abort, None).await;
                }
                // Any hop may have been the one that commits, so only the anchor can end the locks now.
                Err(KvError::Unknown(UnknownOutcome::ReplyGone)) => {
                    let reason = "a shard's reply is lost, so the transaction may or may not commit";
                    return Err(KvError::from(UnknownOutcome::Interrupted(reason.to_owned())).into());
                }
                Err(error) if error.is_unknown() && !is_planted!(UnlockAfterTimeout) => return Err(error.into()),
                // A hop also fails if it has run, but its reply cannot be written in this program's version.
                Err(error @ KvError::Failed(_)) => {
                    let Some((attempt, abort)) = attempt.zip(abort) else { return Err(error.into()) };
                    return Err(match self.driver.resolve(attempt, abort.keys, self.limit).await {
                        Ok(false) => error.into(),
                        Ok(true) => interrupted("the transaction has committed", error).into(),
                        Err(_) => interrupted("the transaction may have committed", error).into(),
                    });
                }
                reply => {
                    let _ = self.unlock(abort, None).await;
                    let reason =
                        "the shard runs commands on all replicas: give all nodes a program with `RUNS_ON_LEADER`";
                    return Err(reply.err().unwrap_or_else(|| malformed(reason)).into());
                }
            }
            self.limit.pause(MAX_PAUSE.min(began.elapsed())).await;
            if self.limit.left() < MIN_TIME_FOR_RETRY {
                return Err(Stopped::Contended(blocked));
            }
            metrics::counter!("raft_kv_transaction_restarts_total").increment(1);
        }
    }

    /// Sends a hop, and returns it with its reply.
    async fn send(&self, hop: Hop<K::Command>) -> (Hop<K::Command>, Result<Hopped<K::Reply>, KvError>) {
        let (key, hash) = (hop.steps.first().map(|step| step.key.clone()).unwrap_or_default(), hop.target());
        // Only a new transaction waits for an overloaded shard. Other commands may wait for the locks of a later hop.
        let account = hop.held.is_empty().then(|| K::account(&key).unwrap_or_default());
        let (unlock, target) =
            (Unlock::dropping(&hop.attempt, Vec::new()), Target { hash, ..self.driver.target(&key) });
        let read = unpack! {
            ShardReply::Hopped(hopped) => Ok(*hopped),
            // The command has added no steps this time, or the root remembers it.
            ShardReply::Ran(ran) => {
                let end = HopEnd::Ended { failure: None, unlock: unlock.clone() };
                Ok(Hopped { replies: vec![(0, ran.reply)], is_repeated: ran.repeated, end })
            },
            ShardReply::Refused(refused) => Err(refused),
        };
        let command = ShardCommand::Hop(Box::new(hop));
        let reply =
            match self.driver.dispatcher.command::<Shard<K>, _>(target, account, &command, self.limit, read).await {
                Ok(reply) => reply.map_err(|refused| refusal_error(refused, self.name.clone())),
                Err(KvError::NotHappened(refusal)) => Err(self.explain(refusal).into()),
                Err(error) => Err(error),
            };
        let ShardCommand::Hop(hop) = command else { unreachable!("this variant was just created") };
        (*hop, reply)
    }

    /// Ends locks, and then deletes the verdict of `committed`. This continues after the caller's timeout, because other
    /// callers wait for the keys. Returns whether all locks were still there.
    async fn unlock(&self, unlock: Option<Unlock>, committed: Option<Attempt>) -> Result<bool, KvError> {
        let Some(unlock) = unlock.filter(|unlock| !unlock.keys.is_empty()) else { return Ok(true) };
        let (driver, (done, unlocked)) = (self.driver.clone(), oneshot::channel());
        let limit = TimeLimit::new(DEFAULT_TIMEOUT.max(self.limit.left()));
        tokio::spawn(async move {
            let unlocked = driver.unlock(unlock, limit).await;
            let committed = committed.filter(|_| unlocked.is_ok());
            let _ = done.send(unlocked);
            if let Some(attempt) = committed {
                driver.forget_soon(attempt).await;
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
            refusal if K::IS_BUILT_IN => refusal,
            refusal => in_users_versions(refusal),
        }
    }
}
