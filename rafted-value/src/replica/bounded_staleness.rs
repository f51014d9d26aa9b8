//! Reads with bounded staleness. A query of this kind says how stale its answer may be. Any member can answer it from
//! its local value, but it needs a *proof* that the value is recent enough. To get a proof, the member notes the time
//! on its own monotonic clock, and then asks the leader for the read index. One such request is called a *round*. Once
//! the member has applied the log up to that index, its value has everything that was committed at the noted time. The
//! clocks of two machines are never compared.
//!
//! ```text
//! a query arrives at time T and allows a staleness of `max`, so it needs a proof for T - max or later
//!   such a proof exists, and its entries are applied ------> answer from the local value
//!   such a proof exists, but entries are missing ----------> wait for the entries, then answer
//!   no such proof exists ----------------------------------> get a proof in a new round
//! ```
//!
//! Only one round is in flight at a time, and all waiting queries share it. If a query needs a proof for a time after
//! the round began, it waits for the next round.
//!
//! If the latest proof is older than `max / 2`, a query renews it: the query starts a round in the background. So
//! queries that arrive frequently never wait for the leader. The early renewal also helps if the leader is lost just
//! after a query. The member's proof then stays recent enough for at least `max / 2`.
//!
//! A member that gets no such queries may still be the last one left. So while messages from the leader arrive, each
//! member keeps a *spare* proof, which it renews every [`SPARE_INTERVAL`]. A hibernating group renews nothing. But any
//! read that reaches its leader causes heartbeats, and so renews the spare proofs. A query uses a spare proof only if
//! its own round is late, because a new proof gives a more recent answer.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use checked_locks::{AtomicBool, Mutex, Published, Subscription};
use tokio::sync::{Semaphore, mpsc, oneshot};

use crate::raft::state_machine::Shared;
use crate::replica::peers::{Peers, known_leader};
use crate::replica::read_index::{Read, ReadError};
use crate::rpc::{Answer, RequestBody};
use crate::stats;

/// The maximum number of bounded-staleness queries that wait at one replica. Further queries are refused.
pub(crate) const MAX_WAITING: usize = 16_384;
/// The timeout for the leader's answer. After a timeout, the round fails and is retried.
const ROUND_TIMEOUT: Duration = Duration::from_secs(1);
/// The pause after a failed round: about a third of the time that an election takes.
const PAUSE: Duration = Duration::from_millis(40);
/// The age at which a spare proof is renewed. The rounds add a few percent to the heartbeats of a group that is awake.
const SPARE_INTERVAL: Duration = Duration::from_secs(10);
/// How long a query waits for a new proof before it accepts the spare one: longer than most round trips, and much
/// shorter than a client's first attempt.
const SPARE_AFTER: Duration = Duration::from_millis(250);

/// A proof of freshness: the first `entries` entries of the log contain everything that was committed at the time
/// `asked_at`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Proof {
    /// This node's monotonic time before it asked the leader.
    asked_at: Duration,
    /// The leader's read index + 1.
    entries: u64,
}

impl Proof {
    /// Whether the proof is recent enough, that is, the leader was asked at the time `needed` or later.
    pub(crate) fn covers(self, needed: Duration) -> bool {
        self.asked_at >= needed
    }
}

/// The state that all bounded-staleness queries share at one replica.
pub(crate) struct Freshness {
    /// The latest proof. Its `asked_at` never decreases.
    proof: Published<Option<Proof>>,
    kept: Mutex<KeptProofs>,
    /// Whether a query has asked for a new proof without waiting for it.
    is_renewal_wanted: AtomicBool,
    is_spare_wanted: AtomicBool,
    /// The latest time for which any query has needed a proof. A proof whose `asked_at` is this time or later satisfies
    /// all waiting queries.
    demand: Published<Duration>,
    room: Semaphore,
}

#[derive(Default)]
struct KeptProofs {
    /// The latest proof whose entries are known to be applied. Queries keep using it while a newer proof waits for its
    /// entries. This matters because the newer proof's entries may never arrive, for instance if the leader fails.
    usable: Option<Proof>,
    /// The latest spare proof, followed by an earlier one whose entries are applied.
    spares: [Option<Proof>; 2],
}

/// Too many queries are waiting.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct TooManyWaiting;

impl Default for Freshness {
    fn default() -> Self {
        Self {
            proof: Published::new(None),
            kept: Mutex::default(),
            is_renewal_wanted: AtomicBool::new(false),
            is_spare_wanted: AtomicBool::new(false),
            demand: Published::new(Duration::ZERO),
            room: Semaphore::new(MAX_WAITING),
        }
    }
}

impl Freshness {
    /// Waits until the value has everything that was committed at the time `needed` on this node's monotonic clock.
    /// This may take forever, so set a timeout. Once this future is dropped, no further rounds are started for it.
    pub(crate) async fn reached(&self, needed: Duration, mut applied: Subscription<u64>) -> Result<(), TooManyWaiting> {
        let covering = |proof: &Option<Proof>| proof.filter(|proof| proof.covers(needed));
        let count = applied.get();
        if covering(&self.usable_with(count)).is_some() {
            return Ok(());
        }
        let _room = self.room.try_acquire().map_err(|_| TooManyWaiting)?;
        self.demand.send_modify(|latest| *latest = needed.max(*latest));
        let mut proofs = self.proof.subscribe();
        let proof = proofs.wait_for_some(covering).await;
        // These waits cannot fail: both senders live as long as the replica, and the caller's future keeps the replica
        // alive.
        if let Ok(proof) = proof {
            let _ = applied.wait_for(|&count| count >= proof.entries).await;
        }
        Ok(())
    }

    /// Returns the age of the latest proof whose entries are applied.
    pub(crate) fn age(&self, shared: &Shared) -> Duration {
        let applied = shared.applied_count().get();
        self.usable_with(applied).map_or(Duration::MAX, |proof| shared.monotonic().saturating_sub(proof.asked_at))
    }

    /// Returns the latest proof whose entries are among the first `applied` entries of the log.
    fn usable_with(&self, applied: u64) -> Option<Proof> {
        let latest = self.proof.get();
        self.add_usable(latest.filter(|proof| applied >= proof.entries))
    }

    /// Records a proof whose entries are applied, and returns the latest such proof.
    fn add_usable(&self, proof: Option<Proof>) -> Option<Proof> {
        let usable = &mut self.kept.lock().usable;
        *usable = usable.iter().copied().chain(proof).max_by_key(|proof| proof.asked_at);
        *usable
    }

    /// Makes `proof` the latest proof. The previous proof stays usable if its entries are applied.
    fn publish(&self, proof: Proof, applied: &Subscription<u64>) {
        let count = applied.get();
        self.usable_with(count);
        self.proof.send_replace(Some(proof));
    }

    /// Starts one round in the background, unless there is a proof for the time `wanted` or later. Call this after
    /// [`Self::reached`].
    pub(crate) fn renew_unless_covered(&self, wanted: Duration) {
        let is_covered = self.proof.get().is_some_and(|proof| proof.covers(wanted));
        if !is_covered && !self.is_renewal_wanted.swap(true, Ordering::Relaxed) {
            // The value stays the same. The notification wakes `run`.
            self.demand.send_modify(|_| {});
        }
    }

    /// Starts one round in the background if the spare proof is missing or old. Call this when a message from the
    /// leader has arrived.
    pub(crate) fn renew_spare(&self, now: Duration) {
        let is_recent =
            self.kept.lock().spares[0].is_some_and(|spare| spare.covers(now.saturating_sub(SPARE_INTERVAL)));
        if !is_recent && !self.is_spare_wanted.swap(true, Ordering::Relaxed) {
            self.demand.send_modify(|_| {});
        }
    }

    /// Keeps the result of a round that began at `asked_at` as the spare proof. `applied` counts the applied entries.
    pub(crate) fn keep_spare(&self, asked_at: Duration, entries: u64, applied: u64) {
        let usable = self.spare_with(applied);
        self.kept.lock().spares = [Some(Proof { asked_at, entries }), usable];
    }

    /// Returns the latest spare proof whose entries are among the first `applied` entries of the log.
    fn spare_with(&self, applied: u64) -> Option<Proof> {
        self.kept.lock().spares.iter().flatten().copied().find(|spare| applied >= spare.entries)
    }

    /// Like [`Self::reached`], but accepts the spare proof if no new proof arrives soon. `timeout` is the query's.
    pub(crate) async fn reached_or_spare(
        &self,
        needed: Duration,
        shared: &Shared,
        timeout: Duration,
    ) -> Result<(), TooManyWaiting> {
        let spare = async {
            tokio::time::sleep(SPARE_AFTER.min(timeout / 2)).await;
            let applied = shared.applied_count().get();
            self.spare_with(applied).filter(|spare| spare.covers(needed))
        };
        tokio::select! {
            biased;
            reached = self.reached(needed, shared.applied_count()) => reached,
            Some(spare) = spare => {
                self.add_usable(Some(spare));
                Ok(())
            }
        }
    }

    /// Whether a query waits for a proof that does not exist yet.
    fn is_demanded(&self) -> bool {
        let waits = self.room.available_permits() < MAX_WAITING;
        waits && !self.proof.get().is_some_and(|proof| proof.covers(self.demand.get()))
    }
}

/// Gets proofs when queries need them. Runs until it is dropped.
pub(crate) async fn run(peers: Peers, reads: mpsc::Sender<Read>, shared: Arc<Shared>, freshness: Arc<Freshness>) {
    let mut demand = freshness.demand.subscribe();
    let is_for_queries = || freshness.is_demanded() || freshness.is_renewal_wanted.load(Ordering::Relaxed);
    while demand.changed().await.is_ok() {
        while is_for_queries() || freshness.is_spare_wanted.load(Ordering::Relaxed) {
            let (asked_at, publishes) = (shared.monotonic(), is_for_queries());
            stats::count(stats::STALENESS_ROUNDS, shared.factory().type_name());
            if let Some(entries) = read_index(&peers, &reads).await {
                let applied = shared.applied_count().get();
                freshness.keep_spare(asked_at, entries, applied);
                if publishes {
                    freshness.publish(Proof { asked_at, entries }, &shared.applied_count());
                }
            } else {
                tokio::time::sleep(PAUSE).await;
            }
            freshness.is_spare_wanted.store(false, Ordering::Relaxed);
            if publishes {
                freshness.is_renewal_wanted.store(false, Ordering::Relaxed);
            }
        }
    }
}

/// Asks the leader for its read index, and returns that index + 1: the length of a log prefix that contains every entry
/// committed so far. The leader first confirms its leadership with heartbeats.
async fn read_index(peers: &Peers, reads: &mpsc::Sender<Read>) -> Option<u64> {
    let (leader, member) = known_leader(&peers.raft)?;
    if leader == peers.sender.replica() {
        return index_of(reads, ROUND_TIMEOUT).await.ok();
    }
    match peers.ask(leader, &member, RequestBody::ReadIndex, ROUND_TIMEOUT).await {
        Some(Answer::ReadIndex { entries }) => Some(entries),
        _ => None,
    }
}

/// Returns the read index + 1 of this replica, which must be the leader. The heartbeats that confirm the leadership are
/// shared with linearizable queries (`read_index.rs`).
pub(crate) async fn index_of(reads: &mpsc::Sender<Read>, timeout: Duration) -> Result<u64, ReadError> {
    let no_leader = || ReadError::NotLeader { leader: None };
    let ask = async {
        let (answer, answered) = oneshot::channel();
        reads.send(Read::Index { answer }).await.map_err(|_| no_leader())?;
        answered.await.unwrap_or_else(|_| Err(no_leader()))
    };
    tokio::time::timeout(timeout, ask).await.unwrap_or_else(|_| Err(no_leader()))
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn publish(freshness: &Freshness, asked_at: Duration, entries: u64) {
        freshness.proof.send_replace(Some(Proof { asked_at, entries }));
    }

    #[tokio::test]
    async fn a_query_waits_for_a_proof_that_is_young_enough_and_for_its_entries() {
        let freshness = Freshness::default();
        let applied = Published::new(3);
        let reached = freshness.reached(SECOND * 5, applied.subscribe());
        tokio::pin!(reached);
        assert!(futures_util::poll!(&mut reached).is_pending(), "the query must wait for a proof");
        assert!(freshness.is_demanded());
        publish(&freshness, SECOND * 4, 3);
        assert!(futures_util::poll!(&mut reached).is_pending(), "the proof is too old");
        assert!(freshness.is_demanded());
        publish(&freshness, SECOND * 5, 4);
        assert!(futures_util::poll!(&mut reached).is_pending(), "the query must wait until 4 entries are applied");
        assert!(!freshness.is_demanded(), "a fresh proof must end the demand for one");
        applied.send_replace(4);
        assert_eq!(reached.await, Ok(()));
        let again = freshness.reached(SECOND * 5, applied.subscribe());
        assert_eq!(futures_util::poll!(Box::pin(again)), std::task::Poll::Ready(Ok(())), "the proof is reused");
        assert!(!freshness.is_demanded());
    }

    #[tokio::test]
    async fn a_proof_stays_usable_until_the_entries_of_the_next_one_are_applied() {
        let (freshness, applied) = (Freshness::default(), Published::new(3));
        freshness.publish(Proof { asked_at: SECOND, entries: 3 }, &applied.subscribe());
        freshness.publish(Proof { asked_at: SECOND * 2, entries: 4 }, &applied.subscribe());
        let reached = |needed| Box::pin(freshness.reached(needed, applied.subscribe()));
        assert!(futures_util::poll!(reached(SECOND)).is_ready());
        assert!(futures_util::poll!(reached(SECOND * 2)).is_pending());
    }

    #[tokio::test]
    async fn a_cancelled_query_needs_no_more_rounds() {
        let freshness = Freshness::default();
        let applied = Published::new(0);
        {
            let reached = freshness.reached(SECOND, applied.subscribe());
            tokio::pin!(reached);
            assert!(futures_util::poll!(&mut reached).is_pending());
            assert!(freshness.is_demanded());
        }
        assert!(!freshness.is_demanded());
    }
}
