//! The transport for commands and queries. It fails a call as soon as the failure detector reports the target node as
//! silent (not answering). So a failover takes the 400 ms that the detector needs, instead of the call's whole timeout.
//! The node may have executed a call that failed in this way. The caller therefore retries with the same command id, so
//! that the command does not run twice.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use rafted_value::routing::{Body, BoxFuture, Transport, TransportError};

use crate::routing::peer_liveness::Peers;

pub(crate) struct FailfastTransport {
    pub(crate) transport: Arc<dyn Transport>,
    pub(crate) peers: Arc<Peers>,
}

impl Transport for FailfastTransport {
    fn call(&self, node: &str, request: Bytes, timeout: Duration) -> BoxFuture<Result<Bytes, TransportError>> {
        if self.peers.is_silent(node) {
            return Box::pin(async { Err(TransportError::NotSent("the node is silent".into())) });
        }
        let call = self.transport.call(node, request, timeout);
        let (peers, node) = (self.peers.clone(), node.to_owned());
        Box::pin(async move {
            tokio::select! {
                biased;
                answer = call => answer,
                () = peers.wait_silent(&node) => Err(TransportError::Lost(format!("{node} fell silent"))),
            }
        })
    }

    fn call_with_body(
        &self,
        node: &str,
        request: Bytes,
        body: Box<dyn Body>,
        timeout: Duration,
    ) -> BoxFuture<Result<Bytes, TransportError>> {
        self.transport.call_with_body(node, request, body, timeout)
    }
}
