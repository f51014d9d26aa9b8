//! The work that a program runs before its node leaves: see [`Fleet::on_leave`](crate::Fleet::on_leave).

use std::sync::Arc;
use std::time::Duration;

use checked_locks::Mutex;
use futures_util::future::BoxFuture;
use tokio::task::JoinSet;

/// The maximum time that [`Fleet::shutdown`](crate::Fleet::shutdown) waits for the work registered with
/// [`Fleet::on_leave`](crate::Fleet::on_leave). It is short, because service managers kill a process that is slow to
/// exit.
pub const MAX_WORK_BEFORE_SHUTDOWN: Duration = Duration::from_secs(10);
/// The maximum time that a drain waits for the work registered with [`Fleet::on_leave`](crate::Fleet::on_leave). A
/// *drain* moves all replicas off a node, and then removes the node from the cluster.
pub const MAX_WORK_BEFORE_DRAINED: Duration = Duration::from_secs(600);

type Work = Arc<dyn Fn() -> BoxFuture<'static, ()> + Send + Sync>;

#[derive(Default)]
pub(crate) struct LeaveWork {
    state: Mutex<LeaveState>,
    /// Held during `run`, so that a second call waits for the first.
    run_lock: tokio::sync::Mutex<()>,
}

#[derive(Default)]
struct LeaveState {
    works: Vec<Work>,
    /// The start time of the last drain whose work has finished. The time is in *log time*, the cluster's own clock.
    done_for: Option<u64>,
}

impl LeaveWork {
    pub(crate) fn add(&self, work: Work) {
        self.state.lock().works.push(work);
    }

    /// Runs all registered work concurrently, and waits for it to finish. Cancels the work that is still running when
    /// the timeout `within` expires.
    pub(crate) async fn run(&self, within: Duration) {
        let working = async {
            let _guard = self.run_lock.lock().await;
            let mut tasks = JoinSet::new();
            let works = self.state.lock().works.clone();
            for work in works {
                tasks.spawn(work());
            }
            while let Some(ended) = tasks.join_next().await {
                if let Err(error) = ended {
                    tracing::error!(%error, "work registered with on_leave panicked");
                }
            }
        };
        if tokio::time::timeout(within, working).await.is_err() {
            tracing::warn!(?within, "work registered with on_leave timed out, and was cancelled");
        }
    }

    /// Runs all work for the drain that began at the log time `since`.
    pub(crate) async fn run_for_drain(&self, since: u64) {
        self.run(MAX_WORK_BEFORE_DRAINED).await;
        self.state.lock().done_for = Some(since);
    }

    pub(crate) fn is_done_for(&self, since: u64) -> bool {
        self.state.lock().done_for == Some(since)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use futures_util::FutureExt;
    use tokio::time::Instant;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn work_runs_concurrently_and_a_panic_or_hang_does_not_block_leaving() {
        let (works, done) = (LeaveWork::default(), Arc::new(AtomicUsize::new(0)));
        let (began, second) = (Instant::now(), Duration::from_secs(1));
        works.run(second).await;
        assert_eq!(began.elapsed(), Duration::ZERO, "without registered work, there is no wait");
        works.add(Arc::new(|| async { panic!("as planned") }.boxed()));
        for _ in 0..2 {
            let done = done.clone();
            works.add(Arc::new(move || {
                let done = done.clone();
                async move {
                    tokio::time::sleep(second).await;
                    done.fetch_add(1, Ordering::Relaxed);
                }
                .boxed()
            }));
        }
        works.run(5 * second).await;
        assert_eq!((began.elapsed(), done.load(Ordering::Relaxed)), (second, 2));
        works.add(Arc::new(|| std::future::pending().boxed()));
        assert!(!works.is_done_for(7));
        let shutdown = async {
            tokio::time::sleep(second).await;
            works.run(5 * second).await;
            began.elapsed()
        };
        let (end, ()) = tokio::join!(shutdown, works.run_for_drain(7));
        assert_eq!(end, 7 * second, "the shutdown waits for the drain's work, but only until its own timeout");
        assert!(works.is_done_for(7) && !works.is_done_for(8));
        assert_eq!((began.elapsed(), done.load(Ordering::Relaxed)), (second + MAX_WORK_BEFORE_DRAINED, 4));
    }
}
