//! The inbox that a worker's loop reads, and the messages in it.

use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Context, Poll};

use super::Worker;
use super::core::{Core, MailOf, Ref};
use crate::mailbox::{Answers, Found, Receipt, WaitingSender};
use crate::stop_reason::StopReason;

/// The inbox that a worker's loop reads. Its messages survive a restart: the worker's next instance reads the messages
/// that are left.
pub struct Inbox<W: Worker> {
    pub(crate) core: Arc<Core<W>>,
    /// Whether the worker is handling a one-way message, whose sender expects no reply. If the loop fails meanwhile,
    /// that message is reported as undelivered.
    is_handling_tell: bool,
    /// Whether the inbox comes from `Workers::attach`, so that the user's own task runs the loop. Dropping such an
    /// inbox ends the worker.
    is_attached: bool,
    is_over: bool,
}

impl<W: Worker> Inbox<W> {
    pub(crate) fn new(core: Arc<Core<W>>, is_attached: bool) -> Self {
        Self { core, is_handling_tell: false, is_attached, is_over: false }
    }

    /// Waits for the next message and returns it. Returns `None` if the loop must end, in which case `Worker::run` must
    /// return. All later calls return `None`, too.
    ///
    /// This method is cancel safe, so you can use it in `select!`: a message leaves the inbox only when the call
    /// returns it.
    pub async fn recv(&mut self) -> Option<Received<W>> {
        // Yield now and then. Otherwise a loop that always finds a message would starve other tasks.
        tokio::task::consume_budget().await;
        self.is_handling_tell = false;
        let mut reading = Reading { core: &self.core, ticket: None, waits: false };
        let envelope = poll_fn(|context| reading.poll(context)).await;
        drop(reading);
        envelope.map(|envelope| self.message(envelope))
    }

    /// Returns the next message, or `None` if no message is ready. This method does not wait. Use this to handle
    /// several messages in a batch.
    pub fn try_recv(&mut self) -> Option<Received<W>> {
        let mut reading = Reading { core: &self.core, ticket: None, waits: false };
        let found = reading.poll(&Context::from_waker(std::task::Waker::noop()));
        drop(reading);
        let Poll::Ready(Some(envelope)) = found else { return None };
        Some(self.message(envelope))
    }

    fn message(&mut self, envelope: MailOf<W>) -> Received<W> {
        let MailOf::<W> { message, to, .. } = envelope;
        let asker = match to {
            WaitingSender::Asker(asker) => Some((asker, self.core.clone())),
            WaitingSender::Teller(teller) => {
                let _ = teller.send(Receipt::Accepted);
                None
            }
            WaitingSender::Nobody => None,
        };
        self.is_handling_tell = asker.is_none();
        Received { message, reply_to: ReplyTo(asker) }
    }

    /// Sets the capacity of the inbox, which is at least one message. When the inbox is full, senders wait. This method
    /// is meant for inboxes from `Workers::attach`. If the worker was started by a group, that group sets the capacity.
    pub fn set_room(&mut self, max_messages: usize) {
        self.core.mailbox.set_room(max_messages.max(1));
    }

    /// Replies to each message with the output of `work`, until the loop must end.
    ///
    /// The future that `work` returns cannot mutably borrow the closure's captured variables. If you need that, write
    /// the loop yourself: `while let Some(message) = ..`.
    pub async fn each<F: Future<Output = W::Reply>>(&mut self, mut work: impl FnMut(W::Message) -> F) {
        while let Some(message) = self.recv().await {
            let (message, reply_to) = message.into_parts();
            reply_to.send(work(message).await);
        }
    }

    /// Returns why the loop must end, or `None` if it may continue. A loop that goes a long time without calling `recv`
    /// should check this regularly.
    ///
    /// In a consistent registry, this method and `recv` compare the node's lease with the clock. So they report its end
    /// even immediately after a pause of the process.
    pub fn ending(&self) -> Option<StopReason> {
        self.core.mailbox.ending()
    }

    /// A reference to the worker of this inbox.
    pub fn myself(&self) -> Ref<W> {
        Ref::here(self.core.clone())
    }

    /// Called when the loop has ended. `ending` is the reason.
    pub(crate) fn ended(&mut self, ending: &StopReason) {
        self.is_over = true;
        self.core.mailbox.ended(ending);
        if std::mem::take(&mut self.is_handling_tell) && ending.is_failure() {
            let why = format!("{} was handling the message: {ending}", self.core);
            self.core.context.undelivered::<W::Message>(W::KIND, why, None);
        }
    }
}

impl<W: Worker> Drop for Inbox<W> {
    fn drop(&mut self) {
        if self.is_attached {
            let ending = if std::thread::panicking() {
                StopReason::Panicked("see the output of its task".to_owned())
            } else {
                self.ending().unwrap_or(StopReason::Finished)
            };
            self.ended(&ending);
            self.core.close(None, &ending);
            self.core.gone(&ending);
            self.core.context.sessions.remove(self.core.number);
        } else if !self.is_over {
            self.ended(&StopReason::CutOff);
        }
    }
}

/// One pending read from the worker's own mailbox and from its group's common queue.
struct Reading<'a, W: Worker> {
    core: &'a Core<W>,
    ticket: Option<u64>,
    waits: bool,
}

impl<W: Worker> Reading<'_, W> {
    fn poll(&mut self, context: &Context<'_>) -> Poll<Option<MailOf<W>>> {
        self.waits = false;
        let last = match self.core.mailbox.poll_message(context) {
            Found::Message(envelope) => return Poll::Ready(Some(envelope)),
            Found::End => return Poll::Ready(None),
            Found::Nothing { last } => last,
        };
        self.waits = true;
        let shared = self.core.common.as_ref().and_then(|common| common.poll_message(&mut self.ticket, context));
        match shared {
            Some(envelope) => Poll::Ready(Some(envelope)),
            None if last => Poll::Ready(None),
            None => Poll::Pending,
        }
    }
}

impl<W: Worker> Drop for Reading<'_, W> {
    fn drop(&mut self) {
        if self.waits {
            self.core.mailbox.stop_waiting();
        }
        if let (Some(ticket), Some(common)) = (self.ticket, &self.core.common) {
            common.leave(ticket);
        }
    }
}

/// A message, and a handle for replying to it.
pub struct Received<W: Worker> {
    /// The message. You can move it out.
    pub message: W::Message,
    // `Received` itself must not implement `Drop`, because then `message` could not be moved out.
    reply_to: ReplyTo<W>,
}

impl<W: Worker> Received<W> {
    /// Sends the reply. If no sender waits for it, this does nothing.
    pub fn reply(self, reply: W::Reply) {
        self.reply_to.send(reply);
    }

    /// Separates the message from the handle for its reply. Use this if you must own the message before the reply is
    /// known, or if the reply comes later or from another task.
    pub fn into_parts(self) -> (W::Message, ReplyTo<W>) {
        (self.message, self.reply_to)
    }
}

/// A handle for replying to the sender of a message. If the handle is dropped without a reply, a waiting sender gets
/// `AskError::Failed`. If an error ended the worker's loop, `Failed` contains that error.
pub struct ReplyTo<W: Worker>(Option<Asker<W>>);

type Asker<W> = (Answers<<W as Worker>::Message, <W as Worker>::Reply>, Arc<Core<W>>);

impl<W: Worker> ReplyTo<W> {
    /// Sends the reply. If no sender waits for it, this does nothing.
    pub fn send(mut self, reply: W::Reply) {
        if let Some((asker, _)) = self.0.take() {
            let _ = asker.send(Receipt::Reply(reply));
        }
    }

    /// Whether the sender is still waiting for the reply. If the sender has timed out, you can skip expensive work.
    pub fn is_wanted(&self) -> bool {
        self.0.as_ref().is_some_and(|(asker, _)| !asker.is_closed())
    }
}

impl<W: Worker> Drop for ReplyTo<W> {
    fn drop(&mut self) {
        if let Some((asker, core)) = self.0.take() {
            core.mailbox.unanswered(asker);
        }
    }
}
