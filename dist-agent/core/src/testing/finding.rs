//! Searches in a test. No index is stored: each page computes the values of the module's agents.

use super::TestAgents;
use crate::agent::methods::index_value::IndexValue;
use crate::agents::finding::{Finder, FoundPage, Indexed, Search, SearchPages};
use crate::error::AgentError;

impl TestAgents {
    /// Like [`Agents::find`](crate::Agents::find), but `next_page` and `count` need no `await`. Indexes are always
    /// complete, so a test does not detect a forgotten `revision`.
    pub fn find<A: Indexed>(&self, quota: &str) -> A::Indexes<&Self> {
        A::wrap_finder(Finder { destination: self, quota: quota.to_owned() })
    }
}

impl<A, V, M> Search<A, V, M, &TestAgents> {
    /// Counts the entries. With `#[index(each)]`, an agent has one entry for each of its values.
    #[track_caller]
    pub fn count(self) -> Result<u64, AgentError> {
        self.destination.shard.borrow().count(&self.selection)
    }
}

impl<V: IndexValue, T> SearchPages<V, T, &TestAgents> {
    /// Returns the next page, or `None` after the last page.
    #[track_caller]
    pub fn next_page(&mut self) -> Result<Option<FoundPage<V, T>>, AgentError> {
        if self.has_ended {
            return Ok(None);
        }
        let page = self.destination.shard.borrow().find_page(&self.selection, self.query())?;
        self.advance(page).map(Some)
    }
}
