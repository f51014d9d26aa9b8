//! A value with a table of counters. It changes in numbered *steps*, so that the number of steps determines all rows.
//! A step reads the row that it changes. So a row shows whether a step was lost, or was applied twice.

use std::cell::RefCell;
use std::collections::BTreeMap;

use checked_locks::Mutex;

use crate::value::decider::{Candidate, Decider, Decision, Round};
use crate::value::table::{Table, Tidied};
use crate::value::{Context, LongQuery, Value};

pub(super) const ROW_BYTES: u64 = 4_000;

thread_local! {
    /// The commands for which the simulated nodes of this thread have prefetched.
    pub(super) static PREFETCHED: RefCell<Vec<Order>> = const { RefCell::new(Vec::new()) };
}

#[derive(Debug, Clone, PartialEq, Default, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
pub(super) struct Counters {
    pub(super) steps: u32,
    /// The counters that have not moved to the table yet.
    recent: BTreeMap<u32, u8>,
    #[rkyv(with = rkyv::with::Skip)]
    table: Table,
    /// The largest size of the table's changes since this replica has started.
    #[rkyv(with = rkyv::with::Skip)]
    pub(super) peak_bytes: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
pub(super) enum Order {
    Steps(u32),
    /// Reads the table while the command is applied.
    Apply(Read),
    /// Reads the table while the leader decides.
    Decide(Read),
    Decided(u32),
    /// Writes or deletes a row that has these bytes as its key and value. The row is none of the counters.
    Mark([u8; 16], bool),
    /// The decider refuses this command, and keeps a copy of the value until all rounds have ended.
    Refuse,
}

#[derive(Debug, Clone, Copy, PartialEq, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
pub(super) enum Read {
    Get(u32),
    /// Panics if the row is missing.
    Expect(u32),
    CountRows,
}

impl Counters {
    /// Returns the correct rows after this many steps.
    pub(super) fn rows_after(steps: u32) -> BTreeMap<u32, u8> {
        let mut model = Self::default();
        model.command(Order::Steps(steps));
        model.recent
    }

    pub(super) fn rows(&self) -> BTreeMap<u32, u8> {
        let stored = self.table.rows().map(|(key, row)| (u32::from_be_bytes(key[..].try_into().unwrap()), row[0]));
        stored.chain(self.recent.clone()).collect()
    }

    fn get(&self, key: u32) -> Option<u8> {
        self.recent.get(&key).copied().or_else(|| Some(self.table.get(&key.to_be_bytes())?[0]))
    }

    fn read(&self, read: Read) -> u32 {
        match read {
            Read::Get(key) => self.get(key).unwrap_or(0).into(),
            Read::Expect(key) => self.get(key).expect("the row exists").into(),
            Read::CountRows => self.rows().len() as u32,
        }
    }

    /// Every other step adds a row. The others change or delete an older row.
    fn step(&mut self) {
        let key = self.steps / if self.steps.is_multiple_of(2) { 2 } else { 5 };
        if self.steps % 14 == 13 {
            self.recent.remove(&key);
            self.table.write(&key.to_be_bytes(), None);
            self.table.note_freed(ROW_BYTES);
        } else {
            self.recent.insert(key, self.get(key).unwrap_or(0) + 1);
        }
        self.steps += 1;
    }
}

impl Value for Counters {
    const RUNS_ON_LEADER: bool = false;
    const HAS_TABLE: bool = true;
    type Command = Order;
    type Reply = u32;
    /// The flag makes the query run on a copy.
    type Query = (Read, bool);
    type Answer = u32;

    fn command(&mut self, order: Order) -> u32 {
        match order {
            Order::Steps(count) => {
                (0..count).for_each(|_| self.step());
                self.steps
            }
            Order::Apply(read) => self.read(read),
            Order::Decide(_) | Order::Refuse => panic!("the command was not decided"),
            Order::Decided(result) => result,
            Order::Mark(text, exists) => {
                self.table.write(&text, exists.then_some(&text));
                0
            }
        }
    }

    fn query(&self, (read, _): (Read, bool)) -> u32 {
        self.read(read)
    }

    fn long_query(&self, _: &Context<'_>, &(read, is_long): &(Read, bool)) -> Option<LongQuery<u32>> {
        let copy = is_long.then(|| self.clone())?;
        Some(Box::new(move |_| copy.read(read)))
    }

    fn prefetch(&self, _: &Context<'_>, order: Order) -> Vec<Box<dyn FnOnce() + Send>> {
        vec![Box::new(move || PREFETCHED.with_borrow_mut(|orders| orders.push(order)))]
    }

    fn decider() -> Option<Box<dyn Decider<Self>>> {
        Some(Box::<Reader>::default())
    }

    fn stored_table(&mut self) -> Option<&mut Table> {
        Some(&mut self.table)
    }

    fn tidy_table(&mut self, _: &Context<'_>, bytes: u64) -> Tidied {
        for (key, count) in std::iter::from_fn(|| self.recent.pop_first()).take(bytes.div_ceil(ROW_BYTES) as usize) {
            self.table.write(&key.to_be_bytes(), Some(&[count; ROW_BYTES as usize]));
        }
        self.peak_bytes = self.peak_bytes.max(self.table.memory_bytes());
        Tidied { movable_bytes: self.recent.len() as u64 * ROW_BYTES, ..Tidied::default() }
    }
}

#[derive(Default)]
struct Reader(Mutex<Option<Counters>>);

impl Decider<Counters> for Reader {
    fn decide(&self, round: &Round<'_, Counters>, commands: Vec<Candidate<Order>>) {
        for Candidate { place, command, .. } in commands {
            let decision = match (command, round.read(Counters::clone)) {
                (Order::Decide(read), Some(copy)) => Decision::Decided(Order::Decided(copy.read(read))),
                (Order::Refuse, copy) => {
                    *self.0.lock() = copy;
                    Decision::Elsewhere("refused".into())
                }
                _ => Decision::Unchanged,
            };
            round.decided(place, decision);
        }
    }

    fn all_ended(&self, _: u64) {
        *self.0.lock() = None;
    }
}
