//! The headers of requests and answers.

use std::time::Duration;

macro_rules! headers {
    ($(#[doc = $doc:literal] $header:ident = $name:literal,)*) => {
        /// A header of a request.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        #[non_exhaustive]
        pub enum Header { $(#[doc = $doc] $header,)* }

        impl Header {
            /// The name, in lower case.
            pub const fn name(self) -> &'static str {
                match self { $(Self::$header => $name,)* }
            }

            #[cfg(feature = "json")]
            pub(crate) const fn description(self) -> &'static str {
                match self { $(Self::$header => $doc,)* }
            }
        }
    };
}

headers! {
    /// The timeout for the whole request, including retries inside the cluster. The default is 5000.
    Timeout = "x-timeout-ms",
    /// A text such as `order-4711`, or `_CLIENT:SERIAL`. The request runs only once, even if you send it several times.
    IdempotencyKey = "idempotency-key",
    /// How long the idempotency key is remembered. The default is a day.
    Keep = "idempotency-keep-ms",
    /// With `forget`, the idempotency key is remembered only if the command succeeds. The default is `keep`.
    Refusals = "idempotency-refusals",
    /// The agent's token bucket on this node, as `MS_PER_TOKEN,MAX_TOKENS`. A command costs 3 tokens, and a query 1.
    RateLimit = "x-rate-limit",
    /// Refuses every integer that would be rounded. By default, JavaScript's notation for a large double is accepted.
    ExactIntegers = "x-exact-integers",
    /// Allows an answer that is up to this old, so that any replica can answer.
    MaxAge = "x-max-age-ms",
    /// The time after which the key is deleted. The answer repeats this header.
    ExpiresIn = "x-expires-in-ms",
    /// A list of ETags, one of which must match the value; or `*` if the key must exist.
    IfMatch = "if-match",
    /// For reads, ETags that the client has already. For writes, `*` if the key must not exist.
    IfNoneMatch = "if-none-match",
    /// The id of the last event that the client received. If possible, the stream continues after that event.
    LastEventId = "last-event-id",
}

/// The header in which a block of a backup names the next block. The last block has no such header.
pub const NEXT_CURSOR: &str = "next-cursor";

/// The header in which an answer names the node that leads the request's shard, if that is another node.
pub const LEADER: &str = "x-leader";

/// The highest value of [`Header::MaxAge`]. A higher value is probably a mistake, such as a timestamp.
pub const HIGHEST_MAX_AGE: Duration = Duration::from_secs(24 * 3_600);

/// Formats the version of a key's value as an ETag, including the quotes.
pub fn to_etag(version: u64) -> String {
    format!("\"{version:x}\"")
}

/// Parses an ETag into a version. Returns `None` for any text that [`to_etag`] cannot produce. Such an ETag matches no
/// value.
pub fn from_etag(etag: &str) -> Option<u64> {
    let digits = etag.strip_prefix('"')?.strip_suffix('"')?;
    let version = u64::from_str_radix(digits, 16).ok()?;
    (to_etag(version) == etag).then_some(version)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tags_read_back_and_foreign_ones_are_none() {
        for version in [0, 0x1234, u64::MAX] {
            assert_eq!(from_etag(&to_etag(version)), Some(version));
        }
        for foreign in ["", "\"", "\"\"", "1", "\"x\"", "W/\"1\"", "\"1", "\"+1\"", "\"01\"", "\"1\" "] {
            assert_eq!(from_etag(foreign), None, "{foreign:?}");
        }
    }
}
