//! Answers encoded queries on one replica's value, in one of three ways. A linearizable query runs on the leader. A
//! local query sees only the entries that this replica has applied so far. A query with bounded staleness runs on any
//! replica whose value is recent enough.
//!
//! A caller can also *watch* a query, that is, wait at the leader until the answer changes. The leader reruns the query
//! after it applies new entries. Once the answer differs, the leader answers the query linearizably. Watching works for
//! any query of any value, and costs nothing while nothing is written. It does not keep an idle group from
//! *hibernating*, that is, from stopping its heartbeats. A watched query pauses between its reruns, so one rerun covers
//! all writes during the pause. The pause grows with the number of watched queries.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout_at};

use super::UntypedReplica;
use crate::config::MAX_QUERY_BYTES;
use crate::error::{NotHappened, QueryError};
use crate::raft::state_machine::{Answer, Shared};
use crate::replica::bounded_staleness::{self, Freshness};
use crate::replica::hibernation::Sleeper;
use crate::replica::peers::Peers;
use crate::replica::query_queue::{Kind, QueryQueue, Queued};
use crate::replica::read_index::{self, Read, ReadError};
use crate::runtime;
use crate::runtime::slow_work::SlowWork;
use crate::status::Role;
use crate::storage::store::Store;

/// The capacity of one replica's queue of reads. The queued reads wait for a round of Raft's ReadIndex protocol
/// (`read_index.rs`). If the queue is full, further reads wait for room.
const MAX_QUEUED: usize = 16_384;
/// The maximum total size of the queries in flight at one replica. Further queries wait for room.
const MAX_BYTES_IN_FLIGHT: usize = 64 << 20;

/// The maximum number of [long queries](crate::Value::long_query) that one replica runs at the same time. Each has its
/// own thread. Further long queries wait.
pub const MAX_LONG_QUERIES: usize = 4;
/// The maximum number of long queries that wait at one replica. Each holds a copy of some data. Further long queries
/// are refused.
pub(crate) const MAX_WAITING_LONG_QUERIES: usize = 256;

/// The maximum number of a replica's [table queries](crate::Value::table_query) that have threads of their own.
pub(crate) const MAX_SLOW_QUERIES: usize = 32;
/// The maximum number of table queries that wait for such a thread. Further ones are refused.
const MAX_WAITING_SLOW_QUERIES: usize = MAX_QUEUED;
/// The maximum number of a replica's queries that need a permit from their value. Further ones are refused.
const MAX_QUERIES_WITH_PERMITS: usize = MAX_QUEUED;

/// The maximum number of watches at one replica. Further watches are refused.
const MAX_WATCHES: usize = 4_096;

/// How often a watch checks whether its replica still leads. The watch must poll, because there is no notification when
/// a leader loses contact with the majority.
const LEADERSHIP_CHECK: Duration = Duration::from_secs(1);
/// Two runs of a watched query are at least `CHECK_PAUSE * (1 + watches / WATCHES_PER_PAUSE)` apart, no matter how
/// fast entries arrive. `watches` is the current number of watches at the replica.
const CHECK_PAUSE: Duration = Duration::from_millis(10);
const WATCHES_PER_PAUSE: usize = 32;

/// The queue and the limits for the queries in flight at a replica.
pub(crate) struct Queries {
    shared: Arc<Shared>,
    store: Store,
    pub(super) reads: mpsc::Sender<Read>,
    bytes: Arc<Semaphore>,
    /// Limits the number of watches. Each watch holds one permit.
    watches: Arc<Semaphore>,
    long: Slots,
    slow: Slots,
    with_permits: Arc<Semaphore>,
    ready: Arc<QueryQueue>,
    pub(super) freshness: Arc<Freshness>,
}

/// Limits the queries of one kind that have unlocked the value, and need a thread of their own.
struct Slots {
    running: Arc<Semaphore>,
    waiting: Semaphore,
    max_waiting: usize,
}

impl Slots {
    fn new(max_running: usize, max_waiting: usize) -> Self {
        Self { running: Arc::new(Semaphore::new(max_running)), waiting: Semaphore::new(max_waiting), max_waiting }
    }

    async fn take(&self, group: &str) -> Result<OwnedSemaphorePermit, NotHappened> {
        let overloaded = |_| NotHappened::Overloaded { group: group.to_owned(), queued: self.max_waiting };
        let _waiting = self.waiting.try_acquire().map_err(overloaded)?;
        // The semaphore is never closed, so this does not fail.
        self.running.clone().acquire_owned().await.map_err(|error| NotHappened::stopped(group, error))
    }
}

impl Queries {
    /// Starts the tasks that answer the queries.
    pub(super) fn start(
        tasks: &mut JoinSet<()>,
        peers: Peers,
        shared: &Arc<Shared>,
        sleeper: Arc<Sleeper>,
        store: &Store,
    ) -> Self {
        let (reads, queue) = mpsc::channel(MAX_QUEUED);
        let (raft, freshness) = (peers.raft.clone(), Arc::new(Freshness::default()));
        let proving = bounded_staleness::run(peers, reads.clone(), shared.clone(), freshness.clone());
        runtime::spawn_on(tasks, proving);
        let ready = QueryQueue::start(tasks, shared.clone(), store.threads().clone());
        let with_permits = Arc::new(Semaphore::new(MAX_QUERIES_WITH_PERMITS));
        let room = with_permits.clone();
        let backlog = move || MAX_QUERIES_WITH_PERMITS - room.available_permits();
        runtime::spawn_on(tasks, read_index::run(raft, shared.clone(), sleeper, ready.clone(), queue, backlog));
        let (bytes, watches) = (Semaphore::new(MAX_BYTES_IN_FLIGHT), Semaphore::new(MAX_WATCHES));
        let long = Slots::new(MAX_LONG_QUERIES, MAX_WAITING_LONG_QUERIES);
        let slow = Slots::new(MAX_SLOW_QUERIES, MAX_WAITING_SLOW_QUERIES);
        let (bytes, watches, shared, store) = (Arc::new(bytes), Arc::new(watches), shared.clone(), store.clone());
        Self { shared, store, reads, bytes, watches, long, slow, with_permits, ready, freshness }
    }

    /// Runs a query that belongs to no round of linearizable reads.
    async fn run(&self, query: Bytes, kind: Kind) -> Result<Bytes, QueryError> {
        let (answer, answered) = oneshot::channel();
        self.ready.extend([Queued { query, kind, answer }]);
        let answer = match answered.await {
            Ok(Ok(answer)) => answer,
            Ok(Err(ReadError::Query(error))) => return Err(error),
            _ => return Err(NotHappened::stopped(self.shared.group(), "the replica was stopped").into()),
        };
        self.finish(answer).await
    }

    /// Returns the bytes of an answer. If the query is long or slow, first runs the rest of it on a thread of its own.
    async fn finish(&self, answer: Answer) -> Result<Bytes, QueryError> {
        let (group, store) = (self.shared.group(), &self.store);
        // The thread holds the permits, because the thread continues even if the caller stops waiting.
        let answer = match answer {
            Answer::Ready(answer) => return Ok(answer),
            Answer::Later(rest) => {
                let permit = self.long.take(group).await?;
                store.threads().run_long(move || (rest(), drop(permit)).0).await
            }
            Answer::MaybeSlow(rest) => {
                let of_replica = self.slow.take(group).await?;
                let of_node = store.slow_query_threads().0.clone().acquire_owned().await;
                let finish = move || (rest(), drop((of_node, of_replica))).0;
                store.threads().spawn_slow(SlowWork::Query, finish).await.map_err(std::io::Error::other)
            }
            Answer::WithPermit(permit, rest) => {
                let overloaded =
                    |_| NotHappened::Overloaded { group: group.to_owned(), queued: MAX_QUERIES_WITH_PERMITS };
                let _room = self.with_permits.try_acquire().map_err(overloaded)?;
                // Wait in a task. Otherwise, a caller that pauses this future would keep a permit from all others.
                let (mut waiting, threads) = (JoinSet::new(), store.threads().clone());
                let (sender, answered) = oneshot::channel();
                runtime::spawn_on(&mut waiting, async move {
                    let permit = permit.await;
                    drop(threads.spawn(move || drop(sender.send((rest(), drop(permit)).0))));
                });
                answered.await.map_err(std::io::Error::other)
            }
        };
        answer.map_err(|error| NotHappened::stopped(group, error))?
    }

    /// Waits, without a timeout, until this replica has applied all that was committed before the call. Returns `false`
    /// if too many queries wait.
    pub(crate) async fn wait_until_current(&self) -> bool {
        let shared = &self.shared;
        self.freshness.reached(shared.monotonic(), shared.applied_count()).await.is_ok()
    }

    /// Waits until the query fits within [`MAX_BYTES_IN_FLIGHT`], and reserves its bytes. Dropping the permit releases
    /// them.
    async fn reserve_bytes(&self, query: &Bytes) -> Result<OwnedSemaphorePermit, NotHappened> {
        check_length(query)?;
        let bytes = u32::try_from(query.len()).unwrap_or(u32::MAX);
        let room = self.bytes.clone().acquire_many_owned(bytes).await;
        // The semaphore is never closed, so this does not fail.
        room.map_err(|error| NotHappened::stopped(self.shared.group(), error))
    }
}

/// The 64-bit FNV-1a hash of an answer. Such hashes are compared to detect that an answer has changed.
pub fn answer_fingerprint(answer: &[u8]) -> u64 {
    versioned_types::hash::fnv(answer.iter().copied())
}

/// Refuses a query that is too long.
pub(crate) fn check_length(query: &[u8]) -> Result<(), NotHappened> {
    let (bytes, max_bytes) = (query.len(), MAX_QUERY_BYTES);
    if bytes > max_bytes { Err(NotHappened::TooLarge { bytes, max_bytes }) } else { Ok(()) }
}

/// Answers the queries of leaders that have proven to be current, in one job. Only a replica that is locked or
/// slow needs a job of its own. A query that fails or misses the deadline has no answer.
pub(crate) async fn read_confirmed(reads: Vec<(UntypedReplica, Bytes)>, deadline: Instant) -> Vec<Option<Bytes>> {
    let (count, Some((first, _))) = (reads.len(), reads.first()) else { return Vec::new() };
    let (threads, id) = (first.inner.store.threads().clone(), first.spec().replica.get());
    let start = |(replica, query): (UntypedReplica, Bytes)| {
        (replica.inner.queries.ready.run_unless_locked(&query), replica, query)
    };
    let job = threads.run_short(id, move || Vec::from_iter(reads.into_iter().map(start)));
    let (mut answers, mut rest) = (vec![None; count], FuturesUnordered::new());
    let started = timeout_at(deadline, job).await.ok().and_then(Result::ok).unwrap_or_default();
    for (at, (started, replica, query)) in started.into_iter().enumerate() {
        match started {
            Some(Ok(Answer::Ready(answer))) => answers[at] = Some(answer),
            Some(Ok(answer)) => rest.push(async move { (at, replica.inner.queries.finish(answer).await) }.boxed()),
            Some(Err(_)) => {}
            None => rest.push(async move { (at, replica.inner.queries.run(query, Kind::Linearizable).await) }.boxed()),
        }
    }
    while let Ok(Some((at, answer))) = timeout_at(deadline, rest.next()).await {
        answers[at] = answer.ok();
    }
    answers
}

impl UntypedReplica {
    pub(crate) fn queries(&self) -> &Queries {
        &self.inner.queries
    }

    /// Answers an encoded query linearizably. Only the leader can do this.
    pub fn read(&self, query: Bytes, timeout: Duration) -> impl Future<Output = Result<Bytes, ReadError>> + Send {
        async move {
            let stopped =
                || ReadError::Query(NotHappened::stopped(&self.inner.spec.group, "the replica was stopped").into());
            let ask = async {
                let _room = self.inner.queries.reserve_bytes(&query).await.map_err(QueryError::from)?;
                let (answer, answered) = oneshot::channel();
                self.inner.queries.reads.send(Read::Query { query, answer }).await.map_err(|_| stopped())?;
                let answer = answered.await.unwrap_or_else(|_| Err(stopped()))?;
                Ok(self.inner.queries.finish(answer).await?)
            };
            tokio::time::timeout(timeout, ask).await.unwrap_or(Err(ReadError::NoAnswer { waited: timeout }))
        }
        .boxed()
    }

    /// Waits until the [`answer_fingerprint`] of an encoded query's answer differs from `known`, and then answers the
    /// query linearizably. If the answer has not changed within `wait`, returns the unchanged answer. Only the leader
    /// can do this. Waiting causes no requests to other members, and a hibernating group stays asleep.
    pub fn read_changed(
        &self,
        query: Bytes,
        known: u64,
        wait: Duration,
        timeout: Duration,
    ) -> impl Future<Output = Result<Bytes, ReadError>> + Send {
        async move {
            let _permit = self.inner.queries.watches.clone().try_acquire_owned().map_err(|_| {
                let (group, queued) = (self.inner.spec.group.clone(), MAX_WATCHES);
                ReadError::Query(NotHappened::Overloaded { group, queued }.into())
            })?;
            let _ = tokio::time::timeout(wait, self.changed(&query, known)).await;
            self.read(query, timeout).await
        }
        .boxed()
    }

    /// Waits until the fingerprint of the query's answer differs from `known`. Also returns if the query fails, or if
    /// this replica is no longer a leader that reaches a majority.
    async fn changed(&self, query: &Bytes, known: u64) {
        while self.status().role == Role::Leader && !self.is_unanswered() {
            // Subscribe before the query runs, so that every entry that is applied later counts as a change.
            let (mut applied, began) = (self.inner.shared.applied_count(), tokio::time::Instant::now());
            let answer = self.inner.queries.run(query.clone(), Kind::ChangeCheck).await;
            if !answer.is_ok_and(|answer| answer_fingerprint(&answer) == known) {
                return;
            }
            loop {
                match tokio::time::timeout(LEADERSHIP_CHECK, applied.changed()).await {
                    Ok(Ok(())) => break,
                    Ok(Err(_)) => return,
                    Err(_) if self.status().role != Role::Leader || self.is_unanswered() => return,
                    Err(_) => {}
                }
            }
            let waiting = MAX_WATCHES.saturating_sub(self.inner.queries.watches.available_permits());
            let pauses = u32::try_from(1 + waiting / WATCHES_PER_PAUSE).unwrap_or(u32::MAX);
            tokio::time::sleep(CHECK_PAUSE.saturating_mul(pauses).saturating_sub(began.elapsed())).await;
        }
    }

    /// Answers an encoded query from the entries that this replica has applied. The answer may be stale.
    pub fn read_any(&self, query: Bytes) -> impl Future<Output = Result<Bytes, QueryError>> + Send {
        async move {
            let _room = self.inner.queries.reserve_bytes(&query).await?;
            self.inner.queries.run(query, Kind::Aged(Duration::MAX)).await
        }
        .boxed()
    }

    /// Answers an encoded query from this replica's own value, with a staleness of at most `max`. If this call begins
    /// at time `T`, the answer reflects every command that was committed by `T - max`. With `Duration::ZERO`, the
    /// answer is linearizable. Just after a command, a follower may have to wait for the leader's commit index: usually
    /// for up to 10 ms. The wait can reach 50 ms if the follower is far away or busy, and 100 ms if the leader's node
    /// is saturated. Allow for this wait in the timeout.
    ///
    /// To ensure the bound, the replica asks the leader for its read index, and waits until it has applied the log up
    /// to that index. Later queries reuse that read index while it is recent enough. If a query finds that the read
    /// index is older than `max / 2`, the replica renews the index in the background.
    ///
    /// Time is measured on this node's monotonic clock. On systems other than Linux, that clock may stop while the
    /// machine is suspended. After a suspension, an answer may therefore be older than `max`.
    pub fn read_with_staleness(
        &self,
        query: Bytes,
        max: Duration,
        timeout: Duration,
    ) -> impl Future<Output = Result<Bytes, QueryError>> + Send {
        async move {
            let group = || self.inner.spec.group.clone();
            let (now, freshness) = (self.inner.shared.monotonic(), &self.inner.queries.freshness);
            let proven = async {
                let room = self.inner.queries.reserve_bytes(&query).await?;
                match freshness.reached_or_spare(now.saturating_sub(max), &self.inner.shared, timeout).await {
                    Ok(()) => Ok(room),
                    Err(bounded_staleness::TooManyWaiting) => {
                        Err(NotHappened::Overloaded { group: group(), queued: bounded_staleness::MAX_WAITING })
                    }
                }
            };
            let stale = |_| NotHappened::Stale { group: group(), max, waited: timeout };
            let _room = tokio::time::timeout(timeout, proven).await.map_err(stale)??;
            freshness.renew_unless_covered(now.saturating_sub(max / 2));
            self.inner.queries.run(query, Kind::Aged(freshness.age(&self.inner.shared).min(max))).await
        }
        .boxed()
    }
}
