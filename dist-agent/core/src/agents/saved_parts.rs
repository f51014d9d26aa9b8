//! Reads one *part* of an agent's rows: its collections with its timers, or a part of a backlog. A backup can skip a
//! part that it already has, because **within one agent's key, equal stamps mean equal rows**:
//!
//! - A stamp is a 64-bit hash of the previous stamp and a seed. The seed is a random number of the leader, or comes
//!   from the key's next version. Versions never repeat, even after a move, or if the agent is created again.
//! - Rows are written, trimmed or cleared only by `Rows::store` and `Rows::fill`, and both draw a stamp. Handlers,
//!   timers, conversions, backlogs and rewinds all use these functions. A shard writes no rows for a value whose stamp
//!   and generation stay the same.
//! - An earlier stamp returns only together with its rows: in a restore, or in a rewind to an agent without rows.
//! - A recovery may lose versions, which could then repeat if a clock is wrong. So a backup skips nothing after one.
//!
//! A stamp covers nothing else. States, counters, effects and receipts must always be read.

use std::time::Duration;

use raft_kv::RowBatch;

use super::saved_rows::all_missing_rows;
use super::{Saver, left, malformed, unexpected_answer};
use crate::error::AgentError;
use crate::id::AgentId;
use crate::stored::message::{AgentAnswer, AgentCell};

/// Some rows, and the position of the part's next page.
type Page = (RowBatch, Option<Vec<u8>>);

impl Saver<'_> {
    /// Reads a page of the part with this stamp from a checkpoint. `from` is `None` for the first page. Returns `None`
    /// if the checkpoint is lost.
    pub async fn save_part(
        self,
        checkpoint: u64,
        (key, stamp): (&str, u64),
        from: Option<Vec<u8>>,
        timeout: Duration,
    ) -> Result<Option<Page>, AgentError> {
        let (id, deadline) = (AgentId::from_stored(key)?, rafted_value::deadline_in(timeout));
        let unknown = || malformed(&id, format!("{key} has no rows with the stamp {stamp}: use a stamp of its cell"));
        let from = match from {
            Some(from) => from,
            // The cell in the backup may list the parts in another order, because its effects may be dead letters.
            None => match self.whole_cell(checkpoint, key, timeout).await? {
                Some(AgentAnswer::Cell { cell, .. }) => start_of_part(&cell, stamp).ok_or_else(unknown)?,
                Some(_) => return Err(unexpected_answer()),
                None => return Ok(None),
            },
        };
        match self.save_rows(checkpoint, (key, from), left(deadline)).await? {
            Some((found, ..)) if found != stamp => Err(unknown()),
            page => Ok(page.map(|(_, rows, next)| (rows, within_part(next)))),
        }
    }
}

/// Returns the position at which `AgentCell::saved_page` begins the part with this stamp.
pub(crate) fn start_of_part(saved: &[u8], stamp: u64) -> Option<Vec<u8>> {
    let number = all_missing_rows(saved).iter().position(|(other, _)| *other == stamp)? as u32;
    let has_backlogs = !AgentCell::from_saved(saved).ok()?.backlog_rows().is_empty();
    Some(if has_backlogs { number.to_be_bytes().to_vec() } else { Vec::new() })
}

/// Drops a position that is only the number of the next part. All others have a row's key, with at least 8 bytes.
pub(crate) fn within_part(next: Option<Vec<u8>>) -> Option<Vec<u8>> {
    next.filter(|next| next.len() > size_of::<u32>())
}
