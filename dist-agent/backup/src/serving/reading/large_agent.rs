//! Saves an agent that needs blocks of its own: first the rows that its cell lacks, and then the agent.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use dist_agent_core::agents::saved_rows::missing_rows;
use dist_agent_core::agents::{CELL_VERSION, SavedAt, Saver};
use dist_agent_core::node_support::http_error::ApiError;
use dist_agent_core::stored::message::{AGENTS_KEYSPACE, AgentCell};
use raft_kv::KeyHash;
use serde::{Deserialize, Serialize};

use super::NextBlock;
use crate::format::Block;
use crate::serving::KeyPosition;
use crate::serving::Node;

/// The position of a backup within one agent.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct LargeAgent {
    agent: String,
    /// The id of the checkpoint, once the first page is read.
    checkpoint: Option<u64>,
    /// The position of the next page in base64; `None` after the last page.
    from: Option<String>,
}

impl LargeAgent {
    pub(super) fn new(agent: String, has_rows: bool) -> Self {
        Self { agent, checkpoint: None, from: has_rows.then(String::new) }
    }

    /// Reads the next block. Returns `None` if the checkpoint is lost.
    pub(super) async fn block(
        self,
        node: &Node,
        at @ (id, _): SavedAt,
    ) -> Result<Option<(Block, NextBlock)>, ApiError> {
        let (Self { agent, checkpoint, from }, keyspace) = (self, node.kv.keyspace::<AgentCell>(AGENTS_KEYSPACE));
        // Read the cell before the first page, too, because only the cell shows whether any rows are missing.
        let mut agents = Vec::new();
        if checkpoint.is_none() || from.is_none() {
            let saved = Saver::new(&node.agents).save_one(at, &agent, node.timeout()).await?;
            let Some(saved) = saved else { return Ok(None) };
            agents = saved;
        }
        let needs_rows = checkpoint.is_some() || agents.iter().any(|(_, cell)| missing_rows(cell).is_some());
        if let Some(from) = from.filter(|_| needs_rows) {
            let from = STANDARD.decode(from).map_err(|_| ApiError::wrong_cursor())?;
            let page = Saver::new(&node.agents).save_rows(id, (&agent, from), node.timeout()).await?;
            return Ok(page.map(|(stamp, rows, next)| {
                let next =
                    Self { agent: agent.clone(), checkpoint: Some(id), from: next.map(|next| STANDARD.encode(next)) };
                (Block::Rows { agent, stamp, rows }, NextBlock::LargeAgent(next))
            }));
        }
        let keyspace_id = keyspace.id(node.timeout()).await?;
        let next = NextBlock::Agents { from: Some(KeyPosition(keyspace_id, KeyHash::of(&agent).0, Some(agent))) };
        Ok(Some((Block::Agents { version: CELL_VERSION, agents }, next)))
    }
}
