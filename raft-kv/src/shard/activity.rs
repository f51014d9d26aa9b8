//! The size and load of a shard, for monitoring. The *load* is the sum of the costs that commands and queries report.
//! Each replica already counts size and load, to choose where to split the shard. This module reads those counters on
//! request.

use rafted_value::LogTime;

use super::load::per_second;
use super::moves::{Phase, ShardId};
use super::parking::KeyReader;
use super::{KeyedValue, Shard};
use crate::hash::{HashRange, KeyHash};

/// The keys and the recent load of a shard, as its leader knows them.
#[derive(Debug, Clone, PartialEq)]
#[non_exhaustive]
pub struct ShardActivity {
    /// The name of the shard's group.
    pub group: String,
    /// The id of the shard; `None` until the shard is assigned its first hash range, or starts to receive that range
    /// from another shard.
    pub id: Option<ShardId>,
    /// The hash range that the shard owns, and its role in a split or merge.
    pub phase: Phase,
    /// The number of keys that the shard owns.
    pub keys: u64,
    /// The total size of the shard's keys and values, in bytes.
    pub bytes: u64,
    /// During a split or merge: at the source, the number of keys in the moving range; at the target, the number of
    /// keys received so far.
    pub moving_keys: u64,
    /// The load of commands and queries per second, averaged over the last few seconds.
    pub load_per_second: f64,
    /// The busiest keys, each with its load per second. A key is listed only if it causes more than a third of the load
    /// in its cell, which is a small part of the shard's hash range.
    pub hot: Vec<(String, f64)>,
}

/// Several keys can have the same hash. `key_of` checks at most this many of them to find one that has a value.
const MAX_KEYS_OF_HASH: usize = 16;

impl<K: KeyedValue> Shard<K> {
    /// Returns the size and load of the shard, with up to `hot` of its busiest keys.
    pub(crate) fn activity(&self, group: &str, log_time: LogTime, hot: usize) -> ShardActivity {
        let now = self.queries.now(log_time);
        let cells = self.cells.stats(now);
        let mut busiest: Vec<(KeyHash, u64)> = cells.iter().filter_map(|cell| cell.hot).collect();
        busiest.sort_unstable_by_key(|&(hash, load)| (std::cmp::Reverse(load), hash));
        let named = |(hash, load)| Some((key_of(&self.keys(), hash)?, per_second(load, now)));
        let phase = self.moves.ownership().phase().clone();
        let moving_keys = match &phase {
            Phase::Sending { transfer, .. } | Phase::Frozen { transfer, .. } => {
                self.cells.count_in(transfer.range) + self.parking.leaving_keys()
            }
            Phase::Receiving { .. } => self.incoming.cells().totals().0,
            Phase::Fresh | Phase::Serving { .. } | Phase::Dropped => 0,
        };
        let (keys, bytes) = self.cells.totals();
        ShardActivity {
            group: group.to_owned(),
            id: self.id(),
            phase,
            keys,
            bytes,
            moving_keys,
            load_per_second: per_second(cells.iter().map(|cell| cell.load).sum(), now),
            hot: busiest.into_iter().filter_map(named).take(hot).collect(),
        }
    }
}

/// Returns a key with this hash that has a value.
fn key_of<K: KeyedValue>(keys: &KeyReader<'_, K>, hash: KeyHash) -> Option<String> {
    let found = keys.walk(HashRange::new(hash, hash)?, None, MAX_KEYS_OF_HASH);
    found.into_iter().map(|key| key.as_str().to_owned()).find(|key| keys.version_and_deadline(key).is_some())
}
