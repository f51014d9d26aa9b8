//! `ctl dead-letters`: lists dead letters, sends them again, or drops them. A *dead letter* is an agent's outgoing
//! message (effect) that has failed permanently.

use serde_json::{Value, json};
use ureq::http::Method;

use super::{Answer, Client, CtlError, encode};
use crate::node::cli::table::{Table, items};
use crate::node::settings::DeadLetterArgs;

pub(super) fn run(client: &Client, args: &DeadLetterArgs) -> Result<Answer, CtlError> {
    let agents = match (&args.agent_module, &args.key) {
        (Some(module), Some(key)) => vec![json!({"module": module, "key": key})],
        (module, _) => {
            let module = module.as_ref().or(args.module.as_ref());
            let filter = module.map(|module| format!("&module={}", encode(module))).unwrap_or_default();
            let path = format!("/v1/agents/{}", encode(&args.quota));
            client.pages(&path, &format!("dead_letters=true{filter}"), "agents")?
        }
    };
    if args.send || args.drop {
        return Ok(change(client, args, &agents));
    }
    if let (Some(_), [agent]) = (&args.key, &agents[..]) {
        return Ok(letters(client.get(&path(args, agent))?));
    }
    let json = json!({"agents": agents});
    Ok(Answer::new(&[Table::of(&json, "agents", &["module", "key", "letters", "last_reason"])], json))
}

fn path(args: &DeadLetterArgs, agent: &Value) -> String {
    let [module, key] = ["module", "key"].map(|field| encode(agent[field].as_str().unwrap_or_default()));
    format!("/v1/agents/{}/{module}/{key}/dead_letters", encode(&args.quota))
}

/// Shows the letters of one agent.
fn letters(json: Value) -> Answer {
    let rows: Vec<&Value> = items(&json["dead_letters"]).collect();
    Answer::new(&[Table::of(&json!({"rows": rows}), "rows", &["effect", "reason"])], json)
}

/// Sends or drops the letters of each agent. Stops at the first failure, and reports the letters that were handled
/// before it.
fn change(client: &Client, args: &DeadLetterArgs, agents: &[Value]) -> Answer {
    let (method, field) = if args.send { (Method::POST, "sent") } else { (Method::DELETE, "dropped") };
    let (mut handled, mut left) = (0, 0);
    let result = agents.iter().try_for_each(|agent| {
        let answer = client.once(&method, &path(args, agent), None, None).map_err(without_key)?.json()?;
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

/// Removes the advice to retry with an idempotency key. This command needs no such key. A dead letter is gone once it
/// has been sent or dropped, so a retry cannot handle it twice.
fn without_key(error: CtlError) -> CtlError {
    match error {
        CtlError::Unknown { why, .. } => CtlError::Refused {
            code: "unknown_outcome".to_owned(),
            message: format!("the last request may or may not have happened: {why}; repeat this command"),
        },
        error => error,
    }
}
