//! The body of an error.

pub use crate::refusal::Detail;

answers! {
    #[schemars(rename = "Error")]
    ErrorBody {
        /// The code of the error, such as `no_leader`.
        error: String,
        message: String,
        retry_after_ms?: u64,
        detail?: Detail,
        /// Is `true` if the idempotency key has remembered this refusal or failure from an earlier attempt.
        remembered?: bool,
        /// If a call of a transaction has failed, its agent as `QUOTA/MODULE/KEY`. No agent has changed then.
        agent?: String,
        /// With the code `refused`, the error that the agent's method has returned.
        #[serde(deserialize_with = "super::even_null")] refusal?: super::RawJson,
    }
}

/// Ends the message of an error that has `remembered`.
pub const REMEMBERED_NOTE: &str = " (remembered from an earlier attempt: to try again, use a new idempotency key)";

impl ErrorBody {
    /// Parses the error of a node. Returns `None` for the answer of any other server.
    pub fn read(body: &[u8]) -> Option<Self> {
        let json: serde_json::Value = serde_json::from_slice(body).ok()?;
        json.get("error").and(json.get("message"))?;
        serde_json::from_slice(body).ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_detail_may_be_unknown_or_missing() {
        let rows = [
            (r#""x", "detail": "not_paused""#, Some(Detail::NotPaused)),
            (r#""x", "detail": "new""#, Some(Detail::Unknown)),
            (r#""x""#, None),
        ];
        for (rest, detail) in rows {
            let body = format!(r#"{{"error": "wrong_state", "message": {rest}}}"#);
            assert_eq!(ErrorBody::read(body.as_bytes()).map(|body| body.detail), Some(detail), "{body}");
        }
        assert!(ErrorBody::read(br#"{"error": "Bad Gateway"}"#).is_none());
    }
}
