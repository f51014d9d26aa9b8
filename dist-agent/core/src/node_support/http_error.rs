//! Turns the errors of all crates into errors of the HTTP interface.

use std::time::Duration;

use axum::http::{HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use dist_agent_api::bodies::{Detail, ErrorBody, REMEMBERED_NOTE};
use dist_agent_api::{Code, RefusalReason, own_name};
use raft_fleet::disaster_recovery::RecoverError;
use raft_fleet::{NodeError, UpgradeRefused};
use raft_kv::{KeyedValue as _, KvError};

use crate::agents::keys::KeysError;
use crate::blob::Blob;
use crate::caller::Caller;
use crate::error::refusal::Refused;
use crate::error::{AgentError, IdempotencyKeyError};
use crate::id::{AgentId, IdError};

/// The default for `Retry-After`, used if the error does not specify a retry delay.
const RETRY_AFTER: Duration = Duration::from_secs(1);

/// The length up to which a message repeats a refusal.
const MAX_QUOTED_CHARS: usize = 500;

/// If encoding adds this much to a command, an error says so.
const MIN_NOTED_GROWTH_BYTES: usize = 4 << 10;

/// Replaces the text of a failure, because an exception or a panic may quote a hidden state.
const HIDDEN_FAILURE: &str = "an agent has failed, and its state is unchanged. Only admins get the cause, which may \
                              quote users' data: see `ctl failures`, or send the request as an admin";

/// An error of the HTTP interface. As a response, it lacks the text of a failure: see [`ApiError::reveal`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ApiError {
    /// The kind of the error.
    pub code: Code,
    /// The explanation for a person.
    pub message: String,
    /// How long the client should wait before it retries. Set for all errors with status 429.
    pub retry_after: Option<Duration>,
    /// Distinguishes errors that have the same code.
    pub detail: Option<Detail>,
    /// The JSON of the error that an agent's method has returned.
    pub refusal: Option<String>,
    /// Whether an idempotency key has remembered this error from an earlier attempt.
    pub is_remembered: bool,
    /// The agent at which a transaction has failed.
    pub agent: Option<Box<AgentId>>,
}

impl ApiError {
    /// Makes an error with the default retry delay.
    pub fn new(code: Code, message: impl Into<String>) -> Self {
        let retry_after = (code.status() == StatusCode::TOO_MANY_REQUESTS).then_some(RETRY_AFTER);
        Self {
            code,
            message: message.into(),
            retry_after,
            detail: None,
            refusal: None,
            is_remembered: false,
            agent: None,
        }
    }

    /// Makes the error for a refusal, with the code and the retry delay of `reason`.
    pub fn refusing(reason: RefusalReason, message: impl Into<String>) -> Self {
        Self { retry_after: reason.retry_after(), detail: Some(reason.into()), ..Self::new(reason.code(), message) }
    }

    /// Returns the body that is sent to the client. If the error has a [`RefusalReason`], it is counted.
    pub fn counted_body(&self) -> ErrorBody {
        Refused::Http.count(self.detail.and_then(Detail::reason));
        self.body()
    }

    /// The error for a method that has returned `Err`, with the JSON of that error.
    pub fn refused(refusal: &str) -> Self {
        let quoted: String = refusal.chars().take(MAX_QUOTED_CHARS).collect();
        Self {
            refusal: Some(refusal.to_owned()),
            ..Self::new(Code::Refused, format!("the agent has refused: {quoted}"))
        }
    }

    /// Marks the refusal or failure that an idempotency key has remembered.
    #[must_use]
    pub fn remembered(self) -> Self {
        let message = self.message + REMEMBERED_NOTE;
        Self { message, is_remembered: true, ..self }
    }

    /// Removes the text of a failure, unless the caller is an admin. Call this for each error inside an answer.
    #[must_use]
    pub fn shown_to(self, caller: &Caller) -> Self {
        if caller.is_admin() { self } else { self.without_failure().unwrap_or(self) }
    }

    /// Puts the text of a failure back into the response for an admin. Any other response stays as it is.
    pub fn reveal(mut response: Response) -> Response {
        response.extensions_mut().remove::<Self>().map_or(response, |error| error.response())
    }

    /// Returns `None` if the error is no failure.
    fn without_failure(&self) -> Option<Self> {
        let hidden = (self.code == Code::AgentFailed).then(|| Self::new(self.code, HIDDEN_FAILURE))?;
        let hidden = Self { agent: self.agent.clone(), ..hidden };
        Some(if self.is_remembered { hidden.remembered() } else { hidden })
    }

    /// Converts the error of a command that has `json_bytes` as JSON, and `encoded_bytes` in the node. If the command
    /// has grown much, it may have exceeded a limit that its sender did not expect.
    pub fn of_command(error: AgentError, json_bytes: usize, encoded_bytes: usize) -> Self {
        let mut error = Self::from(error);
        let has_grown = encoded_bytes >= json_bytes + MIN_NOTED_GROWTH_BYTES;
        if has_grown && matches!(error.code, Code::TooLarge | Code::InvalidRequest | Code::AgentFailed) {
            error.message += &format!(
                ". The command's {json_bytes} bytes of JSON take {encoded_bytes} bytes in the node: in free-form JSON, \
                 each value takes at least 16 bytes. A long string takes only its length"
            );
        }
        error
    }

    /// Makes the error for a malformed request.
    pub fn invalid(message: impl Into<String>) -> Self {
        Self::new(Code::InvalidRequest, message)
    }

    /// The error for a pagination cursor that does not belong to the requested list.
    pub fn wrong_cursor() -> Self {
        Self::invalid("the cursor is not valid for this list: pass `next` from the previous page unchanged")
    }

    /// The body of the answer.
    pub fn body(&self) -> ErrorBody {
        let (error, message) = (self.code.name().to_owned(), self.message.clone());
        let refusal = self.refusal.as_deref().and_then(|json| serde_json::from_str(json).ok());
        let (remembered, agent) = (self.is_remembered.then_some(true), self.agent.as_ref().map(|id| id.stored()));
        ErrorBody {
            refusal,
            error,
            message,
            retry_after_ms: self.retry_millis(),
            detail: self.detail,
            remembered,
            agent,
        }
    }

    fn retry_millis(&self) -> Option<u64> {
        self.retry_after.map(|after| u64::try_from(after.as_millis()).unwrap_or(u64::MAX))
    }

    fn response(&self) -> Response {
        let status = StatusCode::from_u16(self.code.status()).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
        let mut response = (status, axum::Json(self.counted_body())).into_response();
        if self.code == Code::Unauthenticated {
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

impl IntoResponse for ApiError {
    fn into_response(self) -> Response {
        let Some(hidden) = self.without_failure() else { return self.response() };
        let mut response = hidden.response();
        response.extensions_mut().insert(self);
        response
    }
}

impl From<AgentError> for ApiError {
    fn from(error: AgentError) -> Self {
        let (code, refusal) = (error.code(), error.refusal_reason());
        let plain = || match refusal {
            Some(reason) => Self::refusing(reason, error.to_string()),
            None => Self::new(code, error.to_string()),
        };
        match &error {
            AgentError::Malformed { reason, .. } if code == Code::Forbidden => Self::new(code, reason),
            AgentError::CallRefused(call) => {
                Self { agent: Some(Box::new(call.agent.clone())), refusal: call.json.clone(), ..plain() }
            }
            AgentError::QuotaNotFound { quota } => Self::new(code, no_quota(quota)),
            AgentError::RateLimited { retry_after, .. } | AgentError::Overloaded { retry_after, .. } => {
                Self { retry_after: Some(*retry_after), ..plain() }
            }
            _ => plain(),
        }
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

/// Answers 400 `invalid_request`, as `/v1` does.
impl IntoResponse for IdError {
    fn into_response(self) -> Response {
        ApiError::from(self).into_response()
    }
}

/// Answers 400 `invalid_request`, as `/v1` does.
impl IntoResponse for IdempotencyKeyError {
    fn into_response(self) -> Response {
        ApiError::from(self).into_response()
    }
}

impl From<IdempotencyKeyError> for ApiError {
    fn from(error: IdempotencyKeyError) -> Self {
        Self::invalid(error.to_string())
    }
}

impl From<KeysError> for ApiError {
    fn from(error: KeysError) -> Self {
        match error {
            KeysError::Invalid(reason) => Self::invalid(reason),
            KeysError::TooLarge { .. } | KeysError::TooManyKeys(_) => Self::new(Code::TooLarge, error.to_string()),
            KeysError::ConditionFailed { .. } => Self::new(Code::PreconditionFailed, error.to_string()),
            KeysError::Refused(error) => error.into(),
            KeysError::Keyspace(error) => error.into(),
        }
    }
}

impl From<KvError> for ApiError {
    fn from(error: KvError) -> Self {
        let message = error.to_string();
        let code = match error {
            KvError::NotHappened(reason) => return AgentError::from(reason).into(),
            KvError::Moving { .. } | KvError::NotServing { .. } => Code::NoLeader,
            KvError::Unknown(reason) => return AgentError::from(reason).into(),
            KvError::Failed(_) => Code::AgentFailed,
            KvError::KeyNotFound { .. } => Code::KeyNotFound,
            KvError::KeyspaceNotFound { name } => {
                let program = own_name();
                let message = format!("there is no keyspace {name}: create it by `{program} ctl keyspace put {name}`");
                return Self::new(Code::KeyspaceNotFound, message);
            }
            KvError::WrongType { keyspace, type_name, expected } if expected == Blob::NAME => {
                return Self::invalid(format!(
                    "the keyspace {keyspace} has values of the type {type_name}, not plain bytes: only Rust code that \
                     knows this type can read and write its keys"
                ));
            }
            KvError::AlreadyExists { .. } => Code::AlreadyExists,
            KvError::FixedShards { .. } => Code::InvalidRequest,
            KvError::PreconditionFailed { .. } => Code::PreconditionFailed,
            KvError::SerialTooOld { .. } => Code::SerialTooOld,
            KvError::AlreadyDone { .. } => Code::AlreadyDone,
            KvError::IdempotencyConflict { .. } => {
                return Self::new(Code::IdempotencyConflict, format!("{message}, and retry only as the same client"));
            }
            KvError::TooManyClients => return Self::refusing(RefusalReason::IdempotencyKeys, message),
            KvError::TooManyKeyspaces => return Self::refusing(RefusalReason::Keyspaces, message),
            KvError::WrongType { .. }
            | KvError::UnknownType { .. }
            | KvError::Policy(_)
            | KvError::InvalidName { .. }
            | KvError::InvalidKey { .. }
            | KvError::InvalidClient { .. } => Code::InvalidRequest,
        };
        Self::new(code, message)
    }
}

impl From<NodeError> for ApiError {
    fn from(error: NodeError) -> Self {
        let message = error.to_string();
        let code = match error {
            NodeError::NotFound { .. } => Code::NodeNotFound,
            NodeError::InUse { .. }
            | NodeError::Needed { .. }
            | NodeError::LastNode { .. }
            | NodeError::StillDraining { .. } => Code::NotRemovable,
            NodeError::AlreadyDraining { .. }
            | NodeError::AlreadyActive { .. }
            | NodeError::Dead { .. }
            | NodeError::Cancelled { .. } => Code::WrongState,
            NodeError::NotHappened(reason) => return AgentError::from(reason).into(),
            NodeError::Unknown(_) => Code::UnknownOutcome,
            NodeError::Failed(_) => Code::Internal,
        };
        Self::new(code, message)
    }
}

impl From<RecoverError> for ApiError {
    fn from(error: RecoverError) -> Self {
        let code = match error {
            RecoverError::OtherCluster { .. } => Code::InvalidRequest,
            RecoverError::NotReady => Code::NotReady,
        };
        Self::new(code, error.to_string())
    }
}

impl From<UpgradeRefused> for ApiError {
    fn from(error: UpgradeRefused) -> Self {
        let message = error.to_string();
        let code = match error {
            UpgradeRefused::NotHappened(reason) => return AgentError::from(reason).into(),
            UpgradeRefused::Unknown(_) | UpgradeRefused::Undecided { .. } => Code::UnknownOutcome,
            UpgradeRefused::Failed(_) => Code::Internal,
            _ => Code::WrongState,
        };
        Self::new(code, message)
    }
}

/// Answers with the status and the JSON body that `/v1` has for this error. The body includes the error's message,
/// except that of [`AgentError::AgentFailed`], which may quote the agent's state.
impl IntoResponse for AgentError {
    fn into_response(self) -> Response {
        ApiError::from(self).into_response()
    }
}

/// Answers with the status and the JSON body that `/v1/kv` has for this error. The body includes the error's message.
impl IntoResponse for KeysError {
    fn into_response(self) -> Response {
        ApiError::from(self).into_response()
    }
}

#[cfg(test)]
mod tests {
    use raft_fleet::rafted_value::LogTime;
    use raft_fleet::rafted_value::error::{NotHappened, UnknownOutcome};

    use super::*;
    use crate::agents::request_counts::failure;
    use crate::error::cause::Cause;

    #[test]
    fn each_error_has_its_status_and_code() {
        let reason = String::new;
        let rows = [
            (AgentError::not_happened(reason()), 503, "no_leader"),
            (AgentError::unknown(reason()), 504, "unknown_outcome"),
            (UnknownOutcome::ReplyGone.into(), 409, "already_done"),
            (AgentError::QuotaNotFound { quota: reason() }, 404, "quota_not_found"),
            (AgentError::RateTooSmall { max_tokens: 2 }, 400, "invalid_request"),
            (AgentError::QuotaLimitReached { quota: reason(), limit: 1, used: 1 }, 429, "quota_limit_reached"),
            (AgentError::AgentFailed { reason: reason() }, 500, "agent_failed"),
            (AgentError::TooLarge { reason: reason() }, 413, "too_large"),
            (AgentError::refusing(RefusalReason::UpgradePending, reason()), 409, "upgrade_pending"),
            (AgentError::refusing(RefusalReason::OtherVersion, reason()), 503, "other_version"),
        ];
        for (error, status, text) in rows {
            let response = ApiError::from(error.clone()).into_response();
            assert_eq!((response.status().as_u16(), ApiError::from(error).code.name()), (status, text));
            assert_eq!(response.headers().contains_key(header::CONNECTION), status == 503, "{text}");
        }
    }

    #[tokio::test]
    async fn a_response_has_the_text_of_a_failure_only_if_it_is_revealed() {
        let response = || AgentError::AgentFailed { reason: "a diagnosis".into() }.into_response();
        for (response, has_text) in [(response(), false), (ApiError::reveal(response()), true)] {
            assert_eq!(response.status(), StatusCode::INTERNAL_SERVER_ERROR);
            let body = axum::body::to_bytes(response.into_body(), usize::MAX).await.unwrap();
            assert_eq!(String::from_utf8_lossy(&body).contains("diagnosis"), has_text);
        }
    }

    #[test]
    fn an_invalid_key_is_a_response() {
        assert_eq!(IdError::Key { bytes: 0 }.into_response().status(), StatusCode::BAD_REQUEST);
        let error = crate::error::IdempotencyKey::new("", 1).unwrap_err();
        assert_eq!(error.into_response().status(), StatusCode::BAD_REQUEST);
    }

    #[test]
    fn only_a_leaderless_group_gives_the_code_no_leader() {
        let (group, log_time) = (|| "g".to_owned(), LogTime::default());
        let version = |lagging| NotHappened::VersionNotReadable { group: group(), version: 2, readable: None, lagging };
        let table = [
            (NotHappened::NoLeader { group: group(), waited: Duration::ZERO }, Code::NoLeader),
            (NotHappened::DiskFull { group: group() }, Code::NotReady),
            (NotHappened::TooFarAhead { group: group(), log_time, not_after: log_time }, Code::NotReady),
            (version(Vec::new()), Code::UpgradePending),
            (version(vec!["n1".to_owned()]), Code::OtherVersion),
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
            AgentError::malformed("m", reason()),
            AgentError::QuotaNotFound { quota: reason() },
            AgentError::RateTooSmall { max_tokens: 2 },
            AgentError::QuotaLimitReached { quota: reason(), limit: 1, used: 1 },
            AgentError::AgentNotFound { id: id() },
            AgentError::AgentFailed { reason: reason() },
            AgentError::Overloaded { reason: reason(), retry_after, cause: None },
            AgentError::RateLimited { id: id(), retry_after },
            AgentError::TooLarge { reason: reason() },
            AgentError::IdempotencyConflict { key: key() },
            AgentError::SerialTooOld { key: key() },
            AgentError::AlreadyDone { key: key() },
            AgentError::not_happened(reason()),
            AgentError::unknown(reason()),
            UnknownOutcome::ReplyGone.into(),
        ];
        for error in errors {
            assert_eq!(failure(&error), ApiError::from(error.clone()).code.name(), "{error}");
        }
    }

    #[test]
    fn a_refusal_names_its_reason_and_keeps_its_code() {
        let (group, log_time) = (|| "n1 is full".to_owned(), LogTime::default());
        let slow = crate::state_machine::local_state::running_handlers::refusal("m");
        let slow = Cause::Refused(RefusalReason::SlowHandlers).for_sender(slow);
        let buckets = quota::TakeError::TooManyBuckets { max_buckets: 1 }.to_string();
        let ahead = NotHappened::TooFarAhead { group: group(), log_time, not_after: log_time };
        let table: [(AgentError, _, _); 9] = [
            (NotHappened::Overloaded { group: group(), queued: 1 }.into(), "overloaded", Some(Detail::QueueFull)),
            (NotHappened::Stopped { group: group(), reason: slow }.into(), "no_leader", Some(Detail::SlowHandlers)),
            (NotHappened::NoLeader { group: group(), waited: Duration::ZERO }.into(), "no_leader", None),
            (NotHappened::DiskFull { group: group() }.into(), "not_ready", Some(Detail::DiskFull)),
            (ahead.into(), "not_ready", Some(Detail::ClockAhead)),
            (KvError::TooManyClients.into(), "overloaded", Some(Detail::IdempotencyKeys)),
            (AgentError::refusing(RefusalReason::RateBuckets, buckets), "overloaded", Some(Detail::RateBuckets)),
            (AgentError::all_slots_held("q"), "overloaded", Some(Detail::QuotaReserved)),
            (AgentError::quota_full("q", 2, 1), "quota_limit_reached", Some(Detail::QuotaBytes)),
        ];
        for (error, code, detail) in table {
            let body = ApiError::from(error.clone()).body();
            assert_eq!((error.code().name(), body.error.as_str(), body.detail), (code, code, detail), "{error}");
            let public = ApiError::from(error).body();
            assert_eq!(format!("{public:?}"), format!("{body:?}"));
        }
    }

    #[test]
    fn every_429_has_a_retry_delay() {
        let reason = String::new();
        let error = AgentError::Overloaded { reason, retry_after: Duration::from_millis(1_200), cause: None };
        let response = ApiError::from(error).into_response();
        assert_eq!(response.headers()[header::RETRY_AFTER], "2");
        let limit = ApiError::new(Code::QuotaLimitReached, "").into_response();
        assert_eq!(limit.headers()[header::RETRY_AFTER], "1");
    }
}
