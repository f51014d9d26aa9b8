//! Reports how complete the indexes are, and checks their entries.
#![allow(missing_docs, reason = "public only for the node")]

pub(super) mod backfill;
mod answers;
pub(crate) mod refreshing;

use std::time::Duration;

use futures_util::FutureExt as _;
use raft_kv::limits::MAX_KEYS_PER_REQUEST;
use raft_kv::{IndexedKey, Term, Terms};
use rafted_value::deadline_in;

use super::{Searches, invalid, left};
use crate::agent::indexes::{Current, Index, code_of};
use crate::error::AgentError;
use crate::id::AgentId;
use crate::stored::message::AgentQuery;

pub use crate::state_machine::local_state::backfills::IndexFailure;

/// The progress of one index, in all shards and quotas. Agents that are moving between shards may count twice.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct IndexProgress {
    pub module: String,
    pub index: Index,
    /// The number of agents for which the index is computed.
    pub indexed: u64,
    /// The number of agents that are known to be missing from the index.
    pub missing: u64,
    /// The number of indexed agents whose entries are from another refresh, or for which the method fails.
    pub outdated: u64,
    /// The number of shards that are still looking for missing agents.
    pub unfinished_shards: u64,
    /// Whether the programs of all nodes declare the index.
    pub is_on_all_nodes: bool,
}

impl IndexProgress {
    /// Whether searches are complete in all quotas.
    pub fn is_ready(&self) -> bool {
        self.missing == 0 && self.unfinished_shards == 0
    }
}

/// One page of a check.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct IndexCheck {
    /// The number of agents in this page.
    pub checked: u64,
    pub wrong: Vec<IndexFailure>,
    /// The cursor of the next page.
    pub next: Option<String>,
}

impl<'a> Searches<'a> {
    /// Returns the progress of each index that this node's program declares.
    pub fn index_progress(
        self,
        timeout: Duration,
    ) -> impl Future<Output = Result<Vec<IndexProgress>, AgentError>> + Send {
        async move {
            let (deadline, mut all) = (deadline_in(timeout), Vec::new());
            for (module, indexes) in self.registry.indexed_modules() {
                let progress = self.keyspace.index_progress(module).timeout(left(deadline)).await?;
                let (current, generation) =
                    (self.registry.current_indexes(module), self.registry.local.generations.get(module));
                let awaits_refresh = generation.is_some_and(|known| !known.is_settled(code_of(indexes)));
                for index in indexes {
                    let count = |is_indexed: bool| -> u64 {
                        let editions = progress.editions.iter();
                        editions.filter(|(ids, _)| ids.contains(&index.id) == is_indexed).map(|(_, count)| count).sum()
                    };
                    // An unknown id may be the mark of another refresh.
                    let is_outdated =
                        |ids: &[u64]| awaits_refresh || !current.is_fresh(index, ids) || !current.knows(ids);
                    let outdated =
                        progress.editions.iter().filter(|(ids, _)| ids.contains(&index.id) && is_outdated(ids));
                    all.push(IndexProgress {
                        outdated: outdated.map(|(_, count)| count).sum(),
                        module: module.clone(),
                        index: index.clone(),
                        indexed: count(true),
                        missing: count(false),
                        unfinished_shards: progress.unfinished_shards,
                        is_on_all_nodes: self.nodes.published().has_index(module, index.id),
                    });
                }
            }
            Ok(all)
        }
        .boxed()
    }

    /// Runs the index methods for one page of agents, and compares the results with the stored entries.
    pub fn check_indexes(
        self,
        quota: &'a str,
        module: &'a str,
        cursor: Option<&'a str>,
        timeout: Duration,
    ) -> impl Future<Output = Result<IndexCheck, AgentError>> + Send {
        async move {
            let (deadline, prefix) = (deadline_in(timeout), AgentId::prefix(quota, Some(module))?);
            if self.registry.module(module).is_none() {
                return Err(self.nodes.unknown_module(module));
            }
            if cursor.is_some_and(|cursor| !cursor.starts_with(&prefix)) {
                let reason = "the cursor is not valid for this quota and module: pass `next` from the previous page";
                return Err(invalid(module, reason.to_owned()));
            }
            self.quotas.incarnation(quota, left(deadline)).await?;
            let request = self.keyspace.indexed_keys(&prefix, cursor, MAX_KEYS_PER_REQUEST, AgentQuery::Terms);
            let (page, current) = (request.timeout(left(deadline)).await?, self.registry.current_indexes(module));
            let wrong = page.keys.iter().flat_map(|agent| differences(agent, current)).collect();
            Ok(IndexCheck { checked: page.keys.len() as u64, wrong, next: page.next })
        }
        .boxed()
    }
}

/// Skips an index that is not built yet, or that the program of the agent's leader does not have.
fn differences(agent: &IndexedKey, current: Current<'_>) -> Vec<IndexFailure> {
    let (computed, mut wrong) = answers::read(agent, current.indexes);
    for index in current.indexes.iter().filter(|index| current.is_fresh(index, &agent.terms.edition)) {
        if entries(&agent.terms, index).zip(entries(&computed, index)).is_some_and(|(stored, now)| stored != now) {
            let reason = format!(
                "the stored values differ from those that the method returns now: make the method depend only on its \
                 agent, and write `#[index(refresh = {})]`",
                index.refresh.saturating_add(1)
            );
            wrong.push(IndexFailure { agent: agent.key.clone(), index: index.name.clone(), reason });
        }
    }
    wrong
}

fn entries<'a>(terms: &'a Terms, index: &Index) -> Option<Vec<&'a Term>> {
    index.is_fresh_in(&terms.edition).then(|| terms.terms.iter().filter(|term| term.index == index.id).collect())
}

#[cfg(test)]
mod tests;
