//! The class `till`, in three releases. Version 1 stores whole euros, and version 2 cents. In a state or row, both are
//! plain numbers, so data with the wrong version gives a wrong amount. Version 2 also renames `add` to `book`.

use std::ops::RangeInclusive;

use serde_json::{Map, Value, json};

use super::task_runner::AUDIT;

pub const TILL: &str = "till";
/// The period of a till's timer.
const RING_EVERY_MS: u64 = 2_000;

/// A release of the app.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Release {
    Euros,
    /// This release has the marks that convert between both versions.
    Both,
    Cents,
}

impl Release {
    pub const ALL: [Self; 3] = [Self::Euros, Self::Both, Self::Cents];

    fn versions(self) -> RangeInclusive<u64> {
        match self {
            Self::Euros => 1..=1,
            Self::Both => 1..=2,
            Self::Cents => 2..=2,
        }
    }

    pub(super) fn manifest(self) -> Value {
        let (oldest, newest) = self.versions().into_inner();
        let methods = [if self == Self::Euros { "add" } else { "book" }, "enter", "forget", "view"].map(|name| {
            let kind = if name == "view" { "query" } else { "command" };
            json!({"name": name, "kind": kind, "arguments": {"properties": {"key": {}, "with": {}, unit(newest): {}}}})
        });
        let changes = match self {
            Self::Euros => json!({}),
            Self::Both => json!({
                "book": {"former": ["add"], "rewritten": 2, "current_arguments": {"euros": "cents"}},
                "enter": {"rewritten": 2, "current_arguments": {"euros": "cents"}},
            }),
            Self::Cents => json!({"book": {"former": ["add"]}}),
        };
        let layouts = Vec::from_iter(self.versions().map(|version| {
            let changed = Vec::from_iter((version > oldest).then_some("total"));
            json!([{"kind": "int"}, {"kind": "object", "members": {"total": 0}, "changed": changed}])
        }));
        let changed = if self == Self::Both { 2 } else { 0 };
        let total = json!({
            "name": "total", "former": [], "stored": "total", "shape": 1, "changed": changed, "is_required": true,
        });
        json!({
            "name": TILL,
            "fields": [{"kind": "record", "fields": [total]}, {"kind": "integer"}],
            "version": newest,
            "versions": {"oldest": oldest, "methods": changes, "layouts": layouts},
            "methods": methods,
            "collections": [{"name": "entries", "kind": "map"}],
            "indexes": [{"name": "by_cents", "members": [{"type": "int"}]}],
        })
    }

    /// Runs a call. Returns the ending's head, the state and the value.
    pub(super) fn run(self, [head, state, arguments]: &[Value; 3], entries: impl FnOnce() -> Vec<Value>) -> [Value; 3] {
        let mut total = state.get("total").map_or(0, |total| self.cents(&head["state_version"], total));
        let amount = (1..=2).find_map(|version| Some(self.cents(&version.into(), arguments.get(unit(version))?)));
        let (amount, key) = (amount.unwrap_or_default(), &arguments["key"]);
        // Like the SDK, write the oldest allowed version that can express the data.
        let version = head["version"].as_u64().unwrap().max(if amount % 100 == 0 { 1 } else { 2 });
        assert!(self.versions().contains(&version), "{self:?} must write version {version}");
        let written = |cents: u64| if version == 1 { cents / 100 } else { cents };
        let (mut actions, mut value) = (Vec::new(), Value::Null);
        match (head["kind"].as_str().unwrap(), head["method"].as_str().unwrap()) {
            ("index", _) => value = json!([{"values": [[total]]}]),
            ("convert", "") => {
                let rows = arguments["rows"].as_array().into_iter().flatten();
                value = rows.map(|row| json!([version, written(self.cents(&row[0], &row[1]))])).collect();
            }
            ("convert", _) => {
                value = Value::from_iter(arguments.get("key").map(|key| ("key", key.clone())));
                value[unit(version)] = written(amount).into();
            }
            (_, "view") => value = json!({"total": total, "entries": self.read_entries(&entries())}),
            (_, "forget") => actions.push(json!({"remove": ["entries", key]})),
            (_, method) => {
                total += if method == "enter" { 0 } else { amount };
                actions.push(json!({"put": ["entries", key, [version, written(amount)]]}));
                actions.extend(later_entry(arguments, version, written(amount)));
                value = total.into();
            }
        }
        [json!({"end": "done", "version": version, "actions": actions}), json!({"total": written(total)}), value]
    }

    fn read_entries(self, answer: &[Value]) -> Map<String, Value> {
        let rows = answer[0]["ok"]["rows"].as_array().into_iter().flatten().zip(&answer[1..]);
        rows.map(|(head, row)| (head[0].as_str().unwrap().to_owned(), self.cents(&head[1], row).into())).collect()
    }

    fn cents(self, version: &Value, amount: &Value) -> u64 {
        assert!(self.versions().contains(&version.as_u64().unwrap()), "{self:?} has got data of version {version}");
        amount.as_u64().unwrap() * if version == 1 { 100 } else { 1 }
    }
}

/// Returns the timer, call or task that the argument `with` names. It enters the amount again, under `"KEY again"`.
fn later_entry(arguments: &Value, version: u64, amount: u64) -> Option<Value> {
    let key = format!("{} again", arguments["key"].as_str()?);
    let mut enter = json!({"method": "enter", "version": version, "arguments": {unit(version): amount}});
    if arguments["with"] == "task" {
        enter["into"] = "key".into();
        return Some(json!({"run": {"task": AUDIT, "arguments": {"key": key}, "then": enter}}));
    }
    enter["arguments"]["key"] = key.into();
    let command = json!({"enter": enter["arguments"]});
    Some(match arguments["with"].as_str()? {
        "timer" => json!({"timer": {"name": "ring", "when": {"every": RING_EVERY_MS}, "call": enter}}),
        _ => json!({"send": {"module": TILL, "key": "partner", "version": version, "command": command, "then": enter}}),
    })
}

/// The name of the argument with the amount.
fn unit(version: u64) -> &'static str {
    if version == 1 { "euros" } else { "cents" }
}
