//! Reads the rows for a batch of commands concurrently, before the batch is decided or applied. Otherwise each command
//! would wait for the disk in turn, with the value locked.
//!
//! The reads only fill the caches of the node and the operating system. So they cannot change the result of a command,
//! and each replica decides on its own whether to prefetch.

use std::sync::Arc;

use bytes::Bytes;
use checked_locks::Mutex;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use openraft::EntryPayload;
use tokio::sync::Semaphore;

use super::Shared;
use crate::raft_types::Entry;
use crate::runtime::slow_work::SlowWork;
use crate::runtime::threads::Threads;
use crate::sessions::command_envelope::{Command, Recipient};
use crate::sessions::shared_entry;
use crate::value::erased_value::Fetch;

impl Shared {
    /// Returns the future that prefetches for these encoded commands, or `None` while the table's reads are quick.
    pub(crate) fn prefetch(
        self: &Arc<Self>,
        threads: &Threads,
        commands: impl Iterator<Item = Bytes>,
    ) -> Option<BoxFuture<'static, ()>> {
        let table = self.table()?;
        let is_slow =
            table.read_times().next_batch_prefetches() || (threads.simulates_slow_work() && table.tree().is_some());
        let commands: Vec<Bytes> = is_slow.then(|| commands.collect())?;
        let (shared, threads, permits) = (self.clone(), threads.clone(), table.prefetch_threads().clone());
        let prefetch = async move {
            let fetches = threads.run_short(shared.replica, move || shared.fetches(commands)).await.unwrap_or_default();
            run_together(&threads, &permits, fetches).await;
        };
        Some(prefetch.boxed())
    }

    fn fetches(&self, commands: Vec<Bytes>) -> Vec<Fetch> {
        let commands = commands.into_iter().filter_map(|command| Command::decode(command).ok());
        let commands = commands.filter(|command| command.to == Recipient::Value);
        // The commands run later than the last applied one, so further timeouts may be due.
        let clock = || self.log_time();
        let fetches = self.with_value(|value, context| {
            let context = context.with_clock(&clock);
            Vec::from_iter(commands.flat_map(|command| value.prefetch(&context, command.schema, &command.payload)))
        });
        fetches.unwrap_or_default()
    }
}

/// Returns the encoded commands of an entry.
pub(super) fn commands_of(entry: &Entry) -> impl Iterator<Item = Bytes> + use<> {
    let data = if let EntryPayload::Normal(data) = &entry.payload { Some(data.0.clone()) } else { None };
    data.into_iter().flat_map(shared_entry::commands)
}

/// Runs the reads on one thread for each free permit, and at least on one. So no group waits for another one.
async fn run_together(threads: &Threads, permits: &Arc<Semaphore>, fetches: Vec<Fetch>) {
    let (count, fetches) = (fetches.len(), Arc::new(Mutex::new(fetches)));
    let mut running = Vec::new();
    while running.len() < count {
        let (permit, fetches) = (permits.clone().try_acquire_owned(), fetches.clone());
        let has_permit = permit.is_ok();
        if !has_permit && !running.is_empty() {
            break;
        }
        let read = move || {
            // The rows of the first commands are read last, so they are the last that a small cache drops.
            let next = || fetches.lock().pop();
            while let Some(fetch) = next() {
                fetch();
            }
            drop(permit);
        };
        running.push(if has_permit { threads.spawn_slow(SlowWork::Prefetch, read) } else { threads.spawn(read) });
    }
    for thread in running {
        // If a read has failed, its command repeats it.
        let _ = thread.await;
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Barrier;

    use super::*;

    #[tokio::test]
    async fn reads_run_together_on_as_many_threads_as_there_are_permits() {
        let threads = Threads::of(tokio::runtime::Handle::current());
        for (permits, expected) in [(4, 4), (0, 1)] {
            let (barrier, (report, reports)) = (Arc::new(Barrier::new(expected)), std::sync::mpsc::channel());
            let fetch = |_| -> Fetch {
                let (barrier, report) = (barrier.clone(), report.clone());
                Box::new(move || {
                    barrier.wait();
                    report.send(std::thread::current().id()).unwrap();
                })
            };
            run_together(&threads, &Arc::new(Semaphore::new(permits)), (0..12).map(fetch).collect()).await;
            let used: Vec<_> = reports.try_iter().collect();
            assert_eq!((used.len(), used.iter().collect::<std::collections::HashSet<_>>().len()), (12, expected));
        }
    }
}
