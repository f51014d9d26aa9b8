//! The threads for user code.

use tokio::runtime::{Builder, Handle, Runtime};

use crate::runtime::threads::Threads;

/// The threads on which entries are applied and queries run. They are separate from the threads that run Raft and the
/// network.
pub(super) struct ApplyThreads {
    runtimes: Vec<Runtime>,
}

/// The maximum number of groups that can run user code at the same time. While a group runs user code, it has its own
/// thread, so a slow command of one group does not delay another group. Threads are started when they are needed, and
/// end when they are idle.
const MAX_APPLY_THREADS: usize = 128;
/// An idle thread ends after this time, and its allocator's cache is freed. The pool uses its threads in turn, so with a
/// longer time, even a light load would keep all threads of a burst alive.
const IDLE_TIMEOUT: std::time::Duration = std::time::Duration::from_millis(500);

impl ApplyThreads {
    /// The threads work until the first result is dropped.
    pub(super) fn start() -> (Self, Threads) {
        let mut own = Self { runtimes: Vec::new() };
        let main = own.add(Builder::new_multi_thread().worker_threads(1).thread_name("apply"), MAX_APPLY_THREADS);
        let threads = Threads::dedicated(main, |kind| {
            own.add(Builder::new_current_thread().thread_name("read"), kind.max_threads())
        });
        (own, threads)
    }

    fn add(&mut self, builder: &mut Builder, max_threads: usize) -> Handle {
        match builder.thread_keep_alive(IDLE_TIMEOUT).max_blocking_threads(max_threads).build() {
            Ok(runtime) => {
                let handle = runtime.handle().clone();
                self.runtimes.push(runtime);
                handle
            }
            // The system could not start a thread. Use the caller's runtime instead. Long commands then slow down the
            // caller's other tasks, but everything works.
            Err(error) => {
                tracing::warn!(%error, "failed to start threads for user code; using the caller's runtime instead");
                Handle::current()
            }
        }
    }
}

impl Drop for ApplyThreads {
    fn drop(&mut self) {
        // Shut down in the background, because `drop` may run on a thread of an async runtime, which must not block.
        self.runtimes.drain(..).for_each(Runtime::shutdown_background);
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;
    use std::sync::{Arc, Barrier};
    use std::thread;

    use futures_util::future::try_join_all;

    use super::*;
    use crate::runtime::slow_work::SlowWork;

    #[tokio::test]
    async fn the_many_threads_of_slow_work_run_no_other_work() {
        let ((_own, threads), mut used) = (ApplyThreads::start(), HashSet::new());
        for kind in SlowWork::ALL {
            let barriers = std::iter::repeat_n(Arc::new(Barrier::new(kind.max_threads())), kind.max_threads());
            let burst = barriers.map(|all| threads.spawn_slow(kind, move || (all.wait(), thread::current().id()).1));
            assert!(try_join_all(burst).await.unwrap().into_iter().all(|id| used.insert(id)));
            assert!(!used.contains(&threads.run(|| thread::current().id()).await.unwrap()));
            let task = threads.spawn_slow(kind, || crate::runtime::spawn(async { 7 })).await.unwrap();
            assert_eq!(task.await.unwrap(), 7);
        }
    }
}
