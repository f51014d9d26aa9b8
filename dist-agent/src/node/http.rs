//! The HTTP server of a node: its routes, and the middleware that all routes share.

pub(crate) mod call_routes;
pub(crate) mod for_tasks;
pub(crate) mod own_routes;
pub(crate) mod readiness;
pub(crate) mod plain_page;
mod about;
mod monitoring;
pub(super) mod agents;
mod backup;
mod cluster;
mod last_backup;
mod keyspaces;
mod kv;
mod expiry;
pub(crate) mod quotas;
mod recovery;
mod upgrade;
mod workers;
pub(crate) mod live_workers;
mod unread;
mod admission;
mod cross_origin;
mod large_bodies;
mod answer;
mod leader_hint;
mod request;
pub(crate) mod connections;
mod sse;
mod dashboard;

use std::pin::pin;
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};

use axum::Router;
use axum::extract::{MatchedPath, Request, State};
use axum::handler::Handler;
use axum::http::{HeaderMap, HeaderValue, Method, StatusCode, Uri, header};
use axum::middleware::{self, Next};
use axum::response::{Html, IntoResponse, Response};
use axum::routing::{MethodFilter, MethodRouter, on};
use checked_locks::{Published, Subscription};
use dist_agent_api::{Code, Endpoint, Route};
use dist_agent_app::pool::Pool;
use dist_agent_core::local_node::check_leaders;
use dist_agent_core::node_support::http_error::ApiError;
use dist_agent_json::codec::Codecs;
use dist_agent_json::methods::add_to_openapi;
use dist_agent_json::searches::describe_state;
use dist_agent_monitor::serving::Serving;
use dist_agent_monitor::stream_limit::StreamPermit;
use dist_agent_monitor::{Monitor, count_request};
use futures_util::{Stream, StreamExt as _};
use metrics_exporter_prometheus::PrometheusHandle;
use raft_fleet::Fleet;
use tracing::Instrument as _;

use self::answer::Returns;
use super::traces;

pub(crate) use self::admission::Admission;
pub use self::admission::EndUser;

/// How long `/readyz` caches the result of `check_leaders`. That function checks that each of the cluster's essential
/// Raft groups has a leader that answers.
const PROBE_VALID_FOR: Duration = Duration::from_secs(1);

/// If a client requests an event stream while the node is starting, the request waits at most this long for the node to
/// begin serving. This time must be shorter than the timeouts of proxies: most wait a minute for an answer, and some
/// wait less.
const STREAM_TIMEOUT: Duration = Duration::from_secs(15);

/// The state that all handlers share.
pub(crate) type Shared = Arc<SharedState>;

pub(crate) struct SharedState {
    pub(crate) monitor: Arc<Monitor>,
    codecs: Codecs,
    /// The parts of the node that handlers use. It is `None` before the node begins serving, and after the node has
    /// stopped serving.
    serving: Subscription<Option<Arc<Serving>>>,
    /// The reason why the node is not ready yet; `None` once it is ready.
    not_ready_reason: Subscription<Option<String>>,
    metrics: Option<PrometheusHandle>,
    /// The time and the result of the last call to `check_leaders`.
    probed: tokio::sync::Mutex<Option<(Instant, Result<(), String>)>>,
    /// Whether the node is shutting down. A shutdown begins with a delay, which gives load balancers time to notice it.
    /// During that delay, the flag is already set, but the node keeps serving.
    is_stopping: Published<bool>,
}

impl SharedState {
    pub(crate) fn new(
        codecs: Codecs,
        serving: Subscription<Option<Arc<Serving>>>,
        not_ready_reason: Subscription<Option<String>>,
        metrics: Option<PrometheusHandle>,
        app: Option<Arc<Pool>>,
        max_listeners: u32,
    ) -> Shared {
        Arc::new(Self {
            monitor: Arc::new(Monitor::new(serving.clone(), app, connections::max_listeners(max_listeners))),
            codecs,
            serving,
            not_ready_reason,
            metrics,
            probed: tokio::sync::Mutex::default(),
            is_stopping: Published::new(false),
        })
    }

    /// Returns the parts of the node that handlers use, or an error if the node is not serving. A handler calls this
    /// first and keeps the `Arc`, so that it can finish its request even if the node begins to stop.
    fn serving(&self) -> Result<Arc<Serving>, ApiError> {
        let serving = self.serving.get();
        serving.ok_or_else(|| ApiError::new(Code::NotReady, self.not_serving()))
    }

    /// Ends a stream when the node stops. The client then reconnects, perhaps to another node.
    fn until_stop<S: Stream>(&self, permit: StreamPermit, stream: S) -> impl Stream<Item = S::Item> + use<S> {
        let mut serving = self.serving.clone();
        stream.take_until(async move {
            let _permit = permit;
            // An error means that the node has already shut down.
            let _ = serving.wait_for(Option::is_none).await;
        })
    }

    /// Explains why the node is not serving.
    fn not_serving(&self) -> String {
        let starting = self.monitor.fleet().filter(|_| !self.is_stopping.get());
        let reason = |fleet: &Fleet| readiness::stopped_reason(&fleet.stopped_replicas()).or_else(|| fleet.waits_for());
        match starting.and_then(reason) {
            Some(reason) => format!("this node does not serve yet: {reason}"),
            None => {
                "this node does not serve: it is joining its cluster, or stopping; retry, or ask another node".into()
            }
        }
    }

    /// Makes `/readyz` report that the node is stopping. Other requests are still answered, but each connection is
    /// closed after its next answer.
    pub(crate) fn announce_stop(&self) {
        self.is_stopping.send_replace(true);
    }

    /// Waits until the node begins serving or begins to stop. Gives up after [`STREAM_TIMEOUT`].
    async fn settled(&self) {
        let (mut serving, mut stopping) = (self.serving.clone(), self.is_stopping.subscribe());
        let settled = async {
            tokio::select! {
                _ = serving.wait_for(Option::is_some) => {}
                _ = stopping.wait_for(|stops| *stops) => {}
            }
        };
        let _ = tokio::time::timeout(STREAM_TIMEOUT, settled).await;
    }
}

/// Collects the routes with their handlers.
#[derive(Default)]
struct Routers {
    /// The routes that work before the node is serving. A starting node may be waiting for Raft groups that are stuck.
    /// An operator must then be able to recover the groups, or to remove a dead node.
    early: Router<Shared>,
    when_ready: Router<Shared>,
}

impl Routers {
    fn add<Q, B, A, T: 'static, U>(
        &mut self,
        endpoint: Endpoint<Q, B, A>,
        handler: impl Handler<T, Shared> + Returns<A, U>,
    ) {
        self.insert(endpoint.route, on(method_filter(endpoint.route), handler));
    }

    fn insert(&mut self, route: &Route, handler: MethodRouter<Shared>) {
        let router = if route.is_early { &mut self.early } else { &mut self.when_ready };
        *router = std::mem::take(router).route(route.path, handler);
    }
}

fn method_filter(route: &Route) -> MethodFilter {
    let filter = route.method.parse::<Method>().ok().and_then(|method| method.try_into().ok());
    filter.unwrap_or_else(|| unreachable!("the table of routes has the unknown method {}", route.method))
}

/// Serves the table in [`dist_agent_api::routes`].
pub(crate) fn router(shared: Shared, admission: Admission) -> Router {
    let mut routers = Routers::default();
    dist_agent_api::add_routes!(routers);
    routers
        .when_ready
        .layer(middleware::from_fn_with_state(shared.clone(), only_when_ready))
        .merge(routers.early)
        .fallback(not_found)
        .method_not_allowed_fallback(method_not_allowed)
        .layer(middleware::from_fn_with_state((Arc::new(admission), shared.clone()), common_layer))
        .with_state(shared)
}

/// The middleware for every request. From the outside in, it sets response headers, drains the request's body, records
/// metrics, and checks admission. These steps share one layer because layers are expensive: on every request, each axum
/// layer clones all its inner services twice.
async fn common_layer(
    State((admission, shared)): State<(Arc<Admission>, Shared)>,
    request: Request,
    next: Next,
) -> Response {
    around((&shared, &admission), None, request, |request| admission::admit(State(admission.clone()), request, next))
        .await
}

/// Runs all steps of [`common_layer`] except admission. The program's own routes use these steps, too. `route` is the
/// pattern of the request's path, for the metrics. A router attaches this pattern to the request, so pass `route` only
/// if the request has bypassed the routers.
async fn around<F: Future<Output = Response>>(
    (shared, Admission { origins, .. }): (&SharedState, &Admission),
    route: Option<&'static str>,
    request: Request,
    answer: impl FnOnce(Request) -> F,
) -> Response {
    let origin = origins.of(request.headers()).cloned();
    let mut response = match origins.preflight(&request) {
        Some(response) => response,
        None => unread::read_rest(request, |request| count(route, request, answer)).await,
    };
    origins.share(origin, response.headers_mut());
    // Make proxies and browsers revalidate every answer, because an answer may be outdated immediately. Without this
    // header, some of them cache an answer because of its status code. Others cache it if the path looks like a file
    // name, as with the key `logo.png`.
    response.headers_mut().entry(header::CACHE_CONTROL).or_insert(HeaderValue::from_static("no-cache"));
    if shared.is_stopping.get() && response.status() != StatusCode::SWITCHING_PROTOCOLS {
        // The node is stopping, so close the connection. Proxies and load balancers already send new connections to
        // other nodes, but they would keep using a connection that stays open.
        response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
    }
    response
}

/// Rejects requests until the node is serving. Before that, the node cannot know whether a requested agent, key or
/// other resource exists.
async fn only_when_ready(State(shared): State<Shared>, request: Request, next: Next) -> Response {
    let is_stream = sse::is_requested(request.headers());
    if is_stream {
        shared.settled().await;
    }
    let response = match shared.serving() {
        Ok(_) => next.run(request).await,
        Err(error) => error.into_response(),
    };
    if is_stream { sse::retry_on_temporary_error(response) } else { response }
}

async fn count<F: Future<Output = Response>>(
    route: Option<&str>,
    request: Request,
    answer: impl FnOnce(Request) -> F,
) -> Response {
    // Label the metrics with the route's pattern instead of the path, so that the number of time series is bounded.
    let matched = request.extensions().get::<MatchedPath>().cloned();
    let route = route.or(matched.as_ref().map(MatchedPath::as_str)).unwrap_or("unknown");
    let method = method_name(request.method());
    let started = Instant::now();
    let span = traces::of_request(&request, method, route);
    // Pin the future before wrapping it, so that the wrapper holds only a reference. The future is large, and moving it
    // would be expensive.
    let response = pin!(answer(request)).instrument(span.clone()).await;
    traces::answered(&span, response.status());
    count_request(method, route, response.status().as_u16(), started.elapsed());
    response
}

/// The HTTP method as a metric label. A request can have any word as its method, so unknown ones share one label.
fn method_name(method: &Method) -> &'static str {
    match *method {
        Method::GET => "GET",
        Method::HEAD => "HEAD",
        Method::PUT => "PUT",
        Method::POST => "POST",
        Method::DELETE => "DELETE",
        _ => "other",
    }
}

async fn healthz() -> Response {
    "ok\n".into_response()
}

async fn readyz(State(shared): State<Shared>) -> Result<Response, ApiError> {
    let serving = shared.serving()?;
    if shared.is_stopping.get() {
        return Err(ApiError::new(Code::NotReady, "this node is about to stop: ask another node"));
    }
    let fleet = serving.fleet();
    // A node with a full disk stays ready. If all disks are full, clients must still be able to read and delete.
    if let Some(fault) =
        fleet.disk_faults().iter().find(|fault| fault.node == fleet.name().as_str() && !fault.is_full())
    {
        return Err(ApiError::new(Code::NotReady, fault.problem().message));
    }
    // `/readyz` has no authentication or rate limit, so check the leaders at most once a second.
    let mut probed = shared.probed.lock().await;
    let reached = match &*probed {
        Some((at, reached)) if at.elapsed() < PROBE_VALID_FOR => reached.clone(),
        _ => {
            let reached = check_leaders(&serving.kv, serving.agents.quotas()).await;
            *probed = Some((Instant::now(), reached.clone()));
            reached
        }
    };
    match reached.err().or_else(|| shared.not_ready_reason.get()) {
        None => Ok("ready\n".into_response()),
        Some(reason) => Err(ApiError::new(Code::NotReady, reason)),
    }
}

async fn page(State(shared): State<Shared>, headers: HeaderMap) -> Response {
    if dashboard::is_requested(&headers) {
        return dashboard::page();
    }
    match shared.serving() {
        Ok(serving) => Html(plain_page::page(&serving).await).into_response(),
        Err(_) => (StatusCode::SERVICE_UNAVAILABLE, Html(plain_page::starting(&shared.not_serving()))).into_response(),
    }
}

async fn openapi(State(shared): State<Shared>) -> Response {
    static GENERAL: LazyLock<serde_json::Value> = LazyLock::new(dist_agent_api::openapi);
    let describe = move || {
        let mut openapi = GENERAL.clone();
        for module in shared.codecs.names() {
            let methods = shared.codecs.get(module).and_then(|codec| codec.description());
            methods.into_iter().for_each(|methods| add_to_openapi(&mut openapi, module, methods));
            let view = shared.serving().ok().and_then(|serving| serving.agents.registry().view(module).cloned());
            if let Some(view) = view.filter(|_| shared.codecs.shows(module)) {
                openapi["x-states"][module] = describe_state(&view);
            }
        }
        format!("{openapi:#}")
    };
    ([(header::CONTENT_TYPE, "application/json")], raft_kv::run_blocking(describe).await).into_response()
}

async fn not_found(uri: Uri) -> ApiError {
    let path = uri.path();
    if path.starts_with("/v1/") && (path.contains("//") || path.ends_with('/')) {
        return ApiError::invalid(format!("a part of the path {path:?} is empty; names and keys have at least 1 byte"));
    }
    ApiError::new(Code::NotFound, format!("there is nothing at {path:?}; see /v1/openapi.json"))
}

async fn method_not_allowed(method: Method, uri: Uri) -> ApiError {
    ApiError::new(Code::MethodNotAllowed, format!("{:?} does not support {method}; see /v1/openapi.json", uri.path()))
}
