//! A call of a task, as it is stored: the payload of a delivery to the task's sink.

use dist_agent_core::Failure;
use dist_agent_core::selecting::Shape;
use dist_agent_core::stored::state::StoredState;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

use crate::fields::masked;
use crate::stored::{self, INSTANCE, Invocation, JSON_FORM, REASON, REPLY, STREAM};

/// A task with its arguments, and the agent's methods that get its result.
#[derive(Debug, Serialize, Deserialize)]
pub struct TaskCall {
    /// The name of the task, and of its sink.
    pub task: String,
    /// A JSON object with the arguments by name.
    pub arguments: Box<RawValue>,
    then: Option<Continuation>,
    or_else: Option<Continuation>,
    /// The [`INSTANCE`] of the agent that has started the task.
    #[serde(default)]
    instance: u64,
    /// The version of the module in which the task's arguments are written. It is missing for version 1, and in the
    /// calls of earlier releases.
    #[serde(skip_serializing_if = "Option::is_none")]
    version: Option<u32>,
}

#[derive(Debug, Serialize, Deserialize)]
struct Continuation {
    method: String,
    arguments: Box<RawValue>,
    /// The further argument that gets the result or the reason.
    into: Option<String>,
    /// The version of the module in which the arguments are written.
    version: Option<u32>,
}

/// Returns the sink and the payload for a runner's action `run`. A continuation without a version gets `version`.
pub fn delivery(run: &str, version: u32, instance: u64) -> Result<(String, Vec<u8>), String> {
    let mut call = TaskCall { instance, version: (version > 1).then_some(version), ..TaskCall::parse(run.as_bytes())? };
    for continuation in call.then.iter_mut().chain(&mut call.or_else) {
        continuation.version = continuation.version.or(Some(version));
    }
    let payload = serde_json::to_vec(&call).map_err(|error| error.to_string())?;
    Ok((call.task, payload))
}

impl TaskCall {
    /// Reads the payload of a delivery.
    pub fn parse(payload: &[u8]) -> Result<Self, String> {
        serde_json::from_slice(payload)
            .map_err(|error| format!("the delivery is not a call of a task ({error}): start tasks with `cx.run`"))
    }

    /// Masks the secrets in all arguments. `task` has the types of the task's own, and `method` returns a method's.
    pub(crate) fn mask<'a>(&mut self, task: &[Shape], method: impl Fn(&str) -> &'a [Shape]) {
        let mask = |arguments: &mut Box<RawValue>, shapes: &[Shape], version: Option<u32>| {
            let json = masked(shapes, arguments.get(), version.unwrap_or(1)).into_owned();
            *arguments = RawValue::from_string(json).unwrap_or_default();
        };
        mask(&mut self.arguments, task, self.version);
        for next in self.then.iter_mut().chain(&mut self.or_else) {
            mask(&mut next.arguments, method(&next.method), next.version);
        }
    }

    /// Returns the command that passes a result to the agent, with the command's version. Returns `None` for a success
    /// without `then`. A failure without `or_else` is an error, whose text is the reason for a dead letter.
    pub fn answer(&self, result: Result<&str, Failure<String>>) -> Result<Option<(u32, Vec<u8>)>, String> {
        let continuation = match (&result, &self.then, &self.or_else) {
            (Ok(_), None, _) => return Ok(None),
            (Err(failure), _, None) => return Err(describe(failure)),
            (Ok(_), Some(continuation), _) | (Err(_), _, Some(continuation)) => continuation,
        };
        let mut command = Invocation::new(continuation.method.clone(), continuation.arguments.get())?;
        if let Some(argument) = &continuation.into {
            command.await_result(if result.is_ok() { REPLY } else { REASON }, argument)?;
        }
        match result {
            Ok(reply) => command.insert_reply(reply)?,
            Err(reason) => _ = command.insert_reason(reason),
        }
        Ok(Some((continuation.version.unwrap_or(1), self.encode(command)?)))
    }

    /// Whether a `then` has a parameter for the task's result.
    pub(crate) fn takes_result(&self) -> bool {
        self.then.as_ref().is_some_and(|then| then.into.is_some())
    }

    /// The oldest version of the module that the arguments of the task or of a continuation may have.
    pub(crate) fn oldest_version(&self) -> u32 {
        let continuations = self.then.iter().chain(&self.or_else);
        continuations.map(|continuation| continuation.version).fold(self.version, Option::min).unwrap_or(1)
    }

    /// Whether an agent with this stored state has started the task.
    pub fn belongs_to(&self, state: &[u8]) -> bool {
        stored::instance(StoredState { version: 1, form: JSON_FORM, bytes: state }) == Some(self.instance)
    }

    /// Returns the last bytes of each state that the task [belongs to](Self::belongs_to).
    pub(crate) fn owner_suffix(&self) -> Vec<u8> {
        stored::write_state(b"", &[], Some(self.instance)).into_owned()
    }

    /// Encodes a command or query of the running task.
    pub fn request(&self, json: &str) -> Result<Vec<u8>, String> {
        self.encode(Invocation::parse(json.as_bytes())?)
    }

    /// Returns the command that sends a message, which is a JSON object, to the agent's listeners.
    pub fn stream(&self, message: &str) -> Result<Vec<u8>, String> {
        self.encode(Invocation::new(STREAM.to_owned(), message)?)
    }

    fn encode(&self, mut call: Invocation) -> Result<Vec<u8>, String> {
        let instance = serde_json::value::to_raw_value(&self.instance).map_err(|error| error.to_string())?;
        call.arguments.push((INSTANCE.to_owned(), instance));
        Ok(call.to_bytes())
    }
}

fn describe(failure: &Failure<String>) -> String {
    match failure {
        Failure::Other(text) => text.clone(),
        Failure::Refused(refusal) => format!("the task has refused: {refusal}"),
        other => format!("{other:?}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A stored form: later releases must read these bytes.
    const STORED: &str = concat!(
        r#"{"task":"ask","arguments":{"text":"hi"},"#,
        r#""then":{"method":"answered","arguments":{"turn":1},"into":"reply","version":2},"#,
        r#""or_else":{"method":"failed","arguments":{},"into":"why","version":1},"instance":9}"#,
    );

    fn answer(result: Result<&str, Failure<String>>) -> String {
        let (version, command) = TaskCall::parse(STORED.as_bytes()).unwrap().answer(result).unwrap().unwrap();
        format!("{version} {}", String::from_utf8(command).unwrap())
    }

    #[test]
    fn a_continuation_is_stored_with_its_version() {
        let run = STORED.replace(r#","version":2"#, "").replace(r#","instance":9"#, "");
        let stored = STORED.replace(":9}", r#":9,"version":2}"#);
        assert_eq!(delivery(&run, 2, 9), Ok(("ask".to_owned(), stored.as_bytes().to_vec())));
        let oldest = |stored: &str| TaskCall::parse(stored.as_bytes()).unwrap().oldest_version();
        let raised = |stored: &str| stored.replace(r#""version":1"#, r#""version":3"#);
        assert_eq!([oldest(&stored), oldest(&raised(&stored)), oldest(&raised(STORED))], [1, 2, 1]);
    }

    #[test]
    fn a_result_or_reason_becomes_an_argument() {
        assert_eq!(answer(Ok("[7]")), r#"2 {"answered":{"turn":1,"reply":[7],"$instance":9}}"#);
        assert_eq!(
            answer(Err(Failure::Refused("7".to_owned()))),
            r#"1 {"failed":{"why":{"refused":7},"$instance":9}}"#
        );
        assert_eq!(
            answer(Err(Failure::Other("\"".to_owned()))),
            r#"1 {"failed":{"why":{"other":"\""},"$instance":9}}"#
        );
    }

    #[test]
    fn a_task_reaches_only_the_instance_that_has_started_it() {
        let command = TaskCall::parse(STORED.as_bytes()).unwrap().stream("{}").unwrap();
        for (text, is_reached) in [("{}#9", true), ("{}\ta#9", true), ("{}\ta9", false), ("{}#8", false), ("{}", false)]
        {
            let state = StoredState { version: 1, form: stored::JSON_FORM, bytes: text.as_bytes() };
            assert_eq!(stored::state(state).unwrap(), "{}");
            assert_eq!(state.bytes.ends_with(&TaskCall::parse(STORED.as_bytes()).unwrap().owner_suffix()), is_reached);
            assert_eq!(Invocation::parse(&command).unwrap().take_instance(Some(state)), is_reached, "{text}");
        }
    }

    #[test]
    fn without_continuations_only_a_failure_is_kept() {
        let call = TaskCall::parse(br#"{"task":"ask","arguments":{}}"#).unwrap();
        assert_eq!(call.answer(Ok("7")), Ok(None));
        assert!(!call.takes_result());
        assert_eq!(call.answer(Err(Failure::Other("down".to_owned()))), Err("down".to_owned()));
    }
}
