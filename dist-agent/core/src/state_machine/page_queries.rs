//! Runs a user's query, or the index methods, on the agents of a page together, if their code is in another process.

use rafted_value::{Context, LogTime};

use super::indexing::Computed;
use super::local_state::running_queries::{Answered, identity};
use super::registry::Registry;
use super::user_queries::failure;
use crate::agent::module::Inputs;
use crate::caller::Caller;
use crate::id::AgentId;
use crate::stored::message::{AgentAnswer, AgentCell, AgentQuery};

/// No further agent is added once the states have this size.
const MAX_STATE_BYTES: usize = 256 << 10;
/// Few runners could answer more agents within the time of a page.
const MAX_AGENTS: usize = 256;

/// Returns answers up to the first agent that has no ordinary answer. If a query hangs, returns only its failure.
pub(super) fn answer(
    context: &Context<'_>,
    now: LogTime,
    name: &str,
    query: AgentQuery,
    cells: &mut dyn Iterator<Item = (String, AgentCell)>,
) -> Vec<(String, AgentAnswer)> {
    let Some(registry) = context.environment::<Registry>() else { return Vec::new() };
    let Some(module) = registry.module(name).filter(|module| module.runner_gate().is_some()) else { return Vec::new() };
    let asked = match query {
        AgentQuery::User(query) => Some((query, Caller::Unknown)),
        AgentQuery::From(parts) => Some((parts.0, parts.1.map_or(Caller::Program, Caller::from))),
        AgentQuery::Terms => None,
        _ => return Vec::new(),
    };
    let agents = first_agents(name, cells, |cell| {
        asked.as_ref().is_none_or(|(query, _)| {
            cell.activation.incarnation == query.incarnation && module.answers(query.version, cell.version)
        })
    });
    let calls = Vec::from_iter(agents.iter().map_while(|(id, cell)| {
        let mut moment = cell.moment(context);
        if asked.is_some() {
            moment.log_time = moment.log_time.max(now);
        }
        Some((Inputs { id, moment, context, rows: Some(&cell.rows) }, cell.stored()?))
    }));
    let Some((query, caller)) = asked else {
        let indexes = registry.indexes(name);
        let results = module.index_page(&calls, indexes.len()).into_iter().zip(&agents);
        let row = |(results, (id, cell)): (_, &(AgentId, AgentCell))| {
            (id.as_stored().to_owned(), Computed::new(indexes, results).into_answer(cell))
        };
        return results.map(row).collect();
    };
    let queries = agents[..calls.len()].iter().map(|(id, cell)| identity(id.as_stored(), cell, &query, &caller));
    let code = |count: usize| match module.query_page(&calls[..count], &query.query, &caller) {
        Ok(answers) => answers.into_iter().map(Ok).enumerate().collect(),
        Err((at, error)) => vec![(at, Err(error))],
    };
    let row = |(at, answered): (usize, Answered)| {
        let (id, cell) = agents.get(at)?;
        let answer = answered.map_or_else(|error| failure(context, (id, module), cell, error), AgentAnswer::Answer);
        Some((id.as_stored().to_owned(), answer))
    };
    registry.local.queries.page(&Vec::from_iter(queries), code).into_iter().filter_map(row).collect()
}

/// Takes the agents for one message. It ends before an agent that has no state, or cannot be read.
fn first_agents(
    module: &str,
    cells: &mut dyn Iterator<Item = (String, AgentCell)>,
    is_readable: impl Fn(&AgentCell) -> bool,
) -> Vec<(AgentId, AgentCell)> {
    let (mut agents, mut bytes) = (Vec::new(), 0);
    for (key, cell) in cells.take(MAX_AGENTS) {
        let id = AgentId::from_stored(&key).ok().filter(|id| is_readable(&cell) && id.module() == module);
        let Some((id, state)) = id.zip(cell.stored()) else { break };
        bytes += state.bytes.len();
        agents.push((id, cell));
        if bytes >= MAX_STATE_BYTES {
            break;
        }
    }
    agents
}
