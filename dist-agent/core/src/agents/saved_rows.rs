//! Saves and restores the rows of agents. A saved cell contains its rows if they are few (`saved_cell.rs`). Otherwise
//! the rows precede the cell, in pages. A restore stages these pages, and the cell then publishes them all at once.

use std::time::Duration;

use raft_kv::{KvError, RowBatch};

use super::saved_versions::check_page;
use super::{Restorer, Saver, malformed, unexpected_answer};
use crate::error::AgentError;
use crate::id::AgentId;
use crate::stored::message::{AgentAnswer, AgentCell, AgentQuery};

/// A restore stages an agent's rows if the agent was absent at most this long ago.
const MAX_AGE_OF_ABSENCE: Duration = Duration::from_secs(5);

/// Returns the stamp and the number of the first rows that must precede this saved cell, if there are any.
pub fn missing_rows(cell: &[u8]) -> Option<(u64, u64)> {
    all_missing_rows(cell).first().copied()
}

/// Like [`missing_rows`], for each part of a backlog and for the collections.
pub fn all_missing_rows(cell: &[u8]) -> Vec<(u64, u64)> {
    let Ok(cell) = AgentCell::from_saved(cell) else { return Vec::new() };
    let parts = cell.backlog_rows().into_iter().chain([&cell.rows]);
    parts.map(|rows| (rows.stamp(), rows.missing())).filter(|(_, count)| *count > 0).collect()
}

/// Rows that must precede a saved cell: a part of a backlog, or all collections.
#[derive(Debug, Clone, Copy)]
pub struct MissingPart {
    /// Stays the same while the rows change, and while the agent's other parts come and go.
    pub number: u64,
    /// Identifies the content of the rows.
    pub stamp: u64,
    /// The number of rows.
    pub count: u64,
}

/// Returns the parts that a saved cell is missing, sorted by number. The collections come last.
pub fn missing_parts(cell: &[u8]) -> Vec<MissingPart> {
    let Ok(cell) = AgentCell::from_saved(cell) else { return Vec::new() };
    let backlogs = cell.backlog_rows().into_iter().map(|rows| (rows.generation().unwrap_or_default(), rows));
    let all = backlogs.chain([(u64::MAX, &cell.rows)]).filter(|(_, rows)| rows.missing() > 0);
    let mut parts =
        Vec::from_iter(all.map(|(number, rows)| MissingPart { number, stamp: rows.stamp(), count: rows.missing() }));
    parts.sort_by_key(|part| part.number);
    parts
}

impl Saver<'_> {
    /// Reads a page of an agent's rows from a checkpoint. Returns their stamp, the page, and the position of the next
    /// page. Returns `None` if the checkpoint is lost.
    pub async fn save_rows(
        self,
        checkpoint: u64,
        (key, from): (&str, Vec<u8>),
        timeout: Duration,
    ) -> Result<Option<(u64, RowBatch, Option<Vec<u8>>)>, AgentError> {
        match self.keyspace.query_at(checkpoint, key, AgentQuery::SavedRows { from }, timeout).await? {
            Some(AgentAnswer::SavedRows(page)) => Ok(Some(*page)),
            Some(_) => Err(unexpected_answer()),
            None => Ok(None),
        }
    }
}

impl Restorer<'_> {
    /// Stages a page of rows, unless the restore will keep the agent.
    pub async fn restore_rows(
        self,
        (key, stamp): (&str, u64),
        rows: RowBatch,
        replace: bool,
        timeout: Duration,
    ) -> Result<(), AgentError> {
        let (id, keyspace) = (AgentId::from_stored(key)?, self.keyspace);
        let module = self.registry.module(id.module()).ok_or_else(|| self.nodes.unknown_module(id.module()))?;
        let current = self.quotas.incarnation(id.quota(), timeout).await?;
        // Only the leader may say that a page is not needed. But a needless page just expires, so any replica may say
        // that the agent is absent. An agent that only a job has created is replaced.
        if !replace
            && !self.registry.jobs.by_agent.contains_key(&id)
            && self.has_cell((key, current), MAX_AGE_OF_ABSENCE, timeout).await?
            && self.has_cell((key, current), Duration::ZERO, timeout).await?
        {
            return Ok(());
        }
        check_page(module, &rows).map_err(|reason| malformed(&id, reason))?;
        Ok(keyspace.stage_rows(key, stamp, rows, timeout).await?)
    }

    /// Whether the agent exists in the incarnation `current` of its quota.
    async fn has_cell(
        self,
        (key, current): (&str, u64),
        max_age: Duration,
        timeout: Duration,
    ) -> Result<bool, AgentError> {
        match self.keyspace.query(key, AgentQuery::Cell).max_age(max_age).timeout(timeout).await {
            Ok(AgentAnswer::Cell { incarnation, .. }) => Ok(incarnation == current),
            Ok(_) | Err(KvError::KeyNotFound { .. }) => Ok(false),
            Err(error) => Err(error.into()),
        }
    }
}
