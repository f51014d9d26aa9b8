//! Runs a user's query on the agents of a page together, if their code is in another process.

use rafted_value::{Context, LogTime};

use super::registry::Registry;
use crate::agent::module::Inputs;
use crate::caller::Caller;
use crate::id::AgentId;
use crate::stored::message::{AgentAnswer, AgentCell, AgentQuery};

/// No further agent is added once the states have this size.
const MAX_STATE_BYTES: usize = 256 << 10;
/// Few runners could answer more agents within the time of a page.
const MAX_AGENTS: usize = 256;

/// Returns answers up to the first agent that has no ordinary answer.
pub(super) fn answer(
    context: &Context<'_>,
    now: LogTime,
    name: &str,
    query: AgentQuery,
    cells: &mut dyn Iterator<Item = (String, AgentCell)>,
) -> Vec<(String, AgentAnswer)> {
    let module = context.environment::<Registry>().and_then(|registry| registry.module(name));
    let Some(module) = module.filter(|module| module.runner_gate().is_some()) else { return Vec::new() };
    let (query, caller) = match query {
        AgentQuery::User(query) => (query, Caller::Unknown),
        AgentQuery::From(parts) => (parts.0, parts.1.map_or(Caller::Program, Caller::from)),
        _ => return Vec::new(),
    };
    let (mut agents, mut bytes) = (Vec::new(), 0);
    for (key, cell) in cells.take(MAX_AGENTS) {
        let is_readable =
            cell.activation.incarnation == query.incarnation && module.answers(query.version, cell.version);
        let id = AgentId::from_stored(&key).ok().filter(|id| is_readable && id.module() == name);
        let Some((id, state)) = id.zip(cell.stored()) else { break };
        bytes += state.bytes.len();
        agents.push((id, cell));
        if bytes >= MAX_STATE_BYTES {
            break;
        }
    }
    let calls = Vec::from_iter(agents.iter().map_while(|(id, cell)| {
        let mut moment = cell.moment(context);
        moment.log_time = moment.log_time.max(now);
        Some((Inputs { id, moment, context, rows: Some(&cell.rows) }, cell.stored()?))
    }));
    let answers = module.query_page(&calls, &query.query, &caller).into_iter().map(AgentAnswer::Answer);
    agents.iter().map(|(id, _)| id.as_stored().to_owned()).zip(answers).collect()
}
