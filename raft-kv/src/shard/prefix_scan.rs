//! Runs one query on many keys that have the same prefix.
//!
//! One scan reads one page, and the caller asks again for the next one. Keys are read in the order of their hashes.
//! This order stays the same even if shards are split or merged between two pages.
//!
//! Commands do not wait for a page. The shard only clones the pointers to some *cells* (groups of keys with adjacent
//! hashes), and a background thread reads these cells. If a command changes such a cell meanwhile, it changes a copy.

use std::cell::{self, RefCell};
use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Duration;

use itertools::{EitherOrBoth, Itertools};
use rafted_value::{Context, LogTime, Table, decode, encode_to_vec};

use super::cells::Cell;
use super::message::{MAX_KEYS_PER_REQUEST, PrefixPage, PrefixScan, ShardAnswer};
use super::moves::Moved;
use super::parking::{KeyReader, load_found, with_prefix};
use super::search_messages::KeyAnswer;
use crate::blocking::yielding;
use crate::hash::{HashRange, KeyHash};
use crate::keyed_value::KeyedValue;

/// The maximum size of one key's encoded answer.
pub const MAX_SCANNED_ANSWER_BYTES: usize = 1 << 20;

/// A page ends as soon as it reaches or exceeds this size.
pub(super) const PAGE_BYTES: usize = 256 << 10;

/// How long a shard may read one page. The limit keeps slow queries within the caller's timeout. The time is checked
/// after each key, so one slow query can exceed it.
pub(super) const PAGE_TIME: Duration = Duration::from_millis(20);

/// The maximum number of cells that one page reads. A page needs many cells only if few keys have the prefix.
const PAGE_CELLS: usize = 64;

/// The maximum number of cells in which one page looks for the prefix. Commands wait meanwhile.
const SEARCHED_CELLS: usize = 512;

/// The cells that one page may read.
pub(super) struct PageCells<K> {
    /// The hashes that the page covers if it reaches no limit. The first and last cell may have other hashes, too.
    range: HashRange,
    cells: Vec<Arc<Cell<K>>>,
    table: Table,
    parked_keys: u64,
    /// The time that all queries of the page see. With a later time, a query could show a state that never existed.
    copied_at: LogTime,
}

impl<K: KeyedValue> PageCells<K> {
    /// Returns the cells that a page needs, as they are now. Any further cell would make commands copy it in vain.
    pub(super) fn new(context: &Context<'_>, keys: &KeyReader<'_, K>, scan: &PrefixScan) -> Result<Self, Moved> {
        let from = scan.after.as_deref().map_or(scan.lower, KeyHash::of);
        let range = HashRange::new(from, keys.moves.serves(from)?.upper()).ok_or(Moved::WAIT)?;
        let mut all = keys.cells.cells_of(range);
        let (mut cells, mut missing) = (Vec::new(), page_limit(scan));
        for (lower, cell) in all.by_ref().take(SEARCHED_CELLS) {
            let mut found = cell.keys.records(&scan.prefix, None).peekable();
            cells.extend(found.peek().map(|_| cell.clone()));
            // The previous page may have read the keys of the first cell.
            if lower > from {
                missing -= found.take(missing).count();
            }
            if missing == 0 || cells.len() == PAGE_CELLS {
                break;
            }
        }
        // The subtraction cannot underflow, because only the first cell can begin at hash 0.
        let range = all.next().and_then(|(next, _)| HashRange::new(from, KeyHash(next.0 - 1))).unwrap_or(range);
        let copied_at = K::REMOTE_QUERIES.time(context);
        Ok(Self { range, cells, table: keys.table.clone(), parked_keys: keys.cells.parked.keys, copied_at })
    }

    pub(super) fn answer(&self, context: &Context<'_>, scan: &PrefixScan) -> ShardAnswer<K::Answer> {
        ShardAnswer::PrefixPage(Box::new(self.read(&context.with_table(&self.table, 0), scan)))
    }

    /// Reads the page. Each page makes progress: it has at least one key, or covers all its cells.
    fn read(&self, context: &Context<'_>, scan: &PrefixScan) -> PrefixPage {
        let limit = page_limit(scan);
        // The range may begin with the last key of the previous page.
        let (parked, upper) = if K::PARKS && self.parked_keys > 0 {
            with_prefix(&self.table, self.parked_keys, &scan.prefix, self.range, limit + 1)
        } else {
            (Vec::new(), self.range.upper())
        };
        let (range, began) =
            (HashRange::new(self.range.lower(), upper).unwrap_or(self.range), K::REMOTE_QUERIES.clock(context));
        let is_late = || K::REMOTE_QUERIES.clock(context).saturating_sub(began) >= PAGE_TIME;
        let start = scan.after.as_deref().map(|after| (range.lower(), after));
        let in_cells = || {
            self.cells.iter().flat_map(|cell| {
                let mut found: Vec<_> = (cell.keys.records(&scan.prefix, None))
                    .map(|(key, record)| ((KeyHash::of(key.as_str()), key.as_str()), record))
                    .filter(|(place, _)| range.contains(place.0) && start.is_none_or(|start| *place > start))
                    .collect();
                found.sort_unstable_by_key(|(place, _)| *place);
                found
            })
        };
        let parked = || {
            parked.iter().map(|found| ((found.0, found.1.as_str()), found)).filter(|(place, _)| Some(*place) > start)
        };
        let all = || {
            in_cells().merge_join_by(parked(), |(one, _), (other, _)| one.cmp(other)).filter_map(|found| match found {
                EitherOrBoth::Left(((_, key), record)) | EitherOrBoth::Both(((_, key), record), _) => {
                    Some((key, record.clone()))
                }
                EitherOrBoth::Right(((_, key), found)) => Some((key, load_found(&self.table, found)?)),
            })
        };
        let live = || all().filter(|(_, record)| !record.has_expired(|| self.copied_at));
        let (mut keys, mut bytes, answers) = (Vec::new(), 0, PageAnswers::default());
        let values = live().take(limit).map(|(key, record)| (key.to_owned(), record.value.clone()));
        answers.ask_early(context, self.copied_at, (K::group(&scan.prefix), &scan.query), values);
        for (key, record) in yielding(live()) {
            let answer = answers.of(context, self.copied_at, key, &record.value, &scan.query);
            bytes += key.len() + answer.bytes();
            keys.push((key.to_owned(), answer));
            if keys.len() == limit || bytes >= PAGE_BYTES || answers.should_end(is_late) {
                return PrefixPage { keys, upper: range.upper(), next: Some(key.to_owned()) };
            }
        }
        PrefixPage { keys, upper: range.upper(), next: None }
    }
}

fn page_limit(scan: &PrefixScan) -> usize {
    scan.limit.clamp(1, MAX_KEYS_PER_REQUEST) as usize
}

/// Runs the queries of one page.
#[derive(Default)]
pub(super) struct PageAnswers {
    /// The answers for the first keys, if their type computes them together.
    early: RefCell<BTreeMap<String, KeyAnswer>>,
    /// Whether a key's query has requested the end of the page.
    is_ended: cell::Cell<bool>,
}

impl PageAnswers {
    /// A key that gets no answer here is asked alone, which also reports its failure.
    pub(super) fn ask_early<K: KeyedValue>(
        &self,
        context: &Context<'_>,
        at: LogTime,
        (group, query): (Option<&str>, &[u8]),
        mut values: impl Iterator<Item = (String, K)>,
    ) {
        let (Some(group), Ok(query)) = (group, decode::<K::Query>(query)) else { return };
        let ask = || K::REMOTE_QUERIES.answer_page(context, at, group, query, &mut values);
        let answers = catch_unwind(AssertUnwindSafe(ask)).unwrap_or_default();
        let encoded = |(key, answer)| Some((key, limited(KeyAnswer::Encoded(encode_to_vec(&answer).ok()?))));
        self.early.borrow_mut().extend(answers.into_iter().filter_map(encoded));
    }

    /// Returns the answer of one value to an encoded query. A failure affects only this key.
    pub(super) fn of<K: KeyedValue>(
        &self,
        context: &Context<'_>,
        at: LogTime,
        key: &str,
        value: &K,
        query: &[u8],
    ) -> KeyAnswer {
        if let Some(answer) = self.early.borrow_mut().remove(key) {
            return answer;
        }
        let run = || {
            let (answer, ends_page) = K::REMOTE_QUERIES.answer_in_page(value, context, at, key, decode(query)?);
            self.is_ended.set(self.is_ended.get() || ends_page);
            encode_to_vec(&answer)
        };
        limited(match catch_unwind(AssertUnwindSafe(run)) {
            Ok(Ok(answer)) => KeyAnswer::Encoded(answer),
            Ok(Err(error)) => KeyAnswer::Failed(error.to_string()),
            Err(panic) => {
                let text = panic.downcast_ref::<&str>().copied().or(panic.downcast_ref::<String>().map(String::as_str));
                KeyAnswer::Failed(format!("the query panicked: {}", text.unwrap_or("no message")))
            }
        })
    }

    /// Whether the page should end although it has room. It first uses the answers that it has.
    pub(super) fn should_end(&self, is_late: impl FnOnce() -> bool) -> bool {
        self.early.borrow().is_empty() && (self.is_ended.get() || is_late())
    }
}

fn limited(answer: KeyAnswer) -> KeyAnswer {
    match answer.bytes() {
        bytes if bytes > MAX_SCANNED_ANSWER_BYTES => KeyAnswer::TooLarge { bytes: bytes as u64 },
        _ => answer,
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU32, Ordering};

    use rafted_value::Value as _;

    use super::*;
    use crate::keyed_value::{Outcome, RemoteQueries};
    use crate::shard::{Precondition, Run, Shard, ShardCommand, ShardId, ShardQuery, Step};

    rafted_value::messages! {
        /// A value whose query answers with its time, or panics if its key ends in 00. Its clock advances each time it
        /// is read.
        pub struct Item {}
    }

    impl KeyedValue for Item {
        const NAME: &'static str = "item";
        const REMOTE_QUERIES: &'static dyn RemoteQueries<Self> = &Features;
        type Command = ();
        type Reply = ();
        type Query = ();
        type Answer = u64;

        fn command(_: Option<&Self>, _: &str, (): ()) -> Outcome<Self, ()> {
            Outcome::set(Self {}, ())
        }

        fn query(&self, _: &str, (): ()) -> u64 {
            0
        }

        fn group(key: &str) -> Option<&str> {
            key.split('/').next()
        }
    }

    struct Features;

    impl RemoteQueries<Item> for Features {
        fn permit(&self, _: &Context<'_>, (_, group): (&str, &str), (): &()) -> Option<rafted_value::PendingPermit> {
            if group == "slow" { Some(Box::pin(std::future::pending())) } else { None }
        }

        fn answer(&self, _: &Item, _: &Context<'_>, copied_at: LogTime, key: &str, (): ()) -> u64 {
            assert!(!key.ends_with("00"), "planned");
            copied_at.as_millis()
        }

        fn clock(&self, context: &Context<'_>) -> Duration {
            context
                .environment::<AtomicU32>()
                .map_or(Duration::ZERO, |reads| PAGE_TIME * reads.fetch_add(1, Ordering::Relaxed))
        }
    }

    fn create(shard: &mut Shard<Item>, key: String) {
        shard.command(ShardCommand::Run(Run { key, precondition: Precondition::None, once: None, command: () }));
    }

    fn shard_with(keys: impl IntoIterator<Item = String>) -> Shard<Item> {
        let mut shard = Shard::default();
        shard.command(ShardCommand::Take(Step::Serve { id: ShardId { keyspace: 1, shard: 0 }, range: HashRange::ALL }));
        keys.into_iter().for_each(|key| create(&mut shard, key));
        shard
    }

    #[test]
    fn a_query_that_needs_a_permit_runs_on_a_copy() {
        let shard = shard_with(["slow/a", "quick/a"].map(str::to_owned));
        let context = Context::new(LogTime::default(), 1, None);
        let is_copied = |key: &str| shard.table_query(&context, ShardQuery::Get { key: key.into(), query: () }).is_ok();
        assert_eq!(["slow/a", "slow/missing", "quick/a"].map(is_copied), [true, false, false]);
    }

    /// Reads all pages. Returns their number, and the keys with their answers.
    fn pass(shard: &Shard<Item>, context: &Context<'_>, prefix: &str, limit: u32) -> (u64, Vec<(String, KeyAnswer)>) {
        let query = encode_to_vec(&()).unwrap();
        let mut scan = PrefixScan { prefix: prefix.to_owned(), lower: KeyHash(0), after: None, limit, query };
        let (mut pages, mut keys) = (0, Vec::new());
        loop {
            let ShardAnswer::PrefixPage(page) = shard.query_in(context, ShardQuery::ScanPrefix(Box::new(scan.clone())))
            else {
                panic!("no page")
            };
            pages += 1;
            assert!(pages <= 1_000, "the pass makes no progress");
            keys.extend(page.keys);
            match (page.next, page.upper.0.checked_add(1)) {
                (None, None) => return (pages, keys),
                (None, Some(lower)) => (scan.lower, scan.after) = (KeyHash(lower), None),
                (after, _) => scan.after = after,
            }
        }
    }

    #[test]
    fn pages_have_each_key_once_even_if_time_is_always_up() {
        let mut wanted: Vec<String> = (1..=150).map(|number| format!("b/{number}")).collect();
        let others = (0..2_500).map(|number| format!("{}/{number}", ["a", "c"][number % 2]));
        let shard = shard_with(others.chain(wanted.clone()));
        wanted.sort_by_key(|key| KeyHash::of(key));
        let reads = AtomicU32::new(0);
        let (early, late) =
            (Context::new(LogTime::default(), 0, None), Context::new(LogTime::default(), 0, Some(&reads)));
        for context in [early, late] {
            let (_, found) = pass(&shard, &context, "b/", 7);
            let failed: Vec<_> = found.iter().filter(|(_, answer)| matches!(answer, KeyAnswer::Failed(_))).collect();
            assert_eq!(failed, [&("b/100".to_owned(), KeyAnswer::Failed("the query panicked: planned".to_owned()))]);
            assert_eq!(found.into_iter().map(|(key, _)| key).collect::<Vec<_>>(), wanted);
        }
        // After a merge, a pass may continue at a hash in the middle of a cell.
        let (lower, query) = (KeyHash::of(&wanted[70]), encode_to_vec(&()).unwrap());
        let scan = PrefixScan { prefix: "b/".to_owned(), lower, after: None, limit: 2, query };
        let ShardAnswer::PrefixPage(page) = shard.query_in(&early, ShardQuery::ScanPrefix(Box::new(scan.clone())))
        else {
            panic!("no page")
        };
        assert_eq!(page.keys.into_iter().map(|(key, _)| key).collect::<Vec<_>>(), wanted[70..72]);
    }

    #[test]
    fn no_key_is_lost_where_a_page_runs_out_of_cells() {
        let mut keys: Vec<String> = (0..150).map(|number| format!("a/{number}")).collect();
        keys.sort_by_key(|key| KeyHash::of(key));
        let context = Context::new(LogTime::default(), 0, None);
        // Each key gets its own cell, and has the first hash of that cell, or the last one.
        for offset in [0, 1] {
            let mut shard = shard_with(keys.clone());
            keys.iter().for_each(|key| shard.cells.cut(KeyHash(KeyHash::of(key).0 + offset)));
            let (pages, found) = pass(&shard, &context, "a/", 1_000);
            assert_eq!(found.into_iter().map(|(key, _)| key).collect::<Vec<_>>(), keys);
            assert_eq!(pages, keys.len().div_ceil(PAGE_CELLS) as u64);
            let (pages, found) = pass(&shard, &context, "a/14", 1_000);
            assert_eq!((pages, found.len()), (1, 11), "cells without the prefix must not end a page");
            let scan = PrefixScan { prefix: "a/".into(), lower: KeyHash(0), after: None, limit: 3, query: Vec::new() };
            let held = PageCells::new(&context, &shard.keys(), &scan).map_or(0, |page| page.cells.len());
            assert!((3..=4).contains(&held), "a page of 3 keys holds {held} cells");
        }
    }

    #[test]
    fn a_page_sees_neither_later_commands_nor_a_later_time() {
        let at = |millis| Context::new(LogTime::from_millis(millis), 0, None);
        let mut shard = shard_with(["a/1".to_owned()]);
        let query = encode_to_vec(&()).unwrap();
        let scan = PrefixScan { prefix: "a/".to_owned(), lower: KeyHash(0), after: None, limit: 7, query };
        let read = shard.long_query(&at(5), &ShardQuery::ScanPrefix(Box::new(scan))).unwrap();
        create(&mut shard, "a/2".to_owned());
        let ShardAnswer::PrefixPage(page) = read(&at(9)) else { panic!("no page") };
        assert_eq!(page.keys, [("a/1".to_owned(), KeyAnswer::Encoded(encode_to_vec(&5_u64).unwrap()))]);
    }
}
