//! The parts of the guards against changed code that the owner of a replica calls.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use openraft::async_runtime::watch::WatchReceiver;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep, timeout};

use super::UntypedReplica;
use super::comparison::DIFFERENCE;
use super::local_reads::LogEnd;
use super::snapshotter::Job;
use crate::health::{Health, Problem};
use crate::raft::state_machine::{Raft, Shared};
use crate::runtime::threads::Threads;
use crate::status::Status;
use crate::value::erased_value::discard;
use crate::value::size;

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
/// The pause between two snapshots while the group cannot log results yet.
const CODE_PURGE_PAUSE: Duration = Duration::from_secs(60);
/// The code of the finding for a large value.
const LARGE: &str = "value_large";
/// The pause after measuring a value is this many times as long as the measurement, within the two bounds.
const SIZE_PAUSE_FACTOR: u32 = 200;
const MIN_SIZE_PAUSE: Duration = Duration::from_secs(1);
const MAX_SIZE_PAUSE: Duration = Duration::from_secs(60);

fn may_snapshot(shared: &Shared) -> bool {
    shared.is_downgrade_safe() && !shared.awaits_digest()
}

/// Replaces the commands that have run on all replicas with a snapshot. A later release may change what commands do, so
/// it must never run them. `stored` is the end of the log at the start.
pub(super) async fn purge_code(raft: Raft, shared: Arc<Shared>, stored: LogEnd, jobs: mpsc::UnboundedSender<Job>) {
    let guards = &shared.guards;
    loop {
        guards.has_run_code.notified().await;
        stored.applied(&raft).await;
        // No result shows how much these commands have grown the value.
        guards.resized.notify_one();
        let Some(last) = guards.code_entries.swap(0, Ordering::AcqRel).checked_sub(1) else { continue };
        while raft.metrics().borrow_watched().snapshot.is_none_or(|snapshot| snapshot.index < last) {
            let (done, built) = oneshot::channel();
            if may_snapshot(&shared) && jobs.send(Job::Build(done)).is_ok() && built.await == Ok(true) {
                break;
            }
            sleep(RETRY_PAUSE).await;
        }
        let _ = jobs.send(Job::Purge(last));
        let _ = timeout(CODE_PURGE_PAUSE, guards.switched.notified()).await;
    }
}

/// Reports a value that is large, long before its commands fail.
pub(super) async fn watch_size(shared: Arc<Shared>, threads: Threads) {
    loop {
        shared.guards.resized.notified().await;
        let (source, began) = (shared.clone(), Instant::now());
        let measure = move || {
            let copy = source.freeze_for_export();
            (size::warning(&*copy), discard(copy)).0
        };
        if let Ok(warning) = threads.run_long(measure).await {
            let was_large = shared.guards.is_large.swap(warning.is_some(), Ordering::AcqRel);
            let findings = &mut shared.guards.state.lock().findings;
            findings.remove(LARGE);
            if let Some(warning) = warning {
                if !was_large {
                    tracing::warn!(group = shared.group(), "{warning}");
                    // A command may have made the value small during the measurement.
                    shared.guards.resized.notify_one();
                }
                findings.insert(LARGE, warning);
            }
        }
        sleep(MIN_SIZE_PAUSE.max(began.elapsed() * SIZE_PAUSE_FACTOR).min(MAX_SIZE_PAUSE)).await;
    }
}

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
                if let Some(differs) = self.inner.comparer.ask_leader().await {
                    return differs;
                }
            }
            false
        }
        .boxed()
    }

    /// Sets or clears a critical problem with this code. Health shows it only while this replica leads.
    pub fn report(&self, code: &'static str, message: Option<String>) {
        let reported = &mut self.inner.shared.guards.state.lock().reported;
        match message {
            Some(message) => reported.insert(code, message),
            None => reported.remove(code),
        };
    }

    /// Adds the reported problems, and the findings of the guards unless the value is built in.
    pub fn add_findings(&self, health: &mut Health) {
        let (group, guards) = (&self.spec().group, &self.inner.shared.guards);
        let (leads, has_guards) = (self.leads(), self.inner.shared.factory().types().is_some());
        let state = guards.state.lock();
        let reported = state.reported.iter().filter(|_| leads);
        health.problems.extend(reported.map(|(code, message)| Problem::critical(code, group, message.clone())));
        if !has_guards {
            return;
        }
        for (&code, message) in state.findings.iter().filter(|(code, _)| **code != DIFFERENCE || leads) {
            let problem = if matches!(code, "field_reset" | LARGE) { Problem::warning } else { Problem::critical };
            let problem = problem(code, group, format!("in {group}, {message}"));
            health.problems.push(if code == DIFFERENCE { problem.remedy("replace_replica") } else { problem });
        }
        if guards.awaits_results.load(Ordering::Acquire) && !guards.has_results.load(Ordering::Acquire) {
            let message = format!(
                "all replicas of {group} still run its commands. Upgrade all members, and send a command, before \
                 you change what commands do"
            );
            health.problems.push(Problem::warning("not_on_leader", group, message));
        }
        health.not_compared.extend(state.not_compared.map(|reason| (group.clone(), reason.to_owned())));
    }
}
