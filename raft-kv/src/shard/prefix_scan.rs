//! Runs one query on many keys that have the same prefix.
//!
//! Commands on the shard wait while a query runs. So one scan reads only a small page, and the caller asks again for
//! the next one. Keys are read in the order of their hashes. This order stays the same even if shards are split or
//! merged between two pages.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;

use rafted_value::{Context, decode, encode_to_vec};

use super::Shard;
use super::message::{KeyAnswer, MAX_KEYS_PER_REQUEST, PrefixPage, PrefixScan, ShardAnswer};
use super::ownership::Owner;
use crate::hash::{HashRange, KeyHash};
use crate::keyed_value::KeyedValue;

/// The maximum size of one key's encoded answer.
pub const MAX_SCANNED_ANSWER_BYTES: usize = 1 << 20;

/// A page ends as soon as it reaches or exceeds this size.
const PAGE_BYTES: usize = 256 << 10;

/// How long a shard may read one page. The time is checked after each key, so a slow query can exceed it.
const PAGE_TIME: Duration = Duration::from_micros(200);

impl<K: KeyedValue> Shard<K> {
    pub(super) fn scan_prefix(&self, context: &Context<'_>, scan: &PrefixScan) -> ShardAnswer<K::Answer> {
        let after = scan.after.as_deref();
        let from = after.map_or(scan.lower, KeyHash::of);
        if let Owner::Moved { wait } = self.ownership.owner(from) {
            return ShardAnswer::Moved { wait, to: self.redirects.find(from).filter(|_| !wait) };
        }
        match self.ownership.served().and_then(|served| HashRange::new(from, served.upper())) {
            Some(range) => ShardAnswer::PrefixPage(Box::new(self.prefix_page(context, scan, range))),
            None => ShardAnswer::Moved { wait: true, to: None },
        }
    }

    /// Reads the first page of `range`. Each page makes progress: it covers at least one key, or one cell (a group of
    /// keys with adjacent hashes).
    fn prefix_page(&self, context: &Context<'_>, scan: &PrefixScan, range: HashRange) -> PrefixPage {
        let is_late = |began: Duration| K::scan_clock(context).saturating_sub(began) >= PAGE_TIME;
        let limit = scan.limit.clamp(1, MAX_KEYS_PER_REQUEST) as usize;
        let start = scan.after.as_deref().map(|after| (range.lower(), after));
        let (mut keys, mut bytes, mut began) = (Vec::new(), 0, None);
        for (first_hash, cell) in self.cells.cells_of(range) {
            // `first_hash.0 - 1` below cannot underflow. Only the first cell can begin at hash 0. For that cell,
            // `began` is still `None`, so the branch is skipped.
            if began.is_some_and(is_late) {
                return PrefixPage { keys, upper: KeyHash(first_hash.0 - 1), next: None };
            }
            let mut found: Vec<_> = (cell.keys.records(&scan.prefix, None))
                .map(|(key, record)| ((KeyHash::of(key.as_str()), key.as_str()), record))
                .filter(|(place, _)| range.contains(place.0) && start.is_none_or(|start| *place > start))
                .collect();
            found.sort_unstable_by_key(|(place, _)| *place);
            // Start measuring the time only after the first cell's keys are sorted. On a slow machine, that sort alone
            // could take all of `PAGE_TIME`.
            let began = *began.get_or_insert_with(|| K::scan_clock(context));
            for ((_, key), record) in found {
                let answer = answer_of(context, key, &record.value, &scan.query);
                bytes += key.len() + answer.bytes();
                keys.push((key.to_owned(), answer));
                if keys.len() == limit || bytes >= PAGE_BYTES || is_late(began) {
                    return PrefixPage { keys, upper: range.upper(), next: Some(key.to_owned()) };
                }
            }
        }
        PrefixPage { keys, upper: range.upper(), next: None }
    }
}

/// Runs an encoded query on one value. A failure affects only this key.
fn answer_of<K: KeyedValue>(context: &Context<'_>, key: &str, value: &K, query: &[u8]) -> KeyAnswer {
    let run = || encode_to_vec(&value.query_in(context, key, decode(query)?));
    let answer = match catch_unwind(AssertUnwindSafe(run)) {
        Ok(Ok(answer)) => KeyAnswer::Encoded(answer),
        Ok(Err(error)) => KeyAnswer::Failed(error.to_string()),
        Err(panic) => {
            let text = panic.downcast_ref::<&str>().copied().or(panic.downcast_ref::<String>().map(String::as_str));
            KeyAnswer::Failed(format!("the query panicked: {}", text.unwrap_or("no message")))
        }
    };
    match answer.bytes() {
        bytes if bytes > MAX_SCANNED_ANSWER_BYTES => KeyAnswer::TooLarge { bytes: bytes as u64 },
        _ => answer,
    }
}

impl KeyAnswer {
    fn bytes(&self) -> usize {
        match self {
            Self::Encoded(answer) => answer.len(),
            Self::Failed(reason) => reason.len(),
            Self::TooLarge { .. } => 0,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU32, Ordering};

    use rafted_value::{LogTime, Value as _};

    use super::*;
    use crate::keyed_value::Outcome;
    use crate::shard::{Precondition, Run, ShardCommand, ShardId, Step};

    rafted_value::messages! {
        /// A value whose query panics if its key ends in 00. Its clock advances each time it is read.
        pub struct Item {}
    }

    impl KeyedValue for Item {
        const NAME: &'static str = "item";
        type Command = ();
        type Reply = ();
        type Query = ();
        type Answer = ();

        fn command(_: Option<&Self>, _: &str, (): ()) -> Outcome<Self, ()> {
            Outcome::set(Self {}, ())
        }

        fn query(&self, key: &str, (): ()) {
            assert!(!key.ends_with("00"), "planned");
        }

        fn scan_clock(context: &Context<'_>) -> Duration {
            context
                .environment::<AtomicU32>()
                .map_or(Duration::ZERO, |reads| PAGE_TIME * reads.fetch_add(1, Ordering::Relaxed))
        }
    }

    /// Reads all pages. Returns their number, and the keys with their answers.
    fn pass(shard: &Shard<Item>, context: &Context<'_>, prefix: &str) -> (u64, Vec<(String, KeyAnswer)>) {
        let query = encode_to_vec(&()).unwrap();
        let mut scan = PrefixScan { prefix: prefix.to_owned(), lower: KeyHash(0), after: None, limit: 7, query };
        let (mut pages, mut keys) = (0, Vec::new());
        loop {
            let ShardAnswer::PrefixPage(page) = shard.scan_prefix(context, &scan) else { panic!("no page") };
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
        let mut shard = Shard::<Item>::default();
        shard.command(ShardCommand::Take(Step::Serve { id: ShardId { keyspace: 1, shard: 0 }, range: HashRange::ALL }));
        let mut wanted: Vec<String> = (1..=150).map(|number| format!("b/{number}")).collect();
        for key in (0..2_500).map(|number| format!("{}/{number}", ["a", "c"][number % 2])).chain(wanted.clone()) {
            shard.command(ShardCommand::Run(Run { key, precondition: Precondition::None, once: None, command: () }));
        }
        wanted.sort_by_key(|key| KeyHash::of(key));
        let reads = AtomicU32::new(0);
        let (early, late) =
            (Context::new(LogTime::default(), 0, None), Context::new(LogTime::default(), 0, Some(&reads)));
        for context in [early, late] {
            let (_, found) = pass(&shard, &context, "b/");
            let failed: Vec<_> = found.iter().filter(|(_, answer)| matches!(answer, KeyAnswer::Failed(_))).collect();
            assert_eq!(failed, [&("b/100".to_owned(), KeyAnswer::Failed("the query panicked: planned".to_owned()))]);
            assert_eq!(found.into_iter().map(|(key, _)| key).collect::<Vec<_>>(), wanted);
        }
        // After a merge, a pass may continue at a hash in the middle of a cell.
        let (lower, query) = (KeyHash::of(&wanted[70]), encode_to_vec(&()).unwrap());
        let scan = PrefixScan { prefix: "b/".to_owned(), lower, after: None, limit: 2, query };
        let ShardAnswer::PrefixPage(page) = shard.scan_prefix(&early, &scan) else { panic!("no page") };
        assert_eq!(page.keys.into_iter().map(|(key, _)| key).collect::<Vec<_>>(), wanted[70..72]);
        assert!(shard.cells.count() > 2);
        assert_eq!((pass(&shard, &early, "x/").0, pass(&shard, &late, "x/").0), (1, shard.cells.count()));
    }
}
