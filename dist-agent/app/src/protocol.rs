//! The messages between the node and a runner for methods. The protocol is private to the node and its SDKs.
//!
//! A runner finds two named pipes in the folder `$DIST_AGENT_PIPES`. It reads `calls`, and writes `results`, beginning
//! with its manifest. It ignores SIGTERM, and exits when `calls` is closed. `$DIST_AGENT_RUNNER` is `methods` or
//! `tasks`.
//!
//! Each message is one line, in which tabs separate JSON texts. A [`Call`] has a head, a state and arguments. The
//! runner sends any number of [`Read`]s, and then an [`Ending`] with a head, a state and a value:
//!
//! ```text
//! > {"number":9,"kind":"command","module":"chat","method":"say","id":"acme/chat/ann","now":1798000000000,
//!    "caller":{"user":"ann"},"state_version":1,"version":1,"rows":{"lines":[7,7]}}  {"credits":3}  {"text":"hi"}
//! < {"read":{"get":["lines",[6]]},"actions":[{"push":["lines",[1,"hi"]]}]}
//! > {"ok":[[6,1]]}  "hello"
//! < {"end":"done","number":9,"actions":[{"tell":"hi"}],"cpu_us":21}  {"credits":2}  7
//! ```
//!
//! - The runner sends each [`Action`] once, with the next read or with the ending.
//! - If a read fails, its answer is `{"abort":REASON}`. The runner must still send an ending, which the node discards.
//! - The ending repeats the call's number. Otherwise a method that forks could answer another agent's call.
//! - A *page* is the line `N`, followed by N queries or calls for indexes. The runner answers them in order, and may
//!   stop after any ending. It then sends an empty line. It keeps the endings until then, or until a read.
//! - The folder also has the file `progress`, with a native 64-bit integer. It is N while the runner is in the Nth call
//!   of a page, and otherwise 0. So the node knows which call hangs, without a message for each.
//! - A row is `[VERSION,JSON]`, except in an [`Answer`].
//! - Collections have their stored names. Times are in ms since 1970, and durations in ms.
//! - Both sides ignore unknown members of objects.

use std::collections::BTreeMap;
use std::io::{self, Write};
use std::time::Duration;

use dist_agent_core::stored::state::HandlerError;
use dist_agent_core::{AgentId, Caller};
use serde::Deserialize;
use serde_json::value::RawValue;

/// The version of the protocol. The node and the SDK must have the same one.
pub const VERSION: u32 = 1;
/// The maximum size of a message, without its line break.
pub const MAX_LINE_BYTES: usize = 32 << 20;
/// The text of a failure is cut to this length, because a log entry stores it.
const MAX_FAILURE_CHARS: usize = 2_000;
/// A traceback is cut to this length.
const MAX_TRACEBACK_CHARS: usize = 20_000;

/// A JSON text. Unlike a parsed value, it keeps large integers and the order of members.
pub type Json = Box<RawValue>;

/// A request to run an agent's code.
#[derive(Debug, Clone, Copy)]
pub struct Call<'a> {
    /// The kind of code.
    pub kind: CallKind,
    /// The agent.
    pub id: &'a AgentId,
    /// The method's name, or an empty text if the call concerns no method.
    pub method: &'a str,
    /// The time on the cluster's clock.
    pub now: u64,
    /// The key of the run, if a timer has called the method.
    pub timer_key: Option<&'a str>,
    /// If a command changes its agent, the runner may compute this many indexes, too ([`Done::indexes`]).
    pub indexes: usize,
    /// The sender of the command or query.
    pub caller: &'a Caller,
    /// The name, the length and the next number of each collection. With these, `push` needs no read.
    pub rows: &'a [(&'a str, u64, u64)],
    /// The state as JSON, or `None` if the agent does not exist.
    pub state: Option<&'a [u8]>,
    /// The version in which the state is written.
    pub state_version: u32,
    /// The lowest version that the call may write.
    pub version: u32,
    /// For each module that has retired versions, the lowest version that may be written.
    pub floors: Option<&'a BTreeMap<String, u32>>,
    /// The arguments, as a JSON object.
    pub arguments: &'a [u8],
}

/// The kinds of code that a runner runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CallKind {
    /// A method that may change the agent, including a constructor.
    Command,
    /// A method that only reads.
    Query,
    /// The first indexes. The arguments are `{"from":M,"count":N}`, and the value has an [`IndexResult`] for each of
    /// the N indexes. The first M results are ignored, so a runner should not compute them. Its manifest announces
    /// that with `skips_indexes`.
    Index,
    /// The conversion of a state, of rows or of a timer's arguments to the newest version.
    Convert,
}

/// The node's side of a running call.
pub trait Host {
    /// Applies the actions, and writes the answer to the read. An error aborts the call.
    fn read(&mut self, actions: Vec<Action>, read: Read, answer: &mut Answer) -> Result<(), HandlerError>;

    /// Discards all actions, because the call begins again on another runner.
    fn restart(&mut self);
}

/// The answer to a [`Read`]. Each row is a further part of the line, so that a runner parses it only once.
#[derive(Debug)]
pub struct Answer {
    /// The beginning of the line. The host appends one JSON value.
    pub head: Vec<u8>,
    rows: Vec<u8>,
}

impl Answer {
    /// Adds the JSON of the next row that the head lists.
    pub(crate) fn add_row(&mut self, json: &str) {
        self.rows.push(b'\t');
        let start = self.rows.len();
        self.rows.extend_from_slice(json.as_bytes());
        replace_separators(&mut self.rows[start..]);
    }

    pub(crate) fn size_bytes(&self) -> usize {
        self.head.len() + self.rows.len()
    }
}

/// A runner's request for data of the called agent.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Read {
    /// A collection and keys. The answer has `[KEY,VERSION]` or `null` for each key.
    Get(String, Vec<Json>),
    /// A page of rows. The answer is `{"rows":[[KEY,VERSION],..],"more":BOOL}`.
    Range {
        /// The collection.
        collection: String,
        /// The lower bound, and whether it is included.
        from: Option<(Json, bool)>,
        /// The upper bound, and whether it is included.
        to: Option<(Json, bool)>,
        /// Whether the page begins at the upper bound.
        #[serde(default)]
        reverse: bool,
        /// The maximum number of rows.
        limit: usize,
    },
    /// A collection. The answer is `[LENGTH,NEXT_NUMBER]`.
    Len(String),
    /// A timer's name. The answer is its due time, or `null`.
    Timer(String),
    /// A page of timers, the earliest first. The answer is `[[NAME,DUE],..]`.
    Timers {
        /// The last item of the previous page.
        after: Option<(String, u64)>,
        /// The maximum number of timers.
        limit: usize,
    },
}

/// A change or an effect of a command. It counts only if the call ends with [`Ending::Done`].
#[derive(Debug, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Action {
    /// Appends a row to a list.
    Push(String, Json),
    /// Sets the row of a key.
    Put(String, Json, Json),
    /// Removes the row of a key.
    Remove(String, Json),
    /// Removes a list's items with lower numbers than this one.
    Trim(String, u64),
    /// Removes a list's oldest items until this many are left.
    KeepLast(String, u64),
    /// Removes all rows of a collection.
    Clear(String),
    /// Sets a timer.
    Timer {
        /// The timer's name.
        name: String,
        /// The times at which the timer fires.
        when: When,
        /// Whether an existing timer with the same times stays due when it was.
        #[serde(default)]
        declared: bool,
        /// The method that the timer runs.
        call: OwnCall,
    },
    /// Cancels a timer.
    Cancel(String),
    /// Calls another agent.
    Send(Box<SendAction>),
    /// Delivers a payload to a sink.
    Deliver {
        /// The sink's name.
        sink: String,
        /// The payload, if it is text.
        text: Option<String>,
        /// The payload, if it is binary.
        base64: Option<String>,
    },
    /// Runs a task.
    Run(Json),
    /// Sends a message to the agent's listeners.
    Tell(Json),
    /// Ends the agent.
    End,
    /// Ends the agent, and deletes its history, messages and remembered replies.
    Erase,
    /// Deletes the same data, but the agent stays.
    Forget,
}

/// The times of a timer.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum When {
    /// Once, after a delay.
    After(u64),
    /// Once, at a time.
    At(u64),
    /// After each period.
    Every(u64),
    /// At a first time, and then after each period.
    EveryFrom(u64, u64),
    /// A cron expression, and its time zone.
    Cron(String, String),
}

/// A command for an agent in any language.
#[derive(Debug, Deserialize)]
pub struct SendAction {
    /// The target's quota, or `None` for the sender's.
    pub quota: Option<String>,
    /// The target's module.
    pub module: String,
    /// The target's key.
    pub key: String,
    /// The command, as an HTTP client would send it.
    pub command: Json,
    /// The version in which the command is written, if the runner knows the module.
    pub version: Option<u32>,
    /// Whether the command is limited to an agent that exists.
    #[serde(default)]
    pub if_exists: bool,
    /// Whether the command commits together with the method.
    #[serde(default)]
    pub atomic: bool,
    /// The method that runs after a success.
    pub then: Option<OwnCall>,
    /// The method that runs after a failure.
    pub or_else: Option<OwnCall>,
}

/// A later call of one of the agent's own methods.
#[derive(Debug, Deserialize)]
pub struct OwnCall {
    /// The method's name.
    pub method: String,
    /// The arguments that are known already, as an object.
    pub arguments: Json,
    /// The argument that gets the reply, or the reason of the failure.
    pub into: Option<String>,
    /// The version in which the arguments are written.
    pub version: Option<u32>,
}

/// The result of a call.
#[derive(Debug)]
pub enum Ending {
    /// The code has succeeded.
    Done(Done),
    /// The method has refused the call with this JSON.
    Refused(Vec<u8>),
    /// The arguments are invalid.
    Invalid(String),
    /// The code has raised an exception.
    Failed(String),
    /// The data has a version that this program cannot handle.
    Unable(String),
}

/// The result of a successful call.
#[derive(Debug)]
pub struct Done {
    /// The actions since the last read.
    pub actions: Vec<Action>,
    /// The new state as JSON, or `None` if the state is unchanged.
    pub state: Option<Vec<u8>>,
    /// The version in which the new state is written.
    pub version: Option<u32>,
    /// The field or collection that needs this version, if the call has asked for an older one.
    pub newer_item: Option<String>,
    /// The results of [`Call::indexes`], from the state as it is stored. They are missing if an index needs rows.
    pub indexes: Option<Vec<IndexResult>>,
    /// The returned value, as JSON.
    pub value: Vec<u8>,
}

/// The result of one index for one agent.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum IndexResult {
    /// The members of each value.
    Values(Vec<Vec<Json>>),
    /// The reason why the index cannot be computed.
    Failed(String),
}

/// A line from a runner.
#[derive(Debug)]
pub(crate) enum Message {
    Read(Vec<Action>, Read),
    Finished(Finished),
}

/// An ending, with the parts that only the pool needs.
#[derive(Debug)]
pub(crate) struct Finished {
    pub(crate) ending: Ending,
    pub(crate) processor_time: Duration,
    pub(crate) traceback: String,
}

/// The first part of a [`Message`].
#[derive(Default, Deserialize)]
#[serde(default)]
struct Head {
    read: Option<Read>,
    end: Option<String>,
    number: u64,
    actions: Vec<Action>,
    version: Option<u32>,
    newer_item: Option<String>,
    indexes: Option<Vec<IndexResult>>,
    cpu_us: u64,
    message: String,
    traceback: String,
}

impl Call<'_> {
    /// Names the called code for the log and the health, as in `chat.say`.
    pub(crate) fn name(&self) -> String {
        let code = match self.kind {
            CallKind::Command | CallKind::Query => self.method,
            CallKind::Index => "<indexes>",
            CallKind::Convert => "<conversion>",
        };
        format!("{}.{code}", self.id.module())
    }

    /// Replaces `line` with this call.
    pub(crate) fn write(&self, number: u64, line: &mut Vec<u8>) -> Result<(), HandlerError> {
        line.clear();
        self.write_head(number, line).map_err(|error| HandlerError::Failed(error.to_string()))?;
        for part in [self.state.unwrap_or(b"null"), self.arguments] {
            line.push(b'\t');
            let start = line.len();
            line.extend_from_slice(part);
            replace_separators(&mut line[start..]);
        }
        end_line(line, "the state and the arguments", "keep large data in a `List` or `Map`")
    }

    fn write_head(&self, number: u64, line: &mut Vec<u8>) -> io::Result<()> {
        let kind = match self.kind {
            CallKind::Command => "command",
            CallKind::Query => "query",
            CallKind::Index => "index",
            CallKind::Convert => "convert",
        };
        write!(line, r#"{{"number":{number},"kind":"{kind}""#)?;
        write_text(line, r#","module":"#, self.id.module())?;
        write_text(line, r#","method":"#, self.method)?;
        write_text(line, r#","id":"#, self.id.as_stored())?;
        write!(line, r#","now":{},"caller":"#, self.now)?;
        write_caller(line, self.caller)?;
        write!(line, r#","state_version":{},"version":{}"#, self.state_version, self.version)?;
        if let Some(key) = self.timer_key {
            write!(line, r#","timer_key":"{key}""#)?;
        }
        if self.indexes > 0 {
            write!(line, r#","indexes":{}"#, self.indexes)?;
        }
        if let Some(floors) = self.floors.filter(|floors| !floors.is_empty()) {
            line.extend_from_slice(br#","floors":"#);
            serde_json::to_writer(&mut *line, floors)?;
        }
        line.extend_from_slice(br#","rows":{"#);
        for (position, (name, length, next)) in self.rows.iter().enumerate() {
            write_text(line, if position == 0 { "" } else { "," }, name)?;
            write!(line, ":[{length},{next}]")?;
        }
        line.write_all(b"}}")
    }
}

fn write_caller(line: &mut Vec<u8>, caller: &Caller) -> io::Result<()> {
    match caller {
        Caller::Agent(id) => write_text(line, r#"{"agent":"#, id.as_stored())?,
        Caller::Sink(name) => write_text(line, r#"{"sink":"#, name)?,
        Caller::User { subject } => write_text(line, r#"{"user":"#, subject)?,
        Caller::Client { name, role } => {
            line.extend_from_slice(br#"{"client":{"name":"#);
            serde_json::to_writer(&mut *line, name)?;
            write!(line, r#","role":"{role}"}}"#)?;
        }
        Caller::Program => return line.write_all(br#""program""#),
        _ => return line.write_all(br#""unknown""#),
    }
    line.write_all(b"}")
}

/// Appends `prefix` unchanged, and `text` as a JSON string.
fn write_text(line: &mut Vec<u8>, prefix: &str, text: &str) -> io::Result<()> {
    line.extend_from_slice(prefix.as_bytes());
    Ok(serde_json::to_writer(line, text)?)
}

/// Replaces `line` with the host's answer to a read.
pub(crate) fn write_answer(
    host: &mut dyn Host,
    actions: Vec<Action>,
    read: Read,
    line: &mut Vec<u8>,
) -> Result<(), HandlerError> {
    line.clear();
    line.extend_from_slice(br#"{"ok":"#);
    let mut answer = Answer { head: std::mem::take(line), rows: Vec::new() };
    host.read(actions, read, &mut answer)?;
    *line = answer.head;
    line.push(b'}');
    replace_separators(line);
    line.extend_from_slice(&answer.rows);
    end_line(line, "the rows of one read", "read fewer rows at a time")
}

/// Replaces `line` with the answer to a failed read.
pub(crate) fn write_abort(error: &HandlerError, line: &mut Vec<u8>) {
    let reason = serde_json::Value::String(cut(error.to_string(), MAX_FAILURE_CHARS));
    *line = format!("{{\"abort\":{reason}}}\n").into_bytes();
}

/// In valid JSON, tabs and line breaks are only spacing.
fn replace_separators(json: &mut [u8]) {
    for byte in json {
        *byte = if matches!(*byte, b'\t' | b'\n') { b' ' } else { *byte };
    }
}

fn end_line(line: &mut Vec<u8>, content: &str, remedy: &str) -> Result<(), HandlerError> {
    if line.len() > MAX_LINE_BYTES {
        return Err(HandlerError::Failed(format!(
            "{content} have {} bytes, and a runner accepts at most {MAX_LINE_BYTES}: {remedy}",
            line.len()
        )));
    }
    line.push(b'\n');
    Ok(())
}

impl Message {
    /// Parses a line that has arrived during the call with this number.
    pub(crate) fn parse(line: &[u8], number: u64) -> Result<Self, String> {
        let mut parts = std::str::from_utf8(line).map_err(|error| error.to_string())?.splitn(3, '\t');
        let head: Head = serde_json::from_str(parts.next().unwrap_or_default())
            .map_err(|error| cut(error.to_string(), MAX_FAILURE_CHARS))?;
        if let Some(read) = head.read {
            return Ok(Self::Read(head.actions, read));
        }
        if head.number != number {
            return Err(format!(
                "it ends call {} during call {number}: a process that a method forks must exit in that method",
                head.number
            ));
        }
        let state = checked_json(parts.next(), "state")?;
        let value = checked_json(parts.next(), "value")?.unwrap_or_else(|| b"null".to_vec());
        let message = cut(head.message, MAX_FAILURE_CHARS);
        let newer_item = head.newer_item.map(|item| cut(item, MAX_FAILURE_CHARS));
        let ending = match head.end.as_deref() {
            Some("done") => {
                let Head { actions, version, indexes, .. } = head;
                Ending::Done(Done { actions, state, version, newer_item, indexes, value })
            }
            Some("refused") => Ending::Refused(value),
            Some("invalid") => Ending::Invalid(message),
            Some("failed") => Ending::Failed(message),
            Some("unable") => Ending::Unable(message),
            _ => return Err("it is neither a read nor a known ending".to_owned()),
        };
        let traceback = cut(head.traceback, MAX_TRACEBACK_CHARS);
        Ok(Self::Finished(Finished { ending, processor_time: Duration::from_micros(head.cpu_us), traceback }))
    }
}

/// Returns `None` for a missing or empty part.
fn checked_json(part: Option<&str>, name: &str) -> Result<Option<Vec<u8>>, String> {
    let Some(part) = part.filter(|part| !part.is_empty()) else { return Ok(None) };
    let json: &RawValue = serde_json::from_str(part).map_err(|error| format!("its {name} is not JSON: {error}"))?;
    Ok(Some(json.get().as_bytes().to_vec()))
}

/// Shortens a text in the middle, because the end of a failure names the user's line.
fn cut(mut text: String, max_chars: usize) -> String {
    let start = text.char_indices().nth(max_chars / 2).map(|(offset, _)| offset);
    let end = text.char_indices().nth_back(max_chars / 2 - 1).map(|(offset, _)| offset);
    if let Some((start, end)) = start.zip(end).filter(|(start, end)| start < end) {
        text.replace_range(start..end, "…");
    }
    text
}

#[cfg(test)]
mod tests {
    use dist_agent_core::Role;
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn no_text_of_a_caller_adds_a_part_or_a_line() {
        let (id, floors) = (AgentId::of("acme", "chat", "a\"b").unwrap(), BTreeMap::from([("stock".to_owned(), 2)]));
        for (caller, shown) in [
            (Caller::User { subject: "a\t\n".to_owned() }, json!({"user": "a\t\n"})),
            (Caller::Client { name: None, role: Role::Admin }, json!({"client": {"name": null, "role": "admin"}})),
            (Caller::Agent(id.clone()), json!({"agent": "acme/chat/a\"b"})),
            (Caller::Sink("mail".to_owned()), json!({"sink": "mail"})),
            (Caller::Program, json!("program")),
            (Caller::Unknown, json!("unknown")),
        ] {
            let call = Call {
                kind: CallKind::Command,
                id: &id,
                method: "say",
                now: 5,
                timer_key: None,
                indexes: 0,
                caller: &caller,
                rows: &[("lines", 1, 7), ("tags", 2, 0)],
                state: None,
                state_version: 1,
                version: 2,
                floors: Some(&floors),
                arguments: b"{\n\t}",
            };
            let mut line = Vec::new();
            call.write(9, &mut line).unwrap();
            let (head, rest) = std::str::from_utf8(&line).unwrap().split_once('\t').unwrap();
            let expected = json!({
                "number": 9, "kind": "command", "module": "chat", "method": "say", "id": "acme/chat/a\"b", "now": 5,
                "caller": shown, "state_version": 1, "version": 2, "floors": {"stock": 2},
                "rows": {"lines": [1, 7], "tags": [2, 0]},
            });
            assert_eq!((serde_json::from_str::<Value>(head).unwrap(), rest), (expected, "null\t{  }\n"));
        }
    }

    #[test]
    fn a_row_keeps_its_digits_and_its_order() {
        let row = r#"[1,{"b":123456789012345678901234567890,"a":1.0}]"#;
        let line = format!(r#"{{"end":"done","number":1,"actions":[{{"push":["lines",{row}]}},"end"],"new":1}}"#);
        let Ok(Message::Finished(Finished { ending: Ending::Done(done), .. })) = Message::parse(line.as_bytes(), 1)
        else {
            panic!("{line} was not accepted");
        };
        assert!(matches!(&done.actions[..], [Action::Push(_, pushed), Action::End] if pushed.get() == row));
        assert_eq!((done.state, done.value), (None, b"null".to_vec()));
    }

    #[test]
    fn each_row_of_an_answer_is_one_part() {
        let mut answer = Answer { head: Vec::new(), rows: Vec::new() };
        answer.add_row("[1,\t\n2]");
        answer.add_row("3");
        assert_eq!(answer.rows, b"\t[1,  2]\t3");
    }

    #[test]
    fn a_damaged_ending_is_rejected() {
        for (head, rest, expected) in [
            (r#"{"end":"done","number":1}"#, "{\"a\":NaN}\t1", "its state is not JSON"),
            (r#"{"end":"done","number":1}"#, "{}\t1\t2", "its value is not JSON"),
            (r#"{"end":"done","number":2}"#, "", "call 2 during call 1"),
            (r#"{"end":"done","number":1,"actions":["fly"]}"#, "", "unknown variant"),
            (r#"{"end":"maybe","number":1}"#, "", "known ending"),
        ] {
            let error = Message::parse(format!("{head}\t{rest}").as_bytes(), 1).unwrap_err();
            assert!(error.contains(expected), "{error}");
        }
    }

    #[test]
    fn a_long_text_keeps_both_ends() {
        assert_eq!(["", "äöüß", "äöxüß"].map(|text| cut(text.to_owned(), 4)), ["", "äöüß", "äö…üß"]);
    }
}
