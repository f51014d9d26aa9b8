//! Tests how a shard measures and checks the values of a user's type.

use std::panic::{AssertUnwindSafe, catch_unwind};

use rafted_value::{Context, LogTime, Value, decode, encode};

use super::heap_size::MEASURED_BYTES_PER_TICK;
use super::{Precondition, Run, Shard, ShardCommand, ShardId, ShardReply, Step};
use crate::{HashRange, KeyedValue, Outcome, Rows};

rafted_value::messages! {
    #[derive(Default)]
    struct Folder { note: String, rows: Rows, planned: Option<Rows> }

    enum Edit {
        /// Sets a note of this length.
        Note(u64),
        /// Begins with these rows, or else with the current ones, and stores each row separately.
        Put(Option<Rows>, Vec<(u8, u8)>),
        /// Lets a timeout replace the rows with these.
        Plan(Rows),
    }
}

impl KeyedValue for Folder {
    const NAME: &'static str = "folder";
    type Command = Edit;
    type Reply = ();
    type Query = ();
    type Answer = ();

    fn rows(&self) -> Option<&Rows> {
        Some(&self.rows)
    }

    fn rows_mut(&mut self) -> Option<&mut Rows> {
        Some(&mut self.rows)
    }

    fn command_in(context: &Context<'_>, current: Option<&Self>, key: &str, edit: Edit) -> Outcome<Self, ()> {
        let mut next = current.cloned().unwrap_or_default();
        match edit {
            Edit::Note(bytes) => next.note = "x".repeat(bytes as usize),
            Edit::Put(rows, writes) => {
                next.rows = rows.unwrap_or(next.rows);
                for (row, value) in writes {
                    let mut mails = next.rows.open(context, key, "mails");
                    mails.put(&[row], &[value]).unwrap();
                    next.rows.store(context, "mails", mails).unwrap();
                }
            }
            Edit::Plan(rows) => next.planned = Some(rows),
        }
        Outcome::set(next, ())
    }

    fn deadline(&self) -> Option<LogTime> {
        self.planned.is_some().then(LogTime::default)
    }

    fn timeout(_: &Context<'_>, current: &Self, _: &str) -> Outcome<Self, ()> {
        Outcome::set(Self { rows: current.planned.clone().unwrap(), ..Self::default() }, ())
    }

    fn command(_: Option<&Self>, _: &str, _: Edit) -> Outcome<Self, ()> {
        unreachable!("shards call `command_in`")
    }

    fn query(&self, _: &str, (): ()) {}
}

const TICK: ShardCommand<Edit> = ShardCommand::Tick { limit: 1 };

fn serving() -> Shard<Folder> {
    let mut shard = Shard::default();
    shard.command(ShardCommand::Take(Step::Serve { id: ShardId { keyspace: 1, shard: 0 }, range: HashRange::ALL }));
    shard
}

fn run(key: &str, command: Edit) -> ShardCommand<Edit> {
    ShardCommand::Run(Run { key: key.into(), precondition: Precondition::None, once: None, command })
}

fn context() -> Context<'static> {
    Context::new(LogTime::default(), 0, None)
}

#[test]
fn strings_count_at_once_unless_the_value_was_large_and_then_after_a_tick() {
    let mut shard = serving();
    let state = |shard: &Shard<Folder>| {
        (shard.stats().bytes - size_of::<Folder>() as u64 - 1, shard.needs_cleaning(LogTime::default()))
    };
    for (bytes, counted) in [(80, 80), (100_000, 100_000), (200_000, 100_000), (16, 200_000), (0, 0)] {
        shard.command(run("a", Edit::Note(bytes)));
        assert_eq!(state(&shard), (counted, counted != bytes));
        let snapshot = encode(&shard).unwrap();
        assert_eq!(state(&decode(&snapshot).unwrap()), (bytes, false));
        shard.command(TICK);
        assert_eq!(state(&shard), (bytes, false));
        assert!(encode(&shard).unwrap()[..] == snapshot[..], "measuring changes no stored byte");
    }
}

#[test]
fn a_tick_measures_a_limited_amount_and_a_busy_key_starves_no_other() {
    let mut shard = serving();
    for (key, bytes) in [("a", 1_000), ("b", 1_000), ("b", MEASURED_BYTES_PER_TICK)] {
        shard.command(run(key, Edit::Note(bytes)));
    }
    for measured in [1, 2] {
        shard.command(run("a", Edit::Note(MEASURED_BYTES_PER_TICK)));
        shard.command(TICK);
        assert_eq!(shard.stats().bytes / MEASURED_BYTES_PER_TICK, measured);
    }
}

/// Runs `Edit::Put`, and returns the key's next rows.
fn put(shard: &mut Shard<Folder>, key: &str, rows: Option<&Rows>, writes: &[(u8, u8)]) -> Rows {
    shard.command(run(key, Edit::Put(rows.cloned(), writes.to_vec())));
    shard.value(key).unwrap().rows.clone()
}

fn assert_refused(shard: &mut Shard<Folder>, key: &str, rows: &Rows) {
    let before = (shard.value(key).cloned(), shard.table().clone());
    for writes in [&[][..], &[(9, 9)]] {
        let panic = catch_unwind(AssertUnwindSafe(|| put(shard, key, Some(rows), writes))).unwrap_err();
        assert!(panic.downcast_ref::<&str>().unwrap().contains("another key or an earlier state"));
        assert_eq!((shard.value(key).cloned(), shard.table().clone()), before);
    }
}

#[test]
fn rows_of_another_cluster_another_key_or_an_earlier_state_are_refused() {
    let mut shard = serving();
    let first = put(&mut shard, "a", None, &[(1, 1), (2, 2)]);
    assert_refused(&mut serving(), "a", &first);
    assert_refused(&mut shard, "b", &first);
    assert_eq!(put(&mut shard, "a", Some(&first), &[]), first);
    let second = put(&mut shard, "a", Some(&first), &[(1, 3), (3, 4)]);
    assert_refused(&mut shard, "a", &first);
    put(&mut shard, "a", Some(&Rows::default()), &[(1, 5), (2, 6)]);
    assert_refused(&mut shard, "a", &second);
}

#[test]
fn a_program_that_no_longer_decides_replays_rows_that_a_leader_has_computed() {
    let mut shard = serving();
    let (mut rows, table) = (put(&mut shard, "a", None, &[(1, 1)]), shard.table().clone());
    let deciding = context().with_table(&table, 77);
    let mut mails = rows.open(&deciding, "a", "mails");
    mails.put(&[2], &[2]).unwrap();
    rows.store(&deciding, "mails", mails).unwrap();
    let stored = put(&mut shard, "a", Some(&rows), &[]);
    let mails = stored.open(&context().with_table(shard.table(), 0), "a", "mails");
    assert_eq!((mails.len(), mails.get(&[2]).is_some()), (2, true));
}

#[test]
fn foreign_rows_fail_only_their_own_timeout_and_no_command_of_an_old_log() {
    let mut shard = serving();
    let rows = put(&mut shard, "a", None, &[(1, 1)]);
    shard.command(run("b", Edit::Plan(rows.clone())));
    assert!(matches!(shard.command(TICK), ShardReply::Ticked(ticked) if ticked.failed == ["b"]));
    let old = context().with_version(Shard::<Folder>::version_in(4));
    shard.command_in(&old, run("c", Edit::Put(Some(rows.clone()), Vec::new())));
    assert_eq!(shard.value("c").unwrap().rows, rows);
}
