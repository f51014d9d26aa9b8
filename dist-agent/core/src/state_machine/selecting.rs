//! Answers `AgentQuery::Select` for one agent: tests its fields, and returns the selected ones.

use raft_kv::MAX_SCANNED_ANSWER_BYTES;
use rafted_value::{Context, LogTime, decode, encode_to_vec};

use super::registry::Registry;
use super::results::find_module;
use super::user_queries::Asker;
use crate::agent::module::Inputs;
use crate::selecting::plan::Plan;
use crate::selecting::reading::{State, Unread};
use crate::stored::message::{AgentAnswer, AgentCell, AgentQuery, SelectQuery, Selected};
use crate::stored::outcome::StateChange;
use crate::stored::state::StoredState;

/// The limit for the fields and the answer of one agent. The rest of a page's limit is for their encoding.
const MAX_ROW_BYTES: usize = MAX_SCANNED_ANSWER_BYTES - (8 << 10);

/// An agent that does not match counts as missing. `Malformed` names a field that this program reads differently.
pub(super) fn answer(
    context: &Context<'_>,
    (now, asker): (LogTime, &mut Asker),
    (key, cell): (&str, &AgentCell),
    query: &SelectQuery,
) -> Result<AgentAnswer, AgentAnswer> {
    let failed = |error: &dyn std::fmt::Display| AgentAnswer::Failed(error.to_string());
    let state = cell.stored().filter(|_| cell.activation.incarnation == query.incarnation);
    let state = state.ok_or(AgentAnswer::NotFound { newer: false })?;
    let plan: Plan = decode(&query.plan).map_err(|error| failed(&error))?;
    let fields = if plan.is_empty() { Vec::new() } else { fields(context, (key, cell), state, &plan)? };
    let ask = |bytes| match decode(bytes) {
        Ok(query @ (AgentQuery::User(_) | AgentQuery::From(_))) => {
            // Even a search by keys reads a copy.
            *asker = Asker::Search;
            encode_to_vec(&cell.answer_query(context, (now, asker), key, query)).map_err(|error| failed(&error))
        }
        _ => Err(failed(&"the query of a search is malformed")),
    };
    let answer = query.asked.as_deref().map(ask).transpose()?;
    let bytes: usize = fields.iter().map(String::len).sum();
    let room = MAX_ROW_BYTES.checked_sub(bytes).ok_or_else(|| {
        failed(&format_args!("its named fields have {bytes} bytes, and at most {MAX_ROW_BYTES} are allowed"))
    })?;
    let omitted_bytes = answer.as_ref().map(Vec::len).filter(|bytes| *bytes > room).map(|bytes| bytes as u64);
    let answer = answer.filter(|_| omitted_bytes.is_none());
    encode_to_vec(&Selected { fields, answer, omitted_bytes }).map(AgentAnswer::Answer).map_err(|error| failed(&error))
}

fn fields(
    context: &Context<'_>,
    (key, cell): (&str, &AgentCell),
    state: StoredState<'_>,
    plan: &Plan,
) -> Result<Vec<String>, AgentAnswer> {
    let (id, module) = find_module(context, key).ok_or(AgentAnswer::UnknownModule)?;
    let view = context.environment::<Registry>().and_then(|registry| registry.view(id.module()));
    let view = view.ok_or_else(|| AgentAnswer::Malformed(crate::selecting::WHOLE_STATE.to_owned()))?;
    if let Some(field) = plan.foreign_field(view) {
        return Err(AgentAnswer::Malformed(field));
    }
    // Stored JSON of an unknown version may have fields with other meanings.
    if view.is_stored && !module.reads_state(state.version) {
        return Err(AgentAnswer::Failed(format!("this program cannot read version {} of a state", state.version)));
    }
    let apply = |state: StoredState<'_>| {
        let json = view.read(state).map_err(Unread::Invalid)?.ok_or(Unread::NeedsCode)?;
        plan.apply(&State::new(view, state.version, &json))
    };
    let found = match apply(state) {
        Err(Unread::NeedsCode) => {
            let inputs = Inputs { id: &id, moment: cell.moment(context), context, rows: Some(&cell.rows) };
            let (outcome, _) =
                module.convert_state(inputs, state).map_err(|error| AgentAnswer::Failed(error.to_string()))?;
            match &outcome.next {
                StateChange::Set(bytes) => apply(StoredState { version: outcome.version, form: outcome.form, bytes }),
                _ => Err(Unread::NeedsCode),
            }
        }
        found => found,
    };
    match found {
        Ok(found) => found.ok_or(AgentAnswer::NotFound { newer: false }),
        Err(Unread::Invalid(reason)) => Err(AgentAnswer::Failed(reason)),
        Err(Unread::NeedsCode) => Err(AgentAnswer::Failed("a field is missing even after a conversion".to_owned())),
    }
}
