//! Sends requests with idempotency keys, so that no caller gets a reply that was meant for another one. A shard
//! remembers a request by a *name*, and compares a *fingerprint*, which is a hash of the request.
//!
//! | owner | means | result of an equal key |
//! |---|---|---|
//! | any caller | Its hash is mixed into the fingerprint. | a conflict |
//! | an end user | The name is a hash of the key and the subject. | a separate request |
//! | a tenant whose name was used before | The name is a hash of the key and the tenant's *key scope*. | a separate request |
//!
//! Records from before forms 7 have plain fingerprints, and may last 90 days. So after a conflict, a sender tries its
//! other fingerprint. Only HTTP renamed the keys of users then. For a user that the program names, the shard therefore
//! checks both names in one step. Stored records depend on all these hashes, so they must never change.

use std::time::Duration;

use base64::Engine as _;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use dist_agent_api::RefusalReason;
use raft_kv::request::{CommandRequest, VersionedReply};
use raft_kv::{KeyedValue, Keyspace, KvError, fingerprint};
use rafted_value::Gate;
use ring::digest::{SHA256, digest};

use super::nodes::Nodes;
use crate::caller::Caller;
use crate::error::cause::Cause;
use crate::error::{AgentError, IdempotencyKey};

/// Earlier releases know only plain fingerprints, and one name for each request.
const OWNERS: Gate = Gate::new(7);

/// For this long after an upgrade is finalized, attempts that check only a user's former name may still be under way.
/// So new records keep that name.
const LATE_ATTEMPTS: Duration = Duration::from_secs(120);

/// Makes the program's fingerprints differ from plain ones, too.
const OWNED: u64 = 0x6f77_6e65_645f_6279;

/// The start of a name says how its serials are numbered, so a tenant's names keep this much of it.
const KEPT_NAME_BYTES: usize = "_auto7_".len();

/// An idempotency key in the form in which one attempt sends it.
pub(crate) struct SentKey<'a> {
    given: &'a IdempotencyKey,
    renamed: Option<Box<IdempotencyKey>>,
    /// Another name under which the request may have run, with the salt of its fingerprint.
    other: Option<Box<(IdempotencyKey, u64)>>,
    /// The salt of the fingerprint, and the one to try after a conflict.
    salts: [u64; 2],
}

impl<'a> SentKey<'a> {
    /// Without a `caller`, the key's own [owner](IdempotencyKey::owned_by) counts.
    pub(crate) fn new(given: &'a IdempotencyKey, caller: Option<&Caller>, key_scope: u64, nodes: &Nodes) -> Self {
        let (published, salt) = (nodes.published(), caller.map_or(given.owner, owner_of) ^ OWNED);
        let is_open = published.is_open(OWNERS);
        let (mut renamed, mut other, mut is_owned) = (None, None, is_open || published.awaits_first_release);
        if let Some(subject) = caller.and_then(Caller::subject).filter(|_| !given.is_of_user) {
            is_owned = is_open && !nodes.was_upgrading_within(LATE_ATTEMPTS);
            if is_owned {
                (renamed, other) = (Some(given.of_user(subject)), Some((given.clone(), 0)));
            } else if is_open {
                other = Some((given.of_user(subject), salt));
            }
        }
        if key_scope != 0 {
            renamed = Some(renamed.as_ref().unwrap_or(given).in_scope(key_scope));
            other = other.map(|(other, salt)| (other.in_scope(key_scope), salt));
        }
        let salts = if is_owned { [salt, 0] } else { [0, salt] };
        Self { given, renamed: renamed.map(Box::new), other: other.map(Box::new), salts }
    }

    /// The key under which a new record is stored.
    pub(crate) fn stored(&self) -> &IdempotencyKey {
        self.renamed.as_deref().unwrap_or(self.given)
    }

    /// The other key under which the request may have run.
    pub(crate) fn other(&self) -> Option<&IdempotencyKey> {
        self.other.as_deref().map(|(other, _)| other)
    }

    fn attach<K: KeyedValue>(&self, request: CommandRequest<K>, hash: u64, is_second: bool) -> CommandRequest<K> {
        let named = |key: &IdempotencyKey, salt: u64| {
            raft_kv::request::IdempotencyKey::numbered(&key.name, key.serial).with_fingerprint(hash ^ salt)
        };
        let mut key = named(self.stored(), self.salts[usize::from(is_second)]);
        if let Some((other, salt)) = self.other.as_deref() {
            key = key.or(named(other, *salt));
        }
        request.run_once(key).keep_for(self.given.keep)
    }
}

/// Sends a command with an optional key. `hash` is its plain fingerprint.
#[allow(clippy::manual_async_fn, reason = "an `async fn` would keep its arguments twice in each command's future")]
pub(crate) fn send_once<K: KeyedValue>(
    key: Option<SentKey<'_>>,
    hash: u64,
    mut request: impl FnMut() -> CommandRequest<K>,
) -> impl Future<Output = Result<VersionedReply<K::Reply>, KvError>> {
    async move {
        let mut is_second = false;
        loop {
            let sent = match &key {
                Some(key) => key.attach(request(), hash, is_second),
                None => request(),
            };
            match sent.versioned().await {
                Err(KvError::IdempotencyConflict { .. }) if key.is_some() && !is_second => is_second = true,
                result => return result,
            }
        }
    }
}

/// Returns the name of an atomic batch whose calls have the fingerprint `hash`. No earlier release has such records.
pub(crate) fn batch_key(
    given: &IdempotencyKey,
    caller: &Caller,
    key_scope: u64,
    hash: u64,
) -> raft_kv::request::IdempotencyKey {
    let key = caller.subject().filter(|_| !given.is_of_user).map_or_else(|| given.clone(), |user| given.of_user(user));
    let key = if key_scope == 0 { key } else { key.in_scope(key_scope) };
    raft_kv::request::IdempotencyKey::numbered(&key.name, key.serial).with_fingerprint(hash ^ owner_of(caller) ^ OWNED)
}

/// A client keeps its hash if its token or role changes. Without a list of clients, they all count as the program.
fn owner_of(caller: &Caller) -> u64 {
    let (kind, name) = match caller {
        Caller::Program | Caller::Unknown | Caller::Client { name: None, .. } => return 0,
        Caller::Client { name: Some(name), .. } => (1, name.as_str()),
        Caller::User { subject } => (2, subject.as_str()),
        Caller::Sink(name) => (3, name.as_str()),
        Caller::Agent(id) => (4, id.as_stored()),
    };
    fingerprint(name.as_bytes()).wrapping_add(kind)
}

/// Callers choose their keys, so they must be unable to find collisions.
fn hashed(text: &str) -> String {
    BASE64_URL_SAFE_NO_PAD.encode(digest(&SHA256, text.as_bytes()))
}

impl IdempotencyKey {
    /// Sets the caller for the requests that have none, such as the deletion of an agent.
    #[doc(hidden)]
    #[must_use]
    pub fn owned_by(self, caller: &Caller) -> Self {
        Self { owner: owner_of(caller), ..self }
    }

    /// Returns the key under which agents remember this request of an end user. It has no serial, because users must
    /// not take the places of numbered clients.
    #[doc(hidden)]
    #[must_use]
    pub fn of_user(&self, subject: &str) -> Self {
        // A key contains no line break, so different pairs give different texts.
        let name = format!("user-{}", hashed(&format!("{self}\n{subject}")));
        Self { name, serial: 0, is_of_user: true, ..*self }
    }

    fn in_scope(&self, key_scope: u64) -> Self {
        let start = self.name.get(..KEPT_NAME_BYTES).unwrap_or(&self.name);
        Self { name: format!("{start}-{}", hashed(&format!("{}\n{key_scope}", self.name))), ..*self }
    }

    /// Sends a command to a keyspace, which belongs to no tenant. `hash` is the command's fingerprint.
    #[doc(hidden)]
    pub async fn send<K: KeyedValue>(
        &self,
        nodes: &Nodes,
        hash: u64,
        request: impl FnMut() -> CommandRequest<K>,
    ) -> Result<VersionedReply<K::Reply>, KvError> {
        send_once(Some(SentKey::new(self, None, 0, nodes)), hash, request).await
    }

    /// Whether the shard remembers a request with the idempotency key `self`. The parameter `key` names the request's
    /// target, an agent or a value in `keyspace`. Returns `false` if the shard does not answer.
    pub(crate) fn is_remembered<K: KeyedValue>(
        &self,
        keyspace: &Keyspace<K>,
        key: &str,
        timeout: Duration,
    ) -> impl Future<Output = bool> + use<K> {
        let wait = self.ask_for_room(keyspace, key).timeout(timeout);
        async move { wait.await == Ok(None) }
    }

    /// Returns the error for a request that was refused because its target had no room to remember this idempotency
    /// key. The parameter `key` names that target, an agent or a value in `keyspace`. To get the retry delay, this
    /// method asks the shard how long it will take until there is room.
    #[doc(hidden)]
    pub fn no_room<K: KeyedValue>(
        &self,
        keyspace: &Keyspace<K>,
        key: &str,
        timeout: Duration,
    ) -> impl Future<Output = AgentError> + use<K> {
        let wait = self.ask_for_room(keyspace, key).timeout(timeout);
        async move {
            let Ok(wait) = wait.await else { return KvError::TooManyClients.into() };
            let retry_after = wait.unwrap_or_default().max(Duration::from_millis(1));
            let error =
                AgentError::Overloaded { reason: KvError::TooManyClients.to_string(), retry_after, cause: None };
            error.because(Cause::Refused(RefusalReason::IdempotencyKeys))
        }
    }
}

#[cfg(test)]
mod tests {
    use dist_agent_api::Role;

    use super::*;

    fn key(text: &str) -> IdempotencyKey {
        text.parse().unwrap()
    }

    #[test]
    fn stored_names_never_change_and_keep_their_numbering() {
        assert_eq!(key("web:7").of_user("ann").to_string(), "user-Fh7MyHZ4zDIN2875Wm0Ndmtw-7ZsRYnU977auCPT5ps:0");
        assert_eq!(
            key("_auto7_web:100").in_scope(5).to_string(),
            "_auto7_-D86P7_trQGKZgBLlmvVDNP0Tk2yaFFryL0qp2fXyHfY:100"
        );
        for text in ["a", "_auto7:1", "a b", &"x".repeat(64), &"x".repeat(255)] {
            let scoped = key(text).in_scope(5);
            assert!(scoped != key(text).in_scope(6) && !scoped.name.starts_with("_auto7_"), "{text}");
            let is_valid = match scoped.name.strip_prefix(raft_kv::TEXT) {
                Some(text) => raft_kv::is_request_name(text),
                None => IdempotencyKey::new(&scoped.name, 0).is_ok(),
            };
            assert!(is_valid, "{scoped}");
        }
    }

    #[test]
    fn only_the_name_of_a_client_decides_its_keys() {
        let client = |name: Option<&str>, role| owner_of(&Caller::Client { name: name.map(str::to_owned), role });
        assert_eq!(client(Some("web"), Role::Write), client(Some("web"), Role::Admin));
        assert_eq!(client(None, Role::Admin), owner_of(&Caller::Program));
        let others = [0, client(Some("job"), Role::Write), owner_of(&Caller::User { subject: "web".into() })];
        assert!(!others.contains(&client(Some("web"), Role::Write)));
    }
}
