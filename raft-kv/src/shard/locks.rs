//! The rows of transactions. They stay in memory, and snapshots and moves copy them like other rows.
//!
//! ```text
//!   locks:    21 | hash | key                     -->  length of the head u32 | `Lock` | a list of `Postponed`
//!   verdicts: 22 | hash of the anchor | attempt   -->  `Verdict`
//! ```

use std::sync::Arc;

use rafted_value::{LogTime, Table, Wire, decode, encode_to_vec};

use super::row_store::RowStore;
use super::transaction_messages::{Attempt, Unlock};
use crate::hash::{HashRange, KeyHash};
use crate::keyed_value::{KeyResult, KeyedValue};
use crate::rows::layout::Space;

/// The length of a row's key before the user's key: the space and the hash.
const PREFIX_BYTES: usize = 1 + size_of::<KeyHash>();

/// The key and the value of a row.
type Row = (Arc<[u8]>, Arc<[u8]>);

rafted_value::messages! {
    /// The head of a lock. The key keeps its value until the unlock.
    pub(super) struct Lock {
        pub(super) attempt: Attempt,
        /// The log time at which the key was locked, in ms.
        pub(super) since: u64,
    }

    /// A step that the unlock stores if the transaction commits.
    pub(super) struct Postponed {
        /// The version, the log time in ms, the term and the index of the step's hop.
        pub(super) entry: (u32, u64, u64, u64),
        /// For a decided command, the seed of its new rows. It lies between the key's old version and its new one.
        pub(super) seed: u64,
        /// Without a result, the command is a decided one, and the unlock runs it.
        pub(super) result: Option<KeyResult>,
        /// The encoded `ShardCommand::Run`.
        pub(super) command: Vec<u8>,
    }

    /// The outcome of an attempt with locks.
    pub(super) struct Verdict {
        pub(super) attempt: Attempt,
        /// The log time of the outcome, in ms.
        pub(super) since: u64,
        /// `None` if the attempt is aborted. Such a verdict keeps it from committing until its deadline.
        pub(super) unlock: Option<Unlock>,
    }
}

/// A transaction that its driver has not finished in time.
pub(crate) enum Overdue {
    /// The locks of an attempt in one shard, and their age in ms.
    Locks(Attempt, Vec<String>, u64),
    /// A verdict, with its unlock if the attempt has committed.
    Verdict(Attempt, Option<Unlock>),
}

impl Overdue {
    pub(crate) fn attempt(&self) -> u128 {
        let (Self::Locks(attempt, ..) | Self::Verdict(attempt, _)) = self;
        attempt.id
    }
}

/// Reads locks and verdicts. Rows outside the served range are left over from a move, and mean nothing.
#[derive(Clone, Copy)]
pub(super) struct Locks<'a>(pub(super) &'a Table);

impl Lock {
    pub(super) fn row(key: &str) -> Vec<u8> {
        Space::Locks.key(KeyHash::of(key), key.as_bytes())
    }

    pub(super) fn to_bytes(&self, postponed: Vec<Postponed>) -> Vec<u8> {
        let head = encoded(self);
        [&(head.len() as u32).to_le_bytes()[..], &head, &encoded(&postponed)].concat()
    }

    pub(super) fn is_overdue(&self, now: LogTime) -> bool {
        now.as_millis() > self.since.saturating_add(self.attempt.lease_ms)
    }
}

impl Verdict {
    pub(super) fn row(attempt: &Attempt) -> Vec<u8> {
        Space::Verdicts.key(attempt.anchor, &attempt.id.to_be_bytes())
    }
}

impl<'a> Locks<'a> {
    pub(super) fn of(rows: &'a RowStore) -> Self {
        Self(rows.table_of(&[Space::Locks as u8]))
    }

    /// Whether there is certainly no lock and no verdict. This is all that a command costs without transactions.
    pub(super) fn is_empty(self) -> bool {
        self.0.memory_bytes() == 0
    }

    pub(super) fn has(self, key: &str) -> bool {
        self.bytes(key).is_some()
    }

    pub(super) fn get(self, key: &str) -> Option<Lock> {
        Some(decoded(split(&self.bytes(key)?).0))
    }

    pub(super) fn postponed(self, key: &str) -> Vec<Postponed> {
        self.bytes(key).map(|lock| decoded(split(&lock).1)).unwrap_or_default()
    }

    /// Returns when the oldest lock of this range was taken, in ms.
    pub(super) fn oldest(self, range: HashRange) -> Option<u64> {
        self.rows(Space::Locks, range).iter().map(|(_, lock)| decoded::<Lock>(split(lock).0).since).min()
    }

    pub(super) fn verdict(self, attempt: &Attempt) -> Option<Verdict> {
        Some(decoded(&self.0.get(&Verdict::row(attempt))?))
    }

    /// Returns the number of locks and of verdicts in this range.
    pub(super) fn count(self, range: HashRange) -> (usize, usize) {
        (self.rows(Space::Locks, range).len(), self.rows(Space::Verdicts, range).len())
    }

    /// Returns the locked keys of this range.
    pub(super) fn keys(self, range: HashRange) -> impl Iterator<Item = String> {
        self.rows(Space::Locks, range).into_iter().map(|(row, _)| key_of(&row))
    }

    /// Returns the unlock of each attempt that has committed in this range.
    pub(super) fn commits(self, range: HashRange) -> impl Iterator<Item = Unlock> {
        self.rows(Space::Verdicts, range).into_iter().filter_map(|(_, bytes)| decoded::<Verdict>(&bytes).unlock)
    }

    /// Whether a locked key of this range begins with `prefix`.
    pub(super) fn has_prefix(self, range: HashRange, prefix: &str) -> bool {
        self.rows(Space::Locks, range).iter().any(|(row, _)| row[PREFIX_BYTES..].starts_with(prefix.as_bytes()))
    }

    /// Returns the transactions that need recovery in this range.
    pub(super) fn overdue(self, range: HashRange, now: LogTime) -> Vec<Overdue> {
        let mut locks = std::collections::BTreeMap::new();
        for (row, bytes) in self.rows(Space::Locks, range) {
            let lock: Lock = decoded(split(&bytes).0);
            if lock.is_overdue(now) {
                let (_, keys) = locks.entry(lock.attempt.id).or_insert((lock, Vec::new()));
                keys.push(key_of(&row));
            }
        }
        let now = now.as_millis();
        let verdicts = self.rows(Space::Verdicts, range).into_iter().filter_map(|(_, bytes)| {
            let Verdict { attempt, since, unlock } = decoded(&bytes);
            let due = if unlock.is_some() { since.saturating_add(attempt.lease_ms) } else { attempt.deadline };
            (now > due).then_some(Overdue::Verdict(attempt, unlock))
        });
        let locks = locks.into_values().map(|(lock, keys)| Overdue::Locks(lock.attempt, keys, now - lock.since));
        locks.chain(verdicts).collect()
    }

    fn bytes(self, key: &str) -> Option<Arc<[u8]>> {
        if self.is_empty() { None } else { self.0.get(&Lock::row(key)) }
    }

    fn rows(self, space: Space, range: HashRange) -> Vec<Row> {
        let (start, end) = space.range(range);
        if self.is_empty() { Vec::new() } else { self.0.range(&start, &end).collect() }
    }
}

/// No command passes a lock, except by a planted bug.
pub(super) fn passes_locks<K: KeyedValue>(command: &K::Command) -> bool {
    is_planted!(FinishPastLocks) && K::REQUESTS.finishes_work(command)
}

/// Encodes a type of this crate that contains only numbers, text and bytes.
pub(super) fn encoded(value: &impl Wire) -> Vec<u8> {
    encode_to_vec(value).expect("numbers, text and bytes can be encoded")
}

fn decoded<T: Wire>(bytes: &[u8]) -> T {
    decode(bytes).expect("only this module writes these rows, and snapshots have checksums")
}

fn key_of(lock_row: &[u8]) -> String {
    String::from_utf8_lossy(&lock_row[PREFIX_BYTES..]).into_owned()
}

fn split(lock: &[u8]) -> (&[u8], &[u8]) {
    let (length, rest) = lock.split_first_chunk().expect("a lock begins with the length of its head");
    rest.split_at(u32::from_le_bytes(*length) as usize)
}
