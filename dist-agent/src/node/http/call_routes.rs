//! Answers `POST /v1/agents/QUOTA/MODULE/KEY/command` and `…/query` without axum's router. These are the most frequent
//! requests, and the router would slow them down: on each request, it clones its services and boxes several futures.
//!
//! The router still has these routes, and gets the unusual requests, such as those with a percent-encoded path or an
//! end user's token. Both ways call the same functions to admit, run and count a request.

use std::sync::Arc;
use std::time::Instant;

use axum::extract::Request;
use axum::http::Method;
use axum::response::{IntoResponse as _, Response};
use dist_agent_api::bodies::{QueryAnswer, Reply};
use dist_agent_api::{Route, routes};
use dist_agent_core::caller::Caller;
use dist_agent_core::id::AgentId;
use dist_agent_core::node_support::http_error::ApiError;
use futures_util::future::BoxFuture;

use super::admission::{self, Admission};
use super::connections::Shortcut;
use super::request::{MaxAge, Options};
use super::{Shared, agents, around, sse};
use crate::node::http::answer::Answer;

pub(crate) struct CallRoutes {
    pub(crate) shared: Shared,
    pub(crate) admission: Admission,
}

#[derive(Clone, Copy)]
enum Call {
    Command,
    Query,
}

impl Call {
    fn route(self) -> &'static Route {
        match self {
            Self::Command => routes::COMMAND.route,
            Self::Query => routes::QUERY.route,
        }
    }
}

impl Shortcut for CallRoutes {
    fn answer(self: Arc<Self>, request: Request) -> Result<BoxFuture<'static, Response>, Box<Request>> {
        let found = usual_call(&request).filter(|_| self.admission.user_token(&request).is_none());
        let Some((call, id)) = found else { return Err(Box::new(request)) };
        Ok(Box::pin(async move {
            let admit = |request| self.admit(call, &id, request);
            around((&self.shared, &self.admission), Some(call.route().path), request, admit).await
        }))
    }
}

impl CallRoutes {
    async fn admit(&self, call: Call, id: &AgentId, request: Request) -> Response {
        match self.admission.check_call(&request, call.route(), id.quota()) {
            Ok((permit, caller)) => {
                let is_admin = caller.is_admin();
                // These futures are large. Without the box, each of the enclosing steps would copy them.
                let run = |request| -> BoxFuture<'_, Response> {
                    match call {
                        Call::Command => {
                            Box::pin(async move { self.command(id, caller, request).await.into_response() })
                        }
                        Call::Query => Box::pin(async move { self.query(id, caller, request).await.into_response() }),
                    }
                };
                let answer = self.admission.large_bodies.answer(request, run).await;
                admission::until_sent(if is_admin { ApiError::reveal(answer) } else { answer }, permit)
            }
            Err(error) => error.into_response(),
        }
    }

    async fn command(&self, id: &AgentId, caller: Caller, request: Request) -> Result<Answer<Reply>, ApiError> {
        let serving = self.shared.serving()?;
        let options = Options::read(request.headers(), Instant::now())?;
        agents::run_command(&self.shared, &serving, id, caller, options, request.into_body()).await
    }

    async fn query(&self, id: &AgentId, caller: Caller, request: Request) -> Result<Answer<QueryAnswer>, ApiError> {
        let serving = self.shared.serving()?;
        let (options, max_age) = (Options::read(request.headers(), Instant::now())?, MaxAge::read(request.headers())?);
        agents::run_query(&self.shared, &serving, id, caller, max_age, options, request.into_body()).await
    }
}

/// If the request can bypass the router, returns its kind and its agent.
fn usual_call(request: &Request) -> Option<(Call, AgentId)> {
    let path = request.uri().path().strip_prefix("/v1/agents/")?;
    if request.method() != Method::POST || path.contains('%') || sse::is_requested(request.headers()) {
        return None;
    }
    let mut parts = path.splitn(4, '/');
    let (quota, module, key) = (parts.next()?, parts.next()?, parts.next().filter(|key| !key.is_empty())?);
    let call = match parts.next()? {
        "command" => Call::Command,
        "query" => Call::Query,
        _ => return None,
    };
    Some((call, AgentId::of(quota, module, key).ok()?))
}
