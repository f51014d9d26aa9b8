//! Sends one query to all agents of a module (agent type) in a quota (tenant), page by page.
//!
//! A page consists of reads of one shard after another, and a *pass* reads all pages in turn. The keys are read in the order of their
//! hashes. A cursor is a position in that order, and refers to no shard or node. So a pass continues correctly after
//! shards split or merge, or a leader changes.

use std::fmt;
use std::marker::PhantomData;
use std::time::Duration;

use futures_util::FutureExt as _;
use raft_kv::limits::MAX_KEYS_PER_REQUEST;
use raft_kv::{KeyAnswer, KeyHash, MAX_SCANNED_ANSWER_BYTES, PrefixCursor};
use rafted_value::{deadline_in, decode, encode_to_vec};
use tokio::time::Instant;

use super::replies::{AnswerPart, OfMethod, Whole, answered};
use super::{Agents, invalid, other_version};
use crate::agent::Agent;
use crate::agent::methods::{Answers, Methods, TakesQueries};
use crate::agent::module::{Module, module_of};
use crate::caller::Caller;
use crate::config::DEFAULT_TIMEOUT;
use crate::error::AgentError;
use crate::id::AgentId;
use crate::stored::message::{AgentAnswer, UserQuery};

/// How long a request may go on to further shards. After this time, or after half of its timeout if that is shorter,
/// the request returns the rows that it has.
const MAX_SEARCH_TIME: Duration = Duration::from_millis(250);
/// A page is full once its answers have this size.
const FULL_PAGE_BYTES: usize = 256 << 10;

/// While a page is decoded, other tasks can run after this many rows.
pub(super) const ROWS_PER_YIELD: usize = 32;

/// A pass over all agents of the type `A` in one quota; see [`Agents::query_all`].
#[must_use = "nothing is sent until you call `next_page`"]
pub struct QueryAll<A, P = Whole> {
    part: P,
    agents: Agents,
    quota: String,
    query: Vec<u8>,
    caller: Caller,
    cursor: Option<String>,
    has_ended: bool,
    limit: u32,
    timeout: Duration,
    agent: PhantomData<fn() -> A>,
}

/// One page of answers. They may have been read at different moments.
#[derive(Debug, Clone, PartialEq)]
#[non_exhaustive]
pub struct AnswerPage<T> {
    /// One row for each agent, in no useful order. The list may be empty although more pages follow.
    pub rows: Vec<AnswerRow<T>>,
    /// The cursor for [`QueryAll::after`]; `None` on the last page.
    pub next: Option<String>,
}

/// The answer of one agent.
#[derive(Debug, Clone, PartialEq)]
#[non_exhaustive]
pub struct AnswerRow<T> {
    /// The agent.
    pub id: AgentId,
    /// The answer, or the reason why this agent has none. The error is [`AgentError::AgentFailed`] if the agent's code
    /// panicked, and [`AgentError::TooLarge`] if the answer has more than 1 MiB.
    pub answer: Result<T, AgentError>,
}

/// The request for one page, with an encoded query.
#[allow(missing_docs, reason = "public only for the node")]
pub struct PageRequest<'a> {
    pub quota: &'a str,
    pub module: &'a str,
    pub query: &'a [u8],
    pub caller: &'a Caller,
    pub cursor: Option<&'a str>,
    pub limit: u32,
    pub timeout: Duration,
}

impl Agents {
    /// Sends a query to every agent of the type `A` in a quota. Get the answers from [`QueryAll::next_page`].
    ///
    /// Each shard is read at a different moment, so the answers together are not a snapshot. An agent that exists during
    /// the whole pass appears exactly once. An agent that is created or ended meanwhile appears at most once. The pass
    /// takes no tokens from the agents' rate limits.
    ///
    /// ```
    /// # use dist_agent::{Agent, AgentId, Agents, Outcome, messages};
    /// # messages! { pub struct Room { lines: u64 } }
    /// # impl Agent for Room {
    /// #     const MODULE: &'static str = "room";
    /// #     type Command = (); type Reply = (); type Query = (); type Answer = u64;
    /// #     fn handle_command(_: &AgentId, _: Option<&Self>, (): ()) -> Outcome<Self, ()> { Outcome::keep(()) }
    /// #     fn handle_query(&self, _: &AgentId, (): ()) -> u64 { self.lines }
    /// # }
    /// # async fn count(agents: Agents) -> Result<(), dist_agent::AgentError> {
    /// let mut rooms = agents.query_all::<Room>("acme", &())?;
    /// while let Some(page) = rooms.next_page().await? {
    ///     for row in page.rows {
    ///         println!("{} has {} lines", row.id.key(), row.answer?);
    ///     }
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub fn query_all<A: Agent>(&self, quota: &str, query: &A::Query) -> Result<QueryAll<A>, AgentError> {
        self.query_all_as(quota, query, Whole)
    }

    /// Like [`Agents::query_all`], for an agent with methods: `agents.all::<Cart>("acme").total()?`.
    pub fn all<A: Methods>(&self, quota: &str) -> A::Handle<AllAgents> {
        A::handle(AllAgents { agents: self.clone(), quota: quota.to_owned() })
    }

    fn query_all_as<A: Agent, P>(&self, quota: &str, query: &A::Query, part: P) -> Result<QueryAll<A, P>, AgentError> {
        AgentId::prefix(quota, Some(A::MODULE))?;
        Ok(QueryAll {
            part,
            agents: self.clone(),
            quota: quota.to_owned(),
            query: encode_to_vec(query).map_err(|error| invalid(A::MODULE, error.to_string()))?,
            caller: Caller::Program,
            cursor: None,
            has_ended: false,
            limit: MAX_KEYS_PER_REQUEST,
            timeout: DEFAULT_TIMEOUT,
            agent: PhantomData,
        })
    }

    /// Reads one page. The answers are encoded in the newest format of `module`.
    #[doc(hidden)]
    pub fn answer_page<'a>(
        &'a self,
        module: &'a dyn Module,
        request: PageRequest<'a>,
    ) -> impl Future<Output = Result<AnswerPage<Vec<u8>>, AgentError>> + Send {
        async move {
            let PageRequest { quota, module: name, query, caller, cursor, limit, timeout } = request;
            let (inner, prefix) = (&self.inner, AgentId::prefix(quota, Some(name))?);
            let mut from = request.start(&prefix)?;
            inner.registry.local.search_memory.reserve().check()?;
            let (deadline, search_until) = (deadline_in(timeout), deadline_in(MAX_SEARCH_TIME.min(timeout / 2)));
            let left = || deadline.saturating_duration_since(Instant::now());
            let caller = module.check_query(query, caller)?;
            if cursor.is_none() {
                // Evict the quota from the cache, so that it is read again. The quota may just have been deleted, and
                // then its agents must not appear in the answer.
                inner.quotas.forget(quota);
            }
            let (mut version, mut query_sent) = (module.query_version(), query.to_vec());
            // A quota gets a new *incarnation* number when it is deleted and created again. If this request finds that
            // the cached incarnation is outdated, it evicts the cache entry, and records that incarnation in `evicted`.
            let (mut evicted, mut rows, mut bytes) = (None, Vec::new(), 0);
            let limit = limit.clamp(1, MAX_KEYS_PER_REQUEST);
            'read: loop {
                let incarnation = inner.quotas.incarnation(quota, left()).await?;
                let asked = UserQuery { incarnation, version, query: query_sent.clone() }.sent_by(caller);
                // A shard that fails or hangs must not cost the rows of the earlier ones.
                let timeout = if rows.is_empty() { left() } else { left().min(MAX_SEARCH_TIME) };
                let scan = inner.keyspace.scan_prefix(&prefix, asked, from.clone(), limit - rows.len() as u32);
                let (keys, next) = match scan.timeout(timeout).await {
                    Err(_) if !rows.is_empty() => {
                        return Ok(AnswerPage { rows, next: Some(write_cursor(&prefix, &from)) });
                    }
                    scanned => scanned?,
                };
                let mut part = Vec::with_capacity(keys.len());
                for (index, (key, answer)) in keys.into_iter().enumerate() {
                    if index % ROWS_PER_YIELD == ROWS_PER_YIELD - 1 {
                        tokio::task::yield_now().await;
                    }
                    let id = AgentId::from_stored(&key)?;
                    let answer = match read(answer) {
                        // The quota was deleted and created again. Read the page again, for the new quota.
                        Ok(AgentAnswer::NotFound { newer: true }) if evicted != Some(incarnation) => {
                            evicted = Some(incarnation);
                            inner.quotas.forget(quota);
                            continue 'read;
                        }
                        // The agent has ended, or is left over from a deleted quota.
                        Ok(AgentAnswer::NotFound { .. }) => continue,
                        Ok(AgentAnswer::UnknownModule) => return Err(inner.nodes.unknown_module(id.module())),
                        Ok(AgentAnswer::OtherVersion { known }) => {
                            let adapted = module.adapt_query(version, known, query);
                            (version, query_sent) =
                                adapted.ok_or_else(|| other_version(&id, module.query_version(), known))?;
                            continue 'read;
                        }
                        answer => answer.and_then(|answer| answered(&id, module, version, answer)),
                    };
                    bytes += key.len() + answer.as_ref().map_or(0, Vec::len);
                    part.push(AnswerRow { id, answer });
                }
                rows.append(&mut part);
                // A shard that stops within its keys has used up the time or the bytes of a page.
                let has_room = |next: &PrefixCursor| match next {
                    PrefixCursor::AtHash(_) => rows.len() < limit as usize && bytes < FULL_PAGE_BYTES,
                    PrefixCursor::AfterKey(_) => rows.is_empty(),
                };
                match next {
                    Some(next) if has_room(&next) && Instant::now() < search_until => from = next,
                    next => return Ok(AnswerPage { rows, next: next.map(|next| write_cursor(&prefix, &next)) }),
                }
            }
        }
        .boxed()
    }
}

/// The destination that sends a query to all agents of a tenant.
#[derive(Debug)]
pub struct AllAgents {
    agents: Agents,
    quota: String,
}

impl Answers for AllAgents {}

impl<A: Agent> TakesQueries<A> for AllAgents {
    type Output<R: 'static> = Result<QueryAll<A, OfMethod<A, R>>, AgentError>;

    fn take<R: 'static>(&self, query: A::Query, read: fn(A::Answer) -> Option<R>) -> Self::Output<R> {
        self.agents.query_all_as(&self.quota, &query, OfMethod(read))
    }
}

impl<A: Agent, P: AnswerPart<A>> QueryAll<A, P> {
    /// Sets the timeout for each page, including all retries. The default is [`DEFAULT_TIMEOUT`].
    pub fn timeout(self, timeout: Duration) -> Self {
        Self { timeout, ..self }
    }

    /// Sets the maximum number of rows in a page, from 1 to 1,000. The default is 1,000. Pages often have fewer rows.
    pub fn limit(self, limit: u32) -> Self {
        Self { limit, ..self }
    }

    /// Sets the caller that the query sees. The default is [`Caller::Program`]. An `#[internal]` query is refused for
    /// clients and users.
    pub fn on_behalf_of(self, caller: Caller) -> Self {
        Self { caller, ..self }
    }

    /// Continues an earlier pass, even if another process began it. `cursor` is the [`AnswerPage::next`] of the latest
    /// page that the pass has read.
    pub fn after(self, cursor: &str) -> Self {
        Self { cursor: Some(cursor.to_owned()), has_ended: false, ..self }
    }

    /// Returns the next page, or `None` after the last page. If a call fails or is cancelled, the next call reads the
    /// same page again.
    pub async fn next_page(&mut self) -> Result<Option<AnswerPage<P::Output>>, AgentError> {
        if self.has_ended {
            return Ok(None);
        }
        let Self { agents, quota, query, caller, cursor, limit, timeout, .. } = &*self;
        let (cursor, limit, timeout) = (cursor.as_deref(), *limit, *timeout);
        let request = PageRequest { quota, module: A::MODULE, query, caller, cursor, limit, timeout };
        let AnswerPage { rows, next } = agents.answer_page(module_of::<A>(), request).await?;
        (self.has_ended, self.cursor) = (next.is_none(), next.clone());
        let typed = |bytes: Vec<u8>| self.part.read(&bytes).map_err(unreadable);
        let rows = rows.into_iter().map(|AnswerRow { id, answer }| AnswerRow { id, answer: answer.and_then(typed) });
        Ok(Some(AnswerPage { rows: rows.collect(), next }))
    }
}

impl<A: Agent, P> fmt::Debug for QueryAll<A, P> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "QueryAll({}/{})", self.quota, A::MODULE)
    }
}

impl PageRequest<'_> {
    /// Checks the limit and the cursor, and returns the position at which the page begins.
    fn start(&self, prefix: &str) -> Result<PrefixCursor, AgentError> {
        let Self { module, limit, .. } = *self;
        if !(1..=MAX_KEYS_PER_REQUEST).contains(&limit) {
            let reason = format!("a page of {limit} rows was requested, but 1 to {MAX_KEYS_PER_REQUEST} are allowed");
            return Err(invalid(module, reason));
        }
        let Some(cursor) = self.cursor else { return Ok(PrefixCursor::AtHash(KeyHash(0))) };
        let reason = "the cursor is not valid for this quota and module: pass `next` from the previous page unchanged";
        read_cursor(prefix, cursor).ok_or_else(|| invalid(module, reason.to_owned()))
    }
}

/// Writes a cursor as text. The text begins with `prefix`, which names the quota and the module. So a pass over another
/// quota or module can refuse the cursor. A hash of fixed length lets it also refuse a cursor that was cut short.
fn write_cursor(prefix: &str, cursor: &PrefixCursor) -> String {
    match cursor {
        PrefixCursor::AtHash(hash) => format!("{prefix}at:{:010}", hash.0),
        PrefixCursor::AfterKey(key) => {
            format!("{prefix}{:010}:{}", KeyHash::of(key).0, key.strip_prefix(prefix).unwrap_or(key))
        }
    }
}

fn read_cursor(prefix: &str, text: &str) -> Option<PrefixCursor> {
    let cursor = match text.strip_prefix(prefix)?.split_once(':')? {
        ("at", hash) => PrefixCursor::AtHash(KeyHash(hash.parse().ok()?)),
        (_, key) => PrefixCursor::AfterKey(format!("{prefix}{key}")),
    };
    (write_cursor(prefix, &cursor) == text).then_some(cursor)
}

/// Decodes the shard's result for one agent.
pub(super) fn read(answer: KeyAnswer) -> Result<AgentAnswer, AgentError> {
    match answer {
        KeyAnswer::Encoded(bytes) => decode(&bytes).map_err(unreadable),
        KeyAnswer::Failed(reason) => Err(AgentError::AgentFailed { reason }),
        KeyAnswer::TooLarge { bytes } => Err(too_large_for_page(bytes)),
    }
}

pub(super) fn too_large_for_page(bytes: u64) -> AgentError {
    AgentError::TooLarge {
        reason: format!(
            "the answer has {bytes} bytes, but a page of answers allows at most {MAX_SCANNED_ANSWER_BYTES} for each \
             agent: query this agent alone"
        ),
    }
}

pub(super) fn unreadable(error: impl fmt::Display) -> AgentError {
    AgentError::AgentFailed { reason: format!("its answer cannot be read: {error}") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cursor_that_was_cut_short_is_refused() {
        for cursor in [PrefixCursor::AtHash(KeyHash(0x1234)), PrefixCursor::AfterKey("q/m/at:12".to_owned())] {
            let text = write_cursor("q/m/", &cursor);
            assert_eq!(read_cursor("q/m/", &text), Some(cursor));
            (0..text.len()).for_each(|end| assert_eq!(read_cursor("q/m/", &text[..end]), None, "{end} of {text}"));
        }
    }
}
