//! The state that is shared between the log's callers and the *appender*. The appender is the thread that writes the
//! log. The state is protected by one lock. It contains the queue of batches and the *index*. The index has the
//! location of each record that is still needed. Callers add their encoded records to the last batch, and the index
//! includes each record as soon as it is queued.
//!
//! ```text
//!   push --> open batch --seal--> sealed batches --take--> the appender
//! ```
//!
//! A segment (one file of the log) is identified by its *use number*, which is higher for newer segments. Each batch
//! stores `oldest_use`, the use number of the oldest segment that is still needed. This number is computed from the
//! index when the batch is *sealed*, that is, closed to new records. At that moment, the index includes the records of
//! this batch, but no records of later batches.
//!
//! Computing `oldest_use` after that moment could lose data, because the segments before `oldest_use` are freed as soon
//! as the batch is synced. The index might by then include a purge from the next batch, so a segment could be freed
//! before that purge is on disk. If a crash lost the purge, the recovered log would need entries from the freed
//! segment.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::sync::Arc;

use bytes::Bytes;
use checked_locks::Published;
use tokio::time::Instant;

use super::index::{Index, Item, Location};
use super::record::{BATCH_HEADER_BYTES, Record};
use super::segment::SegmentFile;
use super::space::Space;
use super::{Done, Pinned};
use crate::stats::TimeCounts;

/// Records of committed positions, truncations and purges do not trigger a write. They stay queued until another record
/// triggers one, or until their total size exceeds this many bytes.
const LAZY_BYTES: usize = 64 * 1024;
/// The maximum capacity of a batch buffer that is kept for reuse.
const MAX_KEPT_BUFFER_BYTES: usize = 1024 * 1024;

/// A record in a batch. Once the batch is on disk, the index is updated with the record's new location.
pub(super) struct BatchedRecord {
    pub(super) replica: u64,
    pub(super) item: Item,
    /// The location that the index has for this record while the batch is not on disk yet.
    pub(super) from: Location,
    /// The offset in the body of the batch.
    pub(super) offset: u32,
    pub(super) length: u32,
}

/// Records that are written and synced together.
#[derive(Default)]
pub(super) struct Batch {
    pub(super) sequence: u64,
    /// Space reserved for the header, followed by the body.
    pub(super) bytes: Vec<u8>,
    pub(super) count: u32,
    pub(super) entries: u64,
    pub(super) batched: Vec<BatchedRecord>,
    pub(super) waiting: Vec<Done>,
    /// Whether a caller waits for the sync of this batch.
    pub(super) urgent: bool,
    /// Once this batch is synced, segments with smaller use numbers are no longer needed. Set when the batch is sealed.
    pub(super) oldest_use: u64,
    /// The cache gives each entry's payload a sequence number, called its *stamp*. This field is the first stamp after
    /// those of this batch. Once the batch is synced, all payloads with smaller stamps are on disk. Set when the batch
    /// is sealed.
    pub(super) stamp: u64,
    /// Whether this is the last batch, which records that the log was closed properly.
    pub(super) closes: bool,
}

impl Batch {
    fn new(sequence: u64, mut bytes: Vec<u8>) -> Self {
        bytes.clear();
        bytes.resize(BATCH_HEADER_BYTES, 0);
        Self { sequence, bytes, ..Self::default() }
    }

    pub(super) fn body_length(&self) -> usize {
        self.bytes.len() - BATCH_HEADER_BYTES
    }
}

/// The phases of an open log.
///
/// ```text
///   Open --close--> Closing --closed batch synced--> Closed
///     \-----------------\--failed write or sync--> Poisoned
/// ```
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum LogPhase {
    Open,
    Closing,
    Closed,
    Poisoned(String),
}

impl LogPhase {
    /// Returns the error for calls after the log was closed or has failed.
    pub(super) fn error(&self) -> io::Error {
        match self {
            LogPhase::Open | LogPhase::Closing | LogPhase::Closed => io::Error::other("the log is closed"),
            LogPhase::Poisoned(reason) => io::Error::other(format!("the log has failed: {reason}; restart the node")),
        }
    }
}

/// Whether the log is in memory or in files.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Backing {
    Memory,
    Files {
        /// The maximum size of a batch's body. A batch with a single record may be larger.
        batch_bytes: usize,
        /// The maximum size of a record. Longer records are refused.
        record_bytes: usize,
    },
}

/// The progress of the latest scrub (`scrub.rs`).
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Scrub {
    Requested,
    Running,
    Ended { failure: Option<String> },
}

pub(super) struct QueueState {
    pub(super) index: Index,
    pub(super) backing: Backing,
    pub(super) phase: LogPhase,
    /// The batches that are not written yet. The queue is never empty. The last batch accepts new records, and the
    /// others are sealed.
    pub(super) queue: VecDeque<Batch>,
    /// The files of the segments in use, for readers.
    pub(super) readers: BTreeMap<u64, Arc<SegmentFile>>,
    /// The use number of the segment that contains the last completely written batch. A batch that is still being
    /// written may already be in the next segment.
    pub(super) active_use: u64,
    /// The use number of the oldest needed segment, as computed when the last batch was sealed.
    pub(super) oldest_use: u64,
    pub(super) queued_bytes: usize,
    /// Whether the appender is waiting to be woken. While this is `false`, callers skip the system call that wakes it.
    pub(super) appender_waits: bool,
    /// Whether a delayed wake-up of the appender is scheduled. The delay lets more entries join the batch (`wake.rs`).
    pub(super) is_wake_pending: bool,
    /// The replica that has queued entries most recently (`wake.rs`).
    pub(super) last_replica: Option<u64>,
    pub(super) space: Space,
    /// When the appender began to work on its current batch; `None` between two batches.
    pub(super) writing_since: Option<Instant>,
    pub(super) counters: Counters,
    /// One channel per replica. It reports the total size of the replica's records that are still needed in the oldest
    /// segment.
    pub(super) pins: BTreeMap<u64, Published<Option<Pinned>>>,
    pub(super) scrub: Scrub,
    kept_buffer: Vec<u8>,
}

#[derive(Debug, Default, Clone, Copy)]
pub(super) struct Counters {
    pub(super) syncs: u64,
    pub(super) batches: u64,
    pub(super) records: u64,
    pub(super) entries: u64,
    pub(super) bytes: u64,
    pub(super) copied_bytes: u64,
    pub(super) spares: usize,
    /// How long batches took to be written and synced.
    pub(super) sync_times: TimeCounts,
}

impl QueueState {
    pub(super) fn new(index: Index, backing: Backing, next_sequence: u64, oldest_use: u64, active_use: u64) -> Self {
        Self {
            index,
            backing,
            phase: LogPhase::Open,
            queue: VecDeque::from([Batch::new(next_sequence, Vec::new())]),
            readers: BTreeMap::new(),
            active_use,
            oldest_use,
            queued_bytes: 0,
            appender_waits: false,
            is_wake_pending: false,
            last_replica: None,
            space: Space::default(),
            writing_since: None,
            counters: Counters::default(),
            pins: BTreeMap::new(),
            scrub: Scrub::Ended { failure: None },
            kept_buffer: Vec::new(),
        }
    }

    /// Returns an error if `record` is too long for this log.
    pub(super) fn check(&self, record: &Record<'_>) -> io::Result<()> {
        let bound = record.encoded_bound();
        match self.backing {
            Backing::Files { record_bytes, .. } if bound > record_bytes => {
                let message = format!("the log record needs up to {bound} bytes, but segments allow {record_bytes}");
                Err(io::Error::new(io::ErrorKind::InvalidInput, message))
            }
            _ => Ok(()),
        }
    }

    /// Queues a record that has passed [`QueueState::check`], and applies it to the index.
    pub(super) fn push(&mut self, replica: u64, record: &Record<'_>, payload: Option<Bytes>) {
        self.counters.records += 1;
        self.counters.entries += u64::from(matches!(record, Record::Entry { .. }));
        let Backing::Files { batch_bytes, .. } = self.backing else {
            return self.index.apply(replica, record, Location::Memory, payload);
        };
        let open = self.open();
        if open.count > 0 && open.body_length() + record.encoded_bound() > batch_bytes {
            self.seal();
        }
        let open = self.open();
        let before = open.body_length();
        let offset = u32::try_from(before).unwrap_or(u32::MAX); // a body is much smaller than 4 GiB
        let length = record.encode(replica, &mut open.bytes);
        open.count += 1;
        open.entries += u64::from(matches!(record, Record::Entry { .. }));
        let added = open.body_length() - before;
        let location = Location::Queued { batch: open.sequence, offset };
        if let Some(item) = Item::of(record) {
            open.batched.push(BatchedRecord { replica, item, from: location, offset, length });
        }
        self.queued_bytes += added;
        self.index.apply(replica, record, location, payload);
    }

    /// The batch to which records are added.
    pub(super) fn open(&mut self) -> &mut Batch {
        // The queue is never empty. `new` adds the first batch. Before `take` removes the only batch, it calls `seal`,
        // which adds a new one.
        let last = self.queue.len() - 1;
        &mut self.queue[last]
    }

    pub(super) fn seal(&mut self) {
        while self.oldest_use < self.active_use && self.index.live_in(self.oldest_use) == 0 {
            self.oldest_use += 1;
        }
        let (oldest_use, stamp) = (self.oldest_use, self.index.next_stamp());
        let kept_buffer = std::mem::take(&mut self.kept_buffer);
        let open = self.open();
        open.oldest_use = oldest_use;
        open.stamp = stamp;
        let next = Batch::new(open.sequence + 1, kept_buffer);
        self.queue.push_back(next);
    }

    pub(super) fn has_work(&self) -> bool {
        let open = self.queue.back().is_some_and(|open| open.urgent || open.body_length() > LAZY_BYTES);
        open || self.queue.len() > 1 || self.phase == LogPhase::Closing
    }

    /// Takes the next batch to write. When the log is closing, the last batch also gets a `Closed` record.
    pub(super) fn take(&mut self) -> Option<Batch> {
        if !self.has_work() {
            return None;
        }
        if self.queue.len() == 1 {
            if self.phase == LogPhase::Closing {
                self.push(0, &Record::Closed, None);
                self.open().closes = true;
            }
            self.seal();
        }
        let batch = self.queue.pop_front()?;
        self.queued_bytes -= batch.body_length();
        Some(batch)
    }

    pub(super) fn recycle(&mut self, buffer: Vec<u8>) {
        if buffer.capacity() <= MAX_KEPT_BUFFER_BYTES {
            self.kept_buffer = buffer;
        }
    }

    /// Removes and returns the callbacks of all queued batches. Call this when the batches will never be written.
    pub(super) fn take_waiting(&mut self) -> Vec<Done> {
        self.queue.iter_mut().flat_map(|batch| batch.waiting.drain(..)).collect()
    }
}
