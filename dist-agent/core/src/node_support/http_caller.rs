//! Passes the [`Caller`] to the handlers of a program's own routes.

use axum::extract::{FromRequestParts, OptionalFromRequestParts};
use axum::http::request::Parts;
use axum::response::{IntoResponse, Response};
use dist_agent_api::Code;

use super::http_error::ApiError;
use crate::caller::Caller;

/// The result of authenticating a request to one of the program's own routes. It is attached to the request as an
/// extension. If authentication has failed, the client gets the error unless the route is public, and its handler has
/// no `Caller` argument.
#[derive(Clone)]
pub struct Authenticated(pub Result<Caller, ApiError>);

/// In a route of `NodeBuilder::router` or `public_router`, a handler with a `Caller` argument accepts only
/// the clients that are listed in the `--tokens` file. Without a valid token or certificate, the answer is 401, and the
/// handler does not run. End users get 401, too: a handler for them takes an `EndUser`.
///
/// `GET`, `HEAD` and `OPTIONS` need the role `read`, and methods that write need `write`. A client with a lower role
/// gets 403. A client that is limited to certain quotas also gets 403, because the node cannot know which quotas the
/// route uses. On a node without `--tokens`, every client is an admin without a name.
impl<S: Send + Sync> FromRequestParts<S> for Caller {
    type Rejection = Response;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, Response> {
        caller(parts).map_err(IntoResponse::into_response)
    }
}

/// An `Option<Caller>` argument is `None` for each request that a `Caller` argument would refuse.
impl<S: Send + Sync> OptionalFromRequestParts<S> for Caller {
    type Rejection = std::convert::Infallible;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Option<Self>, Self::Rejection> {
        Ok(caller(parts).ok())
    }
}

fn caller(parts: &Parts) -> Result<Caller, ApiError> {
    match parts.extensions.get() {
        Some(Authenticated(caller)) => caller.clone(),
        None => Err(ApiError::new(Code::Internal, "a Caller is known only in the routes of NodeBuilder::router")),
    }
}
