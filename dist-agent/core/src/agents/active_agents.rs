//! A cache of recently active agents. A command that creates an agent must carry a *slot*, which is room for one agent
//! in the tenant's quota. A recently active agent probably still exists, so its next command is sent without a slot. A
//! wrong guess never changes a command's outcome. If a needed slot is missing, the command is sent again, which costs
//! an extra log entry. If a command carries a slot that it does not need, the slot is given back.

use std::collections::{HashMap, HashSet};
use std::time::Duration;

use checked_locks::Mutex;
use tokio::time::Instant;

/// After a quota has denied a slot, none is requested on a guess for this long. Each request is a log entry.
const DENIED_FOR: Duration = Duration::from_secs(2);

/// The maximum number of keys in each of the two generations.
const GENERATION: usize = 32_768;

/// A bounded set of key hashes. It consists of two generations, and new keys go into the young one. When the young
/// generation is full, it replaces the old generation, whose keys are evicted.
#[derive(Debug, Default)]
pub(crate) struct ActiveAgents {
    generations: Mutex<Generations>,
    /// When each quota has last denied a slot.
    denials: Mutex<HashMap<String, Instant>>,
}

#[derive(Debug, Default)]
struct Generations {
    young: HashSet<u64>,
    old: HashSet<u64>,
}

impl ActiveAgents {
    pub(crate) fn note_denial(&self, quota: &str) {
        let mut denials = self.denials.lock();
        denials.retain(|_, at| at.elapsed() < DENIED_FOR);
        denials.insert(quota.to_owned(), Instant::now());
    }

    pub(crate) fn was_denied(&self, quota: &str) -> bool {
        self.denials.lock().get(quota).is_some_and(|at| at.elapsed() < DENIED_FOR)
    }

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
