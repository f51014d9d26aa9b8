//! Measures and divides one cell.

use std::sync::Arc;

use rafted_value::LogTime;

use super::{Cell, CellSummary, Measure, Weight};
use crate::hash::KeyHash;
use crate::keyed_value::KeyedValue;
use crate::shard::archive::Key;
use crate::shard::keys::{Record, Sizes};

impl<K: KeyedValue> Cell<K> {
    pub(super) fn summary(&self) -> CellSummary {
        CellSummary {
            keys: self.keys.len(),
            sizes: Sizes { movable: self.keys.sizes.movable + self.requests.clients.memory_bytes(), ..self.keys.sizes },
            deadline: self.keys.next_deadline(),
            request_bytes: self.requests.memory_bytes(),
            idle: self.requests.idle_since(),
        }
    }

    pub(super) fn entries(&self) -> usize {
        self.keys.len() as usize + self.requests.clients.len() + self.requests.receipts.key_count()
    }

    /// Returns the size or load at each hash. The cell's hot hash gets its estimated load, and the remaining load is
    /// divided equally among the keys.
    pub(super) fn weights(&self, measure: Measure, now: LogTime) -> Vec<Weight> {
        let hot = self.recent_load.hot(now).filter(|_| measure == Measure::Load);
        // Each key's share is `(cell load - hot load) / keys`, but integer division would round a small share to 0.
        // Only the ratios of the weights matter, so all weights are multiplied by `keys`. Each key then gets
        // `cell load - hot load`, and the hot hash gets `hot load * keys`.
        let each = self.recent_load.load(now).saturating_sub(hot.map_or(0, |(_, load)| load));
        let mut hot = hot.map(|(hash, load)| (hash, load.saturating_mul(self.keys.len())));
        let weight = |(key, record): (&Key, &Arc<Record<K>>)| {
            let hash = KeyHash::of(key.as_str());
            let weight = match measure {
                Measure::Keys => 1,
                Measure::Bytes => record.weight(),
                // If several keys have the hot hash, the first of them gets all of that hash's load.
                Measure::Load => each.saturating_add(hot.take_if(|(hot, _)| *hot == hash).map_or(0, |(_, load)| load)),
            };
            Weight { hash, weight, is_key: true }
        };
        let mut weights: Vec<Weight> = self.keys.entries().map(weight).collect();
        weights.extend(hot.map(|(hash, weight)| Weight { hash, weight, is_key: false }));
        weights
    }

    /// Returns the hash at which to divide the cell in halves; `None` if all keys have the same hash.
    pub(super) fn middle(&self) -> Option<KeyHash> {
        let keys = self.keys.entries().map(|(key, _)| key);
        let keys = keys.chain(self.requests.clients.entries().map(|(key, _)| key)).chain(self.requests.receipts.keys());
        let mut hashes: Vec<KeyHash> = keys.map(|key| KeyHash::of(key.as_str())).collect();
        hashes.sort_unstable();
        let (first, middle) = (*hashes.first()?, *hashes.get(hashes.len() / 2)?);
        if middle > first { Some(middle) } else { hashes.into_iter().find(|&hash| hash > first) }
    }

    /// Returns two cells: one with the hashes below `at`, and one with the rest.
    pub(super) fn divide(&self, at: KeyHash) -> (Self, Self) {
        let (mut below, mut above) = (Self::default(), Self::default());
        let is_below = |key: &Key| KeyHash::of(key.as_str()) < at;
        for (key, record) in self.keys.entries() {
            if is_below(key) { &mut below } else { &mut above }.keys.insert_new(key.clone(), record.clone());
        }
        for (key, clients) in self.requests.clients.entries() {
            if is_below(key) { &mut below } else { &mut above }.requests.clients.put(key.clone(), clients.clone());
        }
        (below.recent_load, above.recent_load) = self.recent_load.divide(at, below.keys.len(), self.keys.len());
        (below.requests.receipts, above.requests.receipts) = self.requests.receipts.divide(at);
        (below, above)
    }
}
