//! A cache of recently active agents. A command that creates an agent must carry a *slot*, which is room for one agent
//! in the tenant's quota. A recently active agent probably still exists, so its next command is sent without a slot. A
//! wrong guess never changes a command's outcome. If a needed slot is missing, the command is sent again, which costs
//! an extra log entry. If a command carries a slot that it does not need, the slot is given back.

use std::collections::HashSet;

use parking_lot::Mutex;

/// The maximum number of keys in each of the two generations.
const GENERATION: usize = 32_768;

/// A bounded set of key hashes. It consists of two generations, and new keys go into the young one. When the young
/// generation is full, it replaces the old generation, whose keys are evicted.
#[derive(Debug, Default)]
pub(crate) struct ActiveAgents {
    generations: Mutex<Generations>,
}

#[derive(Debug, Default)]
struct Generations {
    young: HashSet<u64>,
    old: HashSet<u64>,
}

impl ActiveAgents {
    pub(crate) fn insert(&self, hash: u64) {
        let mut generations = self.generations.lock();
        if generations.young.len() >= GENERATION {
            generations.old = std::mem::take(&mut generations.young);
        }
        generations.young.insert(hash);
    }

    pub(crate) fn remove(&self, hash: u64) {
        let mut generations = self.generations.lock();
        generations.young.remove(&hash);
        generations.old.remove(&hash);
    }

    pub(crate) fn contains(&self, hash: u64) -> bool {
        let generations = self.generations.lock();
        generations.young.contains(&hash) || generations.old.contains(&hash)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_latest_are_known_and_the_set_stays_bounded() {
        let recent = ActiveAgents::default();
        for hash in 0..3 * GENERATION as u64 {
            recent.insert(hash);
            assert!(recent.contains(hash));
        }
        assert!(!recent.contains(0));
        let generations = recent.generations.lock();
        assert!(generations.young.len() + generations.old.len() <= 2 * GENERATION);
    }

    #[test]
    fn a_removed_agent_is_not_active() {
        let recent = ActiveAgents::default();
        recent.insert(7);
        recent.remove(7);
        assert!(!recent.contains(7));
    }
}
