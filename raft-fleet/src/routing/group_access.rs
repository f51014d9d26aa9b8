//! Sends commands and queries to the groups of a cluster. Both nodes and clients use this module.

use std::sync::Arc;
use std::time::Duration;

use rafted_value::encoded::{CommandId, reply_of, send_in_forms, send_query};
use rafted_value::error::{NotHappened, QueryError};
use rafted_value::requests::ClientSession;
use rafted_value::routing::GroupClient;
use rafted_value::{Clock, CommandError, Forms, Value};
use tokio::time::Instant;

use crate::cluster::{Answer, CLUSTER_GROUP, Cluster, Command, Query, Reply};
use crate::routing::cluster_view::View;

/// Sends requests to groups. Each process has one `Access`.
pub(crate) struct Access {
    pub(crate) view: Arc<View>,
    pub(crate) client: GroupClient,
    pub(crate) session: ClientSession,
    pub(crate) clock: Arc<dyn Clock>,
    /// The default timeout of commands and queries.
    pub(crate) request_timeout: Duration,
}

impl Access {
    pub(crate) fn new(view: Arc<View>, client: GroupClient, clock: Arc<dyn Clock>, request_timeout: Duration) -> Self {
        Self { view, client, session: ClientSession::random(), clock, request_timeout }
    }

    /// Runs a command of the cluster group, the Raft group that stores which nodes and groups exist. Retries do not
    /// apply the command twice.
    ///
    /// The command has the oldest version that is written, because only registrations need a later one. The first
    /// command of a later version waits for each member's answer, so it must not be the one that records a crash.
    pub(crate) async fn cluster_command(&self, command: Command, timeout: Duration) -> Result<Reply, CommandError> {
        let send = |id, left| {
            let send = move |bytes| self.client.command(CLUSTER_GROUP, bytes, left);
            send_in_forms::<Cluster, _>(Forms::OLDEST, &command, Some(id), 0, send)
        };
        reply_of::<Cluster>(&self.session.run(CLUSTER_GROUP, None, timeout, || self.clock.wall(), send).await?)
    }

    /// Runs a command of a group. Retries do not apply the command twice. `number` is the command's id, if the caller
    /// has chosen one. If the group's value is a map, `key_hash` is the hash of the key that the command accesses. It
    /// is 0 if there is no such key.
    pub(crate) async fn command<V: Value>(
        &self,
        (client, session): (&GroupClient, &ClientSession),
        group: &str,
        command: &V::Command,
        (number, key_hash): (Option<CommandId>, u32),
        timeout: Duration,
    ) -> Result<V::Reply, CommandError> {
        let send = |id, left| client.typed_command::<V>(group, command, Some(id), key_hash, left);
        reply_of::<V>(&session.run(group, number, timeout, || self.clock.wall(), send).await?)
    }

    /// Reads the cluster group linearizably.
    pub(crate) async fn cluster_query(&self, query: Query, timeout: Duration) -> Result<Answer, QueryError> {
        send_query::<Cluster, _>(&query, |query| self.client.query(CLUSTER_GROUP, query, timeout)).await
    }

    /// Waits until this process's copy of the cluster's state has the group. Fails immediately if the cluster has no
    /// such group.
    pub(crate) async fn find(&self, group: &str, deadline: Instant) -> Result<(), NotHappened> {
        if self.view.get().group(group).is_some() {
            return Ok(());
        }
        let none = || NotHappened::Stopped { group: group.to_owned(), reason: "there is no group of this name".into() };
        let left = deadline.saturating_duration_since(Instant::now());
        let answer = self.cluster_query(Query::Incarnation { group: group.to_owned() }, left).await;
        let index = match answer {
            Ok(Answer::Incarnation { current: Some(_), index, .. }) => index,
            Ok(_) => return Err(none()),
            Err(QueryError::NotHappened(reason)) => return Err(reason),
            Err(QueryError::Failed(reason)) => return Err(NotHappened::Malformed(reason)),
        };
        let known = self.view.wait(|cluster| (cluster.changed_at >= index).then(|| cluster.group(group).is_some()));
        match tokio::time::timeout_at(deadline, known).await {
            Ok(true) => Ok(()),
            Ok(false) => Err(none()),
            Err(_) => Err(NotHappened::NoLeader { group: group.to_owned(), waited: left }),
        }
    }
}
