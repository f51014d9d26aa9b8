//! One replica's part in reading many groups at once (`client/many.rs`). It is Raft's ReadIndex without heartbeats:
//!
//! 1. After the query has arrived, the leader notes its term, its voters and the end of its log.
//! 2. A majority of the voters confirms that it has seen no higher term. So no other leader has committed anything.
//! 3. The leader applies its log up to that end, which includes all that was committed.
//!
//! Terms come from the write-ahead log, which has each vote before the vote counts. openraft's metrics lag behind.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use openraft::async_runtime::watch::WatchReceiver;

use super::{RejoinState, UntypedReplica};
use crate::raft::state_machine::Shared;
use crate::raft_types::StoredMembership;
use crate::rpc::ClusterTag;
use crate::rpc::many::Claim;

/// The notes of step 1.
pub(crate) struct Leadership {
    term: u64,
    incarnation: u64,
    own: u64,
    last_index: u64,
    membership: Arc<StoredMembership>,
}

impl Leadership {
    /// Returns `None` unless the replica leads, has an entry of its term, and is in no change of voters.
    pub(crate) fn note(replica: &UntypedReplica, cluster: ClusterTag, incarnation: u64) -> Option<Self> {
        let own = replica.spec().replica.get();
        let log = replica
            .inner
            .store
            .wal()
            .state(own)
            .filter(|_| replica.takes_part(cluster, incarnation) && replica.leads())?;
        let (vote, last) = log.vote.zip(log.last)?;
        let membership = replica.inner.raft.metrics().borrow_watched().membership_config.clone();
        let noted = Self { term: vote.term, incarnation, own, last_index: last.index, membership };
        (vote.committed && vote.voted_for == own && last.term == vote.term && noted.is_voter(own)).then_some(noted)
    }

    /// Waits for step 3. Returns `false` if the noted voters were outdated.
    pub(crate) async fn applied(&self, shared: &Shared) -> bool {
        let has_applied = shared.applied_count().wait_for(|&count| count > self.last_index).await.is_ok();
        has_applied && shared.is_applied(&self.membership)
    }

    /// Returns the claim on each other voter, with the voter's node.
    pub(crate) fn claims(&self) -> impl Iterator<Item = (&str, Claim)> {
        let (membership, &Self { term, incarnation, own, .. }) = (self.membership.membership(), self);
        let others = membership.nodes().filter(move |(id, _)| **id != own && self.is_voter(**id));
        others.map(move |(&replica, member)| (member.name.as_str(), Claim { replica, incarnation, term }))
    }

    /// The number of confirmations that make a majority with the leader.
    pub(crate) fn needed(&self) -> usize {
        self.membership.membership().get_joint_config()[0].len() / 2
    }

    fn is_voter(&self, replica: u64) -> bool {
        matches!(&self.membership.membership().get_joint_config()[..], [voters] if voters.contains(&replica))
    }
}

impl UntypedReplica {
    pub(crate) fn confirms(&self, cluster: ClusterTag, claim: Claim) -> bool {
        #[cfg(any(test, feature = "test-store"))]
        if IGNORES_TERMS.get() {
            return true;
        }
        let vote = self.inner.store.wal().state(claim.replica).and_then(|log| log.vote);
        self.takes_part(cluster, claim.incarnation) && vote.is_some_and(|vote| vote.term <= claim.term)
    }

    fn takes_part(&self, cluster: ClusterTag, incarnation: u64) -> bool {
        (self.spec().cluster, self.sender().incarnation()) == (cluster, incarnation)
            && self.inner.participation.state() == RejoinState::Participates
            && !self.inner.standalone.removed.load(Ordering::Acquire)
    }
}

#[cfg(any(test, feature = "test-store"))]
thread_local! {
    static IGNORES_TERMS: std::cell::Cell<bool> = const { std::cell::Cell::new(false) };
}

/// Plants a bug: the replicas of this thread confirm a leader whose term is stale.
#[cfg(any(test, feature = "test-store"))]
pub fn plant_stale_terms() {
    IGNORES_TERMS.set(true);
}
