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

/// Completes the `new` terms of an unchanged agent, where an index has failed. The agent keeps its `stored` entries.
/// Without any, searches omit it, or fail if there is no `room` for that. The room is negative if commands have left
/// too many agents omitted.
pub(super) fn with_fallbacks(stored: &Terms, new: Terms, indexes: &[Index], room: &mut i64) -> Terms {
    let Terms { mut edition, mut terms } = new;
    *room += i64::from(is_omitted(&stored.edition, indexes));
    for index in indexes {
        if !index.has_failed_in(&edition) {
            continue;
        }
        let was_omitted = stored.edition.contains(&index.skip_id());
        let may_omit = *room > 0 && (was_omitted || edition.contains(&index.skip_id()));
        edition.retain(|id| *id != index.id && !index.failure_ids().contains(id));
        let kept = Vec::from_iter(stored.terms.iter().filter(|term| term.index == index.id).cloned());
        if stored.edition.contains(&index.id) && !was_omitted && terms.len() + kept.len() <= MAX_INDEX_ENTRIES {
            edition.extend([index.id, index.stale_id()]);
            terms.extend(kept);
        } else if may_omit {
            edition.extend([index.id, index.skip_id()]);
        } else {
            edition.push(index.failure_id());
        }
    }
    *room -= i64::from(is_omitted(&edition, indexes));
    Terms::new(edition, terms)
}

pub(super) fn is_omitted(edition: &[u64], indexes: &[Index]) -> bool {
    indexes.iter().any(|index| edition.contains(&index.skip_id()))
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
