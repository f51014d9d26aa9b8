//! Answers the queries that read an agent's rows without running its code.

use std::ops::Bound::{Excluded, Unbounded};

use rafted_value::Context;

use crate::stored::message::{AgentAnswer, AgentCell, MAX_SENT_BYTES, RowsQuery};

/// Rows are added to a page until it has this size.
const PAGE_BYTES: usize = 512 << 10;

/// If an agent's rows need at most this much memory, its saved cell contains them.
const MAX_INCLUDED_BYTES: u64 = 256 << 10;

impl AgentCell {
    pub(super) fn saved(&self, context: &Context<'_>, key: &str) -> AgentAnswer {
        match (Self { rows: self.rows.saved(context, key, MAX_INCLUDED_BYTES), ..self.clone() }).into_saved() {
            Ok(cell) if cell.len() > MAX_SENT_BYTES => AgentAnswer::Failed(format!(
                "the agent has {} bytes, and at most {MAX_SENT_BYTES} can be sent between nodes",
                cell.len()
            )),
            Ok(cell) => AgentAnswer::Cell { incarnation: self.activation.incarnation, cell },
            Err(error) => AgentAnswer::Failed(error.to_string()),
        }
    }

    pub(super) fn saved_rows(&self, context: &Context<'_>, key: &str, from: &[u8]) -> AgentAnswer {
        let (page, next) = self.rows.page(context, key, from, PAGE_BYTES);
        AgentAnswer::SavedRows(Box::new((self.rows.stamp(), page, next)))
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
