//! An assistant: each agent is one session with a language model. It remembers the conversation (the *talk*), calls the
//! model and a tool, and waits up to a week for a person's approval. `docs/assistant.md` explains it.
//!
//! ```text
//! cargo run -p dist-agent --features node --example assistant -- dev
//! > command default assistant ann {"say": "book a table"}
//! > command default assistant ann {"approve": {"call": 1}}
//! > query default assistant ann null
//! ```

mod stand_ins;

use std::process::ExitCode;

use dist_agent::{Agent, AgentId, Caller, Effect, Moment, Node, OnTick, Outcome, Tells, messages, versions};

/// A request for approval is withdrawn after this many ticks. A tick is one second by default.
const APPROVAL_TICKS: u64 = 7 * 86_400;
/// If the model or the tool has not answered after this many ticks, the session stops waiting, and accepts the person's
/// next message.
const ANSWER_TICKS: u64 = 3_600;
/// The maximum length of a text. A longer text is refused if it comes from a person, and truncated if it comes from the
/// model or the tool.
const MAX_TEXT_CHARS: usize = 8_000;
/// The maximum size of the talk as JSON. If the talk grows larger, its older half is forgotten.
const MAX_TALK_BYTES: usize = 128 << 10;

messages! {
    #[derive(Default)]
    struct Assistant { talk: Vec<Entry>, tool_calls: u64 }

    /// One step of the talk. The last entry shows what the session waits for.
    enum Entry {
        Person(String),
        Model(String),
        Proposed { call: u64, action: String },
        Approved { call: u64, by: String },
        Denied { call: u64, by: String },
        Withdrawn { call: u64 },
        Tool(String),
        Unanswered,
    }

    enum Command {
        Say(String),
        Approve { call: u64 },
        Deny { call: u64 },
        ModelAnswered(String),
        ModelProposed(String),
        ToolAnswered(String),
    }
}

impl Tells for Assistant {
    type Message = Entry;
}

impl Agent for Assistant {
    versions!();
    const MODULE: &'static str = "assistant";
    type Command = Command;
    type Reply = Result<(), String>;
    type Query = ();
    type Answer = Vec<Entry>;

    /// A client cannot fake an answer, and the model cannot approve its own proposal.
    fn allows(caller: &Caller, command: &Command) -> bool {
        let is_sink = |name: &str| matches!(caller, Caller::Sink(sink) if sink == name);
        match command {
            Command::ModelAnswered(_) | Command::ModelProposed(_) => is_sink("model"),
            Command::ToolAnswered(_) => is_sink("tool"),
            Command::Say(_) | Command::Approve { .. } | Command::Deny { .. } => matches!(caller, Caller::Client { .. }),
        }
    }

    fn handle_command_from(caller: &Caller, _: Moment, _: &AgentId, state: Option<&Self>, command: Command) -> Step {
        let mut session = state.cloned().unwrap_or_default();
        let by = caller.client_name().unwrap_or("anonymous").to_owned();
        let cut = |text: String| text.chars().take(MAX_TEXT_CHARS).collect();
        let refuse = |reason: String| Outcome::keep(Err(reason));
        match (command, session.talk.last().cloned()) {
            (Command::Say(text), _) if !(1..=MAX_TEXT_CHARS).contains(&text.trim().chars().count()) => {
                refuse(format!("the text has {} characters: send 1 to {MAX_TEXT_CHARS}", text.trim().chars().count()))
            }
            (Command::Say(_), Some(Entry::Proposed { call, .. })) => {
                refuse(format!("approve or deny call {call} first"))
            }
            (Command::Say(_), Some(Entry::Person(_) | Entry::Approved { .. } | Entry::Tool(_))) => {
                refuse("the assistant is still working: wait for its answer".to_owned())
            }
            (Command::Say(text), _) => session.ask_model(Entry::Person(text.trim().to_owned())),
            (Command::ModelAnswered(text), _) => session.add(Entry::Model(cut(text)), Ok(())),
            (Command::ModelProposed(action), _) => {
                session.tool_calls += 1;
                let proposed = Entry::Proposed { call: session.tool_calls, action: cut(action) };
                session.add(proposed, Ok(())).on_tick(OnTick::Timeout { ticks: APPROVAL_TICKS })
            }
            (Command::Approve { call }, Some(Entry::Proposed { call: open, action })) if call == open => {
                session.call("tool", json(&action), Entry::Approved { call, by })
            }
            (Command::Deny { call }, Some(Entry::Proposed { call: open, .. })) if call == open => {
                session.add(Entry::Denied { call, by }, Ok(()))
            }
            (Command::Approve { call } | Command::Deny { call }, _) => {
                refuse(format!("call {call} is not waiting for approval: query the talk, and read its last entry"))
            }
            (Command::ToolAnswered(text), _) => session.ask_model(Entry::Tool(cut(text))),
        }
    }

    fn handle_timeout(&self, _: &AgentId) -> Outcome<Self, ()> {
        match self.talk.last() {
            Some(&Entry::Proposed { call, .. }) => self.clone().add(Entry::Withdrawn { call }, ()),
            _ => self.clone().add(Entry::Unanswered, ()),
        }
    }

    fn handle_query(&self, _: &AgentId, (): ()) -> Vec<Entry> {
        self.talk.clone()
    }
}

type Step = Outcome<Assistant, Result<(), String>>;

impl Assistant {
    /// Stores an entry, sends it to the listeners, and stops the timer.
    fn add<R>(mut self, entry: Entry, reply: R) -> Outcome<Self, R> {
        self.talk.push(entry.clone());
        while json(&self.talk).len() > MAX_TALK_BYTES {
            self.talk.drain(..self.talk.len() / 2);
        }
        Outcome::set(self, reply).tell(entry).on_tick(OnTick::None)
    }

    /// Adds an entry, and sends the talk with that entry to the model.
    fn ask_model(self, entry: Entry) -> Step {
        let question = json(&[self.talk.as_slice(), std::slice::from_ref(&entry)].concat());
        self.call("model", question, entry)
    }

    /// Adds an entry, calls a sink, and sets the timer for the sink's answer.
    fn call(self, sink: &str, payload: Vec<u8>, entry: Entry) -> Step {
        self.add(entry, Ok(())).effect(Effect::deliver(sink, payload)).on_tick(OnTick::Timeout { ticks: ANSWER_TICKS })
    }
}

fn json(value: &impl serde::Serialize) -> Vec<u8> {
    serde_json::to_vec(value).expect("texts and entries can always be written as JSON")
}

fn main() -> ExitCode {
    stand_ins::add_to(Node::builder().agent::<Assistant>().listeners::<Assistant>()).main()
}

#[cfg(test)]
mod tests;
