//! Passes the requests of `task.cluster` to the router. A task counts as a client with the role `write`, which is
//! limited to the quota of its agent.

use std::sync::Arc;

use axum::Router;
use axum::body::{Body, to_bytes};
use axum::http::{Request, header};
use axum::response::{IntoResponse as _, Response};
use dist_agent_api::{Code, Role};
use dist_agent_app::protocol::MAX_LINE_BYTES;
use dist_agent_app::task_api::{HttpRequest, TaskApi, TaskClient};
use dist_agent_auth::ApiClient;
use dist_agent_core::caller::TASK_PREFIX;
use dist_agent_core::node_support::http_error::ApiError;
use hyper::service::Service as _;
use hyper_util::service::TowerToHyperService;

use super::admission::OwnClient;
use super::sse;

/// A response must fit into one line of the runner's pipe, together with its head.
const MAX_RESPONSE_BYTES: usize = MAX_LINE_BYTES - 1_024;

/// Makes `router` serve the tasks of an app.
pub(crate) fn serve(api: &TaskApi, router: Router) {
    let service = TowerToHyperService::new(router);
    api.set(move |client, request| {
        let called = as_http(client, request).map(|request| service.call(request));
        Box::pin(async move {
            let response = match called {
                Ok(called) => called.await.into_response(),
                Err(error) => error.into_response(),
            };
            match text_of(response).await {
                Ok(text) => text,
                Err(error) => (error.code.status(), serde_json::to_string(&error.body()).unwrap_or_default()),
            }
        })
    });
}

fn as_http(TaskClient { task, quota }: TaskClient, given: HttpRequest) -> Result<Request<Body>, ApiError> {
    let client = ApiClient { name: format!("{TASK_PREFIX}{task}"), role: Role::Write, quotas: Some(vec![quota]) };
    let request = Request::builder().method(given.method.as_str()).uri(given.path);
    // A token must not give a task other rights.
    let headers = given.headers.iter().filter(|(name, _)| !name.eq_ignore_ascii_case(header::AUTHORIZATION.as_str()));
    let request = headers.fold(request, |request, (name, value)| request.header(name, value));
    let request = request.extension(OwnClient(Arc::new(client))).body(Body::from(given.body));
    request.map_err(|error| ApiError::invalid(format!("the task's request is not valid HTTP: {error}")))
}

async fn text_of(response: Response) -> Result<(u16, String), ApiError> {
    if sse::is_stream(&response) {
        return Err(ApiError::invalid("a task cannot open a stream: query the agent"));
    }
    let status = response.status().as_u16();
    let body = to_bytes(response.into_body(), MAX_RESPONSE_BYTES).await.map_err(|error| {
        let message = format!("a task gets responses of at most {MAX_RESPONSE_BYTES} bytes ({error}): ask for less");
        ApiError::new(Code::Internal, message)
    })?;
    Ok((status, String::from_utf8_lossy(&body).into_owned()))
}
