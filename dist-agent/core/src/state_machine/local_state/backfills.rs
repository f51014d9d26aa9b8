//! Connects the tasks that fill indexes with the state machine, and with the node's health report.

use std::collections::BTreeMap;

use checked_locks::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

#[derive(Debug, Default)]
pub struct Backfills {
    /// Notified when an agent has become unindexed.
    pub(crate) wake: Notify,
    /// The modules with incomplete indexes, for each shard that this node leads.
    pub(crate) by_shard: Mutex<BTreeMap<String, BTreeMap<String, Backlog>>>,
}

/// The work that is left until all indexes of a module are complete.
#[derive(Debug, Clone, Default)]
pub struct Backlog {
    /// Since when the work has been going on; `None` if only failed agents are left.
    pub since: Option<Instant>,
    /// The number of agents that are known to wait for an index.
    pub waiting: u64,
    /// The reason why the work has paused.
    pub obstacle: Option<String>,
    /// The number of agents for which an index cannot be computed.
    pub failed: u64,
    /// The number of those agents that make the searches of their quotas fail.
    pub blocking: u64,
    /// One of the failures.
    pub failure: Option<IndexFailure>,
}

/// An agent whose entries in an index are wrong, or cannot be computed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct IndexFailure {
    /// The agent, as `QUOTA/MODULE/KEY`.
    pub agent: String,
    pub index: String,
    pub reason: String,
}

impl Backfills {
    /// Adds up the backlogs of the shards.
    pub fn by_module(&self) -> BTreeMap<String, Backlog> {
        let mut sums = BTreeMap::<String, Backlog>::new();
        for (module, backlog) in self.by_shard.lock().values().flatten() {
            let sum = sums.entry(module.clone()).or_default();
            sum.since = sum.since.into_iter().chain(backlog.since).min();
            sum.waiting += backlog.waiting;
            sum.failed += backlog.failed;
            sum.blocking += backlog.blocking;
            sum.obstacle = sum.obstacle.take().or_else(|| backlog.obstacle.clone());
            sum.failure = sum.failure.take().or_else(|| backlog.failure.clone());
        }
        sums
    }
}
