//! Sends requests from a replica to the other members of its group.

use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use openraft::async_runtime::watch::WatchReceiver;
use tokio::task::unconstrained;

use crate::raft::state_machine::Raft;
use crate::rpc::sender_identity::SenderIdentity;
use crate::rpc::{Answer, RequestBody};
use crate::status::{Member, ReplicaId};
use crate::transport::Transport;

/// The other members, according to the newest membership.
#[derive(Clone)]
pub(crate) struct Peers {
    pub(crate) raft: Raft,
    pub(crate) sender: SenderIdentity,
    pub(crate) transport: Arc<dyn Transport>,
}

/// The leader, if it is known. It may be this replica.
pub(crate) fn known_leader(raft: &Raft) -> Option<(ReplicaId, Member)> {
    let metrics = raft.metrics();
    let metrics = metrics.borrow_watched();
    let id = metrics.current_leader?;
    Some((ReplicaId::new(id)?, metrics.membership_config.membership().get_node(&id)?.clone()))
}

/// Whether this replica leads, as far as it knows.
pub(super) fn leads(raft: &Raft) -> bool {
    raft.is_leader() && !is_core_gone(raft)
}

/// Whether openraft's core has exited, for any reason. After a panic, the metrics keep showing the last role. So
/// this function ignores the role, and checks whether the metrics channel is closed.
pub(super) fn is_core_gone(raft: &Raft) -> bool {
    let mut metrics = raft.metrics();
    loop {
        drop(metrics.borrow_and_update());
        // `unconstrained` is necessary: once a task has used up its cooperative budget, tokio returns `Pending`
        // even for a closed channel.
        match unconstrained(metrics.changed()).now_or_never() {
            Some(Ok(())) => {}
            Some(Err(_)) => return true,
            None => return false,
        }
    }
}

impl Peers {
    /// The name of this replica's node, if it is a member.
    pub(crate) fn own_name(&self) -> Option<String> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let own = metrics.membership_config.membership().get_node(&self.sender.replica().get())?;
        Some(own.name.clone())
    }

    /// All other members, voters and learners.
    pub(crate) fn others(&self) -> Vec<(ReplicaId, Member)> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let members = metrics.membership_config.membership().nodes();
        let known = members.filter_map(|(&id, member)| Some((ReplicaId::new(id)?, member.clone())));
        known.filter(|(id, _)| *id != self.sender.replica()).collect()
    }

    /// Sends a request to one member, and returns its answer. The request is addressed to the replica `to`, so a
    /// different replica on the same node does not handle it.
    pub(crate) async fn ask(
        &self,
        to: ReplicaId,
        member: &Member,
        body: RequestBody,
        timeout: Duration,
    ) -> Option<Answer> {
        let request = self.sender.request(Some(to), body);
        let answer = self.transport.call(&member.name, request, timeout).await.ok()?;
        Answer::decode(answer).ok()
    }
}
