//! The errors of keyspaces. Each error shows whether the request may have run.
//!
//! To make retries safe, a caller can give a request an identifier. One kind of identifier is a *client name* with a
//! serial number (*serial*). The other kind is a *request name*. For each key, the keyspace remembers for a while which
//! identifiers it has seen, so that the same request does not run twice.

use std::time::Duration;

use rafted_value::CommandError;
use rafted_value::error::{NotHappened, QueryError, UnknownOutcome};

use crate::keyspaces::MAX_KEYSPACES;
use crate::policy::PolicyError;
use crate::shard::{KEPT_FOR, MAX_CLIENTS_PER_KEY, MAX_REQUEST_NAMES_PER_KEY, PROGRAM, TEXT, WINDOW};

/// The maximum length of a key, in bytes.
pub const MAX_KEY_BYTES: usize = 2_048;

/// The maximum length of a keyspace name or type name, in bytes.
pub const MAX_NAME_BYTES: usize = 128;

/// The maximum length of a client name, in bytes. See
/// [`CommandRequest::run_once`](crate::request::CommandRequest::run_once).
pub const MAX_CLIENT_BYTES: usize = 64;

/// The maximum length of a request name, in bytes. See
/// [`CommandRequest::run_once`](crate::request::CommandRequest::run_once).
pub const MAX_REQUEST_NAME_BYTES: usize = 255;

/// Why a request failed.
#[derive(Debug, Clone, PartialEq, thiserror::Error)]
pub enum KvError {
    /// The request did not run and will not: it is safe to send it again.
    #[error("nothing happened: {0}")]
    NotHappened(NotHappened),
    /// The request did not run and will not: it timed out while the key was moving from one shard to another.
    #[error("nothing happened: key {key:?} of {keyspace} was still moving between shards after {waited:?}; retry")]
    Moving {
        /// The name of the keyspace.
        keyspace: String,
        /// The key.
        key: String,
        /// How long the request was retried.
        waited: Duration,
    },
    /// The request did not run: the shards of the keyspace are not serving requests yet.
    #[error("nothing happened: the shards of {keyspace} are still not serving after {waited:?}; retry")]
    NotServing {
        /// The name of the keyspace.
        keyspace: String,
        /// How long the request waited.
        waited: Duration,
    },
    /// The request may have run, or may still run.
    #[error("the request may or may not have happened: {0}")]
    Unknown(UnknownOutcome),
    /// The value type's `KeyedValue` implementation panicked, or did not recognize the command.
    #[error("the value's code failed: {0}")]
    Failed(String),
    /// The key has no value.
    #[error("{keyspace} has no key {key:?}")]
    KeyNotFound {
        /// The name of the keyspace.
        keyspace: String,
        /// The key.
        key: String,
    },
    /// No keyspace has this name.
    #[error("there is no keyspace {name}; create it first")]
    KeyspaceNotFound {
        /// The text that was given.
        name: String,
    },
    /// A keyspace with this name exists.
    #[error("there is a keyspace {name} already, with values of type {type_name}")]
    AlreadyExists {
        /// The name.
        name: String,
        /// The type of its values.
        type_name: String,
    },
    /// The values of the keyspace have a different type than the request expects.
    #[error("the values of {keyspace} are of type {type_name}, but the request is for type {expected}")]
    WrongType {
        /// The name of the keyspace.
        keyspace: String,
        /// The type of its values.
        type_name: String,
        /// The type that was asked for.
        expected: String,
    },
    /// This node has not registered the type.
    #[error("the type {type_name} is not registered on this node; register it before the node starts, on every node")]
    UnknownType {
        /// The text that was given.
        type_name: String,
    },
    /// The cluster already has the maximum number of keyspaces.
    #[error("there are {MAX_KEYSPACES} keyspaces, which is the limit; delete one first")]
    TooManyKeyspaces,
    /// The keyspace's policy, which controls its shards and replicas, has a setting that is not allowed.
    #[error(transparent)]
    Policy(#[from] PolicyError),
    /// The new policy requires a different number of shards, but this keyspace's number of shards is fixed. Its value
    /// type does not let keys move between shards.
    #[error(
        "{keyspace} is fixed at {shards} shards, because its value type does not let keys move between shards; \
         use a policy that allows {shards} shards, or create another keyspace"
    )]
    FixedShards {
        /// The name of the keyspace.
        keyspace: String,
        /// The number of shards.
        shards: u32,
    },
    /// The text is not a valid name for a keyspace or a type.
    #[error("{given:?} cannot be a name: use 1 to {MAX_NAME_BYTES} characters from A-Z a-z 0-9 _ . -")]
    InvalidName {
        /// The text that was given.
        given: String,
    },
    /// The text is not a valid key.
    #[error("a key of {bytes} bytes was given, but 1 to {MAX_KEY_BYTES} bytes are allowed")]
    InvalidKey {
        /// The length of the text that was given.
        bytes: usize,
    },
    /// The text is not a valid client name or request name.
    #[error(
        "{given:?} cannot be a name: a client name has 1 to {MAX_CLIENT_BYTES} characters from A-Z a-z 0-9 _ -, and a \
         request name has 1 to {MAX_REQUEST_NAME_BYTES} visible ASCII characters"
    )]
    InvalidClient {
        /// The text that was given.
        given: String,
    },
    /// The command did not run: its precondition did not hold.
    #[error("the precondition failed: the key has {}; read it again", version_text(*version))]
    PreconditionFailed {
        /// The version of the key; `None` if it had no value.
        version: Option<u64>,
    },
    /// The request's serial number is so old that the key no longer remembers whether that number was used. This
    /// attempt did not run the command, but an earlier attempt may have.
    #[error(
        "serial {serial} of {client} is too old: a key remembers only a client's {WINDOW} highest serials, and only \
         for {hours} h unless the request asks for longer; use a new serial",
        hours = KEPT_FOR.as_secs() / 3_600
    )]
    SerialTooOld {
        /// The client.
        client: String,
        /// The serial.
        serial: u64,
    },
    /// An earlier attempt has run the command. Its reply was too large to be kept, or was removed to make room for
    /// newer replies.
    #[error("{} has already run, but its reply was not kept; read the key", request_text(client, *serial))]
    AlreadyDone {
        /// The client.
        client: String,
        /// The serial.
        serial: u64,
    },
    /// The command did not run: the client has already used this serial number for a different request.
    #[error("{} was already used for a different request on this key; do not reuse it", request_text(client, *serial))]
    IdempotencyConflict {
        /// The client.
        client: String,
        /// The serial.
        serial: u64,
    },
    /// The command did not run: the key already remembers the maximum number of clients and request names.
    #[error(
        "nothing happened: the key already remembers the maximum number of clients ({MAX_CLIENTS_PER_KEY}) or, \
         while an upgrade can be rolled back, of request names (up to {MAX_REQUEST_NAMES_PER_KEY}); retry when some \
         have expired, and set a shorter retention time for requests"
    )]
    TooManyClients,
}

rafted_value::versioned_types::from_causes!(KvError: NotHappened(NotHappened), Unknown(UnknownOutcome));

impl KvError {
    /// Whether the request may have run.
    pub fn is_unknown(&self) -> bool {
        matches!(self, Self::Unknown(_))
    }

    /// Whether it is safe and useful to send the same request again later.
    pub fn is_retryable(&self) -> bool {
        match self {
            Self::NotHappened(reason) => reason.is_retryable(),
            Self::Moving { .. } | Self::NotServing { .. } => true,
            _ => false,
        }
    }
}

impl From<CommandError> for KvError {
    fn from(error: CommandError) -> Self {
        match error {
            CommandError::NotHappened(reason) => Self::NotHappened(reason),
            CommandError::Unknown(reason) => Self::Unknown(reason),
            CommandError::Failed(message) => Self::Failed(message),
        }
    }
}

impl From<QueryError> for KvError {
    fn from(error: QueryError) -> Self {
        match error {
            QueryError::NotHappened(reason) => Self::NotHappened(reason),
            QueryError::Failed(message) => Self::Failed(message),
        }
    }
}

/// The error of a request that cannot be encoded, or that does not fit its type.
pub(crate) fn malformed(reason: impl ToString) -> KvError {
    NotHappened::Malformed(reason.to_string()).into()
}

/// The error of a request that has already had an effect. It must not claim that nothing has happened.
pub(crate) fn interrupted(what: &str, error: KvError) -> KvError {
    if error.is_unknown() { error } else { UnknownOutcome::Interrupted(format!("{what}: {error}")).into() }
}

fn version_text(version: Option<u64>) -> String {
    version.map_or_else(|| "no value".to_owned(), |version| format!("version {version}"))
}

fn request_text(client: &str, serial: u64) -> String {
    match client.strip_prefix(TEXT) {
        Some(name) => format!("{name:?}"),
        None => format!("serial {serial} of {client}"),
    }
}

/// Checks a key.
pub(crate) fn check_key(key: &str) -> Result<(), KvError> {
    if key.is_empty() || key.len() > MAX_KEY_BYTES {
        return Err(KvError::InvalidKey { bytes: key.len() });
    }
    Ok(())
}

/// Checks the name of a keyspace or type.
pub(crate) fn check_name(name: &str) -> Result<(), KvError> {
    let allowed = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'_' | b'.' | b'-');
    if name.is_empty() || name.len() > MAX_NAME_BYTES || !name.bytes().all(allowed) {
        return Err(KvError::InvalidName { given: name.to_owned() });
    }
    Ok(())
}

/// Whether `name` is a valid request name: 1 to 255 visible ASCII characters or spaces, with no space at either end.
pub fn is_request_name(name: &str) -> bool {
    let is_visible = name.bytes().all(|byte| byte == b' ' || byte.is_ascii_graphic());
    (1..=MAX_REQUEST_NAME_BYTES).contains(&name.len()) && is_visible && name.trim_ascii() == name
}

/// Checks the name of a client, or of a request.
pub(crate) fn check_client(name: &str) -> Result<(), KvError> {
    let allowed = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'_' | b'-');
    let is_client = || {
        let rest = name.strip_prefix(PROGRAM).unwrap_or(name);
        !rest.is_empty() && name.len() <= MAX_CLIENT_BYTES && rest.bytes().all(allowed)
    };
    let is_allowed = name.strip_prefix(TEXT).map_or_else(is_client, is_request_name);
    let given = || name.strip_prefix(TEXT).unwrap_or(name).to_owned();
    is_allowed.then_some(()).ok_or_else(|| KvError::InvalidClient { given: given() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_and_keys_are_bounded() {
        for name in ["a", "A.b_c-9", &"x".repeat(128)] {
            assert_eq!(check_name(name), Ok(()), "{name}");
        }
        for name in ["", "a/b", "a b", "ä", &"x".repeat(129)] {
            assert!(check_name(name).is_err(), "{name}");
        }
        for key in ["a", "ключ/ \0", &"x".repeat(MAX_KEY_BYTES)] {
            assert_eq!(check_key(key), Ok(()), "{key}");
        }
        for key in ["", &"x".repeat(MAX_KEY_BYTES + 1)] {
            assert!(check_key(key).is_err(), "{key}");
        }
        for client in ["", "a.b", &"x".repeat(65), "=", "= a", "=ä", "=a\n", &format!("={}", "x".repeat(256))] {
            assert!(check_client(client).is_err(), "{client}");
        }
        for client in ["web-1_x", "~1", "=order 4711/\"a\"", &format!("={}", "x".repeat(255))] {
            assert_eq!(check_client(client), Ok(()), "{client}");
        }
    }
}
