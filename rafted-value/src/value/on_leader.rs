//! The context of a command that runs on the leader ([`Value::RUNS_ON_LEADER`](crate::Value::RUNS_ON_LEADER)).

use checked_locks::Mutex;

use crate::value::conversions::{catch_message, catch_panic};
use crate::value::hook::Told;
use crate::value::{Context, HookMessage, Host, LogTime, MalformedRecords};

/// The result of a command, or the message of its failure.
type Ran<T> = Result<T, String>;

impl Context<'_> {
    /// Runs a command on the leader, and catches its panic. The outer error is the reason of [`Context::cannot_run`].
    #[doc(hidden)]
    pub fn on_leader<T>(&self, command: impl FnOnce(&Context<'_>) -> Ran<T>) -> Result<Ran<T>, String> {
        LeaderHost::default().run(self, |context| catch_message(|| command(context))?)
    }
}

/// Collects the requests of one command.
#[derive(Default)]
pub(super) struct LeaderHost {
    pub(super) is_hooked: bool,
    pub(super) told: Mutex<Told>,
    pub(super) unsupported_reason: Mutex<Option<String>>,
}

impl LeaderHost {
    /// See [`Context::on_leader`].
    pub(super) fn run<T>(
        &self,
        context: &Context<'_>,
        command: impl FnOnce(&Context<'_>) -> Ran<T>,
    ) -> Result<Ran<T>, String> {
        let ran = catch_panic(|| command(&context.with_host(self))).and_then(|ran| ran);
        self.unsupported_reason.lock().take().map_or(Ok(ran), Err)
    }
}

impl Host for LeaderHost {
    fn cannot_run(&self, reason: String) {
        self.unsupported_reason.lock().get_or_insert(reason);
    }

    fn adopt_sessions(&self, _: &[u8]) -> Result<(), MalformedRecords> {
        panic!("a command that runs on the leader cannot adopt sessions: set `RUNS_ON_LEADER` to `false`")
    }

    fn advance_log_time(&self, _: LogTime) {
        panic!("a command that runs on the leader cannot advance the log time: set `RUNS_ON_LEADER` to `false`")
    }

    fn is_hooked(&self) -> bool {
        self.is_hooked
    }

    fn tell_hook(&self, what: HookMessage, bytes: u64) {
        let mut told = self.told.lock();
        told.messages.push(what);
        told.bytes = told.bytes.saturating_add(bytes);
    }
}
