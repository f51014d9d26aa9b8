//! Sends one query to all agents of a module (agent type) in a quota (tenant), page by page.

use std::fmt;
use std::marker::PhantomData;
use std::time::Duration;

use rafted_value::encode_to_vec;

use super::finding::{FoundPage, FoundRow, Searches, Selection};
use super::replies::{AnswerPart, OfMethod, Whole, unreadable};
use super::{Agents, invalid, unexpected_answer};
use crate::agent::Agent;
use crate::agent::indexes::Index;
use crate::agent::methods::{Answers, Methods, TakesQueries};
use crate::agent::module::module_of;
use crate::caller::Caller;
use crate::error::AgentError;
use crate::id::AgentId;

/// A pass over all agents of the type `A` in one quota; see [`Agents::query_all`].
#[must_use = "nothing is sent until you call `next_page`"]
pub struct QueryAll<A, P = Whole> {
    part: P,
    agents: Agents,
    selection: Selection,
    query: Vec<u8>,
    has_ended: bool,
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
        let query = encode_to_vec(query).map_err(|error| invalid(A::MODULE, error.to_string()))?;
        let selection = Selection::new(quota, A::MODULE, Index::none());
        Ok(QueryAll { part, agents: self.clone(), selection, query, has_ended: false, agent: PhantomData })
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
    /// Sets the timeout for each page, including all retries. The default is
    /// [`DEFAULT_TIMEOUT`](crate::config::DEFAULT_TIMEOUT).
    pub fn timeout(self, timeout: Duration) -> Self {
        Self { selection: Selection { timeout, ..self.selection }, ..self }
    }

    /// Sets the maximum number of rows in a page, from 1 to 1,000. The default is 1,000. Pages often have fewer rows.
    pub fn limit(self, limit: u32) -> Self {
        Self { selection: Selection { limit, ..self.selection }, ..self }
    }

    /// Sets the caller that the query sees. The default is [`Caller::Program`]. An `#[internal]` query is refused for
    /// clients and users.
    pub fn on_behalf_of(self, caller: Caller) -> Self {
        Self { selection: Selection { caller, ..self.selection }, ..self }
    }

    /// Continues an earlier pass, even if another process began it. `cursor` is the [`AnswerPage::next`] of the latest
    /// page that the pass has read.
    pub fn after(self, cursor: &str) -> Self {
        Self { selection: Selection { cursor: Some(cursor.to_owned()), ..self.selection }, has_ended: false, ..self }
    }

    /// Returns the next page, or `None` after the last page. If a call fails or is cancelled, the next call reads the
    /// same page again.
    pub async fn next_page(&mut self) -> Result<Option<AnswerPage<P::Output>>, AgentError> {
        if self.has_ended {
            return Ok(None);
        }
        let page = Searches::new(&self.agents).answer_page(&self.selection, (module_of::<A>(), self.query.as_slice()));
        let FoundPage { rows, next } = page.await?;
        (self.has_ended, self.selection.cursor) = (next.is_none(), next.clone());
        let rows = rows.into_iter().map(|FoundRow { id, answer, .. }| {
            let bytes = answer.unwrap_or_else(|| Err(unexpected_answer()));
            AnswerRow { id, answer: bytes.and_then(|bytes| self.part.read(&bytes).map_err(unreadable)) }
        });
        Ok(Some(AnswerPage { rows: rows.collect(), next }))
    }
}

impl<A: Agent, P> fmt::Debug for QueryAll<A, P> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "QueryAll({}/{})", self.selection.quota, A::MODULE)
    }
}
