//! Runs a user's query on one agent.

use rafted_value::{Context, LogTime};

use super::decision::Obstacle;
use super::local_state::running_queries::identity;
use super::registry::local;
use super::results::{find_module, report_newer_state, report_other_format, unknown_module};
use crate::agent::module::{Inputs, Module};
use crate::caller::Caller;
use crate::id::AgentId;
use crate::stored::message::{AgentAnswer, AgentCell, UserQuery};
use crate::stored::state::HandlerError;

/// The request to which a query belongs.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Asker {
    Single,
    Search,
    /// A search has reached a query that is known to hang. Its page ends there. Otherwise each retry of the page could
    /// run into a further such query, until the caller's timeout.
    StoppedSearch,
}

pub(super) fn answer(
    context: &Context<'_>,
    (now, asker): (LogTime, &mut Asker),
    (key, cell): (&str, &AgentCell),
    (query, caller): (&UserQuery, &Caller),
) -> AgentAnswer {
    if cell.activation.incarnation != query.incarnation {
        return AgentAnswer::NotFound { newer: cell.activation.incarnation > query.incarnation };
    }
    let Some((id, module)) = find_module(context, key) else {
        unknown_module(context, key);
        return AgentAnswer::UnknownModule;
    };
    if !module.answers(query.version, cell.version) {
        return AgentAnswer::OtherVersion { known: module.query_version() };
    }
    let Some(state) = cell.stored() else { return AgentAnswer::NotFound { newer: false } };
    let mut moment = cell.moment(context);
    moment.log_time = moment.log_time.max(now);
    let inputs = Inputs { id: &id, moment, context, rows: Some(&cell.rows) };
    let code = || module.query(inputs, state, (query.version, &query.query), caller);
    let has_runners = module.runner_gate().is_some();
    // A single query in the node's own process locks its shard, so it must not wait for another one.
    let (answered, has_hung) = match local(context).filter(|_| has_runners || *asker != Asker::Single) {
        Some(local) => local.queries.one((key, identity(key, cell, query, caller)), has_runners, code),
        None => (code(), false),
    };
    if has_hung {
        *asker = Asker::StoppedSearch;
    }
    answered.map_or_else(|error| failure(context, (&id, module), cell, error), AgentAnswer::Answer)
}

/// Reports why a query has failed, and returns its answer.
pub(super) fn failure(
    context: &Context<'_>,
    (id, module): (&AgentId, &dyn Module),
    cell: &AgentCell,
    error: HandlerError,
) -> AgentAnswer {
    match &error {
        HandlerError::Malformed(reason) => return AgentAnswer::Malformed(reason.clone()),
        HandlerError::OtherFormat(_) => report_other_format(context, id),
        // A newer program has written the state, or has the method. So another replica must answer.
        HandlerError::Unable(_) | HandlerError::MissingMethod(_) => {
            let is_newer = cell.version > module.version();
            if is_newer {
                report_newer_state(context, id);
            }
            if is_newer || module.runner_gate().is_some() {
                context.cannot_run(Obstacle::of(id, &error).for_sender());
            }
        }
        HandlerError::Failed(reason) => {
            local(context).inspect(|local| local.record_failure(id.as_stored(), "query", reason));
        }
        _ => {}
    }
    AgentAnswer::Failed(error.to_string())
}
