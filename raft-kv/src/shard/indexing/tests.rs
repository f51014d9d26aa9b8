//! Tests the stored indexes on two shards. Each has a replica that parks its keys, and one that does not.

use std::cell::Cell;
use std::collections::BTreeSet;

use rafted_value::{Context, LogTime, Value as _, decode, encode, encode_to_vec};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use crate::hash::{HashRange, KeyHash};
use crate::history::Recorder;
use crate::index::layout::{entries_prefix, key_of_terms, split_entry};
use crate::index::{IndexGroup, KeyTerms, Term, TermChange, Terms};
use crate::keyed_value::{KeyedValue, Outcome, Recording};
use crate::rows::batch::RowBatch;
use crate::shard::{
    Cursor, Frozen, Import, Precondition, Run, Shard, ShardAnswer, ShardCommand, ShardId, ShardQuery, ShardReply, Step,
    StepTaken, Transfer,
};

const INDEX: u64 = 7;

thread_local! {
    static WAKES: Cell<u32> = const { Cell::new(0) };
}

rafted_value::messages! {
    struct Tagged { tag: u8 }
    enum Edit { WithTerms(u8), WithoutTerms(u8), Touch, Remove }
}

/// A key begins with one letter for its account, and one for its group. Only the group `g` has an index.
impl KeyedValue for Tagged {
    const NAME: &'static str = "tagged";
    const PARKS: bool = true;
    const RECORDING: Option<&'static dyn Recording<Self>> = Some(&Features);
    type Command = Edit;
    type Reply = ();
    type Query = ();
    type Answer = ();

    fn command(current: Option<&Self>, _: &str, edit: Edit) -> Outcome<Self, ()> {
        match edit {
            Edit::WithTerms(tag) | Edit::WithoutTerms(tag) => Outcome::set(Self { tag }, ()),
            Edit::Touch => Outcome::set(Self { tag: current.map_or(1, |current| current.tag) }, ()),
            Edit::Remove => Outcome::remove(()),
        }
    }

    fn query(&self, _: &str, (): ()) {}

    fn group(key: &str) -> Option<&str> {
        key.get(1..2)
    }

    fn account(key: &str) -> Option<&str> {
        key.get(..1)
    }
}

struct Features;

impl Recording<Tagged> for Features {
    fn command(
        &self,
        _: &Context<'_>,
        current: Option<&Tagged>,
        key: &str,
        edit: Edit,
        recorder: &mut Recorder,
    ) -> Outcome<Tagged, ()> {
        recorder.terms = report(&edit);
        <Tagged as KeyedValue>::command(current, key, edit)
    }

    fn on_unindexed(&self, _: &Context<'_>) {
        WAKES.set(WAKES.get() + 1);
    }
}

fn report(edit: &Edit) -> TermChange {
    match edit {
        Edit::WithTerms(tag) => TermChange::Set(terms_of(*tag)),
        Edit::Touch | Edit::Remove => TermChange::Same,
        Edit::WithoutTerms(_) => TermChange::Unknown,
    }
}

fn terms_of(tag: u8) -> Terms {
    Terms::new(vec![INDEX], (tag..2 * tag).map(|byte| Term { index: INDEX, value: vec![byte] }).collect())
}

fn context() -> Context<'static> {
    Context::new(LogTime::from_millis(1 << 40), 1, None)
}

fn run(key: &str, command: Edit) -> ShardCommand<Edit> {
    ShardCommand::Run(Run { key: key.to_owned(), precondition: Precondition::None, once: None, command })
}

fn index_group(is_indexed: bool) -> ShardCommand<Edit> {
    ShardCommand::IndexGroup(Box::new(IndexGroup { group: "g".into(), is_indexed }))
}

#[test]
fn the_accounts_of_unindexed_keys_take_turns() {
    let mut world = World::new(0);
    world.finish(true);
    for key in ["ag1", "bg1", "bg2", "bg3", "cg1"] {
        world.send(0, run(key, Edit::WithoutTerms(1)));
    }
    for (last, accounts) in [("", "abbbc"), ("a", "bbbca"), ("b", "cabbb"), ("c", "abbbc")] {
        let keys = world.shards[0][1].indexes().unindexed("g", last);
        assert_eq!(String::from_iter(keys.filter_map(|key| key.chars().next())), accounts);
    }
}

struct World {
    shards: [[Shard<Tagged>; 2]; 2],
    random: StdRng,
    seed: u64,
}

impl World {
    fn new(seed: u64) -> Self {
        let mut world = Self { shards: Default::default(), random: StdRng::seed_from_u64(seed), seed };
        world.take(0, Step::Serve { id: ShardId { keyspace: 0, shard: 0 }, range: HashRange::ALL });
        world
    }

    fn send(&mut self, at: usize, command: ShardCommand<Edit>) -> ShardReply<()> {
        let [plain, parked] = self.shards[at].each_mut().map(|shard| shard.command_in(&context(), command.clone()));
        assert!(plain == parked || matches!(plain, ShardReply::Taken(_)), "seed {}: {command:?}", self.seed);
        if self.random.random_bool(0.3) {
            self.shards[at][1].tidy_table(&context(), u64::MAX);
        }
        plain
    }

    fn take(&mut self, at: usize, step: Step) -> StepTaken {
        let ShardReply::Taken(taken) = self.send(at, ShardCommand::Take(step)) else { panic!("no step") };
        taken.unwrap()
    }

    /// Returns the number of steps.
    fn finish(&mut self, is_indexed: bool) -> usize {
        (1..100).find(|_| self.send(0, index_group(is_indexed)) == ShardReply::IndexedGroup(true)).unwrap()
    }

    /// Computes the terms of all unindexed keys.
    fn backfill(&self, at: usize) -> ShardCommand<Edit> {
        let shard = &self.shards[at][1];
        let keys = shard.indexes().keys("g", &[], None, None).map(|key| {
            let record = shard.keys().record(&key).unwrap();
            KeyTerms { key, version: record.version, terms: terms_of(record.value.tag) }
        });
        ShardCommand::SetTerms(keys.collect())
    }

    fn work(&mut self) {
        let late = [self.backfill(0), self.backfill(1)];
        for _ in 0..20 {
            let random = &mut self.random;
            let key = format!("{}{}", ["ag", "bg"][random.random_range(0..2_usize)], random.random_range(0..15));
            let (at, tag) = (random.random_range(0..2_usize), random.random_range(0..4_u8));
            let command = match random.random_range(0..30) {
                0 => index_group(false),
                1..=7 => index_group(true),
                8 => ShardCommand::RemovePrefix { prefix: key, limit: 2 },
                9..=11 => late[at].clone(),
                12..=13 => run(&key, Edit::Remove),
                14..=17 => run(&key, Edit::Touch),
                18..=23 => run(&key, Edit::WithoutTerms(tag)),
                _ => run(&key, Edit::WithTerms(tag)),
            };
            if matches!(self.send(at, command.clone()), ShardReply::Moved { .. }) {
                self.send(1 - at, command);
            }
        }
        let restarted = &mut self.shards[self.random.random_range(0..2_usize)][1];
        *restarted = decode(&encode(&*restarted).unwrap()).unwrap();
        self.check();
    }

    fn check(&self) {
        for [plain, parked] in &self.shards {
            assert!(plain.table().range(&[], &[128]).eq(parked.table().range(&[], &[128])), "seed {}", self.seed);
            assert_eq!(plain.indexes.to_stored(), parked.indexes.to_stored(), "seed {}", self.seed);
            check_derived_rows(parked, self.seed);
            check_served_keys(parked, self.seed);
        }
    }

    fn copy(&mut self, from: usize, workflow: u64, round: u32, chunk: &mut u32) {
        let mut cursor = Cursor::Start;
        while cursor != Cursor::End {
            let query = ShardQuery::Export { workflow, round, chunk: *chunk, from: cursor };
            let answer = self.shards[from][1].query_in(&context(), query);
            let ShardAnswer::Exported(exported) = answer else { panic!("{answer:?}") };
            (*chunk, cursor) = (*chunk + 1, exported.to.clone());
            assert!(matches!(self.send(1 - from, ShardCommand::Install(exported)), ShardReply::Taken(Ok(_))));
        }
        self.work();
    }

    fn move_range(&mut self, from: usize, transfer: Transfer, aborts: bool) {
        let (to, workflow, mut chunk) = (1 - from, transfer.workflow, 0);
        self.take(to, Step::Receive { id: ShardId { keyspace: 0, shard: to as u64 }, transfer });
        self.take(from, Step::Send { transfer });
        self.copy(from, workflow, 0, &mut chunk);
        let StepTaken { round, last_version, log_time, .. } = self.take(from, Step::Freeze { workflow, finished: 0 });
        self.copy(from, workflow, round, &mut chunk);
        if aborts {
            self.take(to, Step::Abandon { workflow });
            self.take(from, Step::Unfreeze { workflow });
        } else {
            self.take(to, Step::Own { workflow, frozen: Frozen { round, last_version, log_time } });
            self.take(from, Step::Drop { workflow, target: None });
        }
        self.check();
        self.work();
    }
}

fn check_derived_rows(shard: &Shard<Tagged>, seed: u64) {
    let (table, indexes, mut expected) = (shard.table(), shard.indexes(), BTreeSet::new());
    for (row, _) in table.range(&[10], &[11]) {
        let key = key_of_terms(&row).unwrap();
        expected.extend(indexes.terms(key).unwrap().terms.into_iter().map(|term| (term.value, key.to_owned())));
        let is_served = shard.served().is_some_and(|served| served.contains(KeyHash::of(key)));
        assert!(!is_served || shard.keys().version_and_deadline(key).is_some(), "seed {seed}: {key}");
    }
    let entries = table.range(&[11], &[12]).map(|(row, length)| {
        let (value, key) = split_entry(&row[entries_prefix("g", "a", INDEX).len()..], &length).unwrap();
        (value.to_vec(), key.to_owned())
    });
    assert_eq!(BTreeSet::from_iter(entries), expected, "seed {seed}");
    let keys: u64 = indexes.editions("g").iter().map(|(_, keys)| keys).sum();
    let rows = [10_u8, 12].map(|space| table.range(&[space], &[space + 1]).count() as u64);
    let bytes: usize = table.range(&[10], &[13]).map(|(row, value)| row.len() + value.len()).sum();
    assert_eq!((rows, bytes as u64), ([keys; 2], shard.indexes.bytes()), "seed {seed}");
}

fn check_served_keys(shard: &Shard<Tagged>, seed: u64) {
    let (Some(served), indexes, keys) = (shard.served(), shard.indexes(), shard.keys()) else { return };
    for prefix in ["ag", "bg"] {
        let mut is_complete = indexes.is_walked("g");
        for key in keys.sorted_keys(served, prefix, None, None) {
            let key = key.as_str();
            match indexes.terms(key) {
                None => assert!(shard.indexes.rule("g") <= Some(u64::from(KeyHash::of(key).0)), "seed {seed}: {key}"),
                Some(terms) if terms == Terms::default() => is_complete = false,
                Some(terms) => assert_eq!(terms, terms_of(keys.record(key).unwrap().value.tag), "seed {seed}: {key}"),
            }
        }
        assert_eq!(indexes.is_complete("g", &prefix[..1], INDEX), is_complete, "seed {seed}");
    }
}

#[test]
fn indexes_follow_their_keys_through_moves_and_restarts() {
    for seed in 0..6 {
        let (mut world, range) = (World::new(seed), HashRange::divide(2)[seed as usize % 2]);
        (0..3).for_each(|_| world.work());
        for (workflow, from, aborts) in [(1, 0, false), (2, 1, true), (3, 1, false)] {
            world.move_range(from, Transfer { workflow, range }, aborts);
        }
        world.finish(true);
        world.send(0, world.backfill(0));
        world.check();
        assert!(world.shards[0][0].indexes().is_complete("g", "a", INDEX), "seed {seed}");
        world.finish(false);
        world.check();
        assert!(world.shards.iter().all(|[shard, _]| shard.indexes().groups().is_empty()), "seed {seed}");
    }
}

#[test]
fn a_backfill_takes_bounded_steps_and_leaves_keys_parked() {
    let mut world = World::new(0);
    for number in 0..20 {
        world.send(0, run(&format!("ag{number}"), Edit::WithoutTerms(1)));
    }
    world.shards[0][1].tidy_table(&context(), u64::MAX);
    assert_eq!(world.finish(true), 3);
    let (mut shard, version) = (world.shards[0][1].clone(), world.shards[0][1].last_version);
    let keys = Vec::from_iter(shard.indexes().keys("g", &[], None, None));
    assert_eq!(Vec::from_iter(shard.indexes().keys("g", &[], None, Some(("a", keys[4].as_str())))), keys[5..]);
    assert_eq!(shard.command_in(&context(), world.backfill(0)), ShardReply::TermsSet(20));
    assert_eq!((shard.cells.parked.keys, shard.last_version), (20, version));
    assert!(shard.indexes().is_complete("g", "a", INDEX) && !shard.indexes().is_complete("g", "a", INDEX + 1));
    assert!(!shard.needs_cleaning(context().log_time()));
}

#[test]
fn late_terms_are_stored_for_a_busy_key_but_never_for_a_changed_one() {
    let mut world = World::new(0);
    world.finish(true);
    world.send(0, run("ag", Edit::WithoutTerms(1)));
    for (edit, stored) in [(Edit::Touch, 0), (Edit::WithoutTerms(2), 0), (Edit::Touch, 1)] {
        let late = world.backfill(0);
        world.send(0, run("ag", edit));
        assert_eq!(world.send(0, late), ShardReply::TermsSet(stored));
        world.check();
    }
}

#[test]
fn only_changed_terms_write_rows_and_only_unknown_terms_wake_the_task() {
    let mut world = World::new(0);
    world.finish(true);
    world.send(0, run("ag", Edit::WithTerms(2)));
    let (shard, wakes) = (&mut world.shards[0][0], WAKES.get());
    let before = shard.clone();
    for command in [run("ag", Edit::WithTerms(2)), run("ag", Edit::Touch), run("ax", Edit::WithoutTerms(1))] {
        shard.command_in(&context(), command);
    }
    let addresses = |shard: &Shard<Tagged>| Vec::from_iter(shard.table().rows().map(|(_, value)| value.as_ptr()));
    assert_eq!((addresses(shard), WAKES.get()), (addresses(&before), wakes));

    let (mut entries, value) = (RowBatch::default(), encode_to_vec(&Tagged { tag: 3 }).unwrap());
    entries.push(&[&[17_u8][..], &KeyHash::of("ag").0.to_be_bytes(), b"ag"].concat(), Some(&value[..]));
    shard.command_in(&context(), ShardCommand::Import(Box::new(Import { schema: 1, entries, replaces: true })));
    assert_eq!((shard.indexes().terms("ag"), WAKES.get()), (Some(Terms::default()), wakes + 1));
    shard.command_in(&context(), run("ag", Edit::Remove));
    assert!(shard.table().is_empty());
}
