//! The size settings of the write-ahead log. The log consists of files (*segments*), and is written in batches.

use super::queue::Backing;
use super::record::{BATCH_HEADER_BYTES, FIRST_OFFSET, Salt};

/// The size settings of the log.
#[derive(Debug, Clone)]
pub(crate) struct WalConfig {
    pub(super) segment_bytes: u64,
    pub(super) cache_bytes: usize,
    pub(super) reserve_segments: usize,
    pub(super) salt: Option<Salt>,
    pub(super) recovery_threads: Option<usize>,
    recovery_bytes: u64,
}

/// The minimum size of a segment. A few batches must fit into it.
pub(crate) const MIN_SEGMENT_BYTES: u64 = 16 * 1024;
/// The maximum size of a segment. Offsets within a segment must fit into 32 bits.
pub(crate) const MAX_SEGMENT_BYTES: u64 = 1024 * 1024 * 1024;
/// The maximum size of a batch's body. This limit bounds the duration of one sync. A batch is also limited to half a
/// segment.
const MAX_BATCH_BYTES: u64 = 8 * 1024 * 1024;
/// The maximum number of threads that read the log at startup. More threads hardly increase the disk's throughput.
const MAX_RECOVERY_THREADS: usize = 8;
/// The number of segments that each thread holds in memory while reading the log at startup.
const SEGMENTS_PER_RECOVERY_THREAD: u64 = 3;
/// Callers of [`Wal::wait_for_queue_space`] wait while more than this many bytes are queued.
pub(super) const MAX_QUEUED_BYTES: usize = 32 * 1024 * 1024;

impl Default for WalConfig {
    /// Each segment has 64 MiB, and two spare segments are preallocated in case the disk fills up. The cache holds 64
    /// MiB of recent entries. Reading the log at startup may use 768 MiB, which is enough for four threads.
    fn default() -> Self {
        Self {
            segment_bytes: 64 * 1024 * 1024,
            cache_bytes: 64 * 1024 * 1024,
            reserve_segments: 2,
            salt: None,
            recovery_threads: None,
            recovery_bytes: 768 * 1024 * 1024,
        }
    }
}

impl WalConfig {
    /// Lowers the sizes that are above these limits.
    pub(crate) fn limited_to(mut self, segment_bytes: u64, cache_bytes: u64, recovery_bytes: u64) -> Self {
        self.segment_bytes = self.segment_bytes.min(1 << segment_bytes.ilog2());
        self.cache_bytes = self.cache_bytes.min(usize::try_from(cache_bytes).unwrap_or(usize::MAX));
        self.recovery_bytes = self.recovery_bytes.min(recovery_bytes);
        self
    }

    /// Sets the size of a segment's file. An existing log may be opened with another size.
    pub(crate) fn with_segment_bytes(mut self, bytes: u64) -> Self {
        assert!((MIN_SEGMENT_BYTES..=MAX_SEGMENT_BYTES).contains(&bytes));
        self.segment_bytes = bytes;
        self
    }

    /// Sets how many bytes of recent entries are kept in memory, for all replicas together. Older entries are read from
    /// the disk.
    pub(crate) fn with_cache_bytes(mut self, bytes: usize) -> Self {
        self.cache_bytes = bytes;
        self
    }

    /// Sets the *salt*, a number that a new log mixes into its checksums. Use this in tests that need the log's files
    /// to be identical in every run. Without this call, the salt is random.
    #[cfg(test)]
    pub(crate) fn with_salt(mut self, salt: Salt) -> Self {
        self.salt = Some(salt);
        self
    }

    /// Sets how many threads read segments when the log is opened.
    #[cfg(test)]
    pub(crate) fn with_recovery_threads(mut self, threads: usize) -> Self {
        self.recovery_threads = Some(threads);
        self
    }

    /// Sets the total memory budget of the threads that read the log at startup. At least one thread runs, whatever the
    /// budget.
    pub(crate) fn with_recovery_bytes(mut self, bytes: u64) -> Self {
        self.recovery_bytes = bytes;
        self
    }

    /// Returns the number of threads that read the log at startup. `largest_bytes` is the size of the largest segment.
    pub(super) fn recovery_threads(&self, largest_bytes: u64) -> usize {
        let processors = || std::thread::available_parallelism().map_or(1, std::num::NonZeroUsize::get);
        self.recovery_threads.unwrap_or_else(|| threads(processors(), largest_bytes, self.recovery_bytes))
    }

    /// The size of the largest batch body that fits into an empty segment.
    pub(super) fn capacity(&self) -> u64 {
        self.segment_bytes - FIRST_OFFSET - BATCH_HEADER_BYTES as u64
    }

    pub(super) fn backing(&self) -> Backing {
        let half = self.capacity() / 2;
        Backing::Files { batch_bytes: half.min(MAX_BATCH_BYTES) as usize, record_bytes: half as usize }
    }
}

/// Returns the number of threads that read the log: one per processor, limited by the memory budget `recovery_bytes`
/// and by `MAX_RECOVERY_THREADS`. The result is at least 1.
fn threads(processors: usize, largest_bytes: u64, recovery_bytes: u64) -> usize {
    let each = SEGMENTS_PER_RECOVERY_THREAD.saturating_mul(largest_bytes).max(1);
    let affordable = usize::try_from(recovery_bytes / each).unwrap_or(usize::MAX);
    processors.min(MAX_RECOVERY_THREADS).min(affordable).max(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_threads_that_read_a_log_have_memory_for_their_segments() {
        const MIB: u64 = 1024 * 1024;
        let table = [
            ("one thread per processor", 2, 64 * MIB, 768 * MIB, 2),
            ("limited by the memory budget", 16, 64 * MIB, 768 * MIB, 4),
            ("more memory", 16, 64 * MIB, 4096 * MIB, 8),
            ("large segments", 16, 1024 * MIB, 768 * MIB, 1),
            ("small segments", 16, MIB, 768 * MIB, 8),
            ("an empty log", 16, 0, 0, 1),
        ];
        for (name, processors, largest, budget, expected) in table {
            assert_eq!(threads(processors, largest, budget), expected, "{name}");
        }
    }
}
