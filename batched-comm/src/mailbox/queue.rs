//! The queue of a mailbox. Messages arrive over *lanes*, the QUIC streams from other nodes. The task that reads a lane
//! adds several messages at a time. The mailbox's receiver takes all queued messages in one step.
//!
//! Messages are stored in chunks. Each chunk holds messages from one sender, and moves from the lane's reader to the
//! receiver as a whole. So a message is moved only twice: into its chunk, and out of it. And the lane's reader updates
//! the queue's counters only once per chunk.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use std::task::Waker;

use checked_locks::{AtomicBool, AtomicUsize, Mutex};
use tokio::time::Instant;

use super::MAX_MAILBOX_BYTES;
use super::reply::Caller;
use crate::error::FrameError;
use crate::flow::receiving::{Inflow, Inflows};
use crate::flow::{FlowState, Report, Reporter};
use crate::format::Label;
use crate::frame::Refused;
use crate::message::Body;
use crate::name::NodeName;

/// The overhead of a message. Towards `MAX_MAILBOX_BYTES`, a message counts as its body's length plus this overhead.
/// The overhead is larger than the size of an [`Arrived`], because in the worst case a message also needs a chunk of
/// its own.
const MESSAGE_BYTES: usize = 256;
/// The maximum number of messages in a chunk. A full chunk takes about 20 KiB, which is small enough to allocate
/// quickly.
const MAX_CHUNK_MESSAGES: usize = 128;
/// The maximum number of empty chunks that are kept for reuse.
const MAX_SPARE_CHUNKS: usize = 16;

/// A message that has arrived. The name of the sending node is stored in the message's `Chunk`.
#[derive(Debug)]
pub(crate) struct Arrived {
    pub(crate) type_number: u32,
    pub(crate) body: Body,
    pub(crate) label: Label,
    /// The memory of the peer's outline, which the label keeps alive. If consecutive messages of a chunk share an
    /// outline, only the first one counts it.
    pub(crate) outline_bytes: u32,
    pub(crate) reply: Option<Caller>,
    /// The time at which the message arrived at this node.
    pub(crate) at: Instant,
}

type Messages = VecDeque<Arrived>;

/// Messages of one sender, in order.
struct Chunk {
    from: NodeName,
    /// If set, the messages count towards the window of this flow, instead of the limits of the queue.
    flow: Option<Arc<Inflow>>,
    messages: Messages,
}

impl Arrived {
    /// The memory that the message needs in a queue.
    fn bytes(&self) -> usize {
        self.body.len() + self.outline_bytes as usize + MESSAGE_BYTES
    }

    #[cfg(test)]
    pub(crate) fn cast(body: Body) -> Arrived {
        Arrived { type_number: 1, body, label: Label::Unknown, outline_bytes: 0, reply: None, at: Instant::now() }
    }
}

/// The free space of a queue.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct Room {
    messages: usize,
    /// The number of free bytes. While at least one byte is free, the queue accepts one more message of any size.
    bytes: usize,
}

impl Room {
    fn is_exhausted(self) -> bool {
        self.messages == 0 || self.bytes == 0
    }

    fn minus_message(self, bytes: usize) -> Room {
        Room { messages: self.messages.saturating_sub(1), bytes: self.bytes.saturating_sub(bytes) }
    }
}

/// Messages arrive in batches. Consecutive messages in a batch form a *run* if they go to the same mailbox. This type
/// delivers one run. It looks the mailbox up only once, and adds the messages to the queue a chunk at a time.
pub(crate) struct Run<'a> {
    mailbox: &'a str,
    from: &'a NodeName,
    queue: Option<&'a Queue>,
    /// An estimate of the queue's free space. `push` reads the real value from the queue only occasionally. In between,
    /// it reduces the estimate for each message that it gathers.
    room: Room,
}

impl<'a> Run<'a> {
    pub(super) fn new(mailbox: &'a str, from: &'a NodeName, queue: Option<&'a Queue>) -> Run<'a> {
        Run { mailbox, from, queue, room: Room::default() }
    }

    pub(crate) fn mailbox(&self) -> &'a str {
        self.mailbox
    }

    pub(crate) fn from(&self) -> &'a NodeName {
        self.from
    }

    /// Adds a message to `gathered`, where it stays until `deliver` puts it into the queue. The closure `arrived`
    /// creates the message. It is called only if the estimate in `self.room` shows free space. Returns the reason if
    /// the message was refused.
    pub(crate) fn push(
        &mut self,
        gathered: &mut GatheredMessages,
        arrived: impl FnOnce() -> Arrived,
    ) -> Result<(), Refused> {
        let Some(queue) = self.queue else { return Err(Refused::UnknownMailbox) };
        if self.room.is_exhausted() {
            self.room = queue.room(&gathered.messages)?;
        }
        let arrived = arrived();
        self.room = self.room.minus_message(arrived.bytes());
        gathered.messages.push_back(arrived);
        Ok(())
    }

    /// Delivers all gathered messages in order. Call [`GatheredMessages::wake`] afterwards to wake the receiver.
    ///
    /// Other senders may have used the free space since the messages were gathered. The messages that no longer fit are
    /// then refused, and this method returns the reason and the number of refused messages.
    pub(crate) fn deliver(&mut self, gathered: &mut GatheredMessages) -> Option<(Refused, u64)> {
        self.room = Room::default();
        let messages = &mut gathered.messages;
        let queue = self.queue.filter(|_| !messages.is_empty())?;
        let mut state = queue.state.lock();
        let mut room = queue.room_in(&state);
        let (mut count, mut bytes) = (0, 0);
        for arrived in messages.iter() {
            if room.is_exhausted() || state.closed {
                break;
            }
            room = room.minus_message(arrived.bytes());
            bytes += arrived.bytes();
            count += 1;
        }
        let refused = if state.closed { Refused::UnknownMailbox } else { Refused::MailboxFull };
        let mut untaken = messages.split_off(count);
        if count > 0 {
            match state.chunks.back_mut() {
                // Append to the last chunk, so that chunks fill up even if messages arrive one by one.
                Some(last)
                    if last.flow.is_none()
                        && last.from == *self.from
                        && last.messages.len() + count <= MAX_CHUNK_MESSAGES =>
                {
                    last.messages.append(messages);
                }
                _ => {
                    let spare = state.spares.pop().unwrap_or_default();
                    let messages = std::mem::replace(messages, spare);
                    state.chunks.push_back(Chunk { from: self.from.clone(), flow: None, messages });
                }
            }
            state.messages += count;
            state.bytes += bytes;
            if let Some(waker) = state.waker.take() {
                gathered.waker = Some(waker);
            }
        }
        drop(state);
        let refusals = untaken.len() as u64;
        for reply in untaken.drain(..).filter_map(|arrived| arrived.reply) {
            reply.refuse(refused);
        }
        (refusals > 0).then_some((refused, refusals))
    }

    /// Opens the flow `id` into the mailbox, and reports the result.
    pub(crate) fn open_flow(&self, id: u64, reporter: &Arc<dyn Reporter>) {
        match self.queue.map(|queue| queue.state.lock()).filter(|state| !state.closed) {
            Some(mut state) => state.flows.open(self.from, id, reporter, MAX_MAILBOX_BYTES),
            None => reporter.report(id, Report { state: FlowState::UnknownMailbox, taken_bytes: 0 }),
        }
    }

    /// Delivers a message of the flow `id`. Call [`GatheredMessages::wake`] afterwards. Returns `false` if the flow's
    /// mailbox was closed.
    pub(crate) fn deliver_in_flow(
        &self,
        id: u64,
        arrived: Arrived,
        gathered: &mut GatheredMessages,
    ) -> Result<bool, FrameError> {
        let Some(queue) = self.queue else { return Ok(false) };
        let mut state = queue.state.lock();
        let Some(flow) = state.flows.get(self.from, id) else { return Ok(false) };
        let (label, outline_bytes) = flow.receive(arrived.body.len(), arrived.label)?;
        let arrived = Arrived { label, outline_bytes, ..arrived };
        let is_same = |other: &Arc<Inflow>| Arc::ptr_eq(other, &flow);
        match state.chunks.back_mut() {
            Some(last) if last.flow.as_ref().is_some_and(is_same) && last.messages.len() < MAX_CHUNK_MESSAGES => {
                last.messages.push_back(arrived);
            }
            _ => {
                state.chunks.push_back(Chunk { from: self.from.clone(), flow: Some(flow), messages: [arrived].into() })
            }
        }
        state.flow_messages += 1;
        if let Some(waker) = state.waker.take() {
            gathered.waker = Some(waker);
        }
        Ok(true)
    }
}

/// Messages that are gathered before they are put into a queue together.
#[derive(Default)]
pub(crate) struct GatheredMessages {
    messages: Messages,
    /// The waker of the mailbox's receiver, if it must be woken.
    waker: Option<Waker>,
}

impl GatheredMessages {
    /// Whether the gathered messages must be delivered now.
    pub(crate) fn is_full(&self) -> bool {
        self.messages.len() >= MAX_CHUNK_MESSAGES
    }

    /// Wakes the receiver of the delivered messages. Call this only once, after the last message of a batch. Waking the
    /// receiver every few messages would cost more than delivering the messages.
    pub(crate) fn wake(&mut self) {
        self.waker.take().into_iter().for_each(Waker::wake);
    }
}

/// The part of a mailbox that is shared between its receiver and the tasks that read lanes.
#[derive(Default)]
pub(super) struct Queue {
    capacity: usize,
    state: Mutex<QueueState>,
    /// The number of messages that the receiver has taken from the queue, but has not yet returned to user code. Only
    /// the receiver changes this.
    taken: AtomicUsize,
    /// The memory used by the messages that `taken` counts. Only the receiver changes this.
    taken_bytes: AtomicUsize,
    /// Whether the endpoint is shut down. If so, the queue accepts no messages, and calls can no longer be answered.
    has_ended: AtomicBool,
}

#[derive(Default)]
struct QueueState {
    chunks: VecDeque<Chunk>,
    messages: usize,
    /// The memory used by all messages in the queue.
    bytes: usize,
    /// The number of messages of flows, which `messages` and `bytes` leave out.
    flow_messages: usize,
    flows: Inflows,
    spares: Vec<Messages>,
    waker: Option<Waker>,
    closed: bool,
}

impl Queue {
    pub(super) fn new(capacity: usize) -> Queue {
        Queue { capacity, ..Queue::default() }
    }

    /// Closes the queue when the endpoint shuts down, and wakes the receiver. New messages are refused. Queued calls
    /// (messages that need an answer) are dropped, but the receiver can still take the other queued messages.
    pub(super) fn end(&self) {
        let mut state = self.state.lock();
        self.has_ended.store(true, Relaxed);
        state.closed = true;
        state.flows.close();
        let mut calls = Vec::new();
        for chunk in &mut state.chunks {
            let all = std::mem::take(&mut chunk.messages).into_iter();
            let (ended, kept): (Messages, Messages) = all.partition(|arrived| arrived.reply.is_some());
            chunk.messages = kept;
            calls.push(ended);
        }
        let counted = state.chunks.iter().filter(|chunk| chunk.flow.is_none()).flat_map(|chunk| &chunk.messages);
        let (messages, bytes) = counted.fold((0, 0), |(count, bytes), arrived| (count + 1, bytes + arrived.bytes()));
        (state.messages, state.bytes) = (messages, bytes);
        let waker = state.waker.take();
        drop(state);
        waker.into_iter().for_each(Waker::wake);
    }

    fn set_taken(&self, messages: usize, bytes: usize) {
        self.taken.store(messages, Relaxed);
        self.taken_bytes.store(bytes, Relaxed);
    }

    /// Returns the free space that remains once the gathered messages are added. Returns an error if those messages
    /// would fill the queue, or if the queue is closed.
    fn room(&self, gathered: &Messages) -> Result<Room, Refused> {
        let state = self.state.lock();
        if state.closed {
            return Err(Refused::UnknownMailbox);
        }
        let room = gathered.iter().fold(self.room_in(&state), |room, arrived| room.minus_message(arrived.bytes()));
        if room.is_exhausted() { Err(Refused::MailboxFull) } else { Ok(room) }
    }

    /// The free space. It cannot shrink while the queue is locked, but the receiver may free more.
    fn room_in(&self, state: &QueueState) -> Room {
        Room {
            messages: self.capacity.saturating_sub(state.messages + self.taken.load(Relaxed)),
            bytes: MAX_MAILBOX_BYTES.saturating_sub(state.bytes + self.taken_bytes.load(Relaxed)),
        }
    }
}

/// The messages that a receiver has taken from its queue in one step. The receiver can then return them one by one
/// without locking the queue.
#[derive(Default)]
pub(super) struct TakenMessages {
    chunks: VecDeque<Chunk>,
    messages: usize,
    bytes: usize,
    flow_messages: usize,
    emptied: Vec<Messages>,
    pub(super) needs_confirmations: bool,
    /// The flow of the last message, and the bytes of its body and its outline, until it is confirmed.
    unconfirmed: Option<(Arc<Inflow>, usize, u32)>,
}

impl TakenMessages {
    pub(super) fn is_empty(&self) -> bool {
        self.messages == 0 && self.flow_messages == 0
    }

    /// Takes all messages from the queue. Each message still counts towards the mailbox's limits until
    /// [`next`](Self::next) returns it. If the queue is empty, `waker` is woken when a message arrives. Returns whether
    /// the queue is closed.
    pub(super) fn take(&mut self, queue: &Queue, waker: Option<&Waker>) -> bool {
        let mut state = queue.state.lock();
        std::mem::swap(&mut self.chunks, &mut state.chunks);
        (self.messages, self.bytes) = (std::mem::take(&mut state.messages), std::mem::take(&mut state.bytes));
        self.flow_messages = std::mem::take(&mut state.flow_messages);
        queue.set_taken(self.messages, self.bytes);
        let room = MAX_SPARE_CHUNKS.saturating_sub(state.spares.len()).min(self.emptied.len());
        state.spares.extend(self.emptied.drain(..room));
        if let Some(waker) = waker.filter(|_| self.is_empty()) {
            match &mut state.waker {
                Some(waiting) => waiting.clone_from(waker),
                None => state.waker = Some(waker.clone()),
            }
        }
        state.closed
    }

    /// The next message, with its sender.
    pub(super) fn next(&mut self, queue: &Queue) -> Option<(NodeName, Arrived)> {
        loop {
            let chunk = self.chunks.front_mut()?;
            let Some(arrived) = chunk.messages.pop_front() else {
                let emptied = self.chunks.pop_front().map(|chunk| chunk.messages);
                let room = MAX_SPARE_CHUNKS.saturating_sub(self.emptied.len());
                self.emptied.extend(emptied.into_iter().take(room));
                continue;
            };
            if let Some(flow) = &chunk.flow {
                self.flow_messages -= 1;
                let is_skipped = self.needs_confirmations && flow.has_gap();
                if self.needs_confirmations && !is_skipped {
                    self.unconfirmed = Some((flow.clone(), arrived.body.len(), arrived.outline_bytes));
                } else {
                    flow.take(arrived.body.len(), arrived.outline_bytes);
                }
                if is_skipped {
                    continue;
                }
                return Some((chunk.from.clone(), arrived));
            }
            self.messages -= 1;
            self.bytes -= arrived.bytes();
            queue.set_taken(self.messages, self.bytes);
            // Skip calls once the endpoint is shut down, because they can no longer be answered.
            if arrived.reply.is_none() || !queue.has_ended.load(Relaxed) {
                return Some((chunk.from.clone(), arrived));
            }
        }
    }

    pub(super) fn confirm(&mut self, is_decoded: bool) {
        let Some((flow, body_bytes, outline_bytes)) = self.unconfirmed.take() else { return };
        if !is_decoded {
            flow.end_before_gap();
        }
        flow.take(body_bytes, outline_bytes);
    }

    /// Closes the queue when the receiver is dropped. Refuses all calls that the receiver has not yet returned to user
    /// code. Returns the number of unread messages of flows.
    pub(super) fn close(&mut self, queue: &Queue) -> usize {
        let mut state = queue.state.lock();
        state.closed = true;
        (state.messages, state.bytes) = (0, 0);
        state.flows.close();
        let unread = self.flow_messages + state.flow_messages;
        let untaken = std::mem::take(&mut state.chunks);
        drop(state);
        let chunks = std::mem::take(&mut self.chunks).into_iter().chain(untaken);
        for reply in chunks.flat_map(|chunk| chunk.messages).filter_map(|arrived| arrived.reply) {
            reply.refuse(Refused::UnknownMailbox);
        }
        unread
    }
}
