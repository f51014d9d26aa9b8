//! The node that `cargo xtask chaos` runs. It has the built-in modules, the modules `account`, `ledger` and
//! `raffle`, and live workers that count requests.
//!
//! `POST /count/{mode}/{name}/{start}` adds 1 to the count of the worker `name`, in the registry with this `mode`
//! (`consistent` or `available`). If the name is free, the request first starts a worker whose count is `start`. The
//! answer's header `X-Counted` has the three numbers of [`Counted`].

mod ledger;
mod raffle;

use std::{
    process::ExitCode,
    sync::{Arc, OnceLock},
};

use dist_agent::{
    Node,
    axum::{
        Json, Router,
        extract::{Path, State},
        http::StatusCode,
        response::IntoResponse,
        routing::post,
    },
    fleet_workers::{Failure, Handoff, Inbox, Origin, Registry, Worker, WorkerContext, Workers},
    messages,
};
use serde_json::{Value, json};

use self::{ledger::Ledger, raffle::Raffle};

/// A worker that saves its count before each reply.
struct Counter {
    start: u64,
    count: u64,
    me: WorkerContext<Self>,
}

messages! {
    struct Counted {
        /// The count with which the worker started when its name was registered.
        start: u64,
        count: u64,
        /// The fencing token of the instance that replied.
        token: u64,
    }
}

impl Worker for Counter {
    const KIND: &'static str = "counter";
    type Args = u64;
    type Message = ();
    type Reply = Counted;
    type State = u64;

    async fn start(start: &u64, me: &WorkerContext<Self>) -> Result<Self, Failure> {
        Ok(Self { start: *start, count: *start, me: me.clone() })
    }

    async fn run(&mut self, inbox: &mut Inbox<Self>) -> Result<(), Failure> {
        self.me.save(&self.count).await?;
        while let Some(received) = inbox.recv().await {
            self.count += 1;
            self.me.save(&self.count).await?;
            received.reply(Counted { start: self.start, count: self.count, token: self.me.token() });
        }
        Ok(())
    }

    async fn begin_handoff(&mut self) -> Handoff<u64> {
        Handoff::Resume(self.count)
    }

    async fn resolve_conflict(&mut self, _: u64) {}

    async fn end_handoff(&mut self, count: u64, _: Origin) {
        self.count = count;
    }
}

struct Registries {
    consistent: Registry<Counter>,
    available: Registry<Counter>,
}

/// An error in the node's own format, so that the client knows whether the request may have run.
type Problem = (StatusCode, Json<Value>);

fn not_happened(error: impl ToString) -> Problem {
    (StatusCode::SERVICE_UNAVAILABLE, Json(json!({"error": "not_ready", "message": error.to_string()})))
}

fn unknown(error: impl ToString) -> Problem {
    (StatusCode::GATEWAY_TIMEOUT, Json(json!({"error": "unknown_outcome", "message": error.to_string()})))
}

async fn count(
    State(registries): State<Arc<OnceLock<Registries>>>,
    Path((mode, name, start)): Path<(String, String, u64)>,
) -> Result<impl IntoResponse, Problem> {
    let registries = registries.get().ok_or_else(|| not_happened("the registries are not open yet"))?;
    let registry = if mode == "consistent" { &registries.consistent } else { &registries.available };
    let worker = registry.get_or_register(&name, &start).await.map_err(not_happened)?;
    match worker.ask(()).await {
        Ok(Counted { start, count, token }) => {
            Ok((StatusCode::NO_CONTENT, [("x-counted", format!("{start} {count} {token}"))]))
        }
        Err(error) if error.is_not_happened() => Err(not_happened(error)),
        Err(error) => Err(unknown(error)),
    }
}

pub fn main() -> ExitCode {
    let registries = Arc::new(OnceLock::new());
    let routes = Router::new().route("/count/{mode}/{name}/{start}", post(count)).with_state(registries.clone());
    let node = Node::builder().built_in_modules().agent::<Raffle>().show_state::<Raffle>().router(|_| routes);
    let node = node.agent::<Ledger>().show_state::<Ledger>();
    let node = node.agent::<crate::trait_bank::Account>().workers(|node| async move {
        let (fleet, store) = (node.fleet(), node.state_store("counters")?);
        let workers = Workers::builder().fleet(fleet).kind::<Counter>().start().await?;
        let consistent = workers.registry(fleet, "consistent").consistent().state_store(store.clone()).await?;
        let available = workers.registry(fleet, "available").available().state_store(store).await?;
        registries.get_or_init(|| Registries { consistent, available });
        Ok(workers)
    });
    node.main()
}
