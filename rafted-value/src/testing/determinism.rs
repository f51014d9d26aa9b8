//! Checks that a value's commands give the same results on all replicas.

use std::fmt::Debug;
use std::time::Duration;

use crate::value::snapshot_pieces::{PieceReader, PieceWriter};
use crate::value::wire::{decode, encode};
use crate::value::{Context, LogTime, Value};

/// The number of replicas that are compared with the first one. They all choose the same of two keys as the first one
/// with a probability of `2^-32`.
const OTHER_REPLICAS: u64 = 32;
/// The log time before the first command: the beginning of 2025.
pub(super) const START: LogTime = LogTime::from_millis(1_735_689_600_000);

/// Runs `commands` on 33 replicas of `V`, and compares their replies and values after each command. Use it in a test.
///
/// Each replica has its own hash seeds, and restarts from a snapshot at other moments. So this finds commands that
/// depend on the order of a `HashMap` or `HashSet`, on random numbers, on global state that they change, or on data
/// that snapshots omit. Give it commands that reach all of your code while your maps have at least two entries.
///
/// It cannot find a dependence on something that stays the same during the test, such as a file or today's date. The
/// log time advances by one second per command. There is no environment, and no [`Decider`](crate::Decider) runs.
///
/// # Panics
/// If two replicas differ, if a snapshot cannot be written and read, or if a command panics.
#[track_caller]
pub fn assert_deterministic<V>(commands: impl IntoIterator<Item = V::Command>)
where
    V: Value + PartialEq + Debug,
    V::Command: Debug,
    V::Reply: PartialEq + Debug,
{
    // A clone of a hash map would have the order of its original. So each value and each command is built separately.
    let mut first = V::default();
    let mut others: Vec<_> = (1..=OTHER_REPLICAS).map(|period| (period, V::default())).collect();
    for (index, command) in (1_u64..).zip(commands) {
        let context = Context::new(START + Duration::from_secs(index), index, None).with_version(V::VERSION);
        let step = format!("command {index}, {command:?}");
        let bytes = encode(&command).expect("the command cannot be encoded");
        let run = |value: &mut V| value.command_in(&context, decode(&bytes).expect("the command cannot be decoded"));
        let reply = run(&mut first);
        for (period, other) in &mut others {
            assert_same("replies to", &step, &reply, &run(other));
            assert_same("values after", &step, &first, &*other);
            if index % *period == *period - 1 {
                *other = restarted(&*other);
                assert_same("values after a restart from a snapshot that follows", &step, &first, &*other);
            }
        }
    }
}

fn restarted<V: Value>(value: &V) -> V {
    let mut pieces = Vec::new();
    value.write_pieces(&mut PieceWriter::to_list(&mut pieces)).expect("the snapshot cannot be written");
    let mut pieces = pieces.into_iter();
    V::read_pieces(V::VERSION, &mut PieceReader::of_list(&mut pieces)).expect("the snapshot cannot be read")
}

#[track_caller]
fn assert_same<T: PartialEq + Debug>(what: &str, step: &str, one: &T, other: &T) {
    assert!(
        one == other,
        "two replicas have different {what} {step}:\n  {one:?}\n  {other:?}\nCommands must be deterministic. Iterate \
         over a `BTreeMap` instead of a `HashMap`, take the time from `Context::log_time`, and put random numbers into \
         the command."
    );
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;

    use super::*;

    crate::messages! {
        #[derive(Default)]
        struct Cache { entries: HashMap<u32, u32> }
        enum Command { Put(u32), EvictLeast, EvictFirst, First }
    }

    impl Value for Cache {
        type Command = Command;
        type Reply = Option<u32>;
        type Query = ();
        type Answer = ();

        fn command(&mut self, command: Command) -> Option<u32> {
            let (first, least) = (self.entries.keys().next().copied(), self.entries.keys().min().copied());
            match command {
                Command::Put(key) => self.entries.insert(key, 0),
                Command::EvictLeast => self.entries.remove(&least?),
                Command::EvictFirst => self.entries.remove(&first?),
                Command::First => first,
            }
        }

        fn query(&self, (): ()) {}
    }

    #[test]
    fn a_hash_map_whose_order_is_unused_passes() {
        assert_deterministic::<Cache>((0..40).map(Command::Put).chain([Command::EvictLeast]));
    }

    #[test]
    #[should_panic(expected = "different values after command 3, EvictFirst")]
    fn evicting_the_first_of_two_keys_is_caught() {
        assert_deterministic::<Cache>([Command::Put(1), Command::Put(2), Command::EvictFirst]);
    }

    #[test]
    #[should_panic(expected = "different replies to command 3, First")]
    fn replying_with_the_first_of_two_keys_is_caught() {
        assert_deterministic::<Cache>([Command::Put(1), Command::Put(2), Command::First]);
    }
}
