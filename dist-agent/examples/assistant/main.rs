//! An assistant: each agent is one session with a language model. It remembers the conversation (the *talk*), calls the
//! model and a tool, and waits up to a week for a person's approval. `dist-agent/examples/assistant/README.md` explains it.
//!
//! ```text
//! cargo run -p dist-agent --features node --example assistant -- dev
//! > command default assistant ann {"say": {"text": "book a table"}}
//! > command default assistant ann {"approve": {"call": 1}}
//! > query default assistant ann {"talk": {"from": 0}}
//! ```

mod stand_ins;

use std::process::ExitCode;

use dist_agent::Node;

use self::session::Assistant;

#[dist_agent::agent("assistant", tells = Entry)]
mod session {
    use std::time::Duration;

    use dist_agent::{Agent, Caller, Context, List};
    use serde_json::{Value, json};

    /// A request for approval is withdrawn after this time.
    const APPROVAL_TIME: Duration = Duration::from_secs(7 * 86_400);
    /// If the model or the tool has not answered after this time, the session accepts the person's next message.
    const ANSWER_TIME: Duration = Duration::from_secs(3_600);
    /// A longer text is refused if it comes from a person, and truncated if it comes from the model or the tool.
    pub const MAX_TEXT_CHARS: usize = 8_000;
    const PAGE_ENTRIES: usize = 50;

    #[derive(Default)]
    pub struct Assistant {
        talk: List<Entry>,
        tool_calls: u64,
    }

    /// One step of the talk. The last entry shows what the session waits for.
    pub enum Entry {
        Person(String),
        Model(String),
        Proposed { call: u64, action: String },
        Approved { call: u64, by: String },
        Denied { call: u64, by: String },
        Withdrawn { call: u64 },
        Tool(String),
        Unanswered,
    }

    impl Assistant {
        /// Adds the person's message, and asks the model.
        pub fn say(&mut self, cx: &mut Context<Self>, text: String) -> Result<(), String> {
            let length = text.trim().chars().count();
            if !(1..=MAX_TEXT_CHARS).contains(&length) {
                return Err(format!("the text has {length} characters: send 1 to {MAX_TEXT_CHARS}"));
            }
            match self.talk.last() {
                Some(Entry::Proposed { call, .. }) => Err(format!("approve or deny call {call} first")),
                Some(Entry::Person(_) | Entry::Approved { .. } | Entry::Tool(_)) => {
                    Err("the assistant is still working: wait for its answer".to_owned())
                }
                _ => {
                    self.ask_model(cx, Entry::Person(text.trim().to_owned()));
                    Ok(())
                }
            }
        }

        /// Lets the tool carry out a proposal.
        pub fn approve(&mut self, cx: &mut Context<Self>, call: u64) -> Result<(), String> {
            let action = self.proposal(call)?;
            self.add(cx, Entry::Approved { call, by: name(cx.caller()) });
            ask(cx, "tool", json!(action));
            Ok(())
        }

        /// Rejects a proposal.
        pub fn deny(&mut self, cx: &mut Context<Self>, call: u64) -> Result<(), String> {
            self.proposal(call)?;
            self.add(cx, Entry::Denied { call, by: name(cx.caller()) });
            Ok(())
        }

        /// Returns up to 50 entries, beginning with the number `from`. The first entry has the number 0.
        pub fn talk(&self, from: u64) -> Vec<Entry> {
            self.talk.range(from..).take(PAGE_ENTRIES).map(|(_, entry)| entry).collect()
        }

        #[internal]
        pub fn model_answered(&mut self, cx: &mut Context<Self>, text: String) {
            self.add(cx, Entry::Model(cut(&text)));
        }

        #[internal]
        pub fn model_proposed(&mut self, cx: &mut Context<Self>, action: String) {
            self.tool_calls += 1;
            self.add(cx, Entry::Proposed { call: self.tool_calls, action: cut(&action) });
            cx.timer("waiting").after(APPROVAL_TIME).add(Entry::Withdrawn { call: self.tool_calls });
        }

        #[internal]
        pub fn tool_answered(&mut self, cx: &mut Context<Self>, text: String) {
            self.ask_model(cx, Entry::Tool(cut(&text)));
        }

        /// Stores an entry, sends it to the listeners, and stops waiting.
        #[internal]
        pub fn add(&mut self, cx: &mut Context<Self>, entry: Entry) {
            self.talk.push(entry.clone());
            cx.tell(entry);
            cx.timer("waiting").cancel();
        }

        /// The talk may be too long for a delivery. So the sink gets its length, and reads the entries in pages.
        fn ask_model(&mut self, cx: &mut Context<Self>, entry: Entry) {
            self.add(cx, entry);
            ask(cx, "model", json!(self.talk.len()));
        }

        fn proposal(&self, call: u64) -> Result<String, String> {
            match self.talk.last() {
                Some(Entry::Proposed { call: open, action }) if open == call => Ok(action),
                _ => Err(format!("call {call} is not waiting for approval: query the talk, and read its last entry")),
            }
        }
    }

    impl Agent for Assistant {
        /// One sink cannot answer for the other, and the model cannot approve its own proposal.
        fn allows(caller: &Caller, command: &AssistantCommand) -> bool {
            let Caller::Sink(sink) = caller else { return true };
            match command {
                AssistantCommand::ModelAnswered { .. } | AssistantCommand::ModelProposed { .. } => sink == "model",
                AssistantCommand::ToolAnswered { .. } => sink == "tool",
                _ => false,
            }
        }
    }

    fn ask(cx: &mut Context<Assistant>, sink: &str, payload: Value) {
        cx.deliver(sink, payload.to_string());
        cx.timer("waiting").after(ANSWER_TIME).add(Entry::Unanswered);
    }

    fn name(caller: &Caller) -> String {
        caller.client_name().unwrap_or("anonymous").to_owned()
    }

    fn cut(text: &str) -> String {
        text.chars().take(MAX_TEXT_CHARS).collect()
    }
}

fn main() -> ExitCode {
    stand_ins::add_to(Node::builder().agent::<Assistant>().listeners::<Assistant>()).main()
}

#[cfg(test)]
mod tests;
