//! Runs all queries of a replica in batches, because waking a thread costs more than most queries.
//!
//! ```text
//!   a confirmed round --.                                    .--> the answer
//!   a stale read -------+--> queue --> a job locks the value +--> a copy --> the same job computes the answer
//!   a watch ------------'                                    '--> a copy --> a thread of its own (`queries.rs`)
//! ```
//!
//! A *job* runs queries until the queue is empty. Further jobs start if the queue has enough work for them, or if a
//! query has waited too long. A job finishes a [table query](crate::Value::table_query) only while such queries are
//! quick. So cached rows cost no further thread, and queries of data in memory do not wait for a slow disk.

use std::collections::VecDeque;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use checked_locks::Mutex;
use futures_util::future::Fuse;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use tokio::sync::{Notify, Semaphore, oneshot};
use tokio::task::JoinSet;

use crate::error::QueryError;
use crate::raft::state_machine::{Answer, ProcessorTime, Shared};
use crate::runtime;
use crate::runtime::job_queue::MAX_WAIT;
use crate::runtime::slow_work::MeanTime;
use crate::runtime::threads::Threads;
use crate::status::{Member, ReplicaId};

/// The maximum number of a replica's jobs. While a slow command locks the value, each job blocks a thread. Without a
/// limit, they would take the threads of all other groups.
const MAX_JOBS: usize = 8;
/// Work of this length is worth a thread, because it takes at least ten times as long as waking one.
const WORK_PER_THREAD: Duration = Duration::from_micros(250);
/// Reading a thread's CPU time needs a system call, so one measurement covers up to this many queries.
const QUERIES_PER_MEASUREMENT: usize = 256;

/// Why a query has no answer.
#[derive(Debug, Clone, PartialEq)]
pub enum ReadError {
    /// This replica does not lead.
    NotLeader {
        /// The leader that this replica knows.
        leader: Option<(ReplicaId, Member)>,
    },
    /// The replica did not answer in time. It may still be the leader, and only be slow.
    NoAnswer {
        /// How long the caller waited.
        waited: Duration,
    },
    /// The query failed, or was refused.
    Query(QueryError),
}

impl From<QueryError> for ReadError {
    fn from(error: QueryError) -> Self {
        Self::Query(error)
    }
}

/// Why a query runs.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Kind {
    /// A round has confirmed that the value is current.
    Linearizable,
    /// The value may be missing the commands of this last period.
    Aged(Duration),
    /// A watch checks whether the answer has changed.
    ChangeCheck,
}

/// An encoded query that waits for a job.
pub(super) struct Queued {
    pub(super) query: Bytes,
    pub(super) kind: Kind,
    pub(super) answer: oneshot::Sender<Result<Answer, ReadError>>,
}

/// The queries that are ready to run at one replica.
pub(super) struct QueryQueue {
    shared: Arc<Shared>,
    threads: Threads,
    state: Mutex<State>,
    arrived: Notify,
    /// The time that a job spends on one query.
    query_time: MeanTime,
    /// The time that a table query needs after it has unlocked the value.
    unlocked_time: MeanTime,
    /// Limits the jobs that finish table queries. If these queries suddenly hang, one job remains for all others.
    finishing: Semaphore,
}

#[derive(Default)]
struct State {
    queries: VecDeque<Queued>,
    /// The number of queries that have left the queue.
    taken: u64,
    is_stopped: bool,
}

/// The task that starts the jobs. When it is dropped, the queued queries fail.
struct Scheduler(Arc<QueryQueue>);

impl QueryQueue {
    pub(super) fn start(tasks: &mut JoinSet<()>, shared: Arc<Shared>, threads: Threads) -> Arc<Self> {
        let (state, arrived, query_time, unlocked_time) = Default::default();
        let finishing = Semaphore::new(MAX_JOBS - 1);
        let queue = Arc::new(Self { shared, threads, state, arrived, query_time, unlocked_time, finishing });
        runtime::spawn_on(tasks, Scheduler(queue.clone()).run());
        queue
    }

    pub(super) fn extend(self: &Arc<Self>, queries: impl IntoIterator<Item = Queued>) {
        let mut state = self.state.lock();
        queries.into_iter().for_each(|queued| state.push(queued));
        let is_stopped = state.is_stopped;
        drop(state);
        if is_stopped {
            // The value of a stopped replica can still be read.
            let queue = self.clone();
            drop(self.threads.spawn(move || queue.run_job()));
        } else {
            self.arrived.notify_one();
        }
    }

    /// Runs a confirmed query on this thread; `None` if it would have to wait for a command.
    pub(super) fn run_unless_locked(self: &Arc<Self>, query: &[u8]) -> Option<Result<Answer, QueryError>> {
        (!self.shared.is_locked()).then(|| self.run_query(query, Kind::Linearizable))
    }

    fn run_job(self: &Arc<Self>) {
        while let Some(first) = self.take_if(|_| true) {
            if first.kind == Kind::Linearizable {
                let more = std::iter::from_fn(|| {
                    self.take_if(|kind| kind == Kind::Linearizable && ProcessorTime::is_counting())
                });
                let measured = std::iter::once(first).chain(more).take(QUERIES_PER_MEASUREMENT);
                self.shared.processor_time.count(|| measured.for_each(|queued| self.answer(queued)));
            } else {
                self.answer(first);
            }
        }
    }

    fn take_if(&self, is_wanted: fn(Kind) -> bool) -> Option<Queued> {
        let mut state = self.state.lock();
        state.queries.front().filter(|next| is_wanted(next.kind))?;
        state.taken += 1;
        state.queries.pop_front()
    }

    fn answer(self: &Arc<Self>, Queued { query, kind, answer }: Queued) {
        if !answer.is_closed() {
            // Ignore a failed send: the caller may have stopped waiting for the answer.
            let _ = answer.send(self.query_time.measure(|| self.run_query(&query, kind)).map_err(ReadError::Query));
        }
    }

    fn run_query(self: &Arc<Self>, query: &[u8], kind: Kind) -> Result<Answer, QueryError> {
        let started = match kind {
            Kind::Linearizable => self.shared.query_aged(query, Duration::ZERO)?,
            Kind::Aged(age) => self.shared.query_aged(query, age)?,
            Kind::ChangeCheck => self.shared.query_for_change_check(query)?,
        };
        let rest = match started {
            Answer::MaybeSlow(rest) => rest,
            Answer::WithPermit(permit, rest) if kind == Kind::Linearizable => {
                let shared = self.shared.clone();
                return Ok(Answer::WithPermit(permit, Box::new(move || shared.processor_time.count(rest))));
            }
            other => return Ok(other),
        };
        let is_slow = self.unlocked_time.get() >= WORK_PER_THREAD || self.threads.simulates_slow_work();
        if !is_slow && let Ok(_permit) = self.finishing.try_acquire() {
            return self.unlocked_time.measure(rest).map(Answer::Ready);
        }
        let queue = self.clone();
        Ok(Answer::MaybeSlow(Box::new(move || {
            let finish = || queue.unlocked_time.measure(rest);
            if kind == Kind::Linearizable { queue.shared.processor_time.count(finish) } else { finish() }
        })))
    }

    /// Returns how many jobs are worthwhile for this many queries.
    fn jobs_for(&self, queued: usize) -> usize {
        let further = self.query_time.get().as_nanos() * queued as u128 / WORK_PER_THREAD.as_nanos();
        usize::try_from(1 + further).unwrap_or(usize::MAX).min(self.threads.parallelism())
    }
}

impl State {
    fn push(&mut self, queued: Queued) {
        // Drop the cancelled queries before the queue grows. Otherwise they would pile up while all jobs are blocked.
        let before = self.queries.len();
        if before == self.queries.capacity() {
            self.queries.retain(|queued| !queued.answer.is_closed());
            let left = self.queries.len();
            self.taken += (before - left) as u64;
            self.queries.reserve(left);
        }
        self.queries.push_back(queued);
    }
}

impl Scheduler {
    async fn run(self) {
        let (queue, mut jobs) = (&self.0, FuturesUnordered::new());
        // When the timer fires, `due` queries should have left the queue.
        let mut timer = pin!(Fuse::<tokio::time::Sleep>::terminated());
        let mut due = 0;
        loop {
            let mut has_fired = false;
            tokio::select! {
                biased;
                Some(ended) = jobs.next(), if !jobs.is_empty() => {
                    // The user's panics are caught, so an error means that the threads have shut down.
                    if std::io::Result::<()>::is_err(&ended) {
                        queue.state.lock().queries.clear();
                    }
                }
                () = &mut timer => has_fired = true,
                () = queue.arrived.notified() => {
                    // A round is a batch already. Otherwise, let the other ready tasks add their queries first.
                    let last = queue.state.lock().queries.back().map(|last| last.kind);
                    if last.is_some_and(|kind| kind != Kind::Linearizable) {
                        tokio::task::yield_now().await;
                    }
                }
            }
            let (queued, taken) = {
                let state = queue.state.lock();
                (state.queries.len(), state.taken)
            };
            let wanted = if has_fired && taken < due { jobs.len() + 1 } else { queue.jobs_for(queued) };
            for _ in (jobs.len()..wanted.min(MAX_JOBS)).take(queued) {
                let for_job = queue.clone();
                jobs.push(queue.threads.run_short(queue.shared.replica, move || for_job.run_job()).boxed());
            }
            if queued == 0 || jobs.len() == MAX_JOBS {
                due = 0;
                timer.set(Fuse::terminated());
            } else if has_fired || taken >= due {
                due = taken + queued as u64;
                timer.set(tokio::time::sleep(MAX_WAIT).fuse());
            }
        }
    }
}

impl Drop for Scheduler {
    fn drop(&mut self) {
        let mut state = self.0.state.lock();
        state.is_stopped = true;
        state.queries.clear();
    }
}

#[cfg(test)]
mod tests;
