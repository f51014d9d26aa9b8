//! A chat for browsers, with rooms and private messages. `dist-agent/examples/chat/README.md` explains it.
//!
//! ```text
//! cargo run -p dist-agent --features node --example chat -- dev
//! ```
//!
//! Then open <http://127.0.0.1:8101/chat>, and the same page on the ports 8102 and 8103.

use std::{process::ExitCode, time::Duration};

use dist_agent::Node;
use dist_agent::axum::Router;
use dist_agent::axum::http::header::{CONTENT_SECURITY_POLICY, CONTENT_TYPE};
use dist_agent::axum::routing::get;

use self::{person::Person, room::Room};

const MAX_NAME_CHARS: usize = 32;
const MAX_TEXT_CHARS: usize = 1_000;
/// Rooms and people end after this time without a command.
const MAX_IDLE: Duration = Duration::from_secs(30 * 86_400);

#[dist_agent::agent("room", tells = Line)]
mod room {
    use dist_agent::{Context, List};

    #[derive(Default)]
    pub struct Room {
        lines: List<Line>,
    }

    pub struct Line {
        pub number: u64,
        pub from: String,
        pub text: String,
    }

    impl Room {
        /// Adds a line, and returns its number.
        pub fn say(&mut self, cx: &mut Context<Self>, from: String, text: String) -> Result<u64, String> {
            super::check(&from, &text)?;
            let line = Line { number: self.lines.next_number(), from, text };
            cx.tell(line.clone());
            cx.timer("idle").after(super::MAX_IDLE).close();
            Ok(self.lines.push(line))
        }

        /// Returns up to 100 lines, the newest first. For the next page, pass the last number.
        pub fn history(&self, before: Option<u64>) -> Vec<Line> {
            self.lines.range(..before.unwrap_or(u64::MAX)).rev().take(100).map(|(_, line)| line).collect()
        }

        #[internal]
        pub fn close(&mut self, cx: &mut Context<Self>) {
            cx.end();
        }
    }
}

#[dist_agent::agent("person", tells = Whispered)]
mod person {
    use dist_agent::Context;

    /// An agent for one person, whose name is the agent's key. Each browser tab that the person has open listens to
    /// this agent, through any node.
    #[derive(Default)]
    pub struct Person {
        has_entered: bool,
    }

    pub struct Whispered {
        pub from: String,
        pub to: String,
        pub text: String,
    }

    impl Person {
        /// Lets the person receive private messages.
        pub fn enter(&mut self, cx: &mut Context<Self>) {
            self.has_entered = true;
            cx.timer("idle").after(super::MAX_IDLE).leave();
        }

        /// Shows a private message to this person, and to its sender.
        pub fn whisper(&mut self, cx: &mut Context<Self>, from: String, text: String) -> Result<(), String> {
            if !self.has_entered {
                return Err(format!("nobody is called {}: check the name", cx.id().key()));
            }
            super::check(&from, &text)?;
            let message = Whispered { from, to: cx.id().key().to_owned(), text };
            if message.from != message.to {
                cx.to::<Person>(&message.from).show(message.clone());
            }
            self.show(cx, message);
            Ok(())
        }

        #[internal]
        pub fn show(&mut self, cx: &mut Context<Self>, message: Whispered) {
            cx.tell(message);
            cx.timer("idle").after(super::MAX_IDLE).leave();
        }

        #[internal]
        pub fn leave(&mut self, cx: &mut Context<Self>) {
            cx.end();
        }
    }
}

fn check(name: &str, text: &str) -> Result<(), String> {
    for (what, given, max) in [("name", name, MAX_NAME_CHARS), ("text", text, MAX_TEXT_CHARS)] {
        let length = given.chars().count();
        if !(1..=max).contains(&length) {
            return Err(format!("the {what} has {length} characters: send 1 to {max}"));
        }
    }
    Ok(())
}

/// Serves the page. The page uses the node's own routes under `/v1` to send and to listen.
fn page() -> Router {
    let file = |content_type: &'static str, content: &'static str| {
        let policy = "default-src 'self'; style-src 'unsafe-inline'; frame-ancestors 'none'";
        get(move || async move { ([(CONTENT_TYPE, content_type), (CONTENT_SECURITY_POLICY, policy)], content) })
    };
    Router::new()
        .route("/chat", file("text/html; charset=utf-8", include_str!("chat.html")))
        .route("/chat.js", file("text/javascript; charset=utf-8", include_str!("chat.js")))
}

fn main() -> ExitCode {
    let node = Node::builder().agent::<Room>().listeners::<Room>().agent::<Person>().listeners::<Person>();
    node.public_router(|_| page()).main()
}

#[cfg(test)]
mod tests {
    use dist_agent::{Caller, Role, testing::TestAgents};

    use super::*;

    #[test]
    fn a_room_numbers_its_lines_and_refuses_empty_and_long_ones() {
        let agents = TestAgents::new().with::<Room>();
        let lobby = agents.get::<Room>("default", "lobby");
        let say = |from: &str, text: &str| lobby.say(from.into(), text.into());
        assert_eq!(say("", "hi"), Ok(Err("the name has 0 characters: send 1 to 32".into())));
        assert_eq!(say("ann", &"ü".repeat(1_001)), Ok(Err("the text has 1001 characters: send 1 to 1000".into())));
        assert_eq!(say("ann", "hi"), Ok(Ok(0)));
        let lines = vec![room::Line { number: 0, from: "ann".into(), text: "hi".into() }];
        assert_eq!(lobby.take_told(), lines);
        assert_eq!(lobby.history(None), Ok(lines));
        agents.pass(MAX_IDLE);
        assert!(lobby.state().is_none());
    }

    #[test]
    fn a_private_message_reaches_its_recipient_and_its_sender_once() {
        let agents = TestAgents::new().with::<Person>();
        let [ann, bob] = ["ann", "bob"].map(|name| agents.get::<Person>("default", name));
        let to = |name: &str| person::Whispered { from: "ann".into(), to: name.into(), text: "psst".into() };
        assert_eq!(ann.enter(), Ok(()));
        assert_eq!(bob.whisper("ann".into(), "psst".into()), Ok(Err("nobody is called bob: check the name".into())));
        assert_eq!(bob.enter(), Ok(()));
        assert_eq!(
            (bob.whisper("ann".into(), "psst".into()), ann.whisper("ann".into(), "psst".into())),
            (Ok(Ok(())), Ok(Ok(())))
        );
        assert_eq!((bob.take_told(), ann.take_told()), (vec![to("bob")], vec![to("bob"), to("ann")]));
        let client = Caller::Client { name: None, role: Role::Admin };
        assert!(
            ann.command_from(client, person::PersonCommand::Show { message: to("eve") }).unwrap_err().is_forbidden()
        );
    }
}
