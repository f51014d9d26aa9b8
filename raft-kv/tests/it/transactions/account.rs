//! A bank account that remembers the order of its changes.

use std::ops::Bound::Unbounded;
use std::time::Duration;

use raft_kv::rafted_value::{Context, LogTime, messages};
use raft_kv::{FailsOnErr, History, KeyedValue, Outcome, Policy, Rows, Transactions};

messages! {
    #[derive(Default)]
    pub struct Account { cents: i64, count: u64, changes: Rows, due: Option<LogTime>, timeouts: u32, padding: Vec<u8> }

    pub enum Command {
        /// Adds cents, and appends the id to the account's changes.
        Add { id: u64, cents: i64 },
        Look,
        /// Sets a timer that repeats after each timeout.
        StartTimer,
        /// Makes the value this large.
        Pad(u32),
        /// Blocks the thread for this many ms.
        Sleep(u64),
        Panic,
        /// Replies with a success, but does not count as run.
        Refuse,
    }

    /// The cents and the number of changes before a command.
    #[derive(Copy)]
    pub struct Seen { pub cents: i64, pub count: u64 }

    pub struct TooLittle(pub i64);

    pub struct Statement { pub cents: i64, pub changes: Vec<u64>, pub timeouts: u32 }
}

const TIMER: Duration = Duration::from_millis(500);

impl KeyedValue for Account {
    raft_kv::versions!();
    const NAME: &'static str = "account";
    const PARKS: bool = true;
    const TRANSACTIONS: Option<&'static dyn Transactions<Self>> = Some(&FailsOnErr);
    const HISTORY: Option<&'static dyn History<Self>> = Some(&Balances);
    type Command = Command;
    type Reply = Result<Seen, TooLittle>;
    type Query = ();
    type Answer = Statement;

    fn command_in(
        context: &Context<'_>,
        current: Option<&Self>,
        key: &str,
        command: Command,
    ) -> Outcome<Self, Self::Reply> {
        let mut next = current.cloned().unwrap_or_default();
        let seen = Ok(Seen { cents: next.cents, count: next.count });
        match command {
            Command::Add { cents, .. } if next.cents + cents < 0 => return Outcome::keep(Err(TooLittle(next.cents))),
            Command::Add { id, cents } => {
                let mut changes = next.changes.open(context, key, "changes");
                changes.put(&next.count.to_be_bytes(), &id.to_be_bytes()).unwrap();
                next.changes.store(context, "changes", changes).unwrap();
                (next.cents, next.count) = (next.cents + cents, next.count + 1);
            }
            Command::Look => return Outcome::keep(seen),
            Command::StartTimer => next.due = Some(context.log_time().saturating_add(TIMER)),
            Command::Pad(bytes) => next.padding = vec![7; bytes as usize],
            Command::Sleep(ms) => {
                std::thread::sleep(Duration::from_millis(ms));
                next.cents += 1;
            }
            Command::Panic => panic!("as asked"),
            Command::Refuse => return Outcome::refuse(seen),
        }
        Outcome::set(next, seen)
    }

    fn query_in(&self, context: &Context<'_>, key: &str, (): ()) -> Statement {
        let changes = self.changes.open(context, key, "changes");
        let ids = changes.range(Unbounded, Unbounded).map(|(_, id)| u64::from_be_bytes(id[..].try_into().unwrap()));
        Statement { cents: self.cents, changes: ids.collect(), timeouts: self.timeouts }
    }

    fn query(&self, _: &str, (): ()) -> Statement {
        unreachable!("shards call `query_in`")
    }

    fn rows(&self) -> Option<&Rows> {
        Some(&self.changes)
    }

    fn rows_mut(&mut self) -> Option<&mut Rows> {
        Some(&mut self.changes)
    }

    fn deadline(&self) -> Option<LogTime> {
        self.due
    }

    fn timeout(context: &Context<'_>, current: &Self, _: &str) -> Outcome<Self, ()> {
        let due = Some(context.log_time().saturating_add(TIMER));
        Outcome::set(Self { due, timeouts: current.timeouts + 1, ..current.clone() }, ())
    }
}

struct Balances;

impl History<Account> for Balances {
    fn entry(&self, _: &Context<'_>, _: &str, _: Option<&Account>, after: Option<&Account>) -> Vec<u8> {
        after.map_or(0, |account| account.cents).to_string().into_bytes()
    }
}

pub fn shards(count: u32) -> Policy {
    Policy::new().with_shards(count..=count).unwrap()
}
