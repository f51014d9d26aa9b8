//! Answers the requests that clients send to the mailbox `clients`. Nodes use a different mailbox, so even a large
//! number of clients cannot delay the requests of nodes.

use std::sync::Arc;
use std::time::Duration;

use batched_comm::{Incoming, Mailbox, Message};
use tokio::task::JoinSet;

use crate::bootstrap::ClusterKey;
use crate::cluster::{Cluster, Delta};
use crate::messages::{PollAssigned, PollState, PollStateReply};
use crate::node_context::Node;

/// The maximum number of requests that wait in the mailbox.
pub(crate) const MAILBOX_CAPACITY: usize = 4_096;
/// The maximum number of requests that are handled concurrently. Each client has one long poll open at a time. The
/// limit is large enough for all connected clients, plus some polls that disconnected clients have left behind.
const MAX_IN_FLIGHT: usize = 4_096;
/// How long a client's long poll waits for a change of the cluster's state.
pub(crate) const LONG_POLL_WAIT: Duration = Duration::from_secs(10);
/// How long changes are batched before they are sent to clients. Batching saves many messages, because each update goes
/// to every client.
const BATCH_DELAY: Duration = Duration::from_millis(50);

/// Answers clients until the mailbox closes.
pub(crate) async fn serve(node: Arc<Node>, mut mailbox: Mailbox) {
    let mut answering = JoinSet::new();
    loop {
        tokio::select! {
            incoming = mailbox.recv(), if answering.len() < MAX_IN_FLIGHT => match incoming {
                Some(incoming) => drop(answering.spawn(answer(node.clone(), incoming))),
                None => return,
            },
            Some(_) = answering.join_next(), if !answering.is_empty() => {}
        }
    }
}

async fn answer(node: Arc<Node>, incoming: Incoming) {
    let decoded = match incoming.type_number {
        PollState::TYPE => incoming.decode::<PollState>().map(|poll| (poll, None)).map_err(|error| error.to_string()),
        PollAssigned::TYPE => match incoming.decode::<PollAssigned>() {
            Ok(PollAssigned { poll, has_assignments }) => Ok((poll, Some(has_assignments))),
            Err(error) => Err(error.to_string()),
        },
        number => Err(format!("message type {number} is unknown")),
    };
    match decoded {
        // Ignore a failed reply: the client may have disconnected.
        Ok((request, has_assignments)) => drop(incoming.reply(&attend(&node, &request, has_assignments).await)),
        Err(reason) => {
            let client = &incoming.from;
            tracing::warn!(%client, reason, "could not read a client's message; it may run a different version");
        }
    }
}

/// Answers a client's long poll with the changes in this node's copy of the cluster's state. A stale copy does no harm,
/// because the client gets the missing changes from the next node that it asks. `has_assignments` is `None` if the
/// client cannot read assignments.
async fn attend(node: &Node, request: &PollState, has_assignments: Option<bool>) -> PollStateReply {
    let tag = node.replicas.cluster().filter(|_| node.is_running());
    let Some(tag) = tag else { return PollStateReply::NotHere };
    let cluster = ClusterKey { id: tag.id, generation: tag.generation };
    let since = if request.cluster == Some(cluster) { request.since } else { 0 };
    let lacks_assignments =
        |view: &Cluster| has_assignments == Some(false) && !view.assignments.is_unused() && view.changed_at >= since;
    if since > 0 {
        let changed = node.view.wait(|view| (view.changed_at > since || lacks_assignments(view)).then_some(()));
        if tokio::time::timeout(LONG_POLL_WAIT, changed).await.is_err() {
            return PollStateReply::Unchanged;
        }
        tokio::time::sleep(BATCH_DELAY).await;
    }
    let view = node.view.get();
    match view.delta(if lacks_assignments(&view) { 0 } else { since }).map(Delta::split) {
        Some((delta, _)) if has_assignments.is_none() => PollStateReply::Changed { cluster, delta },
        Some((delta, assignments)) => PollStateReply::Assigned(Box::new((cluster, delta, assignments))),
        None => PollStateReply::Unchanged,
    }
}
