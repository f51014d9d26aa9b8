//! The health of a member of a standalone group, and the repair of its value.

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use super::Replica;
use crate::health::{Health, Problem};
use crate::status::Role;
use crate::value::Value;

/// How long [`Replica::health`] waits for a leader. An election takes less.
const LEADER_TIMEOUT: Duration = Duration::from_secs(3);

impl<V: Value> Replica<V> {
    /// Returns the problems that this member knows of. Only the leader knows whether members are unreachable, or have
    /// other values, so call this on every member. Without a leader, the call takes 3 s.
    pub async fn health(&self) -> Health {
        let (replica, group, mut health) = (&self.inner.member.replica, &self.inner.group, Health::default());
        let (status, problems) = (self.status(), &mut health.problems);
        if let Err(reason) = self.inner.check_member() {
            problems.push(Problem::critical("replicas_stopped", group, reason.to_string()));
        } else if status.role == Role::Stopped {
            let message = format!("this member of {group} has stopped: see its log, and start it again");
            problems.push(Problem::critical("replicas_stopped", group, message));
        } else if tokio::time::timeout(LEADER_TIMEOUT, self.ready()).await != Ok(Ok(())) {
            let message = format!("this member of {group} reaches no leader, or is catching up: start all members");
            problems.push(Problem::critical("group_leaderless", group, message));
        }
        for member in status.unresponsive.keys().filter_map(|id| status.members.replicas.get(id)) {
            let name = &member.name;
            let message = format!("{name} does not answer: start it again. Remove it from {group} only if it is lost");
            problems.push(Problem::warning("node_unreachable", name, message));
        }
        let failure = replica.store().failure().get();
        if let Some(reason) = failure {
            problems.push(Problem::critical("disk_failed", group, format!("the disk has failed: {reason}")));
        }
        replica.add_findings(&mut health);
        health
    }

    /// Replaces this member's value with that of the member `from`. Call it if [`Replica::health`] reports
    /// `replicas_differ`, and you have chosen the right value. The group keeps serving.
    ///
    /// The old value is kept as a snapshot in the folder `replaced` of the data directory, which nothing deletes.
    /// Returns the path of that file, unless the store is in memory. After an error, you can repeat the call.
    pub async fn replace_replica(&self, from: &str) -> io::Result<Option<PathBuf>> {
        self.inner.member.replica.replace_from(from).await
    }
}
