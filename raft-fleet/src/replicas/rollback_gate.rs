//! Protects the cluster group (the Raft group that stores which nodes and groups exist) from a data directory that was
//! rolled back, for instance to a backup. A restarted node must first rule out a rollback. Until then, a gate keeps its
//! replica of the cluster group from taking part in Raft.
//!
//! A rolled-back directory has lost votes and entries that other replicas rely on. So a node normally starts a replica
//! only after the node has registered with the cluster group, which detects a rollback. But the node's replica of the
//! cluster group cannot wait for the registration: when all nodes restart, the group must elect a leader before it can
//! register any node.
//!
//! For that replica, the node rules out a rollback in a different way. At each start, a node adds a new random number
//! to a list in its directory, and sends the number with its registration. If the restarted node is a voter of the
//! cluster group, it first asks every other voter: which number did I register last? The node waits for answers from a
//! majority of the voters, and counts itself as one of them. If its directory contains every number in the answers, the
//! gate opens. A restored backup fails this check, because it lacks the numbers of all later starts. The check also
//! works if two processes were started from copies of one directory: each copy lacks the random number of the other's
//! start.
//!
//! Each voter stores the registered numbers in its list of nodes. It answers from that list, even while its own gate is
//! closed. Otherwise a restart of all nodes would deadlock. Every running voter stores a registration within
//! milliseconds of its commit. So the check can miss a registration only if all the other voters that
//! stored it are down.
//!
//! The gate cannot detect a copy of the directory that was made after the node's last registered start, because the
//! copy contains the latest number. A separate check stops a node that starts from such a copy (see
//! `node_membership/copied_directory.rs`). That check works only if the original process still answers at its
//! registered address.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use rafted_value::routing::{Body, BoxFuture, Transport, TransportError};

/// A gate that is closed at first, and opens once.
#[derive(Debug, Clone, Default)]
pub(crate) struct Gate {
    open: Arc<AtomicBool>,
}

impl Gate {
    pub(crate) fn open(&self) {
        self.open.store(true, Ordering::Release);
    }

    pub(crate) fn is_open(&self) -> bool {
        self.open.load(Ordering::Acquire)
    }
}

/// A transport that sends nothing while the gate is closed.
pub(crate) struct Gated {
    pub(crate) gate: Gate,
    pub(crate) transport: Arc<dyn Transport>,
}

impl Transport for Gated {
    fn call(&self, node: &str, request: Bytes, timeout: Duration) -> BoxFuture<Result<Bytes, TransportError>> {
        if self.gate.is_open() { self.transport.call(node, request, timeout) } else { closed() }
    }

    fn call_with_body(
        &self,
        node: &str,
        request: Bytes,
        body: Box<dyn Body>,
        timeout: Duration,
    ) -> BoxFuture<Result<Bytes, TransportError>> {
        if self.gate.is_open() { self.transport.call_with_body(node, request, body, timeout) } else { closed() }
    }
}

fn closed() -> BoxFuture<Result<Bytes, TransportError>> {
    Box::pin(async {
        Err(TransportError::NotSent("this node does not know yet whether its data directory was rolled back".into()))
    })
}
