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

use rafted_value::{Context, LogTime, LongQuery, Table};

use super::cells::Cells;
use super::message::{CheckpointQuery, CheckpointRead, Once, Refused, Remembered, ShardAnswer, ShardQuery, ShardReply};
use super::moves::ownership::Owner;
use super::requests::idempotency::{KEPT_FOR, KeptReply, Retention, Verdict};
use super::requests::named_requests::Rules;
use super::requests::receipt_rows::ReceiptRows;
use super::scanning::ScanPage;
use super::{SWEPT_AT_ONCE, Shard};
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

#[derive(Debug, Clone)]
struct Copied<K> {
    cells: Cells<K>,
    table: Table,
    receipts: ReceiptRows,
    /// The hash range that the shard served.
    range: Option<HashRange>,
    at: LogTime,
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

    /// Whether [`Checkpoints::clean`] has work to do at `now`.
    pub(super) fn needs_cleaning(&self, now: LogTime) -> bool {
        !self.garbage.is_empty() || self.kept.iter().any(|(lease, _)| lease.until < now.as_millis())
    }

    /// Deletes the expired checkpoints, and frees some memory. A `Tick` frees more memory than other commands, because
    /// an idle shard gets nothing but one `Tick` per second.
    pub(super) fn clean(&mut self, now: LogTime, is_tick: bool) {
        self.delete(|lease| lease.until < now.as_millis());
        let limit = if is_tick { SWEPT_AT_ONCE } else { 1 };
        if self.garbage.last_mut().is_some_and(|cells| cells.drop_cells(limit) < limit) {
            self.garbage.pop();
        }
    }

    fn delete(&mut self, is_deleted: impl Fn(&Lease) -> bool) {
        let deleted = self.kept.extract_if(.., |(lease, _)| is_deleted(lease));
        self.garbage.extend(deleted.filter_map(|(_, copied)| Some(copied?.cells)));
    }
}

impl<K: KeyedValue> Shard<K> {
    /// Copies the keys, and makes commands wait.
    pub(super) fn pause(&mut self, context: &Context<'_>, id: u64) -> ShardReply<K::Reply> {
        let (at, range, checkpoints) = (context.log_time(), self.ownership.served(), &mut self.checkpoints);
        if checkpoints.kept.len() >= MAX_CHECKPOINTS {
            let oldest = checkpoints.kept[0].0.id;
            checkpoints.delete(|lease| lease.id == oldest);
        }
        let lease = Lease { id, until: at.saturating_add(MAX_PAUSE).as_millis(), is_paused: true };
        let (cells, table, receipts) = (self.cells.clone(), self.table.clone(), self.receipts.clone());
        checkpoints.kept.push((lease, Some(Copied { cells, table, receipts, range, at })));
        ShardReply::Paused(range)
    }

    /// Ends the pause, and keeps the checkpoint for `keep_ms` from now. The value 0 deletes the checkpoint.
    pub(super) fn resume(&mut self, context: &Context<'_>, id: u64, keep_ms: u64) -> ShardReply<K::Reply> {
        let Some((lease, _)) = self.checkpoints.kept.iter_mut().find(|(lease, _)| lease.id == id) else {
            return ShardReply::Resumed(false);
        };
        *lease = Lease { id, until: context.log_time().as_millis().saturating_add(keep_ms), is_paused: false };
        self.checkpoints.delete(|lease| lease.id == id && keep_ms == 0);
        ShardReply::Resumed(true)
    }

    pub(super) fn read_checkpoint(&self, context: &Context<'_>, query: CheckpointQuery) -> ShardAnswer<K::Answer> {
        self.read_checkpoint_later(context, query)(context)
    }

    /// Returns a function that reads a checkpoint without blocking commands.
    pub(super) fn read_checkpoint_later(
        &self,
        context: &Context<'_>,
        query: CheckpointQuery,
    ) -> LongQuery<ShardAnswer<K::Answer>> {
        if let Owner::Moved { wait } = self.ownership.owner(query.from) {
            let to = self.redirects.find(query.from).filter(|_| !wait);
            return Box::new(move |_| ShardAnswer::Moved { wait, to });
        }
        let found = self.checkpoints.kept.iter().find(|(lease, _)| lease.id == query.id);
        // This shard's range may have grown since the checkpoint. A neighbouring shard can move its keys here once its
        // own part of the checkpoint has expired. This shard's copy does not have those keys.
        let found = found.and_then(|(_, copy)| copy.as_ref()).filter(|copy| copy.range == self.ownership.served());
        let Some(Copied { cells, table, receipts, at, .. }) = found else { return Box::new(|_| ShardAnswer::NotFound) };
        let (cells, table, receipts) = (cells.clone(), table.clone(), receipts.clone());
        let copy = Self { ownership: self.ownership.clone(), cells, table, receipts, ..Self::default() };
        let (at, now) = (*at, (K::EXTENSION.query_time)(context));
        Box::new(move |context| copy.read_copy(&context.with_table(&copy.table, 0), query.read, at, now))
    }

    /// Reads this shard, which is the copy that a checkpoint has taken at the time `at`.
    fn read_copy(
        &self,
        context: &Context<'_>,
        read: CheckpointRead,
        at: LogTime,
        now: LogTime,
    ) -> ShardAnswer<K::Answer> {
        match read {
            CheckpointRead::Scan { range, after, limit, query } => {
                let page = ScanPage { range, after, limit, query, max_bytes: PAGE_BYTES, now };
                self.scan(context, &page).unwrap_or_else(ShardAnswer::Unreadable)
            }
            CheckpointRead::Get { key, query } => match rafted_value::decode(&query) {
                Ok(query) => self.answer(context, ShardQuery::Get { key, query }),
                Err(error) => ShardAnswer::Unreadable(error.to_string()),
            },
            CheckpointRead::SavedRequests(from) => self.save_requests(&from, at),
            CheckpointRead::Requests(requests) => {
                let is_here = |(key, _): &&(String, Once)| self.ownership.owner(KeyHash::of(key)) == Owner::Here;
                let here = requests.iter().take_while(is_here);
                ShardAnswer::Remembered(here.map(|(key, once)| self.remembered(key, once, at)).collect())
            }
        }
    }

    fn remembered(&self, key: &str, once: &Once, at: LogTime) -> Remembered {
        if let Some(remembered) = self.remembered_in_sequence(key, once, at) {
            return remembered;
        }
        let rules = Rules { has_rows: true, ..Rules::new(Retention::Requested(KEPT_FOR), true) };
        match self.check_request(&self.cells_with_clients(key), (KeyHash::of(key), key), once, (rules, at)).0 {
            Verdict::Run | Verdict::Refused(Refused::TooManyClients) => Remembered::No,
            Verdict::Ran(KeptReply::Reply { bytes, .. }) => Remembered::Reply(bytes.to_vec()),
            Verdict::Ran(_) | Verdict::Refused(_) => Remembered::WithoutReply,
        }
    }
}

#[cfg(test)]
mod tests;
