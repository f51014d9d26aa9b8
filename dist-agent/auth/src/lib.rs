#![cfg_attr(any(doc, doctest), doc = include_str!("../README.md"))]
#![cfg_attr(not(any(doc, doctest)), doc = "See README.md.")]

mod file;
mod signing;
mod user;
mod user_rates;
mod subjects;
mod signer;
mod unknown_keys;
mod grants;
mod key_sets;
mod download;
mod keys;
mod ring_provider;
pub mod followed_file;
pub mod toml_file;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::path::Path;
use std::sync::Arc;

use dist_agent_api::{MIN_TOKEN_BYTES, Role, from_hex};
use dist_agent_core::id::check_name;
use dist_agent_core::node_support::text_file::FileError;
use ring::digest::{SHA256, SHA256_OUTPUT_LEN, digest};
use serde::{Deserialize, Deserializer};
use toml::Spanned;

use self::key_sets::KeySets;
use self::signer::{Signer, SignerEntry};
use self::toml_file::wrong_toml;

pub use self::file::follow;
pub use self::signer::KeyProblem;
pub use self::signing::sign;
pub use self::signing::{SignError, UserGrant};
pub use self::user::{Action, User};
pub use self::user_rates::UserRates;

/// The length at which a message cuts off a name that the client has sent.
const MAX_QUOTED_CHARS: usize = 128;

/// A client that the file lists.
#[derive(Debug, PartialEq, Eq)]
pub struct ApiClient {
    /// The name that logs, errors and agents see.
    pub name: String,
    /// The role, which decides the routes that the client may use.
    pub role: Role,
    /// The quotas (tenants) that the client may use. With `None`, it may use all quotas.
    pub quotas: Option<Vec<String>>,
}

impl ApiClient {
    /// Whether the client may use this quota.
    pub fn has_quota(&self, quota: &str) -> bool {
        self.quotas.as_ref().is_none_or(|quotas| quotas.iter().any(|own| own == quota))
    }
}

/// All clients of the file. Only the hashes of the tokens are kept in memory.
#[derive(Default)]
pub struct Clients {
    by_token: HashMap<TokenHash, Arc<ApiClient>>,
    by_certificate: BTreeMap<String, Arc<ApiClient>>,
    signers: HashMap<String, Arc<Signer>>,
    signers_by_issuer: HashMap<String, Vec<Arc<Signer>>>,
    subject_prefixes: BTreeSet<String>,
    /// The signer with which the program signs.
    own_signer: Option<Arc<Signer>>,
    key_sets: KeySets,
    /// Whether the file contains a signer's secret, or any token in plain text rather than as a hash.
    has_secrets: bool,
}

type TokenHash = [u8; SHA256_OUTPUT_LEN];

impl Clients {
    /// The client with this token. The time of the search does not show how close a wrong token is to a right one,
    /// because only hashes are compared, and the map places them by a random key.
    pub fn by_token(&self, token: &[u8]) -> Option<&Arc<ApiClient>> {
        self.by_token.get(&hash(token))
    }

    /// The client with this name in its certificate.
    pub fn by_certificate(&self, name: &str) -> Option<&Arc<ApiClient>> {
        self.by_certificate.get(name)
    }

    /// The names in the certificates of all clients.
    pub fn certificate_names(&self) -> impl ExactSizeIterator<Item = &String> {
        self.by_certificate.keys()
    }

    /// The problems with the signers' keys, each with the name of its signer.
    pub fn key_problems(&self) -> impl Iterator<Item = (&str, KeyProblem)> {
        self.signers.iter().flat_map(|(name, signer)| signer.problems().map(|problem| (name.as_str(), problem)))
    }

    /// Parses the contents of a clients file. Also reads its signers' key sets, whose paths are relative to its folder.
    fn read(path: &Path, text: &str, key_sets: KeySets) -> Result<Self, FileError> {
        let file: ClientsFile = toml::from_str(text).map_err(|error| wrong_toml(path, text, &error))?;
        if file.client.is_empty() {
            return Err(FileError::new(path, "it has 0 [[client]] entries, but must have at least 1"));
        }
        let mut clients = Self { key_sets, ..Self::default() };
        let mut rights_by_name = HashMap::new();
        for entry in file.client {
            let start = entry.span().start;
            let entry = entry.into_inner();
            let name = entry.name.clone();
            // A client that replaces its token needs both under one name, to which its idempotency keys belong.
            let rights = (entry.role, entry.quotas.clone());
            let added = match *rights_by_name.entry(name.clone()).or_insert_with(|| rights.clone()) == rights {
                true => clients.add(entry),
                false => {
                    Err("an earlier client has this name: give both the same `role` and `quotas`, or rename one".into())
                }
            };
            added.map_err(|reason| FileError::at(path, text, start, format!("client {name:?}: {reason}")))?;
        }
        let places = Vec::from_iter(file.signer.iter().map(|entry| (entry.span().start, entry.get_ref().name.clone())));
        let wrong = |(start, name): &(usize, String), reason: String| {
            FileError::at(path, text, *start, format!("signer {name:?}: {reason}"))
        };
        for (entry, place) in file.signer.into_iter().zip(&places) {
            let added = clients.add_signer(entry.into_inner(), path.parent().unwrap_or(path));
            added.map_err(|reason| wrong(place, reason))?;
        }
        for place in &places {
            subjects::check_prefix(&clients, &clients.signers[&place.1]).map_err(|reason| wrong(place, reason))?;
        }
        Ok(clients)
    }

    fn add_signer(&mut self, mut entry: SignerEntry, folder: &Path) -> Result<(), String> {
        self.has_secrets |= entry.secret.is_some();
        entry.jwks_file = entry.jwks_file.map(|file| folder.join(file));
        entry.jwks_ca_file = entry.jwks_ca_file.map(|file| folder.join(file));
        let signer = Arc::new(Signer::new(entry, &mut self.key_sets)?);
        if let Some(provider) = &signer.rules.provider {
            self.signers_by_issuer.entry(provider.issuer.clone()).or_default().push(signer.clone());
        }
        self.subject_prefixes.extend(signer.rules.subject_prefix.clone());
        if self.own_signer.is_none() && signer.own_secret().is_some() {
            self.own_signer = Some(signer.clone());
        }
        match self.signers.insert(signer.name.clone(), signer) {
            None => Ok(()),
            Some(_) => Err("an earlier signer has this name; give each key its own name".into()),
        }
    }

    fn add(&mut self, entry: ClientEntry) -> Result<(), String> {
        let ClientEntry { name, token, sha256, certificate, role, quotas } = entry;
        check_quotas(quotas.as_deref())?;
        let client = Arc::new(ApiClient { name, role, quotas });
        let hash = match (token, sha256, certificate) {
            (Some(Secret(token)), None, None) => {
                self.has_secrets = true;
                checked(&token)?
            }
            (None, Some(Secret(hash)), None) => {
                from_hex(&hash).and_then(|hash| hash.try_into().ok()).ok_or("`sha256` is not 64 hexadecimal digits")?
            }
            (None, None, Some(certificate)) => {
                check_name("name in a certificate", &certificate).map_err(|error| error.to_string())?;
                return match self.by_certificate.insert(certificate, client) {
                    None => Ok(()),
                    Some(earlier) => Err(format!("the client {:?} already has this certificate", earlier.name)),
                };
            }
            _ => {
                return Err(
                    "give exactly one of `token`, `sha256` (of a token) and `certificate` (a subject name)".into()
                );
            }
        };
        match self.by_token.insert(hash, client) {
            None => Ok(()),
            Some(earlier) => Err(format!("the client {:?} already has this token", earlier.name)),
        }
    }
}

impl std::fmt::Debug for Clients {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Clients").finish_non_exhaustive()
    }
}

fn quoted(given: &str) -> String {
    format!("{:?}", given.chars().take(MAX_QUOTED_CHARS).collect::<String>())
}

fn check_quotas(quotas: Option<&[String]>) -> Result<(), String> {
    if quotas.is_some_and(<[_]>::is_empty) {
        return Err("`quotas` is empty; name at least one quota, or omit it to allow all quotas".into());
    }
    quotas.into_iter().flatten().try_for_each(|quota| check_name("quota", quota)).map_err(|error| error.to_string())
}

/// Checks that a token can be sent in a header and cannot be guessed, and hashes it.
fn checked(token: &str) -> Result<TokenHash, String> {
    if token.len() < MIN_TOKEN_BYTES || !token.bytes().all(|byte| byte.is_ascii_graphic()) {
        return Err(format!("`token` must have at least {MIN_TOKEN_BYTES} ASCII characters, and no spaces"));
    }
    Ok(hash(token.as_bytes()))
}

fn hash(token: &[u8]) -> TokenHash {
    let mut hash = [0; SHA256_OUTPUT_LEN];
    hash.copy_from_slice(digest(&SHA256, token).as_ref());
    hash
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ClientsFile {
    #[serde(default)]
    client: Vec<Spanned<ClientEntry>>,
    #[serde(default)]
    signer: Vec<Spanned<SignerEntry>>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ClientEntry {
    name: String,
    token: Option<Secret>,
    sha256: Option<Secret>,
    certificate: Option<String>,
    role: Role,
    quotas: Option<Vec<String>>,
}

/// A string that never appears in an error or in the log.
struct Secret(String);

impl<'de> Deserialize<'de> for Secret {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = String::deserialize(deserializer);
        text.map(Self).map_err(|_| serde::de::Error::custom("it is not text in quotes"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TOKEN: &str = "0123456789abcdef";

    fn read(text: &str) -> Result<Clients, String> {
        Clients::read(Path::new("clients.toml"), text, KeySets::default()).map_err(|error| error.to_string())
    }

    #[test]
    fn clients_are_known_by_token_hash_or_certificate() {
        let hash: String = hash(b"0123456789abcdeX").iter().map(|byte| format!("{byte:02X}")).collect();
        let clients = read(&format!(
            "[[client]]\nname = \"plain\"\ntoken = \"{TOKEN}\"\nrole = \"read\"\n\
             [[client]]\nname = \"hashed\"\nsha256 = \"{hash}\"\nrole = \"write\"\nquotas = [\"a\", \"b\"]\n\
             [[client]]\nname = \"shown\"\ncertificate = \"n1\"\nrole = \"admin\"\n"
        ));
        let clients = clients.unwrap();
        let by_token = |token: &str| clients.by_token(token.as_bytes()).map(|client| client.name.as_str());
        assert_eq!((by_token(TOKEN), by_token("0123456789abcdeX")), (Some("plain"), Some("hashed")));
        assert_eq!((by_token(""), by_token("0123456789abcde"), by_token(&hash)), (None, None, None));
        let hashed = clients.by_token(b"0123456789abcdeX").unwrap();
        assert_eq!((hashed.role, hashed.quotas.is_some()), (Role::Write, true));
        assert!(hashed.has_quota("a") && hashed.has_quota("b") && !hashed.has_quota("c"));
        let shown = clients.by_certificate("n1").unwrap();
        assert!(shown.role == Role::Admin && shown.quotas.is_none() && shown.has_quota("c"));
        assert!(clients.by_certificate("shown").is_none());
    }

    #[test]
    fn each_of_many_tenants_can_have_a_token() {
        let client = |n| format!("[[client]]\nname = \"c{n}\"\ntoken = \"{TOKEN}{n}\"\nrole = \"read\"\n");
        let clients = read(&(0..3_000).map(client).collect::<String>()).unwrap();
        for n in 0..3_000 {
            assert_eq!(clients.by_token(format!("{TOKEN}{n}").as_bytes()).unwrap().name, format!("c{n}"));
        }
    }

    #[test]
    fn the_documented_sample_is_valid_and_its_hash_matches_sha256sum() {
        let page = testkit::page("docs/operate/security.md");
        let section = page.split("## Clients and roles").nth(1).unwrap();
        let sample = section.split("```toml\n").nth(1).unwrap().split("```").next().unwrap();
        let clients = read(sample).unwrap();
        assert_eq!(clients.by_token(b"test").unwrap().name, "acme");
        assert!(clients.by_certificate("ann").is_some());
    }

    #[test]
    fn errors_name_the_line_and_contain_no_secrets() {
        let client = |name: &str, how: &str| format!("[[client]]\nname = \"{name}\"\nrole = \"read\"\n{how}\n");
        let token = format!("token = \"{TOKEN}\"");
        let good = client("a", &token);
        let signer = |how: &str| format!("[[signer]]\nname = 'web'\nmodules = ['topic']\nalgorithm = {how}\n");
        let good_signer = signer(&format!("'hs256'\nsecret = '{TOKEN}{TOKEN}'"));
        let table = [
            (format!("{good}{good_signer}{good_signer}"), "line 10: signer \"web\": an earlier signer"),
            (good.clone() + &good_signer.replace("'topic'", ""), "`modules` is empty"),
            (good.clone() + &good_signer.replace("hs256", "none"), "HS256 with a `secret`"),
            (good.clone() + &signer("'HS256'\nsecret = 'short'"), "has 5 bytes, and needs 32"),
            (good.clone() + &signer("'HS256'\nsecret = '-----BEGIN PUBLIC KEY-----'"), "as `public_key`"),
            (good.clone() + &signer("'EdDSA'\npublic_key = 'short'"), "no public Ed25519 key"),
            (good.clone() + &signer("'ES256'\njwks_file = 'keys.json'"), "both `issuer` and `audience`"),
            (good.clone() + &signer("'RS256'\npublic_key = 'short'"), "both `issuer` and `audience`"),
            (format!("{good}{good_signer}issuer = 'i'"), "both `issuer` and `audience`"),
            (good.clone() + &signer("'RS256'\njwks_file = 'https://a'\nissuer = 'i'\naudience = 'a'"), "is a URL"),
            (good.clone() + &signer("'RS256'\njwks_uri = 'http://a'\nissuer = 'i'\naudience = 'a'"), "https://"),
            (format!("{good}{good_signer}rate_limit = '10/s'"), "MS_PER_TOKEN"),
            (String::new(), "at least 1"),
            (client("a", ""), "exactly one"),
            (client("a", &format!("{token}\ncertificate = \"n1\"")), "exactly one"),
            (client("a", "token = \"short\""), "at least 16"),
            (client("a", "token = \"with spaces in between\""), "no spaces"),
            (client("a", "token = 12345678901234567"), "line 4: it is not text"),
            (client("a", &format!("token = \"{TOKEN}")), "line 4"),
            (client("a", &format!("sha256 = \"{TOKEN}\"")), "64 hexadecimal digits"),
            (client("a", "certificate = \"a/b\""), "a/b"),
            (client("a", &format!("{token}\nquotas = []")), "`quotas` is empty"),
            (client("a", &format!("{token}\nquotas = [\"a/b\"]")), "a/b"),
            (client("a", &format!("{token}\nquota = \"a\"")), "line 5: unknown field `quota`"),
            (format!("[[client]]\nname = \"a\"\nrole = \"root\"\n{token}"), "`read`, `write`, `admin`"),
            (good.clone() + &good.replace("read", "admin"), "line 5: client \"a\": an earlier client has this name"),
            (format!("{good}{}", client("b", &token)), "client \"a\" already has this token"),
            (client("a", "certificate = \"n1\"") + &client("b", "certificate = \"n1\""), "\"a\" already has this cert"),
        ];
        for (text, expected) in table {
            let error = read(&text).err().unwrap();
            assert!(error.starts_with("clients.toml") && error.contains(expected), "{text}{error}");
            assert!(!error.contains(TOKEN) && !error.contains("short") && !error.contains("1234567"), "{error}");
        }
    }
}
