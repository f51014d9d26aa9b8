//! The deliveries of declared timers. Each is *marked* with its timer's name while it is in the outbox. The timer can
//! thus skip its periods until the delivery is done, and a cancellation can *withdraw* the delivery.
//!
//! The marks stay inside the shard. Queries and backups get ordinary deliveries, which older programs can read, too.
//!
//! The deliveries of all timers also get ids that a restore repeats ([`derive_ids`]).

use std::collections::{BTreeMap, BTreeSet};
use std::mem::take;
use std::ops::Range;

use raft_kv::fingerprint;
use rafted_value::LogTime;

use super::EffectKind;
use super::outbox::{EffectId, Outbox, OutboxEpoch};

/// The `index` in the epoch of a derived id. No command has such an index, and neither has a held outbox.
const DERIVED_INDEXES: Range<u64> = 1 << 62..1 << 63;

impl EffectKind {
    pub(crate) fn has_derived_id(&self) -> bool {
        self.kept_id().is_some_and(|id| DERIVED_INDEXES.contains(&id.epoch.index))
    }

    pub(crate) fn is_withdrawal(&self) -> bool {
        matches!(self, Self::Withdraw { .. })
    }

    pub(crate) fn timer(&self) -> Option<&str> {
        match self {
            Self::TimerRun { timer, .. } => Some(timer),
            Self::TimerRunAs { run, .. } => Some(&run.0),
            _ => None,
        }
    }

    pub(crate) fn unmark(&mut self) {
        let id = self.kept_id();
        if let Self::TimerRun { sink, payload, .. } | Self::TimerRunAs { sink, payload, .. } = self {
            *self = Self::Deliver { sink: take(sink), payload: take(payload) };
            id.into_iter().for_each(|id| self.keep_id(id));
        }
    }
}

impl Outbox {
    pub(crate) fn unmarked(mut self: Box<Self>) -> Box<Self> {
        self.waiting.iter_mut().for_each(|effect| effect.kind.unmark());
        self.dead.iter_mut().for_each(|letter| letter.kind.unmark());
        self
    }
}

/// Returns the timer of each waiting delivery that has one.
pub(crate) fn undelivered(outbox: Option<&Outbox>) -> impl Iterator<Item = &str> {
    outbox.into_iter().flat_map(|outbox| &outbox.waiting).filter_map(|effect| effect.kind.timer())
}

/// Marks the deliveries of one run. They move behind its withdrawals, so that a run that cancels its own timer still
/// arrives.
pub(crate) fn mark(effects: &mut [EffectKind], timer: &str) {
    effects.sort_by_key(|kind| !kind.is_withdrawal());
    for kind in effects {
        if let EffectKind::Deliver { sink, payload } = kind {
            *kind = EffectKind::TimerRun { sink: take(sink), payload: take(payload), timer: timer.to_owned() };
        }
    }
}

/// Gives the deliveries of one run the ids that they also get if a restore repeats that run. Like the run's
/// `timer_key`, an id depends on the timer's name and its regular time. A restore may follow an upgrade, so the
/// calculation must never change.
pub(crate) fn derive_ids(effects: &mut [EffectKind], timer: &str, time: LogTime, salt: Option<u64>) {
    let mut counts = BTreeMap::new();
    for kind in effects {
        let Some(sink) = kind.sink() else { continue };
        // The name of a sink has no space.
        let hash = fingerprint(format!("{sink} {timer}").as_bytes()) ^ salt.unwrap_or(0);
        let index = DERIVED_INDEXES.start | (hash >> 2);
        let serial = *counts.entry(index).and_modify(|count| *count += 1).or_insert(1);
        kind.keep_id(EffectId { epoch: OutboxEpoch { log_time: time.as_millis(), index }, serial });
    }
}

/// Keeps only the withdrawals of timers that are `undelivered`. Call this before an outcome is logged: each
/// cancellation makes a withdrawal, even while the cluster writes formats that have none.
pub(crate) fn drop_needless_withdrawals<'a>(effects: &mut Vec<EffectKind>, undelivered: impl Iterator<Item = &'a str>) {
    if effects.iter().any(EffectKind::is_withdrawal) {
        let mut undelivered = BTreeSet::from_iter(undelivered);
        effects.retain(|kind| match kind {
            EffectKind::Withdraw { timer } => undelivered.remove(timer.as_str()),
            _ => true,
        });
    }
}

/// Removes the withdrawals from new effects, together with the deliveries before them that they withdraw. Returns the
/// serial numbers of the withdrawn deliveries in the outbox.
pub(crate) fn take_withdrawals(effects: &mut Vec<EffectKind>, outbox: Option<&Outbox>) -> Vec<u64> {
    if !effects.iter().any(EffectKind::is_withdrawal) {
        return Vec::new();
    }
    let mut cancelled = BTreeSet::new();
    for kind in take(effects).into_iter().rev() {
        match kind {
            EffectKind::Withdraw { timer } => _ = cancelled.insert(timer),
            kind if kind.timer().is_some_and(|timer| cancelled.contains(timer)) => {}
            kind => effects.push(kind),
        }
    }
    effects.reverse();
    let waiting = outbox.into_iter().flat_map(|outbox| &outbox.waiting);
    let withdrawn = waiting.filter(|effect| effect.kind.timer().is_some_and(|timer| cancelled.contains(timer)));
    withdrawn.map(|effect| effect.serial).collect()
}
