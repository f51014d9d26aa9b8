//! Passes the end user to the handlers of a program's own routes.

use std::sync::Arc;

use axum::extract::{FromRequestParts, OptionalFromRequestParts, Request};
use axum::http::request::Parts;
use axum::response::{IntoResponse, Response};
use checked_locks::Mutex;
use dist_agent_api::Code;
use dist_agent_core::caller::Caller;
use dist_agent_core::node_support::http_error::ApiError;
use tokio::sync::{OnceCell, OwnedSemaphorePermit};

use super::Admission;
use super::user_shares::UserPermit;
use super::users::limit_timeout;

/// The end user who has sent a request to a route of [`public_router`](crate::NodeBuilder::public_router).
///
/// A handler with this argument runs only if the request has `Authorization: Bearer TOKEN`, with a valid
/// [user token](https://github.com/dist-agent/dist-agent/blob/main/docs/reference/user-tokens.md#your-own-routes).
/// Otherwise the answer is 401. It is 403 unless the token's signer has `own_routes = true`, and 429 if the user
/// exceeds a limit. The token's rights to agents do not restrict your handler.
///
/// An `Option<EndUser>` is `None` if the request has no user token. An expired token still gets 401, so that the page
/// renews it.
///
/// ```
/// async fn greet(user: dist_agent::EndUser) -> String {
///     format!("hello, {}", user.subject())
/// }
/// ```
#[derive(Debug, Clone)]
pub struct EndUser {
    subject: String,
}

impl EndUser {
    /// The user's id: the token's claim `sub`, after any `subject_prefix` of its signer. It may contain any character.
    pub fn subject(&self) -> &str {
        &self.subject
    }

    /// The user as a [`Caller::User`]. Pass it to `on_behalf_of`, so that the agent sees this user.
    pub fn caller(&self) -> Caller {
        Caller::User { subject: self.subject.clone() }
    }
}

impl<S: Send + Sync> FromRequestParts<S> for EndUser {
    type Rejection = Response;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, Response> {
        let missing = "this route is for end users: send `Authorization: Bearer TOKEN`, with a token of a [[signer]] \
                       in the file of --tokens";
        let user = user_of(parts).await.unwrap_or_else(|| Err(ApiError::new(Code::Unauthenticated, missing)));
        user.map_err(IntoResponse::into_response)
    }
}

impl<S: Send + Sync> OptionalFromRequestParts<S> for EndUser {
    type Rejection = Response;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Option<Self>, Response> {
        user_of(parts).await.transpose().map_err(IntoResponse::into_response)
    }
}

/// The user token of a request. It is verified only if a handler asks for the user, because a program may have JWTs of
/// its own. The request counts once, however many layers ask.
///
/// This holds the request's permits, so keep it while the request is open.
pub(super) struct SentToken {
    admission: Admission,
    token: String,
    node_permit: Mutex<Option<OwnedSemaphorePermit>>,
    admitted: OnceCell<Result<(EndUser, UserPermit), ApiError>>,
}

impl SentToken {
    pub(super) fn new(admission: &Admission, token: String, permit: OwnedSemaphorePermit) -> Self {
        Self { admission: admission.clone(), token, node_permit: Mutex::new(Some(permit)), admitted: OnceCell::new() }
    }

    async fn admit(&self, parts: &mut Parts) -> Result<(EndUser, UserPermit), ApiError> {
        let (user, _) = self.admission.verify_user(&self.token).await?;
        user.check_own_routes()?;
        let share = self.take_share(&user.subject, parts).await?;
        Ok((EndUser { subject: user.subject }, share))
    }

    async fn take_share(&self, subject: &str, parts: &mut Parts) -> Result<UserPermit, ApiError> {
        // The program's routes belong to no quota.
        let (shares, name) = (&self.admission.user_requests, || (String::new(), subject.to_owned()));
        if let Ok(share) = shares.take(name(), 1) {
            return Ok(share);
        }
        limit_timeout(&mut parts.headers)?;
        // A waiting request does not count as open. Otherwise the queues of a few users would fill the node.
        *self.node_permit.lock() = None;
        let share = shares.take_for(parts.version, &mut parts.headers, name(), 1).await;
        // The real request has already passed the check for floods.
        let permit = self.admission.public_permit(&Request::default())?;
        *self.node_permit.lock() = Some(permit);
        share
    }
}

async fn user_of(parts: &mut Parts) -> Option<Result<EndUser, ApiError>> {
    let sent = parts.extensions.get::<Arc<SentToken>>()?.clone();
    let admit = sent.admit(parts);
    let admitted = sent.admitted.get_or_init(|| admit).await;
    Some(admitted.as_ref().map(|(user, _)| user.clone()).map_err(ApiError::clone))
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use axum::http::Version;
    use futures_util::FutureExt as _;
    use tokio::time::Instant;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_request_over_http_2_waits_for_its_share_and_leaves_room_for_other_users() {
        // Each user may have one open request.
        let admission = &Admission::new(None, 4);
        let open = |subject: &'static str, version: Version| async move {
            let permit = admission.public_permit(&Request::default()).ok()?;
            let sent = SentToken::new(admission, String::new(), permit);
            let request = axum::http::Request::builder().version(version).header("x-timeout-ms", "3600000");
            let (mut parts, ()) = request.body(()).unwrap().into_parts();
            let share = sent.take_share(subject, &mut parts).await.ok()?;
            Some((sent, share))
        };
        let (first, began) = (open("ann", Version::HTTP_2).await.unwrap(), Instant::now());
        for (version, seconds) in [(Version::HTTP_11, 0), (Version::HTTP_2, 30)] {
            assert!(open("ann", version).await.is_none());
            assert_eq!(began.elapsed().as_secs(), seconds);
        }
        let mut waiting = pin!(open("ann", Version::HTTP_2));
        assert!(waiting.as_mut().now_or_never().is_none());
        assert_eq!(admission.permits.available_permits(), 3);
        drop(first);
        let _second = waiting.await.unwrap();
        assert_eq!(admission.permits.available_permits(), 3);
    }
}
