//! Runs blocking work on separate threads, so that it does not hold up asynchronous tasks.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use checked_locks::Mutex;
use rafted_value::hosting::spawn_blocking;
use tokio::task::JoinError;
use tokio::time::Instant;

/// Runs blocking work on a separate thread, and returns its result. An example of such work is
/// [`LedShard::read`](crate::LedShard::read), which waits while the shard runs a command.
///
/// Panics if the work panics. The work continues even if the caller stops waiting.
pub async fn run_blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    match spawn_blocking(work).await.map_err(JoinError::try_into_panic) {
        Ok(done) => done,
        Err(Ok(panic)) => std::panic::resume_unwind(panic),
        // The runtime is shutting down, and will drop this task, too.
        Err(Err(_)) => std::future::pending().await,
    }
}

/// How long a loop over [`yielding`] works before it lets other threads run.
const WORK_PER_YIELD: Duration = Duration::from_micros(500);

/// Returns the same items, and regularly lets waiting threads run. Use it in long loops outside asynchronous tasks.
///
/// On Linux, a thread that wakes up may wait for milliseconds behind a running one, and a command wakes many threads in
/// turn. If no thread waits, the loop continues immediately.
pub fn yielding<T>(items: impl IntoIterator<Item = T>) -> impl Iterator<Item = T> {
    yielding_with(items.into_iter(), Instant::now, std::thread::yield_now)
}

fn yielding_with<T>(
    items: impl Iterator<Item = T>,
    now: impl Fn() -> Instant,
    yield_now: impl Fn(),
) -> impl Iterator<Item = T> {
    let mut resumed = now();
    items.inspect(move |_| {
        if now().saturating_duration_since(resumed) >= WORK_PER_YIELD {
            yield_now();
            resumed = now();
        }
    })
}

/// The set of shards that a periodic task is currently reading. Each shard is identified by the name of its Raft group.
///
/// If a shard is running a command, a read of the shard must wait for that command, which may take a long time. So the
/// task's next pass over all shards may begin before the previous pass has ended. The new pass skips the shards that
/// are still being read. Clones share the same set.
#[derive(Debug, Clone, Default)]
pub struct BeingRead(Arc<Mutex<HashSet<String>>>);

/// Removes a group from the set when the group's read ends, even if the read panics.
struct ReadGuard<'a>(&'a BeingRead, &'a str);

impl BeingRead {
    /// Runs `read`, unless an earlier read of the same group is still running.
    pub fn read<T>(&self, group: &str, read: impl FnOnce() -> T) -> Option<T> {
        let is_free = self.0.lock().insert(group.to_owned());
        is_free.then(|| {
            let _ends = ReadGuard(self, group);
            read()
        })
    }
}

impl Drop for ReadGuard<'_> {
    fn drop(&mut self) {
        self.0.0.lock().remove(self.1);
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    #[test]
    fn the_time_given_to_other_threads_does_not_count_as_work() {
        let (clock, yields) = (Cell::new(Instant::now()), Cell::new(0));
        let yield_now = || {
            yields.set(yields.get() + 1);
            clock.set(clock.get() + WORK_PER_YIELD * 8);
        };
        for _ in yielding_with(0..35, || clock.get(), yield_now) {
            clock.set(clock.get() + WORK_PER_YIELD / 10);
        }
        assert_eq!(yields.get(), 3);
    }
}
