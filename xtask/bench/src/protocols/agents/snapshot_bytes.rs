//! Counts the bytes of the snapshots that this process takes.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use anyhow::{Result, anyhow};
use metrics::{Counter, Gauge, Histogram, Key, KeyName, Metadata, Recorder, SharedString, Unit};

/// A recorder that ignores all other metrics, so that they cost no time.
struct SnapshotBytes(Arc<AtomicU64>);

/// Starts to count, and returns the counter. Call this before the node starts.
pub fn count() -> Result<Arc<AtomicU64>> {
    let bytes = Arc::new(AtomicU64::new(0));
    metrics::set_global_recorder(SnapshotBytes(bytes.clone())).map_err(|error| anyhow!("{error}"))?;
    Ok(bytes)
}

impl Recorder for SnapshotBytes {
    fn describe_counter(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}
    fn describe_gauge(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}
    fn describe_histogram(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn register_counter(&self, key: &Key, _: &Metadata<'_>) -> Counter {
        match key.name() {
            rafted_value::stats::SNAPSHOT_BYTES => Counter::from_arc(self.0.clone()),
            _ => Counter::noop(),
        }
    }

    fn register_gauge(&self, _: &Key, _: &Metadata<'_>) -> Gauge {
        Gauge::noop()
    }

    fn register_histogram(&self, _: &Key, _: &Metadata<'_>) -> Histogram {
        Histogram::noop()
    }
}
