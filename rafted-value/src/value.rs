//! The trait that a replicated value implements, and the context in which its commands and queries run.

#[cfg(any(test, feature = "test-store"))]
pub(crate) mod recording;
pub(crate) mod erased_value;
pub(crate) mod encoded_value;
pub(crate) mod decider;
pub(crate) mod hook;
pub(crate) mod described;
pub(crate) mod conversions;
pub(crate) mod parts;
mod upgrade_error;
pub(crate) mod snapshot_pieces;
pub(crate) mod version_parts;
pub(crate) mod kept_outcome;
pub(crate) mod table;
pub(crate) mod wire;
mod log_time;

use std::any::{Any, TypeId};
use std::fmt;
use std::ops::RangeInclusive;

pub(crate) use self::conversions::read_command;
use self::conversions::{CallerParts, PartsOf};
use self::described::DescribedTypes;
pub use self::log_time::LogTime;
use self::table::{Table, Tidied};
pub use self::upgrade_error::UpgradeError;
use crate::transport::BoxFuture;
use crate::value::decider::Decider;
use crate::value::snapshot_pieces::{PieceError, PieceReader, PieceWriter};
use crate::value::wire::Wire;

/// A value that a Raft group replicates.
///
/// [`Value::command`] and [`Value::query`] must be pure: the same value and argument give the same result on every
/// replica, at any time. So they must not use a clock (use [`Context::log_time`]), random numbers, the order of a
/// hash map or anything else from outside. Test that with [`assert_deterministic`](crate::assert_deterministic).
///
/// Later versions of your program replay the commands in the log. So a command that was logged with an older version
/// must keep its former result. If you change the result of a command, or fix a command that panics, raise
/// [`Value::VERSION`] and apply the change only to commands of the new version. [`Context::written_version`] returns
/// the version with which a command was logged.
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
/// If `command` panics, it does so on every replica. The caller gets an error, and the group continues. The value keeps
/// the changes that the command made before it panicked, so validate a command before you change anything. A panic is
/// handled in the same way if it occurs in the code that decodes a command, drops a command or encodes a reply.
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

    /// Runs a committed command.
    fn command(&mut self, command: Self::Command) -> Self::Reply;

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
    /// command with one that contains a precomputed result. By default there is no decider, and every replica runs the
    /// commands as their callers sent them.
    fn decider() -> Option<Box<dyn Decider<Self>>> {
        None
    }

    /// Whether [`Value::stored_table`] returns a table.
    #[doc(hidden)]
    const HAS_TABLE: bool = false;

    /// Returns the table that the replica stores for this value, in files if the node can. The replica takes the table
    /// out of its copy of the value before it calls [`Value::write_pieces`].
    #[doc(hidden)]
    fn stored_table(&mut self) -> Option<&mut Table> {
        None
    }

    /// Moves about `bytes` of data from memory to the table, and does a little other housekeeping. Each replica calls
    /// this at other times, so the data that commands and queries see must stay the same.
    #[doc(hidden)]
    fn tidy_table(&mut self, context: &Context<'_>, bytes: u64) -> Tidied {
        let _ = (context, bytes);
        Tidied::default()
    }

    /// Like [`Value::long_query`], for a query that is quick unless it waits, for instance for the disk. The function
    /// gets a thread of its own only while such functions are slow. Returns all other queries unchanged.
    #[doc(hidden)]
    fn table_query(&self, context: &Context<'_>, query: Self::Query) -> Result<LongQuery<Self::Answer>, Self::Query> {
        let _ = context;
        Err(query)
    }

    /// Returns functions that read the rows which a command will need, from clones of the table. On a slow disk,
    /// a replica runs the functions of a whole batch concurrently, so that the commands find their rows in a cache.
    #[doc(hidden)]
    fn prefetch(&self, context: &Context<'_>, command: Self::Command) -> Vec<Box<dyn FnOnce() + Send>> {
        let _ = (context, command);
        Vec::new()
    }

    /// Whether this reply means that the command ran. Return `false` if the value refused the command. The group
    /// records the id of each command to detect duplicates. It records refused commands, too, so that a delayed
    /// duplicate of a refused command does not run. To retry a refused command, the client must raise the attempt
    /// number in the command's id ([`CommandId::with_attempt`]).
    ///
    /// [`CommandId::with_attempt`]: crate::CommandId::with_attempt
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
    /// [`NotHappened::VersionNotReadable`]: crate::NotHappened::VersionNotReadable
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

/// The context in which a command or query runs: its time, its position in the log, and the environment (data that was
/// registered with the value's type).
#[derive(Clone, Copy)]
pub struct Context<'a> {
    log_time: LogTime,
    term: u64,
    index: u64,
    environment: Option<&'a (dyn Any + Send + Sync)>,
    host: &'a dyn Host,
    keeps_log: bool,
    written_version: Option<u32>,
    version_in_use: Option<u32>,
    /// The source of [`Context::query_time`]. Commands have none, because they must be deterministic.
    clock: Option<&'a (dyn Fn() -> LogTime + Sync)>,
    table: Option<(&'a Table, u64)>,
    is_scrubbing: bool,
}

impl<'a> Context<'a> {
    /// Makes a context, for tests of a value.
    pub fn new(log_time: LogTime, index: u64, environment: Option<&'a (dyn Any + Send + Sync)>) -> Self {
        Self {
            log_time,
            term: 0,
            index,
            environment,
            host: &NoHost,
            keeps_log: false,
            written_version: None,
            version_in_use: None,
            clock: None,
            table: None,
            is_scrubbing: false,
        }
    }

    /// Sets the version with which the command was written ([`Context::written_version`]).
    pub fn with_version(self, version: u32) -> Self {
        Self { written_version: Some(version), ..self }
    }

    /// Sets [`Context::version_in_use`].
    #[doc(hidden)]
    pub fn with_version_in_use(self, version_in_use: Option<u32>) -> Self {
        Self { version_in_use, ..self }
    }

    /// In a command of a group: the newest version of all commands so far, including this one.
    #[doc(hidden)]
    pub fn version_in_use(&self) -> Option<u32> {
        self.version_in_use
    }

    /// The command's log time. In a query, this is the log time of the last applied command.
    pub fn log_time(&self) -> LogTime {
        self.log_time
    }

    /// In a query: an estimate of the log time that a command would get now. Unlike [`Context::log_time`], it advances
    /// while the group is idle or down. Elsewhere, this is the log time.
    #[doc(hidden)]
    pub fn query_time(&self) -> LogTime {
        self.clock.map_or(self.log_time, |clock| clock().max(self.log_time))
    }

    /// Sets [`Context::is_scrubbing`].
    #[doc(hidden)]
    pub fn with_scrubbing(self) -> Self {
        Self { is_scrubbing: true, ..self }
    }

    /// In [`Value::tidy_table`]: whether the value should delete its outdated rows, and report its garbage. Such calls
    /// are repeated until one reports no further work.
    #[doc(hidden)]
    pub fn is_scrubbing(&self) -> bool {
        self.is_scrubbing
    }

    pub(crate) fn with_clock(self, clock: &'a (dyn Fn() -> LogTime + Sync)) -> Self {
        Self { clock: Some(clock), ..self }
    }

    /// Lets code read a table. Ids for new rows are derived from `seed`, so each command needs a different seed.
    #[doc(hidden)]
    pub fn with_table(self, table: &'a Table, seed: u64) -> Self {
        Self { table: Some((table, seed)), ..self }
    }

    /// The table of [`Context::with_table`].
    #[doc(hidden)]
    pub fn table(&self) -> Option<&'a Table> {
        self.table.map(|(table, _)| table)
    }

    /// The seed of [`Context::with_table`].
    #[doc(hidden)]
    pub fn table_seed(&self) -> u64 {
        self.table.map_or(self.index, |(_, seed)| seed)
    }

    /// The command's log index. In a query, this is the index of the last applied entry.
    ///
    /// If commands share entries ([`Value::shares_entries`]), this is `1,024 * log index + position in the entry`. For
    /// a query, the formula uses the highest position, 1,023. With or without shared entries, each command has a higher
    /// index than the previous one.
    pub fn index(&self) -> u64 {
        self.index
    }

    /// Returns the term of the leader that proposed the command; 0 for a query.
    pub fn term(&self) -> u64 {
        self.term
    }

    /// Sets the term, for tests of a value.
    pub fn with_term(self, term: u64) -> Self {
        Self { term, ..self }
    }

    pub(crate) fn with_host(self, host: &'a dyn Host) -> Self {
        Self { host, ..self }
    }

    /// For a query: sets the results of [`Context::written_version`] and [`Context::keeps_log`]. `version` is the
    /// version in which the group's snapshots are written.
    pub(crate) fn with_written(self, version: u32, keeps_log: bool) -> Self {
        Self { keeps_log, written_version: Some(version), ..self }
    }

    /// In a query: returns one page of the group's session records. A group uses these records to detect duplicate
    /// commands. Use this method if your value is a key-value store that moves keys to another group. The records must
    /// move with the keys: the other group imports them with [`Context::adopt_sessions`].
    ///
    /// Each record describes one command, and contains the hash of that command's key. Only records with a hash in
    /// `range` are returned. Pass `None` as `after` for the first page, and then the previous page's
    /// [`SessionRecords::next`].
    ///
    /// Records of commands that the value refused ([`Value::ran`]) are left out. Their only purpose is to stop delayed
    /// duplicates of the refused commands. Such duplicates are addressed to this group, so the other group does not
    /// need these records.
    ///
    /// This method returns no records if it is called in a command, or if the value runs outside a group.
    pub fn session_records(&self, range: RangeInclusive<u32>, after: Option<(u128, u64)>) -> SessionRecords {
        self.host.export_sessions(range, after)
    }

    /// In a command: imports records that [`Context::session_records`] returned in another group. The import takes
    /// effect once the command has succeeded. Returns an error if the bytes are not session records. Outside a group,
    /// this does nothing.
    pub fn adopt_sessions(&self, records: &[u8]) -> Result<(), MalformedRecords> {
        self.host.adopt_sessions(records)
    }

    /// In a command: advances the group's log time to at least `time`, once the command has succeeded. When this group
    /// takes over keys from another group, call this with the other group's log time. Session records expire by log
    /// time. So after the call, a record that had expired in the other group is expired here, too. Outside a group,
    /// this does nothing.
    pub fn advance_log_time(&self, time: LogTime) {
        self.host.advance_log_time(time);
    }

    /// In a command: declares that this program cannot run the command, although another version of the program may be
    /// able to. The command's changes and its reply are discarded, and this replica stops. If it continued, its value
    /// would diverge from the other replicas. To resume the replica, restart the node with a program that can run the
    /// command.
    ///
    /// In a query: declares that this program cannot answer the query, although another version of the program may be
    /// able to. Another replica is asked to become the leader, and the client sends the query to that replica.
    pub fn cannot_run(&self, reason: impl fmt::Display) {
        self.host.cannot_run(reason.to_string());
    }

    /// In a command that a [`Decider`] has produced: declares that the decider's result is stale, because the value has
    /// changed since that result was computed. The command's reply is discarded, and the leader passes the caller's
    /// original command to the decider again. A command that calls this must not change the value.
    pub fn decide_again(&self) {
        self.host.decide_again();
    }

    /// In a query: whether this run of the query is only a check for changes. A caller can wait until the answer to a
    /// query changes. While the caller waits, the replica reruns the query to see whether the answer is still the same.
    pub fn is_look(&self) -> bool {
        self.host.is_change_check()
    }

    /// In [`Value::table_query`]: leaves the rest of this query out of the replica's processor time.
    #[doc(hidden)]
    pub fn exclude_from_load(&self) {
        self.host.exclude_from_load();
    }

    /// In [`Value::table_query`] or [`Value::long_query`]: lets the returned function wait for `permit` without a
    /// thread. It then runs on a thread of its own. Only the permits limit the number of such threads.
    #[doc(hidden)]
    pub fn require_permit(&self, permit: PendingPermit) {
        self.host.require_permit(permit);
    }

    /// In a command: declares that the command has added new content to the value, and that an older version of the
    /// program cannot read this content from a snapshot. The older program can still run the command, so after a
    /// downgrade it can rebuild the content from the log. The group therefore keeps its log instead of taking a
    /// snapshot, as long as a downgrade is possible ([`Forms::has_way_back`]). If the log becomes too long, the group
    /// takes a snapshot anyway.
    ///
    /// [`Forms::has_way_back`]: crate::Forms::has_way_back
    pub fn keep_log(&self) {
        self.host.keep_log();
    }

    /// In a query: whether the value has content that an older program cannot read ([`Context::keep_log`]). Do not send
    /// such content to another group in a command. After a downgrade, the older program could not read that command.
    pub fn keeps_log(&self) -> bool {
        self.keeps_log
    }

    /// In a query: the version in which the group's snapshots are written now. After an upgrade, this remains the older
    /// version until a command of the new [`Value::VERSION`] has run. If your query exports data for another group's
    /// log, encode the data in this version. Members of that group can then read it even if they still run the older
    /// program.
    ///
    /// In a command: the version with which the command was written. Once you have shipped a program with a given
    /// `Value::VERSION`, all later programs must produce the same results for commands of that version. You may change
    /// the result only for commands of a newer version.
    ///
    /// Outside a group, this returns `None`, unless [`Context::with_version`] has set a version.
    pub fn written_version(&self) -> Option<u32> {
        self.written_version
    }

    /// In a command: whether this replica will pass the command to a *hook*. A hook is a user-defined callback that
    /// runs on the leader after a command is committed. If this method returns `false`, [`Context::tell_hook`] does
    /// nothing. This method returns different results on different replicas, so the value and the reply must not depend
    /// on it.
    pub fn is_hooked(&self) -> bool {
        self.host.is_hooked()
    }

    /// In a command: sends extra data to the leader's hook, in addition to the reply. The hook reads the data with
    /// [`AppliedCommand::told`](crate::AppliedCommand::told). The data waits for the hook in a queue of limited size.
    /// `bytes` is the data's approximate size in memory, which counts toward that limit.
    pub fn tell_hook(&self, what: impl Any + Send + Sync, bytes: u64) {
        if self.host.is_hooked() {
            self.host.tell_hook(Box::new(what), bytes);
        }
    }

    /// The environment: user-defined data that was registered with the value's type. An example is a table of handlers.
    /// It must be the same on every node. It is not a global variable, so that two nodes in one process can each have
    /// their own environment.
    pub fn environment<T: Any>(&self) -> Option<&'a T> {
        self.environment.and_then(|environment| environment.downcast_ref())
    }
}

/// Waits until a query may run ([`Context::require_permit`]). Its output is dropped when the query has ended.
pub type PendingPermit = BoxFuture<Box<dyn Send>>;

/// One page of the session records that a group uses to detect duplicate commands.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct SessionRecords {
    /// The records, for [`Context::adopt_sessions`]; empty if there are none.
    pub bytes: Vec<u8>,
    /// The cursor to pass as `after` to get the next page; `None` if this is the last page.
    pub next: Option<(u128, u64)>,
}

/// The bytes are not session records, or they are in the format of another version of the program.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the bytes are not session records in a format that this program can read")]
pub struct MalformedRecords;

/// The operations that a group offers to its value through [`Context`]. If a command calls an operation, the operation
/// takes effect only once the command has succeeded. By default, all operations do nothing.
pub(crate) trait Host: Sync {
    fn export_sessions(&self, _range: RangeInclusive<u32>, _after: Option<(u128, u64)>) -> SessionRecords {
        SessionRecords::default()
    }
    fn adopt_sessions(&self, _records: &[u8]) -> Result<(), MalformedRecords> {
        Ok(())
    }
    fn advance_log_time(&self, _time: LogTime) {}
    /// Whether a query is run only to see whether its answer has changed.
    fn is_change_check(&self) -> bool {
        false
    }
    fn cannot_run(&self, _reason: String) {}
    fn exclude_from_load(&self) {}
    fn require_permit(&self, _permit: PendingPermit) {}
    fn keep_log(&self) {}
    fn decide_again(&self) {}
    fn is_hooked(&self) -> bool {
        false
    }
    fn tell_hook(&self, _what: HookMessage, _bytes: u64) {}
}

/// The host of a value that runs outside a group. Its operations do nothing.
struct NoHost;

impl Host for NoHost {}

/// The data that a command sends to the leader's hook.
pub(crate) type HookMessage = Box<dyn Any + Send + Sync>;

impl fmt::Debug for Context<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Context").field("log_time", &self.log_time).field("index", &self.index).finish_non_exhaustive()
    }
}
