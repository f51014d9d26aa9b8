//! Lists, sends or drops the dead letters that restores have made from pending effects.

use dist_agent_api::Code;
use dist_agent_api::bodies::{HandleRestored, LetterChange, RestoredAgent, RestoredLetters};
use dist_agent_core::agents::Outboxes;
use dist_agent_core::id::AgentId;
use dist_agent_core::node_support::http_error::ApiError;
use dist_agent_core::stored::effects::dead_letter::DeadLetter;
use futures_util::{StreamExt as _, stream};

use super::{KeyPosition, Node, decoded, encoded};

/// The number of agents whose letters are changed concurrently.
const AGENTS_AT_ONCE: usize = 128;

/// Handles one page of all agents. If the time is not enough, the answer's cursor names the same page again.
pub async fn handle(node: &Node, asked: HandleRestored) -> Result<RestoredLetters, ApiError> {
    let from = asked.cursor.map(decoded::<Option<KeyPosition>>).transpose()?.flatten();
    let (last_start, outboxes) = (node.timeout() / 2, Outboxes::new(&node.agents));
    let cursor = from.clone().map(KeyPosition::into_cursor);
    let (mut found, next) = outboxes.restored_letters(cursor, asked.restore_id, node.timeout()).await?;
    found.retain(|(id, _)| {
        let parts = [(&asked.quota, id.quota()), (&asked.module, id.module()), (&asked.key, id.key())];
        parts.iter().all(|(wanted, own)| wanted.as_ref().is_none_or(|wanted| wanted == own))
    });
    let change = async |(position, (id, letters)): (usize, (AgentId, Vec<DeadLetter>))| {
        let (mut count, mut is_finished) = (0, true);
        for (at, letter) in letters.iter().enumerate() {
            count += match asked.change {
                None => letter.kind.count(),
                // Each request handles at least one letter, so that a slow cluster still makes progress.
                Some(_) if (position, at) != (0, 0) && node.timeout() < last_start => {
                    is_finished = false;
                    break;
                }
                Some(change) => {
                    outboxes.remove_letter(&id, letter, change == LetterChange::Send, node.timeout()).await?
                }
            };
        }
        let (quota, module, key) = (id.quota().to_owned(), id.module().to_owned(), id.key().to_owned());
        Ok::<_, ApiError>((RestoredAgent { quota, module, key, letters: count }, is_finished))
    };
    let changes = Vec::from_iter(found.into_iter().enumerate().map(change));
    let results: Vec<_> = stream::iter(changes).buffered(AGENTS_AT_ONCE).collect().await;
    let results = results.into_iter().collect::<Result<Vec<_>, _>>().map_err(|error| match error.code.status() {
        // Other letters of the page may have been changed.
        429 | 500.. => ApiError::new(Code::UnknownOutcome, format!("send the request again: {}", error.message)),
        _ => error,
    })?;
    let is_finished = results.iter().all(|(_, is_finished)| *is_finished);
    let next = if is_finished { next.map(|next| Some(KeyPosition::new(next))) } else { Some(from) };
    let agents = results.into_iter().map(|(agent, _)| agent).filter(|agent| agent.letters > 0).collect();
    Ok(RestoredLetters { agents, next: next.as_ref().map(encoded).transpose()? })
}
