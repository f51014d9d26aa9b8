//! `ctl effects` and `ctl dead-letters`. An *effect* is an agent's outgoing message, and a *dead letter* is an effect
//! that has failed permanently.

use serde_json::{Value, json};
use ureq::http::Method;

use super::{Answer, Client, CtlError, encode};
use crate::node::cli::table::{Table, items};
use crate::node::settings::{DeadLetterArgs, EffectArgs};

/// A table shows at most this many characters of a payload. `--output json` shows all of them.
const MAX_SHOWN_CHARS: usize = 60;

/// Lists waiting effects, or gives one up.
pub(super) fn waiting(client: &Client, args: &EffectArgs) -> Result<Answer, CtlError> {
    let (Some(module), Some(key)) = (&args.module, &args.key) else {
        let json = json!({"agents": find(client, &args.quota, args.module.as_ref(), "effects_waiting")?});
        return Ok(Answer::new(&[Table::of(&json, "agents", &["module", "key", "waiting", "oldest"])], json));
    };
    let path = format!("{}/effects", path(&args.quota, &json!({"module": module, "key": key})));
    let Some(id) = &args.give_up else { return Ok(listed(client.get(&path)?)) };
    let path = format!("{path}/{}/give_up", encode(id));
    let json = client.once(&Method::POST, &path, None, None).map_err(|error| without_key(error, false))?.json()?;
    Ok(Answer { json, text: "the effect is now a dead letter\n".to_owned(), failure: None })
}

/// Lists dead letters, sends them again, or drops them.
pub(super) fn dead_letters(client: &Client, args: &DeadLetterArgs) -> Result<Answer, CtlError> {
    let agents = match (&args.agent_module, &args.key) {
        (Some(module), Some(key)) => vec![json!({"module": module, "key": key})],
        (module, _) => find(client, &args.quota, module.as_ref().or(args.module.as_ref()), "dead_letters")?,
    };
    if args.send || args.drop {
        return Ok(change(client, args, &agents));
    }
    if let (Some(_), [agent]) = (&args.key, &agents[..]) {
        return Ok(listed(client.get(&format!("{}/dead_letters", path(&args.quota, agent)))?));
    }
    let json = json!({"agents": agents});
    Ok(Answer::new(&[Table::of(&json, "agents", &["module", "key", "letters", "last_reason"])], json))
}

/// Lists the agents that pass the filter `with`.
fn find(client: &Client, quota: &str, module: Option<&String>, with: &str) -> Result<Vec<Value>, CtlError> {
    let module = module.map(|module| format!("&module={}", encode(module))).unwrap_or_default();
    client.pages(&format!("/v1/agents/{}", encode(quota)), &format!("{with}=true{module}"), "agents")
}

fn path(quota: &str, agent: &Value) -> String {
    let [module, key] = ["module", "key"].map(|field| encode(agent[field].as_str().unwrap_or_default()));
    format!("/v1/agents/{}/{module}/{key}", encode(quota))
}

/// Shows the effects of one agent.
fn listed(json: Value) -> Answer {
    let row = |effect: &Value, state: &str| {
        let payload = effect["payload"].as_str().or(effect["payload_base64"].as_str()).map(shortened);
        json!({"id": effect["id"], "state": state, "effect": effect["effect"], "payload": payload, "reason": effect["reason"]})
    };
    let dead = items(&json["dead_letters"]).map(|letter| row(letter, "dead"));
    let rows: Vec<Value> = dead.chain(items(&json["waiting"]).map(|effect| row(effect, "waiting"))).collect();
    Answer::new(&[Table::of(&json!({"rows": rows}), "rows", &["id", "state", "effect", "payload", "reason"])], json)
}

fn shortened(text: &str) -> String {
    text.char_indices().nth(MAX_SHOWN_CHARS).map_or_else(|| text.to_owned(), |(end, _)| format!("{}…", &text[..end]))
}

/// Sends or drops the letters of each agent. Stops at the first failure, and reports the letters that were handled
/// before it.
fn change(client: &Client, args: &DeadLetterArgs, agents: &[Value]) -> Answer {
    let (method, field) = if args.send { (Method::POST, "sent") } else { (Method::DELETE, "dropped") };
    let one = args.id.as_ref().map(|id| format!("/{}", encode(id))).unwrap_or_default();
    let (mut handled, mut left) = (0, 0);
    let result = agents.iter().try_for_each(|agent| {
        let path = format!("{}/dead_letters{one}", path(&args.quota, agent));
        let answer =
            client.once(&method, &path, None, None).map_err(|error| without_key(error, args.id.is_some()))?.json()?;
        handled += answer[field].as_u64().unwrap_or(0);
        left += answer["left"].as_u64().unwrap_or(0);
        Ok(())
    });
    let count =
        |count: u64| if count == 1 { "1 dead letter is".to_owned() } else { format!("{count} dead letters are") };
    let mut text = format!("{} {}\n", count(handled), if args.send { "sent again" } else { "dropped" });
    if left > 0 {
        text += &format!("{} left, because too many effects are waiting: repeat this command later\n", count(left));
    }
    let json = if args.send { json!({field: handled, "left": left}) } else { json!({field: handled}) };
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
            code: "unknown_outcome".to_owned(),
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
