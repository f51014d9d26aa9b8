//! Errors that say whether a worker may have handled the message.

use std::fmt;

use std::time::Duration;

use checked_locks::Mutex;

/// Why a request got no reply.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum AskError {
    /// No worker received the message, and none will. It is safe to send the message again.
    #[error("no worker handled the message: {0}")]
    NotHappened(NotHappened),
    /// A worker may have received the message. The outcome is unknown.
    #[error("a worker may or may not have handled the message: {0}")]
    Unknown(UnknownOutcome),
    /// A worker received the message but sent no reply, because the worker either failed or dropped the message. The
    /// string gives the reason.
    #[error("a worker received the message but sent no reply: {0}")]
    Failed(String),
}

impl AskError {
    /// Whether it is certain that no worker received the message. If so, it is safe to send the message again.
    pub fn is_not_happened(&self) -> bool {
        matches!(self, Self::NotHappened(_))
    }

    /// Whether it is unknown if a worker has handled the message.
    pub fn is_unknown(&self) -> bool {
        matches!(self, Self::Unknown(_))
    }
}

/// Why a message reached no worker.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum NotHappened {
    /// The worker has stopped for good.
    #[error("the worker has stopped for good: send to its group, or start a new one")]
    NoWorker,
    /// The group exists, but currently has no members.
    #[error(
        "the group has no members: unless it was shut down, add members with `resize` or `join`, or allow more \
         restarts with `restart`"
    )]
    Empty,
    /// The group still did not exist after this timeout. A group exists once a process has created it or a worker has
    /// joined it.
    #[error("the group was not made or joined within {0:?}: check its name and its kind, and call `make_group` first")]
    NoGroup(Duration),
    /// The inbox had no room within this time.
    #[error("the inbox was full for {0:?}: try later, raise `inbox` or `timeout`, or add members")]
    Full(Duration),
    /// The message waited in the inbox for this long. No worker took it, so it was withdrawn.
    #[error("no worker was free to take the message within {0:?}: try later, raise `timeout`, or add members")]
    NotTaken(Duration),
    /// The message was for another node, which did not get it or could not read it.
    #[error("no other node could take the message: {0}")]
    Unreachable(String),
    /// This node cannot reach the cluster, and the worker belongs to a consistent registry. A registry is a set of
    /// named workers. A consistent registry never has two workers with the same name. To guarantee this, it serves
    /// requests only on nodes that can reach the cluster.
    #[error(
        "this node cannot reach the cluster, which has to confirm where the worker runs: try later, or on another node"
    )]
    CutOff,
}

/// Why the outcome of a message is unknown.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum UnknownOutcome {
    /// No reply came within this time. A worker may have taken the message.
    #[error("there was no reply within {0:?}")]
    NoAnswer(Duration),
    /// The message was sent to another node, and a reply can no longer arrive.
    #[error("the worker's node may have received the message: {0}")]
    Lost(String),
    /// The process, or the worker's runtime, is shutting down.
    #[error("the worker's runtime is ending")]
    ProcessEnds,
}

/// A message that was not delivered. [`TellError::into_message`] returns it.
#[derive(thiserror::Error)]
#[error("the message was not delivered: {why}")]
pub struct TellError<M> {
    /// The reason.
    pub why: NotHappened,
    // The mutex makes this type `Sync` even if `M` is not, so that `?` can convert it to
    // `Box<dyn Error + Send + Sync>`.
    message: Mutex<M>,
}

// Programs may rely on `TellError` having these traits. They must be implemented by hand, because `parking_lot`'s
// mutex, unlike `std`'s, does not implement them.
impl<M> std::panic::UnwindSafe for TellError<M> {}
impl<M> std::panic::RefUnwindSafe for TellError<M> {}

impl<M> TellError<M> {
    pub(crate) fn new(why: NotHappened, message: M) -> Self {
        Self { why, message: Mutex::new(message) }
    }

    /// Returns the message, so that you can send it elsewhere or clean it up.
    pub fn into_message(self) -> M {
        self.message.into_inner()
    }
}

impl<M> fmt::Debug for TellError<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TellError").field("why", &self.why).finish_non_exhaustive()
    }
}

/// Why a group was not made, or did not get the requested size.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum GroupError {
    /// A group of this name and kind already exists.
    #[error("the group {0:?} already exists: get it with `group`, or stop it first with `Group::shutdown`")]
    AlreadyMade(String),
    /// The group has both `by_key` and a range of sizes.
    #[error(
        "the group {0:?} has `by_key` and a range of sizes, so its load would move keys away from the members that \
         have their state: give `run` one number"
    )]
    KeysWithRange(String),
    /// None of the new members started.
    #[error("no new member of the group {group:?} started: {why}")]
    StartFailed {
        /// The group's name.
        group: String,
        /// The error of one of the new members.
        why: String,
    },
    /// The group was made without a call to the builder's `run` method. So it has no arguments with which to start
    /// members. It only gets members when existing workers join it.
    #[error("the group {0:?} cannot start members: make it with `make_group(..).run(args, count)`")]
    NothingToRun(String),
    /// `Workers::shutdown` was called.
    #[error("the group {0:?} cannot start members, because its `Workers` are shut down: make new `Workers`")]
    ShutDown(String),
}
