//! The stored formats of a history: an *entry* for each change, and the progress of a rewind.
//!
//! An entry contains the agent as it was before the change. A large state is mostly stored as a patch against the state
//! after the change, which is in the next entry, or in the agent's cell.

use raft_kv::{History, HistoryEntry, RowBatch, Rows};
use rafted_value::{Context, LogTime, Table, decode};

use super::{Cause, Encoded, RowChange, SentEffect, TimerChange};
use crate::agent::message::{AgentCell, Sender};
use crate::agent::patch;
use crate::agent::results::MAX_PATCHED_BYTES;
use crate::agent::timers::Schedule;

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

/// The entries of one agent, in one incarnation of its quota.
pub(crate) struct Entries<'a> {
    history: History<'a>,
    table: &'a Table,
    incarnation: u64,
}

impl<'a> Entries<'a> {
    pub(crate) fn open(context: &Context<'a>, key: &str, incarnation: u64, earliest: LogTime) -> Option<Self> {
        let table = context.table()?;
        Some(Self {
            history: History::open(table, (AgentCell::history_group(key)?, key), earliest),
            table,
            incarnation,
        })
    }

    /// Returns the entries from the id `first` on, each with its id and its stored form.
    pub(crate) fn oldest_first(&self, first: u64) -> impl Iterator<Item = (u64, Entry, HistoryEntry)> {
        let all = self.history.entries(first, u64::MAX).map_while(|found| self.decode(found));
        all.filter(|(_, entry, _)| entry.incarnation == self.incarnation)
    }

    /// Returns the entries from the id `first` up to, but not including, `end`.
    pub(crate) fn newest_first(&self, first: u64, end: u64) -> impl Iterator<Item = (u64, Entry, HistoryEntry)> {
        let all = self.history.entries(first, end).rev().map_while(|found| self.decode(found));
        all.filter(|(_, entry, _)| entry.incarnation == self.incarnation)
    }

    /// Returns the version and the state that the agent had before all changes from the id `first` on.
    pub(crate) fn state_before(&self, first: u64, current: Option<&AgentCell>) -> Option<(u32, Vec<u8>)> {
        let mut chain = Vec::new();
        for (_, Entry { before, .. }, _) in self.oldest_first(first) {
            let is_patch = before.as_ref().is_some_and(|before| before.is_patch);
            chain.push(before);
            if !is_patch {
                break;
            }
        }
        let now = current.and_then(|cell| Some((cell.version, cell.state.clone()?)));
        chain.into_iter().rfold(now, |after, before| self.undo(after, before))
    }

    /// Returns the state before a change, given the state after it.
    pub(crate) fn undo(&self, after: Option<(u32, Vec<u8>)>, before: Option<Before>) -> Option<(u32, Vec<u8>)> {
        let Before { version, state, is_patch, .. } = before?;
        if !is_patch {
            return Some((version, state));
        }
        Some((version, patch::apply(&after?.1, &state, MAX_PATCHED_BYTES)?))
    }

    fn decode(&self, (id, stored): (u64, HistoryEntry)) -> Option<(u64, Entry, HistoryEntry)> {
        Some((id, decode(&stored.bytes).inspect_err(|error| self.table.fail(error)).ok()?, stored))
    }
}
