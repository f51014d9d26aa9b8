//! Serves the routes that the user's program has added. They share the HTTP port with the node's built-in routes.
//!
//! ```text
//!   request --> a path of the node? -- yes --> the node's router, which requires a role
//!                                   -- no ---> the program's router, which requires a client, except on public routes
//! ```
//!
//! The program and the node have separate routers, so the program's routes and middleware never see a request for a
//! built-in route.

use std::panic::AssertUnwindSafe;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use axum::Router;
use axum::body::{Body, HttpBody as _};
use axum::extract::{Request, State};
use axum::http::{StatusCode, Uri, header};
use axum::middleware::{Next, from_fn, from_fn_with_state};
use axum::response::{Html, IntoResponse, Response};
use dist_agent_api::Code;
use dist_agent_core::node_support::http_caller::Authenticated;
use dist_agent_core::node_support::http_error::ApiError;
use futures_util::{FutureExt as _, StreamExt as _, stream};
use hyper::service::Service as _;
use hyper_util::service::TowerToHyperService;

use super::admission::{self, Admission};
use super::{Shared, around, dashboard, sse};

/// The paths that the node reserves. A test compares these paths and [`NODE_PREFIXES`] with the node's routes.
const NODE_PATHS: [&str; 4] = ["/healthz", "/readyz", "/metrics", "/v1"];

/// The node serves this path, unless the program has a route for exactly this path. A fallback does not count.
const HOME: &str = "/";

/// The node reserves all paths with these prefixes, because later versions may add routes there.
const NODE_PREFIXES: [&str; 2] = ["/v1/", "/dashboard/"];

/// How long a handler waits for the next part of a request's body. Without this limit, silent clients could keep their
/// requests open forever.
const BODY_PAUSE_TIMEOUT: Duration = Duration::from_secs(30);

/// A slot for the program's router. The slot is empty until the node has joined its cluster. Clones share the slot.
#[derive(Clone)]
pub(crate) struct OwnRoutes {
    router: Arc<OnceLock<OwnRouter>>,
    admission: Arc<Admission>,
    shared: Shared,
}

struct OwnRouter {
    router: Router,
    has_home: bool,
}

impl OwnRoutes {
    pub(crate) fn new(shared: Shared, admission: Admission) -> Self {
        Self { router: Arc::default(), admission: Arc::new(admission), shared }
    }

    /// Returns a router that passes each request either to `node_router` or to the program's router.
    pub(crate) fn beside(&self, node_router: Router) -> Router {
        let starting = self.with_layer(Router::new().fallback(async || not_ready()));
        let starting_home: Router = Router::new().fallback(starting_page);
        let own = self.router.clone();
        Router::new().fallback(move |mut request: Request| {
            if request.uri().path() == "/dashboard/" {
                *request.uri_mut() = Uri::from_static("/dashboard/index.html");
            }
            let router = match (request.uri().path(), own.get()) {
                (HOME, None) if dashboard::is_requested(request.headers()) => &starting_home,
                (HOME, None | Some(OwnRouter { has_home: false, .. })) => &node_router,
                (path, _) if is_node_path(path) => &node_router,
                (_, Some(own)) => &own.router,
                (_, None) => &starting,
            };
            TowerToHyperService::new(router.clone()).call(request)
        })
    }

    /// Begins to serve the program's routes.
    pub(crate) fn set(&self, router: Router) {
        let has_home = paths(&router).iter().any(|path| path == HOME);
        // `set` cannot fail, because a node starts only once.
        let _ = self.router.set(OwnRouter { router: self.with_layer(router), has_home });
    }

    fn with_layer(&self, router: Router) -> Router {
        router.layer(from_fn_with_state((self.admission.clone(), self.shared.clone()), own_layer))
    }
}

/// Restricts a router, including its fallback, to the requests that an argument of type `Caller` accepts.
pub(crate) fn for_clients(router: Router) -> Router {
    router.layer(from_fn(require_client))
}

async fn require_client(request: Request, next: Next) -> Response {
    let mut error = match request.extensions().get::<Authenticated>().cloned() {
        Some(Authenticated(Ok(_))) => return next.run(request).await,
        Some(Authenticated(Err(error))) => error,
        None => ApiError::new(Code::Internal, "the request was not authenticated"),
    };
    error.message += "; to open this route to visitors or end users, add it with NodeBuilder::public_router";
    error.into_response()
}

/// Returns an error if one of the program's routes uses a path that the node reserves. Requests would never reach such
/// a route.
pub(crate) fn check_paths(router: &Router) -> Result<(), String> {
    match paths(router).into_iter().filter(|path| is_node_path(path)).min() {
        None => Ok(()),
        Some(path) => Err(format!(
            "the route {path:?} has a path of the node; the node keeps {} and all paths that begin with {}, so choose \
             another path, such as \"/app\"",
            NODE_PATHS.join(", "),
            NODE_PREFIXES.join(" or ")
        )),
    }
}

fn is_node_path(path: &str) -> bool {
    NODE_PATHS.contains(&path) || NODE_PREFIXES.iter().any(|prefix| path.starts_with(prefix))
}

/// Returns the path patterns of a router. axum exposes them only in its debug output, as `RouteId(7): "/tickets"`. If
/// that format changes, a test fails. The node's paths stay safe even then, because [`OwnRoutes::beside`] does not
/// depend on this function.
fn paths(router: &Router) -> Vec<String> {
    let printed = format!("{router:?}");
    let routes = printed.split(", fallback_router: ").next().unwrap_or_default();
    let path = |entry: &str| {
        let quoted = entry.trim_start_matches(|letter: char| letter.is_ascii_digit()).strip_prefix("): \"")?;
        Some(quoted.split_once('"')?.0.to_owned())
    };
    routes.split("RouteId(").filter_map(path).collect()
}

/// Returns the error for a node that is starting or stopping. Unlike the same error from the `/v1` routes, it omits why
/// the node is waiting, because the client may be unauthenticated.
fn not_ready() -> ApiError {
    ApiError::new(Code::NotReady, "this node is starting or stopping; retry, or ask another node")
}

/// Answers a browser at `/` until the node knows whether the program serves that path. The visitor may be a customer or
/// an operator.
async fn starting_page() -> Response {
    let page = "<!doctype html><html lang=\"en\"><title>Starting</title>\
                <p>This server is starting. The page reloads by itself.<p><a href=\"dashboard/\">For operators</a>";
    let headers = [(header::REFRESH, "2"), (header::RETRY_AFTER, "2")];
    (StatusCode::SERVICE_UNAVAILABLE, headers, Html(page)).into_response()
}

/// The middleware for every request to the program's router.
async fn own_layer(
    State((admission, shared)): State<(Arc<Admission>, Shared)>,
    request: Request,
    next: Next,
) -> Response {
    let is_stream = sse::is_requested(request.headers());
    let answer = async |request: Request| {
        if shared.serving.read(Option::is_none) {
            return not_ready().into_response();
        }
        let handled = AssertUnwindSafe(next.run(request.map(with_pause_timeout))).catch_unwind().await;
        // The panic's message may hold secrets, and the client may be anybody.
        let panicked = "the handler of this route panicked; the node's standard error has the message";
        handled.unwrap_or_else(|_| ApiError::new(Code::Internal, panicked).into_response())
    };
    let response =
        around((&shared, &admission), None, request, |request| admission::admit_public(&admission, request, answer))
            .await;
    if is_stream { sse::retry_on_temporary_error(response) } else { response }
}

/// Makes a request's body fail if the client sends nothing for [`BODY_PAUSE_TIMEOUT`].
fn with_pause_timeout(body: Body) -> Body {
    if body.is_end_stream() {
        return body;
    }
    let parts = stream::try_unfold(body.into_data_stream(), |mut parts| async move {
        let late = |_| axum::Error::new(format!("the client sent nothing for {BODY_PAUSE_TIMEOUT:?}"));
        let part = tokio::time::timeout(BODY_PAUSE_TIMEOUT, parts.next()).await.map_err(late)?.transpose()?;
        Ok::<_, axum::Error>(part.map(|part| (part, parts)))
    });
    Body::from_stream(parts.fuse())
}

#[cfg(test)]
mod tests {
    use axum::routing::get;
    use bytes::Bytes;
    use checked_locks::Published;
    use tokio::time::Instant;

    use super::*;
    use crate::node::http::{SharedState, router};
    use dist_agent_json::codec::Codecs;

    #[test]
    fn every_route_of_the_node_has_a_path_that_the_node_keeps() {
        let shared = SharedState::new(
            Codecs::default(),
            Published::new(None).subscribe(),
            Published::new(None).subscribe(),
            None,
            None,
            10,
        );
        let paths = paths(&router(shared, Admission::new(None, 10)));
        assert!(paths.len() > 30 && paths.iter().all(|path| path == HOME || is_node_path(path)), "{paths:?}");
    }

    #[test]
    fn only_routes_with_paths_of_the_node_are_refused() {
        let with = |path| Router::new().route(path, get(|| async {})).fallback(|| async {});
        for path in ["/healthz", "/v1", "/v1/mine", "/v1/kv/{name}", "/v1/{*rest}", "/dashboard/mine"] {
            assert!(check_paths(&with(path)).unwrap_err().contains(&format!("{path:?}")), "{path}");
        }
        for path in ["/", "/app", "/app/v1/x", "/v10", "/v2/x", "/dashboard", "/metrics/mine", "/{page}", "/{*rest}"] {
            assert_eq!(check_paths(&with(path)), Ok(()), "{path}");
        }
        assert_eq!(paths(&with("/app")), ["/app"], "a fallback must not take the home page");
        assert!(check_paths(&Router::new().nest("/v1", with("/mine"))).is_err());
        assert_eq!(check_paths(&Router::new().nest("/app", with("/"))), Ok(()));
    }

    #[tokio::test(start_paused = true)]
    async fn a_body_fails_when_its_client_is_silent() {
        let parts = stream::iter([Ok::<_, axum::Error>(Bytes::from("a"))]).chain(stream::pending());
        let (body, began) = (with_pause_timeout(Body::from_stream(parts)), Instant::now());
        let error = axum::body::to_bytes(body, 100).await.unwrap_err();
        assert_eq!(
            (error.to_string().as_str(), began.elapsed()),
            ("the client sent nothing for 30s", BODY_PAUSE_TIMEOUT)
        );
    }
}
