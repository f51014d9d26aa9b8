//! An end user, and what the user's token allows. The token is a JWT, which a signer has made.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use dist_agent_api::bodies::Detail;
use dist_agent_api::{Code, name_in};
use dist_agent_core::id::AgentId;
use dist_agent_core::node_support::http_error::ApiError;
use futures_util::future::join_all;
use serde_json::Value;

use super::grants::{Grant, grants_of};
use super::signer::{Claims, Rules, Signer, UsedKey};
use super::subjects::subject_of;
use super::user_rates::UserRates;
use super::{Clients, quoted};

/// Entra lists up to 200 groups in a token.
const MAX_TOKEN_BYTES: usize = 16 << 10;
/// A single token cannot be revoked, so it must not last long.
pub(super) const MAX_LIFETIME_SECONDS: f64 = 86_400.0;
/// How far the signer's clock may be ahead of this node's. No token is accepted after its `exp`.
const MAX_CLOCK_LEAD_SECONDS: f64 = 60.0;
/// In a list of commands or queries, this stands for all, also for those without a name.
const ANY_NAME: &str = "*";

/// The action that a request asks of an agent. Commands and queries are JSON.
#[derive(Clone, Copy)]
pub enum Action<'a> {
    /// Running this command.
    Command(&'a [u8]),
    /// Running this query.
    Query(&'a [u8]),
    /// Reading the agent's messages.
    Listen,
    /// Watching the agent's changes.
    Watch,
    /// Anything. Check this before the module is looked up, so that a user does not learn the other modules.
    Address,
}

/// The sender of one request with a valid token.
pub struct User {
    /// The signer's `subject_prefix`, followed by the token's claim `sub`.
    pub subject: String,
    /// The time from the verification until the token expires.
    pub valid_for: Duration,
    token_grants: Vec<Grant>,
    signer_grants: Vec<Grant>,
    signer: Arc<Signer>,
    key: UsedKey,
    /// The buckets in which the request was counted.
    rates: Option<Arc<UserRates>>,
    has_begun_batch: AtomicBool,
}

impl User {
    /// Makes the error for a token that is not accepted.
    pub fn refused(reason: String) -> ApiError {
        ApiError::new(Code::Unauthenticated, format!("the token is refused: {reason}"))
    }

    /// Verifies a token. An error gives the reason, and never contains the token.
    pub fn verify(clients: &Clients, token: &str, now: SystemTime) -> Result<Self, ApiError> {
        let refused = Self::refused;
        if token.len() > MAX_TOKEN_BYTES {
            let bytes = token.len();
            return Err(refused(format!("it has {bytes} bytes, and {MAX_TOKEN_BYTES} are allowed: use a `prefix`")));
        }
        let (signer, Claims { sub, exp, nbf, agents, .. }, key) = verify_signature(clients, token).map_err(refused)?;
        let subject = subject_of(clients, &signer, &sub).map_err(refused)?;
        let now = now.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs_f64();
        if exp <= now {
            let error = refused(format!("it expired {:.0} s ago by this node's clock: get a new one", now - exp));
            return Err(ApiError { detail: Some(Detail::TokenExpired), ..error });
        }
        Ok(Self {
            valid_for: time_left(nbf, exp, now).map_err(refused)?,
            token_grants: token_grants(agents, &signer.rules).map_err(refused)?,
            signer_grants: grants_of(&subject, &signer.rules.grants).map_err(refused)?,
            subject,
            signer,
            key,
            rates: None,
            has_begun_batch: AtomicBool::new(false),
        })
    }

    /// Like [`Self::verify`]. If the token names an unknown key, its provider may first be asked for new keys.
    pub async fn verify_now(clients: &Clients, token: &str) -> Result<Self, ApiError> {
        let verified = Self::verify(clients, token, SystemTime::now());
        let unknown = if verified.is_err() { unknown_key(clients, token) } else { None };
        let Some((signers, _)) = unknown else { return verified };
        let downloads = Vec::from_iter(signers.iter().filter_map(|signer| signer.download()));
        join_all(downloads.iter().map(|download| download.refresh())).await;
        let Some((signers, id)) = unknown_key(clients, token) else {
            return Self::verify(clients, token, SystemTime::now());
        };
        signers.iter().for_each(|signer| signer.count_unknown_key(&id));
        if downloads.iter().any(|download| download.may_be_outdated()) {
            let message = "this node cannot fetch the newest keys of the token's provider: retry, or ask another node";
            return Err(ApiError::new(Code::NotReady, message));
        }
        verified
    }

    /// Counts the request towards the user's rate.
    pub fn counted_in(mut self, rates: Arc<UserRates>) -> Result<Self, ApiError> {
        self.rates = Some(rates);
        self.count()?;
        Ok(self)
    }

    /// Counts a command of a batch towards the user's rate. The first command was counted with the request.
    pub fn count_in_batch(&self) -> Result<(), ApiError> {
        if self.has_begun_batch.swap(true, Ordering::Relaxed) { self.count() } else { Ok(()) }
    }

    fn count(&self) -> Result<(), ApiError> {
        let (Some(rates), Some(rate)) = (&self.rates, self.signer.rate) else { return Ok(()) };
        rates.take(&self.signer.name, &self.subject, rate)
    }

    /// Whether the token's key or signer was removed, or the signer's rules have changed.
    pub fn is_revoked(&self, clients: &Clients) -> bool {
        let (Signer { name, rules, .. }, (keys, position)) = (&*self.signer, &self.key);
        clients.signers.get(name).is_none_or(|new| new.rules != *rules || !new.keys().contains(&keys[*position]))
    }

    /// A signer can name any subject, and the program's routes have all rights. So the operator must allow each signer.
    pub fn check_own_routes(&self) -> Result<(), ApiError> {
        if self.signer.rules.has_own_routes {
            return Ok(());
        }
        Err(self.forbidden(&format!("the operator must add `own_routes = true` to the signer {:?}", self.signer.name)))
    }

    /// Fails unless the user has a grant in this quota.
    pub fn check_quota(&self, quota: &str) -> Result<(), ApiError> {
        if !self.token_grants.iter().chain(&self.signer_grants).any(|grant| grant.quota == quota) {
            return Err(self.not_granted(&format!("the quota {}", quoted(quota))));
        }
        self.signer.rules.quotas.as_ref().map_or(Ok(()), |quotas| self.check_enabled(quota, quotas, "quotas"))
    }

    /// Fails unless the signer grants the action, or the token does so for one of the signer's `modules`.
    pub fn check(&self, id: &AgentId, action: Action<'_>) -> Result<(), ApiError> {
        self.check_quota(id.quota())?;
        let modules = &self.signer.rules.modules;
        let is_enabled = modules.iter().any(|module| module == id.module());
        let grants = self.token_grants.iter().filter(|_| is_enabled).chain(&self.signer_grants);
        let mut grants = grants.filter(|grant| grant.covers(id)).peekable();
        if grants.peek().is_none() {
            if self.token_grants.iter().any(|grant| grant.covers(id)) {
                self.check_enabled(id.module(), modules, "modules")?;
            }
            return Err(self.not_granted(&id.to_string()));
        }
        let (json, field, allowed): (_, _, Vec<_>) = match action {
            Action::Address => return Ok(()),
            Action::Listen if grants.any(|grant| grant.listen) => return Ok(()),
            Action::Listen => return Err(self.forbidden(&format!("the token needs `listen` for {id}"))),
            Action::Watch if grants.any(|grant| grant.watch || grant.listen) => return Ok(()),
            Action::Watch => return Err(self.forbidden(&format!("the token needs `watch` for {id}"))),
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

    fn not_granted(&self, target: &str) -> ApiError {
        let rights = if self.signer.rules.modules.is_empty() { "signer's `grants`" } else { "token's `agents`" };
        self.forbidden(&format!("the {rights} do not name {target}"))
    }

    fn check_enabled(&self, name: &str, enabled: &[String], field: &str) -> Result<(), ApiError> {
        if enabled.iter().any(|enabled| enabled == name) {
            return Ok(());
        }
        let signer = &self.signer.name;
        Err(self.forbidden(&format!("the operator must add {name:?} to the `{field}` of the signer {signer:?}")))
    }

    /// Makes the error that denies access to this user.
    pub fn forbidden(&self, reason: &str) -> ApiError {
        ApiError::new(Code::Forbidden, format!("access is denied to the user {:?}: {reason}", self.subject))
    }
}

impl fmt::Debug for User {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("User").field("subject", &self.subject).finish_non_exhaustive()
    }
}

/// Finds the signer that accepts a token. Also returns the claims, and the key.
fn verify_signature(clients: &Clients, token: &str) -> Result<(Arc<Signer>, Claims, UsedKey), String> {
    let header = jsonwebtoken::decode_header(token).map_err(|_| "it is no JWT with HS256, RS256, ES256 or EdDSA")?;
    let mut refusals = Vec::new();
    let mut accept = |signer: &Arc<Signer>| {
        let (claims, key) = signer.claims(token, &header).map_err(|reason| refusals.push(reason)).ok()?;
        Some((signer.clone(), claims, key))
    };
    if let Some(accepted) = header.kid.as_ref().and_then(|name| clients.signers.get(name)).and_then(&mut accept) {
        return Ok(accepted);
    }
    // The unverified issuer only selects the signers, which check it again.
    let unverified: Value = jsonwebtoken::dangerous::insecure_decode_claims(token).unwrap_or_default();
    let issuer = unverified["iss"].as_str();
    let signers = issuer.and_then(|issuer| clients.signers_by_issuer.get(issuer));
    if let Some(accepted) = signers.into_iter().flatten().find_map(accept) {
        return Ok(accepted);
    }
    Err(match (issuer.map(quoted), header.kid.as_deref().map(quoted)) {
        _ if !refusals.is_empty() => refusals.join("; "),
        (Some(issuer), _) => {
            format!("its `iss` is {issuer}: add a [[signer]] with exactly this `issuer`, or name a signer in `kid`")
        }
        (None, Some(name)) => format!("its `kid` is {name}: add a [[signer]] of this name to the file of --tokens"),
        (None, None) => "its header has no `kid`: set that to the name of the [[signer]]".into(),
    })
}

/// Returns the signers of a token's issuer, and the token's `kid`, if none of them has that key.
fn unknown_key<'a>(clients: &'a Clients, token: &str) -> Option<(&'a [Arc<Signer>], String)> {
    let token = Some(token).filter(|token| token.len() <= MAX_TOKEN_BYTES)?;
    let id = jsonwebtoken::decode_header(token).ok()?.kid?;
    let unverified: Value = jsonwebtoken::dangerous::insecure_decode_claims(token).ok()?;
    let signers = clients.signers_by_issuer.get(unverified["iss"].as_str()?)?;
    signers.iter().all(|signer| signer.lacks_key(&id)).then_some((signers, id))
}

/// Reads the claim `agents`. A signer without `modules` ignores it, because a provider may let users set claims.
fn token_grants(agents: Option<Value>, rules: &Rules) -> Result<Vec<Grant>, String> {
    let grants: Vec<Grant> = match agents.filter(|_| !rules.modules.is_empty()) {
        Some(agents) => serde_json::from_value(agents).map_err(|error| format!("its claims are not valid: {error}"))?,
        None if rules.has_own_routes || !rules.grants.is_empty() => Vec::new(),
        None => return Err("its claims have no `agents`: list the rights there, or in the signer's `grants`".into()),
    };
    if !grants.iter().all(Grant::has_key_or_prefix) {
        return Err("each item of its `agents` must have either a `key` or a `prefix`".into());
    }
    let is_open = |prefix: &&str| prefix.ends_with(|last: char| last.is_ascii_alphanumeric() || !last.is_ascii());
    if let Some(prefix) = grants.iter().filter_map(|grant| grant.prefix.as_deref()).find(is_open) {
        return Err(format!(
            "the `prefix` {} in its `agents` must end in a separator, such as `/` or `:`, because \"ann\" also \
             matches \"anna\": add the separator, or give a `key`",
            quoted(prefix)
        ));
    }
    Ok(grants)
}

/// The arguments are seconds since 1970, and `end` is after `now`.
fn time_left(begin: Option<f64>, end: f64, now: f64) -> Result<Duration, String> {
    let (early, left) = (begin.map_or(0.0, |begin| begin - now), end - now);
    if left > MAX_LIFETIME_SECONDS + MAX_CLOCK_LEAD_SECONDS {
        Err(format!("it lasts {left:.0} s, and {MAX_LIFETIME_SECONDS} are allowed: give an earlier `exp`, in seconds"))
    } else if early > MAX_CLOCK_LEAD_SECONDS {
        Err(format!("its `nbf` is {early:.0} s ahead of this node's clock: wait, or correct the clocks"))
    } else {
        Ok(Duration::from_secs_f64(left))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::key_sets::KeySets;

    #[test]
    fn the_prefix_in_a_token_ends_in_a_separator() {
        let entry = format!("name = 'web'\nalgorithm = 'HS256'\nmodules = ['m']\nsecret = '{:032}'", 0);
        let signer = Signer::new(toml::from_str(&entry).unwrap(), &mut KeySets::default()).unwrap();
        let read = |prefix: &str| {
            token_grants(Some(serde_json::json!([{"quota": "q", "module": "m", "prefix": prefix}])), &signer.rules)
        };
        for prefix in ["", "ann/", "zoë:", "order-"] {
            assert!(read(prefix).is_ok(), "{prefix}");
        }
        for prefix in ["ann", "user/7", "zoë"] {
            assert!(read(prefix).unwrap_err().contains("must end in a separator"), "{prefix}");
        }
    }
}
