//! Changes the members of a standalone group, which is a group that manages its own membership. The leader makes each
//! change in several steps.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::time::Duration;

use checked_locks::{AtomicBool, AtomicU64};
use openraft::{ChangeMembers, ReadPolicy};
use tokio::time::Instant;

use super::hibernation::micros;
use super::{ReplicaSpec, UntypedReplica};
use crate::error::{DeleteError, MembersError, MembershipError, NotHappened, StoreError, UnknownOutcome};
use crate::membership::plan::{self, Change, Step};
use crate::rpc::sender_identity::SenderIdentity;
use crate::rpc::{ANY_INCARNATION, Answer, Request, RequestBody};
use crate::status::{Member, ReplicaId, Role, Status};
use crate::storage::store::Store;

/// How often the leader checks whether a replica has caught up, or whether the leadership has changed.
const PAUSE: Duration = Duration::from_millis(20);
/// How long a change is retried after an error that may be temporary. For example, another change may be in progress,
/// or the members may not have answered a new leader yet.
const GRACE: Duration = Duration::from_secs(3);
/// The time that is reserved for the answer to reach the requester of a change. The leader subtracts this margin from
/// the requester's timeout.
const ANSWER_MARGIN: Duration = Duration::from_millis(100);
/// The maximum number of entries that the successor (the future leader) may be missing when the leadership is
/// transferred. With this lag, the transfer causes no noticeable pause.
const MAX_SUCCESSOR_LAG: u64 = 16;
/// How long a transfer waits for the successor's lag to drop to `MAX_SUCCESSOR_LAG`. After that, a larger lag is
/// accepted, because under steady load the successor is always missing the entries in flight.
const MAX_SUCCESSOR_WAIT: Duration = Duration::from_secs(1);

/// The result of a change on this replica.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Changed {
    /// The change is complete.
    Done,
    /// The change is still in progress. The caller should repeat the request.
    NotYet,
    /// This replica does not lead, and has done nothing.
    NotLeader {
        /// The leader, as far as this replica knows.
        leader: Option<(ReplicaId, Member)>,
    },
    /// The change was refused, or its outcome is unknown.
    Failed(MembershipError),
}

impl From<Changed> for Answer {
    fn from(changed: Changed) -> Self {
        match changed {
            Changed::Done => Self::Done,
            Changed::NotYet => Self::NotYet,
            Changed::NotLeader { leader } => Self::not_leader(leader),
            Changed::Failed(error) => Self::NotChanged(error),
        }
    }
}

/// The part of a replica's state that is needed only in a standalone group.
pub(crate) struct Standalone {
    store: Store,
    sender: SenderIdentity,
    /// Whether the store has recorded that the group admitted this replica as a member.
    admitted: AtomicBool,
    /// Whether the group has removed this replica.
    pub(super) removed: AtomicBool,
    transfers: LatestTransfer,
    /// When the last message from a leader arrived, in microseconds of the store's clock.
    leader_message_at: AtomicU64,
}

impl Standalone {
    pub(super) fn new(store: Store, sender: SenderIdentity) -> Self {
        Self {
            admitted: AtomicBool::new(store.was_admitted(sender.replica())),
            removed: AtomicBool::new(false),
            transfers: LatestTransfer::default(),
            leader_message_at: AtomicU64::new(micros(store.clock().monotonic())),
            store,
            sender,
        }
    }

    /// Compares a request's *incarnation* with this replica's. The incarnation is a number that is incremented whenever
    /// an operator recovers the group after it has lost its majority. The check applies only in standalone groups, and
    /// only to the requests `Hello`, `IsMember` and `Restarted`. A `Hello` with `ANY_INCARNATION` always matches.
    /// It also applies to a client's request with a lower incarnation, so that the client learns the current one.
    ///
    /// If the request's incarnation is lower, returns `Answer::Ended`, which tells the sender that the group was
    /// recovered without it. If the request's incarnation is higher and this replica has no data, this replica adopts
    /// that incarnation. It then waits to be added as a member.
    pub(super) async fn check_incarnation(&self, spec: &ReplicaSpec, request: &mut Request) -> Option<Answer> {
        let is_call = matches!(request.body, RequestBody::Command(_) | RequestBody::Export { .. })
            || request.body.query_mut().is_some();
        let envelope = &mut request.envelope;
        let is_outdated_call = is_call && envelope.incarnation < self.sender.incarnation();
        let asks = is_outdated_call
            || matches!(
                request.body,
                RequestBody::Hello { .. } | RequestBody::IsMember { .. } | RequestBody::Restarted { .. }
            );
        if !asks || !spec.is_alone || envelope.group != spec.group || envelope.cluster != spec.cluster {
            return None;
        }
        if envelope.incarnation == ANY_INCARNATION {
            envelope.incarnation = self.sender.incarnation();
        }
        if envelope.incarnation > self.sender.incarnation() {
            self.follow_incarnation(envelope.incarnation).await;
        }
        let incarnation = self.sender.incarnation();
        (envelope.incarnation < incarnation).then_some(Answer::Ended { incarnation })
    }

    /// Adopts a higher incarnation, unless this replica has data from its current incarnation.
    pub(crate) async fn follow_incarnation(&self, incarnation: u64) {
        match self.store.raise_incarnation(self.sender.replica(), incarnation).await {
            Ok(true) => self.sender.raise_incarnation(incarnation),
            Ok(false) => {}
            Err(error) => tracing::error!(%error, "failed to store the group's incarnation"),
        }
    }

    /// The time since the last message from a leader, or since the replica started if there was no such message.
    pub(crate) fn leader_silent_for(&self) -> Duration {
        let heard = Duration::from_micros(self.leader_message_at.load(Ordering::Acquire));
        self.store.clock().monotonic().saturating_sub(heard)
    }

    /// Records that a message from a leader has arrived.
    pub(super) fn note_leader_message(&self) {
        self.leader_message_at.store(micros(self.store.clock().monotonic()), Ordering::Release);
    }
}

/// Identifies the latest request to transfer the leadership. Each request supersedes all earlier ones.
#[derive(Debug, Default)]
struct LatestTransfer {
    latest: AtomicU64,
}

impl LatestTransfer {
    fn begin(&self) -> u64 {
        self.latest.fetch_add(1, Ordering::AcqRel) + 1
    }

    fn is_latest(&self, transfer: u64) -> bool {
        self.latest.load(Ordering::Acquire) == transfer
    }
}

/// One attempt of a leader to change the members, or to transfer the leadership.
struct Attempt<'a> {
    replica: &'a UntypedReplica,
    transfers: &'a LatestTransfer,
    deadline: Instant,
}

impl Attempt<'_> {
    async fn step_by_step(&self, change: &Change) -> Changed {
        let grace_end = self.deadline.min(Instant::now() + GRACE);
        let (mut stepped, mut was_there) = (false, false);
        loop {
            let status = self.replica.status();
            if status.role != Role::Leader {
                return Changed::NotLeader { leader: known_leader(&status) };
            }
            if let Change::Add { replica, .. } = change {
                let is_there = status.members.replicas.contains_key(replica);
                if was_there && !is_there {
                    // Another request has meanwhile removed the replica, so this request must not add it a second time.
                    return Changed::Failed(MembershipError::Superseded);
                }
                was_there = is_there;
            }
            let obstacle = match plan::next(&status, change) {
                Step::Done => return Changed::Done,
                Step::Refuse(refusal) if stepped && refusal.is_already_done() => return Changed::Done,
                Step::Refuse(refusal) => Some(refusal),
                Step::CatchUp => None,
                step => match self.take(step, change, &status).await {
                    Ok(()) => {
                        stepped = true;
                        continue;
                    }
                    Err(error) => Some(error),
                },
            };
            match obstacle {
                Some(error) if !is_transient(&error) || Instant::now() >= grace_end => return Changed::Failed(error),
                _ if Instant::now() >= self.deadline => return Changed::NotYet,
                _ => tokio::time::sleep(PAUSE).await,
            }
        }
    }

    async fn take(&self, step: Step, change: &Change, status: &Status) -> Result<(), MembershipError> {
        let expected = status.members.position;
        let latest = status.members.decided_at();
        let taken = match (step, change) {
            (Step::AddLearner, Change::Add { replica, member }) => {
                let member = Member { decided_at: latest, ..member.clone() };
                self.replica.add_learner(*replica, member, expected).await
            }
            (Step::Describe, Change::Describe { replica, member }) => {
                let member = Member { decided_at: latest, ..member.clone() };
                let describe = ChangeMembers::SetNodes(BTreeMap::from([(replica.get(), member)]));
                self.replica.change_members(describe, expected, latest).await
            }
            (Step::RemoveLearner(id), _) => self.replica.remove_learner(id, expected, latest).await,
            (Step::ReplaceVoters(voters), _) => self.replica.change_voters(voters, expected, latest).await,
            _ => Ok(()),
        };
        taken.map_err(|error| match error {
            // The replica may have lost the leadership, or the membership has changed meanwhile. The caller reads the
            // status again and retries.
            MembersError::NotLeader { .. } | MembersError::Changed { .. } | MembersError::Outdated { .. } => {
                MembershipError::ChangeInProgress
            }
            MembersError::NotAllowed(reason) => NotHappened::Malformed(reason).into(),
            MembersError::Unknown(reason) => UnknownOutcome::Interrupted(reason).into(),
        })
    }

    /// Transfers the leadership to the replica on the node `name`, once that replica has caught up. If `name` is
    /// `None`, this only cancels earlier transfers.
    async fn replace_leader(&self, name: Option<String>) -> Changed {
        let status = self.replica.status();
        if status.role != Role::Leader {
            return Changed::NotLeader { leader: known_leader(&status) };
        }
        let transfer = self.transfers.begin();
        let Some(name) = name else { return Changed::Done };
        match self.wait_for_successor(&name, transfer).await {
            Ok(Some(successor)) => self.hand_over(successor, transfer).await,
            Ok(None) => Changed::Done,
            Err(ended) => ended,
        }
    }

    /// Waits until the successor has nearly all entries. Returns `None` if the successor already leads.
    async fn wait_for_successor(&self, name: &str, transfer: u64) -> Result<Option<ReplicaId>, Changed> {
        let near_enough = Instant::now() + MAX_SUCCESSOR_WAIT;
        let grace_end = self.deadline.min(Instant::now() + GRACE);
        loop {
            if !self.transfers.is_latest(transfer) {
                return Err(Changed::Failed(MembershipError::Superseded));
            }
            let status = self.replica.status();
            if status.role != Role::Leader {
                return Err(Changed::NotLeader { leader: known_leader(&status) });
            }
            let successor = match plan::successor(&status, name) {
                Ok(successor) => successor,
                // Retry, because a joining member soon becomes a voter. The member may even be a voter already: it can
                // learn of its promotion a moment before the leader's status shows it.
                Err(MembershipError::NotVoter { .. }) if Instant::now() < grace_end => {
                    tokio::time::sleep(PAUSE).await;
                    continue;
                }
                Err(error) => return Err(Changed::Failed(error)),
            };
            let lag = plan::lag(&status, successor);
            if successor == status.replica {
                return Ok(None);
            }
            let is_near = lag <= MAX_SUCCESSOR_LAG
                || (Instant::now() >= near_enough && self.replica.is_caught_up(&status, successor));
            if is_near {
                return Ok(Some(successor));
            }
            if Instant::now() >= self.deadline {
                return Err(Changed::Failed(MembershipError::Behind { name: name.to_owned(), entries: lag }));
            }
            tokio::time::sleep(PAUSE).await;
        }
    }

    async fn hand_over(&self, successor: ReplicaId, transfer: u64) -> Changed {
        if let Err(error) = self.replica.transfer_leader(successor).await {
            return match error {
                MembersError::NotLeader { .. } => Changed::NotLeader { leader: known_leader(&self.replica.status()) },
                error => Changed::Failed(UnknownOutcome::Interrupted(error.to_string()).into()),
            };
        }
        let started = Instant::now();
        loop {
            let status = self.replica.status();
            match known_leader(&status) {
                Some((leader, _)) if leader == successor => return Changed::Done,
                Some((leader, member)) if leader != status.replica => {
                    return Changed::Failed(MembershipError::LedByAnother { name: member.name });
                }
                _ if !self.transfers.is_latest(transfer) => {
                    return Changed::Failed(MembershipError::Superseded);
                }
                _ if Instant::now() >= self.deadline => {
                    return Changed::Failed(UnknownOutcome::Timeout(started.elapsed()).into());
                }
                _ => tokio::time::sleep(PAUSE).await,
            }
        }
    }
}

impl UntypedReplica {
    pub(crate) fn standalone(&self) -> &Standalone {
        &self.inner.standalone
    }

    /// Changes the members or transfers the leadership, if this replica leads. It is always safe to repeat a request.
    pub(crate) async fn change(&self, change: Change, within: Duration) -> Changed {
        let deadline = Instant::now() + within.saturating_sub(ANSWER_MARGIN).max(PAUSE);
        let attempt = Attempt { replica: self, transfers: &self.inner.standalone.transfers, deadline };
        match change {
            Change::ReplaceLeader { name } => attempt.replace_leader(name).await,
            change => {
                let stepping = attempt.step_by_step(&change);
                let timeout = || Changed::Failed(UnknownOutcome::Timeout(within).into());
                tokio::time::timeout_at(deadline + PAUSE, stepping).await.unwrap_or_else(|_| timeout())
            }
        }
    }

    /// Answers whether a replica is a member. The leader first confirms with a majority that it still leads.
    pub(super) async fn answer_is_member(&self, replica: u64) -> Answer {
        let proven = self.inner.raft.get_read_linearizer(ReadPolicy::ReadIndex).await;
        let status = self.status();
        if proven.is_err() || status.role != Role::Leader {
            return Answer::not_leader(known_leader(&status).filter(|(leader, _)| *leader != status.replica));
        }
        if !status.members.committed || status.members.is_joint() {
            return Answer::NotYet;
        }
        let is_member = ReplicaId::new(replica).is_some_and(|id| status.members.replicas.contains_key(&id));
        Answer::IsMember { member: is_member }
    }

    /// Whether the group has ever admitted this replica as a member, as far as the replica knows. The answer is stored,
    /// so it survives a restart.
    pub(crate) async fn was_admitted(&self) -> bool {
        if self.inner.standalone.admitted.load(Ordering::Acquire) {
            return true;
        }
        let status = self.status();
        let (replica, members) = (status.replica, &status.members);
        // A replica is first added as a learner, and becomes a voter only after that change is committed. So a voter
        // has been admitted even if the current membership is not committed yet.
        let is_admitted = members.is_voter(replica) || (members.committed && members.replicas.contains_key(&replica));
        if !is_admitted && !self.inner.shared.was_member() {
            return false;
        }
        match self.inner.store.note_admitted(replica).await {
            Ok(()) => self.inner.standalone.admitted.store(true, Ordering::Release),
            Err(error) => tracing::error!(%error, "failed to record the replica's admission to the group"),
        }
        true
    }

    /// The longest election timeout of this replica.
    pub(crate) fn longest_election(&self) -> Duration {
        self.inner.core_config.election().1
    }

    /// Deletes the data of a removed replica. Its node can then join as a new member.
    pub(crate) async fn delete_data(&self) -> Result<(), DeleteError> {
        let spec = self.spec();
        if !self.inner.standalone.removed.load(Ordering::Acquire) {
            return Err(DeleteError::NotRemoved { group: spec.group.clone() });
        }
        self.shutdown().await;
        Ok(self.inner.store.remove_replica(spec.replica).await?)
    }

    /// Stops this replica permanently, because the group has removed it. Its data is kept.
    pub(crate) async fn retire(&self) -> Result<(), StoreError> {
        self.inner.store.note_removed(self.inner.spec.replica).await?;
        self.inner.standalone.removed.store(true, Ordering::Release);
        self.shutdown().await;
        Ok(())
    }
}

fn known_leader(status: &Status) -> Option<(ReplicaId, Member)> {
    status.leader_member().map(|(id, member)| (id, member.clone()))
}

/// Whether this error may be temporary, so that a retry is worthwhile.
fn is_transient(error: &MembershipError) -> bool {
    matches!(error, MembershipError::ChangeInProgress | MembershipError::WouldBreakQuorum { .. })
}
