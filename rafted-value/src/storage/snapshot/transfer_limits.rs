//! Node-wide limits on snapshots: how many are built, sent and received concurrently, and at how many bytes per second.

use std::sync::Arc;
use std::time::Duration;

use checked_locks::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::partial_transfers::Parts;
use super::rate::Rate;
use crate::clock::Clock;
use crate::config::ConfigError;

/// The maximum number of snapshots that a node sends concurrently. Further senders wait for a permit. While they wait,
/// they hold no resources that other tasks need.
pub(crate) const MAX_SENDS: usize = 2;
/// The maximum number of snapshots that a node builds concurrently.
pub(crate) const MAX_BUILDS: usize = 2;

/// How fast a node sends and writes snapshots, for all of its groups together.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SnapshotLimits {
    sent_bytes_per_second: u64,
    built_bytes_per_second: u64,
}

impl Default for SnapshotLimits {
    fn default() -> Self {
        Self {
            // Sending at 64 MiB/s leaves about half of a 1 Gbit/s link for commands. This rate also leaves most of the
            // receiver's disk throughput for other writes.
            sent_bytes_per_second: 64 << 20,
            // A disk with a throughput of a few hundred MiB/s can write 64 MiB/s and still keep up with the log's
            // syncs. With this limit, a snapshot of 256 MiB takes 4 s.
            built_bytes_per_second: 64 << 20,
        }
    }
}

impl SnapshotLimits {
    /// Sets the maximum rate at which a node sends snapshots, in bytes per second. The rate must be at least 64 KiB/s.
    pub fn with_sent_bytes_per_second(mut self, bytes: u64) -> Result<Self, ConfigError> {
        self.sent_bytes_per_second = rate("sent_bytes_per_second", bytes)?;
        Ok(self)
    }

    /// Sets the maximum rate at which a node writes the snapshots that it builds, in bytes per second. The rate must be
    /// at least 64 KiB/s.
    pub fn with_built_bytes_per_second(mut self, bytes: u64) -> Result<Self, ConfigError> {
        self.built_bytes_per_second = rate("built_bytes_per_second", bytes)?;
        Ok(self)
    }

    /// The maximum rate at which a node sends snapshots, in bytes per second.
    pub fn sent_bytes_per_second(&self) -> u64 {
        self.sent_bytes_per_second
    }

    /// The maximum number of bytes per second that a node writes while it builds snapshots.
    pub fn built_bytes_per_second(&self) -> u64 {
        self.built_bytes_per_second
    }
}

fn rate(setting: &'static str, bytes: u64) -> Result<u64, ConfigError> {
    if bytes < 64 << 10 {
        return Err(ConfigError { setting, given: bytes.to_string(), allowed: "at least 65536" });
    }
    Ok(bytes)
}

/// The semaphores and rate limiters that enforce a node's limits on snapshots.
pub(crate) struct SnapshotThrottle {
    clock: Arc<dyn Clock>,
    sends: Arc<Semaphore>,
    builds: Arc<Semaphore>,
    sent: Mutex<Rate>,
    built: Mutex<Rate>,
    pub(super) parts: Arc<Parts>,
}

impl SnapshotThrottle {
    pub(crate) fn new(clock: Arc<dyn Clock>) -> Arc<Self> {
        let limits = SnapshotLimits::default();
        Arc::new(Self {
            parts: Arc::new(Parts::new(clock.clone())),
            clock,
            sends: Arc::new(Semaphore::new(MAX_SENDS)),
            builds: Arc::new(Semaphore::new(MAX_BUILDS)),
            sent: Mutex::new(Rate::new(limits.sent_bytes_per_second)),
            built: Mutex::new(Rate::new(limits.built_bytes_per_second)),
        })
    }

    pub(crate) fn set_limits(&self, limits: &SnapshotLimits) {
        self.sent.lock().set(limits.sent_bytes_per_second);
        self.built.lock().set(limits.built_bytes_per_second);
    }

    /// Waits until this node may send another snapshot. Drop the permit when the snapshot is sent.
    pub(crate) async fn send_permit(&self) -> Option<OwnedSemaphorePermit> {
        // The semaphore is never closed, so this always returns a permit.
        self.sends.clone().acquire_owned().await.ok()
    }

    /// Waits until this node may build another snapshot. Drop the permit when the snapshot is built.
    pub(crate) async fn build_permit(&self) -> Option<OwnedSemaphorePermit> {
        self.builds.clone().acquire_owned().await.ok()
    }

    /// Returns how long to wait before `bytes` are sent.
    pub(crate) fn before_sending(&self, bytes: u64) -> Duration {
        self.sent.lock().take(bytes, self.clock.monotonic())
    }

    /// Returns how long to wait after `bytes` were written.
    pub(super) fn after_writing(&self, bytes: u64) -> Duration {
        self.built.lock().take(bytes, self.clock.monotonic())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rates_outside_their_range_are_refused() {
        let limits = SnapshotLimits::default;
        assert!(limits().with_sent_bytes_per_second(65_535).is_err());
        assert!(limits().with_built_bytes_per_second(0).is_err());
        let fast = limits().with_sent_bytes_per_second(u64::MAX).unwrap();
        assert_eq!(fast.sent_bytes_per_second(), u64::MAX);
    }
}
