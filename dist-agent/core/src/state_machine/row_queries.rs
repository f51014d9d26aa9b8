//! Answers the queries that read an agent's rows without running its code.

use std::ops::Bound::{Excluded, Unbounded};

use raft_kv::{RowBatch, fingerprint};
use rafted_value::Context;

use crate::stored::message::{AgentAnswer, AgentCell, MAX_RESTORED_BYTES, MAX_SENT_BYTES, RowsQuery};

/// Rows are added to a page until it has this size.
const PAGE_BYTES: usize = 512 << 10;

/// If an agent's rows need at most this much memory, its saved cell contains them.
const MAX_INCLUDED_BYTES: u64 = 256 << 10;

impl AgentCell {
    pub(super) fn saved(&self, context: &Context<'_>, key: &str) -> AgentAnswer {
        match self.saved_whole(context, key) {
            Ok(cell) if cell.len() > MAX_SENT_BYTES => AgentAnswer::Failed(format!(
                "the agent has {} bytes, and at most {MAX_SENT_BYTES} can be sent between nodes",
                cell.len()
            )),
            Ok(cell) => AgentAnswer::Cell { incarnation: self.activation.incarnation, cell },
            Err(reason) => AgentAnswer::Failed(reason),
        }
    }

    pub(super) fn saved_part(&self, context: &Context<'_>, key: &str, offset: u64) -> AgentAnswer {
        self.saved_whole(context, key).map_or_else(AgentAnswer::Failed, |mut whole| {
            whole.extend(fingerprint(&whole).to_le_bytes());
            let part = whole.get(offset as usize..).and_then(|rest| rest.chunks(MAX_SENT_BYTES).next());
            AgentAnswer::Cell { incarnation: self.activation.incarnation, cell: part.unwrap_or_default().to_vec() }
        })
    }

    /// Encodes the agent for a backup.
    pub fn saved_whole(&self, context: &Context<'_>, key: &str) -> Result<Vec<u8>, String> {
        let max_bytes = self.max_included_bytes();
        let mut saved = Self { rows: self.rows.saved(context, key, max_bytes), ..self.clone() };
        saved.backlog_rows_mut().into_iter().for_each(|rows| *rows = rows.saved(context, key, max_bytes));
        let cell = saved.into_saved().map_err(|error| error.to_string())?;
        match cell.len() {
            ..=MAX_RESTORED_BYTES => Ok(cell),
            bytes => Err(format!("the agent has {bytes} bytes, and at most {MAX_RESTORED_BYTES} can be saved")),
        }
    }

    pub(super) fn saved_rows(&self, context: &Context<'_>, key: &str, from: &[u8]) -> AgentAnswer {
        AgentAnswer::SavedRows(Box::new(self.saved_page(context, key, from, PAGE_BYTES)))
    }

    /// Reads rows that the saved cell lacks. Returns their stamp, a page, and the position of the next page. If there
    /// are backlogs, their parts precede the collections, and a position begins with the number of its part.
    pub fn saved_page(
        &self,
        context: &Context<'_>,
        key: &str,
        from: &[u8],
        page_bytes: usize,
    ) -> (u64, RowBatch, Option<Vec<u8>>) {
        let (mut parts, max_bytes) = (self.backlog_rows(), self.max_included_bytes());
        if parts.is_empty() {
            let (page, next) = self.rows.page(context, key, from, page_bytes);
            return (self.rows.stamp(), page, next);
        }
        parts.push(&self.rows);
        parts.retain(|rows| rows.memory_bytes() > max_bytes);
        let (at, from) = from.split_first_chunk::<4>().map_or((0, from), |(at, from)| (u32::from_be_bytes(*at), from));
        let Some(rows) = parts.get(at as usize) else { return Default::default() };
        let (page, next) = rows.page(context, key, from, page_bytes);
        let next = match next {
            Some(next) => Some([&at.to_be_bytes()[..], &next[..]].concat()),
            None => (at as usize + 1 < parts.len()).then(|| (at + 1).to_be_bytes().to_vec()),
        };
        (rows.stamp(), page, next)
    }

    /// The collections and each part of a backlog get an equal share of [`MAX_INCLUDED_BYTES`].
    fn max_included_bytes(&self) -> u64 {
        MAX_INCLUDED_BYTES / (self.backlog_rows().len() as u64 + 1)
    }

    pub(super) fn page(&self, context: &Context<'_>, key: &str, query: &RowsQuery) -> AgentAnswer {
        let (collection, after) =
            (self.rows.open(context, key, &query.collection), query.after.as_deref().map_or(Unbounded, Excluded));
        let mut found =
            if query.is_reverse { collection.range(Unbounded, after) } else { collection.range(after, Unbounded) };
        let (mut rows, mut bytes) = (Vec::new(), 0);
        while let Some((key, value)) = if query.is_reverse { found.next_back() } else { found.next() } {
            if rows.len() >= query.limit as usize || bytes >= PAGE_BYTES {
                return AgentAnswer::Rows { rows, more: true };
            }
            bytes += key.len() + value.len();
            rows.push((key, value.to_vec()));
        }
        AgentAnswer::Rows { rows, more: false }
    }
}
