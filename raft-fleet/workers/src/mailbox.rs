//! The queues in which messages wait for a worker: the mailbox of one worker, and the common queue of a group.
//!
//! A message leaves its queue in one of two ways: a worker takes it, or its sender withdraws it. Both happen under the
//! queue's lock. So it is always known whether a worker received the message.
//!
//! `room` is a queue's capacity. The first `room` messages in a queue count as accepted. The messages behind them wait
//! for room, in order. In identifiers such as `was_in`, "in" means accepted. "The loop" is the worker's message loop in
//! `Worker::run`. Each start or restart of a worker creates a new "instance".

use std::collections::{BTreeMap, VecDeque};
use std::future::poll_fn;
use std::mem::take;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use checked_locks::Mutex;
use tokio::sync::oneshot;

use crate::lease_timer::LeaseTimer;
use crate::stop_reason::StopReason;

/// Wakes a task. Never call this function while holding a lock, because a waker may run any code.
pub(crate) fn wake(waker: Option<Waker>) {
    if let Some(waker) = waker {
        waker.wake();
    }
}

/// The answer that the sender of a message gets.
#[derive(Debug)]
pub(crate) enum Receipt<M, R> {
    /// There is room now, and the message is in the inbox.
    Accepted,
    Reply(R),
    /// A worker received the message, but sent no reply. The string gives the reason.
    Failed(String),
    /// No worker received the message. The message was removed from the queue, and can be sent elsewhere.
    Returned(M),
}

pub(crate) type Answers<M, R> = oneshot::Sender<Receipt<M, R>>;

/// Whether the sender of a message is waiting, and for what.
#[derive(Debug)]
pub(crate) enum WaitingSender<M, R> {
    Nobody,
    /// The sender waits only until the queue accepts the message.
    Teller(Answers<M, R>),
    /// The sender waits for the reply.
    Asker(Answers<M, R>),
}

#[derive(Debug)]
pub(crate) struct Envelope<M, R> {
    pub(crate) message: M,
    pub(crate) to: WaitingSender<M, R>,
    /// The id of the group to which the message was sent. Any member of that group may take the message. The value is 0
    /// if the message is for one specific worker.
    pub(crate) group: u64,
}

impl<M, R> Envelope<M, R> {
    /// Takes the sender's channel if the sender is waiting only for room. The caller can then send `Receipt::Accepted`
    /// on it.
    fn accept(&mut self) -> Option<Answers<M, R>> {
        match std::mem::replace(&mut self.to, WaitingSender::Nobody) {
            WaitingSender::Teller(teller) => Some(teller),
            other => {
                self.to = other;
                None
            }
        }
    }
}

fn accepted<M, R>(tellers: impl IntoIterator<Item = Answers<M, R>>) {
    for teller in tellers {
        let _ = teller.send(Receipt::Accepted);
    }
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Refusal {
    Closed,
    Full,
}

/// A message that was taken out of a queue, with its number.
pub(crate) type Numbered<M, R> = (u64, Envelope<M, R>);

/// A message that was removed from a queue. The removal may make room for another message that was waiting. `came_in`
/// is then the channel on which to notify that other message's sender.
struct Removed<M, R> {
    envelope: Envelope<M, R>,
    was_in: bool,
    came_in: Option<Answers<M, R>>,
}

struct Queued<M, R> {
    queue: VecDeque<Numbered<M, R>>,
    next: u64,
    room: usize,
}

impl<M, R> Queued<M, R> {
    fn push(&mut self, mut envelope: Envelope<M, R>, waits: bool) -> Result<u64, (Refusal, Envelope<M, R>)> {
        if self.queue.len() < self.room {
            accepted(envelope.accept());
        } else if !waits {
            return Err((Refusal::Full, envelope));
        }
        let number = self.next;
        self.next += 1;
        self.queue.push_back((number, envelope));
        Ok(number)
    }

    fn withdraw(&mut self, number: u64) -> Option<Removed<M, R>> {
        self.remove(self.queue.binary_search_by_key(&number, |(number, _)| *number).ok()?)
    }

    fn remove(&mut self, at: usize) -> Option<Removed<M, R>> {
        let (_, envelope) = self.queue.remove(at)?;
        let was_in = at < self.room;
        let last_in = if was_in { self.queue.get_mut(self.room - 1) } else { None };
        Some(Removed { envelope, was_in, came_in: last_in.and_then(|(_, envelope)| envelope.accept()) })
    }

    fn set_room(&mut self, room: usize) {
        self.room = room;
        self.take(|_| false);
    }

    fn take(&mut self, which: impl Fn(&Envelope<M, R>) -> bool) -> Vec<Numbered<M, R>> {
        let (taken, kept): (Vec<_>, Vec<_>) = self.queue.drain(..).partition(|(_, envelope)| which(envelope));
        self.queue.extend(kept);
        accepted(self.queue.iter_mut().take(self.room).filter_map(|(_, envelope)| envelope.accept()));
        taken
    }
}

/// A request to the worker's loop. It comes from the supervisor, or from the code that moves the worker to another
/// node.
#[derive(Debug, Clone, PartialEq, Eq)]
enum LoopRequest {
    Nothing,
    /// Pause between two messages. The loop may be resumed later.
    Pause,
    /// Handle the queued messages, and then end.
    Finish,
    End(Box<StopReason>),
}

/// The result of [`Mailbox::poll_message`].
pub(crate) enum Found<M, R> {
    /// The next message, which has left the mailbox.
    Message(Envelope<M, R>),
    /// The loop must pause or end.
    End,
    /// The mailbox is empty. If `last` is true, no further message will arrive.
    Nothing { last: bool },
}

/// Why a worker's loop returned.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Returned {
    ByItself,
    Paused,
    Ended(StopReason),
}

/// The message queue of one worker. Queued messages survive a restart of the worker.
pub(crate) struct Mailbox<M, R>(Mutex<Own<M, R>>);

struct Own<M, R> {
    messages: Queued<M, R>,
    reader: Option<Waker>,
    request: LoopRequest,
    /// Whether the loop has seen `request`.
    is_seen: bool,
    closed: bool,
    /// True if the loop is waiting for a message, and also if it is not running. This flag matters when the worker
    /// drops a message without a reply. If `idle` is true, the message's sender is notified immediately. Otherwise the
    /// notification is delayed: the loop may be about to fail, and the sender should then get the loop's error.
    idle: bool,
    /// The senders whose messages the worker dropped without a reply while `idle` was false. These senders are notified
    /// when the loop fails or asks for its next message.
    unanswered: Unanswered<M, R>,
    /// Why the last instance ended.
    last_ending: Option<Box<StopReason>>,
    /// The lease under which the worker runs. Only the workers of a consistent registry have one.
    lease: Option<Arc<LeaseTimer>>,
}

impl<M, R> Own<M, R> {
    /// Asks the loop to end if the lease has expired. The check runs under the mailbox's lock. So even if the process
    /// is paused right afterwards, the loop can only get a message that arrived during the lease.
    fn check_lease(&mut self) {
        if self.lease.as_deref().is_some_and(LeaseTimer::has_expired) && !matches!(self.request, LoopRequest::End(_)) {
            self.request = LoopRequest::End(Box::new(StopReason::LeaseLost));
        }
    }
}

const NO_ANSWER: &str = "it dropped the message without a reply";

type Unanswered<M, R> = Option<Box<Vec<Answers<M, R>>>>;

fn failed<M, R>(askers: Unanswered<M, R>, why: &str) {
    for asker in askers.into_iter().flat_map(|askers| *askers) {
        let _ = asker.send(Receipt::Failed(why.to_owned()));
    }
}

impl<M, R> Mailbox<M, R> {
    pub(crate) fn new(room: usize) -> Self {
        Self(Mutex::new(Own {
            messages: Queued { queue: VecDeque::new(), next: 0, room: room.max(1) },
            reader: None,
            request: LoopRequest::Nothing,
            is_seen: false,
            closed: false,
            idle: true,
            unanswered: None,
            last_ending: None,
            lease: None,
        }))
    }

    /// Sets the lease after whose end the worker gets no further message.
    pub(crate) fn set_lease(&self, lease: Option<Arc<LeaseTimer>>) {
        self.0.lock().lease = lease;
    }

    /// Queues a message, and returns its sequence number. If `waits` is false, a full queue refuses the message.
    pub(crate) fn push(&self, envelope: Envelope<M, R>, waits: bool) -> Result<u64, (Refusal, Envelope<M, R>)> {
        let mut own = self.0.lock();
        if own.closed {
            return Err((Refusal::Closed, envelope));
        }
        let number = own.messages.push(envelope, waits)?;
        let reader = own.reader.take();
        drop(own);
        wake(reader);
        Ok(number)
    }

    /// Returns the next message to the loop, or `Found::End` if the loop must pause or end. If the queue is empty, the
    /// loop is woken when a message arrives.
    pub(crate) fn poll_message(&self, context: &Context<'_>) -> Found<M, R> {
        let mut own = self.0.lock();
        own.check_lease();
        let unanswered = take(&mut own.unanswered);
        let (found, came_in) = if matches!(own.request, LoopRequest::End(_) | LoopRequest::Pause) {
            own.is_seen = true;
            (Found::End, None)
        } else if let Some(Removed { envelope, came_in, .. }) = own.messages.remove(0) {
            (Found::Message(envelope), came_in)
        } else {
            let last = own.request == LoopRequest::Finish;
            own.reader = Some(context.waker().clone());
            own.is_seen |= last;
            (Found::Nothing { last }, None)
        };
        own.idle = matches!(found, Found::Nothing { .. });
        drop(own);
        failed(unanswered, NO_ANSWER);
        accepted(came_in);
        found
    }

    /// Called when the loop no longer waits for a message.
    pub(crate) fn stop_waiting(&self) {
        let mut own = self.0.lock();
        own.idle = false;
        own.reader = None;
    }

    /// Polls `poll` until it is ready. If the instance is asked to end in the meantime, returns the reason as an error.
    /// An instance uses this method to wait outside its loop, for example while it starts or is paused.
    pub(crate) async fn unless_ended<T>(
        &self,
        mut poll: impl FnMut(&mut Context<'_>) -> Poll<T>,
    ) -> Result<T, StopReason> {
        poll_fn(|context| {
            let mut own = self.0.lock();
            own.reader = Some(context.waker().clone());
            own.check_lease();
            if let LoopRequest::End(ending) = &own.request {
                return Poll::Ready(Err(StopReason::clone(ending)));
            }
            drop(own);
            poll(context).map(Ok)
        })
        .await
    }

    /// Called before an instance starts. Requests to the previous instance are dropped, except for a pause.
    pub(crate) fn begin(&self) {
        let mut own = self.0.lock();
        if own.request != LoopRequest::Pause {
            own.request = LoopRequest::Nothing;
        }
        own.is_seen = false;
        own.last_ending = None;
    }

    /// Called after the loop has returned, to find out why it returned. If the loop has seen a pause request, the
    /// result is `Returned::Paused`. This holds even if the pause has been cancelled since, because the caller must
    /// then run the loop again. With `Returned::ByItself`, the caller would treat the worker as finished.
    pub(crate) fn returned(&self) -> Returned {
        let mut own = self.0.lock();
        let is_seen = take(&mut own.is_seen);
        match &own.request {
            LoopRequest::End(ending) => Returned::Ended(StopReason::clone(ending)),
            LoopRequest::Finish if is_seen => Returned::Ended(StopReason::Stopped),
            _ if is_seen => Returned::Paused,
            _ => Returned::ByItself,
        }
    }

    /// Called after an instance has ended. Sends the stop reason to the senders of the instance's unanswered messages.
    /// Also stores the reason, because a message can outlive the instance that took it. If such a message is dropped
    /// without a reply, its sender gets the stored reason.
    pub(crate) fn ended(&self, ending: &StopReason) {
        let why = ending.to_string();
        let mut own = self.0.lock();
        own.idle = true;
        own.reader = None;
        let unanswered = take(&mut own.unanswered);
        own.last_ending = Some(Box::new(ending.clone()));
        drop(own);
        failed(unanswered, &why);
    }

    /// Called when a message was dropped without a reply.
    pub(crate) fn unanswered(&self, asker: Answers<M, R>) {
        let mut own = self.0.lock();
        if !own.idle {
            return own.unanswered.get_or_insert_default().push(asker);
        }
        let why = own.last_ending.as_ref().map_or_else(|| NO_ANSWER.to_owned(), ToString::to_string);
        drop(own);
        let _ = asker.send(Receipt::Failed(why));
    }

    fn request(&self, change: impl FnOnce(&mut Own<M, R>)) {
        let mut own = self.0.lock();
        change(&mut own);
        let reader = own.reader.take();
        drop(own);
        wake(reader);
    }

    /// Asks the loop to end.
    pub(crate) fn end(&self, ending: StopReason) {
        self.request(|own| own.request = LoopRequest::End(Box::new(ending)));
    }

    /// Asks the loop to handle the queued messages, and then to end. New messages are refused.
    pub(crate) fn finish(&self) {
        self.request(|own| {
            own.closed = true;
            if !matches!(own.request, LoopRequest::End(_)) {
                own.request = LoopRequest::Finish;
            }
        });
    }

    /// Asks the loop to pause between two messages, or cancels the pause if `pause` is false. A request to end takes
    /// priority over a pause.
    pub(crate) fn pause(&self, pause: bool) {
        self.request(|own| match own.request {
            LoopRequest::Nothing if pause => own.request = LoopRequest::Pause,
            LoopRequest::Pause if !pause => own.request = LoopRequest::Nothing,
            _ => {}
        });
    }

    /// Returns why the loop must end, or `None` if it may continue.
    pub(crate) fn ending(&self) -> Option<StopReason> {
        let mut own = self.0.lock();
        own.check_lease();
        let ending = match &own.request {
            LoopRequest::End(ending) => Some(StopReason::clone(ending)),
            LoopRequest::Pause => Some(StopReason::Stopped),
            LoopRequest::Finish | LoopRequest::Nothing => None,
        };
        own.is_seen |= ending.is_some();
        ending
    }

    /// Refuses new messages from now on, and returns the queued messages.
    pub(crate) fn close(&self) -> Vec<Numbered<M, R>> {
        let mut own = self.0.lock();
        own.closed = true;
        own.messages.take(|_| true)
    }

    pub(crate) fn take(&self, which: impl Fn(&Envelope<M, R>) -> bool) -> Vec<Numbered<M, R>> {
        self.0.lock().messages.take(which)
    }

    /// Removes a message that no worker has taken yet. The `bool` is true if the queue had accepted the message, and
    /// false if the message was still waiting for room.
    pub(crate) fn withdraw(&self, number: u64) -> Option<(Envelope<M, R>, bool)> {
        let removed = self.0.lock().messages.withdraw(number)?;
        accepted(removed.came_in);
        Some((removed.envelope, removed.was_in))
    }

    pub(crate) fn set_room(&self, room: usize) {
        self.0.lock().messages.set_room(room);
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.0.lock().closed
    }

    /// Returns the number of queued messages, and whether the loop is idle.
    pub(crate) fn load(&self) -> (usize, bool) {
        let own = self.0.lock();
        (own.messages.queue.len(), own.idle)
    }
}

/// The common queue of a group: any idle member takes the next message.
pub(crate) struct Common<M, R>(Mutex<Shared<M, R>>);

struct Shared<M, R> {
    messages: Queued<M, R>,
    /// The wakers of the waiting members, keyed by ticket. A member gets the next ticket number when it begins to wait.
    /// The member that has waited longest is woken first.
    readers: BTreeMap<u64, Waker>,
    next_ticket: u64,
}

impl<M, R> Common<M, R> {
    /// Creates a queue with capacity 0. All messages wait for room until `set_room` is called.
    pub(crate) fn new() -> Self {
        let messages = Queued { queue: VecDeque::new(), next: 0, room: 0 };
        Self(Mutex::new(Shared { messages, readers: BTreeMap::new(), next_ticket: 0 }))
    }

    pub(crate) fn set_room(&self, room: usize) {
        self.0.lock().messages.set_room(room);
    }

    pub(crate) fn push(&self, envelope: Envelope<M, R>, waits: bool) -> Result<u64, (Refusal, Envelope<M, R>)> {
        let mut shared = self.0.lock();
        let number = shared.messages.push(envelope, waits)?;
        let reader = shared.readers.pop_first();
        drop(shared);
        wake(reader.map(|(_, waker)| waker));
        Ok(number)
    }

    /// Returns the next message to a member's loop. If the queue is empty, registers the member as waiting, and stores
    /// its ticket in `ticket`. A member that stops waiting must pass its ticket to `leave`.
    pub(crate) fn poll_message(&self, ticket: &mut Option<u64>, context: &Context<'_>) -> Option<Envelope<M, R>> {
        let mut shared = self.0.lock();
        if let Some(Removed { envelope, came_in, .. }) = shared.messages.remove(0) {
            if let Some(ticket) = ticket.take() {
                shared.readers.remove(&ticket);
            }
            drop(shared);
            accepted(came_in);
            return Some(envelope);
        }
        let ticket = *ticket.get_or_insert(shared.next_ticket);
        shared.next_ticket = shared.next_ticket.max(ticket + 1);
        shared.readers.insert(ticket, context.waker().clone());
        None
    }

    /// Called when a member stops waiting. The member may already have been woken to take a message, and that message
    /// may still be in the queue. In that case, this method wakes the next member.
    pub(crate) fn leave(&self, ticket: u64) {
        let mut shared = self.0.lock();
        let was_woken = shared.readers.remove(&ticket).is_none();
        let next = if was_woken && !shared.messages.queue.is_empty() { shared.readers.pop_first() } else { None };
        drop(shared);
        wake(next.map(|(_, waker)| waker));
    }

    pub(crate) fn take(&self) -> Vec<Numbered<M, R>> {
        self.0.lock().messages.take(|_| true)
    }

    pub(crate) fn withdraw(&self, number: u64) -> Option<(Envelope<M, R>, bool)> {
        let removed = self.0.lock().messages.withdraw(number)?;
        accepted(removed.came_in);
        Some((removed.envelope, removed.was_in))
    }

    pub(crate) fn waiting(&self) -> usize {
        self.0.lock().messages.queue.len()
    }
}
