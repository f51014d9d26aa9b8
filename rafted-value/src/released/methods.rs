//! Earlier names of methods. They still work.

use std::time::Duration;

use crate::error::{CommandError, QueryError};
use crate::sessions::client_session::RequestId;
use crate::standalone::{CommandRequest, MembershipRequest, Replica};
use crate::value::Value;

impl<V: Value> Replica<V> {
    /// The earlier name of [`Replica::request_id`].
    #[deprecated(note = "renamed to `request_id`")]
    pub async fn open_command(&self, repeatable: Duration) -> Result<RequestId, CommandError> {
        self.request_id(repeatable).await
    }

    /// The earlier name of [`Replica::query_local`].
    #[deprecated(note = "renamed to `query_local`")]
    pub async fn query_any_member(&self, query: V::Query) -> Result<V::Answer, QueryError> {
        self.query_local(query).await
    }

    /// Transfers the leadership like [`Replica::transfer_leadership`]. With `None`, it cancels the transfer like
    /// [`Replica::cancel_leadership_transfer`].
    #[deprecated(note = "use `transfer_leadership(name)`, or `cancel_leadership_transfer()` in place of `None`")]
    pub fn replace_leader(&self, name: Option<&str>) -> MembershipRequest<V> {
        match name {
            Some(name) => self.transfer_leadership(name),
            None => self.cancel_leadership_transfer(),
        }
    }
}

impl<V: Value> CommandRequest<V> {
    /// The earlier name of [`CommandRequest::idempotency`].
    #[deprecated(note = "renamed to `idempotency`")]
    pub fn once(self, number: &RequestId) -> Self {
        self.idempotency(number)
    }
}
