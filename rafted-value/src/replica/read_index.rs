//! Linearizable reads with ReadIndex (Raft dissertation, section 6.4). In a *round*, the leader confirms its leadership
//! with one set of heartbeats, which many reads share. A read may rely only on heartbeats that were sent after the read
//! arrived. So while one round is in flight, new reads queue up for the next round.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use openraft::ReadPolicy;
use openraft::errors::{LinearizableReadError, RaftError};
use openraft::raft::linearizable_read::Linearizer;
use tokio::sync::{mpsc, oneshot};

use crate::error::NotHappened;
use crate::raft::state_machine::{Answer, Raft, Shared};
use crate::raft_types::Types;
use crate::replica::hibernation::Sleeper;
pub use crate::replica::query_queue::ReadError;
use crate::replica::query_queue::{Kind, QueryQueue, Queued};
use crate::stats;
use crate::status::ReplicaId;

/// The maximum number of reads that share one round.
const MAX_ROUND: usize = 4_096;
/// While a round waits for entries to be applied, it checks at this interval whether this replica still leads.
const LEADERSHIP_CHECK: Duration = Duration::from_millis(100);

/// If a round takes longer than this, a message was probably lost, so a *hibernating* leader is woken. Such a leader
/// has stopped its timers because its group is idle, and would not resend the message.
const SLOW_ROUND: Duration = Duration::from_millis(100);

/// The pause between rounds while many confirmed queries still wait for permits. Their callers return one by one, so
/// without a pause, nearly each query would cost a round of its own.
pub(crate) const BACKLOG_PAUSE: Duration = Duration::from_millis(5);
/// Rounds pause if at least this many queries need a permit.
const MIN_BACKLOG: usize = 32;

/// A read that joins a round.
pub(crate) enum Read {
    /// An encoded query, answered from the value.
    Query { query: Bytes, answer: oneshot::Sender<Result<Answer, ReadError>> },
    /// A request for `read index + 1`. The log's prefix of that length contains every committed entry. A member needs
    /// this number before it can answer bounded-staleness queries from its own value.
    Index { answer: oneshot::Sender<Result<u64, ReadError>> },
}

impl Read {
    fn is_cancelled(&self) -> bool {
        match self {
            Self::Query { answer, .. } => answer.is_closed(),
            Self::Index { answer } => answer.is_closed(),
        }
    }

    fn refuse(self, refusal: ReadError) {
        // Ignore a failed send: the caller may have stopped waiting for the answer.
        match self {
            Self::Query { answer, .. } => drop(answer.send(Err(refusal))),
            Self::Index { answer } => drop(answer.send(Err(refusal))),
        }
    }
}

/// Answers the reads in `queue`, round by round. Runs until all senders of `queue` are dropped. `backlog` counts the
/// queries that need a permit.
pub(super) async fn run(
    raft: Raft,
    shared: Arc<Shared>,
    sleeper: Arc<Sleeper>,
    queries: Arc<QueryQueue>,
    mut queue: mpsc::Receiver<Read>,
    backlog: impl Fn() -> usize,
) {
    let mut round = Vec::new();
    while queue.recv_many(&mut round, MAX_ROUND).await > 0 {
        round.retain(|read: &Read| !read.is_cancelled());
        if round.is_empty() {
            continue;
        }
        stats::count(stats::READ_ROUNDS, shared.factory().type_name());
        let index = match prove(&raft, &sleeper).await {
            Ok(linearizer) => linearizer.read_log_id().index(),
            Err(error) => {
                refuse(round.drain(..), refusal_of(shared.group(), &error));
                continue;
            }
        };
        answer_indexes(&mut round, index);
        if round.is_empty() {
            continue;
        }
        if !wait_until_applied(&raft, &shared, index, &round).await {
            refuse(round.drain(..), ReadError::NotLeader { leader: None });
            continue;
        }
        let has_backlog = backlog() >= MIN_BACKLOG;
        // From now on, the value is recent enough for these queries, so the next round need not wait for them.
        queries.extend(round.drain(..).filter_map(|read| match read {
            Read::Query { query, answer } => Some(Queued { query, kind: Kind::Linearizable, answer }),
            Read::Index { .. } => None,
        }));
        if has_backlog {
            tokio::time::sleep(BACKLOG_PAUSE).await;
        }
    }
}

/// Proves that this replica is still the leader. One round of heartbeats is enough, and does not wake a hibernating
/// group. But only a leader that is awake resends a lost message, so the leader is woken if the round is slow.
async fn prove(
    raft: &Raft,
    sleeper: &Sleeper,
) -> Result<Linearizer<Types>, RaftError<Types, LinearizableReadError<Types>>> {
    let mut round = std::pin::pin!(raft.get_read_linearizer(ReadPolicy::ReadIndex));
    if !sleeper.is_asleep() {
        return round.await;
    }
    match tokio::time::timeout(SLOW_ROUND, &mut round).await {
        Ok(proof) => proof,
        Err(_) => {
            sleeper.wake_leader();
            round.await
        }
    }
}

/// Answers the reads that request only the index, and leaves the queries in `round`.
fn answer_indexes(round: &mut Vec<Read>, index: u64) {
    for read in std::mem::take(round) {
        match read {
            Read::Index { answer } => drop(answer.send(Ok(index.saturating_add(1)))),
            query => round.push(query),
        }
    }
}

/// Waits until the entry at the read index `index` is applied. A new leader's read index is the first entry of its
/// term, and the leader may never manage to commit that entry. So the wait also ends if this replica no longer leads,
/// or if all reads of the round are cancelled. The result is then `false`.
async fn wait_until_applied(raft: &Raft, shared: &Shared, index: u64, round: &[Read]) -> bool {
    let mut applied = shared.applied_count();
    loop {
        tokio::select! {
            biased;
            reached = applied.wait_for(|&count| count > index) => return reached.is_ok(),
            () = tokio::time::sleep(LEADERSHIP_CHECK) => {
                if !raft.is_leader() || round.iter().all(Read::is_cancelled) {
                    return false;
                }
            }
        }
    }
}

fn refusal_of(group: &str, error: &RaftError<Types, LinearizableReadError<Types>>) -> ReadError {
    match error {
        RaftError::APIError(LinearizableReadError::ForwardToLeader(to)) => {
            ReadError::NotLeader { leader: to.leader_id.and_then(ReplicaId::new).zip(to.leader_node.clone()) }
        }
        RaftError::APIError(LinearizableReadError::QuorumNotEnough(_)) => ReadError::NotLeader { leader: None },
        RaftError::Fatal(fatal) => ReadError::Query(NotHappened::stopped(group, fatal).into()),
    }
}

fn refuse(reads: impl Iterator<Item = Read>, refusal: ReadError) {
    for read in reads {
        read.refuse(refusal.clone());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error::QueryError;

    #[test]
    fn the_refusal_of_a_stopped_core_names_its_group() {
        let refusal = refusal_of("jobs", &RaftError::Fatal(openraft::errors::Fatal::Stopped));
        let ReadError::Query(QueryError::NotHappened(NotHappened::Stopped { group, .. })) = refusal else {
            panic!("{refusal:?}");
        };
        assert_eq!(group, "jobs");
    }
}
