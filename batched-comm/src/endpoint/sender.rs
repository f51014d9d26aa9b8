//! A handle that sends messages of one type to one mailbox.

use std::borrow::Cow;
use std::fmt;
use std::marker::PhantomData;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use super::shared::{Shared, Target};
use crate::content::{Typed, read_reply};
use crate::error::{CallError, SendError};
use crate::message::{Message, Request};
use crate::name::Address;

/// Sends messages of one type to one mailbox. [`Endpoint::sender`](crate::Endpoint::sender) creates it.
///
/// A sender looks up the peer only once, so sending needs no lookup and no allocation. You can create a sender before
/// the peer is known. While the destination node is not a peer, sending fails with [`SendError::UnknownPeer`]. The
/// sender works as soon as that node becomes a peer. It also works again if the peer is removed and later added back. A
/// sender does not keep the endpoint alive: after the endpoint is shut down or dropped, sending fails with
/// [`SendError::ShutDown`].
pub struct Sender<M> {
    shared: Arc<Shared>,
    to: Address,
    /// The recipient (a peer, or this node itself), cached by the first successful lookup. Without this cache, each
    /// send would clone an `Arc`, and threads would contend for its reference count. If the cached peer is removed from
    /// the endpoint, each later send looks up the node's name again.
    found: OnceLock<Target>,
    message: PhantomData<fn(&M)>,
}

impl<M: Message> Sender<M> {
    pub(super) fn new(shared: Arc<Shared>, to: Address) -> Sender<M> {
        Sender { shared, to, found: OnceLock::new(), message: PhantomData }
    }

    /// The address to which this handle sends.
    pub fn address(&self) -> &Address {
        &self.to
    }

    /// Sends a message, and waits for room in the send queue if necessary, like
    /// [`Endpoint::send`](crate::Endpoint::send).
    ///
    /// # Errors
    /// The errors of [`Endpoint::send`](crate::Endpoint::send).
    pub async fn send(&self, message: &M) -> Result<(), SendError> {
        self.target()?.send(&self.shared, &self.to, M::TYPE, &Typed::message(message)).await
    }

    /// Sends a message without waiting, like [`Endpoint::try_send`](crate::Endpoint::try_send).
    ///
    /// # Errors
    /// The errors of [`Endpoint::try_send`](crate::Endpoint::try_send).
    pub fn try_send(&self, message: &M) -> Result<(), SendError> {
        self.target()?.try_send(&self.shared, &self.to, M::TYPE, &Typed::message(message))
    }

    /// Sends a message that may be lost. This never waits and never fails, like
    /// [`Endpoint::cast`](crate::Endpoint::cast).
    pub fn cast(&self, message: &M) {
        self.shared.cast(self.target(), &self.to, M::TYPE, &Typed::message(message));
    }

    fn target(&self) -> Result<Cow<'_, Target>, SendError> {
        if self.shared.is_closed() {
            return Err(SendError::ShutDown);
        }
        match self.found.get() {
            Some(Target::Peer(peer)) if peer.is_removed() => self.shared.target(&self.to.node).map(Cow::Owned),
            Some(found) => Ok(Cow::Borrowed(found)),
            None => {
                let target = self.shared.target(&self.to.node)?;
                Ok(Cow::Borrowed(self.found.get_or_init(|| target)))
            }
        }
    }
}

impl<R: Request> Sender<R> {
    /// Sends a request and waits for the answer, for at most `timeout`, like [`Endpoint::call`](crate::Endpoint::call).
    ///
    /// # Errors
    /// The errors of [`Endpoint::call`](crate::Endpoint::call).
    pub async fn call(&self, request: &R, timeout: Duration) -> Result<R::Reply, CallError> {
        let reply = self.target()?.call(&self.shared, &self.to, R::TYPE, timeout, &Typed::message(request)).await?;
        Ok(read_reply::<R>(&reply, &self.to.node)?)
    }
}

impl<M> Clone for Sender<M> {
    fn clone(&self) -> Self {
        Sender { shared: self.shared.clone(), to: self.to.clone(), found: self.found.clone(), message: PhantomData }
    }
}

impl<M> fmt::Debug for Sender<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Sender({})", self.to)
    }
}
