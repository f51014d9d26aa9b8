//! Sends the same commands and queries to two replicas of a shard, of which only one parks. No result may differ.

mod moves;

use std::collections::BTreeMap;
use std::time::Duration;

use rafted_value::{Context, Value, decode, encode, encode_to_vec};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;
use crate::keyed_value::{Expiry, Label, Outcome};
use crate::shard::{
    ChangesSince, Cursor, Frozen, Once, Precondition, PrefixScan, Run, Shard, ShardAnswer, ShardCommand, ShardId,
    ShardQuery, ShardReply, Step, StepTaken, Tally, Transfer,
};

rafted_value::messages! {
    #[derive(Default)]
    struct Item { bytes: Vec<u8>, until: Option<u64>, is_working: bool }
}

impl KeyedValue for Item {
    const NAME: &'static str = "item";
    const PARKS: bool = true;
    const EXPIRY: Option<&'static dyn Expiry<Self>> = Some(&Features);
    /// The next value. The reply is the previous one.
    type Command = Option<Self>;
    type Reply = Option<Self>;
    type Query = ();
    type Answer = Self;

    fn command(current: Option<&Self>, _: &str, next: Option<Self>) -> Outcome<Self, Option<Self>> {
        next.map_or(Outcome::remove(current.cloned()), |next| Outcome::set(next, current.cloned()))
    }

    fn query(&self, _: &str, (): ()) -> Self {
        self.clone()
    }

    fn size(&self) -> u64 {
        self.bytes.len() as u64
    }

    fn has_work(&self) -> bool {
        self.is_working
    }

    fn account(key: &str) -> Option<&str> {
        key.get(..1)
    }

    fn parks_with_work(&self) -> bool {
        self.bytes.len() > 1
    }

    fn label(&self) -> Label {
        Label::new(self.size() % 2, 0, self.until.is_some())
    }
}

struct Features;

impl Expiry<Item> for Features {
    fn deadline(&self, value: &Item) -> Option<LogTime> {
        value.until.map(LogTime::from_millis)
    }

    fn first_version(&self) -> u32 {
        0
    }
}

#[test]
fn a_split_sees_a_heavy_key_among_many_parked_ones() {
    let (mut shard, context) = (Shard::<Item>::default(), Context::new(LogTime::default(), 1, None));
    shard.command(ShardCommand::Take(Step::Serve { id: ShardId { keyspace: 0, shard: 0 }, range: HashRange::ALL }));
    for (key, bytes) in (0..5_000).map(|number| (number.to_string(), 1)).chain([("heavy".to_owned(), 5 << 20)]) {
        let command = Some(Item { bytes: vec![0; bytes], ..Item::default() });
        shard.command(ShardCommand::Run(Run { key, command, once: None, precondition: Precondition::None }));
    }
    for bytes in [0, u64::MAX] {
        shard.tidy_table(&context, bytes);
        let weigh = |offset| shard.weigh(LogTime::default(), KeyHash(KeyHash::of("heavy").0 + offset));
        assert!(weigh(0).0 < 1 << 20 && weigh(0).1 >= 5 << 20, "{:?}", weigh(0));
        assert!(weigh(1).0 >= 5 << 20 && weigh(1).1 < 1 << 20, "{:?}", weigh(1));
    }
    assert_eq!(shard.cells.parked.keys, 5_001);
}

/// Returns a command that sets a key to a value of this size.
fn set_size(key: &str, bytes: usize) -> ShardCommand<Option<Item>> {
    let command = Some(Item { bytes: vec![0; bytes], ..Item::default() });
    ShardCommand::Run(Run { key: key.to_owned(), command, once: None, precondition: Precondition::None })
}

fn with_parked_and_active_key(context: &Context<'_>) -> Shard<Item> {
    let mut shard = Shard::<Item>::default();
    shard.command(ShardCommand::Take(Step::Serve { id: ShardId { keyspace: 0, shard: 0 }, range: HashRange::ALL }));
    shard.command(set_size("parked", 2_000));
    shard.tidy_table(context, u64::MAX);
    shard.command(set_size("active", 1));
    shard
}

#[test]
fn only_a_parked_key_is_prefetched_and_it_stays_parked() {
    let context = Context::new(LogTime::default(), 1, None);
    let shard = with_parked_and_active_key(&context);
    assert!(shard.prefetch(&context, set_size("active", 2)).is_empty());
    let fetches = shard.prefetch(&context, set_size("parked", 2));
    assert_eq!(fetches.len(), 1);
    fetches.into_iter().for_each(|fetch| fetch());
    assert_eq!(shard.cells.parked.keys, 1);
}

#[test]
fn queries_of_many_parked_keys_read_a_copy_while_commands_continue() {
    let context = Context::new(LogTime::default(), 1, None);
    let scan = ShardQuery::<()>::Scan { range: HashRange::ALL, after: None, limit: 10, query: encode_to_vec(&()).ok() };
    for query in [scan, ShardQuery::Versions(vec!["parked".to_owned()])] {
        let mut shard = with_parked_and_active_key(&context);
        let before = shard.query_in(&context, query.clone());
        let Ok(read) = shard.table_query(&context, query.clone()) else { panic!("the query blocks commands") };
        shard.command(set_size("parked", 2));
        assert_eq!(read(&context), before);
        assert_ne!(shard.query_in(&context, query), before);
    }
}

#[test]
fn a_list_of_parked_keys_has_the_keys_and_the_time_of_its_copy() {
    let [context, later] = [0, 2_000].map(|millis| Context::new(LogTime::from_millis(millis), 1, None));
    let mut shard = with_parked_and_active_key(&context);
    let (key, command) = ("lease".to_owned(), Some(Item { until: Some(1_000), ..Item::default() }));
    shard.command(ShardCommand::Run(Run { key, command, once: None, precondition: Precondition::None }));
    let list = ShardQuery::<()>::List { prefix: String::new(), after: None, limit: 10 };
    let Ok(read) = shard.table_query(&context, list) else { panic!("the list blocks commands") };
    shard.command(set_size("new", 1));
    let ShardAnswer::Keys { keys, .. } = read(&later) else { panic!("no keys") };
    assert_eq!(keys, ["active", "lease", "parked"]);
}

#[test]
fn a_purge_deletes_the_outdated_rows_of_woken_keys() {
    let (mut shard, context) = (Shard::<Item>::default(), Context::new(LogTime::default(), 1, None));
    shard.command(ShardCommand::Take(Step::Serve { id: ShardId { keyspace: 0, shard: 0 }, range: HashRange::ALL }));
    for (bytes, parked) in [(2_000, u64::MAX), (1, 0)] {
        for key in (0..300).map(|number| number.to_string()) {
            let command = Some(Item { bytes: vec![7; bytes], ..Item::default() });
            shard.command(ShardCommand::Run(Run { key, command, once: None, precondition: Precondition::None }));
        }
        shard.tidy_table(&context, parked);
    }
    assert!(!shard.table().is_empty());
    while shard.tidy_table(&context.with_scrubbing(), 0).has_more {}
    assert!(shard.table().is_empty());
    shard.tidy_table(&context, u64::MAX);
    assert_eq!(layout::names(shard.table(), "", None).count(), 300);
}

#[test]
fn a_rare_prefix_is_found_without_reading_the_records_of_other_keys() {
    let (mut table, mut wanted) = (Table::default(), Vec::new());
    for key in (0..2_100).map(|number| format!("a{number}")) {
        let (hash, record) = (KeyHash::of(&key), Record::new(&key, Item::default(), 1));
        assert!(
            layout::store(&mut table, (hash, key.as_str()), &record, (<Item as KeyedValue>::VERSION, false)).is_some()
        );
        wanted.push((hash, Key::new(&key), None));
    }
    wanted.sort();
    // A search through the records would reach its limit within these.
    for hash in 0..layout::MAX_SCANNED_ROWS as u32 {
        table.write(&layout::record_key(KeyHash(hash), "b"), Some(&[]));
    }
    assert_eq!(with_prefix(&table, 18_484, "a", HashRange::ALL, 10), (wanted[..=10].to_vec(), wanted[10].0));
    assert_eq!(with_prefix(&table, 18_484, "a", HashRange::ALL, 3_000), (wanted, KeyHash(u32::MAX)));

    // In this range, the prefix is common. The search returns the rows, so loading them needs no further reads.
    let (found, _) = with_prefix(&table, 18_484, "a", HashRange::new(KeyHash(1 << 20), KeyHash(u32::MAX)).unwrap(), 10);
    assert_eq!(found.iter().filter_map(|found| load_found::<Item>(&Table::default(), found)).count(), 10);
}

/// Two shards. Each has a replica that parks no keys by itself, and one that does.
struct World {
    shards: [[Shard<Item>; 2]; 2],
    random: StdRng,
    now: u64,
}

impl World {
    fn new(seed: u64) -> Self {
        let mut world = Self { shards: Default::default(), random: StdRng::seed_from_u64(seed), now: 1 << 40 };
        world.take(0, Step::Serve { id: ShardId { keyspace: 0, shard: 0 }, range: HashRange::ALL });
        world
    }

    fn context(&self) -> Context<'static> {
        Context::new(LogTime::from_millis(self.now), self.now, None)
    }

    fn send(&mut self, at: usize, command: ShardCommand<Option<Item>>) -> ShardReply<Option<Item>> {
        let context = self.context();
        let [plain, parked] =
            self.shards[at].each_mut().map(|shard| match shard.command_in(&context, command.clone()) {
                ShardReply::Taken(Ok(taken)) => ShardReply::Taken(Ok(StepTaken { unswept: 0, ..taken })),
                reply => reply,
            });
        assert_eq!(plain, parked, "{command:?}");
        if self.now.is_multiple_of(5) {
            self.shards[at][1].tidy_table(&context.with_scrubbing(), 0);
        }
        if self.random.random_bool(0.7) {
            self.shards[at][1].tidy_table(&context, [0, 200, u64::MAX][self.random.random_range(0..3)]);
        }
        plain
    }

    fn take(&mut self, at: usize, step: Step) -> StepTaken {
        let ShardReply::Taken(taken) = self.send(at, ShardCommand::Take(step)) else { panic!() };
        taken.unwrap()
    }

    fn put(&mut self, at: usize, key: String, once: Option<Once>, command: Option<Item>) {
        self.send(at, ShardCommand::Run(Run { key, precondition: Precondition::None, once, command }));
    }

    fn key(&mut self) -> String {
        format!("{}{}", ["a", "b"][self.random.random_range(0..2)], self.random.random_range(0..25))
    }

    fn work(&mut self) {
        for _ in 0..25 {
            let (key, random) = (self.key(), &mut self.random);
            self.now += random.random_range(1..1_000);
            let bytes = vec![random.random(); [0, 5, 1_500][random.random_range(0..3)]];
            let until = random.random_bool(0.4).then(|| self.now + random.random_range(0..40_000));
            let item = Some(Item { bytes, until, is_working: random.random_bool(0.1) });
            let once = Once { client: client_of(&key), serial: random.random_range(1..3), fingerprint: 0 };
            let once = random.random_bool(0.4).then(|| once.kept_for(Duration::from_secs(60)));
            let (at, choice) = (random.random_range(0..2), random.random_range(0..30));
            match choice {
                0 => drop(self.send(at, ShardCommand::RemovePrefix { prefix: key, limit: 3 })),
                1 | 2 => drop(self.send(at, ShardCommand::Tick { limit: 3 })),
                3 => self.shards[at][1] = decode(&encode(&self.shards[at][1]).unwrap()).unwrap(),
                _ => (0..2).for_each(|at| self.put(at, key.clone(), once.clone(), item.clone().filter(|_| choice > 8))),
            }
        }
        self.compare("a");
    }

    fn compare(&mut self, prefix: &str) {
        let (key, context) = (self.key(), self.context());
        let queries = [
            ShardQuery::Get { key: key.clone(), query: () },
            ShardQuery::Versions(vec![key.clone()]),
            ShardQuery::Room { key: key.clone(), once: Once { client: client_of(&key), serial: 1, fingerprint: 0 } },
            ShardQuery::List { prefix: prefix.into(), after: None, limit: 1_000 },
            ShardQuery::List { prefix: String::new(), after: Some(key), limit: 7 },
            ShardQuery::Accounts,
        ];
        for replicas in &self.shards {
            let [plain, parked] = replicas.each_ref().map(|shard| {
                let answers = queries.clone().map(|query| shard.query_in(&context, query));
                let (tally, mut of_account) = (shard.tally(), shard.keys_of("a", 1, None).collect::<Vec<_>>());
                of_account.sort();
                let counts = format!("{:?}", tally.changes_since(&Tally::default()));
                let timers = (shard.next_deadline(), shard.due(context.log_time()), work_of(shard));
                (answers, counts, of_account, timers, shard.cells.totals(), scans(shard, &context, prefix))
            });
            assert_eq!(plain, parked);
        }
    }

    /// Moves a range while commands continue. Returns whether the move was completed instead of aborted.
    fn move_range(&mut self, from: usize, transfer: Transfer, may_abort: bool) -> bool {
        let (to, workflow, mut chunk) = (1 - from, transfer.workflow, 0);
        self.take(to, Step::Receive { id: ShardId { keyspace: 0, shard: to as u64 }, transfer });
        self.take(from, Step::Send { transfer });
        let mut copy = |world: &mut Self, round| {
            let mut cursor = Cursor::Start;
            while cursor != Cursor::End {
                let source = &world.shards[from][usize::from(world.random.random_bool(0.8))];
                let query = ShardQuery::Export { workflow, round, chunk, from: cursor };
                let ShardAnswer::Exported(exported) = source.query_in(&world.context(), query) else { panic!() };
                (chunk, cursor) = (chunk + 1, exported.to.clone());
                assert!(matches!(world.send(to, ShardCommand::Install(exported)), ShardReply::Taken(Ok(_))));
            }
            world.work();
        };
        copy(self, 0);
        let StepTaken { round, last_version, log_time, .. } = self.take(from, Step::Freeze { workflow, finished: 0 });
        copy(self, round);
        if may_abort && self.random.random_bool(0.3) {
            self.take(to, Step::Abandon { workflow });
            self.take(from, Step::Unfreeze { workflow });
            return false;
        }
        let keys = |world: &Self| world.shards.iter().map(|[_, parked]| parked.stats().keys).sum::<u64>();
        let before = keys(self);
        self.take(to, Step::Own { workflow, frozen: Frozen { round, last_version, log_time } });
        self.take(from, Step::Drop { workflow, target: None });
        assert_eq!(keys(self), before);
        true
    }
}

/// Returns all keys with work, and their sizes.
fn work_of(shard: &Shard<Item>) -> Vec<(u64, String)> {
    let (mut keys, mut page) = (shard.with_work(usize::MAX), shard.parked_with_work(None, 2));
    while let Some(last) = page.last().cloned() {
        keys.append(&mut page);
        page = shard.parked_with_work(Some(&last), 2);
    }
    keys.sort();
    keys.iter().map(|key| (shard.read_later(key, |item| item.bytes.len() as u64)().unwrap(), key.clone())).collect()
}

#[test]
fn keys_with_work_are_parked_if_their_type_allows_it_and_do_not_hold_up_others() {
    let mut world = World::new(0);
    for number in 0..30 {
        let item = Item { bytes: vec![0; number % 3], until: None, is_working: number % 3 > 0 };
        world.put(0, format!("a{number}"), None, Some(item));
    }
    let (context, shard) = (world.context(), &mut world.shards[0][0]);
    let work = work_of(shard);
    let tidied = shard.tidy_table(&context, u64::MAX);
    assert_eq!((shard.iter().count(), tidied.movable_bytes), (10, 0));
    assert_eq!(work_of(shard), work);
}

/// The windows of the first client are in cells, and can be parked. Those of the second are rows.
fn client_of(key: &str) -> String {
    String::from(if key.starts_with('a') { "~client" } else { "client" })
}

/// Reads all keys with a prefix in each of the three ways that have pages.
fn scans(shard: &Shard<Item>, context: &Context<'_>, prefix: &str) -> BTreeMap<String, Vec<u64>> {
    let (mut found, query) = (BTreeMap::<_, Vec<u64>>::new(), encode_to_vec(&()).unwrap());
    let Some(range) = shard.served() else { return found };
    let mut note = |key: String, number| found.entry(key).or_default().push(number);
    let (limit, mut next) = (shard.stats().keys as u32 / 4 + 1, Some(None));
    while let Some(after) = next {
        let scan = ShardQuery::Scan { range, after, limit, query: Some(query.clone()) };
        let ShardAnswer::Scanned(page) = shard.query_in(context, scan) else { panic!() };
        page.keys.into_iter().for_each(|(key, item)| note(key, item.unwrap().size()));
        next = page.next.map(Some);
    }
    let mut next = Some((range.lower(), None));
    while let Some((lower, after)) = next {
        let scan = PrefixScan { prefix: prefix.into(), lower, after, limit, query: query.clone() };
        let ShardAnswer::PrefixPage(page) = shard.query_in(context, ShardQuery::ScanPrefix(Box::new(scan))) else {
            panic!()
        };
        page.keys.into_iter().for_each(|(key, _)| note(key, 0));
        let rest = (page.upper < range.upper()).then(|| (KeyHash(page.upper.0 + 1), None));
        next = page.next.map(|key| (lower, Some(key))).or(rest);
    }
    let mut next = Some(range);
    while let Some(range) = next {
        let asked = ChangesSince { prefix: prefix.into(), range, since: None };
        let ShardAnswer::ChangedCells(page) = shard.query_in(context, ShardQuery::ChangesSince(Box::new(asked))) else {
            panic!()
        };
        page.ranges.into_iter().flat_map(|(_, keys)| keys).for_each(|(key, version)| note(key, version));
        next = page.next.and_then(|lower| HashRange::new(lower, range.upper()));
    }
    found
}

#[test]
fn parking_changes_no_result_and_leaves_no_rows_behind() {
    let parts = HashRange::divide(3);
    for seed in 0..12 {
        let (mut world, mut owner) = (World::new(seed), 0);
        world.work();
        world.move_range(0, Transfer { workflow: 1, range: parts[2] }, false);
        for workflow in 2..10 {
            owner ^= usize::from(world.move_range(owner, Transfer { workflow, range: parts[1] }, true));
            (0..workflow % 2).for_each(|_| world.work());
        }
        // If a head expires during a move, its blocks stay until their own expiry, which is up to a day later.
        world.now += 76_000 + 86_400_000;
        for at in 0..2 {
            world.send(at, ShardCommand::RemovePrefix { prefix: String::new(), limit: 1_000 });
            world.send(at, ShardCommand::Tick { limit: 1 });
            let (context, shard) = (world.context(), &mut world.shards[at][1]);
            while shard.tidy_table(&context, u64::MAX).has_more {}
            assert!(shard.cells.parked.has_rows && shard.table().is_empty(), "seed {seed}: {:?}", shard.table());
        }
    }
}

#[test]
fn many_parked_keys_are_scanned_in_pages_and_split_in_halves() {
    let mut world = World::new(0);
    (0..5_000).for_each(|number| world.put(0, format!("a{number}"), None, Some(Item::default())));
    world.compare("a12");
    let at = world.shards[0][1].split_at(LogTime::default(), false).unwrap();
    world.move_range(0, Transfer { workflow: 1, range: HashRange::new(at, KeyHash(u32::MAX)).unwrap() }, false);
    world.compare("a");
    assert!((2_300..2_700).contains(&world.shards[1][1].stats().keys));
}

#[test]
fn an_imported_block_is_parked_only_where_memory_is_short_and_ends_at_a_split() {
    use crate::shard::{Entry, Import};

    let (mut world, halves) = (World::new(0), HashRange::divide(2));
    world.move_range(0, Transfer { workflow: 1, range: halves[1] }, false);
    world.send(0, ShardCommand::RemovePrefix { prefix: String::new(), limit: 1_000 });
    let mut keys = Vec::from_iter((100..140).map(|number| format!("a{number}")));
    keys.sort_by_key(|key| KeyHash::of(key));
    let own = keys.iter().filter(|key| halves[0].contains(KeyHash::of(key))).count();
    assert!((3..keys.len()).contains(&own));
    world.put(0, keys[0].clone(), None, Some(Item::default()));
    let context = world.context();
    let mut page = Import { schema: <Item as KeyedValue>::VERSION, entries: Default::default(), replaces: true };
    for key in &keys {
        let command = Some(Item { bytes: vec![7], until: Some(world.now + 9), is_working: *key == keys[1] });
        let run = ShardCommand::Run(Run { key: key.clone(), precondition: Precondition::Absent, once: None, command });
        Entry::Command(&encode_to_vec(&run).unwrap()).write(key, &mut page.entries);
    }
    world.shards[0][1].tidy_table(&context, u64::MAX);
    for written in [own - 1, 0] {
        for (shard, in_memory) in world.shards[0].iter_mut().zip([own, 1]) {
            let reply = shard.command_in(&context, ShardCommand::Import(Box::new(page.clone())));
            let ShardReply::Imported(done) = reply else { panic!() };
            assert_eq!((done.replies.len(), done.replies.iter().flatten().count()), (own, written));
            assert_eq!(shard.iter().count(), in_memory);
        }
        world.compare("a");
    }
}

#[test]
fn the_least_recently_written_keys_are_parked() {
    let mut world = World::new(0);
    (0..100).for_each(|number| world.put(0, format!("a{number:02}"), None, Some(Item::default())));
    let (context, shard) = (world.context(), &mut world.shards[0][0]);
    shard.tidy_table(&context, shard.cells.movable_bytes() / 2);
    assert!(shard.iter().map(|(key, _)| key).eq((50..100).map(|number| format!("a{number}"))));
}
