//! The messages between nodes about one registry. A *token* is a fencing number, which increases with each start of a
//! worker.

use std::time::Duration;

use raft_fleet::batched_comm::{Message, Request};
use raft_fleet::rafted_value::messages;

use crate::error::{AskError, NotHappened, UnknownOutcome};
use crate::names::call::{Answer, Call};
use crate::names::run::ProcessId;

messages! {
    /// A call to a node's directory, which is its table of names. The call is made either by another node's directory,
    /// or on behalf of a user's request about a name.
    pub(crate) struct DirectoryCall {
        pub(crate) from: ProcessId,
        /// The greatest token that the sender has seen.
        pub(crate) clock: u64,
        pub(crate) call: Call,
    }

    pub(crate) struct DirectoryAnswer {
        /// The greatest token that the answering node has seen.
        pub(crate) clock: u64,
        pub(crate) answer: Answer,
    }

    /// A message for the worker that has this name.
    pub(crate) struct MessageByName {
        pub(crate) name: String,
        /// Whether the sender waits for a reply.
        pub(crate) wants_reply: bool,
        pub(crate) within_ms: u64,
        pub(crate) message: Vec<u8>,
    }

    /// The state of a worker that ends because it has lost a name conflict.
    pub(crate) struct HandedOverState {
        pub(crate) name: String,
        pub(crate) state: Vec<u8>,
    }

    /// Whether the winner of the name conflict has received the state.
    #[derive(Copy)]
    pub(crate) struct Taken(pub(crate) bool);

    /// A call without an effect. It shows whether the receiver refuses the sender's types.
    pub(crate) struct CompareTypes;

    pub(crate) enum MessageOutcome {
        /// The encoded reply. It is empty if the sender expects no reply.
        Done(Vec<u8>),
        /// Not delivered, because the worker is not, or no longer, on this node.
        NotHere,
        /// Not delivered, because the inbox or the node had no room for the message.
        Full,
        /// Not delivered, because the timeout expired before the worker took the message.
        NotTaken,
        Unreadable(String),
        Failed(String),
        Unknown,
    }
}

impl Message for DirectoryCall {
    const TYPE: u32 = 1;
}

impl Request for DirectoryCall {
    type Reply = DirectoryAnswer;
}

impl Message for HandedOverState {
    const TYPE: u32 = 3;
}

impl Request for HandedOverState {
    type Reply = Taken;
}

impl Message for MessageByName {
    const TYPE: u32 = 2;
}

impl Request for MessageByName {
    type Reply = MessageOutcome;
}

impl Message for CompareTypes {
    const TYPE: u32 = 4;
}

impl Request for CompareTypes {
    type Reply = ();
}

impl MessageOutcome {
    /// Converts the outcome into the caller's result. `timeout` is the caller's timeout, which the errors include.
    pub(crate) fn into_result(self, timeout: Duration) -> Result<Vec<u8>, AskError> {
        Err(AskError::NotHappened(match self {
            Self::Done(reply) => return Ok(reply),
            Self::Failed(why) => return Err(AskError::Failed(why)),
            Self::Unknown => return Err(AskError::Unknown(UnknownOutcome::NoAnswer(timeout))),
            Self::NotHere => NotHappened::NoWorker,
            Self::Full => NotHappened::Full(timeout),
            Self::NotTaken => NotHappened::NotTaken(timeout),
            Self::Unreadable(why) => NotHappened::Unreachable(why),
        }))
    }
}

impl From<AskError> for MessageOutcome {
    fn from(error: AskError) -> Self {
        match error {
            AskError::NotHappened(NotHappened::Full(_)) => Self::Full,
            AskError::NotHappened(NotHappened::NotTaken(_)) => Self::NotTaken,
            AskError::NotHappened(_) => Self::NotHere,
            AskError::Failed(why) => Self::Failed(why),
            AskError::Unknown(_) => Self::Unknown,
        }
    }
}
