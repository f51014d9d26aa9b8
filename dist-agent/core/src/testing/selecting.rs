//! Searches by fields in a test. They run the code of a cluster, with tiny rounds and pages.

use futures_util::FutureExt as _;
use raft_kv::KeyHash;

use super::TestAgents;
use super::shard::{INCARNATION, TestShard};
use crate::agent::methods::Methods;
use crate::agents::finding::selected::{Examined, Round, Run, Shards};
use crate::agents::finding::{EncodedPage, EncodedQuery, Search, Selection};
use crate::error::AgentError;
use crate::id::AgentId;
use crate::selecting::Source;
use crate::selecting::groups::Group;
use crate::state_machine::local_state::search_memory::{Reservation, SearchMemory};
use crate::stored::message::{AgentAnswer, AgentQuery};

/// A page ends after this many agents, so a test notices code that takes a short page for the last one.
const EXAMINED_PER_PAGE: usize = 7;

struct OneShard<'a>(&'a TestShard, &'a Selection);

impl Shards for OneShard<'_> {
    async fn examine(&self, after: Option<&[u8]>, count: u32, query: AgentQuery) -> Result<Round, AgentError> {
        let Self(shard, selection) = self;
        let mut all: Vec<(Vec<u8>, AgentId, Vec<u8>)> = Vec::new();
        if selection.select.source == Source::Index {
            let entries = shard.entries(&Selection { cursor: None, ..(*selection).clone() })?;
            all.extend(entries.into_iter().map(|entry| (entry.position, entry.id, entry.value)));
        } else {
            for id in shard.ids(&AgentId::prefix(&selection.quota, Some(&selection.module))?) {
                all.push((
                    [&KeyHash::of(id.as_stored()).0.to_be_bytes(), id.key().as_bytes()].concat(),
                    id,
                    Vec::new(),
                ));
            }
            all.sort_by(|one, other| one.0.cmp(&other.0));
        }
        let is_reverse = selection.is_reverse;
        all.retain(|(at, ..)| after.is_none_or(|after| if is_reverse { at[..] < *after } else { at[..] > *after }));
        let count = EXAMINED_PER_PAGE.min(count as usize);
        let next = (all.len() > count).then(|| all[count - 1].0.clone());
        let examined =
            |(position, id, value)| Examined { answer: Ok(shard.answer(&id, query.clone())), id, position, value };
        Ok((all.into_iter().take(count).map(examined).collect(), next))
    }

    async fn ask(&self, ids: Vec<AgentId>, query: AgentQuery) -> Result<Vec<AgentAnswer>, AgentError> {
        Ok(ids.iter().take(EXAMINED_PER_PAGE).map(|id| self.0.answer(id, query.clone())).collect())
    }

    fn reserve(&self) -> Reservation {
        // A test's result must not depend on its machine.
        let memory = SearchMemory::default();
        memory.limit_by(u64::MAX);
        memory.reserve()
    }

    fn is_page_due(&self) -> bool {
        !self.1.select.conditions.is_empty()
    }

    fn is_late(&self) -> bool {
        self.1.timeout.is_zero()
    }
}

fn at_once<T>(request: impl Future<Output = T>) -> T {
    request.now_or_never().expect("nothing in a test's shard waits")
}

impl TestShard {
    pub(super) fn selected_page(
        &self,
        selection: &Selection,
        query: Option<EncodedQuery<'_>>,
    ) -> Result<EncodedPage, AgentError> {
        let query = query.map(|query| (query, &selection.caller));
        at_once(Run::new(&OneShard(self, selection), selection, INCARNATION)?.page(query))
    }

    pub(super) fn selected_count(&self, selection: &Selection) -> Result<(u64, Option<String>), AgentError> {
        at_once(Run::new(&OneShard(self, selection), selection, INCARNATION)?.count())
    }

    pub(super) fn groups(&self, selection: &Selection) -> Result<Vec<Group>, AgentError> {
        at_once(Run::new(&OneShard(self, selection), selection, INCARNATION)?.groups())
    }
}

impl<A: Methods, V, M> Search<A, V, M, &TestAgents> {
    /// Like `groups` in a cluster, but without `await`.
    pub fn groups<'a>(self, by: impl IntoIterator<Item = &'a str>) -> Result<Vec<Group>, AgentError> {
        let search = self.grouped(by);
        search.destination.shard.borrow().groups(&search.selection)
    }
}
