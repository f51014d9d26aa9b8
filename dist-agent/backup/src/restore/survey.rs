//! Collects what a restore must know before its first write.

use std::collections::BTreeSet;

use dist_agent_core::agents::targets_of;
use dist_agent_core::state_machine::registry::SavedTypes;

use super::releasing::Targets;
use crate::format::{Block, Histories};

/// The facts about the selected part of a backup.
#[derive(Debug, Default)]
pub(super) struct Survey {
    pub(super) moment: Option<u64>,
    /// The size of the whole backup.
    pub(super) bytes: u64,
    pub(super) has_senders: bool,
    pub(super) targets: Targets,
    /// Empty for a part of a backup, because all quotas share these settings.
    pub(super) histories: Histories,
    types: Option<SavedTypes>,
    /// The modules of the agents, and of the targets of their pending commands.
    modules: BTreeSet<String>,
}

impl Survey {
    /// Call this before the selection, which leaves out the block with the types.
    pub(super) fn take_types(&mut self, block: &mut Block) {
        self.types = block.take_types().or(self.types.take());
    }

    pub(super) fn add(&mut self, block: &mut Block) {
        match block {
            Block::Moment { time } => self.moment = Some(*time),
            Block::Agents { agents, .. } => {
                for (agent, cell) in agents {
                    self.add_module_of(agent);
                    for target in targets_of(cell) {
                        self.has_senders = true;
                        self.add_module_of(&target);
                        self.targets.insert(target);
                    }
                }
            }
            _ => self.histories.extend(block.take_histories()),
        }
    }

    /// Returns the cluster that has written the backup, if the backup names it.
    pub(super) fn cluster(&self) -> Option<String> {
        self.types.as_ref()?.cluster.clone()
    }

    /// Returns the saved types, and the modules whose types matter.
    pub(super) fn types(&self) -> Option<(&SavedTypes, Vec<String>)> {
        Some((self.types.as_ref().filter(|_| !self.modules.is_empty())?, self.modules.iter().cloned().collect()))
    }

    fn add_module_of(&mut self, agent: &str) {
        if let Some(module) = agent.split('/').nth(1).filter(|module| !self.modules.contains(*module)) {
            self.modules.insert(module.to_owned());
        }
    }
}
