//! A *signer* is an application's server, or an identity provider, that signs tokens for end users.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::SystemTime;

use checked_locks::Mutex;
use dist_agent_api::Location;
use dist_agent_core::id::check_name;
use dist_agent_core::node_support::rate;
use jsonwebtoken::errors::ErrorKind;
use jsonwebtoken::{Algorithm, Header, Validation};
use quota::Rate;
use serde::Deserialize;
use serde_json::Value;

use super::download::{Download, Source};
use super::grants::{Grant, check_grants};
use super::key_sets::KeySets;
use super::keys::{Key, Keys};
use super::unknown_keys::UnknownKeys;
use super::{Secret, check_quotas, quoted, ring_provider};

/// If a signer has no `audience`, its tokens need no `aud`. But a token for another audience than this is refused.
const AUDIENCE: &str = "dist-agent";

/// A `[[signer]]` in the file of clients.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct SignerEntry {
    pub(super) name: String,
    algorithm: Option<String>,
    pub(super) secret: Option<Secret>,
    public_key: Option<Secret>,
    pub(super) jwks_file: Option<PathBuf>,
    jwks_uri: Option<String>,
    pub(super) jwks_ca_file: Option<PathBuf>,
    issuer: Option<String>,
    subject_prefix: Option<String>,
    audience: Option<Audiences>,
    audience_claim: Option<AudienceClaim>,
    #[serde(default)]
    modules: Vec<String>,
    quotas: Option<Vec<String>>,
    #[serde(default)]
    grants: Vec<Grant>,
    #[serde(default)]
    own_routes: bool,
    rate_limit: Option<String>,
}

#[derive(Deserialize)]
#[serde(untagged, expecting = "give a text in quotes, or a list of such texts")]
enum Audiences {
    One(String),
    Several(Vec<String>),
}

/// The claim in which a provider names the application.
#[derive(Clone, Copy, PartialEq, Deserialize)]
#[serde(rename_all = "snake_case")]
enum AudienceClaim {
    Aud,
    Azp,
    ClientId,
}

/// The claims of type `Value` may have any content if the signer does not use them.
#[derive(Deserialize)]
pub(super) struct Claims {
    pub(super) sub: String,
    pub(super) exp: f64,
    pub(super) nbf: Option<f64>,
    pub(super) agents: Option<Value>,
    #[serde(default)]
    iss: Value,
    #[serde(default)]
    aud: Value,
    #[serde(default)]
    azp: Value,
    #[serde(default)]
    client_id: Value,
}

pub(super) struct Signer {
    pub(super) name: String,
    pub(super) rules: Rules,
    keys: KeySource,
    pub(super) rate: Option<Rate>,
    unknown: Mutex<Option<UnknownKeys>>,
}

enum KeySource {
    Given(Keys),
    Fetched(Arc<Download>),
}

/// The key that has verified a token: the signer's keys at that time, and its position among them.
pub(super) type UsedKey = (Keys, usize);

/// A problem with the keys of a signer.
pub enum KeyProblem {
    /// The provider's key set cannot be fetched, or has no usable key.
    NotFetched {
        /// The time of the first failure.
        since: SystemTime,
        /// The cause of the latest failure.
        reason: String,
        /// Whether earlier keys are still in use.
        has_keys: bool,
    },
    /// Tokens keep naming keys that the signer lacks.
    Unknown {
        /// The time of the first such token.
        since: SystemTime,
        /// The number of such tokens.
        count: u64,
        /// The latest `kid`, in quotes.
        id: String,
        /// Whether the keys come from a `jwks_uri`.
        is_fetched: bool,
    },
}

/// The settings that decide what a signer's tokens allow. A change ends the streams of its users.
#[derive(PartialEq)]
pub(super) struct Rules {
    /// The modules that the claim `agents` may name. Without modules, that claim is ignored.
    pub(super) modules: Vec<String>,
    /// With `None`, its tokens may name any quota.
    pub(super) quotas: Option<Vec<String>>,
    pub(super) grants: Vec<Grant>,
    pub(super) has_own_routes: bool,
    pub(super) provider: Option<Provider>,
    pub(super) subject_prefix: Option<String>,
}

/// The claims that every token of an identity provider must have.
#[derive(PartialEq)]
pub(super) struct Provider {
    pub(super) issuer: String,
    audiences: Vec<String>,
    claim: AudienceClaim,
}

impl Signer {
    pub(super) fn new(mut entry: SignerEntry, key_sets: &mut KeySets) -> Result<Self, String> {
        let (provider, keys) = (entry.take_provider()?, entry.take_keys(key_sets)?);
        let SignerEntry { name, modules, quotas, grants, own_routes, rate_limit, subject_prefix, .. } = entry;
        check_quotas(quotas.as_deref())?;
        check_grants(&grants)?;
        if modules.is_empty() && grants.is_empty() && !own_routes {
            return Err("`modules` is empty; name the modules that tokens may open, or give `grants`".into());
        }
        modules.iter().try_for_each(|module| check_name("module", module)).map_err(|error| error.to_string())?;
        let rate =
            rate_limit.as_deref().map(rate::read).transpose().map_err(|error| format!("`rate_limit`: {error}"))?;
        let rules = Rules { modules, quotas, grants, has_own_routes: own_routes, provider, subject_prefix };
        rules.grants.iter().try_for_each(|grant| rules.check_quota_of(grant))?;
        ring_provider::install();
        Ok(Self { name, rules, keys, rate, unknown: Mutex::default() })
    }

    /// `None` stands for the application's own server.
    pub(super) fn issuer(&self) -> Option<&str> {
        self.rules.provider.as_ref().map(|provider| provider.issuer.as_str())
    }

    pub(super) fn subject_prefix(&self) -> &str {
        self.rules.subject_prefix.as_deref().unwrap_or_default()
    }

    pub(super) fn keys(&self) -> Keys {
        match &self.keys {
            KeySource::Given(keys) => keys.clone(),
            KeySource::Fetched(download) => download.keys(),
        }
    }

    pub(super) fn download(&self) -> Option<&Download> {
        if let KeySource::Fetched(download) = &self.keys { Some(download) } else { None }
    }

    pub(super) fn lacks_key(&self, id: &str) -> bool {
        self.keys().iter().all(|(own, _)| own.as_deref().is_some_and(|own| own != id))
    }

    /// Counts a token that was refused because of its `kid`.
    pub(super) fn count_unknown_key(&self, id: &str) {
        if UnknownKeys::add(&mut self.unknown.lock(), quoted(id)) {
            let (signer, kid) = (&self.name, quoted(id));
            tracing::warn!(signer, kid, "tokens keep naming unknown keys; check that the signer's keys are current");
        }
    }

    pub(super) fn problems(&self) -> impl Iterator<Item = KeyProblem> {
        let (has_keys, is_fetched) = (!self.keys().is_empty(), self.download().is_some());
        let failing = self.download().and_then(Download::failing);
        let failing = failing.map(|it| KeyProblem::NotFetched { since: it.since, reason: it.reason, has_keys });
        let unknown = self.unknown.lock().clone().filter(UnknownKeys::lasts);
        let unknown = unknown.map(|it| KeyProblem::Unknown { since: it.since, count: it.count, id: it.id, is_fetched });
        failing.into_iter().chain(unknown)
    }

    /// The secret, if the program may sign with it. The program never signs in the name of a provider.
    pub(super) fn own_secret(&self) -> Option<&[u8]> {
        let KeySource::Given(keys) = &self.keys else { return None };
        let [(_, Key::Secret(secret))] = &keys[..] else { return None };
        (self.rules.has_own_routes && self.rules.provider.is_none()).then_some(secret.as_slice())
    }

    /// Verifies a token's signature, issuer and audience. The caller must check the times.
    pub(super) fn claims(&self, token: &str, header: &Header) -> Result<(Claims, UsedKey), String> {
        let (keys, mut refusal) = (self.keys(), None);
        for (position, (id, key)) in keys.iter().enumerate() {
            if id.is_none() || header.kid.is_none() || *id == header.kid {
                match self.decode(token, key) {
                    Ok(claims) => {
                        self.rules.provider.iter().try_for_each(|provider| provider.check(&claims, &self.name))?;
                        return Ok((claims, (keys.clone(), position)));
                    }
                    Err(reason) => refusal = Some(reason),
                }
            }
        }
        Err(refusal.unwrap_or_else(|| {
            let id = quoted(header.kid.as_deref().unwrap_or_default());
            let remedy = if self.download().is_some() { "get a new token" } else { "update the `jwks_file`" };
            format!("its `kid` {id} names no usable key of the signer {:?}: {remedy}", self.name)
        }))
    }

    fn decode(&self, token: &str, key: &Key) -> Result<Claims, String> {
        let (name, algorithm, validate_aud) = (&self.name, key.algorithm(), self.rules.provider.is_none());
        let mut validation = Validation { validate_exp: false, validate_aud, ..Validation::new(algorithm) };
        validation.set_audience(&[AUDIENCE]);
        let decoded = key.decoding().and_then(|key| jsonwebtoken::decode::<Claims>(token, &key, &validation));
        decoded.map(|decoded| decoded.claims).map_err(|error| match error.kind() {
            ErrorKind::InvalidAlgorithm => format!("its `alg` must be {algorithm:?}, as for the signer {name:?}"),
            ErrorKind::InvalidSignature => format!("its signature is wrong: sign with the key of the signer {name:?}"),
            ErrorKind::InvalidAudience => format!("it is for another audience: omit `aud`, or set it to {AUDIENCE:?}"),
            ErrorKind::Json(error) => format!("its claims are not valid: {error}"),
            _ => format!("it is not a valid JWT: {error}"),
        })
    }
}

impl Rules {
    pub(super) fn check_quota_of(&self, Grant { quota, .. }: &Grant) -> Result<(), String> {
        if self.quotas.as_ref().is_none_or(|quotas| quotas.contains(quota)) {
            return Ok(());
        }
        Err(format!("a grant names the quota {quota:?}: add it to the signer's `quotas`"))
    }
}

impl Provider {
    fn check(&self, claims: &Claims, signer: &str) -> Result<(), String> {
        let Self { issuer, audiences, claim } = self;
        if claims.iss.as_str() != Some(issuer.as_str()) {
            return Err(format!("its `iss` is {}, but the signer {signer:?} has the `issuer` {issuer:?}", claims.iss));
        }
        let (claim, given) = match claim {
            AudienceClaim::Aud => ("aud", &claims.aud),
            AudienceClaim::Azp => ("azp", &claims.azp),
            AudienceClaim::ClientId => ("client_id", &claims.client_id),
        };
        let named = given.as_array().map_or(std::slice::from_ref(given), Vec::as_slice);
        if named.iter().filter_map(Value::as_str).any(|one| audiences.iter().any(|audience| audience == one)) {
            return Ok(());
        }
        Err(format!(
            "its `{claim}` is {given}, but the signer {signer:?} has the `audience` {audiences:?}: request a token for \
             that audience, or change the signer's `audience_claim`"
        ))
    }
}

impl SignerEntry {
    fn take_provider(&mut self) -> Result<Option<Provider>, String> {
        let audiences = self.audience.take().map(|given| match given {
            Audiences::One(audience) => vec![audience],
            Audiences::Several(audiences) => audiences,
        });
        let is_rsa = self.algorithm.as_ref().is_some_and(|name| name.eq_ignore_ascii_case("RS256"));
        let has_key_set = self.jwks_file.is_some() || self.jwks_uri.is_some();
        let is_provider = is_rsa || has_key_set || self.audience_claim.is_some();
        match (self.issuer.take(), audiences) {
            (None, None) if !is_provider => Ok(None),
            (Some(issuer), Some(audiences)) if !issuer.is_empty() && !audiences.is_empty() => {
                Ok(Some(Provider { issuer, audiences, claim: self.audience_claim.unwrap_or(AudienceClaim::Aud) }))
            }
            _ => Err("give both `issuer` and `audience`, because a provider also signs for other applications".into()),
        }
    }

    fn take_keys(&mut self, key_sets: &mut KeySets) -> Result<KeySource, String> {
        const CHOICES: &str = "give the `algorithm` HS256 with a `secret`, or RS256, ES256 or EdDSA with a \
                               `public_key`, or one of `jwks_uri` and `jwks_file`";
        let algorithm = match self.algorithm.as_deref().map(str::to_ascii_uppercase).as_deref() {
            None => None,
            Some("HS256") => Some(Algorithm::HS256),
            Some("RS256") => Some(Algorithm::RS256),
            Some("ES256") => Some(Algorithm::ES256),
            Some("EDDSA") => Some(Algorithm::EdDSA),
            Some(_) => return Err(CHOICES.into()),
        };
        if self.jwks_ca_file.is_some() && self.jwks_uri.is_none() {
            return Err("`jwks_ca_file` applies only to `jwks_uri`: add that, or remove it".into());
        }
        let key = match (algorithm, self.secret.take(), self.public_key.take(), &self.jwks_file, &self.jwks_uri) {
            (Some(Algorithm::HS256), Some(Secret(secret)), None, None, None) => Key::from_secret(secret)?,
            (Some(Algorithm::HS256), ..) => return Err(CHOICES.into()),
            (Some(algorithm), None, Some(Secret(pem)), None, None) => Key::from_pem(algorithm, &pem)?,
            (only, None, None, Some(path), None) => return key_sets.read(path, only).map(KeySource::Given),
            (only, None, None, None, Some(uri)) => {
                let source = Source { uri: Location::new(uri.trim()), ca_file: self.jwks_ca_file.take(), only };
                return key_sets.download(source).map(KeySource::Fetched);
            }
            _ => return Err(CHOICES.into()),
        };
        Ok(KeySource::Given([(None, key)].into()))
    }
}
