//! The state machine of a shard's group: the keys of one hash range. A user's command passes through these checks:
//!
//! ```text
//!             phase       named requests      precondition        the user's code
//!   Run ----> owned? -------> ran before? -----> holds? --------> command(current) ---> next value, reply
//!               | no             | yes             | no                                  (recorded when named)
//!               v                v                 v
//!             moved      the kept reply, or   precondition
//!                          a refusal             failed
//! ```
//!
//! A *named* request carries a client name and a serial number. The shard uses them to recognize retries, so the
//! request runs only once (`requests.rs`). The keys are stored in *cells*, each of which covers a part of the
//! hash range (`cells.rs`). A *move* copies a range from a source shard to a target shard in several passes, called
//! *rounds* (`moves.rs`). For the last round, the source *freezes* the range: it stops serving it. *Log time* is
//! the clock that the group's log entries carry, so it is the same on all replicas. Commands and queries report their
//! cost as a number, called their *load*.
//!
//! The user's code gets the current value by reference. The next value is stored only after the code has returned, so
//! code that panics changes nothing.
//!
//! Each part of the state has one owner, whose methods take only the other parts that they touch. The methods of
//! [`Shard`] connect these parts, and only `commit.rs` changes a key's value.

// These modules add methods to `Shard`, or read all of it.
mod replays;
mod declaring;
mod activity;
mod counting;
mod parked_work;
mod salvaging;
mod queries;
mod searching;
mod prefetching;
mod pieces;
mod splitting;
mod decisions;
mod transactions;
mod run_once;
mod steps;
mod importing;
mod running;
mod timeouts;
mod cleaning;
mod moving;
mod commit;
mod indexing;
mod erasing;
// These modules do not know `Shard`.
mod results;
mod plan;
mod changed_cells;
mod prefix_scan;
mod checkpoints;
mod saving;
mod saved_types;
mod key_versions;
mod scanning;
mod journal;
mod schema_upgrade;
mod copying;
mod histories;
mod indexes;
mod locks;
mod lock_times;
mod row_store;
mod parking;
mod cells;
mod load;
mod keys;
mod heap_size;
mod tally;
mod requests;
mod message_versions;
mod message;
mod backup_messages;
mod history_messages;
mod search_messages;
mod transaction_messages;
mod run_messages;
mod moves;
mod time_index;
mod new_fields;
mod size_check;
mod rules;
mod version;
mod archive;

use std::time::Duration;

use rafted_value::versioned_types::wire::with_encoded;
use rafted_value::{
    CallerParts, Context, Decider, DescribedTypes, Digester, LogTime, LongQuery, NotCompared, PieceError, PieceReader,
    PieceWriter, Table, Tidied, UpgradeError, Value, stable_hash,
};

use self::cells::Cells;
use self::checkpoints::Checkpoints;
use self::copying::{Discarded, Incoming};
use self::decisions::ShardDecider;
use self::erasing::ERASED_PER_COMMAND;
use self::histories::Histories;
use self::indexes::Indexes;
use self::journal::Journal;
use self::load::QueryLoads;
use self::lock_times::LockTimes;
use self::locks::Locks;
pub(crate) use self::moves::Moved;
use self::moves::{Moves, Tracker};
use self::parking::{KeyReader, Parker, Parking};
use self::prefetching::Prefetcher;
use self::prefix_scan::PageCells;
use self::queries::{owners_of, require_page_permit};
use self::requests::{ReceiptRows, RequestWriter};
use self::row_store::RowStore;
use self::rules::SHARED_ENTRIES_SINCE;
use self::size_check::SizeCheck;
use self::transactions::Transacting;
use crate::forms::{FORMAT, SHARD};
use crate::hash::{HashRange, KeyHash};
use crate::keyed_value::KeyedValue;

pub use self::activity::ShardActivity;
pub(crate) use self::backup_messages::{Entry, Import, Imported, SaveCursor, SavePlace, SavedPage};
pub use self::backup_messages::{VersionPage, VersionScan, VersionedKey};
pub(crate) use self::checkpoints::MAX_PAUSE;
pub(crate) use self::commit::KeyTransition;
pub use self::history_messages::{HistoryAnswer, HistoryQuery, KeepHistory};
pub use self::indexes::IndexReader;
pub(crate) use self::locks::Overdue;
pub use self::message::{
    Accounts, CheckpointQuery, CheckpointRead, Chunk, Fragment, MAX_KEYS_PER_REQUEST, Once, Precondition, PrefixScan,
    Refused, Remembered, Removed, Run, Scanned, ShardAnswer, ShardCommand, ShardQuery, ShardReply, ShardStats,
    StepTaken, Ticked, VersionedReply,
};
pub use self::message::{ChangesSince, Follow, JournalPage, JournalPlace, RequestCursor, RequestPage, StagedRows};
pub use self::moves::{
    Cursor, Destination, Ending, Frozen, Phase, Progress, ShardId, Step, StepRefused, Tenure, Transfer,
};
pub use self::prefix_scan::MAX_SCANNED_ANSWER_BYTES;
pub use self::replays::assert_replays;
pub use self::requests::{
    KEPT_FOR, MAX_CLIENTS_PER_KEY, MAX_KEPT_BYTES_PER_KEY, MAX_KEPT_FOR, MAX_KEPT_REPLY_BYTES, MAX_PROGRAMS_PER_KEY,
    MAX_REQUEST_NAMES_PER_KEY, MIN_KEPT_FOR, PROGRAM, Position, SavedReply, TEXT, WINDOW, saved_parents,
};
pub use self::rules::keeps_counters;
pub(crate) use self::salvaging::{Commits, Doubts, KeyRemains};
pub(crate) use self::saved_types::check_saved_types;
pub(crate) use self::schema_upgrade::upgrade as upgrade_command;
pub(crate) use self::search_messages::{EntryPage, IndexAnswer, IndexQuery, KeySet};
pub use self::search_messages::{GroupProgress, Hit, IndexedKey, IndexedKeys, KeyAnswer, Search};
pub(crate) use self::steps::StepRan;
pub use self::tally::{KeyCount, Tally};
pub(crate) use self::transaction_messages::{
    Attempt, FIRST_LEASE, Failure, Hop, HopEnd, HopStep, Hopped, Read, Settle, Settled, Unlock, WaitsFor,
};
pub(crate) use self::version::reads_schema;
pub use self::version::written_version;
pub(crate) use self::version::{has_format, in_users_versions};

/// The keys of one hash range, which a shard's group replicates.
#[derive(Debug, Clone)]
pub struct Shard<K: KeyedValue> {
    /// An upper bound on the versions of all keys that this shard has ever had.
    last_version: u64,
    load: u64,
    /// The keys that the shard owns, and the keys of a range that it has frozen for a move.
    cells: Cells<K>,
    rows: RowStore,
    receipts: ReceiptRows,
    histories: Histories,
    indexes: Indexes,
    parking: Parking,
    moves: Moves,
    incoming: Incoming<K>,
    discarded: Discarded<K>,
    /// The load of queries, which only this replica knows.
    queries: QueryLoads,
    lock_times: LockTimes,
    checkpoints: Checkpoints<K>,
    journal: Journal,
    size_check: SizeCheck,
}

/// The estimated memory of one replica of a shard.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ShardMemory {
    pub(crate) bytes: u64,
    /// The part of `bytes` that idempotency records need.
    pub(crate) idempotency_bytes: u64,
    /// When the first idempotency record expires.
    pub(crate) first_expiry: Option<LogTime>,
}

impl<K: KeyedValue> Default for Shard<K> {
    fn default() -> Self {
        Self {
            last_version: 0,
            load: 0,
            cells: Cells::default(),
            rows: RowStore::default(),
            receipts: ReceiptRows::default(),
            histories: Histories::default(),
            indexes: Indexes::default(),
            parking: Parking::default(),
            moves: Moves::default(),
            incoming: Incoming::new(None),
            discarded: Discarded::new(0),
            queries: QueryLoads::default(),
            lock_times: LockTimes::default(),
            checkpoints: Checkpoints::default(),
            journal: Journal::default(),
            size_check: SizeCheck::default(),
        }
    }
}

impl<K: KeyedValue> Value for Shard<K> {
    const VERSION: u32 = version::join(FORMAT, K::VERSION);
    const INNER_VERSION_BITS: u32 = version::SCHEMA_BITS;
    const HAS_TABLE: bool = true;
    const RUNS_ON_LEADER: bool = {
        assert!(!(K::RUNS_ON_LEADER && K::DECIDES), "a type has both `RUNS_ON_LEADER` and `DECIDES`: remove one");
        K::RUNS_ON_LEADER
    };
    type Command = ShardCommand<K::Command>;
    type Reply = ShardReply<K::Reply>;
    type Query = ShardQuery<K::Query>;
    type Answer = ShardAnswer<K::Answer>;

    fn described_types() -> Option<DescribedTypes> {
        let parts = K::VERSIONS.map(|versions| versions.parts);
        (!K::IS_BUILT_IN).then(|| DescribedTypes::of(K::VERSION, parts).with_moving_content())
    }

    fn caller_parts() -> Option<CallerParts<Self>> {
        let all = K::VERSIONS?;
        Some(CallerParts { oldest: all.parts.oldest, reply: all.part()?, query: all.part()?, answer: all.part()? })
    }

    fn version_in(forms: u32) -> u32 {
        version::join(SHARD.at(forms), K::version_in(forms))
    }

    /// Covers the served keys and their values. Of the rows, it covers only the numbers and sizes.
    fn digest(&self, version: u32) -> Result<u64, NotCompared> {
        if K::PARKS {
            return Err("each replica parks other keys");
        }
        let schema = version & version::SCHEMA_MASK;
        let digester = Digester::new(schema, K::VERSION, version::declared::<K, K>(schema))?;
        // A sum does not depend on how the keys are divided into cells.
        self.iter().try_fold(0_u64, |sum, (key, value)| {
            let hash = stable_hash(key.bytes().chain(digester.digest(value)?.to_le_bytes()));
            Ok(sum.wrapping_add(hash))
        })
    }

    fn largest_content(&self) -> (usize, String) {
        let sizes = self.iter().map(|(key, value)| (with_encoded(value, <[u8]>::len).unwrap_or(0), key));
        sizes.max().map(|(bytes, key)| (bytes, format!("the value of the key {key:?}"))).unwrap_or_default()
    }

    /// Runs the command at log time 0.
    fn command(&mut self, command: Self::Command) -> Self::Reply {
        self.command_in(&Context::new(LogTime::default(), 0, None), command)
    }

    /// Answers the query at log time 0.
    fn query(&self, query: Self::Query) -> Self::Answer {
        self.query_in(&Context::new(LogTime::default(), 0, None), query)
    }

    fn command_in(&mut self, context: &Context<'_>, command: Self::Command) -> Self::Reply {
        let now = context.log_time();
        self.receipts.switch_on(context);
        let is_tick = matches!(command, ShardCommand::Tick { .. } | ShardCommand::Timeouts { .. });
        if self.checkpoints.needs_cleaning(now) {
            self.checkpoints.clean(now, is_tick);
        }
        let is_paused = self.checkpoints.is_paused();
        let reply = match command {
            _ if is_paused && is_tick => Ok(ShardReply::Ticked(Ticked { more: true, ..Ticked::default() })),
            ShardCommand::Run(_)
            | ShardCommand::RemovePrefix { .. }
            | ShardCommand::ForgetClient { .. }
            | ShardCommand::RestoreRequests(_)
            | ShardCommand::Import(_)
            | ShardCommand::Hop(_)
                if is_paused =>
            {
                Err(Moved::WAIT)
            }
            ShardCommand::Run(run) => self.run(context, run),
            ShardCommand::Tick { limit } => {
                let due = |shard: &Self| timeouts::due_keys(&shard.keys(), now, (0, &Default::default()), limit);
                Ok(ShardReply::Ticked(self.tick(context, due)))
            }
            ShardCommand::Timeouts { keys, more } => Ok(ShardReply::Ticked(self.tick(context, |_| (keys, more)))),
            ShardCommand::RemovePrefix { prefix, limit } => self.remove_prefix(context, &prefix, limit),
            ShardCommand::ForgetClient { key, client, after } => self.forget_client(now, &key, &client, after),
            ShardCommand::StageRows(page) => self.stage_rows(context, &page),
            ShardCommand::RestoreRequests(page) => self.restore_requests(context, &page),
            ShardCommand::Import(page) => importing::import(self, context, &page),
            ShardCommand::KeepHistory(rule) => self.keep_history(now, &rule),
            ShardCommand::IndexGroup(asked) => self.index_group(now, &asked),
            ShardCommand::SetTerms(keys) => Ok(ShardReply::TermsSet(self.set_terms(now, keys))),
            ShardCommand::Take(step) => Ok(ShardReply::Taken(self.take(context, step))),
            ShardCommand::Install(chunk) => Ok(ShardReply::Taken(self.install(context, chunk))),
            ShardCommand::Hop(hop) => Transacting::new(self, context).hop(*hop),
            ShardCommand::Settle(settle) => Transacting::new(self, context).settle(*settle),
            // A copy with a lock could have half a transaction.
            ShardCommand::Pause { .. } if self.locks_and_verdicts().0 > 0 => Ok(ShardReply::Paused(None)),
            ShardCommand::Pause { id } => {
                let keys = KeyReader { cells: &self.cells, table: self.rows.table(), moves: &self.moves };
                self.checkpoints.pause(id, now, &keys, &self.receipts, self.last_version);
                Ok(ShardReply::Paused(self.served()))
            }
            ShardCommand::Resume { id, keep_ms } => Ok(ShardReply::Resumed(self.checkpoints.resume(id, now, keep_ms))),
        };
        self.continue_erasures(now, ERASED_PER_COMMAND);
        reply.unwrap_or_else(Moved::into)
    }

    fn query_in(&self, context: &Context<'_>, query: Self::Query) -> Self::Answer {
        self.answer(context, query).unwrap_or_else(Moved::into)
    }

    fn long_query(&self, context: &Context<'_>, query: &Self::Query) -> Option<LongQuery<Self::Answer>> {
        let ShardQuery::ScanPrefix(scan) = query else { return None };
        let (cells, scan) = (PageCells::new(context, &self.keys(), scan).ok()?, scan.clone());
        require_page_permit::<K>(context, owners_of::<K>(&scan.prefix), &scan.query);
        Some(Box::new(move |context| cells.answer(context, &scan)))
    }

    fn table_query(&self, context: &Context<'_>, query: Self::Query) -> Result<LongQuery<Self::Answer>, Self::Query> {
        match query {
            ShardQuery::AtCheckpoint(query) => Ok(self.read_checkpoint_later(context, *query)),
            query => self.get_later(context, query).or_else(|query| self.answer_later(context, query)),
        }
    }

    fn upgrade_command(version: u32, bytes: &[u8]) -> Result<Self::Command, UpgradeError> {
        schema_upgrade::upgrade::<K>(version, bytes)
    }

    fn downgrade_command(version: u32, command: &Self::Command) -> Option<Vec<u8>> {
        schema_upgrade::downgrade::<K>(version, command)
    }

    fn stored_table(&mut self) -> Option<&mut Table> {
        Some(self.rows.table_mut())
    }

    fn tidy_table(&mut self, context: &Context<'_>, bytes: u64) -> Tidied {
        self.tidy(context, bytes)
    }

    fn prefetch(&self, context: &Context<'_>, command: Self::Command) -> Vec<Box<dyn FnOnce() + Send>> {
        Prefetcher { keys: self.keys(), indexes: &self.indexes, receipts: &self.receipts }
            .fetches(context.query_time(), command)
    }

    fn decider() -> Option<Box<dyn Decider<Self>>> {
        (K::DECIDES || K::RUNS_ON_LEADER).then(|| Box::new(ShardDecider::default()) as _)
    }

    fn may_be_large(command: &Self::Command) -> bool {
        match command {
            ShardCommand::Run(run) => K::may_be_large(&run.command),
            ShardCommand::Hop(hop) => !hop.held.is_empty() || hop.steps.iter().any(|it| K::may_be_large(&it.command)),
            ShardCommand::Import(_) | ShardCommand::SetTerms(_) | ShardCommand::Settle(_) => true,
            ShardCommand::Install(chunk) => chunk.is_block() || matches!(chunk.from, Cursor::Rows(_)),
            _ => false,
        }
    }

    fn shares_entries(version: u32) -> bool {
        version::format_of(version) >= SHARED_ENTRIES_SINCE && K::shares_entries(version & version::SCHEMA_MASK)
    }

    /// After a `Moved` reply, the command has not run. It may still run at the new owner, or here if the key moves
    /// back.
    fn ran(reply: &Self::Reply) -> bool {
        !matches!(reply, ShardReply::Moved { .. })
    }

    fn write_pieces(&self, pieces: &mut PieceWriter<'_>) -> Result<(), PieceError> {
        pieces::write(self, Self::VERSION, pieces).map(drop)
    }

    fn write_pieces_as(&self, version: u32, pieces: &mut PieceWriter<'_>) -> Result<bool, PieceError> {
        pieces::write(self, version, pieces)
    }

    fn read_pieces(version: u32, pieces: &mut PieceReader<'_>) -> Result<Self, UpgradeError> {
        pieces::read(version, pieces)
    }
}

impl<K: KeyedValue> Shard<K> {
    /// Returns the size and load of the shard. Keys that are moving to another shard are included until the move
    /// removes them from this shard.
    pub fn stats(&self) -> ShardStats {
        let (keys, bytes) = self.cells.totals();
        let bytes = bytes.saturating_add(self.receipts.bytes() + self.histories.bytes() + self.indexes.bytes());
        let (phase, noted) = (self.moves.ownership().phase().clone(), self.moves.changed().len() as u64);
        ShardStats { keys, bytes, load: self.load, phase, noted }
    }

    /// Returns the number of locks and of verdicts that transactions have in the served range.
    pub fn locks_and_verdicts(&self) -> (usize, usize) {
        self.served().map(|served| Locks::of(&self.rows).count(served)).unwrap_or_default()
    }

    /// Returns the log time at which the oldest lock was taken. Its commands will be stored as if it were still that time.
    pub fn oldest_lock(&self) -> Option<LogTime> {
        Locks::of(&self.rows).oldest(self.served()?).map(LogTime::from_millis)
    }

    /// Returns the key that was recently locked for most of the time, with that percentage.
    pub(crate) fn most_locked(&self, now: LogTime) -> Option<(String, u64)> {
        self.lock_times.busiest(now.as_millis()).cloned()
    }

    /// Returns the transactions that the shard's leader must finish at `now`.
    pub(crate) fn overdue(&self, now: LogTime) -> Vec<Overdue> {
        self.served().map(|served| Locks::of(&self.rows).overdue(served, now)).unwrap_or_default()
    }

    pub(crate) fn has_checkpoints(&self) -> bool {
        !self.checkpoints.is_empty()
    }

    /// Estimates the memory that this replica needs for its keys and their idempotency records, in bytes. Includes the
    /// keys that it has received in an unfinished move, and the rows that are not on the disk.
    pub fn memory_bytes(&self) -> u64 {
        let rows = self.rows.memory_bytes();
        self.cells.memory_bytes().saturating_add(self.incoming.cells().memory_bytes()).saturating_add(rows)
    }

    /// Like [`Shard::memory_bytes`], with details on the idempotency records.
    pub(crate) fn memory(&self) -> ShardMemory {
        ShardMemory {
            bytes: self.memory_bytes(),
            idempotency_bytes: self.cells.request_bytes()
                + self.incoming.cells().request_bytes()
                + self.receipts.memory_bytes(self.table()),
            first_expiry: self.cells.first_request_expiry().into_iter().chain(self.receipts.first_expiry()).min(),
        }
    }

    /// Returns the load of all commands so far, and of the queries that this replica has answered.
    pub(crate) fn load(&self) -> u64 {
        self.load.saturating_add(self.queries.load())
    }

    /// Sets how much load a query on a missing key adds. Also advances the clock that makes old load decay. `passed` is
    /// the time since the last call. Only the leader calls this method.
    pub(crate) fn update_load_inputs(&self, context: &Context<'_>, missing_query_load: u32, passed: Duration) {
        self.queries.update(missing_query_load, context.log_time(), passed);
    }

    /// Returns the hash range that the shard serves now, which excludes a frozen range.
    pub(crate) fn served(&self) -> Option<HashRange> {
        self.moves.ownership().served()
    }

    /// Returns the shard's *tenure*: the hash range that the shard owns, and since when. If a key has moved between
    /// shards, its latest owner is the shard with the highest `Tenure::since`. Returns `None` while the shard owns
    /// nothing. Also returns `None` while the shard has frozen a range for a move, because that range may already have
    /// another owner.
    pub fn tenure(&self) -> Option<Tenure> {
        self.moves.ownership().tenure()
    }

    /// Returns the id of the shard; `None` until a step (`Step::Serve` or `Step::Receive`) has set it.
    pub fn id(&self) -> Option<ShardId> {
        self.moves.ownership().id()
    }

    /// Returns the number of keys of each [account](KeyedValue::account); `None` if the shard serves nothing.
    pub fn accounts(&self, context: &Context<'_>) -> Option<Accounts> {
        let range = self.served()?;
        let mut counts = self.cells.accounts(range);
        let mut parked = self.cells.parked.clone();
        if let Phase::Frozen { transfer, .. } = self.moves.ownership().phase() {
            parked.add(&self.parking.totals_in(&self.cells, self.table(), transfer.range), -1);
        }
        parked.tally.accounts().for_each(|(account, count)| *counts.entry(account.to_owned()).or_default() += count);
        Some(Accounts { range, counts, index: context.index() })
    }

    /// Returns the number of keys whose timeouts are due at `now`, counted up to [`MAX_KEYS_PER_REQUEST`].
    pub fn due(&self, now: LogTime) -> u32 {
        let Some(range) = self.served() else { return 0 };
        // The count is at most `MAX_KEYS_PER_REQUEST`, so the cast is lossless.
        self.keys().due_keys(now, range).take(MAX_KEYS_PER_REQUEST as usize).count() as u32
    }

    /// Returns up to `limit` keys for which the shard's leader has work to do ([`KeyedValue::has_work`]), in no
    /// particular order.
    pub fn with_work(&self, limit: usize) -> Vec<String> {
        let Some(range) = self.served() else { return Vec::new() };
        self.cells.working(range).take(limit).map(|key| key.as_str().to_owned()).collect()
    }

    /// Returns the value of a key, if the shard serves the key and has it in memory.
    pub fn value(&self, key: &str) -> Option<&K> {
        let hash = KeyHash::of(key);
        self.served().filter(|range| range.contains(hash))?;
        self.cells.get(hash, key).map(|record| &record.value)
    }

    /// Returns the keys that the shard serves and has in memory, with their values, in order.
    pub fn iter(&self) -> impl Iterator<Item = (&str, &K)> {
        self.served().into_iter().flat_map(|range| self.cells.iter(range))
    }

    /// Returns the rows of all keys, including garbage and parked keys.
    pub fn table(&self) -> &Table {
        self.rows.table()
    }

    /// Returns the earliest deadline of the keys that the shard serves.
    pub fn next_deadline(&self) -> Option<LogTime> {
        let first = self.keys().due_keys(LogTime::from_millis(u64::MAX), self.served()?).next()?;
        self.keys().version_and_deadline(first.as_str())?.1
    }

    /// Whether the changes of this key are recorded.
    pub fn has_history(&self, key: &str) -> bool {
        self.histories.earliest::<K>(key, LogTime::default()).is_some()
    }

    fn keys(&self) -> KeyReader<'_, K> {
        KeyReader { cells: &self.cells, table: self.table(), moves: &self.moves }
    }

    fn parker(&mut self) -> Parker<'_, K> {
        self.parking.on(&mut self.cells, self.rows.table_mut())
    }

    fn tracker(&mut self, now: LogTime) -> Tracker<'_> {
        Tracker::new(&mut self.moves, now, !self.checkpoints.is_empty())
    }

    fn requests(&mut self, now: LogTime) -> RequestWriter<'_, Cells<K>> {
        let tracker = Tracker::new(&mut self.moves, now, !self.checkpoints.is_empty());
        RequestWriter::new(&mut self.receipts, self.rows.table_mut(), &mut self.cells, tracker)
    }
}

#[cfg(test)]
mod tests;
#[cfg(test)]
mod value_tests;
