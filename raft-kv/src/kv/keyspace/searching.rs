//! Searches the indexes of all shards. All nodes must support version 5 of the data formats.
//!
//! Only the merged result shows where a page ends. So with several shards, a *round* may have two steps:
//!
//! ```text
//!   all shards read entries --> the end of the page --> the shards with entries up to that end read them again
//! ```
//!
//! A search loads values only in the second step. A count needs that step if a shard has counted beyond the end. The
//! second answer of a shard replaces its first one, so an entry and its key's answer always come from the same state.

use std::collections::{BTreeMap, BTreeSet};

use super::sorted::{Sorted, first};
use super::{Keyspace, encode_query, keys_to_request, mismatch};
use crate::error::KvError;
use crate::hash::{HashRange, KeyHash};
use crate::keyed_value::KeyedValue;
use crate::routing::request::{DEFAULT_TIMEOUT, Request, TimeLimit};
use crate::shard::{
    EntryPage, GroupProgress, Hit, IndexAnswer, IndexQuery, IndexedKey, IndexedKeys, KeySet, MAX_KEYS_PER_REQUEST,
    Search, ShardAnswer, ShardQuery,
};

/// The maximum number of rounds that a search uses to fill one page.
const MAX_ROUNDS: usize = 16;

/// One page of a search.
#[derive(Debug, Clone, PartialEq)]
pub struct Hits {
    /// The entries in the order of the search. There may be few or none although more entries follow.
    pub hits: Vec<Hit>,
    /// The value of [`Search::after`] for the next page; `None` at the end.
    pub next: Option<Vec<u8>>,
}

/// The number of entries in a page, and the value of [`Search::after`] for the next page.
type Counted = (u64, Option<Vec<u8>>);

/// The answer of each shard.
type Answers = BTreeMap<HashRange, IndexAnswer>;

/// The page of each shard.
type Pages = BTreeMap<HashRange, EntryPage>;

impl<K: KeyedValue> Keyspace<K> {
    /// Returns up to `limit` entries of an index, each with its key's answer to `query`. Returns `None` if the index is
    /// incomplete. Each shard is read linearizably, but different shards are read at different moments. After each
    /// hit, `has_room` gets the bytes of the page, and returns whether it may grow.
    #[doc(hidden)]
    pub fn search(
        &self,
        mut search: Search,
        limit: u32,
        query: Option<K::Query>,
        mut has_room: impl FnMut(usize) -> bool + Send + 'static,
    ) -> Request<Option<Hits>> {
        let (keyspace, limit) = (self.clone(), limit.clamp(1, MAX_KEYS_PER_REQUEST));
        let query = query.as_ref().map(encode_query).transpose();
        Request::new(DEFAULT_TIMEOUT, async move |time| {
            let (query, mut hits, mut bytes) = (query?, Vec::new(), 0);
            for _ in 0..MAX_ROUNDS {
                let round = keyspace.search_round(search.clone(), limit - hits.len() as u32, query.clone(), time);
                let found = if hits.is_empty() {
                    round.await
                } else {
                    // A query that hangs must not cost the hits of earlier rounds.
                    let Ok(found) = tokio::time::timeout(time.left() / 2, round).await else { break };
                    found
                };
                let Some(mut found) = found? else { return Ok(None) };
                let is_large = limit_bytes(&mut found, &mut bytes, &mut has_room);
                hits.extend(found.items);
                search.after = found.reached;
                let is_full = hits.len() == limit as usize || is_large;
                // A short page is better than a timeout.
                if search.after.is_none() || is_full || time.left() < time.timeout - time.timeout / 4 {
                    break;
                }
            }
            Ok(Some(Hits { hits, next: search.after }))
        })
    }

    /// Counts one page of entries without loading values, and returns the position at which the page has ended. Returns
    /// `None` if the index is incomplete.
    #[doc(hidden)]
    pub fn count_entries(&self, mut search: Search) -> Request<Option<Counted>> {
        let keyspace = self.clone();
        Request::new(DEFAULT_TIMEOUT, async move |time| {
            let (mut known, mut next) = (Pages::new(), None);
            // A third step is needed only if a shard has gained entries meanwhile. Each step has a smaller range.
            loop {
                let query = IndexQuery::Count(search.clone());
                let Some(pages) = keyspace.entry_pages(known, query, time).await? else { return Ok(None) };
                known = pages;
                let Some(end) = align_counts(&mut known, search.is_reverse) else {
                    return Ok(Some((total_count(&known), next)));
                };
                search.end_at(&end);
                next = Some(end);
            }
        })
    }

    /// Returns how far all shards together have indexed a group.
    #[doc(hidden)]
    pub fn index_progress(&self, group: &str) -> Request<GroupProgress> {
        let (keyspace, query) = (self.clone(), IndexQuery::Progress { group: group.to_owned() });
        Request::new(DEFAULT_TIMEOUT, async move |time| {
            let answers = keyspace.ask_indexes(BTreeMap::new(), query, time).await?;
            let mut sum = GroupProgress::default();
            for answer in answers.into_values() {
                let IndexAnswer::Progress { is_walked, editions, .. } = answer else { return Err(mismatch()) };
                sum.unfinished_shards += u64::from(!is_walked);
                editions.into_iter().for_each(|(edition, count)| *sum.editions.entry(edition).or_default() += count);
            }
            Ok(sum)
        })
    }

    /// Like [`Keyspace::list`], but each key comes with its stored terms and its answer to `query`.
    #[doc(hidden)]
    pub fn indexed_keys(&self, prefix: &str, after: Option<&str>, limit: u32, query: K::Query) -> Request<IndexedKeys> {
        let (keyspace, of, after) = (self.clone(), KeySet::Prefix(prefix.to_owned()), after.map(str::to_owned));
        let (limit, query) = (limit.clamp(1, MAX_KEYS_PER_REQUEST), encode_query(&query));
        Request::new(DEFAULT_TIMEOUT, async move |time| {
            let query = IndexQuery::Keys { of, after, limit, query: query? };
            merge_keys(keyspace.ask_indexes(BTreeMap::new(), query, time).await?, limit)
        })
    }

    async fn search_round(
        &self,
        mut search: Search,
        limit: u32,
        query: Option<Vec<u8>>,
        time: TimeLimit,
    ) -> Result<Option<Sorted<Hit>>, KvError> {
        let (mut known, mut end, is_reverse) = (Pages::new(), None, search.is_reverse);
        if query.is_some() && self.route(time).await?.shards.len() > 1 {
            let without_answers = IndexQuery::Hits { search: search.clone(), limit, query: None };
            let Some(pages) = self.entry_pages(Pages::new(), without_answers, time).await? else { return Ok(None) };
            (known, end) = shards_without_hits(pages, limit, is_reverse);
        }
        if let Some(end) = &end {
            search.end_at(end);
        }
        let pages = self.entry_pages(known, IndexQuery::Hits { search, limit, query }, time).await?;
        let found = pages.map(|pages| merge_hits(pages, limit, is_reverse));
        Ok(found.map(|found| Sorted { items: found.items, reached: found.reached.or(end) }))
    }

    /// Adds the pages of all other shards to `known`. Returns `None` if the index is incomplete in one of them.
    async fn entry_pages(&self, known: Pages, query: IndexQuery, time: TimeLimit) -> Result<Option<Pages>, KvError> {
        let known =
            known.into_iter().map(|(range, page)| (range, IndexAnswer::Entries { range, page: Some(page) })).collect();
        let answers = self.ask_indexes(known, query, time).await?;
        let pages = answers.into_values().map(|answer| match answer {
            IndexAnswer::Entries { range, page } => Ok(page.map(|page| (range, page))),
            _ => Err(mismatch()),
        });
        pages.collect()
    }

    /// Adds the answers of all other shards to `known`. Each shard is asked for its share of the query's limit.
    async fn ask_indexes(&self, known: Answers, query: IndexQuery, time: TimeLimit) -> Result<Answers, KvError> {
        let for_shard = |range| {
            let mut query = query.clone();
            if let IndexQuery::Hits { limit, .. } | IndexQuery::Keys { limit, .. } = &mut query {
                *limit = keys_to_request(*limit, range);
            }
            ShardQuery::Index(Box::new(query))
        };
        let answers = self.query_shards(known, time, for_shard, |answer| match answer {
            ShardAnswer::Index(answer) => Some((answer.range(), *answer)),
            _ => None,
        });
        answers.await
    }
}

fn merge_hits(pages: Pages, limit: u32, is_reverse: bool) -> Sorted<Hit> {
    let parts = pages.into_values().map(|page| Sorted { items: page.hits, reached: page.reached });
    Sorted::merge(parts.collect(), limit as usize, is_reverse, Hit::position)
}

fn merge_keys(answers: Answers, limit: u32) -> Result<IndexedKeys, KvError> {
    let mut parts = Vec::new();
    for answer in answers.into_values() {
        let IndexAnswer::Keys { page, .. } = answer else { return Err(mismatch()) };
        parts.push(Sorted { items: page.keys, reached: page.next.map(String::into_bytes) });
    }
    let merged = Sorted::<IndexedKey>::merge(parts, limit as usize, false, |found| found.key.as_bytes());
    Ok(IndexedKeys { keys: merged.items, next: merged.reached.map(|key| String::from_utf8_lossy(&key).into_owned()) })
}

/// Returns an empty page for each shard that adds nothing to the merged page, and the end of the merged page.
fn shards_without_hits(pages: Pages, limit: u32, is_reverse: bool) -> (Pages, Option<Vec<u8>>) {
    let mut empty: Pages = pages.keys().map(|range| (*range, EntryPage::default())).collect();
    let merged = merge_hits(pages, limit, is_reverse);
    let hashes: BTreeSet<KeyHash> = merged.items.iter().map(|hit| KeyHash::of(hit.key())).collect();
    empty.retain(|range, _| hashes.range(range.lower()..=range.upper()).next().is_none());
    (empty, merged.reached)
}

/// Adds the sizes of the hits to `bytes`, and ends the list once the page is full. Returns whether it is.
fn limit_bytes(found: &mut Sorted<Hit>, bytes: &mut usize, mut has_room: impl FnMut(usize) -> bool) -> bool {
    let last = found.items.iter().position(|hit| {
        *bytes += hit.bytes();
        !has_room(*bytes)
    });
    found.truncate(last.map_or(usize::MAX, |last| last + 1), Hit::position);
    last.is_some()
}

/// If some counts are unfinished, returns the position at which the first of them has ended. Then keeps only the counts
/// that are right for a range with that end.
fn align_counts(pages: &mut Pages, is_reverse: bool) -> Option<Vec<u8>> {
    let end = first(pages.values().filter_map(|page| page.reached.as_deref()), is_reverse)?;
    pages.retain(|_, page| page.reached.take().is_some_and(|reached| reached == end) || page.count == 0);
    Some(end)
}

fn total_count(pages: &Pages) -> u64 {
    pages.values().map(|page| u64::from(page.count)).sum()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shard::KeyAnswer;

    #[test]
    fn a_shard_counts_again_if_it_may_have_passed_the_end_of_the_page() {
        for (is_reverse, end, kept) in [(false, 3, 10), (true, 7, 20)] {
            let counts = [(10, Some(vec![3])), (20, Some(vec![7])), (0, Some(vec![5])), (4, None)];
            let counts = counts.map(|(count, reached)| EntryPage { count, reached, hits: Vec::new() });
            let mut pages: Pages = HashRange::divide(4).into_iter().zip(counts).collect();
            assert_eq!(align_counts(&mut pages, is_reverse), Some(vec![end]));
            assert_eq!((pages.len(), total_count(&pages)), (2, kept));
            assert_eq!(align_counts(&mut pages, is_reverse), None);
        }
    }

    #[test]
    fn a_merged_page_ends_with_the_hit_that_fills_it() {
        let hit = |at| Hit { position: vec![at], key_bytes: 0, answer: Some(KeyAnswer::Encoded(vec![0; 100])) };
        let mut found = Sorted { items: vec![hit(1), hit(2), hit(3)], reached: None };
        assert!(limit_bytes(&mut found, &mut 850, |bytes| bytes < 1_000));
        assert_eq!(found, Sorted { items: vec![hit(1), hit(2)], reached: Some(vec![2]) });
    }
}
