//! A *checkpoint* is a copy of all shards at one moment. This module keeps one shard's part of each checkpoint. To take
//! a checkpoint, `kv/checkpoint.rs` sends two commands to each shard:
//!
//! ```text
//!   none --Pause--> paused: commands wait --Resume--> kept: commands run, and the copy can be read --+
//!    ^                 |                                |   ^----------------- Resume: keep it longer -+
//!    '-- MAX_PAUSE ----'-------- its time is over ------'
//! ```
//!
//! If a pause lasts for [`MAX_PAUSE`], the shard resumes automatically, and deletes the checkpoint. So if `Resume`
//! finds the checkpoint, no key has changed since `Pause`.
//!
//! A copy shares its memory with the shard, until keys change. Snapshots list the checkpoints, but leave out the
//! copies. So if a replica starts from a snapshot, it knows whether the shard is paused, but cannot answer reads of the
//! checkpoint.
//!
//! While a shard has a checkpoint, none of its keys move to another shard. So the present owner of a key also has the
//! key's copy.

use std::time::Duration;

use rafted_value::{Context, LogTime, Table};

use super::cells::{Cells, SWEPT_AT_ONCE};
use super::message::{Answer, CheckpointRead, Once, ShardAnswer};
use super::moves::Moves;
use super::parking::KeyReader;
use super::requests::{KeyRequests, ReceiptRows, save_requests};
use super::saving::{LargeValueCache, save};
use super::scanning::ScanPage;
use crate::hash::{HashRange, KeyHash};
use crate::keyed_value::KeyedValue;

/// A paused shard resumes automatically after this time. This is needed if the node that paused it has died.
pub(crate) const MAX_PAUSE: Duration = Duration::from_secs(2);

/// The maximum number of checkpoints per shard. A further checkpoint replaces the oldest one.
const MAX_CHECKPOINTS: usize = 4;

/// The size of a page of a scan. A backup reads one page per round trip, which takes long on busy nodes.
const PAGE_BYTES: usize = 2 << 20;

rafted_value::messages! {
    /// The replicated part of a checkpoint.
    #[derive(Copy)]
    pub(super) struct Lease {
        id: u64,
        /// The log time, in ms, after which the checkpoint is deleted.
        until: u64,
        is_paused: bool,
    }
}

/// The checkpoints of a shard.
#[derive(Debug, Clone)]
pub(super) struct Checkpoints<K> {
    /// The checkpoints, oldest first.
    kept: Vec<(Lease, Option<Copied<K>>)>,
    /// The copies of deleted checkpoints. They are freed gradually, because freeing a whole copy would block commands.
    garbage: Vec<Cells<K>>,
}

/// The keys of a shard at one moment.
#[derive(Debug, Clone)]
pub(super) struct Copied<K> {
    cells: Cells<K>,
    table: Table,
    receipts: ReceiptRows,
    /// The hash range that the shard served.
    range: Option<HashRange>,
    last_version: u64,
    at: LogTime,
    large_value: LargeValueCache,
}

impl<K> Default for Checkpoints<K> {
    fn default() -> Self {
        Self { kept: Vec::new(), garbage: Vec::new() }
    }
}

impl<K: KeyedValue> Checkpoints<K> {
    /// Returns the checkpoints that a snapshot has listed.
    pub(super) fn without_copies(leases: Vec<Lease>) -> Self {
        Self { kept: leases.into_iter().map(|lease| (lease, None)).collect(), garbage: Vec::new() }
    }

    pub(super) fn leases(&self) -> Vec<Lease> {
        self.kept.iter().map(|(lease, _)| *lease).collect()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.kept.is_empty()
    }

    pub(super) fn is_paused(&self) -> bool {
        self.kept.iter().any(|(lease, _)| lease.is_paused)
    }

    /// Copies the keys, and makes commands wait.
    pub(super) fn pause(
        &mut self,
        id: u64,
        at: LogTime,
        keys: &KeyReader<'_, K>,
        receipts: &ReceiptRows,
        last_version: u64,
    ) {
        if self.kept.len() >= MAX_CHECKPOINTS {
            let oldest = self.kept[0].0.id;
            self.delete(|lease| lease.id == oldest);
        }
        let lease = Lease { id, until: at.saturating_add(MAX_PAUSE).as_millis(), is_paused: true };
        let (cells, table, receipts) = (keys.cells.clone(), keys.table.clone(), receipts.clone());
        let (range, large_value) = (keys.moves.served().ok(), LargeValueCache::default());
        self.kept.push((lease, Some(Copied { cells, table, receipts, range, last_version, at, large_value })));
    }

    /// Ends the pause, and keeps the checkpoint for `keep_ms` from now. The value 0 deletes the checkpoint. Returns
    /// whether it still existed.
    pub(super) fn resume(&mut self, id: u64, now: LogTime, keep_ms: u64) -> bool {
        let Some((lease, _)) = self.kept.iter_mut().find(|(lease, _)| lease.id == id) else { return false };
        *lease = Lease { id, until: now.as_millis().saturating_add(keep_ms), is_paused: false };
        self.delete(|lease| lease.id == id && keep_ms == 0);
        true
    }

    /// Returns the copy of a checkpoint, if it has all keys of the range that the shard serves now. That range may have
    /// grown: a neighbouring shard can move its keys here once its own part of the checkpoint has expired.
    pub(super) fn copy(&self, id: u64, served: HashRange) -> Option<&Copied<K>> {
        let (_, copy) = self.kept.iter().find(|(lease, _)| lease.id == id)?;
        copy.as_ref().filter(|copy| copy.range == Some(served))
    }

    /// Whether [`Checkpoints::clean`] has work to do at `now`.
    pub(super) fn needs_cleaning(&self, now: LogTime) -> bool {
        !self.garbage.is_empty() || self.kept.iter().any(|(lease, _)| lease.until < now.as_millis())
    }

    /// Deletes the expired checkpoints, and frees some memory. A `Tick` frees more memory than other commands, because
    /// an idle shard gets nothing but one `Tick` per second.
    pub(super) fn clean(&mut self, now: LogTime, is_tick: bool) {
        self.delete(|lease| lease.until < now.as_millis());
        let limit = if is_tick { SWEPT_AT_ONCE } else { 1 };
        // Each copy shrinks. Otherwise frequent backups of a large shard could add copies faster than they are freed.
        self.garbage.retain_mut(|cells| cells.drop_cells(limit) == limit);
    }

    fn delete(&mut self, is_deleted: impl Fn(&Lease) -> bool) {
        let deleted = self.kept.extract_if(.., |(lease, _)| is_deleted(lease));
        self.garbage.extend(deleted.filter_map(|(_, copied)| Some(copied?.cells)));
    }
}

impl<K: KeyedValue> Copied<K> {
    /// Answers a query. `moves` and `live_version` are those of the shard, and `now` is the time that the query sees.
    pub(super) fn read(
        &self,
        context: &Context<'_>,
        (moves, live_version): (&Moves, u64),
        read: CheckpointRead,
        now: LogTime,
    ) -> Answer<K> {
        let (context, keys) =
            (&context.with_table(&self.table, 0), KeyReader { cells: &self.cells, table: &self.table, moves });
        Ok(match read {
            CheckpointRead::Scan { range, after, limit, query } => {
                ScanPage { range, after, limit, query, max_bytes: PAGE_BYTES, now }.answer(context, &keys)?
            }
            CheckpointRead::Get { key, query } => {
                moves.serves(KeyHash::of(&key))?;
                match (rafted_value::decode(&query), keys.live_record(context, &key)) {
                    (Ok(query), Some(record)) => ShardAnswer::Got {
                        answer: record.value.query_in(context, &key, query),
                        version: record.version,
                    },
                    (Ok(_), None) => ShardAnswer::NotFound,
                    (Err(error), _) => ShardAnswer::Unreadable(error.to_string()),
                }
            }
            CheckpointRead::SavedRequests(from) => {
                ShardAnswer::SavedRequests(Box::new(save_requests(&keys, moves.serves(from.hash)?, *from, self.at)))
            }
            CheckpointRead::Saved(from) => save(context, &keys, &self.large_value, &from, self.at)?,
            CheckpointRead::Versions(parts) => {
                let shard = (moves.serves(parts.0.first_hash())?, self.last_version, live_version);
                match parts.0.answer(context, &keys, shard, (&parts.1, now)) {
                    Ok(page) => ShardAnswer::VersionPage(Box::new(page)),
                    Err(error) => ShardAnswer::Unreadable(error.to_string()),
                }
            }
            CheckpointRead::Requests(requests) => {
                let here = requests.into_iter().take_while(|(key, _)| moves.serves(KeyHash::of(key)).is_ok());
                let remembered = |(key, once): (String, Once)| {
                    let in_cell = keys.requests_in_cell(&key);
                    KeyRequests::of(&key, Some(&in_cell), &self.receipts, &self.table)
                        .remembered::<K::Reply>(once.into(), self.at)
                };
                ShardAnswer::Remembered(here.map(remembered).collect())
            }
        })
    }
}

#[cfg(test)]
mod tests;
