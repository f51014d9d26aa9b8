//! The messages of transactions. `transactions.rs` describes the protocol.

use super::run_messages::{Once, Precondition};
use crate::envelope::{Uncut, envelope};
use crate::hash::KeyHash;

rafted_value::messages! {
    /// The steps that a transaction has left. The shard of the first one runs as many as it can.
    pub struct Hop<C> {
        pub(crate) attempt: Attempt,
        /// The name of the transaction, which the root remembers.
        pub(crate) once: Option<Once>,
        /// The keys that the attempt has locked, the root first.
        pub(crate) held: Vec<String>,
        /// The replies of those keys, if the transaction has a name and the root can keep them all.
        pub(crate) kept: Option<Vec<KeptStep>>,
        pub(crate) steps: Vec<HopStep<C>>,
    }

    /// A command of a transaction.
    pub struct HopStep<C> {
        /// The step's position in the caller's list.
        pub(crate) place: u32,
        pub(crate) key: String,
        pub(crate) precondition: Precondition,
        #[rkyv(with = Uncut)]
        pub(crate) command: C,
    }

    /// One run of a transaction. If it loses its locks, the driver begins another one.
    pub struct Attempt {
        pub(crate) id: u128,
        /// The time and the id of the transaction's first attempt. The lower pair is older.
        pub(crate) age: (u64, u128),
        /// The hash of the last step's key. A verdict may outlive that key, so it must not contain its name.
        pub(crate) anchor: KeyHash,
        /// The attempt cannot commit after this log time of the anchor's shard, in ms.
        pub(crate) deadline: u64,
        /// A lock's shard asks the anchor once the lock is this old, in ms.
        pub(crate) lease_ms: u64,
    }

    /// The reply of a step, with the version of its type.
    pub struct KeptStep {
        pub(crate) place: u32,
        pub(crate) schema: u32,
        pub(crate) reply: Vec<u8>,
    }

    /// The reply to a [`Hop`].
    pub struct Hopped<R> {
        /// The replies of the steps that have run, each with its place. After a failure, only that step has one.
        pub(crate) replies: Vec<(u32, R)>,
        pub(crate) end: HopEnd,
    }

    /// The state of an attempt after a hop.
    pub enum HopEnd {
        /// The keys of the replies are locked, and steps are left. The field is the next [`Hop::kept`].
        Locked(Option<Vec<KeptStep>>),
        /// The transaction has ended, with a failure or a commit. The driver must send the unlock if it has keys.
        Ended { failure: Option<Failure>, unlock: Unlock },
        /// The hop has met the lock of an older transaction, and has changed nothing.
        Yielded,
        /// The attempt can no longer commit. The field is the log time of the anchor's shard, in ms.
        TooLate(u64),
        /// The shard runs its commands on all replicas.
        Unsupported,
    }

    /// The first step that has failed.
    pub struct Failure {
        pub(crate) place: u32,
        /// Whether the step's command has run. Otherwise its precondition has failed.
        pub(crate) has_run: bool,
        /// The version that the step has seen.
        pub(crate) version: Option<u64>,
    }

    /// A command that ends transactions. It runs no code of the user.
    pub enum Settle {
        /// Ends locks.
        Unlock(Unlock),
        /// Returns the unlock of an attempt. Unless the attempt has committed, it never will.
        Ask(Attempt),
        /// Deletes the verdict of an attempt.
        Forget(Attempt),
        /// Delays new transactions across shards, for a checkpoint.
        HoldBack,
    }

    /// Ends the locks of one attempt. The last key is unlocked only after all others.
    pub struct Unlock {
        pub(crate) attempt: u128,
        pub(crate) keys: Vec<String>,
        /// Whether the postponed results take effect.
        pub(crate) commits: bool,
        /// The record for the last key, which is then the root.
        pub(crate) receipt: Option<Receipt>,
    }

    /// The outcome of a named transaction.
    pub struct Receipt {
        pub(crate) once: Once,
        pub(crate) is_failure: bool,
        /// The encoded replies and failure; empty if they are too large to keep.
        pub(crate) bytes: Vec<u8>,
    }

    /// The reply to a [`Settle`].
    pub enum Settled {
        /// `rest` has the keys that are left for other shards.
        Unlocked { rest: Vec<String>, has_found_all: bool },
        /// The unlock of an attempt that has committed; `None` if the attempt is aborted.
        Verdict(Option<Unlock>),
        /// The reply to `Forget`.
        Forgot,
        /// The reply to `HoldBack`: whether the shard still has a lock.
        HeldBack(bool),
    }

    /// A user's query on a key that may be locked.
    pub struct Read<Q> {
        pub(crate) key: String,
        pub(crate) waits_for: WaitsFor,
        #[rkyv(with = Uncut)]
        pub(crate) query: Q,
    }

    /// The locks at which a [`Read`] gets no value.
    #[derive(Copy)]
    pub enum WaitsFor {
        /// The query has met no lock yet.
        Any,
        /// The query has met the lock of this attempt. A later lock began after the query, so the query comes first.
        Only(u128),
        /// The query accepts an old value.
        Nothing,
    }
}

envelope!(struct Hop<C>(attempt, once, held, kept, steps));
envelope!(struct HopStep<C>(place, key, precondition, command));
envelope!(struct Hopped<R>(replies, end));
envelope!(struct Read<Q>(key, waits_for, query));

impl Unlock {
    /// Returns the unlock that drops the locks of `held`, whose first key comes last.
    pub(crate) fn dropping(attempt: &Attempt, mut held: Vec<String>) -> Self {
        held.reverse();
        Self { attempt: attempt.id, keys: held, commits: false, receipt: None }
    }
}
