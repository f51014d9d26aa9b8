//! A mailbox for messages of one type. It decodes them, and ensures that answers have the right type.

use std::fmt;
use std::marker::PhantomData;

use crate::clock;
use crate::drop_log::Throttle;
use crate::error::SendError;
use crate::mailbox::{Incoming, Mailbox, ReplyHandle};
use crate::message::{Message, Request};
use crate::name::{MailboxName, NodeName};

/// A [`Mailbox`] for messages of one type. [`Endpoint::typed_mailbox`](crate::Endpoint::typed_mailbox) creates it.
///
/// Messages that cannot be decoded as `M` are dropped. If such a message is a call (a message that needs an answer),
/// its caller gets [`SendError::NotUnderstood`]. If the caller has another version of `M`, it gets the difference in a
/// [`SendError::Encode`] instead. If it belongs to a stream, the stream ends. [`TypedMailbox::undecodable`] counts all
/// such messages.
#[derive(Debug)]
pub struct TypedMailbox<M> {
    mailbox: Mailbox,
    undecodable: u64,
    warnings: Throttle,
    message: PhantomData<fn() -> M>,
}

impl<M: Message> TypedMailbox<M> {
    pub(crate) fn new(mut mailbox: Mailbox) -> TypedMailbox<M> {
        mailbox.require_confirmations();
        TypedMailbox { mailbox, undecodable: 0, warnings: Throttle::default(), message: PhantomData }
    }

    /// The mailbox's name.
    pub fn name(&self) -> &MailboxName {
        self.mailbox.name()
    }

    /// The number of received messages that were not a valid `M`.
    pub fn undecodable(&self) -> u64 {
        self.undecodable
    }

    /// Waits for the next message. Returns its sender, the message, and the handle to answer it. Returns `None` once
    /// the endpoint is shut down and the mailbox is empty. This method is cancel safe: no message is lost if the future
    /// is dropped.
    pub async fn recv(&mut self) -> Option<(NodeName, M, Reply<M>)> {
        loop {
            let incoming = self.mailbox.recv().await?;
            if let Some(received) = self.decode_or_refuse(incoming) {
                return Some(received);
            }
        }
    }

    /// The next message, if one is waiting.
    pub fn try_recv(&mut self) -> Option<(NodeName, M, Reply<M>)> {
        loop {
            let incoming = self.mailbox.try_recv()?;
            if let Some(received) = self.decode_or_refuse(incoming) {
                return Some(received);
            }
        }
    }

    fn decode_or_refuse(&mut self, incoming: Incoming) -> Option<(NodeName, M, Reply<M>)> {
        let decoded = incoming.decode();
        self.mailbox.confirm(decoded.is_ok());
        let (from, type_number, handle) = incoming.without_body();
        match decoded {
            Ok(message) => Some((from, message, Reply { handle, request: PhantomData })),
            Err(error) => {
                self.undecodable += 1;
                if let Some(dropped) = self.warnings.count(1, clock::now()) {
                    let mailbox = self.name();
                    tracing::warn!(%from, type_number, %mailbox, dropped, %error, "undecodable messages were dropped");
                }
                handle.into_iter().for_each(|mut handle| handle.not_understood());
                None
            }
        }
    }
}

/// A handle for answering a message of type `M`. If the message is a call and the handle is dropped unused, the caller
/// gets [`CallError::Unanswered`](crate::error::CallError::Unanswered).
pub struct Reply<M> {
    handle: Option<ReplyHandle>,
    request: PhantomData<fn(&M)>,
}

impl<M> Reply<M> {
    /// Whether the message is a call, whose sender expects an answer. For any other message, `reply` discards the
    /// answer.
    pub fn is_awaited(&self) -> bool {
        self.handle.is_some()
    }
}

impl<R: Request> Reply<R> {
    /// Answers the message. This never waits, so it drops the answer if the send queue to the caller is full. A server
    /// should normally use [`Reply::reply_waiting`].
    ///
    /// # Errors
    /// The errors of [`Incoming::reply`](crate::Incoming::reply).
    pub fn reply(self, answer: &R::Reply) -> Result<(), SendError> {
        self.handle.map_or(Ok(()), |handle| handle.reply(answer))
    }

    /// Answers the message, and waits for room if the send queue to the caller is full.
    ///
    /// # Errors
    /// The errors of [`Incoming::reply_waiting`](crate::Incoming::reply_waiting).
    pub async fn reply_waiting(self, answer: &R::Reply) -> Result<(), SendError> {
        let Some(handle) = self.handle else { return Ok(()) };
        handle.reply_waiting(answer).await
    }
}

impl<M> fmt::Debug for Reply<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Reply(awaited: {})", self.is_awaited())
    }
}
