//! Version 2 of the support desk's ticket agent. It adds a priority, and the command `Escalate`.

use dist_agent::{Agent, AgentId, Outcome, messages, versions};

messages! {
    #[derive(Default)]
    pub struct Ticket {
        title: String,
        lines: Vec<String>,
        #[since(2)] priority: u8,
    }

    pub enum TicketCommand {
        Open { title: String },
        Say { text: String },
        #[since(2)] Escalate,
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
            TicketCommand::Escalate => ticket.priority += 1,
        }
        let lines = ticket.lines.len() as u64;
        Outcome::set(ticket, lines)
    }

    fn handle_query(&self, _: &AgentId, (): ()) -> Ticket {
        self.clone()
    }
}
