//! Keeps each node's routing table (the *table of shards*) up to date. The node that leads the `keyspaces` group
//! announces each change to all other nodes.
//!
//! ```text
//!   the keyspaces' leader:  a new revision, or 5 seconds since the last message --> `TableRevision` to every node
//!   every node:             `TableRevision` of a newer table, or 30 seconds without a request --> requests the table
//! ```
//!
//! An announcement may be lost. That is safe, because a shard refuses requests for keys that it does not own. An
//! outdated table therefore costs one extra message, and never causes a wrong answer.

use std::sync::Arc;
use std::time::Duration;

use raft_fleet::batched_comm::{Address, Message, NodeName, TypedMailbox};
use raft_fleet::{Fleet, FleetEvent, LedReplica};
use tokio::sync::broadcast::{self, error::RecvError};
use tokio::time::{Instant, timeout, timeout_at};

use crate::keyspaces::Keyspaces;
use crate::routing::dispatcher::{Dispatcher, KEYSPACES_GROUP};
use crate::routing::request::TimeLimit;

rafted_value::messages! {
    /// Announces the current revision of the table of shards.
    pub(crate) struct TableRevision {
        pub(crate) revision: u64,
    }
}

impl Message for TableRevision {
    const TYPE: u32 = 1;
}

/// The mailbox for [`TableRevision`].
const MAILBOX: &str = "kv";
/// The capacity of the mailbox. An announcement that does not fit is dropped, but the leader repeats it later.
const CAPACITY: usize = 64;
/// How often the leader announces the revision again while the table does not change. The repeats reach nodes that have
/// missed an announcement.
const REPEAT_INTERVAL: Duration = Duration::from_secs(5);
/// How often a node requests the table if no message arrives.
const REFRESH_INTERVAL: Duration = Duration::from_secs(30);
/// The timeout of one request for the table.
const REFRESH_TIMEOUT: Duration = Duration::from_secs(5);
/// The pause after a failed request.
const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// Announces changes to all nodes while this node leads the `keyspaces` group. Runs as long as the node.
pub(crate) async fn announce(fleet: Fleet) {
    let mut events = fleet.events();
    loop {
        if let Some(keyspaces) = fleet.led::<Keyspaces>(KEYSPACES_GROUP) {
            announce_while_leading(&fleet, &keyspaces).await;
        }
        // Check again after `REPEAT_INTERVAL`, even without an event. The event `FleetEvent::Leading` can arrive too
        // early, before the group is in this node's list of groups. `Fleet::led` then returns `None`, although this
        // node is the leader.
        let _ = timeout(REPEAT_INTERVAL, wait_for_leadership(&mut events)).await;
    }
}

/// Waits until this node may have become the leader of the `keyspaces` group.
async fn wait_for_leadership(events: &mut broadcast::Receiver<FleetEvent>) {
    loop {
        match events.recv().await {
            Ok(FleetEvent::Leading { group, .. }) if group == KEYSPACES_GROUP => return,
            Ok(_) => {}
            Err(RecvError::Lagged(_)) => return,
            // The fleet has shut down.
            Err(RecvError::Closed) => std::future::pending().await,
        }
    }
}

/// Announces changes to all nodes until another node leads the `keyspaces` group.
async fn announce_while_leading(fleet: &Fleet, keyspaces: &LedReplica<Keyspaces>) {
    let mut applied = keyspaces.applied();
    let mut announced: Option<(u64, Instant)> = None;
    while keyspaces.leads() {
        applied.mark_seen();
        let Some(revision) = keyspaces.read(|keyspaces, _| keyspaces.revision) else { return };
        let again = match announced {
            Some((last, at)) if last == revision && at.elapsed() < REPEAT_INTERVAL => at + REPEAT_INTERVAL,
            _ => {
                announce_revision(fleet, revision).await;
                let now = Instant::now();
                announced = Some((revision, now));
                now + REPEAT_INTERVAL
            }
        };
        if let Ok(Err(_)) = timeout_at(again, applied.changed()).await {
            return;
        }
    }
}

async fn announce_revision(fleet: &Fleet, revision: u64) {
    let names = fleet.nodes().into_iter().filter_map(|node| node.name.parse::<NodeName>().ok());
    let nodes: Vec<Address> = names.filter_map(|name| Address::new(&name, MAILBOX).ok()).collect();
    // A node that misses this message gets the next one.
    drop(fleet.endpoint().broadcast(&nodes, &TableRevision { revision }).await);
}

/// Requests the table whenever there is a newer one. Runs as long as the node.
pub(crate) async fn follow(fleet: Fleet, dispatcher: Arc<Dispatcher>) {
    let mut mailbox = None;
    loop {
        // A node can have several `Kv` instances, but only one of them can own the mailbox. The others get no
        // announcements, and only poll for the table.
        mailbox = mailbox.or_else(|| fleet.endpoint().typed_mailbox(MAILBOX, CAPACITY).ok());
        let pause = match dispatcher.refresh(TimeLimit::new(REFRESH_TIMEOUT)).await {
            Ok(()) => REFRESH_INTERVAL,
            Err(error) => {
                tracing::debug!(%error, "table of shards was not refreshed, retrying");
                RETRY_PAUSE
            }
        };
        let _ = timeout(pause, wait_for_newer(mailbox.as_mut(), &dispatcher)).await;
    }
}

/// Waits until another node announces a newer table.
async fn wait_for_newer(mailbox: Option<&mut TypedMailbox<TableRevision>>, dispatcher: &Dispatcher) {
    if let Some(mailbox) = mailbox {
        while let Some((_, TableRevision { revision }, _)) = mailbox.recv().await {
            if revision > dispatcher.routing.revision() {
                return;
            }
        }
    }
    // There is no open mailbox, so no announcement can arrive.
    std::future::pending().await
}
