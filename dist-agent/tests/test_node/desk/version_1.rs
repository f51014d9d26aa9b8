//! Version 1 of the support desk's ticket agent.

use dist_agent::{Agent, AgentId, Outcome, messages, versions};

messages! {
    #[derive(Default)]
    pub struct Ticket {
        title: String,
        lines: Vec<String>,
    }

    pub enum TicketCommand {
        Open { title: String },
        Say { text: String },
    }
}

impl Agent for Ticket {
    versions!();
    const MODULE: &'static str = "ticket";
    type Command = TicketCommand;
    type Reply = u64;
    type Query = ();
    type Answer = Ticket;

    /// Replies with the number of lines in the ticket.
    fn handle_command(_: &AgentId, state: Option<&Self>, command: TicketCommand) -> Outcome<Self, u64> {
        let mut ticket = state.cloned().unwrap_or_default();
        match command {
            TicketCommand::Open { title } => ticket.title = title,
            TicketCommand::Say { text } => ticket.lines.push(text),
        }
        let lines = ticket.lines.len() as u64;
        Outcome::set(ticket, lines)
    }

    fn handle_query(&self, _: &AgentId, (): ()) -> Ticket {
        self.clone()
    }
}
