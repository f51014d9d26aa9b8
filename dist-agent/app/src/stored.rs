//! The bytes of an app's agents in the log and on disk. They are JSON, so the node can show them without a runner.
//! **All of them are stored forms.**
//!
//! ```text
//!   state, message    JSON, with the format id JSON_FORM
//!   state             JSON | for each collection that its writers have declared: a tab, and the stored name
//!                          | once the agent has started a task: #, and its instance in decimal
//!   row               JSON | the trailer of a Rust row, with JSON_FORM
//!   command, query    {"METHOD":{"ARGUMENT":JSON}}
//!   then, or_else     a command, in which "$reply":"ARGUMENT" or "$reason":"ARGUMENT" stands for the missing argument
//!   from a task       a command or query with the further argument "$instance"
//!   reply, answer     JSON, or for a refusal: ! | JSON
//! ```
//!
//! From version 2 of a module on, its replies and messages begin with the header of a Rust reply.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use dist_agent_core::agent::collections::row::{split_trailer, with_trailer};
use dist_agent_core::agent::failure::{Failure, MAX_TEXT_CHARS};
use dist_agent_core::agent::methods::description::ExactJson;
use dist_agent_core::agent::module::dynamic;
use dist_agent_core::stored::listeners::feed::Told;
use dist_agent_core::stored::state::{HandlerError, StoredState};
use serde::de::{Deserialize, Deserializer, MapAccess, Visitor};
use serde_json::Value;
use serde_json::value::RawValue;

use crate::keys;

/// The format id of all states, rows and messages.
pub const JSON_FORM: u32 = u32::from_le_bytes(*b"json");
/// The member of a `then` that names the argument for the reply.
pub const REPLY: &str = "$reply";
/// The member of an `or_else` that names the argument for the reason.
pub const REASON: &str = "$reason";
/// The command by which a task sends a message to listeners. Its arguments are the message.
pub const STREAM: &str = "$stream";
/// The member of a task's call that names the *instance* of its agent. An agent gets this random number with its first
/// task, and loses it with its state. So a task cannot recreate an erased agent, or reach a later one with that key.
pub const INSTANCE: &str = "$instance";
/// The refusal of a call for another [`INSTANCE`].
pub const AGENT_ENDED: &str = r#""the agent that started this task has ended""#;
/// The beginning of a reply or an answer that is a refusal.
const REFUSED: &str = "!";
/// The length of the longest JSON for a number of 64 bits.
const MAX_SCALAR_BYTES: usize = 24;
/// The order of members is ignored down to this depth. Each level parses its text once more.
const MAX_SORTED_DEPTH: usize = 16;

/// A command or a query.
#[derive(Debug, Clone)]
pub struct Invocation {
    /// The name of the method.
    pub method: String,
    /// The arguments with their names, in the caller's order.
    pub arguments: Vec<(String, Box<RawValue>)>,
}

impl Invocation {
    /// Parses `{"name":{..}}`, `{"name":null}` or `"name"`.
    pub fn parse(json: &[u8]) -> Result<Self, String> {
        let invalid =
            |error: serde_json::Error| format!(r#"{:.200}: send {{"method": {{"argument": 1}}}}"#, error.to_string());
        if json.trim_ascii_start().starts_with(b"\"") {
            return Ok(Self { method: serde_json::from_slice(json).map_err(invalid)?, arguments: Vec::new() });
        }
        let Members(methods): Members<Arguments> = serde_json::from_slice(json).map_err(invalid)?;
        match <[_; 1]>::try_from(methods) {
            Ok([(method, arguments)]) => Self::from_parsed(method, arguments),
            Err(methods) => Err(format!("the object has {} members, and must have one: the method", methods.len())),
        }
    }

    /// Combines a method with its arguments, which are a JSON object or `null`.
    pub fn new(method: String, arguments: &str) -> Result<Self, String> {
        let parsed = serde_json::from_str::<Arguments>(arguments)
            .map_err(|_| format!(r#"the arguments of `{method:.100}` must be an object, such as {{"name": 1}}"#))?;
        Self::from_parsed(method, parsed)
    }

    fn from_parsed(method: String, parsed: Arguments) -> Result<Self, String> {
        let arguments = parsed.map(|members| members.0).unwrap_or_default();
        let mut names = BTreeSet::new();
        if let Some(name) = arguments.iter().map(|(name, _)| name).find(|name| !names.insert(*name)) {
            return Err(format!("duplicate argument `{name:.100}`: send it once"));
        }
        drop(names);
        Ok(Self { method, arguments })
    }

    /// Returns the stored form, which is compact.
    pub fn to_bytes(&self) -> Vec<u8> {
        format!("{{{}:{}}}", quoted(&self.method), compact(&self.arguments_json())).into_bytes()
    }

    /// Returns the arguments as a JSON object. The values keep their spacing.
    pub fn arguments_json(&self) -> String {
        object(self.arguments.iter().map(|(name, value)| (name.as_str(), value.get())))
    }

    /// Records that `argument` gets the [`REPLY`] or the [`REASON`].
    pub fn await_result(&mut self, placeholder: &str, argument: &str) -> Result<(), String> {
        let name = serde_json::value::to_raw_value(argument).map_err(|error| error.to_string())?;
        self.arguments.push((placeholder.to_owned(), name));
        Ok(())
    }

    /// Whether the call has an argument or a placeholder of this name.
    pub fn has(&self, argument: &str) -> bool {
        self.arguments.iter().any(|(name, _)| name == argument)
    }

    /// Removes the [`INSTANCE`]. Returns `false` if the call has one, and the state has another or none.
    pub(crate) fn take_instance(&mut self, state: Option<StoredState<'_>>) -> bool {
        let Some(at) = self.arguments.iter().position(|(name, _)| name == INSTANCE) else { return true };
        let (_, given) = self.arguments.remove(at);
        state.and_then(instance).is_some_and(|own| given.get().parse::<u64>() == Ok(own))
    }

    /// Completes a `then`. A method that takes no reply stays as it is.
    pub fn insert_reply(&mut self, json: &str) -> Result<(), String> {
        self.fill(REPLY, json).map(drop).map_err(|error| format!("the reply cannot be passed on: {error}"))
    }

    /// Completes an `or_else`. A refusal is given as JSON. Returns `false` if the method takes no reason.
    pub fn insert_reason(&mut self, reason: Failure<String>) -> bool {
        let other =
            |text: &str| format!(r#"{{"other":{}}}"#, quoted(&String::from_iter(text.chars().take(MAX_TEXT_CHARS))));
        let json = match reason {
            Failure::Refused(json) => format!(r#"{{"refused":{json}}}"#),
            Failure::NotFound => quoted("not_found"),
            Failure::AlreadyExists => quoted("already_exists"),
            Failure::Other(text) => other(&text),
            unknown => other(&format!("{unknown:?}")),
        };
        self.fill(REASON, &json).unwrap_or(false)
    }

    fn fill(&mut self, placeholder: &str, json: &str) -> Result<bool, serde_json::Error> {
        let Some(argument) = self.arguments.iter_mut().find(|(name, _)| name == placeholder) else { return Ok(false) };
        let name: String = serde_json::from_str(argument.1.get())?;
        *argument = (name, RawValue::from_string(json.to_owned())?);
        Ok(true)
    }
}

/// Returns the JSON of a state. A history does not record the format id, and passes 0.
pub fn state(state: StoredState<'_>) -> Result<&str, HandlerError> {
    let is_json = state.form == JSON_FORM || (state.form == 0 && state.bytes.starts_with(b"{"));
    state_parts(state.bytes).next().filter(|_| is_json).ok_or_else(|| {
        let reason = "its state was written by a Rust module of the same name: give the class another name";
        HandlerError::OtherFormat(reason.to_owned())
    })
}

/// Returns the [`INSTANCE`] of an agent that has started a task.
pub(crate) fn instance(state: StoredState<'_>) -> Option<u64> {
    str::from_utf8(split_state(state.bytes).1).ok()?.parse().ok()
}

/// Returns the collections that the writers of a state have declared.
pub(crate) fn declared_collections(state: &[u8]) -> impl Iterator<Item = &str> {
    state_parts(state).skip(1)
}

/// Returns the stored form of a state. `state` is JSON, or an earlier stored form.
pub(crate) fn write_state<'a>(state: &'a [u8], collections: &[&str], instance: Option<u64>) -> Cow<'a, [u8]> {
    if collections.is_empty() && instance.is_none() {
        return Cow::Borrowed(state);
    }
    let json = state_parts(state).next().map_or(state, str::as_bytes);
    let mut trailer = String::from_iter(collections.iter().flat_map(|name| ["\t", *name]));
    trailer.extend(instance.map(|instance| format!("#{instance}")));
    Cow::Owned([json, trailer.as_bytes()].concat())
}

/// Returns the size of a state's JSON, in which each number, boolean and `null` counts as one byte. As in Rust, such a
/// value can then change on a full node. Digits beyond [`MAX_SCALAR_BYTES`] count, so that the growth is bounded.
pub(crate) fn counted_bytes(state: &[u8]) -> usize {
    let (mut size, mut scalar_bytes, mut is_in_string, mut is_escaped) = (0, 0, false, false);
    for byte in state_parts(state).next().unwrap_or_default().bytes() {
        is_in_string ^= byte == b'"' && !is_escaped;
        is_escaped = byte == b'\\' && !is_escaped;
        scalar_bytes = if is_in_string || b"\"{}[]:,".contains(&byte) { 0 } else { scalar_bytes + 1 };
        size += usize::from(!(2..=MAX_SCALAR_BYTES).contains(&scalar_bytes));
    }
    size
}

/// Returns the JSON, and then the names of the collections. A runner's JSON has no tab.
fn state_parts(bytes: &[u8]) -> impl Iterator<Item = &str> {
    str::from_utf8(split_state(bytes).0).ok().into_iter().flat_map(|text| text.split('\t'))
}

/// Separates the digits of the instance from the rest. No JSON or name ends with `#` and digits.
fn split_state(bytes: &[u8]) -> (&[u8], &[u8]) {
    match bytes.iter().rposition(|byte| !byte.is_ascii_digit()) {
        Some(at) if bytes[at] == b'#' => (&bytes[..at], &bytes[at + 1..]),
        _ => (bytes, &[]),
    }
}

/// Returns the version and the JSON of a row.
pub fn row(bytes: &[u8]) -> Option<(u32, &str)> {
    let (json, _, version) = split_trailer(bytes).filter(|(_, form, _)| *form == JSON_FORM)?;
    Some((version, str::from_utf8(json).ok()?))
}

/// Reverses [`row`].
pub fn write_row(version: u32, json: &str) -> Vec<u8> {
    with_trailer(json.as_bytes().to_vec(), JSON_FORM, version)
}

/// Returns the JSON of a reply or an answer. `Err` is a refusal.
pub fn reply(bytes: &[u8]) -> Option<Result<&str, &str>> {
    Some(raw_reply(bytes)?.map(RawValue::get).map_err(RawValue::get))
}

/// Like [`reply`], for a caller that would otherwise validate the JSON again.
pub fn raw_reply(bytes: &[u8]) -> Option<Result<&RawValue, &RawValue>> {
    let text = str::from_utf8(dynamic::without_header(bytes)).ok()?;
    let json: &RawValue = serde_json::from_str(text.strip_prefix(REFUSED).unwrap_or(text)).ok()?;
    Some(if text.starts_with(REFUSED) { Err(json) } else { Ok(json) })
}

/// Returns the JSON of a reply, whether or not it is a refusal.
pub fn show_reply(bytes: &[u8]) -> Option<String> {
    reply(bytes).map(|(Ok(json) | Err(json))| json.to_owned())
}

/// Marks a reply or an answer as a refusal.
pub fn write_refusal(json: &[u8]) -> Vec<u8> {
    [REFUSED.as_bytes(), json].concat()
}

/// Returns the JSON of a message for listeners.
pub fn message(told: &Told) -> Option<String> {
    String::from_utf8(dynamic::message(told, JSON_FORM)?.to_vec()).ok()
}

/// If the command is a [`STREAM`], returns its message.
pub fn streamed(command: &[u8]) -> Option<&[u8]> {
    command.strip_prefix(b"{\"")?.strip_prefix(STREAM.as_bytes())?.strip_prefix(b"\":")?.strip_suffix(b"}")
}

/// Converts the number and the value of a list's item.
pub fn show_list_row(key: &[u8], bytes: &[u8]) -> Result<(ExactJson, ExactJson), HandlerError> {
    Ok((shown(item_number(key)?.to_string().as_bytes()), shown(row(bytes).ok_or_else(other_row)?.1.as_bytes())))
}

/// Converts the key and the value of a map's entry.
pub fn show_map_row(mut key: &[u8], bytes: &[u8]) -> Result<(ExactJson, ExactJson), HandlerError> {
    let mut json = Vec::new();
    keys::show(&mut key, &mut json).ok_or_else(other_row)?;
    Ok((shown(&json), shown(row(bytes).ok_or_else(other_row)?.1.as_bytes())))
}

/// Removes the spacing from valid JSON.
pub fn compact(json: &str) -> String {
    let (mut text, mut is_in_string, mut is_escaped) = (json.to_owned(), false, false);
    text.retain(|character| {
        is_in_string ^= character == '"' && !is_escaped;
        is_escaped = character == '\\' && !is_escaped;
        is_in_string || !character.is_ascii_whitespace()
    });
    text
}

/// Returns the text whose hash identifies a retry. It ignores spacing, escapes and the order of members.
pub(crate) fn canonical(command: &[u8]) -> Option<Vec<u8>> {
    sorted(serde_json::from_slice(command).ok()?, 0).map(String::into_bytes)
}

pub(crate) fn item_number(key: &[u8]) -> Result<u64, HandlerError> {
    <[u8; 8]>::try_from(key).map(u64::from_be_bytes).map_err(|_| other_row())
}

pub(crate) fn other_row() -> HandlerError {
    let reason = "a row belongs to another kind of collection: change the type back, or use a new name";
    HandlerError::OtherFormat(reason.to_owned())
}

pub(crate) fn quoted(text: &str) -> String {
    Value::from(text).to_string()
}

fn sorted(value: &RawValue, depth: usize) -> Option<String> {
    let json = value.get();
    Some(match json.bytes().next().filter(|_| depth < MAX_SORTED_DEPTH) {
        Some(b'"') => quoted(&serde_json::from_str::<String>(json).ok()?),
        Some(b'[') => {
            let items: Vec<&RawValue> = serde_json::from_str(json).ok()?;
            let items: Option<Vec<String>> = items.into_iter().map(|item| sorted(item, depth + 1)).collect();
            format!("[{}]", items?.join(","))
        }
        Some(b'{') => {
            let members: BTreeMap<String, &RawValue> = serde_json::from_str(json).ok()?;
            let values: Option<Vec<String>> = members.values().map(|value| sorted(value, depth + 1)).collect();
            let values = values?;
            object(members.keys().map(String::as_str).zip(values.iter().map(String::as_str)))
        }
        _ => compact(json),
    })
}

fn object<'a>(members: impl Iterator<Item = (&'a str, &'a str)>) -> String {
    let mut text = String::from("{");
    for (position, (name, json)) in members.enumerate() {
        text.extend([if position == 0 { "" } else { "," }, quoted(name).as_str(), ":", json]);
    }
    text.push('}');
    text
}

/// A damaged value must not hide the other rows.
fn shown(json: &[u8]) -> ExactJson {
    serde_json::from_slice(json).unwrap_or_else(|error| ExactJson::text(&format!("(this cannot be shown: {error})")))
}

/// The arguments of a call: an object or `null`.
type Arguments = Option<Members<Box<RawValue>>>;

/// The members of an object, in order. It is its own visitor.
struct Members<V>(Vec<(String, V)>);

impl<'de, V: Deserialize<'de>> Deserialize<'de> for Members<V> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(Self(Vec::new()))
    }
}

impl<'de, V: Deserialize<'de>> Visitor<'de> for Members<V> {
    type Value = Self;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut map: A) -> Result<Self, A::Error> {
        while let Some(member) = map.next_entry()? {
            self.0.push(member);
        }
        Ok(self)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(json: &str) -> Invocation {
        Invocation::parse(json.as_bytes()).unwrap()
    }

    #[test]
    fn a_command_keeps_its_order_digits_and_text() {
        let call = parse("{ \"say\" :\n{\"b\": [1,\t18446744073709551617], \"a\": [\"x \\\" \\\\\", \" \"]}}");
        assert_eq!(call.to_bytes(), br#"{"say":{"b":[1,18446744073709551617],"a":["x \" \\"," "]}}"#);
        for json in [r#" "stop""#, r#"{"stop":null}"#, r#"{"stop":{ }}"#] {
            assert_eq!(parse(json).to_bytes(), br#"{"stop":{}}"#);
        }
        for json in ["", "5", "{}", r#"{"a":5}"#, r#"{"a":{},"b":{}}"#, r#"{"a":{"x":1,"x":2}}"#, r#"{"a":{"x":1 2}}"#]
        {
            assert!(Invocation::parse(json.as_bytes()).is_err(), "{json}");
        }
    }

    #[test]
    fn a_retry_may_have_another_order_of_members() {
        let text = canonical(br#"{"m":{"b": [2, {"y":1,"x":"\u0041"}], "a":18446744073709551617}}"#).unwrap();
        assert_eq!(text, br#"{"m":{"a":18446744073709551617,"b":[2,{"x":"A","y":1}]}}"#);
        let deep = format!("{}{}", "[".repeat(10_000), "]".repeat(10_000));
        assert_eq!(canonical(deep.as_bytes()).unwrap(), deep.as_bytes());
    }

    #[test]
    fn a_result_replaces_only_its_placeholder() {
        let mut then = parse(r#"{"paid":{"note":{"$reply":"x"},"$reply":"cents"}}"#);
        assert!(!then.insert_reason(Failure::NotFound));
        then.insert_reply("5").unwrap();
        assert_eq!(then.arguments_json(), r#"{"note":{"$reply":"x"},"cents":5}"#);
        let mut or_else = parse(r#"{"undo":{"$reason":"why"}}"#);
        assert!(or_else.insert_reason(Failure::Refused("[1]".to_owned())));
        assert_eq!(or_else.arguments_json(), r#"{"why":{"refused":[1]}}"#);
    }

    #[test]
    fn only_a_huge_number_counts_as_growth() {
        let size = |value: &str| counted_bytes(format!(r#"{{"a\"":{value}}}"#).as_bytes());
        assert_eq!(["9", "10", "-1.5e-7", "false", "null"].map(size), [9; 5]);
        assert_eq!([r#""9""#, r#""10""#, "[1,10]", "9".repeat(25).as_str()].map(size), [11, 12, 13, 10]);
    }

    #[test]
    fn the_encodings_never_change() {
        assert_eq!(write_row(2, "[7]"), b"[7]json\x01");
        assert_eq!((row(b"[7]json\x01"), row(b"[7]rust\x01")), (Some((2, "[7]")), None));
        assert_eq!(write_state(b"{}\ta#8", &["a", "b2"], Some(9)).to_vec(), b"{}\ta\tb2#9");
        assert_eq!(Vec::from_iter(declared_collections(b"{}\ta\tb2#9")), ["a", "b2"]);
        assert_eq!(write_refusal(b"7"), b"!7");
        assert_eq!(reply(&dynamic::with_header(2, write_refusal(b"7"))), Some(Err("7")));
        assert_eq!((reply(b"7"), reply(b"\x07\0\0\0")), (Some(Ok("7")), None));
        assert_eq!(state(StoredState { version: 1, form: 0x6e6f_736a, bytes: br#"{"n":7}"# }), Ok(r#"{"n":7}"#));
        assert_eq!(item_number(&[0, 0, 0, 0, 0, 0, 1, 2]), Ok(258));
        assert_eq!(streamed(br#"{"$stream":7}"#), Some(&b"7"[..]));
        assert!(state(StoredState { version: 1, form: 7, bytes: b"{}" }).is_err());
    }
}
