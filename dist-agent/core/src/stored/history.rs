//! The stored formats of a history: an *entry* for each change, and the progress of a rewind.
//!
//! An entry contains the agent as it was before the change. A large state is mostly stored as a patch against the state
//! after the change, which is in the next entry, or in the agent's cell.

use raft_kv::{RowBatch, Rows};
use rafted_value::LogTime;

use super::sender::Sender;
use super::timers::Schedule;
use crate::caller::TASK_PREFIX;

/// An entry has only the size of a larger command or reply.
pub(crate) const MAX_MESSAGE_BYTES: usize = 64 << 10;

rafted_value::messages! {
    /// The kind of a [`Change`](crate::agents::history::Change).
    #[derive(Copy, Eq)]
    #[non_exhaustive]
    pub enum Cause {
        /// A handler has run a command.
        Command,
        /// A timer has fired.
        Timer,
        /// The agent was deleted because it was idle.
        Expiry,
        /// A request has deleted the agent.
        End,
        /// The agent was restored from a backup.
        Restore,
        /// The agent was rewound to this time.
        Rewind(LogTime),
        /// `ctl convert` has converted data of the agent to a newer version.
        Conversion,
        /// The agent has forgotten all earlier changes.
        Forget,
    }

    /// A state, command, reply or row, as it is stored.
    #[non_exhaustive]
    pub struct Encoded {
        /// The version of the module that has encoded the value.
        pub version: u32,
        /// The size of the value in bytes.
        pub size: u32,
        /// The value; `None` if it is too large to be shown.
        pub bytes: Option<Vec<u8>>,
    }

    /// An effect in a [`Change`](crate::agents::history::Change).
    #[non_exhaustive]
    pub struct SentEffect {
        /// The agent or sink, as in lists of waiting effects.
        pub target: String,
        /// Whether the target is a sink.
        pub is_for_sink: bool,
        /// The command for the agent, or the bytes for the sink.
        pub content: Encoded,
    }

    /// A timer in a [`Change`](crate::agents::history::Change).
    #[non_exhaustive]
    pub struct TimerChange {
        /// The timer's name. It is empty for the timeout of an agent on the trait.
        pub name: String,
        /// When the timer was due before the change.
        pub before: Option<LogTime>,
        /// When the timer is due after the change.
        pub after: Option<LogTime>,
    }

    /// A row that a change has written or deleted.
    pub struct RowChange {
        /// The stored name of the collection.
        pub collection: String,
        pub key: Vec<u8>,
        pub before: Option<Encoded>,
        pub after: Option<Encoded>,
    }

    /// The result of a rewind of one agent.
    #[derive(Copy, Eq)]
    pub enum Rewound {
        /// The agent is rewound.
        Done,
        /// The rewind continues automatically. Repeat the request to wait for its end.
        Running,
        /// The agent has not changed since the time.
        Unchanged,
        /// The agent was skipped, because it has changed since the plan.
        Changed,
        /// The agent was skipped, because it has sent or received effects since the time.
        HasEffects,
    }
}

rafted_value::messages! {
    /// The reason for a change. A decided command carries it to the replicas.
    pub struct Reason {
        pub(crate) cause: Cause,
        /// `Some(None)` stands for Rust code.
        pub(crate) sender: Option<Option<Box<Sender>>>,
        pub(crate) command: Option<Encoded>,
        /// Whether the command is an effect, or a sink's answer.
        pub(crate) is_effect: bool,
    }

    pub(crate) struct Entry {
        pub(crate) incarnation: u64,
        pub(crate) reason: Reason,
        pub(crate) reply: Option<Encoded>,
        /// `None` if the agent did not exist.
        pub(crate) before: Option<Before>,
        pub(crate) details: Option<Box<Details>>,
    }

    pub(crate) struct Before {
        pub(crate) version: u32,
        pub(crate) form: u32,
        pub(crate) tick_millis: u64,
        pub(crate) schedule: Schedule,
        pub(crate) state: Vec<u8>,
        pub(crate) is_patch: bool,
        pub(crate) rows: Rows,
    }

    /// The parts of an entry that many changes do not need.
    #[derive(Default)]
    pub(crate) struct Details {
        pub(crate) effects: Vec<SentEffect>,
        pub(crate) timers: Vec<TimerChange>,
        /// The names of the timers that have fired.
        pub(crate) fired: Vec<String>,
        pub(crate) collections: Vec<(String, u64, u64)>,
        pub(crate) rows: Vec<RowChange>,
        pub(crate) more_rows: u64,
        /// The former values of the rows that were written one by one.
        pub(crate) undo: RowBatch,
    }

    /// Asks to undo the changes after the time `to`, provided that `newest` is still the id of the last change.
    #[derive(Copy, Eq)]
    pub struct RewindRequest {
        pub(crate) incarnation: u64,
        pub(crate) to: LogTime,
        pub(crate) newest: u64,
    }

    /// Work that is stored in an agent's cell.
    pub(crate) enum Task {
        Rewind(Box<Rewinding>),
        /// A handler has erased the agent. The same command ends this task.
        Erase,
        /// A rewind that also brings back the timers that have fired.
        RewindAndRefire(Box<Rewinding>),
        /// The agent forgets its past. The same command ends this task.
        Forget,
    }

    pub(crate) struct Rewinding {
        pub(crate) request: RewindRequest,
        /// The rows that the agent will have. `None` if it keeps its rows.
        pub(crate) draft: Option<Rows>,
        pub(crate) stage: Stage,
        /// Whether a timer that was pending at the earlier time has fired since.
        pub(crate) has_fired: bool,
        /// Unless a request takes the next step first, the agent's timeout takes it at this time.
        pub(crate) next_step: LogTime,
    }

    pub(crate) enum Stage {
        /// Copies the rows from this position on.
        Copying(Vec<u8>),
        /// Undoes the entries below this id, the newest first.
        Undoing(u64),
        /// Searches the entries from this id on for timers that have fired.
        Timers(u64),
        Complete,
    }
}

impl Reason {
    /// Whether a running call of a sink has sent text to the listeners. The leader omits the command in this case.
    pub(crate) fn is_stream(&self) -> bool {
        let sender = self.sender.as_ref().and_then(|sender| sender.as_deref());
        self.command.is_none() && matches!(sender, Some(Sender::Sink { answers: None, .. }))
    }

    /// Whether a task has sent the command. It is then a part of another agent's effect.
    pub(crate) fn is_from_task(&self) -> bool {
        let sender = self.sender.as_ref().and_then(|sender| sender.as_deref());
        matches!(sender, Some(Sender::Client { name: Some(name), .. }) if name.starts_with(TASK_PREFIX))
    }
}

impl From<Cause> for Reason {
    fn from(cause: Cause) -> Self {
        Self { cause, sender: None, command: None, is_effect: false }
    }
}

impl Encoded {
    pub(crate) fn new(version: u32, bytes: &[u8], max_bytes: usize) -> Self {
        let size = u32::try_from(bytes.len()).unwrap_or(u32::MAX);
        Self { version, size, bytes: (bytes.len() <= max_bytes).then(|| bytes.to_vec()) }
    }
}
