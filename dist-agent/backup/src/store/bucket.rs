//! A store in an S3-compatible bucket. `rusty_s3` signs the requests, and parses the listings.
//!
//! `object_store` does not fit. It ignores `IsTruncated` in a listing, sends no `Content-MD5` with an object, takes
//! each 404 for a missing object, and quotes whole answers, which may repeat the session token.

use std::collections::BTreeMap;
use std::time::{Duration, Instant, SystemTime};
use std::{fmt, io, thread};

use base64::prelude::{BASE64_STANDARD, Engine};
use dist_agent_api::Location;
use rafted_value::Backoff;
use rusty_s3::actions::{ListObjectsV2, ListObjectsV2Response};
use rusty_s3::{Credentials, S3Action, UrlStyle};
use ureq::http::{Request, StatusCode, request};

use super::environment::Environment;
use super::http::{Answer, Failure, Http, amazon_endpoint, element};
use super::identity::Identity;
use super::{Object, Store, check_folder, check_name, check_size, failed};

/// How often a request is sent. The pauses between the attempts add up to about a minute.
pub(super) const MAX_ATTEMPTS: usize = 10;

const BACKOFF: Backoff = Backoff::new(Duration::from_millis(250), Duration::from_secs(15));

/// How long after its first failure a request is still repeated.
const RETRY_TIMEOUT: Duration = Duration::from_secs(120);

/// The failure of this attempt is printed, and each that took [`STALL_TIMEOUT`]. Single quick ones are normal for S3.
const REPORTED_ATTEMPT: usize = 3;

/// How long a request may make no progress.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);

/// How long a signature is valid. The local clock may be behind the server's by this much.
const SIGNATURE_LIFETIME: Duration = Duration::from_secs(15 * 60);

/// How often a listing may return the same continuation token. Some servers begin again after a concurrent deletion.
const MAX_TOKEN_REPEATS: usize = 10;

/// Replaces the first tag of a listing. `rusty_s3` needs this namespace, but some servers send another one, or none.
const LISTING_START: &str = r#"<ListBucketResult xmlns="http://s3.amazonaws.com/doc/2006-03-01/">"#;

/// The objects below a prefix of a bucket.
pub(super) struct Bucket {
    pub address: rusty_s3::Bucket,
    pub backoff: Backoff,
    /// The start of all keys. It is empty, or ends with `/`.
    prefix: String,
    identity: Identity,
    http: Http,
}

impl Bucket {
    /// Opens `BUCKET` or `BUCKET/PREFIX`.
    pub(super) fn open(path: &str, environment: Environment) -> io::Result<Self> {
        let path = format!("{}/", path.trim_end_matches('/'));
        let (name, prefix) = path.split_once('/').unwrap_or_default();
        if name.is_empty() || !name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte)) {
            return Err(io::Error::other(format!(
                "`{}` is not s3://BUCKET/PREFIX with a bucket of letters, digits, `.`, `_` and `-`; the address of the \
                 server belongs in AWS_ENDPOINT_URL, and its keys in the variables or the profile of AWS",
                Location::new(format!("s3://{path}"))
            )));
        }
        check_folder(&path)?;
        let address = address(name, &environment)?;
        let http = Http::new(&environment, STALL_TIMEOUT, Some(address.base_url().as_str()))?;
        let identity = Identity::new(environment, address.region());
        Ok(Self { address, backoff: BACKOFF, prefix: prefix.to_owned(), identity, http })
    }

    fn key(&self, name: &str) -> io::Result<String> {
        check_name(name).map(|()| format!("{}{name}", self.prefix))
    }

    fn write(&self, name: &str, bytes: &[u8]) -> io::Result<()> {
        check_size(bytes.len() as u64)?;
        let key = self.key(name)?;
        // Object Lock needs a checksum. Some servers refuse the newer kinds of checksum.
        let checksum = BASE64_STANDARD.encode(md5::compute(bytes).0);
        let sign = |credentials: &Credentials| {
            let mut action = self.address.put_object(Some(credentials), &key);
            action.headers_mut().insert("content-md5", checksum.as_str());
            Request::put(action.sign(SIGNATURE_LIFETIME).as_str()).header("content-md5", &checksum)
        };
        self.send(&sign, Some(bytes), |answer| answer.status().is_success()).map(drop)
    }

    fn read(&self, name: &str) -> io::Result<Option<Vec<u8>>> {
        let key = self.key(name)?;
        let sign = |credentials: &Credentials| {
            Request::get(self.address.get_object(Some(credentials), &key).sign(SIGNATURE_LIFETIME).as_str())
        };
        let answer = self.send(&sign, None, |answer| answer.status() == StatusCode::OK || is_missing(answer))?;
        Ok(if is_missing(&answer) { None } else { Some(answer.into_body()) })
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        let key = self.key(name)?;
        let sign = |credentials: &Credentials| {
            Request::delete(self.address.delete_object(Some(credentials), &key).sign(SIGNATURE_LIFETIME).as_str())
        };
        self.send(&sign, None, |answer| answer.status().is_success() || is_missing(answer)).map(drop)
    }

    fn walk(&self, folder: &str) -> io::Result<Vec<Object>> {
        check_folder(folder)?;
        let prefix = format!("{}{folder}", self.prefix);
        // Some servers list in the order of time, and repeat entries.
        let mut objects = BTreeMap::new();
        let (mut token, mut repeats) = (None::<String>, BTreeMap::<String, usize>::new());
        loop {
            let page = self.page(&prefix, token.as_deref())?;
            // Web consoles create keys that end with `/` to show empty folders.
            for entry in page.contents.iter().filter(|entry| !entry.key.ends_with('/')) {
                let modified = entry.last_modified.as_deref().and_then(parse_time);
                let (true, Some(bytes), Some(modified)) = (entry.key.starts_with(&prefix), entry.size, modified) else {
                    return Err(invalid_listing(&format!("`{}` has a wrong prefix, size or time", entry.key)));
                };
                let name = entry.key[self.prefix.len()..].to_owned();
                objects.insert(name.clone(), Object { name, bytes, modified });
            }
            let Some(next) = page.next_continuation_token else { return Ok(objects.into_values().collect()) };
            let count = repeats.entry(next.clone()).or_default();
            *count += 1;
            if *count > MAX_TOKEN_REPEATS {
                return Err(invalid_listing("its pages repeat"));
            }
            token = Some(next);
        }
    }

    fn page(&self, prefix: &str, token: Option<&str>) -> io::Result<ListObjectsV2Response> {
        let sign = |credentials: &Credentials| {
            let mut action = self.address.list_objects_v2(Some(credentials));
            if !prefix.is_empty() {
                action.with_prefix(prefix);
            }
            if let Some(token) = token {
                action.with_continuation_token(token);
            }
            Request::get(action.sign(SIGNATURE_LIFETIME).as_str())
        };
        let answer = self.send(&sign, None, |answer| answer.status() == StatusCode::OK)?;
        let text = String::from_utf8_lossy(answer.body());
        // A short list could make needed objects look unused.
        if !text.trim_end().ends_with("</ListBucketResult>") {
            return Err(invalid_listing("its end is missing"));
        }
        let content = text.split_once("<ListBucketResult").and_then(|(_, rest)| rest.split_once('>'));
        let (_, content) = content.ok_or_else(|| invalid_listing("its start is missing"))?;
        let text = format!("{LISTING_START}{}", without_owners(content));
        ListObjectsV2::parse_response(&text).map_err(|error| invalid_listing(&error.to_string()))
    }

    /// Sends a request until its answer is expected, or its failure is permanent. Each attempt has a new signature.
    fn send(
        &self,
        sign: &dyn Fn(&Credentials) -> request::Builder,
        body: Option<&[u8]>,
        is_expected: fn(&Answer) -> bool,
    ) -> io::Result<Answer> {
        let (mut backoff, mut attempts, mut failing_since, mut is_renewed) = (self.backoff, 0, None, false);
        loop {
            attempts += 1;
            let began = Instant::now();
            let credentials = self.identity.credentials(began);
            let failure = match credentials.and_then(|credentials| self.http.send(sign(&credentials), body)) {
                Ok(answer) if is_expected(&answer) => return Ok(answer),
                // Servers have different codes for expired or revoked credentials.
                Ok(answer) if !is_renewed && matches!(answer.status().as_u16(), 400 | 401 | 403) => {
                    self.identity.forget();
                    is_renewed = true;
                    Failure::temporary(self.refusal(&answer).message)
                }
                Ok(answer) => self.refusal(&answer),
                Err(failure) => failure,
            };
            if !failure.is_temporary {
                return Err(io::Error::other(failure.message));
            }
            if attempts == MAX_ATTEMPTS || failing_since.get_or_insert_with(Instant::now).elapsed() >= RETRY_TIMEOUT {
                return Err(io::Error::other(format!("{} (after {attempts} attempts)", failure.message)));
            }
            if attempts == REPORTED_ATTEMPT || began.elapsed() >= STALL_TIMEOUT {
                eprintln!("retrying a request to {self} after this error: {}", failure.message);
            }
            thread::sleep(backoff.step());
        }
    }

    /// Describes an unexpected answer, with its remedy.
    fn refusal(&self, answer: &Answer) -> Failure {
        let failure = Failure::of(answer);
        let region = answer.headers().get("x-amz-bucket-region").and_then(|region| region.to_str().ok());
        let region = region.or(element(answer, "Region")).filter(|region| *region != self.address.region());
        let remedy = match (region, element(answer, "Code")) {
            _ if failure.is_temporary => return failure,
            (Some(region), _) => format!("set AWS_REGION={region}"),
            (_, Some("NoSuchBucket")) => "create the bucket, or correct its name".to_owned(),
            (_, Some("InvalidObjectState")) => {
                "the object is archived: restore it to a storage class that can be read immediately, and remove the \
                 bucket's rule that archives it"
                    .to_owned()
            }
            (_, Some("ExpiredToken")) => {
                "renew the credentials; for a long run, use a role or AWS_SHARED_CREDENTIALS_FILE".to_owned()
            }
            _ if matches!(answer.status().as_u16(), 401 | 403) => {
                "check the credentials, their permissions, and this machine's clock".to_owned()
            }
            _ => format!(
                "check AWS_ENDPOINT_URL and AWS_REGION, which lead to {}",
                Location::new(self.address.base_url().as_str())
            ),
        };
        Failure::permanent(format!("{}; {remedy}", failure.message.trim_end_matches('.')))
    }
}

impl Store for Bucket {
    fn put(&self, name: &str, bytes: &[u8]) -> io::Result<()> {
        self.write(name, bytes).map_err(|error| failed("write", self, name, &error))
    }

    fn get(&self, name: &str) -> io::Result<Option<Vec<u8>>> {
        self.read(name).map_err(|error| failed("read", self, name, &error))
    }

    fn list(&self, folder: &str) -> io::Result<Vec<Object>> {
        self.walk(folder).map_err(|error| failed("list", self, folder, &error))
    }

    fn delete(&self, name: &str) -> io::Result<()> {
        self.remove(name).map_err(|error| failed("delete", self, name, &error))
    }

    fn in_words(&self) -> String {
        let url = self.address.base_url();
        let port = url.port().map(|port| format!(":{port}")).unwrap_or_default();
        format!("{self} on the server {}{port}", url.host_str().unwrap_or_default())
    }
}

impl fmt::Display for Bucket {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let location = format!("s3://{}/{}", self.address.name(), self.prefix);
        write!(formatter, "{}", Location::new(location.trim_end_matches('/')))
    }
}

/// Returns the URL and the region of the bucket with this name.
fn address(name: &str, environment: &Environment) -> io::Result<rusty_s3::Bucket> {
    let profile = environment.profile()?;
    let region = environment.first(&["AWS_REGION", "AWS_DEFAULT_REGION"]).or(profile.get("REGION"));
    let region = region.unwrap_or("us-east-1");
    let of_service = environment.service_endpoint(&profile)?;
    let of_profile = of_service.as_deref().or(profile.get("ENDPOINT_URL"));
    let endpoint = environment.first(&["AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL"]).or(of_profile);
    // Amazon's certificates do not cover names with dots.
    let is_host = name.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-'));
    let style = match environment.get("AWS_S3_ADDRESSING_STYLE").or(profile.get("ADDRESSING_STYLE")).unwrap_or("auto") {
        "virtual" => UrlStyle::VirtualHost,
        "auto" if endpoint.is_none() && is_host => UrlStyle::VirtualHost,
        "auto" | "path" => UrlStyle::Path,
        other => {
            return Err(io::Error::other(format!("the addressing style is `{other}`; use auto, path or virtual")));
        }
    };
    let endpoint = Location::new(endpoint.map_or_else(|| amazon_endpoint("s3", region), str::to_owned));
    let create = |url| rusty_s3::Bucket::new(url, style, name.to_owned(), region.to_owned()).ok();
    endpoint.expose().parse().ok().and_then(create).ok_or_else(|| {
        io::Error::other(format!(
            "`{endpoint}` is no URL such as https://s3.example.com:9000; check AWS_ENDPOINT_URL and AWS_REGION"
        ))
    })
}

/// Whether the object is missing. The status alone could also stand for a missing bucket, or come from a proxy.
fn is_missing(answer: &Answer) -> bool {
    answer.status() == StatusCode::NOT_FOUND && element(answer, "Code") == Some("NoSuchKey")
}

/// Removes the owners from a listing, because `rusty_s3` refuses an empty one. In a key, `<` is always escaped.
fn without_owners(listing: &str) -> String {
    let parts = listing.split("<Owner>").map(|part| part.split_once("</Owner>").map_or(part, |(_, rest)| rest));
    String::from_iter(parts).replace("<Owner/>", "").replace("<Owner />", "")
}

fn parse_time(text: &str) -> Option<SystemTime> {
    SystemTime::try_from(text.parse::<jiff::Timestamp>().ok()?).ok()
}

fn invalid_listing(reason: &str) -> io::Error {
    io::Error::other(format!("the listing is invalid: {reason}; AWS_ENDPOINT_URL must lead to an S3-compatible server"))
}
