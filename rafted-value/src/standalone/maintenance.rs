//! The maintenance task of a standalone group. Each member runs this task, because a standalone group is not managed by
//! `raft-fleet`. The task reacts to these conditions:
//!
//! ```text
//! the members changed -----------------------------------------> give their addresses to the network
//! the group has an outdated address for this replica ----------> report the new address to the leader
//! this replica leads, and a membership change is half done ----> finish the change
//! this replica leads, and a member does not answer ------------> send this replica's address to that member
//! the leader is silent ----------------------------------------> send this replica's address to all members
//! the leader is silent, or this replica is no longer a member -> ask the others; stop if a leader confirms a removal
//! the group was recovered without this replica ----------------> stop
//! ```
//!
//! If a group has lost its majority, an operator can *recover* it with the surviving members. A replica that was left
//! out of a recovery stops.
//!
//! A replica also stops if it was once a member, and the leader reports that it no longer is. Before the leader
//! answers, it confirms with a majority that it still leads. A replica that has never been a member keeps running,
//! because it may still be waiting for its admission.

use std::time::Duration;

use tokio::time::Instant;

use crate::membership::plan::Change;
use crate::rpc::RequestBody;
use crate::standalone::local_member::{ANSWER_TIMEOUT, LocalMember, MAX_ANSWER_TIMEOUT};
use crate::status::{LogPosition, ReplicaId, Role, Status};

/// The time between two checks while work is pending.
const TICK: Duration = Duration::from_millis(250);
/// How long a membership change may stay half done (in Raft's *joint configuration*). After this time, the leader's
/// maintenance task finishes the change. Normally the request that began the change also finishes it, but that request
/// may have failed.
const JOINT_CONFIG_TIMEOUT: Duration = Duration::from_secs(1);
/// The minimum time for which the leader must be silent before this replica contacts the other members.
const MIN_SILENCE: Duration = Duration::from_secs(1);
/// The leader counts as silent after `max(MIN_SILENCE, SILENCE_IN_ELECTIONS * longest election timeout)`. This duration
/// scales with the election timeout, because some groups are configured with rare heartbeats.
const SILENCE_IN_ELECTIONS: u32 = 2;
/// The maximum backoff between two attempts to send this member's address to members that do not answer.
const MAX_INTRODUCTION_PAUSE: Duration = Duration::from_secs(15);
/// The timeout for reporting this node's address to the leader.
const MOVE_TIMEOUT: Duration = Duration::from_secs(5);

/// The state that is kept between two checks.
#[derive(Default)]
struct CheckState {
    /// The log position of the last membership whose addresses were passed to the network layer.
    published_membership: Option<LogPosition>,
    /// The half-done change of members, and when it was first seen.
    joint: Option<(LogPosition, Instant)>,
    /// The time of the next attempt to send this member's address to silent members, and the backoff after that
    /// attempt.
    introduction: Option<(Instant, Duration)>,
    /// The timeout of each `IsMember` request. It doubles after each check in which no leader answers.
    probe_timeout: Option<Duration>,
}

impl LocalMember {
    /// Runs until the group has removed the replica, or the replica has stopped.
    pub(crate) async fn maintain(self) {
        let mut state = CheckState::default();
        let mut changes = self.replica.status_changes();
        // The status right after a change may be stale, so each change causes one more check.
        let mut has_changed = true;
        loop {
            let status = self.replica.status();
            self.update_addresses(&status, &mut state);
            self.finish_joint(&status, &mut state).await;
            let has_moved = self.report_address(&status).await;
            self.announce_address(&status, &mut state).await;
            let may_be_removed = self.may_be_removed(&status).await;
            if may_be_removed && self.is_removed(&mut state).await {
                match self.replica.retire().await {
                    Ok(()) => {
                        let group = &self.replica.spec().group;
                        return tracing::info!(
                            group,
                            node = self.me.name,
                            "member removed from the group, and stopped"
                        );
                    }
                    Err(error) => tracing::warn!(%error, "failed to record the replica's removal from the group"),
                }
            }
            let is_busy = has_changed || state.joint.is_some() || has_moved || may_be_removed;
            let silent_for = self.replica.standalone().leader_silent_for();
            let pause = pause_before_check(is_busy, status.role, silent_for, self.silence());
            match tokio::time::timeout(pause, changes.changed()).await {
                Ok(true) => has_changed = true,
                Ok(false) => return,
                Err(_) => has_changed = false,
            }
        }
    }

    fn silence(&self) -> Duration {
        silence(self.replica.longest_election())
    }

    fn update_addresses(&self, status: &Status, state: &mut CheckState) {
        if status.members.position != state.published_membership {
            status.members.replicas.values().for_each(|member| self.route.learn(member));
            state.published_membership = status.members.position;
        }
    }

    async fn finish_joint(&self, status: &Status, state: &mut CheckState) {
        let half_done = status.members.position.filter(|_| status.members.is_joint() && status.role == Role::Leader);
        state.joint = half_done.map(|position| match state.joint {
            Some((same, since)) if same == position => (same, since),
            _ => (position, Instant::now()),
        });
        if state.joint.is_some_and(|(_, since)| since.elapsed() > JOINT_CONFIG_TIMEOUT)
            && let Err(error) = self.replica.finish_joint(half_done).await
        {
            tracing::debug!(%error, "interrupted membership change not completed; trying again");
        }
    }

    /// Reports this node's address to the leader, if the membership has an outdated address for it. Returns whether the
    /// address was outdated.
    async fn report_address(&self, status: &Status) -> bool {
        let id = status.replica;
        let known = status.members.replicas.get(&id);
        let has_moved =
            known.is_some_and(|known| !self.me.addresses.is_empty() && known.addresses != self.me.addresses);
        let is_led = status.role == Role::Leader || self.replica.standalone().leader_silent_for() < self.silence();
        if has_moved && is_led && status.members.committed {
            let here = Change::Describe { replica: id, member: self.me.clone() };
            // Ignore errors, because the next check reports the address again if necessary.
            let _ = self.client.change(&self.replica.spec().group, here, MOVE_TIMEOUT).await;
        }
        has_moved
    }

    /// Sends this member's address to members that are silent. A silent member may have restarted. Before a restarted
    /// member may vote or accept entries, it must ask other members whether it has lost data (`rejoin.rs`). But it
    /// knows only the members in its own log, which may all have moved or left the group. So the current members send
    /// it their addresses, with exponential backoff.
    async fn announce_address(&self, status: &Status, state: &mut CheckState) {
        let silent: Vec<ReplicaId> = match status.role {
            Role::Leader | Role::Isolated => status.unresponsive.keys().copied().collect(),
            Role::Follower | Role::Candidate if self.replica.standalone().leader_silent_for() > self.silence() => {
                status.members.replicas.keys().copied().collect()
            }
            _ => Vec::new(),
        };
        let silent = silent.into_iter().filter(|id| *id != status.replica);
        let silent: Vec<_> = silent.filter_map(|id| Some((id, status.members.replicas.get(&id)?))).collect();
        if silent.is_empty() {
            state.introduction = None;
            return;
        }
        let now = Instant::now();
        let (due, pause) = state.introduction.unwrap_or((now, MIN_SILENCE));
        if due > now {
            return;
        }
        let requests = silent.into_iter().map(|(id, member)| {
            let request = self.replica.sender().request(Some(id), RequestBody::Introduce(self.me.clone()));
            self.transport.call(&member.name, request, ANSWER_TIMEOUT)
        });
        // Ignore errors, because the next attempt contacts silent members again.
        futures_util::future::join_all(requests).await;
        state.introduction = Some((Instant::now() + pause, (pause * 2).min(MAX_INTRODUCTION_PAUSE)));
    }

    /// Whether this replica may have been removed, so that it must ask the others.
    async fn may_be_removed(&self, status: &Status) -> bool {
        if matches!(status.role, Role::Leader | Role::Stopped | Role::Removed | Role::RolledBack) {
            return false;
        }
        let is_member = status.members.replicas.contains_key(&status.replica);
        self.replica.was_admitted().await
            && (!is_member || self.replica.standalone().leader_silent_for() > self.silence())
    }

    /// Whether a leader confirms that this replica was removed.
    async fn is_removed(&self, state: &mut CheckState) -> bool {
        let answer_timeout = state.probe_timeout.unwrap_or(ANSWER_TIMEOUT);
        let is_member = self.is_member(answer_timeout).await;
        state.probe_timeout = is_member.is_none().then_some((answer_timeout * 2).min(MAX_ANSWER_TIMEOUT));
        is_member == Some(false)
    }
}

/// How long the leader must be silent before this replica contacts the other members.
fn silence(longest_election: Duration) -> Duration {
    (longest_election * SILENCE_IN_ELECTIONS).max(MIN_SILENCE)
}

/// Returns the pause before the next check. A change of the status ends the pause early. If there is nothing to do, the
/// pause is long. This saves CPU time, because a node may have thousands of groups.
fn pause_before_check(is_busy: bool, role: Role, silent_for: Duration, silence: Duration) -> Duration {
    match role {
        _ if is_busy => TICK,
        // A leader must poll, because it gets no notification when it loses contact with the majority.
        Role::Leader => silence,
        _ => silence.saturating_sub(silent_for).max(TICK),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_idle_group_is_not_checked_until_its_leader_may_be_silent() {
        let ms = Duration::from_millis;
        let (by_default, patient) = (silence(ms(300)), silence(ms(80_000)));
        assert_eq!((by_default, patient), (ms(1_000), ms(160_000)));
        let table = [
            ("work is pending", true, Role::Leader, ms(0), patient, TICK),
            ("an idle leader", false, Role::Leader, ms(900_000), patient, patient),
            ("a heartbeat just arrived", false, Role::Follower, ms(0), by_default, by_default),
            ("the last heartbeat was 10 s ago", false, Role::Follower, ms(10_000), patient, ms(150_000)),
            ("the leader is silent", false, Role::Follower, ms(170_000), patient, TICK),
            ("the leader almost counts as silent", false, Role::Learner, ms(990), by_default, TICK),
        ];
        for (name, is_busy, role, silent_for, silence, expected) in table {
            assert_eq!(pause_before_check(is_busy, role, silent_for, silence), expected, "{name}");
        }
    }
}
