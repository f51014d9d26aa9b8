//! Sends the request counts of a client (a process that is not a node) to one of the nodes, so that the cluster's
//! statistics include the client's requests.
//!
//! ```text
//!   every 2 s, if there were requests --> the new counts --> one node, which adds them to its own
//! ```
//!
//! A report that may have reached a node is never sent again. So a request may be missing from the statistics, but is
//! never counted twice.

use std::sync::Arc;
use std::time::Duration;

use raft_fleet::Client;
use raft_fleet::batched_comm::{Address, CallError, MailboxName, NodeName, PeerState};
use rafted_value::encode;

use super::request_counts::{RequestCounts, TypeTotals};

/// The name of the mailbox in which each node receives these counts.
pub const MAILBOX: &str = "dist-agent.requests";

/// The message kind of a report. The body of the message is a list of [`TypeTotals`].
pub const COUNTS: u32 = 1;

const REPORT_INTERVAL: Duration = Duration::from_secs(2);

/// The timeout for sending the counts to one node.
const CALL_TIMEOUT: Duration = Duration::from_secs(1);

/// The maximum number of nodes to try for one report. Several tries may be needed, because a node that runs an older
/// release of dist-agent has no `MAILBOX`, and cannot receive the report.
const MAX_TRIES: usize = 8;

/// Reports the new counts periodically, until the future is dropped.
pub(super) async fn report_counts(client: Client, counts: Arc<RequestCounts>) {
    let mut reported: Vec<TypeTotals> = Vec::new();
    loop {
        tokio::time::sleep(REPORT_INTERVAL).await;
        let now = counts.totals();
        let new = counts_since(&now, &reported);
        if !new.is_empty() && send_counts(&client, &new).await {
            reported = now;
        }
    }
}

/// Returns `now - before` for each agent type. Omits the types that had no new requests.
pub fn counts_since(now: &[TypeTotals], before: &[TypeTotals]) -> Vec<TypeTotals> {
    let earlier = |module: &str| before.iter().find(|totals| totals.module == module);
    let new = now.iter().map(|totals| totals.since(earlier(&totals.module)));
    new.filter(|totals| !totals.is_empty()).collect()
}

/// Sends the counts to a node. Returns `false` only if it is certain that no node received them.
async fn send_counts(client: &Client, new: &Vec<TypeTotals>) -> bool {
    let (Ok(body), Ok(mailbox)) = (encode(new), MAILBOX.parse::<MailboxName>()) else { return false };
    // Use only nodes that are already connected. A client that has sent requests is connected to some nodes, but not
    // always to all of them.
    let connected = client.endpoint().peers().into_iter().filter(|peer| matches!(peer.state, PeerState::Up { .. }));
    let nodes: Vec<NodeName> = connected.map(|peer| peer.name).take(MAX_TRIES).collect();
    for node in nodes {
        let address = Address { node, mailbox: mailbox.clone() };
        match client.endpoint().call_bytes(&address, COUNTS, &body, CALL_TIMEOUT).await {
            Err(CallError::NotSent(_)) => {}
            _ => return true,
        }
    }
    false
}
