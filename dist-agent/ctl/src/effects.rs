//! `ctl effects` and `ctl dead-letters`. An *effect* is an agent's outgoing message, and a *dead letter* is an effect
//! that has failed permanently.

use dist_agent_api::bodies::{AgentListQuery, AgentRow, Body, EffectRow, HandleRestored, LetterChange, RestoredAgent};
use dist_agent_api::{Call, Code, routes};
use dist_agent_client::Request;
use serde_json::json;

use super::{Answer, Client, CtlError};
use crate::arguments::OnceArgs;
use crate::arguments::{DeadLetterArgs, EffectArgs};
use crate::table::{render, shortened, table};

/// A table shows at most this many characters of a payload. `--output json` shows all of them.
const MAX_SHOWN_CHARS: usize = 60;

/// Lists waiting effects, or gives one up.
pub(super) fn waiting(client: &Client, args: &EffectArgs) -> Result<Answer, CtlError> {
    let (Some(module), Some(key)) = (&args.module, &args.key) else {
        let query = AgentListQuery { module: args.module.clone(), effects_waiting: true, ..AgentListQuery::default() };
        let found = client.list(&routes::AGENTS.at(&[&args.quota]).query(&query))?;
        return Ok(found.shown(|list| table!(list.agents; module, key, waiting, oldest)));
    };
    let Some(id) = &args.give_up else {
        let effects = client.ask(&routes::EFFECTS.at(&[&args.quota, module, key]))?;
        return Ok(effects.shown(|effects| {
            let incoming = effects.incoming.iter().map(|calls| table!(calls; agent, reason));
            let incoming = incoming.map(|table| format!("\ncalls to this agent wait in these agents:\n{table}"));
            listed(&effects.dead_letters, &effects.waiting) + &String::from_iter(incoming)
        }));
    };
    let given_up = change_one(client, &routes::GIVE_UP.at(&[&args.quota, module, key, id]), false)?;
    Ok(Answer::new("the effect is now a dead letter\n".to_owned(), json!(given_up)))
}

/// Lists dead letters, sends them again, or drops them.
pub(super) fn dead_letters(client: &Client, args: &DeadLetterArgs) -> Result<Answer, CtlError> {
    let Some(quota) = args.quota.as_ref().filter(|_| !args.restored) else { return restored(client, args) };
    let agents = match (args.agent_module.clone().or(args.module.clone()), args.key.clone()) {
        (Some(module), Some(key)) => vec![AgentRow { module, key, ..AgentRow::default() }],
        (module, _) => {
            let query = AgentListQuery { module, dead_letters: true, ..AgentListQuery::default() };
            client.list(&routes::AGENTS.at(&[quota]).query(&query))?.body.agents
        }
    };
    if args.send || args.drop {
        return Ok(change(client, args, quota, &agents));
    }
    if let (Some(_), [agent]) = (&args.key, &agents[..]) {
        let letters = client.ask(&routes::LETTERS.at(&[quota, &agent.module, &agent.key]))?;
        return Ok(letters.shown(|letters| listed(&letters.dead_letters, &[])));
    }
    Ok(Answer::new(table!(agents; module, key, letters, last_reason), json!({"agents": agents})))
}

/// Handles the letters that restores have made from pending effects.
fn restored(client: &Client, args: &DeadLetterArgs) -> Result<Answer, CtlError> {
    let change = [(args.send, LetterChange::Send), (args.drop, LetterChange::Drop)];
    let change = change.into_iter().find_map(|(is_given, change)| is_given.then_some(change));
    let (quota, module, key) =
        (args.quota.clone(), args.agent_module.clone().or(args.module.clone()), args.key.clone());
    let asked = HandleRestored { change, quota, module, key, restore_id: args.restore_id, cursor: None };
    let (mut agents, mut total) = (Vec::new(), 0);
    client.reach_in_time()?;
    let add = |agent: RestoredAgent| {
        total += agent.letters;
        agents.extend(change.is_none().then_some(agent));
    };
    let failure = for_restored(client, asked, add).err();
    let (json, text) = match change {
        None => (json!({"agents": agents}), table!(agents; quota, module, key, letters)),
        Some(LetterChange::Send) => (json!({"sent": total, "left": 0}), format!("{} sent again\n", count(total))),
        Some(_) => (json!({"dropped": total}), format!("{} dropped\n", count(total))),
    };
    Ok(Answer { json, text, failure })
}

/// Sends the request for each page, and passes on the agents that had such letters.
pub(super) fn for_restored(
    client: &Client,
    mut asked: HandleRestored,
    mut take: impl FnMut(RestoredAgent),
) -> Result<(), CtlError> {
    loop {
        let page = client.ask_with_retries(&routes::RESTORED_LETTERS.at(&[]).json(&asked))?;
        page.agents.into_iter().for_each(&mut take);
        asked.cursor = page.next;
        if asked.cursor.is_none() {
            return Ok(());
        }
    }
}

fn count(letters: u64) -> String {
    if letters == 1 { "1 dead letter is".to_owned() } else { format!("{letters} dead letters are") }
}

/// Shows the effects of one agent.
fn listed(dead: &[EffectRow], waiting: &[EffectRow]) -> String {
    let row = |effect: &EffectRow, state: &str| {
        let payload = effect.payload.as_deref().or(effect.payload_base64.as_deref());
        let payload = payload.map(|text| shortened(text, MAX_SHOWN_CHARS));
        vec![json!(effect.id), json!(state), json!(effect.effect), json!(payload), json!(effect.reason)]
    };
    let rows = dead.iter().map(|letter| row(letter, "dead")).chain(waiting.iter().map(|effect| row(effect, "waiting")));
    render(&["id", "state", "effect", "payload", "reason"], rows.collect())
}

fn change_one<A: Body>(client: &Client, call: &Call<(), (), A>, names_letter: bool) -> Result<A, CtlError> {
    Ok(call.answer(
        &client
            .run_once(Request::of(call), &OnceArgs::default())
            .map_err(|error| without_key(error, names_letter))?
            .body,
    )?)
}

/// Sends or drops the letters of each agent. Stops at the first failure, and reports the letters that were handled
/// before it.
fn change(client: &Client, args: &DeadLetterArgs, quota: &str, agents: &[AgentRow]) -> Answer {
    let (is_one, mut handled, mut left) = (args.id.is_some(), 0, 0);
    let send = if is_one { routes::SEND_LETTER } else { routes::SEND_LETTERS };
    let drop = if is_one { routes::DROP_LETTER } else { routes::DROP_LETTERS };
    let result = agents.iter().try_for_each(|AgentRow { module, key, .. }| {
        let parts: Vec<&str> = [quota, module, key].into_iter().chain(args.id.as_deref()).collect();
        if args.send {
            let answer = change_one(client, &send.at(&parts), is_one)?;
            (handled, left) = (handled + answer.sent, left + answer.left.unwrap_or(0));
        } else {
            handled += change_one(client, &drop.at(&parts), is_one)?.dropped;
        }
        Ok(())
    });
    let mut text = format!("{} {}\n", count(handled), if args.send { "sent again" } else { "dropped" });
    if left > 0 {
        text += &format!("{} left, because too many effects are waiting: repeat this command later\n", count(left));
    }
    let json = if args.send { json!({"sent": handled, "left": left}) } else { json!({"dropped": handled}) };
    Answer { json, text, failure: result.err() }
}

/// Removes the advice to retry with an idempotency key. These commands have no such key. A dead letter is gone once it
/// has been sent or dropped, so a retry cannot handle it twice. But a retry with `--id` could take an equal letter.
fn without_key(error: CtlError, names_letter: bool) -> CtlError {
    let advice = match names_letter {
        true => "equal letters share an id, so list the letters with `ctl effects` before you repeat this command",
        false => "repeat this command",
    };
    match error {
        CtlError::Unknown { why, .. } => CtlError::Refused {
            code: Some(Code::UnknownOutcome),
            detail: None,
            message: format!("the last request may or may not have happened: {why}; {advice}"),
        },
        error => error,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_single_letter_must_be_looked_up_before_a_retry() {
        let unknown = || CtlError::Unknown { why: "timed out".to_owned(), key: "k".parse().unwrap() };
        assert!(without_key(unknown(), true).to_string().contains("list the letters"));
        assert!(without_key(unknown(), false).to_string().ends_with("timed out; repeat this command"));
    }
}
