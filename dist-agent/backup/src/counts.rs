//! Counts the items in blocks.

use serde::Serialize;

use crate::format::Block;

/// The number of items of each kind.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq, Serialize)]
pub struct Counts {
    quotas: u64,
    pub keyspaces: u64,
    pub(crate) keys: u64,
    pub agents: u64,
}

impl Counts {
    /// Adds `count` to the counter for the block's kind of items. If `count` is `None`, adds the number of items in the
    /// block.
    pub fn add(&mut self, block: &Block, count: Option<u64>) {
        let all = |length: usize| count.unwrap_or(length as u64);
        match block {
            Block::Quotas(quotas) => self.quotas += all(quotas.len()),
            Block::Keyspace { .. } | Block::TypedKeyspace { .. } => self.keyspaces += all(1),
            Block::TypedKeys { keys, .. } => self.keys += count.unwrap_or(*keys),
            Block::Keys { keys, .. } => self.keys += all(keys.len()),
            Block::ExpiringKeys { keys, .. } => self.keys += all(keys.len()),
            Block::Agents { agents, .. } => self.agents += all(agents.len()),
            Block::Rows { .. } | Block::Requests { .. } | Block::Moment { .. } | Block::End => {}
        }
    }

    /// The number of keys and agents.
    pub fn items(&self) -> u64 {
        self.keys + self.agents
    }

    pub fn text(&self) -> String {
        let Self { quotas, keyspaces, keys, agents } = self;
        format!("{quotas} quotas, {keyspaces} keyspaces, {keys} keys and {agents} agents")
    }
}
