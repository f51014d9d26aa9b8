//! Lets commands wait at locked keys.
//!
//! Commands wait in the order of their arrival, and outside the log. A transaction that has locks waits only for a
//! younger one. Otherwise it *yields*: it drops its locks, and begins again with its original age. So no cycle of waits
//! can form, and the oldest transaction always proceeds.

use std::cell::{Cell, RefCell};
use std::collections::{HashMap, HashSet};
use std::time::Duration;

use checked_locks::Mutex;
use rafted_value::versioned_types::wire::with_encoded;
use rafted_value::{Candidate, Decision, LogTime, Round, Table, Wire};

use super::Command;
use crate::hash::{HashRange, KeyHash};
use crate::keyed_value::KeyedValue;
use crate::shard::Shard;
use crate::shard::locks::{Lock, Locks, Postponed};
use crate::shard::message::ShardCommand;
use crate::shard::plan::Plan;

/// The maximum number and size of the commands that wait for locks in one shard. Further ones are refused, and their
/// senders retry. Otherwise they could fill the shard's queue, and keep the unlocks out.
const MAX_WAITING: usize = 256;
const MAX_WAITING_BYTES: usize = 8 << 20;
/// How long the plan remembers the runs of a hop.
const HINDERED_FOR: Duration = Duration::from_secs(5);

/// The applied locks at the start of a round, and the commands that wait for them.
#[derive(Default)]
pub(super) struct Contention {
    served: Option<HashRange>,
    locks: Option<Table>,
    /// The number and the size of the waiting commands.
    waiting: Cell<(usize, usize)>,
    /// The keys of waiting transactions. New transactions queue behind these, so that none overtakes them for ever.
    reserved: RefCell<HashSet<String>>,
    /// For each key that transactions with locks need in this round, the age of the oldest. If a younger transaction
    /// locked the key first, it would probably have to yield in another shard.
    claims: HashMap<String, (u64, u128)>,
    /// The commands whose last run has ended at a key that is still locked, by their ids.
    blocked: HashMap<u128, String>,
}

impl Contention {
    pub(super) fn read<K: KeyedValue>(
        round: &Round<'_, Shard<K>>,
        commands: &[Candidate<Command<K>>],
        plan: &Mutex<Plan<K>>,
    ) -> Self {
        let read = |shard: &Shard<K>| {
            let locks = Some(Locks::of(&shard.rows)).filter(|locks| !locks.is_empty()).map(|locks| locks.0.clone());
            Self { served: shard.served(), locks, ..Self::default() }
        };
        let may_have_locks = K::RUNS_ON_LEADER || K::TRANSACTIONS.is_some();
        let Some(mut this) = may_have_locks.then(|| round.read(read)).flatten() else { return Self::default() };
        plan.lock().hindered.retain(|id, hindered| {
            let key = hindered.key.as_ref().filter(|key| this.has_fresh_lock(key, round.context().log_time()));
            this.blocked.extend(key.map(|key| (*id, key.clone())));
            round.monotonic() < hindered.at + HINDERED_FOR
        });
        for candidate in commands {
            if let ShardCommand::Hop(hop) = &candidate.command
                && let Some(step) = hop.steps.first().filter(|_| !hop.held.is_empty())
            {
                let oldest = this.claims.entry(step.key.clone()).or_insert(hop.attempt.age);
                *oldest = hop.attempt.age.min(*oldest);
            }
        }
        this
    }

    pub(super) fn is_locked(&self, key: &str) -> bool {
        self.locks.as_ref().is_some_and(|locks| Locks(locks).has(key) && self.serves(key))
    }

    /// Whether a command would meet the same lock as in its last run. If so, later transactions queue behind it.
    pub(super) fn blocks(&self, id: u128, root: &str) -> bool {
        let key = if self.blocked.is_empty() { None } else { self.blocked.get(&id) };
        key.inspect(|key| self.reserve([root, key])).is_some()
    }

    pub(super) fn reserve<'a>(&self, keys: impl IntoIterator<Item = &'a str>) {
        self.reserved.borrow_mut().extend(keys.into_iter().map(str::to_owned));
    }

    pub(super) fn is_reserved(&self, key: &str) -> bool {
        self.reserved.borrow().contains(key)
    }

    pub(super) fn postponed(&self, key: &str) -> Vec<Postponed> {
        self.locks.as_ref().map(|locks| Locks(locks).postponed(key)).unwrap_or_default()
    }

    pub(super) fn lock(&self, key: &str) -> Option<Lock> {
        Locks(self.locks.as_ref()?).get(key)
    }

    pub(super) fn serves(&self, key: &str) -> bool {
        self.serves_hash(KeyHash::of(key))
    }

    pub(super) fn serves_hash(&self, hash: KeyHash) -> bool {
        self.served.is_some_and(|served| served.contains(hash))
    }

    /// Whether the key has a lock that should end soon.
    pub(super) fn has_fresh_lock(&self, key: &str, now: LogTime) -> bool {
        self.lock(key).is_some_and(|lock| !lock.is_overdue(now))
    }

    /// Whether a transaction of this age must leave the key to one that waits for it, or to an older one.
    pub(super) fn is_wanted(&self, key: &str, age: (u64, u128)) -> bool {
        self.is_reserved(key) || self.claims.get(key).is_some_and(|oldest| *oldest < age)
    }

    /// Lets a command wait for a later round, if there is room.
    pub(super) fn wait<C>(&self, command: &impl Wire) -> Decision<C> {
        let (count, bytes) = self.waiting.get();
        let fits = |size: &usize| count == 0 || bytes + size <= MAX_WAITING_BYTES;
        let Some(size) = (count < MAX_WAITING).then(|| with_encoded(command, <[u8]>::len).unwrap_or(0)).filter(fits)
        else {
            return Decision::Elsewhere(format!(
                "{count} commands with {bytes} bytes already wait for locked keys; retry, and make the busiest key the \
                 last step of its transactions"
            ));
        };
        self.waiting.set((count + 1, bytes + size));
        Decision::Later
    }
}
