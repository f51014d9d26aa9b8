//! The requests that a command makes to its group while it runs. They take effect if the command succeeds, and are
//! dropped if the command fails.

use std::ops::RangeInclusive;
use std::sync::atomic::{AtomicBool, Ordering};

use checked_locks::Mutex;

use crate::sessions::session_table::{Moved, Sessions, read_moved};
use crate::value::{HookMessage, Host, LogTime, MalformedRecords, PendingPermit, SessionRecords};

/// The requests of one command. They are behind a lock because a [`Context`](crate::Context) may be shared. The lock is
/// never held for long.
#[derive(Debug, Default)]
pub(crate) struct CommandRequests {
    is_hooked: bool,
    asked: Mutex<GroupRequests>,
}

/// All requests of a command.
#[derive(Debug, Default)]
pub(crate) struct GroupRequests {
    /// Records of commands that ran in another group. This group must add the records to its session table, which
    /// detects duplicate commands. Otherwise, retries of these commands would run again here.
    pub(crate) sessions: Vec<Moved>,
    /// The time to which the group must advance its clock (the log time), unless the clock is already later.
    pub(crate) log_time: LogTime,
    /// Why this program cannot run the command, if it cannot.
    pub(crate) unsupported_reason: Option<String>,
    /// Whether the log must keep this command, in case the nodes are downgraded. The older program may be unable to
    /// read a snapshot that was taken after the command. It then rebuilds the value by replaying the log.
    pub(crate) keeps_log: bool,
    /// Whether the command's result must be computed again. The leader's `Decider` computes results in advance, and a
    /// result is outdated if the value has changed since then.
    pub(crate) is_undecided: bool,
    /// See [`Context::report_code`](crate::Context::report_code).
    pub(crate) runs_code: bool,
    /// See [`Context::report_reset`](crate::Context::report_reset).
    pub(crate) reset: Option<Result<&'static str, String>>,
    /// Messages to the *hook*, the user code that the leader calls after the command.
    pub(crate) hook_messages: Vec<HookMessage>,
    /// The approximate memory that these messages take.
    pub(crate) hook_message_bytes: u64,
}

impl CommandRequests {
    /// Creates an empty list of requests. `is_hooked` says whether this replica has a hook that receives the command's
    /// messages. Only the leader can have such a hook.
    pub(crate) fn new(is_hooked: bool) -> Self {
        Self { is_hooked, asked: Mutex::default() }
    }

    /// Takes the requests.
    pub(crate) fn take(&self) -> GroupRequests {
        std::mem::take(&mut *self.asked.lock())
    }
}

impl Host for CommandRequests {
    fn adopt_sessions(&self, records: &[u8]) -> Result<(), MalformedRecords> {
        let moved = read_moved(records).map_err(|_| MalformedRecords)?;
        self.asked.lock().sessions.push(moved);
        Ok(())
    }

    fn advance_log_time(&self, time: LogTime) {
        let mut asked = self.asked.lock();
        asked.log_time = asked.log_time.max(time);
    }

    fn cannot_run(&self, reason: String) {
        self.asked.lock().unsupported_reason.get_or_insert(reason);
    }

    fn keep_log(&self) {
        self.asked.lock().keeps_log = true;
    }

    fn decide_again(&self) {
        self.asked.lock().is_undecided = true;
    }

    fn report_code(&self) {
        self.asked.lock().runs_code = true;
    }

    fn report_reset(&self, reset: Result<&'static str, String>) {
        self.asked.lock().reset = Some(reset);
    }

    fn is_hooked(&self) -> bool {
        self.is_hooked
    }

    fn tell_hook(&self, what: HookMessage, bytes: u64) {
        let mut asked = self.asked.lock();
        asked.hook_messages.push(what);
        asked.hook_message_bytes = asked.hook_message_bytes.saturating_add(bytes);
    }
}

/// The requests that a query makes to its group while it runs.
pub(crate) struct QueryRequests<'a> {
    sessions: &'a Sessions,
    /// Why this program cannot answer the query, if it cannot.
    unsupported_reason: Mutex<Option<String>>,
    is_excluded_from_load: AtomicBool,
    pub(crate) permit: Mutex<Option<PendingPermit>>,
}

impl<'a> QueryRequests<'a> {
    pub(crate) fn new(sessions: &'a Sessions) -> Self {
        Self {
            sessions,
            unsupported_reason: Mutex::default(),
            is_excluded_from_load: AtomicBool::new(false),
            permit: Mutex::default(),
        }
    }

    pub(crate) fn is_excluded_from_load(&self) -> bool {
        self.is_excluded_from_load.load(Ordering::Relaxed)
    }

    /// Takes the reason why this program cannot answer the query.
    pub(crate) fn take_unsupported_reason(&self) -> Option<String> {
        self.unsupported_reason.lock().take()
    }
}

impl Host for QueryRequests<'_> {
    fn export_sessions(&self, range: RangeInclusive<u32>, after: Option<(u128, u64)>) -> SessionRecords {
        self.sessions.export_sessions(range, after)
    }

    fn adopt_sessions(&self, records: &[u8]) -> Result<(), MalformedRecords> {
        self.sessions.adopt_sessions(records)
    }

    fn cannot_run(&self, reason: String) {
        self.unsupported_reason.lock().get_or_insert(reason);
    }

    fn exclude_from_load(&self) {
        self.is_excluded_from_load.store(true, Ordering::Relaxed);
    }

    fn require_permit(&self, permit: PendingPermit) {
        *self.permit.lock() = Some(permit);
    }
}

/// A query may be run again only to check whether its answer has changed. For such a run, the query's `Context` uses
/// this `Host`, so that `Context::is_look` returns `true`.
#[derive(Default)]
pub(crate) struct ChangeCheck {
    pub(crate) permit: Mutex<Option<PendingPermit>>,
}

impl Host for ChangeCheck {
    fn is_change_check(&self) -> bool {
        true
    }

    fn require_permit(&self, permit: PendingPermit) {
        *self.permit.lock() = Some(permit);
    }
}
