//! Lists the keys with a given prefix and their versions, for a reader that watches them. Readers of earlier releases
//! do not know the journal (`journal.rs`). They ask for the keys in the cells that have changed since their last query.
//!
//! A *cell* holds up to 1,024 keys with adjacent hashes, and remembers the index of its last command. For each changed
//! cell, the answer lists all keys that have the prefix. The reader finds removed keys by comparing the answer with its
//! own copy, so the shard need not record removals.

use rafted_value::{Context, LogTime};

use super::message::{Answer, ChangedCells, ChangesSince, ShardAnswer};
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
        let (served_upper, now) =
            (stored.moves.serves(self.range.lower())?.upper(), (K::EXTENSION.query_time)(context));
        let range = HashRange::new(self.range.lower(), served_upper.min(self.range.upper())).ok_or(Moved::WAIT)?;
        let read_at = stored.cells.clock.now(stored.moves.ownership().id().ok_or(Moved::WAIT)?.shard, context);
        let mut page = ChangedCells { ranges: Vec::new(), next: None, served_upper, read_at };
        self.fill_page(&mut page, stored, range, now);
        self.add_parked(&mut page, stored, now);
        // The reader's query waits at the leader until its answer changes. So `Unchanged` must not contain the current
        // command index. If it did, every command would change the answer and end the wait.
        if page.ranges.is_empty() && served_upper == self.range.upper() {
            return Ok(ShardAnswer::Unchanged);
        }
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

    /// Adds cells of `range` to the page until it is full. Skips the cells that have not changed after `since`, and
    /// the keys that have expired by `now`.
    fn fill_page<K: KeyedValue>(
        &self,
        page: &mut ChangedCells,
        stored: &KeyReader<'_, K>,
        range: HashRange,
        now: LogTime,
    ) {
        let known = self.since.and_then(|since| stored.cells.clock.known_index(since, page.read_at));
        let mut cells = stored.cells.cells_of(range).peekable();
        if known.is_none() && cells.peek().is_none() {
            page.ranges.push((range, Vec::new()));
        }
        // The first cell also covers the hashes before it, which have no keys.
        let (mut lower, mut count) = (range.lower(), 0);
        while let Some((_, cell)) = cells.next() {
            let next = cells.peek().map(|(next, _)| *next);
            if known.is_none_or(|known| cell.changed_at > known)
                // A cell that follows another one begins above 0, so the subtraction cannot underflow.
                && let Some(part) = HashRange::new(lower, next.map_or(range.upper(), |next| KeyHash(next.0 - 1)))
            {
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

    use rafted_value::{LogTime, Value as _, decode, encode};

    use super::*;
    use crate::keyed_value::Outcome;
    use crate::shard::cells::MAX_CELL_ENTRIES;
    use crate::shard::change_clock::ReadAt;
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

    /// A shard with the position of its log, and a reader's copy of all its keys.
    #[derive(Default)]
    struct Watched {
        shard: Shard<Flag>,
        term: u64,
        index: u64,
        copy: BTreeMap<String, u64>,
        since: Option<ReadAt>,
    }

    impl Watched {
        fn with_keys(count: usize) -> Self {
            let mut watched = Self::default();
            watched
                .run(ShardCommand::Take(Step::Serve { id: ShardId { keyspace: 1, shard: 0 }, range: HashRange::ALL }));
            (0..count).for_each(|number| watched.write(&format!("k{number}"), true));
            assert_eq!(watched.catch_up(), count);
            watched
        }

        fn run(&mut self, command: ShardCommand<bool>) {
            self.index += 1;
            self.shard.command_in(&Context::new(LogTime::default(), self.index, None).with_term(self.term), command);
        }

        fn write(&mut self, key: &str, command: bool) {
            self.run(ShardCommand::Run(Run { key: key.into(), precondition: Precondition::None, once: None, command }));
        }

        /// Updates the copy, and checks that it equals the shard. Returns the number of keys that the shard has read.
        fn catch_up(&mut self) -> usize {
            let (mut from, mut first, mut read) = (Some(KeyHash(0)), None, 0);
            while let Some(range) = from.and_then(|from| HashRange::new(from, KeyHash(u32::MAX))) {
                let asked = ChangesSince { prefix: String::new(), range, since: self.since };
                let context = Context::new(LogTime::default(), self.index, None);
                let ShardAnswer::ChangedCells(page) =
                    self.shard.query_in(&context, ShardQuery::ChangesSince(Box::new(asked)))
                else {
                    break;
                };
                (from, first) = (page.next, first.or(Some(page.read_at)));
                for (range, keys) in page.ranges {
                    read += keys.len();
                    self.copy.retain(|key, _| !range.contains(KeyHash::of(key)));
                    self.copy.extend(keys);
                }
            }
            self.since = first.or(self.since);
            let version = |key: &str| self.shard.cells.record_of(key).unwrap().version;
            let stored: BTreeMap<_, _> = self.shard.iter().map(|(key, _)| (key.to_owned(), version(key))).collect();
            assert!(self.copy == stored, "the copy has {} keys, and the shard {}", self.copy.len(), stored.len());
            read
        }
    }

    #[test]
    fn after_a_write_only_the_keys_of_one_cell_are_read() {
        let mut watched = Watched::with_keys(5_000);
        assert_eq!(watched.catch_up(), 0);
        for (key, is_set) in [("k7", true), ("k8", false), ("new", true)] {
            watched.write(key, is_set);
            let read = watched.catch_up();
            assert!((1..=MAX_CELL_ENTRIES).contains(&read), "{read} keys were read");
        }
    }

    #[test]
    fn the_removal_of_a_whole_cell_is_reported() {
        let mut watched = Watched::with_keys(3_000);
        // Remove a cell in the middle, then the first one, and then the others.
        for at in [1].into_iter().chain(std::iter::repeat(0)) {
            let Some((_, cell)) = watched.shard.cells.cells().nth(at) else { break };
            let keys: Vec<_> = cell.keys.entries().map(|(key, _)| key.clone()).collect();
            keys.iter().for_each(|key| watched.write(key.as_str(), false));
            watched.catch_up();
        }
        assert_eq!(watched.copy.len(), 0);
    }

    #[test]
    fn a_replica_that_installs_a_snapshot_reports_the_changes_before_it() {
        let mut watched = Watched::with_keys(2_000);
        for (round, has_later_command) in [true, false, false, true].into_iter().enumerate() {
            watched.write(&format!("k{round}"), false);
            watched.shard = decode(&encode(&watched.shard).unwrap()).unwrap();
            if has_later_command {
                watched.run(ShardCommand::Tick { limit: 1 });
            }
            assert_eq!((watched.catch_up(), watched.catch_up()), (1_999 - round, 0));
        }
    }

    #[test]
    fn writes_that_a_recovery_has_lost_are_taken_back() {
        for later_writes in [0, 5] {
            let mut watched = Watched::with_keys(2_000);
            let survivor = (watched.shard.clone(), watched.index);
            watched.write("lost", true);
            watched.catch_up();
            ((watched.shard, watched.index), watched.term) = (survivor, 1);
            (0..later_writes).for_each(|_| watched.run(ShardCommand::Tick { limit: 1 }));
            assert_eq!(watched.catch_up(), 2_000);
        }
    }
}
