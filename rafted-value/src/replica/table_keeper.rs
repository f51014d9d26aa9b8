//! The background work for a table in files. An idle replica, too, must free memory when other replicas need it.

use std::sync::Arc;
use std::time::Duration;

use crate::raft::state_machine::{Raft, Shared};
use crate::runtime::threads::Threads;
use crate::storage::tables::ReplicaTable;

/// The pause between two steps, in which commands can run.
const STEP_PAUSE: Duration = Duration::from_millis(1);
/// How often the keeper checks whether it can continue, while it waits for a flush.
const FLUSH_POLL: Duration = Duration::from_millis(100);
/// How often the keeper checks whether a draft needs its snapshot.
const DRAFT_POLL: Duration = Duration::from_secs(1);

/// Runs until the table is damaged, and then stops the replica.
pub(super) async fn run(raft: Raft, shared: Arc<Shared>, table: Arc<ReplicaTable>, threads: Threads) {
    let error = loop {
        if let Err(error) = table.check() {
            break error;
        }
        let (waits, tidied) = (table.must_flush() || table.has_failed_flush(), shared.clone());
        let has_more = waits || threads.run_short(shared.replica, move || tidied.tidy()).await.unwrap_or(false);
        if table.is_flush_due() {
            shared.build_requests().wake();
        }
        tokio::time::sleep(if waits { FLUSH_POLL } else { STEP_PAUSE }).await;
        if !has_more && table.has_draft() {
            // The draft becomes due without any notification.
            let _ = tokio::time::timeout(DRAFT_POLL, table.wake().notified()).await;
        } else if !has_more {
            table.wake().notified().await;
        }
    };
    tracing::error!(group = shared.group(), %error, "replica stopped; it must be rebuilt from the other replicas");
    // An error means that the replica has already stopped.
    let _ = raft.shutdown().await;
}
