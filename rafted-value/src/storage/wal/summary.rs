//! The types that callers pass to the log and get from it. The log consists of files, which are called *segments*.

use std::io;

use bytes::Bytes;
use tokio::sync::oneshot;

use crate::status::LogPosition;

/// An entry. The log does not interpret its payload.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct LogEntry {
    pub(crate) term: u64,
    pub(crate) index: u64,
    pub(crate) payload: Bytes,
}

/// A replica's vote.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct VoteRecord {
    pub(crate) term: u64,
    pub(crate) voted_for: u64,
    pub(crate) committed: bool,
}

/// The record that is written when a replica is created.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ReplicaRecord {
    pub(crate) replica: u64,
    pub(crate) group: String,
    pub(crate) incarnation: u64,
    /// Opaque data from the caller, which the log does not interpret.
    pub(crate) detail: Bytes,
}

/// Where a replica's snapshot is stored.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct SnapshotPointer {
    /// The position of the last entry that the snapshot contains.
    pub(crate) position: Option<LogPosition>,
    pub(crate) meta: Bytes,
    /// The name of a file in `snapshots/`; empty if the snapshot is in `inline`.
    pub(crate) file: String,
    pub(crate) inline: Bytes,
}

/// The state of a replica in the log.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct ReplicaLogState {
    pub(crate) last_purged: Option<LogPosition>,
    /// The position of the last entry. If the replica has no entries, this equals `last_purged`.
    pub(crate) last: Option<LogPosition>,
    pub(crate) vote: Option<VoteRecord>,
    pub(crate) committed: Option<LogPosition>,
    pub(crate) snapshot: Option<SnapshotPointer>,
}

/// How much *live* data (records that are still needed) a replica has in the oldest segment. This data prevents the
/// segment from being freed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Pinned {
    /// The index of the replica's last entry in the segment.
    pub(crate) last: u64,
    /// The total size of the replica's live records in the segment.
    pub(crate) bytes: u64,
}

/// A callback for a record. It is called once: with `Ok` when the record is synced, or with an error when it is certain
/// that the record will never be synced. The callback must not block, because it runs either on the log's writer thread
/// or inside a call of one of the log's methods.
pub(crate) type Done = Box<dyn FnOnce(io::Result<()>) + Send>;

/// Adds a record to the log through the closure `queue`, and waits until the record is on disk. The closure gets a
/// `Done` callback, which it must pass to the log with the record. Returns the closure's result.
pub(crate) async fn until_written<T>(queue: impl FnOnce(Done) -> T) -> io::Result<T> {
    let (done, written) = oneshot::channel();
    let queued = queue(Box::new(move |result| drop(done.send(result))));
    written.await.unwrap_or_else(|_| Err(io::Error::other("the log has stopped"))).map(|()| queued)
}

/// Statistics since the log was opened.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct WalStats {
    /// The number of file syncs, including those that preallocate segments.
    pub syncs: u64,
    /// The number of batches that were written. Each took one write and one sync.
    pub batches: u64,
    /// The number of records that callers have added.
    pub records: u64,
    /// How many of the `records` are Raft log entries.
    pub entries: u64,
    /// The total size of the written batches, in bytes.
    pub bytes: u64,
    /// How many of the `bytes` are copies of older records. To free an old segment, the log copies the records that are
    /// still needed to a newer segment.
    pub copied_bytes: u64,
    /// The number of segments in use.
    pub segments: u64,
    /// The number of spare segments, which are kept for later use.
    pub spare_segments: u64,
    /// The total size of the records that are still needed, in bytes.
    pub live_bytes: u64,
    /// The total size of the recent entries that are cached in memory, in bytes.
    pub cached_bytes: u64,
    /// The total size of the records that are waiting to be written, in bytes.
    pub queued_bytes: u64,
}
