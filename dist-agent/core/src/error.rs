//! Errors of requests to agents and to quotas (tenants). Each error shows the caller whether the request may have taken
//! effect.

pub mod refusal;
pub mod cause;
pub mod refused_call;

use std::time::Duration;

use dist_agent_api::Code;
use raft_kv::limits::{MAX_KEPT_FOR, MAX_REQUEST_NAME_BYTES, MIN_KEPT_FOR, REPLIES_KEPT_FOR};
use raft_kv::request::Request;
use raft_kv::{KeyedValue, Keyspace, TEXT, is_request_name};

use self::cause::Cause;
use self::refused_call::RefusedCall;
use crate::config::ConfigError;
use crate::id::{AgentId, IdError};

/// The number of tokens that a command costs under a rate limit. A query costs 1.
pub(crate) const COMMAND_TOKENS: u32 = 3;

const MAY_HAVE_HAPPENED: &str = "the request may or may not have happened: ";

/// The error of a request to an agent, or of a request that reads or changes quotas.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum AgentError {
    /// A name or key is not allowed.
    #[error(transparent)]
    Id(#[from] IdError),
    /// No module (agent type) of this name is registered.
    #[error("the module {module:?} is not known; known modules: {}", known.join(", "))]
    UnknownModule {
        /// The module that the request named.
        module: String,
        /// The modules that are registered.
        known: Vec<String>,
    },
    /// The module cannot read the command or query, finds it invalid, or does not allow it from this caller
    /// ([`AgentError::is_forbidden`]). Nothing happened.
    #[error("the request is not valid for the module {module:?}: {reason}")]
    Malformed {
        /// The module.
        module: String,
        /// Why the request is not valid.
        reason: String,
        /// See [`AgentError::cause`].
        cause: Option<Cause>,
    },
    /// The quota does not exist.
    #[error("the quota {quota:?} does not exist: create it first")]
    QuotaNotFound {
        /// The name that was given.
        quota: String,
    },
    /// The rate limit's token bucket is too small for a single command.
    #[error("the rate limit's bucket holds {max_tokens} tokens, but a command costs {COMMAND_TOKENS}: enlarge it")]
    RateTooSmall {
        /// The capacity of the token bucket.
        max_tokens: u32,
    },
    /// The agent does not exist, and cannot be created because its quota is full.
    #[error("the quota {quota:?} allows {limit} agents, {used} are active: raise its limit or delete some agents")]
    QuotaLimitReached {
        /// The quota.
        quota: String,
        /// The maximum number of agents in the quota.
        limit: u64,
        /// The current number of agents in the quota.
        used: u64,
    },
    /// The agent does not exist. A query does not create an agent.
    #[error("the agent {id} is not active: send it a command first, one that creates it")]
    AgentNotFound {
        /// The agent.
        id: Box<AgentId>,
    },
    /// The agent's code panicked. The agent's state is unchanged.
    #[error("{reason}; its state is unchanged")]
    AgentFailed {
        /// The message of the panic.
        reason: String,
    },
    /// The shard is overloaded. This error also occurs if a new agent cannot be created right now, because other
    /// processes have temporarily reserved all remaining room in the quota, or if a command would add data to a quota
    /// that has reached its byte limit. Nothing happened.
    #[error("{reason}; retry in {retry_after:?}")]
    Overloaded {
        /// Why the request was refused now.
        reason: String,
        /// When to try again.
        retry_after: Duration,
        /// See [`AgentError::cause`].
        cause: Option<Cause>,
    },
    /// The agent gets requests faster than its rate limit allows. Nothing happened.
    #[error("the agent {id} gets more requests than its rate allows; retry in {retry_after:?}")]
    RateLimited {
        /// The agent.
        id: Box<AgentId>,
        /// The time until the rate limit's token bucket has enough tokens for this request, unless other requests take
        /// them first.
        retry_after: Duration,
    },
    /// The request is too large. Nothing happened.
    #[error("{reason}")]
    TooLarge {
        /// A message with the size of the request and the maximum size.
        reason: String,
    },
    /// The idempotency key was used for another request, or by another caller.
    #[error(
        "the idempotency key {key} was used for another request, or by another caller: use a new one for each \
         request, and retry as the same client"
    )]
    IdempotencyConflict {
        /// The key.
        key: IdempotencyKey,
    },
    /// The numbered idempotency key is too old. An agent remembers only the highest serial numbers of each client, and
    /// this key's number is lower than all of those. The request was not run this time, but it may have run earlier.
    #[error(
        "the serial of the idempotency key {key} is too old: the request was not run now, but may have run before. If \
         your numbers do not increase, use keys that do not begin with _"
    )]
    SerialTooOld {
        /// The key.
        key: IdempotencyKey,
    },
    /// The request ran, but its reply is not available. The reply was too large to send or to keep, or was evicted to
    /// make room for other replies.
    #[error(
        "the request with idempotency key {key} ran, but its reply is too large or no longer kept: query the agent"
    )]
    AlreadyDone {
        /// The key.
        key: IdempotencyKey,
    },
    /// The agent has refused an earlier attempt, so the command has not run. The refusal itself was too large to keep,
    /// or the agent has forgotten its past.
    #[error(
        "the agent has refused the request with idempotency key {key}, but the refusal is too large or no longer kept"
    )]
    AlreadyRefused {
        /// The key.
        key: IdempotencyKey,
    },
    /// An [atomic call](crate::agent::methods::context::Sent::atomic), or a call of
    /// [`Agents::atomically`](crate::Agents::atomically), has failed. No agent has changed.
    #[error(transparent)]
    CallRefused(Box<RefusedCall>),
    /// The request did not happen: sending it again is safe.
    #[error("the request did not happen: {reason}")]
    NotHappened {
        /// The reason.
        reason: String,
        /// See [`AgentError::cause`].
        cause: Option<Cause>,
    },
    /// The request may have happened, or may still happen.
    #[error("{}{reason}", if self.code() == Code::AlreadyDone { "" } else { MAY_HAVE_HAPPENED })]
    Unknown {
        /// The reason.
        reason: String,
        /// See [`AgentError::cause`].
        cause: Option<Cause>,
    },
}

impl AgentError {
    /// Whether the request may have happened.
    pub fn is_unknown(&self) -> bool {
        matches!(self, Self::Unknown { .. })
    }

    /// Whether the caller was refused, by [`Agent::allows`](crate::Agent::allows) or by `#[internal]`.
    pub fn is_forbidden(&self) -> bool {
        self.code() == Code::Forbidden
    }

    /// Whether the error is [`AgentError::AgentNotFound`]. A missing quota does not count.
    pub fn is_not_found(&self) -> bool {
        matches!(self, Self::AgentNotFound { .. })
    }

    /// Whether the request is safe to retry, and may succeed later.
    pub fn is_retryable(&self) -> bool {
        matches!(
            self,
            Self::NotHappened { .. }
                | Self::Overloaded { .. }
                | Self::RateLimited { .. }
                | Self::QuotaLimitReached { .. }
        )
    }
}

/// An idempotency key, which identifies a request. A request with such a key runs only once, even if it is sent several
/// times. If the agent refuses it or fails, each retry gets that answer, so use a new key to try again.
///
/// A key is any text, such as `payment:4711`. `NAME:0` is the same key as `NAME`. A key `CLIENT:SERIAL` that begins
/// with `_`, such as `_web-1:17`, is *numbered*: an agent remembers only the client's 64 highest serials, which needs
/// less space. `CLIENT` is 1 to 64 ASCII letters, digits, `_` or `-`.
///
/// A key belongs to its [`Caller`](crate::Caller), and ends with its tenant. Each end user has separate keys. Any other
/// caller gets [`AgentError::IdempotencyConflict`] for a key that is not its own.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct IdempotencyKey {
    /// The name under which the receiver remembers the request. This is the client name if the key has the form
    /// `CLIENT:SERIAL` or `CLIENT`. For any other key, it is the prefix [`TEXT`] followed by the whole key.
    pub(crate) name: String,
    pub(crate) serial: u64,
    pub(crate) keep: Duration,
    /// Whether a refusal or a failure is remembered under this key, like any other reply.
    pub(crate) keeps_refusals: bool,
    /// Whether `name` is derived from an end user's subject.
    pub(crate) is_of_user: bool,
    /// A hash of the caller, for requests that name none. It is 0 for the program.
    pub(crate) owner: u64,
}

/// The error for a text that is not a valid idempotency key.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "the idempotency key {given:?} is not valid: use 1 to {MAX_REQUEST_NAME_BYTES} printable ASCII characters, or \
     CLIENT:SERIAL (CLIENT: 1 to {MAX_CLIENT_BYTES} of [A-Za-z0-9_-]; SERIAL: a whole number below 2^64)"
)]
pub struct IdempotencyKeyError {
    /// The given text, shortened for the message.
    pub given: String,
}

/// The maximum length of the client name in an idempotency key, in bytes.
pub const MAX_CLIENT_BYTES: usize = 64;

const MAX_QUOTED_CHARS: usize = 100;

impl IdempotencyKey {
    /// Creates the key `CLIENT:SERIAL`, which is numbered if `client` begins with `_`. Fails if that name is not valid.
    pub fn new(client: &str, serial: u64) -> Result<Self, IdempotencyKeyError> {
        let allowed = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'_' | b'-');
        if client.is_empty() || client.len() > MAX_CLIENT_BYTES || !client.bytes().all(allowed) {
            return Err(IdempotencyKeyError::of(&format!("{client}:{serial}")));
        }
        Ok(Self::named(client.to_owned(), serial))
    }

    fn named(name: String, serial: u64) -> Self {
        Self { name, serial, keep: REPLIES_KEPT_FOR, keeps_refusals: true, is_of_user: false, owner: 0 }
    }

    /// Sets how long an agent remembers the request: 1 minute to 90 days, measured on the cluster's clock (log time).
    /// Default: 24 hours. If the request is sent again after that time, it runs again.
    pub fn keep_for(self, keep: Duration) -> Result<Self, ConfigError> {
        if !(MIN_KEPT_FOR..=MAX_KEPT_FOR).contains(&keep) {
            let given = format!("{keep:?}");
            return Err(ConfigError { setting: "keep_for", given, allowed: "1 minute to 90 days" });
        }
        Ok(Self { keep, ..self })
    }

    /// Makes the agent remember the key only if the command succeeds. After a refusal or a failure, a retry then runs
    /// the handler again, which suits a data fix. But a delayed attempt may also succeed after you have seen a refusal.
    #[must_use]
    pub fn forget_refusals(self) -> Self {
        Self { keeps_refusals: false, ..self }
    }

    /// Whether the keys `CLIENT:SERIAL` of this client are numbered.
    pub(crate) fn is_numbered(client: &str) -> bool {
        client.starts_with('_')
    }

    /// The client name. For a key without a serial number, this is the whole text.
    pub fn client(&self) -> &str {
        self.name.strip_prefix(TEXT).unwrap_or(&self.name)
    }

    /// The serial number that the client gave the request; 0 if the key has no serial number.
    pub fn serial(&self) -> u64 {
        self.serial
    }

    /// Whether the key is kept for longer than the default.
    pub(crate) fn is_kept_long(&self) -> bool {
        self.keep > REPLIES_KEPT_FOR
    }

    /// Builds a request that asks when an agent or value will have room to remember this idempotency key. `key` is the
    /// address of that agent or value in `keyspace`. See [`Keyspace::time_until_room`].
    pub(crate) fn ask_for_room<K: KeyedValue>(&self, keyspace: &Keyspace<K>, key: &str) -> Request<Option<Duration>> {
        keyspace.time_until_room(key, &self.name, self.serial)
    }
}

impl std::str::FromStr for IdempotencyKey {
    type Err = IdempotencyKeyError;

    fn from_str(given: &str) -> Result<Self, Self::Err> {
        // Allow only digits, because `parse` accepts a sign, too.
        let numbered = given.split_once(':').filter(|(_, serial)| serial.bytes().all(|byte| byte.is_ascii_digit()));
        let numbered = numbered.and_then(|(client, serial)| Self::new(client, serial.parse().ok()?).ok());
        // Stored keys, and the clients of forms 6, spell `order-4711` as `order-4711:0`.
        let numbered = numbered.or_else(|| Self::new(given, 0).ok());
        let text = || Self::named(format!("{TEXT}{given}"), 0);
        numbered.or_else(|| is_request_name(given).then(text)).ok_or_else(|| IdempotencyKeyError::of(given))
    }
}

/// Lets `run_once` take a text.
macro_rules! from_text {
    ($($text:ty),*) => {$(
        impl TryFrom<$text> for IdempotencyKey {
            type Error = IdempotencyKeyError;

            fn try_from(text: $text) -> Result<Self, Self::Error> {
                text.parse()
            }
        }
    )*};
}

from_text!(&str, &String, String);

/// Lets `run_once` take an [`IdempotencyKey`].
impl From<std::convert::Infallible> for IdempotencyKeyError {
    fn from(never: std::convert::Infallible) -> Self {
        match never {}
    }
}

impl std::fmt::Display for IdempotencyKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.name.strip_prefix(TEXT) {
            Some(text) => f.write_str(text),
            None => write!(f, "{}:{}", self.name, self.serial),
        }
    }
}

impl IdempotencyKeyError {
    fn of(given: &str) -> Self {
        Self { given: given.chars().take(MAX_QUOTED_CHARS).collect() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_of_a_request_that_may_have_run_is_not_retryable() {
        use raft_kv::KvError;
        let (client, key) = (|| "c".to_owned(), || IdempotencyKey::new("c", 1).unwrap());
        let may_have_run = [
            AgentError::unknown("no answer".into()),
            AgentError::AlreadyDone { key: key() },
            AgentError::SerialTooOld { key: key() },
            KvError::AlreadyDone { client: client(), serial: 1 }.into(),
            KvError::SerialTooOld { client: client(), serial: 1 }.into(),
        ];
        for error in may_have_run {
            assert!(!error.is_retryable(), "{error:?}");
        }
        let waited = Duration::from_secs(5);
        assert!(AgentError::from(KvError::NotServing { keyspace: "k".into(), waited }).is_retryable());
    }

    #[test]
    fn idempotency_keys_are_read_or_refused() {
        let key = |given: &str| given.parse::<IdempotencyKey>();
        for good in ["c:0", "Client_1-a:18446744073709551615", &format!("{}:7", "c".repeat(64))] {
            let key = key(good).unwrap();
            assert_eq!(
                (key.to_string(), format!("{}:{}", key.client(), key.serial())),
                (good.to_owned(), good.to_owned())
            );
        }
        let long = format!("{}:7", "c".repeat(65));
        for text in ["order 4711", "c.d", ":1", "c:-1", "c:1:2", "c d:1", "=", "c:18446744073709551616", &long] {
            let key = key(text).unwrap();
            assert_eq!((key.to_string(), key.client(), key.serial()), (text.to_owned(), text, 0));
        }
        assert_eq!(key("order-4711"), key("order-4711:0"), "a key without a serial must equal the key with serial 0");
        for bad in ["", " ", "a\nb", "ä", &"x".repeat(256)] {
            assert!(key(bad).is_err(), "{bad:?}");
        }
        assert!(key("c").unwrap().keep_for(Duration::from_secs(59)).is_err());
    }
}
