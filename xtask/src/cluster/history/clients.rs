//! Clients that share registers, counters and keys, and record their calls and the answers.
//!
//! Half of the clients use idempotency keys, and retry a command until its outcome is known. The other clients send
//! each command only once.

use std::{
    collections::BTreeMap,
    sync::atomic::{AtomicBool, AtomicU64, Ordering},
    time::{Duration, Instant},
};

use serde_json::{Value, json};

use super::{
    super::{
        client::{Client, Kind as ProblemKind, Problem, Request, Response},
        command::Plant,
        random::Random,
        signals,
    },
    KEYSPACE, QUOTA,
    operation::{Answer, Call, Operation, State},
};

/// After this many operations, the clients move on to a new object. The histories are so short because the second
/// checker's cost grows with the square of their length.
const OPERATIONS_PER_OBJECT: u64 = 128;
/// To test the linearizability check, the clients can insert errors into their records on purpose (`Plant`). On
/// average, they falsify one in `PLANT_ONE_IN` suitable operations. For example, only reads are suitable for the error
/// "stale read".
const PLANT_ONE_IN: u64 = 4;

/// The kind of an object.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// An agent that holds a value.
    Register,
    /// An agent that counts.
    Counter,
    /// A key in a keyspace.
    Key,
}

pub const KINDS: [Kind; 3] = [Kind::Register, Kind::Counter, Kind::Key];

/// The recorded operations on each object. `unexpected` lists the answers that a correct node could never have given.
#[derive(Debug, Default)]
pub struct Recorded {
    pub histories: BTreeMap<String, Vec<Operation>>,
    pub unexpected: Vec<String>,
}

/// A client that records its operations. Clients with the same `team` share their objects.
pub struct Recorder<'a> {
    pub client: &'a Client,
    /// The flag that stops the client. It also cancels the retries of an unanswered request.
    pub stop: &'a AtomicBool,
    pub start: Instant,
    pub time: Duration,
    pub plant: Option<Plant>,
    pub random: Random,
    pub team: usize,
    /// For each team, the number of operations that its clients have started.
    pub started: &'a [AtomicU64],
    /// The number of answers that all clients have got.
    pub answered: &'a AtomicU64,
    pub number: usize,
    /// A random id of this recording. It keeps object names and idempotency keys distinct from those of other
    /// recordings.
    pub run: u64,
    pub serial: u64,
    pub known: BTreeMap<String, Known>,
    pub recorded: Recorded,
}

/// The state of an object, as far as a client knows it.
#[derive(Debug, Clone, Default)]
pub struct Known {
    /// The last known value of the object. For a key, `etag` is the version of this value.
    state: State,
    etag: Option<String>,
    /// The value that the object had before `state`. It is used to simulate a stale read.
    outdated: State,
}

/// The result of a request.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Outcome {
    Answer(Answer),
    /// The request may or may not have taken effect.
    Unknown,
    NotHappened,
    Unexpected(String),
}

impl Recorder<'_> {
    /// Sends random operations until `stop` is set or `time` has passed.
    pub fn run(mut self) -> Recorded {
        let is_over = || self.stop.load(Ordering::SeqCst) || signals::interrupted();
        while !is_over() && self.start.elapsed() < self.time {
            let turn = self.started[self.team].fetch_add(1, Ordering::Relaxed) / OPERATIONS_PER_OBJECT;
            let kind = KINDS[self.team % KINDS.len()];
            let object = format!("{kind:?}-{}-{turn}", self.team).to_lowercase();
            let call = self.choose(kind, &object);
            self.operate(kind, &object, call);
        }
        self.recorded
    }

    /// Reads each of these objects once. Stops at the first read that gets no answer.
    pub fn read_all(mut self, objects: impl Iterator<Item = String>) -> Recorded {
        for (count, object) in objects.enumerate() {
            let kind = KINDS.into_iter().find(|kind| object.starts_with(&format!("{kind:?}").to_lowercase()));
            kind.into_iter().for_each(|kind| self.operate(kind, &object, Call::Read));
            if self.recorded.histories.len() <= count {
                self.recorded.unexpected.push(format!("the final read of {object} got no answer"));
                break;
            }
        }
        self.recorded
    }

    fn choose(&mut self, kind: Kind, object: &str) -> Call {
        // Every write uses a unique value, so that each read shows which write it saw.
        self.serial += 1;
        let value = Some(self.serial * 1_000 + self.number as u64 + 1);
        let known = self.known.get(object).cloned().unwrap_or_default();
        match (kind, self.random.below(8)) {
            (_, 0..3) => Call::Read,
            (Kind::Counter, _) => Call::Add,
            (_, 3 | 4) => Call::Set(value),
            (_, 5) => Call::Set(None),
            (Kind::Key, _) if known.etag.is_none() => Call::Swap { from: None, to: value },
            _ => Call::Swap { from: known.state, to: value },
        }
    }

    fn operate(&mut self, kind: Kind, object: &str, call: Call) {
        let is_planted = self.plant.is_some() && self.random.below(PLANT_ONE_IN) == 0;
        if is_planted && self.plant == Some(Plant::RanTwice) && call == Call::Add {
            // Simulate a command that runs twice: send it an extra time, but record it only once.
            let invoked = self.now();
            if let (Outcome::Unknown, _) = self.send(kind, object, call) {
                return self.record(object, call, invoked, None);
            }
        }
        let invoked = self.now();
        let (outcome, etag) = match (call, self.plant) {
            (Call::Set(Some(_)), Some(Plant::LostWrite)) if is_planted => (Outcome::Answer(Answer::Done), None),
            _ => self.send(kind, object, call),
        };
        let returned = self.now();
        match outcome {
            Outcome::Answer(mut answer) => {
                if is_planted && self.plant == Some(Plant::StaleRead) && call == Call::Read {
                    let outdated = self.known.get(object).and_then(|known| known.outdated);
                    answer = outdated.map_or(answer, |outdated| Answer::Value(Some(outdated)));
                    return self.record(object, call, invoked, Some((returned, answer)));
                }
                self.learn(object, call, answer, etag);
                self.record(object, call, invoked, Some((returned, answer)));
            }
            Outcome::Unknown if call != Call::Read => self.record(object, call, invoked, None),
            Outcome::Unknown | Outcome::NotHappened => {}
            Outcome::Unexpected(answer) => {
                self.recorded.unexpected.push(format!("{object}: {call:?} got the answer {answer}"));
            }
        }
    }

    fn now(&self) -> u64 {
        self.start.elapsed().as_micros().try_into().unwrap_or(u64::MAX)
    }

    fn record(&mut self, object: &str, call: Call, invoked: u64, returned: Option<(u64, Answer)>) {
        self.answered.fetch_add(returned.is_some().into(), Ordering::Relaxed);
        let operation = Operation { client: self.number, call, invoked, returned };
        self.recorded.histories.entry(object.to_owned()).or_default().push(operation);
    }

    fn learn(&mut self, object: &str, call: Call, answer: Answer, etag: Option<String>) {
        let known = self.known.entry(object.to_owned()).or_default();
        let state = match (call, answer) {
            (Call::Set(value), _) | (Call::Swap { to: value, .. }, Answer::Swapped(true)) => value,
            (Call::Read | Call::Add, Answer::Value(state)) => state,
            _ => return,
        };
        if state != known.state && known.state.is_some() {
            known.outdated = known.state;
        }
        (known.state, known.etag) = (state, etag);
    }

    /// Sends a request. Returns the result, and the value's ETag if the response has one.
    fn send(&mut self, kind: Kind, object: &str, call: Call) -> (Outcome, Option<String>) {
        // Add the recording's id to the name, so that objects of earlier recordings are not reused.
        let (path, body) = request_parts(kind, &format!("{object}-{:x}", self.run), call);
        let mut request = match (kind, call) {
            (Kind::Key, Call::Read) => Request::get(path),
            (Kind::Key, Call::Set(None)) => Request::delete(path),
            (Kind::Key, _) => Request::put(path, &body),
            (_, Call::Read) => Request::query(path, &body),
            _ => Request::post(path, &body),
        };
        if let (Kind::Key, Call::Swap { from, .. }) = (kind, call) {
            let known = self.known.get(object).and_then(|known| known.etag.clone()).filter(|_| from.is_some());
            let (name, tag) = known.map_or(("If-None-Match", "*".into()), |etag| ("If-Match", etag));
            request = request.with(name, tag);
        }
        if call != Call::Read && self.number.is_multiple_of(2) {
            self.serial += 1;
            request = request.run_once_short_lived(format!("_history-{:x}-{}:{}", self.run, self.number, self.serial));
        }
        let sent = self.client.send(&request, || self.stop.load(Ordering::SeqCst));
        let etag = sent.as_ref().ok().and_then(Response::etag);
        (outcome_of(kind, call, sent), etag)
    }
}

/// Returns the path and the body of a request.
fn request_parts(kind: Kind, object: &str, call: Call) -> (String, Vec<u8>) {
    let module = match kind {
        Kind::Register => "register",
        Kind::Counter => "counter",
        Kind::Key => {
            let value = match call {
                Call::Set(value) | Call::Swap { to: value, .. } => value,
                Call::Read | Call::Add => None,
            };
            return (
                format!("/v1/kv/{KEYSPACE}/{object}"),
                value.map(|value| value.to_string()).unwrap_or_default().into(),
            );
        }
    };
    let body = match call {
        Call::Read => json!("get"),
        Call::Set(None) => json!("clear"),
        Call::Set(value) => json!({ "set": value }),
        Call::Swap { from, to } => json!({ "cas": [from, to] }),
        Call::Add => json!({ "add": 1 }),
    };
    let verb = if call == Call::Read { "query" } else { "command" };
    (format!("/v1/agents/{QUOTA}/{module}/{object}/{verb}"), body.to_string().into())
}

fn outcome_of(kind: Kind, call: Call, sent: Result<Response, Problem>) -> Outcome {
    match sent {
        Ok(response) => {
            read_answer(kind, call, &response).map_or_else(|| Outcome::Unexpected(response.text()), Outcome::Answer)
        }
        Err(problem) => match (problem.kind, call, &*problem.code) {
            // With `ReplyLost`, the command ran, but its reply is no longer available. This also counts as an unknown
            // outcome, because the returned value is unknown.
            (ProblemKind::Unknown | ProblemKind::ReplyLost, ..) => Outcome::Unknown,
            (ProblemKind::NotHappened, ..) => Outcome::NotHappened,
            (_, Call::Read, "agent_not_found" | "key_not_found") => Outcome::Answer(Answer::Value(None)),
            (_, Call::Swap { .. }, "precondition_failed") => Outcome::Answer(Answer::Swapped(false)),
            _ => Outcome::Unexpected(problem.to_string()),
        },
    }
}

/// Parses the response to a successful request. Returns `None` if the body is invalid.
fn read_answer(kind: Kind, call: Call, response: &Response) -> Option<Answer> {
    if kind == Kind::Key {
        return Some(match call {
            Call::Read => Answer::Value(Some(response.text().parse().ok()?)),
            Call::Swap { .. } => Answer::Swapped(true),
            Call::Set(_) | Call::Add => Answer::Done,
        });
    }
    let body = response.json().ok()?;
    let number = |value: &Value| if value.is_null() { Some(None) } else { value.as_u64().map(Some) };
    Some(match call {
        Call::Read => Answer::Value(Some(body["answer"].as_u64()?)),
        Call::Set(None) => Answer::Done,
        Call::Set(_) => Answer::Value(number(body.get("reply")?)?),
        Call::Add => Answer::Value(Some(body["reply"].as_u64()?)),
        Call::Swap { .. } => Answer::Swapped(body["reply"].as_bool()?),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_response_is_classified_as_an_outcome() {
        let done = |body: &str| Ok(Response { status: 200, body: body.into(), ..Response::default() });
        let failed = |meaning, code: &str| Err(Problem::new(meaning, "n1", code, "as the test says".into()));
        let refused = |code: &str| failed(ProblemKind::Refused, code);
        let (set, swap) = (Call::Set(Some(2)), Call::Swap { from: Some(1), to: Some(2) });
        let is = Outcome::Answer;
        let rows = [
            (Kind::Register, Call::Read, done(r#"{"answer":7}"#), is(Answer::Value(Some(7)))),
            (Kind::Register, Call::Read, refused("agent_not_found"), is(Answer::Value(None))),
            (Kind::Register, set, done(r#"{"reply":null}"#), is(Answer::Value(None))),
            (Kind::Register, set, done(r#"{"reply":1}"#), is(Answer::Value(Some(1)))),
            (Kind::Register, Call::Set(None), done(r#"{"reply":null}"#), is(Answer::Done)),
            (Kind::Register, swap, done(r#"{"reply":false}"#), is(Answer::Swapped(false))),
            (Kind::Register, swap, failed(ProblemKind::ReplyLost, "already_done"), Outcome::Unknown),
            (Kind::Counter, Call::Add, done(r#"{"reply":3}"#), is(Answer::Value(Some(3)))),
            (Kind::Counter, Call::Add, failed(ProblemKind::Unknown, "unknown_outcome"), Outcome::Unknown),
            (Kind::Counter, Call::Add, failed(ProblemKind::NotHappened, "no_leader"), Outcome::NotHappened),
            (Kind::Key, Call::Read, done("12"), is(Answer::Value(Some(12)))),
            (Kind::Key, Call::Read, refused("key_not_found"), is(Answer::Value(None))),
            (Kind::Key, swap, done(""), is(Answer::Swapped(true))),
            (Kind::Key, swap, refused("precondition_failed"), is(Answer::Swapped(false))),
        ];
        for (kind, call, outcome, expected) in rows {
            assert_eq!(outcome_of(kind, call, outcome.clone()), expected, "{kind:?} {call:?} {outcome:?}");
        }
        for (kind, call, outcome) in [
            (Kind::Key, Call::Read, done("not of ours")),
            (Kind::Key, set, refused("key_not_found")),
            (Kind::Register, set, done(r#"{"answer":7}"#)),
            (Kind::Counter, Call::Add, done(r#"{"reply":null}"#)),
        ] {
            assert!(matches!(outcome_of(kind, call, outcome), Outcome::Unexpected(_)), "{kind:?} {call:?}");
        }
    }
}
