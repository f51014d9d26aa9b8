//! A support desk in one program. Customers use the desk's own public routes. The staff use `/v1` with their tokens.
//! A queue assigns each ticket, and mails are stored in the keyspace `mails`.
//!
//! ```text
//! printf '[[client]]\nname = "ann"\nrole = "write"\ntoken = "the-token-of-ann"\n' > staff.toml; chmod 600 staff.toml
//! cargo run -p dist-agent --features node --example support_desk -- node --name n1 --memory --tokens staff.toml
//!
//! ID=$(curl --json '{"email": "eve@example.org", "text": "It is broken"}' localhost:8101/tickets)
//! curl -d 'It is still broken' localhost:8101/tickets/$ID
//! curl --oauth2-bearer the-token-of-ann -d '"close"' localhost:8101/v1/agents/default/ticket/$ID/command
//! curl localhost:8101/tickets/$ID
//! curl --oauth2-bearer the-token-of-ann localhost:8101/v1/kv/mails
//! ```

use std::error::Error;
use std::process::ExitCode;
use std::time::{Duration, SystemTime};

use dist_agent::axum::extract::{DefaultBodyLimit, Path, State};
use dist_agent::axum::{Json, Router, routing::get, routing::post};
use dist_agent::{Agent, AgentError, AgentId, Agents, Caller, Delivery, Effect, Moment, Node, NodeHandle};
use dist_agent::{NotDelivered, Outcome, Role, SinkAnswer, errors::KeysError, messages, versions};

messages! {
    struct Ticket { email: String, lines: Vec<String>, assignee: Option<String>, closed_by: Option<String> }
    struct NewTicket { email: String, text: String }
    enum TicketCommand { Open(NewTicket), Comment(String), Assign(String), Close }

    struct Queue { assigned: u64 }
}

const DESK: &str = "default";
const STAFF: [&str; 2] = ["ann", "bob"];
const MAX_LINES: usize = 100;
const MAX_BODY_BYTES: usize = 10_000;

impl Agent for Ticket {
    versions!();
    const MODULE: &'static str = "ticket";
    type Command = TicketCommand;
    type Reply = bool;
    type Query = ();
    type Answer = Self;

    fn allows(caller: &Caller, command: &TicketCommand) -> bool {
        match command {
            TicketCommand::Open(_) | TicketCommand::Comment(_) => *caller == Caller::Program,
            TicketCommand::Assign(_) => matches!(caller, Caller::Agent(_)),
            TicketCommand::Close => matches!(caller, Caller::Client { name: Some(_), role } if *role >= Role::Write),
        }
    }

    /// Replies with `false` if the ticket does not exist, is closed, or has no room for a comment.
    fn handle_command_from(
        caller: &Caller,
        _: Moment,
        id: &AgentId,
        state: Option<&Self>,
        command: TicketCommand,
    ) -> Outcome<Self, bool> {
        let (ticket, effect) = match (state.cloned(), command) {
            (None, TicketCommand::Open(NewTicket { email, text })) => {
                let ticket = Self { email, lines: vec![text], assignee: None, closed_by: None };
                (ticket, Effect::command::<Queue>(DESK, "main", &id.key().to_owned()))
            }
            (Some(mut ticket @ Self { closed_by: None, .. }), command) => {
                let news = match command {
                    TicketCommand::Open(_) => return Outcome::keep(false),
                    TicketCommand::Comment(_) if ticket.lines.len() >= MAX_LINES => return Outcome::keep(false),
                    TicketCommand::Comment(text) => {
                        ticket.lines.push(text);
                        "has a new comment".to_owned()
                    }
                    TicketCommand::Assign(name) => format!("is assigned to {}", ticket.assignee.insert(name)),
                    TicketCommand::Close => {
                        let name = caller.client_name().unwrap_or_default().to_owned();
                        format!("was closed by {}", ticket.closed_by.insert(name))
                    }
                };
                let mail = format!("To {:?}: ticket {} {news}", ticket.email, id.key());
                (ticket, Effect::deliver("mail", mail))
            }
            _ => return Outcome::keep(false),
        };
        Outcome::set(ticket, true).effect(effect)
    }

    fn handle_query(&self, _: &AgentId, (): ()) -> Self {
        self.clone()
    }
}

/// Assigns tickets to the staff in turn. Its command is the key of a ticket.
impl Agent for Queue {
    versions!();
    const MODULE: &'static str = "queue";
    type Command = String;
    type Reply = ();
    type Query = ();
    type Answer = u64;

    fn allows(caller: &Caller, _: &String) -> bool {
        matches!(caller, Caller::Agent(_))
    }

    fn handle_command(_: &AgentId, state: Option<&Self>, ticket: String) -> Outcome<Self, ()> {
        let assigned = state.map_or(0, |queue| queue.assigned);
        let assign = TicketCommand::Assign(STAFF[assigned as usize % STAFF.len()].to_owned());
        Outcome::set(Self { assigned: assigned + 1 }, ()).effect(Effect::command::<Ticket>(DESK, &ticket, &assign))
    }

    fn handle_query(&self, _: &AgentId, (): ()) -> u64 {
        self.assigned
    }
}

/// Returns the id of the new ticket. The id cannot be guessed, so it is also the customer's password for this ticket.
async fn open(State(agents): State<Agents>, Json(new): Json<NewTicket>) -> Result<String, AgentError> {
    let id = format!("{:032x}", rand::random::<u128>());
    agents.agent::<Ticket>(DESK, &id)?.command(TicketCommand::Open(new)).await?;
    Ok(id)
}

async fn comment(State(agents): State<Agents>, Path(id): Path<String>, text: String) -> Result<Json<bool>, AgentError> {
    Ok(Json(agents.agent::<Ticket>(DESK, &id)?.command(TicketCommand::Comment(text)).await?))
}

async fn read(State(agents): State<Agents>, Path(id): Path<String>) -> Result<Json<Ticket>, AgentError> {
    Ok(Json(agents.agent::<Ticket>(DESK, &id)?.query(()).await?))
}

/// A repeated delivery has the same id, so each mail is stored once.
async fn mail(agents: Agents, delivery: Delivery) -> Result<SinkAnswer, NotDelivered> {
    let stored = async { agents.keys("mails")?.put(&delivery.id, delivery.payload).await };
    stored.await.map(|_| SinkAnswer::done()).map_err(|error| NotDelivered::Later(error.to_string()))
}

/// Stores today's report for the manager, unless another node has already stored it.
async fn report(agents: &Agents) -> Result<(), Box<dyn Error + Send + Sync>> {
    let mails = agents.keys("mails")?;
    mails.create().await?;
    let assigned = match agents.agent::<Queue>(DESK, "main")?.query(()).await {
        Err(AgentError::AgentNotFound { .. }) => 0,
        assigned => assigned?,
    };
    let day = SystemTime::UNIX_EPOCH.elapsed()?.as_secs() / 86_400;
    match mails.put(&format!("report-{day}"), format!("{assigned} tickets so far")).if_absent().await {
        Ok(_) | Err(KeysError::ConditionFailed { .. }) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

async fn report_daily(node: NodeHandle) -> Result<(), Box<dyn Error + Send + Sync>> {
    loop {
        let failed = report(node.agents()).await.inspect_err(|error| eprintln!("no report yet: {error}")).is_err();
        let pause = Duration::from_secs(if failed { 1 } else { 600 });
        if tokio::time::timeout(pause, node.stopping()).await.is_ok() {
            return Ok(());
        }
    }
}

fn main() -> ExitCode {
    let routes = Router::new().route("/tickets", post(open)).route("/tickets/{id}", get(read).post(comment));
    let routes = routes.layer(DefaultBodyLimit::max(MAX_BODY_BYTES));
    let node = Node::builder().agent::<Ticket>().agent::<Queue>().sink_fn("mail", Duration::from_secs(10), mail);
    node.router(|node| routes.with_state(node.agents().clone())).run(report_daily).main()
}
