//! A node that runs on a single thread monitors that thread, and logs a message if a task blocks it. This module
//! records which task is running, so that the message can name the task.
//!
//! The record changes at each poll, so updating it must not lock or allocate. The record is therefore an atomic index
//! into a table of task names. Names are never removed from that table.

use std::cell::OnceCell;
use std::fmt;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};

use dist_agent_core::agent::effects::{Delivery, NotDelivered, Sink};

/// The maximum number of distinct task names. Once the table is full, tasks with a new name are recorded as unnamed.
const MAX_NAMES: usize = 64;

/// The kind of a task, and its name.
type Name<'a> = (&'static str, &'a str);

static NAMES: [OnceLock<(&'static str, Box<str>)>; MAX_NAMES] = [const { OnceLock::new() }; MAX_NAMES];

thread_local! {
    /// The position of the current task's name in `NAMES`, counted from 1, or 0 for an unnamed task. The cell is set
    /// only on a monitored thread.
    static CURRENT: OnceCell<Arc<AtomicUsize>> = const { OnceCell::new() };
}

/// The task that a thread runs at the moment. `Display` writes its name.
#[derive(Clone, Default)]
pub(crate) struct CurrentTask(Arc<AtomicUsize>);

impl CurrentTask {
    /// Makes `self` track the tasks that run on the calling thread from now on.
    pub(crate) fn track_this_thread(&self) {
        // `set` cannot fail, because this method is called only once, when the thread starts.
        CURRENT.with(|record| drop(record.set(self.0.clone())));
    }
}

impl fmt::Display for CurrentTask {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let index = self.0.load(Ordering::Relaxed).checked_sub(1);
        match index.and_then(|at| NAMES.get(at)?.get()) {
            Some((what, name)) => write!(f, "{what} {name}"),
            None => f.write_str("a task of the program"),
        }
    }
}

/// Records which kind of live worker is running. A live worker is a supervised async task that runs the user's code.
/// This function is called with the worker's kind before each poll, and with `None` after the poll.
#[cfg(feature = "workers")]
pub(crate) fn record_worker(kind: Option<&'static str>) {
    record(kind.map(|kind| ("a live worker of the kind", kind)));
}

/// Wraps a sink. A sink is user code that passes data from agents to an external system. While the sink runs, it is
/// recorded as the current task.
pub(crate) struct TrackedSink<S> {
    name: String,
    sink: S,
}

impl<S: Sink> TrackedSink<S> {
    pub(crate) fn new(name: &str, sink: S) -> Self {
        Self { name: name.to_owned(), sink }
    }
}

impl<S: Sink> Sink for TrackedSink<S> {
    async fn deliver(&self, delivery: Delivery) -> Result<(), NotDelivered> {
        track_sink(&self.name, || self.sink.deliver(delivery)).await
    }
}

/// Calls a sink, and records it as the current task while it runs.
pub(crate) async fn track_sink<F: Future>(name: &str, call: impl FnOnce() -> F) -> F::Output {
    let name = ("the sink", name);
    // Record the sink during `call` as well as during each poll, because a sink may block before it returns its future.
    let mut delivering = pin!(run_as(name, call));
    poll_fn(|context| run_as(name, || delivering.as_mut().poll(context))).await
}

fn run_as<T>(name: Name<'_>, run: impl FnOnce() -> T) -> T {
    // The guard clears the record even if `run` panics.
    let _clear = ClearOnDrop;
    record(Some(name));
    run()
}

/// Removes the record when it is dropped.
struct ClearOnDrop;

impl Drop for ClearOnDrop {
    fn drop(&mut self) {
        record(None);
    }
}

fn record(name: Option<Name<'_>>) {
    CURRENT.with(|record| {
        if let Some(record) = record.get() {
            record.store(name.map_or(0, index_of), Ordering::Relaxed);
        }
    });
}

fn index_of((what, name): Name<'_>) -> usize {
    let index = NAMES.iter().position(|known| {
        let (known_what, known_name) = known.get_or_init(|| (what, name.into()));
        **known_name == *name && *known_what == what
    });
    index.map_or(0, |at| at + 1)
}

#[cfg(test)]
mod tests {
    use std::panic::{AssertUnwindSafe, catch_unwind};

    use dist_agent_core::id::AgentId;
    use futures_util::FutureExt as _;

    use super::*;

    /// A sink that returns the name of the current task at two moments: when `deliver` is called, and when its future
    /// is polled.
    struct Mirror(CurrentTask);

    impl Sink for Mirror {
        fn deliver(&self, delivery: Delivery) -> impl Future<Output = Result<(), NotDelivered>> + Send {
            let called = self.0.to_string();
            async move {
                assert!(delivery.payload.is_empty(), "this delivery must panic");
                Err(NotDelivered::Never(format!("{called}, {}", self.0)))
            }
        }
    }

    #[test]
    fn a_sink_is_the_current_task_only_while_it_runs() {
        let thread = CurrentTask::default();
        thread.track_this_thread();
        let sink = TrackedSink::new("mirror", Mirror(thread.clone()));
        let deliver = |payload: &[u8]| {
            let sender = AgentId::new("q", "m", "k").unwrap();
            sink.deliver(Delivery { id: "1".into(), sender, payload: payload.into() }).now_or_never()
        };
        assert_eq!(deliver(&[]), Some(Err(NotDelivered::Never("the sink mirror, the sink mirror".into()))));
        assert_eq!(thread.to_string(), "a task of the program");
        assert!(catch_unwind(AssertUnwindSafe(|| deliver(&[1]))).is_err());
        assert_eq!(thread.to_string(), "a task of the program");
    }
}
