//! Runs encoded queries on the value. Most queries run while the value is locked. A *long* query only copies its data
//! during that time, and computes its answer later ([`Value::long_query`](crate::Value::long_query)).

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use super::Shared;
use crate::config::MAX_ANSWER_BYTES;
use crate::error::{NotHappened, QueryError};
use crate::sessions::command_requests::{ChangeCheck, QueryRequests};
use crate::sessions::session_table::Sessions;
use crate::value::erased_value::{Started, ValueFactory};
use crate::value::{Context, LogTime, PendingPermit};

/// The encoded answer to a query.
pub(crate) enum Answer {
    Ready(Bytes),
    /// The function that finishes a long query. It runs the user's code, but takes no lock.
    Later(Box<dyn FnOnce() -> Result<Bytes, QueryError> + Send>),
    /// Like `Later`, for a query that is quick unless it waits ([`Value::table_query`](crate::Value::table_query)).
    MaybeSlow(Box<dyn FnOnce() -> Result<Bytes, QueryError> + Send>),
    /// Like `Later`, for a query that has called [`Context::require_permit`].
    WithPermit(PendingPermit, Box<dyn FnOnce() -> Result<Bytes, QueryError> + Send>),
}

impl Shared {
    /// Starts an encoded query on the value. Call this on an apply thread.
    ///
    /// The value may be missing the commands of the last `age`. The query's time is that much earlier, so that a lease
    /// does not seem expired because its renewal has not arrived.
    pub(crate) fn query_aged(self: &Arc<Self>, query: &[u8], age: Duration) -> Result<Answer, QueryError> {
        let age = u64::try_from(age.as_millis()).unwrap_or(u64::MAX);
        let state = self.state.read();
        let requests = QueryRequests::new(&state.sessions);
        let clock = || LogTime::from_millis(self.query_time().as_millis().saturating_sub(age));
        let context = self.context(&state).with_host(&requests).with_clock(&clock);
        let context = at_query_time(&self.factory, context);
        let (long, is_quick) = match state.value.start_query(&context, query).map_err(|reason| self.failure(reason))? {
            Started::Answered(answer) => return self.check_answer(answer, &requests).map(Answer::Ready),
            Started::Long(long) => (long, false),
            Started::OnTable(rest) => (rest, true),
        };
        self.check_supported(&requests)?;
        let (shared, log_time, index) = (self.clone(), context.log_time(), context.index());
        let (version, keeps_log) =
            (self.factory.snapshot_version(state.sessions.version_in_use()), context.keeps_log());
        let is_excluded = requests.is_excluded_from_load();
        let permit = requests.permit.lock().take();
        drop(state);
        if is_excluded {
            self.processor_time.stop_counting();
        }
        let rest = move |shared: &Self| {
            // The rest may run on another thread, which has its own measurement.
            if is_excluded {
                shared.processor_time.stop_counting();
            }
            let no_sessions = Sessions::default();
            let requests = QueryRequests::new(&no_sessions);
            let context = Context::new(log_time, index, shared.factory.environment());
            let context = context.with_host(&requests).with_written(version, keeps_log);
            let answer = long.run(&context).map_err(|reason| shared.failure(reason))?;
            shared.check_answer(answer, &requests)
        };
        if let Some(permit) = permit {
            return Ok(Answer::WithPermit(permit, Box::new(move || rest(&shared))));
        }
        if is_quick {
            return Ok(Answer::MaybeSlow(Box::new(move || rest(&shared))));
        }
        Ok(Answer::Later(Box::new(move || shared.processor_time.count(|| rest(&shared)))))
    }

    /// Returns [`Context::query_time`]. The confirmed time keeps one fast clock from ending a lease early.
    fn query_time(&self) -> LogTime {
        self.next_stamp(Some(self.clock.confirmed_wall()))
    }

    /// Refuses an answer if the query has called [`Context::cannot_run`], or if the answer is too large for a network
    /// message. The size limit applies to local callers too, so that the result is the same on every node.
    fn check_answer(&self, answer: Bytes, requests: &QueryRequests<'_>) -> Result<Bytes, QueryError> {
        self.check_supported(requests)?;
        let (bytes, max_bytes) = (answer.len(), MAX_ANSWER_BYTES);
        if bytes > max_bytes { Err(NotHappened::TooLarge { bytes, max_bytes }.into()) } else { Ok(answer) }
    }

    /// Returns the error for a query that has panicked. The cause may be a row that could not be read.
    fn failure(&self, reason: String) -> QueryError {
        let stopped = |error| NotHappened::stopped(&self.group, error).into();
        self.check_table().map_or_else(stopped, |()| QueryError::Failed(reason))
    }

    /// Fails if the table is damaged. Fails, and asks for another leader, if the query has called
    /// [`Context::cannot_run`].
    fn check_supported(&self, requests: &QueryRequests<'_>) -> Result<(), QueryError> {
        self.check_table().map_err(|error| NotHappened::stopped(&self.group, error))?;
        let Some(reason) = requests.take_unsupported_reason() else { return Ok(()) };
        self.needs_other_leader.notify_one();
        Err(NotHappened::stopped(&self.group, reason).into())
    }

    /// Runs a query for a caller that waits until the answer changes. The result is used only to detect the change.
    pub(crate) fn query_for_change_check(self: &Arc<Self>, query: &[u8]) -> Result<Answer, QueryError> {
        let state = self.state.read();
        let (log_time, index) = (state.log_time, self.query_index(&state));
        let (clock, check) = (|| self.query_time(), ChangeCheck::default());
        let context = Context::new(log_time, index, self.factory.environment()).with_host(&check).with_clock(&clock);
        let context = at_query_time(&self.factory, context);
        let log_time = context.log_time();
        let (long, is_quick) = match state.value.start_query(&context, query).map_err(QueryError::Failed)? {
            Started::Answered(answer) => return Ok(Answer::Ready(answer)),
            Started::Long(long) => (long, false),
            Started::OnTable(rest) => (rest, true),
        };
        let shared = self.clone();
        let permit = check.permit.lock().take();
        let rest = Box::new(move || {
            let context = Context::new(log_time, index, shared.factory.environment()).with_host(&check);
            long.run(&context).map_err(QueryError::Failed)
        });
        Ok(match permit {
            Some(permit) => Answer::WithPermit(permit, rest),
            None if is_quick => Answer::MaybeSlow(rest),
            None => Answer::Later(rest),
        })
    }
}

/// Gives a user's value the query's time as its log time. Otherwise, a lease in an idle group would never expire.
/// A container does that for its content.
fn at_query_time<'a>(factory: &ValueFactory, context: Context<'a>) -> Context<'a> {
    let is_plain = !factory.is_built_in() && !factory.has_table();
    if is_plain { context.with_log_time(context.query_time()) } else { context }
}
