//! Changes the membership of a group. A change is made only if two conditions hold:
//!
//! - The membership is still the one that the caller saw when it decided on the change.
//! - The change is not outdated. The caller gives each change a *decision index* (`decided_at`), a number that is
//!   higher for later decisions. A change is outdated if the group has already made a change with a higher index.

use std::collections::{BTreeMap, BTreeSet};

use openraft::ChangeMembers;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::{
    ChangeMembershipError, ClientWriteError, InitializeError as Refused, PreconditionFailed, RaftError,
};
use openraft::raft::Precondition;

use crate::error::{InitializeError, MembersError};
use crate::membership::plan::is_close;
use crate::raft::state_machine::Raft;
use crate::raft_types::{LogId, Metrics, Types, log_id, position};
use crate::status::{LogPosition, Member, Members, ReplicaId, Status};

/// Makes one change on the leader. `expected` is the log position of the membership that the caller saw. If the change
/// names a new set of voters, the voters that are not in the set leave the group. The decision index is stored in the
/// `Member` record of a replica that stays in the group. From then on, changes with a lower decision index are refused.
pub(crate) async fn change(
    raft: &Raft,
    status: &Status,
    change: ChangeMembers<u64, Member>,
    expected: Option<LogPosition>,
    decided_at: u64,
) -> Result<(), MembersError> {
    // The membership may still change after this check. So openraft repeats the check when it makes the change (see
    // `Precondition` below).
    if status.members.position != expected {
        return Err(MembersError::Changed { expected, found: status.members.position });
    }
    // Refuse if this leader was removed from the group and has not stepped down yet. openraft's core does not expect a
    // removed replica to change the membership.
    if !status.members.is_voter(status.replica) {
        return Err(MembersError::NotLeader { leader: None });
    }
    let change = with_decided_at(&status.members, change, decided_at)?;
    let last_membership_log_id = expected.map(|position| log_id(position.term, position.index));
    let unchanged = Precondition::LastMembershipLogId { last_membership_log_id };
    let changed = raft.change_membership_if(change, false, [unchanged]).await;
    let changed = changed.map_err(|error| {
        let metrics = raft.metrics();
        let now = *WatchReceiver::borrow_watched(&metrics).membership_config.log_id();
        match members_error(error, expected) {
            // The leadership was lost halfway through the change: the log has the joint configuration, but not the
            // final one. This replica or a later leader may still complete the change, so report an unknown outcome.
            error @ MembersError::NotLeader { .. } if now.map(position) != expected => {
                MembersError::Unknown(format!("the change was interrupted halfway: {error}"))
            }
            error => error,
        }
    })?;
    // openraft may reply before it publishes its metrics, from which the status is read. The caller's next change
    // needs the new position. The wait fails only if the replica stops, and the change has happened in any case.
    let is_shown = |now: &Metrics| *now.committed_membership_config.log_id() >= Some(changed.log_id);
    let _ = raft.wait(None).metrics(is_shown, "the new membership").await;
    Ok(())
}

/// Extends the change, so that it also stores `decided_at` in the record of a member that stays in the group. In this
/// way, the highest decision index is not lost when other members leave. Fails if a change with a higher decision index
/// has already been made.
fn with_decided_at(
    members: &Members,
    change: ChangeMembers<u64, Member>,
    decided_at: u64,
) -> Result<ChangeMembers<u64, Member>, MembersError> {
    let taken = members.decided_at();
    if decided_at < taken {
        return Err(MembersError::Outdated { given: decided_at, taken });
    }
    let stays = |id: &u64| match &change {
        ChangeMembers::ReplaceAllVoters(voters) => voters.contains(id),
        ChangeMembers::RemoveNodes(removed) => !removed.contains(id),
        _ => true,
    };
    let mut staying = members.replicas.iter().map(|(id, member)| (id.get(), member)).filter(|(id, _)| stays(id));
    let mark = staying.next().filter(|(_, member)| member.decided_at < decided_at).map(|(id, member)| {
        let member = Member { decided_at, ..member.clone() };
        ChangeMembers::SetNodes(BTreeMap::from([(id, member)]))
    });
    Ok(match mark {
        Some(mark) => ChangeMembers::Batch(vec![mark, change]),
        None => change,
    })
}

/// Refuses a set of voters unless a majority of them has caught up with the leader's log. Otherwise the change might
/// never be committed.
pub(crate) fn check_voters(status: &Status, voters: &BTreeSet<ReplicaId>) -> Result<(), MembersError> {
    let strangers: Vec<_> = voters.iter().filter(|id| !status.members.replicas.contains_key(id)).collect();
    if voters.is_empty() || !strangers.is_empty() {
        return Err(MembersError::NotAllowed(format!(
            "invalid voters {voters:?}: name at least one voter, and only members of the group"
        )));
    }
    let close = voters.iter().filter(|&&id| is_close(status, id)).count();
    if close * 2 <= voters.len() {
        let message = format!("only {close} of {} voters have caught up; a majority is needed", voters.len());
        return Err(MembersError::NotAllowed(message));
    }
    Ok(())
}

fn members_error(error: RaftError<Types, ClientWriteError<Types>>, expected: Option<LogPosition>) -> MembersError {
    let RaftError::APIError(error) = error else { return MembersError::Unknown(error.to_string()) };
    let changed = |found: Option<LogId>| MembersError::Changed { expected, found: found.map(position) };
    match error {
        ClientWriteError::ForwardToLeader(to) => {
            MembersError::NotLeader { leader: to.leader_id.and_then(ReplicaId::new) }
        }
        ClientWriteError::PreconditionFailed(PreconditionFailed::LastMembershipLogIdMismatch { actual, .. }) => {
            changed(actual)
        }
        ClientWriteError::ChangeMembershipError(error) => match error {
            ChangeMembershipError::InProgress(progress) => changed(progress.membership_log_id),
            // The leader is not established before it has committed an entry.
            ChangeMembershipError::UncommittedLeaderLog(_) => MembersError::NotLeader { leader: None },
            other => MembersError::NotAllowed(other.to_string()),
        },
        other => MembersError::Unknown(other.to_string()),
    }
}

pub(crate) fn initialize_error(error: RaftError<Types, Refused<Types>>) -> InitializeError {
    match error {
        RaftError::APIError(Refused::NotAllowed(_)) => InitializeError::AlreadyInitialized,
        RaftError::APIError(other) => InitializeError::NotAllowed(other.to_string()),
        RaftError::Fatal(fatal) => InitializeError::Storage(fatal.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    type Change = ChangeMembers<u64, Member>;

    fn id(n: u64) -> ReplicaId {
        ReplicaId::new(n).unwrap()
    }

    fn member(n: u64, decided_at: u64) -> Member {
        Member { name: format!("n{n}"), node: n, zone: String::new(), decided_at, addresses: Vec::new() }
    }

    /// Returns one member for each decision index. The last `learners` members are learners, and the others are voters.
    fn members(decided_at: &[u64], learners: usize) -> Members {
        let replicas = (1..).zip(decided_at).map(|(n, &at)| (id(n), member(n, at))).collect();
        let voters = (1..=(decided_at.len() - learners) as u64).map(id).collect();
        Members { replicas, voters: vec![voters], position: None, committed: true }
    }

    /// Applies a change to the replicas as openraft does. This is a simplified model, which only these tests use.
    fn apply(replicas: &mut BTreeMap<ReplicaId, Member>, voters: &BTreeSet<ReplicaId>, change: Change) {
        match change {
            ChangeMembers::Batch(changes) => changes.into_iter().for_each(|change| apply(replicas, voters, change)),
            ChangeMembers::AddNodes(nodes) | ChangeMembers::SetNodes(nodes) => {
                replicas.extend(nodes.into_iter().map(|(n, member)| (id(n), member)));
            }
            ChangeMembers::RemoveNodes(removed) => replicas.retain(|id, _| !removed.contains(&id.get())),
            ChangeMembers::ReplaceAllVoters(to) => {
                replicas.retain(|id, _| to.contains(&id.get()) || !voters.contains(id));
            }
            other => panic!("{other:?} is not supported by this model"),
        }
    }

    #[test]
    fn the_highest_decision_index_survives_any_removal() {
        let add = |at: u64| ChangeMembers::AddNodes(BTreeMap::from([(9, member(9, at))]));
        let voters = |ids: &[u64]| ChangeMembers::ReplaceAllVoters(ids.iter().copied().collect());
        let remove = |n: u64| ChangeMembers::RemoveNodes(BTreeSet::from([n]));
        let table: [(&str, Members, Change); 10] = [
            ("a learner joins", members(&[0, 0, 0], 0), add(20)),
            ("a learner joins a group of one", members(&[5], 0), add(20)),
            ("the learner with the highest index is promoted", members(&[0, 0, 0, 20], 1), voters(&[1, 2, 3, 4])),
            ("the voter with the highest index leaves", members(&[0, 20, 0], 0), voters(&[1, 3])),
            ("the first voter has the highest index and leaves", members(&[20, 0, 0], 0), voters(&[2, 3])),
            ("the learner with the highest index replaces a voter", members(&[20, 3, 0, 20], 1), voters(&[2, 3, 4])),
            ("all voters but one leave", members(&[20, 0, 20, 20, 0], 0), voters(&[5])),
            ("the learner with the highest index leaves", members(&[0, 0, 0, 20], 1), remove(4)),
            ("one of two learners leaves", members(&[1, 1, 20, 20], 2), remove(3)),
            ("the only other member leaves", members(&[0, 20], 1), remove(2)),
        ];
        for (case, before, change) in table {
            for decided_at in [20, 21, 1_000] {
                let mut after = before.clone();
                let carried = with_decided_at(&before, change.clone(), decided_at).unwrap();
                apply(&mut after.replicas, &before.voter_ids(), carried);
                assert_eq!(after.decided_at(), decided_at, "{case}");
                let older = with_decided_at(&after, add(decided_at - 1), decided_at - 1).unwrap_err();
                assert_eq!(older, MembersError::Outdated { given: decided_at - 1, taken: decided_at }, "{case}");
            }
        }
    }

    #[test]
    fn an_older_step_of_every_kind_is_refused() {
        let members = members(&[0, 7, 0, 0], 1);
        let steps: [Change; 4] = [
            ChangeMembers::AddNodes(BTreeMap::from([(9, member(9, 6))])),
            ChangeMembers::ReplaceAllVoters(BTreeSet::from([1, 2, 3, 4])),
            ChangeMembers::ReplaceAllVoters(BTreeSet::from([1, 2])),
            ChangeMembers::RemoveNodes(BTreeSet::from([4])),
        ];
        for step in steps {
            let refused = with_decided_at(&members, step.clone(), 6).unwrap_err();
            assert_eq!(refused, MembersError::Outdated { given: 6, taken: 7 }, "{step:?}");
            assert!(with_decided_at(&members, step, 7).is_ok());
        }
    }
}
