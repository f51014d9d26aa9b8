//! Admits the requests of end users. This code checks the token, the route and the quota. The route's handler then
//! checks the agent and the command, because it reads the body.

use std::sync::Arc;
use std::time::Duration;

use axum::RequestExt as _;
use axum::body::Body;
use axum::extract::{RawPathParams, Request};
use axum::http::{HeaderMap, header};
use axum::middleware::Next;
use axum::response::Response;
use checked_locks::Subscription;
use dist_agent_api::Route;
use dist_agent_api::bodies::MAX_BODY_BYTES;
use dist_agent_api::headers::Header;
use dist_agent_auth::{Clients, User};
use dist_agent_core::caller::Caller;
use dist_agent_core::node_support::http_error::ApiError;
use futures_util::StreamExt as _;

use super::{Admission, bearer, until_sent};
use crate::node::http::large_bodies::counted_bytes;
use crate::node::http::request::timeout_of;
use crate::node::http::sse;

/// A request counts once more for each such part of its body, so that one user cannot fill the room for large bodies.
const BODY_BYTES_PER_PLACE: u64 = 64 << 10;
/// An end user's longer timeout is shortened to this, so that a request cannot outlast its token for long.
const MAX_USER_TIMEOUT: Duration = Duration::from_secs(60);

impl Admission {
    /// Returns the token in the header `Authorization`, if it has the form of a JWT, and belongs to no listed client.
    pub(in crate::node::http) fn user_token<'a>(&self, request: &'a Request) -> Option<&'a str> {
        let clients = self.clients.as_ref()?;
        let token = bearer(request.headers()).filter(|token| token.split('.').count() == 3)?;
        let is_single = request.headers().get_all(header::AUTHORIZATION).iter().count() == 1;
        (is_single && clients.get().by_token(token.as_bytes()).is_none()).then_some(token)
    }

    /// Verifies a token, and counts the request towards its user's rate. The receiver shows a later revocation.
    pub(super) async fn verify_user(&self, token: &str) -> Result<(User, Subscription<Arc<Clients>>), ApiError> {
        let no_signer = || User::refused("start the node with a [[signer]] in --tokens".into());
        let clients = self.clients.clone().ok_or_else(no_signer)?;
        let known = clients.get();
        let user = User::verify_now(&known, token).await?;
        Ok((user.counted_in(self.user_rates.clone())?, clients))
    }

    pub(super) async fn admit_user(
        &self,
        token: &str,
        route: Option<&Route>,
        mut request: Request,
        next: Next,
    ) -> Result<Response, ApiError> {
        self.check_site(&request, !request.method().is_safe())?;
        let (user, mut clients) = self.verify_user(token).await?;
        let user = Arc::new(user);
        let route = route.filter(|route| route.is_for_users);
        let route = route.ok_or_else(|| user.forbidden("an end user may only call, watch and listen to agents"))?;
        let path = request.extract_parts::<RawPathParams>().await.ok();
        let quota = path.iter().flatten().find(|(name, _)| *name == "quota");
        let (_, quota) = quota.ok_or_else(|| ApiError::invalid("the path must be percent-encoded UTF-8"))?;
        user.check_quota(quota)?;
        let name = (quota.to_owned(), user.subject.clone());
        limit_timeout(request.headers_mut())?;
        request.extensions_mut().insert(Caller::User { subject: user.subject.clone() });
        request.extensions_mut().insert(user.clone());

        if !route.may_stream() {
            let is_chunked = request.headers().contains_key(header::TRANSFER_ENCODING);
            let bytes = if is_chunked { MAX_BODY_BYTES as u64 } else { counted_bytes(request.headers()) };
            let places = 1 + bytes / BODY_BYTES_PER_PLACE;
            let share =
                self.user_requests.take_for(request.version(), request.headers_mut(), name, places as usize).await?;
            let permit = self.public_permit(&request)?;
            let answer = self.large_bodies.answer(request, |request| next.run(request)).await;
            return Ok(until_sent(answer, (permit, share)));
        }
        // Streams do not count as open requests.
        drop(self.public_permit(&request)?);
        let (share, expired) = (self.user_streams.take(name, 1)?, tokio::time::sleep(user.valid_for));
        let answer = next.run(request).await;
        if !sse::is_stream(&answer) {
            return Ok(answer);
        }
        let ended = async move {
            tokio::select! {
                () = expired => {}
                true = async { clients.wait_for(|clients| user.is_revoked(clients)).await.is_ok() } => {}
            }
        };
        // Unlike `sse::until`, this sends no further event, not even to a client that has paused its reading.
        Ok(until_sent(answer.map(|body| Body::from_stream(body.into_data_stream().take_until(ended))), share))
    }
}

pub(super) fn limit_timeout(headers: &mut HeaderMap) -> Result<(), ApiError> {
    if timeout_of(headers)? > MAX_USER_TIMEOUT {
        headers.insert(Header::Timeout.name(), (MAX_USER_TIMEOUT.as_millis() as u64).into());
    }
    Ok(())
}

/// Removes the parameter `access_token` from the URL, so that no handler can repeat it in a message. A browser's
/// `EventSource` cannot send headers. The characters of a JWT need no percent-encoding.
pub(super) fn take_url_token(request: &mut Request) -> Option<String> {
    const PREFIX: &str = "access_token=";
    let (tokens, others): (Vec<_>, Vec<_>) = request.uri().query()?.split('&').partition(|one| one.starts_with(PREFIX));
    let token = tokens.first()?.strip_prefix(PREFIX)?.to_owned();
    *request.uri_mut() = format!("{}?{}", request.uri().path(), others.join("&")).parse().ok()?;
    Some(token)
}
