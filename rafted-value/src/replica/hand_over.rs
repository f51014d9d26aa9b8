//! Transfers the leadership before a replica stops, so that its group needs no election.

use std::cmp::Reverse;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;

use super::UntypedReplica;
use crate::status::{ReplicaId, Role, Status};

/// How long to wait for the successor to take over. Afterwards, the members elect a leader as usual.
const TIMEOUT: Duration = Duration::from_secs(1);
/// How long to search for a successor that has applied its log.
const SEARCH_TIMEOUT: Duration = Duration::from_millis(1_500);
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Whether the node with this name is known not to answer.
type IsSilent<'a> = &'a (dyn Fn(&str) -> bool + Sync);

impl UntypedReplica {
    /// If this replica leads, transfers the leadership, and waits for a moment until another member has it.
    /// `is_silent` returns whether the node with a given name is known not to answer.
    pub fn hand_over_before_stop<'a>(&'a self, is_silent: IsSilent<'a>) -> BoxFuture<'a, ()> {
        async move {
            let Some(successor) = choose_successor(self, is_silent).await else { return };
            if let Err(error) = self.transfer_leader(successor).await {
                tracing::debug!(group = %self.spec().group, %error, "leadership transfer failed");
            }
            let taken_over = async {
                while !successors(&self.status()).is_empty() {
                    tokio::time::sleep(POLL_INTERVAL).await;
                }
            };
            let _ = tokio::time::timeout(TIMEOUT, taken_over).await;
        }
        .boxed()
    }
}

/// Returns the replicas that could lead the group instead of this one, beginning with the one that has the most log
/// entries. Returns none if this replica does not lead the group, or is its only voter.
fn successors(status: &Status) -> Vec<ReplicaId> {
    let voters = status.members.voter_ids().into_iter();
    let mut successors = Vec::from_iter(voters.filter(|&id| status.role == Role::Leader && id != status.replica));
    successors.sort_by_key(|id| Reverse((status.matched.get(id).copied().flatten(), *id)));
    successors
}

/// Returns the first of the [`successors`] that can answer requests immediately. A node that has just restarted may
/// have stored its log without having applied it. If the search finds no such replica, returns the first successor
/// whose node is not silent, or otherwise any successor.
async fn choose_successor(replica: &UntypedReplica, is_silent: IsSilent<'_>) -> Option<ReplicaId> {
    let status = replica.status();
    let is_silent = |id: &ReplicaId| status.members.replicas.get(id).is_none_or(|one| is_silent(&one.name));
    let (silent, answering): (Vec<_>, Vec<_>) = successors(&status).into_iter().partition(is_silent);
    let search = async {
        // A replica may catch up while another one is asked, or may not have answered a new leader yet.
        for &id in answering.iter().cycle().take_while(|_| replica.status().role == Role::Leader) {
            if replica.is_caught_up(&replica.status(), id) && !replica.has_apply_backlog(id).await {
                return Some(id);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        None
    };
    let found = tokio::time::timeout(SEARCH_TIMEOUT, search).await;
    found.ok().flatten().or(answering.first().or(silent.first()).copied())
}
