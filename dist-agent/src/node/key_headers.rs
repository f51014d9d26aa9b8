//! The HTTP headers that carry the expiry and the version of a key, and the maximum age of a read.

use std::time::Duration;

/// The HTTP header that allows a read to return an old value. Older nodes ignore it, and return the latest value.
pub(crate) const MAX_AGE_HEADER: &str = "x-max-age-ms";

/// The highest value of [`MAX_AGE_HEADER`]. A higher value is probably a mistake, such as a timestamp.
pub(crate) const HIGHEST_MAX_AGE: Duration = Duration::from_secs(24 * 3_600);

/// The HTTP header that makes a key expire. Older nodes ignore it. Newer nodes repeat it in their answer, so that the
/// client can see that the key will expire.
pub(crate) const EXPIRES_HEADER: &str = "x-expires-in-ms";

/// Formats the version of a key's value as an ETag, including the quotes.
pub(crate) fn to_etag(version: u64) -> String {
    format!("\"{version:x}\"")
}

/// Parses an ETag into a version. Returns `None` for any text that [`to_etag`] cannot produce. Such an ETag matches no
/// value.
pub(crate) fn from_etag(etag: &str) -> Option<u64> {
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
