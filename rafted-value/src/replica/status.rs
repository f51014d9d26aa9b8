//! The status of a replica and its group, derived from openraft's metrics.

use std::collections::BTreeMap;

use std::sync::atomic::Ordering;
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver;
use openraft::{Instant, ServerState};

use super::peers::is_core_gone;
use super::{RejoinState, UntypedReplica};
use crate::config::GroupConfig;
use crate::raft_types::{Metrics, members_of, position};
use crate::status::{ReplicaId, Role, Status};

/// A member must be silent for at least this long to count as unresponsive. Shorter delays are normal on a machine with
/// an overloaded CPU.
const MIN_SILENCE: Duration = Duration::from_secs(1);
/// A member counts as unresponsive if it has not answered for `SILENCE_IN_ELECTIONS * longest election timeout`.
const SILENCE_IN_ELECTIONS: u32 = 4;

impl UntypedReplica {
    /// The state of the group, as this replica sees it.
    pub fn status(&self) -> Status {
        let metrics = WatchReceiver::borrow_watched(&self.inner.raft.metrics()).clone();
        let members = members_of(&metrics.membership_config, &metrics.committed_membership_config);
        let limit = (self.inner.core_config.election().1 * SILENCE_IN_ELECTIONS).max(MIN_SILENCE);
        let role = match (
            self.inner.standalone.removed.load(Ordering::Acquire),
            self.inner.participation.state(),
            role(&metrics, self.inner.sleeper.silence_limit(limit), self.quorum_wait_time(&metrics)),
        ) {
            (true, ..) => Role::Removed,
            (_, RejoinState::RolledBack, _) => Role::RolledBack,
            (_, _, Role::Stopped) => Role::Stopped,
            _ if is_core_gone(&self.inner.raft) => Role::Stopped,
            (_, RejoinState::Waiting, _) => Role::Returning,
            (_, RejoinState::Participates, role) => role,
        };
        let config = self.inner.shared.config();
        let matched = metrics
            .replication
            .iter()
            .flatten()
            .filter_map(|(&id, log_id)| Some((ReplicaId::new(id)?, log_id.as_ref().map(|log_id| log_id.index))));
        Status {
            replica: self.inner.spec.replica,
            role,
            term: metrics.current_term,
            leader: metrics.current_leader.and_then(ReplicaId::new).filter(|_| can_know_leader(role)),
            members,
            last_log_index: metrics.last_log_index,
            applied: metrics.last_applied.map(position),
            snapshot: metrics.snapshot.map(position),
            matched: matched.collect(),
            unresponsive: unresponsive(&metrics, self.inner.sleeper.silence_limit(limit)),
            is_asleep: self.is_asleep(),
            config_awaits_restart: self.inner.core_config.needs_restart_for(&config),
            config: GroupConfig::clone(&config),
        }
    }

    /// Returns [`Status::config_awaits_restart`]. This is cheaper than [`UntypedReplica::status`].
    pub fn config_awaits_restart(&self) -> bool {
        self.inner.core_config.needs_restart_for(&self.inner.shared.config())
    }

    /// Whether the replica has stopped, that is, whether its role is [`Role::Stopped`]. This is cheaper than
    /// [`UntypedReplica::status`].
    pub fn has_stopped(&self) -> bool {
        let metrics = self.inner.raft.metrics();
        let has_stopped = is_stopped(&metrics.borrow_watched()) || is_core_gone(&self.inner.raft);
        has_stopped && self.status().role == Role::Stopped
    }

    /// Whether the replica considers itself the leader, but has lost contact with a majority or has not reached one
    /// yet.
    pub fn is_unanswered(&self) -> bool {
        let role = self.status().role;
        role == Role::Isolated || self.inner.state.lock().waiting_for_quorum.is_some()
    }

    /// How long this leader has waited for its first answer from a majority. Zero if it has that answer, or does not
    /// lead.
    fn quorum_wait_time(&self, metrics: &Metrics) -> Duration {
        let now = self.inner.store.clock().monotonic();
        let waiting = &mut self.inner.state.lock().waiting_for_quorum;
        if metrics.state != ServerState::Leader || metrics.last_quorum_acked.is_some() {
            *waiting = None;
            return Duration::ZERO;
        }
        match *waiting {
            Some((term, since)) if term == metrics.current_term => now.saturating_sub(since),
            _ => {
                *waiting = Some((metrics.current_term, now));
                Duration::ZERO
            }
        }
    }
}

/// Whether a replica with this role can know the leader.
fn can_know_leader(role: Role) -> bool {
    !matches!(role, Role::Isolated | Role::Stopped | Role::Removed | Role::Returning | Role::RolledBack)
}

fn role(metrics: &Metrics, limit: Duration, quorum_wait_time: Duration) -> Role {
    match metrics.state {
        _ if is_stopped(metrics) => Role::Stopped,
        ServerState::Shutdown => Role::Stopped,
        ServerState::Learner => Role::Learner,
        ServerState::Follower => Role::Follower,
        ServerState::Candidate => Role::Candidate,
        ServerState::Leader if is_isolated(metrics, limit, quorum_wait_time) => Role::Isolated,
        ServerState::Leader => Role::Leader,
    }
}

fn is_stopped(metrics: &Metrics) -> bool {
    metrics.running_state.is_err() || metrics.state == ServerState::Shutdown
}

/// Whether a leader has had no answer from a majority for longer than `limit`. If no majority has answered it yet,
/// `quorum_wait_time` says how long it has been waiting. A leader that is the only voter is never isolated.
fn is_isolated(metrics: &Metrics, limit: Duration, quorum_wait_time: Duration) -> bool {
    let is_alone = metrics.membership_config.membership().voter_ids().all(|id| id == metrics.id);
    let silent_for = metrics.last_quorum_acked.map_or(quorum_wait_time, |acked| acked.elapsed());
    !is_alone && silent_for > limit
}

fn unresponsive(metrics: &Metrics, limit: Duration) -> BTreeMap<ReplicaId, Option<Duration>> {
    let answered = metrics.heartbeat.iter().flatten().filter(|(id, _)| **id != metrics.id);
    answered
        .map(|(id, answered)| (ReplicaId::new(*id), answered.map(|at| at.elapsed())))
        .filter(|(_, silent_for)| silent_for.map_or(limit != Duration::MAX, |silent| silent > limit))
        .filter_map(|(id, silent_for)| Some((id?, silent_for)))
        .collect()
}
