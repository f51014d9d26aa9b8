//! Compares the named requests of shards with a model, through an upgrade, moves, expiry, snapshots and backups.

mod refusals;
mod windows;

use std::collections::BTreeMap;
use std::time::Duration;

use rafted_value::{Context, LogTime, Value, decode, encode};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use crate::hash::{HashRange, KeyHash};
use crate::keyed_value::{KeyedValue, Outcome};
use crate::rows::batch::RowBatch;
use crate::rows::layout::EXPIRIES;
use crate::shard::{
    CheckpointQuery, CheckpointRead, Cursor, Frozen, Once, Precondition, RequestCursor, Run, Shard, ShardAnswer,
    ShardCommand, ShardId, ShardQuery, ShardReply, Step, StepTaken, Transfer,
};

const MINUTE: u64 = 60_000;
const DAY: u64 = 24 * 60 * MINUTE;

rafted_value::messages! { struct Echo; }

impl KeyedValue for Echo {
    const NAME: &'static str = "echo";
    const PARKS: bool = true;
    type Command = String;
    type Reply = String;
    type Query = ();
    type Answer = ();

    /// Creates and removes the key in turn.
    fn command(current: Option<&Self>, _: &str, text: String) -> Outcome<Self, String> {
        if current.is_some() { Outcome::remove(text) } else { Outcome::set(Self, text) }
    }

    fn query(&self, _: &str, (): ()) {}
}

/// A key, a client and a serial.
type Name = (String, String, u64);

/// Omits the rows of parked keys. A move gives those even to a replica that never parks.
fn request_rows(shard: &Shard<Echo>) -> Vec<(Vec<u8>, Vec<u8>)> {
    shard.table().range(&[], &[EXPIRIES + 1]).map(|(key, value)| (key.to_vec(), value.to_vec())).collect()
}

fn request((key, client, serial): Name, keep: u64, command: String) -> ShardCommand<String> {
    let once = Some(Once { client, serial, fingerprint: 1 }.kept_for(Duration::from_millis(keep)));
    ShardCommand::Run(Run { key, precondition: Precondition::None, once, command })
}

#[test]
fn a_renamed_request_finds_its_record_under_the_other_name() {
    let mut world = World::new(0, 7);
    let once = |client: &str, serial, fingerprint| Once { client: client.into(), serial, fingerprint };
    let mut run = |once: Once, text: &str| {
        let once = Some(once.kept_for(Duration::from_millis(DAY)));
        let run = Run { key: "k".into(), precondition: Precondition::None, once, command: text.to_owned() };
        let ShardReply::Ran(ran) = world.send(0, ShardCommand::Run(run)) else { panic!("{text}") };
        ran.reply
    };
    for (client, serial) in [("=order 1", 0), ("web", 7)] {
        let [ann, bob] = ["ann", "bob"].map(|user| once(&format!("{user}{serial}"), 0, 9));
        assert_eq!(run(once(client, serial, 1), "old"), "old");
        assert_eq!(run(ann.or(once(client, serial, 1)), "retry"), "old");
        assert_eq!(run(bob.clone().or(once(client, serial, 2)), "other"), "other");
        assert_eq!(run(bob.clone(), "retry"), "other");
        assert_eq!(run(once("unused", serial, 1).or(bob), "retry"), "other");
    }
}

/// Two shards with two replicas each. The second replica parks its keys, and restarts from snapshots.
struct World {
    shards: [[Shard<Echo>; 2]; 2],
    /// The reply to each request, and the last time at which it is remembered.
    model: BTreeMap<Name, (String, u64)>,
    random: StdRng,
    now: u64,
    forms: u32,
}

impl World {
    fn new(seed: u64, forms: u32) -> Self {
        let random = StdRng::seed_from_u64(seed);
        let mut world = Self { shards: Default::default(), model: BTreeMap::new(), random, now: 1 << 40, forms };
        world.take(0, Step::Serve { id: ShardId { keyspace: 0, shard: 0 }, range: HashRange::ALL });
        world
    }

    fn context(&self) -> Context<'static> {
        Context::new(LogTime::from_millis(self.now), self.now, None).with_version(Shard::<Echo>::version_in(self.forms))
    }

    fn send(&mut self, at: usize, command: ShardCommand<String>) -> ShardReply<String> {
        let context = self.context();
        let [plain, parked] = self.shards[at].each_mut().map(|shard| shard.command_in(&context, command.clone()));
        assert!(plain == parked || matches!(plain, ShardReply::Taken(Ok(_))), "{plain:?} {parked:?}");
        if self.random.random_bool(0.1) {
            self.shards[at][1].tidy_table(&context, u64::MAX);
        }
        plain
    }

    fn take(&mut self, at: usize, step: Step) -> StepTaken {
        let ShardReply::Taken(taken) = self.send(at, ShardCommand::Take(step)) else { panic!() };
        taken.unwrap()
    }

    fn owner(&self, hash: KeyHash) -> Option<usize> {
        self.shards.iter().position(|[shard, _]| shard.served().is_some_and(|range| range.contains(hash)))
    }

    fn run(&mut self, name: Name, keep: u64, bytes: usize) {
        let Some(at) = self.owner(KeyHash::of(&name.0)) else { return };
        let text = format!("{:bytes$}", self.now);
        let ShardReply::Ran(ran) = self.send(at, request(name.clone(), keep, text.clone())) else { panic!("{name:?}") };
        let known = self.model.get(&name).filter(|(_, until)| self.now <= *until).cloned();
        assert_eq!(ran.repeated, known.is_some(), "{name:?}");
        let record = known.unwrap_or((text, self.now + keep));
        assert_eq!(ran.reply, record.0);
        self.model.insert(name, record);
    }

    fn work(&mut self) {
        for _ in 0..60 {
            let (random, most) = (&mut self.random, if self.forms < 4 { DAY } else { 90 * DAY });
            self.now += if random.random_bool(0.01) { most / 9 } else { random.random_range(1..MINUTE) };
            let (number, at) = (random.random_range(0..12_u64), random.random_range(0..2));
            let name = (format!("k{}", random.random_range(0..8)), format!("c{number}"), number / 8);
            let keep = [MINUTE, DAY, most][random.random_range(0..3)];
            match random.random_range(0..20) {
                0 => drop(self.send(at, ShardCommand::Tick { limit: 1 })),
                1 => self.shards[at][1] = decode(&encode(&self.shards[at][1]).unwrap()).unwrap(),
                2 => {
                    let Some(at) = self.owner(KeyHash::of(&name.0)) else { continue };
                    self.model.remove(&name);
                    self.send(at, ShardCommand::ForgetClient { key: name.0, client: name.1, after: 0 });
                }
                _ => self.run(name, keep, 0),
            }
        }
        for [plain, parked] in &self.shards {
            assert!(plain.receipts == parked.receipts && request_rows(plain) == request_rows(parked));
            assert_eq!(
                plain.receipts.bytes(),
                request_rows(plain).iter().map(|(key, value)| (key.len() + value.len()) as u64).sum::<u64>()
            );
        }
    }

    fn copy(&mut self, from: usize, (workflow, round): (u64, u32), chunk: &mut u32) {
        let mut cursor = Cursor::Start;
        while cursor != Cursor::End {
            let query = ShardQuery::Export { workflow, round, chunk: *chunk, from: cursor };
            let ShardAnswer::Exported(exported) = self.shards[from][1].query_in(&self.context(), query) else {
                panic!()
            };
            (*chunk, cursor) = (*chunk + 1, exported.to.clone());
            assert!(matches!(self.send(1 - from, ShardCommand::Install(exported)), ShardReply::Taken(Ok(_))));
            self.work();
        }
    }

    fn move_range(&mut self, from: usize, transfer: Transfer, is_aborted: bool) {
        let (to, workflow, mut chunk) = (1 - from, transfer.workflow, 0);
        self.take(to, Step::Receive { id: ShardId { keyspace: 0, shard: to as u64 }, transfer });
        self.take(from, Step::Send { transfer });
        self.copy(from, (workflow, 0), &mut chunk);
        let StepTaken { round, last_version, log_time, .. } = self.take(from, Step::Freeze { workflow, finished: 0 });
        self.copy(from, (workflow, round), &mut chunk);
        if is_aborted {
            self.take(to, Step::Abandon { workflow });
            self.take(from, Step::Unfreeze { workflow });
        } else {
            self.take(to, Step::Own { workflow, frozen: Frozen { round, last_version, log_time } });
            self.take(from, Step::Drop { workflow, target: None });
        }
        self.work();
    }

    fn save(&mut self) -> Vec<RowBatch> {
        let id = self.now;
        for at in 0..2 {
            self.send(at, ShardCommand::Pause { id });
            self.send(at, ShardCommand::Resume { id, keep_ms: 1 });
        }
        let (mut pages, mut next) = (Vec::new(), Some(RequestCursor::START));
        while let Some(from) = next {
            let shard = &self.shards[self.owner(from.hash).unwrap()][pages.len() % 2];
            let query = CheckpointQuery { id, from: from.hash, read: CheckpointRead::SavedRequests(Box::new(from)) };
            let ShardAnswer::SavedRequests(page) =
                shard.query_in(&self.context(), ShardQuery::AtCheckpoint(Box::new(query)))
            else {
                panic!()
            };
            pages.push(page.entries);
            next = page.next;
        }
        pages
    }

    /// Restores a backup twice into a new shard, which must then agree with the model.
    fn check_backup(&mut self) -> usize {
        let (pages, mut other) =
            (self.save(), Self { model: self.model.clone(), now: self.now, ..Self::new(0, self.forms.max(4)) });
        let live = self.model.values().filter(|(_, until)| self.now <= *until).count();
        assert_eq!(pages.iter().flat_map(RowBatch::iter).count(), live);
        for page in pages.iter().chain(&pages) {
            other.send(0, ShardCommand::RestoreRequests(Box::new(page.clone())));
        }
        for _ in 0..2 {
            self.model.keys().for_each(|name| other.run(name.clone(), MINUTE, 0));
            other.now += 45 * DAY;
        }
        pages.len()
    }
}

#[test]
fn each_request_is_remembered_exactly_as_long_as_it_asks() {
    for seed in 0..4 {
        let (mut world, halves, quarters) = (World::new(seed, 3), HashRange::divide(2), HashRange::divide(4));
        world.work();
        assert!(world.shards[0][1].table().is_empty() && !world.shards[0][1].receipts.is_in_use());
        world.forms = if seed < 2 { 4 } else { 5 };
        let moves = [(0, halves[1], false), (1, quarters[2], true), (1, quarters[2], false), (1, quarters[3], false)];
        for (workflow, (from, range, is_aborted)) in (1..).zip(moves) {
            world.check_backup();
            world.move_range(from, Transfer { workflow, range }, is_aborted);
        }
        // Clients may still use the older format.
        world.forms = 3;
        world.work();
        world.now += 91 * DAY;
        let needs_cleaning = |world: &World| world.shards[0][0].needs_cleaning(LogTime::from_millis(world.now));
        assert!(needs_cleaning(&world));
        world.send(0, ShardCommand::Tick { limit: 1 });
        assert!(!needs_cleaning(&world) && world.shards.iter().all(|[shard, _]| request_rows(shard).is_empty()));
    }
}

#[test]
fn the_records_of_one_key_are_saved_in_several_pages() {
    let mut world = World::new(0, 3);
    for (forms, serial) in [(3, 0), (4, 0), (4, 1)] {
        world.forms = forms;
        (0..100).for_each(|number| world.run(("k".into(), format!("c{forms}{serial}{number}"), serial), DAY, 4_000));
    }
    assert!(world.check_backup() >= 7);
}

#[test]
fn a_split_during_a_backup_without_a_checkpoint_skips_no_record() {
    let mut world = World::new(0, 4);
    world.move_range(0, Transfer { workflow: 1, range: HashRange::divide(2)[1] }, false);
    // This span was chosen before the split.
    let (mut found, mut next) = (0, Some(RequestCursor { span: Some(HashRange::ALL), ..RequestCursor::START }));
    while let Some(from) = next {
        let shard = &world.shards[world.owner(from.hash).unwrap()][1];
        let ShardAnswer::SavedRequests(page) =
            shard.query_in(&world.context(), ShardQuery::SavedRequests(Box::new(from)))
        else {
            panic!()
        };
        (found, next) = (found + page.entries.iter().count(), page.next);
    }
    let pages = world.save();
    assert_eq!((pages.len(), pages.iter().flat_map(RowBatch::iter).count()), (2, found));
}

#[test]
fn commands_delete_expired_receipts_as_fast_as_they_add_new_ones() {
    let mut world = World::new(0, 4);
    for number in 0..500 {
        world.now += 1_000;
        world.run(("k".into(), format!("c{number}"), 0), MINUTE, 0);
    }
    assert!(world.shards[0][0].table().rows().count() <= 2 * 62);
}

#[test]
fn a_split_isolates_the_key_that_has_most_receipts() {
    let mut world = World::new(0, 4);
    (0..20).for_each(|key| world.run((format!("k{key}"), "c".into(), 1), DAY, 0));
    (0..100).for_each(|number| world.run(("k7".into(), format!("c{number}"), 0), DAY, 0));
    let shard = &world.shards[0][0];
    assert!(shard.stats().bytes > 10_000);
    assert!(shard.split_at(LogTime::default(), false).unwrap().0 - KeyHash::of("k7").0 <= 1);
}

/// Backup files contain these bytes.
#[test]
fn the_format_of_saved_requests_is_stable() {
    let mut world = World::new(0, 4);
    (0..2).for_each(|serial| world.run(("k".into(), format!("c{serial}"), serial), DAY, 0));
    let hex: String = world.save().iter().flat_map(|page| &page.0).map(|byte| format!("{byte:02x}")).collect();
    expect_test::expect_file!["saved_requests.txt"].assert_eq(&hex);
}
