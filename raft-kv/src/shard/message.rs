//! The messages of a shard's group: wrappers for users' commands and queries, and this crate's own requests.
//!
//! A *move* is a workflow that transfers a hash range to another shard. It copies the keys in *chunks*, over several
//! *rounds*. The first round copies all keys, and each later round copies the keys that have changed in the meantime. A
//! *tick* is a command that runs the timeouts of keys whose deadlines have passed.
//!
//! A shard stores its keys in *cells*, which are groups of keys with adjacent hashes. A *checkpoint* is a copy of all
//! shards at one moment. A *named request* carries an id (`Once`), so that it runs only once. An *account* is a label
//! that is derived from a key; a shard counts its keys by account.
//!
//! The *data formats* of a cluster have one common version number, which rises when the nodes are upgraded. Some
//! queries were added in version 3, so older programs do not know them.

use std::collections::BTreeMap;

use super::backup_messages::{Import, Imported, SaveCursor, SavedPage, VersionPage, VersionScan};
use super::history_messages::{HistoryAnswer, HistoryQuery, KeepHistory};
use super::moves::{Cursor, Destination, Moved, Phase, Step, StepRefused};
pub use super::run_messages::{Once, Precondition, Run};
use super::search_messages::{IndexAnswer, IndexQuery, KeyAnswer};
use super::transaction_messages::{Hop, Hopped, Read, Settle, Settled};
use crate::envelope::Uncut;
use crate::hash::{HashRange, KeyHash};
use crate::index::{IndexGroup, KeyTerms};
use crate::keyed_value::KeyedValue;
use crate::rows::batch::RowBatch;

/// The maximum number of keys that one listing, tick or bulk removal handles.
pub const MAX_KEYS_PER_REQUEST: u32 = 1_000;

rafted_value::messages! {
    /// A command for a shard.
    pub enum ShardCommand<C> {
        /// A user's command on one key.
        Run(Run<C>),
        /// Runs the timeouts that are due, the earliest first.
        Tick {
            /// The maximum number of keys, up to [`MAX_KEYS_PER_REQUEST`].
            limit: u32,
        },
        /// Removes keys, whatever their values are.
        RemovePrefix {
            /// The prefix of the keys.
            prefix: String,
            /// The maximum number of keys, up to [`MAX_KEYS_PER_REQUEST`].
            limit: u32,
        },
        /// Takes a step that changes which hash range the shard owns.
        Take(Step),
        /// Installs a chunk that another shard copies to this one.
        Install(Chunk),
        /// Makes a key forget which requests of a client have run. The key keeps these records to recognize retries
        /// (see `Once`).
        ForgetClient {
            /// The key.
            key: String,
            /// The client's name.
            client: String,
            /// A time on the group's clock (log time), in milliseconds. Before this time, a delayed copy of one of the
            /// client's requests may still arrive, and must not run a second time. So the command does nothing unless
            /// this time has passed.
            after: u64,
        },
        /// Runs timeouts whose outcomes the leader has computed in advance. The leader commits this command in place of
        /// a [`ShardCommand::Tick`].
        Timeouts {
            /// The due keys, with the earliest deadline first.
            keys: Vec<DueKey<C>>,
            /// Whether more keys are due.
            more: bool,
        },
        /// Copies the keys for a checkpoint, and makes commands wait (`checkpoints.rs`).
        Pause {
            /// The id of the checkpoint.
            id: u64,
        },
        /// Ends the pause of a checkpoint, and sets how long the checkpoint is kept.
        Resume {
            /// The id of the checkpoint.
            id: u64,
            /// The time in milliseconds, counted from now. The value 0 deletes the checkpoint.
            keep_ms: u64,
        },
        /// Stores rows of a backup, before their value is restored.
        StageRows(Box<StagedRows>),
        /// Adds records of named requests from a backup (`saved_requests.rs`).
        RestoreRequests(Box<RowBatch>),
        /// Sets how long some keys keep their histories.
        KeepHistory(Box<KeepHistory>),
        /// Writes a page of a backup.
        Import(Box<Import>),
        /// Marks some keys of a group as unindexed, or deletes some of the group's index rows (`indexing.rs`).
        IndexGroup(Box<IndexGroup>),
        /// Stores the terms of those keys whose values are unchanged.
        SetTerms(Vec<KeyTerms>),
        /// Runs steps of a transaction (`transactions.rs`). This command and the next need forms 7.
        Hop(Box<Hop<C>>),
        /// Ends transactions.
        Settle(Box<Settle>),
    }

    /// The arguments of [`ShardCommand::StageRows`].
    pub struct StagedRows {
        pub(crate) key: String,
        /// The stamp of the saved directory.
        pub(crate) stamp: u64,
        pub(crate) rows: RowBatch,
    }

    /// A key whose timeout is due.
    pub struct DueKey<C> {
        /// The key.
        pub key: String,
        /// The outcome that the leader has computed for this timeout, in the form of a command. If it is `None`, each
        /// replica runs [`KeyedValue::timeout`](crate::KeyedValue::timeout).
        pub command: Option<C>,
    }

    /// A chunk of the keys that move from one shard to another.
    #[derive(Eq)]
    pub struct Chunk {
        /// The workflow number of the move.
        pub workflow: u64,
        /// The round of the copy.
        pub round: u32,
        /// The chunk's sequence number within the move.
        pub chunk: u32,
        /// The position at which the chunk begins.
        pub from: Cursor,
        /// The position at which the chunk ends.
        pub to: Cursor,
        /// The version of the value type in which the chunk's values are encoded.
        pub schema: u32,
        /// The encoded keys, or a fragment of one large key.
        #[rkyv(with = crate::rows::batch::InOneCopy)]
        pub keys: Vec<u8>,
        /// The position of the fragment, if `keys` is a fragment of a key that is too large for one chunk.
        /// A `total` of 0 means instead that `keys` includes parked keys in their stored form.
        pub fragment: Option<Fragment>,
        /// The encoded session records, with which the target recognizes retries of commands that ran at the source.
        pub sessions: Vec<u8>,
    }

    /// The position of a chunk within one key's encoded bytes.
    #[derive(Copy, Eq)]
    pub struct Fragment {
        /// The offset of the fragment's first byte.
        pub offset: u64,
        /// The total length of the key's encoded bytes.
        pub total: u64,
        /// A fingerprint of the encoded bytes, which changes when the key changes.
        pub stamp: u64,
    }

    /// The state of a shard after a step.
    #[derive(Copy, Eq)]
    pub struct StepTaken {
        /// The shard's log time in milliseconds.
        pub log_time: u64,
        /// An upper bound on the versions of all keys that this shard has ever had.
        pub last_version: u64,
        /// The round that this shard is exporting; 0 if the shard is not the source of a move.
        pub round: u32,
        /// The number of cells that were removed, but whose memory is not freed yet: see [`Step::Sweep`].
        pub unswept: u64,
    }

    /// The reply of a shard to a command.
    pub enum ShardReply<R> {
        /// The user's command ran.
        Ran(VersionedReply<R>),
        /// The user's command did not run.
        Refused(Refused),
        /// The shard does not own the key, and has run nothing.
        Moved {
            /// Whether the key is still moving, so that the caller should retry after a pause.
            wait: bool,
            /// The new owner of the key, if the shard remembers it.
            to: Option<Destination>,
        },
        /// The tick ran.
        Ticked(Ticked),
        /// Keys were removed.
        Removed(Removed),
        /// The result of a `Take` or `Install` command. Repeating a step or chunk that was already applied also returns
        /// `Ok`.
        Taken(Result<StepTaken, StepRefused>),
        /// The result of `ForgetClient`: whether the client was known and is now forgotten.
        Forgot(bool),
        /// The result of `Pause`: the hash range that the shard serves. A shard with a lock has none, and does not pause.
        Paused(Option<HashRange>),
        /// The result of `Resume`: whether the shard still had the checkpoint.
        Resumed(bool),
        /// The result of `StageRows`.
        Staged,
        /// The result of `RestoreRequests`: how many of the first entries the shard has handled.
        RestoredRequests(u32),
        /// The reply to [`ShardCommand::KeepHistory`]: the highest hash that the shard serves.
        KeepsHistory(KeyHash),
        /// The result of `Import`.
        Imported(Box<Imported>),
        /// The result of `IndexGroup`: whether this was the last step.
        IndexedGroup(bool),
        /// The result of `SetTerms`: the number of keys whose terms were stored.
        TermsSet(u32),
        /// The result of `Hop`.
        Hopped(Box<Hopped<R>>),
        /// The result of `Settle`.
        Settled(Box<Settled>),
    }

    /// The reply to a command, and the version of the value after the command.
    #[derive(Eq)]
    pub struct VersionedReply<R> {
        /// The reply that the user's value type has returned.
        #[rkyv(with = Uncut)]
        pub reply: R,
        /// The version of the value after the command; `None` if the key has no value.
        pub version: Option<u64>,
        /// Whether the request had already run, so that `reply` is the stored reply of that first run.
        pub repeated: bool,
    }

    /// Why a user's command did not run.
    #[derive(Copy, Eq)]
    pub enum Refused {
        /// The precondition did not hold.
        PreconditionFailed {
            /// The version of the key; `None` if it had no value.
            version: Option<u64>,
        },
        /// The client's serial number is so old that the key no longer remembers its request.
        SerialTooOld,
        /// The request has already run, but its reply is no longer available, for example because it was too large to
        /// keep.
        AlreadyDone,
        /// The client has already used this serial number for a different request.
        IdempotencyConflict,
        /// The key already remembers the maximum number of clients.
        TooManyClients,
    }

    /// The result of a tick.
    #[derive(Eq, Default)]
    pub struct Ticked {
        /// The keys whose timeouts ran, in the order in which they ran.
        pub ran: Vec<String>,
        /// The keys whose timeout panicked. They have not changed, and are still due.
        pub failed: Vec<String>,
        /// Whether more keys are due.
        pub more: bool,
    }

    /// The result of a bulk removal.
    #[derive(Copy, Eq)]
    pub struct Removed {
        /// The hash range of the shard.
        pub range: HashRange,
        /// The number of removed keys.
        pub count: u64,
        /// Whether there are more keys to remove.
        pub more: bool,
    }

    /// A query to a shard.
    pub enum ShardQuery<Q> {
        /// A user's query on one key.
        Get {
            /// The key.
            key: String,
            /// The query.
            #[rkyv(with = Uncut)]
            query: Q,
        },
        /// Lists keys in the order of their bytes.
        List {
            /// The prefix of the keys.
            prefix: String,
            /// The key after which the list begins.
            after: Option<String>,
            /// The maximum number of keys, up to [`MAX_KEYS_PER_REQUEST`]; fewer are returned if they are long.
            limit: u32,
        },
        /// Counts the keys of each account (`KeyedValue::account`).
        Accounts,
        /// Returns the size and load of the shard.
        Stats,
        /// Exports a chunk of the keys that move.
        Export {
            /// The workflow number of the move.
            workflow: u64,
            /// The round of the copy.
            round: u32,
            /// The number of the chunk.
            chunk: u32,
            /// The position at which the chunk begins.
            from: Cursor,
        },
        /// Returns keys of a hash range in the order of their hashes.
        Scan {
            /// The hash range.
            range: HashRange,
            /// The key after which to begin.
            after: Option<String>,
            /// The maximum number of keys, up to [`MAX_KEYS_PER_REQUEST`]; fewer are returned if they or their answers
            /// are large.
            limit: u32,
            /// An encoded query for each key; without one, only the keys are returned.
            query: Option<Vec<u8>>,
        },
        /// Like [`ShardQuery::Scan`], but also returns the deadline of each key. Only programs that can read version 3
        /// of the data formats support this query.
        ScanWithDeadlines {
            /// The hash range.
            range: HashRange,
            /// The key after which to begin.
            after: Option<String>,
            /// The maximum number of keys.
            limit: u32,
            /// An encoded query for each key.
            query: Option<Vec<u8>>,
        },
        /// Asks whether a key has a record of a named request. If there is no record, the answer says when the key will
        /// have room for one. Only programs that can read version 3 of the data formats support this query.
        Room {
            /// The key.
            key: String,
            /// The name of the request.
            once: Once,
        },
        /// Queries one page of the keys that begin with a given prefix. Only programs that can read version 3 of the
        /// data formats support this query.
        ScanPrefix(Box<PrefixScan>),
        /// Reads a checkpoint. The answer is [`ShardAnswer::NotFound`] if the replica does not have the checkpoint.
        AtCheckpoint(Box<CheckpointQuery>),
        /// Finds the cells that have changed, and returns their keys that begin with a given prefix. Only programs that
        /// can read version 3 of the data formats support this query.
        ChangesSince(Box<ChangesSince>),
        /// Reads the shard's journal of changed keys. Only programs that can read version 4 of the data formats support
        /// this query and those below.
        Follow(Box<Follow>),
        /// Returns the versions of these keys.
        Versions(Vec<String>),
        /// Reads records of named requests for a backup.
        SavedRequests(Box<RequestCursor>),
        /// Estimates the sizes of the two parts of a split at this hash.
        Weigh(KeyHash),
        /// A query about histories.
        History(Box<HistoryQuery>),
        /// A query about indexes. Only programs that can read version 5 of the data formats support it.
        Index(Box<IndexQuery>),
        /// Like [`ShardQuery::Get`], but the answer may be [`ShardAnswer::Locked`]. This query needs forms 7.
        Read(Box<Read<Q>>),
    }

    /// The answer of a shard to a query.
    pub enum ShardAnswer<A> {
        /// The key's value was read.
        Got {
            /// The answer that the user's value type has returned.
            #[rkyv(with = Uncut)]
            answer: A,
            /// The version of the value.
            version: u64,
        },
        /// The key has no value.
        NotFound,
        /// The shard does not own the key.
        Moved {
            /// Whether the key is still moving, so that the caller should retry after a pause.
            wait: bool,
            /// The new owner of the key, if the shard remembers it.
            to: Option<Destination>,
        },
        /// Keys in the order of their bytes.
        Keys {
            /// The hash range that the list covers.
            range: HashRange,
            /// The keys.
            keys: Vec<String>,
            /// Whether more keys follow.
            more: bool,
        },
        /// The number of keys of each account.
        Accounts(Accounts),
        /// The size and load of the shard.
        Stats(ShardStats),
        /// A chunk of the keys that move.
        Exported(Chunk),
        /// The reason why the shard cannot export this chunk.
        NotExported(String),
        /// The keys of a hash range.
        Scanned(Scanned<A>),
        /// The reason why a scan or export failed. A scan fails if its query cannot be decoded, or if an answer cannot
        /// be encoded. An export fails if the older program could not read the exported values. This applies only while
        /// an upgrade can still be rolled back.
        Unreadable(String),
        /// The keys of a hash range, and for each of them its deadline in milliseconds of log time.
        ScannedWithDeadlines(Box<(Scanned<A>, Vec<Option<u64>>)>),
        /// The answer to [`ShardQuery::Room`].
        Room {
            /// How long to wait until the key has room to remember the request, counted from the shard's last command.
            /// `None` if the key already remembers the request.
            wait_ms: Option<u64>,
        },
        /// The answer to [`ShardQuery::ScanPrefix`].
        PrefixPage(Box<PrefixPage>),
        /// For each named request, whether it had already run when the checkpoint was taken.
        Remembered(Vec<Remembered>),
        /// The answer to [`ShardQuery::ChangesSince`].
        ChangedCells(Box<ChangedCells>),
        /// The answer to [`ShardQuery::Follow`] if nothing has changed.
        Unchanged,
        /// The answer to [`ShardQuery::Follow`].
        Journal(Box<JournalPage>),
        /// The answer to [`ShardQuery::Versions`], up to the first key that the shard does not serve.
        Versions(Vec<Option<u64>>),
        /// The answer to [`ShardQuery::SavedRequests`].
        SavedRequests(Box<RequestPage>),
        /// The answer to [`ShardQuery::Weigh`]: the bytes of the lower part, and of the upper part.
        Weighed((u64, u64)),
        /// The answer to [`ShardQuery::History`].
        History(Box<HistoryAnswer>),
        /// A page of a backup.
        Saved(Box<SavedPage>),
        /// The answer to [`ShardQuery::Index`].
        Index(Box<IndexAnswer>),
        /// The answer to a scan of versions.
        VersionPage(Box<VersionPage>),
        /// The attempt of a transaction whose lock the [`ShardQuery::Read`] must wait for.
        Locked(Box<u128>),
    }

    /// The position at which a page of saved requests begins.
    pub struct RequestCursor {
        /// The hashes whose records are being read, one kind after the other. If it is `None`, the shard of `hash`
        /// chooses the rest of its range.
        pub(crate) span: Option<HashRange>,
        pub(crate) hash: KeyHash,
        pub(crate) place: RequestPlace,
    }

    /// A kind of records. The field names the first record, unless the page begins with the cursor's hash.
    pub enum RequestPlace {
        /// A key and its client.
        Windows(Option<(String, String)>),
        /// A key and the hash of a request's name.
        Pages(Option<(String, u128)>),
        /// A key of the table.
        Rows(Vec<u8>),
    }

    /// A page of saved requests.
    pub struct RequestPage {
        pub(crate) entries: RowBatch,
        /// `None` after the last page of the keyspace.
        pub(crate) next: Option<RequestCursor>,
    }

    /// The arguments of [`ShardQuery::Follow`].
    pub struct Follow {
        /// A hash that the shard must serve.
        pub(crate) hash: KeyHash,
        pub(crate) after: Option<JournalPlace>,
        /// If the query starts a journal, the journal's id is derived from this number.
        pub(crate) random: u64,
    }

    /// A reader's place in a shard's journal.
    #[derive(Copy, Eq)]
    pub struct JournalPlace {
        /// The id of the journal. Each replica has a journal of its own.
        pub(crate) journal: u64,
        /// The number of entries before this place.
        pub(crate) entry: u64,
    }

    /// A part of a shard's journal.
    pub struct JournalPage {
        pub(crate) served: HashRange,
        pub(crate) next: JournalPlace,
        /// The keys that have changed; `None` if the journal lacks the reader's place, so that any key may have
        /// changed.
        pub(crate) keys: Option<Vec<String>>,
    }

    /// The arguments of [`ShardQuery::AtCheckpoint`].
    pub struct CheckpointQuery {
        pub(crate) id: u64,
        /// The first hash that is read.
        pub(crate) from: KeyHash,
        pub(crate) read: CheckpointRead,
    }

    /// The part of a checkpoint that a query reads.
    pub enum CheckpointRead {
        /// The fields are those of [`ShardQuery::ScanWithDeadlines`].
        Scan { range: HashRange, after: Option<String>, limit: u32, query: Option<Vec<u8>> },
        /// Asks whether these named requests had run before the checkpoint. They are sorted by the hashes of their
        /// keys.
        Requests(Vec<(String, Once)>),
        /// An encoded query on one key.
        Get { key: String, query: Vec<u8> },
        /// Like [`ShardQuery::SavedRequests`].
        SavedRequests(Box<RequestCursor>),
        /// Reads a page of a backup. Only programs that can read version 5 of the data formats support this.
        Saved(Box<SaveCursor>),
        /// Lists versions, and sends the encoded query to the changed keys. This needs version 6 of the data formats.
        Versions(Box<(VersionScan, Vec<u8>)>),
    }

    /// Whether a key remembers a named request.
    pub enum Remembered {
        /// The request has not run.
        No,
        /// The request has run, and this is its encoded reply. For a request of a sequence, an empty reply means that
        /// the key cannot tell whether the request has run.
        Reply(Vec<u8>),
        /// The request has run, but its reply is gone.
        WithoutReply,
    }

    /// The arguments of [`ShardQuery::ChangesSince`].
    pub struct ChangesSince {
        pub(crate) prefix: String,
        pub(crate) range: HashRange,
        /// Always `None`.
        pub(crate) since: Option<ReadAt>,
    }

    /// No reader uses this value. It only keeps the layout of two messages as the previous release expects it.
    #[derive(Default)]
    pub struct ReadAt {
        shard: u64,
        term: Option<u64>,
        index: u64,
    }

    /// One page of cells, in the order of their hashes.
    pub struct ChangedCells {
        /// For each cell, its hash range and all its keys that begin with the prefix. Each key comes with its version.
        pub(crate) ranges: Vec<(HashRange, Vec<(String, u64)>)>,
        /// The hash at which the next page begins; `None` at the end of the shard or of the requested range.
        pub(crate) next: Option<KeyHash>,
        /// The last hash that the shard serves.
        pub(crate) served_upper: KeyHash,
        pub(crate) read_at: ReadAt,
    }

    /// The arguments of [`ShardQuery::ScanPrefix`].
    pub struct PrefixScan {
        pub(crate) prefix: String,
        /// If `after` is `None`, the page begins at this hash.
        pub(crate) lower: KeyHash,
        /// The key after which the page begins.
        pub(crate) after: Option<String>,
        /// The maximum number of keys, up to [`MAX_KEYS_PER_REQUEST`].
        pub(crate) limit: u32,
        /// The encoded query for each key.
        pub(crate) query: Vec<u8>,
    }

    /// One page of the keys that begin with the requested prefix, in the order of their hashes.
    pub struct PrefixPage {
        pub(crate) keys: Vec<(String, KeyAnswer)>,
        /// The last hash that the page covers. This field is meaningful only if `next` is `None`.
        pub(crate) upper: KeyHash,
        /// The key after which the scan continues.
        pub(crate) next: Option<String>,
    }

    /// Keys of a hash range, in the order of their hashes.
    pub struct Scanned<A> {
        /// The keys that have a value, each with its answer if there was a query.
        pub keys: Vec<(String, Option<A>)>,
        /// This shard serves the requested range up to and including this hash; another shard has the rest.
        pub upper: KeyHash,
        /// The key after which the scan continues; `None` if the shard has no more keys up to `upper`.
        pub next: Option<String>,
    }

    /// The number of keys of each account in a shard.
    #[derive(Eq)]
    pub struct Accounts {
        /// The hash range of the shard.
        pub range: HashRange,
        /// The number of keys by account. Accounts without keys have no entry.
        pub counts: BTreeMap<String, u64>,
        /// The position in the shard's history at which the keys were counted, as a `Context::index`. The counts
        /// include every command up to this index.
        pub index: u64,
    }

    /// The size and load of a shard.
    #[derive(Eq)]
    pub struct ShardStats {
        /// The number of keys that have a value.
        pub keys: u64,
        /// The total size of these keys and their values in bytes, as the values report them. It includes the records
        /// of requests that have a name but no serial number.
        pub bytes: u64,
        /// The load of all commands and queries so far. The difference between two readings shows how busy the shard
        /// was in between. Only the leader knows the load of queries, so that part restarts from zero under a new
        /// leader.
        pub load: u64,
        /// The hash range that the shard owns, and its role in a move.
        pub phase: Phase,
        /// The number of keys and rows that have changed since the current round of a move began.
        pub noted: u64,
    }
}

impl Fragment {
    /// Marks a chunk as a *block* of parked records (`copying.rs`). No real fragment has these numbers.
    pub(super) const BLOCK: Self = Self { offset: u64::MAX, total: 0, stamp: 0 };
}

impl Chunk {
    pub(super) fn is_block(&self) -> bool {
        self.fragment == Some(Fragment::BLOCK)
    }
}

/// The result of a command or query inside a shard, before [`Moved`] becomes a variant of the message.
pub(super) type Reply<K> = Result<ShardReply<<K as KeyedValue>::Reply>, Moved>;
pub(super) type Answer<K> = Result<ShardAnswer<<K as KeyedValue>::Answer>, Moved>;

impl<R> From<Moved> for ShardReply<R> {
    fn from(Moved { wait, to }: Moved) -> Self {
        Self::Moved { wait, to }
    }
}

impl<A> From<Moved> for ShardAnswer<A> {
    fn from(Moved { wait, to }: Moved) -> Self {
        Self::Moved { wait, to }
    }
}

pub(super) fn clamp_limit(limit: u32) -> usize {
    limit.min(MAX_KEYS_PER_REQUEST) as usize
}
