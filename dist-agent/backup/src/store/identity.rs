//! Finds the credentials for a bucket, and renews them while the process runs.

use std::io;
use std::path::Path;
use std::time::{Duration, Instant};

use checked_locks::Mutex;
use dist_agent_core::node_support::text_file;
use rusty_s3::Credentials;
use serde_json::Value;
use ureq::http::Request;

use super::environment::Environment;
use super::http::{Answer, Failure, Http, amazon_endpoint, element};

/// How long credentials are cached. AWS offers new ones at least 5 minutes before the old ones expire. So we need no
/// expiry times, which files do not have anyway.
const RENEW_AFTER: Duration = Duration::from_secs(60);

/// The timeout for the credential services of a container or a machine. It is short, because most machines have none.
const LOCAL_TIMEOUT: Duration = Duration::from_secs(3);

/// The timeout for the Security Token Service (STS).
const TOKEN_SERVICE_TIMEOUT: Duration = Duration::from_secs(15);

const NO_CREDENTIALS: &str = "there are no credentials; set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY";

/// The sources of credentials, and a cache.
pub(super) struct Identity {
    environment: Environment,
    token_service: String,
    /// The last credentials, and the time of the last attempt to renew them.
    cached: Mutex<Option<(Credentials, Instant)>>,
}

impl Identity {
    pub(super) fn new(environment: Environment, region: &str) -> Self {
        let token_service = environment.first(&["AWS_ENDPOINT_URL_STS", "AWS_ENDPOINT_URL"]);
        let token_service = token_service.map_or_else(|| amazon_endpoint("sts", region), str::to_owned);
        Self { environment, token_service, cached: Mutex::new(None) }
    }

    /// Returns the credentials. If their renewal fails, returns the old ones, which may be valid for hours.
    pub(super) fn credentials(&self, now: Instant) -> Result<Credentials, Failure> {
        let mut cached = self.cached.lock();
        let credentials = match &*cached {
            Some((old, since)) if now.duration_since(*since) < RENEW_AFTER => return Ok(old.clone()),
            Some((old, _)) => self.find().unwrap_or_else(|failure| {
                eprintln!("keeping the bucket's old credentials after this error: {}", failure.message);
                old.clone()
            }),
            None => self.find()?,
        };
        *cached = Some((credentials.clone(), now));
        Ok(credentials)
    }

    /// Drops credentials that the bucket has refused.
    pub(super) fn forget(&self) {
        *self.cached.lock() = None;
    }

    /// Uses the first source that is configured. If it fails, no other is tried, because that would change the user.
    fn find(&self) -> Result<Credentials, Failure> {
        let environment = &self.environment;
        if let Some(keys) = keys(environment) {
            return keys;
        }
        if let Some(file) = environment.get("AWS_WEB_IDENTITY_TOKEN_FILE") {
            return self.of_web_identity(file).map_err(|failure| from("the web identity", failure));
        }
        if let Some(keys) = self.of_profile() {
            return keys.map_err(|failure| from(&format!("the profile `{}`", environment.profile_name()), failure));
        }
        let relative = environment.get("AWS_CONTAINER_CREDENTIALS_RELATIVE_URI");
        let relative = relative.map(|path| format!("http://169.254.170.2{path}"));
        if let Some(url) = relative.as_deref().or(environment.get("AWS_CONTAINER_CREDENTIALS_FULL_URI")) {
            return self.of_container(url).map_err(|failure| from("the container's role", failure));
        }
        if environment.get("AWS_EC2_METADATA_DISABLED").is_some_and(|value| value.eq_ignore_ascii_case("true")) {
            return Err(Failure::permanent(NO_CREDENTIALS));
        }
        self.of_instance().map_err(|failure| {
            Failure::permanent(format!("{NO_CREDENTIALS}, or give the EC2 instance a role ({})", failure.message))
        })
    }

    fn of_profile(&self) -> Option<Result<Credentials, Failure>> {
        let profile = match self.environment.profile() {
            Ok(profile) => profile,
            Err(error) => return Some(Err(Failure::permanent(error))),
        };
        let unsupported = ["ROLE_ARN", "CREDENTIAL_PROCESS", "SSO_SESSION", "SSO_START_URL"];
        if let Some(name) = unsupported.into_iter().find(|name| profile.get(name).is_some()) {
            return Some(Err(Failure::permanent(format!(
                "`{}` is not supported; set the variables that `aws configure export-credentials --format env` prints",
                name.to_ascii_lowercase()
            ))));
        }
        let is_required =
            self.environment.first(&["AWS_PROFILE", "AWS_DEFAULT_PROFILE", "AWS_SHARED_CREDENTIALS_FILE"]).is_some();
        let missing = "it has no keys; add aws_access_key_id and aws_secret_access_key, or correct AWS_PROFILE";
        keys(&profile).or_else(|| is_required.then(|| Err(Failure::permanent(missing))))
    }

    fn of_web_identity(&self, file: &str) -> Result<Credentials, Failure> {
        let role = self.environment.get("AWS_ROLE_ARN").ok_or_else(|| Failure::permanent("set AWS_ROLE_ARN, too"))?;
        let form = form_urlencoded::Serializer::new(String::new())
            .append_pair("Action", "AssumeRoleWithWebIdentity")
            .append_pair("Version", "2011-06-15")
            .append_pair("RoleArn", role)
            .append_pair("RoleSessionName", self.environment.get("AWS_ROLE_SESSION_NAME").unwrap_or("dist-agent"))
            .append_pair("WebIdentityToken", &read_token(file)?)
            .finish();
        let http = Http::new(&self.environment, TOKEN_SERVICE_TIMEOUT, Some(self.token_service.as_str()));
        let request = Request::post(&self.token_service).header("content-type", "application/x-www-form-urlencoded");
        let answer = successful(http.map_err(Failure::permanent)?.send(request, Some(form.as_bytes()))?)?;
        session(["AccessKeyId", "SecretAccessKey", "SessionToken"].map(|name| element(&answer, name)))
    }

    fn of_container(&self, url: &str) -> Result<Credentials, Failure> {
        let mut request = Request::get(url);
        if let Some(file) = self.environment.get("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE") {
            request = request.header("authorization", read_token(file)?);
        } else if let Some(token) = self.environment.get("AWS_CONTAINER_AUTHORIZATION_TOKEN") {
            request = request.header("authorization", token);
        }
        json_session(&successful(self.local_client().map_err(Failure::permanent)?.send(request, None)?)?)
    }

    /// Uses version 2 of the instance metadata service.
    fn of_instance(&self) -> Result<Credentials, Failure> {
        let base = self.environment.get("AWS_EC2_METADATA_SERVICE_ENDPOINT").unwrap_or("http://169.254.169.254");
        let (base, http) = (base.trim_end_matches('/'), self.local_client().map_err(Failure::permanent)?);
        let request = Request::put(format!("{base}/latest/api/token"));
        let request = request.header("x-aws-ec2-metadata-token-ttl-seconds", "60");
        let token = successful(http.send(request, Some(b"".as_slice()))?)?;
        let get = |role: &str| {
            let request = Request::get(format!("{base}/latest/meta-data/iam/security-credentials/{role}"));
            http.send(request.header("x-aws-ec2-metadata-token", token.body().trim_ascii()), None).and_then(successful)
        };
        let role = get("")?;
        json_session(&get(String::from_utf8_lossy(role.body()).trim())?)
    }

    fn local_client(&self) -> io::Result<Http> {
        Http::new(&self.environment, LOCAL_TIMEOUT, None)
    }
}

/// Returns the keys in the variables or in a profile, or `None` if there are none.
fn keys(settings: &Environment) -> Option<Result<Credentials, Failure>> {
    Some(match ["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_SESSION_TOKEN"].map(|name| settings.get(name)) {
        [Some(key), Some(secret), Some(token)] => Ok(Credentials::new_with_token(key, secret, token)),
        [Some(key), Some(secret), None] => Ok(Credentials::new(key, secret)),
        [None, None, _] => return None,
        _ => Err(Failure::permanent("only one of AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY is set; set both")),
    })
}

fn json_session(answer: &Answer) -> Result<Credentials, Failure> {
    let json: Value = serde_json::from_slice(answer.body()).unwrap_or_default();
    session(["AccessKeyId", "SecretAccessKey", "Token"].map(|name| json[name].as_str()))
}

fn session(fields: [Option<&str>; 3]) -> Result<Credentials, Failure> {
    match fields {
        [Some(key), Some(secret), Some(token)] => Ok(Credentials::new_with_token(key, secret, token)),
        _ => Err(Failure::permanent("the answer must have a key, a secret and a token; check the service's address")),
    }
}

fn successful(answer: Answer) -> Result<Answer, Failure> {
    if answer.status().is_success() { Ok(answer) } else { Err(Failure::of(&answer)) }
}

fn read_token(file: &str) -> Result<String, Failure> {
    Ok(text_file::read(Path::new(file)).map_err(Failure::permanent)?.trim().to_owned())
}

/// Adds the source of the credentials to a failure.
fn from(source: &str, failure: Failure) -> Failure {
    Failure { message: format!("no credentials from {source}: {}", failure.message), ..failure }
}
