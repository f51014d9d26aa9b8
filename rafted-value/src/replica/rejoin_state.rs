//! Tracks whether a restarted replica of a standalone group (one that runs without `raft-fleet`) participates in Raft.
//! It participates only after the other members have confirmed that its data directory was not rolled back, that is,
//! restored from an older copy (`membership/rollback_check.rs`). Until then, it does not vote, and does not acknowledge
//! entries or heartbeats.
//!
//! A waiting replica still reports what it knows about the other members' directories. Otherwise, if all members
//! restarted together, they would wait for each other forever.
//!
//! Each time a node boots, it writes a record to its data directory. That record is called a *start*
//! (`membership/boot_history.rs`).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use checked_locks::{Published, Subscription};
use openraft::async_runtime::watch::WatchReceiver;

use super::UntypedReplica;
use super::hibernation::Sleeper;
use super::status_watch::StatusChanges;
use crate::error::StoreError;
use crate::membership::boot_history::Start;
use crate::membership::rollback_check::{AcknowledgedEntries, StoredState};
use crate::raft::state_machine::Raft;
use crate::raft_types::members_of;
use crate::rpc::{Answer, DirectoryReport, RequestBody};
use crate::status::{Member, Members, ReplicaId};
use crate::storage::store::Store;

/// Members send their addresses to a waiting replica. The replica remembers the addresses of at most this many members.
/// No group has that many members.
const MAX_INTRODUCED: usize = 64;

/// How long [`Participation::wait_until_members_known`] waits before it reads the status again.
const STATUS_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Whether a replica participates in its group.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RejoinState {
    /// The replica has restarted, and waits for the other members' answers.
    Waiting,
    /// The replica participates.
    Participates,
    /// The replica's directory was rolled back. The replica never participates again.
    RolledBack,
}

/// State shared between the task that runs the rollback check and the handlers of incoming requests.
pub(crate) struct Participation {
    store: Store,
    replica: ReplicaId,
    raft: Raft,
    sleeper: Arc<Sleeper>,
    state: Published<RejoinState>,
    /// The members that have sent their addresses, by node.
    introduced: Published<BTreeMap<String, Member>>,
}

impl Participation {
    pub(super) fn new(state: RejoinState, store: Store, replica: ReplicaId, sleeper: Arc<Sleeper>) -> Self {
        let (state, introduced) = (Published::new(state), Published::new(BTreeMap::new()));
        Self { store, replica, raft: sleeper.raft.clone(), sleeper, state, introduced }
    }

    pub(crate) fn state(&self) -> RejoinState {
        // A rollback affects all groups in the directory, and another group may have detected it. So first check the
        // store's flag, which all these groups share.
        if self.store.rolled_back().get() { RejoinState::RolledBack } else { self.state.get() }
    }

    /// Waits until the replica participates. Returns `false` if it never will.
    pub(crate) async fn wait_until_participating(&self) -> bool {
        let mut state = self.state.subscribe();
        let mut rolled_back = self.store.rolled_back();
        let mut changes = StatusChanges::of(&self.raft);
        while self.state() == RejoinState::Waiting {
            let goes_on = tokio::select! {
                biased;
                changed = state.changed() => changed.is_ok(),
                changed = rolled_back.changed() => changed.is_ok(),
                is_running = changes.changed() => is_running,
            };
            if !goes_on {
                return false;
            }
        }
        self.state() == RejoinState::Participates
    }

    pub(crate) fn begin(&self) {
        self.state.send_replace(RejoinState::Participates);
        if self.state() == RejoinState::Participates {
            self.sleeper.allow_elections();
        }
    }

    /// Waits until openraft has published the membership from the log, which it does shortly after it starts. Returns
    /// `false` if the replica has stopped.
    pub(crate) async fn wait_until_members_known(&self) -> bool {
        let mut changes = StatusChanges::of(&self.raft);
        while self.store.has_log(self.replica) && self.known_members()[0].position.is_none() {
            // The status may still be stale right after a change, so read it again after `STATUS_POLL_INTERVAL`.
            match tokio::time::timeout(STATUS_POLL_INTERVAL, changes.changed()).await {
                Ok(true) | Err(_) => {}
                Ok(false) => return false,
            }
        }
        true
    }

    /// The stored state of the replica.
    pub(crate) fn stored_state(&self) -> StoredState {
        let replica = self.replica;
        let term = self.store.wal().state(replica.get()).and_then(|state| state.vote).map_or(0, |vote| vote.term);
        StoredState { replica, entries: self.stored_entries(), term, members: self.known_members() }
    }

    /// The number of entries in the replica's log and snapshot.
    fn stored_entries(&self) -> u64 {
        let state = self.store.wal().state(self.replica.get()).unwrap_or_default();
        let of_snapshot = state.snapshot.and_then(|pointer| pointer.position);
        let last = state.last.max(of_snapshot).max(state.last_purged);
        last.map_or(0, |last| last.index + 1)
    }

    /// The members that have sent their addresses, by node.
    pub(crate) fn introduced(&self) -> Subscription<BTreeMap<String, Member>> {
        self.introduced.subscribe()
    }

    pub(super) fn add_introduced(&self, member: Member) -> Answer {
        let introduced = &self.introduced;
        let (known, count) = introduced.read(|all| (all.get(&member.name).cloned(), all.len()));
        let is_new = known.as_ref() != Some(&member) && (known.is_some() || count < MAX_INTRODUCED);
        if is_new {
            introduced.send_modify(|introduced| drop(introduced.insert(member.name.clone(), member)));
        }
        Answer::Done
    }

    /// Whether the replica must refuse this request because it does not participate. This applies to all requests whose
    /// answers could count towards a majority.
    pub(super) fn must_refuse(&self, body: &RequestBody) -> bool {
        let counts = matches!(
            body,
            RequestBody::Append(_)
                | RequestBody::Vote { .. }
                | RequestBody::PreVote { .. }
                | RequestBody::TransferLeader { .. }
                | RequestBody::SnapshotOffer { .. }
                | RequestBody::Snapshot { .. }
        );
        counts && self.state() != RejoinState::Participates
    }

    /// The latest membership in the replica's log, and the latest membership that the replica knows to be committed.
    fn known_members(&self) -> [Members; 2] {
        let metrics = WatchReceiver::borrow_watched(&self.raft.metrics()).clone();
        let (effective, committed) = (&metrics.membership_config, &metrics.committed_membership_config);
        [members_of(effective, committed), members_of(committed, committed)]
    }
}

impl UntypedReplica {
    pub(crate) fn participation(&self) -> &Participation {
        &self.inner.participation
    }

    /// Stops this replica permanently, because its directory was rolled back. All other replicas in the directory also
    /// stop, and the directory cannot be opened again.
    pub(crate) async fn stop_as_rolled_back(&self) -> Result<(), StoreError> {
        let noted = self.inner.store.note_rolled_back().await;
        self.shutdown().await;
        noted
    }

    /// Answers the restarted replica `from`. The answer reports what this replica knows about the sender's data
    /// directory.
    pub(super) async fn answer_restarted(
        &self,
        from: ReplicaId,
        node: u64,
        start: Start,
        after: Option<Start>,
        asker: Member,
    ) -> Answer {
        if self.inner.standalone.removed.load(Ordering::Acquire)
            || self.inner.participation.state() == RejoinState::RolledBack
        {
            return Answer::WrongReplica;
        }
        if self.inner.participation.state() == RejoinState::Waiting {
            self.inner.participation.add_introduced(asker);
        }
        match self.inner.store.note_start(node, start, after).await {
            Ok(start) => {
                let status = self.status();
                let matched = status.matched.get(&from).copied().flatten();
                // Only a leader knows how many entries `from` has acknowledged. The leader still knows this after it
                // has lost contact with the other members.
                let acknowledged = matched.map(|last| AcknowledgedEntries { term: status.term, entries: last + 1 });
                let (replica, members) = (self.inner.spec.replica, status.members);
                Answer::DirectoryReport(DirectoryReport { replica, start, members, acknowledged })
            }
            Err(error) => Answer::stopped(&self.inner.spec.group, error),
        }
    }
}
