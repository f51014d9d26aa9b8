//! Streams of messages, which wait for a slow receiver. The module `flow` describes the protocol.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use tokio::time::{Instant, timeout_at};

use super::Endpoint;
use super::shared::{Shared, Target};
use crate::content::{Content, Prepared, Raw, Typed, labelled_body};
use crate::error::{SendError, StreamError};
use crate::flow::sending::Outflow;
use crate::flow::{FlowState, Reporter};
use crate::format::Label;
use crate::frame::Kind;
use crate::mailbox::{Arrived, GatheredMessages};
use crate::message::{Body, Message};
use crate::name::Address;
use crate::peer::LONGEST_TIMEOUT;

/// Sends messages to one mailbox, and waits if its receiver is slow. [`Endpoint::open_stream`] creates it.
///
/// The receiver gets the messages in order, once, and without gaps. If the connection is lost, the mailbox is
/// dropped, or a [`TypedMailbox`](crate::TypedMailbox) cannot decode a message, the stream ends, and all further sends
/// fail. The messages since the last successful [`flush`](Self::flush) may then be lost.
/// If you drop the stream, its sent messages are still delivered.
///
/// The streams from one node to one mailbox take turns, and share a window of
/// [`STREAM_WINDOW_BYTES`](crate::limits::STREAM_WINDOW_BYTES). A waiting send keeps its turn, so either poll its
/// future or drop it. The window does not count towards the capacity of the mailbox.
pub struct MessageStream {
    shared: Arc<Shared>,
    to: Address,
    target: Target,
    flow: Arc<Outflow>,
    /// The bytes of the flow up to the end of this stream's last message.
    sent_bytes: u64,
}

impl Endpoint {
    /// Opens a stream to the mailbox `to`, which may be on this node. This waits for a connection and for the node's
    /// answer, for at most `timeout`.
    ///
    /// # Errors
    /// If the node cannot be reached in time, has no such mailbox, or runs a release without streams. If lost
    /// connections have left [`MAX_MAILBOX_BYTES`](crate::limits::MAX_MAILBOX_BYTES) of streams unread in the mailbox,
    /// the error has a [`SendError::MailboxFull`].
    pub fn open_stream<'a>(
        &'a self,
        to: &'a Address,
        timeout: Duration,
    ) -> impl Future<Output = Result<MessageStream, StreamError>> + Send {
        async move {
            let deadline = Instant::now() + timeout.min(LONGEST_TIMEOUT);
            loop {
                let target = self.shared().target(&to.node)?;
                if let Target::Peer(peer) = &target {
                    peer.wait_for_lane(deadline.into_std()).await?;
                }
                match timeout_at(deadline, MessageStream::open(self.shared(), to, target)).await {
                    // No message was sent yet, so the next connection is as good as the lost one.
                    Ok(Err(StreamError::Lost { .. })) if Instant::now() < deadline => tokio::task::yield_now().await,
                    Ok(opened) => return opened,
                    Err(_) => return Err(StreamError::Timeout { peer: to.node.clone(), after: timeout }),
                }
            }
        }
        .boxed()
    }
}

impl MessageStream {
    /// Sends a message. If the receiver is a whole window behind, this waits without a timeout. This method is cancel
    /// safe: if you drop the future before it completes, the message is not sent, and the stream remains usable.
    ///
    /// # Errors
    /// If the stream has ended. If the message is too large or cannot be encoded, the stream remains usable. After any
    /// error, this message was certainly not sent.
    pub async fn send<M: Message>(&mut self, message: &M) -> Result<(), StreamError> {
        self.send_content(M::TYPE, &Typed::message(message)).await
    }

    /// Like [`MessageStream::send`], but sends bytes that you have encoded yourself.
    ///
    /// # Errors
    /// The errors of [`MessageStream::send`].
    pub async fn send_bytes(&mut self, type_number: u32, body: &[u8]) -> Result<(), StreamError> {
        self.send_content(type_number, &Raw(body)).await
    }

    /// Waits until the receiver has taken all messages of this stream from its mailbox. The receiver may still fail to
    /// handle them; to learn the outcome, make a call. This method is cancel safe.
    ///
    /// # Errors
    /// If the stream ends first.
    pub fn flush(&self) -> impl Future<Output = Result<(), StreamError>> + Send {
        async move {
            let report = self.flow.wait(|taken_bytes| taken_bytes >= self.sent_bytes).await;
            if report.taken_bytes >= self.sent_bytes { Ok(()) } else { self.check(report.state) }
        }
        .boxed()
    }

    async fn open(shared: &Arc<Shared>, to: &Address, target: Target) -> Result<MessageStream, StreamError> {
        let flow = match &target {
            Target::Local => shared.local_flows.get(&to.mailbox, 0),
            Target::Peer(peer) => peer.flow(&to.mailbox)?,
        };
        let stream = MessageStream { shared: shared.clone(), to: to.clone(), target, flow, sent_bytes: 0 };
        stream.flow.requested.get_or_try_init(|| stream.request_flow()).await?;
        stream.check(stream.flow.wait(|_| true).await.state)?;
        Ok(stream)
    }

    async fn request_flow(&self) -> Result<(), StreamError> {
        if let Target::Peer(peer) = &self.target {
            return peer.send_in(&self.flow, Kind::OpenFlow, 0, &Raw([0_u8; 0])).await;
        }
        let reporter: Arc<dyn Reporter> = self.shared.local_flows.clone();
        let mailboxes = self.shared.registry.mailboxes();
        mailboxes.run(self.to.mailbox.as_str(), &self.shared.name).open_flow(self.flow.id, &reporter);
        Ok(())
    }

    fn send_content<'a>(
        &'a mut self,
        type_number: u32,
        content: &'a dyn Content,
    ) -> BoxFuture<'a, Result<(), StreamError>> {
        Box::pin(async move {
            let mut sent = self.flow.sent.lock().await;
            let report = self.flow.wait(|taken_bytes| sent.has_room(taken_bytes)).await;
            if self.shared.is_closed() {
                return Err(StreamError::NotSent(SendError::ShutDown));
            }
            self.check(report.state)?;
            let max_bytes = self.shared.config.max_message_bytes();
            let (body, label) = labelled_body(content, max_bytes).map_err(SendError::Encode)?;
            let given_bytes = body.len();
            if given_bytes > max_bytes {
                return Err(StreamError::NotSent(SendError::TooLarge { given_bytes, max_bytes }));
            }
            match &self.target {
                Target::Local => self.deliver_local(type_number, body, label.clone())?,
                Target::Peer(peer) => {
                    let prepared = Prepared { original: content, body };
                    peer.send_in(&self.flow, Kind::FlowMessage, type_number, &prepared).await?;
                }
            }
            // Nothing is awaited after the message is queued, so a cancelled send is neither sent nor counted.
            sent.count(given_bytes, label);
            self.sent_bytes = sent.bytes;
            Ok(())
        })
    }

    fn deliver_local(&self, type_number: u32, body: Body, label: Label) -> Result<(), StreamError> {
        let arrived = Arrived { type_number, body, label, outline_bytes: 0, reply: None, at: Instant::now() };
        let (mailboxes, mut gathered) = (self.shared.registry.mailboxes(), GatheredMessages::default());
        let run = mailboxes.run(self.to.mailbox.as_str(), &self.shared.name);
        let delivered = run.deliver_in_flow(self.flow.id, arrived, &mut gathered);
        gathered.wake();
        if delivered == Ok(true) { Ok(()) } else { self.check(FlowState::Closed) }
    }

    fn check(&self, state: FlowState) -> Result<(), StreamError> {
        let (node, mailbox) = (|| self.to.node.clone(), || self.to.mailbox.to_string());
        match state {
            FlowState::Opening | FlowState::Open => Ok(()),
            FlowState::UnknownMailbox => Err(SendError::UnknownMailbox { node: node(), mailbox: mailbox() }.into()),
            FlowState::MailboxFull => Err(SendError::MailboxFull { node: node(), mailbox: mailbox() }.into()),
            FlowState::Closed => Err(StreamError::Closed { node: node(), mailbox: mailbox() }),
            FlowState::Undecodable => Err(StreamError::Undecodable { node: node(), mailbox: mailbox() }),
            FlowState::Lost => Err(StreamError::Lost { peer: node() }),
        }
    }
}

impl fmt::Debug for MessageStream {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "MessageStream({})", self.to)
    }
}
