//! The identity with which a replica sends requests to the other replicas of its group.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use checked_locks::AtomicU64;

use crate::rpc::{ClusterTag, Envelope, Request, RequestBody};
use crate::status::ReplicaId;

/// The identity of a replica in its requests. A change of the field `incarnation` is visible in all clones.
#[derive(Debug, Clone)]
pub(crate) struct SenderIdentity {
    cluster: ClusterTag,
    group: Arc<str>,
    replica: ReplicaId,
    /// The group's incarnation, a number that is incremented whenever an operator recovers the group after it has lost
    /// its majority. A running replica adopts a higher incarnation only if it has no data yet.
    incarnation: Arc<AtomicU64>,
    /// The term of the replica's takeover election, or 0 if there is none. A *takeover* is an election that the replica
    /// starts because the leader's node is unreachable.
    takeover_term: Arc<AtomicU64>,
}

impl SenderIdentity {
    pub(crate) fn new(cluster: ClusterTag, group: &str, replica: ReplicaId, incarnation: u64) -> Self {
        let (incarnation, takeover_term) = (Arc::new(AtomicU64::new(incarnation)), Arc::default());
        Self { cluster, group: group.into(), replica, incarnation, takeover_term }
    }

    pub(crate) fn group(&self) -> &str {
        &self.group
    }

    pub(crate) fn replica(&self) -> ReplicaId {
        self.replica
    }

    pub(crate) fn incarnation(&self) -> u64 {
        self.incarnation.load(Ordering::Acquire)
    }

    /// Raises the incarnation, unless it is higher already.
    pub(crate) fn raise_incarnation(&self, incarnation: u64) {
        self.incarnation.fetch_max(incarnation, Ordering::AcqRel);
    }

    /// Marks the election in `term` as a takeover. Its vote requests are then flagged as a leadership transfer, so that
    /// voters grant them even if they have just heard from the old leader.
    pub(crate) fn mark_takeover(&self, term: u64) {
        self.takeover_term.store(term, Ordering::Release);
    }

    pub(crate) fn is_takeover(&self, term: u64) -> bool {
        self.takeover_term.load(Ordering::Acquire) == term
    }

    /// Encodes a request to one replica, or, if `to` is `None`, to any replica of the group on the receiving node.
    pub(crate) fn request(&self, to: Option<ReplicaId>, body: RequestBody) -> Bytes {
        let (incarnation, group) = (self.incarnation(), self.group().to_owned());
        let envelope = Envelope { cluster: self.cluster, incarnation, from: Some(self.replica), to, group };
        Request { envelope, body }.encode()
    }
}
