//! The code that a program adds to its node: async tasks, HTTP routes and value types. One of these tasks runs the
//! *live workers*, which are supervised async tasks that are not replicated.
//!
//! ```text
//!   start: agents --> routers are built --> the node serves --> tasks begin --> workers have started --> ready
//!   stop:  `NodeHandle::stopping` completes --> tasks end --> the node stops serving
//! ```

use std::error::Error;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use checked_locks::{Published, Subscription};
use dist_agent_auth::{Clients, SignError, UserGrant, sign};
use dist_agent_core::agent::module::panic_message;
use dist_agent_core::agents::Agents;
use dist_agent_core::blob::Blob;
use dist_agent_core::stored::message::AgentCell;
use dist_agent_monitor::serving::Serving;
use futures_util::FutureExt as _;
use raft_fleet::Fleet;
use raft_kv::{KeyedTypes, KeyedValue as _, Kv};
use rafted_value::routing::BoxFuture;
use tokio::sync::oneshot;
use tokio::task::JoinSet;

use super::NodeBuilder;
use super::http::own_routes;

/// How long a stopping node waits for the code of [`NodeBuilder::run`].
pub(super) const RUN_STOP_TIMEOUT: Duration = Duration::from_secs(10);

/// The running node, as your own code sees it; see [`NodeBuilder::run`] and [`NodeBuilder::router`]. Clones are cheap.
#[derive(Debug, Clone)]
pub struct NodeHandle {
    serving: Serving,
    clients: Option<Subscription<Arc<Clients>>>,
    is_stopping: Subscription<bool>,
}

impl NodeHandle {
    /// The agents of the cluster. [`Agents::keys`] also gives you the keys of `/v1/kv`.
    pub fn agents(&self) -> &Agents {
        &self.serving.agents
    }

    /// The keyspaces of the cluster, including those of [your own types](NodeBuilder::keyspace_types).
    pub fn kv(&self) -> &Kv {
        &self.serving.kv
    }

    /// This node's handle to its cluster. It has the node's name, and lists the other nodes. Live workers need it, too.
    pub fn fleet(&self) -> &Fleet {
        self.serving.fleet()
    }

    /// Signs a token for the end user with the id `subject`. Call this after you have checked the user's login.
    ///
    /// The key is that of the first `[[signer]]` in the file of `--tokens` that has a `secret`, `own_routes = true` and
    /// no `issuer`. The token opens your routes that take an [`EndUser`](crate::EndUser), and has the rights that the
    /// signer grants. `grants` adds rights for this token alone, within the signer's `modules`.
    ///
    /// ```
    /// # use std::time::Duration;
    /// # use dist_agent::{NodeHandle, errors::SignError};
    /// fn token_for(node: &NodeHandle, customer: &str) -> Result<String, SignError> {
    ///     node.sign_token(customer, Duration::from_secs(600), &[])
    /// }
    /// ```
    ///
    /// # Errors
    /// If there is no such signer, if `valid_for` is outside 1 second to 24 hours, or if the node would refuse the
    /// token or one of its rights.
    pub fn sign_token(&self, subject: &str, valid_for: Duration, grants: &[UserGrant]) -> Result<String, SignError> {
        let clients = self.clients.as_ref().map(Subscription::get).unwrap_or_default();
        sign(&clients, subject, valid_for, grants)
    }

    /// Returns a future that completes when the node begins to stop, after any `--stop-delay`. Agents and keys still
    /// work at that time, so your code can finish its work. If the node is already stopping, the future is ready.
    pub fn stopping(&self) -> impl Future<Output = ()> + Send + use<> {
        let mut is_stopping = self.is_stopping.clone();
        // Ignore the error: it means that the node is gone.
        async move { is_stopping.wait_for(|stops| *stops).await.unwrap_or_default() }.boxed()
    }
}

impl NodeBuilder {
    /// Runs your own async code on the node. Each node calls `code` once, as soon as the node serves requests, and
    /// neither a restore nor a drill holds it. You can call this method several times. All the functions then run
    /// concurrently.
    ///
    /// - If `code` returns `Ok`, the node keeps running.
    /// - If `code` returns an error or panics, the node prints the message, stops, and exits with the code 1. So your
    ///   code should retry after temporary errors, such as a request that failed during an election.
    /// - When the node stops, [`NodeHandle::stopping`] completes. The node then keeps serving until `code` returns, but
    ///   for at most 10 seconds. After that, `code` is cancelled.
    ///
    /// ```no_run
    /// use dist_agent::Node;
    ///
    /// fn main() -> std::process::ExitCode {
    ///     let node = Node::builder().built_in_modules().run(|node| async move {
    ///         println!("{} serves", node.fleet().name());
    ///         node.stopping().await;
    ///         println!("{} stops", node.fleet().name());
    ///         Ok(())
    ///     });
    ///     node.main()
    /// }
    /// ```
    pub fn run<F: Future<Output = Result<(), Box<dyn Error + Send + Sync>>> + Send + 'static>(
        mut self,
        code: impl FnOnce(NodeHandle) -> F + Send + 'static,
    ) -> Self {
        let task = |node: NodeHandle| async move {
            let stopping = node.stopping();
            let timeout = stopping.then(|()| tokio::time::sleep(RUN_STOP_TIMEOUT));
            tokio::select! {
                ended = outcome_of(async { code(node).await }) => ended.map_err(OwnCodeError::Run),
                () = timeout => {
                    tracing::warn!(
                        "the code of NodeBuilder::run is cancelled, because it did not end within \
                         {RUN_STOP_TIMEOUT:?}: make it return when NodeHandle::stopping completes"
                    );
                    Ok(())
                }
            }
        };
        self.own.get_mut().tasks.push(Box::new(|node| Box::pin(task(node))));
        self
    }

    /// Serves your own routes on the node's HTTP port. Each node calls `routes` once, just before it serves requests.
    /// Until then, your routes answer 503. If you call this method several times, the routers are merged.
    ///
    /// Only the clients in the file of `--tokens` can call these routes. A [`Caller`](crate::Caller) argument gives a
    /// handler the client, and its docs list the required roles. For visitors and end users, use
    /// [`public_router`](Self::public_router).
    ///
    /// The node reserves the paths `/healthz`, `/readyz`, `/metrics`, `/dashboard/…` and `/v1/…`. If you add a
    /// route with such a path, the node stops with an error that names the route. A route for `/` replaces the node's
    /// web page, which stays at `/dashboard/`.
    /// [Your own server](https://github.com/dist-agent/dist-agent/blob/main/docs/build/own-server.md) has all rules.
    ///
    /// ```no_run
    /// use dist_agent::axum::{Router, extract::State, routing::get};
    /// use dist_agent::{Caller, Node, NodeHandle};
    ///
    /// async fn hello(State(node): State<NodeHandle>, caller: Caller) -> String {
    ///     format!("{} greets {caller}", node.fleet().name())
    /// }
    ///
    /// fn main() -> std::process::ExitCode {
    ///     Node::builder().router(|node| Router::new().route("/hello", get(hello)).with_state(node)).main()
    /// }
    /// ```
    pub fn router(mut self, routes: impl FnOnce(NodeHandle) -> Router + Send + 'static) -> Self {
        // The last router answers unknown paths, unless one has a fallback. Visitors must get 404 there, not 401.
        self.own.get_mut().routers.insert(0, Box::new(|node| own_routes::for_clients(routes(node))));
        self
    }

    /// Like [`router`](Self::router), but **everybody can call these routes**, even with `--tokens`. To admit only end
    /// users, give a handler an [`EndUser`](crate::EndUser) argument.
    pub fn public_router(mut self, routes: impl FnOnce(NodeHandle) -> Router + Send + 'static) -> Self {
        self.own.get_mut().routers.push(Box::new(routes));
        self
    }

    /// Sets the value types for your own [keyspaces](NodeHandle::kv), which are sharded key-value maps. Every node
    /// needs the same types. The keyspaces of `/v1/kv` keep working beside them.
    ///
    /// Only Rust code can read and write the keys of your types. `ctl backup` saves them with all other data.
    pub fn keyspace_types(mut self, types: KeyedTypes) -> Self {
        self.own.get_mut().types = types;
        self
    }
}

/// Why the program's own code has stopped the node.
#[derive(Debug, thiserror::Error)]
pub(crate) enum OwnCodeError {
    #[error("this node is stopping, because its workers did not start: {0}")]
    #[cfg_attr(not(feature = "workers"), allow(dead_code, reason = "only workers use it"))]
    Workers(String),
    #[error("this node is stopping, because the code of NodeBuilder::run failed: {0}")]
    Run(String),
    #[error("this node is stopping, because the routes of NodeBuilder::router cannot be used: {0}")]
    Router(String),
    #[error(
        "NodeBuilder::keyspace_types has a type named {0:?}, but the node already has a type with that name: remove \
         the type, or change its KeyedValue::NAME"
    )]
    TypeName(String),
}

/// A task of the program. It must end within a bounded time after [`NodeHandle::stopping`] has completed.
pub(super) type Task = Box<dyn FnOnce(NodeHandle) -> BoxFuture<Result<(), OwnCodeError>> + Send>;

/// The code that a program has given to its [`NodeBuilder`].
#[derive(Default)]
pub(crate) struct OwnCode {
    tasks: Vec<Task>,
    /// The task that runs the live workers. The receiver gets a message when they have started.
    pub(super) workers: Option<(Task, oneshot::Receiver<()>)>,
    routers: Vec<Box<dyn FnOnce(NodeHandle) -> Router + Send>>,
    types: KeyedTypes,
}

/// The program's tasks on a node. Dropping this aborts them.
pub(super) struct OwnTasks {
    running: JoinSet<Result<(), OwnCodeError>>,
    is_stopping: Published<bool>,
}

/// The node uses this handle at startup, to build the program's routes and start the program's tasks. If the handle is
/// dropped before [`OwnStart::begin`], the tasks never begin.
pub(super) struct OwnStart {
    routers: Vec<Box<dyn FnOnce(NodeHandle) -> Router + Send>>,
    is_stopping: Subscription<bool>,
    begin: Published<Option<NodeHandle>>,
    workers_started: Option<oneshot::Receiver<()>>,
}

impl OwnCode {
    /// Returns the program's value types, together with the value type that the routes under `/v1/kv` use.
    pub(super) fn types(&self) -> Result<KeyedTypes, OwnCodeError> {
        match self.types.names().find(|name| [Blob::NAME, AgentCell::NAME].contains(name)) {
            Some(name) => Err(OwnCodeError::TypeName(name.to_owned())),
            None => Ok(self.types.clone().with::<Blob>()),
        }
    }

    pub(super) fn has_tasks(&self) -> bool {
        !self.tasks.is_empty() || self.workers.is_some()
    }

    pub(super) fn has_routes(&self) -> bool {
        !self.routers.is_empty()
    }

    /// Spawns the tasks. They wait for [`OwnStart::begin`].
    pub(super) fn spawn(self) -> (OwnTasks, OwnStart) {
        let (begin, is_stopping) = (Published::new(None), Published::new(false));
        let (workers, workers_started) = self.workers.unzip();
        let mut running = JoinSet::new();
        for task in self.tasks.into_iter().chain(workers) {
            let mut begun = begin.subscribe();
            running.spawn(async move {
                let node = begun.wait_for_some(Option::clone).await;
                let Ok(node) = node else { return Ok(()) };
                task(node).await
            });
        }
        let start = OwnStart { routers: self.routers, is_stopping: is_stopping.subscribe(), begin, workers_started };
        (OwnTasks { running, is_stopping }, start)
    }
}

impl OwnStart {
    pub(super) fn handle(&self, serving: Serving, clients: Option<Subscription<Arc<Clients>>>) -> NodeHandle {
        NodeHandle { serving, clients, is_stopping: self.is_stopping.clone() }
    }

    /// Builds the program's routes, and checks that the node does not use their paths.
    pub(super) fn router(&mut self, node: &NodeHandle) -> Result<Router, OwnCodeError> {
        // axum panics if a route is not valid, or overlaps with another one.
        let build = || self.routers.drain(..).fold(Router::new(), |all, routes| all.merge(routes(node.clone())));
        let router = catch_unwind(AssertUnwindSafe(build));
        let router = router.map_err(|panic| OwnCodeError::Router(panic_message(&*panic).to_owned()))?;
        own_routes::check_paths(&router).map_err(OwnCodeError::Router)?;
        Ok(router)
    }

    /// Lets the tasks begin. If the program has live workers, returns a receiver that gets a message when they have
    /// started.
    pub(super) fn begin(self, node: NodeHandle) -> Option<oneshot::Receiver<()>> {
        self.begin.send_replace(Some(node));
        self.workers_started
    }
}

impl OwnTasks {
    /// Waits until a task fails. Never returns if all tasks succeed.
    pub(super) async fn failed(&mut self) -> OwnCodeError {
        match self.next_error().await {
            Some(error) => error,
            None => std::future::pending().await,
        }
    }

    /// Completes [`NodeHandle::stopping`], and waits for all tasks. Returns the errors of those that fail meanwhile.
    pub(super) async fn end(&mut self) -> Vec<OwnCodeError> {
        self.is_stopping.send_replace(true);
        let mut errors = Vec::new();
        while let Some(error) = self.next_error().await {
            errors.push(error);
        }
        errors
    }

    /// Waits for the next task that fails. Returns `None` once all tasks have ended.
    async fn next_error(&mut self) -> Option<OwnCodeError> {
        loop {
            match self.running.join_next().await? {
                Ok(Ok(())) => {}
                Ok(Err(error)) => return Some(error),
                Err(error) => return Some(OwnCodeError::Run(error.to_string())),
            }
        }
    }
}

/// Runs code of the program, and returns its error or panic as a message.
pub(super) async fn outcome_of<T>(
    code: impl Future<Output = Result<T, Box<dyn Error + Send + Sync>>>,
) -> Result<T, String> {
    match AssertUnwindSafe(code).catch_unwind().await {
        Ok(result) => result.map_err(|error| error.to_string()),
        Err(panic) => Err(format!("it panicked: {}", panic_message(&*panic))),
    }
}
