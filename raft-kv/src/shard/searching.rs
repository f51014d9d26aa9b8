//! Reads pages of a shard's indexes. Each page is read from one copy of the shard, so commands do not wait for it, and
//! parked keys stay parked.
//!
//! During and after a move, a shard has *strays*: entries of keys that another shard serves. A page skips them. To
//! bound that work, a page may end without any hit, so it reports the position that it has reached.

use rafted_value::{Context, LogTime, Table};

use super::Shard;
use super::indexes::IndexReader;
use super::message::{Answer, ShardAnswer, clamp_limit};
use super::parking::KeyReader;
use super::prefix_scan::{PAGE_BYTES, PAGE_TIME, PageAnswers};
use super::search_messages::{
    EntryPage, GroupProgress, Hit, IndexAnswer, IndexQuery, IndexedKey, IndexedKeys, KeyAnswer, KeySet, Search,
};
use crate::hash::{HashRange, KeyHash};
use crate::index::Terms;
use crate::index::layout::{entries_prefix, split_entry};
use crate::keyed_value::KeyedValue;

/// The maximum number of entries that one shard counts for one page.
const COUNTED_PER_PAGE: usize = 10_000;

/// A page examines at most this many rows more than its limit of entries.
const SKIPPED_PER_PAGE: usize = 1_000;

impl<K: KeyedValue> Shard<K> {
    /// Returns how far this shard has indexed a group. This reads only memory.
    pub fn index_progress(&self, group: &str) -> GroupProgress {
        let editions = self.indexes().editions(group).into_iter().map(|(edition, count)| (edition.to_vec(), count));
        GroupProgress { unfinished_shards: u64::from(!self.indexes().is_walked(group)), editions: editions.collect() }
    }
}

/// `now` is the time at which the shard was copied.
pub(super) fn answer_index<K: KeyedValue>(
    keys: &KeyReader<'_, K>,
    indexes: IndexReader<'_>,
    context: &Context<'_>,
    now: LogTime,
    query: IndexQuery,
) -> Answer<K> {
    let range = keys.moves.served()?;
    let (began, answers) = (K::REMOTE_QUERIES.clock(context), PageAnswers::default());
    let live_record = |key: &str| keys.record(key).filter(|record| !record.has_expired(|| now));
    let reader = Reader {
        table: keys.table,
        served: range,
        is_live: &|key| K::EXPIRY.is_none() || keys.live_version(key, now).is_some(),
        ask: &|key, query| {
            let record = live_record(key)?;
            Some((record.version, answers.of(context, now, key, &record.value, query)))
        },
        is_late: &|| answers.should_end(|| K::REMOTE_QUERIES.clock(context).saturating_sub(began) >= PAGE_TIME),
    };
    let entries = |search: &Search, limit: usize, wanted: Wanted<'_>| {
        let group = K::group(&search.key_prefix).unwrap_or_default();
        let account = K::account(&search.key_prefix).unwrap_or_default();
        let may_answer = search.allows_incomplete || indexes.is_complete(group, account, search.index);
        let prefix = entries_prefix(group, account, search.index);
        if may_answer && let Wanted::Answers(query) = wanted {
            let hits = std::iter::once_with(|| reader.entries(&prefix, search, limit, Wanted::Hits).hits).flatten();
            let values = hits.filter_map(|hit| Some((hit.key().to_owned(), live_record(hit.key())?.value.clone())));
            answers.ask_early(context, now, (Some(group), query), values);
        }
        IndexAnswer::Entries { range, page: may_answer.then(|| reader.entries(&prefix, search, limit, wanted)) }
    };
    let answer = match query {
        IndexQuery::Hits { search, limit, query } => {
            entries(&search, clamp_limit(limit), query.as_deref().map_or(Wanted::Hits, Wanted::Answers))
        }
        IndexQuery::Count(search) => entries(&search, COUNTED_PER_PAGE, Wanted::Count),
        IndexQuery::Keys { of, after, limit, query } => {
            let (after, limit) = (after.as_deref(), clamp_limit(limit));
            let found = || -> Box<dyn Iterator<Item = String> + '_> {
                match &of {
                    KeySet::Prefix(prefix) => {
                        Box::new(keys.sorted_keys(range, prefix, after, None).map(|key| key.as_str().to_owned()))
                    }
                    KeySet::Edition { group, edition } if edition.is_empty() => {
                        Box::new(indexes.unindexed(group, after.and_then(K::account).unwrap_or_default()))
                    }
                    KeySet::Edition { group, edition } => {
                        let after = after.map(|key| (K::account(key).unwrap_or_default(), key));
                        Box::new(indexes.keys(group, edition, None, after))
                    }
                }
            };
            let group = match &of {
                KeySet::Prefix(prefix) => K::group(prefix),
                KeySet::Edition { group, .. } => Some(group.as_str()),
            };
            let with_value = |key: String| live_record(&key).map(|record| record.value.clone()).map(|it| (key, it));
            let values = std::iter::once_with(found).flatten().take(limit).filter_map(with_value);
            answers.ask_early(context, now, (group, &query), values);
            let page = reader.keys(found(), limit, &query, &|key| indexes.terms(key));
            IndexAnswer::Keys { range, page }
        }
        IndexQuery::Progress { group } => {
            let editions = indexes.editions(&group).into_iter().map(|(ids, count)| (ids.to_vec(), count)).collect();
            IndexAnswer::Progress { range, is_walked: indexes.is_walked(&group), editions }
        }
    };
    Ok(ShardAnswer::Index(Box::new(answer)))
}

/// Runs an encoded query on a key, and returns the version and the answer. Returns `None` if the key has no value.
type Ask<'a> = &'a dyn Fn(&str, &[u8]) -> Option<(u64, KeyAnswer)>;

/// A shard without the type of its values. Each page examines at least one row, so that the caller makes progress.
struct Reader<'a> {
    table: &'a Table,
    served: HashRange,
    is_live: &'a dyn Fn(&str) -> bool,
    ask: Ask<'a>,
    is_late: &'a dyn Fn() -> bool,
}

/// The content of a page of entries.
#[derive(Clone, Copy)]
enum Wanted<'a> {
    Count,
    Hits,
    /// Hits with their answers to this encoded query.
    Answers(&'a [u8]),
}

impl Reader<'_> {
    /// Reads entries of the index whose rows begin with `prefix`.
    fn entries(&self, prefix: &[u8], search: &Search, limit: usize, wanted: Wanted<'_>) -> EntryPage {
        let (start, end) = search.bounds();
        let (mut page, mut bytes, mut examined) = (EntryPage::default(), 0, 0);
        if start >= end {
            return page;
        }
        let mut rows = self.table.range(&[prefix, &start[..]].concat(), &[prefix, &end[..]].concat());
        let mut next_row = || if search.is_reverse { rows.next_back() } else { rows.next() };
        while let Some((row, value)) = next_row() {
            let position = &row[prefix.len()..];
            let Some((_, key)) = split_entry(position, &value) else {
                self.table.fail(&"an entry of an index is malformed");
                break;
            };
            let is_served = self.served.contains(KeyHash::of(key)) || is_planted!(ReturnStrays);
            if is_served && (self.is_live)(key) {
                let hit = |answer| Hit { position: position.to_vec(), key_bytes: key.len() as u32, answer };
                let hit = match wanted {
                    Wanted::Count => None,
                    Wanted::Hits => Some(hit(None)),
                    Wanted::Answers(query) => (self.ask)(key, query).map(|(_, answer)| hit(Some(answer))),
                };
                bytes += hit.as_ref().map_or(0, Hit::bytes);
                page.hits.extend(hit);
                page.count += 1;
            }
            examined += 1;
            let is_full = page.count as usize >= limit || bytes >= PAGE_BYTES || examined >= limit + SKIPPED_PER_PAGE;
            #[cfg(feature = "test-switches")]
            let is_full = is_full || crate::test_switches::ends_page(page.count as usize, examined);
            if is_full || (matches!(wanted, Wanted::Answers(_)) && (self.is_late)()) {
                page.reached = next_row().map(|_| position.to_vec());
                break;
            }
        }
        page
    }

    fn keys(
        &self,
        mut found: Box<dyn Iterator<Item = String> + '_>,
        limit: usize,
        query: &[u8],
        terms_of: &dyn Fn(&str) -> Option<Terms>,
    ) -> IndexedKeys {
        let (mut keys, mut bytes, mut examined) = (Vec::new(), 0, 0);
        while let Some(key) = found.next() {
            if let Some((version, answer)) = (self.ask)(&key, query) {
                let terms = terms_of(&key).unwrap_or_default();
                let term_bytes: usize = terms.terms.iter().map(|term| size_of_val(term) + term.value.len()).sum();
                bytes += key.len() + answer.bytes() + term_bytes;
                keys.push(IndexedKey { key: key.clone(), version, terms, answer });
            }
            examined += 1;
            if examined >= limit || bytes >= PAGE_BYTES || (self.is_late)() {
                return IndexedKeys { keys, next: found.next().map(|_| key) };
            }
        }
        IndexedKeys { keys, next: None }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a table in which the indexes with the prefixes 1, 2 and 3 have an entry for each of these keys.
    fn table_with(keys: &[&str]) -> Table {
        let mut table = Table::default();
        for prefix in 1..=3_u8 {
            for (value, key) in (0_u16..).zip(keys) {
                let row = [&[prefix][..], &value.to_be_bytes()[..], key.as_bytes()].concat();
                table.write(&row, Some(&(key.len() as u16).to_be_bytes()[..]));
            }
        }
        table
    }

    /// Returns a reader that serves only the key "own", which answers with its query.
    fn reader(table: &Table) -> Reader<'_> {
        fn echo(_: &str, query: &[u8]) -> Option<(u64, KeyAnswer)> {
            Some((1, KeyAnswer::Encoded(query.to_vec())))
        }
        let served = HashRange::new(KeyHash::of("own"), KeyHash::of("own")).unwrap();
        Reader { table, served, is_live: &|_| true, ask: &echo, is_late: &|| false }
    }

    /// Returns the number of entries in each page, which must be the same in both directions.
    fn pages(reader: &Reader<'_>, limit: usize, wanted: Wanted<'_>) -> Vec<u32> {
        let [forward, backward] = [false, true].map(|is_reverse| {
            let (mut search, mut counts) = (Search { end: vec![u8::MAX], is_reverse, ..Search::default() }, Vec::new());
            while counts.is_empty() || search.after.is_some() {
                let page = reader.entries(&[2], &search, limit, wanted);
                assert!(page.hits.iter().all(|hit| hit.key() == "own" && hit.term().len() == 2) && counts.len() < 9);
                counts.push(page.count);
                search.after = page.reached;
            }
            counts
        });
        assert_eq!(forward, backward);
        forward
    }

    #[test]
    fn a_page_skips_a_limited_number_of_strays() {
        let table = table_with(&[vec!["own"], vec!["stray"; 2 * SKIPPED_PER_PAGE + 100], vec!["own"]].concat());
        for wanted in [Wanted::Count, Wanted::Hits, Wanted::Answers(&[])] {
            assert_eq!(pages(&reader(&table), 5, wanted), [1, 0, 1]);
        }
    }

    #[test]
    fn a_page_is_limited_in_rows_bytes_and_time_and_omits_expired_keys() {
        let (table, large) = (table_with(&["own"; 4]), vec![0; PAGE_BYTES / 3]);
        assert_eq!(pages(&reader(&table), 2, Wanted::Hits), [2, 2]);
        assert_eq!(pages(&reader(&table), 9, Wanted::Answers(&large)), [3, 1]);
        assert_eq!(pages(&Reader { is_late: &|| true, ..reader(&table) }, 9, Wanted::Answers(&[])), [1; 4]);
        assert_eq!(pages(&Reader { is_live: &|_| false, ..reader(&table) }, 9, Wanted::Count), [0]);
    }

    #[test]
    fn no_cursor_leads_out_of_the_range() {
        let table = table_with(&["own"; 4]);
        for (after, is_reverse, count) in [(0, false, 2), (9, false, 0), (0, true, 0), (9, true, 2)] {
            let (start, end, after) = (vec![0, 1], vec![0, 3], Some(vec![after]));
            let search = Search { start, end, after, is_reverse, ..Search::default() };
            assert_eq!(reader(&table).entries(&[2], &search, 9, Wanted::Count).count, count);
        }
    }
}
