//! Reports when a replica's status may have changed.

use futures_util::FutureExt;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::metrics::RaftServerMetrics;
use openraft::type_config::alias::WatchReceiverOf;
use openraft::{RaftMetrics, ServerState};

use crate::raft::state_machine::Raft;
use crate::raft_types::{LogId, Types, Vote};

/// The role, the vote, the leader, and the positions of the latest and of the committed membership.
type Summary = (ServerState, Vote, Option<u64>, Option<LogId>, Option<LogId>);

/// Both kinds of metrics have these fields.
macro_rules! summary {
    ($metrics:expr) => {{
        let now = $metrics.borrow_watched();
        let (latest, committed) = (&now.membership_config, &now.committed_membership_config);
        (now.state, now.vote, now.current_leader, *latest.log_id(), *committed.log_id())
    }};
}

/// Reports changes of a replica's status; see
/// [`UntypedReplica::status_changes`](super::UntypedReplica::status_changes).
pub struct StatusChanges {
    /// openraft's server metrics. They change with the [`Summary`], and on a follower with each request of its leader.
    server: WatchReceiverOf<Types, RaftServerMetrics<Types>>,
    /// openraft's full metrics, from which a status is built. They change with every entry.
    all: WatchReceiverOf<Types, RaftMetrics<Types>>,
    /// The state at the last reported change.
    reported: Option<Summary>,
}

impl StatusChanges {
    pub(super) fn of(raft: &Raft) -> Self {
        Self { server: raft.server_metrics(), all: raft.metrics(), reported: None }
    }

    /// Waits until the next change is visible in the replica's status. Returns `false` once the replica has stopped.
    /// Cancel-safe.
    ///
    /// openraft signals a change before it publishes the metrics from which the status is built. So this method also
    /// waits for those metrics. Otherwise a fast caller would read the old status, and get no further notification.
    pub fn changed(&mut self) -> impl Future<Output = bool> + Send {
        async move {
            loop {
                let now = summary!(self.server);
                let changed = if self.reported == Some(now) {
                    self.server.changed().await
                } else if summary!(self.all) != now {
                    self.all.changed().await
                } else {
                    self.reported = Some(now);
                    return true;
                };
                if changed.is_err() {
                    return false;
                }
            }
        }
        .boxed()
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use openraft::async_runtime::watch::WatchSender;
    use openraft::type_config::TypeConfigExt;

    use super::*;

    #[tokio::test]
    async fn a_change_is_reported_once_a_status_shows_it() {
        let mut all = RaftMetrics::<Types>::new_initial(1);
        let of = |all: &RaftMetrics<Types>| RaftServerMetrics::<Types> {
            id: all.id,
            vote: all.vote,
            state: all.state,
            current_leader: all.current_leader,
            last_leader_contact: all.last_leader_contact,
            membership_config: all.membership_config.clone(),
            committed_membership_config: all.committed_membership_config.clone(),
        };
        let (tell_server, server) = Types::watch_channel(of(&all));
        let (tell_all, seen) = Types::watch_channel(all.clone());
        let mut changes = StatusChanges { server, all: seen, reported: None };
        assert_eq!(changes.changed().now_or_never(), Some(true), "the first call reports the present state");

        all.last_log_index = Some(1);
        tell_all.send(all.clone()).unwrap();
        assert_eq!(changes.changed().now_or_never(), None, "a new log entry is not a status change");

        all.last_leader_contact = Some(Types::now().into());
        tell_server.send(of(&all)).unwrap();
        tell_all.send(all.clone()).unwrap();
        assert_eq!(changes.changed().now_or_never(), None, "a heartbeat is not a status change");

        (all.state, all.current_leader) = (ServerState::Leader, Some(1));
        tell_server.send(of(&all)).unwrap();
        let mut changed = Box::pin(changes.changed());
        assert_eq!((&mut changed).now_or_never(), None, "must wait while the status still shows a follower");
        tell_all.send(all.clone()).unwrap();
        assert!(changed.await);
        (all.state, all.current_leader) = (ServerState::Follower, None);
        tell_server.send(of(&all)).unwrap();
        assert_eq!(changes.changed().now_or_never(), None, "this call must wait, and is then cancelled");
        tell_all.send(all.clone()).unwrap();
        assert!(changes.changed().await, "the next call reports the change");
        assert_eq!(changes.changed().now_or_never(), None, "the change is reported only once");

        all.state = ServerState::Shutdown;
        tell_server.send(of(&all)).unwrap();
        let mut changed = Box::pin(changes.changed());
        assert_eq!((&mut changed).now_or_never(), None);
        drop(tell_all);
        assert!(!changed.await, "a waiting call must return false when the replica stops");
    }
}
