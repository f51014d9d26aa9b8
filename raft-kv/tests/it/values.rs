//! The `KeyedValue` types that the tests use.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use raft_kv::{KeyedValue, Outcome};
use rafted_value::{Context, LogTime};

rafted_value::messages! {
    /// A list of numbers. The order of its items shows the order in which the commands ran.
    pub struct List { pub items: Vec<u32>, pub until: Option<u64> }

    pub enum ListCommand {
        /// Appends a number, and returns the length.
        Append(u32),
        /// Sets the log time, in milliseconds, at which the list is removed.
        Until(Option<u64>),
        /// Removes the list, and returns the length that it had.
        Clear,
        /// Returns the length.
        Look,
        /// `Fill(n)` appends the numbers `0..n`, and returns the length.
        Fill(u32),
    }
}

/// Appending this number panics.
pub const POISON: u32 = 0xdead_beef;

impl KeyedValue for List {
    const NAME: &'static str = "list";
    const PARKS: bool = true;
    type Command = ListCommand;
    type Reply = u64;
    type Query = ();
    type Answer = Vec<u32>;

    fn command(current: Option<&Self>, _key: &str, command: ListCommand) -> Outcome<Self, u64> {
        let mut list = current.cloned().unwrap_or(Self { items: Vec::new(), until: None });
        let length = list.items.len() as u64;
        match command {
            ListCommand::Append(POISON) => panic!("as asked"),
            ListCommand::Append(item) => {
                list.items.push(item);
                Outcome::set(list, length + 1)
            }
            ListCommand::Until(until) => {
                list.until = until;
                Outcome::set(list, length)
            }
            ListCommand::Clear => Outcome::remove(length),
            ListCommand::Look => Outcome::keep(length),
            ListCommand::Fill(count) => {
                list.items.extend(0..count);
                Outcome::set(list, length + u64::from(count))
            }
        }
    }

    fn query(&self, _key: &str, (): ()) -> Vec<u32> {
        self.items.clone()
    }

    fn size(&self) -> u64 {
        self.items.len() as u64 * 4
    }

    fn deadline(&self) -> Option<LogTime> {
        self.until.map(LogTime::from_millis)
    }

    fn timeout(_: &Context<'_>, _: &Self, _key: &str) -> Outcome<Self, ()> {
        Outcome::remove(())
    }

    fn account(key: &str) -> Option<&str> {
        key.split_once('/').map(|(account, _)| account)
    }
}

rafted_value::messages! {
    /// A value whose keys cannot move to another shard.
    pub struct Fixed {}
}

impl KeyedValue for Fixed {
    const NAME: &'static str = "fixed";
    const MOVES: bool = false;
    type Command = ();
    type Reply = ();
    type Query = ();
    type Answer = ();

    fn command(_: Option<&Self>, _key: &str, (): ()) -> Outcome<Self, ()> {
        Outcome::keep(())
    }

    fn query(&self, _key: &str, (): ()) {}
}

rafted_value::messages! {
    /// A value whose commands on the key "held" block while [`HELD`] is set.
    pub struct Slow {}
}

/// While this is set, commands of [`Slow`] on the key "held" block.
pub static HELD: AtomicBool = AtomicBool::new(false);
/// Set as soon as a command of [`Slow`] blocks.
pub static WAITS: AtomicBool = AtomicBool::new(false);
/// The maximum time that a command blocks. The limit ensures that a stalled test fails instead of hanging.
const LONGEST_WAIT: Duration = Duration::from_secs(10);

impl KeyedValue for Slow {
    const NAME: &'static str = "slow";
    type Command = ();
    type Reply = ();
    type Query = ();
    type Answer = ();

    fn command(_: Option<&Self>, key: &str, (): ()) -> Outcome<Self, ()> {
        let begun = Instant::now();
        while key == "held" && HELD.load(Ordering::SeqCst) && begun.elapsed() < LONGEST_WAIT {
            WAITS.store(true, Ordering::SeqCst);
            std::thread::sleep(Duration::from_millis(1));
        }
        Outcome::keep(())
    }

    fn query(&self, _key: &str, (): ()) {}
}
