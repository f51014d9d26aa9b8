//! The last pass of a restore, which releases the held agents. The names of all agents may not fit into memory. So this
//! pass keeps one bit for each agent, and reads the names from the file again.

use std::collections::{BTreeSet, HashSet};

use dist_agent_api::bodies::MAX_RELEASED_AT_ONCE;
use dist_agent_core::agents::{targets_of, waiting_in};

/// The maximum number of targets in memory. For each further batch of this size, the file is read twice.
const MAX_TARGETS: usize = if cfg!(test) { 2 } else { 500_000 };

/// The names and the cells of a block of agents.
type SavedAgents = [(String, Vec<u8>)];

/// The agents whose timers and effects wait.
#[derive(Debug, Default)]
pub(super) struct Held {
    /// One bit for each selected agent, in the order of the file.
    bits: Vec<u8>,
    agents: usize,
    /// The numbers of the held agents' pending commands and deliveries.
    pub(super) commands: u64,
    pub(super) deliveries: u64,
    /// Whether agents with pending effects may be in the cluster without a hold.
    pub(super) has_other_effects: bool,
    /// How many agents the release has read, and the held ones among them that are in no request yet.
    read: usize,
    batch: Vec<String>,
}

/// A batch of the agents to which saved agents must still send commands: those with the lowest names after `after`. If
/// the cluster has one that is missing from the backup, a saved command may already have run and created it.
#[derive(Debug, Default)]
pub(super) struct Targets {
    after: String,
    pub(super) names: BTreeSet<String>,
    /// The last name of this batch, if another batch follows.
    last: Option<String>,
}

impl Held {
    pub(super) fn is_empty(&self) -> bool {
        self.bits.is_empty()
    }

    /// `has_others` says whether some of the agents may be in the cluster without a hold.
    pub(super) fn add(&mut self, agents: &SavedAgents, held: Vec<String>, has_others: bool) {
        let held: HashSet<String> = held.into_iter().collect();
        for (at, (key, cell)) in (self.agents..).zip(agents) {
            if held.contains(key) {
                self.bits.resize(at / 8 + 1, 0);
                self.bits[at / 8] |= 1 << (at % 8);
                let (commands, deliveries) = waiting_in(cell);
                (self.commands, self.deliveries) = (self.commands + commands, self.deliveries + deliveries);
            } else if has_others && !self.has_other_effects {
                self.has_other_effects = waiting_in(cell) != (0, 0);
            }
        }
        self.agents += agents.len();
    }

    /// Takes the next agents of the file, and returns the batches that are full.
    pub(super) fn full_batches(&mut self, agents: &SavedAgents) -> Vec<Vec<String>> {
        let mut full = Vec::new();
        for (at, (key, _)) in (self.read..).zip(agents) {
            if self.bits.get(at / 8).is_some_and(|bits| bits & (1 << (at % 8)) != 0) {
                full.extend((self.batch.len() == MAX_RELEASED_AT_ONCE).then(|| self.last_batch()));
                self.batch.push(key.clone());
            }
        }
        self.read += agents.len();
        full
    }

    pub(super) fn last_batch(&mut self) -> Vec<String> {
        std::mem::take(&mut self.batch)
    }
}

impl Targets {
    /// Adds the targets of these agents.
    pub(super) fn add(&mut self, senders: &SavedAgents) {
        senders.iter().flat_map(|(_, cell)| targets_of(cell)).for_each(|target| self.insert(target));
    }

    /// Removes targets that are in the backup. Call this after all targets were added.
    pub(super) fn remove(&mut self, saved: &SavedAgents) {
        for (key, _) in saved {
            self.names.remove(key);
        }
    }

    pub(super) fn insert(&mut self, target: String) {
        if target > self.after && self.names.insert(target) && self.names.len() > MAX_TARGETS {
            self.names.pop_last();
            self.last = self.names.last().cloned();
        }
    }

    /// Returns the next batch, which is still empty.
    pub(super) fn next_batch(&self) -> Option<Self> {
        Some(Self { after: self.last.clone()?, ..Self::default() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_target_is_in_one_batch() {
        let (mut batches, mut next) = (Vec::new(), Some(Targets::default()));
        while let Some(mut targets) = next {
            "edaebcad".chars().for_each(|name| targets.insert(name.into()));
            next = targets.next_batch();
            batches.push(String::from_iter(targets.names));
        }
        assert_eq!(batches, ["ab", "cd", "e"]);
    }

    #[test]
    fn held_agents_are_found_by_their_places_in_the_file() {
        let (mut held, agents) = (Held::default(), Vec::from_iter((0..7).map(|at| (at.to_string(), Vec::new()))));
        for names in ["60", "", "2", ""] {
            held.add(&agents, names.chars().map(String::from).collect(), false);
        }
        assert!((0..4).all(|_| held.full_batches(&agents).is_empty()));
        assert_eq!(held.last_batch(), ["0", "6", "2"]);
    }
}
