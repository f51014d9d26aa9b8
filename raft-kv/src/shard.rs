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
//! request runs only once (`named_requests.rs`). The keys are stored in *cells*, each of which covers a part of the
//! hash range (`cells.rs`). A *move* copies a range from a source shard to a target shard in several passes, called
//! *rounds* (`ownership.rs`). For the last round, the source *freezes* the range: it stops serving it. *Log time* is
//! the clock that the group's log entries carry, so it is the same on all replicas. Commands and queries report their
//! cost as a number, called their *load*.
//!
//! The user's code gets the current value by reference. The next value is stored only after the code has returned, so
//! code that panics changes nothing.

mod activity;
mod counting;
mod queries;
mod changed_cells;
mod journal;
mod pieces;
mod checkpoints;
mod scanning;
mod prefix_scan;
mod splitting;
mod moving;
mod copying;
mod decisions;
mod timeouts;
mod running;
mod recording;
mod erasing;
mod remembering;
mod moving_rows;
mod row_store;
mod parking;
mod cells;
mod load;
mod requests;
mod history_rows;
mod keys;
mod tally;
mod archive;
mod schema_upgrade;
mod message;
mod history_messages;
mod change_clock;
mod moves;

use std::sync::Arc;
use std::time::Duration;

use rafted_value::{
    Context, Decider, LogTime, LongQuery, PieceError, PieceReader, PieceWriter, Table, Tidied, UpgradeError, Value,
    decode, encode,
};

use self::archive::Key;
use self::cells::Cells;
use self::checkpoints::Checkpoints;
use self::copying::Partial;
use self::decisions::ShardDecider;
use self::erasing::ERASED_PER_COMMAND;
use self::history_rows::Histories;
use self::journal::Journal;
use self::keys::Record;
use self::load::QueryLoads;
use self::moves::changes::Changes;
use self::moves::forwarding::Redirects;
use self::moves::ownership::Ownership;
use self::parking::Parking;
use self::requests::idempotency::Retention;
use self::requests::receipt_rows::ReceiptRows;
use self::schema_upgrade::{IsKnown, ReadCommand, WriteCommand, in_first_format};
use crate::forms::{
    CHECKPOINTS_SINCE, FIRST_FORMAT, FORMAT, HISTORY_SINCE, RECEIPT_ROWS_SINCE, RECEIPTS_SINCE, ROWS_SINCE,
    SEQUENCES_SINCE, SHARD, SHARED_ENTRIES_SINCE,
};
use crate::hash::{HashRange, KeyHash};
use crate::history::VERSIONS_PER_MILLISECOND_BITS;
use crate::keyed_value::KeyedValue;

pub use self::activity::ShardActivity;
pub use self::cells::CellStats;
pub(crate) use self::checkpoints::MAX_PAUSE;
pub use self::history_messages::{HistoryAnswer, HistoryQuery, KeepHistory};
pub use self::message::{
    Accounts, CheckpointQuery, CheckpointRead, Chunk, Fragment, KeyAnswer, MAX_KEYS_PER_REQUEST, Once, Precondition,
    PrefixScan, Refused, Remembered, Removed, Run, Scanned, ShardAnswer, ShardCommand, ShardQuery, ShardReply,
    ShardStats, StepTaken, Ticked, VersionedReply,
};
pub use self::message::{ChangesSince, Follow, JournalPage, JournalPlace, RequestCursor, RequestPage, StagedRows};
pub use self::moves::forwarding::Destination;
pub use self::moves::step::{Cursor, Ending, Frozen, Phase, Progress, ShardId, Step, StepRefused, Tenure, Transfer};
pub use self::prefix_scan::MAX_SCANNED_ANSWER_BYTES;
pub use self::requests::idempotency::{
    KEPT_FOR, MAX_CLIENTS_PER_KEY, MAX_KEPT_BYTES_PER_KEY, MAX_KEPT_FOR, MAX_KEPT_REPLY_BYTES, MAX_PROGRAMS_PER_KEY,
    MIN_KEPT_FOR, PROGRAM, TEXT, WINDOW,
};
pub use self::requests::receipts::MAX_REQUEST_NAMES_PER_KEY;
pub use self::requests::sequences::Position;
pub use self::tally::{KeyCount, Tally};

/// The keys of one hash range, which a shard's group replicates.
#[derive(Debug, Clone)]
pub struct Shard<K: KeyedValue> {
    ownership: Ownership,
    redirects: Redirects,
    /// An upper bound on the versions of all keys that this shard has ever had.
    last_version: u64,
    load: u64,
    /// The keys that the shard owns, and the keys of a range that it has frozen for a move.
    cells: Cells<K>,
    /// The keys that this shard has received so far as the target of a move.
    received: Cells<K>,
    /// The rows of the keys in `cells` and `received`, their receipts, and the parked keys.
    table: Table,
    /// The rows of `Space::Garbage` and `Space::Erasures`. They stay in memory, because many commands read them.
    garbage_rows: Table,
    receipts: ReceiptRows,
    histories: Histories,
    parking: Parking,
    /// The log time, in µs, up to which writers have used the rate that a move allows them (`moving_rows.rs`).
    rate_used_until: u64,
    /// The fragments received so far of a key that is too large for one chunk.
    partial: Option<Partial>,
    /// The changes since the current round of a move began.
    changed: Changes,
    /// The changes that the current round copies. Unused in the first round, which copies all keys.
    round: Changes,
    /// The removed cells that this replica still has in memory.
    garbage: Vec<Cells<K>>,
    /// The number of removed cells that `Step::Sweep` has yet to free. This count is replicated, but `garbage` is not.
    /// So after a replica has started from a snapshot, `garbage` may hold fewer cells than this count.
    unswept: u64,
    /// The load of queries, which only this replica knows.
    queries: QueryLoads,
    checkpoints: Checkpoints<K>,
    journal: Journal,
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

/// The event that the user's hook (`KeyedHook`) gets after a command or timeout has run on a key. It has the key's old
/// and new record.
pub(crate) struct KeyTransition<K> {
    pub(crate) key: String,
    pub(crate) before: Option<Arc<Record<K>>>,
    pub(crate) after: Option<Arc<Record<K>>>,
}

impl<K: KeyedValue> Default for Shard<K> {
    fn default() -> Self {
        Self {
            ownership: Ownership::default(),
            redirects: Redirects::default(),
            last_version: 0,
            load: 0,
            cells: Cells::default(),
            received: Cells::default(),
            table: Table::default(),
            garbage_rows: Table::default(),
            receipts: ReceiptRows::default(),
            histories: Histories::default(),
            parking: Parking::default(),
            rate_used_until: 0,
            partial: None,
            changed: Changes::default(),
            round: Changes::default(),
            garbage: Vec::new(),
            unswept: 0,
            queries: QueryLoads::default(),
            checkpoints: Checkpoints::default(),
            journal: Journal::default(),
        }
    }
}

impl<K: KeyedValue> Value for Shard<K> {
    const VERSION: u32 = (FORMAT << SCHEMA_BITS) | (K::VERSION & SCHEMA_MASK);
    const INNER_VERSION_BITS: u32 = SCHEMA_BITS;
    const HAS_TABLE: bool = true;
    type Command = ShardCommand<K::Command>;
    type Reply = ShardReply<K::Reply>;
    type Query = ShardQuery<K::Query>;
    type Answer = ShardAnswer<K::Answer>;

    fn version_in(forms: u32) -> u32 {
        (SHARD.at(forms) << SCHEMA_BITS) | (K::version_in(forms) & SCHEMA_MASK)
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
        self.cells.clock.advance(context);
        self.receipts.is_in_use |= context.written_version().unwrap_or(0) >> SCHEMA_BITS >= RECEIPT_ROWS_SINCE;
        let is_tick = matches!(command, ShardCommand::Tick { .. } | ShardCommand::Timeouts { .. });
        if self.checkpoints.needs_cleaning(context.log_time()) {
            self.checkpoints.clean(context.log_time(), is_tick);
        }
        let is_paused = self.checkpoints.is_paused();
        let reply = match command {
            _ if is_paused && is_tick => ShardReply::Ticked(Ticked { more: true, ..Ticked::default() }),
            ShardCommand::Run(_)
            | ShardCommand::RemovePrefix { .. }
            | ShardCommand::ForgetClient { .. }
            | ShardCommand::RestoreRequests(_)
                if is_paused =>
            {
                ShardReply::Moved { wait: true, to: None }
            }
            ShardCommand::StageRows(page) => self.stage_rows(context, *page),
            ShardCommand::RestoreRequests(page) => self.restore_requests(context, &page),
            ShardCommand::Pause { id } => self.pause(context, id),
            ShardCommand::Resume { id, keep_ms } => self.resume(context, id, keep_ms),
            ShardCommand::Run(run) if run.is_in_sequence() => self.run_in_sequence(context, run),
            ShardCommand::Run(mut run) => {
                let retention = run.once.as_mut().map_or(Retention::FirstRelease, Once::take_retention);
                self.run(context, run, self.rules(context, retention), &mut false)
            }
            ShardCommand::Tick { limit } => self.tick(context, limit),
            ShardCommand::RemovePrefix { prefix, limit } => self.remove_prefix(context, &prefix, limit),
            ShardCommand::ForgetClient { key, client, after } => self.forget_client(context, &key, &client, after),
            ShardCommand::Take(step) => ShardReply::Taken(self.take(context, step)),
            ShardCommand::Install(chunk) => {
                let taken = self.install(context, chunk);
                ShardReply::Taken(taken.map(|()| self.step_taken(context)))
            }
            ShardCommand::Timeouts { keys, more } => self.run_decided_timeouts(context, keys, more),
            ShardCommand::KeepHistory(rule) => self.keep_history(context, &rule),
        };
        self.continue_erasures(context.log_time(), ERASED_PER_COMMAND);
        reply
    }

    fn query_in(&self, context: &Context<'_>, query: Self::Query) -> Self::Answer {
        self.answer(context, query)
    }

    fn long_query(&self, context: &Context<'_>, query: &Self::Query) -> Option<LongQuery<Self::Answer>> {
        let ShardQuery::ScanPrefix(scan) = query else { return None };
        self.scan_prefix_later(context, scan)
    }

    fn table_query(&self, context: &Context<'_>, query: Self::Query) -> Result<LongQuery<Self::Answer>, Self::Query> {
        match query {
            ShardQuery::AtCheckpoint(query) => Ok(self.read_checkpoint_later(context, *query)),
            query => self.get_later(context, query),
        }
    }

    fn upgrade_command(version: u32, bytes: &[u8]) -> Result<Self::Command, UpgradeError> {
        let command = match Self::schema_of(version) {
            Some(schema) if schema == K::VERSION => decode(bytes)?,
            Some(schema) => K::older(schema, ReadCommand { version, bytes })?,
            None => return Err(Self::unknown(version)),
        };
        match command {
            // This program cannot read the chunk's values. Return a decoding error, which stops this replica. Merely
            // refusing the chunk would make the replicas diverge, because the others may install it.
            ShardCommand::Install(chunk) if !Self::reads_schema(chunk.schema) => {
                Err(Self::unknown((FORMAT << SCHEMA_BITS) | chunk.schema))
            }
            command => Ok(command),
        }
    }

    fn downgrade_command(version: u32, command: &Self::Command) -> Option<Vec<u8>> {
        let schema = Self::schema_of(version)?;
        let is_for_checkpoint = matches!(command, ShardCommand::Pause { .. } | ShardCommand::Resume { .. });
        if is_for_checkpoint && version >> SCHEMA_BITS < CHECKPOINTS_SINCE {
            return None;
        }
        if matches!(command, ShardCommand::Run(run) if run.is_in_sequence()) && version >> SCHEMA_BITS < SEQUENCES_SINCE
        {
            return None;
        }
        let has_rows =
            matches!(command, ShardCommand::StageRows(_) | ShardCommand::Install(Chunk { to: Cursor::Rows(_), .. }));
        if has_rows && version >> SCHEMA_BITS < ROWS_SINCE {
            return None;
        }
        let needs_receipt_rows = matches!(command, ShardCommand::RestoreRequests(_))
            || matches!(command, ShardCommand::Run(Run { once: Some(once), .. }) if once.is_kept_long());
        if needs_receipt_rows && version >> SCHEMA_BITS < RECEIPT_ROWS_SINCE {
            return None;
        }
        if matches!(command, ShardCommand::KeepHistory(_)) && version >> SCHEMA_BITS < HISTORY_SINCE {
            return None;
        }
        let has_retention = matches!(command, ShardCommand::Run(Run { once: Some(once), .. }) if once.has_retention());
        let in_first_format =
            (version >> SCHEMA_BITS == FIRST_FORMAT && has_retention).then(|| in_first_format(command));
        let command = match &in_first_format {
            Some(command) => command.as_ref()?,
            None => command,
        };
        if schema == K::VERSION {
            return encode(command).ok().map(|bytes| bytes.to_vec());
        }
        K::older(schema, WriteCommand { schema, command })
    }

    fn stored_table(&mut self) -> Option<&mut Table> {
        Some(&mut self.table)
    }

    fn tidy_table(&mut self, context: &Context<'_>, bytes: u64) -> Tidied {
        self.tidy(context, bytes)
    }

    fn decider() -> Option<Box<dyn Decider<Self>>> {
        K::DECIDES.then(|| Box::new(ShardDecider::default()) as _)
    }

    fn may_be_large(command: &Self::Command) -> bool {
        match command {
            ShardCommand::Run(run) => K::may_be_large(&run.command),
            ShardCommand::Install(chunk) => matches!(chunk.from, Cursor::Rows(_)),
            _ => false,
        }
    }

    fn shares_entries(version: u32) -> bool {
        version >> SCHEMA_BITS >= SHARED_ENTRIES_SINCE && K::shares_entries(version & SCHEMA_MASK)
    }

    /// After a `Moved` reply, the command has not run. It may still run at the new owner, or here if the key moves
    /// back.
    fn ran(reply: &Self::Reply) -> bool {
        !matches!(reply, ShardReply::Moved { .. })
    }

    fn write_pieces(&self, pieces: &mut PieceWriter<'_>) -> Result<(), PieceError> {
        pieces::write(self, pieces)
    }

    fn write_pieces_as(&self, version: u32, pieces: &mut PieceWriter<'_>) -> Result<bool, PieceError> {
        match Self::schema_of(version) {
            Some(schema) if schema == K::VERSION => pieces::write(self, pieces).map(|()| true),
            Some(schema) => K::older(schema, pieces::WritePieces { shard: self, pieces }),
            None => Ok(false),
        }
    }

    fn read_pieces(version: u32, pieces: &mut PieceReader<'_>) -> Result<Self, UpgradeError> {
        pieces::read(version, pieces)
    }
}

impl<K: KeyedValue> Shard<K> {
    /// Extracts the version of the user's value type from a shard's `version`. Returns `None` if this program cannot
    /// read the shard format in the upper bits.
    fn schema_of(version: u32) -> Option<u32> {
        (FIRST_FORMAT..=FORMAT).contains(&(version >> SCHEMA_BITS)).then_some(version & SCHEMA_MASK)
    }

    fn unknown(version: u32) -> UpgradeError {
        UpgradeError::UnknownVersion { found: version, known: Self::VERSION }
    }

    /// Whether this program can read values that were written with version `schema` of the value type.
    pub(crate) fn reads_schema(schema: u32) -> bool {
        schema == K::VERSION || K::older(schema, IsKnown)
    }

    /// Returns the size and load of the shard. Keys that are moving to another shard are included until the move
    /// removes them from this shard.
    pub fn stats(&self) -> ShardStats {
        let (keys, bytes) = self.cells.totals();
        let (phase, noted) = (self.ownership.phase().clone(), self.changed.len() as u64);
        ShardStats {
            keys,
            bytes: bytes.saturating_add(self.receipts.bytes() + self.histories.bytes()),
            load: self.load,
            phase,
            noted,
        }
    }

    /// Estimates the memory that this replica needs for its keys and their idempotency records, in bytes. Includes the
    /// keys that it has received in an unfinished move, and the rows that are not on the disk.
    pub fn memory_bytes(&self) -> u64 {
        let rows = self.table.memory_bytes() + self.garbage_rows.memory_bytes();
        self.cells.memory_bytes().saturating_add(self.received.memory_bytes()).saturating_add(rows)
    }

    /// Like [`Shard::memory_bytes`], with details on the idempotency records.
    pub(crate) fn memory(&self) -> ShardMemory {
        ShardMemory {
            bytes: self.memory_bytes(),
            idempotency_bytes: self.cells.request_bytes()
                + self.received.request_bytes()
                + self.receipts.memory_bytes(&self.table),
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

    /// Returns the size and load of each cell in the order of their hashes, as far as this replica knows.
    pub fn cell_stats(&self, now: LogTime) -> Vec<CellStats> {
        self.cells.stats(self.queries.now(now))
    }

    /// Returns the hash range that the shard serves now, which excludes a frozen range.
    pub(crate) fn served(&self) -> Option<HashRange> {
        self.ownership.served()
    }

    /// Returns the shard's *tenure*: the hash range that the shard owns, and since when. If a key has moved between
    /// shards, its latest owner is the shard with the highest `Tenure::since`. Returns `None` while the shard owns
    /// nothing. Also returns `None` while the shard has frozen a range for a move, because that range may already have
    /// another owner.
    pub fn tenure(&self) -> Option<Tenure> {
        self.ownership.tenure()
    }

    /// Returns the id of the shard; `None` until a step (`Step::Serve` or `Step::Receive`) has set it.
    pub fn id(&self) -> Option<ShardId> {
        self.ownership.id()
    }

    /// Returns the number of keys of each [account](KeyedValue::account); `None` if the shard serves nothing.
    pub fn accounts(&self, context: &Context<'_>) -> Option<Accounts> {
        let range = self.ownership.served()?;
        let mut counts = self.cells.accounts(range);
        self.count_parked_accounts(&mut counts);
        Some(Accounts { range, counts, index: context.index() })
    }

    /// Returns the number of keys whose timeouts are due at `now`, counted up to [`MAX_KEYS_PER_REQUEST`].
    pub fn due(&self, now: LogTime) -> u32 {
        let Some(range) = self.ownership.served() else { return 0 };
        // The count is at most `MAX_KEYS_PER_REQUEST`, so the cast is lossless.
        self.due_keys(now, range).take(clamp_limit(MAX_KEYS_PER_REQUEST)).count() as u32
    }

    /// Returns up to `limit` keys for which the shard's leader has work to do ([`KeyedValue::has_work`]), in no
    /// particular order.
    pub fn with_work(&self, limit: usize) -> Vec<String> {
        let Some(range) = self.ownership.served() else { return Vec::new() };
        self.cells.working(range).take(limit).map(|key| key.as_str().to_owned()).collect()
    }

    /// Returns the value of a key, if the shard serves the key and has it in memory.
    pub fn value(&self, key: &str) -> Option<&K> {
        let hash = KeyHash::of(key);
        self.ownership.served().filter(|range| range.contains(hash))?;
        self.cells.get(hash, key).map(|record| &record.value)
    }

    /// Returns the keys that the shard serves and has in memory, with their values, in order.
    pub fn iter(&self) -> impl Iterator<Item = (&str, &K)> {
        self.ownership.served().into_iter().flat_map(|range| self.cells.iter(range))
    }

    /// Returns the rows of all keys, including garbage and parked keys.
    pub fn table(&self) -> &Table {
        &self.table
    }

    /// Returns the earliest deadline of the keys that the shard serves.
    pub fn next_deadline(&self) -> Option<LogTime> {
        let range = self.ownership.served()?;
        self.cells.next_deadline(range).into_iter().chain(self.next_parked_deadline(range)).min()
    }

    /// Whether the shard needs a `Tick` command to remove garbage rows, expired checkpoints or records of named requests.
    pub(crate) fn needs_cleaning(&self, context: &Context<'_>, now: LogTime) -> bool {
        let earlier = LogTime::from_millis(now.as_millis().saturating_sub(CLEANED_AFTER.as_millis() as u64));
        self.checkpoints.needs_cleaning(now)
            || self.has_garbage(now)
            || self.receipts.is_overdue(CLEANED_AFTER, now)
            || self.overdue_history(CLEANED_AFTER, now).is_some()
            || self.has_expired_parked_clients(earlier)
            || (has_receipts(context) && self.cells.has_expired_requests(earlier))
    }

    /// Reports to the hook that a command or timeout ran on a key.
    fn notify_hook(&self, context: &Context<'_>, key: &str, before: Option<Arc<Record<K>>>) {
        let after = self.cells.record_of(key).cloned();
        let bytes = [&before, &after].into_iter().flatten().map(|record| record.size).sum();
        context.tell_hook(KeyTransition { key: key.to_owned(), before, after }, bytes);
    }

    /// If the key's range is being copied to another shard, marks the key as changed, so that the next round copies it
    /// again.
    fn mark_changed(&mut self, hash: KeyHash, key: &str) {
        if self.is_copying(hash) {
            self.changed.keys.insert(Key::new(key));
        }
    }

    /// Returns the next key version: `max(last_version + 1, log time in ms << VERSIONS_PER_MILLISECOND_BITS)`. Versions
    /// thus grow with the log time. So a key never gets the same version twice, even if its keyspace is deleted and
    /// created again, or is restored from a backup.
    fn next_version(&self, now: LogTime) -> u64 {
        self.last_version.saturating_add(1).max(now.as_millis() << VERSIONS_PER_MILLISECOND_BITS)
    }
}

/// The number of low bits in a shard's version that hold the *schema*: the version of the user's value type.
const SCHEMA_BITS: u32 = 16;
const SCHEMA_MASK: u32 = (1 << SCHEMA_BITS) - 1;

/// The number of cells that one `Step::Sweep` frees. They hold some tens of thousands of keys.
const SWEPT_AT_ONCE: u64 = 32;

/// If a record of a named request has been expired for this long, the shard gets a `Tick` command that removes it. This
/// cleans up shards that get no other commands.
const CLEANED_AFTER: Duration = Duration::from_secs(60);

/// Returns the [`KeyedValue::VERSION`] with which the current command or timeout was written. After you have published
/// a program that uses some version, do not change that version's behaviour: all later programs must compute the same
/// results for its commands and timeouts.
pub fn written_version(context: &Context<'_>) -> u32 {
    context.written_version().unwrap_or(0) & SCHEMA_MASK
}

/// Whether the current command has a format with receipts.
fn has_receipts(context: &Context<'_>) -> bool {
    context.written_version().is_none_or(|version| version >> SCHEMA_BITS >= RECEIPTS_SINCE)
}

/// Returns the approximate log time at which a key got this version.
pub fn time_of_version(version: u64) -> LogTime {
    LogTime::from_millis(version >> VERSIONS_PER_MILLISECOND_BITS)
}

fn clamp_limit(limit: u32) -> usize {
    limit.min(MAX_KEYS_PER_REQUEST) as usize
}

#[cfg(test)]
mod tests;
