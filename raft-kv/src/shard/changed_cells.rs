//! Lists the keys with a given prefix and their versions. A reader that watches the keys needs this list at its start,
//! and whenever it has lost its place in the journal (`journal.rs`). A *cell* holds up to 1,024 keys with adjacent
//! hashes.

use rafted_value::{Context, LogTime};

use super::message::{Answer, ChangedCells, ChangesSince, ReadAt, ShardAnswer};
use super::moves::Moved;
use super::parking::{KeyReader, with_prefix};
use crate::hash::{HashRange, KeyHash};
use crate::keyed_value::KeyedValue;

/// A long answer is sent in pages. This is the maximum number of cells in a page. Commands on the shard wait while a
/// page is built.
const PAGE_CELLS: usize = 128;

/// Once a page has this many keys, it ends after the current cell.
const PAGE_KEYS: usize = 2_048;

impl ChangesSince {
    pub(super) fn answer<K: KeyedValue>(&self, context: &Context<'_>, stored: &KeyReader<'_, K>) -> Answer<K> {
        let (served_upper, now) = (stored.moves.serves(self.range.lower())?.upper(), K::REMOTE_QUERIES.time(context));
        let range = HashRange::new(self.range.lower(), served_upper.min(self.range.upper())).ok_or(Moved::WAIT)?;
        let mut page = ChangedCells { ranges: Vec::new(), next: None, served_upper, read_at: ReadAt::default() };
        self.fill_page(&mut page, stored, range, now);
        self.add_parked(&mut page, stored, now);
        Ok(ShardAnswer::ChangedCells(Box::new(page)))
    }

    /// Adds the parked keys to the page's ranges. Shortens the page if there are many.
    fn add_parked<K: KeyedValue>(&self, page: &mut ChangedCells, stored: &KeyReader<'_, K>, now: LogTime) {
        let ends = page.ranges.first().zip(page.ranges.last()).filter(|_| stored.has_parked());
        let Some(span) = ends.and_then(|((first, _), (last, _))| HashRange::new(first.lower(), last.upper())) else {
            return;
        };
        let (found, upper) = with_prefix(stored.table, stored.cells.parked.keys, &self.prefix, span, PAGE_KEYS);
        if upper < span.upper() {
            page.next = Some(KeyHash(upper.0 + 1));
        }
        page.ranges.retain_mut(|(range, keys)| {
            let Some(covered) = HashRange::new(range.lower(), range.upper().min(upper)) else { return false };
            *range = covered;
            keys.retain(|(key, _)| covered.contains(KeyHash::of(key)));
            let here = found.iter().filter(|(hash, ..)| covered.contains(*hash)).map(|(_, key, _)| key.as_str());
            let parked = here.filter(|key| stored.cells.record_of(key).is_none());
            keys.extend(parked.filter_map(|key| Some((key.to_owned(), stored.live_version(key, now)?))));
            keys.sort_unstable();
            true
        });
    }

    /// Adds cells of `range` to the page until it is full. Skips the keys that have expired by `now`.
    fn fill_page<K: KeyedValue>(
        &self,
        page: &mut ChangedCells,
        stored: &KeyReader<'_, K>,
        range: HashRange,
        now: LogTime,
    ) {
        let mut cells = stored.cells.cells_of(range).peekable();
        if cells.peek().is_none() {
            page.ranges.push((range, Vec::new()));
        }
        // The first cell also covers the hashes before it, which have no keys.
        let (mut lower, mut count) = (range.lower(), 0);
        while let Some((_, cell)) = cells.next() {
            let next = cells.peek().map(|(next, _)| *next);
            // A cell that follows another one begins above 0, so the subtraction cannot underflow.
            if let Some(part) = HashRange::new(lower, next.map_or(range.upper(), |next| KeyHash(next.0 - 1))) {
                let keys =
                    cell.keys.records(&self.prefix, None).filter(|(key, _)| part.contains(KeyHash::of(key.as_str())));
                let keys = keys.filter(|(_, record)| !record.has_expired(|| now));
                let keys: Vec<_> = keys.map(|(key, record)| (key.as_str().to_owned(), record.version)).collect();
                count += keys.len();
                page.ranges.push((part, keys));
                if page.ranges.len() == PAGE_CELLS || count >= PAGE_KEYS {
                    page.next = next;
                    return;
                }
            }
            lower = next.unwrap_or(lower);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use rafted_value::Value as _;

    use super::*;
    use crate::keyed_value::Outcome;
    use crate::shard::{Precondition, Run, Shard, ShardCommand, ShardId, ShardQuery, Step};

    rafted_value::messages! {
        /// A value that the command `true` writes, and the command `false` removes.
        pub struct Flag {}
    }

    impl KeyedValue for Flag {
        const NAME: &'static str = "flag";
        type Command = bool;
        type Reply = ();
        type Query = ();
        type Answer = ();

        fn command(_: Option<&Self>, _: &str, is_set: bool) -> Outcome<Self, ()> {
            if is_set { Outcome::set(Self {}, ()) } else { Outcome::remove(()) }
        }

        fn query(&self, _: &str, (): ()) {}
    }

    #[test]
    fn the_pages_list_each_key_once() {
        let mut shard = Shard::<Flag>::default();
        shard.command(ShardCommand::Take(Step::Serve { id: ShardId { keyspace: 1, shard: 0 }, range: HashRange::ALL }));
        for key in (0..5_000).map(|number| format!("k{number}")) {
            shard.command(ShardCommand::Run(Run {
                key: key.as_str().into(),
                precondition: Precondition::None,
                once: None,
                command: true,
            }));
        }

        let (mut from, mut listed, mut pages) = (Some(KeyHash(0)), Vec::new(), 0);
        while let Some(range) = from.and_then(|from| HashRange::new(from, KeyHash(u32::MAX))) {
            let asked = ChangesSince { prefix: String::new(), range, since: None };
            let ShardAnswer::ChangedCells(page) = shard.query(ShardQuery::ChangesSince(Box::new(asked))) else {
                panic!("the shard serves all hashes");
            };
            (from, pages) = (page.next, pages + 1);
            listed.extend(page.ranges.into_iter().flat_map(|(_, keys)| keys));
        }

        let version = |key: &str| shard.cells.record_of(key).unwrap().version;
        let stored = BTreeMap::from_iter(shard.iter().map(|(key, _)| (key.to_owned(), version(key))));
        assert!(pages > 1 && listed.len() == 5_000);
        assert!(BTreeMap::from_iter(listed) == stored);
    }
}
