//! Finds agents by their indexes. Each page is read from all shards. A shard refuses a search while it has agents that
//! are not indexed, and this file retries until the timeout.

#[cfg(feature = "node")]
mod by_fields;
#[cfg(feature = "node")]
mod cluster;
mod answers;
mod typed;
#[cfg(feature = "node")]
pub(crate) mod selected;
mod selection;

use std::time::Duration;

use futures_util::FutureExt as _;
use raft_kv::{Hits, Keyspace};
use rafted_value::{Backoff, deadline_in};
use tokio::time::Instant;

use super::nodes::Nodes;
use super::replies::{answered, read_row};
use super::{Agents, Inner, left, other_version, unexpected_answer};
use crate::error::AgentError;
use crate::error::cause::Cause;
use crate::id::AgentId;
use crate::quotas::client::Quotas;
use crate::state_machine::local_state::search_memory::Reservation;
use crate::state_machine::registry::Registry;
use crate::stored::message::{AgentAnswer, AgentCell, AgentQuery, UserQuery};

pub use self::selection::{
    EncodedAnswer, EncodedPage, EncodedQuery, FoundPage, FoundRow, LongDecimal, Selection, unknown_value,
};
pub use self::typed::{Finder, Indexed, Search, SearchPages};
#[cfg(feature = "node")]
pub use crate::selecting::groups::{FieldValue, Group, Totals};

/// While a page is decoded, other tasks can run after this many rows.
const ROWS_PER_YIELD: usize = 32;

/// The pauses while an index is incomplete. The first ones are short, because one rewound agent is repaired quickly.
const PAUSES: Backoff = Backoff::new(Duration::from_millis(5), Duration::from_millis(250));

/// Searches agents of any module, with encoded values and answers. It also checks the indexes.
#[derive(Clone, Copy)]
pub struct Searches<'a> {
    pub(super) keyspace: &'a Keyspace<AgentCell>,
    pub(super) quotas: &'a Quotas,
    pub(super) nodes: &'a Nodes,
    pub(super) registry: &'a Registry,
}

impl<'a> Searches<'a> {
    /// Borrows the needed handles of `agents`.
    pub fn new(agents: &'a Agents) -> Self {
        let Inner { keyspace, quotas, nodes, registry, .. } = &*agents.inner;
        Self { keyspace, quotas, nodes, registry }
    }

    /// Reads one page of a search.
    pub fn find_page(
        self,
        selection: &'a Selection,
        query: Option<EncodedQuery<'a>>,
    ) -> impl Future<Output = Result<EncodedPage, AgentError>> + Send {
        async move {
            #[cfg(feature = "node")]
            if !selection.select.is_plain() {
                return Box::pin(self.selected_page(selection, query)).await;
            }
            self.search_memory().check()?;
            let deadline = deadline_in(selection.timeout);
            let incarnation = self.searched_incarnation(selection, deadline).await?;
            let search = selection.positions(incarnation)?;
            let caller = match query {
                Some((module, query)) => module.check_query(query, &selection.caller)?,
                None => &selection.caller,
            };
            let mut sent = query.map(|(module, query)| (module.query_version(), query.to_vec()));
            'read: loop {
                let attempt = || {
                    let asked = sent.clone().map(|(version, query)| UserQuery { incarnation, version, query });
                    self.search_index(search.clone(), selection.limit, asked.map(|one| one.sent_by(caller)))
                };
                let Hits { hits, next } = self.when_complete(selection, incarnation, deadline, attempt).await?;
                let (mut rows, version) = (Vec::with_capacity(hits.len()), sent.as_ref().map_or(0, |sent| sent.0));
                for hit in hits {
                    let id = AgentId::from_stored(hit.key())?;
                    let value = hit.term().get(size_of::<u64>()..).ok_or_else(unexpected_answer)?.to_vec();
                    let answer = match query.zip(hit.answer.map(read_row)) {
                        None => None,
                        Some((_, Ok(AgentAnswer::UnknownModule))) => {
                            return Err(self.nodes.unknown_module(id.module()));
                        }
                        Some(((module, query), Ok(AgentAnswer::OtherVersion { known }))) => {
                            let adapted = module.adapt_query(version, known, query);
                            sent = Some(adapted.ok_or_else(|| other_version(&id, module.query_version(), known))?);
                            continue 'read;
                        }
                        Some(((module, _), answer)) => Some(answer.and_then(|one| answered(&id, module, version, one))),
                    };
                    rows.push(FoundRow { id, value, answer, fields: None });
                    if rows.len().is_multiple_of(ROWS_PER_YIELD) {
                        tokio::task::yield_now().await;
                    }
                }
                return Ok(FoundPage { rows, next: next.map(|next| selection.write_cursor(incarnation, &next)) });
            }
        }
        .boxed()
    }

    /// Counts one page of entries. Also returns the cursor of the next page.
    pub fn count_page(
        self,
        selection: &'a Selection,
    ) -> impl Future<Output = Result<(u64, Option<String>), AgentError>> + Send {
        async move {
            #[cfg(feature = "node")]
            if !selection.select.is_plain() {
                return Box::pin(self.selected_count(selection)).await;
            }
            let deadline = deadline_in(selection.timeout);
            let incarnation = self.searched_incarnation(selection, deadline).await?;
            let search = selection.positions(incarnation)?;
            let attempt = || self.keyspace.count_entries(search.clone());
            let (count, next) = self.when_complete(selection, incarnation, deadline, attempt).await?;
            Ok((count, next.map(|next| selection.write_cursor(incarnation, &next))))
        }
        .boxed()
    }

    /// Returns an empty reservation in this process's memory for searches.
    pub fn search_memory(self) -> Reservation {
        self.registry.local.search_memory.reserve()
    }

    fn search_index(
        self,
        search: raft_kv::Search,
        limit: u32,
        query: Option<AgentQuery>,
    ) -> raft_kv::request::Request<Option<Hits>> {
        let mut memory = self.search_memory();
        self.keyspace.search(search, limit, query, move |bytes| memory.hold_page(bytes))
    }

    /// Checks that the cluster can run the search, and returns the incarnation of the quota. The cached incarnation is
    /// enough, as for a command, because the deletion of a quota waits until all caches have dropped it.
    async fn searched_incarnation(self, selection: &Selection, deadline: Instant) -> Result<u64, AgentError> {
        let any = AgentId::of(&selection.quota, &selection.module, "any")?;
        let is_known = || self.nodes.published().modules().any(|module| module == any.module());
        if !is_known() {
            self.nodes.latest(left(deadline)).await;
            if !is_known() {
                return Err(self.nodes.unknown_module(any.module()));
            }
        }
        let incarnation = self.quotas.incarnation(&selection.quota, left(deadline)).await?;
        if selection.long_decimal.is_some() && !selection.allows_incomplete {
            Box::pin(self.until_decimals_agree(selection, deadline)).await?;
        }
        Ok(incarnation)
    }

    /// Waits until the entries are all exact or all rounded, like the searched decimal. Otherwise it would miss some.
    async fn until_decimals_agree(self, selection: &Selection, deadline: Instant) -> Result<(), AgentError> {
        let Selection { module, index, long_decimal, .. } = selection;
        let differs = |edition: &[u64]| match long_decimal {
            Some(LongDecimal::Rounded) => index.exact_id().is_some_and(|id| edition.contains(&id)),
            _ => index.is_rounded_in(edition),
        };
        let (mut pauses, end) = (PAUSES, deadline_in(left(deadline) / 10 * 9));
        loop {
            let progress = self.keyspace.index_progress(module).timeout(left(deadline)).await?;
            if !progress.editions.iter().any(|(edition, count)| *count > 0 && differs(edition)) {
                return Ok(());
            }
            let next = deadline_in(pauses.step());
            if next >= end {
                return Err(Cause::IndexBuilding.not_happened(format!(
                    "the index {:?} of module {module:?} finds numbers of over 15 digits only after all nodes have the \
                     same SDK, and have refreshed its entries:",
                    index.name
                )));
            }
            tokio::time::sleep_until(next).await;
        }
    }

    /// Repeats a request while it returns `None`, which means that the index is incomplete.
    async fn when_complete<T: Send + 'static>(
        self,
        selection: &Selection,
        incarnation: u64,
        deadline: Instant,
        attempt: impl Fn() -> raft_kv::request::Request<Option<T>>,
    ) -> Result<T, AgentError> {
        if let Some(found) = attempt().timeout(left(deadline)).await? {
            return Ok(found);
        }
        let retries = async {
            let mut pauses = PAUSES;
            loop {
                tokio::time::sleep(pauses.step()).await;
                let found = attempt().timeout(left(deadline)).await?;
                // The index also becomes complete when the unindexed agents are removed with their quota.
                if self.quotas.incarnation(&selection.quota, left(deadline)).await? != incarnation {
                    return Err(AgentError::QuotaNotFound { quota: selection.quota.clone() });
                }
                if let Some(found) = found {
                    return Ok::<T, AgentError>(found);
                }
            }
        };
        // Stop early, so that the caller gets the real cause, and not its own timeout or that of the last attempt.
        let ended = tokio::time::timeout(left(deadline) / 10 * 9, retries).await;
        ended.unwrap_or_else(|_| Err(self.index_building(selection)))
    }

    fn index_building(self, Selection { module, index, .. }: &Selection) -> AgentError {
        let cause = match self.nodes.published().has_index(module, index.id) {
            true => "some agents are not indexed yet",
            false => "it is built only when all nodes run a program with the same index, of the same type and revision",
        };
        let name = &index.name;
        let start = format!("the index {name:?} of module {module:?} is incomplete, because {cause}:");
        Cause::IndexBuilding.not_happened(start)
    }
}
