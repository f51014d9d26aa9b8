//! The trait that a replicated value implements.

#[cfg(any(test, feature = "test-store"))]
pub(crate) mod recording;
pub(crate) mod size;
pub(crate) mod erased_value;
mod whole_value_decider;
mod on_leader;
pub(crate) mod encoded_value;
pub(crate) mod decider;
pub(crate) mod hook;
pub(crate) mod digest;
pub(crate) mod described;
pub(crate) mod conversions;
pub(crate) mod parts;
mod upgrade_error;
pub(crate) mod snapshot_pieces;
pub(crate) mod version_parts;
pub(crate) mod kept_outcome;
mod context;
pub(crate) mod table;
pub(crate) mod wire;
mod log_time;

use std::any::{TypeId, type_name};

pub use self::context::{Context, MalformedRecords, PendingPermit, SessionRecords};
pub(crate) use self::context::{HookMessage, Host};
pub(crate) use self::conversions::read_command;
use self::conversions::{CallerParts, PartsOf};
use self::described::DescribedTypes;
use self::digest::NotCompared;
pub use self::log_time::LogTime;
use self::table::{Table, Tidied};
pub use self::upgrade_error::UpgradeError;
use crate::value::decider::Decider;
use crate::value::snapshot_pieces::{PieceError, PieceReader, PieceWriter};
use crate::value::wire::Wire;

/// A value that a Raft group replicates.
///
/// Each command runs on the leader, and the log stores the whole next value. For a large value, set
/// [`Value::RUNS_ON_LEADER`] to `false`. Only then do the next two paragraphs apply to its commands.
///
/// [`Value::command`] and [`Value::query`] must be pure: the same value and argument give the same result on every
/// replica, at any time. So they must not use a clock (use [`Context::log_time`]), random numbers, the order of a
/// hash map or anything else from outside. Test that with [`assert_deterministic`](crate::assert_deterministic).
///
/// Later versions of your program replay the commands in the log. So a command that was logged with an older version
/// must keep its former result. If you change the result of a command, or fix a command that panics, raise
/// [`Value::VERSION`] and apply the change only to commands of the new version. [`Context::written_version`] returns
/// the version with which a command was logged. Test that with [`assert_replays`](crate::assert_replays).
///
/// # Changing the types
/// Write [`versions!();`](crate::versions) into the `impl`, and mark each change with an attribute, such as
/// `#[since(2)]` ([`messages!`](crate::messages)). An unmarked change is refused at startup, and between processes.
///
/// Until all members are upgraded, commands keep the old version, and so do their replies. **A command of an old
/// version must not store anything in a new field**, because the older members cannot do the same. With its first
/// command of the new version, the group resets such fields, and logs a warning. Nor must such a command store a new
/// variant, or a value that the old type cannot hold: the replicas may then differ, which is logged as an error.
///
/// If you override [`Value::write_pieces`], convert your pieces with [`PieceWriter::write_as`] and
/// [`PieceReader::read_as`]. The value's type is checked, but the types of its pieces are not.
///
/// # Snapshots of a large value
/// `Clone` copies the value for a snapshot. Commands are blocked meanwhile, so cloning should take a few milliseconds
/// at most. The copy is then encoded and written to disk in one or more chunks, called *pieces*. By default there is
/// one piece; override `Value::write_pieces` to write several. Commands continue during that write. The cost of a
/// snapshot depends on the value:
///
/// | kind of value | commands wait for | additional memory |
/// |---|---|---|
/// | a plain value | a full copy, about 1 ms per MiB | the copy, and the whole encoded value |
/// | a plain value with [`Value::write_pieces`] | a full copy, about 1 ms per MiB | the copy, and one piece |
/// | a copy-on-write value with [`Value::write_pieces`] | a few microseconds | the changed data, and one piece |
///
/// A copy-on-write value keeps its data behind `Arc`s or in persistent collections. Data is copied only if a command
/// changes it while the snapshot is being written.
///
/// When a member receives a snapshot, it briefly holds both the old and the new value in memory.
///
/// # Panics in your code
/// If `command` panics, the caller gets an error, and the group continues. The value is unchanged, unless
/// [`Value::RUNS_ON_LEADER`] is `false`: it then keeps the changes before the panic, so validate a command first. A
/// panic is handled in the same way if it occurs in the code that drops a command or encodes a reply.
///
/// If `query` panics, the caller gets an error. If `clone` or `write_pieces` panics, no snapshot is taken: the log is
/// kept and grows, and the snapshot is retried from time to time. A destructor that panics does no harm.
pub trait Value: Wire + Clone + Default {
    /// The version of the format of the value and its commands. [`versions!`](crate::versions) sets it, and provides
    /// all conversions. Without that macro, raise it when the format changes, and read the previous version in
    /// [`Value::upgrade`] and [`Value::upgrade_command`].
    ///
    /// A group is upgraded node by node. Commands of a new version are accepted once every member (including learners)
    /// has reported that its program can read them. Until then, such commands are refused. To avoid these refusals,
    /// convert the commands to an older format in [`Value::downgrade_command`].
    ///
    /// You can roll back to the older program until the first command of the new version has run. That command switches
    /// the group's snapshots to the new format. To allow a rollback before then, the new program must be able to write
    /// snapshots in the older format ([`Value::write_pieces_as`]). If an older program finds newer commands or
    /// snapshots, it reports an error and changes nothing.
    ///
    /// Only `versions!` converts queries, answers and replies. Without it, a caller with another format of these is
    /// refused, so stop all nodes to change them.
    const VERSION: u32 = 1;
    /// The conversions that `versions!` has derived.
    #[doc(hidden)]
    const PARTS: Option<PartsOf<Self>> = None;
    /// Splits [`Value::VERSION`] into two versions: this many low bits hold an *inner* version, and the other bits hold
    /// an *outer* version. Use this if the value is a container whose contents have their own format. The outer version
    /// describes the container, and the inner version describes the contents.
    ///
    /// The two versions are compared separately. For example, a program with outer version 5 and inner version 2 may be
    /// unable to read data with outer version 4 and inner version 3, because the data's inner version is newer. The
    /// default is 0, which means that there is no inner version.
    const INNER_VERSION_BITS: u32 = 0;
    /// Whether each command runs only on the leader. The log then stores the command's *result*: its reply, and the
    /// whole next value. So a command may read a clock or draw random numbers, and a later release may change what it
    /// does. A command that panics changes nothing. A command may run more than once, of which one run takes effect,
    /// so it must not change anything but the value.
    ///
    /// Each command clones, encodes and replicates the value, which suits values of up to about 100 KB. Health reports
    /// a value of 1 MiB. A command is refused if it and its result exceed
    /// [`MAX_DECIDED_BYTES`](crate::MAX_DECIDED_BYTES), or if its result needs a [version](Value::VERSION) that the
    /// group cannot use yet. It fails if it adopts sessions or advances the log time.
    ///
    /// With `false`, every replica runs each command, and the value may have any size. Change this constant only in a
    /// release that changes no command. A [`Value::decider`] takes precedence.
    const RUNS_ON_LEADER: bool = true;
    /// A command, which changes the value.
    type Command: Wire;
    /// The reply to a command.
    type Reply: Wire;
    /// A query, which reads the value.
    type Query: Wire;
    /// The answer to a query.
    type Answer: Wire;

    /// Returns the newest [`Value::VERSION`] that new commands may use while the cluster version is `forms`.
    ///
    /// The *cluster version* is a number that all nodes share. It selects which data formats may be written
    /// ([`Forms`]). It is raised when you finalize an upgrade, after which you cannot roll back. Even then, a group's
    /// snapshots keep the older format until the group has run a command of the newer `Value::VERSION`
    /// ([`Value::write_pieces_as`]).
    ///
    /// The default ignores `forms`, so a group uses the newest version that every member can read. This suits your own
    /// value types. The built-in types of `raft-kv` and `dist-agent` override this method.
    ///
    /// [`Forms`]: crate::Forms
    fn version_in(forms: u32) -> u32 {
        let _ = forms;
        Self::VERSION
    }

    /// Returns the types that are compared with those of stored data and of other processes. A container returns the
    /// types of its content, in their inner versions. A built-in value returns `None`, because tests guard its formats.
    #[doc(hidden)]
    fn described_types() -> Option<DescribedTypes> {
        Some(DescribedTypes::of(Self::VERSION, Self::PARTS))
    }

    /// Returns the conversions for callers of other versions. A container derives them from those of its content.
    #[doc(hidden)]
    fn caller_parts() -> Option<CallerParts<Self>> {
        Self::PARTS.map(|all| CallerParts {
            oldest: all.oldest,
            reply: all.reply,
            query: all.query,
            answer: all.answer,
        })
    }

    /// Returns a hash of the data in the format of `version`, which must be the same on all replicas.
    #[doc(hidden)]
    fn digest(&self, version: u32) -> Result<u64, NotCompared> {
        digest::of_state(self, version)
    }

    /// Returns the size and the name of the largest piece of data that one command would replicate.
    #[doc(hidden)]
    fn largest_content(&self) -> (usize, String) {
        (size::of(self), "the value".to_owned())
    }

    /// Runs a command. Implement this method or [`Value::command_in`].
    fn command(&mut self, command: Self::Command) -> Self::Reply {
        let _ = command;
        panic!("`{}` has no `command`: implement it, or implement and call `command_in`", type_name::<Self>())
    }

    /// Answers a query.
    fn query(&self, query: Self::Query) -> Self::Answer;

    /// Runs a committed command in its [`Context`]. The runtime calls this method, which calls [`Value::command`] by
    /// default. Override this method if the command needs the log time, the log index or the environment.
    fn command_in(&mut self, context: &Context<'_>, command: Self::Command) -> Self::Reply {
        let _ = context;
        self.command(command)
    }

    /// Answers a query in its [`Context`]. The runtime calls this method, which calls [`Value::query`] by default.
    fn query_in(&self, context: &Context<'_>, query: Self::Query) -> Self::Answer {
        let _ = context;
        self.query(query)
    }

    /// Prepares a query that takes long, so that commands need not wait for it. The default returns `None`: the query
    /// then runs in [`Value::query_in`], and commands wait until it returns.
    ///
    /// To answer a query in the background, copy the data that it needs, and return a function that computes the answer
    /// from the copy. Commands wait only for this method, so the copy should be cheap, such as a clone of an `Arc`. The
    /// function runs on a thread of its own. It should read nothing but the copy and its context, so that its
    /// answer reflects one moment. Its context is like `context`, but has no [session
    /// records](Context::session_records). If the function panics, the caller gets an error.
    ///
    /// A replica runs at most [`MAX_LONG_QUERIES`](crate::limits::MAX_LONG_QUERIES) such functions at the same time.
    /// Up to 256 further long queries wait, and any more are refused as overloaded.
    fn long_query(&self, context: &Context<'_>, query: &Self::Query) -> Option<LongQuery<Self::Answer>> {
        let _ = (context, query);
        None
    }

    /// Creates the value's [`Decider`]. A decider runs on the leader before a command is logged, and may replace the
    /// command with one that contains a precomputed result. By default there is no decider.
    fn decider() -> Option<Box<dyn Decider<Self>>> {
        None
    }

    /// Whether [`Value::stored_table`] returns a table.
    const HAS_TABLE: bool = false;

    /// Returns the table that the replica stores for this value, in files if the node can. The replica takes the table
    /// out of its copy of the value before it calls [`Value::write_pieces`].
    fn stored_table(&mut self) -> Option<&mut Table> {
        None
    }

    /// Moves about `bytes` of data from memory to the table, and does a little other housekeeping. Each replica calls
    /// this at other times, so the data that commands and queries see must stay the same.
    fn tidy_table(&mut self, context: &Context<'_>, bytes: u64) -> Tidied {
        let _ = (context, bytes);
        Tidied::default()
    }

    /// Like [`Value::long_query`], for a query that is quick unless it waits, for instance for the disk. The function
    /// gets a thread of its own only while such functions are slow. Returns all other queries unchanged.
    fn table_query(&self, context: &Context<'_>, query: Self::Query) -> Result<LongQuery<Self::Answer>, Self::Query> {
        let _ = context;
        Err(query)
    }

    /// Returns functions that read the rows which a command will need, from clones of the table. On a slow disk,
    /// a replica runs the functions of a whole batch concurrently, so that the commands find their rows in a cache.
    fn prefetch(&self, context: &Context<'_>, command: Self::Command) -> Vec<Box<dyn FnOnce() + Send>> {
        let _ = (context, command);
        Vec::new()
    }

    /// Whether this reply means that the command ran. Return `false` if the value refused the command. The group
    /// records the id of each command to detect duplicates. It records refused commands, too, so that a delayed
    /// duplicate of a refused command does not run. To retry a refused command, the client must raise the attempt
    /// number in the command's id ([`CommandId::with_attempt`]).
    ///
    /// [`CommandId::with_attempt`]: crate::encoded::CommandId::with_attempt
    fn ran(reply: &Self::Reply) -> bool {
        let _ = reply;
        true
    }

    /// Whether this command may exceed the group's `max_command_bytes`. Such a command may be as large as 8 MiB minus
    /// 64 KiB. Allow this only for rare commands, such as one that restores a backup, because a large command delays
    /// all others. During an upgrade, a command that is encoded for an earlier version has the usual limit, unless
    /// [`Decider::decides_in`] accepts that version.
    fn may_be_large(command: &Self::Command) -> bool {
        let _ = command;
        false
    }

    /// Whether commands that were written with `version` may share a log entry. The leader then writes the commands
    /// that arrive together as one entry, which makes a busy group faster. The default is `false`.
    ///
    /// To turn this on for a value that is already in use, raise [`Value::VERSION`], and return `true` from that
    /// version on. Never change the result for a version that you have deployed. Once a group has run a command of a
    /// version that shares entries, [`Context::index`] no longer equals the log index. It then also encodes the
    /// command's position in its entry.
    fn shares_entries(version: u32) -> bool {
        let _ = version;
        false
    }

    /// Decodes a command that was written with another [`Value::VERSION`]. Such commands may still be in the log. The
    /// default returns an error for every other version. A replica that finds such a command then stops, because
    /// skipping the command would make its value diverge from the other replicas.
    fn upgrade_command(version: u32, bytes: &[u8]) -> Result<Self::Command, UpgradeError> {
        conversions::upgrade_command::<Self>(version, bytes)
    }

    /// Writes the value into a snapshot, on a thread that runs no commands. The default encodes the whole value in
    /// memory and writes it as one piece, which cannot be larger than 2 GiB. If the value is larger than that, every
    /// snapshot fails, and the log keeps growing. For a large value, write many small pieces, and override
    /// [`Value::read_pieces`], too.
    ///
    /// ```
    /// # use std::collections::BTreeMap;
    /// use rafted_value::{PieceError, PieceReader, PieceWriter, UpgradeError, Value};
    /// # rafted_value::messages! { #[derive(Default)] pub struct Names { names: BTreeMap<u64, String> } }
    /// # impl Names { const NAMES_PER_PIECE: usize = 1_000; }
    ///
    /// impl Value for Names {
    /// #   type Command = (); type Reply = (); type Query = (); type Answer = ();
    /// #   fn command(&mut self, (): ()) {}
    /// #   fn query(&self, (): ()) {}
    ///     fn write_pieces(&self, pieces: &mut PieceWriter<'_>) -> Result<(), PieceError> {
    ///         let mut names = self.names.iter().map(|(id, name)| (*id, name.clone())).peekable();
    ///         while names.peek().is_some() {
    ///             pieces.write(&names.by_ref().take(Self::NAMES_PER_PIECE).collect::<Vec<_>>())?;
    ///         }
    ///         Ok(())
    ///     }
    ///
    ///     fn read_pieces(version: u32, pieces: &mut PieceReader<'_>) -> Result<Self, UpgradeError> {
    ///         if version != Self::VERSION {
    ///             return Err(UpgradeError::UnknownVersion { found: version, known: Self::VERSION });
    ///         }
    ///         let mut value = Self::default();
    ///         while let Some(names) = pieces.read::<Vec<(u64, String)>>()? {
    ///             value.names.extend(names);
    ///         }
    ///         Ok(value)
    ///     }
    /// }
    /// # let value = Names { names: (0..2_500).map(|id| (id, format!("name {id}"))).collect() };
    /// # let mut list = Vec::new();
    /// # value.write_pieces(&mut PieceWriter::to_list(&mut list)).unwrap();
    /// # assert_eq!(list.len(), 3);
    /// # assert_eq!(Names::read_pieces(1, &mut PieceReader::of_list(&mut list.into_iter())).unwrap(), value);
    /// ```
    fn write_pieces(&self, pieces: &mut PieceWriter<'_>) -> Result<(), PieceError> {
        pieces.whole = Some(TypeId::of::<Self>());
        pieces.write(self)
    }

    /// Writes the value in the format of the older `version`. After an upgrade, snapshots keep the older format, so
    /// that you can still roll back to the older program. They switch to the new format once a command of the new
    /// version has run. To implement this method, keep the previous release's code for writing snapshots.
    ///
    /// If you cannot write `version`, return `false` without writing anything. The default returns `false` for every
    /// version except [`Value::VERSION`]. If this method returns `false` or an error, the group skips the snapshot and
    /// keeps its log. Once the log has grown too large, the group stops skipping, and takes a snapshot in the new
    /// format. [`Forms::with_max_kept_log_bytes`](crate::Forms::with_max_kept_log_bytes) sets the limit.
    fn write_pieces_as(&self, version: u32, pieces: &mut PieceWriter<'_>) -> Result<bool, PieceError> {
        conversions::write_state(self, version, pieces)
    }

    /// Reads the pieces that [`Value::write_pieces`] wrote. Read all of them: an unread piece is an error. `version` is
    /// the [`Value::VERSION`] with which they were written. The default expects one piece. If `version` is not the
    /// current version, the default passes that piece to [`Value::upgrade`]. If you override this method, it must also
    /// read the snapshots of older versions. An older version that used the default `write_pieces` wrote the whole
    /// value as a single piece.
    fn read_pieces(version: u32, pieces: &mut PieceReader<'_>) -> Result<Self, UpgradeError> {
        let whole = pieces.read_bytes()?.ok_or(PieceError::Missing)?;
        conversions::read_state(version, whole)
    }

    /// Encodes a command for members whose program has the older `version`. Return `None` if that version has no such
    /// command. If you override this method, upgraded nodes can accept commands even while some members still run the
    /// older program. With the default, commands of the new version are refused until every member can read them
    /// ([`NotHappened::VersionNotReadable`]).
    ///
    /// [`NotHappened::VersionNotReadable`]: crate::error::NotHappened::VersionNotReadable
    fn downgrade_command(version: u32, command: &Self::Command) -> Option<Vec<u8>> {
        conversions::downgrade_command::<Self>(version, command)
    }

    /// Decodes a snapshot that has another [`Value::VERSION`] and consists of a single piece. The default returns an
    /// error. With `versions!(3..)`, this method and those for commands are called only for versions before 3, and
    /// for versions that are newer than the program. [`decode`](crate::decode) reads `bytes` as your old type.
    fn upgrade(version: u32, bytes: &[u8]) -> Result<Self, UpgradeError> {
        conversions::upgrade_state(version, bytes)
    }
}

/// A function that computes the answer `A` from a copy of a value's data; see [`Value::long_query`].
pub type LongQuery<A> = Box<dyn FnOnce(&Context<'_>) -> A + Send>;
