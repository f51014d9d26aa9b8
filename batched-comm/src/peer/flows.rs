//! Binds the [flows](crate::flow) to a peer to the current *lane*, the QUIC stream that carries the messages.

use std::sync::Arc;

use super::Peer;
use crate::content::Content;
use crate::error::StreamError;
use crate::flow::sending::Outflow;
use crate::frame::{Head, Kind};
use crate::name::MailboxName;
use crate::outbox::{MessageClass, PushError};

impl Peer {
    /// The flow to `mailbox` over the current lane.
    pub(crate) fn flow(&self, mailbox: &MailboxName) -> Result<Arc<Outflow>, StreamError> {
        // Keep the lock, so that no flow is added for a lane after `lose_flows`.
        let status = self.status.lock();
        match status.lane {
            Some(lane) => Ok(self.flows.get(mailbox, lane)),
            None => Err(StreamError::Lost { peer: self.name.clone() }),
        }
    }

    /// Sends a frame of `flow`. Waits for room in the send queue if necessary.
    pub(crate) async fn send_in(
        &self,
        flow: &Outflow,
        kind: Kind,
        type_number: u32,
        content: &dyn Content,
    ) -> Result<(), StreamError> {
        let head = Head { kind, mailbox: flow.mailbox.as_str(), type_number, call: flow.id };
        match self.outbox.push_waiting(&head, MessageClass::Flow { lane: flow.lane }, content).await {
            Ok(()) => Ok(()),
            Err(PushError::NoLane) => Err(StreamError::Lost { peer: self.name.clone() }),
            Err(error) => Err(self.outbox.send_error(error).into()),
        }
    }

    pub(super) fn lose_flows(&self) {
        self.status.lock().lane = None;
        self.flows.lose_all();
    }
}
