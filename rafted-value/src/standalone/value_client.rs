//! Calls a standalone group from a process that is not one of its members.

use std::collections::BTreeMap;
use std::marker::PhantomData;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use batched_comm::Endpoint;
use tokio::io::AsyncWrite;

use super::caller::{Caller, Remote};
use super::remote_route::RemoteRoute;
use super::watch::Watch;
use super::{CommandRequest, DEFAULT_TIMEOUT, QueryRequest};
use crate::clock::SystemClock;
use crate::error::{ExportError, StartError};
use crate::sessions::client_session::ClientSession;
use crate::value::Value;

/// A handle to a group of [`Replica`](crate::Replica)s, for a process that is not a member. It stores nothing, and its
/// requests have the same guarantees as those of a member. Clones are cheap.
pub struct ValueClient<V> {
    caller: Caller,
    value: PhantomData<fn() -> V>,
}

impl<V: Value> ValueClient<V> {
    /// Creates a client of `group`, which need not run yet. `members` has the names and addresses of its members.
    ///
    /// List all members that you know. A request succeeds while one of them runs and is still a member, because each
    /// member reports the leader's address.
    ///
    /// # Errors
    /// If `members` is empty, or if the name of the group or of a member is not valid.
    pub fn new(
        endpoint: &Endpoint,
        group: &str,
        members: impl IntoIterator<Item = (impl AsRef<str>, SocketAddr)>,
    ) -> Result<Self, StartError> {
        let members: BTreeMap<_, _> = members.into_iter().map(|(name, at)| (name.as_ref().to_owned(), at)).collect();
        let client = RemoteRoute::client(endpoint, group, members)?.typed::<V>();
        let (session, clock) = (ClientSession::random(), SystemClock::default());
        let remote = Remote { group: group.to_owned(), client, session, clock };
        Ok(Self { caller: Caller::Remote(Arc::new(remote)), value: PhantomData })
    }

    /// Runs a command once, like [`Replica::command`](crate::Replica::command). If you may have to retry it, give it an
    /// [idempotency key](CommandRequest::run_once).
    pub fn command(&self, command: V::Command) -> CommandRequest<V> {
        CommandRequest { caller: self.caller.clone(), command, timeout: DEFAULT_TIMEOUT, key: None }
    }

    /// Answers a query linearizably, like [`Replica::query`](crate::Replica::query).
    pub fn query(&self, query: V::Query) -> QueryRequest<V> {
        QueryRequest { caller: self.caller.clone(), query, max_staleness: None, timeout: DEFAULT_TIMEOUT }
    }

    /// Lets any member answer whose value is at most `max` out of date, like
    /// [`Replica::query_with_staleness`](crate::Replica::query_with_staleness).
    pub fn query_with_staleness(&self, query: V::Query, max: Duration) -> QueryRequest<V> {
        QueryRequest { max_staleness: Some(max), ..self.query(query) }
    }

    /// Follows the answer to a query.
    pub fn watch(&self, query: V::Query) -> Watch<V> {
        Watch::new(self.caller.clone(), query)
    }

    /// Writes the value to `out`, and returns the number of bytes, like [`Replica::export`](crate::Replica::export).
    pub async fn export(&self, mut out: impl AsyncWrite + Unpin + Send) -> Result<u64, ExportError> {
        self.caller.client()?.export(self.caller.group(), &mut out).await
    }
}

impl<V> Clone for ValueClient<V> {
    fn clone(&self) -> Self {
        Self { caller: self.caller.clone(), value: PhantomData }
    }
}

impl<V> std::fmt::Debug for ValueClient<V> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ValueClient").field("group", &self.caller.group()).finish_non_exhaustive()
    }
}
