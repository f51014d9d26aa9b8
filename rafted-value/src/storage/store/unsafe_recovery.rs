//! The part of an unsafe recovery that runs on one node. An unsafe recovery makes a group work again after it has
//! permanently lost a majority of its members. Each surviving node reports the state of its stopped replicas. An
//! operator makes a *plan* from these reports, and each node applies the plan to its replica of the group. This file
//! makes the reports and applies the plan.

use std::collections::BTreeSet;
use std::io;

use futures_util::FutureExt;

use super::Store;
use crate::codec::{Coded, Reader};
use crate::error::StoreError;
use crate::membership::unsafe_recovery::{RecoveryPlan, RecoveryReport, SurvivorState};
use crate::raft_types::{
    SnapshotMeta, StoredMembership, all_voting, decode_payload, encode_payload, log_id, members_of,
};
use crate::status::{LogPosition, Members, ReplicaId};
use crate::storage::wal::{AtomicBatch, ReplicaLogState, ReplicaRecord, VoteRecord, Wal};

/// How many bytes of entries are read at a time while searching the log for the latest membership.
const SEARCH_BYTES: usize = 1 << 20;

/// The result of applying a recovery plan on this node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Recovered {
    /// The plan was applied, and the change is durable: you can start the replica.
    Done,
    /// The plan had already been applied.
    AlreadyDone,
    /// The plan contains no replica of this node.
    NotHere,
}

/// Why a plan was not applied. With the errors `Running` and `Changed`, nothing was written. After a storage failure,
/// the plan may or may not have been written; you can apply it again.
#[derive(Debug, thiserror::Error)]
pub enum RecoveryError {
    /// The replica is running.
    #[error("replica {replica} of group {group} is running; stop it first")]
    Running {
        /// The group.
        group: String,
        /// The replica.
        replica: ReplicaId,
    },
    /// The replica has changed since the report on which the plan is based.
    #[error("replica {replica} of group {group} has changed since its report; make a new plan from new reports")]
    Changed {
        /// The group.
        group: String,
        /// The replica.
        replica: ReplicaId,
    },
    /// The storage failed.
    #[error(transparent)]
    Store(#[from] StoreError),
}

impl Store {
    /// Reports the state of each replica on this node, for a recovery of its group. Stop the replicas first.
    pub fn recovery_reports(&self) -> impl Future<Output = Result<Vec<RecoveryReport>, StoreError>> + Send {
        reports(self, |_| true).boxed()
    }

    /// Reports the state of the replicas of the given groups. The replicas may be running. In that case, each report
    /// shows the replica's state at one moment.
    pub fn recovery_reports_of(
        &self,
        groups: BTreeSet<String>,
    ) -> impl Future<Output = Result<Vec<RecoveryReport>, StoreError>> + Send {
        reports(self, move |group| groups.contains(group)).boxed()
    }

    /// Applies a plan to the replica on this node. This sets the replica's vote and its incarnation (a number that
    /// rises with each recovery of the group). If the replica is `plan.chosen`, the survivor with the newest log, it
    /// also gets a log entry with the new membership.
    ///
    /// All changes are written as one atomic batch, so a crash leaves either the old state or the new one. The change
    /// is durable when this returns. You may call this again with the same plan.
    pub fn recover<'a>(
        &'a self,
        plan: &'a RecoveryPlan,
    ) -> impl Future<Output = Result<Recovered, RecoveryError>> + Send {
        async move {
            let group = || plan.group.clone();
            let replicas = self.inner.wal.replicas().into_iter();
            let ours = replicas.filter_map(|record| Some((ReplicaId::new(record.replica)?, record)));
            let Some((replica, record)) = ours.into_iter().find(|(id, _)| plan.members.contains_key(id)) else {
                return Ok(Recovered::NotHere);
            };
            // A claim is the exclusive right to run the replica. Keep it until this function returns, so that the
            // replica cannot be started before the plan is applied.
            let claim = self.claim(replica).ok_or_else(|| RecoveryError::Running { group: group(), replica })?;
            let state = self.inner.wal.state(replica.get()).unwrap_or_default();
            let now = found(&record, &state);
            let is_chosen = replica == plan.chosen;
            let position = LogPosition { term: plan.term, index: plan.entry_index() };
            let done = SurvivorState {
                incarnation: plan.incarnation,
                term: plan.term,
                last: if is_chosen { Some(position) } else { now.last },
            };
            if now == done {
                self.forget_removed(replica).await?;
                return Ok(Recovered::AlreadyDone);
            }
            if plan.found.get(&replica) != Some(&now) {
                return Err(RecoveryError::Changed { group: group(), replica });
            }
            let payload =
                is_chosen.then(|| encode_payload(&openraft::EntryPayload::Membership(all_voting(&plan.members))));
            let vote = VoteRecord { term: plan.term, voted_for: plan.chosen.get(), committed: false };
            let record = ReplicaRecord { incarnation: plan.incarnation, ..record };
            // A crash during the installation of a snapshot can leave a log that ends before the snapshot, or that
            // conflicts with the snapshot. Drop the entries of such a log, so that the new membership entry follows the
            // snapshot. Nothing is lost, because the replica would drop these entries at startup anyway.
            let of_snapshot = state.snapshot.as_ref().and_then(|pointer| pointer.position);
            let follows = of_snapshot.filter(|&snapshot| is_chosen && state.last < Some(snapshot));
            let batch = AtomicBatch { record, vote, follows, entry: payload.map(|payload| (position, payload)) };
            self.write_log(|done| self.inner.wal.write_atomically(replica.get(), batch, done)).await?;
            // The plan makes the replica a member, so clear its `removed` mark. The mark may be set if another node
            // applied the plan while this replica was still running. This replica then saw that the group was
            // recovered, and wrongly concluded that it was no longer a member.
            self.forget_removed(replica).await?;
            drop(claim);
            Ok(Recovered::Done)
        }
        .boxed()
    }
}

async fn reports(
    store: &Store,
    is_asked_for: impl Fn(&str) -> bool + Send + 'static,
) -> Result<Vec<RecoveryReport>, StoreError> {
    let (wal, node) = (store.wal().clone(), store.inner.name.clone());
    let read = move || {
        let replicas = wal.replicas().into_iter().filter(|record| is_asked_for(&record.group));
        replicas.map(|record| report(&wal, node.clone(), record)).collect::<io::Result<Vec<_>>>()
    };
    let reports = store.threads().run(read).await.and_then(|reports| reports);
    reports.map_err(|error| StoreError::Io { path: store.wal_dir(), error })
}

fn report(wal: &Wal, node: String, record: ReplicaRecord) -> io::Result<RecoveryReport> {
    let state = wal.state(record.replica).unwrap_or_default();
    let SurvivorState { incarnation, term, last } = found(&record, &state);
    let replica = ReplicaId::new(record.replica).ok_or_else(|| io::Error::other("a replica has the id 0"))?;
    // A snapshot contains only applied entries, and applied entries are committed. So the snapshot's position is
    // committed, too.
    let of_snapshot = state.snapshot.as_ref().and_then(|pointer| pointer.position);
    let committed = state.committed.max(of_snapshot);
    let members = members_in(wal, record.replica, &state, committed)?;
    Ok(RecoveryReport { group: record.group, incarnation, replica, node, term, last, committed, members })
}

fn found(record: &ReplicaRecord, state: &ReplicaLogState) -> SurvivorState {
    let term = state.vote.map_or(0, |vote| vote.term);
    let of_snapshot = state.snapshot.as_ref().and_then(|pointer| pointer.position);
    SurvivorState { incarnation: record.incarnation, term, last: state.last.max(of_snapshot) }
}

/// Returns the replica's latest membership: the last one in the log or the one in the snapshot, whichever is newer.
fn members_in(wal: &Wal, replica: u64, state: &ReplicaLogState, committed: Option<LogPosition>) -> io::Result<Members> {
    let mut latest = match &state.snapshot {
        Some(pointer) => {
            let mut reader = Reader::new(pointer.meta.clone(), "snapshot pointer");
            SnapshotMeta::read(&mut reader).map_err(io::Error::other)?.last_membership
        }
        None => StoredMembership::default(),
    };
    let mut next = state.last_purged.map_or(0, |purged| purged.index + 1);
    loop {
        let found = wal.read(replica, next..u64::MAX, SEARCH_BYTES)?;
        let Some(last) = found.last() else { break };
        next = last.index + 1;
        for entry in found {
            // Ignore entries that are not newer than `latest`. A crash during the installation of a snapshot can leave
            // entries that the snapshot already includes.
            let is_newer = latest.log_id().is_none_or(|id| entry.index > id.index);
            if let openraft::EntryPayload::Membership(membership) =
                decode_payload(entry.payload).map_err(io::Error::other)?
                && is_newer
            {
                latest = StoredMembership::new(Some(log_id(entry.term, entry.index)), membership);
            }
        }
    }
    let at = latest.log_id().map(|id| id.index);
    let is_committed = at <= committed.map(|position| position.index);
    let known = if is_committed { latest.clone() } else { StoredMembership::default() };
    Ok(members_of(&latest, &known))
}

#[cfg(test)]
mod tests;
