//! Generates load for the console's commands `fill`, `check`, `count` and `bench`. Each concurrent request has its own
//! thread.

use std::{
    sync::atomic::{AtomicBool, AtomicU64, Ordering},
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use checked_locks::{Mutex, MutexGuard};

use super::{
    client::{Client, Kind, Request, escaped},
    command::{DEFAULT_CLIENTS, DEMO},
    random,
    record::{Record, Report},
    signals,
    table::grouped,
};

/// The number of shards of the demo keyspace.
const DEMO_SHARDS: u64 = 16;

/// The number of replicas of each shard, if there are enough nodes.
const DEMO_REPLICAS: usize = 3;

/// The number of threads that `fill` and `check` use.
const WORKERS: usize = 32;

/// After this many requests have failed, the remaining requests are skipped.
const MAX_FAILURES: usize = 10;

/// How often to check whether the work has ended.
const PROGRESS_POLL: Duration = Duration::from_millis(50);

/// How often the progress is reported.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);

/// The load generator. It records its writes to the demo keyspace, so that it can verify them later.
pub struct LoadGenerator<'a> {
    client: &'a Client,
    record: Mutex<Record>,
    /// An idempotency key has the form `CLIENT:SERIAL`, and this name is the `CLIENT` part. The name is random, so that
    /// each run of the console has a different one.
    name: String,
    serial: AtomicU64,
    fills: AtomicU64,
    replicas: usize,
    demo_exists: AtomicBool,
}

/// The result of a fill.
#[derive(Debug, Default)]
pub struct FillResult {
    /// The number of writes that have succeeded.
    pub acknowledged: u64,
    /// The reason for each failure.
    pub failed: Vec<String>,
}

/// The measurements of a benchmark.
#[derive(Debug)]
pub struct BenchResult {
    /// The number of commands that have succeeded.
    pub commands: u64,
    /// The number of commands that have failed.
    pub errors: u64,
    /// The duration of the benchmark.
    pub elapsed: Duration,
    /// The median latency.
    pub p50: Duration,
    /// The 99th percentile of the latencies.
    pub p99: Duration,
}

impl<'a> LoadGenerator<'a> {
    /// Creates a generator. `node_count` limits the replicas of the demo keyspace.
    pub fn new(client: &'a Client, node_count: usize) -> LoadGenerator<'a> {
        LoadGenerator {
            client,
            record: Mutex::default(),
            name: format!("_dev-{:016x}", random::number()),
            serial: AtomicU64::new(0),
            fills: AtomicU64::new(0),
            replicas: node_count.min(DEMO_REPLICAS),
            demo_exists: AtomicBool::new(false),
        }
    }

    /// Locks the record of all writes so far.
    pub fn record(&self) -> MutexGuard<'_, Record> {
        self.record.lock()
    }

    /// Creates the demo keyspace if it is missing.
    pub fn ensure_demo(&self) -> Result<()> {
        if self.demo_exists.load(Ordering::Relaxed) {
            return Ok(());
        }
        let policy =
            format!("{{\"min_shards\":{DEMO_SHARDS},\"max_shards\":{DEMO_SHARDS},\"replicas\":{}}}", self.replicas);
        let path = format!("/v1/keyspaces/{DEMO}");
        let put = Request::put(path, policy.as_bytes()).idempotent();
        self.client.send(&put, || false).with_context(|| format!("cannot create the keyspace {DEMO:?}"))?;
        self.demo_exists.store(true, Ordering::Relaxed);
        Ok(())
    }

    /// Writes one key, and records the outcome.
    pub fn put(&self, key: &str, value: &[u8]) -> Result<()> {
        self.write(key, value, || false).map_err(anyhow::Error::msg)
    }

    /// Writes the keys k1 to kN, where N is `count`. Each call writes different values than the earlier calls.
    pub fn fill(&self, count: u64) -> Result<FillResult> {
        self.ensure_demo()?;
        let (stop, acknowledged) = (AtomicBool::new(false), AtomicU64::new(0));
        let failed = self.fill_counted(count, &stop, &acknowledged, |done| {
            println!("  {} of {} written", grouped(done), grouped(count));
        });
        signals::check()?;
        Ok(FillResult { acknowledged: acknowledged.into_inner(), failed })
    }

    /// Repeats [`fill`](Self::fill) until `stop` is set or a write fails. Errors that occur after `stop` is set are
    /// ignored.
    pub fn fill_until_stopped(&self, count: u64, stop: &AtomicBool, acknowledged: &AtomicU64) -> FillResult {
        let (before, mut failed) = (acknowledged.load(Ordering::SeqCst), Vec::new());
        while !stop.load(Ordering::SeqCst) && failed.is_empty() && !signals::interrupted() {
            failed = self.fill_counted(count, stop, acknowledged, |_| {});
        }
        FillResult { acknowledged: acknowledged.load(Ordering::SeqCst) - before, failed }
    }

    fn fill_counted(
        &self,
        count: u64,
        stop: &AtomicBool,
        acknowledged: &AtomicU64,
        progress: impl Fn(u64),
    ) -> Vec<String> {
        let fill = self.fills.fetch_add(1, Ordering::Relaxed) + 1;
        let should_cancel = || stop.load(Ordering::SeqCst);
        let work = Work { count, ..Work::default() };
        work.run(WORKERS, should_cancel, progress, |_, index| {
            let key = format!("k{}", index + 1);
            let value = format!("{key} of fill {fill}");
            match self.write(&key, value.as_bytes(), should_cancel) {
                Ok(()) => {
                    acknowledged.fetch_add(1, Ordering::SeqCst);
                    Ok(())
                }
                Err(_) if should_cancel() => Ok(()),
                Err(why) => Err(format!("{key}: {why}")),
            }
        })
    }

    /// Reads all acknowledged keys back.
    pub fn check(&self) -> Result<Report> {
        let keys = self.record().acknowledged_keys();
        let total = Mutex::new(Report::default());
        let work = Work { count: keys.len() as u64, ..Work::default() };
        let progress = |done| println!("  {} of {} read", grouped(done), grouped(keys.len() as u64));
        let unread = work.run(
            WORKERS,
            || false,
            progress,
            |_, index| {
                let key = &keys[index as usize];
                let read = self.read(key).map_err(|why| format!("{key}: {why}"))?;
                let verdict = self.record().check_read(key, read.as_deref());
                total.lock().add(key, verdict);
                Ok(())
            },
        );
        signals::check()?;
        let mut report = total.into_inner();
        report.skipped = (keys.len() as u64).saturating_sub(report.checked + unread.len() as u64);
        report.unread = unread;
        Ok(report)
    }

    /// Creates a quota (a tenant) that may have any number of agents. If the quota already exists, removes its limit.
    pub fn put_unlimited_quota(&self, quota: &str) -> Result<()> {
        let path = format!("/v1/quotas/{}", escaped(quota));
        let request = Request::put(path, b"{\"limit\": null}").idempotent();
        self.client.send(&request, || false).context("cannot create the quota")?;
        Ok(())
    }

    /// Sends `{"add":1}` to one counter `count` times, from many clients. Each client retries its command until it gets
    /// an answer or times out. Returns the failures.
    pub fn count(&self, path: &str, count: u64, done: &AtomicU64) -> Vec<String> {
        let work = Work { count, ..Work::default() };
        let progress = |done| println!("  {} of {} counted", grouped(done), grouped(count));
        work.run(
            DEFAULT_CLIENTS,
            || false,
            progress,
            |client, _| {
                // A node rejects an idempotency key if its `SERIAL` is far below the highest one of the same `CLIENT`.
                // So give each client its own `CLIENT` name. A client has only one command in flight, so its `SERIAL`
                // numbers reach the node in increasing order.
                let serial = self.serial.fetch_add(1, Ordering::Relaxed) + 1;
                let key = format!("{}-{client}:{serial}", self.name);
                let request = Request::post(path, b"{\"add\":1}").run_once_short_lived(key);
                self.client.send(&request, || false).map_err(|problem| problem.to_string())?;
                done.fetch_add(1, Ordering::SeqCst);
                Ok(())
            },
        )
    }

    /// Runs a closed-loop benchmark: each client sends a command to its own counter, waits for the answer, and then
    /// sends the next command.
    pub fn bench(&self, quota: &str, duration: Duration, clients: usize) -> Result<BenchResult> {
        self.put_unlimited_quota(quota)?;
        let (errors, last) = (AtomicU64::new(0), Mutex::new(String::new()));
        // Use a separate connection pool, so that the benchmark's many connections are closed afterwards.
        let http = self.client.with_new_pool();
        let start = Instant::now();
        let client = |index: usize| {
            let path = format!("/v1/agents/{}/counter/bench-{index}/command", escaped(quota));
            let mut latencies = Vec::new();
            while start.elapsed() < duration && !signals::interrupted() {
                let sent = Instant::now();
                let request = Request::post(&path, b"{\"add\":1}").run_once_short_lived(self.next_key());
                match http.send(&request, || start.elapsed() >= duration) {
                    Ok(_) => latencies.push(sent.elapsed()),
                    Err(error) => {
                        errors.fetch_add(1, Ordering::Relaxed);
                        *last.lock() = error.to_string();
                    }
                }
            }
            latencies
        };
        let mut latencies = thread::scope(|scope| {
            let client = &client;
            let threads: Vec<_> = (0..clients).map(|index| scope.spawn(move || client(index))).collect();
            threads.into_iter().flat_map(|thread| thread.join().unwrap_or_default()).collect::<Vec<_>>()
        });
        let elapsed = start.elapsed();
        signals::check()?;
        latencies.sort_unstable();
        ensure!(!latencies.is_empty(), "no command was answered: {}", last.into_inner());
        let at = |part: usize| latencies[(latencies.len() - 1) * part / 100];
        let (p50, p99) = (at(50), at(99));
        let commands = latencies.len() as u64;
        Ok(BenchResult { commands, errors: errors.into_inner(), elapsed, p50, p99 })
    }

    fn write(&self, key: &str, value: &[u8], should_cancel: impl Fn() -> bool) -> Result<(), String> {
        self.record().sending(key, value);
        let request = Request::put(path_of(key), value).run_once_short_lived(self.next_key());
        let sent = self.client.send(&request, should_cancel);
        let mut record = self.record();
        match sent.as_ref().map_err(|problem| problem.kind) {
            Ok(_) | Err(Kind::ReplyLost) => {
                record.acknowledged(key, value);
                return Ok(());
            }
            Err(Kind::Refused | Kind::NotHappened) => record.not_happened(key, value),
            Err(Kind::Unknown) => {}
        }
        sent.map(drop).map_err(|problem| problem.to_string())
    }

    fn read(&self, key: &str) -> Result<Option<Vec<u8>>, String> {
        match self.client.send(&Request::get(path_of(key)), || false) {
            Ok(response) => Ok(Some(response.body)),
            Err(problem) if problem.code == "key_not_found" => Ok(None),
            Err(problem) => Err(problem.to_string()),
        }
    }

    fn next_key(&self) -> String {
        format!("{}:{}", self.name, self.serial.fetch_add(1, Ordering::Relaxed) + 1)
    }
}

fn path_of(key: &str) -> String {
    format!("/v1/kv/{DEMO}/{}", escaped(key))
}

/// A queue of work items, numbered `0..count`, from which several threads take items.
#[derive(Default)]
struct Work {
    count: u64,
    next: AtomicU64,
    done: AtomicU64,
    failures: Mutex<Vec<String>>,
}

impl Work {
    /// Calls `piece(thread_index, item_index)` for each item, on `threads` threads. Calls `progress` periodically with
    /// the number of completed items. Returns the failures.
    fn run(
        &self,
        threads: usize,
        should_cancel: impl Fn() -> bool + Sync,
        progress: impl Fn(u64),
        piece: impl Fn(usize, u64) -> Result<(), String> + Sync,
    ) -> Vec<String> {
        thread::scope(|scope| {
            let (should_cancel, piece) = (&should_cancel, &piece);
            let spawn = |number| scope.spawn(move || self.worker(should_cancel, |index| piece(number, index)));
            let threads: Vec<_> = (0..threads).map(spawn).collect();
            let mut reported_at = Instant::now();
            while threads.iter().any(|thread| !thread.is_finished()) {
                thread::sleep(PROGRESS_POLL);
                if reported_at.elapsed() >= PROGRESS_INTERVAL {
                    reported_at = Instant::now();
                    progress(self.done.load(Ordering::Relaxed));
                }
            }
        });
        std::mem::take(&mut *self.failures.lock())
    }

    fn worker(&self, should_cancel: &impl Fn() -> bool, piece: impl Fn(u64) -> Result<(), String>) {
        while !should_cancel() && !signals::interrupted() && self.failures.lock().len() < MAX_FAILURES {
            let index = self.next.fetch_add(1, Ordering::Relaxed);
            if index >= self.count {
                return;
            }
            match piece(index) {
                Ok(()) => {
                    self.done.fetch_add(1, Ordering::Relaxed);
                }
                Err(why) => self.failures.lock().push(why),
            }
        }
    }
}

#[cfg(test)]
mod tests;
