//! Implements the dispatcher's `Groups` trait for a real *fleet*: the Raft groups of a cluster. Both nodes and clients
//! use this implementation.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use rafted_value::{BoxFuture, Clock, GroupClient, LogTime, QueryError};

use crate::routing::dispatcher::{CommandFuture, Groups, WaitForChange};

/// Access to all groups of a fleet. The closure `forms` returns the version number of the newest data formats that the
/// cluster allows this process to write. On a node, the closure also owns a `Fleet`, the handle that keeps the node
/// running. A `Keyspace` or similar handle keeps this struct alive. So the node keeps running as long as the user holds
/// such a handle.
pub(crate) struct FleetGroups<F> {
    pub(crate) client: GroupClient,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) forms: F,
}

impl<F: Fn() -> u32 + Send + Sync + 'static> Groups for FleetGroups<F> {
    fn command<'a>(
        &'a self,
        group: &'a str,
        command: Bytes,
        search_time: Duration,
        timeout: Duration,
    ) -> CommandFuture<'a> {
        self.client.command_with_search_time(group, command, search_time, timeout)
    }

    fn query(&self, group: &str, query: Bytes, timeout: Duration) -> BoxFuture<Result<Bytes, QueryError>> {
        let (client, group) = (self.client.clone(), group.to_owned());
        Box::pin(async move { client.query(&group, query, timeout).await })
    }

    fn query_changed(
        &self,
        group: &str,
        query: Bytes,
        until: WaitForChange,
        timeout: Duration,
    ) -> BoxFuture<Result<Bytes, QueryError>> {
        let (client, group, WaitForChange { known, wait }) = (self.client.clone(), group.to_owned(), until);
        Box::pin(async move { client.query_changed(&group, query, known, wait, timeout).await })
    }

    fn query_replica(
        &self,
        group: &str,
        query: Bytes,
        max_age: Duration,
        timeout: Duration,
    ) -> BoxFuture<Result<Bytes, QueryError>> {
        let (client, group) = (self.client.clone(), group.to_owned());
        Box::pin(async move { client.query_with_staleness(&group, query, max_age, timeout).await })
    }

    fn knows(&self, group: &str) -> bool {
        self.client.knows(group)
    }

    fn now(&self) -> LogTime {
        self.clock.wall()
    }

    fn forms(&self) -> u32 {
        (self.forms)()
    }
}
