//! The requests with which backups and restores reach a cluster. Each is safe to repeat, even if the outcome of the
//! last attempt is unknown.

use std::sync::Arc;
use std::time::Duration;

use dist_agent_api::bodies::{
    BackupQuery, BeginRestore, CheckTypes, EndRestore, KeepCheckpoint, Release, RestoreCounts, RestoreQuery,
    RestoreState, SavedRowsQuery, SavedValuesQuery, TakeCheckpoint, TakenCheckpoint,
};
use dist_agent_core::id::AgentId;

use crate::Error;
use crate::format::{Block, Histories};

/// How long a backup retries one request, for instance while a node restarts.
pub(crate) const RETRY_TIMEOUT: Duration = Duration::from_secs(60);

/// The pause before each retry.
pub(crate) const PAUSE: Duration = Duration::from_millis(500);

/// An error that a node has sent is shown once its retries have taken this long.
pub(crate) const REPORT_AFTER: Duration = Duration::from_secs(5);

/// Each request corresponds to one route.
#[derive(Debug, Clone)]
pub enum Request {
    TakeCheckpoint(TakeCheckpoint),
    KeepCheckpoint(KeepCheckpoint),
    Block(BackupQuery),
    Rows(SavedRowsQuery),
    Values(SavedValuesQuery),
    UnfinishedRestores,
    CheckTypes(CheckTypes),
    BeginRestore(BeginRestore),
    /// With `is_single`, an attempt that may have had an effect must not be repeated on another node.
    Restore {
        query: RestoreQuery,
        block: Arc<[u8]>,
        is_single: bool,
    },
    Release(Release),
    GoLive,
    EndRestore(EndRestore),
    HasQuota(String),
    HasAgent(AgentId),
    HistorySettings,
    KeepHistory {
        module: String,
        keep: Duration,
    },
}

#[derive(Debug)]
pub enum Reply {
    Done,
    Checkpoint(TakenCheckpoint),
    /// A block or a page, and the next cursor.
    Bytes(Vec<u8>, Option<String>),
    /// The names of restores, or the conflicts of types.
    Texts(Vec<String>),
    State(RestoreState),
    Restored(RestoreCounts),
    Exists(bool),
    Histories(Histories),
}

/// Identifies a request among those in flight.
pub type Ticket = u64;

/// A cluster, a clock, and a person who watches.
pub trait Nodes {
    /// Makes one attempt, and waits for its end.
    fn send(&self, request: Request) -> Result<Reply, Error>;

    /// Makes one attempt in the background, after a pause.
    fn start(&self, ticket: Ticket, request: Request, pause: Duration);

    /// Waits until any started attempt has ended.
    fn wait(&self) -> (Ticket, Result<Reply, Error>);

    /// Sends a request again and again in the background, with this pause, and ignores the results. `None` ends that.
    fn repeat(&self, request: Option<(Request, Duration)>);

    fn sleep(&self, pause: Duration);

    /// Reads a monotonic clock.
    fn now(&self) -> Duration;

    /// Shows a warning or a reason for a delay.
    fn note(&self, text: &str);
}

impl dyn Nodes + '_ {
    /// Retries a request after temporary errors, for up to `timeout` from the first one.
    pub fn ask(&self, request: &Request, timeout: Duration) -> Result<Reply, Error> {
        let mut retries = Retries::default();
        loop {
            let error = match self.send(request.clone()) {
                Err(error) => error,
                reply => return reply,
            };
            retries.after(error, self.now(), timeout)?.inspect(|text| self.note(text));
            self.sleep(PAUSE);
        }
    }
}

/// The failed attempts of one request.
#[derive(Debug, Default)]
pub(crate) struct Retries {
    since: Option<Duration>,
    is_reported: bool,
}

impl Retries {
    /// Returns the error if it is final. Otherwise may return a note about it.
    pub(crate) fn after(&mut self, error: Error, now: Duration, timeout: Duration) -> Result<Option<String>, Error> {
        let waited = now.saturating_sub(*self.since.get_or_insert(now));
        if !error.is_temporary() || waited >= timeout {
            return Err(error);
        }
        let is_due = waited >= REPORT_AFTER || matches!(error, Error::NoNode { answered: false, .. });
        let is_news = is_due && !std::mem::replace(&mut self.is_reported, true);
        Ok(is_news.then(|| format!("retrying for up to {timeout:?} after this error: {error}")))
    }
}

impl Reply {
    /// Returns a block, and the cursor of the next one.
    pub(crate) fn into_block(self) -> Result<(Block, Vec<u8>, Option<String>), Error> {
        let Self::Bytes(bytes, next) = self else { return Err(unexpected()) };
        Ok((Block::from_bytes(&bytes).map_err(|error| Error::of_answer(&error))?, bytes, next))
    }
}

pub(crate) fn unexpected() -> Error {
    Error::of_answer(&"it belongs to another kind of request")
}

pub(crate) fn missing_cursor() -> Error {
    Error::of_answer(&"the next block's cursor is missing")
}
