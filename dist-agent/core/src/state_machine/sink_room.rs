//! Limits an agent's waiting deliveries (`backlog.rs`). Nodes may have different settings, so only the leader checks
//! these limits, when it decides a command or timeout.

use std::collections::BTreeMap;

use rafted_value::Context;

use super::registry::local;
use crate::config::DEFAULT_SINK_BACKLOG_BYTES;
use crate::stored::effects::EffectKind;
use crate::stored::effects::outbox::{MAX_EFFECT_BYTES, MAX_EFFECTS, Outbox};

/// The limits for the deliveries that are in an agent's cell, and not in rows. Each sink has only a few there, but an
/// agent can name any number of sinks.
const MAX_ITEMS_IN_CELL: u64 = 16_384;
const MAX_BYTES_IN_CELL: u64 = 4 << 20;

/// A sink's answer has this many times the usual room, because the sink's other deliveries wait for that answer.
const ANSWER_FACTOR: u64 = 2;

/// Whether one of the `new` effects is a delivery to a sink whose limit the outbox has reached.
pub(super) fn is_full(context: &Context<'_>, outbox: Option<&Outbox>, new: &[EffectKind], is_answer: bool) -> bool {
    let Some(outbox) = outbox else { return false };
    let mut sinks = new.iter().filter_map(EffectKind::sink).peekable();
    if sinks.peek().is_none() {
        return false;
    }
    let factor = if is_answer { ANSWER_FACTOR } else { 1 };
    let waiting = outbox.waiting.iter().map(|effect| &effect.kind).filter(|kind| kind.sink().is_some());
    let (mut items, mut bytes, mut weight) = (0, 0, 0);
    for kind in waiting.clone() {
        (items, bytes, weight) = (items + 1, bytes + kind.bytes() as u64, weight + kind.weight());
    }
    let config = local(context).and_then(|local| local.config.get());
    let is_at_limit = |sink: &str| {
        let limit = config.map_or(DEFAULT_SINK_BACKLOG_BYTES, |config| config.sink_backlog_bytes(sink));
        let own = waiting.clone().filter(|kind| kind.has_target(sink)).map(EffectKind::weight);
        weight >= limit && own.sum::<u64>() / factor >= limit
    };
    items >= factor * MAX_ITEMS_IN_CELL || bytes >= factor * MAX_BYTES_IN_CELL || sinks.any(is_at_limit)
}

/// Whether the `new` effects of a declared timer must wait. Its deliveries cannot go to rows, so the limits of an
/// outbox apply to them, separately for each sink. `earlier` has the effects of the earlier timers of this tick.
pub(super) fn has_too_many_timer_runs(outbox: Option<&Outbox>, earlier: &[EffectKind], new: &[EffectKind]) -> bool {
    let mut added = BTreeMap::<Option<&str>, usize>::new();
    for kind in new.iter().filter(|kind| kind.timer().is_some()) {
        *added.entry(kind.sink()).or_default() += kind.bytes();
    }
    added.into_iter().any(|(sink, bytes)| {
        let waiting = outbox.into_iter().flat_map(|outbox| &outbox.waiting).map(|effect| &effect.kind);
        let runs = waiting.chain(earlier).filter(|kind| kind.timer().is_some() && kind.sink() == sink);
        let (count, bytes) = runs.fold((0, bytes), |(count, bytes), kind| (count + 1, bytes + kind.bytes()));
        count >= MAX_EFFECTS || bytes > MAX_EFFECT_BYTES
    })
}
