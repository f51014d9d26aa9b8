//! Starts and stops the parts of a node in the right order: its HTTP server, its agents and the program's own code.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use batched_comm::Identity;
use checked_locks::{Published, Subscription};
use dist_agent_app::pool::Pool;
use dist_agent_app::versions::{ReleaseRecord, TypeRecord};
use dist_agent_auth::followed_file::combine;
use dist_agent_auth::{Clients, follow};
use dist_agent_backup::serving::restores::OWN_CODE_ATTRIBUTE;
use dist_agent_core::agents::data_limit::Size;
use dist_agent_core::agents::{Agents, LocalAgents, NodeOwner, Restorer};
use dist_agent_core::config::ConfigError;
use dist_agent_core::local_node::LocalNode;
use dist_agent_core::memory_limit::memory_limit;
use dist_agent_core::node_support::text_file::FileError;
use dist_agent_core::state_machine::registry::Registry;
use dist_agent_json::codec::Codecs;
use dist_agent_monitor::WatchedFiles;
use dist_agent_monitor::serving::{COMMIT_ATTRIBUTE, HTTP_ATTRIBUTE, STARTED_ATTRIBUTE, Serving, VERSION_ATTRIBUTE};
use metrics_exporter_prometheus::PrometheusHandle;
use raft_fleet::{Advice, Fleet, FleetBuilder, FleetConfig, FleetError, NodeFailure};
use rafted_value::StoreConfig;
use tokio::task::{JoinHandle, JoinSet};
use tokio_rustls::TlsAcceptor;

use super::certificates::{self, CertificateError};
use super::host_names::{UnknownHost, address_of};
use super::http::call_routes::CallRoutes;
use super::http::connections::{self, Routes};
use super::http::for_tasks;
use super::http::own_routes::OwnRoutes;
use super::http::readiness::Readiness;
use super::http::{Admission, Shared, SharedState, router};
use super::own_code::{OwnCode, OwnCodeError, OwnTasks};
use super::settings::{COMMIT, NodeArgs};
use super::{app_rollout, threads};

/// Why a node failed to start, or stopped without being asked to.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ServerError {
    /// The node cannot listen on its HTTP address.
    #[error("HTTP cannot listen on {address}: {source}; choose another --http, or stop the process on that port")]
    Http {
        /// The address.
        address: SocketAddr,
        /// The reason that the system gave.
        source: std::io::Error,
    },
    /// A setting is wrong.
    #[error(transparent)]
    Setting(#[from] ConfigError),
    /// A setting that is passed to `raft-fleet` is wrong.
    #[error(transparent)]
    FleetSetting(#[from] raft_fleet::ConfigError),
    /// The node's own host name could not be resolved.
    #[error(transparent)]
    Host(#[from] UnknownHost),
    /// A certificate cannot be used.
    #[error(transparent)]
    Certificate(#[from] CertificateError),
    /// The list of HTTP clients cannot be read.
    #[error("--tokens: {0}")]
    Clients(#[from] FileError),
    /// `raft-fleet` did not start, or the cluster refused the node.
    #[error(transparent)]
    Fleet(#[from] FleetError),
    /// The node is not part of its cluster any more.
    #[error("this node is stopping: {0}")]
    Failed(String),
    /// The code that the program has added to the node failed.
    #[error(transparent)]
    OwnCode(#[from] OwnCodeError),
}

/// The parts of a node that its program provides.
pub(crate) struct ServerParts {
    pub(crate) registry: Arc<Registry>,
    pub(crate) codecs: Codecs,
    pub(crate) own: OwnCode,
    pub(crate) metrics: Option<PrometheusHandle>,
    /// The runners of `--app`.
    pub(crate) app: Option<Arc<Pool>>,
    /// The app's types. They are stored in the data directory once the cluster has accepted the node.
    pub(crate) app_types: Option<TypeRecord>,
}

/// A running node. [`Server::stop`] shuts it down gracefully. Drop it only if the process is about to exit.
pub(crate) struct Server {
    node: LocalNode,
    serving: Published<Option<Arc<Serving>>>,
    http: JoinHandle<()>,
    #[cfg(test)]
    pub(super) http_address: SocketAddr,
    stop_http: Published<bool>,
    shared: Shared,
    starting: JoinHandle<Result<(), ServerError>>,
    own_tasks: OwnTasks,
    /// The node's background tasks. They are aborted when the server is dropped.
    _tasks: JoinSet<()>,
}

impl Server {
    /// Starts a node. It joins its cluster in the background, and then serves requests.
    pub(crate) async fn start(args: &NodeArgs, parts: ServerParts) -> Result<Self, ServerError> {
        let config = match &parts.app {
            Some(pool) => dist_agent_app::tasks::configure(pool.manifest(), args.agents()?),
            None => args.agents()?,
        };
        let types = parts.own.types()?;
        let manifest = parts.app.as_ref().map(|pool| pool.manifest());
        let release = ReleaseRecord::read(manifest, args.data_dir.as_deref()).map_err(FleetError::Setting)?;
        warn_of_useless_limits(args);
        let admission = admission(args)?.with_memory(args.max_memory());
        let (identity, tls) = certificates_for(args, &admission)?;
        // Bind the port first. If the port is in use, the node then fails before it has stored any data.
        let bound = |source| ServerError::Http { address: args.http.address, source };
        let listener = connections::bind(args.http.address).await.map_err(bound)?;
        let http_address = listener.local_addr().map_err(bound)?;
        let (serving, watch_serving) = Published::channel(None);
        let (stop_http, stopping) = Published::channel(false);
        // Reading the Raft log may take long. Start the HTTP server first, so that the node can answer health checks
        // while it reads the log.
        let (not_ready_reason, watch_not_ready) =
            Published::channel(Some("this node has not checked its replicas yet".to_owned()));
        let shared = SharedState::new(
            parts.codecs,
            watch_serving,
            watch_not_ready,
            parts.metrics,
            parts.app.clone(),
            args.http.max_listeners,
        );
        let clients = admission.clients.clone();
        clients.iter().for_each(|clients| shared.monitor.set_clients(clients.clone()));
        let own_routes = OwnRoutes::new(shared.clone(), admission.clone());
        let router = router(shared.clone(), admission.clone());
        if let Some(pool) = &parts.app {
            for_tasks::serve(&pool.task_api, router.clone());
        }
        let router = if parts.own.has_routes() { own_routes.beside(router) } else { router };
        let routes = Routes { router, shortcut: Some(Arc::new(CallRoutes { shared: shared.clone(), admission })) };
        let http = tokio::spawn(connections::serve(listener, tls, routes, stopping));
        let builder = fleet_builder(args).await?.identity(identity.get());
        let builder = if parts.own.has_tasks() { builder.attribute(OWN_CODE_ATTRIBUTE, "1") } else { builder };
        let builder = app_rollout::with_attributes(with_attributes(builder, args, http_address), &release);
        let node = LocalNode::start(builder, types, parts.registry, config).await?;
        let fleet = node.kv().fleet();
        let threads = if threads::are_several(args.threads) { "several" } else { "one" };
        let (name, address, commit, forms) = (fleet.name(), fleet.address(), COMMIT, rafted_value::Forms::NEWEST);
        tracing::info!(node = %name, %address, http = %http_address, threads, commit, forms, "the node is running");
        let mut tasks = certificates::maintain(args, identity, fleet.endpoint().clone());
        let files = WatchedFiles {
            data_dir: args.data_dir.clone(),
            certificates: certificates::own_files(args).into_iter().collect(),
        };
        shared.monitor.start(fleet, files, &mut tasks);
        let (own_tasks, mut own_start) = parts.own.spawn();
        let (serves, starting_node, app_types) = (serving.clone(), node.clone(), parts.app_types);
        let starting = tokio::spawn(async move {
            let others = app_rollout::check(starting_node.kv(), &release).await?;
            let agents = starting_node.agents(NodeOwner::Caller).await?;
            let fleet = starting_node.kv().fleet().clone();
            let _comparing = JoinSet::from_iter([app_rollout::accept(fleet, &release, &others, parts.app)]);
            if let Some(record) = app_types {
                record.store().map_err(ServerError::Failed)?;
            }
            let serving = Serving { agents, kv: starting_node.kv().clone() };
            let handle = own_start.handle(serving.clone(), clients);
            own_routes.set(own_start.router(&handle)?);
            serves.send_replace(Some(Arc::new(serving)));
            tracing::info!("the node serves requests");
            // During a block, the first command of the program's tasks would fail, and could stop the node. In a drill,
            // they could act on the copy. So they wait. The node becomes ready meanwhile, so that a load balancer lets
            // the restore through.
            tokio::select! {
                biased;
                () = until_live(handle.agents()) => {}
                () = follow_replicas(&serves, &not_ready_reason) => return Ok(()),
            }
            if let Some(workers_started) = own_start.begin(handle) {
                not_ready_reason.send_replace(Some("its workers are starting".to_owned()));
                // If the workers fail to start, their task reports the error.
                let Ok(()) = workers_started.await else { return Ok(()) };
            }
            follow_replicas(&serves, &not_ready_reason).await;
            Ok(())
        });
        Ok(Self {
            node,
            serving,
            http,
            #[cfg(test)]
            http_address,
            stop_http,
            shared,
            starting,
            own_tasks,
            _tasks: tasks,
        })
    }

    /// Waits until the node cannot continue. Returns `Ok` if the node has left its cluster because it was drained.
    pub(crate) async fn ended(&mut self) -> Result<(), ServerError> {
        let fleet = self.node.kv().fleet();
        tokio::select! {
            failure = fleet.failed() => match failure {
                NodeFailure::Removed if fleet.was_drained() => Ok(()),
                failure @ NodeFailure::OlderNodes { .. } => Err(FleetError::Refused(failure).into()),
                failure => Err(ServerError::Failed(failure.to_string())),
            },
            refused = refused(&mut self.starting) => Err(refused),
            failed = self.own_tasks.failed() => Err(failed.into()),
        }
    }

    /// Whether the node has joined its cluster and answers requests.
    pub(crate) fn serves(&self) -> bool {
        self.serving.read(Option::is_some)
    }

    /// Makes `/readyz` report that the node is about to stop. The node keeps serving.
    pub(crate) fn announce_stop(&self) {
        self.shared.announce_stop();
    }

    /// Stops the program's tasks and live workers while the node still serves. Workers save their states and move to
    /// other nodes. Returns the errors of the tasks that fail meanwhile. Call this before [`Server::stop`].
    ///
    /// Then lets the running calls of sinks finish. The node still serves, because a sink may send requests to it.
    pub(crate) async fn end_own_code(&mut self) -> Vec<OwnCodeError> {
        tracing::info!("the node is stopping");
        let began = tokio::time::Instant::now();
        self.shared.announce_stop();
        // Abort the startup task first, and wait until it has finished. Otherwise, it could still start tasks, or
        // report that the node serves.
        self.starting.abort();
        if !self.starting.is_finished() {
            let _ = (&mut self.starting).await;
        }
        let errors = self.own_tasks.end().await;
        let serving = self.serving.get();
        if let Some(serving) = serving {
            LocalAgents::new(&serving.agents).finish_sink_calls(began.elapsed()).await;
        }
        errors
    }

    /// Stops the node. The node accepts no more requests, finishes the requests in flight, and hands its leaderships
    /// over to other nodes.
    pub(crate) async fn stop(self) {
        let serving = self.serving.send_replace(None);
        self.stop_http.send_replace(true);
        if tokio::time::timeout(OPEN_REQUESTS_TIMEOUT, self.http).await.is_err() {
            tracing::warn!("HTTP requests cut off: they were still open after {OPEN_REQUESTS_TIMEOUT:?}");
        }
        if let Some(serving) = serving {
            serving.agents.shutdown().await;
        }
        self.node.shutdown().await;
        tracing::info!("the node has stopped");
    }
}

/// How long a stopping node waits for requests in flight. This is enough for most requests. It is shorter than the
/// timeout for the whole shutdown, so the node still has time to hand over its leaderships.
const OPEN_REQUESTS_TIMEOUT: Duration = Duration::from_secs(5);

/// Logs a warning if the node would run out of memory before it reaches a limit. The node starts anyway, because
/// its cluster may need it, and its data may be far below the limit.
fn warn_of_useless_limits(args: &NodeArgs) {
    let memory = memory_limit();
    if cfg!(target_os = "linux") && memory.is_none() {
        tracing::warn!(
            "this node cannot read /proc/meminfo, so it will not warn before it runs out of memory: under systemd, \
             remove ProcSubset=pid from the unit, or set MemoryMax="
        );
    }
    if let Some((max_memory, memory)) = args.max_memory.zip(memory).filter(|(max_memory, memory)| max_memory > memory) {
        tracing::warn!(
            "--max-memory is {}, but this node may use only {}, so the system may kill it: lower or omit --max-memory",
            Size(max_memory),
            Size(memory)
        );
    }
    if let Some((max_data, memory)) = args.max_data.zip(memory).filter(|(max_data, memory)| max_data >= memory) {
        tracing::warn!(
            "--max-data is {}, but this node may use only {} of memory, so the limit does not protect it: set \
             --max-data to about a third of the memory",
            Size(max_data),
            Size(memory)
        );
    }
}

/// Adds the attributes that the node publishes about itself.
fn with_attributes(builder: FleetBuilder, args: &NodeArgs, http: SocketAddr) -> FleetBuilder {
    let started = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_millis();
    COMMIT
        .into_iter()
        .fold(builder, |builder, commit| builder.attribute(COMMIT_ATTRIBUTE, commit))
        .attribute(HTTP_ATTRIBUTE, &args.published_http(http))
        .attribute(VERSION_ATTRIBUTE, env!("CARGO_PKG_VERSION"))
        .attribute(STARTED_ATTRIBUTE, &started.to_string())
}

/// Waits until the startup task fails, and returns its error. Never returns if the startup succeeds.
async fn refused(starting: &mut JoinHandle<Result<(), ServerError>>) -> ServerError {
    if !starting.is_finished() {
        match starting.await {
            Ok(Err(error)) => return error,
            Err(error) if error.is_panic() => return ServerError::Failed(format!("startup panicked: {error}")),
            _ => {}
        }
    }
    std::future::pending().await
}

/// Waits while a restore blocks the writes of clients, and during a drill.
async fn until_live(agents: &Agents) {
    // With a timeout of zero, the check uses the last answer, and renews it in the background.
    while agents.quotas().check_unblocked(Duration::ZERO).await.is_err() || Restorer::new(agents).may_be_drill().await {
        tokio::time::sleep(BLOCK_CHECK_INTERVAL).await;
    }
}

const BLOCK_CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// Keeps the readiness in `not_ready_reason` up to date until the node stops. The node is ready if it has all its
/// assigned replicas, and they are running.
async fn follow_replicas(serving: &Published<Option<Arc<Serving>>>, not_ready_reason: &Published<Option<String>>) {
    let (mut readiness, mut is_ready) = (Readiness::default(), false);
    loop {
        let Some(parts) = serving.get() else { return };
        let checked = match readiness.check_running(&parts.fleet().stopped_replicas()) {
            // `replicas_here` sends requests to all nodes, so skip it while the node is ready.
            Ok(()) if !is_ready => readiness.check_replicas(parts.replicas_here().await, Instant::now()),
            running => running,
        };
        drop(parts);
        match &checked {
            Ok(()) if !is_ready => tracing::info!("the node is ready: another node may now be restarted or replaced"),
            Err(reason) if is_ready => tracing::warn!("the node is not ready any more: {reason}"),
            _ => {}
        }
        is_ready = checked.is_ok();
        not_ready_reason.send_replace(checked.err());
        tokio::time::sleep(REPLICA_CHECK_INTERVAL).await;
    }
}

/// The time between two checks of the node's replicas.
const REPLICA_CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// Follows the certificates for other nodes and for HTTPS. Both also depend on the clients that have certificates.
fn certificates_for(
    args: &NodeArgs,
    admission: &Admission,
) -> Result<(Subscription<Identity>, Option<Subscription<TlsAcceptor>>), CertificateError> {
    let clients: Subscription<Arc<Clients>> =
        admission.clients.clone().unwrap_or_else(|| Published::new(Arc::default()).subscribe());
    // Releases before forms 7 gave clients the same kind of certificate as nodes.
    let identity = combine(certificates::identity(args)?, clients.clone(), |identity, clients| {
        identity.clone().refusing(clients.certificate_names().cloned())
    });
    let https = certificates::https(args, connections::PROTOCOLS)?.map(|acceptors| {
        combine(acceptors, clients, |acceptors, clients| acceptors.choose(clients.certificate_names().len() > 0))
    });
    Ok((identity, https))
}

fn admission(node: &NodeArgs) -> Result<Admission, ServerError> {
    let args = &node.http;
    let clients = args.tokens.clone().map(|file| follow(file, node.data_dir.clone(), &node.name)).transpose()?;
    let origins = args.allowed_origins.concat();
    if clients.is_none() && !origins.is_empty() {
        tracing::warn!("the pages of --allowed-origins have full access to this node: restrict them with --tokens");
    }
    let admission = Admission::new(clients, args.max_open_requests).with_any_host(args.has_any_host());
    Ok(admission.with_origins(origins).with_streams(connections::max_listeners(args.max_listeners)))
}

async fn fleet_builder(args: &NodeArgs) -> Result<FleetBuilder, ServerError> {
    args.slips().for_each(|slip| tracing::warn!("{slip}"));
    let config = FleetConfig::builder()
        .min_replicas(args.replicas)
        .erase_within(args.erase_within)
        .verify_every(args.verify_every)
        .build()?
        .with_sleep_after(args.sleep_after.0)?
        .with_release_after(args.release_after)
        .with_max_kept_log_bytes(args.max_kept_log);
    let listen = address_of("--listen", &args.listen).await?;
    let mut builder = Fleet::builder(&args.name).zone(&args.zone).listen(listen).config(config).replace(args.replace);
    builder = builder.advice(Advice {
        bootstrap_expect: "--bootstrap-expect",
        bootstrap_node: "--bootstrap-node",
        seeds: "--seed",
        replace: "--replace",
        remove_node: "ctl remove",
        with_number: |name, number| format!("{name} {number}"),
        with_node: |name, node| format!("{name} {node}"),
    });
    if let Some(advertise) = &args.advertise {
        builder = builder.advertise(address_of("--advertise", advertise).await?);
    }
    builder = args.others.apply_to(builder).network_thread(threads::are_several(args.threads));
    builder =
        builder.store_config(StoreConfig::default().with_memory_bytes(args.max_memory()).with_max_data(args.max_data));
    Ok(match &args.data_dir {
        Some(directory) => builder.data_dir(directory),
        None => builder.in_memory(),
    })
}
