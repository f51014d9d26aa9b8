//! Receives a request from another node, and passes the request to the addressed replica. If this node does not have
//! exactly that replica, it answers with an error. The sender treats this error as if the node were unreachable. It
//! never counts the error as a Raft reply, such as a vote or a rejection of log entries.

use std::sync::Arc;

use bytes::Bytes;
use rafted_value::hosting::UntypedReplica;
use rafted_value::routing::{Body, BoxFuture, Envelope, GroupClient, Handler, peek, wrong_replica};

use crate::cluster::CLUSTER_GROUP;
use crate::replicas::Replicas;
use crate::replicas::rollback_gate::Gate;
use crate::replicas::wake_queue::WakeQueue;

pub(crate) struct Router {
    pub(crate) replicas: Arc<Replicas>,
    /// While this gate is closed, this node's replica of the cluster group gets no requests. The cluster group is the
    /// Raft group that stores which nodes and groups exist. See `rollback_gate.rs`.
    pub(crate) gate: Gate,
    /// The queue that wakes a hibernating (idle) group when a request for the group arrives.
    pub(crate) waking: Arc<WakeQueue>,
    /// Answers the requests that concern many groups.
    pub(crate) client: GroupClient,
}

impl Router {
    fn find(&self, envelope: Envelope) -> Option<UntypedReplica> {
        let hosted = match envelope.to {
            Some(id) => self.replicas.get(id),
            None => self.replicas.of_group(&envelope.group),
        }?;
        if envelope.to.is_none() && hosted.replica.sleeper().misses_leader() {
            self.waking.demand(hosted.id());
        }
        let is_open = !hosted.is_cluster() || self.gate.is_open();
        is_open.then_some(hosted.replica)
    }
}

impl Handler for Router {
    fn handle(&self, request: Bytes) -> BoxFuture<Bytes> {
        let envelope = peek(&request).ok();
        if envelope.as_ref().is_some_and(|envelope| envelope.group.is_empty()) {
            return self.client.handle_many(request);
        }
        match envelope.and_then(|envelope| self.find(envelope)) {
            Some(replica) => Handler::handle(&replica, request),
            None => Box::pin(async { wrong_replica() }),
        }
    }

    fn handle_with_body(&self, request: Bytes, body: Box<dyn Body>) -> BoxFuture<Bytes> {
        match peek(&request).ok().and_then(|envelope| self.find(envelope)) {
            Some(replica) => Handler::handle_with_body(&replica, request, body),
            None => Box::pin(async { wrong_replica() }),
        }
    }

    /// Whether clients may send commands to this group. Only nodes may change the cluster group.
    fn takes_commands_of_clients(&self, group: &str) -> bool {
        group != CLUSTER_GROUP
    }
}
