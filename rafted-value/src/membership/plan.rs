//! Plans membership changes of a standalone group (one that runs without `raft-fleet`). The leader makes a change in
//! steps: `(status, change) -> next step`. A node that has lost its disk joins again under the same node name, but with
//! a new replica. The new replica then replaces the node's old one.
//!
//! ```text
//! add:     1. remove a stale learner that has the new replica's node name
//!          2. add the new replica as a learner, and wait until it has caught up
//!          3. make it a voter, replacing any voter with the same node name
//! remove:  remove the voter or the learner
//! both:    refused if the change names the leader's node; the leadership must be transferred first
//! ```
//!
//! No state is kept between the steps, except for the membership itself. So a new leader can continue where the
//! previous leader stopped, and a request can be retried after its answer was lost. A change of the voters is refused
//! unless a majority of the new voters is responsive and has caught up.

use std::collections::BTreeSet;

use crate::error::MembershipError;
use crate::status::{Member, ReplicaId, Status};

/// A replica may become a voter or the leader only if it lags behind by at most this many entries. The lag is limited
/// because the group may have to wait until the replica has received the missing entries.
pub const MAX_CATCH_UP_LAG: u64 = 1_000;

/// Like [`MAX_CATCH_UP_LAG`], but counts commands instead of entries. One entry may hold many commands. A healthy
/// follower of a busy group must stay below this limit. So the limit is twice the number of commands that may be in
/// flight by default.
const MAX_CATCH_UP_COMMANDS: u64 = 32_768;

/// A requested change, which the group's leader carries out.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Change {
    /// Add this replica. It replaces any other replica that has the same node name.
    Add { replica: ReplicaId, member: Member },
    /// Update the addresses of this member.
    Describe { replica: ReplicaId, member: Member },
    /// Remove the replica on the named node.
    Remove { name: String },
    /// Transfer the leadership to the replica on the named node. If `name` is `None`, this only cancels an earlier
    /// request for such a transfer.
    ReplaceLeader { name: Option<String> },
}

/// The leader's next step.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Step {
    /// The change is complete.
    Done,
    /// Add the replica as a learner.
    AddLearner,
    /// Store the new addresses of the replica.
    Describe,
    /// Remove this learner.
    RemoveLearner(ReplicaId),
    /// Make these replicas the voters, and remove the previous voters that are not among them.
    ReplaceVoters(BTreeSet<ReplicaId>),
    /// Wait until the new member has caught up with the leader's log.
    CatchUp,
    /// The change is refused.
    Refuse(MembershipError),
}

/// Returns the next step towards `change`. `status` is the status of the leader.
pub(crate) fn next(status: &Status, change: &Change) -> Step {
    if status.members.is_joint() || !status.members.committed {
        return Step::Refuse(MembershipError::ChangeInProgress);
    }
    match change {
        Change::Add { replica, member } => add(status, *replica, member),
        Change::Describe { replica, member } => describe(status, *replica, member),
        Change::Remove { name } => remove(status, name),
        Change::ReplaceLeader { .. } => Step::Done,
    }
}

fn add(status: &Status, id: ReplicaId, member: &Member) -> Step {
    let members = &status.members;
    let same_name = |other: &ReplicaId| members.replicas.get(other).is_some_and(|other| other.name == member.name);
    if members.is_voter(id) {
        return Step::Refuse(MembershipError::AlreadyJoined { name: member.name.clone() });
    }
    // The new replica has the leader's node name, so it would replace the leader. A leader cannot remove itself, so
    // another leader must add this replica.
    if same_name(&status.replica) {
        return Step::Refuse(MembershipError::IsLeader { name: member.name.clone() });
    }
    if !members.replicas.contains_key(&id) {
        // A learner with the same node name is stale: its node lost its disk before the learner became a voter. Remove
        // that learner first.
        let stale = members.learner_ids().into_iter().find(same_name);
        return stale.map_or(Step::AddLearner, Step::RemoveLearner);
    }
    if !is_close(status, id) {
        return Step::CatchUp;
    }
    let mut voters: BTreeSet<ReplicaId> = members.voter_ids().into_iter().filter(|other| !same_name(other)).collect();
    voters.insert(id);
    replace_voters(status, voters)
}

fn describe(status: &Status, id: ReplicaId, member: &Member) -> Step {
    match status.members.replicas.get(&id) {
        Some(known) if known.addresses == member.addresses => Step::Done,
        Some(_) => Step::Describe,
        None => Step::Refuse(MembershipError::NotMember { name: member.name.clone(), members: names(status) }),
    }
}

fn remove(status: &Status, name: &str) -> Step {
    let members = &status.members;
    let Some((id, _)) = members.named(name) else {
        return Step::Refuse(MembershipError::NotMember { name: name.to_owned(), members: names(status) });
    };
    if id == status.replica {
        return Step::Refuse(MembershipError::IsLeader { name: name.to_owned() });
    }
    if !members.is_voter(id) {
        return Step::RemoveLearner(id);
    }
    let voters = members.voter_ids().into_iter().filter(|&other| other != id).collect();
    replace_voters(status, voters)
}

fn replace_voters(status: &Status, voters: BTreeSet<ReplicaId>) -> Step {
    let answering = voters.iter().filter(|&&id| is_answering(status, id) && is_close(status, id)).count();
    let needed = voters.len() / 2 + 1;
    if answering < needed {
        return Step::Refuse(MembershipError::WouldBreakQuorum { answering, needed, voters: voters.len() });
    }
    Step::ReplaceVoters(voters)
}

/// Checks a request to transfer the leadership. Returns the id of the replica that should lead.
pub(crate) fn successor(status: &Status, name: &str) -> Result<ReplicaId, MembershipError> {
    let Some((id, _)) = status.members.named(name) else {
        return Err(MembershipError::NotMember { name: name.to_owned(), members: names(status) });
    };
    if !status.members.is_voter(id) {
        return Err(MembershipError::NotVoter { name: name.to_owned() });
    }
    match status.unresponsive.get(&id) {
        Some(silent_for) => Err(MembershipError::Unresponsive { name: name.to_owned(), silent_for: *silent_for }),
        None => Ok(id),
    }
}

/// Returns the number of entries in the leader's log that a replica has not acknowledged yet.
pub(crate) fn lag(status: &Status, id: ReplicaId) -> u64 {
    let entries = status.last_log_index.map_or(0, |last| last + 1);
    let matched = status.matched.get(&id).copied().flatten().map_or(0, |matched| matched + 1);
    if id == status.replica { 0 } else { entries.saturating_sub(matched) }
}

/// The names of the members, for error messages.
fn names(status: &Status) -> Vec<String> {
    status.members.replicas.values().map(|member| member.name.clone()).collect()
}

/// Whether a replica has answered the leader recently.
fn is_answering(status: &Status, id: ReplicaId) -> bool {
    !status.unresponsive.contains_key(&id)
}

/// Whether the leader knows that a replica lags behind by at most [`MAX_CATCH_UP_LAG`] entries.
pub(crate) fn is_close(status: &Status, id: ReplicaId) -> bool {
    let is_known = status.matched.get(&id).copied().flatten().is_some();
    id == status.replica || (is_known && lag(status, id) <= MAX_CATCH_UP_LAG)
}

/// Like [`is_close`], but also requires that the replica is missing at most `MAX_CATCH_UP_COMMANDS` commands. That
/// number is estimated from `commands_per_entry`.
pub(crate) fn is_close_in_commands(status: &Status, id: ReplicaId, commands_per_entry: u64) -> bool {
    is_close(status, id) && lag(status, id).saturating_mul(commands_per_entry) <= MAX_CATCH_UP_COMMANDS
}

#[cfg(test)]
mod tests;
