//! The typed search. It only encodes arguments and decodes rows. The *destination* `D` reads the pages: [`Agents`], or
//! a reference to `TestAgents`.

use std::fmt;
use std::marker::PhantomData;
use std::ops::RangeBounds;
use std::time::Duration;

use rafted_value::encode_to_vec;

use super::selection::{EncodedAnswer, EncodedPage, EncodedQuery, FoundPage, FoundRow, Selection, unknown_value};
use crate::agent::Agent;
use crate::agent::indexes::Index;
use crate::agent::methods::index_value::{AsMember, IndexValue, Prefix};
use crate::agent::methods::{Answers, Methods, TakesQueries};
use crate::agent::module::{Module, module_of};
use crate::agents::replies::{result_of, unreadable};
use crate::agents::{Agents, Searches, invalid, unexpected_answer};
use crate::caller::Caller;
use crate::error::AgentError;

/// An agent that can be searched.
#[diagnostic::on_unimplemented(message = "`{Self}` cannot be searched: write it as an `#[agent]` module")]
pub trait Indexed: Methods {
    /// The type with one method for each index.
    type Indexes<D>;

    /// Adds these methods to a finder.
    fn wrap_finder<D>(finder: Finder<D>) -> Self::Indexes<D>;
}

/// Begins searches in one quota.
#[derive(Debug, Clone)]
pub struct Finder<D> {
    pub(crate) destination: D,
    pub(crate) quota: String,
}

/// A search for agents of the type `A`, in an index with values of the type `V`; see [`Agents::find`]. `M` lists the
/// members of `V` that the search can still restrict.
#[must_use = "end the search with `ids`, `ask`, `fields`, `count` or `groups`"]
pub struct Search<A, V, M, D = Agents> {
    pub(crate) destination: D,
    pub(crate) selection: Selection,
    types: PhantomData<fn(A, M) -> V>,
}

/// The destination that adds a query to a search.
#[derive(Debug)]
pub struct EachFound<V, D> {
    destination: D,
    selection: Selection,
    value: PhantomData<fn() -> V>,
}

/// The pages of a [`Search`]. Each row has a value of the type `V`, and an answer of the type `T`.
#[must_use = "nothing is sent until you call `next_page`"]
pub struct SearchPages<V, T, D = Agents> {
    pub(crate) destination: D,
    pub(crate) selection: Selection,
    pub(crate) has_ended: bool,
    query: Option<(&'static dyn Module, Vec<u8>)>,
    read: Box<dyn Fn(EncodedAnswer) -> T + Send + Sync>,
    value: PhantomData<fn() -> V>,
}

impl Agents {
    /// Finds the agents of a quota by their indexes. The result has one method for each `#[index]` of `A`, which begins
    /// a [`Search`]. With the feature `node`, it also has `all()` and `keys(..)`, which need no index.
    ///
    /// Rows are sorted by value, and then by key. A page reflects every command that was acknowledged before its
    /// request. The pages together are not a snapshot: an unchanged entry appears exactly once, but an entry that
    /// changes meanwhile may be missed or repeated. A search takes no tokens from the agents' rate limits.
    ///
    /// While some agents are not indexed yet, a search waits. At its timeout, it fails with the
    /// [code](AgentError::code) `IndexBuilding`.
    ///
    /// ```
    /// #[dist_agent::agent("order")]
    /// mod order {
    ///     pub struct Order { customer: String, cents: u64 }
    ///
    ///     impl Order {
    ///         pub fn place(customer: String, cents: u64) -> Self { Self { customer, cents } }
    ///         pub fn tax(&self) -> u64 { self.cents / 5 }
    ///
    ///         #[index]
    ///         fn by_customer(&self) -> (String, u64) { (self.customer.clone(), self.cents) }
    ///     }
    /// }
    ///
    /// # async fn show(agents: dist_agent::Agents) -> Result<(), dist_agent::AgentError> {
    /// let orders = agents.find::<Order>("acme");
    /// let mut pages = orders.by_customer().prefix(("ann",)).reverse().limit(20).ask().tax()?;
    /// while let Some(page) = pages.next_page().await? {
    ///     for row in page.rows {
    ///         println!("{} costs {}, with a tax of {}", row.id.key(), row.value.1, row.answer?);
    ///     }
    /// }
    /// let large = orders.by_customer().prefix(("ann",)).range(10_000..).count().await?;
    /// # Ok(())
    /// # }
    /// # fn main() {}
    /// ```
    pub fn find<A: Indexed>(&self, quota: &str) -> A::Indexes<Self> {
        A::wrap_finder(Finder { destination: self.clone(), quota: quota.to_owned() })
    }
}

impl<D: Clone> Finder<D> {
    /// Selects a whole index.
    pub fn search<A: Agent, V, M>(&self, index: Index) -> Search<A, V, M, D> {
        let selection = Selection::new(&self.quota, A::MODULE, index);
        Search { destination: self.destination.clone(), selection, types: PhantomData }
    }
}

impl<A: Methods, V, M, D> Search<A, V, M, D> {
    /// Selects the values whose first members equal those of a tuple, such as `("ann",)`. A value that is no tuple has
    /// one member. Strings are compared as a whole.
    pub fn prefix<P: Prefix<M>>(mut self, prefix: P) -> Search<A, V, P::Rest, D> {
        prefix.write_prefix(&mut self.selection.prefix);
        Search { destination: self.destination, selection: self.selection, types: PhantomData }
    }

    /// Begins with the highest value.
    pub fn reverse(mut self) -> Self {
        self.selection.is_reverse = true;
        self
    }

    /// Sets the maximum number of rows in a page, from 1 to 1,000. The default is 1,000. It does not limit a count.
    /// With an `order`, it also limits `groups`.
    pub fn limit(mut self, limit: u32) -> Self {
        (self.selection.limit, self.selection.select.first_groups) = (limit, Some(limit));
        self
    }

    /// Continues an earlier search with the same prefix and direction, even if another process began it. `cursor` is
    /// the [`FoundPage::next`] of its latest page.
    pub fn after(mut self, cursor: &str) -> Self {
        self.selection.cursor = Some(cursor.to_owned());
        self
    }

    /// Sets the timeout for each page, including all retries. The default is
    /// [`DEFAULT_TIMEOUT`](crate::config::DEFAULT_TIMEOUT).
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.selection.timeout = timeout;
        self
    }

    /// Sets the caller that the query sees. The default is [`Caller::Program`]. An `#[internal]` query is refused for
    /// clients and users. The caller does not affect which agents are found.
    pub fn on_behalf_of(mut self, caller: Caller) -> Self {
        self.selection.caller = caller;
        self
    }

    /// Omits the agents that are not indexed yet, instead of waiting for them.
    pub fn allow_incomplete(mut self) -> Self {
        self.selection.allows_incomplete = true;
        self
    }

    /// Returns pages with only ids and values. No agent is loaded for them.
    pub fn ids(self) -> SearchPages<V, (), D> {
        self.pages(drop::<EncodedAnswer>)
    }

    pub(super) fn pages<T>(self, read: impl Fn(EncodedAnswer) -> T + Send + Sync + 'static) -> SearchPages<V, T, D> {
        let Self { destination, selection, .. } = self;
        SearchPages { destination, selection, has_ended: false, query: None, read: Box::new(read), value: PhantomData }
    }

    /// Sends a query to each agent that is found: `.ask().summary()?` returns the [`SearchPages`].
    pub fn ask(self) -> A::Handle<EachFound<V, D>> {
        A::handle(EachFound { destination: self.destination, selection: self.selection, value: PhantomData })
    }
}

impl<A, V, M, Rest, D> Search<A, V, (M, Rest), D> {
    /// Selects the values whose member after the prefix is in a range. Strings are sorted by their bytes, enums in the
    /// order of their variants, `None` is first, and NaN is last. A range that ends before its start is empty.
    pub fn range<B: AsMember<M>>(mut self, range: impl RangeBounds<B>) -> Search<A, V, (), D> {
        let encode = |bound: &B| {
            let mut bytes = Vec::new();
            <B as AsMember<M>>::write_member(bound, &mut bytes);
            bytes
        };
        self.selection.lower = range.start_bound().map(encode);
        self.selection.upper = range.end_bound().map(encode);
        Search { destination: self.destination, selection: self.selection, types: PhantomData }
    }
}

impl<A, V, M> Search<A, V, M> {
    /// Counts the entries, page by page. With `#[index(each)]`, an agent has one entry for each of its values.
    pub async fn count(mut self) -> Result<u64, AgentError> {
        let mut total = 0;
        loop {
            let (count, next) = Searches::new(&self.destination).count_page(&self.selection).await?;
            total += count;
            if next.is_none() {
                return Ok(total);
            }
            self.selection.cursor = next;
        }
    }
}

impl<V, D> Answers for EachFound<V, D> {}

impl<A: Agent, V, D: Clone> TakesQueries<A> for EachFound<V, D> {
    type Output<R: 'static> = Result<SearchPages<V, Result<R, AgentError>, D>, AgentError>;

    fn take<R: 'static>(&self, query: A::Query, read: fn(A::Answer) -> Option<R>) -> Self::Output<R> {
        let query = encode_to_vec(&query).map_err(|error| invalid(A::MODULE, error.to_string()))?;
        let typed = move |answer: EncodedAnswer| -> Result<R, AgentError> {
            let bytes = answer.ok_or_else(unexpected_answer)??;
            result_of(&bytes, read).map_err(unreadable)
        };
        Ok(SearchPages {
            destination: self.destination.clone(),
            selection: self.selection.clone(),
            has_ended: false,
            query: Some((module_of::<A>(), query)),
            read: Box::new(typed),
            value: PhantomData,
        })
    }
}

impl<V: IndexValue, T> SearchPages<V, T> {
    /// Returns the next page, or `None` after the last page. If a call fails or is cancelled, the next call reads the
    /// same page again.
    pub async fn next_page(&mut self) -> Result<Option<FoundPage<V, T>>, AgentError> {
        if self.has_ended {
            return Ok(None);
        }
        let page = Searches::new(&self.destination).find_page(&self.selection, self.query()).await?;
        self.advance(page).map(Some)
    }
}

impl<V: IndexValue, T, D> SearchPages<V, T, D> {
    pub(crate) fn query(&self) -> Option<EncodedQuery<'_>> {
        let (module, query) = self.query.as_ref()?;
        Some((*module, query.as_slice()))
    }

    /// Decodes a page, and moves the cursor past it.
    pub(crate) fn advance(&mut self, page: EncodedPage) -> Result<FoundPage<V, T>, AgentError> {
        let mut rows = Vec::with_capacity(page.rows.len());
        for FoundRow { id, value, answer, fields } in page.rows {
            let value =
                V::read_value(&mut value.as_slice()).ok_or_else(|| unknown_value(&self.selection.index.name))?;
            let answer = answer.or_else(|| fields.map(|json| Ok(json.into_string().into_bytes())));
            rows.push(FoundRow { id, value, answer: (self.read)(answer), fields: None });
        }
        (self.has_ended, self.selection.cursor) = (page.next.is_none(), page.next.clone());
        Ok(FoundPage { rows, next: page.next })
    }
}

impl<A, V, M, D> fmt::Debug for Search<A, V, M, D> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Search").field(&self.selection).finish()
    }
}

impl<V, T, D> fmt::Debug for SearchPages<V, T, D> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("SearchPages").field(&self.selection).finish()
    }
}
