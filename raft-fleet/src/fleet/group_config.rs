//! The Raft settings of a single group. They are stored in the group's own log and snapshots.

use futures_util::FutureExt;
use rafted_value::{GroupConfig, Status};

use super::{ADMIN_TIMEOUT, Fleet};
use crate::cluster::{Answer, Query};
use crate::error::GroupError;

impl Fleet {
    /// Gives a group its own timing and limits. They replace all of [`FleetConfig::group`](crate::FleetConfig::group),
    /// so start from a clone of that. They survive restarts, and apply to later replicas, too.
    ///
    /// Returns when the change is committed, and the limits apply. For a new timing, the nodes restart the group's
    /// replicas in the next seconds. Requests then wait while the value is loaded. A node with an older version of this
    /// crate applies the timing at its next start.
    ///
    /// With any timing, an idle group hibernates, and the failure of the leader's node starts an election immediately.
    pub fn set_group_config<'a>(
        &'a self,
        name: &'a str,
        config: GroupConfig,
    ) -> impl Future<Output = Result<(), GroupError>> + Send {
        async move {
            let (access, config) = (&self.node().access, &config);
            let answer = access.cluster_query(Query::Incarnation { group: name.to_owned() }, ADMIN_TIMEOUT).await?;
            if !matches!(answer, Answer::Incarnation { current: Some(_), .. }) {
                return Err(GroupError::NotFound { name: name.to_owned() });
            }
            access.find(name, rafted_value::deadline_in(ADMIN_TIMEOUT)).await.map_err(GroupError::NotHappened)?;
            let send = |id, left| access.client.change_config(name, config, id, left);
            access.session.run(name, None, ADMIN_TIMEOUT, || access.clock.wall(), send).await.map_err(GroupError::from)
        }
        .boxed()
    }

    /// The state of this node's replica of a group, including its settings; `None` if no replica runs here.
    pub fn replica_status(&self, group: &str) -> Option<Status> {
        self.node().replicas.of_group(group).map(|hosted| hosted.replica.status())
    }
}
