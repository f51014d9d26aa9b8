//! Turns the jobs of the leader's program into timers of their agent. The replicas get an ordinary decision.
//!
//! Jobs change only while all nodes declare the same ones, so a restart of an old node cannot undo a change. The timer
//! of a job that no node declares is cancelled when it is next due (`firing.rs`).

use raft_kv::Rows;
use rafted_value::Context;

use super::local_state::LocalState;
use super::registry::jobs::AgentJobs;
use super::registry::local;
use crate::agent::module::{Inputs, Module, next_timeout};
use crate::agent::versions::conversions::with_version;
use crate::stored::message::AgentCell;
use crate::stored::named_timers::{NamedTimers, TIMERS};
use crate::stored::outcome::HandlerOutcome;
use crate::stored::state::{HandlerError, StoredState, failed};
use crate::stored::timers::OnTick;

/// If a declaration creates an agent, these bits are set in the random name of its state. Any change replaces the name
/// with a lower one. A state from an earlier release may have any name, but has no job.
pub(super) const UNTOUCHED: u64 = u64::MAX << 32;

/// Sets the timers of an agent's jobs, and creates the agent if necessary.
pub(super) fn declare(
    jobs: &AgentJobs,
    module: &dyn Module,
    inputs: Inputs<'_>,
    state: Option<StoredState<'_>>,
) -> Result<HandlerOutcome, HandlerError> {
    if local(inputs.context).and_then(LocalState::has_common_jobs) != Some(true) {
        return Err(failed("the shard's leader does not yet see the same program on all nodes"));
    }
    let (mut timers, reply, now) = (inputs.timers(), with_version(module.version(), &[]), inputs.moment.log_time());
    for (name, (calendar, command)) in &jobs.by_name {
        timers.set_cron(name, calendar, command.clone(), false, now)?;
    }
    if let Some(state) = state.filter(|_| timers.0.written_bytes() == 0) {
        return Ok(HandlerOutcome { reply, ..HandlerOutcome::unchanged(state) });
    }
    let (on_tick, mut rows) = (next_timeout(inputs, &timers, false), inputs.rows.cloned().unwrap_or_default());
    rows.store(inputs.context, TIMERS, timers.0).map_err(failed)?;
    let with_timers = Inputs { rows: Some(&rows), ..inputs };
    let (outcome, rows) = match state {
        // A state must have at least the version of its timers.
        Some(state) => module.convert_state(with_timers, state)?,
        None => (jobs.create)(with_timers)?,
    };
    let rows = rows.changes_since(inputs.rows.unwrap_or(&Rows::default())).map(Box::new);
    let on_tick = if outcome.on_tick == OnTick::Keep { on_tick } else { outcome.on_tick };
    Ok(HandlerOutcome { reply, on_tick, rows, ..outcome })
}

/// Whether the agent has been unchanged since a declaration created it. A new cluster has such agents before a restore
/// can begin, and they must not displace the saved ones.
pub(super) fn is_untouched(context: &Context<'_>, key: &str, cell: &AgentCell) -> bool {
    if cell.name < UNTOUCHED || cell.outbox.is_some() {
        return false;
    }
    let timers = NamedTimers::new(cell.rows.open(context, key, TIMERS));
    timers.after(None).next().and_then(|(name, _)| timers.get(&name)).is_some_and(|timer| timer.is_job())
}
