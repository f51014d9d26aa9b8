//! The hash range that a shard owns, and the steps that change the range. This module does no I/O.
//!
//! A *workflow* moves a range from a *source* shard to a *target* shard. Workflows have increasing numbers. The
//! `keyspaces` group stores the list of shards, and its leader runs a task called the *driver*. The driver sends the
//! steps of a workflow to both shards, and copies the keys in chunks. It copies in several passes, called *rounds*.
//!
//! ```text
//!   target                                                      source
//!             Receive             Own                                     Send          Freeze
//!   Fresh ------------> Receiving -----> Serving{own + moved}   Serving ------> Sending ------> Frozen --+
//!   Serving ----------> |  ^   |                                  ^  ^           |  ^ |           |      | Drop
//!   (a neighbour)       |  +---+                                  |  +-----------+  +-+ Round     |      v
//!                       |  Install                                |    Unfreeze                   |  Serving{what
//!                       +-- Abandon --> Fresh or Serving          +------------ Unfreeze ---------+   is left} or
//!                                                                                                     Dropped
//!   Fresh -- Serve --> Serving        any -- Close --> Dropped
//! ```
//!
//! A shard takes part in at most one workflow at a time. Steps are idempotent, so a driver can repeat a step after a
//! crash. Once a shard has seen a workflow, it refuses all workflows with lower numbers. Between `Freeze` at the source
//! and `Own` at the target, the moving range has no owner. A range never has two owners.
//!
//! # Why no change is lost
//!
//! Round 0 copies all keys. Meanwhile, the source keeps serving requests, and records which keys change. Each `Round`
//! step begins a round that copies the recorded keys. At the same time, the source starts to record further changes in
//! a new, empty set. After `Freeze`, the source no longer serves the moving range, so its keys stop changing. The last
//! round then copies the remaining changes.
//!
//! The target shard stores how far the copy has progressed, and accepts a chunk only if it begins where the previous
//! chunk ended. So all keys of a round are copied in order, even if several drivers run at the same time by mistake. A
//! driver treats a round as finished only after the target has confirmed it. The target accepts `Own` only after the
//! end of the last round.
//!
//! The progress is deliberately stored in the target, and not in the `keyspaces` group. Otherwise two drivers could
//! interfere with each other. The `keyspaces` group would also have to commit one command per chunk, instead of one per
//! step.

use super::step::{Cursor, Ending, Frozen, Phase, Progress, ShardId, Step, StepRefused, Tenure, Transfer};
use crate::hash::{HashRange, KeyHash, Remainder};

rafted_value::messages! {
    /// The hash range that a shard owns, and the workflows that it has seen.
    #[derive(Eq, Default)]
    pub struct Ownership {
        id: Option<ShardId>,
        phase: Phase,
        /// The highest number of a workflow that has ended at this shard, and how that workflow ended.
        last: Option<(u64, Ending)>,
    }
}

/// The owner of a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Owner {
    /// This shard serves the key.
    Here,
    /// Another shard owns the key, or the key temporarily has no owner.
    Moved {
        /// Whether the key is moving. If so, the caller should wait and then retry, at this shard or at another one.
        wait: bool,
    },
}

/// The action that the shard must take on its keys after a step.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum KeyAction {
    /// Do nothing: the step was already applied.
    Already,
    /// Do nothing: only the ownership has changed.
    Changed,
    /// Begin a round that copies the keys that were recorded as changed.
    NextRound {
        /// Whether to copy the keys of the previous round too, because that round may be incomplete.
        with_last: bool,
    },
    /// Serve the received keys.
    Join(HashRange),
    /// Drop the received keys.
    ForgetReceived,
    /// Forget the recorded changes.
    ForgetNoted,
    /// Drop the keys of the range, and forget the recorded changes.
    Forget(HashRange),
    /// Drop all keys.
    ForgetAll,
    /// Free some of the memory that dropped keys still use.
    Sweep,
}

impl Ownership {
    pub(crate) fn id(&self) -> Option<ShardId> {
        self.id
    }

    pub(crate) fn phase(&self) -> &Phase {
        &self.phase
    }

    /// Returns the owner of the hash.
    pub(super) fn owner(&self, hash: KeyHash) -> Owner {
        match &self.phase {
            _ if self.served().is_some_and(|served| served.contains(hash)) => Owner::Here,
            Phase::Receiving { transfer, .. } | Phase::Frozen { transfer, .. } => {
                Owner::Moved { wait: transfer.range.contains(hash) }
            }
            phase => Owner::Moved { wait: *phase == Phase::Fresh },
        }
    }

    /// Returns the range that the shard serves now. After `Freeze`, the moving range is excluded. Operations on many
    /// keys, such as listings and timeouts, are limited to the served range.
    pub(crate) fn served(&self) -> Option<HashRange> {
        match &self.phase {
            Phase::Fresh | Phase::Dropped | Phase::Receiving { own: None, .. } => None,
            Phase::Serving { own } | Phase::Sending { own, .. } | Phase::Receiving { own: Some(own), .. } => Some(*own),
            Phase::Frozen { own, transfer, .. } => match own.without(transfer.range) {
                Remainder::Range(rest) => Some(rest),
                Remainder::Nothing | Remainder::NoEdge => None,
            },
        }
    }

    /// Returns the range that the shard owns, and the number of the last workflow that has ended at the shard (see
    /// `Tenure`). Returns `None` if the shard owns nothing. Also returns `None` if the shard is frozen, because the
    /// moving range may already have another owner.
    pub(crate) fn tenure(&self) -> Option<Tenure> {
        let range = self.served().filter(|_| !matches!(self.phase, Phase::Frozen { .. }))?;
        Some(Tenure { since: self.since()?, range })
    }

    /// Returns [`Tenure::since`].
    pub(crate) fn since(&self) -> Option<u64> {
        self.last.map(|(workflow, _)| workflow).or(self.id.map(|id| id.keyspace))
    }

    /// Returns the range that the shard owns, including a frozen part.
    pub(crate) fn own_range(&self) -> Option<HashRange> {
        match self.phase {
            Phase::Receiving { own, .. } => own,
            Phase::Serving { own } | Phase::Sending { own, .. } | Phase::Frozen { own, .. } => Some(own),
            Phase::Fresh | Phase::Dropped => None,
        }
    }

    pub(crate) fn is_target(&self) -> bool {
        matches!(self.phase, Phase::Receiving { .. })
    }

    /// Returns the range that is moving away, and the current round.
    pub(crate) fn leaving(&self) -> Option<(HashRange, u32)> {
        match self.phase {
            Phase::Sending { transfer, round, .. } | Phase::Frozen { transfer, round, .. } => {
                Some((transfer.range, round))
            }
            _ => None,
        }
    }

    /// Returns the range whose changes must be recorded.
    pub(crate) fn tracked_range(&self) -> Option<HashRange> {
        match &self.phase {
            Phase::Sending { transfer, .. } => Some(transfer.range),
            _ => None,
        }
    }

    /// If the shard is the source of `workflow`, returns the moving range, the current round, and whether that round is
    /// the last one.
    pub(crate) fn exported(&self, workflow: u64) -> Option<(HashRange, u32, bool)> {
        let (Phase::Sending { transfer, round, .. } | Phase::Frozen { transfer, round, .. }) = self.phase else {
            return None;
        };
        (transfer.workflow == workflow).then_some((transfer.range, round, matches!(self.phase, Phase::Frozen { .. })))
    }

    /// Applies a step. If the step is refused, nothing changes.
    pub(super) fn take(&mut self, step: Step) -> Result<KeyAction, StepRefused> {
        match step {
            Step::Serve { id, range } => self.serve(step, id, range),
            Step::Receive { id, transfer } => self.receive(step, id, transfer),
            Step::Own { workflow, frozen } => self.own(step, workflow, frozen),
            Step::Abandon { workflow } => self.abandon(step, workflow),
            Step::Send { transfer } => self.send(step, transfer),
            Step::Round { workflow, round } => self.next_round(step, workflow, round),
            Step::Freeze { workflow, finished } => self.freeze(step, workflow, finished),
            Step::Unfreeze { workflow } => self.unfreeze(step, workflow),
            Step::Drop { workflow, .. } => self.drop_moved(step, workflow),
            Step::Sweep => Ok(KeyAction::Sweep),
            Step::Close { keyspace } => self.close(step, keyspace),
        }
    }

    /// Accepts a chunk that begins at `from` and ends at `to`. Returns `false` if the chunk was already accepted.
    pub(super) fn install(
        &mut self,
        workflow: u64,
        (round, chunk): (u32, u32),
        from: &Cursor,
        to: &Cursor,
    ) -> Result<bool, StepRefused> {
        self.check_not_ended(workflow)?;
        let wrong = StepRefused::WrongChunk { round, chunk, phase: Box::new(self.phase.clone()) };
        let Phase::Receiving { transfer, progress, .. } = &mut self.phase else { return Err(wrong) };
        if transfer.workflow != workflow {
            return Err(wrong);
        }
        if chunk < progress.next_chunk {
            return Ok(false);
        }
        let begins = if round == progress.round { &progress.cursor } else { &Cursor::Start };
        if chunk > progress.next_chunk || round < progress.round || from != begins || *from == Cursor::End {
            return Err(wrong);
        }
        *progress = Progress { round, next_chunk: chunk + 1, cursor: to.clone() };
        Ok(true)
    }

    fn serve(&mut self, step: Step, id: ShardId, range: HashRange) -> Result<KeyAction, StepRefused> {
        self.check_id(step, id)?;
        match self.phase {
            Phase::Fresh if self.last.is_none() => {
                self.id = Some(id);
                self.phase = Phase::Serving { own: range };
                Ok(KeyAction::Changed)
            }
            Phase::Serving { own } if own == range && self.last.is_none() => Ok(KeyAction::Already),
            _ => Err(self.wrong_phase(step)),
        }
    }

    fn receive(&mut self, step: Step, id: ShardId, transfer: Transfer) -> Result<KeyAction, StepRefused> {
        self.check_id(step, id)?;
        if let Phase::Receiving { transfer: current, .. } = &self.phase
            && *current == transfer
        {
            return Ok(KeyAction::Already);
        }
        self.check_not_ended(transfer.workflow)?;
        let own = match self.phase {
            Phase::Fresh => None,
            Phase::Serving { own } if own.join(transfer.range).is_some() => Some(own),
            _ => return Err(self.wrong_phase(step)),
        };
        self.id = Some(id);
        self.phase = Phase::Receiving { own, transfer, progress: Progress::default() };
        Ok(KeyAction::Changed)
    }

    fn own(&mut self, step: Step, workflow: u64, frozen: Frozen) -> Result<KeyAction, StepRefused> {
        if self.last == Some((workflow, Ending::Owned)) {
            return Ok(KeyAction::Already);
        }
        self.check_not_ended(workflow)?;
        let is_complete = |progress: &Progress| {
            progress.round == frozen.round && progress.cursor == Cursor::End && progress.next_chunk > 0
        };
        let (own, range) = match &self.phase {
            Phase::Receiving { own, transfer, progress } if transfer.workflow == workflow && is_complete(progress) => {
                (*own, transfer.range)
            }
            _ => return Err(self.wrong_phase(step)),
        };
        // `receive` has checked that the ranges are adjacent.
        let Some(joined) = own.map_or(Some(range), |own| own.join(range)) else { return Err(self.wrong_phase(step)) };
        self.phase = Phase::Serving { own: joined };
        self.last = Some((workflow, Ending::Owned));
        Ok(KeyAction::Join(range))
    }

    fn abandon(&mut self, step: Step, workflow: u64) -> Result<KeyAction, StepRefused> {
        if self.last == Some((workflow, Ending::Abandoned)) {
            return Ok(KeyAction::Already);
        }
        self.check_not_ended(workflow)?;
        let taken = match &self.phase {
            Phase::Receiving { own, transfer, .. } if transfer.workflow == workflow => {
                self.phase = own.map_or(Phase::Fresh, |own| Phase::Serving { own });
                KeyAction::ForgetReceived
            }
            // The shard has not taken part in the workflow. From now on, it refuses the workflow.
            Phase::Fresh | Phase::Serving { .. } => KeyAction::Changed,
            _ => return Err(self.wrong_phase(step)),
        };
        self.last = Some((workflow, Ending::Abandoned));
        Ok(taken)
    }

    fn send(&mut self, step: Step, transfer: Transfer) -> Result<KeyAction, StepRefused> {
        if let Phase::Sending { transfer: current, .. } | Phase::Frozen { transfer: current, .. } = &self.phase
            && *current == transfer
        {
            return Ok(KeyAction::Already);
        }
        self.check_not_ended(transfer.workflow)?;
        match self.phase {
            Phase::Serving { own } if own.without(transfer.range) != Remainder::NoEdge => {
                self.phase = Phase::Sending { own, transfer, round: 0 };
                Ok(KeyAction::Changed)
            }
            _ => Err(self.wrong_phase(step)),
        }
    }

    fn next_round(&mut self, step: Step, workflow: u64, round: u32) -> Result<KeyAction, StepRefused> {
        self.check_not_ended(workflow)?;
        match &mut self.phase {
            Phase::Sending { transfer, round: current, .. } if transfer.workflow == workflow && *current == round => {
                Ok(KeyAction::Already)
            }
            Phase::Sending { transfer, round: current, .. }
                if transfer.workflow == workflow && current.checked_add(1) == Some(round) =>
            {
                *current = round;
                Ok(KeyAction::NextRound { with_last: false })
            }
            _ => Err(self.wrong_phase(step)),
        }
    }

    fn freeze(&mut self, step: Step, workflow: u64, finished: u32) -> Result<KeyAction, StepRefused> {
        self.check_not_ended(workflow)?;
        match self.phase {
            Phase::Frozen { transfer, .. } if transfer.workflow == workflow => Ok(KeyAction::Already),
            // `finished` is the last round that the target has received completely. `round` may be one higher, because
            // an earlier driver may have begun the next round and then stopped.
            Phase::Sending { own, transfer, round }
                if transfer.workflow == workflow && (round == finished || round == finished.saturating_add(1)) =>
            {
                self.phase = Phase::Frozen { own, transfer, round: round.saturating_add(1) };
                Ok(KeyAction::NextRound { with_last: round != finished })
            }
            _ => Err(self.wrong_phase(step)),
        }
    }

    fn unfreeze(&mut self, step: Step, workflow: u64) -> Result<KeyAction, StepRefused> {
        if self.last == Some((workflow, Ending::Unfrozen)) {
            return Ok(KeyAction::Already);
        }
        self.check_not_ended(workflow)?;
        let taken = match self.phase {
            Phase::Sending { own, transfer, .. } | Phase::Frozen { own, transfer, .. }
                if transfer.workflow == workflow =>
            {
                self.phase = Phase::Serving { own };
                KeyAction::ForgetNoted
            }
            // The shard has not taken part in the workflow. From now on, it refuses the workflow.
            Phase::Serving { .. } => KeyAction::Changed,
            _ => return Err(self.wrong_phase(step)),
        };
        self.last = Some((workflow, Ending::Unfrozen));
        Ok(taken)
    }

    fn drop_moved(&mut self, step: Step, workflow: u64) -> Result<KeyAction, StepRefused> {
        if self.last == Some((workflow, Ending::Dropped)) {
            return Ok(KeyAction::Already);
        }
        self.check_not_ended(workflow)?;
        match self.phase {
            Phase::Frozen { own, transfer, .. } if transfer.workflow == workflow => {
                self.last = Some((workflow, Ending::Dropped));
                let Remainder::Range(rest) = own.without(transfer.range) else {
                    self.phase = Phase::Dropped;
                    return Ok(KeyAction::ForgetAll);
                };
                self.phase = Phase::Serving { own: rest };
                Ok(KeyAction::Forget(transfer.range))
            }
            _ => Err(self.wrong_phase(step)),
        }
    }

    fn close(&mut self, step: Step, keyspace: u64) -> Result<KeyAction, StepRefused> {
        if self.id.is_some_and(|id| id.keyspace != keyspace) {
            return Err(StepRefused::WrongShard { step, id: self.id });
        }
        if self.phase == Phase::Dropped {
            return Ok(KeyAction::Already);
        }
        self.phase = Phase::Dropped;
        Ok(KeyAction::ForgetAll)
    }

    fn check_id(&self, step: Step, id: ShardId) -> Result<(), StepRefused> {
        let is_other = self.id.is_some_and(|own| own != id);
        if is_other { Err(StepRefused::WrongShard { step, id: self.id }) } else { Ok(()) }
    }

    /// Returns an error if `workflow` has already ended at this shard, or if the shard has seen a newer workflow. In
    /// both cases, `workflow` must never begin again.
    fn check_not_ended(&self, workflow: u64) -> Result<(), StepRefused> {
        let current = match &self.phase {
            Phase::Receiving { transfer, .. } | Phase::Sending { transfer, .. } | Phase::Frozen { transfer, .. } => {
                transfer.workflow
            }
            _ => 0,
        };
        let ended = self.last.is_some_and(|(highest, _)| workflow <= highest);
        if !ended && workflow >= current {
            return Ok(());
        }
        let highest = self.last.map_or(current, |(highest, _)| highest.max(current));
        let ending = self.last.filter(|&(last, _)| last == highest).map(|(_, ending)| ending);
        Err(StepRefused::Gone { workflow, highest, ending })
    }

    fn wrong_phase(&self, step: Step) -> StepRefused {
        StepRefused::WrongPhase { step, phase: Box::new(self.phase.clone()) }
    }
}

#[cfg(test)]
mod tests;
