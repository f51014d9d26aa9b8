//! A support desk in one program. Customers use the desk's own public routes. The staff use `/v1` with their tokens.
//! A queue assigns each ticket, and mails are stored in the keyspace `mails`.

use std::error::Error;
use std::process::ExitCode;
use std::time::{Duration, SystemTime};

use dist_agent::axum::extract::{DefaultBodyLimit, Path, State};
use dist_agent::axum::{Json, Router, http::StatusCode, response::IntoResponse, routing::get, routing::post};
use dist_agent::{AgentError, Agents, Delivery, Node, NodeHandle, NotDelivered, SinkAnswer, errors::KeysError};

use self::queue::Queue;
use self::ticket::{NewTicket, Ticket};

const DESK: &str = "default";
const MAX_BODY_BYTES: usize = 10_000;

#[dist_agent::agent("ticket")]
mod ticket {
    use dist_agent::{Agent, Caller, Context};

    const MAX_LINES: usize = 100;

    pub struct Ticket {
        email: String,
        lines: Vec<String>,
        assignee: Option<String>,
        closed_by: Option<String>,
    }

    pub struct NewTicket {
        email: String,
        text: String,
    }

    impl Ticket {
        #[internal]
        pub fn open(cx: &mut Context<Self>, new: NewTicket) -> Self {
            cx.to::<super::Queue>("main").next_assignee().then(|me| me.assign());
            Self { email: new.email, lines: vec![new.text], assignee: None, closed_by: None }
        }

        pub fn assign(&mut self, cx: &mut Context<Self>, #[reply] name: String) {
            self.mail(cx, &format!("is assigned to {name}"));
            self.assignee = Some(name);
        }

        #[internal]
        pub fn comment(&mut self, cx: &mut Context<Self>, text: String) -> Result<(), String> {
            if self.closed_by.is_some() || self.lines.len() >= MAX_LINES {
                return Err("the ticket is closed or full: open a new one".into());
            }
            self.lines.push(text);
            self.mail(cx, "has a new comment");
            Ok(())
        }

        /// Closes the ticket in the caller's name. Returns `false` if it was already closed.
        pub fn close(&mut self, cx: &mut Context<Self>) -> bool {
            let (None, Some(name)) = (&self.closed_by, cx.caller().client_name()) else { return false };
            self.closed_by = Some(name.to_owned());
            self.mail(cx, &format!("was closed by {name}"));
            true
        }

        /// Returns the whole ticket.
        pub fn read(&self) -> Ticket {
            self.clone()
        }

        fn mail(&self, cx: &mut Context<Self>, news: &str) {
            cx.deliver("mail", format!("To {:?}: ticket {} {news}", self.email, cx.id().key()));
        }
    }

    impl Agent for Ticket {
        /// Only the staff, who have names, may close a ticket.
        fn allows(caller: &Caller, command: &TicketCommand) -> bool {
            caller.client_name().is_some() || !matches!(command, TicketCommand::Close { .. })
        }
    }
}

#[dist_agent::agent("queue")]
mod queue {
    const STAFF: [&str; 2] = ["ann", "bob"];

    /// Assigns tickets to the staff in turn.
    #[derive(Default)]
    pub struct Queue {
        assigned: u64,
    }

    impl Queue {
        #[internal]
        pub fn next_assignee(&mut self) -> String {
            let name = STAFF[self.assigned as usize % STAFF.len()];
            self.assigned += 1;
            name.to_owned()
        }

        /// Returns the number of tickets so far.
        pub fn assigned(&self) -> u64 {
            self.assigned
        }
    }
}

/// Returns the id of the new ticket. The id cannot be guessed, so it is also the customer's password for this ticket.
async fn open(State(agents): State<Agents>, Json(new): Json<NewTicket>) -> Result<String, AgentError> {
    let id = format!("{:032x}", rand::random::<u128>());
    agents.get::<Ticket>(DESK, &id)?.open(new).await?;
    Ok(id)
}

async fn comment(
    State(agents): State<Agents>,
    Path(id): Path<String>,
    text: String,
) -> Result<impl IntoResponse, AgentError> {
    let added = agents.get::<Ticket>(DESK, &id)?.comment(text).await?;
    Ok(added.map_err(|reason| (StatusCode::CONFLICT, reason)))
}

async fn read(State(agents): State<Agents>, Path(id): Path<String>) -> Result<Json<Ticket>, AgentError> {
    Ok(Json(agents.get::<Ticket>(DESK, &id)?.read().await?))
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
    let assigned = match agents.get::<Queue>(DESK, "main")?.assigned().await {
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

pub fn main() -> ExitCode {
    let routes = Router::new().route("/tickets", post(open)).route("/tickets/{id}", get(read).post(comment));
    let routes = routes.layer(DefaultBodyLimit::max(MAX_BODY_BYTES));
    let node = Node::builder().agent::<Ticket>().agent::<Queue>().sink_fn("mail", Duration::from_secs(10), mail);
    node.public_router(|node| routes.with_state(node.agents().clone())).run(report_daily).main()
}
