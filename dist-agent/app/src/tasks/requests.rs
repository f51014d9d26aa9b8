//! Passes a task's commands, queries and streamed text to its agent.

use std::time::Duration;

use dist_agent_core::agents::{QueryOptions, UntypedAgents};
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
    let (result, is_remembered) = send(agents, id, call, request).await;
    let failed =
        |error: AgentError| Reply::Failed { code: error.code().name(), message: error.to_string(), is_remembered };
    match result {
        Ok(bytes) => match stored::reply(&bytes) {
            Some(Ok(reply)) => Reply::Done(reply.to_owned()),
            Some(Err(refusal)) => Reply::Refused(refusal.to_owned()),
            None => failed(AgentError::unknown("its reply is not JSON".to_owned())),
        },
        Err(AgentError::AgentNotFound { .. }) => Reply::Refused(stored::AGENT_ENDED.to_owned()),
        Err(error) => failed(error),
    }
}

/// Repeats only a request that has certainly not happened. Also returns whether its key has remembered the result.
async fn send(
    agents: &Agents,
    id: &AgentId,
    call: &TaskCall,
    request: &Request,
) -> (Result<Vec<u8>, AgentError>, bool) {
    let (deadline, mut backoff) = (Instant::now() + REQUEST_TIMEOUT, BACKOFF);
    loop {
        let (caller, timeout) = (Caller::Sink(call.task.clone()), deadline.saturating_duration_since(Instant::now()));
        let bytes = match request {
            Request::Command(json, _) | Request::Query(json) => call.request(json),
            Request::Stream(message) => call.stream(message),
        };
        let bytes = match bytes {
            Ok(bytes) => bytes,
            Err(reason) => return (Err(AgentError::malformed(id.module(), reason)), false),
        };
        let (result, is_remembered) = if matches!(request, Request::Query(_)) {
            let options = QueryOptions { caller, rate: None, max_age: Duration::ZERO, timeout };
            (UntypedAgents::new(agents).query_with(id, bytes, options).await, false)
        } else {
            let key = if let Request::Command(_, key) = request { key.clone() } else { None };
            let details =
                UntypedAgents::new(agents).command_in_detail((caller, id), (bytes, key), (false, false), timeout).await;
            details.map_or_else(|error| (Err(error), false), |details| (details.reply, details.is_repeated))
        };
        let retry_at = Instant::now() + backoff.step();
        if retry_at >= deadline || !result.as_ref().is_err_and(AgentError::is_retryable) {
            return (result, is_remembered);
        }
        tokio::time::sleep_until(retry_at).await;
    }
}
