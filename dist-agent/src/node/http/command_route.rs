//! Answers `POST /v1/agents/QUOTA/MODULE/KEY/command` without axum's router. This is the most frequent request, and the
//! router would slow it down: on each request, the router and its layers clone their services and box several futures.
//!
//! The router still has this route, and gets the unusual requests, such as those with a percent-encoded path or an
//! end user's token. Both ways call the same functions to admit, run and count a request.

use std::sync::Arc;
use std::time::Instant;

use axum::extract::Request;
use axum::http::Method;
use axum::response::{IntoResponse as _, Response};
use dist_agent_api::bodies::Reply;
use dist_agent_core::caller::Caller;
use dist_agent_core::id::AgentId;
use dist_agent_core::node_support::http_error::ApiError;
use futures_util::future::BoxFuture;

use super::admission::{self, Admission, COMMAND};
use super::connections::Shortcut;
use super::request::Options;
use super::{Shared, agents, around, sse};
use crate::node::http::answer::Answer;

pub(crate) struct CommandRoute {
    pub(crate) shared: Shared,
    pub(crate) admission: Admission,
}

impl Shortcut for CommandRoute {
    fn answer(self: Arc<Self>, request: Request) -> Result<BoxFuture<'static, Response>, Box<Request>> {
        let id = usual_agent(&request).filter(|_| self.admission.user_token(&request).is_none());
        let Some(id) = id else { return Err(Box::new(request)) };
        Ok(Box::pin(async move {
            around((&self.shared, &self.admission), Some(COMMAND), request, |request| self.admit(&id, request)).await
        }))
    }
}

impl CommandRoute {
    async fn admit(&self, id: &AgentId, request: Request) -> Response {
        match self.admission.check_command(&request, id.quota()) {
            Ok((permit, caller)) => {
                let run = |request| async move { self.run(id, caller, request).await.into_response() };
                admission::until_sent(self.admission.large_bodies.answer(request, run).await, permit)
            }
            Err(error) => error.into_response(),
        }
    }

    async fn run(&self, id: &AgentId, caller: Caller, request: Request) -> Result<Answer<Reply>, ApiError> {
        let serving = self.shared.serving()?;
        let options = Options::read(request.headers(), Instant::now())?;
        agents::run_command(&self.shared, &serving, id, caller, options, request.into_body()).await
    }
}

/// If the request is a command that can bypass the router, returns the agent that the command is addressed to.
fn usual_agent(request: &Request) -> Option<AgentId> {
    let path = request.uri().path().strip_prefix("/v1/agents/")?.strip_suffix("/command")?;
    if request.method() != Method::POST || path.contains('%') || sse::is_requested(request.headers()) {
        return None;
    }
    let mut parts = path.split('/');
    let (quota, module, key) = (parts.next()?, parts.next()?, parts.next()?);
    if parts.next().is_some() || key.is_empty() {
        return None;
    }
    AgentId::of(quota, module, key).ok()
}
