//! A request that is sent when it is awaited, and its timeout.

use std::future::{Future, IntoFuture};
use std::time::Duration;

use rafted_value::routing::BoxFuture;
use tokio::time::Instant;

use crate::error::KvError;

/// The timeout of a request, unless you set another one.
pub const DEFAULT_TIMEOUT: Duration = Duration::from_secs(5);

/// The maximum timeout of one attempt to send a request to a group. It is longer than an election takes. When an
/// attempt times out, the sender checks whether the group still owns the key. For a command on a key, the timeout
/// limits only the search for the leader.
const MAX_ATTEMPT_TIMEOUT: Duration = Duration::from_millis(1_500);
/// If less time than this is left before the request's deadline, the next attempt may use all the remaining time.
const LAST_ATTEMPT_THRESHOLD: Duration = Duration::from_millis(50);

/// A request, which is sent when it is awaited.
#[must_use = "a request is sent when it is awaited"]
pub struct Request<T> {
    timeout: Duration,
    send: Box<dyn FnOnce(TimeLimit) -> BoxFuture<Result<T, KvError>> + Send>,
}

/// The timeout of a request, and the resulting deadline.
#[derive(Debug, Clone, Copy)]
pub(crate) struct TimeLimit {
    pub(crate) timeout: Duration,
    pub(crate) deadline: Instant,
}

/// Returns the timeout of an attempt if `left` is the time until the request's deadline. The attempt usually gets at
/// most half of that time. If the attempt fails, the other half is needed to look up the key's owner again, and to
/// retry.
pub(crate) fn attempt_timeout(left: Duration) -> Duration {
    if left < LAST_ATTEMPT_THRESHOLD { left } else { MAX_ATTEMPT_TIMEOUT.min(left / 2) }
}

impl TimeLimit {
    /// Returns a limit whose deadline is `timeout` from now.
    pub(crate) fn new(timeout: Duration) -> Self {
        Self { timeout, deadline: rafted_value::deadline_in(timeout) }
    }

    /// Returns the time that is left.
    pub(crate) fn left(&self) -> Duration {
        self.deadline.saturating_duration_since(Instant::now())
    }

    /// Returns the timeout of the next attempt.
    pub(crate) fn attempt_timeout(&self) -> Duration {
        attempt_timeout(self.left())
    }

    pub(crate) fn is_over(&self) -> bool {
        self.left().is_zero()
    }

    /// Waits for `pause`, but not beyond the deadline.
    pub(crate) async fn pause(&self, pause: Duration) {
        tokio::time::sleep(pause.min(self.left())).await;
    }
}

impl<T> Request<T> {
    pub(crate) fn new<F>(timeout: Duration, send: impl FnOnce(TimeLimit) -> F + Send + 'static) -> Self
    where
        F: Future<Output = Result<T, KvError>> + Send + 'static,
    {
        Self { timeout, send: Box::new(|limit| Box::pin(send(limit))) }
    }

    /// Sets the timeout of the whole request, including retries. The time starts when the request is awaited.
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }
}

impl<T> IntoFuture for Request<T> {
    type Output = Result<T, KvError>;
    type IntoFuture = BoxFuture<Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        (self.send)(TimeLimit::new(self.timeout))
    }
}

impl<T> std::fmt::Debug for Request<T> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Request").field("timeout", &self.timeout).finish_non_exhaustive()
    }
}
