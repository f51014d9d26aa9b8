//! The number of threads on which a node runs its tasks and its network.

mod watchdog;

use std::io;
use std::num::NonZeroUsize;
use std::thread::available_parallelism;

use tokio::runtime::{Builder, Runtime};

use self::watchdog::Notice;
use super::current_task::CurrentTask;
use super::settings::Threads;

/// With at most this many cores, a node runs on one thread by default. That saves the CPU time that several threads
/// would spend on waking each other. The Raft log and the agents' handlers have their own threads, which can use the
/// second core.
const MAX_CORES_FOR_ONE_THREAD: usize = 2;

/// Builds the node's tokio runtime for the given `--threads` setting.
pub(crate) fn runtime(threads: Threads) -> io::Result<Runtime> {
    match are_several(threads) {
        true => Builder::new_multi_thread().enable_all().build(),
        false => one_thread(watchdog::log),
    }
}

/// Whether the node runs on several threads with the given setting. If not, the network runs as a task on the only
/// thread.
pub(crate) fn are_several(threads: Threads) -> bool {
    // The number of cores that the process may use, which respects a container's limit. If the number is unknown,
    // assume that there are many.
    let cores = available_parallelism().map_or(usize::MAX, NonZeroUsize::get);
    !is_one(threads, cores)
}

fn is_one(threads: Threads, cores: usize) -> bool {
    match threads {
        Threads::Auto => cores <= MAX_CORES_FOR_ONE_THREAD,
        Threads::Several => false,
        Threads::One => true,
    }
}

fn one_thread(report: impl FnMut(Notice) + Send + 'static) -> io::Result<Runtime> {
    let current_task = CurrentTask::default();
    let tracker = current_task.clone();
    // Tokio's current-thread runtime would not work, because `block_in_place` panics on it. So use a multi-thread
    // runtime with one worker thread, which needs no more CPU time than the current-thread runtime.
    let mut runtime = Builder::new_multi_thread();
    let runtime =
        runtime.worker_threads(1).on_thread_start(move || tracker.track_this_thread()).enable_all().build()?;
    #[cfg(feature = "workers")]
    fleet_workers::observe_polls(super::current_task::record_worker);
    watchdog::start(runtime.handle(), current_task, report)?;
    Ok(runtime)
}

#[cfg(all(test, feature = "workers"))]
mod worker_tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicBool, Ordering};
    use std::time::{Duration, Instant};

    use fleet_workers::{Failure, Inbox, Worker, WorkerContext, Workers};
    use tokio::sync::mpsc;
    use tokio::time::timeout;

    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(40);

    /// A worker that blocks its thread until the watchdog reports this worker as the cause.
    struct Blocker(Arc<AtomicBool>);

    impl Worker for Blocker {
        const KIND: &'static str = "blocker";
        type Args = Arc<AtomicBool>;
        type Message = ();
        type Reply = ();
        type State = ();

        async fn start(is_named: &Arc<AtomicBool>, _: &WorkerContext<Self>) -> Result<Self, Failure> {
            Ok(Self(is_named.clone()))
        }

        async fn run(&mut self, inbox: &mut Inbox<Self>) -> Result<(), Failure> {
            let deadline = Instant::now() + TIMEOUT;
            while !self.0.load(Ordering::Acquire) && Instant::now() < deadline {
                std::thread::sleep(Duration::from_millis(20));
            }
            while inbox.recv().await.is_some() {}
            Ok(())
        }
    }

    #[test]
    fn a_worker_that_blocks_the_only_thread_is_named_and_the_unblocking_is_reported() {
        let is_named = Arc::new(AtomicBool::new(false));
        let (names, (sender, mut notices)) = (is_named.clone(), mpsc::unbounded_channel());
        let runtime = one_thread(move |notice| {
            // Ignore all notices before the first one that names the worker. On a busy machine, the watchdog may report
            // the thread as blocked before the worker has blocked it.
            let by_it = matches!(&notice, Notice::Blocked { by, .. } if by == "a live worker of the kind blocker");
            if names.fetch_or(by_it, Ordering::AcqRel) || by_it {
                let _ = sender.send(notice);
            }
        });
        runtime.unwrap().block_on(async {
            let workers = Workers::new();
            workers.make_group::<Blocker>("blockers").run(is_named, 1).await.unwrap();
            let mut next = async || timeout(TIMEOUT, notices.recv()).await.unwrap().unwrap();
            let Notice::Blocked { time, .. } = next().await else { panic!("the first notice is not `Blocked`") };
            let Notice::Unblocked { after } = next().await else { panic!("the block was reported twice") };
            assert!(after >= time && time >= Duration::from_millis(500), "{time:?}, {after:?}");
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_with_one_or_two_cores_has_one_thread_by_default() {
        let table = [
            (Threads::Auto, 1, true),
            (Threads::Auto, 2, true),
            (Threads::Auto, 3, false),
            (Threads::One, 3, true),
            (Threads::Several, 1, false),
        ];
        for (threads, cores, expected) in table {
            assert_eq!(is_one(threads, cores), expected, "{threads:?}, {cores}");
        }
    }
}
