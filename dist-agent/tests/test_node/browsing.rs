//! A node for the tests of the web page's table. Its tickets have many kinds of fields. Its notes hide their states.

#[dist_agent::agent("ticket")]
mod ticket {
    use dist_agent::{AgentId, LogTime};

    pub struct Ticket {
        subject: String,
        status: Status,
        opened: LogTime,
        customer: AgentId,
        cents: u64,
        assignee: Option<String>,
        tags: Vec<String>,
        address: Address,
        is_urgent: bool,
    }

    pub enum Status {
        Open,
        Closed,
    }

    pub struct Address {
        pub city: String,
    }

    impl Ticket {
        /// Creates the ticket with the given fields.
        pub fn import(ticket: Ticket) -> Self {
            ticket
        }

        /// The tickets from each city, the oldest first.
        #[index]
        fn by_city(&self) -> (String, LogTime) {
            (self.address.city.clone(), self.opened)
        }
    }
}

#[dist_agent::agent("note")]
mod note {
    pub struct Note {
        text: String,
    }

    impl Note {
        /// Creates the note.
        pub fn create(text: String) -> Self {
            Self { text }
        }

        /// Panics with this message.
        pub fn crash(&mut self, message: String) {
            panic!("{message}");
        }

        /// Returns the text.
        pub fn read(&self) -> String {
            self.text.clone()
        }
    }
}

pub fn main() -> std::process::ExitCode {
    let node = dist_agent::Node::builder().built_in_modules().agent::<note::Note>();
    node.agent::<ticket::Ticket>().show_state::<ticket::Ticket>().main()
}
