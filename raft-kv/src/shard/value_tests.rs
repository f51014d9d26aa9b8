//! Tests how a shard measures and checks the values of a user's type.

use rafted_value::{Context, LogTime, Value, decode, encode};

use super::heap_size::MEASURED_BYTES_PER_TICK;
use super::{Precondition, Run, Shard, ShardCommand, ShardId, Step};
use crate::{HashRange, KeyedValue, Outcome};

rafted_value::messages! {
    #[derive(Default)]
    struct Folder { note: String }

    enum Edit {
        /// Sets a note of this length.
        Note(u64),
    }
}

impl KeyedValue for Folder {
    const NAME: &'static str = "folder";
    type Command = Edit;
    type Reply = ();
    type Query = ();
    type Answer = ();

    fn command(_: Option<&Self>, _: &str, Edit::Note(bytes): Edit) -> Outcome<Self, ()> {
        Outcome::set(Self { note: "x".repeat(bytes as usize) }, ())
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
        (shard.stats().bytes - size_of::<Folder>() as u64 - 1, shard.needs_cleaning(&context(), LogTime::default()))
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
