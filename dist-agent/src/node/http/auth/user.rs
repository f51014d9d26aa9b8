//! An end user, and what the user's token allows. The token is a JWT, which the application's server has signed.

use std::fmt;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use base64::Engine as _;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use dist_agent_api::Code;
use dist_agent_core::error::IdempotencyKey;
use dist_agent_core::id::AgentId;
use dist_agent_core::node_support::http_error::ApiError;
use serde::Deserialize;

use super::signer::Signer;
use super::{Clients, hash};
use crate::node::json::command_names::name_in;

const MAX_TOKEN_BYTES: usize = 8 << 10;
const MAX_SUBJECT_BYTES: usize = 256;
/// A single token cannot be revoked, so it must not last long.
const MAX_LIFETIME_SECONDS: f64 = 86_400.0;
/// How far the signer's clock may be ahead of this node's. No token is accepted after its `exp`.
const MAX_CLOCK_LEAD_SECONDS: f64 = 60.0;
/// The length at which a message cuts off a name that the client has sent.
const MAX_QUOTED_CHARS: usize = 64;
/// In a list of commands or queries, this stands for all, also for those without a name.
const ANY_NAME: &str = "*";

#[derive(Deserialize)]
struct Claims {
    sub: String,
    exp: f64,
    nbf: Option<f64>,
    agents: Vec<Grant>,
}

/// The rights to one agent, or to all agents whose keys have a prefix.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Grant {
    quota: String,
    module: String,
    key: Option<String>,
    prefix: Option<String>,
    #[serde(default)]
    commands: Vec<String>,
    #[serde(default)]
    queries: Vec<String>,
    #[serde(default)]
    listen: bool,
}

/// The action that a request asks of an agent. Commands and queries are JSON.
#[derive(Clone, Copy)]
pub(crate) enum Action<'a> {
    Command(&'a [u8]),
    Query(&'a [u8]),
    Listen,
    /// Anything. Check this before the module is looked up, so that a user does not learn the other modules.
    Address,
}

/// The content of a valid token.
pub(crate) struct User {
    pub(crate) subject: String,
    /// The time from the verification until the token expires.
    pub(crate) valid_for: Duration,
    grants: Vec<Grant>,
    signer: Arc<Signer>,
}

impl User {
    /// Verifies a token. An error gives the reason, and never contains the token.
    pub(crate) fn verify(clients: &Clients, token: &str, now: SystemTime) -> Result<Self, String> {
        if token.len() > MAX_TOKEN_BYTES {
            return Err(format!("it has {} bytes, and {MAX_TOKEN_BYTES} are allowed: use a `prefix`", token.len()));
        }
        let header = jsonwebtoken::decode_header(token).map_err(|_| "it is no JWT with HS256, EdDSA or ES256")?;
        let name = header.kid.ok_or("its header has no `kid`: set that to the name of the [[signer]]")?;
        let signer = clients.signers.get(&name).ok_or_else(|| {
            format!("its `kid` is {}: add a [[signer]] of this name to the file of --tokens", quoted(&name))
        })?;
        let Claims { sub, exp, nbf, agents } = signer.claims(token)?;
        if !(1..=MAX_SUBJECT_BYTES).contains(&sub.len()) {
            return Err(format!("its `sub` has {} bytes: give an id of 1 to {MAX_SUBJECT_BYTES} bytes", sub.len()));
        }
        if agents.iter().any(|grant| grant.key.is_some() == grant.prefix.is_some()) {
            return Err("each item of its `agents` must have either a `key` or a `prefix`".into());
        }
        let now = now.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs_f64();
        Ok(Self { subject: sub, valid_for: time_left(nbf, exp, now)?, grants: agents, signer: signer.clone() })
    }

    /// Whether the token's signer was changed or removed.
    pub(crate) fn is_revoked(&self, clients: &Clients) -> bool {
        clients.signers.get(&self.signer.name) != Some(&self.signer)
    }

    pub(crate) fn check_quota(&self, quota: &str) -> Result<(), ApiError> {
        if !self.grants.iter().any(|grant| grant.quota == quota) {
            return Err(self.forbidden(&format!("the token's `agents` do not name the quota {}", quoted(quota))));
        }
        self.signer.quotas.as_ref().map_or(Ok(()), |quotas| self.check_enabled(quota, quotas, "quotas"))
    }

    /// Fails unless both the token and its signer allow the action.
    pub(crate) fn check(&self, id: &AgentId, action: Action<'_>) -> Result<(), ApiError> {
        self.check_quota(id.quota())?;
        let mut grants = self.grants.iter().filter(|grant| grant.covers(id)).peekable();
        if grants.peek().is_none() {
            return Err(self.forbidden(&format!("the token's `agents` do not name {id}")));
        }
        self.check_enabled(id.module(), &self.signer.modules, "modules")?;
        let (json, field, allowed): (_, _, Vec<_>) = match action {
            Action::Address => return Ok(()),
            Action::Listen if grants.any(|grant| grant.listen) => return Ok(()),
            Action::Listen => return Err(self.forbidden(&format!("the token needs `listen` for {id}"))),
            Action::Command(json) => (json, "commands", grants.flat_map(|grant| &grant.commands).collect()),
            Action::Query(json) => (json, "queries", grants.flat_map(|grant| &grant.queries).collect()),
        };
        let name = str::from_utf8(json).ok().and_then(name_in);
        if allowed.iter().any(|&allowed| allowed == ANY_NAME || Some(allowed) == name.as_ref()) {
            return Ok(());
        }
        let given = name.map_or(r#"a body that is neither "NAME" nor {"NAME": …}"#.to_owned(), |name| quoted(&name));
        Err(self.forbidden(&format!("the token's `{field}` for {id} are {allowed:?}, which excludes {given}")))
    }

    fn check_enabled(&self, name: &str, enabled: &[String], field: &str) -> Result<(), ApiError> {
        if enabled.iter().any(|enabled| enabled == name) {
            return Ok(());
        }
        let signer = &self.signer.name;
        Err(self.forbidden(&format!("the operator must add {name:?} to the `{field}` of the signer {signer:?}")))
    }

    /// Returns the key under which agents remember this user's request. So no user can read another one's reply, or
    /// use up another one's key. Agents store the result, so it must never change.
    pub(crate) fn scoped(&self, key: &IdempotencyKey) -> Result<IdempotencyKey, ApiError> {
        // A key contains no line break, so different pairs give different texts.
        let hash = BASE64_URL_SAFE_NO_PAD.encode(hash(format!("{key}\n{}", self.subject).as_bytes()));
        // An agent remembers a limited number of clients with serial numbers. Users must not take their places.
        Ok(IdempotencyKey::new(&format!("user-{hash}"), 0)?)
    }

    pub(crate) fn forbidden(&self, reason: &str) -> ApiError {
        ApiError::new(Code::Forbidden, format!("access is denied to the user {:?}: {reason}", self.subject))
    }
}

impl fmt::Debug for User {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("User").field("subject", &self.subject).finish_non_exhaustive()
    }
}

impl Grant {
    fn covers(&self, id: &AgentId) -> bool {
        let has_prefix = self.prefix.as_ref().is_some_and(|prefix| id.key().starts_with(prefix));
        self.quota == id.quota() && self.module == id.module() && (has_prefix || self.key.as_deref() == Some(id.key()))
    }
}

/// The arguments are seconds since 1970.
fn time_left(begin: Option<f64>, end: f64, now: f64) -> Result<Duration, String> {
    let (early, left) = (begin.map_or(0.0, |begin| begin - now), end - now);
    if left <= 0.0 {
        Err(format!("it expired {:.0} s ago by this node's clock: get a new one", now - end))
    } else if left > MAX_LIFETIME_SECONDS + MAX_CLOCK_LEAD_SECONDS {
        Err(format!("it lasts {left:.0} s, and {MAX_LIFETIME_SECONDS} are allowed: give an earlier `exp`, in seconds"))
    } else if early > MAX_CLOCK_LEAD_SECONDS {
        Err(format!("its `nbf` is {early:.0} s ahead of this node's clock: wait, or correct the clocks"))
    } else {
        Ok(Duration::from_secs_f64(left))
    }
}

fn quoted(given: &str) -> String {
    format!("{:?}", given.chars().take(MAX_QUOTED_CHARS).collect::<String>())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_scoped_key_keeps_its_stored_form_and_has_no_serial() {
        let entry = format!("name = 'web'\nalgorithm = 'HS256'\nmodules = ['a']\nsecret = '{:032}'", 0);
        let signer = Arc::new(Signer::new(toml::from_str(&entry).unwrap()).unwrap());
        let user = User { subject: "ann".into(), valid_for: Duration::ZERO, grants: Vec::new(), signer };
        let scoped = user.scoped(&"web:7".parse().unwrap()).unwrap();
        assert_eq!(scoped.to_string(), "user-Fh7MyHZ4zDIN2875Wm0Ndmtw-7ZsRYnU977auCPT5ps:0");
    }
}
