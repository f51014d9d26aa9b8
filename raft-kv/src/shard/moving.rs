//! Carries out the steps of a move on a shard's keys. `ownership.rs` decides whether a step is allowed, and what it
//! means for the keys. `copying.rs` copies the keys between the steps.

use rafted_value::{Context, LogTime};

use super::cells::Cells;
use super::message::StepTaken;
use super::moves::forwarding::Destination;
use super::moves::ownership::KeyAction;
use super::moves::step::{MAX_TIME_JUMP, Phase, Step, StepRefused};
use super::{SWEPT_AT_ONCE, Shard, time_of_version};
use crate::keyed_value::KeyedValue;
use crate::rows::layout::HISTORY_RULES;

impl<K: KeyedValue> Shard<K> {
    /// Takes a step, unless the shard's phase, log time or checkpoints forbid it.
    pub(super) fn take(&mut self, context: &Context<'_>, step: Step) -> Result<StepTaken, StepRefused> {
        let frozen = match self.ownership.phase() {
            Phase::Frozen { transfer, .. } => Some(transfer.range),
            _ => None,
        };
        if let Step::Own { frozen, .. } = step
            && context.log_time().saturating_add(MAX_TIME_JUMP).as_millis() < frozen.log_time
        {
            let (log_time, source_time) = (context.log_time().as_millis(), frozen.log_time);
            return Err(StepRefused::TooFarAhead { log_time, source_time });
        }
        if matches!(step, Step::Freeze { .. })
            && self.ownership.tracked_range().is_some()
            && !self.checkpoints.is_empty()
        {
            return Err(StepRefused::HasCheckpoint);
        }
        match step {
            Step::Freeze { finished, .. } if self.has_backlog(finished) => return Err(StepRefused::HasBacklog),
            // Normally, the previous move has left no strays.
            Step::Receive { .. } => while self.delete_strays() {},
            _ => {}
        }
        let served = self.ownership.served();
        let taken = self.ownership.take(step)?;
        if served != self.ownership.served() {
            self.journal.stop();
        }
        if let (Step::Drop { target: Some(shard), .. }, Some(range)) = (step, frozen)
            && taken != KeyAction::Already
        {
            self.redirects.add(Destination { range, shard });
        }
        match taken {
            KeyAction::Already | KeyAction::Changed => {}
            KeyAction::NextRound { with_last } => {
                let mut changed = std::mem::take(&mut self.changed);
                if with_last {
                    std::mem::swap(&mut changed, &mut self.round);
                    self.round.extend(changed);
                } else {
                    self.round = changed;
                }
                if !self.histories.rules.0.is_empty() {
                    self.round.rows.insert(HISTORY_RULES.into());
                }
            }
            KeyAction::Join(range) => {
                if let Step::Own { frozen, .. } = step {
                    self.last_version = self.last_version.max(frozen.last_version);
                    // Advance this shard's log time to that of the source. Once a request has expired, a shard refuses
                    // its retries, and may delete the request's record (see the sessions of `rafted-value`). So this
                    // shard may have received no record of a request that expired at the source. With an earlier log
                    // time, this shard would accept a retry, and run the request a second time.
                    context.advance_log_time(LogTime::from_millis(frozen.log_time));
                }
                self.adopt_history_rules(served.is_none(), context.log_time());
                self.redirects.remove_overlapping(range);
                let received = std::mem::take(&mut self.received);
                self.cells.add(range, received);
            }
            KeyAction::ForgetReceived => {
                (self.partial, self.histories.received_rules) = Default::default();
                let received = std::mem::take(&mut self.received);
                self.discard(received);
            }
            KeyAction::ForgetNoted => (self.changed, self.round) = Default::default(),
            KeyAction::Forget(range) => {
                (self.changed, self.round) = Default::default();
                self.drop_parked(range);
                let moved = self.cells.take_range(range);
                self.discard(moved);
            }
            KeyAction::ForgetAll => {
                (self.changed, self.round, self.partial) = Default::default();
                let (cells, received) = (std::mem::take(&mut self.cells), std::mem::take(&mut self.received));
                self.discard(cells);
                self.discard(received);
            }
            KeyAction::Sweep => {
                self.delete_strays();
                self.sweep_cells();
            }
        }
        Ok(self.step_taken(context))
    }

    fn adopt_history_rules(&mut self, is_new_shard: bool, now: LogTime) {
        let (received, now) = (std::mem::take(&mut self.histories.received_rules), self.next_version(now));
        match is_new_shard {
            true => self.histories.rules = received,
            false => self.histories.rules.merge(&received, time_of_version(now)),
        }
    }

    /// Returns the reply to a successful step.
    pub(super) fn step_taken(&self, context: &Context<'_>) -> StepTaken {
        let round = match self.ownership.phase() {
            Phase::Sending { round, .. } | Phase::Frozen { round, .. } => *round,
            _ => 0,
        };
        let has_strays = self.strays().next().is_some() || self.parked_strays().next().is_some();
        let (last_version, unswept) = (self.last_version, self.unswept + u64::from(has_strays));
        StepTaken { log_time: context.log_time().as_millis(), last_version, round, unswept }
    }

    /// Frees some of the removed cells.
    pub(super) fn sweep_cells(&mut self) {
        let mut left = SWEPT_AT_ONCE;
        while let Some(cells) = self.garbage.last_mut() {
            left -= cells.drop_cells(left);
            if left == 0 {
                break;
            }
            self.garbage.pop();
        }
        self.unswept = self.unswept.saturating_sub(SWEPT_AT_ONCE);
    }

    /// Queues removed cells for `Step::Sweep`, which frees their memory in batches.
    fn discard(&mut self, cells: Cells<K>) {
        self.unswept = self.unswept.saturating_add(cells.count());
        self.garbage.push(cells);
        self.expect_parked_strays();
        if self.own_range().is_none() {
            (self.table, self.garbage_rows, self.histories) = Default::default();
            self.receipts.clear();
        }
    }
}
