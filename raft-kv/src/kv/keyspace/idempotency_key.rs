//! The names by which a shard recognizes the retries of a command.

use crate::shard::{Once, TEXT};

/// The argument of [`run_once`](super::CommandRequest::run_once). A text, such as `"order-4711"`, converts into it. The
/// text has 1 to [`MAX_REQUEST_NAME_BYTES`](crate::limits::MAX_REQUEST_NAME_BYTES) visible ASCII characters.
#[derive(Debug, Clone)]
pub struct IdempotencyKey(pub(super) Once);

impl IdempotencyKey {
    /// The request with the number `serial` of a client. A client can have up to 64 numbered requests in flight on one
    /// key, and they may arrive in any order.
    pub fn numbered(client: &str, serial: u64) -> Self {
        Self(Once { client: client.to_owned(), serial, fingerprint: 0 })
    }

    /// Adds a hash of the request (see [`fingerprint`](crate::fingerprint)). The shard then rejects another request
    /// with the same name. Without a hash, that request gets the first one's reply.
    #[must_use]
    pub fn with_fingerprint(self, fingerprint: u64) -> Self {
        Self(Once { fingerprint, ..self.0 })
    }

    /// The request also counts as run if the shard has a record with the name and the fingerprint of `other`. So a
    /// sender can rename its requests. Call this last, and only once the cluster writes forms 7.
    #[doc(hidden)]
    #[must_use]
    pub fn or(self, other: Self) -> Self {
        Self(self.0.or(other.0))
    }
}

impl<T: AsRef<str> + ?Sized> From<&T> for IdempotencyKey {
    fn from(name: &T) -> Self {
        Self::numbered(&format!("{TEXT}{}", name.as_ref()), 0)
    }
}
