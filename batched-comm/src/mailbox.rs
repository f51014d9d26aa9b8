//! Mailboxes, which are named receivers with bounded queues, and the delivery of messages into them.
//!
//! Delivery never waits: a full mailbox refuses messages. A peer sends its messages for all mailboxes over one QUIC
//! stream, so waiting for one slow receiver would block the other mailboxes. A message is either a *call*, whose sender
//! waits for an answer, or a *cast*, which gets no answer. Answers do not go through mailboxes.
//! The messages of [flows](crate::flow) are never refused, because their senders wait for room.

mod queue;
mod reply;

use std::collections::HashMap;
use std::fmt;
use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Context, Poll};

use checked_locks::{RwLock, RwLockReadGuard};
use tokio::time::Instant;
use versioned_types::Wire;

use crate::content;
use crate::error::{DecodeError, EncodeError, MailboxError, SendError};
use crate::format::{Format, Label};
use crate::frame::Refused;
use crate::message::{Body, Message, Request, format_of};
use crate::name::{MailboxName, NodeName};

pub(crate) use queue::{Arrived, GatheredMessages, Run};
use queue::{Queue, TakenMessages};
pub use reply::ReplyHandle;
pub(crate) use reply::{Answer, Caller};

/// The maximum capacity of a mailbox, in messages.
pub const MAX_MAILBOX_CAPACITY: usize = 1 << 20;

/// The number of queued bytes at which a mailbox is full, regardless of its capacity in messages. Each message counts
/// as the length of its body, plus 256 bytes of overhead.
pub const MAX_MAILBOX_BYTES: usize = 64 * 1024 * 1024;

/// A named receiver of messages. Dropping the mailbox frees its name for reuse. Any calls in its queue then fail as if
/// they had been sent to an unknown mailbox.
pub struct Mailbox {
    name: MailboxName,
    queue: Arc<Queue>,
    taken: TakenMessages,
    registry: Arc<Registry>,
}

impl Mailbox {
    /// The mailbox's name.
    pub fn name(&self) -> &MailboxName {
        &self.name
    }

    /// Waits for the next message. Returns `None` once the endpoint is shut down and the mailbox is empty. This method
    /// is cancel safe: no message is lost if the future is dropped.
    pub async fn recv(&mut self) -> Option<Incoming> {
        // Without this, a task that always finds a message would never let other tasks run on its thread.
        tokio::task::consume_budget().await;
        poll_fn(|context| self.poll(context)).await
    }

    /// Waits until a message is available, and then appends up to `limit` queued messages to `buffer`. Messages that
    /// arrive while `buffer` is being filled may stay in the queue. However large `limit` is, this method appends at
    /// most twice as many messages as the mailbox can hold, including the windows of its streams.
    ///
    /// Returns the number of appended messages. That number is zero if `limit` is zero. It is also zero once the
    /// endpoint is shut down and the mailbox is empty. This method is cancel safe: no message is lost if the future is
    /// dropped.
    pub async fn recv_many(&mut self, buffer: &mut Vec<Incoming>, limit: usize) -> usize {
        if limit == 0 {
            return 0;
        }
        let mut may_refill = !self.taken.is_empty();
        let Some(first) = self.recv().await else { return 0 };
        buffer.push(first);
        let mut count = 1;
        while count < limit {
            let next = match self.next_taken() {
                // `self.taken` is now empty. Its messages were taken from the queue before this method began, so newer
                // ones may be waiting in the queue. Refill `self.taken`, but only once. With unlimited refills, fast
                // senders could keep this loop running forever.
                None if may_refill => {
                    may_refill = false;
                    self.try_recv()
                }
                next => next,
            };
            let Some(next) = next else { break };
            buffer.push(next);
            count += 1;
        }
        count
    }

    /// The next message, if one is waiting.
    pub fn try_recv(&mut self) -> Option<Incoming> {
        self.next_taken().or_else(|| {
            self.taken.take(&self.queue, None);
            self.next_taken()
        })
    }

    /// From now on, a message of a stream counts as taken only after [`Mailbox::confirm`].
    pub(crate) fn require_confirmations(&mut self) {
        self.taken.needs_confirmations = true;
    }

    /// Confirms the last received message. If it belongs to a stream and was not decoded, this ends the stream.
    pub(crate) fn confirm(&mut self, is_decoded: bool) {
        self.taken.confirm(is_decoded);
    }

    fn poll(&mut self, context: &mut Context<'_>) -> Poll<Option<Incoming>> {
        loop {
            if let Some(incoming) = self.next_taken() {
                return Poll::Ready(Some(incoming));
            }
            let is_closed = self.taken.take(&self.queue, Some(context.waker()));
            if self.taken.is_empty() {
                return if is_closed { Poll::Ready(None) } else { Poll::Pending };
            }
        }
    }

    fn next_taken(&mut self) -> Option<Incoming> {
        let (from, Arrived { type_number, body, label, reply, at, .. }) = self.taken.next(&self.queue)?;
        let reply = reply.map(|caller| ReplyHandle::new(caller, &label));
        Some(Incoming { from, type_number, body, label, reply, at })
    }
}

impl Drop for Mailbox {
    fn drop(&mut self) {
        let mut queues = self.registry.queues.write();
        if queues.by_name.get(&self.name).is_some_and(|queue| Arc::ptr_eq(queue, &self.queue)) {
            queues.by_name.remove(&self.name);
        }
        drop(queues);
        let dropped = self.taken.close(&self.queue);
        if dropped > 0 {
            tracing::warn!(mailbox = %self.name, dropped, "a mailbox was dropped with unread messages of streams");
        }
    }
}

impl fmt::Debug for Mailbox {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Mailbox({})", self.name)
    }
}

/// A received message. If it is a call, and is dropped without a reply, the caller gets
/// [`CallError::Unanswered`](crate::error::CallError::Unanswered). But if [`Incoming::decode`] has refused the
/// sender's type, and you have not read the message in another way, the caller gets the reason for that refusal.
#[derive(Debug)]
pub struct Incoming {
    /// The node that sent the message. Its certificate was checked.
    pub from: NodeName,
    /// The number that identifies the message's type: its [`Message::TYPE`].
    pub type_number: u32,
    body: Body,
    label: Label,
    reply: Option<ReplyHandle>,
    at: Instant,
}

impl Incoming {
    /// The bytes of the message. They are 16-byte aligned. The sender's type is not checked, so use
    /// [`Incoming::decode`] or [`Incoming::access`] for a [`Message`]. If the sender has several
    /// [versions](crate#changing-a-message), you get the oldest one, or no bytes if it cannot hold the value.
    pub fn body(&self) -> &[u8] {
        self.reply.iter().for_each(ReplyHandle::note_read);
        content::oldest_copy((&self.body[..], &self.label), &self.from).unwrap_or(&self.body[..])
    }

    /// The time at which the message arrived at this node. A receiver with a backlog can use this time to skip messages
    /// whose senders have already timed out.
    pub fn received_at(&self) -> Instant {
        self.at
    }

    /// Whether the sender waits for an answer.
    pub fn is_call(&self) -> bool {
        self.reply.is_some()
    }

    /// Decodes the message as an `M`.
    ///
    /// # Errors
    /// If the message's type number is not `M::TYPE`, if the sender has another type that cannot be
    /// [converted](crate#changing-a-message), or if the bytes are not a valid `M`.
    pub fn decode<M: Message>(&self) -> Result<M, DecodeError> {
        let own = format_of::<M>();
        content::read(own, self.archive::<M>(own)?)
    }

    /// Checks the message like [`Incoming::decode`], and returns its archive without copying it.
    ///
    /// # Errors
    /// The errors of [`Incoming::decode`]. It is also an error if the message needs a conversion.
    pub fn access<M: Message>(&self) -> Result<&M::Archived, DecodeError> {
        let own = format_of::<M>();
        let ((version, archive), present) = (self.archive::<M>(own)?, own.outline.present());
        if version < present {
            let reason = format!("the message has version {version}, not {present}: use `decode`, which converts it");
            return Err(content::invalid::<M>(reason));
        }
        rkyv::access::<M::Archived, rkyv::rancor::Error>(archive).map_err(content::invalid::<M>)
    }

    #[inline]
    fn archive<M: Message>(&self, own: &'static Format) -> Result<(u32, &[u8]), DecodeError> {
        if self.type_number != M::TYPE {
            return Err(DecodeError::OtherType { given: self.type_number, expected: M::TYPE });
        }
        let archive = content::archive(own, (&self.body[..], &self.label), &self.from);
        match (&self.reply, &archive) {
            (Some(reply), Ok(_)) => reply.note_format(own),
            (Some(reply), Err(reason)) => reply.note_refusal(reason),
            (None, _) => {}
        }
        archive.map_err(content::invalid::<M>)
    }

    /// Compares the types of the encoded values in the message with `own`, if the sender has described them.
    ///
    /// # Errors
    /// If the types differ. The error has the difference, which is also logged.
    pub fn check_carried(&self, own: &'static Format) -> Result<(), String> {
        let sender = self.label.announced().filter(|sender| !self.label.is(own) && sender.is_carried());
        let Some(sender) = sender else { return Ok(()) };
        own.accept(sender).map(drop).inspect_err(|reason| {
            own.warn_of_refusal(&self.from, reason);
            self.reply.iter().for_each(|reply| reply.note_refusal(reason));
        })
    }

    /// Answers a call with an `R::Reply`, where `R` is the type of the request. If the message is not a call, the
    /// answer is dropped. This method never waits. It fails if the send queue is full, so use
    /// [`Incoming::answer_waiting`] if you send many large answers. With a [`TypedMailbox`](crate::TypedMailbox), you
    /// need not specify `R`, because the mailbox knows the type.
    ///
    /// # Errors
    /// The errors of [`Incoming::reply`]. It is also an error if the message is not an `R`; then the caller gets
    /// [`CallError::Unanswered`](crate::error::CallError::Unanswered).
    pub fn answer<R: Request>(self, answer: &R::Reply) -> Result<(), SendError> {
        self.check_request_type::<R>()?;
        self.reply(answer)
    }

    /// Like [`Incoming::answer`], but waits for room if the send queue to the caller is full.
    ///
    /// # Errors
    /// The errors of [`Incoming::answer`], except that a full send queue is not an error.
    pub async fn answer_waiting<R: Request>(self, answer: &R::Reply) -> Result<(), SendError> {
        self.check_request_type::<R>()?;
        self.reply_waiting(answer).await
    }

    fn check_request_type<R: Request>(&self) -> Result<(), SendError> {
        if self.type_number == R::TYPE {
            self.reply.iter().for_each(|reply| reply.note_format(format_of::<R>()));
            return Ok(());
        }
        let reason =
            format!("the answer is for messages of type {}, and this message has type {}", R::TYPE, self.type_number);
        Err(EncodeError { reason }.into())
    }

    /// Answers a call with any value. If the message is not a call, the answer is dropped. This never waits.
    ///
    /// If the caller expects a different type, it gets a decoding error. Prefer [`Incoming::answer`] for a [`Request`],
    /// because the compiler then checks the type.
    ///
    /// # Errors
    /// If the answer cannot be encoded or is too large, or if the send queue to the caller is full. In these cases, the
    /// caller gets [`CallError::Unanswered`](crate::error::CallError::Unanswered). This method also fails if the
    /// connection is lost. Then the call fails on the caller's side, too.
    pub fn reply<R: Wire>(self, answer: &R) -> Result<(), SendError> {
        self.reply.map_or(Ok(()), |reply| reply.reply(answer))
    }

    /// Answers a call with bytes, like [`Incoming::reply`].
    ///
    /// # Errors
    /// The errors of [`Incoming::reply`].
    pub fn reply_bytes(self, answer: &[u8]) -> Result<(), SendError> {
        self.reply.map_or(Ok(()), |reply| reply.reply_bytes(answer))
    }

    /// Like [`Incoming::reply`], but waits for room if the send queue to the caller is full. If the message is not a
    /// call, the answer is dropped.
    ///
    /// # Errors
    /// The errors of [`Incoming::reply`], except that a full send queue is not an error.
    pub async fn reply_waiting<R: Wire>(self, answer: &R) -> Result<(), SendError> {
        let Some(reply) = self.reply else { return Ok(()) };
        reply.reply_waiting(answer).await
    }

    /// Answers a call with bytes, like [`Incoming::reply_waiting`].
    ///
    /// # Errors
    /// The errors of [`Incoming::reply_waiting`].
    pub async fn reply_bytes_waiting(self, answer: &[u8]) -> Result<(), SendError> {
        let Some(reply) = self.reply else { return Ok(()) };
        reply.reply_bytes_waiting(answer).await
    }

    /// Splits the message into its sender, type number, body and reply handle. Only a call has a reply handle.
    pub fn into_parts(self) -> (NodeName, u32, Body, Option<ReplyHandle>) {
        self.reply.iter().for_each(ReplyHandle::note_read);
        let oldest = content::oldest_copy((&self.body[..], &self.label), &self.from).map(Body::copy_from);
        (self.from, self.type_number, oldest.unwrap_or(self.body), self.reply)
    }

    /// Like [`Incoming::into_parts`], but drops the body.
    pub(crate) fn without_body(self) -> (NodeName, u32, Option<ReplyHandle>) {
        (self.from, self.type_number, self.reply)
    }
}

/// The mailboxes of an endpoint.
#[derive(Default)]
pub(crate) struct Registry {
    queues: RwLock<Queues>,
}

#[derive(Default)]
struct Queues {
    by_name: HashMap<MailboxName, Arc<Queue>>,
    /// The endpoint is shut down, so new mailboxes are refused.
    closed: bool,
}

/// A read lock on the mailboxes. It is held while one batch is delivered.
pub(crate) struct Mailboxes<'a>(RwLockReadGuard<'a, Queues>);

impl Registry {
    pub(crate) fn register(self: &Arc<Self>, name: &str, capacity: usize) -> Result<Mailbox, MailboxError> {
        let name: MailboxName = name.parse()?;
        if capacity == 0 || capacity > MAX_MAILBOX_CAPACITY {
            return Err(MailboxError::Capacity { given: capacity, max: MAX_MAILBOX_CAPACITY });
        }
        let mut queues = self.queues.write();
        if queues.closed {
            return Err(MailboxError::ShutDown);
        }
        if queues.by_name.contains_key(&name) {
            return Err(MailboxError::Exists { name: name.to_string() });
        }
        let queue = Arc::new(Queue::new(capacity));
        queues.by_name.insert(name.clone(), queue.clone());
        Ok(Mailbox { name, queue, taken: TakenMessages::default(), registry: self.clone() })
    }

    pub(crate) fn mailboxes(&self) -> Mailboxes<'_> {
        Mailboxes(self.queues.read())
    }

    /// Closes all mailboxes and refuses new ones. Queued casts can still be received. Queued calls are dropped, because
    /// they can no longer be answered.
    pub(crate) fn close(&self) {
        let mut queues = self.queues.write();
        queues.closed = true;
        let ending: Vec<_> = queues.by_name.values().cloned().collect();
        drop(queues);
        ending.iter().for_each(|queue| queue.end());
    }
}

impl Mailboxes<'_> {
    /// Puts a message into its mailbox. The closure `arrived` creates the message, and is only called if there is room.
    /// Returns the reason if the message was refused.
    pub(crate) fn deliver(
        &self,
        mailbox: &str,
        from: &NodeName,
        arrived: impl FnOnce() -> Arrived,
    ) -> Result<(), Refused> {
        let mut gathered = GatheredMessages::default();
        let mut run = self.run(mailbox, from);
        run.push(&mut gathered, arrived)?;
        let refused = run.deliver(&mut gathered);
        gathered.wake();
        refused.map_or(Ok(()), |(refused, _)| Err(refused))
    }

    /// Begins the delivery of several messages from one node to one mailbox.
    pub(crate) fn run<'a>(&'a self, mailbox: &'a str, from: &'a NodeName) -> Run<'a> {
        Run::new(mailbox, from, self.0.by_name.get(mailbox).map(|queue| &**queue))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, Ordering};

    use futures_util::FutureExt;
    use tokio::sync::oneshot;

    use super::*;

    fn cast(body: &[u8]) -> Arrived {
        Arrived::cast(Body::copy_from(body))
    }

    fn n1() -> NodeName {
        "n1".parse().unwrap()
    }

    #[test]
    fn a_mailbox_takes_what_it_can_hold_and_refuses_the_rest() {
        let registry = Arc::new(Registry::default());
        let mut mailbox = registry.register("a", 2).unwrap();
        assert!(matches!(registry.register("a", 2), Err(MailboxError::Exists { .. })));
        assert!(matches!(registry.register("b", 0), Err(MailboxError::Capacity { .. })));
        for n in 0..2 {
            assert!(registry.mailboxes().deliver("a", &n1(), || cast(&[n])).is_ok());
        }
        let refused = registry.mailboxes().deliver("a", &n1(), || panic!("must not be called when full")).unwrap_err();
        assert_eq!(refused, Refused::MailboxFull);
        assert_eq!(mailbox.try_recv().unwrap().body(), [0]);
        assert!(registry.mailboxes().deliver("a", &n1(), || cast(b"x")).is_ok());
        drop(mailbox);
        let refused = registry.mailboxes().deliver("a", &n1(), || cast(b"x")).unwrap_err();
        assert_eq!(refused, Refused::UnknownMailbox);
        assert!(registry.register("a", 1).is_ok());
    }

    #[test]
    fn messages_that_were_taken_together_count_until_each_is_received() {
        let registry = Arc::new(Registry::default());
        let mut mailbox = registry.register("a", 3).unwrap();
        let deliver = |n| registry.mailboxes().deliver("a", &n1(), || cast(&[n]));
        assert!((0..3).all(|n| deliver(n).is_ok()));
        for n in 0..10 {
            assert_eq!(deliver(99), Err(Refused::MailboxFull));
            assert_eq!(mailbox.try_recv().unwrap().body(), [n]);
            assert_eq!(deliver(n + 3), Ok(()));
        }
    }

    #[test]
    fn a_run_delivers_what_there_is_room_for_and_refuses_the_rest_in_order() {
        let registry = Arc::new(Registry::default());
        let mut mailbox = registry.register("a", 2).unwrap();
        let mailboxes = registry.mailboxes();
        let from = n1();
        let (mut run, mut others) = (mailboxes.run("a", &from), mailboxes.run("a", &from));
        let (mut gathered, mut gathered_by_others) = (GatheredMessages::default(), GatheredMessages::default());
        assert_eq!(run.push(&mut gathered, || cast(b"1")), Ok(()));
        assert_eq!(run.push(&mut gathered, || cast(b"2")), Ok(()));
        assert_eq!(run.push(&mut gathered, || panic!("must not be called when full")), Err(Refused::MailboxFull));
        assert_eq!(others.push(&mut gathered_by_others, || cast(b"other")), Ok(()));
        assert_eq!(others.deliver(&mut gathered_by_others), None);
        assert_eq!(run.deliver(&mut gathered), Some((Refused::MailboxFull, 1)));
        let received: Vec<_> = std::iter::from_fn(|| mailbox.try_recv()).map(|m| m.body().to_vec()).collect();
        assert_eq!(received, [b"other".to_vec(), b"1".to_vec()]);
        assert_eq!(mailboxes.run("none", &from).push(&mut gathered, || cast(b"")), Err(Refused::UnknownMailbox));
    }

    #[test]
    fn messages_without_a_body_have_a_bound_in_bytes_too() {
        let registry = Arc::new(Registry::default());
        let mut mailbox = registry.register("a", MAX_MAILBOX_CAPACITY).unwrap();
        let mailboxes = registry.mailboxes();
        let from = n1();
        let count =
            (0..MAX_MAILBOX_CAPACITY).take_while(|_| mailboxes.deliver("a", &from, || cast(b"")).is_ok()).count();
        assert_eq!(count, MAX_MAILBOX_BYTES / 256);
        assert!(mailbox.try_recv().is_some() && mailboxes.deliver("a", &from, || cast(b"")).is_ok());
    }

    #[tokio::test]
    async fn many_are_received_at_once_in_order() {
        let registry = Arc::new(Registry::default());
        let mut mailbox = registry.register("a", 10).unwrap();
        assert!((0..7).all(|n| registry.mailboxes().deliver("a", &n1(), || cast(&[n])).is_ok()));
        let mut buffer = Vec::new();
        assert_eq!(mailbox.recv_many(&mut buffer, 0).await, 0);
        assert_eq!(mailbox.recv_many(&mut buffer, 5).await, 5);
        assert_eq!(mailbox.recv_many(&mut buffer, 5).await, 2);
        assert_eq!(buffer.iter().map(|m| m.body()[0]).collect::<Vec<_>>(), (0..7).collect::<Vec<_>>());
        registry.close();
        assert_eq!(mailbox.recv_many(&mut buffer, 5).await, 0);
    }

    #[test]
    #[ignore = "long"]
    fn recv_many_returns_although_senders_keep_sending() {
        let registry = Arc::new(Registry::default());
        let mut mailbox = registry.register("a", 4).unwrap();
        let is_done = AtomicBool::new(false);
        std::thread::scope(|scope| {
            for _ in 0..2 {
                scope.spawn(|| {
                    while !is_done.load(Ordering::Relaxed) {
                        let _ = registry.mailboxes().deliver("a", &n1(), || cast(b"x"));
                    }
                });
            }
            let (mut most, mut rounds) = (0, 0);
            while rounds < 2000 {
                let mut buffer = Vec::new();
                let receiving = async {
                    // Receive one message first, so that `recv_many` may find messages left in `Mailbox::taken`.
                    let first = usize::from(mailbox.recv().await.is_some());
                    first + mailbox.recv_many(&mut buffer, usize::MAX).await
                };
                match receiving.now_or_never() {
                    Some(count) => (most, rounds) = (most.max(count), rounds + 1),
                    None => std::thread::yield_now(),
                }
            }
            is_done.store(true, Ordering::Relaxed);
            assert!((2..=8).contains(&most), "received {most} messages in two reads of a queue of capacity 4");
        });
    }

    #[test]
    fn a_closed_registry_refuses_new_mailboxes() {
        let registry = Arc::new(Registry::default());
        registry.close();
        assert!(matches!(registry.register("late", 1), Err(MailboxError::ShutDown)));
    }

    #[test]
    fn queued_calls_are_refused_when_the_mailbox_is_dropped() {
        let registry = Arc::new(Registry::default());
        let mailbox = registry.register("a", 2).unwrap();
        let node: NodeName = "n1".parse().unwrap();
        let (sender, mut receiver) = oneshot::channel();
        let reply = Caller::local(node.clone(), sender, 100);
        let call = Arrived { reply: Some(reply), ..cast(b"") };
        assert!(registry.mailboxes().deliver("a", &n1(), || call).is_ok());
        drop(mailbox);
        let answer = receiver.try_recv().unwrap();
        assert!(matches!(answer, Answer::Refused(Refused::UnknownMailbox)));
        let (sender, mut receiver) = oneshot::channel();
        drop(Caller::local(node, sender, 100));
        let answer = receiver.try_recv().unwrap();
        assert!(matches!(answer, Answer::Refused(Refused::Unanswered)));
    }
}
