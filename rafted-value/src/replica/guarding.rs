//! The parts of the guards against changed code that the owner of a replica calls.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{sleep, timeout};

use super::UntypedReplica;
use super::comparison::{ANSWER_TIMEOUT, DIFFERENCE};
use super::peers::known_leader;
use super::snapshotter::Job;
use crate::error::NotHappened;
use crate::health::{Health, Problem};
use crate::raft::state_machine::Shared;
use crate::rpc::{Answer, RequestBody};
use crate::status::Status;

/// How long a shutdown waits for a replica's last snapshot.
const LAST_SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(10);
/// How long it then waits until the entries are purged.
const PURGE_TIMEOUT: Duration = Duration::from_millis(200);
const PURGE_POLL_INTERVAL: Duration = Duration::from_millis(5);
/// The pause after a snapshot was impossible.
const RETRY_PAUSE: Duration = Duration::from_secs(5);
/// How often a comparison is requested if the leader changes, or a member misses it. A member with another version
/// misses all of them. The pause grows with each attempt.
const COMPARISON_ATTEMPTS: u32 = 5;
const COMPARISON_PAUSE: Duration = Duration::from_millis(200);

fn may_snapshot(shared: &Shared) -> bool {
    shared.is_downgrade_safe() && !shared.awaits_digest()
}

/// Whenever a result follows commands that ran on all replicas, replaces those with a snapshot. A later release may
/// change what commands do, so it must never run them.
pub(super) async fn purge_before_results(shared: Arc<Shared>, jobs: mpsc::UnboundedSender<Job>) {
    loop {
        shared.guards.switched.notified().await;
        loop {
            let (applied, (done, built)) = (*shared.applied_count().borrow(), oneshot::channel());
            if may_snapshot(&shared) && jobs.send(Job::Build(done)).is_ok() && built.await == Ok(true) {
                let _ = jobs.send(Job::Purge(applied.saturating_sub(1)));
                break;
            }
            sleep(RETRY_PAUSE).await;
        }
    }
}

#[doc(hidden)]
impl UntypedReplica {
    /// Replaces the log of a user's value with a snapshot, so that the next program need not run this program's
    /// commands: neither here, nor on a member that catches up from this replica.
    pub fn snapshot_before_stop(&self) -> BoxFuture<'_, ()> {
        async move {
            let (shared, snapshots) = (&self.inner.shared, &self.inner.installer.snapshots);
            let is_possible = self.inner.store.has_files() && !snapshots.is_full() && may_snapshot(shared);
            if shared.factory().types().is_none() || shared.version_in_use().is_none() || !is_possible {
                return;
            }
            let Status { applied: Some(applied), snapshot, .. } = self.status() else { return };
            let last_snapshot = timeout(LAST_SNAPSHOT_TIMEOUT, self.force_snapshot());
            if snapshot < Some(applied) && !matches!(last_snapshot.await, Ok(Ok(()))) {
                let group = &self.spec().group;
                return tracing::warn!(%group, "no snapshot before the stop; the next start replays the log");
            }
            let _ = self.inner.snapshot_jobs.send(Job::Purge(applied.index));
            let purging = async {
                while !self.has_purged(applied.index) {
                    sleep(PURGE_POLL_INTERVAL).await;
                }
            };
            let _ = timeout(PURGE_TIMEOUT, purging).await;
        }
        .boxed()
    }

    /// Has the leader compare the replicas of a user's value, and returns whether they are known to differ.
    pub fn differs(&self) -> BoxFuture<'_, bool> {
        async move {
            for attempt in 0..if self.inner.shared.factory().is_built_in() { 0 } else { COMPARISON_ATTEMPTS } {
                sleep(COMPARISON_PAUSE * attempt).await;
                if let Some(differs) = self.ask_for_comparison().await {
                    return differs;
                }
            }
            false
        }
        .boxed()
    }

    async fn ask_for_comparison(&self) -> Option<bool> {
        let (id, leader) = known_leader(&self.inner.raft)?;
        if id == self.spec().replica {
            return self.inner.comparer.finds_difference().await;
        }
        match self.inner.peers.ask(id, &leader, RequestBody::Compare, ANSWER_TIMEOUT).await? {
            Answer::Failed(_) => Some(true),
            Answer::Done | Answer::NotHappened(NotHappened::Malformed(_)) => Some(false),
            _ => None,
        }
    }

    /// The reason why the store accepts no more writes.
    pub(crate) fn store_failure(&self) -> Option<String> {
        self.inner.store.failed().borrow().clone()
    }

    /// Adds the findings of the guards, unless the value is built in.
    pub fn add_findings(&self, health: &mut Health) {
        let (group, guards) = (&self.spec().group, &self.inner.shared.guards);
        if self.inner.shared.factory().types().is_none() {
            return;
        }
        for (&code, message) in guards.findings.lock().iter().filter(|(code, _)| **code != DIFFERENCE || self.leads()) {
            let problem = if code == "field_reset" { Problem::warning } else { Problem::critical };
            let problem = problem(code, group, format!("in {group}, {message}"));
            health.problems.push(if code == DIFFERENCE { problem.remedy("replace_replica") } else { problem });
        }
        if guards.awaits_results.load(Ordering::Acquire) && !guards.has_results.load(Ordering::Acquire) {
            let message = format!(
                "all replicas of {group} still run its commands, despite `RUNS_ON_LEADER`. Upgrade all members, end \
                 the hold if there is one, and send a command, before you change what commands do"
            );
            health.problems.push(Problem::warning("not_on_leader", group, message));
        }
        health.not_compared.extend(guards.not_compared.lock().map(|reason| (group.clone(), reason.to_owned())));
    }
}
