//! Constructors for stores that use no threads. They are meant for tests in virtual time and for this crate's own
//! simulation.

use std::path::Path;
use std::sync::Arc;

use super::{Store, StoreConfig, StoreEnvironment};
use crate::clock::{Clock, TokioClock};
use crate::disk::{Disk, RealDisk};
use crate::error::StoreError;
use crate::runtime::threads::{SIMULATED, Threads};
use crate::storage::node_file::NodeFile;
use crate::storage::wal::Wal;
#[cfg(test)]
use crate::storage::wal::{Appender, WalConfig};
use crate::storage::{engine, tables};

impl StoreEnvironment {
    fn simulated(clock: Arc<dyn Clock>, are_free: bool) -> Self {
        let threads = Threads::Simulated { are_free };
        SIMULATED.set(Some(threads.clone()));
        Self { clock, threads, apply_threads: None, engine: None }
    }
}

/// Stores for tests in virtual time (feature `test-store`).
impl Store {
    /// Creates a store in memory for tests under tokio's paused clock. All work, including the value's code, runs as
    /// tasks of the current runtime. The wall clock and the monotonic clock follow tokio's clock. If user code (the
    /// value's code or a hook) blocks its thread, it blocks the whole test.
    pub fn memory_simulated(name: &str) -> Self {
        Self::memory_simulated_with_clock(name, TokioClock::default())
    }

    /// Creates a store like [`Store::memory_simulated`], with a clock that the test can set.
    pub fn memory_simulated_with_clock(name: &str, clock: TokioClock) -> Self {
        let environment = StoreEnvironment::simulated(Arc::new(clock), false);
        Self::assemble(environment, name.to_owned(), NodeFile::of_memory(name), Wal::memory(), None)
    }

    /// Opens a data directory for tests under tokio's paused clock. The files are real. Each write takes a millisecond
    /// of virtual time, however slow the disk is. Tables stay in memory unless `config` sets the node's memory.
    pub async fn open_simulated(dir: impl AsRef<Path>, name: &str, config: StoreConfig) -> Result<Self, StoreError> {
        Self::open_simulated_with_clock(dir, name, config, TokioClock::default()).await
    }

    /// Opens a data directory like [`Store::open_simulated`], with a clock that the test can set.
    pub async fn open_simulated_with_clock(
        dir: impl AsRef<Path>,
        name: &str,
        config: StoreConfig,
        clock: TokioClock,
    ) -> Result<Self, StoreError> {
        let disk = config.disk.clone().map_or::<Arc<dyn Disk>, _>(Arc::new(RealDisk), |disk| Arc::new(disk));
        let engine = || (engine::simulated(disk.clone(), dir.as_ref().join(tables::FOLDER)), config.shares());
        let engine = config.memory_bytes.is_some().then(engine);
        let environment =
            StoreEnvironment { engine, ..StoreEnvironment::simulated(Arc::new(clock), config.has_free_threads) };
        let open_log = |disk, dir: &Path| Wal::open_in_task(disk, dir, config.into_log());
        Self::open_in(environment, disk, dir.as_ref().to_owned(), name.to_owned(), open_log)
    }

    /// Opens a directory like [`Store::open_simulated_with_clock`], on the given disk.
    #[cfg(test)]
    pub(crate) fn open_simulated_on(
        disk: Arc<dyn Disk>,
        dir: &Path,
        name: &str,
        config: WalConfig,
        clock: impl Clock,
    ) -> Result<Self, StoreError> {
        let environment = StoreEnvironment::simulated(Arc::new(clock), false);
        let open_log = |disk, dir: &Path| Wal::open_in_task(disk, dir, config);
        Self::open_in(environment, disk, dir.to_owned(), name.to_owned(), open_log)
    }

    /// Opens the directory of a simulated node. Also returns the appender, which writes the log. Nothing is written to
    /// the log until the simulation calls the appender's `step`.
    #[cfg(test)]
    pub(crate) fn open_stepped(
        disk: Arc<dyn Disk>,
        dir: &Path,
        name: &str,
        clock: Arc<dyn Clock>,
        config: WalConfig,
    ) -> Result<(Self, Appender), StoreError> {
        let environment = StoreEnvironment::simulated(clock, false);
        let mut appender = None;
        let store = Self::open_in(environment, disk, dir.to_owned(), name.to_owned(), |disk, dir| {
            let (wal, stepped) = Wal::open_stepped(disk, dir, config)?;
            appender = Some(stepped);
            Ok(wal)
        })?;
        Ok((store, appender.expect("the log was opened above")))
    }
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, Instant};

    use super::*;

    const HOUR: Duration = Duration::from_secs(3600);

    #[tokio::test(start_paused = true)]
    async fn a_directory_is_written_by_a_task_and_read_again() {
        let dir = tempfile::tempdir().unwrap();
        let config = || StoreConfig::default().with_segment_bytes(16 << 20).unwrap();
        let begun = tokio::time::Instant::now();
        let store = Store::open_simulated(dir.path(), "n1", config()).await.unwrap();
        let replica = store.create_replica("g", 0, Vec::new()).await.unwrap();
        assert!(begun.elapsed() > Duration::ZERO, "a sync must take simulated time");
        store.note_removed(replica).await.unwrap();
        let locked = Store::open_simulated(dir.path(), "n1", config()).await.unwrap_err();
        assert!(matches!(locked, StoreError::Locked { .. }), "{locked}");
        // The last writes reach the disk, whether the store is closed or only dropped.
        store.close().await;
        for _ in 0..2 {
            let store = Store::open_simulated(dir.path(), "n1", config()).await.unwrap();
            assert!(store.is_removed(replica));
            assert_eq!(store.replicas().len(), 1);
        }
        let threaded = Store::open(dir.path(), "n1").await.unwrap();
        assert_eq!(threaded.replicas()[0].replica, replica);
        threaded.close().await;
    }

    #[tokio::test(start_paused = true)]
    async fn both_clocks_pass_with_tokios_and_nodes_agree_on_the_time() {
        let (begun, first) = (Instant::now(), Store::memory_simulated("n1"));
        let before = (first.clock().wall(), first.clock().monotonic());
        tokio::time::sleep(HOUR).await;
        let second = Store::memory_simulated("n2");
        let (wall, monotonic) = (first.clock().wall(), first.clock().monotonic());
        let passed = wall.as_millis() - before.0.as_millis();
        assert!((3_599_999..=3_600_002).contains(&passed), "{passed}");
        assert!(monotonic - before.1 >= HOUR && monotonic - before.1 < HOUR + Duration::from_millis(2));
        // The two clocks may differ by 1 ms, because each counts whole milliseconds since its own start.
        let apart = second.clock().wall().as_millis().abs_diff(wall.as_millis());
        assert!(apart <= 1, "{apart} ms apart");
        assert!(begun.elapsed() < HOUR);
    }
}
