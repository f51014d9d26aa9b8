//! Passes a task's commands, queries and streamed text to its agent.

use std::time::Duration;

use dist_agent_core::agents::QueryOptions;
use dist_agent_core::{AgentError, AgentId, Agents, Caller};
use rafted_value::Backoff;
use tokio::time::Instant;

use super::messages::{Reply, Request};
use crate::stored;
use crate::task_call::TaskCall;

/// The time for a request with its retries. It outlasts an election, because a failure may repeat expensive work.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(1));

pub(super) async fn serve(agents: &Agents, id: &AgentId, call: &TaskCall, request: &Request) -> Reply {
    let failed = |error: AgentError| Reply::Failed { code: error.code().name(), message: error.to_string() };
    match send(agents, id, call, request).await {
        Ok(bytes) => match stored::reply(&bytes) {
            Some(Ok(reply)) => Reply::Done(reply.to_owned()),
            Some(Err(refusal)) => Reply::Refused(refusal.to_owned()),
            None => failed(AgentError::unknown("its reply is not JSON".to_owned())),
        },
        Err(AgentError::AgentNotFound { .. }) => Reply::Refused(stored::AGENT_ENDED.to_owned()),
        Err(error) => failed(error),
    }
}

/// Repeats only a request that has certainly not happened.
async fn send(agents: &Agents, id: &AgentId, call: &TaskCall, request: &Request) -> Result<Vec<u8>, AgentError> {
    let (deadline, mut backoff) = (Instant::now() + REQUEST_TIMEOUT, BACKOFF);
    loop {
        let (caller, timeout) = (Caller::Sink(call.task.clone()), deadline.saturating_duration_since(Instant::now()));
        let bytes = match request {
            Request::Command(json, _) | Request::Query(json) => call.request(json),
            Request::Stream(message) => call.stream(message),
        };
        let bytes = bytes.map_err(|reason| AgentError::malformed(id.module(), reason))?;
        let result = if matches!(request, Request::Query(_)) {
            agents.query_with(id, bytes, QueryOptions { caller, rate: None, max_age: Duration::ZERO, timeout }).await
        } else {
            let key = if let Request::Command(_, key) = request { key.clone() } else { None };
            agents.command_from(caller, id, bytes, key, timeout).await
        };
        let (result, retry_at) = (result, Instant::now() + backoff.step());
        if retry_at >= deadline || !result.as_ref().is_err_and(AgentError::is_retryable) {
            return result;
        }
        tokio::time::sleep_until(retry_at).await;
    }
}
