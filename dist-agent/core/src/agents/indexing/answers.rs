//! Decodes the answers to `AgentQuery::Terms`.

use raft_kv::{IndexedKey, KeyAnswer, Terms};
use rafted_value::decode;

use crate::agent::indexes::{Index, MAX_INDEX_ENTRIES};
use crate::state_machine::indexing::Computed;
use crate::state_machine::local_state::backfills::IndexFailure;
use crate::stored::message::AgentAnswer;

/// Returns the terms that the agent should have, and the indexes that have failed.
pub(super) fn read(agent: &IndexedKey, indexes: &[Index]) -> (Terms, Vec<IndexFailure>) {
    let Computed { terms, failures } =
        decoded(&agent.answer).unwrap_or_else(|reason| Computed::all_failed(indexes, &reason));
    let failures = failures.into_iter().map(|(index, reason)| IndexFailure { agent: agent.key.clone(), index, reason });
    (terms, failures.collect())
}

/// Completes the `new` terms of an unchanged agent, where an index has failed. The agent keeps its `stored` entries. If
/// it was not in the index, searches omit it only while `room` is left, and otherwise fail.
pub(super) fn with_fallbacks(stored: &Terms, new: Terms, indexes: &[Index], room: &mut u64) -> Terms {
    let Terms { mut edition, mut terms } = new;
    for index in indexes {
        let (searchable, may_omit) = ([index.id, index.skip_id()], edition.contains(&index.skip_id()) && *room > 0);
        if !index.has_failed_in(&edition) {
            continue;
        }
        edition.retain(|id| !searchable.contains(id) && *id != index.failure_id());
        let kept = Vec::from_iter(stored.terms.iter().filter(|term| term.index == index.id).cloned());
        if stored.edition.contains(&index.id) && terms.len() + kept.len() <= MAX_INDEX_ENTRIES {
            edition.extend(searchable);
            terms.extend(kept);
        } else if may_omit {
            edition.extend(searchable);
            *room -= 1;
        } else {
            edition.push(index.failure_id());
        }
    }
    Terms::new(edition, terms)
}

fn decoded(answer: &KeyAnswer) -> Result<Computed, String> {
    match answer {
        KeyAnswer::Encoded(bytes) => match decode::<AgentAnswer>(bytes).map_err(|error| error.to_string())? {
            AgentAnswer::Answer(bytes) => decode(&bytes).map_err(|error| error.to_string()),
            AgentAnswer::Failed(reason) => Err(reason),
            _ => Err("its leader does not know the module: run one program on all nodes".to_owned()),
        },
        KeyAnswer::Failed(reason) => Err(reason.clone()),
        KeyAnswer::TooLarge { bytes } => Err(format!("its values have {bytes} bytes: return fewer")),
    }
}
