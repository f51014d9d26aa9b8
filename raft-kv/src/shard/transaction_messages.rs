//! The messages of transactions. `transactions.rs` describes the protocol.

use std::time::Duration;

use rafted_value::LogTime;

use super::run_messages::{Once, Precondition, Run};
use crate::envelope::{Uncut, envelope};
use crate::hash::KeyHash;

/// The first lease of a transaction's locks. It doubles whenever the transaction has lost them.
pub(crate) const FIRST_LEASE: Duration = Duration::from_secs(1);
/// An attempt's deadline is this long after its lease, so that clocks need not agree.
const DEADLINE_MARGIN: Duration = Duration::from_secs(30);

/// Ends the record of a list of steps.
pub(super) const LIST_MARK: &[u8] = b"\xffa list.";

rafted_value::messages! {
    /// The steps that a transaction has left. The shard of the first one runs as many as it can.
    pub struct Hop<C> {
        pub(crate) attempt: Attempt,
        /// The name of the transaction, which the root remembers.
        pub(crate) once: Option<Once>,
        /// Whether the root's command has begun the transaction. The root then remembers it like any other command.
        pub(crate) is_command: bool,
        /// The number of steps so far, including those that have run.
        pub(crate) count: u32,
        /// The keys that the attempt has locked, the root first.
        pub(crate) held: Vec<String>,
        /// The replies of those keys, if the transaction has a name and the root can keep them all.
        pub(crate) kept: Option<Vec<KeptStep>>,
        /// Sorted by [`HopStep::rank`].
        pub(crate) steps: Vec<HopStep<C>>,
        /// For a type that decides, the leader's encoded `HopResult`. Its steps are then missing in `steps`.
        pub(crate) result: Vec<u8>,
    }

    /// A command of a transaction.
    pub struct HopStep<C> {
        /// The position of the caller's step that this one is, or descends from.
        pub(crate) place: u32,
        /// For an added step, its position among its siblings, after that of each added ancestor.
        pub(crate) path: Vec<u8>,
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
        /// The hash of the last step's key when the first lock is taken. A verdict may outlive that key, so it must not
        /// contain its name.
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
        /// The replies of the caller's steps that have run, each with its place. A failure has only its own reply.
        pub(crate) replies: Vec<(u32, R)>,
        /// Whether the root has remembered this outcome.
        pub(crate) is_repeated: bool,
        pub(crate) end: HopEnd,
    }

    /// The state of an attempt after a hop.
    pub enum HopEnd {
        /// Keys are locked. The driver must send the `next` hop, an encoded `Hop<()>`. It has the commands of the
        /// caller's steps itself. For each other step, `added` has a version and the encoded `ShardCommand::Run`.
        Locked { next: Vec<u8>, added: Vec<(u32, Vec<u8>)> },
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
        /// Deletes the verdicts of attempts, as far as the shard of the first one has them.
        Forget(Vec<Attempt>),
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
        pub(crate) outcome: KeptOutcome,
    }

    /// The content of a [`Receipt`].
    pub enum KeptOutcome {
        /// The encoded replies and failure of a list of steps; empty if they are too large to keep.
        List { is_failure: bool, bytes: Vec<u8> },
        /// The root's command has succeeded. Its reply is in its lock.
        Command,
        /// The reply of the root's command, and its `Recorder::refusal`.
        FailedCommand { reply: KeptStep, kind: u8 },
        /// A precondition has failed the root's command, at a key with this version.
        FailedPrecondition(Option<u64>),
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

envelope!(struct Hop<C>(attempt, once, is_command, count, held, kept, steps, result));
envelope!(struct HopStep<C>(place, path, key, precondition, command));
envelope!(struct Hopped<R>(replies, is_repeated, end));
envelope!(struct Read<Q>(key, waits_for, query));

impl<C> Hop<C> {
    /// Returns the first hop of an attempt.
    pub(crate) fn first(attempt: Attempt, once: Option<Once>, is_command: bool, steps: Vec<HopStep<C>>) -> Self {
        let (count, kept) = (steps.len() as u32, (once.is_some() && !is_command).then(Vec::new));
        Self { attempt, once, is_command, count, held: Vec::new(), kept, steps, result: Vec::new() }
    }

    /// Returns a copy with other steps.
    pub(crate) fn with_steps<D>(&self, steps: Vec<HopStep<D>>) -> Hop<D> {
        let Self { attempt, once, is_command, count, held, kept, result, .. } = self;
        let (attempt, once, held, kept) = (attempt.clone(), once.clone(), held.clone(), kept.clone());
        Hop { attempt, once, is_command: *is_command, count: *count, held, kept, steps, result: result.clone() }
    }

    /// The hash whose shard gets this hop.
    pub(crate) fn target(&self) -> KeyHash {
        self.steps.first().map_or(self.attempt.anchor, |step| KeyHash::of(&step.key))
    }
}

impl<C> HopStep<C> {
    /// Returns one of the caller's steps.
    pub(crate) fn new(place: u32, key: String, precondition: Precondition, command: C) -> Self {
        Self { place, path: Vec::new(), key, precondition, command }
    }

    /// Returns a copy with another command.
    pub(crate) fn with_command<D>(&self, command: D) -> HopStep<D> {
        HopStep { path: self.path.clone(), ..HopStep::new(self.place, self.key.clone(), self.precondition, command) }
    }

    pub(crate) fn into_run(self) -> Run<C> {
        Run { key: self.key, precondition: self.precondition, once: None, command: self.command }
    }

    /// The order of steps. It does not depend on the shards. Each of the caller's steps ends with all its descendants
    /// before the next one begins. Among those, all steps of one depth precede the steps that they add.
    pub(crate) fn rank(&self) -> (u32, usize, &[u8]) {
        (self.place, self.path.len(), &self.path)
    }
}

impl Attempt {
    /// Returns the first attempt of a transaction, or the next one after an attempt of this `age`.
    pub(crate) fn new(id: u128, now: LogTime, age: Option<(u64, u128)>, lease: Duration) -> Self {
        let deadline = now.saturating_add(lease + DEADLINE_MARGIN).as_millis();
        let age = age.unwrap_or((now.as_millis(), id));
        Self { id, age, anchor: KeyHash(0), deadline, lease_ms: lease.as_millis() as u64 }
    }
}

impl Unlock {
    /// Returns the unlock that drops the locks of `held`, whose first key comes last.
    pub(crate) fn dropping(attempt: &Attempt, mut held: Vec<String>) -> Self {
        held.reverse();
        Self { attempt: attempt.id, keys: held, commits: false, receipt: None }
    }
}
