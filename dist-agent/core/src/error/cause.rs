//! The error that this crate passes around. [`AgentError`] is released, so it cannot get a field for the cause. It
//! shows the cause only by a phrase, which `released/phrases.rs` writes when an error leaves the crate.

use dist_agent_api::{Code, RefusalReason};
use raft_kv::KvError;
use rafted_value::{CommandError, NotHappened, QueryError, UnknownOutcome};

use super::AgentError;
use crate::id::IdError;

/// Distinguishes errors that have the same variant of [`AgentError`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Cause {
    /// A limit or a condition has kept the request from running.
    Refused(RefusalReason),
    /// A hold of upgrades prevents the write.
    Held,
    /// The agent cannot be erased while it has pending effects.
    EffectsBeforeErasure,
    /// The agent does not allow the command from this caller.
    NotAllowed,
    /// The command is an internal method of an app.
    InternalCommand,
    /// The query is an internal method.
    InternalQuery,
    /// The command creates an agent, which exists already.
    Exists,
    /// The request ran, but its reply is lost.
    ReplyGone,
    /// A search would miss agents that are not indexed yet.
    IndexBuilding,
}

/// An error with its cause. The message may be only the start of a sentence, which the cause's phrase completes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RequestError {
    pub(crate) kind: AgentError,
    pub(crate) cause: Option<Cause>,
}

impl Cause {
    pub(crate) const UPGRADE_PENDING: Self = Self::Refused(RefusalReason::UpgradePending);

    /// Makes the error for a request that this cause has kept from running.
    pub(crate) fn not_happened(self, reason: String) -> RequestError {
        AgentError::NotHappened { reason }.because(self)
    }
}

impl AgentError {
    pub(crate) fn because(self, cause: Cause) -> RequestError {
        RequestError { kind: self, cause: Some(cause) }
    }

    /// Returns the code of this error if it has this cause.
    pub(crate) fn code_with(&self, cause: Option<Cause>) -> Code {
        if let Some(reason) = self.refusal_with(cause) {
            return reason.code();
        }
        match (self, cause) {
            (_, Some(Cause::Exists)) => Code::AlreadyExists,
            (_, Some(Cause::IndexBuilding)) => Code::IndexBuilding,
            (_, Some(Cause::NotAllowed | Cause::InternalCommand | Cause::InternalQuery)) => Code::Forbidden,
            (_, Some(Cause::ReplyGone)) | (Self::AlreadyDone { .. }, _) => Code::AlreadyDone,
            (Self::Id(_) | Self::Malformed { .. } | Self::RateTooSmall { .. }, _) => Code::InvalidRequest,
            (Self::UnknownModule { .. }, _) => Code::UnknownModule,
            (Self::QuotaNotFound { .. }, _) => Code::QuotaNotFound,
            (Self::QuotaLimitReached { .. }, _) => Code::QuotaLimitReached,
            (Self::AgentNotFound { .. }, _) => Code::AgentNotFound,
            (Self::AgentFailed { .. }, _) => Code::AgentFailed,
            (Self::TooLarge { .. }, _) => Code::TooLarge,
            (Self::IdempotencyConflict { .. }, _) => Code::IdempotencyConflict,
            (Self::SerialTooOld { .. }, _) => Code::SerialTooOld,
            (Self::RateLimited { .. }, _) => Code::RateLimited,
            (Self::Overloaded { .. }, _) => Code::Overloaded,
            (Self::NotHappened { .. }, _) => Code::NoLeader,
            (Self::Unknown { .. }, _) => Code::UnknownOutcome,
        }
    }

    fn refusal_with(&self, cause: Option<Cause>) -> Option<RefusalReason> {
        match (self, cause) {
            (Self::RateLimited { .. }, _) => Some(RefusalReason::RateLimit),
            (Self::QuotaLimitReached { .. }, _) => Some(RefusalReason::QuotaAgents),
            (_, Some(Cause::Refused(reason))) => Some(reason),
            (_, Some(Cause::Held)) => Some(RefusalReason::UpgradePending),
            (_, Some(Cause::EffectsBeforeErasure)) => Some(RefusalReason::PendingEffects),
            _ => None,
        }
    }
}

impl RequestError {
    /// Makes the error for a refusal, with the code and the retry delay of `reason`.
    pub(crate) fn refusing(reason: RefusalReason, message: String) -> Self {
        match reason.retry_after().filter(|_| reason.code().status() == 429) {
            Some(retry_after) => {
                AgentError::Overloaded { reason: message, retry_after }.because(Cause::Refused(reason))
            }
            None => Cause::Refused(reason).not_happened(message),
        }
    }

    /// The code with which the HTTP interface reports this error.
    pub fn code(&self) -> Code {
        self.kind.code_with(self.cause)
    }

    /// Returns the limit or condition that has kept the request from running, if there is one.
    pub(crate) fn refusal_reason(&self) -> Option<RefusalReason> {
        self.kind.refusal_with(self.cause)
    }
}

/// Makes an error without a cause. For the error of a public method, use `RequestError::from_public`.
impl From<AgentError> for RequestError {
    fn from(kind: AgentError) -> Self {
        Self { kind, cause: None }
    }
}

impl From<IdError> for RequestError {
    fn from(error: IdError) -> Self {
        AgentError::Id(error).into()
    }
}

impl From<KvError> for RequestError {
    fn from(error: KvError) -> Self {
        let reason = error.to_string();
        match error {
            KvError::NotHappened(why) => why.into(),
            KvError::Unknown(why) => why.into(),
            KvError::AlreadyDone { .. } => UnknownOutcome::ReplyGone.into(),
            KvError::SerialTooOld { .. } => AgentError::Unknown { reason }.into(),
            KvError::Failed(reason) => AgentError::AgentFailed { reason }.into(),
            KvError::InvalidKey { bytes } => IdError::Key { bytes }.into(),
            KvError::TooManyClients => Self::refusing(RefusalReason::IdempotencyKeys, reason),
            _ => AgentError::NotHappened { reason }.into(),
        }
    }
}

impl From<CommandError> for RequestError {
    fn from(error: CommandError) -> Self {
        match error {
            CommandError::NotHappened(reason) => reason.into(),
            CommandError::Unknown(reason) => reason.into(),
            CommandError::Failed(reason) => AgentError::AgentFailed { reason }.into(),
        }
    }
}

impl From<QueryError> for RequestError {
    fn from(error: QueryError) -> Self {
        match error {
            QueryError::NotHappened(reason) => reason.into(),
            QueryError::Failed(reason) => AgentError::AgentFailed { reason }.into(),
        }
    }
}

impl From<UnknownOutcome> for RequestError {
    fn from(error: UnknownOutcome) -> Self {
        match error {
            UnknownOutcome::ReplyGone => AgentError::Unknown { reason: String::new() }.because(Cause::ReplyGone),
            other => AgentError::Unknown { reason: other.to_string() }.into(),
        }
    }
}

impl From<NotHappened> for RequestError {
    fn from(error: NotHappened) -> Self {
        let reason = error.to_string();
        match error {
            NotHappened::TooLarge { .. } => AgentError::TooLarge { reason }.into(),
            NotHappened::Overloaded { .. } => Self::refusing(RefusalReason::QueueFull, reason),
            // The command has a new version, which an upgrade has introduced. All replicas can read that version, but
            // the upgrade is not final yet. If such a command ran, the upgrade could no longer be rolled back.
            NotHappened::VersionNotReadable { lagging, .. } if lagging.is_empty() => {
                Self::refusing(RefusalReason::UpgradePending, reason + ";")
            }
            // Some replicas cannot read this version of the command. Suggest another node, because a node with an older
            // program would send the command in an older version. A retry may also succeed, because those replicas may
            // just be restarting.
            NotHappened::VersionNotReadable { .. } => Self::refusing(RefusalReason::OtherVersion, reason + ";"),
            NotHappened::DiskFull { .. } => Self::refusing(RefusalReason::DiskFull, reason + "; then send it again"),
            NotHappened::TooFarAhead { .. } => {
                Self::refusing(RefusalReason::ClockAhead, reason + "; then send it again")
            }
            NotHappened::Stopped { group, reason } => Self::from_replica(group, &reason),
            _ => AgentError::NotHappened { reason }.into(),
        }
    }
}
