//! The `KeyedValue` types that the tests use. Each type compiles `Shard` and the Raft group around it again, so give an
//! existing type a new behaviour before you add one.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use raft_kv::{Decided, Deciding, KeyedValue, Next, OlderForm, OlderForms, Outcome, written_version};
use raft_kv::{Recorder, Recording, Term, TermChange, Terms};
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

/// The timeout of a list changes nothing if its key begins with this prefix.
pub const STUBBORN: &str = "stubborn";

/// While this is set, commands to the list with the key "held" block.
pub static HELD: AtomicBool = AtomicBool::new(false);
/// Set as soon as a command blocks.
pub static WAITS: AtomicBool = AtomicBool::new(false);
/// The maximum time that a command blocks. The limit ensures that a stalled test fails instead of hanging.
const LONGEST_WAIT: Duration = Duration::from_secs(10);

fn wait_while_held() {
    let begun = Instant::now();
    while HELD.load(Ordering::SeqCst) && begun.elapsed() < LONGEST_WAIT {
        WAITS.store(true, Ordering::SeqCst);
        std::thread::sleep(Duration::from_millis(1));
    }
}

/// The lists with the keys `ACCOUNT/indexed/...` are in this group, and have one index with all their items.
pub const INDEXED: &str = "indexed";
pub const BY_ITEM: u64 = 1;

/// The queries of this account's lists are counted. Only one test may use the account.
pub const COUNTED: &str = "counted";
pub static COUNTED_QUERIES: AtomicU64 = AtomicU64::new(0);

pub fn terms_of(items: &[u32]) -> Terms {
    let terms = items.iter().map(|item| Term { index: BY_ITEM, value: item.to_be_bytes().to_vec() });
    Terms::new(vec![BY_ITEM], terms.collect())
}

rafted_value::messages! {
    /// A list with an index. Only commands that run on all replicas can report terms.
    pub struct IndexedList(List);
}

struct Features;

impl Recording<IndexedList> for Features {
    /// `Until` reports no terms, so it leaves its list unindexed.
    fn command(
        &self,
        _: &Context<'_>,
        current: Option<&IndexedList>,
        key: &str,
        command: ListCommand,
        recorder: &mut Recorder,
    ) -> Outcome<IndexedList, u64> {
        let has_terms = IndexedList::group(key).is_some() && !matches!(command, ListCommand::Until(_));
        let outcome = IndexedList::command(current, key, command);
        if has_terms && let Next::Set(list) = &outcome.next {
            recorder.terms = TermChange::Set(terms_of(&list.0.items));
        }
        outcome
    }
}

impl KeyedValue for IndexedList {
    const NAME: &'static str = "indexed-list";
    const RUNS_ON_LEADER: bool = false;
    const PARKS: bool = true;
    const RECORDING: Option<&'static dyn Recording<Self>> = Some(&Features);
    type Command = ListCommand;
    type Reply = u64;
    type Query = ();
    type Answer = Vec<u32>;

    fn command(current: Option<&Self>, key: &str, command: ListCommand) -> Outcome<Self, u64> {
        let Outcome { next, reply, .. } = List::command(current.map(|list| &list.0), key, command);
        let Next::Set(list) = next else { panic!("the tests of searches only write") };
        Outcome::set(Self(list), reply)
    }

    fn query(&self, key: &str, (): ()) -> Vec<u32> {
        self.0.query(key, ())
    }

    fn account(key: &str) -> Option<&str> {
        List::account(key)
    }

    fn group(key: &str) -> Option<&str> {
        key.split('/').nth(1).filter(|group| *group == INDEXED)
    }
}

impl KeyedValue for List {
    const NAME: &'static str = "list";
    const PARKS: bool = true;
    type Command = ListCommand;
    type Reply = u64;
    type Query = ();
    type Answer = Vec<u32>;

    fn command(current: Option<&Self>, key: &str, command: ListCommand) -> Outcome<Self, u64> {
        if key == "held" {
            wait_while_held();
        }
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

    fn query(&self, key: &str, (): ()) -> Vec<u32> {
        if Self::account(key) == Some(COUNTED) {
            COUNTED_QUERIES.fetch_add(1, Ordering::Relaxed);
        }
        self.items.clone()
    }

    fn size(&self) -> u64 {
        self.items.len() as u64 * 4
    }

    fn deadline(&self) -> Option<LogTime> {
        self.until.map(LogTime::from_millis)
    }

    fn timeout(_: &Context<'_>, _: &Self, key: &str) -> Outcome<Self, ()> {
        if key.starts_with(STUBBORN) { Outcome::keep(()) } else { Outcome::remove(()) }
    }

    fn account(key: &str) -> Option<&str> {
        key.split_once('/').map(|(account, _)| account)
    }
}

rafted_value::messages! {
    /// For each command, the versions in which it was decided and applied. An undecided command has 0. The keys of
    /// this type cannot move to another shard.
    pub struct Versions(Vec<(u32, u32)>);
}

impl KeyedValue for Versions {
    const NAME: &'static str = "versions";
    const VERSION: u32 = 2;
    const MOVES: bool = false;
    const DECIDES: bool = true;
    const DECIDES_SINCE: u32 = 1;
    type Command = u32;
    type Reply = ();
    type Query = ();
    type Answer = Vec<(u32, u32)>;

    /// The upgrade to version 2 is never released.
    fn version_in(_: u32) -> u32 {
        1
    }

    fn older<F: OlderForms<Self>>(_: u32, forms: F) -> F::Found {
        forms.form::<Self>()
    }

    fn decide(deciding: &Deciding<'_, Self>, key: &str, _: u32) -> Decided<Self> {
        Self::decide_timeout(deciding, key)
    }

    fn decide_timeout(deciding: &Deciding<'_, Self>, _: &str) -> Decided<Self> {
        Decided::Command { command: written_version(&deciding.context), next: Next::Keep }
    }

    fn command(_: Option<&Self>, _: &str, _: u32) -> Outcome<Self, ()> {
        unreachable!("shards call `command_in`")
    }

    fn command_in(context: &Context<'_>, current: Option<&Self>, _: &str, decided: u32) -> Outcome<Self, ()> {
        let earlier = current.into_iter().flat_map(|known| known.0.clone());
        Outcome::set(Self(earlier.chain([(decided, written_version(context))]).collect()), ())
    }

    fn query(&self, _: &str, (): ()) -> Self::Answer {
        self.0.clone()
    }

    fn deadline(&self) -> Option<LogTime> {
        (self.0.len() == 1).then(|| LogTime::from_millis(1))
    }
}

impl OlderForm<Self> for Versions {
    type Command = u32;

    fn upgrade(self) -> Self {
        self
    }

    fn upgrade_command(command: u32) -> u32 {
        command
    }

    fn downgrade_command(command: &u32) -> Option<u32> {
        Some(*command)
    }
}
