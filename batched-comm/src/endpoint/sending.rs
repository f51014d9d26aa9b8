//! The methods that send to an address. `send` waits for room in the peer's send queue. `try_send` returns an error
//! instead of waiting. `cast` never waits and never fails. `call` waits for an answer.

use std::collections::BTreeMap;
use std::time::Duration;

use super::Endpoint;
use super::sender::Sender;
use super::shared::Target;
use crate::content::{Prepared, Raw, Typed, labelled_body, read_reply};
use crate::error::{CallError, SendError};
use crate::format::Format;
use crate::message::{Body, Message, Request};
use crate::name::{Address, NodeName};

impl Endpoint {
    /// Sends a message that needs no answer. If the send queue for the node is full, this waits for room. Waiting
    /// senders are not served strictly in order, but no sender starves.
    ///
    /// `Ok` means that the message was queued. It can still be lost if the connection breaks. The receiving node drops
    /// the message if the mailbox is full or unknown. That node counts and logs the drop, but does not notify the
    /// sender. To wait for a slow receiver instead, use [`Endpoint::open_stream`]. Messages from this node to one
    /// mailbox arrive in order. Sending to a mailbox of this node never waits.
    ///
    /// # Errors
    /// An error means that the message was certainly not sent. If there is no connection, the error is returned
    /// immediately; use [`Endpoint::connected`] to wait for a connection. If `to` is an address on this node, you also
    /// get an error if the mailbox is full or unknown.
    pub async fn send<M: Message>(&self, to: &Address, message: &M) -> Result<(), SendError> {
        self.shared().target(&to.node)?.send(self.shared(), to, M::TYPE, &Typed::message(message)).await
    }

    /// Sends a message that needs no answer, without waiting.
    ///
    /// # Errors
    /// The errors of [`Endpoint::send`], and [`SendError::Full`] if the send queue is full.
    pub fn try_send<M: Message>(&self, to: &Address, message: &M) -> Result<(), SendError> {
        self.shared().target(&to.node)?.try_send(self.shared(), to, M::TYPE, &Typed::message(message))
    }

    /// Sends a message that may be lost. This never waits and never fails. A message may be dropped because there is no
    /// connection, because the send queue is full, or because the message is too large. This node counts such drops in
    /// its statistics for the destination peer. Two other kinds of drops are counted by [`Endpoint::dropped_casts`]:
    /// messages to an unknown node, and messages to a full or unknown mailbox on this node.
    pub fn cast<M: Message>(&self, to: &Address, message: &M) {
        self.shared().cast(self.shared().target(&to.node), to, M::TYPE, &Typed::message(message));
    }

    /// Like [`Endpoint::send`], but sends bytes that you have encoded yourself.
    ///
    /// # Errors
    /// The errors of [`Endpoint::send`].
    pub async fn send_bytes(&self, to: &Address, type_number: u32, body: &[u8]) -> Result<(), SendError> {
        self.shared().target(&to.node)?.send(self.shared(), to, type_number, &Raw(body)).await
    }

    /// Like [`Endpoint::try_send`], but sends bytes that you have encoded yourself.
    ///
    /// # Errors
    /// The errors of [`Endpoint::try_send`].
    pub fn try_send_bytes(&self, to: &Address, type_number: u32, body: &[u8]) -> Result<(), SendError> {
        self.shared().target(&to.node)?.try_send(self.shared(), to, type_number, &Raw(body))
    }

    /// Like [`Endpoint::cast`], but sends bytes that you have encoded yourself.
    pub fn cast_bytes(&self, to: &Address, type_number: u32, body: &[u8]) {
        self.shared().cast(self.shared().target(&to.node), to, type_number, &Raw(body));
    }

    /// Sends a request and waits for its answer, for at most `timeout`. The timeout includes any time spent waiting for
    /// a connection. Dropping the future does not cancel a request that is already queued for sending. The answer is
    /// then ignored.
    ///
    /// # Errors
    /// [`CallError::NotSent`] if the request was certainly not handled. After any other error, the request may have
    /// been handled; see [`CallError::is_unknown`].
    pub async fn call<R: Request>(&self, to: &Address, request: &R, timeout: Duration) -> Result<R::Reply, CallError> {
        let target = self.shared().target(&to.node)?;
        let reply = target.call(self.shared(), to, R::TYPE, timeout, &Typed::message(request)).await?;
        Ok(read_reply::<R>(&reply, &to.node)?)
    }

    /// Like [`Endpoint::call`], for a request that carries encoded values of the given `format`. The receiver checks
    /// their types with `Incoming::check_carried`. The request's own type is not checked, so it must never change.
    pub async fn call_carrying<R: Request>(
        &self,
        format: &'static Format,
        to: &Address,
        request: &R,
        timeout: Duration,
    ) -> Result<R::Reply, CallError> {
        let content = Typed { value: request, format, may_label: true };
        let reply = self.shared().target(&to.node)?.call(self.shared(), to, R::TYPE, timeout, &content).await?;
        Ok(read_reply::<R>(&reply, &to.node)?)
    }

    /// Like [`Endpoint::try_send`], for a message that carries encoded values. See [`Endpoint::call_carrying`].
    pub fn try_send_carrying<M: Message>(
        &self,
        format: &'static Format,
        to: &Address,
        message: &M,
    ) -> Result<(), SendError> {
        let content = Typed { value: message, format, may_label: true };
        self.shared().target(&to.node)?.try_send(self.shared(), to, M::TYPE, &content)
    }

    /// Like [`Endpoint::call`], but sends bytes that you have encoded yourself. The returned answer is aligned to 16
    /// bytes.
    ///
    /// # Errors
    /// The errors of [`Endpoint::call`].
    pub async fn call_bytes(
        &self,
        to: &Address,
        type_number: u32,
        body: &[u8],
        timeout: Duration,
    ) -> Result<Body, CallError> {
        Ok(self.shared().target(&to.node)?.call(self.shared(), to, type_number, timeout, &Raw(body)).await?.0)
    }

    /// Sends one message to many addresses. The message is encoded once, and each node gets one copy, even if several
    /// of the addresses are on that node. This never waits. Returns one result for each address in `to`. If a peer's
    /// send queue is full, the result for the addresses on that peer is [`SendError::Full`].
    pub async fn broadcast<M: Message>(&self, to: &[Address], message: &M) -> Vec<(Address, Result<(), SendError>)> {
        let original = Typed::message(message);
        let content = match labelled_body(&original, self.shared().config.max_message_bytes()) {
            Ok((body, _)) => Prepared { original: &original, body },
            Err(error) => return to.iter().map(|address| (address.clone(), Err(error.clone().into()))).collect(),
        };
        let mut by_node: BTreeMap<&NodeName, Vec<usize>> = BTreeMap::new();
        for (index, address) in to.iter().enumerate() {
            by_node.entry(&address.node).or_default().push(index);
        }
        let mut results: Vec<_> = to.iter().map(|address| (address.clone(), Ok(()))).collect();
        for (node, indexes) in by_node {
            let node_results = match self.shared().target(node) {
                Err(error) => vec![Err(error); indexes.len()],
                Ok(Target::Local) => {
                    indexes.iter().map(|index| self.shared().send_local(&to[*index], M::TYPE, &content)).collect()
                }
                Ok(Target::Peer(peer)) => {
                    let mailboxes: Vec<_> = indexes.iter().map(|index| &to[*index].mailbox).collect();
                    peer.try_send_many(&mailboxes, M::TYPE, &content)
                }
            };
            for (index, result) in indexes.into_iter().zip(node_results) {
                results[index].1 = result;
            }
        }
        results
    }

    /// The number of messages that `cast` has dropped, counting only those for an unknown node or for this node itself.
    /// A dropped message for a known peer is counted in that peer's statistics.
    pub fn dropped_casts(&self) -> u64 {
        self.shared().dropped_casts.total()
    }

    /// Returns a handle that sends messages of one type to one mailbox. The handle looks up the node only once, instead
    /// of for each message.
    pub fn sender<M: Message>(&self, to: &Address) -> Sender<M> {
        Sender::new(self.shared().clone(), to.clone())
    }
}
