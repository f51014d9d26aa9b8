//! The optional features of a value type `K`. Each is a trait. You implement it for a unit struct, and name that struct
//! in a constant of [`KeyedValue`]. The functions must be pure, like those of `KeyedValue`.
#![allow(unused_variables, reason = "the defaults ignore most arguments")]

use std::time::Duration;

use rafted_value::{Context, LogTime, PendingPermit};

use super::{KeyedValue, Outcome};
use crate::history::{HistoryEntry, Recorder, read_page};
use crate::rows::Rows;

/// Makes values *expire*. From its deadline on, queries and commands treat a value as missing, even before the shard
/// has removed it. Set [`KeyedValue::EXPIRY`], and implement neither `deadline` nor `timeout` there. Every replica
/// must run the commands, so set [`KeyedValue::RUNS_ON_LEADER`] to `false`.
pub trait Expiry<K> {
    /// Returns the log time at which the value expires, if any. The result must depend on the value alone.
    fn deadline(&self, value: &K) -> Option<LogTime>;

    /// Returns the first [`KeyedValue::VERSION`] with expiry. If you add expiry to a type that has stored data, raise
    /// its version, and return the new one. Commands of earlier versions keep their results when the log is replayed.
    fn first_version(&self) -> u32;
}

/// Gives each key a *history*: one entry for each change of its value. Entries move with their key, and outlive its
/// value. Set [`KeyedValue::HISTORY`], and call [`Keyspace::keep_history`](crate::Keyspace::keep_history) once all
/// nodes run that program. [`Keyspace::history`](crate::Keyspace::history) reads the entries. Backups omit them.
pub trait History<K> {
    /// Returns the entry for one change. `None` means that the key has no value. The bytes are never converted.
    ///
    /// Every replica calls this function, even with [`KeyedValue::RUNS_ON_LEADER`]. If it panics, the change still
    /// takes effect. The entry is then empty, and the node logs an error.
    fn entry(&self, context: &Context<'_>, key: &str, before: Option<&K>, after: Option<&K>) -> Vec<u8>;
}

/// Runs commands and timeouts with a [`Recorder`]. A type can thus write its own history entries, erase a history, and
/// report index terms. For most histories, [`History`] is enough. Set [`KeyedValue::RECORDING`].
pub trait Recording<K: KeyedValue> {
    /// Replaces [`KeyedValue::command_in`].
    fn command(
        &self,
        context: &Context<'_>,
        current: Option<&K>,
        key: &str,
        command: K::Command,
        recorder: &mut Recorder,
    ) -> Outcome<K, K::Reply> {
        K::command_in(context, current, key, command)
    }

    /// Replaces [`KeyedValue::timeout`].
    fn timeout(&self, context: &Context<'_>, current: &K, key: &str, recorder: &mut Recorder) -> Outcome<K, ()> {
        K::timeout(context, current, key)
    }

    /// Returns the entry for a value that [`Keyspace::remove_prefix`](crate::Keyspace::remove_prefix) removes.
    fn removal_entry(&self, context: &Context<'_>, current: &K, key: &str) -> Option<HistoryEntry> {
        None
    }

    /// Answers [`Keyspace::read_history`](crate::Keyspace::read_history), usually with a
    /// [`HistoryReader`](crate::HistoryReader). `times` has the time of the query, and [`Recorder::earliest`].
    /// [`Keyspace::history`](crate::Keyspace::history) works only with the default.
    fn read(&self, context: &Context<'_>, times: Times, current: Option<&K>, key: &str, query: &[u8]) -> Vec<u8> {
        read_page(context, (K::group(key).unwrap_or_default(), key), times.1, query)
    }

    /// Wakes the task that computes missing terms. Each replica calls this during a command that may have left it with
    /// unindexed keys, so the function must neither block nor panic.
    fn on_unindexed(&self, context: &Context<'_>) {}
}

/// The time of a query, and the time after which a history has all changes.
type Times = (LogTime, Option<LogTime>);

/// Lists the fields of the type [`Rows`] that a value has beside [`KeyedValue::rows`]. Most values need only that one,
/// because it holds any number of collections. Set [`KeyedValue::FURTHER_ROWS`].
///
/// [`KeyedValue::decide`] must neither read nor change these rows. A command fails if it stores the first rows of two
/// fields with the same [`Context::table_seed`], or if two fields have one of the roles that are limited to one.
/// [`Kv::export_keyspace`](crate::Kv::export_keyspace) refuses the type, because its backups would omit these rows.
pub trait FurtherRows<K> {
    /// Returns the fields, each with its role.
    fn list<'a>(&self, value: &'a K) -> Vec<(RowRole, &'a Rows)>;

    /// Passes the same fields to `visit`. The shard deletes the rows of a field that is missing here.
    fn visit_mut(&self, value: &mut K, visit: &mut dyn FnMut(RowRole, &mut Rows));
}

/// How a shard treats one of a value's [`FurtherRows`].
// Changes are written in this order. It decides which garbage a command deletes, so it must never change.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[non_exhaustive]
pub enum RowRole {
    /// Rows that a salvage may lose without losing their key. A value has at most one such field.
    Side,
    /// A [draft](Rows::draft), which a command may move to [`KeyedValue::rows`]. It does not count towards the key's
    /// size. A value has at most one such field.
    Draft,
    /// Any other rows. A command may add, drop and reorder such fields.
    Extra,
}

/// Answers queries that may wait for long, as for another process. Such a query runs on a copy of its value, so
/// commands continue meanwhile. Set [`KeyedValue::REMOTE_QUERIES`].
pub trait RemoteQueries<K: KeyedValue> {
    /// Returns the permit that a query needs, if any. The query waits for it without a thread. This covers single keys,
    /// prefix scans and pages of indexes. `owners` has the [account](KeyedValue::account) and the
    /// [group](KeyedValue::group) of the keys. A name is empty if the keys have none, or different ones.
    fn permit(&self, context: &Context<'_>, owners: (&str, &str), query: &K::Query) -> Option<PendingPermit> {
        None
    }

    /// Returns the time that a query sees if it runs now. The default is the log time that a command would get.
    fn time(&self, context: &Context<'_>) -> LogTime {
        context.query_time()
    }

    /// Replaces [`KeyedValue::query_in`]. `now` is the result of `time` at the moment when the value was copied.
    fn answer(&self, value: &K, context: &Context<'_>, now: LogTime, key: &str, query: K::Query) -> K::Answer {
        value.query_in(&context.with_log_time(now), key, query)
    }

    /// Answers one query for several keys of a group, where that is cheaper than `answer` for each. It takes as many
    /// values as it likes, and returns answers for some of the first. The page continues to the last of these.
    fn answer_page(
        &self,
        context: &Context<'_>,
        now: LogTime,
        group: &str,
        query: K::Query,
        values: &mut dyn Iterator<Item = (String, K)>,
    ) -> Vec<(String, K::Answer)> {
        Vec::new()
    }

    /// Replaces `answer` for the other keys of a page. Also returns whether the page should end.
    fn answer_in_page(
        &self,
        value: &K,
        context: &Context<'_>,
        now: LogTime,
        key: &str,
        query: K::Query,
    ) -> (K::Answer, bool) {
        (self.answer(value, context, now, key, query), false)
    }

    /// Reads a monotonic clock, with which a shard limits the time for one page of
    /// [`Keyspace::scan_prefix`](crate::Keyspace::scan_prefix). With the default, only the size of a page is limited.
    fn clock(&self, context: &Context<'_>) -> Duration {
        Duration::ZERO
    }
}

/// Changes how a type's commands are admitted and remembered. Set [`KeyedValue::REQUESTS`].
pub trait RequestRules<K: KeyedValue> {
    /// Whether this command is sent even if the shard is overloaded, because it finishes work that was accepted before.
    /// Its sender must limit the number of such commands.
    fn finishes_work(&self, command: &K::Command) -> bool {
        false
    }

    /// Whether a command has failed, although it counts as run. If a request is part of a sequence
    /// (`CommandRequest::in_sequence`), its key keeps only such a reply.
    fn is_failure(&self, reply: &K::Reply) -> bool {
        false
    }

    /// Returns the reply for the retry of a request that was refused, if only the [`Recorder::refusal`] is left.
    fn refusal_of_kind(&self, kind: u8) -> Option<K::Reply> {
        None
    }

    /// Whether the client with this name has rising serials. From forms 7 on, each request of any other client is
    /// remembered alone, so its serial is never too old.
    fn is_numbered(&self, client: &str) -> bool {
        true
    }

    /// Whether the shard keeps only hashes of a key without a value, even if the key has numbered requests from before
    /// forms 5.
    fn hides_deleted_keys(&self) -> bool {
        false
    }
}

/// Lets the commands of several keys commit together. Set [`KeyedValue::TRANSACTIONS`]. The trait has no default,
/// because a failure that counted as a success would commit the other steps.
pub trait Transactions<K: KeyedValue> {
    /// Whether a step with this reply lets its transaction commit. An [`Outcome::refuse`] always fails.
    ///
    /// With [`KeyedValue::DECIDES`], each replica runs a step twice, first as a [trial](Context::is_trial). A step that
    /// has succeeded in its trial must succeed again with the same value and the same log time.
    fn has_succeeded(&self, reply: &K::Reply) -> bool;

    /// Whether deciding this command may add steps. If not, later steps can run before it, which saves hops.
    fn may_add_steps(&self, command: &K::Command) -> bool {
        K::DECIDES
    }

    /// Whether a decided command will certainly fail. The leader then decides no further steps.
    fn will_fail(&self, decided: &K::Command) -> bool {
        false
    }

    /// A step that [`Decided::WithSteps`](crate::Decided::WithSteps) has added has failed with `reply`. Returns the
    /// reply for the caller's command. `kind` is its [`Recorder::refusal`].
    fn passed_on(&self, key: &str, reply: K::Reply, kind: &mut Option<std::num::NonZeroU8>) -> K::Reply {
        reply
    }
}

/// The [`Transactions`] of a type whose reply is a `Result`: each `Err` fails its transaction.
#[derive(Debug, Clone, Copy)]
pub struct FailsOnErr;

impl<K: KeyedValue<Reply = Result<T, E>>, T, E> Transactions<K> for FailsOnErr {
    fn has_succeeded(&self, reply: &Result<T, E>) -> bool {
        reply.is_ok()
    }
}

/// The features of a type that sets none.
pub(super) struct Plain;

impl<K: KeyedValue> Recording<K> for Plain {}
impl<K: KeyedValue> RemoteQueries<K> for Plain {}
impl<K: KeyedValue> RequestRules<K> for Plain {}

pub(crate) fn recording<K: KeyedValue>() -> &'static dyn Recording<K> {
    K::RECORDING.unwrap_or(&Plain)
}

pub(crate) fn further_rows<K: KeyedValue>(value: &K) -> Vec<(RowRole, &Rows)> {
    K::FURTHER_ROWS.map(|rows| rows.list(value)).unwrap_or_default()
}

/// If the shard would ignore one of the type's features, returns the reason and the remedy.
pub(crate) fn find_conflict<K: KeyedValue>() -> Option<&'static str> {
    if K::RUNS_ON_LEADER && (K::RECORDING.is_some() || K::FURTHER_ROWS.is_some()) {
        return Some(
            "runs on the leader, whose results cannot hold the changes of `RECORDING` or `FURTHER_ROWS`: set \
             `RUNS_ON_LEADER` to `false`, or use `HISTORY` and `rows` instead",
        );
    }
    if K::TRANSACTIONS.is_some() && !K::RUNS_ON_LEADER && !K::DECIDES {
        return Some("has `TRANSACTIONS`, whose steps run on the leader: set `RUNS_ON_LEADER` to `true`");
    }
    // A command that removes an expired value would reject its own result. A rejected command must change nothing.
    ((K::RUNS_ON_LEADER || K::DECIDES) && K::EXPIRY.is_some()).then_some(
        "has `EXPIRY`, but its leader would compute results from expired values: set `RUNS_ON_LEADER` and `DECIDES` to \
         `false`, or use `deadline` and `timeout` instead",
    )
}

/// How a key is counted within its account: see [`KeyedValue::label`].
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

#[cfg(test)]
mod tests {
    use super::*;

    rafted_value::messages! { struct Token(u64); }

    impl KeyedValue for Token {
        const NAME: &'static str = "token";
        const EXPIRY: Option<&'static dyn Expiry<Self>> = Some(&Plain);
        type Command = ();
        type Reply = ();
        type Query = ();
        type Answer = ();

        fn query(&self, _: &str, (): ()) {}
    }

    impl Expiry<Token> for Plain {
        fn deadline(&self, token: &Token) -> Option<LogTime> {
            Some(LogTime::from_millis(token.0))
        }

        fn first_version(&self) -> u32 {
            1
        }
    }

    #[test]
    fn expiry_is_refused_on_the_leader() {
        assert!(find_conflict::<Token>().unwrap().contains("set `RUNS_ON_LEADER`"));
    }
}
