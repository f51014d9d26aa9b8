//! The context in which a value's commands and queries run.

use std::any::Any;
use std::fmt;
use std::ops::RangeInclusive;

use super::log_time::LogTime;
use super::table::Table;
use crate::transport::BoxFuture;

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
    is_trial: bool,
    result: Option<&'a [u8]>,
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
            is_trial: false,
            result: None,
        }
    }

    /// Sets the version with which the command was written ([`Context::written_version`]).
    pub fn with_version(self, version: u32) -> Self {
        Self { written_version: Some(version), ..self }
    }

    /// Sets [`Context::version_in_use`].
    pub fn with_version_in_use(self, version_in_use: Option<u32>) -> Self {
        Self { version_in_use, ..self }
    }

    /// In a command of a group: the newest version of all commands so far, including this one.
    pub fn version_in_use(&self) -> Option<u32> {
        self.version_in_use
    }

    /// Sets [`Context::log_time`].
    pub fn with_log_time(self, log_time: LogTime) -> Self {
        Self { log_time, ..self }
    }

    /// The command's log time. In a query, it is an estimate of the log time that a command would get now, so it also
    /// advances while the group is idle. A query that allows stale answers gets a time that is as old as its value.
    pub fn log_time(&self) -> LogTime {
        self.log_time
    }

    /// In a query: an estimate of the log time that a command would get now. A built-in value needs this, because
    /// its [`Context::log_time`] is that of the last command. Elsewhere, this is the log time.
    #[doc(hidden)]
    pub fn query_time(&self) -> LogTime {
        self.clock.map_or(self.log_time, |clock| clock().max(self.log_time))
    }

    /// Sets [`Context::result`].
    #[doc(hidden)]
    pub fn with_result(self, result: Option<&'a [u8]>) -> Self {
        Self { result, ..self }
    }

    /// In a command of a container: the result that its decider has computed on the leader.
    #[doc(hidden)]
    pub fn result(&self) -> Option<&'a [u8]> {
        self.result
    }

    /// In a command of a container with `RUNS_ON_LEADER`: says that it runs the user's code, because it has no result.
    #[doc(hidden)]
    pub fn report_code(&self) {
        self.host.report_code();
    }

    /// Sets [`Context::index`].
    pub fn with_index(self, index: u64) -> Self {
        Self { index, ..self }
    }

    /// In a query: the number of the last applied result (`LeaderResult`), or 0.
    pub(crate) fn last_result(&self) -> u64 {
        self.host.last_result()
    }

    /// In a command of a container: reports that it has reset a new field, or could not do so (`Err`).
    #[doc(hidden)]
    pub fn report_reset(&self, reset: Result<&'static str, String>) {
        self.host.report_reset(reset);
    }

    /// Sets [`Context::is_scrubbing`].
    pub fn with_scrubbing(self) -> Self {
        Self { is_scrubbing: true, ..self }
    }

    /// In [`Value::tidy_table`](crate::Value::tidy_table): whether the value should delete its outdated rows, and report its garbage. Such calls
    /// are repeated until one reports no further work.
    pub fn is_scrubbing(&self) -> bool {
        self.is_scrubbing
    }

    /// Sets [`Context::is_trial`].
    pub fn with_trial(self) -> Self {
        Self { is_trial: true, ..self }
    }

    /// In a command: whether its caller will drop the changes, and may run the command again later. The command must
    /// have its usual outcome, but must leave the [environment](Context::environment) as it is.
    pub fn is_trial(&self) -> bool {
        self.is_trial
    }

    pub(crate) fn with_clock(self, clock: &'a (dyn Fn() -> LogTime + Sync)) -> Self {
        Self { clock: Some(clock), ..self }
    }

    /// Lets code read a table. Ids for new rows are derived from `seed`, so each command needs a different seed.
    pub fn with_table(self, table: &'a Table, seed: u64) -> Self {
        Self { table: Some((table, seed)), ..self }
    }

    /// The table of [`Context::with_table`].
    pub fn table(&self) -> Option<&'a Table> {
        self.table.map(|(table, _)| table)
    }

    /// The seed of [`Context::with_table`].
    pub fn table_seed(&self) -> u64 {
        self.table.map_or(self.index, |(_, seed)| seed)
    }

    /// The command's log index. In a query, this is the index of the last applied entry.
    ///
    /// If commands share entries ([`Value::shares_entries`](crate::Value::shares_entries)), this is `1,024 * log index + position in the entry`. For
    /// a query, the formula uses the highest position, 1,023. With or without shared entries, each command has a higher
    /// index than the previous one. A command that [runs on the leader](crate::Value::RUNS_ON_LEADER) has no log
    /// index yet, and gets another number that rises in the same way.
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
    /// Records of commands that the value refused ([`Value::ran`](crate::Value::ran)) are left out. Their only purpose is to stop delayed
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

    /// In a command that a [`Decider`](crate::Decider) has produced: declares that the decider's result is stale, because the value has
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

    /// In [`Value::table_query`](crate::Value::table_query): leaves the rest of this query out of the replica's processor time.
    pub fn exclude_from_load(&self) {
        self.host.exclude_from_load();
    }

    /// In [`Value::table_query`](crate::Value::table_query) or [`Value::long_query`](crate::Value::long_query): lets the returned function wait for `permit` without a
    /// thread. It then runs on a thread of its own. Only the permits limit the number of such threads.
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
    /// version until a command of the new [`Value::VERSION`](crate::Value::VERSION) has run. If your query exports data for another group's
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
    fn report_code(&self) {}
    fn last_result(&self) -> u64 {
        0
    }
    fn report_reset(&self, _reset: Result<&'static str, String>) {}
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
