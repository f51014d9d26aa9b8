//! The bounded send queue for one peer. Senders add messages to the queue. One task, the *writer*, takes the messages
//! out and writes them to the *lane*, the QUIC stream to the peer. Each new connection has a new lane.
//!
//! Senders encode their messages directly into the queue's buffer, and wake the writer only if the buffer was empty.
//! The writer swaps the buffer for an empty one, and writes the old buffer while the new one fills.
//!
//! Messages that are written together form a *batch*. Batches grow under load, because more messages arrive during each
//! write. Under load, the writer also yields once before the swap, so that other tasks can add messages. If the setting
//! `max_wait` is above zero, the writer then waits up to that long for the batch to fill.
//!
//! The queue accepts messages only while there is a lane. It never carries a message over to the next lane. So if a
//! lane ends, the messages left in the buffer have certainly not been sent.
//!
//! Senders that find no room wait in a [`WaitQueue`]. That queue prevents a busy sender from starving the others.

mod pending_reply;
mod reports;

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::sync::atomic::Ordering;

use std::task::{Poll, Waker};

use checked_locks::{AtomicBool, Mutex};
use rkyv::util::AlignedVec;
use tokio::sync::Notify;

use crate::batcher::{Batcher, Batches, Pushed};
use crate::config::{Batching, EndpointConfig};
use crate::content::Content;
use crate::drop_log::DropLog;
use crate::error::SendError;
use crate::flow::Report;
use crate::frame::{Head, Tag};
use crate::lane_outlines::SentOutlines;
use crate::name::NodeName;
use crate::stats::Backlog;
use crate::wait_queue::WaitQueue;
use pending_reply::PendingReplyCount;

pub(crate) use pending_reply::PendingReply;

/// The maximum number of refusals in one buffer. A *call* is a request that waits for an answer, and a *refusal* is a
/// 32-byte message that reports why a call gets no answer. The buffer has a byte limit for answers, but refusals do not
/// count towards it. So if there is no room for an answer, a refusal still fits, and the caller learns of the failure
/// immediately. If the buffer already holds the maximum number of refusals, further refusals are dropped, and their
/// calls time out.
const MAX_QUEUED_REFUSALS: usize = 64 * 1024;

/// The queue of messages to one peer.
pub(crate) struct Outbox {
    peer: NodeName,
    /// The log is stored here, because the handles for answers know only the outbox.
    pub(crate) drop_log: DropLog,
    max_queued_bytes: usize,
    max_message_bytes: usize,
    state: Mutex<OutboxState>,
    /// Notifies the writer that the buffer is no longer empty.
    not_empty: Notify,
    /// Notifies the writer that a batch or the buffer is full, so the writer need not wait for more messages.
    batch_full: Notify,
    /// The number of received calls that are not answered yet.
    pending: PendingReplyCount,
    /// Whether the lane is closing gracefully. If so, the writer must be woken when the last pending call is answered.
    is_finishing: AtomicBool,
}

#[derive(Default)]
struct OutboxState {
    lane: Option<u64>,
    /// If set, the lane is closing, and new ordinary messages are refused. The writer still sends the content of the
    /// buffer, and then ends the lane.
    finishing: Option<Finish>,
    batcher: Batcher,
    /// The outlines that were sent over this lane.
    outlines: SentOutlines,
    /// The bytes of ordinary messages in the buffer. Messages and answers have separate limits, so that neither can
    /// take the room of the other.
    message_bytes: usize,
    /// The bytes of answers in the buffer.
    answer_bytes: usize,
    /// The number of refusals in the buffer.
    queued_refusals: usize,
    /// The latest unsent report on each of the peer's flows.
    reports: BTreeMap<u64, Report>,
    /// Whether a batch or the buffer is full. If so, the writer need not wait for more messages.
    is_full: bool,
    batching: Batching,
    /// The senders that wait for room for a message.
    messages: WaitQueue,
    /// The senders that wait for room for an answer to one of the peer's calls.
    answers: WaitQueue,
}

/// The class of a message, which decides which limit applies to it.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum MessageClass {
    /// An ordinary message. If its limit is reached, the sender waits or gets an error.
    Message,
    /// Like `Message`, but part of a flow, which must not continue on a later lane.
    Flow { lane: u64 },
    /// An answer to a call that arrived over `lane`. Answers have a limit of their own.
    Answer { lane: u64 },
    /// The refusal of a call that arrived over `lane`. This class has its own limit, so a refusal is accepted even if
    /// there is no room for answers. This class is also used for the message that sends this node's cluster id to the
    /// peer.
    Refusal { lane: u64 },
}

/// The moment at which the writer ends the lane.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Finish {
    /// When all calls are answered and the buffer is empty.
    AfterAnswers,
    /// When the buffer is empty.
    Now,
}

/// The next step of the writer.
pub(crate) enum Next {
    /// Write these batches.
    Batches(Batches),
    /// Close the lane gracefully, because all accepted messages are written.
    End,
    /// Stop, because the lane no longer exists.
    Gone,
}

/// The reason why a message was refused.
pub(crate) enum PushError {
    /// There is no lane that can carry the message. An ordinary message needs a lane that is open and has not begun to
    /// close. An answer needs the lane over which its call arrived.
    NoLane,
    /// The limit is reached. There may be room later.
    Full,
    /// The message can never be accepted.
    Refused(SendError),
}

impl OutboxState {
    /// The senders that are waiting to push a message of `class`.
    fn waiters(&mut self, class: MessageClass) -> &mut WaitQueue {
        match class {
            MessageClass::Message | MessageClass::Flow { .. } => &mut self.messages,
            MessageClass::Answer { .. } | MessageClass::Refusal { .. } => &mut self.answers,
        }
    }

    /// Whether the queued bytes of `class` are below the limit.
    fn is_below(&self, class: MessageClass, max_queued_bytes: usize) -> bool {
        match class {
            MessageClass::Message | MessageClass::Flow { .. } => self.message_bytes < max_queued_bytes,
            MessageClass::Answer { .. } | MessageClass::Refusal { .. } => self.answer_bytes < max_queued_bytes,
        }
    }

    /// Whether a sender may push now. `ticket` is the sender's number in the wait queue, if it is waiting.
    fn has_room(&self, class: MessageClass, ticket: Option<u64>, max_queued_bytes: usize) -> Result<bool, PushError> {
        let lane = match class {
            MessageClass::Message => self.lane,
            MessageClass::Answer { lane } | MessageClass::Refusal { lane } | MessageClass::Flow { lane } => Some(lane),
        };
        if self.lane.is_none() || self.lane != lane {
            return Err(PushError::NoLane);
        }
        if self.finishing.is_some() && matches!(class, MessageClass::Message | MessageClass::Flow { .. }) {
            return Err(PushError::NoLane);
        }
        Ok(match (class, ticket) {
            (MessageClass::Message | MessageClass::Flow { .. }, _) => {
                self.message_bytes < max_queued_bytes && self.messages.may_take(ticket)
            }
            // This sender is not in the wait queue. Its answer may overtake the answers of the senders that are
            // waiting.
            (MessageClass::Answer { .. }, None) => self.answer_bytes < max_queued_bytes,
            (MessageClass::Answer { .. }, Some(_)) => {
                self.answer_bytes < max_queued_bytes && self.answers.may_take(ticket)
            }
            (MessageClass::Refusal { .. }, _) => self.queued_refusals < MAX_QUEUED_REFUSALS,
        })
    }

    /// Encodes a message for the peer of the current lane.
    fn append(&mut self, head: &Head<'_>, content: &dyn Content, max_bytes: usize) -> Result<Pushed, SendError> {
        let format = content.format();
        let tag = format.map_or(Ok(Tag::default()), |format| self.outlines.tag(format))?;
        let encode = |buffer: &mut AlignedVec| content.write(buffer, tag.number != 0, max_bytes);
        let pushed = self.batcher.push(head, tag, &self.batching, max_bytes, &encode)?;
        if let Some(format) = format {
            self.outlines.sent(format, tag);
        }
        Ok(pushed)
    }

    /// Takes the content of the buffer. Also returns the wakers of the senders that may use the free room.
    fn take(&mut self, spare: Batches) -> (Batches, Vec<Waker>) {
        (self.queued_refusals, self.message_bytes, self.answer_bytes) = (0, 0, 0);
        self.is_full = false;
        let mut wakers = self.answers.take_wakers();
        wakers.extend(self.messages.take_wakers());
        let compression = self.batching.compression();
        (Batches { compression, ..self.batcher.take(spare) }, wakers)
    }
}

/// A sender's entry in the queue of senders that wait for room. Dropping the ticket removes the sender from that queue.
pub(crate) struct Ticket<'a> {
    outbox: &'a Outbox,
    class: MessageClass,
    number: u64,
}

impl Ticket<'_> {
    /// Waits until there is room for the holder of this ticket, or until there is no lane.
    pub(crate) async fn wait_for_room(&self) {
        poll_fn(|context| {
            let mut state = self.outbox.state.lock();
            match state.has_room(self.class, Some(self.number), self.outbox.max_queued_bytes) {
                Ok(false) => {
                    state.waiters(self.class).wait(self.number, context.waker());
                    Poll::Pending
                }
                Ok(true) | Err(_) => Poll::Ready(()),
            }
        })
        .await;
    }
}

impl Drop for Ticket<'_> {
    fn drop(&mut self) {
        let mut state = self.outbox.state.lock();
        state.waiters(self.class).leave(self.number);
        let next = match state.is_below(self.class, self.outbox.max_queued_bytes) {
            true => state.waiters(self.class).take_next_wakers(),
            false => Vec::new(),
        };
        drop(state);
        next.into_iter().for_each(Waker::wake);
    }
}

impl Outbox {
    pub(crate) fn new(peer: NodeName, config: &EndpointConfig, batching: Batching) -> Outbox {
        Outbox {
            drop_log: DropLog::new(peer.clone()),
            peer,
            max_queued_bytes: config.max_queued_bytes(),
            max_message_bytes: config.max_message_bytes(),
            state: Mutex::new(OutboxState { batching, ..OutboxState::default() }),
            not_empty: Notify::new(),
            batch_full: Notify::new(),
            pending: PendingReplyCount::default(),
            is_finishing: AtomicBool::new(false),
        }
    }

    pub(crate) fn send_error(&self, error: PushError) -> SendError {
        match error {
            PushError::NoLane => SendError::NotConnected { peer: self.peer.clone(), last_error: None },
            PushError::Full => SendError::Full { peer: self.peer.clone(), max_queued_bytes: self.max_queued_bytes },
            PushError::Refused(error) => error,
        }
    }

    pub(crate) fn set_batching(&self, batching: Batching) {
        self.state.lock().batching = batching;
    }

    /// Adds a message.
    pub(crate) fn push(&self, head: &Head<'_>, class: MessageClass, content: &dyn Content) -> Result<(), PushError> {
        self.push_with_ticket(None, head, class, content)
    }

    /// Like [`Self::push`], but takes the sender's `ticket`, if the sender is in the wait queue.
    pub(crate) fn push_with_ticket(
        &self,
        ticket: Option<&Ticket<'_>>,
        head: &Head<'_>,
        class: MessageClass,
        content: &dyn Content,
    ) -> Result<(), PushError> {
        let mut state = self.state.lock();
        if !state.has_room(class, ticket.map(|ticket| ticket.number), self.max_queued_bytes)? {
            return Err(PushError::Full);
        }
        let batching = state.batching;
        let before = state.batcher.queued_bytes();
        let pushed = state.append(head, content, self.max_message_bytes).map_err(PushError::Refused)?;
        let bytes = state.batcher.queued_bytes() - before;
        match class {
            MessageClass::Message | MessageClass::Flow { .. } => state.message_bytes += bytes,
            MessageClass::Answer { .. } => state.answer_bytes += bytes,
            MessageClass::Refusal { .. } => state.queued_refusals += 1,
        }
        state.is_full |= pushed.is_full || !state.is_below(class, self.max_queued_bytes);
        let is_full = state.is_full;
        drop(state);
        if pushed.first {
            self.not_empty.notify_one();
        }
        if is_full && !batching.max_wait().is_zero() {
            self.batch_full.notify_one();
        }
        Ok(())
    }

    /// Adds a message, and waits for room if necessary.
    pub(crate) async fn push_waiting(
        &self,
        head: &Head<'_>,
        class: MessageClass,
        content: &dyn Content,
    ) -> Result<(), PushError> {
        match self.push(head, class, content) {
            Err(PushError::Full) => {}
            done => return done,
        }
        let ticket = self.join_wait_queue(class);
        loop {
            ticket.wait_for_room().await;
            match self.push_with_ticket(Some(&ticket), head, class, content) {
                Err(PushError::Full) => {}
                done => return done,
            }
        }
    }

    /// Adds a sender to the end of the wait queue for `class`.
    pub(crate) fn join_wait_queue(&self, class: MessageClass) -> Ticket<'_> {
        let number = self.state.lock().waiters(class).join();
        Ticket { outbox: self, class, number }
    }

    /// Keeps a stalled sender from blocking the others. A sender that has repeatedly found no room gets priority over
    /// the other senders. If that sender's future is no longer polled, the other senders would wait forever. So this
    /// method takes the priority away from such a sender. Call this method regularly while there is a lane. Returns the
    /// amount of data in the buffer.
    pub(crate) fn maintain(&self) -> Backlog {
        let mut state = self.state.lock();
        let queued_bytes = state.batcher.queued_bytes();
        let backlog = Backlog { bytes: queued_bytes, messages: state.batcher.queued_messages() };
        let mut wakers = Vec::new();
        if state.is_below(MessageClass::Answer { lane: 0 }, self.max_queued_bytes) {
            wakers.extend(state.answers.maintain());
        }
        if state.is_below(MessageClass::Message, self.max_queued_bytes) {
            wakers.extend(state.messages.maintain());
        }
        drop(state);
        wakers.into_iter().for_each(Waker::wake);
        backlog
    }

    /// Starts accepting messages for a new lane.
    pub(crate) fn open(&self, lane: u64) {
        let mut state = self.state.lock();
        state.outlines = SentOutlines::default();
        state.lane = Some(lane);
        self.pending.open(lane);
        state.finishing = None;
        self.is_finishing.store(false, Ordering::SeqCst);
    }

    /// Begins to close the lane gracefully. New ordinary messages are refused. Answers are still accepted until the
    /// writer ends the lane. The argument `finish` specifies when the writer does so.
    pub(crate) fn finish(&self, finish: Finish) {
        let mut state = self.state.lock();
        state.finishing = Some(finish);
        // The last answer wakes the writer only if this flag is set. So set the flag before the writer checks for
        // unanswered calls. Then either the check finds all calls answered, or the last answer wakes the writer.
        self.is_finishing.store(true, Ordering::SeqCst);
        let wakers = state.messages.take_all_wakers();
        drop(state);
        self.not_empty.notify_one();
        self.batch_full.notify_one();
        wakers.into_iter().for_each(Waker::wake);
    }

    /// Ends the lane immediately. Returns the messages that were never passed to the lane's writer.
    pub(crate) fn close(&self) -> Batches {
        let mut state = self.state.lock();
        state.lane = None;
        state.reports.clear();
        let (unsent, mut wakers) = state.take(Batches::default());
        wakers.extend(state.answers.take_all_wakers());
        wakers.extend(state.messages.take_all_wakers());
        drop(state);
        // Wake the lane's writer, which then sees that the lane no longer exists.
        self.not_empty.notify_one();
        self.batch_full.notify_one();
        wakers.into_iter().for_each(Waker::wake);
        unsent
    }

    /// Waits for the next batches that the writer of `lane` must write. The writer passes its previous batches as
    /// `spare`, so that their buffer is reused.
    pub(crate) async fn next(&self, lane: u64, spare: Batches) -> Next {
        let max_wait = loop {
            {
                let mut state = self.state.lock();
                if state.lane != Some(lane) {
                    return Next::Gone;
                }
                if state.batcher.queued_bytes() > 0 || !state.reports.is_empty() {
                    break state.batching.max_wait();
                }
                let ends = match state.finishing {
                    Some(Finish::Now) => true,
                    Some(Finish::AfterAnswers) => self.pending.is_zero(),
                    None => false,
                };
                if ends {
                    // From now on, answers are refused, because they would not be sent.
                    state.lane = None;
                    let wakers = state.answers.take_all_wakers();
                    drop(state);
                    wakers.into_iter().for_each(Waker::wake);
                    return Next::End;
                }
            }
            self.not_empty.notified().await;
        };
        // Let other tasks run first, because they may add messages: this is how batches grow. But do not yield if the
        // previous buffer had only one message. Then there is probably a single sender, and yielding would only delay
        // that sender.
        if spare.messages > 1 {
            tokio::task::yield_now().await;
        }
        if !max_wait.is_zero() {
            // Timing out is not an error here: it means that `max_wait` has passed.
            let _ = tokio::time::timeout(max_wait, self.wait_until_full(lane)).await;
        }
        let (gathered, wakers) = {
            let mut state = self.state.lock();
            if state.lane != Some(lane) {
                return Next::Gone;
            }
            state.append_reports();
            state.take(spare)
        };
        wakers.into_iter().for_each(Waker::wake);
        Next::Batches(gathered)
    }

    /// Waits until the batch is full, or until the lane ends. This checks the state after each notification, because a
    /// notification may be left over from an earlier batch.
    async fn wait_until_full(&self, lane: u64) {
        loop {
            {
                let state = self.state.lock();
                if state.is_full || state.finishing.is_some() || state.lane != Some(lane) {
                    return;
                }
            }
            self.batch_full.notified().await;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{sync::Arc, time::Duration};

    use tokio::time::Instant;

    use super::*;
    use crate::compression::Unpacker;
    use crate::content::{Raw, Typed};
    use crate::frame::{Kind, next_batch};
    use crate::message::Message;

    const BOUND: usize = 4096;
    const HEAD: Head<'static> = Head { kind: Kind::Cast, mailbox: "in", type_number: 1, call: 0 };
    const REPLY: Head<'static> = Head { kind: Kind::Reply, mailbox: "", type_number: 0, call: 1 };
    const REFUSED: Head<'static> = Head { kind: Kind::Refused, mailbox: "", type_number: 3, call: 1 };

    fn outbox() -> Outbox {
        let config = EndpointConfig::new().with_max_queued_bytes(BOUND).unwrap();
        let outbox = Outbox::new("n2".parse().unwrap(), &config, config.batching());
        outbox.open(1);
        outbox
    }

    fn bytes(count: usize) -> Raw<Vec<u8>> {
        Raw(vec![0; count])
    }

    versioned_types::messages! {
        struct Pay { cents: u8, #[since(2)] fee: u8 }
    }

    impl Message for Pay {
        const TYPE: u32 = 1;
        crate::versions!();
    }

    #[test]
    fn each_lane_gets_an_outline_once() {
        let outbox = outbox();
        let pay = |fee| outbox.push(&HEAD, MessageClass::Message, &Typed::message(&Pay { cents: 7, fee }));
        for lane in [2, 3] {
            outbox.open(lane);
            assert!(pay(0).is_ok() && pay(1).is_ok());
            let (sent, mut unpacker) = (outbox.close(), Unpacker::default());
            let frames = next_batch(&sent.buffer).unwrap().unwrap().frames(&mut unpacker).unwrap();
            let tags = frames.map(|frame| frame.unwrap().tag).map(|tag| (tag.number, tag.outline.is_empty()));
            assert_eq!(Vec::from_iter(tags), [(1, false), (1, true)]);
        }
    }

    #[test]
    fn a_refusal_has_room_where_an_answer_has_none() {
        let outbox = outbox();
        let answer = MessageClass::Answer { lane: 1 };
        let count = (0..1000).take_while(|_| outbox.push(&REPLY, answer, &bytes(100)).is_ok()).count();
        assert!(count < 100, "{count}");
        assert!(matches!(outbox.push(&REPLY, answer, &bytes(0)), Err(PushError::Full)));
        assert!(outbox.push(&HEAD, MessageClass::Message, &bytes(0)).is_ok(), "answers have a separate limit");
        for _ in 0..MAX_QUEUED_REFUSALS {
            assert!(outbox.push(&REFUSED, MessageClass::Refusal { lane: 1 }, &bytes(0)).is_ok());
        }
        let refused = outbox.push(&REFUSED, MessageClass::Refusal { lane: 1 }, &bytes(0));
        assert!(matches!(refused, Err(PushError::Full)), "the number of queued refusals is limited, too");
        let other_lane = outbox.push(&REFUSED, MessageClass::Refusal { lane: 2 }, &bytes(0));
        assert!(matches!(other_lane, Err(PushError::NoLane)));
    }

    #[tokio::test]
    async fn a_sender_in_a_loop_does_not_take_all_the_room_from_others() {
        let outbox = Arc::new(outbox());
        let greedy = tokio::spawn({
            let outbox = outbox.clone();
            async move { while outbox.push_waiting(&HEAD, MessageClass::Message, &bytes(BOUND)).await.is_ok() {} }
        });
        tokio::task::yield_now().await;
        let meek_is_done = Arc::new(AtomicBool::new(false));
        let meek = tokio::spawn({
            let (outbox, done) = (outbox.clone(), meek_is_done.clone());
            async move {
                assert!(outbox.push_waiting(&HEAD, MessageClass::Message, &bytes(BOUND)).await.is_ok());
                done.store(true, Ordering::SeqCst);
            }
        });
        let mut taken = 0;
        while !meek_is_done.load(Ordering::SeqCst) {
            assert!(matches!(outbox.next(1, Batches::default()).await, Next::Batches(_)));
            tokio::task::yield_now().await;
            taken += 1;
            assert!(taken < 10, "the second sender never got any room");
        }
        outbox.close();
        meek.await.unwrap();
        greedy.await.unwrap();
    }

    #[tokio::test]
    async fn a_waiting_future_that_is_not_polled_does_not_hold_up_the_others() {
        let outbox = outbox();
        let idle = outbox.join_wait_queue(MessageClass::Message);
        let mut waiting = std::pin::pin!(idle.wait_for_room());
        let mut turns = 0;
        // Other senders take the room again and again. The loop ends when the waiting sender gets priority, because the
        // other senders are then refused.
        while outbox.push(&HEAD, MessageClass::Message, &bytes(BOUND)).is_ok() {
            assert!(std::future::poll_fn(|context| Poll::Ready(waiting.as_mut().poll(context))).await.is_pending());
            assert!(matches!(outbox.next(1, Batches::default()).await, Next::Batches(_)));
            turns += 1;
            assert!(turns < 10, "the waiting sender was never allowed to go first");
        }
        outbox.maintain();
        outbox.maintain();
        assert!(outbox.push_waiting(&HEAD, MessageClass::Message, &bytes(1)).await.is_ok());
    }

    #[tokio::test]
    async fn a_finishing_lane_refuses_messages_and_waits_for_pending_replies() {
        let outbox = Arc::new(outbox());
        let pending = PendingReply::new(outbox.clone(), 1);
        assert!(outbox.push(&HEAD, MessageClass::Message, &bytes(1)).is_ok());
        outbox.finish(Finish::AfterAnswers);
        assert!(matches!(outbox.push(&HEAD, MessageClass::Message, &bytes(1)), Err(PushError::NoLane)));
        assert!(matches!(outbox.next(1, Batches::default()).await, Next::Batches(_)));
        let writer = tokio::spawn({
            let outbox = outbox.clone();
            async move {
                let answer = outbox.next(1, Batches::default()).await;
                (answer, outbox.next(1, Batches::default()).await)
            }
        });
        tokio::task::yield_now().await;
        assert!(!writer.is_finished());
        let answer = MessageClass::Answer { lane: 1 };
        assert!(pending.push(&REPLY, answer, &bytes(1)).is_ok());
        drop(pending);
        assert!(matches!(writer.await.unwrap(), (Next::Batches(_), Next::End)));
        assert!(matches!(outbox.push(&REPLY, answer, &bytes(1)), Err(PushError::NoLane)), "the lane has ended");
        // If a handler never answers, the lane must still end.
        outbox.open(2);
        let _pending = PendingReply::new(outbox.clone(), 2);
        outbox.finish(Finish::AfterAnswers);
        let next = tokio::time::timeout(std::time::Duration::from_millis(20), outbox.next(2, Batches::default()));
        assert!(next.await.is_err());
        outbox.finish(Finish::Now);
        assert!(matches!(outbox.next(2, Batches::default()).await, Next::End));
        // Calls that were received over an old lane do not delay the end of the next one.
        outbox.open(3);
        outbox.finish(Finish::AfterAnswers);
        let next = tokio::time::timeout(std::time::Duration::from_secs(10), outbox.next(3, Batches::default()));
        assert!(matches!(next.await, Ok(Next::End)));
    }

    #[tokio::test(start_paused = true)]
    async fn a_batch_that_closed_early_does_not_shorten_the_wait_of_the_next_one() {
        const MAX_WAIT: Duration = Duration::from_millis(300);
        let outbox = outbox();
        outbox.set_batching(Batching::default().with_max_wait(MAX_WAIT).unwrap().with_max_batch_messages(2).unwrap());
        let push = || outbox.push(&HEAD, MessageClass::Message, &bytes(10)).ok().unwrap();
        let next = async || match outbox.next(1, Batches::default()).await {
            Next::Batches(gathered) => gathered.messages,
            Next::End | Next::Gone => panic!("the lane must still be open"),
        };
        let start = Instant::now();
        push();
        push();
        assert_eq!((next().await, start.elapsed()), (2, Duration::ZERO));
        push();
        assert_eq!((next().await, start.elapsed()), (1, MAX_WAIT));
        push();
        let (taken, ()) = tokio::join!(next(), async { push() });
        assert_eq!((taken, start.elapsed()), (2, MAX_WAIT), "a batch that closes during the wait is sent immediately");
        push();
        let (gone, ()) = tokio::join!(outbox.next(1, Batches::default()), async { drop(outbox.close()) });
        assert!(matches!(gone, Next::Gone));
        assert_eq!(start.elapsed(), MAX_WAIT, "the end of the lane ends the wait");
    }
}
