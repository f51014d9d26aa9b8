//! The routes that read and write the keys of a keyspace. The values are plain bytes.

pub(super) mod watching;

use axum::body::Body;
use axum::extract::State;
use axum::http::{HeaderMap, HeaderName, HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use dist_agent_api::Code;
use dist_agent_api::bodies::{KeyList, KeyListQuery};
use dist_agent_api::headers::{from_etag, to_etag};
use dist_agent_core::agents::UntypedAgents;
use dist_agent_core::agents::keys::check_key;
use dist_agent_core::blob::{Blob, BlobCommand};
use dist_agent_core::id::check_name;
use dist_agent_core::node_support::http_error::ApiError;
use dist_agent_core::stored::message::AGENTS_KEYSPACE;
use raft_kv::{Keyspace, KvError, Precondition, fingerprint};

use super::leader_hint::LeaderHint;
use super::request::{ApiPath, ApiQuery, MaxAge, Options, Page, cursor};
use super::{Shared, expiry};
use crate::node::http::answer::Answer;

// The limit on bodies enforces the limit on values.
const _: () = assert!(dist_agent_api::bodies::MAX_BODY_BYTES == dist_agent_core::blob::MAX_VALUE_BYTES);

/// Lists keys in byte order, or watches them.
pub(super) async fn list(
    State(shared): State<Shared>,
    ApiPath(keyspace): ApiPath<String>,
    ApiQuery(listed): ApiQuery<KeyListQuery>,
    options: Options,
) -> Result<Answer<KeyList>, ApiError> {
    let prefix = listed.prefix.unwrap_or_default();
    if listed.watch {
        if listed.cursor.is_some() || listed.limit.is_some() {
            return Err(ApiError::invalid("a watch has no pages: omit `cursor` and `limit`, or omit `watch`"));
        }
        return watching::watch(&shared, &keyspace, &prefix, options.timeout()).await.map(Answer::stream);
    }
    let page = Page::new(listed.cursor, listed.limit);
    let (after, limit) = (page.after()?, page.limit()?);
    let keyspace = open(&shared, &keyspace)?;
    let found = keyspace.list(&prefix, after.as_deref(), limit).timeout(options.timeout()).await?;
    let next = found.keys.last().filter(|_| found.more).map(|last| cursor(last));
    Answer::json(&KeyList { keys: found.keys, next })
}

pub(super) async fn put(
    State(shared): State<Shared>,
    ApiPath((keyspace, key)): ApiPath<(String, String)>,
    options: Options,
    headers: HeaderMap,
    body: Body,
) -> Result<Response, ApiError> {
    let keyspace = open_for(&shared, &keyspace, &key)?;
    let serving = shared.serving()?;
    let condition = condition(&headers)?;
    refuse_partial_or_encoded_body(&headers)?;
    let lifetime = expiry::lifetime_millis(&headers)?;
    let bytes: Vec<u8> = options.body(body).await?.into();
    let (agents, deadline) = (UntypedAgents::new(&serving.agents), rafted_value::deadline_in(options.timeout()));
    agents.check_room_for(&keyspace, (&key, &bytes), options.idempotency.as_ref(), deadline).await?;
    let command = match lifetime {
        Some(millis) => BlobCommand::PutFor(Box::new((bytes, millis))),
        None => BlobCommand::Put(bytes),
    };
    let mut response = write(&shared, keyspace, &key, condition, &options, command).await?;
    if let Some(millis) = lifetime {
        response.headers_mut().insert(expiry::HEADER, millis.into());
    }
    Ok(response)
}

pub(super) async fn delete(
    State(shared): State<Shared>,
    ApiPath((keyspace, key)): ApiPath<(String, String)>,
    options: Options,
    headers: HeaderMap,
) -> Result<Response, ApiError> {
    let keyspace = open_for(&shared, &keyspace, &key)?;
    let condition = condition(&headers)?;
    write(&shared, keyspace, &key, condition, &options, BlobCommand::Delete).await
}

async fn write(
    shared: &Shared,
    keyspace: Keyspace<Blob>,
    key: &str,
    condition: Condition,
    options: &Options,
    command: BlobCommand,
) -> Result<Response, ApiError> {
    let serving = shared.serving()?;
    serving.agents.quotas().check_unblocked(options.timeout()).await?;
    let named = options.idempotency.as_ref().map(|key| (key, fingerprint(&fingerprint_input(&command, &condition))));
    let precondition = match condition {
        Condition::One(precondition) => precondition,
        Condition::AnyOf(first, others) => one_of(&keyspace, key, first, &others, options).await?,
    };
    let request =
        |command: BlobCommand| keyspace.command(key, command).require(precondition).timeout(options.timeout());
    let written = match named {
        Some((name, hash)) => name.send(serving.agents.nodes(), hash, || request(command.clone())).await,
        None => request(command).versioned().await,
    };
    let mut response = StatusCode::NO_CONTENT.into_response();
    if let (Err(KvError::TooManyClients), Some((name, _))) = (&written, named) {
        return Err(name.no_room(&keyspace, key, options.timeout()).await.into());
    }
    if let Some(version) = written?.version {
        response.headers_mut().insert(header::ETAG, etag(version)?);
    }
    LeaderHint::of_key(&serving.kv, keyspace.name(), key, options).add_to(&mut response);
    Ok(response)
}

/// Turns an `If-Match` with several ETags into a precondition on one version, because a shard can check only one
/// version. Each ETag stands for a version of the key; `first` and `others` are these versions.
///
/// This function reads the key's current version. If the header lists that version, the precondition requires it.
/// Otherwise the write must fail, so the precondition requires `first`, which does not match.
///
/// If the value changes between this read and the write, the write is refused, even if the header also lists the new
/// version.
async fn one_of(
    keyspace: &Keyspace<Blob>,
    key: &str,
    first: u64,
    others: &[u64],
    options: &Options,
) -> Result<Precondition, ApiError> {
    let found = match keyspace.query(key, ()).timeout(options.timeout()).versioned().await {
        Ok((_, version)) if others.contains(&version) => version,
        Ok(_) | Err(KvError::KeyNotFound { .. }) => first,
        Err(error) => return Err(error.into()),
    };
    Ok(Precondition::VersionIs(found))
}

pub(super) async fn read(
    State(shared): State<Shared>,
    ApiPath((keyspace, key)): ApiPath<(String, String)>,
    options: Options,
    MaxAge(max_age): MaxAge,
    headers: HeaderMap,
) -> Result<Response, ApiError> {
    let keyspace = open_for(&shared, &keyspace, &key)?;
    let serving = shared.serving()?;
    let (bytes, version) = keyspace.query(&key, ()).max_age(max_age).timeout(options.timeout()).versioned().await?;
    let etag = etag(version)?;
    let listed = |name, weak| {
        let is_it = |tag: &str| tag == "*" || tag.strip_prefix(weak).unwrap_or(tag) == etag;
        tags(&headers, name).map(|mut tags| tags.any(is_it))
    };
    if listed(header::IF_MATCH, "") == Some(false) {
        return Err(ApiError::new(Code::PreconditionFailed, "the value's ETag does not match If-Match"));
    }
    // Accept weak ETags here: a proxy that compresses a response marks its ETag as weak, but the value is the same.
    let mut response = match listed(header::IF_NONE_MATCH, "W/") {
        Some(true) => StatusCode::NOT_MODIFIED.into_response(),
        _ => ([(header::CONTENT_TYPE, "application/octet-stream")], bytes).into_response(),
    };
    response.headers_mut().insert(header::ETAG, etag);
    if max_age.is_zero() {
        LeaderHint::of_key(&serving.kv, keyspace.name(), &key, &options).add_to(&mut response);
    }
    Ok(response)
}

fn open_for(shared: &Shared, keyspace: &str, key: &str) -> Result<Keyspace<Blob>, ApiError> {
    let keyspace = open(shared, keyspace)?;
    check_key(key)?;
    Ok(keyspace)
}

fn open(shared: &Shared, keyspace: &str) -> Result<Keyspace<Blob>, ApiError> {
    check_name("keyspace", keyspace)?;
    if keyspace == AGENTS_KEYSPACE {
        let message = "the keyspace of agents cannot be accessed through /v1/kv: use /v1/agents";
        return Err(ApiError::invalid(message));
    }
    Ok(shared.serving()?.kv.keyspace(keyspace))
}

/// Refuses a body with `Content-Range` or `Content-Encoding`. Otherwise, the partial or encoded body would be stored as
/// if it were the value itself.
fn refuse_partial_or_encoded_body(headers: &HeaderMap) -> Result<(), ApiError> {
    if headers.contains_key(header::CONTENT_RANGE) {
        return Err(ApiError::invalid("partial writes are not supported: send the whole value, without Content-Range"));
    }
    let mut encodings = tags(headers, header::CONTENT_ENCODING).into_iter().flatten();
    match encodings.find(|encoding| !encoding.is_empty() && !encoding.eq_ignore_ascii_case("identity")) {
        None => Ok(()),
        Some(encoding) => {
            let message = format!(
                "a value is stored exactly as it is sent, and a GET would not report its encoding: send it without \
                 Content-Encoding {encoding:?}"
            );
            Err(ApiError::new(Code::UnsupportedEncoding, message))
        }
    }
}

/// The condition of a write.
#[derive(Debug, PartialEq, Eq)]
enum Condition {
    One(Precondition),
    /// The value must have one of several versions.
    AnyOf(u64, Vec<u64>),
}

fn condition(headers: &HeaderMap) -> Result<Condition, ApiError> {
    let listed = |name| tags(headers, name).map(|tags| tags.filter(|tag| !tag.is_empty()).collect::<Vec<_>>());
    let (matched, unmatched) = (listed(header::IF_MATCH), listed(header::IF_NONE_MATCH));
    let tags = match (matched.as_deref(), unmatched.as_deref()) {
        (None, None) => return Ok(Condition::One(Precondition::None)),
        (Some(["*"]), None) => return Ok(Condition::One(Precondition::Present)),
        (None, Some(["*"])) => return Ok(Condition::One(Precondition::Absent)),
        (Some(tags), None) if !tags.is_empty() && !tags.contains(&"*") => tags,
        (Some(_), None) => return Err(ApiError::invalid("If-Match must be a list of ETags, or only *")),
        (None, Some(_)) => return Err(ApiError::invalid("If-None-Match must be * in a write")),
        (Some(_), Some(_)) => return Err(ApiError::invalid("If-Match cannot be combined with If-None-Match")),
    };
    // Ignore ETags that are not in this server's format, because they cannot match any value.
    let mut versions = tags.iter().filter_map(|tag| from_etag(tag));
    match (versions.next(), versions.collect::<Vec<_>>()) {
        (Some(version), others) if others.is_empty() => Ok(Condition::One(Precondition::VersionIs(version))),
        (Some(version), others) => Ok(Condition::AnyOf(version, others)),
        (None, _) => {
            let tags = tags.join(", ");
            let message = format!("no value has the ETag {tags}: send it exactly as a GET returned it");
            Err(ApiError::new(Code::PreconditionFailed, message))
        }
    }
}

/// Returns the comma-separated items of a header, such as ETags, or `None` if the header is absent. Splitting at commas
/// is safe, because the ETags of this interface contain none.
fn tags(headers: &HeaderMap, name: HeaderName) -> Option<impl Iterator<Item = &str>> {
    let values = headers.get_all(name);
    values.iter().next()?;
    Some(values.iter().flat_map(|value| value.to_str().unwrap_or("").split(',').map(str::trim)))
}

/// Returns the bytes from which a request's fingerprint is computed. The fingerprint is used to detect that an
/// idempotency key is reused for a different request.
fn fingerprint_input(command: &BlobCommand, condition: &Condition) -> Vec<u8> {
    let condition = match condition {
        Condition::One(precondition) => format!("{precondition:?}\n"),
        Condition::AnyOf(first, others) => format!("AnyOf({first}, {others:?})\n"),
    };
    let mut fingerprint_input = condition.into_bytes();
    match command {
        BlobCommand::Put(bytes) => {
            fingerprint_input.extend_from_slice(b"put\n");
            fingerprint_input.extend_from_slice(bytes);
        }
        BlobCommand::Delete => fingerprint_input.extend_from_slice(b"delete\n"),
        BlobCommand::PutFor(put) | BlobCommand::PutUntil(put) => {
            let word = if matches!(command, BlobCommand::PutFor(_)) { "for" } else { "until" };
            fingerprint_input.extend_from_slice(format!("put {word} {}\n", put.1).as_bytes());
            fingerprint_input.extend_from_slice(&put.0);
        }
    }
    fingerprint_input
}

fn etag(version: u64) -> Result<HeaderValue, ApiError> {
    HeaderValue::from_str(&to_etag(version)).map_err(|error| ApiError::new(Code::Internal, error.to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(pairs: &[(HeaderName, &str)]) -> Result<Condition, Code> {
        let headers = pairs.iter().map(|(name, value)| (name.clone(), value.parse().unwrap()));
        condition(&headers.collect()).map_err(|error| error.code)
    }

    #[test]
    fn conditions_are_read_or_refused() {
        let (if_match, if_none) = (header::IF_MATCH, header::IF_NONE_MATCH);
        let one = |precondition| Ok(Condition::One(precondition));
        assert_eq!(read(&[]), one(Precondition::None));
        assert_eq!(read(&[(if_match.clone(), "*")]), one(Precondition::Present));
        assert_eq!(read(&[(if_none.clone(), "*")]), one(Precondition::Absent));
        assert_eq!(read(&[(if_match.clone(), &to_etag(7))]), one(Precondition::VersionIs(7)));
        assert_eq!(read(&[(if_match.clone(), "\"other\"")]), Err(Code::PreconditionFailed));
        assert_eq!(read(&[(if_match.clone(), "\"1\", \"a\", \"3\"")]), Ok(Condition::AnyOf(1, vec![10, 3])));
        assert_eq!(read(&[(if_match.clone(), "\"other\", \"2\"")]), one(Precondition::VersionIs(2)));
        for wrong in ["", "\"1\", *", "*, *"] {
            assert_eq!(read(&[(if_match.clone(), wrong)]), Err(Code::InvalidRequest), "{wrong:?}");
        }
        assert_eq!(read(&[(if_none.clone(), "\"1\"")]), Err(Code::InvalidRequest));
        assert_eq!(read(&[(if_match, "*"), (if_none, "*")]), Err(Code::InvalidRequest));
    }

    #[test]
    fn only_a_whole_value_as_it_is_can_be_written() {
        let table = [
            (header::CONTENT_RANGE, "bytes 6-9/10", Err(Code::InvalidRequest)),
            (header::CONTENT_RANGE, "", Err(Code::InvalidRequest)),
            (header::CONTENT_ENCODING, "gzip", Err(Code::UnsupportedEncoding)),
            (header::CONTENT_ENCODING, "identity, br", Err(Code::UnsupportedEncoding)),
            (header::CONTENT_ENCODING, "Identity", Ok(())),
            (header::CONTENT_ENCODING, "", Ok(())),
            (header::CONTENT_TYPE, "text/plain", Ok(())),
        ];
        for (name, value, expected) in table {
            let headers = [(name.clone(), value.parse().unwrap())].into_iter().collect();
            let found = refuse_partial_or_encoded_body(&headers).map_err(|error| error.code);
            assert_eq!(found, expected, "{name}: {value}");
        }
    }

    #[test]
    fn different_requests_have_different_fingerprints() {
        let fingerprint_input = |command| fingerprint_input(&command, &Condition::One(Precondition::None));
        // These bytes must not change. A request may run before an upgrade and be retried after it. Both attempts must
        // have the same fingerprint.
        assert_eq!(fingerprint_input(BlobCommand::Delete), b"None\ndelete\n");
        assert_eq!(fingerprint_input(BlobCommand::Put(b"a".to_vec())), b"None\nput\na");
        let put_for = |millis| BlobCommand::PutFor(Box::new((b"a".to_vec(), millis)));
        assert_eq!(fingerprint_input(put_for(1_000)), b"None\nput for 1000\na");
        let all = [
            fingerprint_input(put_for(1_000)),
            fingerprint_input(put_for(2_000)),
            fingerprint_input(BlobCommand::Put(b"a".to_vec())),
            fingerprint_input(BlobCommand::Put(b"b".to_vec())),
            fingerprint_input(BlobCommand::Put(Vec::new())),
            fingerprint_input(BlobCommand::Delete),
        ];
        let different: std::collections::BTreeSet<_> = all.iter().collect();
        assert_eq!(different.len(), all.len());
    }
}
