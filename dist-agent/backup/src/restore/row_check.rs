//! Checks that a backup has all rows of its large agents. The blocks with an agent's rows directly precede the agent.

use std::collections::BTreeMap;

use dist_agent_api::bodies::RestoreCounts;
use dist_agent_core::agents::saved_rows::all_missing_rows;

use crate::format::Block;

/// Counts the rows in the latest run of blocks that belong to one agent.
#[derive(Debug, Default)]
pub(super) struct RowCheck {
    agent: String,
    /// The agent's collections and the parts of its backlogs, by their stamps.
    parts: BTreeMap<u64, Part>,
}

#[derive(Debug, Default)]
struct Part {
    count: u64,
    /// Keys increase. Comparing with this one keeps a repeated block from hiding a missing block.
    last_key: Option<Vec<u8>>,
}

impl RowCheck {
    pub(super) fn add(&mut self, block: &Block) {
        let Block::Rows { agent, stamp, rows } = block else { return };
        if *agent != self.agent {
            *self = Self { agent: agent.clone(), ..Self::default() };
        }
        let part = self.parts.entry(*stamp).or_default();
        part.count += rows.iter().filter(|(key, _)| Some(*key) > part.last_key.as_deref()).count() as u64;
        part.last_key = part.last_key.take().max(rows.iter().last().map(|(key, _)| key.to_vec()));
    }

    /// Corrects a node's answer to a dry run. The node sees each block alone, so it cannot notice missing rows.
    pub(super) fn correct(&self, block: &Block, answer: &mut RestoreCounts) {
        let Block::Agents { agents, .. } = block else { return };
        for (key, reason) in agents.iter().filter_map(|(key, cell)| Some((key, self.check(key, cell).err()?))) {
            answer.restored = answer.restored.saturating_sub(1);
            answer.failed.push(format!("{key}: {reason}"));
        }
    }

    pub(super) fn check(&self, agent: &str, cell: &[u8]) -> Result<(), String> {
        for (stamp, needed) in all_missing_rows(cell) {
            let found = self.parts.get(&stamp).filter(|_| agent == self.agent).map_or(0, |part| part.count);
            if found != needed {
                return Err(format!("the file has {found} of its {needed} rows: use another backup"));
            }
        }
        Ok(())
    }
}
