//! Waits until a member can serve requests.

use std::time::Duration;

use futures_util::FutureExt;
use tokio::time::{Instant, sleep};

use super::{Inner, Replica};
use crate::error::NotHappened;
use crate::status::{Role, Status};
use crate::value::Value;

/// The pause between two checks of the status. Some of its changes, such as the end of `Returning`, are not signaled.
const CHECK_PAUSE: Duration = Duration::from_millis(25);
/// How often a member that is not ready logs the reason.
const WARNING_INTERVAL: Duration = Duration::from_secs(10);

impl<V: Value> Replica<V> {
    /// Waits until this member votes, the group has a leader, and this member has applied all commands that were
    /// acknowledged before the call. A new group needs all of its first members for that, and later a majority.
    ///
    /// The wait has no limit, and logs its reason every 10 s. To limit it, use `tokio::time::timeout`.
    ///
    /// # Errors
    /// If this member has stopped, was removed, or has a directory that was restored from an older copy.
    pub fn ready(&self) -> impl Future<Output = Result<(), NotHappened>> + Send {
        ready(&self.inner)
    }
}

fn ready(inner: &Inner) -> impl Future<Output = Result<(), NotHappened>> + Send {
    async move {
        let replica = &inner.member.replica;
        let caught_up = async {
            while obstacle(&replica.status()).is_some() || !replica.queries().wait_until_current().await {
                sleep(CHECK_PAUSE).await;
            }
        };
        tokio::select! {
            biased;
            reason = warn_until_stopped(inner) => Err(reason),
            () = caught_up => Ok(()),
        }
    }
    .boxed()
}

async fn warn_until_stopped(inner: &Inner) -> NotHappened {
    let mut warned = Instant::now();
    loop {
        let status = inner.member.replica.status();
        if let Err(reason) = inner.check_member() {
            return reason;
        }
        if status.role == Role::Stopped {
            return NotHappened::stopped(&inner.group, "this member has stopped; see its log, and start it again");
        }
        if warned.elapsed() >= WARNING_INTERVAL {
            warned = Instant::now();
            let reason = obstacle(&status).unwrap_or("it is catching up, or reaches no leader with a majority");
            let members = inner.member.route.nodes(&inner.group);
            tracing::warn!(group = %inner.group, ?members, reason, "member not ready yet");
        }
        sleep(CHECK_PAUSE).await;
    }
}

/// Returns the reason why a replica is not a full member yet.
fn obstacle(Status { role, members, replica, .. }: &Status) -> Option<&'static str> {
    if *role == Role::Returning {
        Some("it has restarted, and needs an answer from a majority; start the other members")
    } else if members.position.is_none() {
        Some("it has not joined yet; a new group needs all of its first members, so start them")
    } else if !members.is_voter(*replica) || members.is_joint() || !members.committed {
        Some("it does not vote yet, or the members are changing; a majority must run")
    } else {
        None
    }
}
