//! A chat for browsers, with rooms and private messages. `docs/chat.md` explains it.
//!
//! ```text
//! cargo run -p dist-agent --features node --example chat -- dev
//! ```
//!
//! Then open <http://127.0.0.1:8101/chat>, and the same page on the ports 8102 and 8103.

use std::process::ExitCode;

use dist_agent::axum::Router;
use dist_agent::axum::http::header::{CONTENT_SECURITY_POLICY, CONTENT_TYPE};
use dist_agent::axum::routing::get;
use dist_agent::{Agent, AgentId, Caller, Effect, Node, OnTick, Outcome, Tells, messages, versions};

const MAX_NAME_CHARS: usize = 32;
const MAX_TEXT_CHARS: usize = 1_000;
/// Rooms and people end after 30 days without a command. A tick is one second by default.
const END_WHEN_IDLE: OnTick = OnTick::Deactivate { ticks: 30 * 86_400 };

messages! {
    /// A room only counts its lines. Their text is stored in the messages that the agent keeps for its listeners.
    struct Room { lines: u64 }
    enum RoomCommand { Say { from: String, text: String } }
    struct Line { number: u64, from: String, text: String }
}

impl Tells for Room {
    type Message = Line;
}

impl Agent for Room {
    versions!();
    const MODULE: &'static str = "room";
    type Command = RoomCommand;
    /// The number of the new line, or the reason for a refusal.
    type Reply = Result<u64, String>;
    type Query = ();
    /// The number of lines so far.
    type Answer = u64;

    fn handle_command(_: &AgentId, room: Option<&Self>, command: RoomCommand) -> Outcome<Self, Self::Reply> {
        let RoomCommand::Say { from, text } = command;
        if let Err(reason) = check(&from, &text) {
            return Outcome::keep(Err(reason));
        }
        let number = room.map_or(0, |room| room.lines) + 1;
        Outcome::set(Self { lines: number }, Ok(number)).tell(Line { number, from, text }).on_tick(END_WHEN_IDLE)
    }

    fn handle_query(&self, _: &AgentId, (): ()) -> u64 {
        self.lines
    }
}

messages! {
    /// An agent for one person, whose name is the agent's key. Each browser tab that the person has open listens to
    /// this agent, through any node.
    struct Person;
    enum PersonCommand { Enter, Whisper { from: String, text: String }, CopyToSender(Whispered) }
    struct Whispered { from: String, to: String, text: String }
}

impl Tells for Person {
    type Message = Whispered;
}

impl Agent for Person {
    versions!();
    const MODULE: &'static str = "person";
    type Command = PersonCommand;
    type Reply = Result<(), String>;
    type Query = ();
    type Answer = ();

    fn allows(caller: &Caller, command: &PersonCommand) -> bool {
        matches!(caller, Caller::Agent(_)) || !matches!(command, PersonCommand::CopyToSender(_))
    }

    fn handle_command(id: &AgentId, person: Option<&Self>, command: PersonCommand) -> Outcome<Self, Self::Reply> {
        match command {
            PersonCommand::Enter => Outcome::set(Self, Ok(())).on_tick(END_WHEN_IDLE),
            _ if person.is_none() => Outcome::keep(Err(format!("nobody is called {}: check the name", id.key()))),
            PersonCommand::Whisper { from, text } => {
                if let Err(reason) = check(&from, &text) {
                    return Outcome::keep(Err(reason));
                }
                let message = Whispered { from: from.clone(), to: id.key().to_owned(), text };
                let copy = Effect::command::<Self>(id.quota(), &from, &PersonCommand::CopyToSender(message.clone()));
                let outcome = Outcome::keep(Ok(())).tell(message);
                if from == id.key() { outcome } else { outcome.effect(copy) }
            }
            PersonCommand::CopyToSender(message) => Outcome::keep(Ok(())).tell(message),
        }
    }

    fn handle_query(&self, _: &AgentId, (): ()) {}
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
    node.router(|_| page()).main()
}

#[cfg(test)]
mod tests {
    use dist_agent::testing::TestAgents;

    use super::*;

    #[test]
    fn a_room_numbers_its_lines_and_refuses_empty_and_long_ones() {
        let agents = TestAgents::new().with::<Room>();
        let lobby = agents.agent::<Room>("default", "lobby");
        let say = |from: &str, text: &str| lobby.command(RoomCommand::Say { from: from.into(), text: text.into() });
        assert_eq!(say("", "hi"), Ok(Err("the name has 0 characters: send 1 to 32".into())));
        assert_eq!(say("ann", &"ü".repeat(1_001)), Ok(Err("the text has 1001 characters: send 1 to 1000".into())));
        assert_eq!(say("ann", "hi"), Ok(Ok(1)));
        assert_eq!(lobby.take_told(), [Line { number: 1, from: "ann".into(), text: "hi".into() }]);
    }

    #[test]
    fn a_private_message_reaches_its_recipient_and_its_sender_once() {
        let agents = TestAgents::new().with::<Person>();
        let [ann, bob] = ["ann", "bob"].map(|name| agents.agent::<Person>("default", name));
        let whisper = PersonCommand::Whisper { from: "ann".into(), text: "psst".into() };
        let to = |name: &str| Whispered { from: "ann".into(), to: name.into(), text: "psst".into() };
        assert_eq!(ann.command(PersonCommand::Enter), Ok(Ok(())));
        assert_eq!(bob.command(whisper.clone()), Ok(Err("nobody is called bob: check the name".into())));
        assert_eq!(bob.command(PersonCommand::Enter), Ok(Ok(())));
        assert_eq!((bob.command(whisper.clone()), ann.command(whisper)), (Ok(Ok(())), Ok(Ok(()))));
        assert_eq!((bob.take_told(), ann.take_told()), (vec![to("bob")], vec![to("bob"), to("ann")]));
        assert!(ann.command(PersonCommand::CopyToSender(to("eve"))).unwrap_err().is_forbidden());
    }
}
