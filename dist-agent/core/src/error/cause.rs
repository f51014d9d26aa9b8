//! The typed cause of an [`AgentError`], the advice for each cause, and the conversions from lower crates.

use dist_agent_api::{Code, RefusalReason};
use raft_kv::KvError;
use rafted_value::CommandError;
use rafted_value::error::{NotHappened, QueryError, UnknownOutcome};

use super::AgentError;
use crate::id::IdError;

/// Distinguishes errors that have the same variant of [`AgentError`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Cause {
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
    /// A deletion would drop pending effects or dead letters.
    UnsentEffects,
    /// The command names a sink that is not open to clients.
    ClosedSink,
}

impl Cause {
    pub(crate) const UPGRADE_PENDING: Self = Self::Refused(RefusalReason::UpgradePending);

    /// A replica refuses a request with `NotHappened::Stopped`, which has only a text. That text begins with the code
    /// of its cause. Users' keys are never at the start.
    const CODES: [(Self, &str); 3] = [
        (Self::Held, "[cause 1] "),
        (Self::UPGRADE_PENDING, "[cause 2] "),
        (Self::Refused(RefusalReason::SlowHandlers), "[cause 3] "),
    ];

    /// The end of each message with this cause.
    fn advice(self) -> &'static str {
        use RefusalReason::*;
        match self {
            Self::Held => "end the hold with `ctl upgrade hold --end`, or see `ctl upgrade status`",
            Self::Refused(UpgradePending) => "see `ctl upgrade status`",
            Self::Refused(OtherVersion) => "ask another node, or upgrade the older program",
            Self::Refused(QueueFull) => "requests are in flight or waiting; retry later",
            Self::Refused(QuotaBytes) => {
                "Delete rows or end agents, or raise the limit with `ctl quota put --max-bytes`"
            }
            Self::Refused(PendingEffects) => {
                "has too many effects waiting (the limits are 1,024 effects and 1 MiB, and --sink-backlog for each \
                 sink): `ctl effects` shows why they wait"
            }
            Self::Refused(SlowHandlers) => "correct the module, and restart the node",
            Self::Refused(IdempotencyKeys) => "set a shorter retention time for requests",
            Self::Refused(RateBuckets) => "buckets: try again later, or raise the maximum",
            Self::Refused(QuotaReserved) => "are currently reserved for other agents",
            Self::Refused(QuotaDeletion) => "are still being removed",
            Self::Refused(DiskFull) => "or move the leader; then send it again",
            Self::Refused(ClockAhead) => "or the clocks of the group's nodes; then send it again",
            Self::Refused(Rewinding) => "is being rewound",
            Self::Refused(Restoring) => "until a restore has ended: retry later, or see `ctl status`",
            Self::Refused(_) => "",
            Self::EffectsBeforeErasure => "wait for them, or force the erasure",
            Self::UnsentEffects => "or add `force` to drop the effects",
            Self::NotAllowed => "may not send this command (see Agent::allows)",
            Self::InternalCommand => "may not send this command: call it from an agent, a timer or a task",
            Self::InternalQuery => "may not send this query: call it from the program's own code",
            Self::ClosedSink => "send from an agent, or add `open-to-clients = true` to the sink in --sink-options",
            Self::Exists => "exists already: use another key, or end the agent first",
            Self::IndexBuilding => "retry later, or set `allow_incomplete`; `ctl indexes` shows the progress",
            Self::ReplyGone => {
                "the request ran, and its reply is too large to send or is no longer kept: read the state to see the \
                 result"
            }
        }
    }

    /// Appends the advice to the start of a message. The message of a lower crate or a replica may have it already.
    pub(crate) fn complete(self, start: String) -> String {
        match self.advice() {
            advice if start.ends_with(advice) => start,
            advice => format!("{start} {advice}").trim_start().to_owned(),
        }
    }

    /// Returns the text with which a replica refuses a request. [`AgentError::from_code`] reads it.
    pub(crate) fn for_sender(self, start: String) -> String {
        let code = Self::CODES.iter().find(|(cause, _)| *cause == self).map_or("", |(_, code)| code);
        format!("{code}{}", self.complete(start))
    }

    /// Makes the error for a request that this cause has kept from running.
    pub(crate) fn not_happened(self, start: String) -> AgentError {
        AgentError::not_happened(start).because(self)
    }
}

impl AgentError {
    /// Makes an [`AgentError::NotHappened`] without a cause.
    pub fn not_happened(reason: String) -> Self {
        Self::NotHappened { reason, cause: None }
    }

    /// Makes an [`AgentError::Unknown`] without a cause.
    pub fn unknown(reason: String) -> Self {
        Self::Unknown { reason, cause: None }
    }

    /// Makes an [`AgentError::Malformed`] without a cause.
    pub fn malformed(module: &str, reason: String) -> Self {
        Self::Malformed { module: module.to_owned(), reason, cause: None }
    }

    /// Distinguishes errors that have the same variant. Decide by this value or by [`AgentError::code`], because
    /// messages may be reworded.
    pub fn cause(&self) -> Option<Cause> {
        match self {
            Self::RateLimited { .. } => Some(Cause::Refused(RefusalReason::RateLimit)),
            Self::QuotaLimitReached { .. } => Some(Cause::Refused(RefusalReason::QuotaAgents)),
            Self::Malformed { cause, .. }
            | Self::NotHappened { cause, .. }
            | Self::Overloaded { cause, .. }
            | Self::Unknown { cause, .. } => *cause,
            _ => None,
        }
    }

    /// The code with which the HTTP interface reports this error. It is more precise than the variant. For example, it
    /// distinguishes a missing leader from an unfinished upgrade, during which a retry is useless.
    pub fn code(&self) -> Code {
        if let Some(reason) = self.refusal_reason() {
            return reason.code();
        }
        match (self, self.cause()) {
            (_, Some(Cause::Exists)) => Code::AlreadyExists,
            (_, Some(Cause::UnsentEffects)) => Code::WrongState,
            (_, Some(Cause::IndexBuilding)) => Code::IndexBuilding,
            (_, Some(Cause::NotAllowed | Cause::InternalCommand | Cause::InternalQuery | Cause::ClosedSink)) => {
                Code::Forbidden
            }
            (_, Some(Cause::ReplyGone)) | (Self::AlreadyDone { .. }, _) => Code::AlreadyDone,
            (Self::Id(_) | Self::Malformed { .. } | Self::RateTooSmall { .. }, _) => Code::InvalidRequest,
            (Self::UnknownModule { .. }, _) => Code::UnknownModule,
            (Self::QuotaNotFound { .. }, _) => Code::QuotaNotFound,
            (Self::QuotaLimitReached { .. }, _) => Code::QuotaLimitReached,
            (Self::AgentNotFound { .. }, _) => Code::AgentNotFound,
            (Self::AgentFailed { .. }, _) => Code::AgentFailed,
            (Self::TooLarge { .. }, _) => Code::TooLarge,
            (Self::AlreadyRefused { .. }, _) => Code::Refused,
            (Self::CallRefused(call), _) => call.code,
            (Self::IdempotencyConflict { .. }, _) => Code::IdempotencyConflict,
            (Self::SerialTooOld { .. }, _) => Code::SerialTooOld,
            (Self::RateLimited { .. }, _) => Code::RateLimited,
            (Self::Overloaded { .. }, _) => Code::Overloaded,
            (Self::NotHappened { .. }, _) => Code::NoLeader,
            (Self::Unknown { .. }, _) => Code::UnknownOutcome,
        }
    }

    /// Returns the limit or condition that has kept the request from running, if there is one.
    pub(crate) fn refusal_reason(&self) -> Option<RefusalReason> {
        match self.cause()? {
            Cause::Refused(reason) => Some(reason),
            Cause::Held => Some(RefusalReason::UpgradePending),
            Cause::EffectsBeforeErasure => Some(RefusalReason::PendingEffects),
            _ => None,
        }
    }

    /// Sets the cause, and completes the message with its advice.
    pub(crate) fn because(mut self, new: Cause) -> Self {
        if let Self::Malformed { reason, cause, .. }
        | Self::NotHappened { reason, cause }
        | Self::Overloaded { reason, cause, .. }
        | Self::Unknown { reason, cause } = &mut self
        {
            (*reason, *cause) = (new.complete(std::mem::take(reason)), Some(new));
        }
        self
    }

    /// Makes the error for a refusal, with the code and the retry delay of `refusal`.
    pub(crate) fn refusing(refusal: RefusalReason, reason: String) -> Self {
        match refusal.retry_after().filter(|_| refusal.code().status() == 429) {
            Some(retry_after) => Self::Overloaded { reason, retry_after, cause: None },
            None => Self::not_happened(reason),
        }
        .because(Cause::Refused(refusal))
    }

    /// Reads the text of [`Cause::for_sender`]. Returns `None` if the text has no code.
    pub(crate) fn from_code(text: &str) -> Option<Self> {
        let text = text.strip_prefix(NotHappened::HELD).unwrap_or(text);
        Cause::CODES.iter().find_map(|(cause, code)| Some(cause.not_happened(text.strip_prefix(code)?.to_owned())))
    }
}

impl From<KvError> for AgentError {
    fn from(error: KvError) -> Self {
        let reason = error.to_string();
        match error {
            KvError::NotHappened(why) => why.into(),
            KvError::Unknown(why) => why.into(),
            KvError::AlreadyDone { .. } => UnknownOutcome::ReplyGone.into(),
            KvError::SerialTooOld { .. } => AgentError::unknown(reason),
            KvError::Failed(reason) => AgentError::AgentFailed { reason },
            KvError::InvalidKey { bytes } => IdError::Key { bytes }.into(),
            KvError::TooManyClients => Self::refusing(RefusalReason::IdempotencyKeys, reason),
            _ => AgentError::not_happened(reason),
        }
    }
}

impl From<CommandError> for AgentError {
    fn from(error: CommandError) -> Self {
        match error {
            CommandError::NotHappened(reason) => reason.into(),
            CommandError::Unknown(reason) => reason.into(),
            CommandError::Failed(reason) => AgentError::AgentFailed { reason },
        }
    }
}

impl From<QueryError> for AgentError {
    fn from(error: QueryError) -> Self {
        match error {
            QueryError::NotHappened(reason) => reason.into(),
            QueryError::Failed(reason) => AgentError::AgentFailed { reason },
        }
    }
}

impl From<UnknownOutcome> for AgentError {
    fn from(error: UnknownOutcome) -> Self {
        match error {
            UnknownOutcome::ReplyGone => AgentError::unknown(String::new()).because(Cause::ReplyGone),
            other => AgentError::unknown(other.to_string()),
        }
    }
}

impl From<NotHappened> for AgentError {
    fn from(error: NotHappened) -> Self {
        let reason = error.to_string();
        match error {
            NotHappened::TooLarge { .. } => AgentError::TooLarge { reason },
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
            NotHappened::Stopped { group, reason: text } => match Self::from_code(&text) {
                Some(Self::NotHappened { reason, cause }) if cause != Some(Cause::Held) => {
                    Self::NotHappened { reason: NotHappened::Stopped { group, reason }.to_string(), cause }
                }
                None if text.ends_with(Cause::UPGRADE_PENDING.advice()) => {
                    // A replica with forms 6 sends no code if its app lacks the method of a query.
                    const _: rafted_value::Gate = rafted_value::Gate::new(7);
                    Cause::UPGRADE_PENDING.not_happened(reason)
                }
                held => held.unwrap_or(Self::not_happened(reason)),
            },
            _ => AgentError::not_happened(reason),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stopped(reason: String) -> AgentError {
        NotHappened::Stopped { group: "g".to_owned(), reason }.into()
    }

    #[test]
    fn a_code_gives_the_cause_whatever_the_wording_and_users_never_see_it() {
        assert_eq!(Cause::CODES.map(|(_, code)| code), ["[cause 1] ", "[cause 2] ", "[cause 3] "]);
        for (cause, code) in Cause::CODES {
            assert_eq!(stopped(format!("{code}other words")).cause(), Some(cause));
            for prefix in ["", NotHappened::HELD] {
                let error = stopped(format!("{prefix}{}", cause.for_sender("start:".to_owned())));
                assert_eq!(error.cause(), Some(cause));
                let text = error.to_string();
                assert!(!text.contains(code) && text.matches(cause.advice()).count() == 1, "{text}");
            }
        }
    }

    #[test]
    fn a_query_that_a_replica_with_forms_6_lacks_waits_for_the_upgrade() {
        assert_eq!(stopped("no such method: see `ctl upgrade status`".to_owned()).code(), Code::UpgradePending);
    }

    #[test]
    fn words_choose_no_cause() {
        assert_eq!(stopped("agent q/m/[cause 1] x: it cannot run".to_owned()).cause(), None);
        assert_eq!(stopped(Cause::Exists.advice().to_owned()).code(), Code::NoLeader);
        assert_eq!(AgentError::malformed("m", Cause::Exists.advice().to_owned()).code(), Code::InvalidRequest);
    }
}
