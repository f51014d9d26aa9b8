//! The names of this crate's metrics, which are reported through the [`metrics`](https://docs.rs/metrics) facade;
//! docs/reference/metrics.md describes them. The metrics of groups have the label `type`, which names the type of the group's
//! value. They have no label for the group's name, because groups are created and removed all the time. The metrics of
//! the write-ahead log are summed over all logs in the process.

use std::sync::Arc;
use std::time::Duration;

/// Counter: rounds of heartbeats that a leader sent to confirm its leadership. A leader needs this confirmation to
/// answer queries.
pub const READ_ROUNDS: &str = "rafted_value_read_rounds_total";
/// Counter: rounds of requests with which a member checked how stale its copy of the value is. Queries that allow
/// bounded staleness need this check.
pub const STALENESS_ROUNDS: &str = "rafted_value_staleness_rounds_total";
/// Histogram: time to apply a batch of entries, in seconds.
pub const APPLY_SECONDS: &str = "rafted_value_apply_seconds";
/// Counter: batches of entries that took longer than 200 ms to apply. A batch that keeps running is counted repeatedly,
/// at intervals that double: after a further 400 ms, after a further 800 ms, and so on.
pub const SLOW_APPLIES: &str = "rafted_value_slow_applies_total";
/// Counter: commands that failed in the value's code.
pub const FAILED_COMMANDS: &str = "rafted_value_failed_commands_total";
/// Counter: snapshots that were taken.
pub const SNAPSHOTS: &str = "rafted_value_snapshots_total";
/// Counter: bytes of the snapshots that were taken.
pub const SNAPSHOT_BYTES: &str = "rafted_value_snapshot_bytes_total";
/// Counter: snapshots that the value's code could not write.
pub const FAILED_SNAPSHOTS: &str = "rafted_value_failed_snapshots_total";
/// Counter: calls of a hook (a user's callback) that panicked.
pub const FAILED_HOOK_CALLS: &str = "rafted_value_failed_hook_calls_total";
/// Counter: hook calls that were dropped because the hook's queue was full.
pub const DROPPED_HOOK_CALLS: &str = "rafted_value_dropped_hook_calls_total";
/// Counter: entries that were refused because this program cannot read them.
pub const UNREADABLE_ENTRIES: &str = "rafted_value_unreadable_entries_total";
/// Counter: requests that waited in the node's queue of incoming requests for so long that their senders timed out. The
/// node does not process such a request. The label `from` names the kind of sender: `client` or `replica`. A client
/// gets a refusal, and a replica gets no answer. This metric has no label `type`.
pub const STALE_REQUESTS: &str = "rafted_value_quic_stale_requests_total";
/// Counter: entries written to the log.
pub const LOG_ENTRIES: &str = "rafted_value_log_entries_total";
/// Counter: bytes written to the log.
pub const LOG_BYTES: &str = "rafted_value_log_bytes_total";
/// Counter: syncs of the log's files.
pub const LOG_SYNCS: &str = "rafted_value_log_syncs_total";
/// Histogram: time to write and sync a batch of the log, in seconds.
pub const LOG_SYNC_SECONDS: &str = "rafted_value_log_sync_seconds";
/// Gauge: segments (files) of the log that are still needed.
pub const LOG_SEGMENTS: &str = "rafted_value_log_segments";
/// Counter: logs that failed. A failed log accepts no more entries.
pub const LOG_FAILURES: &str = "rafted_value_log_failures_total";

/// The inclusive upper bounds of the histogram buckets for durations, in microseconds. An additional last bucket counts
/// all longer durations.
pub const TIME_BOUNDS_MICROS: [u64; 12] =
    [500, 1_000, 2_500, 5_000, 10_000, 25_000, 50_000, 100_000, 250_000, 500_000, 1_000_000, 5_000_000];

/// The number of samples in each bucket of [`TIME_BOUNDS_MICROS`].
pub type TimeCounts = [u64; TIME_BOUNDS_MICROS.len() + 1];

/// Returns the index of the bucket for the duration `time`.
pub fn time_bucket(time: Duration) -> usize {
    let micros = u64::try_from(time.as_micros()).unwrap_or(u64::MAX);
    TIME_BOUNDS_MICROS.partition_point(|bound| *bound < micros)
}

/// Increments the counter `name`, with the label `type` set to `type_name`.
pub(crate) fn count(name: &'static str, type_name: &Arc<str>) {
    add(name, type_name, 1);
}

/// Adds `count` to the counter `name`, with the label `type` set to `type_name`.
pub(crate) fn add(name: &'static str, type_name: &Arc<str>, count: u64) {
    metrics::counter!(name, "type" => type_name.clone()).increment(count);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_upper_bound_of_a_time_bucket_is_inclusive() {
        for (micros, bucket) in [(0, 0), (500, 0), (501, 1), (5_000_000, 11), (5_000_001, 12), (u64::MAX, 12)] {
            assert_eq!(time_bucket(Duration::from_micros(micros)), bucket, "{micros}");
        }
        assert_eq!(time_bucket(Duration::MAX), 12);
    }
}
