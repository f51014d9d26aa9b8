//! Finds the hash at which to split a shard, so that both parts have about the same size or load.
//!
//! A shard stores its keys in *cells*, each of which covers a part of its hash range. The *midpoint* is the hash below
//! which half of the size or load lies. The totals of the cells show which cell contains the midpoint. Only that cell
//! is examined key by key. If one key has most of the load, the shard is split directly before or after that key,
//! whichever is closer to the midpoint. The busy key is then at one end of its new shard. If that shard is split again,
//! the second split is on the key's other side. So after two splits, the key is alone in a shard.
//!
//! A split must leave at least one key in each part.

use rafted_value::LogTime;

use super::Shard;
use super::cells::{CellStats, Measure, Weight};
use super::histories::Histories;
use super::parking::KeyReader;
use super::requests::ReceiptRows;
use crate::hash::{HashRange, KeyHash};
use crate::keyed_value::KeyedValue;

impl<K: KeyedValue> Shard<K> {
    /// Returns the estimated bytes below `at`, and from `at` on.
    pub(super) fn weigh(&self, now: LogTime, at: KeyHash) -> (u64, u64) {
        let mut cells = self.cells.stats(now);
        let divided = cells.iter().rposition(|cell| cell.lower < at).map(|index| cells.remove(index));
        let keys = divided.into_iter().flat_map(|cell| self.cells.weights(cell.lower, Measure::Bytes, now));
        let parked = self
            .served()
            .into_iter()
            .flat_map(|range| table_weights(&self.keys(), &self.receipts, &self.histories, range));
        let in_cells = cells.iter().map(|cell| (cell.lower, cell.bytes)).chain(keys.map(|key| (key.hash, key.weight)));
        let (mut below, mut above) = (0_u64, 0_u64);
        for (hash, bytes) in in_cells.chain(parked.map(|(hash, _, bytes)| (hash, bytes))) {
            let part = if hash < at { &mut below } else { &mut above };
            *part = part.saturating_add(bytes);
        }
        (below, above)
    }

    /// Chooses where to split the shard, and returns the first hash of the upper half; `None` if the shard cannot be
    /// split. If `by_load` is set and the load is known, the halves get equal load. Otherwise they get an equal number
    /// of bytes or keys. The result depends on the load that this replica has seen.
    pub(crate) fn split_at(&self, now: LogTime, by_load: bool) -> Option<KeyHash> {
        let (range, now) = (self.served()?, self.queries.now(now));
        let (mut cells, parked) =
            (self.cells.stats(now), table_weights(&self.keys(), &self.receipts, &self.histories, range));
        if parked.first().is_some_and(|(hash, ..)| cells.first().is_none_or(|cell| *hash < cell.lower)) {
            cells.insert(0, CellStats { lower: range.lower(), keys: 0, bytes: 0, load: 0, hot: None });
        }
        let cell_of = |cells: &[CellStats], hash| cells.partition_point(|cell| cell.lower <= hash) - 1;
        for &(hash, keys, bytes) in &parked {
            let at = cell_of(&cells, hash);
            cells[at].keys += keys;
            cells[at].bytes += bytes;
        }
        let within = |measure: Measure, lower| {
            let here = parked.iter().filter(|(hash, ..)| cells[cell_of(&cells, *hash)].lower == lower);
            let weights = here.map(|&(hash, keys, bytes)| {
                let weight = measure.of(&CellStats { lower, keys, bytes, load: 0, hot: None });
                Weight { hash, weight, is_key: keys > 0 }
            });
            weights.chain(self.cells.weights(lower, measure, now)).collect()
        };
        let measures = [Measure::Load, Measure::Bytes, Measure::Keys];
        let measures = measures.into_iter().filter(|measure| by_load || *measure != Measure::Load);
        measures.into_iter().find_map(|measure| find_split_hash(range, &cells, measure, |lower| within(measure, lower)))
    }
}

/// Returns where the parked keys, receipts and histories are, as `(hash, keys, bytes)`, sorted by hash.
fn table_weights<K: KeyedValue>(
    keys: &KeyReader<'_, K>,
    receipts: &ReceiptRows,
    histories: &Histories,
    range: HashRange,
) -> Vec<(KeyHash, u64, u64)> {
    let mut weights = keys.parked_weights(range);
    let rows = receipts.sample(keys.table).chain(histories.sample(keys.table));
    weights.extend(rows.filter(|(hash, _)| range.contains(*hash)).map(|(hash, bytes)| (hash, 0, bytes)));
    weights.sort_unstable();
    weights
}

/// The state of a search for the best split point. Hashes are considered in ascending order.
struct Search {
    range: HashRange,
    /// The total weight (load, bytes or keys) of the shard, and its number of keys.
    total: (u128, u64),
    /// The best split so far: the difference between the weights of its two parts, and its hash.
    best: Option<(u128, KeyHash)>,
}

impl Search {
    /// Considers a split at the hash `at`. `below` is the weight that the lower part would have, and `keys` is that
    /// part's number of keys.
    ///
    /// All hashes between two neighbouring keys divide the weight in the same way. The search prefers the hash next to
    /// the heavier key, so that this key's part covers as few hashes as possible. For this purpose, the caller sets
    /// `wins_tie` if the key at `at` is heavier than the previous key. `at` then replaces an equally good split that
    /// was found earlier.
    fn consider(&mut self, at: KeyHash, (below, keys): (u128, u64), wins_tie: bool) {
        let is_valid = at > self.range.lower() && self.range.contains(at) && keys > 0 && keys < self.total.1;
        let distance = (below * 2).abs_diff(self.total.0);
        if is_valid && self.best.is_none_or(|(found, _)| distance < found || wins_tie && distance == found) {
            self.best = Some((distance, at));
        }
    }
}

/// Finds the split that divides `measure` most evenly, and returns the first hash of the upper part. Returns `None` if
/// the range cannot be split. The closure `within` takes the first hash of a cell, and returns the weight at each hash
/// in that cell.
pub(crate) fn find_split_hash(
    range: HashRange,
    cells: &[CellStats],
    measure: Measure,
    within: impl Fn(KeyHash) -> Vec<Weight>,
) -> Option<KeyHash> {
    let weights = cells.iter().map(|cell| u128::from(measure.of(cell)));
    let total = (weights.sum::<u128>(), cells.iter().map(|cell| cell.keys).sum::<u64>());
    if total.0 == 0 {
        return None;
    }
    let mut search = Search { range, total, best: None };
    let mut below = (0_u128, 0_u64);
    for cell in cells {
        let weight = u128::from(measure.of(cell));
        search.consider(cell.lower, below, false);
        if below.0 * 2 < total.0 && total.0 <= (below.0 + weight) * 2 {
            let mut inner = within(cell.lower);
            inner.sort_unstable();
            let sum: u128 = inner.iter().map(|one| u128::from(one.weight)).sum();
            let (mut passed, mut keys, mut weight_before) = (0_u128, below.1, 0);
            for same in inner.chunk_by(|one, other| one.hash == other.hash) {
                // `chunk_by` never yields an empty slice.
                let hash = same[0].hash;
                let so_far = |passed: u128| below.0 + (weight * passed).checked_div(sum).unwrap_or(0);
                let weight_here: u128 = same.iter().map(|one| u128::from(one.weight)).sum();
                search.consider(hash, (so_far(passed), keys), weight_here > weight_before);
                (passed, weight_before) = (passed + weight_here, weight_here);
                keys += same.iter().filter(|one| one.is_key).count() as u64;
                if let Some(next_hash) = hash.0.checked_add(1) {
                    search.consider(KeyHash(next_hash), (so_far(passed), keys), false);
                }
            }
        }
        below = (below.0 + weight, below.1 + cell.keys);
    }
    search.best.map(|(_, at)| at)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the hash at which a range is split. Each key has a hash, a size and a load; a cell has `per_cell` keys.
    fn at(range: (u32, u32), keys: &[(u32, u64, u64)], per_cell: usize, measure: Measure) -> Option<u32> {
        let range = HashRange::new(KeyHash(range.0), KeyHash(range.1)).unwrap();
        let inside: Vec<_> = keys.iter().filter(|key| range.contains(KeyHash(key.0))).copied().collect();
        let cells: Vec<_> = inside.chunks(per_cell).collect();
        let stats = |cell: &&[(u32, u64, u64)]| CellStats {
            lower: KeyHash(cell[0].0),
            keys: cell.len() as u64,
            bytes: cell.iter().map(|key| key.1).sum(),
            load: cell.iter().map(|key| key.2).sum(),
            hot: None,
        };
        let stats: Vec<CellStats> = cells.iter().map(stats).collect();
        let within = |lower: KeyHash| {
            let cell = cells.iter().find(|cell| cell[0].0 == lower.0).unwrap();
            let weight = |key: &(u32, u64, u64)| match measure {
                Measure::Load => key.2,
                Measure::Bytes => key.1,
                Measure::Keys => 1,
            };
            cell.iter().map(|key| Weight { hash: KeyHash(key.0), weight: weight(key), is_key: true }).collect()
        };
        find_split_hash(range, &stats, measure, within).map(|at| at.0)
    }

    /// Splits a range by load recursively, until no part can be split. Returns the parts.
    fn parts(range: (u32, u32), keys: &[(u32, u64, u64)]) -> Vec<(u32, u32)> {
        match at(range, keys, 3, Measure::Load) {
            None => vec![range],
            Some(at) => [parts((range.0, at - 1), keys), parts((at, range.1), keys)].concat(),
        }
    }

    #[test]
    fn each_measure_is_halved() {
        // Ten keys: the last three have most of the bytes, and the first two have most of the load.
        let keys: Vec<_> = (0..10).map(|n| (n * 10, if n < 7 { 1 } else { 100 }, if n < 2 { 50 } else { 1 })).collect();
        for per_cell in [1, 3, 10] {
            assert_eq!(at((0, 99), &keys, per_cell, Measure::Keys).map(|at| at.div_ceil(10)), Some(5), "{per_cell}");
            assert_eq!(at((0, 99), &keys, per_cell, Measure::Bytes).map(|at| at.div_ceil(10)), Some(8), "{per_cell}");
            assert_eq!(at((0, 99), &keys, per_cell, Measure::Load).map(|at| at.div_ceil(10)), Some(1), "{per_cell}");
        }
        assert_eq!(at((0, 99), &[(5, 1, 0), (9, 1, 0)], 2, Measure::Load), None, "no load");
        assert_eq!(at((0, 99), &[(5, 9, 9)], 1, Measure::Load), None, "one key");
        assert_eq!(at((0, 99), &[(5, 9, 9), (5, 9, 9)], 2, Measure::Keys), None, "one hash");
        assert_eq!(at((7, 7), &[(7, 9, 9)], 1, Measure::Keys), None, "the range has only one hash");
    }

    #[test]
    fn the_parts_differ_by_no_more_than_the_largest_key() {
        let keys: Vec<_> = (0..200_u32).map(|n| (n * 7, 1, u64::from(n * n % 31))).collect();
        let at = at((0, u32::MAX), &keys, 16, Measure::Load).unwrap();
        let below: u64 = keys.iter().filter(|key| key.0 < at).map(|key| key.2).sum();
        let above: u64 = keys.iter().filter(|key| key.0 >= at).map(|key| key.2).sum();
        assert!(below.abs_diff(above) <= 30, "{below} {above}");
    }

    #[test]
    fn a_hot_key_ends_up_alone() {
        for hot in [0, 1, 5, 11] {
            let keys: Vec<_> = (0..12).map(|n| (n * 10 + 5, 1, if n == hot { 90 } else { 1 })).collect();
            let found = parts((0, 999), &keys);
            let alone = found.iter().find(|part| (part.0..=part.1).contains(&(hot * 10 + 5))).unwrap();
            // No split happens before the first key or after the last one, because one part would have no keys.
            let (lower, upper) = (if hot == 0 { 0 } else { hot * 10 + 5 }, if hot == 11 { 999 } else { hot * 10 + 5 });
            assert_eq!(*alone, (lower, upper), "{found:?}");
            let first = at((0, 999), &keys, 3, Measure::Load).unwrap();
            assert!(first == lower || first == upper + 1, "the first split is next to the hot key: {first}");
        }
    }
}
