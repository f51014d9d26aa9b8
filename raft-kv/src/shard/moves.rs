//! The range that a shard owns, and its part in a *move*, which transfers a hash range to another shard.
//!
//! `ownership.rs` decides whether a step of a move is allowed. While a range is copied, every write reports itself to a
//! [`Tracker`], so that the next *round* copies it again. This folder never touches a key or a row: `copying.rs` copies
//! them, and `moving.rs` carries out what a step means for them.

mod tracker;
mod changes;
mod forwarding;
mod ownership;
mod step;

use rafted_value::LogTime;

use self::changes::Changes;
pub use self::forwarding::Destination;
use self::forwarding::Redirects;
use self::ownership::Owner;
pub(super) use self::ownership::{KeyAction, Ownership};
use self::step::MAX_TIME_JUMP;
pub use self::step::{Cursor, Ending, Frozen, Phase, Progress, ShardId, Step, StepRefused, Tenure, Transfer};
pub(super) use self::tracker::Tracker;
use crate::hash::{HashRange, KeyHash};

/// A range is frozen only if at most this many bytes of rows are left to copy.
const MAX_BACKLOG_BYTES: u64 = 2 << 20;

/// The replicated state of a shard's moves.
#[derive(Debug, Clone, Default)]
pub(super) struct Moves {
    ownership: Ownership,
    redirects: Redirects,
    /// The changes since the current round began.
    changed: Changes,
    /// The changes that the current round copies. Unused in the first round, which copies all keys.
    round: Changes,
    /// The log time, in µs, up to which writers have used the rate that a move allows them (`tracker.rs`).
    rate_used_until: u64,
}

/// The result of a request that this shard does not serve now. The fields are those of `ShardReply::Moved`.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Moved {
    pub(crate) wait: bool,
    pub(crate) to: Option<Destination>,
}

impl Moved {
    /// The caller should retry after a pause.
    pub(crate) const WAIT: Self = Self { wait: true, to: None };
}

impl Moves {
    pub(super) fn new(ownership: Ownership) -> Self {
        Self { ownership, ..Self::default() }
    }

    pub(super) fn ownership(&self) -> &Ownership {
        &self.ownership
    }

    /// Returns the range that the shard serves, if it contains `hash`.
    pub(super) fn serves(&self, hash: KeyHash) -> Result<HashRange, Moved> {
        match self.ownership.owner(hash) {
            Owner::Here => self.served(),
            Owner::Moved { wait } => Err(Moved { wait, to: self.redirects.find(hash).filter(|_| !wait) }),
        }
    }

    /// Returns the range that the shard serves.
    pub(super) fn served(&self) -> Result<HashRange, Moved> {
        self.ownership.served().ok_or_else(|| Moved { wait: *self.ownership.phase() != Phase::Dropped, to: None })
    }

    /// Takes a step, unless the shard's phase, log time, checkpoints or backlog forbid it.
    pub(super) fn take(&mut self, step: Step, now: LogTime, has_checkpoint: bool) -> Result<KeyAction, StepRefused> {
        match (step, self.ownership.phase()) {
            (Step::Own { frozen, .. }, _) if now.saturating_add(MAX_TIME_JUMP).as_millis() < frozen.log_time => {
                return Err(StepRefused::TooFarAhead { log_time: now.as_millis(), source_time: frozen.log_time });
            }
            (Step::Freeze { .. }, Phase::Sending { .. }) if has_checkpoint => return Err(StepRefused::HasCheckpoint),
            (Step::Freeze { finished, .. }, Phase::Sending { round, .. }) => {
                let unfinished_bytes = if *round > finished { self.round.row_bytes } else { 0 };
                if self.changed.row_bytes + unfinished_bytes > MAX_BACKLOG_BYTES {
                    return Err(StepRefused::HasBacklog);
                }
            }
            _ => {}
        }
        let leaving = self.ownership.leaving();
        let action = self.ownership.take(step)?;
        match action {
            KeyAction::NextRound { with_last: true } => self.round.extend(std::mem::take(&mut self.changed)),
            KeyAction::NextRound { with_last: false } => self.round = std::mem::take(&mut self.changed),
            KeyAction::Join(range) => self.redirects.remove_overlapping(range),
            KeyAction::ForgetNoted | KeyAction::Forget(_) | KeyAction::ForgetAll => {
                (self.changed, self.round) = Default::default();
                if let (Step::Drop { target: Some(shard), .. }, Some((range, _))) = (step, leaving) {
                    self.redirects.add(Destination { range, shard });
                }
            }
            KeyAction::Already | KeyAction::Changed | KeyAction::ForgetReceived | KeyAction::Sweep => {}
        }
        Ok(action)
    }

    /// If a chunk is the next one, calls `store`, and counts the chunk as received unless that fails.
    pub(super) fn install(
        &mut self,
        workflow: u64,
        (round, chunk): (u32, u32),
        (from, to): (&Cursor, &Cursor),
        store: impl FnOnce() -> Result<(), String>,
    ) -> Result<(), StepRefused> {
        let mut ownership = self.ownership.clone();
        if ownership.install(workflow, (round, chunk), from, to)? {
            store().map_err(|reason| StepRefused::Unreadable { reason })?;
            self.ownership = ownership;
        }
        Ok(())
    }

    /// Returns the changes that the current round copies.
    pub(super) fn round(&self) -> &Changes {
        &self.round
    }

    /// Returns the changes that the next round will copy.
    pub(super) fn changed(&self) -> &Changes {
        &self.changed
    }

    /// Returns the changes for the next round, or for the current one. Writes of keys use a [`Tracker`] instead.
    pub(super) fn changes_mut(&mut self, is_next: bool) -> &mut Changes {
        if is_next { &mut self.changed } else { &mut self.round }
    }

    /// Returns the numbers that a snapshot stores beside the changes.
    pub(super) fn counters(&self) -> [u64; 3] {
        [self.round.row_bytes, self.changed.row_bytes, self.rate_used_until]
    }

    pub(super) fn restore_counters(&mut self, counters: [u64; 3]) {
        [self.round.row_bytes, self.changed.row_bytes, self.rate_used_until] = counters;
    }

    pub(super) fn redirects(&self) -> &[Destination] {
        self.redirects.all()
    }

    pub(super) fn restore_redirects(&mut self, redirects: Vec<Destination>) {
        redirects.into_iter().for_each(|redirect| self.redirects.add(redirect));
    }
}
