//! Answers *calls*, which are requests that wait for an answer. The caller may be on this node or on another node.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use checked_locks::Mutex;
use tokio::sync::oneshot;
use versioned_types::Wire;

use crate::content::{Content, Raw, Typed, labelled_body, reply_format};
use crate::error::SendError;
use crate::format::{Format, Label};
use crate::frame::{Head, Kind, Refused};
use crate::message::Body;
use crate::name::NodeName;
use crate::outbox::{MessageClass, Outbox, PendingReply, PushError};
use crate::stats::DropReason;

/// A handle for answering a call. If the handle is dropped unused, the caller gets
/// [`CallError::Unanswered`](crate::error::CallError::Unanswered).
pub struct ReplyHandle {
    caller: Caller,
    /// Whether the call has a label. Otherwise the caller expects a plain archive.
    is_labelled: bool,
    /// Whether the receiver has got the call's content, and so may have handled it.
    was_read: AtomicBool,
    decoded: Mutex<Decoded>,
}

/// The result of decoding a call, as far as it affects the answer.
enum Decoded {
    Plainly,
    /// The call has this format, which converts the reply.
    As(&'static Format),
    /// The call's type was refused for this reason.
    Refused(String),
}

/// The sender of a call. If this is dropped without an answer, the call is refused as unanswered.
pub(crate) struct Caller {
    /// The route to the caller; `None` once the call is answered.
    route: Option<Route>,
}

enum Route {
    Remote { outbox: PendingReply, lane: u64, call: u64 },
    Local { caller: oneshot::Sender<Answer>, node: NodeName, max_bytes: usize },
}

/// The outcome of a call, as its caller gets it.
#[derive(Debug)]
pub(crate) enum Answer {
    Reply((Body, Label)),
    /// The receiver has refused the call's type, for this reason.
    OtherType(String),
    Refused(Refused),
    /// The request was not sent.
    NotSent,
    /// The connection was lost.
    Lost,
    /// There was no answer in time.
    Expired,
}

impl ReplyHandle {
    pub(super) fn new(caller: Caller, label: &Label) -> ReplyHandle {
        let (is_labelled, decoded) = (!matches!(label, Label::Unknown), Mutex::new(Decoded::Plainly));
        ReplyHandle { caller, is_labelled, was_read: AtomicBool::new(false), decoded }
    }

    /// Answers the call. This never waits.
    ///
    /// # Errors
    /// The errors of [`Incoming::reply`](crate::Incoming::reply).
    pub fn reply<R: Wire>(mut self, answer: &R) -> Result<(), SendError> {
        let content = self.typed(answer);
        self.caller.answer(&content)
    }

    /// Answers the call with bytes. This never waits.
    ///
    /// # Errors
    /// The errors of [`Incoming::reply`](crate::Incoming::reply).
    pub fn reply_bytes(mut self, answer: &[u8]) -> Result<(), SendError> {
        self.caller.answer(&Raw(answer))
    }

    /// Answers the call, and waits for room if the send queue to the caller is full. If you drop the returned future
    /// before it completes, the caller gets [`CallError::Unanswered`](crate::error::CallError::Unanswered).
    ///
    /// # Errors
    /// The errors of [`Incoming::reply_waiting`](crate::Incoming::reply_waiting).
    pub async fn reply_waiting<R: Wire>(mut self, answer: &R) -> Result<(), SendError> {
        let content = self.typed(answer);
        self.caller.answer_waiting(&content).await
    }

    /// Answers the call with bytes, and waits for room if the send queue to the caller is full.
    ///
    /// # Errors
    /// The errors of [`Incoming::reply_waiting`](crate::Incoming::reply_waiting).
    pub async fn reply_bytes_waiting(mut self, answer: &[u8]) -> Result<(), SendError> {
        self.caller.answer_waiting(&Raw(answer)).await
    }

    fn typed<'a, R: Wire>(&mut self, value: &'a R) -> Typed<'a, R> {
        let request = if let Decoded::As(format) = self.decoded.get_mut() { Some(*format) } else { None };
        Typed { value, format: reply_format::<R>(request), may_label: self.is_labelled }
    }

    #[inline]
    pub(super) fn note_read(&self) {
        self.was_read.store(true, Relaxed);
    }

    pub(super) fn note_format(&self, format: &'static Format) {
        self.note_read();
        if format.reply.is_some() {
            *self.decoded.lock() = Decoded::As(format);
        }
    }

    pub(super) fn note_refusal(&self, reason: &str) {
        if !self.was_read.load(Relaxed) {
            *self.decoded.lock() = Decoded::Refused(reason.to_owned());
        }
    }

    /// Refuses a call that could not be decoded.
    pub(crate) fn not_understood(&mut self) {
        let reason = if let Decoded::Refused(reason) = self.decoded.get_mut() { reason.as_str() } else { "" };
        self.caller.refuse_with(Refused::NotUnderstood, reason);
    }
}

impl Drop for ReplyHandle {
    fn drop(&mut self) {
        if matches!(self.decoded.get_mut(), Decoded::Refused(_)) && !*self.was_read.get_mut() {
            self.not_understood();
        }
    }
}

impl Caller {
    pub(crate) fn remote(outbox: Arc<Outbox>, lane: u64, call: u64) -> Caller {
        Caller { route: Some(Route::Remote { outbox: PendingReply::new(outbox, lane), lane, call }) }
    }

    /// A caller on this node. `max_bytes` is the maximum size of the answer. Answers to callers on other
    /// nodes have the same limit, so code that works locally also works between nodes.
    pub(crate) fn local(node: NodeName, caller: oneshot::Sender<Answer>, max_bytes: usize) -> Caller {
        Caller { route: Some(Route::Local { caller, node, max_bytes }) }
    }

    async fn answer_waiting(&mut self, content: &dyn Content) -> Result<(), SendError> {
        let Some(Route::Remote { outbox, lane, call }) = &self.route else {
            return self.answer(content);
        };
        let head = Head { kind: Kind::Reply, mailbox: "", type_number: 0, call: *call };
        let pushed = outbox.push_waiting(&head, MessageClass::Answer { lane: *lane }, content).await;
        // On an error, `self.route` stays set, so dropping `self` sends a refusal to the caller.
        pushed.map_err(|error| dropped_answer(outbox, error))?;
        self.route = None;
        Ok(())
    }

    fn answer(&mut self, content: &dyn Content) -> Result<(), SendError> {
        // On an error, `self.route` stays set, so dropping `self` sends a refusal to the caller.
        match &self.route {
            Some(Route::Remote { outbox, lane, call }) => {
                let head = Head { kind: Kind::Reply, mailbox: "", type_number: 0, call: *call };
                let class = MessageClass::Answer { lane: *lane };
                outbox.push(&head, class, content).map_err(|error| dropped_answer(outbox, error))?;
            }
            Some(Route::Local { max_bytes, .. }) => {
                let (body, label) = labelled_body(content, *max_bytes)?;
                if body.len() > *max_bytes {
                    return Err(SendError::TooLarge { given_bytes: body.len(), max_bytes: *max_bytes });
                }
                let answer = Answer::Reply((body, label));
                if let Some(Route::Local { caller, node, .. }) = self.route.take() {
                    caller.send(answer).map_err(|_| SendError::NotConnected { peer: node, last_error: None })?;
                }
            }
            None => {}
        }
        self.route = None;
        Ok(())
    }

    /// Refuses the call: the caller gets the reason `refused` instead of an answer.
    pub(crate) fn refuse(mut self, refused: Refused) {
        self.refuse_with(refused, "");
    }

    /// `text` is empty, or explains why the call's type is refused. If the refusal cannot be sent, the call times out.
    fn refuse_with(&mut self, refused: Refused, text: &str) {
        match self.route.take() {
            Some(Route::Remote { outbox, lane, call }) => {
                let head = Head { kind: Kind::Refused, mailbox: "", type_number: refused as u32, call };
                // The text needs room among the answers, because only the number of refusals is limited.
                if text.is_empty() || outbox.push(&head, MessageClass::Answer { lane }, &Raw(text)).is_err() {
                    let _ = outbox.push(&head, MessageClass::Refusal { lane }, &Raw(""));
                }
            }
            Some(Route::Local { caller, .. }) => {
                let answer = if text.is_empty() { Answer::Refused(refused) } else { Answer::OtherType(text.into()) };
                let _ = caller.send(answer);
            }
            None => {}
        }
    }
}

/// Logs why an answer was dropped, because servers usually ignore the error, and the caller does not get the reason.
fn dropped_answer(outbox: &Outbox, error: PushError) -> SendError {
    let error = outbox.send_error(error);
    if !matches!(error, SendError::NotConnected { .. }) {
        outbox.drop_log.add(DropReason::of(&error), "", 1);
    }
    error
}

impl Drop for Caller {
    fn drop(&mut self) {
        self.refuse_with(Refused::Unanswered, "");
    }
}

impl fmt::Debug for Caller {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Caller")
    }
}

impl fmt::Debug for ReplyHandle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ReplyHandle")
    }
}
