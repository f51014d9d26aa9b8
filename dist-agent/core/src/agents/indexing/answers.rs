//! Decodes the answers to `AgentQuery::Terms`.

use raft_kv::{IndexedKey, KeyAnswer, Terms};
use rafted_value::decode;

use crate::agent::indexes::Index;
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
