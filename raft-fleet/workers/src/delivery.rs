//! The types and the outcome of a message that is sent to another node.

use raft_fleet::batched_comm::Wire;
use raft_fleet::batched_comm::formats::{Format, describe};

use crate::error::{AskError, NotHappened};
use crate::undelivered::UndeliveredQueue;
use crate::wire::read;
use crate::worker::Worker;
use crate::worker::core::Delivered;

/// The types on which a sender and a worker must agree. The reply is among them, so that a request is refused before
/// it has any effect.
pub(crate) fn message_types<W: Worker<Message: Wire, Reply: Wire>>() -> &'static Format {
    Format::carried::<(W::Message, W::Reply)>(|| {
        vec![("message", describe::<W::Message>()), ("reply", describe::<W::Reply>())]
    })
}

/// The types on which the nodes of a registry must agree, because they pass them on with the names. Messages are
/// compared separately, so that nodes with different messages still agree on the worker of each name.
pub(crate) fn registry_types<W: Worker<Args: Wire, State: Wire>>() -> &'static Format {
    Format::carried::<W>(|| vec![("arguments", describe::<W::Args>()), ("state", describe::<W::State>())])
}

/// Returns the error for a message that could not be sent to another node, or that the other node could not decode.
pub(crate) fn unreachable(why: impl ToString) -> AskError {
    AskError::NotHappened(NotHappened::Unreachable(why.to_string()))
}

/// Converts the answer of the other node into the outcome for the sender. A `tell` is a message that expects no reply.
/// If it is unknown whether a `tell` arrived, the sender gets `Ok`, and the message is put into `undelivered_queue`,
/// where the application can read it.
pub(crate) fn outcome<W: Worker<Reply: Wire>>(
    answer: Result<Vec<u8>, AskError>,
    message: impl FnOnce() -> Option<W::Message>,
    wants_reply: bool,
    undelivered_queue: &UndeliveredQueue,
) -> Delivered<W> {
    match answer {
        Ok(reply) if wants_reply => read(&reply).map(Some).map_err(|why| (AskError::Failed(why), None)),
        Err(error) if wants_reply || error.is_not_happened() => Err((error, message())),
        Err(error) => {
            undelivered_queue.put(W::KIND, error.to_string(), message());
            Ok(None)
        }
        Ok(_) => Ok(None),
    }
}
