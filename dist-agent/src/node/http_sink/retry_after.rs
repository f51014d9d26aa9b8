//! Reads the header `Retry-After`, with which a sink asks for a pause.

use std::time::{Duration, SystemTime};

use hyper::HeaderMap;
use hyper::header::{DATE, RETRY_AFTER};

/// Returns the pause that an answer asks for. Returns `None` if the header is missing or invalid, or if its time has
/// passed.
pub(super) fn pause(headers: &HeaderMap, now: SystemTime) -> Option<Duration> {
    let text = |name| headers.get(name)?.to_str().ok();
    let date = |name| httpdate::parse_http_date(text(name)?).ok();
    // The standard allows only whole seconds, but some services send fractions.
    let pause = match text(RETRY_AFTER)?.parse::<f64>() {
        Ok(seconds) if seconds > 0.0 => Duration::try_from_secs_f64(seconds).unwrap_or(Duration::MAX),
        // Prefer the sink's own time, because its clock may differ from the node's.
        _ => date(RETRY_AFTER)?.duration_since(date(DATE).unwrap_or(now)).ok()?,
    };
    (!pause.is_zero()).then_some(pause)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pause_is_given_in_seconds_or_as_a_date() {
        let now = httpdate::parse_http_date("Mon, 01 Jan 2024 12:00:00 GMT").unwrap();
        let headers = |value: &str| HeaderMap::from_iter([(RETRY_AFTER, value.parse().unwrap())]);
        let later = "Mon, 01 Jan 2024 12:01:00 GMT";
        for minute in ["60", later, "Monday, 01-Jan-24 12:01:00 GMT", "Mon Jan  1 12:01:00 2024"] {
            assert_eq!(pause(&headers(minute), now), Some(Duration::from_secs(60)), "{minute}");
        }
        assert_eq!(pause(&headers("0.5"), now), Some(Duration::from_millis(500)));
        assert_eq!(pause(&headers(&"9".repeat(30)), now), Some(Duration::MAX));
        for none in ["", "0", "-1", "NaN", "soon", "Mon, 01 Jan 2024 11:59:00 GMT"] {
            assert_eq!(pause(&headers(none), now), None, "{none}");
        }
        let mut skewed = headers(later);
        skewed.insert(DATE, "Mon, 01 Jan 2024 12:00:55 GMT".parse().unwrap());
        assert_eq!(pause(&skewed, now), Some(Duration::from_secs(5)));
    }
}
