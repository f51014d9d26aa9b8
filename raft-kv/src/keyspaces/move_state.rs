//! The state machine that moves a hash range from one shard (the source) to another (the target). It does no I/O.
//!
//! ```text
//!   split:  Create --> Open --> Copy --> Freeze --> Finish --> Own --> Drop --> Sweep --> ends
//!   merge:             Open --> Copy --> Freeze --> Finish --> Own --> Drop --> RemoveSource --> ends
//!
//!   abort, up to Own:    Abandon --> Unfreeze --> ends            (in a split: Unfreeze --> RemoveTarget --> ends)
//!                           '--- the target already owns the range --> Drop
//! ```
//!
//! The `keyspaces` group stores the current step of a move. The node that leads this group is called the *driver*. The
//! driver carries out the step on the two shards, and retries until the group has recorded the step's result. The
//! target owns the range as soon as it has carried out the step `Own`. Requests are routed by the *table of shards*.
//! This table names the new owner a little later, once the group has recorded the result of `Own`.
//!
//! If a move is aborted, the group first records the abort, and only then does the driver tell the target. So if the
//! driver changes, the new driver continues with the abort. The abort comes too late if the target already owns the
//! range. Only the target knows for certain whether this is the case.

use crate::hash::HashRange;
use crate::shard::{Cursor, Frozen, Phase, ShardStats};

rafted_value::messages! {
    /// A move of a hash range.
    #[derive(Copy, Eq)]
    pub struct Move {
        /// Whether the move is part of a split or a merge.
        pub kind: MoveKind,
        /// The number of the shard that owns the range before the move.
        pub source: u64,
        /// The number of the shard that owns the range after the move.
        pub target: u64,
        /// The range.
        pub range: HashRange,
        /// The current step.
        pub step: MoveStep,
    }

    /// Whether the move is part of a split or a merge.
    #[derive(Copy, Eq, PartialOrd, Ord)]
    pub enum MoveKind {
        /// A split: the target is new, and the source keeps the rest.
        Split,
        /// A merge: the source is removed.
        Merge,
    }

    /// A step of a move.
    #[derive(Copy, Eq, PartialOrd, Ord)]
    pub enum MoveStep {
        /// Create the target's group, and choose which part of the source moves.
        Create,
        /// Prepare the target for the range, and start tracking changed keys at the source.
        Open,
        /// Copy the range while the source still serves it. Keys that change meanwhile are copied again. The step ends
        /// when few changed keys are left to copy.
        Copy,
        /// Stop serving the range at the source.
        Freeze,
        /// Copy the last changes.
        Finish(Frozen),
        /// Make the target the owner of the range.
        Own(Frozen),
        /// Make the source give up the range.
        Drop,
        /// Free the memory that the range's keys still use at the source.
        Sweep,
        /// Remove the source's group.
        RemoveSource,
        /// Make the target discard the copied keys, and refuse all later steps of this move.
        Abandon,
        /// Let the source serve the range again.
        Unfreeze,
        /// Remove the target's group.
        RemoveTarget,
    }

    /// The result of a step of a workflow.
    #[derive(Copy, Eq)]
    pub enum Ended {
        /// The step was carried out.
        Done,
        /// The source has stopped serving the range. The field is the source's state at that moment.
        Frozen(Frozen),
        /// The move cannot be aborted any more: the target owns the range.
        TooLate,
        /// The shard did not answer for a long time, and may still be serving requests.
        Unreachable,
        /// The target of a split was created. The part below the move's range has less data, and should move instead.
        LowerIsLighter,
    }
}

/// The effect of a step's result on the move.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum MoveNext {
    /// Nothing changes.
    Stays,
    /// The move goes to this step.
    Goes(MoveStep),
    /// The move goes to this step, and the target owns the range.
    Owned(MoveStep),
    /// The move ends.
    Ends,
}

/// The next action of a driver that copies a range. The first round copies the whole range. Each later round copies the
/// keys that have changed since the previous round.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum CopyAction {
    /// Copy the chunk (a batch of keys) that begins at the cursor `from`.
    Copy { round: u32, chunk: u32, from: Cursor },
    /// Begin this round at the source.
    Round(u32),
    /// End the step, because few or no changed keys are left to copy, or because `MAX_ROUNDS` is reached.
    Ends {
        /// The last round that was copied.
        finished: u32,
    },
}

/// The `Copy` step ends when at most this many changed keys are left to copy. That is few enough to send in one or two
/// batches (chunks). The remaining keys are copied in the `Finish` step, during which no shard serves the range.
pub(crate) const FREEZE_THRESHOLD: u64 = 256;
/// The maximum number of copy rounds. After that, the source stops serving the range, even if many changed keys are
/// left to copy. Without this limit, a range that changes faster than it can be copied would never move.
const MAX_ROUNDS: u32 = 8;

impl Move {
    /// Begins a split.
    pub(crate) fn split(source: u64, target: u64, range: HashRange) -> Self {
        Self { kind: MoveKind::Split, source, target, range, step: MoveStep::Create }
    }

    /// Begins a merge.
    pub(crate) fn merge(source: u64, target: u64, range: HashRange) -> Self {
        Self { kind: MoveKind::Merge, source, target, range, step: MoveStep::Open }
    }

    /// Whether the target owns the range.
    pub(crate) fn is_owned(&self) -> bool {
        matches!(self.step, MoveStep::Drop | MoveStep::Sweep | MoveStep::RemoveSource)
    }

    /// Whether the move was aborted.
    pub(crate) fn is_aborted(&self) -> bool {
        matches!(self.step, MoveStep::Abandon | MoveStep::Unfreeze | MoveStep::RemoveTarget)
    }

    /// Returns the move's transition after `step` has ended with the result `ended`. If `step` is not the current step,
    /// nothing changes.
    pub(crate) fn next(&self, step: MoveStep, ended: Ended) -> MoveNext {
        use MoveStep::{
            Abandon, Copy, Create, Drop, Finish, Freeze, Open, Own, RemoveSource, RemoveTarget, Sweep, Unfreeze,
        };
        if step != self.step {
            return MoveNext::Stays;
        }
        match (step, ended, self.kind) {
            (Create, Ended::Done | Ended::LowerIsLighter, _) => MoveNext::Goes(Open),
            (Open, Ended::Done, _) => MoveNext::Goes(Copy),
            (Copy, Ended::Done, _) => MoveNext::Goes(Freeze),
            (Freeze, Ended::Frozen(frozen), _) => MoveNext::Goes(Finish(frozen)),
            (Finish(frozen), Ended::Done, _) => MoveNext::Goes(Own(frozen)),
            (Own(_), Ended::Done, _) | (Abandon, Ended::TooLate, _) => MoveNext::Owned(Drop),
            (Drop, Ended::Done, MoveKind::Split) => MoveNext::Goes(Sweep),
            (Drop, Ended::Done, MoveKind::Merge) => MoveNext::Goes(RemoveSource),
            (Abandon, Ended::Done, _) => MoveNext::Goes(Unfreeze),
            (Unfreeze, Ended::Done, MoveKind::Split) => MoveNext::Goes(RemoveTarget),
            (Sweep | RemoveSource | RemoveTarget, Ended::Done, _) | (Unfreeze, Ended::Done, MoveKind::Merge) => {
                MoveNext::Ends
            }
            _ => MoveNext::Stays,
        }
    }

    /// Returns the step that aborts the move; `None` if it is too late, or the move was aborted already.
    pub(crate) fn abort(&self) -> Option<MoveStep> {
        (!self.is_owned() && !self.is_aborted()).then_some(MoveStep::Abandon)
    }
}

/// Returns the next copy action for the move with the number `workflow`, given the state of both shards. The action is
/// `CopyAction::Ends` if the current round is complete, and at most `threshold` changed keys are left. A complete round
/// also ends the copy if the source is frozen, or if `MAX_ROUNDS` is reached.
///
/// Returns `None` if either shard is no longer taking part in this copy. That happens if the step has already ended, or
/// if another driver has advanced the move.
pub(crate) fn next_copy(workflow: u64, source: &ShardStats, target: &ShardStats, threshold: u64) -> Option<CopyAction> {
    let (round, is_frozen) = match &source.phase {
        Phase::Sending { transfer, round, .. } if transfer.workflow == workflow => (*round, false),
        Phase::Frozen { transfer, round, .. } if transfer.workflow == workflow => (*round, true),
        _ => return None,
    };
    let progress = match &target.phase {
        Phase::Receiving { transfer, progress, .. } if transfer.workflow == workflow => progress,
        _ => return None,
    };
    let chunk = progress.next_chunk;
    if progress.round < round {
        return Some(CopyAction::Copy { round, chunk, from: Cursor::Start });
    }
    if progress.cursor != Cursor::End {
        return Some(CopyAction::Copy { round, chunk, from: progress.cursor.clone() });
    }
    if is_frozen || source.noted <= threshold || round >= MAX_ROUNDS {
        return Some(CopyAction::Ends { finished: round });
    }
    Some(CopyAction::Round(round + 1))
}

#[cfg(test)]
mod tests;
