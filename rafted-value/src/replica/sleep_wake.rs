//! Implements hibernation, also called sleep, for a single replica. A hibernating group sends no periodic heartbeats
//! and runs no timers, not even election timers. The code that uses this crate, such as `raft-fleet`, decides when a
//! group hibernates. Without heartbeats, a group cannot detect failures itself, so that code monitors whole nodes
//! instead. In this file, a *member* is usually a replica other than the leader.
//!
//! ```text
//! leader awake -- `at_rest`, and all members agree (`follow_to_sleep`) ---> leader asleep, the last one to fall asleep
//!      ^                                                                        |
//!      '-------- a command, a change of members, a vote, a request for votes ---'
//!
//! member awake -- `follow_to_sleep`: same leader, term and log, all applied --> member asleep
//!      ^                                                                        |
//!      '-------- entries, a snapshot, a vote, a transfer, `wake` (its leader's node is gone)
//! ```
//!
//! A heartbeat wakes no replica. So a query, which needs a round of heartbeats, leaves the group asleep.
//!
//! Before a replica starts an election, it asks the others in a *pre-vote* whether they would vote for it. While a
//! sleeping member considers its leader's node alive, it refuses pre-votes, as if it had just received a heartbeat. A
//! sleeping leader also refuses a pre-vote, but the request wakes it. The leader then sends heartbeats again, so the
//! sender of the pre-vote starts no election. After waking, the leader keeps refusing pre-votes for one election
//! timeout, so that these heartbeats have time to arrive.
//!
//! Safety does not depend on any of this: apart from pre-votes, a sleeping replica answers Raft's requests like a
//! replica that is awake. If a replica sleeps although its leader is gone, the election is delayed, but no data is
//! lost.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::raft::{VoteRequest, VoteResponse};

use super::{RejoinState, UntypedReplica};
use crate::raft_types::{Types, position};
use crate::replica::hibernation::Sleeper;
use crate::replica::peers::{is_core_gone, known_leader, leads};
use crate::rpc::{Answer, RequestBody};
use crate::status::{LogPosition, ReplicaId, Role};

/// After a group has been idle for this long, all members are assumed to have learned of its last entry or election.
const SETTLED: Duration = Duration::from_secs(1);

/// The state of an idle group that may hibernate, as seen by its leader.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct IdleState {
    /// The leader.
    pub leader: ReplicaId,
    /// The leader's term.
    pub term: u64,
    /// The last entry in the leader's log. The leader has applied it.
    pub last: LogPosition,
    /// All other members of the group, and the names of their nodes. Members that are missing entries are also in
    /// `lagging`.
    pub others: Vec<(ReplicaId, String)>,
    /// The members that may be missing the last entry. The group may sleep only if all of these are unreachable.
    pub lagging: BTreeSet<ReplicaId>,
    /// The members that vote, including the leader.
    pub voters: BTreeSet<ReplicaId>,
    /// The leader's activity counter at the time when this state was read. It counts the events that keep the group
    /// awake.
    activity: u64,
}

impl UntypedReplica {
    /// The state of this replica's hibernation, with the methods that wake it.
    pub fn sleeper(&self) -> &Sleeper {
        &self.inner.sleeper
    }

    /// Whether the replica sleeps.
    pub fn is_asleep(&self) -> bool {
        self.inner.sleeper.is_asleep()
    }

    /// Returns the state that this leader sends to the other members before the group sleeps. Returns `None` if this
    /// replica does not lead, if it already sleeps, or if the group is not idle. The group is idle if no command has
    /// arrived for `unused_for_at_least`, and no command or membership change is in flight. In addition, there must
    /// have been no other activity for one second, or for `unused_for_at_least` if that is shorter.
    ///
    /// Only a command keeps the group awake for longer than a second, so a group soon sleeps again if it woke only for
    /// a membership change or an election. `unused_for_at_least` is measured from the last command that this replica
    /// received, or from the replica's start if it has received none. Commands that other leaders received do not
    /// count.
    pub fn at_rest(&self, unused_for_at_least: Duration) -> Option<IdleState> {
        // Read the counter first, so that any event from now on keeps the group awake.
        let activity = self.inner.sleeper.activity();
        let is_in_use = self.inner.sleeper.unused_for() < unused_for_at_least;
        if self.is_asleep() || is_in_use || self.inner.sleeper.idle_for() < unused_for_at_least.min(SETTLED) {
            return None;
        }
        let status = self.status();
        let (members, last) = (&status.members, status.applied?);
        let is_settled = members.committed && !members.is_joint() && status.last_log_index == Some(last.index);
        let is_busy = self.inner.commands.limits.has_in_flight();
        if status.role != Role::Leader || !is_settled || is_busy || !members.is_voter(status.replica) {
            return None;
        }
        let others = members.replicas.iter().filter(|(id, _)| **id != status.replica);
        let others: Vec<_> = others.map(|(id, member)| (*id, member.name.clone())).collect();
        let has_all = |id: &ReplicaId| status.matched.get(id).copied().flatten() == Some(last.index);
        let lagging: BTreeSet<_> = others.iter().map(|(id, _)| *id).filter(|id| !has_all(id)).collect();
        let voters = members.voter_ids();
        Some(IdleState { leader: status.replica, term: status.term, last, others, lagging, voters, activity })
    }

    /// Puts the leader to sleep. Call this after the other members have fallen asleep. Returns `false` if there was any
    /// activity since [`Self::at_rest`] returned `rest`.
    pub fn fall_asleep(&self, rest: &IdleState) -> bool {
        let still_leads = self.leads() && self.leader_and_term() == Some((rest.leader, rest.term));
        still_leads && self.inner.sleeper.sleep_unless_active_since(rest.activity)
    }

    /// Puts a member to sleep if it follows `leader` in `term`, its log ends at `last`, and it has applied all entries.
    /// Returns whether the member now sleeps.
    pub fn follow_to_sleep(&self, leader: ReplicaId, term: u64, last: LogPosition) -> bool {
        let activity = self.inner.sleeper.activity();
        let metrics = self.inner.raft.metrics();
        let agrees = {
            let metrics = metrics.borrow_watched();
            metrics.current_term == term
                && metrics.current_leader == Some(leader.get())
                && metrics.running_state.is_ok()
                && metrics.last_log_index == Some(last.index)
                && metrics.last_applied.map(position) == Some(last)
        };
        if !agrees || is_core_gone(&self.inner.raft) || self.inner.participation.state() != RejoinState::Participates {
            return false;
        }
        if self.is_asleep() {
            return true;
        }
        // Clear the "leader is gone" flag. It may have been set while the replica was awake, and may refer to an
        // earlier leader.
        self.inner.sleeper.set_leader_gone(false);
        self.inner.sleeper.sleep_unless_active_since(activity)
    }

    /// The name of the leader's node, as far as this replica knows. The leader may be this replica.
    pub fn leader_node(&self) -> Option<String> {
        known_leader(&self.inner.raft).map(|(_, member)| member.name)
    }

    /// The leader and the current term, as far as this replica knows. The leader may be this replica.
    pub fn leader_and_term(&self) -> Option<(ReplicaId, u64)> {
        let metrics = self.inner.raft.metrics();
        let metrics = metrics.borrow_watched();
        Some((ReplicaId::new(metrics.current_leader?)?, metrics.current_term))
    }

    /// Whether the replica leads, as far as it knows.
    pub fn leads(&self) -> bool {
        leads(&self.inner.raft)
    }

    /// Resets the replication backoff for these members, so that they are retried immediately. Call this when they
    /// become reachable again, because openraft otherwise waits a long time before it retries an unresponsive member.
    pub fn retry_members(&self, members: Vec<ReplicaId>) -> BoxFuture<'_, ()> {
        let members: Vec<_> = members.into_iter().map(ReplicaId::get).collect();
        // An error means that the replica has stopped, so there is nothing to do.
        async move { drop(self.inner.raft.trigger().reset_backoff(members).await) }.boxed()
    }
}

impl Sleeper {
    /// Whether the replica sleeps, and its leader is gone.
    pub fn misses_leader(&self) -> bool {
        self.is_asleep() && self.is_leader_gone() && !leads(&self.raft)
    }

    /// Makes a newly started replica sleep until its first activity. A leader stays awake. This lets a node with
    /// thousands of replicas wake them one after another, instead of running all their elections at once.
    pub fn doze(&self) {
        if !leads(&self.raft) {
            self.set_leader_gone(true);
            self.sleep_unless_active_since(self.activity());
        }
    }

    /// Whether the replica leads, but woke so recently that its heartbeats may not have arrived.
    fn has_just_woken_to_lead(&self, longest_election: Duration) -> bool {
        leads(&self.raft) && self.awake_for().is_some_and(|awake_for| awake_for < longest_election)
    }

    /// Wakes the replica if another member's request requires it. Returns the answer if the request can be answered
    /// without openraft.
    pub(super) fn wake_for_request(&self, body: &RequestBody, longest_election: Duration) -> Option<Answer> {
        match body {
            RequestBody::Append(append) if append.entries.is_empty() => {}
            RequestBody::Append(_)
            | RequestBody::TransferLeader { .. }
            | RequestBody::SnapshotOffer { .. }
            | RequestBody::Snapshot { .. } => self.wake_for_event(),
            RequestBody::PreVote { .. } if self.misses_leader() => {}
            RequestBody::PreVote { .. } if self.is_asleep() || self.has_just_woken_to_lead(longest_election) => {
                self.wake_leader();
                let metrics = self.raft.metrics();
                let metrics = metrics.borrow_watched();
                return Some(Answer::Vote { vote: metrics.vote, granted: false, last: metrics.last_applied });
            }
            _ => {}
        }
        None
    }

    /// Answers a request for a vote, and wakes the replica afterwards. The order matters. A sleeping member receives no
    /// heartbeats, so its election timeout has already expired. If the members woke before they voted, each of them
    /// would start its own election.
    ///
    /// If `is_transfer` is set, the vote is granted even if the leader has just sent a heartbeat. openraft does that
    /// only for a request that names the voter's leader, in order to protect reads that rely on a lease. We have no
    /// such reads, and our requests name no leader, so the voter names its own.
    pub(super) async fn vote(&self, mut request: VoteRequest<Types>, is_transfer: bool) -> Answer {
        let _awake = WakeOnDrop(self);
        if is_transfer || self.awaits_first_contact() {
            request.leadership_transfer_from = Some(self.raft.metrics().borrow_watched().vote);
        }
        vote_answer(self.raft.vote(request).await)
    }

    /// Answers a pre-vote, which asks whether the sender would get this replica's vote. If a sleeping replica refuses
    /// the pre-vote although its leader is gone, the replica wakes. This is because the sender may be missing entries,
    /// and this replica must then start an election itself.
    pub(super) async fn pre_vote(&self, request: VoteRequest<Types>) -> Answer {
        let mut response = self.raft.pre_vote(request.clone()).await;
        if let Ok(own) = &mut response {
            own.vote_granted |=
                self.awaits_first_contact() && request.vote > own.vote && request.last_log_id >= own.last_log_id;
        }
        let answer = vote_answer(response);
        if self.misses_leader() && !matches!(answer, Answer::Vote { granted: true, .. }) {
            self.wake();
        }
        answer
    }

    /// Whether this follower has had no request from its leader yet. After a restart, openraft then refuses votes as if
    /// a heartbeat had just arrived. That would delay all elections after a restart of the whole cluster.
    fn awaits_first_contact(&self) -> bool {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        metrics.state.is_follower() && metrics.last_leader_contact.is_none()
    }
}

/// A guard that wakes the replica on drop, so that the replica wakes even if the request is cancelled.
struct WakeOnDrop<'a>(&'a Sleeper);

impl Drop for WakeOnDrop<'_> {
    fn drop(&mut self) {
        self.0.wake_for_event();
    }
}

fn vote_answer<E>(response: Result<VoteResponse<Types>, E>) -> Answer {
    match response {
        Ok(response) => {
            Answer::Vote { vote: response.vote, granted: response.vote_granted, last: response.last_log_id }
        }
        // The vote is neither granted nor refused, because the replica has stopped.
        Err(_) => Answer::WrongReplica,
    }
}
