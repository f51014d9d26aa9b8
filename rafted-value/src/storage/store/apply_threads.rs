//! The threads for user code.

/// The threads on which entries are applied and queries run. They are separate from the threads that run Raft and the
/// network.
pub(super) struct ApplyThreads {
    pub(super) handle: tokio::runtime::Handle,
    runtime: Option<tokio::runtime::Runtime>,
}

/// The maximum number of groups that can run user code at the same time. While a group runs user code, it has its own
/// thread, so a slow command of one group does not delay another group. Threads are started when they are needed, and
/// end when they are idle.
const MAX_APPLY_THREADS: usize = 128;
/// An idle thread ends after this time, and its allocator's cache is freed. The pool uses its threads in turn, so with a
/// longer time, even a light load would keep all threads of a burst alive.
const IDLE_TIMEOUT: std::time::Duration = std::time::Duration::from_millis(500);

impl ApplyThreads {
    pub(super) fn start() -> Self {
        let mut builder = tokio::runtime::Builder::new_multi_thread();
        builder.thread_keep_alive(IDLE_TIMEOUT);
        let built = builder.worker_threads(1).max_blocking_threads(MAX_APPLY_THREADS).thread_name("apply").build();
        match built {
            Ok(runtime) => Self { handle: runtime.handle().clone(), runtime: Some(runtime) },
            // The system could not start a thread. Use the caller's runtime instead. Long commands then slow down the
            // caller's other tasks, but everything works.
            Err(error) => {
                tracing::warn!(%error, "failed to start threads for user code; using the caller's runtime instead");
                Self { handle: tokio::runtime::Handle::current(), runtime: None }
            }
        }
    }
}

impl Drop for ApplyThreads {
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            // Shut down in the background, because `drop` may run on a thread of an async runtime, which must not
            // block.
            runtime.shutdown_background();
        }
    }
}
