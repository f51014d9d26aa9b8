//! Extractors for the parts of a request that handlers read: path, query, body, deadline and idempotency key. They fail
//! with the errors of the HTTP interface.

use std::borrow::Cow;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use axum::body::{Body, HttpBody as _};
use axum::extract::{FromRequestParts, Path, Query};
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderName, header};
use bytes::{Bytes, BytesMut};
use dist_agent_api::bodies::{MAX_BODY_BYTES, MAX_PAGE, PageQuery};
use dist_agent_api::headers::{HIGHEST_MAX_AGE, Header};
use dist_agent_api::time::read_time;
use dist_agent_api::{Code, Role};
use dist_agent_auth::{Action, User};
use dist_agent_core::caller::Caller;
use dist_agent_core::config::DEFAULT_TIMEOUT;
use dist_agent_core::error::IdempotencyKey;
use dist_agent_core::id::{AgentId, IdError};
use dist_agent_core::node_support::http_error::ApiError;
use dist_agent_core::node_support::rate;
use dist_agent_json::codec::Integers;
use dist_agent_json::objects;
use futures_util::StreamExt as _;
use quota::Rate;
use raft_kv::limits::{MAX_KEPT_FOR, MIN_KEPT_FOR, REPLIES_KEPT_FOR};
use rafted_value::LogTime;
use serde::de::{Deserialize, DeserializeOwned, Deserializer};

/// The maximum number of bytes that are drained (read and discarded) from the body of a request. A body is drained if
/// it is too large, or if the request is refused. Draining the body lets the client finish sending, so that it can read
/// the response.
pub(super) const MAX_DRAINED_BYTES: usize = 8 << 20;

/// The maximum timeout that a request may ask for.
const MAX_TIMEOUT: Duration = Duration::from_secs(3_600);

const TIMEOUT_HEADER: HeaderName = HeaderName::from_static(Header::Timeout.name());
const IDEMPOTENCY_HEADER: HeaderName = HeaderName::from_static(Header::IdempotencyKey.name());
const KEEP_HEADER: HeaderName = HeaderName::from_static(Header::Keep.name());
const REFUSALS_HEADER: HeaderName = HeaderName::from_static(Header::Refusals.name());
const RATE_HEADER: HeaderName = HeaderName::from_static(Header::RateLimit.name());
const INTEGERS_HEADER: HeaderName = HeaderName::from_static(Header::ExactIntegers.name());

/// axum's `Path`, with the errors of the HTTP interface.
pub(crate) struct ApiPath<T>(pub(crate) T);

impl<T: DeserializeOwned + Send, S: Send + Sync> FromRequestParts<S> for ApiPath<T> {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Self, ApiError> {
        let path = Path::<T>::from_request_parts(parts, state).await.map_err(|rejection| rejection.body_text());
        let invalid = |reason| format!("the path is not valid: {reason}; keys must be percent-encoded UTF-8");
        path.map(|Path(value)| Self(value)).map_err(|reason| ApiError::invalid(invalid(reason)))
    }
}

/// The agent that a path names by quota, module and key.
pub(crate) struct AgentPath(pub(crate) Result<AgentId, IdError>);

impl<'de> Deserialize<'de> for AgentPath {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let (quota, module, key) = <(&str, &str, &str)>::deserialize(deserializer)?;
        Ok(Self(AgentId::of(quota, module, key)))
    }
}

/// axum's `Query`, with the errors of the HTTP interface.
pub(crate) struct ApiQuery<T>(pub(crate) T);

impl<T: DeserializeOwned, S: Send + Sync> FromRequestParts<S> for ApiQuery<T> {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Self, ApiError> {
        let query = Query::<T>::from_request_parts(parts, state).await.map_err(|rejection| rejection.body_text());
        query.map(|Query(value)| Self(value)).map_err(|text| {
            let reason = text.trim_start_matches("Failed to deserialize query string: ");
            let reason = reason.replace("invalid digit found in string", "expected a whole number without a sign");
            ApiError::invalid(format!("a parameter of the URL is not valid: {reason}"))
        })
    }
}

/// The client that has sent a request to a route that requires a role.
pub(crate) struct ApiCaller(pub(crate) Caller);

impl<S: Send + Sync> FromRequestParts<S> for ApiCaller {
    type Rejection = std::convert::Infallible;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, Self::Rejection> {
        // An admitted request has no caller only if the node has no list of clients. Every client is then an admin.
        // The caller stays in the request, because `Options` needs the owner of the idempotency key.
        Ok(Self(parts.extensions.get::<Caller>().cloned().unwrap_or(Caller::Client { name: None, role: Role::Admin })))
    }
}

/// How old the answer to a read may be, from the header `X-Max-Age-Ms`. It is zero if the header is missing.
pub(crate) struct MaxAge(pub(crate) Duration);

impl<S: Send + Sync> FromRequestParts<S> for MaxAge {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, ApiError> {
        Self::read(&parts.headers)
    }
}

impl MaxAge {
    pub(super) fn read(headers: &HeaderMap) -> Result<Self, ApiError> {
        const NAME: HeaderName = HeaderName::from_static(Header::MaxAge.name());
        let Some(given) = text(headers, &NAME)? else { return Ok(Self(Duration::ZERO)) };
        let max_age = given.parse().ok().map(Duration::from_millis).filter(|max_age| *max_age <= HIGHEST_MAX_AGE);
        max_age.map(Self).ok_or_else(|| {
            let most = HIGHEST_MAX_AGE.as_millis();
            ApiError::invalid(format!(
                "X-Max-Age-Ms {given:?} is not a whole number of milliseconds from 0 to {most} (24 hours): to read the \
                 latest value, omit the header"
            ))
        })
    }
}

/// The options of a request, from its headers.
#[derive(Debug, Clone)]
pub(crate) struct Options {
    /// The time at which the caller stops waiting.
    deadline: Instant,
    pub(crate) idempotency: Option<IdempotencyKey>,
    pub(crate) rate_limit: Option<Rate>,
    pub(crate) integers: Integers,
    /// The end user who has sent the request. `None` for other clients.
    pub(crate) user: Option<Arc<User>>,
    /// Whether the client waits for `100 Continue` before it sends the body.
    expects_continue: bool,
}

impl<S: Send + Sync> FromRequestParts<S> for Options {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, ApiError> {
        let mut options = Self::read_for(parts.extensions.get().cloned(), &parts.headers, Instant::now())?;
        if let Some(caller) = parts.extensions.get::<Caller>() {
            options.idempotency = options.idempotency.map(|key| key.owned_by(caller));
        }
        Ok(options)
    }
}

impl Options {
    pub(super) fn read(headers: &HeaderMap, now: Instant) -> Result<Self, ApiError> {
        Self::read_for(None, headers, now)
    }

    fn read_for(user: Option<Arc<User>>, headers: &HeaderMap, now: Instant) -> Result<Self, ApiError> {
        let timeout = timeout_of(headers)?;
        if let Some(user) = user.as_ref().filter(|_| headers.contains_key(RATE_HEADER)) {
            return Err(user.forbidden("X-Rate-Limit would replace the quota's rate, so omit this header"));
        }
        let key = text(headers, &IDEMPOTENCY_HEADER)?;
        let refusals = if key.is_some() { text(headers, &REFUSALS_HEADER)? } else { None };
        let idempotency = idempotency(user.as_deref(), key, text(headers, &KEEP_HEADER)?, refusals)?;
        let rate_limit = text(headers, &RATE_HEADER)?.map(read_rate).transpose()?;
        let expects_continue = headers.contains_key(header::EXPECT);
        Ok(Self {
            deadline: now + timeout,
            idempotency,
            rate_limit,
            integers: integers(headers)?,
            user,
            expects_continue,
        })
    }

    /// Fails if the request is from an end user whose token does not allow the action.
    pub(crate) fn check_user(&self, id: &AgentId, action: Action<'_>) -> Result<(), ApiError> {
        self.user.as_ref().map_or(Ok(()), |user| user.check(id, action))
    }

    /// Returns the time that is left until the deadline.
    pub(crate) fn timeout(&self) -> Duration {
        self.deadline.saturating_duration_since(Instant::now())
    }

    /// Reads a body. Fails if the body exceeds the size limit, or does not arrive before the request's deadline.
    pub(crate) async fn body(&self, body: Body) -> Result<Bytes, ApiError> {
        let is_too_large = body.size_hint().lower() > MAX_BODY_BYTES as u64;
        // Reading would send `100 Continue`, and so invite the client to send a body that is refused anyway.
        if is_too_large && self.expects_continue {
            return Err(too_large());
        }
        let late = |_| match is_too_large {
            true => too_large(),
            false => ApiError::invalid("the body did not arrive before the request's deadline; nothing was done"),
        };
        tokio::time::timeout(self.timeout(), read_body(body)).await.map_err(late)?
    }

    /// Reads a JSON body. The body may start with a byte-order mark, which PowerShell sends.
    pub(crate) async fn json(&self, body: Body) -> Result<Bytes, ApiError> {
        let body = self.body(body).await?;
        match batched_comm::text::decode(&body) {
            Ok(Cow::Borrowed(text)) if text.len() == body.len() => {}
            Ok(text) => return Ok(text.into_owned().into()),
            Err(_) => return Err(ApiError::invalid("the body is not in UTF-8: send uncompressed JSON in UTF-8")),
        }
        Ok(body)
    }
}

/// Returns the whole timeout of a request.
pub(super) fn timeout_of(headers: &HeaderMap) -> Result<Duration, ApiError> {
    text(headers, &TIMEOUT_HEADER)?.map_or(Ok(DEFAULT_TIMEOUT), read_timeout)
}

/// Shortens the timeout of a request, which was `allowed`, by the time that the request has waited for admission.
pub(super) fn deduct_wait(headers: &mut HeaderMap, allowed: Duration, waited: Duration) {
    let left_ms = allowed.as_millis().saturating_sub(waited.as_millis()).max(1) as u64;
    headers.insert(TIMEOUT_HEADER, left_ms.into());
}

/// Reads the header `X-Exact-Integers`, which says how to interpret large integers in the JSON of a command or query.
pub(super) fn integers(headers: &HeaderMap) -> Result<Integers, ApiError> {
    match text(headers, &INTEGERS_HEADER)? {
        None | Some("false") => Ok(Integers::OrDoubles),
        Some("true") => Ok(Integers::Exact),
        Some(given) => Err(ApiError::invalid(format!("X-Exact-Integers {given:?} is neither true nor false"))),
    }
}

pub(super) fn text<'a>(headers: &'a HeaderMap, name: &HeaderName) -> Result<Option<&'a str>, ApiError> {
    let mut values = headers.get_all(name).iter();
    let Some(value) = values.next() else { return Ok(None) };
    if values.next().is_some() {
        return Err(ApiError::invalid(format!("the header {name} was given more than once")));
    }
    let text = value.to_str().map_err(|_| ApiError::invalid(format!("the header {name} is not ASCII text")))?;
    Ok(Some(text.trim()))
}

/// Parses the values of `Idempotency-Key`, `Idempotency-Keep-Ms` and `Idempotency-Refusals`.
pub(super) fn idempotency(
    user: Option<&User>,
    key: Option<&str>,
    keep: Option<&str>,
    refusals: Option<&str>,
) -> Result<Option<IdempotencyKey>, ApiError> {
    let Some(mut key) = key.map(read_key).transpose()? else { return Ok(None) };
    if let Some(user) = user {
        key = key.of_user(&user.subject);
        let most = REPLIES_KEPT_FOR.as_millis();
        if let Some(given) = keep.filter(|given| given.parse().is_ok_and(|millis: u128| millis > most)) {
            return Err(user.forbidden(&format!("Idempotency-Keep-Ms is {given}, and may be at most {most} (a day)")));
        }
    }
    if let Some(given) = keep {
        key = read_keep(key, given)?;
    }
    match refusals {
        Some(given) => read_refusals(key, given).map(Some),
        None => Ok(Some(key)),
    }
}

/// Parses an idempotency key. Some clients put it in quotes, as the IETF draft of the header specifies.
fn read_key(given: &str) -> Result<IdempotencyKey, ApiError> {
    let key = given.strip_prefix('"').and_then(|rest| rest.strip_suffix('"')).unwrap_or(given);
    if key.starts_with('"') || key.ends_with('"') {
        let message =
            format!("the idempotency key {given:?} has unbalanced or doubled quotes: use one at each end, or none");
        return Err(ApiError::invalid(message));
    }
    Ok(key.parse::<IdempotencyKey>()?)
}

fn read_timeout(given: &str) -> Result<Duration, ApiError> {
    let millis = given.parse::<u64>().ok().filter(|millis| *millis > 0).map(Duration::from_millis);
    millis.filter(|timeout| *timeout <= MAX_TIMEOUT).ok_or_else(|| {
        let most = MAX_TIMEOUT.as_millis();
        ApiError::invalid(format!("X-Timeout-Ms {given:?} is not a whole number of milliseconds from 1 to {most}"))
    })
}

/// Parses `Idempotency-Keep-Ms`, which says how long the cluster remembers the idempotency key. During that time, the
/// cluster recognizes retries of the request.
fn read_keep(key: IdempotencyKey, given: &str) -> Result<IdempotencyKey, ApiError> {
    let kept = given.parse().ok().and_then(|millis| key.keep_for(Duration::from_millis(millis)).ok());
    kept.ok_or_else(|| {
        let (least, most) = (MIN_KEPT_FOR.as_millis(), MAX_KEPT_FOR.as_millis());
        ApiError::invalid(format!(
            "Idempotency-Keep-Ms {given:?} is not a whole number of milliseconds from {least} to {most} (90 days)"
        ))
    })
}

fn read_refusals(key: IdempotencyKey, given: &str) -> Result<IdempotencyKey, ApiError> {
    match given {
        _ if given.eq_ignore_ascii_case("keep") => Ok(key),
        _ if given.eq_ignore_ascii_case("forget") => Ok(key.forget_refusals()),
        _ => Err(ApiError::invalid(format!("Idempotency-Refusals is {given:?}: send `keep`, `forget`, or no header"))),
    }
}

fn read_rate(given: &str) -> Result<Rate, ApiError> {
    rate::read(given).map_err(|error| ApiError::invalid(format!("X-Rate-Limit {error}")))
}

async fn read_body(body: Body) -> Result<Bytes, ApiError> {
    let mut stream = body.into_data_stream();
    let mut gathered = BytesMut::new();
    let mut total = 0_usize;
    while let Some(chunk) = stream.next().await {
        let chunk = chunk.map_err(|error| ApiError::invalid(format!("the body could not be read: {error}")))?;
        total = total.saturating_add(chunk.len());
        if total == chunk.len() && total <= MAX_BODY_BYTES && stream.is_end_stream() {
            // Most bodies arrive in one chunk. Return that chunk without copying it.
            return Ok(chunk);
        }
        if total <= MAX_BODY_BYTES {
            gathered.extend_from_slice(&chunk);
        } else if total > MAX_DRAINED_BYTES {
            break;
        }
    }
    if total > MAX_BODY_BYTES {
        return Err(too_large());
    }
    Ok(gathered.freeze())
}

fn too_large() -> ApiError {
    ApiError::new(Code::TooLarge, format!("the body is over the limit of {MAX_BODY_BYTES} bytes"))
}

/// Reads a JSON body.
pub(crate) fn from_json<T: DeserializeOwned>(body: &[u8]) -> Result<T, ApiError> {
    objects::from_slice(body).map_err(|error| ApiError::invalid(format!("the body is not the expected JSON: {error}")))
}

/// Reads a time. This node's clock decides what `10m ago` means.
pub(crate) fn time(given: &str) -> Result<LogTime, ApiError> {
    read_time(given, SystemTime::now()).map(LogTime::from_millis).map_err(ApiError::invalid)
}

/// The query parameters that select a page of a list.
#[derive(Debug, Clone, Default, serde::Deserialize)]
#[serde(transparent)]
pub(crate) struct Page(PageQuery);

impl Page {
    pub(crate) fn new(cursor: Option<String>, limit: Option<u32>) -> Self {
        Self(PageQuery { cursor, limit })
    }

    /// Returns the maximum number of rows in the page.
    pub(crate) fn limit(&self) -> Result<u32, ApiError> {
        match self.0.limit {
            None => Ok(MAX_PAGE),
            Some(limit) if (1..=MAX_PAGE).contains(&limit) => Ok(limit),
            Some(limit) => Err(ApiError::invalid(format!("limit={limit} is not a number from 1 to {MAX_PAGE}"))),
        }
    }

    /// Decodes the cursor: returns the name of the last row of the previous page.
    pub(crate) fn after(&self) -> Result<Option<String>, ApiError> {
        let Some(cursor) = &self.0.cursor else { return Ok(None) };
        let name = dist_agent_api::from_hex(cursor).and_then(|bytes| String::from_utf8(bytes).ok());
        name.map(Some).ok_or_else(ApiError::wrong_cursor)
    }

    /// Selects this page from `rows`, which must be sorted by name. Returns the page's rows, and the cursor of the next
    /// page if there is one.
    pub(crate) fn of<T>(&self, mut rows: Vec<T>, name: fn(&T) -> &str) -> Result<(Vec<T>, Option<String>), ApiError> {
        let (after, limit) = (self.after()?, self.limit()? as usize);
        if let Some(after) = after {
            rows.retain(|row| name(row) > after.as_str());
        }
        let has_more = rows.len() > limit;
        rows.truncate(limit);
        let next = rows.last().filter(|_| has_more).map(|last| cursor(name(last)));
        Ok((rows, next))
    }
}

/// Returns the cursor of the page that follows the row named `last`. The cursor is hexadecimal, so it needs no URL
/// encoding.
pub(crate) fn cursor(last: &str) -> String {
    dist_agent_api::to_hex(last)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn headers(pairs: &[(&'static str, &'static str)]) -> HeaderMap {
        pairs.iter().map(|(name, value)| (HeaderName::from_static(name), value.parse().unwrap())).collect()
    }

    #[test]
    fn headers_are_read_or_refused() {
        let now = Instant::now();
        let read = |pairs: &[(&'static str, &'static str)]| Options::read(&headers(pairs), now);
        assert_eq!(read(&[]).unwrap().deadline, now + DEFAULT_TIMEOUT);
        assert_eq!(read(&[("x-timeout-ms", "250")]).unwrap().deadline, now + Duration::from_millis(250));
        assert_eq!(read(&[("idempotency-key", "c:7")]).unwrap().idempotency.unwrap().serial(), 7);
        for wrong in ["0", "-1", "1.5", "", "x", "3600001", "99999999999999999999"] {
            assert!(read(&[("x-timeout-ms", wrong)]).is_err(), "{wrong:?}");
        }
        let quoted = read(&[("idempotency-key", "\"c:7\"")]).unwrap().idempotency;
        assert_eq!(quoted, read(&[("idempotency-key", "c:7")]).unwrap().idempotency);
        for wrong in ["", "\"\"", "\"c:7", "\"", "\"\"c:7\"\""] {
            assert!(read(&[("idempotency-key", wrong)]).is_err(), "{wrong:?}");
        }
        let kept = |keep| read(&[("idempotency-key", "order-4711"), ("idempotency-keep-ms", keep)]);
        let key = || "order-4711".parse::<IdempotencyKey>().unwrap();
        assert_eq!(kept("86400000").unwrap().idempotency, Some(key()), "the default is 24 h");
        assert_eq!(kept("60000").unwrap().idempotency, key().keep_for(Duration::from_secs(60)).ok());
        for wrong in ["", "0", "59999", "7776000001", "-1", "5m", "99999999999999999999"] {
            assert!(kept(wrong).is_err(), "{wrong:?}");
        }
        let rate = |given| read(&[("x-rate-limit", given)]).map(|options| options.rate_limit);
        assert_eq!(rate("10,3").unwrap(), Rate::new(Duration::from_millis(10), 3).ok());
        for wrong in ["", "10", "10,", "0,3", "10,0", "-1,3", "10,3,4", "99999999999999999999,3"] {
            assert!(rate(wrong).is_err(), "{wrong:?}");
        }
        let mut twice = headers(&[("idempotency-key", "c:7")]);
        twice.append(IDEMPOTENCY_HEADER, "c:8".parse().unwrap());
        assert!(Options::read(&twice, now).is_err());
    }

    #[tokio::test]
    async fn a_body_over_the_limit_is_refused_and_one_at_it_is_read() {
        assert_eq!(read_body(Body::from(vec![7; MAX_BODY_BYTES])).await.unwrap().len(), MAX_BODY_BYTES);
        let error = read_body(Body::from(vec![7; MAX_BODY_BYTES + 1])).await.unwrap_err();
        assert_eq!(error.code, Code::TooLarge);
    }

    #[tokio::test]
    async fn the_error_for_a_compressed_body_names_the_expected_format() {
        let options = Options::read(&HeaderMap::new(), Instant::now()).unwrap();
        let error = options.json(Body::from(&b"\x1f\x8b\x08\0"[..])).await.unwrap_err();
        assert!(format!("{error:?}").contains("uncompressed JSON in UTF-8"), "{error:?}");
    }

    #[test]
    fn cursors_read_back_and_others_are_refused() {
        for name in ["a", "a/b/é \u{0}"] {
            assert_eq!(Page::new(Some(cursor(name)), None).after().unwrap().as_deref(), Some(name));
        }
        assert_eq!(Page::default().after().unwrap(), None);
        for wrong in ["f", "zz", "ff", "+1"] {
            assert!(Page::new(Some(wrong.into()), None).after().is_err(), "{wrong:?}");
        }
    }

    #[test]
    fn pages_have_each_row_once_and_the_last_page_has_no_cursor() {
        for (count, limit, expected) in [(0, 3, 1), (1, 3, 1), (3, 3, 1), (4, 3, 2), (6, 3, 2), (7, 3, 3), (7, 1, 7)] {
            let all: Vec<String> = (0..count).map(|number| format!("row-{number}")).collect();
            let (mut rows, mut pages, mut next) = (Vec::new(), 0, None);
            loop {
                let (page, following) = Page::new(next, Some(limit)).of(all.clone(), |row| row).unwrap();
                rows.extend(page);
                (next, pages) = (following, pages + 1);
                if next.is_none() {
                    break;
                }
            }
            assert_eq!((rows, pages), (all, expected), "{count} rows in pages of {limit}");
        }
    }

    #[test]
    fn pages_have_a_limit() {
        assert_eq!(Page::default().limit().unwrap(), MAX_PAGE);
        assert_eq!(Page::new(None, Some(1)).limit().unwrap(), 1);
        assert!(Page::new(None, Some(0)).limit().is_err());
        assert!(Page::new(None, Some(MAX_PAGE + 1)).limit().is_err());
    }
}
