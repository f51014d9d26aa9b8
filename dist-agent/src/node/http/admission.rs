//! Decides whether to admit a request, before its body is read. This code rejects cross-site writes from browsers, and
//! authenticates the client. It then checks that the client has the required role, and may use the requested quota
//! (tenant). Finally, it limits the number of open requests.

mod end_user;
mod users;
mod user_shares;

use std::borrow::Cow;
use std::net::Ipv4Addr;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::task::{Context, Poll};

use axum::RequestExt as _;
use axum::body::{Body, HttpBody};
use axum::extract::{MatchedPath, RawPathParams, Request, State};
use axum::http::{HeaderMap, HeaderValue, Method, Version, header};
use axum::middleware::Next;
use axum::response::{IntoResponse as _, Response};
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use checked_locks::Subscription;
use dist_agent_api::{Code, RefusalReason, Role, Route, routes};
use dist_agent_auth::{ApiClient, Clients, UserRates};
use dist_agent_core::caller::Caller;
use dist_agent_core::node_support::http_caller::Authenticated;
use dist_agent_core::node_support::http_error::ApiError;
use futures_util::future::BoxFuture;
use hyper::body::{Frame, SizeHint};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use self::end_user::SentToken;
use self::user_shares::UserShares;
use super::cross_origin::Origins;
use super::large_bodies::LargeBodies;
use super::request::timeout_of;
use super::{dashboard, sse};
use crate::node::http::connections::{CertifiedNames, Delayed};

pub use self::end_user::EndUser;

/// Returns the request's row in the table of routes, or `None` if its path or method is unknown.
fn route_of(request: &Request) -> Option<&'static Route> {
    let method = if request.method() == Method::HEAD { "GET" } else { request.method().as_str() };
    let path = request.extensions().get::<MatchedPath>()?.as_str();
    routes::ALL.iter().copied().find(|route| route.path == path && route.method == method)
}

/// Reserves a quarter of `--max-open-requests` for the listed clients. Without the reserve, end users and anonymous
/// requests to the program's own routes could use up the whole limit, and lock the operator out.
const RESERVED_FOR_NODE_DIVISOR: u32 = 4;

/// The routes that show an overload to the operator. They must still answer when the limit on open requests is reached.
const MONITORING: [&str; 2] = [routes::METRICS.route.path, routes::HEALTH.route.path];
/// How many requests to the routes of [`MONITORING`] may be open beyond the limit on open requests.
const MAX_EXTRA_MONITORING: usize = 16;
/// A request is *late* if a flood has delayed it by more than `timeout / LATE_DIVISOR`.
const LATE_DIVISOR: u32 = 8;
/// One of this many late requests is admitted. Otherwise a large flood would leave the node time only for refusals.
const LATE_PER_ADMITTED: u32 = 8;

/// The requirement that a client must meet for its request to be admitted.
#[derive(Clone, Copy)]
enum Needs<'a> {
    KnownClient,
    /// `quota` is the quota in the request's path, if there is one.
    Role {
        role: Role,
        quota: Option<&'a str>,
    },
}

/// The client of a request that the node itself has built. It needs no token.
#[derive(Clone)]
pub(super) struct OwnClient(pub(super) Arc<ApiClient>);

/// The state for admitting requests: the known clients, and the limit on open requests. Clones share the limit.
#[derive(Clone)]
pub(crate) struct Admission {
    /// The list of clients. With `None`, there is no authentication, and every client is an admin.
    pub(crate) clients: Option<Subscription<Arc<Clients>>>,
    /// Whether to accept any `Host` header. Normally, a node without a list of clients rejects most host names, to
    /// prevent DNS rebinding. This flag turns that protection off.
    has_any_host: bool,
    permits: Arc<Semaphore>,
    monitoring_permits: Arc<Semaphore>,
    max_open: u32,
    late_requests: Arc<AtomicU32>,
    user_requests: Arc<UserShares>,
    user_streams: Arc<UserShares>,
    user_rates: Arc<UserRates>,
    pub(super) origins: Origins,
    pub(super) large_bodies: LargeBodies,
}

impl Admission {
    /// Creates an `Admission` that allows at most `max_open` open requests.
    pub(crate) fn new(clients: Option<Subscription<Arc<Clients>>>, max_open: u32) -> Self {
        let [permits, monitoring_permits] = [max_open as usize, MAX_EXTRA_MONITORING].map(Semaphore::new).map(Arc::new);
        let (late_requests, large_bodies) = (Arc::default(), LargeBodies::new(u64::MAX));
        Self {
            clients,
            has_any_host: false,
            permits,
            monitoring_permits,
            max_open,
            late_requests,
            user_requests: UserShares::new("open requests (or fewer large ones)", max_open as usize),
            user_streams: UserShares::new("streams", usize::MAX),
            user_rates: Arc::default(),
            origins: Origins::default(),
            large_bodies,
        }
    }

    /// Sets the origins whose web pages may call the node.
    pub(crate) fn with_origins(self, origins: Vec<String>) -> Self {
        Self { origins: Origins(origins.into()), ..self }
    }

    /// Limits each end user to a share of the node's streams.
    pub(crate) fn with_streams(self, node_max: usize) -> Self {
        Self { user_streams: UserShares::new("streams", node_max), ..self }
    }

    /// Limits large bodies to a share of the node's memory.
    pub(crate) fn with_memory(self, bytes: u64) -> Self {
        Self { large_bodies: LargeBodies::new(bytes), ..self }
    }

    /// Sets whether a node without a list of clients accepts any host name. An operator enables this with
    /// `--insecure-http`, on an address beyond loopback.
    pub(crate) fn with_any_host(self, has_any_host: bool) -> Self {
        Self { has_any_host, ..self }
    }

    /// Checks every request to a route that requires a role. Returns the request's permit, and its client if the node
    /// has a list of clients.
    fn check(
        &self,
        request: &Request,
        needs: Needs<'_>,
    ) -> Result<(OwnedSemaphorePermit, Option<Arc<ApiClient>>), ApiError> {
        let client = match request.extensions().get() {
            Some(OwnClient(client)) => client.clone(),
            None => {
                self.check_site(request, !request.method().is_safe())?;
                let Some(clients) = &self.clients else { return Ok((self.permit(request)?, None)) };
                let clients = clients.get();
                identify(&clients, request.headers(), request.extensions().get())?.clone()
            }
        };
        if let Needs::Role { role, quota } = needs {
            authorize(&client, role, quota)?;
        }
        Ok((self.permit(request)?, Some(client)))
    }

    /// Checks a command or query that has bypassed the router.
    pub(super) fn check_call(
        &self,
        request: &Request,
        route: &Route,
        quota: &str,
    ) -> Result<(OwnedSemaphorePermit, Caller), ApiError> {
        let role = route.role.unwrap_or(Role::Admin);
        let (permit, client) = self.check(request, Needs::Role { role, quota: Some(quota) })?;
        Ok((permit, caller(client.as_deref())))
    }

    /// Checks a request that the router has matched, and attaches its caller to it.
    async fn check_routed(&self, request: &mut Request, role: Role) -> Result<OwnedSemaphorePermit, ApiError> {
        let asks_for_itself =
            request.extensions().get::<MatchedPath>().is_some_and(|path| path.as_str() == routes::WHO_AM_I.route.path);
        // Read the quota from the decoded path, as the handlers do. If the path cannot be decoded, there is no quota.
        let has_client = self.clients.is_some() || request.extensions().get::<OwnClient>().is_some();
        let path = if has_client { request.extract_parts::<RawPathParams>().await.ok() } else { None };
        let quota = path.iter().flatten().find(|(name, _)| *name == "quota").map(|(_, quota)| quota);
        let needs = if asks_for_itself { Needs::KnownClient } else { Needs::Role { role, quota } };
        let (permit, client) = self.check(request, needs)?;
        if let Some(client) = client {
            request.extensions_mut().insert(caller(Some(&client)));
            if asks_for_itself {
                request.extensions_mut().insert(client);
            }
        }
        Ok(permit)
    }

    /// Returns a future that completes when the request's event stream must end. That happens when the client is
    /// removed from the list of clients, or its rights change. Returns `None` if the node has no such list.
    fn revocation(&self, request: &Request) -> Option<BoxFuture<'static, ()>> {
        let mut clients = self.clients.clone()?;
        let tokens = request.headers().get_all(header::AUTHORIZATION).iter();
        let headers: HeaderMap = tokens.map(|token| (header::AUTHORIZATION, token.clone())).collect();
        let names = request.extensions().get::<CertifiedNames>().cloned();
        let client_in = move |clients: &Arc<Clients>| identify(clients, &headers, names.as_ref()).ok().cloned();
        let admitted = client_in(&clients.get());
        Some(Box::pin(async move {
            if clients.wait_for(|clients| client_in(clients) != admitted).await.is_err() {
                // The list will never change again.
                std::future::pending::<()>().await;
            }
        }))
    }

    /// Checks a request to a route of the program. Such a route may be public, so the client need not be known.
    fn check_public(&self, request: &mut Request) -> Result<OwnedSemaphorePermit, ApiError> {
        // Treat a protocol upgrade as a write. A WebSocket begins with a GET, but the web page that opens it can then
        // send anything.
        let may_write = !request.method().is_safe() || request.headers().contains_key(header::UPGRADE);
        self.check_site(request, may_write)?;
        let caller = self.caller_of_public(request, if may_write { Role::Write } else { Role::Read });
        request.extensions_mut().insert(Authenticated(caller));
        self.public_permit(request)
    }

    fn public_permit(&self, request: &Request) -> Result<OwnedSemaphorePermit, ApiError> {
        let reserved = self.max_open / RESERVED_FOR_NODE_DIVISOR;
        if self.permits.available_permits() <= reserved as usize {
            let message = format!(
                "this node has reached its limit of {} open requests for this route; ask another node",
                self.max_open - reserved
            );
            return Err(ApiError::refusing(RefusalReason::OpenRequests, message));
        }
        self.permit(request)
    }

    fn caller_of_public(&self, request: &Request, needed: Role) -> Result<Caller, ApiError> {
        let Some(clients) = &self.clients else { return Ok(caller(None)) };
        let clients = clients.get();
        if self.user_token(request).is_some() {
            let message = "this route is for listed clients; for user tokens, its handler must take an `EndUser`";
            return Err(ApiError::new(Code::Unauthenticated, message));
        }
        let client = identify(&clients, request.headers(), request.extensions().get())?;
        require_role(client, needed)?;
        if client.quotas.is_some() {
            return Err(forbidden(client, ONLY_QUOTAS));
        }
        Ok(caller(Some(client)))
    }

    /// Refuses requests that a web page of another site may have caused.
    fn check_site(&self, request: &Request, may_write: bool) -> Result<(), ApiError> {
        require_one_host_header(request)?;
        if may_write && (self.origins.of(request.headers()).is_none() || has_browsers_credentials(request)) {
            refuse_cross_site_writes(request)?;
        }
        if self.clients.is_none() && !self.has_any_host {
            refuse_dns_rebinding(request)?;
        }
        Ok(())
    }

    /// Refuses most late requests, so that the node catches up with a flood.
    fn check_delay(&self, request: &Request) -> Result<(), ApiError> {
        let Some(&Delayed(delay)) = request.extensions().get() else { return Ok(()) };
        let Ok(timeout) = timeout_of(request.headers()) else { return Ok(()) };
        let is_chosen = || self.late_requests.fetch_add(1, Ordering::Relaxed).is_multiple_of(LATE_PER_ADMITTED);
        let is_monitoring = MONITORING.contains(&request.uri().path());
        if delay <= timeout / LATE_DIVISOR || is_monitoring || (delay < timeout && is_chosen()) {
            return Ok(());
        }
        let message = format!(
            "this node gets more requests than it can read, and this one has waited for {} of its {} ms; ask another \
             node, or send many commands in one request",
            delay.as_millis(),
            timeout.as_millis()
        );
        Err(ApiError::refusing(RefusalReason::Flood, message))
    }

    fn permit(&self, request: &Request) -> Result<OwnedSemaphorePermit, ApiError> {
        self.check_delay(request)?;
        let extra = |error| match MONITORING.contains(&request.uri().path()) {
            true => self.monitoring_permits.clone().try_acquire_owned(),
            false => Err(error),
        };
        self.permits.clone().try_acquire_owned().or_else(extra).map_err(|_| {
            let message =
                format!("this node has reached its limit of {} open requests; ask another node", self.max_open);
            ApiError::refusing(RefusalReason::OpenRequests, message)
        })
    }
}

/// Answers a request if it is admitted.
pub(super) async fn admit(State(admission): State<Arc<Admission>>, mut request: Request, next: Next) -> Response {
    let path = request.extensions().get::<MatchedPath>();
    // Offer Basic authentication, which makes a browser ask for a password, only for `/`. The other routes are for
    // programs.
    let is_page = path.is_some_and(|path| path.as_str() == "/");
    // `/` serves either a plain page or the dashboard. Only the plain page needs authentication, because the dashboard
    // itself asks its user for a token.
    let is_for_all = is_page && request.method().is_safe() && dashboard::is_requested(request.headers());
    let route = route_of(&request);
    // For an unknown route, `Read` is enough. The client then gets 404 or 405 instead of 403.
    let Some(needed) = route.map_or(Some(Role::Read), |route| route.role).filter(|_| !is_for_all) else {
        return next.run(request).await;
    };
    let stream = route.filter(|route| route.may_stream());
    let url_token = stream.filter(|route| route.is_for_users).and_then(|_| users::take_url_token(&mut request));
    let is_browsers_stream = sse::is_requested(request.headers());
    if let Some(token) = url_token.or_else(|| admission.user_token(&request).map(str::to_owned)) {
        let answer = Box::pin(admission.admit_user(&token, route, request, next)).await.into_response();
        return if is_browsers_stream { sse::retry_on_temporary_error(answer) } else { answer };
    }
    let is_only_stream = stream.is_some_and(|route| route.first_field.is_none());
    let revoked = stream.and_then(|_| admission.revocation(&request));
    match admission.check_routed(&mut request, needed).await {
        Ok(permit) => {
            // After the failure of a node, thousands of streams begin at once. They must leave room for commands.
            let permit = (!is_only_stream).then_some(permit);
            // An admitted request has no caller only if every client is an admin.
            let is_admin = request.extensions().get::<Caller>().is_none_or(Caller::is_admin);
            let mut answer = admission.large_bodies.answer(request, |request| next.run(request)).await;
            if is_admin {
                answer = ApiError::reveal(answer);
            }
            if let Some(revoked) = revoked {
                answer = sse::until(answer, revoked);
            }
            // Streams have a limit of their own, so they do not count as open requests.
            match permit {
                Some(permit) if !sse::is_stream(&answer) => until_sent(answer, permit),
                _ => answer,
            }
        }
        Err(error) if error.code == Code::Overloaded && is_browsers_stream => {
            sse::retry_on_temporary_error(error.into_response())
        }
        Err(error) => {
            let asks_for_password = is_page && error.code == Code::Unauthenticated;
            let mut response = error.into_response();
            if asks_for_password {
                let basic = HeaderValue::from_static("Basic realm=\"dist-agent: a token as the password\"");
                response.headers_mut().append(header::WWW_AUTHENTICATE, basic);
            }
            response
        }
    }
}

/// Checks a request to one of the program's own routes, and runs the request if it is admitted.
pub(super) async fn admit_public<F: Future<Output = Response>>(
    admission: &Admission,
    mut request: Request,
    answer: impl FnOnce(Request) -> F,
) -> Response {
    match admission.check_public(&mut request) {
        Ok(permit) => match admission.user_token(&request).map(str::to_owned) {
            Some(token) => {
                let sent = Arc::new(SentToken::new(admission, token, permit));
                request.extensions_mut().insert(sent.clone());
                until_sent(answer(request).await, sent)
            }
            None => until_sent(answer(request).await, permit),
        },
        Err(error) => error.into_response(),
    }
}

/// Rejects a request with several `Host` headers, because a proxy in front of the node may use a different one than the
/// node does (RFC 9112, 3.2). From HTTP/1.1 on, a request without the header is rejected, too.
fn require_one_host_header(request: &Request) -> Result<(), ApiError> {
    let hosts = request.headers().get_all(header::HOST).iter().count();
    if hosts == 1 || (hosts == 0 && request.version() < Version::HTTP_11) {
        return Ok(());
    }
    Err(ApiError::invalid(format!("the request has {hosts} Host headers; it must have exactly one")))
}

/// Rejects writes from pages of other sites (cross-site request forgery). Such a page can make a visitor's browser send
/// commands. Without this check, the commands could succeed: the browser adds the visitor's credentials, and it may
/// also reach internal nodes that have no authentication. Only browsers send the headers that are checked here, so
/// other clients are not affected.
fn refuse_cross_site_writes(request: &Request) -> Result<(), ApiError> {
    let headers = request.headers();
    let is_from_here = match headers.get("sec-fetch-site").map(|site| site.as_bytes()) {
        // The browser has compared the sites itself, so this works even if a proxy changes the host name.
        Some(site) => matches!(site, b"same-origin" | b"none"),
        // Older browsers send only the page's `Origin`, without `Sec-Fetch-Site`. Newer browsers omit `Sec-Fetch-Site`
        // too, if the connection is not secure.
        None => headers.get(header::ORIGIN).is_none_or(|origin| {
            let page = origin.to_str().ok().and_then(|origin| origin.split_once("://"));
            page.is_some_and(|(_, page)| Some(page) == host(request))
        }),
    };
    if is_from_here {
        return Ok(());
    }
    let message = "cross-site requests from a browser may only read: add the page's origin to --allowed-origins, and \
                   authenticate with `Authorization: Bearer TOKEN`";
    Err(ApiError::new(Code::Forbidden, message))
}

/// Whether the client would be identified by a password or a certificate. A browser adds these by itself, so they must
/// not count for pages of other origins, not even for allowed ones.
fn has_browsers_credentials(request: &Request) -> bool {
    match request.headers().contains_key(header::AUTHORIZATION) {
        true => bearer(request.headers()).is_none(),
        false => request.extensions().get::<CertifiedNames>().is_some(),
    }
}

fn bearer(headers: &HeaderMap) -> Option<&str> {
    let (scheme, token) = headers.get(header::AUTHORIZATION)?.to_str().ok()?.split_once(' ')?;
    scheme.eq_ignore_ascii_case("Bearer").then(|| token.trim())
}

/// Prevents DNS rebinding on a node without authentication, by rejecting host names that contain a dot. Otherwise, a
/// page on the internet could point its own host name at this node, and send requests to it. IP addresses and names
/// without a dot are allowed, because they cannot belong to such a page.
fn refuse_dns_rebinding(request: &Request) -> Result<(), ApiError> {
    let Some(host) = host(request) else { return Ok(()) };
    let name = host.rsplit_once(':').filter(|(_, port)| port.bytes().all(|byte| byte.is_ascii_digit()));
    let name = name.map_or(host, |(name, _)| name);
    let is_address = name.starts_with('[') || name.parse::<Ipv4Addr>().is_ok();
    if is_address || !name.trim_end_matches('.').contains('.') {
        return Ok(());
    }
    let message = format!(
        "a node without a list of clients refuses host names such as {name:?}: start the node with --tokens, or use \
         its IP address"
    );
    Err(ApiError::new(Code::Forbidden, message))
}

/// The host that the request is addressed to.
fn host(request: &Request) -> Option<&str> {
    let header = request.headers().get(header::HOST).and_then(|host| host.to_str().ok());
    request.uri().authority().map(|authority| authority.as_str()).or(header)
}

fn identify<'a>(
    clients: &'a Clients,
    headers: &HeaderMap,
    certified: Option<&CertifiedNames>,
) -> Result<&'a Arc<ApiClient>, ApiError> {
    let unauthenticated = |message| ApiError::new(Code::Unauthenticated, message);
    let mut given = headers.get_all(header::AUTHORIZATION).iter();
    match (given.next(), given.next(), certified) {
        (Some(given), None, _) => {
            let token = token(given.as_bytes());
            let token = token.ok_or_else(|| {
                unauthenticated("Authorization must be `Bearer TOKEN`, or Basic with the token as the password")
            })?;
            clients.by_token(&token).ok_or_else(|| unauthenticated("the token is not one that this node knows"))
        }
        (Some(_), Some(_), _) => Err(unauthenticated("the header Authorization was given more than once")),
        (None, _, Some(CertifiedNames(names))) => {
            names.iter().find_map(|name| clients.by_certificate(name.as_str())).ok_or_else(|| {
                let names = names.iter().map(|name| name.as_str()).collect::<Vec<_>>().join(", ");
                ApiError::new(Code::Forbidden, format!("no known client has a certificate for {names:?}"))
            })
        }
        (None, _, None) => Err(unauthenticated("this node requires a token: send `Authorization: Bearer TOKEN`")),
    }
}

/// The token in an `Authorization` header. The case of the scheme does not matter. Browsers send the token as a
/// password, with any user name.
fn token(value: &[u8]) -> Option<Cow<'_, [u8]>> {
    let space = value.iter().position(|byte| *byte == b' ')?;
    let (scheme, given) = (&value[..space], value[space..].trim_ascii());
    if scheme.eq_ignore_ascii_case(b"Bearer") {
        return Some(given.into());
    }
    let mut pair = BASE64_STANDARD.decode(given).ok().filter(|_| scheme.eq_ignore_ascii_case(b"Basic"))?;
    let colon = pair.iter().position(|byte| *byte == b':')?;
    Some(pair.split_off(colon + 1).into())
}

/// Converts a client to a `Caller`. `client` is `None` if the node has no list of clients. The caller is then an admin.
fn caller(client: Option<&ApiClient>) -> Caller {
    Caller::Client {
        name: client.map(|client| client.name.clone()),
        role: client.map_or(Role::Admin, |client| client.role),
    }
}

fn authorize(client: &ApiClient, needed: Role, quota: Option<&str>) -> Result<(), ApiError> {
    require_role(client, needed)?;
    if client.quotas.is_none() {
        return Ok(());
    }
    match quota {
        Some(quota) if client.has_quota(quota) => Ok(()),
        Some(quota) => Err(forbidden(client, &format!("which may not use the quota {quota:?}"))),
        None => Err(forbidden(client, ONLY_QUOTAS)),
    }
}

const ONLY_QUOTAS: &str = "which is limited to quotas: it may use only paths with a quota, such as /v1/agents/QUOTA";

fn require_role(client: &ApiClient, needed: Role) -> Result<(), ApiError> {
    if client.role < needed {
        return Err(forbidden(client, &format!("which has the role {}: the route requires {needed}", client.role)));
    }
    Ok(())
}

fn forbidden(client: &ApiClient, reason: &str) -> ApiError {
    ApiError::new(Code::Forbidden, format!("access is denied to the client {:?}, {reason}", client.name))
}

/// Makes the request count as open until the body of its answer has been sent completely.
pub(super) fn until_sent(answer: Response, permit: impl Send + Unpin + 'static) -> Response {
    answer.map(|body| Body::new(OpenRequestBody { body, _permit: permit }))
}

struct OpenRequestBody<P> {
    body: Body,
    _permit: P,
}

impl<P: Unpin> HttpBody for OpenRequestBody<P> {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        Pin::new(&mut self.body).poll_frame(context)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

#[cfg(test)]
mod tests;
