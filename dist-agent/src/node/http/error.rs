//! Errors of the HTTP interface. Only this file defines which status belongs to which error code. Most messages are the
//! texts of [`AgentError`] (`src/error.rs`).

use std::time::Duration;

use axum::http::{HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use serde_json::{Value, json};

use crate::error::{
    ASK_ANOTHER_NODE, AgentError, IdempotencyKeyError, NOT_ALLOWED, REPLY_GONE, SEND_AGAIN, UPGRADE_FIRST,
};
use crate::id::IdError;
use crate::node::own_name::own_name;

/// The default for `Retry-After`, used if the error does not specify a retry delay.
const RETRY_AFTER: Duration = Duration::from_secs(1);

/// An error of the HTTP interface.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ApiError {
    pub(crate) code: Code,
    pub(crate) message: String,
    /// How long the client should wait before it retries. Set for all errors with status 429.
    pub(crate) retry_after: Option<Duration>,
}

/// An error code of the HTTP interface, with its status.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Code(pub(crate) StatusCode, pub(crate) &'static str);

impl Code {
    pub(crate) const INVALID_REQUEST: Self = Self(StatusCode::BAD_REQUEST, "invalid_request");
    /// The client has sent no valid token or certificate.
    pub(crate) const UNAUTHENTICATED: Self = Self(StatusCode::UNAUTHORIZED, "unauthenticated");
    /// The client is authenticated, but has no permission for this request.
    pub(crate) const FORBIDDEN: Self = Self(StatusCode::FORBIDDEN, "forbidden");
    pub(crate) const NOT_FOUND: Self = Self(StatusCode::NOT_FOUND, "not_found");
    pub(crate) const QUOTA_NOT_FOUND: Self = Self(StatusCode::NOT_FOUND, "quota_not_found");
    pub(crate) const AGENT_NOT_FOUND: Self = Self(StatusCode::NOT_FOUND, "agent_not_found");
    pub(crate) const UNKNOWN_MODULE: Self = Self(StatusCode::NOT_FOUND, "unknown_module");
    pub(crate) const KEY_NOT_FOUND: Self = Self(StatusCode::NOT_FOUND, "key_not_found");
    pub(crate) const KEYSPACE_NOT_FOUND: Self = Self(StatusCode::NOT_FOUND, "keyspace_not_found");
    pub(crate) const NODE_NOT_FOUND: Self = Self(StatusCode::NOT_FOUND, "node_not_found");
    pub(crate) const METHOD_NOT_ALLOWED: Self = Self(StatusCode::METHOD_NOT_ALLOWED, "method_not_allowed");
    pub(crate) const ALREADY_EXISTS: Self = Self(StatusCode::CONFLICT, "already_exists");
    pub(crate) const IDEMPOTENCY_CONFLICT: Self = Self(StatusCode::CONFLICT, "idempotency_conflict");
    pub(crate) const SERIAL_TOO_OLD: Self = Self(StatusCode::CONFLICT, "serial_too_old");
    pub(crate) const ALREADY_DONE: Self = Self(StatusCode::CONFLICT, "already_done");
    pub(crate) const NOT_REMOVABLE: Self = Self(StatusCode::CONFLICT, "not_removable");
    /// The request is not possible in the node's current state.
    pub(crate) const WRONG_STATE: Self = Self(StatusCode::CONFLICT, "wrong_state");
    /// The request needs a feature of the program's new version, but the upgrade is unfinished or on hold. Every node
    /// refuses the request. The status is not 503, because clients would then retry in vain.
    pub(crate) const UPGRADE_PENDING: Self = Self(StatusCode::CONFLICT, "upgrade_pending");
    pub(crate) const PRECONDITION_FAILED: Self = Self(StatusCode::PRECONDITION_FAILED, "precondition_failed");
    pub(crate) const TOO_LARGE: Self = Self(StatusCode::PAYLOAD_TOO_LARGE, "too_large");
    pub(crate) const UNSUPPORTED_ENCODING: Self = Self(StatusCode::UNSUPPORTED_MEDIA_TYPE, "unsupported_encoding");
    pub(crate) const QUOTA_LIMIT_REACHED: Self = Self(StatusCode::TOO_MANY_REQUESTS, "quota_limit_reached");
    pub(crate) const RATE_LIMITED: Self = Self(StatusCode::TOO_MANY_REQUESTS, "rate_limited");
    pub(crate) const OVERLOADED: Self = Self(StatusCode::TOO_MANY_REQUESTS, "overloaded");
    pub(crate) const AGENT_FAILED: Self = Self(StatusCode::INTERNAL_SERVER_ERROR, "agent_failed");
    pub(crate) const INTERNAL: Self = Self(StatusCode::INTERNAL_SERVER_ERROR, "internal");
    pub(crate) const NO_LEADER: Self = Self(StatusCode::SERVICE_UNAVAILABLE, "no_leader");
    /// This node cannot handle the request, but a node that runs another version of the program can.
    pub(crate) const OTHER_VERSION: Self = Self(StatusCode::SERVICE_UNAVAILABLE, "other_version");
    pub(crate) const NOT_READY: Self = Self(StatusCode::SERVICE_UNAVAILABLE, "not_ready");
    /// The request had many commands, and the node did not start this one.
    pub(crate) const NOT_RUN: Self = Self(StatusCode::SERVICE_UNAVAILABLE, "not_run");
    pub(crate) const UNKNOWN_OUTCOME: Self = Self(StatusCode::GATEWAY_TIMEOUT, "unknown_outcome");
}

impl ApiError {
    pub(crate) fn new(code: Code, message: impl Into<String>) -> Self {
        let retry_after = (code.0 == StatusCode::TOO_MANY_REQUESTS).then_some(RETRY_AFTER);
        Self { code, message: message.into(), retry_after }
    }

    pub(crate) fn invalid(message: impl Into<String>) -> Self {
        Self::new(Code::INVALID_REQUEST, message)
    }

    /// The error for a pagination cursor that does not belong to the requested list.
    pub(crate) fn wrong_cursor() -> Self {
        Self::invalid("the cursor is not valid for this list: pass `next` from the previous page unchanged")
    }

    /// The body of the answer.
    pub(crate) fn body(&self) -> Value {
        let mut body = json!({"error": self.code.1, "message": self.message});
        if let Some(millis) = self.retry_millis() {
            body["retry_after_ms"] = millis.into();
        }
        body
    }

    fn retry_millis(&self) -> Option<u64> {
        self.retry_after.map(|after| u64::try_from(after.as_millis()).unwrap_or(u64::MAX))
    }
}

impl IntoResponse for ApiError {
    fn into_response(self) -> Response {
        let Code(status, _) = self.code;
        let mut response = (status, axum::Json(self.body())).into_response();
        if self.code == Code::UNAUTHENTICATED {
            response.headers_mut().insert(header::WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"));
        }
        if status == StatusCode::SERVICE_UNAVAILABLE {
            // Close the connection, so that a retry may reach another node. A load balancer in front of the nodes may
            // choose a node per connection, not per request.
            response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
        }
        if let Some(millis) = self.retry_millis() {
            // The header takes whole seconds. Round up, so that it is never less than `retry_after_ms` in the body.
            response.headers_mut().insert(header::RETRY_AFTER, millis.div_ceil(1_000).max(1).into());
        }
        response
    }
}

impl From<AgentError> for ApiError {
    fn from(error: AgentError) -> Self {
        let message = explain_size(&error);
        let code = match error {
            AgentError::Malformed { reason, .. } if reason.ends_with(NOT_ALLOWED) => {
                return Self::new(Code::FORBIDDEN, reason);
            }
            AgentError::Id(_) | AgentError::Malformed { .. } => Code::INVALID_REQUEST,
            AgentError::UnknownModule { .. } => Code::UNKNOWN_MODULE,
            AgentError::QuotaNotFound { quota } => return Self::new(Code::QUOTA_NOT_FOUND, no_quota(&quota)),
            AgentError::RateTooSmall { .. } => Code::INVALID_REQUEST,
            AgentError::QuotaLimitReached { .. } => Code::QUOTA_LIMIT_REACHED,
            AgentError::AgentNotFound { .. } => Code::AGENT_NOT_FOUND,
            AgentError::AgentFailed { .. } => Code::AGENT_FAILED,
            AgentError::TooLarge { .. } => Code::TOO_LARGE,
            AgentError::IdempotencyConflict { .. } => Code::IDEMPOTENCY_CONFLICT,
            AgentError::SerialTooOld { .. } => Code::SERIAL_TOO_OLD,
            AgentError::AlreadyDone { .. } => Code::ALREADY_DONE,
            AgentError::NotHappened { reason } if reason.ends_with(UPGRADE_FIRST) => Code::UPGRADE_PENDING,
            AgentError::NotHappened { reason } if reason.ends_with(ASK_ANOTHER_NODE) => Code::OTHER_VERSION,
            AgentError::NotHappened { reason } if reason.ends_with(SEND_AGAIN) => Code::NOT_READY,
            AgentError::NotHappened { .. } => Code::NO_LEADER,
            AgentError::Unknown { reason } if reason == REPLY_GONE => Code::ALREADY_DONE,
            AgentError::Unknown { .. } => Code::UNKNOWN_OUTCOME,
            AgentError::RateLimited { retry_after, .. } => {
                return Self { code: Code::RATE_LIMITED, message, retry_after: Some(retry_after) };
            }
            AgentError::Overloaded { retry_after, .. } => {
                return Self { code: Code::OVERLOADED, message, retry_after: Some(retry_after) };
            }
        };
        Self::new(code, message)
    }
}

/// Returns the error's message. If the message has an encoded size, adds why that differs from the size of the JSON.
fn explain_size(error: &AgentError) -> String {
    match error {
        AgentError::TooLarge { reason } | AgentError::Malformed { reason, .. } | AgentError::AgentFailed { reason }
            if reason.contains(" bytes") && reason.contains(", and at most ") =>
        {
            format!(
                "{error}. This is the encoded size, which can be 8 times the size of the JSON: in free-form JSON, \
                 each value takes at least 16 bytes. A long string takes only its length"
            )
        }
        _ => error.to_string(),
    }
}

/// Returns the message for a missing quota. It includes the command that creates the quota, because this is often the
/// first error that new users see.
fn no_quota(quota: &str) -> String {
    format!("the quota {quota:?} does not exist: create it with `{} ctl quota put {quota} unlimited`", own_name())
}

impl From<IdError> for ApiError {
    fn from(error: IdError) -> Self {
        Self::invalid(error.to_string())
    }
}

impl From<IdempotencyKeyError> for ApiError {
    fn from(error: IdempotencyKeyError) -> Self {
        Self::invalid(error.to_string())
    }
}

#[cfg(test)]
mod tests {
    use raft_fleet::rafted_value::{LogTime, NotHappened, UnknownOutcome};

    use super::*;
    use crate::agents::request_counts::failure;

    #[test]
    fn each_error_has_its_status_and_code() {
        let reason = String::new;
        let rows = [
            (AgentError::NotHappened { reason: reason() }, 503, "no_leader"),
            (AgentError::Unknown { reason: reason() }, 504, "unknown_outcome"),
            (UnknownOutcome::ReplyGone.into(), 409, "already_done"),
            (AgentError::QuotaNotFound { quota: reason() }, 404, "quota_not_found"),
            (AgentError::RateTooSmall { max_tokens: 2 }, 400, "invalid_request"),
            (AgentError::QuotaLimitReached { quota: reason(), limit: 1, used: 1 }, 429, "quota_limit_reached"),
            (AgentError::AgentFailed { reason: reason() }, 500, "agent_failed"),
            (AgentError::TooLarge { reason: reason() }, 413, "too_large"),
        ];
        let reasons = [("no leader", 503, "no_leader"), (UPGRADE_FIRST, 409, "upgrade_pending")];
        let reasons = reasons.into_iter().chain([(ASK_ANOTHER_NODE, 503, "other_version")]);
        let reasons =
            reasons.map(|(end, status, text)| (AgentError::NotHappened { reason: format!("x; {end}") }, status, text));
        for (error, status, text) in rows.into_iter().chain(reasons) {
            let response = ApiError::from(error.clone()).into_response();
            assert_eq!((response.status().as_u16(), ApiError::from(error).code.1), (status, text));
            assert_eq!(response.headers().contains_key(header::CONNECTION), status == 503, "{text}");
        }
    }

    #[test]
    fn only_a_leaderless_group_gives_the_code_no_leader() {
        let (group, log_time) = (|| "g".to_owned(), LogTime::default());
        let version = |lagging| NotHappened::VersionNotReadable { group: group(), version: 2, readable: None, lagging };
        let table = [
            (NotHappened::NoLeader { group: group(), waited: Duration::ZERO }, Code::NO_LEADER),
            (NotHappened::DiskFull { group: group() }, Code::NOT_READY),
            (NotHappened::TooFarAhead { group: group(), log_time, not_after: log_time }, Code::NOT_READY),
            (version(Vec::new()), Code::UPGRADE_PENDING),
            (version(vec!["n1".to_owned()]), Code::OTHER_VERSION),
        ];
        for (reason, code) in table {
            assert_eq!(ApiError::from(AgentError::from(reason.clone())).code, code, "{reason}");
        }
    }

    #[test]
    fn requests_are_counted_by_the_codes_with_which_they_are_answered() {
        let (reason, id) = (String::new, || Box::new(crate::id::AgentId::new("q", "m", "k").unwrap()));
        let (key, retry_after) = (|| "c:1".parse().unwrap(), Duration::ZERO);
        let errors = [
            AgentError::Id(IdError::Key { bytes: 0 }),
            AgentError::UnknownModule { module: reason(), known: Vec::new() },
            AgentError::Malformed { module: reason(), reason: reason() },
            AgentError::QuotaNotFound { quota: reason() },
            AgentError::RateTooSmall { max_tokens: 2 },
            AgentError::QuotaLimitReached { quota: reason(), limit: 1, used: 1 },
            AgentError::AgentNotFound { id: id() },
            AgentError::AgentFailed { reason: reason() },
            AgentError::Overloaded { reason: reason(), retry_after },
            AgentError::RateLimited { id: id(), retry_after },
            AgentError::TooLarge { reason: reason() },
            AgentError::IdempotencyConflict { key: key() },
            AgentError::SerialTooOld { key: key() },
            AgentError::AlreadyDone { key: key() },
            AgentError::NotHappened { reason: reason() },
            AgentError::Unknown { reason: reason() },
            UnknownOutcome::ReplyGone.into(),
        ];
        for error in errors {
            assert_eq!(failure(&error), ApiError::from(error.clone()).code.1, "{error}");
        }
    }

    #[test]
    fn every_429_has_a_retry_delay() {
        let reason = String::new();
        let error = AgentError::Overloaded { reason, retry_after: Duration::from_millis(1_200) };
        let response = ApiError::from(error).into_response();
        assert_eq!(response.headers()[header::RETRY_AFTER], "2");
        let limit = ApiError::new(Code::QUOTA_LIMIT_REACHED, "").into_response();
        assert_eq!(limit.headers()[header::RETRY_AFTER], "1");
    }
}
