//! Reads the entries of an agent's history, and rebuilds its earlier states from them.

use raft_kv::{HistoryEntry, HistoryReader, time_of_version};
use rafted_value::{Context, LogTime, Table, decode};

use crate::stored::history::{Before, Cause, Entry};
use crate::stored::message::AgentCell;
use crate::stored::patch::{self, MAX_PATCHED_BYTES};

/// The entries of one agent, in one incarnation of its quota.
pub(crate) struct Entries<'a> {
    history: HistoryReader<'a>,
    table: &'a Table,
    incarnation: u64,
}

impl<'a> Entries<'a> {
    pub(crate) fn open(context: &Context<'a>, key: &str, incarnation: u64, earliest: LogTime) -> Option<Self> {
        let table = context.table()?;
        Some(Self {
            history: HistoryReader::open(table, (AgentCell::history_group(key)?, key), earliest),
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

    /// If the agent has forgotten its past, returns the id of the entry that says so. Until the erasure has ended,
    /// forgotten entries from the same millisecond may precede it.
    pub(crate) fn forgotten_before(&self) -> Option<u64> {
        let time = time_of_version(self.oldest_first(0).next()?.0);
        let oldest = self.oldest_first(0).take_while(|(id, ..)| time_of_version(*id) == time);
        oldest.filter(|(_, entry, _)| entry.reason.cause == Cause::Forget).last().map(|(id, ..)| id)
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
