//! The features of a shard that are no part of this crate's promise to its users. They may change in any version.

use std::cell::Cell;
use std::time::Duration;

use rafted_value::{Context, LogTime, PendingPermit};

use super::{KeyedValue, Outcome};
use crate::history::{HistoryEntry, Recorder};
use crate::rows::Rows;

/// The keys of a page, with their values.
type PageValues<'a, K> = &'a mut dyn Iterator<Item = (String, K)>;

/// Further functions of the value type `K`. A type sets some of them, and takes the rest from [`Extension::NONE`].
#[derive(Debug)]
#[allow(clippy::type_complexity, reason = "each field is the signature of a function")]
pub struct Extension<K: KeyedValue> {
    /// Whether the type is released together with this crate. Tests pin its formats, so nodes do not compare them.
    pub is_built_in: bool,
    /// Whether this command is sent even if the shard is overloaded, because it finishes work that was accepted before.
    /// Its sender must limit the number of such commands.
    pub finishes_work: fn(&K::Command) -> bool,
    /// Whether a command has failed, although it counts as run. If a request is part of a sequence
    /// (`CommandRequest::in_sequence`), its key keeps only such a reply.
    pub is_failure: fn(&K::Reply) -> bool,
    /// How the type's requests are remembered.
    pub requests: RequestRules<K>,
    /// Whether the value must stay in memory despite [`KeyedValue::PARKS`]. `Shard::with_work` searches only there.
    pub stays_in_memory: fn(&K) -> bool,
    /// Whether such a value may be parked anyway from forms 5 on. `Shard::parked_with_work` then finds it.
    pub parks_with_work: fn(&K) -> bool,
    /// Returns how the key is counted within its account, for `Shard::tally`. The result must depend on the value
    /// alone, and the function must not panic.
    pub label: fn(&K) -> Label,
    /// Whether the shard keeps only hashes of a key without a value, even if the key has numbered requests from before
    /// forms 5.
    pub hides_deleted_keys: bool,

    /// Set this if the value *expires* at its deadline, which means that [`KeyedValue::timeout`] always removes it.
    /// Queries then treat a value past its deadline as missing, even before the timeout has run. So do the commands
    /// that were written with this [`KeyedValue::VERSION`] or a later one. Such a type must not set
    /// [`KeyedValue::DECIDES`].
    pub expires_since: Option<u32>,
    /// Returns the time that a query sees if it runs now. The default is the log time that a command would get.
    pub query_time: fn(&Context<'_>) -> LogTime,
    /// Like [`KeyedValue::query_in`], for a value that was copied earlier. The time is the result of `query_time` at
    /// the moment of the copy.
    pub query_at: fn(&K, &Context<'_>, LogTime, &str, K::Query) -> K::Answer,
    /// Set this if another process answers some queries.
    pub remote_queries: Option<RemoteQueries<K>>,
    /// Reads a monotonic clock. [`Keyspace::scan_prefix`](crate::Keyspace::scan_prefix) uses this clock to limit how
    /// long a shard reads one page of keys. The default always returns zero. Pages then have a size limit, but no time
    /// limit.
    pub scan_clock: fn(&Context<'_>) -> Duration,

    /// Returns a second field of the type [`Rows`], which decisions neither read nor change.
    pub side_rows: fn(&K) -> Option<&Rows>,
    /// Returns the same field as `side_rows`.
    pub side_rows_mut: fn(&mut K) -> Option<&mut Rows>,
    /// Returns a third field of the type [`Rows`]. A command may move its content to [`KeyedValue::rows`].
    pub draft_rows: fn(&K) -> Option<&Rows>,
    /// Returns the same field as `draft_rows`.
    pub draft_rows_mut: fn(&mut K) -> Option<&mut Rows>,
    /// Returns any number of further [`Rows`], which decisions neither read nor change. Each needs its own seed when it
    /// is first stored. A command may reorder them.
    pub extra_rows: fn(&K) -> Vec<&Rows>,
    /// Returns the same rows as `extra_rows`.
    pub extra_rows_mut: fn(&mut K) -> Vec<&mut Rows>,

    /// Returns the name under which the history and the indexes of a key are switched on.
    pub history_group: fn(&str) -> Option<&str>,
    /// Like [`KeyedValue::command_in`], for a type with histories. It must not run on the leader.
    pub recorded_command: fn(&Context<'_>, Option<&K>, &str, K::Command, &mut Recorder) -> Outcome<K, K::Reply>,
    /// Like [`KeyedValue::timeout`], for a type with histories.
    pub recorded_timeout: fn(&Context<'_>, &K, &str, &mut Recorder) -> Outcome<K, ()>,
    /// Returns the entry for the value of a key that is removed with all keys of a prefix.
    pub removal_entry: fn(&K, &Context<'_>, &str) -> Option<HistoryEntry>,
    /// Answers an encoded query about a key's history. The first time is the result of `query_time` at the moment
    /// when the shard was read or copied. The history is complete after the second time.
    pub read_history: fn(&Context<'_>, LogTime, Option<&K>, &str, Option<LogTime>, &[u8]) -> Vec<u8>,

    /// Wakes the task that computes missing terms. Each replica calls this during a command that may have left it with
    /// unindexed keys, so the function must neither block nor panic.
    pub on_unindexed: fn(&Context<'_>),
}

/// The functions for requests with idempotency keys.
#[derive(Debug)]
pub struct RequestRules<K: KeyedValue> {
    /// Returns the reply for the retry of a request that was refused, if only the [`Recorder::refusal`] is left.
    pub refusal_of_kind: fn(u8) -> Option<K::Reply>,
    /// Whether the client with this name has rising serials. From forms 7 on, each request of any other client is
    /// remembered alone, so its serial is never too old.
    pub is_numbered: fn(&str) -> bool,
}

/// The time that the calls of a round have taken, by the speed that `KeyedValue::decide` has expected of them.
#[derive(Debug, Default)]
pub struct Spent {
    /// The total of the calls that should be quick.
    pub quick: Cell<Duration>,
    /// The total of the other calls.
    pub slow: Cell<Duration>,
}

impl Spent {
    /// Begins both totals with this time.
    pub fn new(time: Duration) -> Self {
        Self { quick: Cell::new(time), slow: Cell::new(time) }
    }
}

/// The functions for queries that may wait for long, as for another process. A *group* is a `history_group`.
#[derive(Debug)]
#[allow(clippy::type_complexity, reason = "each field is the signature of a function")]
pub struct RemoteQueries<K: KeyedValue> {
    /// Returns the permit that a query needs, if any. Such a query runs on a copy, and waits without a thread. This
    /// covers single keys, prefix scans and pages of indexes. The account precedes the group, and is empty if the keys
    /// have different ones.
    pub permit: fn(&Context<'_>, (&str, &str), &K::Query) -> Option<PendingPermit>,
    /// Answers one query for several keys of a group, where that is cheaper than `query_at` for each. It takes as
    /// many keys as it likes, and returns answers for some of the first. The page continues to the last of these.
    pub page: fn(&Context<'_>, LogTime, &str, K::Query, PageValues<'_, K>) -> Vec<(String, K::Answer)>,
    /// Replaces `query_at` for the other keys of a page, and gets the key. Also returns whether the page should end.
    pub row: fn(&K, &Context<'_>, LogTime, &str, K::Query) -> (K::Answer, bool),
}

impl<K: KeyedValue> Extension<K> {
    /// The extension of a type that uses none of these features.
    pub const NONE: Self = Self {
        is_built_in: false,
        finishes_work: |_| false,
        is_failure: |_| false,
        requests: RequestRules { refusal_of_kind: |_| None, is_numbered: |_| true },
        stays_in_memory: K::has_work,
        parks_with_work: |_| false,
        label: |_| Label::default(),
        hides_deleted_keys: false,
        expires_since: None,
        query_time: |context| context.query_time(),
        query_at: |value, context, now, key, query| value.query_in(&context.with_log_time(now), key, query),
        remote_queries: None,
        scan_clock: |_| Duration::ZERO,
        side_rows: |_| None,
        side_rows_mut: |_| None,
        draft_rows: |_| None,
        draft_rows_mut: |_| None,
        extra_rows: |_| Vec::new(),
        extra_rows_mut: |_| Vec::new(),
        history_group: |_| None,
        recorded_command: |context, current, key, command, _| K::command_in(context, current, key, command),
        recorded_timeout: |context, current, key, _| K::timeout(context, current, key),
        removal_entry: |_, _, _| None,
        read_history: |_, _, _, _, _, _| Vec::new(),
        on_unindexed: |_| (),
    };
}

/// How a key is counted within its account.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Label {
    pub(crate) generation: u64,
    pub(crate) batch: u64,
    pub(crate) is_active: bool,
}

impl Label {
    /// Creates a label. `generation` separates accounts that have had the same name. `batch` is a rising number that
    /// names a group of keys of one account and generation, or 0 for none. Active keys are also counted separately.
    pub fn new(generation: u64, batch: u64, is_active: bool) -> Self {
        Self { generation, batch, is_active }
    }
}
