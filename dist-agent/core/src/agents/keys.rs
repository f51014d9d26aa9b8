//! [`Keys`]: reads and writes the keyspaces that the HTTP interface serves under `/v1/kv`.

pub mod watching;

use std::time::Duration;

use futures_util::FutureExt as _;
use raft_kv::limits::MAX_KEYS_PER_REQUEST;
use raft_kv::request::Page;
use raft_kv::{KeyedTypes, KeyedValue as _, Keyspace, KvError, Policy, Precondition};
use rafted_value::deadline_in;
use rafted_value::routing::BoxFuture;
use tokio::time::Instant;

use super::{Access, Agents, UntypedAgents};
use crate::blob::{Blob, BlobCommand, LIFETIMES, MAX_VALUE_BYTES};
use crate::config::DEFAULT_TIMEOUT;
use crate::error::{AgentError, IdempotencyKey};
use crate::id::{MAX_KEY_BYTES, check_name};
use crate::stored::message::AGENTS_KEYSPACE;

/// A keyspace whose values are plain bytes. HTTP clients see the same keys under `/v1/kv/KEYSPACE`, and the same limits
/// apply. Get this handle from [`Agents::keys`], on a node or in a process that is not a node. Clones are cheap.
///
/// ```
/// # use std::time::Duration;
/// # use dist_agent::{Agents, Keys};
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let agents = Agents::builder("n1").in_memory().keyspace_types(Keys::types()).start().await?;
/// let sessions = agents.keys("sessions")?;
/// sessions.create().await?;
/// let version = sessions.put("ann", "guest").if_absent().await?;
/// sessions.put("ann", "member").if_version(version).expires_in(Duration::from_secs(3_600)).await?;
/// assert_eq!(sessions.get("ann").await?.map(|found| found.bytes), Some(b"member".to_vec()));
/// assert!(sessions.delete("ann").await?);
/// # agents.shutdown().await;
/// # Ok(())
/// # }
/// ```
#[derive(Debug, Clone)]
pub struct Keys {
    agents: Agents,
    keyspace: Keyspace<Blob>,
    max_age: Duration,
    timeout: Duration,
}

/// The value of a key; see [`Keys::get`].
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct KeyValue {
    /// The stored bytes.
    pub bytes: Vec<u8>,
    /// The version of the value, which changes with each write. The `ETag` of HTTP is this number in hexadecimal.
    pub version: u64,
}

/// A write of one key, which is sent when it is awaited. The result is the new version of the value.
#[derive(Debug)]
#[must_use = "a write is sent when it is awaited"]
pub struct KeyPutRequest {
    keys: Keys,
    key: String,
    bytes: Vec<u8>,
    lifetime: Option<Duration>,
    condition: Precondition,
}

/// A deletion of one key, which is sent when it is awaited. The result is whether the key existed.
#[derive(Debug)]
#[must_use = "a deletion is sent when it is awaited"]
pub struct KeyDeleteRequest {
    keys: Keys,
    key: String,
    condition: Precondition,
}

/// Why a request of [`Keys`] failed. The request changed nothing, unless [`KeysError::is_unknown`] is `true`.
#[derive(Debug, Clone, PartialEq, thiserror::Error)]
#[non_exhaustive]
pub enum KeysError {
    /// The request has an invalid name, key, lifetime or page size. You also get this error if a request that needs a
    /// node is made in another process.
    #[error("{0}")]
    Invalid(String),
    /// The value is larger than 1 MiB.
    #[error(
        "a value of {bytes} bytes was given, but at most {MAX_VALUE_BYTES} are allowed: split it into several keys"
    )]
    TooLarge {
        /// The size of the value.
        bytes: usize,
    },
    /// The condition of `if_absent` or `if_version` was not met.
    #[error("the key does not meet the condition of the write: read it again")]
    ConditionFailed {
        /// The current version of the value; `None` if the key does not exist.
        version: Option<u64>,
    },
    /// The cluster refuses the write for now. This happens if a node has reached its limit for data, and the write
    /// adds a key or makes a value longer. It also happens while a restore blocks the clients.
    ///
    /// Watches and expiring keys also get this error while the cluster can still be rolled back to a release of
    /// dist-agent that does not support them.
    #[error(transparent)]
    Refused(AgentError),
    /// The keyspace does not exist, has another value type, or did not answer.
    #[error(transparent)]
    Keyspace(KvError),
    /// Never returned: any number of keys may have the prefix of a watch.
    #[error("{0}")]
    TooManyKeys(String),
}

impl Agents {
    /// Returns a handle to a keyspace of `/v1/kv`. Fails if the name is not allowed. The keyspace must exist before the
    /// first read or write; see [`Keys::create`].
    pub fn keys(&self, keyspace: &str) -> Result<Keys, KeysError> {
        check_name("keyspace", keyspace).map_err(|error| KeysError::Invalid(error.to_string()))?;
        if keyspace == AGENTS_KEYSPACE {
            return Err(KeysError::Invalid(format!("the keyspace {keyspace:?} stores the agents: use another name")));
        }
        let keyspace = match &self.inner.access {
            Access::Client(client) => client.keyspace(keyspace),
            Access::Node { kv, .. } => kv.keyspace(keyspace),
        };
        Ok(Keys { agents: self.clone(), keyspace, max_age: Duration::ZERO, timeout: DEFAULT_TIMEOUT })
    }
}

impl UntypedAgents<'_> {
    /// While a node is at its limit for data, refuses a write that adds a key or makes a value longer. Other writes
    /// pass, so that locks can be renewed. `name` is the idempotency key of the write.
    ///
    /// The value may shrink between this check and the write. The write then takes back only the room that the value
    /// had at the check.
    pub async fn check_room_for(
        self,
        keyspace: &Keyspace<Blob>,
        (key, bytes): (&str, &[u8]),
        name: Option<&IdempotencyKey>,
        deadline: Instant,
    ) -> Result<(), KeysError> {
        let published = self.agents.nodes().published();
        let Some(full) = published.room.full_node(|| keyspace.group_of(key)) else { return Ok(()) };
        let left = || deadline.saturating_duration_since(Instant::now());
        let may_renew = name.is_none() || full.has_room_for_records();
        if may_renew || full.lacks_disk() {
            match keyspace.query(key, ()).timeout(left()).await {
                Ok(current) if bytes.len() < current.len() || may_renew && bytes.len() == current.len() => {
                    return Ok(());
                }
                Ok(_) | Err(KvError::KeyNotFound { .. }) => {}
                Err(error) => return Err(error.into()),
            }
        }
        // If an earlier attempt has already run, let this retry pass, so that it gets that attempt's result.
        match name {
            Some(name) if name.is_remembered(keyspace, key, left()).await => Ok(()),
            _ => Err(KeysError::refused(full.refusal())),
        }
    }
}

impl Keys {
    /// Returns the value type of the keyspaces of `/v1/kv`. Pass it to
    /// [`AgentsBuilder::keyspace_types`](crate::AgentsBuilder::keyspace_types). This is needed only on nodes that you
    /// start with [`Agents::builder`]. Nodes with the HTTP interface always have this type.
    pub fn types() -> KeyedTypes {
        KeyedTypes::new().with::<Blob>()
    }

    /// Sets the time limit of each read and write through this handle, retries included. Default: 5 s.
    #[must_use]
    pub fn with_timeout(self, timeout: Duration) -> Self {
        Self { timeout, ..self }
    }

    /// Allows [`Keys::get`] through this handle to return a value that is up to `max_age` old. The read sees every
    /// write that was acknowledged at least `max_age` before it. Any replica may answer, so a later read may return an
    /// older value than an earlier read did. Lists and the conditions of writes always use the latest values. Default:
    /// zero.
    #[must_use]
    pub fn with_max_age(self, max_age: Duration) -> Self {
        Self { max_age, ..self }
    }

    /// Creates the keyspace with [`Policy::by_load`], unless it exists. Waits up to 30 s for its shards. Only a node can
    /// create a keyspace.
    pub fn create(&self) -> impl Future<Output = Result<(), KeysError>> + Send {
        async move {
            let name = self.keyspace.name();
            let Some(kv) = self.agents.kv() else {
                let reason = format!("only a node can create the keyspace {name:?}: use `ctl keyspace put {name}`");
                return Err(KeysError::Invalid(reason));
            };
            match kv.create_keyspace_of_type(name, Blob::NAME, Policy::by_load()).await {
                // Another node may be creating the keyspace right now. `find` waits for it, and checks its type.
                Err(KvError::AlreadyExists { .. }) => Ok(self.keyspace.find().timeout(CREATE_TIMEOUT).await?),
                created => Ok(created?),
            }
        }
        .boxed()
    }

    /// Reads a key. Returns `None` if the key does not exist. A read sees every write that was acknowledged before it,
    /// unless you have used [`Keys::with_max_age`].
    pub fn get<'a>(&'a self, key: &'a str) -> impl Future<Output = Result<Option<KeyValue>, KeysError>> + Send {
        async move {
            check_key(key)?;
            match self.keyspace.query(key, ()).max_age(self.max_age).timeout(self.timeout).versioned().await {
                Ok((bytes, version)) => Ok(Some(KeyValue { bytes, version })),
                Err(KvError::KeyNotFound { .. }) => Ok(None),
                Err(error) => Err(error.into()),
            }
        }
        .boxed()
    }

    /// Writes a value of at most 1 MiB. The key has 1 to 1,024 bytes. The write removes any earlier expiry of the key.
    pub fn put(&self, key: &str, bytes: impl Into<Vec<u8>>) -> KeyPutRequest {
        let (keys, key) = (self.clone(), key.to_owned());
        KeyPutRequest { keys, key, bytes: bytes.into(), lifetime: None, condition: Precondition::None }
    }

    /// Deletes a key. This works even while a node is at its limit for data.
    pub fn delete(&self, key: &str) -> KeyDeleteRequest {
        KeyDeleteRequest { keys: self.clone(), key: key.to_owned(), condition: Precondition::None }
    }

    /// Lists the keys that begin with `prefix`, sorted bytewise. A page has at most `limit` keys, and `limit` must be 1
    /// to 1,000. Pass `None` as `after` for the first page. While [`Page::more`] is `true`, pass the page's last key to
    /// get the next page.
    pub fn list<'a>(
        &'a self,
        prefix: &'a str,
        after: Option<&'a str>,
        limit: u32,
    ) -> impl Future<Output = Result<Page, KeysError>> + Send {
        async move {
            if !(1..=MAX_KEYS_PER_REQUEST).contains(&limit) {
                let reason =
                    format!("a page of {limit} keys was requested, but 1 to {MAX_KEYS_PER_REQUEST} are allowed");
                return Err(KeysError::Invalid(reason));
            }
            Ok(self.keyspace.list(prefix, after, limit).timeout(self.timeout).await?)
        }
        .boxed()
    }
}

/// How long [`Keys::create`] waits for a keyspace that another node is creating.
const CREATE_TIMEOUT: Duration = Duration::from_secs(30);

impl KeyPutRequest {
    /// Makes the key expire after this time: 1 s to 10 years.
    pub fn expires_in(self, lifetime: Duration) -> Self {
        Self { lifetime: Some(lifetime), ..self }
    }

    /// Writes only if the key does not exist. Otherwise, the error is [`KeysError::ConditionFailed`].
    pub fn if_absent(self) -> Self {
        Self { condition: Precondition::Absent, ..self }
    }

    /// Writes only if the value still has this version. Otherwise, the error is [`KeysError::ConditionFailed`].
    pub fn if_version(self, version: u64) -> Self {
        Self { condition: Precondition::VersionIs(version), ..self }
    }

    async fn send(self) -> Result<u64, KeysError> {
        let Self { keys, key, bytes, lifetime, condition } = self;
        let deadline = deadline_in(keys.timeout);
        check_key(&key)?;
        if bytes.len() > MAX_VALUE_BYTES {
            return Err(KeysError::TooLarge { bytes: bytes.len() });
        }
        keys.agents.quotas().check_unblocked(keys.timeout).await.map_err(KeysError::refused)?;
        let millis = lifetime.map(lifetime_millis).transpose()?;
        UntypedAgents::new(&keys.agents).check_room_for(&keys.keyspace, (&key, &bytes), None, deadline).await?;
        let command = match millis {
            Some(millis) => BlobCommand::PutFor(Box::new((bytes, millis))),
            None => BlobCommand::Put(bytes),
        };
        let left = deadline.saturating_duration_since(Instant::now());
        let written = keys.keyspace.command(&key, command).require(condition).timeout(left).versioned().await?;
        // A key always has a version after a put.
        Ok(written.version.unwrap_or_default())
    }
}

impl IntoFuture for KeyPutRequest {
    type Output = Result<u64, KeysError>;
    type IntoFuture = BoxFuture<Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.send())
    }
}

impl KeyDeleteRequest {
    /// Deletes only if the value still has this version. Otherwise, the error is [`KeysError::ConditionFailed`].
    pub fn if_version(self, version: u64) -> Self {
        Self { condition: Precondition::VersionIs(version), ..self }
    }
}

impl IntoFuture for KeyDeleteRequest {
    type Output = Result<bool, KeysError>;
    type IntoFuture = BoxFuture<Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        let Self { keys, key, condition } = self;
        Box::pin(async move {
            check_key(&key)?;
            let deadline = deadline_in(keys.timeout);
            keys.agents.quotas().check_unblocked(keys.timeout).await.map_err(KeysError::refused)?;
            Ok(keys
                .keyspace
                .command(&key, BlobCommand::Delete)
                .require(condition)
                .timeout(super::left(deadline))
                .await?)
        })
    }
}

impl KeysError {
    fn refused(error: impl Into<AgentError>) -> Self {
        Self::Refused(error.into())
    }

    /// Whether the outcome is unknown: the request may have taken effect despite this error.
    pub fn is_unknown(&self) -> bool {
        matches!(self, Self::Keyspace(error) if error.is_unknown())
    }
}

impl From<KvError> for KeysError {
    fn from(error: KvError) -> Self {
        match error {
            KvError::PreconditionFailed { version } => Self::ConditionFailed { version },
            error => Self::Keyspace(error),
        }
    }
}

/// Checks the length of a key.
pub fn check_key(key: &str) -> Result<(), KeysError> {
    if key.is_empty() || key.len() > MAX_KEY_BYTES {
        let reason = format!("a key of {} bytes was given, but 1 to {MAX_KEY_BYTES} bytes are allowed", key.len());
        return Err(KeysError::Invalid(reason));
    }
    Ok(())
}

fn lifetime_millis(lifetime: Duration) -> Result<u64, KeysError> {
    let millis = u64::try_from(lifetime.as_millis()).ok().filter(|_| LIFETIMES.contains(&lifetime));
    millis.ok_or_else(|| {
        KeysError::Invalid(format!("a key cannot expire after {lifetime:?}: use a time from 1 s to 10 years"))
    })
}
