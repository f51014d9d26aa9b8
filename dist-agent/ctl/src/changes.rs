//! Describes the changes of an agent for a person. Values are shortened; `--output json` has them in full.

use std::collections::BTreeSet;
use std::fmt::Display;

use dist_agent_api::bodies::{ChangeRow, ChangedCollection, ChangedRow, ChangedTimer, ExactJson, SentEffectRow};
use dist_agent_dev::table::escape_controls;

const MAX_SHOWN_CHARS: usize = 200;

/// The maximum number of lines for the differences between two values.
const MAX_DIFFERENCES: usize = 20;

const MAX_SHOWN_TIMERS: usize = 20;

/// Stands for a value or timer that does not exist.
const NONE: &str = "(none)";

/// Formats a heading with indented lines. Line breaks are escaped, so that a user's data cannot forge a line.
pub(super) fn block(heading: &str, lines: &[String]) -> String {
    lines.iter().fold(escape_controls(heading) + "\n", |text, line| text + "    " + &escape_controls(line) + "\n")
}

/// Says when and why a change has happened.
pub(super) fn heading(change: &ChangeRow) -> String {
    let command = change.command.as_ref().map(shortened).or_else(|| change.method.clone());
    let parts = [(" to ", &change.to), (" ", &command), ("  from ", &change.caller)];
    let parts = parts.into_iter().filter_map(|(before, part)| Some(format!("{before}{}", part.as_ref()?)));
    format!("{}  {}{}", change.time, change.cause, String::from_iter(parts))
}

/// Lists what a change has altered.
pub(super) fn details(change: &ChangeRow) -> Vec<String> {
    let mut lines = Vec::from_iter(change.reply.iter().map(|reply| format!("reply: {}", shortened(reply))));
    lines.extend(change.together.iter().map(|agents| format!("together with: {}", agents.join(", "))));
    lines.extend(state((change.existed, change.before.as_ref()), (change.exists, change.after.as_ref())));
    for ChangedCollection { name, before, after } in &change.collections {
        lines.push(format!("{name}: {before} -> {after} rows"));
    }
    for ChangedRow { collection, key, before, after } in &change.rows {
        lines.extend(differences(&format!("{collection}[{}]", shortened(key)), before.as_ref(), after.as_ref()));
    }
    lines.extend((change.more_rows > 0).then(|| format!("changed rows that are not shown: {}", change.more_rows)));
    for ChangedTimer { name, before, after } in change.timers.iter().take(MAX_SHOWN_TIMERS) {
        let name = if name.is_empty() { "timeout".to_owned() } else { format!("timer {name}") };
        lines.push(transition(&name, before.as_ref(), after.as_ref()));
    }
    lines
        .extend((change.timers.len() > MAX_SHOWN_TIMERS).then(|| "more timers have changed: see --output json".into()));
    for SentEffectRow { target, content } in &change.effects {
        let content = content.as_ref().map(|content| format!(": {}", shortened(content)));
        lines.push(format!("effect for {target}{}", content.unwrap_or_default()));
    }
    lines.extend(change.missing.iter().map(|reason| format!("({reason})")));
    lines
}

/// Compares two states. Each pair says whether the agent exists, and has its state if that is shown.
pub(super) fn state(before: (bool, Option<&ExactJson>), after: (bool, Option<&ExactJson>)) -> Vec<String> {
    let with = |state: Option<&ExactJson>| state.map(|state| format!(" with {}", shortened(state))).unwrap_or_default();
    match (before, after) {
        ((false, _), (true, state)) => vec![format!("the agent is created{}", with(state))],
        ((true, state), (false, _)) => vec![format!("the agent ends{}", with(state))],
        ((_, Some(before)), (_, Some(after))) => differences("state", Some(before), Some(after)),
        _ => Vec::new(),
    }
}

fn differences(path: &str, before: Option<&ExactJson>, after: Option<&ExactJson>) -> Vec<String> {
    let mut lines = Vec::new();
    compare(path, before, after, &mut lines);
    if let Some(last) = lines.get_mut(MAX_DIFFERENCES) {
        *last = format!("{path} has more differences: see --output json");
    }
    lines
}

fn compare(path: &str, before: Option<&ExactJson>, after: Option<&ExactJson>, lines: &mut Vec<String>) {
    match (before, after) {
        _ if lines.len() > MAX_DIFFERENCES || before == after => {}
        (Some(ExactJson::Object(before)), Some(ExactJson::Object(after))) => {
            for name in BTreeSet::from_iter(before.keys().chain(after.keys())) {
                compare(&format!("{path}.{}", shortened(name)), before.get(name), after.get(name), lines);
            }
        }
        (Some(ExactJson::Array(before)), Some(ExactJson::Array(after))) => {
            // Leave out the common end, so that one removed item does not make all later items differ.
            let same = before.iter().rev().zip(after.iter().rev()).take_while(|(one, other)| one == other).count();
            let (before, after) = (&before[..before.len() - same], &after[..after.len() - same]);
            for at in 0..before.len().max(after.len()) {
                compare(&format!("{path}[{at}]"), before.get(at), after.get(at), lines);
            }
        }
        _ => lines.push(transition(path, before, after)),
    }
}

fn transition<T: Display>(name: &str, before: Option<T>, after: Option<T>) -> String {
    let [before, after] = [before, after].map(|value| value.map_or_else(|| NONE.to_owned(), shortened));
    format!("{name}: {before} -> {after}")
}

fn shortened(value: impl Display) -> String {
    crate::table::shortened(&value.to_string(), MAX_SHOWN_CHARS)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn a_change_of_many_timers_shows_the_first_ones() {
        let timers = Value::from_iter((0..100).map(|name| json!({"name": name.to_string()})));
        let change = json!({
            "id": 1, "time": "", "cause": "timer", "existed": false, "exists": false, "timers": timers, "effects": [],
            "collections": [], "rows": [], "more_rows": 0, "missing": [],
        });
        let lines = details(&serde_json::from_value(change).unwrap());
        assert_eq!(lines[MAX_SHOWN_TIMERS..], ["more timers have changed: see --output json"]);
    }

    #[test]
    fn only_differences_are_listed_and_data_cannot_forge_a_line() {
        let exact = |json: Value| ExactJson::of(&json).unwrap();
        let before = exact(json!({"same": 1, "list": [1, 2, 3], "a\n\u{1b}": null}));
        let lines = differences("state", Some(&before), Some(&exact(json!({"same": 1, "list": [1, 3]}))));
        let expected = "k\\r\n    state.a\\n\\u{1b}: null -> (none)\n    state.list[1]: 2 -> (none)\n";
        assert_eq!(block("k\r", &lines), expected);
        let many = differences("state", Some(&exact(json!([]))), Some(&exact(Value::from_iter(0..100))));
        assert_eq!(many[MAX_DIFFERENCES..], ["state has more differences: see --output json"]);
    }
}
