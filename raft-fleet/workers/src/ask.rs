//! Requests and messages to workers. A request or message is sent when it is awaited. If its future is dropped, it is
//! withdrawn from the worker's queue.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::sync::oneshot;
use tokio::time::{Instant, Sleep, sleep};

use crate::config::{DEFAULT_TIMEOUT, MAX_TRIES, MAX_WAIT};
use crate::error::{AskError, NotHappened, TellError, UnknownOutcome};
use crate::local_group::{LocalGroup, NotPlaced, Place, Placed};
use crate::mailbox::{Answers, Receipt, WaitingSender};
use crate::worker::Worker;
use crate::worker::core::{BoxFuture, Delivered, MailOf, Ref};

/// The recipient of a message.
pub(crate) enum Route<W: Worker> {
    One(Ref<W>),
    /// Any worker of this group, on any node. The group chooses the worker.
    Any(Arc<LocalGroup<W>>),
    /// Any worker of this group that runs on this node. The group chooses the worker.
    AnyHere(Arc<LocalGroup<W>>),
}

impl<W: Worker> Route<W> {
    fn place(&self, message: W::Message, to: WaitingSender<W::Message, W::Reply>, waits: bool) -> Placed<W> {
        match self {
            Self::One(worker) => worker.push(MailOf::<W> { message, to, group: 0 }, waits),
            Self::Any(local) => {
                let elsewhere = local.remote.as_ref().and_then(|remote| remote.choose(&message, local));
                let envelope = MailOf::<W> { message, to, group: local.number };
                match elsewhere {
                    Some(remote) => Err((NotPlaced::Elsewhere(remote), envelope)),
                    None => local.place(envelope, waits),
                }
            }
            Self::AnyHere(local) => local.place(MailOf::<W> { message, to, group: local.number }, waits),
        }
    }

    /// Returns why no worker took the message before the timeout expired. `was_in` is true if the message was in the
    /// inbox, and false if it was still waiting for room there.
    fn why(&self, place: &Place<W>, was_in: bool, timeout: Duration) -> NotHappened {
        match (self, place) {
            (Self::Any(local) | Self::AnyHere(local), Place::Common(_)) if !local.is_made() => {
                NotHappened::NoGroup(timeout)
            }
            _ if was_in => NotHappened::NotTaken(timeout),
            _ => NotHappened::Full(timeout),
        }
    }

    /// Whether the message may go to another worker. This matters if the chosen worker stops before it takes the
    /// message.
    fn has_others(&self) -> bool {
        !matches!(self, Self::One(_))
    }
}

/// A request to a worker. It is sent when it is awaited. If you drop the future, the message is removed from the queue.
/// But dropping the future does not cancel a message that a worker has already taken, or that was sent to another node.
#[must_use = "a request is sent when it is awaited"]
pub struct Ask<W: Worker> {
    route: Route<W>,
    message: W::Message,
    timeout: Duration,
    copy: Option<Copying<W::Message>>,
}

impl<W: Worker> Ask<W> {
    pub(crate) fn new(route: Route<W>, message: W::Message) -> Self {
        Self { route, message, timeout: DEFAULT_TIMEOUT, copy: None }
    }

    /// Sets how long to wait for the reply, instead of [`DEFAULT_TIMEOUT`].
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    /// Allows workers to handle the message more than once. If a worker fails while handling the message, or the
    /// connection to the worker's node breaks, the message is sent again. There are at most [`MAX_TRIES`] attempts in
    /// total.
    pub fn repeatable(mut self) -> Self
    where
        W::Message: Clone,
    {
        self.copy = Some(W::Message::clone);
        self
    }
}

impl<W: Worker> IntoFuture for Ask<W> {
    type Output = Result<W::Reply, AskError>;
    type IntoFuture = Asking<W>;

    fn into_future(self) -> Asking<W> {
        let Self { route, message, timeout, copy } = self;
        let retry = copy.map(|copy| Retry { message: copy(&message), copy, tries: 1, failure: None });
        Asking { route, timeout, until: None, state: State::ToSend(message), retry, timer: Timer::default() }
    }
}

/// A message to a worker, without a reply. It is sent when it is awaited.
#[must_use = "a message is sent when it is awaited"]
pub struct Tell<W: Worker> {
    route: Route<W>,
    message: W::Message,
    timeout: Duration,
}

impl<W: Worker> Tell<W> {
    pub(crate) fn new(route: Route<W>, message: W::Message) -> Self {
        Self { route, message, timeout: DEFAULT_TIMEOUT }
    }

    /// Sets how long to wait for room in the inbox, instead of [`DEFAULT_TIMEOUT`].
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }
}

impl<W: Worker> IntoFuture for Tell<W> {
    type Output = Result<(), TellError<W::Message>>;
    type IntoFuture = Telling<W>;

    fn into_future(self) -> Telling<W> {
        let Self { route, message, timeout } = self;
        Telling { route, timeout, state: State::ToSend(message), timer: Timer::default() }
    }
}

/// The progress of a request or a message.
enum State<W: Worker> {
    ToSend(W::Message),
    Sent(Sent<W>),
    Elsewhere(BoxFuture<Delivered<W>>),
    /// No worker received the message, so its sender can get it back.
    Back(W::Message),
    Done,
}

type ReceiptResult<W> = Result<Receipt<<W as Worker>::Message, <W as Worker>::Reply>, oneshot::error::RecvError>;

/// A message in a queue on this node. Dropping this value withdraws the message, unless a worker has already taken it.
struct Sent<W: Worker> {
    place: Place<W>,
    number: u64,
    answer: oneshot::Receiver<Receipt<W::Message, W::Reply>>,
    is_open: bool,
}

impl<W: Worker> Sent<W> {
    fn poll(&mut self, context: &mut Context<'_>) -> Poll<ReceiptResult<W>> {
        let answer = Pin::new(&mut self.answer).poll(context);
        self.is_open = answer.is_pending();
        answer
    }
}

impl<W: Worker> Drop for Sent<W> {
    fn drop(&mut self) {
        if self.is_open {
            self.place.withdraw(self.number);
        }
    }
}

/// A timeout that creates its timer lazily. The first poll only yields to other tasks, and the second poll creates the
/// timer. Timers are expensive, and most replies arrive before the second poll, so most requests never need one.
#[derive(Default)]
enum Timer {
    #[default]
    New,
    Yielded,
    Set(Pin<Box<Sleep>>),
}

impl Timer {
    /// Returns the remaining time of the timeout. A message may first wait on this node and then be forwarded to
    /// another node, where only the remaining time applies.
    fn left(&self, timeout: Duration) -> Duration {
        match self {
            Self::New | Self::Yielded => timeout,
            Self::Set(timer) => timer.deadline().saturating_duration_since(Instant::now()),
        }
    }

    fn poll(&mut self, timeout: Duration, context: &mut Context<'_>) -> Poll<()> {
        match self {
            Self::New => {
                *self = Self::Yielded;
                context.waker().wake_by_ref();
                Poll::Pending
            }
            Self::Yielded => {
                *self = Self::Set(Box::pin(sleep(timeout)));
                self.poll(timeout, context)
            }
            Self::Set(timer) => timer.as_mut().poll(context),
        }
    }
}

type Copying<M> = fn(&M) -> M;

struct Retry<M> {
    message: M,
    copy: Copying<M>,
    tries: u32,
    /// The error of the last attempt.
    failure: Option<AskError>,
}

/// The future of an [`Ask`].
#[must_use = "futures do nothing unless they are polled"]
pub struct Asking<W: Worker> {
    route: Route<W>,
    timeout: Duration,
    /// The request's deadline. It is set when the message is sent to another node.
    until: Option<Instant>,
    state: State<W>,
    retry: Option<Retry<W::Message>>,
    timer: Timer,
}

// Messages are moved, never pinned.
impl<W: Worker> Unpin for Asking<W> {}

impl<W: Worker> Asking<W> {
    /// Returns the message if the request has failed on this node with `NotHappened`. The caller can then send the
    /// message elsewhere.
    pub(crate) fn take_back(&mut self) -> Option<W::Message> {
        match std::mem::replace(&mut self.state, State::Done) {
            State::Back(message) => Some(message),
            _ => None,
        }
    }

    fn step(&mut self, context: &mut Context<'_>) -> Poll<Result<W::Reply, AskError>> {
        loop {
            match std::mem::replace(&mut self.state, State::Done) {
                State::ToSend(message) => self.send(message)?,
                State::Sent(mut sent) => match sent.poll(context) {
                    Poll::Ready(Ok(answer)) => {
                        if let Some(outcome) = self.handle_receipt(answer) {
                            return Poll::Ready(outcome);
                        }
                    }
                    Poll::Ready(Err(_)) => return Poll::Ready(Err(AskError::Unknown(UnknownOutcome::ProcessEnds))),
                    Poll::Pending if self.timer.poll(self.timeout, context).is_ready() => {
                        return Poll::Ready(self.time_out(sent));
                    }
                    Poll::Pending => {
                        self.state = State::Sent(sent);
                        return Poll::Pending;
                    }
                },
                State::Elsewhere(mut answer) => match answer.as_mut().poll(context) {
                    Poll::Ready(Err((error @ (AskError::Unknown(_) | AskError::Failed(_)), _)))
                        if self.until.is_some_and(|until| Instant::now() < until) =>
                    {
                        if let Some(outcome) = self.failed(error) {
                            return Poll::Ready(outcome);
                        }
                    }
                    Poll::Ready(outcome) => return Poll::Ready(ask_result::<W>(outcome)),
                    Poll::Pending => {
                        self.state = State::Elsewhere(answer);
                        return Poll::Pending;
                    }
                },
                State::Back(_) | State::Done => panic!("a request was polled after its reply"),
            }
        }
    }

    fn send(&mut self, message: W::Message) -> Result<(), AskError> {
        let (asker, answer) = oneshot::channel();
        self.state = match self.route.place(message, WaitingSender::Asker(asker), true) {
            Ok((place, number)) => State::Sent(Sent { place, number, answer, is_open: true }),
            Err((NotPlaced::Elsewhere(remote), envelope)) => {
                let now = Instant::now();
                let until = *self.until.get_or_insert(now + self.timer.left(self.timeout).min(MAX_WAIT));
                State::Elsewhere(remote.deliver(envelope.message, true, until.saturating_duration_since(now)))
            }
            Err((why, back)) => {
                self.state = State::Back(back.message);
                return Err(AskError::NotHappened(not_placed_reason(why, self.timeout)));
            }
        };
        Ok(())
    }

    /// Handles the receipt, which says what happened to the message. Returns `None` if the message must be sent again.
    fn handle_receipt(&mut self, answer: Receipt<W::Message, W::Reply>) -> Option<Result<W::Reply, AskError>> {
        match answer {
            Receipt::Reply(reply) => Some(Ok(reply)),
            Receipt::Failed(why) => self.failed(AskError::Failed(why)),
            Receipt::Returned(message) if self.route.has_others() => {
                self.state = State::ToSend(message);
                None
            }
            Receipt::Returned(message) => {
                self.state = State::Back(message);
                Some(Err(AskError::NotHappened(NotHappened::NoWorker)))
            }
            // A request never gets this receipt. It is only for `tell`, which sends a message without a reply.
            Receipt::Accepted => None,
        }
    }

    fn failed(&mut self, error: AskError) -> Option<Result<W::Reply, AskError>> {
        match &mut self.retry {
            Some(retry) if retry.tries < MAX_TRIES => {
                retry.tries += 1;
                retry.failure = Some(error);
                self.state = State::ToSend((retry.copy)(&retry.message));
                None
            }
            _ => Some(Err(error)),
        }
    }

    /// Finishes the request when its timeout expires. This function tries to take the message out of the queue. A
    /// worker may try the same concurrently, but only one of the two gets the message.
    fn time_out(&mut self, mut sent: Sent<W>) -> Result<W::Reply, AskError> {
        let timeout = self.timeout;
        sent.is_open = false;
        if let Some((envelope, was_in)) = sent.place.withdraw(sent.number) {
            self.state = State::Back(envelope.message);
            return Err(AskError::NotHappened(self.route.why(&sent.place, was_in, timeout)));
        }
        // The message has left the queue. Check whether a reply has just arrived, or the message was just returned.
        match sent.answer.try_recv() {
            Ok(Receipt::Reply(reply)) => Ok(reply),
            Ok(Receipt::Failed(why)) => Err(AskError::Failed(why)),
            Ok(Receipt::Returned(message)) => {
                self.state = State::Back(message);
                Err(AskError::NotHappened(NotHappened::NotTaken(timeout)))
            }
            Ok(Receipt::Accepted) | Err(_) => Err(AskError::Unknown(UnknownOutcome::NoAnswer(timeout))),
        }
    }
}

/// Converts the outcome of a message for a caller that waits for the reply.
pub(crate) fn ask_result<W: Worker>(outcome: Delivered<W>) -> Result<W::Reply, AskError> {
    let reply = outcome.map_err(|(error, _)| error)?;
    reply.ok_or_else(|| AskError::Failed("the worker's node sent no reply".to_owned()))
}

/// Converts the outcome of a message for a caller that needs no reply.
pub(crate) fn tell_result<W: Worker>(outcome: Delivered<W>) -> Result<(), TellError<W::Message>> {
    match outcome {
        Err((AskError::NotHappened(why), Some(message))) => Err(TellError::new(why, message)),
        _ => Ok(()),
    }
}

fn not_placed_reason<W: Worker>(why: NotPlaced<W>, timeout: Duration) -> NotHappened {
    match why {
        NotPlaced::Never(why) => why,
        NotPlaced::Full | NotPlaced::Elsewhere(_) => NotHappened::Full(timeout),
    }
}

impl<W: Worker> Future for Asking<W> {
    type Output = Result<W::Reply, AskError>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let outcome = self.step(context);
        if let Poll::Ready(Err(AskError::NotHappened(_))) = outcome
            && let Some(failure) = self.retry.as_mut().and_then(|retry| retry.failure.take())
        {
            // The last attempt reached no worker, but the attempt before it may have reached one. So `NotHappened`
            // would be wrong. Return the error of that earlier attempt instead.
            return Poll::Ready(Err(failure));
        }
        outcome
    }
}

/// The future of a [`Tell`].
#[must_use = "futures do nothing unless they are polled"]
pub struct Telling<W: Worker> {
    route: Route<W>,
    timeout: Duration,
    state: State<W>,
    timer: Timer,
}

// Messages are moved, never pinned.
impl<W: Worker> Unpin for Telling<W> {}

impl<W: Worker> Telling<W> {
    /// Puts the message into a queue, or sends it to another node. If the queue is full, the message waits until there
    /// is room.
    fn send(&mut self, mut message: W::Message) -> Result<State<W>, TellError<W::Message>> {
        let (mut to, mut waits) = (WaitingSender::Nobody, None);
        loop {
            match self.route.place(message, to, waits.is_some()) {
                Ok((place, number)) => {
                    let Some(answer) = waits else { return Ok(State::Done) };
                    return Ok(State::Sent(Sent { place, number, answer, is_open: true }));
                }
                Err((NotPlaced::Elsewhere(remote), back)) => {
                    return Ok(State::Elsewhere(remote.deliver(back.message, false, self.timer.left(self.timeout))));
                }
                Err((NotPlaced::Full, back)) if waits.is_none() => {
                    let (teller, answer): (Answers<_, _>, _) = oneshot::channel();
                    (message, to, waits) = (back.message, WaitingSender::Teller(teller), Some(answer));
                }
                Err((why, back)) => return Err(TellError::new(not_placed_reason(why, self.timeout), back.message)),
            }
        }
    }

    /// Stops waiting for room when the timeout expires. Returns `None` if the message has just left the queue. In that
    /// case, a `Receipt` is about to arrive, which says what happened to the message.
    fn time_out(&self, sent: &mut Sent<W>) -> Option<TellError<W::Message>> {
        let (envelope, was_in) = sent.place.withdraw(sent.number)?;
        sent.is_open = false;
        Some(TellError::new(self.route.why(&sent.place, was_in, self.timeout), envelope.message))
    }
}

impl<W: Worker> Future for Telling<W> {
    type Output = Result<(), TellError<W::Message>>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let this = &mut *self;
        loop {
            match std::mem::replace(&mut this.state, State::Done) {
                State::ToSend(message) => match this.send(message)? {
                    State::Done => return Poll::Ready(Ok(())),
                    state => this.state = state,
                },
                State::Sent(mut sent) => match sent.poll(context) {
                    Poll::Ready(Ok(Receipt::Returned(message))) if this.route.has_others() => {
                        this.state = State::ToSend(message);
                    }
                    Poll::Ready(Ok(Receipt::Returned(message))) => {
                        return Poll::Ready(Err(TellError::new(NotHappened::NoWorker, message)));
                    }
                    Poll::Ready(_) => return Poll::Ready(Ok(())),
                    Poll::Pending => {
                        if this.timer.poll(this.timeout, context).is_ready()
                            && let Some(error) = this.time_out(&mut sent)
                        {
                            return Poll::Ready(Err(error));
                        }
                        this.state = State::Sent(sent);
                        return Poll::Pending;
                    }
                },
                State::Elsewhere(mut remote) => match remote.as_mut().poll(context) {
                    Poll::Ready(outcome) => return Poll::Ready(tell_result::<W>(outcome)),
                    Poll::Pending => {
                        this.state = State::Elsewhere(remote);
                        return Poll::Pending;
                    }
                },
                State::Back(_) | State::Done => panic!("a message was polled after it was sent"),
            }
        }
    }
}

impl<W: Worker> Ref<W> {
    /// Sends a message and waits for its reply.
    ///
    /// ```
    /// # use fleet_workers::{AskError, Each, Ref};
    /// # async fn example(worker: Ref<Each<u32, u32>>) -> Result<(), AskError> {
    /// let reply = worker.ask(1).timeout(std::time::Duration::from_secs(1)).await?;
    /// # Ok(()) }
    /// ```
    pub fn ask(&self, message: W::Message) -> Ask<W> {
        Ask::new(Route::One(self.clone()), message)
    }

    /// Sends a message, and waits until it is in the worker's inbox (its queue of messages). If the message cannot be
    /// delivered, the error contains the message.
    pub fn tell(&self, message: W::Message) -> Tell<W> {
        Tell::new(Route::One(self.clone()), message)
    }

    /// Puts a message into the inbox if there is room now. Otherwise the error contains the message.
    ///
    /// For a worker on another node, `Ok` means only that the message was sent. If that node crashes, or has no room
    /// for the message, the message is lost without an error.
    pub fn try_tell(&self, message: W::Message) -> Result<(), TellError<W::Message>> {
        try_tell(&Route::One(self.clone()), message)
    }
}

/// Delivers a message to a worker on this node, and waits for the outcome. If no worker gets the message, the error
/// contains it, so that the caller can try another node.
pub(crate) async fn deliver_here<W: Worker>(
    route: Route<W>,
    message: W::Message,
    wants_reply: bool,
    timeout: Duration,
) -> Delivered<W> {
    if wants_reply {
        let mut asking = Ask::new(route, message).timeout(timeout).into_future();
        let outcome = (&mut asking).await;
        return outcome.map(Some).map_err(|error| (error, asking.take_back()));
    }
    let result = Tell::new(route, message).timeout(timeout).await;
    result.map(|()| None).map_err(|back| (AskError::NotHappened(back.why.clone()), Some(back.into_message())))
}

pub(crate) fn try_tell<W: Worker>(route: &Route<W>, message: W::Message) -> Result<(), TellError<W::Message>> {
    match route.place(message, WaitingSender::Nobody, false) {
        Ok(_) => Ok(()),
        Err((NotPlaced::Elsewhere(remote), back)) => remote.try_tell(back.message),
        Err((why, back)) => Err(TellError::new(not_placed_reason(why, Duration::ZERO), back.message)),
    }
}
