//! The messages that nodes exchange about worker groups.

use std::time::Duration;

use raft_fleet::batched_comm::{Message, Request};
use raft_fleet::rafted_value::messages;

use crate::error::{AskError, NotHappened, UnknownOutcome};
use crate::stop_reason::StopReason;

/// The mailbox for messages to workers.
pub(crate) const GROUPS_MAILBOX: &str = "worker-groups";
/// The mailbox for the reports that other nodes send about their groups. It is separate, so that messages to workers
/// cannot crowd out the reports.
pub(crate) const REPORTS_MAILBOX: &str = "worker-rolls";

messages! {
    /// A message for members of a group. If it is sent as a call, the answer is [`Delivered`]. A one-way message gets
    /// no answer, and is delivered only if the member's inbox has room.
    pub(crate) struct Deliver {
        pub(crate) kind: String,
        pub(crate) group: String,
        pub(crate) to: Recipient,
        /// Whether the sender waits for a reply.
        pub(crate) wants_reply: bool,
        pub(crate) within_ms: u64,
        pub(crate) message: Vec<u8>,
    }

    #[derive(Copy, Eq)]
    pub(crate) enum Recipient {
        /// A member that the receiving node chooses. `by_key` means that the sender chose this node by the message's
        /// key. If `by_key` is false, the receiving node may forward the message to another node.
        Anyone { by_key: bool },
        /// The member with this number. `instance` identifies the process of the receiving node, so the message is
        /// refused if that node has restarted.
        Member { instance: u64, number: u64 },
        Everyone,
    }

    /// The outcome for each member that got the message, with the member's number. For [`Recipient::Anyone`], the
    /// number is 0.
    pub(crate) struct Delivered {
        pub(crate) outcomes: Vec<(u64, Outcome)>,
    }

    pub(crate) enum Outcome {
        /// The encoded reply. It is empty if the sender expects no reply.
        Done(Vec<u8>),
        Failed(String),
        NotHappened(Reason),
        Unknown,
    }

    pub(crate) enum Reason {
        NoWorker,
        Empty,
        Full,
        NotTaken,
        Unreadable(String),
    }

    /// Asks whether a worker has ended for good. If `stop` is set, the worker is stopped first.
    pub(crate) struct AskEnd {
        pub(crate) kind: String,
        pub(crate) group: String,
        pub(crate) instance: u64,
        pub(crate) number: u64,
        pub(crate) stop: bool,
    }

    /// The answer to [`AskEnd`]. `end` is `None` if the worker is still running.
    pub(crate) struct EndReply {
        pub(crate) end: Option<End>,
    }

    pub(crate) enum End {
        Stopped,
        Finished,
        StartFailed(String),
        Failed(String),
        Panicked(String),
        CutOff,
    }

    /// Reports the groups of a node, or what has changed in them.
    pub(crate) struct GroupReport {
        pub(crate) instance: u64,
        /// If set, this is a range of group names, and the report lists all of the node's groups in that range. If a
        /// group falls into the range but is not listed, it is no longer on the node.
        pub(crate) all: Option<Span>,
        pub(crate) groups: Vec<ReportedGroup>,
    }

    /// A range of groups, sorted by kind and name, from `first` (inclusive) to `end` (exclusive). `None` means
    /// unbounded.
    pub(crate) struct Span {
        pub(crate) first: Option<(String, String)>,
        pub(crate) end: Option<(String, String)>,
    }

    pub(crate) struct ReportedGroup {
        pub(crate) kind: String,
        pub(crate) name: String,
        /// `None` if the group is no longer used on the reporting node.
        pub(crate) share: Option<ReportedShare>,
    }

    pub(crate) struct ReportedShare {
        pub(crate) is_made: bool,
        /// The numbers of the members, or `None` if they have not changed since the last report.
        pub(crate) members: Option<Vec<u64>>,
        pub(crate) load: u32,
    }
}

impl Message for Deliver {
    const TYPE: u32 = 1;
}

impl Request for Deliver {
    type Reply = Delivered;
}

impl Message for AskEnd {
    const TYPE: u32 = 2;
}

impl Request for AskEnd {
    type Reply = EndReply;
}

impl Message for GroupReport {
    const TYPE: u32 = 3;
}

impl Outcome {
    /// Converts the outcome into the caller's result. `timeout` is the caller's timeout, and is only used to fill in
    /// the errors.
    pub(crate) fn into_result(self, timeout: Duration) -> Result<Vec<u8>, AskError> {
        Err(AskError::NotHappened(match self {
            Self::Done(reply) => return Ok(reply),
            Self::Failed(why) => return Err(AskError::Failed(why)),
            Self::Unknown => return Err(AskError::Unknown(UnknownOutcome::NoAnswer(timeout))),
            Self::NotHappened(Reason::NoWorker) => NotHappened::NoWorker,
            Self::NotHappened(Reason::Empty) => NotHappened::Empty,
            Self::NotHappened(Reason::Full) => NotHappened::Full(timeout),
            Self::NotHappened(Reason::NotTaken) => NotHappened::NotTaken(timeout),
            Self::NotHappened(Reason::Unreadable(why)) => NotHappened::Unreachable(why),
        }))
    }
}

impl From<AskError> for Outcome {
    fn from(error: AskError) -> Self {
        Self::NotHappened(match error {
            AskError::Failed(why) => return Self::Failed(why),
            AskError::Unknown(_) => return Self::Unknown,
            AskError::NotHappened(NotHappened::NoWorker) => Reason::NoWorker,
            AskError::NotHappened(NotHappened::Empty | NotHappened::NoGroup(_)) => Reason::Empty,
            AskError::NotHappened(NotHappened::Full(_)) => Reason::Full,
            AskError::NotHappened(NotHappened::NotTaken(_)) => Reason::NotTaken,
            AskError::NotHappened(other) => Reason::Unreadable(other.to_string()),
        })
    }
}

impl From<StopReason> for End {
    fn from(ending: StopReason) -> Self {
        match ending {
            StopReason::Finished => Self::Finished,
            StopReason::StartFailed(why) => Self::StartFailed(why),
            StopReason::Failed(why) => Self::Failed(why),
            StopReason::Panicked(why) => Self::Panicked(why),
            StopReason::CutOff => Self::CutOff,
            // Report all other reasons as `Stopped`. They need no variants of their own, because they concern named
            // workers, not group members.
            _ => Self::Stopped,
        }
    }
}

impl From<End> for StopReason {
    fn from(end: End) -> Self {
        match end {
            End::Stopped => Self::Stopped,
            End::Finished => Self::Finished,
            End::StartFailed(why) => Self::StartFailed(why),
            End::Failed(why) => Self::Failed(why),
            End::Panicked(why) => Self::Panicked(why),
            End::CutOff => Self::CutOff,
        }
    }
}
