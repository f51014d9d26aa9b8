//! The disk faults that nodes have reported recently, including this node. They are kept in memory, and not in the
//! cluster's state, because a faulty disk may keep that state from changing.

use std::collections::BTreeMap;
use std::time::Duration;

use checked_locks::Mutex;
use tokio::time::Instant;

use crate::info::DiskFault;
use crate::messages::DiskReport;

/// A disk counts as hung for this long after the last report. This is longer than it takes to detect the next hung
/// write, so that a disk that completes a write now and then does not get its leaderships back.
const HUNG_KEPT_FOR: Duration = Duration::from_secs(8);
/// A failure is listed for this long, even if the node restarts, so that monitoring has time to see it.
const FAILURE_KEPT_FOR: Duration = Duration::from_secs(600);

/// The last report of each node, and the time at which it expires.
#[derive(Debug, Default)]
pub(crate) struct DiskFaults {
    by_node: Mutex<BTreeMap<String, (DiskFault, Instant)>>,
}

impl DiskFault {
    /// Whether the disk works, but is so full that the node's log accepts no commands.
    pub fn is_full(&self) -> bool {
        self.failure.is_none() && self.waited.is_zero()
    }
}

impl DiskFaults {
    pub(crate) fn record(&self, node: &str, DiskReport { failure, waited_ms }: DiskReport) {
        let expires = Instant::now() + if failure.is_some() { FAILURE_KEPT_FOR } else { HUNG_KEPT_FOR };
        let fault = DiskFault { node: node.to_owned(), failure, waited: Duration::from_millis(waited_ms) };
        self.by_node.lock().insert(node.to_owned(), (fault, expires));
    }

    /// Forgets the reports that have expired.
    pub(crate) fn expire(&self) {
        self.by_node.lock().retain(|_, (_, expires)| Instant::now() < *expires);
    }

    pub(crate) fn all(&self) -> Vec<DiskFault> {
        self.by_node.lock().values().map(|(fault, _)| fault.clone()).collect()
    }

    /// Returns the nodes whose disks hang, or are full.
    pub(crate) fn hung(&self) -> Vec<String> {
        self.all().into_iter().filter(|fault| fault.failure.is_none()).map(|fault| fault.node).collect()
    }

    /// Whether the node's disk hangs. A node with a full disk still votes, so it does not count.
    pub(crate) fn is_hung(&self, node: &str) -> bool {
        self.by_node.lock().get(node).is_some_and(|(fault, _)| fault.failure.is_none() && !fault.is_full())
    }

    /// Whether the node's disk hangs, or is full.
    pub(crate) fn stores_nothing(&self, node: &str) -> bool {
        self.by_node.lock().get(node).is_some_and(|(fault, _)| fault.failure.is_none())
    }
}
