//! Delivers received batches: messages to their mailboxes, and answers to their callers.
//!
//! Consecutive messages in a batch form a *run* if they go to the same mailbox. The messages of a run are delivered
//! together. The answers in a batch are also delivered together. This avoids locking the mailbox, or the table of
//! pending calls, for each message.

use std::sync::Arc;

use tokio::time::Instant;

use super::Peer;
use crate::calls::Delivered;
use crate::compression::Unpacker;
use crate::config::{Compression, MAX_BATCH_MESSAGES};
use crate::error::FrameError;
use crate::flow::{FlowState, Report, Reporter};
use crate::format::Label;
use crate::frame::{self, BATCH_HEADER_BYTES, Frame, Frames, Kind, MAX_JOINED_NAMES, Refused};
use crate::lane_outlines::ReceivedOutlines;
use crate::mailbox::{Answer, Arrived, Caller, GatheredMessages, Mailboxes, Registry, Run};
use crate::message::Body;
use crate::outline::reason_from;
use crate::stats::DropReason;

/// The task that reads the *lane* (the QUIC stream from a peer) yields after decompressing this many bytes. Without
/// this limit, a small input that decompresses to a huge output could block the thread for a long time.
const TURN_BYTES: usize = 1024 * 1024;
/// After this many *deliveries*, the lane's reader finishes the current batch and then yields to other tasks. A message
/// normally counts as one delivery. A message for several mailboxes counts as one, plus one per mailbox.
const TURN_DELIVERIES: usize = 16 * 1024;
/// The maximum number of deliveries per batch. Making this many deliveries takes about 10 ms. A batch that needs more
/// is a protocol error.
const MAX_BATCH_DELIVERIES: usize = MAX_BATCH_MESSAGES as usize + MAX_JOINED_NAMES;
/// The maximum number of answers that are passed to their callers together.
const MAX_GATHERED_ANSWERS: usize = 1024;

pub(super) struct Delivery {
    peer: Arc<Peer>,
    registry: Arc<Registry>,
    lane: u64,
    reporter: Arc<dyn Reporter>,
    outlines: ReceivedOutlines,
    /// The number of an outline whose memory a message in `gathered` already counts, or 0.
    counted_outline: u16,
    /// Messages to one mailbox that are waiting to be delivered. The buffer is reused.
    gathered: GatheredMessages,
    /// Answers that are waiting to be passed to their callers. The buffer is reused.
    answers: Vec<(u64, Answer)>,
    /// The number of deliveries in the current call of `deliver`. `TURN_DELIVERIES` explains how they are counted.
    deliveries: usize,
    /// The arrival time of the current batch.
    now: Instant,
}

/// The result of [`Delivery::deliver`].
pub(super) struct Progress {
    /// The number of bytes that were processed.
    pub(super) bytes: usize,
    /// Whether the delivery stopped to let other tasks run. If so, the input may contain further complete batches.
    pub(super) interrupted: bool,
}

impl Delivery {
    pub(super) fn new(peer: Arc<Peer>, registry: Arc<Registry>, lane: u64) -> Delivery {
        let (gathered, answers) = (GatheredMessages::default(), Vec::new());
        let (outlines, counted_outline) = (ReceivedOutlines::default(), 0);
        Delivery {
            reporter: peer.outbox.reporter(lane),
            peer,
            registry,
            lane,
            outlines,
            counted_outline,
            gathered,
            answers,
            deliveries: 0,
            now: Instant::now(),
        }
    }

    /// Delivers the complete batches in `bytes`. Stops early when it is time to yield to other tasks.
    pub(super) fn deliver(&mut self, bytes: &[u8], unpacker: &mut Unpacker) -> Result<Progress, FrameError> {
        let mut consumed = 0;
        let mut unpacked_bytes = 0;
        self.deliveries = 0;
        while let Some(batch) = frame::next_batch(&bytes[consumed..])? {
            let delivered = self.deliver_batch(batch.frames(unpacker)?);
            self.answer_calls();
            delivered?;
            let raw_bytes = BATCH_HEADER_BYTES + batch.raw_bytes;
            self.peer.stats.received(u64::from(batch.messages), raw_bytes as u64, batch.total_bytes as u64);
            consumed += batch.total_bytes;
            if batch.compression != Compression::None {
                unpacked_bytes += batch.raw_bytes;
            }
            if unpacked_bytes >= TURN_BYTES || self.deliveries >= TURN_DELIVERIES {
                return Ok(Progress { bytes: consumed, interrupted: true });
            }
        }
        Ok(Progress { bytes: consumed, interrupted: false })
    }

    /// Delivers the frames of a batch. A *frame* is a message with its header. If a frame is invalid, the frames before
    /// it are still delivered.
    fn deliver_batch(&mut self, frames: Frames<'_>) -> Result<(), FrameError> {
        let (registry, peer) = (self.registry.clone(), self.peer.clone());
        let mailboxes = registry.mailboxes();
        let mut run = mailboxes.run("", &peer.name);
        let mut result = Ok(());
        let before = self.deliveries;
        self.now = Instant::now();
        for frame in frames {
            result = frame.and_then(|frame| self.deliver_frame(&mailboxes, &mut run, &frame));
            if result.is_ok() && self.deliveries - before > MAX_BATCH_DELIVERIES {
                result = Err(FrameError::Shape("too many messages (each counts once per target mailbox)"));
            }
            if result.is_err() {
                break;
            }
            if self.answers.len() >= MAX_GATHERED_ANSWERS {
                self.answer_calls();
            }
        }
        self.flush_run(&mut run);
        self.gathered.wake();
        result
    }

    fn deliver_frame<'a>(
        &mut self,
        mailboxes: &'a Mailboxes<'_>,
        run: &mut Run<'a>,
        frame: &Frame<'a>,
    ) -> Result<(), FrameError> {
        let head = frame.head;
        self.deliveries += 1;
        self.outlines.receive(frame.tag)?;
        if !frame.tag.outline.is_empty() {
            self.counted_outline = 0;
        }
        match head.kind {
            Kind::Reply => {
                let reply = (Body::copy_from(frame.body), self.outlines.label(frame.tag.number));
                self.answers.push((head.call, Answer::Reply(reply)));
            }
            Kind::Refused if head.type_number == Refused::NotUnderstood as u32 && !frame.body.is_empty() => {
                self.answers.push((head.call, Answer::OtherType(reason_from(frame.body))));
            }
            Kind::Refused => {
                let refused = Refused::from_number(head.type_number);
                self.answers.push((head.call, Answer::Refused(refused)));
            }
            Kind::Cluster => {
                // The peer has announced its cluster. Wake the task that manages the connection. That task closes the
                // connection if this node belongs to a different cluster.
                self.peer.status.lock().cluster = Some(frame::decode_cluster(frame.body)?);
                self.peer.wake_driver.notify_one();
            }
            Kind::Cast => self.gather(mailboxes, run, head.mailbox, frame, None),
            Kind::CastMany => {
                for mailbox in head.mailbox.split(frame::MAILBOX_SEPARATOR) {
                    self.deliveries += 1;
                    self.gather(mailboxes, run, mailbox, frame, None);
                }
            }
            Kind::Call => self.gather(mailboxes, run, head.mailbox, frame, Some(head.call)),
            Kind::OpenFlow => {
                self.peer.outbox.check_unsent_reports()?;
                mailboxes.run(head.mailbox, run.from()).open_flow(head.call, &self.reporter);
            }
            Kind::FlowMessage => self.deliver_in_flow(mailboxes, run, frame)?,
            Kind::FlowReport => {
                let (state, taken_bytes) = (FlowState::from_number(head.type_number), frame::number_u64(frame.body, 0));
                self.peer.flows.report(head.call, Report { state, taken_bytes });
            }
        }
        Ok(())
    }

    fn deliver_in_flow<'a>(
        &mut self,
        mailboxes: &'a Mailboxes<'_>,
        run: &mut Run<'a>,
        frame: &Frame<'a>,
    ) -> Result<(), FrameError> {
        let (mailbox, type_number) = (frame.head.mailbox, frame.head.type_number);
        // The gathered messages were sent earlier, so they go first.
        self.flush_run(run);
        if run.mailbox() != mailbox {
            self.gathered.wake();
            *run = mailboxes.run(mailbox, run.from());
        }
        let (body, label) = (Body::copy_from(frame.body), self.outlines.label(frame.tag.number));
        let arrived = Arrived { type_number, body, label, outline_bytes: 0, reply: None, at: self.now };
        if !run.deliver_in_flow(frame.head.call, arrived, &mut self.gathered)? {
            self.peer.dropped(DropReason::UnknownMailbox, mailbox, 1);
        }
        Ok(())
    }

    /// Adds a message to the current run. If the message is for another mailbox, this first delivers the current run
    /// and starts a new one.
    fn gather<'a>(
        &mut self,
        mailboxes: &'a Mailboxes<'_>,
        run: &mut Run<'a>,
        mailbox: &'a str,
        frame: &Frame<'_>,
        call: Option<u64>,
    ) {
        if run.mailbox() != mailbox {
            self.flush_run(run);
            self.gathered.wake();
            *run = mailboxes.run(mailbox, run.from());
        } else if self.gathered.is_full() {
            self.flush_run(run);
        }
        let (peer, lane, at) = (&self.peer, self.lane, self.now);
        let reply = || call.map(|call| Caller::remote(peer.outbox.clone(), lane, call));
        let (outlines, counted, number) = (&self.outlines, &mut self.counted_outline, frame.tag.number);
        let arrived = || {
            let (body, label) = (Body::copy_from(frame.body), outlines.label(number));
            let outline_bytes = match &label {
                Label::Other(announced) if *counted != number => {
                    *counted = number;
                    (size_of_val(&**announced) + announced.text.len()) as u32
                }
                _ => 0,
            };
            Arrived { type_number: frame.head.type_number, body, label, outline_bytes, reply: reply(), at }
        };
        if let Err(refused) = run.push(&mut self.gathered, arrived) {
            reply().into_iter().for_each(|reply| reply.refuse(refused));
            match call {
                // The caller gets an error, so the log need not have one.
                Some(_) => self.peer.stats.dropped(drop_reason(refused), 1),
                None => self.peer.dropped(drop_reason(refused), mailbox, 1),
            }
        }
    }

    /// Delivers the gathered messages of `run`, without waking the mailbox's receiver yet.
    fn flush_run(&mut self, run: &mut Run<'_>) {
        self.counted_outline = 0;
        if let Some((refused, count)) = run.deliver(&mut self.gathered) {
            self.peer.dropped(drop_reason(refused), run.mailbox(), count);
        }
    }

    /// Passes the gathered answers to their callers, and locks the table of pending calls only once.
    fn answer_calls(&mut self) {
        if self.answers.is_empty() {
            return;
        }
        let mut late = 0;
        let mut wakers = Vec::with_capacity(self.answers.len());
        let mut calls = self.peer.calls.lock();
        for (call, answer) in self.answers.drain(..) {
            match calls.answer(call, answer) {
                Delivered::To(waker) => wakers.extend(waker),
                Delivered::Late => late += 1,
            }
        }
        drop(calls);
        wakers.into_iter().for_each(std::task::Waker::wake);
        self.peer.stats.dropped(DropReason::LateReply, late);
    }
}

fn drop_reason(refused: Refused) -> DropReason {
    match refused {
        Refused::MailboxFull => DropReason::MailboxFull,
        Refused::NotUnderstood => DropReason::Unsendable,
        Refused::UnknownMailbox | Refused::Unanswered => DropReason::UnknownMailbox,
    }
}
