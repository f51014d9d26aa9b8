//! Signs the tokens that a program gives to its end users.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use axum::response::{IntoResponse, Response};
use base64::Engine as _;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use dist_agent_api::Code;
use dist_agent_core::node_support::http_error::ApiError;
use ring::hmac;
use serde_json::json;

use super::Clients;
use super::grants::{Grant, grants_of};
use super::subjects::{MAX_SUBJECT_BYTES, subject_of};
use super::user::{MAX_LIFETIME_SECONDS, User};

/// A right that `NodeHandle::sign_token` writes into one user's token. It allows
/// nothing until you add commands, queries, watching or listening.
///
/// ```
/// # use dist_agent_auth::UserGrant;
/// let moderator = UserGrant::key("default", "room", "lobby").commands(&["ban"]).listen();
/// ```
#[derive(Debug, Clone)]
#[must_use]
pub struct UserGrant(Grant);

impl UserGrant {
    /// Makes a right to one agent.
    pub fn key(quota: &str, module: &str, key: &str) -> Self {
        Self(Grant { quota: quota.into(), module: module.into(), key: Some(key.into()), ..Grant::default() })
    }

    /// Makes a right to all agents whose keys begin with `prefix`. It must be empty, or end in a separator such as `/`,
    /// because `ann` also matches `anna`. Choose one that no id contains.
    pub fn prefix(quota: &str, module: &str, prefix: &str) -> Self {
        Self(Grant { quota: quota.into(), module: module.into(), prefix: Some(prefix.into()), ..Grant::default() })
    }

    /// Allows the commands with these names. `"*"` allows all, except `#[internal]` ones.
    pub fn commands(mut self, names: &[&str]) -> Self {
        self.0.commands.extend(names.iter().copied().map(String::from));
        self
    }

    /// Allows the queries with these names. `"*"` allows all, except `#[internal]` ones.
    pub fn queries(mut self, names: &[&str]) -> Self {
        self.0.queries.extend(names.iter().copied().map(String::from));
        self
    }

    /// Allows the user to watch the allowed queries.
    pub fn watch(mut self) -> Self {
        self.0.watch = true;
        self
    }

    /// Allows the user to read all messages of the agent, including the streams of its tasks. Also allows
    /// [`watch`](Self::watch).
    pub fn listen(mut self) -> Self {
        self.0.listen = true;
        self
    }
}

/// The reason why `NodeHandle::sign_token` has failed. If a handler returns this
/// error, the client gets the status 400 for a refused subject, and learns nothing about the signer's grants. For other
/// causes, it gets the status 500 with the message, which contains no secret.
#[derive(Debug, Clone, thiserror::Error)]
#[error("the token cannot be signed: {reason}")]
pub struct SignError {
    reason: String,
    is_bad_subject: bool,
}

impl SignError {
    fn internal(reason: String) -> Self {
        Self { reason, is_bad_subject: false }
    }

    fn bad_subject(reason: String) -> Self {
        Self { reason, is_bad_subject: true }
    }
}

impl IntoResponse for SignError {
    fn into_response(self) -> Response {
        if self.is_bad_subject {
            let message = format!(
                "this user id is not allowed: give 1 to {MAX_SUBJECT_BYTES} bytes, and avoid separators and reserved \
                 names"
            );
            return ApiError::new(Code::InvalidRequest, message).into_response();
        }
        ApiError::new(Code::Internal, self.to_string()).into_response()
    }
}

/// Returns a token that this node accepts.
pub fn sign(clients: &Clients, subject: &str, valid_for: Duration, grants: &[UserGrant]) -> Result<String, SignError> {
    let Some((signer, Some(secret))) = clients.own_signer.as_ref().map(|signer| (signer, signer.own_secret())) else {
        let remedy = "the file of --tokens needs a [[signer]] with a `secret`, `own_routes = true` and no `issuer`";
        return Err(SignError::internal(remedy.into()));
    };
    if !(1.0..=MAX_LIFETIME_SECONDS).contains(&valid_for.as_secs_f64()) {
        return Err(SignError::internal(format!(
            "it would last {valid_for:?}: give 1 to {MAX_LIFETIME_SECONDS} seconds"
        )));
    }
    // A renewal with the user's subject would otherwise make another user.
    let prefix = signer.subject_prefix();
    if !prefix.is_empty() && subject.starts_with(prefix) {
        return Err(SignError::bad_subject(format!("give the id without the signer's `subject_prefix` {prefix:?}")));
    }
    let whole = subject_of(clients, signer, subject).map_err(SignError::bad_subject)?;
    grants_of(&whole, &signer.rules.grants).map_err(SignError::bad_subject)?;
    let (name, now) = (&signer.name, SystemTime::now());
    let agents: Vec<&Grant> = grants.iter().map(|grant| &grant.0).collect();
    for grant in &agents {
        signer.rules.check_quota_of(grant).map_err(SignError::internal)?;
        if !signer.rules.modules.contains(&grant.module) {
            return Err(SignError::internal(format!("add {:?} to the `modules` of the signer {name:?}", grant.module)));
        }
    }
    let end = (now.duration_since(UNIX_EPOCH).unwrap_or_default() + valid_for).as_secs_f64().ceil() as u64;
    let header = json!({"alg": "HS256", "typ": "JWT", "kid": name});
    let claims = json!({"sub": subject, "exp": end, "agents": agents});
    let message = [header, claims].map(|part| BASE64_URL_SAFE_NO_PAD.encode(part.to_string())).join(".");
    let signature = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, secret), message.as_bytes());
    let token = format!("{message}.{}", BASE64_URL_SAFE_NO_PAD.encode(signature));
    User::verify(clients, &token, now).map_err(|error| SignError::internal(error.message))?;
    Ok(token)
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use crate::KeySets;

    #[test]
    fn the_first_own_signer_signs_only_tokens_that_work() {
        let signer = |name: &str, rest: &str| {
            let grants =
                "grants = [{quota = 'q', module = 'm', prefix = '{sub}/'}]\nquotas = ['q']\nsubject_prefix = ''";
            format!("[[signer]]\nname = '{name}'\nalgorithm = 'HS256'\nsecret = '{name:032}'\n{grants}\n{rest}\n")
        };
        let entries = [
            "[[client]]\nname = 'op'\nrole = 'admin'\ncertificate = 'op'\n".to_owned(),
            signer("tenant", ""),
            signer("provider", "own_routes = true\nissuer = 'i'\naudience = 'a'"),
            signer("new", "own_routes = true"),
            signer("old", "own_routes = true"),
        ];
        let clients = Clients::read(Path::new("f"), &entries.concat(), KeySets::default()).unwrap();
        let hour = Duration::from_secs(3_600);
        let header = jsonwebtoken::decode_header(sign(&clients, "ann", hour, &[]).unwrap()).unwrap();
        assert_eq!(header.kid.as_deref(), Some("new"));
        let table = [
            (sign(&Clients::default(), "ann", hour, &[]), "--tokens"),
            (sign(&clients, "", hour, &[]), "0 bytes"),
            (sign(&clients, "ann/x", hour, &[]), "contains '/'"),
            (sign(&clients, "ann", Duration::MAX, &[]), "86400 seconds"),
            (sign(&clients, "ann", hour, &[UserGrant::key("q", "m", "k")]), "`modules`"),
            (sign(&clients, "ann", hour, &[UserGrant::prefix("r", "m", "")]), "`quotas`"),
        ];
        for (signed, cause) in table {
            assert!(signed.unwrap_err().to_string().contains(cause), "{cause}");
        }
        let status = |subject: &str, time| sign(&clients, subject, time, &[]).unwrap_err().into_response().status();
        assert_eq!(status("a/b", hour), 400);
        assert_eq!(status(&"a".repeat(300), hour), 400);
        assert_eq!(status("ann", Duration::MAX), 500);
    }
}
