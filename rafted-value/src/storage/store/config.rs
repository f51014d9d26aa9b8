//! The size settings of a node's storage: log segments, the entry cache, and memory for reading the log at startup.

use crate::config::ConfigError;
#[cfg(any(test, feature = "test-store"))]
use crate::disk::faulty::FaultyDisk;
use crate::storage::tables::Shares;
use crate::storage::wal::{MAX_SEGMENT_BYTES, WalConfig};

/// The size settings of a node's storage, for [`Store::open_with_config`](crate::Store::open_with_config).
///
/// For a small node:
///
/// ```
/// let config = rafted_value::StoreConfig::builder().segment_bytes(16 << 20).cache_bytes(8 << 20).build()?;
/// # Ok::<(), rafted_value::error::ConfigError>(())
/// ```
#[derive(Debug, Clone, Default)]
pub struct StoreConfig {
    log: WalConfig,
    pub(super) memory_bytes: Option<u64>,
    max_data_bytes: Option<u64>,
    min_fork_bytes: Option<u64>,
    #[cfg(any(test, feature = "test-store"))]
    pub(super) has_free_threads: bool,
    #[cfg(any(test, feature = "test-store"))]
    pub(super) disk: Option<FaultyDisk>,
}

/// The minimum size of a segment (one file of the log). A batch of writes may fill at most half a segment, and the
/// largest command must fit into a batch.
const MIN_USEFUL_SEGMENT_BYTES: u64 = 16 << 20;
/// The maximum size of the entry cache. A larger value probably means that the caller has confused the units.
const MAX_CACHE_BYTES: usize = 1 << 40;

const DEFAULT_MEMORY_BYTES: u64 = 2 << 30;

impl StoreConfig {
    /// Creates a builder. [`StoreConfigBuilder::build`] checks all sizes together, and uses the defaults for sizes that
    /// are not set.
    pub fn builder() -> StoreConfigBuilder {
        StoreConfigBuilder::default()
    }

    /// Sets the size of one file of the log: 16 MiB to 1 GiB (default 64 MiB). A node's log normally has three to six
    /// such files. It has more if the node's groups keep many entries. You may choose a different size each time you
    /// open the store.
    pub fn with_segment_bytes(mut self, bytes: u64) -> Result<Self, ConfigError> {
        if !(MIN_USEFUL_SEGMENT_BYTES..=MAX_SEGMENT_BYTES).contains(&bytes) {
            return Err(refused("segment_bytes", bytes, "16777216 to 1073741824"));
        }
        self.log = self.log.with_segment_bytes(bytes);
        Ok(self)
    }

    /// Sets how many bytes of recent entries are kept in memory, for all groups together: up to 1 TiB (default 64 MiB).
    /// Followers that need older entries get them from the disk.
    pub fn with_cache_bytes(mut self, bytes: usize) -> Result<Self, ConfigError> {
        if bytes > MAX_CACHE_BYTES {
            return Err(refused("cache_bytes", bytes as u64, "0 to 1099511627776"));
        }
        self.log = self.log.with_cache_bytes(bytes);
        Ok(self)
    }

    /// Sets the total memory budget of the threads that read the log at startup (default 768 MiB). Each thread needs
    /// three times the size of a log file. At least one thread runs, even if the budget is too small for it.
    pub fn with_recovery_bytes(mut self, bytes: u64) -> Self {
        self.log = self.log.with_recovery_bytes(bytes);
        self
    }

    /// Sets the memory of the whole node (default 2 GiB). With the cargo feature `disk`, rows and idle agents move to
    /// the disk so that the node stays within this size. A node needs about 64 MiB without any data, so with less than
    /// that, it keeps only the data of running commands in memory.
    ///
    /// On a small node, this also lowers the three sizes above. To override them, set them afterwards.
    pub fn with_memory_bytes(mut self, bytes: u64) -> Self {
        let cache_bytes = Shares::of(bytes).log_cache;
        self.log = self.log.limited_to(cache_bytes.max(MIN_USEFUL_SEGMENT_BYTES), cache_bytes, bytes / 3);
        Self { memory_bytes: Some(bytes), ..self }
    }

    /// Moves data to the disk early enough that the data in memory stays below this size, too.
    pub fn with_max_data(self, max_data_bytes: Option<u64>) -> Self {
        Self { max_data_bytes, ..self }
    }

    pub(super) fn shares(&self) -> Shares {
        let mut shares =
            Shares::within(self.memory_bytes.unwrap_or(DEFAULT_MEMORY_BYTES), self.max_data_bytes.unwrap_or(u64::MAX));
        shares.min_fork = self.min_fork_bytes.unwrap_or(shares.min_fork);
        shares
    }

    /// Makes tables flush even small changes to drafts, so that tests with little data cover them.
    #[doc(hidden)]
    #[cfg(any(test, feature = "test-store"))]
    pub fn with_small_drafts(self) -> Self {
        Self { min_fork_bytes: Some(1), ..self }
    }

    /// Makes blocking work start immediately in tests with virtual time (feature `test-store`). By default, the store
    /// delays some jobs by a random time to simulate a busy thread pool. With these delays, a test that counts events
    /// may get a different number in each run.
    #[cfg(any(test, feature = "test-store"))]
    pub fn with_free_threads(self) -> Self {
        Self { has_free_threads: true, ..self }
    }

    /// Makes a store in virtual time use `disk` instead of real files. Its log files may be as small as 16 KiB.
    #[cfg(any(test, feature = "test-store"))]
    pub fn with_faulty_disk(self, disk: FaultyDisk, segment_bytes: u64) -> Self {
        Self { disk: Some(disk), log: self.log.with_segment_bytes(segment_bytes), ..self }
    }

    pub(super) fn into_log(self) -> WalConfig {
        self.log
    }
}

/// A builder for [`StoreConfig`]. Create it with [`StoreConfig::builder`], and call [`StoreConfigBuilder::build`] to
/// check the sizes.
///
/// Each setter links to the method of [`StoreConfig`] that documents the size's range and default.
#[derive(Debug, Clone, Default)]
#[must_use = "sizes take effect in the `StoreConfig` that `build` returns"]
pub struct StoreConfigBuilder {
    segment_bytes: Option<u64>,
    cache_bytes: Option<usize>,
    recovery_bytes: Option<u64>,
}

impl StoreConfigBuilder {
    /// Sets the size of one file of the log: [`StoreConfig::with_segment_bytes`].
    pub fn segment_bytes(mut self, bytes: u64) -> Self {
        self.segment_bytes = Some(bytes);
        self
    }

    /// Sets how many bytes of recent entries are kept in memory: [`StoreConfig::with_cache_bytes`].
    pub fn cache_bytes(mut self, bytes: usize) -> Self {
        self.cache_bytes = Some(bytes);
        self
    }

    /// Sets the memory budget for reading the log at startup: [`StoreConfig::with_recovery_bytes`].
    pub fn recovery_bytes(mut self, bytes: u64) -> Self {
        self.recovery_bytes = Some(bytes);
        self
    }

    /// Checks all sizes and returns the configuration.
    ///
    /// # Errors
    /// Returns an error if a size is out of its range. The error names the first such size, the given value and the
    /// allowed range.
    pub fn build(self) -> Result<StoreConfig, ConfigError> {
        let mut config = StoreConfig::default();
        if let Some(bytes) = self.segment_bytes {
            config = config.with_segment_bytes(bytes)?;
        }
        if let Some(bytes) = self.cache_bytes {
            config = config.with_cache_bytes(bytes)?;
        }
        if let Some(bytes) = self.recovery_bytes {
            config = config.with_recovery_bytes(bytes);
        }
        Ok(config)
    }
}

fn refused(setting: &'static str, given: u64, allowed: &'static str) -> ConfigError {
    ConfigError { setting, given: given.to_string(), allowed }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::store::Store;
    use crate::storage::wal::LogEntry;

    #[test]
    fn invalid_sizes_are_refused_with_the_allowed_range() {
        let sizes = StoreConfig::default();
        for bytes in [0, (16 << 20) - 1, (1 << 30) + 1, u64::MAX] {
            let refused = sizes.clone().with_segment_bytes(bytes).unwrap_err();
            assert_eq!((refused.setting, refused.given), ("segment_bytes", bytes.to_string()));
        }
        assert!(
            sizes.clone().with_segment_bytes(16 << 20).is_ok() && sizes.clone().with_segment_bytes(1 << 30).is_ok()
        );
        let refused = sizes.clone().with_cache_bytes(MAX_CACHE_BYTES + 1).unwrap_err();
        assert_eq!(refused.allowed, "0 to 1099511627776");
        assert!(sizes.with_cache_bytes(0).is_ok());
        let refused = StoreConfig::builder().cache_bytes(usize::MAX).segment_bytes(1).build().unwrap_err();
        assert_eq!(refused.to_string(), "segment_bytes = 1 is not allowed: 16777216 to 1073741824");
    }

    #[tokio::test]
    async fn the_log_has_the_size_that_was_given() {
        let dir = tempfile::tempdir().unwrap();
        let config = StoreConfig::builder().segment_bytes(16 << 20).build().unwrap();
        let store = Store::open_with_config(dir.path(), "n1", config).await.unwrap();
        let replica = store.create_replica("g", 0, Vec::new()).await.unwrap();
        for index in 0..20 {
            let payload = vec![7; 1 << 20].into();
            let (done, synced) = tokio::sync::oneshot::channel();
            let told = Box::new(move |result| drop(done.send(result)));
            store.wal().append(replica.get(), vec![LogEntry { term: 1, index, payload }], told);
            synced.await.unwrap().unwrap();
        }
        assert_eq!(store.log_stats().segments, 2, "20 MiB");
        store.close().await;
    }
}
