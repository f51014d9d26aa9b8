//! The trait of a keyspace's values. Its functions are pure: they take the old state by reference and return the new
//! one.

mod default_size;
mod features;
mod older;
mod result;
mod step;
mod versions;

use std::cell::Cell;
use std::time::Duration;

use rafted_value::{Context, LogTime, Wire};

use crate::rows::Rows;

pub(crate) use self::default_size::is_default_size;
pub use self::features::{Expiry, FurtherRows, History, Label, Recording, RemoteQueries, RequestRules, RowRole};
pub use self::features::{FailsOnErr, Transactions};
pub(crate) use self::features::{find_conflict, further_rows, recording};
pub use self::older::{OlderForm, OlderForms};
pub(crate) use self::result::{KeyOutcome, KeyResult, NextBytes};
pub use self::step::{AtomicStep, MAX_STEPS, Precondition, step};
pub use self::versions::KeyedVersions;

/// The value of one key in a keyspace.
///
/// A key that was never written, or was removed, has no value: its next command gets `None`.
///
/// Commands and timeouts run on the leader of their shard. The next two paragraphs apply to them only if you set
/// [`KeyedValue::RUNS_ON_LEADER`] to `false`.
///
/// All functions must be pure: the same arguments give the same result on every replica, forever. So they must not
/// depend on a clock, random numbers, the iteration order of a hash map, or any other outside input. A function that
/// panics changes nothing; the caller gets an error, and other keys are not affected.
///
/// "Forever" includes later versions of your program, which replay the log. To change what a command or timeout does,
/// or to fix a panic in it, raise [`KeyedValue::VERSION`]. Old log entries must still get the old behaviour. To
/// recognize them, call [`written_version`](crate::written_version), which returns the version with which the current
/// entry was written. [`KeyedValue::deadline`] cannot call `written_version`, so the behaviour of `deadline` must never
/// change. If you need new rules for deadlines, let your commands compute the deadline and store it in the value.
/// [`assert_replays`](crate::assert_replays) tests that old commands keep their results.
///
/// A command replaces the value as a whole. So keep data that grows in [`Rows`].
#[allow(unused_variables, reason = "the defaults ignore most arguments")]
pub trait KeyedValue: Wire + Clone {
    /// The name of the type in keyspaces and in messages: 1 to 128 characters from `A-Z a-z 0-9 _ . -`. Never change
    /// it.
    const NAME: &'static str;
    /// The version of the formats in which the value and its commands are stored. It must be below 65,536. A node
    /// refuses to start if your types have changed without a new version.
    ///
    /// Let [`versions!`](crate::versions) derive this number from the attributes of your types. If you raise it by
    /// hand, make [`KeyedValue::older`] select a type that describes the old formats. The formats of queries, answers
    /// and replies can change only with attributes.
    const VERSION: u32 = 1;
    /// The conversions that [`versions!`](crate::versions) has derived.
    #[doc(hidden)]
    const VERSIONS: Option<KeyedVersions<Self>> = None;
    /// Whether keys of this type can move to other shards. If not, a keyspace keeps the number of shards with which it
    /// was created. If keys can move, shards are split and merged according to the keyspace's policy.
    const MOVES: bool = true;
    /// Whether each command and timeout runs only on the leader of its shard. The log then stores its *result*: the
    /// reply, the key's whole next value, and the rows that it has written. So a command may read a clock or draw
    /// random numbers, and a later release may change what it does. A command may run more than once, of which one run
    /// takes effect, so it must not change anything but the value.
    ///
    /// Each write replicates the key's value, which suits values of up to about 100 KB. Keep more in [`Rows`]. Health
    /// reports a value of 1 MiB. A command fails if its result exceeds
    /// [`MAX_DECIDED_BYTES`](rafted_value::MAX_DECIDED_BYTES). It is refused if its result needs a
    /// [version](KeyedValue::VERSION) that the shard cannot use yet.
    ///
    /// With `false`, every replica runs each command. Change this constant only in a release that changes no command.
    /// It excludes [`KeyedValue::DECIDES`].
    const RUNS_ON_LEADER: bool = !Self::DECIDES;
    /// A request that changes a value.
    type Command: Wire;
    /// The reply to a command.
    type Reply: Wire;
    /// A request that reads a value.
    type Query: Wire;
    /// The answer to a query.
    type Answer: Wire;

    /// Runs a command on the current value of the key. `current` is `None` if the key has no value. Implement this
    /// function or [`KeyedValue::command_in`].
    fn command(current: Option<&Self>, key: &str, command: Self::Command) -> Outcome<Self, Self::Reply> {
        panic!("the type `{}` has no `command`: implement it, or implement and call `command_in`", Self::NAME)
    }

    /// Answers a query. For a key without a value, the keyspace answers that the key was not found.
    fn query(&self, key: &str, query: Self::Query) -> Self::Answer;

    /// Returns the newest [`KeyedValue::VERSION`] that the cluster may use for commands. During an upgrade, all nodes
    /// keep writing older data formats. They share one number that selects these formats, and `forms` is that number.
    /// This is the counterpart of [`Value::version_in`] for keyed values. Only types that are released together with
    /// this crate should override the default.
    ///
    /// [`Value::version_in`]: rafted_value::Value::version_in
    fn version_in(forms: u32) -> u32 {
        Self::VERSION
    }

    /// Selects the [`OlderForm`] type that describes the value's format at an older [`KeyedValue::VERSION`]. That type
    /// is used to read logs, snapshots and messages of that version. For most changes, an attribute and
    /// [`versions!`](crate::versions) are enough.
    ///
    /// The default implementation supports no older format, so a node refuses to start with data that an older version
    /// has written. Once no node has data in an older format, you can remove that format from the program. Raise
    /// [`KeyedValue::VERSION`] in the same release in which you remove the format.
    ///
    /// ```
    /// use raft_kv::{KeyedValue, OlderForm, OlderForms, Outcome};
    ///
    /// rafted_value::messages! {
    ///     /// Version 1 counted in 32 bits.
    ///     pub struct CounterV1 { n: u32 }
    ///     pub struct Counter { n: u64 }
    /// }
    ///
    /// impl OlderForm<Counter> for CounterV1 {
    ///     type Command = u32;
    ///     fn upgrade(self) -> Counter { Counter { n: self.n.into() } }
    ///     fn upgrade_command(add: u32) -> u64 { add.into() }
    ///     fn downgrade_command(add: &u64) -> Option<u32> { u32::try_from(*add).ok() }
    /// }
    ///
    /// impl KeyedValue for Counter {
    ///     const NAME: &'static str = "counter";
    ///     const VERSION: u32 = 2;
    /// #   type Command = u64; type Reply = u64; type Query = (); type Answer = u64;
    /// #   fn command(current: Option<&Self>, _: &str, add: u64) -> Outcome<Self, u64> {
    /// #       let n = current.map_or(0, |counter| counter.n) + add;
    /// #       Outcome::set(Self { n }, n)
    /// #   }
    /// #   fn query(&self, _: &str, (): ()) -> u64 { self.n }
    ///     // .. command, query ..
    ///     fn older<F: OlderForms<Self>>(version: u32, forms: F) -> F::Found {
    ///         match version {
    ///             1 => forms.form::<CounterV1>(),
    ///             _ => forms.unknown(),
    ///         }
    ///     }
    /// }
    /// ```
    fn older<F: OlderForms<Self>>(version: u32, forms: F) -> F::Found {
        forms.unknown()
    }

    /// Returns how much a query adds to the shard's load. The keyspace's policy sets a load limit, above which a shard
    /// is split. An ordinary query counts as 1, like a command. A query with a load of 0 does not count.
    ///
    /// If the key has no value, this function is not called, and the policy sets the query's load
    /// ([`PolicyBuilder::missing_query_load`](crate::PolicyBuilder::missing_query_load)). Queries are not in the log,
    /// so only the leader of a shard knows their load.
    fn query_load(&self, query: &Self::Query) -> u32 {
        1
    }

    /// Like [`KeyedValue::command`], but also gets a [`Context`] with the log time and the environment. The *log time*
    /// is the time that the leader has stamped on the command, so it is the same on all replicas. The *environment* is
    /// an object that your program provides when it registers the value's type. Shards call this function; the default
    /// calls `command`.
    fn command_in(
        context: &Context<'_>,
        current: Option<&Self>,
        key: &str,
        command: Self::Command,
    ) -> Outcome<Self, Self::Reply> {
        Self::command(current, key, command)
    }

    /// Whether this command may exceed the shard's size limit for commands; see [`rafted_value::Value::may_be_large`].
    fn may_be_large(command: &Self::Command) -> bool {
        false
    }

    /// Whether commands that were written with this [`KeyedValue::VERSION`] may share a log entry, which makes a busy
    /// shard faster. The rules of [`rafted_value::Value::shares_entries`] apply.
    fn shares_entries(version: u32) -> bool {
        false
    }

    /// Whether idle values may move to the disk, on nodes with the feature `disk`. Such a value keeps its format until
    /// it is written again, so your program must read every version for ever. Implement [`KeyedValue::size`], too. The
    /// replicas of such a type do not compare their values.
    const PARKS: bool = false;

    /// Lets values expire. A node refuses the type if it has [`KeyedValue::RUNS_ON_LEADER`] or [`KeyedValue::DECIDES`].
    const EXPIRY: Option<&'static dyn Expiry<Self>> = None;
    /// Describes each change of a value, for the history of its key.
    const HISTORY: Option<&'static dyn History<Self>> = None;
    /// Lets commands write histories and indexes. A node refuses the type if it has [`KeyedValue::RUNS_ON_LEADER`].
    const RECORDING: Option<&'static dyn Recording<Self>> = None;
    /// Lists further fields of the type [`Rows`]. A node refuses the type if it has [`KeyedValue::RUNS_ON_LEADER`].
    const FURTHER_ROWS: Option<&'static dyn FurtherRows<Self>> = None;
    /// Answers queries that may wait for long.
    const REMOTE_QUERIES: &'static dyn RemoteQueries<Self> = &features::Plain;
    /// Changes how commands are admitted and remembered.
    const REQUESTS: &'static dyn RequestRules<Self> = &features::Plain;

    /// Allows [`Keyspace::atomically`](crate::Keyspace::atomically), and says which replies are failures. If replies
    /// have the type `Result`, set this to `Some(&FailsOnErr)`. It needs [`KeyedValue::RUNS_ON_LEADER`] or
    /// [`KeyedValue::DECIDES`].
    const TRANSACTIONS: Option<&'static dyn Transactions<Self>> = None;

    /// Whether the type is released together with this crate. Tests pin its formats, so nodes do not compare them.
    #[doc(hidden)]
    const IS_BUILT_IN: bool = false;

    /// Whether the leader passes each command to [`KeyedValue::decide`] before it appends the command to the log.
    const DECIDES: bool = false;

    /// The first [`KeyedValue::VERSION`] that had [`KeyedValue::DECIDES`]. During an upgrade from that version or a
    /// later one, the leader continues to decide commands. [`OlderForm::downgrade_command`] must then convert the
    /// decided commands. With [`versions!`](crate::versions), the default is the oldest version that the attributes
    /// cover.
    const DECIDES_SINCE: u32 = match Self::VERSIONS {
        Some(versions) => versions.parts.oldest,
        None => Self::VERSION,
    };

    /// Computes the result of a command before the command is appended to the log. This is called *deciding* the
    /// command. The function returns a *decided command*: a new command that contains the result. The log stores the
    /// decided command in place of the original one. Only the leader calls this function, so it need not be pure.
    ///
    /// Another command may change the value before the decided command runs. So the decided command must record which
    /// value `decide` saw. If the key has a different value by then, [`KeyedValue::command_in`] must change nothing and
    /// call [`Context::decide_again`].
    fn decide(deciding: &Deciding<'_, Self>, key: &str, command: Self::Command) -> Decided<Self> {
        Decided::Unchanged
    }

    /// Computes the result of a due timeout in advance, as [`KeyedValue::decide`] does for a command. Returns a decided
    /// command that contains this result. [`KeyedValue::command_in`] later runs that command. If the value has changed
    /// since the decision, `command_in` must return [`Outcome::refuse`]. The timeout is then decided again later.
    fn decide_timeout(deciding: &Deciding<'_, Self>, key: &str) -> Decided<Self> {
        Decided::Unchanged
    }

    /// Returns the time limit for one call of [`KeyedValue::decide`]. A slow call does not delay the commands of other
    /// keys. If the call exceeds the limit, `decide` is called again for the same command, with
    /// [`Deciding::is_overdue`] set.
    fn decision_limit(context: &Context<'_>) -> Duration {
        Duration::from_secs(60)
    }

    /// Like [`KeyedValue::query`], but also gets a [`Context`]. The context has the environment, and the log time
    /// that a command would get now. Shards call this function; the default calls `query`.
    fn query_in(&self, context: &Context<'_>, key: &str, query: Self::Query) -> Self::Answer {
        self.query(key, query)
    }

    /// Returns the size of the value in bytes, without the key. This size counts towards the policy's limit on a
    /// shard's bytes.
    ///
    /// The default returns `size_of::<Self>()`, and the shard adds the encoded size of the data behind pointers, such
    /// as strings and lists. If that is above 512 bytes, changes count with a delay: a shard measures about 4 MiB of
    /// changed values each second. If you implement this function, the shard adds only the value's [`Rows`].
    fn size(&self) -> u64 {
        default_size::default_size::<Self>()
    }

    /// Returns the value's field of the type [`Rows`], if it has one. Implement [`KeyedValue::rows_mut`], too.
    fn rows(&self) -> Option<&Rows> {
        None
    }

    /// Returns the same field as [`KeyedValue::rows`].
    fn rows_mut(&mut self) -> Option<&mut Rows> {
        None
    }

    /// Returns the log time at which [`KeyedValue::timeout`] should run, if any. The result must depend on the value
    /// alone. To hide a value as soon as its deadline has passed, set [`KeyedValue::EXPIRY`] instead.
    fn deadline(&self) -> Option<LogTime> {
        Self::EXPIRY?.deadline(self)
    }

    /// Handles a timeout. It runs within about a second after log time has reached the value's deadline. The new value
    /// that this function returns must have a later deadline, or no deadline. If the value does not change, its
    /// deadline stays in the past, so this function runs again each second.
    ///
    /// A shard runs its due timeouts in batches of up to 1,000 keys, the earliest deadlines first. A key stays due if
    /// its timeout panics or does not change the deadline. The next batch skips such keys, unless
    /// [`KeyedValue::RUNS_ON_LEADER`] is `false`: then 1,000 of them block all later timeouts of their shard.
    fn timeout(context: &Context<'_>, current: &Self, key: &str) -> Outcome<Self, ()> {
        if Self::EXPIRY.is_some() { Outcome::remove(()) } else { Outcome::keep(()) }
    }

    /// Whether the shard's leader has background work to do for this value. Crates built on raft-kv find such keys with
    /// `LedShard::with_work`. The result must depend on the value alone.
    fn has_work(&self) -> bool {
        false
    }

    /// Whether the value must stay in memory despite [`KeyedValue::PARKS`], so that the leader finds its work.
    fn stays_in_memory(&self) -> bool {
        self.has_work()
    }

    /// Whether a value that should [stay in memory](KeyedValue::stays_in_memory) may move to the disk anyway. The
    /// shard then lists its key on the disk.
    fn parks_with_work(&self) -> bool {
        false
    }

    /// Returns how the key is counted within its account. The result must depend on the value alone, and the function
    /// must not panic.
    fn label(&self) -> Label {
        Label::default()
    }

    /// Returns the key's *group*: the name under which its history and its indexes are switched on. A key without a
    /// group has neither. By default, all keys of a type with a [`KeyedValue::HISTORY`] are in the group `""`. The
    /// result must depend on the key alone, and must never change for a key that has a history.
    fn group(key: &str) -> Option<&str> {
        Self::HISTORY.and(Some(""))
    }

    /// Returns the key's *account*, if it has one. An account is a label, such as a tenant's name, under which
    /// [`Keyspace::count_by_account`](crate::Keyspace::count_by_account) counts the key. The result must depend on the
    /// key alone.
    fn account(key: &str) -> Option<&str> {
        None
    }
}

/// The inputs of [`KeyedValue::decide`], apart from the key and the command.
#[derive(Debug)]
#[non_exhaustive]
pub struct Deciding<'a, V> {
    /// The key's value on which the decision is based.
    pub basis: Basis<'a, V>,
    /// The context in which the command will run, with the environment, the log time and the Raft term. If the leader
    /// changes before the command runs, the actual log time and term may differ from these.
    pub context: Context<'a>,
    /// The time on a monotonic clock. Use it only to measure durations.
    pub now: Duration,
    /// A random number for this decision.
    pub random: u64,
    /// The maximum size of the encoded command, in bytes.
    pub max_bytes: usize,
    /// Whether an earlier call for this command has taken longer than [`KeyedValue::decision_limit`]. The result of
    /// that call is ignored, and the call may still be running. If this is set, return a decision quickly, without
    /// running the slow code again.
    pub is_overdue: bool,
    /// An output of `decide`. Set the cell to `true` if this node's program does not have the code that the command
    /// needs. Another replica is then asked to lead the shard.
    pub hands_over: &'a Cell<bool>,
    /// Whether the key has a history.
    pub has_history: bool,
    /// How long the shard will remember the command, if the command has an id.
    pub remembered_for: Option<Duration>,
    /// The value in the leader's replica. Unlike a prediction, it has the changes of neutral commands. For a command,
    /// it may be missing while the leader predicts a value that has neither rows nor work.
    pub applied: Option<&'a V>,
    /// Totals that `decide` can use to limit the time of a *round*, which is one batch of commands. Its commands share
    /// their totals, and so do the timeouts of a tick. Only a round's first slow call resets the totals of its
    /// commands.
    pub spent: Option<&'a Spent>,
    /// Whether the command is a step of a transaction. It must then be decided: `Unchanged` and `Neutral` are refused.
    pub is_step: bool,
    /// How many steps the command may add with [`Decided::WithSteps`].
    pub steps_left: usize,
    /// The version of the value in `basis`, if its commands run on the leader.
    pub(crate) version: Option<u64>,
}

impl<'a, V> Deciding<'a, V> {
    /// Creates the inputs for a test of [`KeyedValue::decide`].
    pub fn new(basis: Basis<'a, V>, context: Context<'a>, hands_over: &'a Cell<bool>) -> Self {
        let max_bytes = rafted_value::MAX_DECIDED_BYTES;
        Self {
            basis,
            context,
            now: Duration::ZERO,
            random: 1,
            max_bytes,
            is_overdue: false,
            hands_over,
            has_history: false,
            remembered_for: None,
            applied: None,
            spent: None,
            is_step: false,
            steps_left: MAX_STEPS - 1,
            version: None,
        }
    }
}

/// The time that the calls of [`KeyedValue::decide`] have taken in one round, by the speed that was expected of them.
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

/// The key's value on which a decision is based.
#[derive(Debug)]
#[non_exhaustive]
pub enum Basis<'a, V> {
    /// The leader can predict the value that the key will have when the command runs.
    Known {
        /// The value; `None` if the key has none.
        value: Option<&'a V>,
        /// Whether the prediction is settled: the key will have exactly this value when the command runs, unless the
        /// leader changes first.
        is_settled: bool,
    },
    /// The leader cannot predict the value, because the result of an earlier command on the key is not known yet.
    Unknown,
}

/// The decision on a command.
#[derive(Debug)]
#[non_exhaustive]
pub enum Decided<V: KeyedValue> {
    /// This command is appended to the log in place of the caller's command.
    Command {
        /// The command with its result.
        command: V::Command,
        /// The next value of the key, if the command runs as decided.
        next: Next<V>,
    },
    /// Like `Command`, but further commands run after this one, and all commit together or not at all. The type needs
    /// [`KeyedValue::TRANSACTIONS`]. A step may have any key, and may add steps itself. Those run after all earlier ones.
    WithSteps {
        /// The command with its result.
        command: V::Command,
        /// The next value of the key, if the transaction commits.
        next: Next<V>,
        /// At most [`Deciding::steps_left`] commands.
        steps: Vec<AtomicStep<V::Command>>,
    },
    /// The caller's command is appended to the log as it is. Its result is unknown until the log entry is applied.
    Unchanged,
    /// The caller's command is appended to the log as it is. When the leader decides later commands, it assumes that
    /// this command does not change the value.
    Neutral,
    /// The command cannot be decided yet. It will be decided after all earlier commands on the key have run.
    Later,
    /// This program cannot decide the command, so the command does not run. The string is the reason.
    Elsewhere(String),
    /// The command has run on the leader, and has this result and this next value.
    #[doc(hidden)]
    Result(Box<KeyResult>, Next<V>),
    /// The command has run on the leader, but the shard's version cannot hold its result.
    #[doc(hidden)]
    TooEarly,
}

/// The result of a command: the next value of the key, and the reply.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Outcome<V, R> {
    /// The next value.
    pub next: Next<V>,
    /// The reply to the caller.
    pub reply: R,
    /// How much the command adds to the shard's load. The keyspace's policy sets a load limit, above which a shard is
    /// split. An ordinary command adds 1.
    pub load: u32,
    /// Whether the command counts as run. A caller can give a request a serial number, so that a retry does not run the
    /// command twice (see `CommandRequest::run_once`). If `ran` is `false`, the key does not remember that number,
    /// so a retry runs the command again.
    pub ran: bool,
}

/// The next value of a key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Next<V> {
    /// The value is unchanged; a key without a value still has none.
    Keep,
    /// The key gets this value.
    Set(V),
    /// The key has no value from now on.
    Remove,
}

impl<V, R> Outcome<V, R> {
    /// Replies, and leaves the value as it is.
    pub fn keep(reply: R) -> Self {
        Self { next: Next::Keep, reply, load: 1, ran: true }
    }

    /// Replies, and leaves the value as it is. The command does not count as run: see [`Outcome::ran`].
    pub fn refuse(reply: R) -> Self {
        Self { next: Next::Keep, reply, load: 1, ran: false }
    }

    /// Replies, and sets the next value.
    pub fn set(value: V, reply: R) -> Self {
        Self { next: Next::Set(value), reply, load: 1, ran: true }
    }

    /// Replies, and removes the value.
    pub fn remove(reply: R) -> Self {
        Self { next: Next::Remove, reply, load: 1, ran: true }
    }

    /// Sets how much the command adds to the shard's load: see [`Outcome::load`].
    pub fn with_load(mut self, load: u32) -> Self {
        self.load = load;
        self
    }
}
