//! Parses server-sent events, line by line.

use std::collections::BTreeMap;

use serde_json::value::RawValue;

/// A server-sent event, or the part of it that was parsed so far.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Event {
    /// The type of the event. It is empty if the event has no line `event:`.
    pub name: String,
    /// The position from which a new stream can continue.
    pub id: String,
    /// The content, which is JSON.
    pub data: String,
}

impl Event {
    /// Parses one line into this event. A blank line completes the event, which is then returned. A line that begins
    /// with `:` is a comment.
    pub(super) fn parse_line(&mut self, line: &str) -> Option<Event> {
        if line.is_empty() {
            return Some(std::mem::take(self)).filter(|event| !event.data.is_empty());
        }
        let (field, value) = line.split_once(':').unwrap_or((line, ""));
        let value = value.strip_prefix(' ').unwrap_or(value);
        match field {
            "event" => value.clone_into(&mut self.name),
            "id" => value.clone_into(&mut self.id),
            "data" => self.data.push_str(value),
            _ => {}
        }
        None
    }

    /// Whether this event has the same content as `last`.
    ///
    /// If a client subscribes to a query of an agent, each event contains the query's answer and the version of the
    /// agent's state. Each write raises that version, even if the answer stays the same. So for such events, only the
    /// field `answer` or `refusal` is compared.
    pub(super) fn has_same_content(&self, last: &Event) -> bool {
        self.data == last.data || answer(&self.data).is_some_and(|own| answer(&last.data) == Some(own))
    }
}

/// Returns the name and the raw JSON of an event's field `answer` or `refusal`, if it has one.
fn answer(data: &str) -> Option<(&str, &str)> {
    let fields: BTreeMap<&str, &RawValue> = serde_json::from_str(data).ok()?;
    ["answer", "refusal"].into_iter().find_map(|name| Some((name, fields.get(name).copied()?.get())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn events_are_parsed_from_lines_and_comments_are_skipped() {
        let mut event = Event::default();
        let text = ":\n\n: alive\n\nevent: node_dead\nid: 1-7\ndata: {\"node\":\"n1\"}\n\nid: 1-8\ndata:{}\n\ndata: {";
        let events: Vec<_> = text.lines().filter_map(|line| event.parse_line(line)).collect();
        let read = |name: &str, id: &str, data: &str| Event { name: name.into(), id: id.into(), data: data.into() };
        assert_eq!(events, [read("node_dead", "1-7", "{\"node\":\"n1\"}"), read("", "1-8", "{}")]);
    }

    #[test]
    fn events_with_the_same_answer_have_the_same_content_despite_their_versions() {
        let same = |one: &str, other: &str| {
            let event = |data: &str| Event { data: data.into(), ..Event::default() };
            event(one).has_same_content(&event(other))
        };
        let five = r#"{"active":true,"version":7,"answer":5}"#;
        assert!(same(five, r#"{"active":true,"version":8,"answer":5}"#));
        for other in [r#"{"active":true,"version":8,"answer":6}"#, r#"{"active":false}"#] {
            assert!(!same(five, other) && !same(other, five), "{other}");
        }
        assert!(!same(r#"{"active":true,"version":7}"#, r#"{"active":true,"version":8}"#), "versions are compared");
        let refused = r#"{"active":true,"version":8,"refusal":5}"#;
        assert!(!same(five, refused) && same(refused, r#"{"active":true,"version":9,"refusal":5}"#));
        assert!(same("{}", "{}") && !same("{", "}"));
    }
}
