//! Writes the queued batches to the log's files (*segments*). Each [`Appender::step`] takes one batch. If the oldest
//! segment must be freed (*reclaimed*), the step copies *live* records (those that are still needed) from that segment
//! into the batch. The step then writes and syncs the batch, updates the records' locations in the index, and calls the
//! batch's callbacks. Usually a dedicated thread runs the steps, but a test may run them itself.

use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::WalShared;
use super::index::{Item, Location};
use super::queue::{Batch, BatchedRecord, LogPhase, QueueState, Scrub};
use super::record::{self, BATCH_HEADER_BYTES, BatchHeader, FIRST_OFFSET, UNUSED};
use super::segment::{Segments, Slot, SpaceError};
use super::space::Purpose;
use crate::stats;

/// The log may grow to this many segments before it starts to copy records out of the oldest segment. In a smaller log,
/// copying would not be worth its cost. Only on a full disk may the copying start earlier.
const MIN_ALLOWED_SEGMENTS: u64 = 4;
/// While a segment is being reclaimed, each step reads at least this many bytes from it, or all remaining bytes if
/// there are fewer. The step copies the live records among these bytes.
const MIN_RECLAIM_BYTES: usize = 256 * 1024;
/// For large batches, a step reads more than `MIN_RECLAIM_BYTES`: it reads `RECLAIM_FACTOR * (size of the new batch)`
/// bytes from the segment that is being reclaimed. So the oldest segment is emptied faster than new segments are
/// filled, even if every record in it is live and must be copied. This limits the size of the log: see
/// [`QueueState::oldest`].
const RECLAIM_FACTOR: usize = 4;
/// Live records *pin* the oldest segment: they prevent it from being freed. The log notifies a replica that has more
/// than `min(PINNING_BYTES, segment capacity / PINNING_SHARE)` live bytes in that segment. The replica can then take a
/// snapshot and purge its records, so that the log does not have to copy them.
const PINNING_BYTES: u64 = 1024 * 1024;
const PINNING_SHARE: u64 = 16;
/// The interval between retries while the disk is full.
pub(super) const FULL_RETRY: Duration = Duration::from_millis(100);
/// While space is scarce, the replicas that pin the oldest segment are notified this often.
const PINNING_REMINDER: Duration = Duration::from_secs(2);

const DISK_IS_FULL: &str = "the disk is full";

/// The result of one step.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum AppendStep {
    /// A batch was written.
    Wrote,
    /// There was nothing to write.
    Idle,
    /// The disk is full, or the process has too many open files. The batch is kept for a retry.
    Full,
    /// The log was closed or has failed.
    Stopped,
}

pub(crate) struct Appender {
    shared: Arc<WalShared>,
    segments: Segments,
    /// The size of the largest batch body that fits into an empty segment.
    capacity: u64,
    /// A batch that was taken from the queue, but could not be written yet, because the disk was full or too many files
    /// were open.
    delayed: Option<Batch>,
    /// Why the batch in `delayed` cannot be written. The reason is logged only when it changes.
    waits_for: Option<&'static str>,
    /// The position in the oldest segment up to which the live records were copied.
    reclaimed: Slot,
    /// The last segment for which `notify_pinning` has notified the replicas. It notifies them only once per segment.
    notified: u64,
    /// When the replicas were last notified again, because space is scarce.
    reminded_at: Option<tokio::time::Instant>,
    /// The total numbers of entries and syncs at the last update of the metrics.
    measured: (u64, u64),
}

/// Records of the oldest segment that may be live.
#[derive(Default)]
struct Candidates {
    bytes: Vec<u8>,
    records: Vec<Candidate>,
    /// The offset in the segment at which reading stopped. The next step normally continues here. If a live candidate
    /// does not fit into the new batch, the next step goes back to that candidate's `batch_offset` instead.
    next: u64,
}

struct Candidate {
    replica: u64,
    item: Item,
    location: Location,
    /// The position of the record in `Candidates::bytes`.
    start: usize,
    length: u32,
    /// The offset of the record's batch in the segment.
    batch_offset: u64,
}

impl QueueState {
    /// Returns the oldest segment with live records, and the number of segments by which the log exceeds its allowed
    /// size. The number is negative if the log may still grow.
    ///
    /// The log's size is counted from that oldest segment to the newest. The allowed size depends on `live`, the number
    /// of segments that all live bytes would fill. It is normally `max(MIN_ALLOWED_SEGMENTS, 2 * live + 2)`, but only
    /// `live + 2` on a full disk.
    fn oldest(&self, capacity: u64) -> Option<(u64, i64)> {
        let oldest = (self.oldest_use..self.active_use).find(|&at| self.index.live_in(at) > 0)?;
        let used = self.active_use - oldest + 1;
        let live = self.index.live_bytes().div_ceil(capacity);
        let allowed = if self.space.is_short() { live + 2 } else { MIN_ALLOWED_SEGMENTS.max(2 * live + 2) };
        Some((oldest, used as i64 - allowed as i64))
    }

    /// Whether the log has room for the copies of a segment's live records.
    fn can_reclaim(&self, use_number: u64) -> bool {
        self.space.allows(Purpose::Reclaiming, self.index.live_in(use_number))
    }

    /// Notifies the replicas that have a lot of live data in the oldest segment. This happens when the log has reached
    /// its allowed size. If the log then grows by one more segment, it must copy that data. Notifications are sent only
    /// once per segment.
    fn notify_pinning(&mut self, capacity: u64, notified: &mut u64) {
        let is_due = |&(oldest, excess): &(u64, i64)| (excess >= 0 || self.space.is_scarce()) && oldest > *notified;
        let Some((oldest, _)) = self.oldest(capacity).filter(is_due) else {
            return;
        };
        *notified = oldest;
        for (replica, pinned) in self.index.pinning(oldest, PINNING_BYTES.min(capacity / PINNING_SHARE)) {
            if let Some(notified) = self.pins.get(&replica) {
                notified.send_replace(Some(pinned));
            }
        }
        self.pins.retain(|_, pinned| !pinned.is_closed());
    }
}

impl Appender {
    pub(super) fn new(shared: Arc<WalShared>, segments: Segments, capacity: u64) -> Self {
        let reclaimed = Slot { use_number: 0, offset: 0 };
        Self {
            shared,
            segments,
            capacity,
            delayed: None,
            waits_for: None,
            reclaimed,
            notified: UNUSED,
            reminded_at: None,
            measured: (0, 0),
        }
    }

    /// Writes batches until the log is closed or has failed.
    pub(super) fn run(mut self) {
        let _ended = PoisonOnExit(self.shared.clone());
        loop {
            match self.step() {
                AppendStep::Wrote => {}
                AppendStep::Idle => {
                    if let AppendStep::Stopped = self.wait() {
                        return;
                    }
                }
                AppendStep::Full => std::thread::sleep(FULL_RETRY),
                AppendStep::Stopped => return,
            }
        }
    }

    /// Waits for work. While the disk is full, this function also periodically retries preallocating segments, so that
    /// the node accepts commands again once the disk has room.
    fn wait(&mut self) -> AppendStep {
        let shared = self.shared.clone();
        let mut state = shared.state.lock();
        while !state.has_work() && state.phase == LogPhase::Open {
            state.appender_waits = true;
            if !state.space.is_scarce() {
                shared.work.wait(&mut state);
                continue;
            }
            shared.work.wait_for(&mut state, FULL_RETRY);
            drop(state);
            if let AppendStep::Stopped = self.retry_full_disk() {
                return AppendStep::Stopped;
            }
            state = shared.state.lock();
        }
        state.appender_waits = false;
        AppendStep::Idle
    }

    /// Retries preallocating segments, if the last attempt failed because the disk was full.
    pub(crate) fn retry_full_disk(&mut self) -> AppendStep {
        if let Err(error) = self.segments.prepare_again() {
            return self.fail(&format!("a segment cannot be prepared: {error}"), Vec::new());
        }
        self.manage_space();
        AppendStep::Idle
    }

    /// Publishes the log's room. While space is scarce, also makes the log shrink, even if no caller writes.
    fn manage_space(&mut self) {
        let now = tokio::time::Instant::now();
        let is_lending = self.shared.state.lock().space.check_loan(now);
        self.segments.set_lending(is_lending);
        let room = if self.waits_for == Some(DISK_IS_FULL) { Some(0) } else { self.segments.room_bytes() };
        let mut state = self.shared.state.lock();
        state.space.set_room(room, self.segments.segment_bytes);
        if !state.space.is_scarce() {
            return;
        }
        if self.reminded_at.is_none_or(|at| now >= at + PINNING_REMINDER) {
            (self.reminded_at, self.notified) = (Some(now), UNUSED);
        }
        state.notify_pinning(self.capacity, &mut self.notified);
        let first = self.segments.used.keys().next().filter(|first| **first < state.active_use);
        if first.is_some_and(|&first| self.is_sparse(&state, first) && state.can_reclaim(first)) {
            state.open().urgent = true;
        }
    }

    /// Returns the segment whose live records must be copied, so that it can be freed.
    fn segment_to_reclaim(&self, state: &QueueState) -> Option<u64> {
        let (oldest, excess) = state.oldest(self.capacity)?;
        let is_worthwhile = state.space.is_scarce() && self.is_sparse(state, oldest);
        let is_due = excess > 0 || oldest < self.segments.retired_below || is_worthwhile;
        (is_due && state.can_reclaim(oldest)).then_some(oldest)
    }

    /// Whether at most a quarter of a segment's content is live.
    fn is_sparse(&self, state: &QueueState, use_number: u64) -> bool {
        let content = self.segments.used.get(&use_number).map_or(0, |used| used.end.saturating_sub(FIRST_OFFSET));
        state.index.live_in(use_number) <= content / 4
    }

    /// Writes one batch, if there is one.
    pub(crate) fn step(&mut self) -> AppendStep {
        self.shared.state.lock().writing_since.get_or_insert_with(tokio::time::Instant::now);
        let step = self.write_next();
        if step != AppendStep::Full {
            self.shared.state.lock().writing_since = None;
        }
        step
    }

    fn write_next(&mut self) -> AppendStep {
        let batch = match self.delayed.take() {
            Some(batch) => batch,
            None => match self.take() {
                Ok(Some(batch)) => batch,
                Ok(None) if self.shared.state.lock().phase == LogPhase::Open => return AppendStep::Idle,
                Ok(None) => return AppendStep::Stopped,
                Err(reason) => return self.fail(&reason, Vec::new()),
            },
        };
        let length = batch.bytes.len() as u64;
        let slot = match self.segments.reserve(length, batch.sequence) {
            Ok(slot) => slot,
            Err(SpaceError::Full) => return self.delay(batch, true),
            Err(SpaceError::OutOfFiles) => return self.delay(batch, false),
            Err(SpaceError::Failed(error)) => {
                return self.fail(&format!("a segment cannot be prepared: {error}"), batch.waiting);
            }
        };
        self.write(batch, slot)
    }

    fn write(&mut self, mut batch: Batch, slot: Slot) -> AppendStep {
        let header = BatchHeader {
            use_number: slot.use_number,
            sequence: batch.sequence,
            oldest_use: batch.oldest_use,
            count: batch.count,
            body_length: 0,
            body_crc: 0,
        };
        header.seal(&mut batch.bytes, &self.segments.salt, slot.offset);
        let started = Instant::now();
        if let Err(error) = self.segments.write(slot, &batch.bytes) {
            let reason = format!("a batch cannot be written to segment {}: {error}", slot.use_number);
            return self.fail(&reason, batch.waiting);
        }
        let took = started.elapsed();
        metrics::histogram!(stats::LOG_SYNC_SECONDS).record(took.as_secs_f64());
        let length = batch.bytes.len() as u64;
        self.waits_for = None;
        let is_scarce = self.finish(batch, slot, took);
        if let Err(error) = self.segments.prepare(length) {
            return self.fail(&format!("a segment cannot be prepared: {error}"), Vec::new());
        }
        if is_scarce || self.segments.is_full() {
            self.manage_space();
        }
        AppendStep::Wrote
    }

    /// Updates the shared state after a batch was synced, and calls the batch's callbacks. Returns whether space is
    /// scarce.
    fn finish(&mut self, mut batch: Batch, slot: Slot, took: Duration) -> bool {
        let freed = self.segments.free(batch.oldest_use);
        let room = self.segments.room_bytes();
        let active = self.segments.used.get(&slot.use_number).map(|used| used.segment.clone());
        let mut state = self.shared.state.lock();
        let length = batch.bytes.len() as u64;
        let body_offset = slot.offset + BATCH_HEADER_BYTES as u64;
        for batched in &batch.batched {
            // The cast is lossless, because offsets in a segment fit into 32 bits.
            let offset = body_offset as u32 + batched.offset;
            let to = Location::Written { use_number: slot.use_number, offset, length: batched.length };
            state.index.relocate(batched.replica, batched.item, batched.from, to);
        }
        state.index.allow_eviction(batch.stamp);
        freed.iter().for_each(|freed| {
            state.readers.remove(freed);
        });
        if let Some(active) = active {
            state.readers.insert(slot.use_number, active);
        }
        state.active_use = slot.use_number;
        state.space.set_room(room, self.segments.segment_bytes);
        let is_scarce = state.space.is_scarce();
        state.counters.batches += 1;
        state.counters.sync_times[stats::time_bucket(took)] += 1;
        state.counters.bytes += batch.bytes.len() as u64;
        state.counters.syncs = self.segments.syncs;
        let entries = state.counters.entries;
        state.counters.spares = self.segments.spares.len();
        state.recycle(std::mem::take(&mut batch.bytes));
        if batch.closes {
            state.phase = LogPhase::Closed;
        }
        let is_scrubbing = !matches!(state.scrub, Scrub::Ended { .. }) && !batch.closes;
        drop(state);
        self.measure(length, entries);
        self.shared.room.notify_waiters();
        batch.waiting.into_iter().for_each(|done| done(Ok(())));
        if is_scrubbing {
            self.continue_scrub();
        }
        is_scarce
    }

    fn continue_scrub(&mut self) {
        let before = std::mem::replace(&mut self.shared.state.lock().scrub, Scrub::Running);
        if before == Scrub::Requested {
            self.segments.retire();
        } else if self.segments.has_replaced_retired() {
            let failure = self.segments.confirm_removals().err().map(|error| error.to_string());
            let mut state = self.shared.state.lock();
            // A new scrub may have been requested meanwhile.
            if state.scrub == Scrub::Running {
                state.scrub = Scrub::Ended { failure };
            }
        }
    }

    /// Updates the metrics after a batch of `bytes` bytes. `entries` is the total number of entries so far. The metrics
    /// count the entries and syncs that were added since the previous batch.
    fn measure(&mut self, bytes: u64, entries: u64) {
        let (entries_before, syncs_before) = std::mem::replace(&mut self.measured, (entries, self.segments.syncs));
        metrics::counter!(stats::LOG_BYTES).increment(bytes);
        metrics::counter!(stats::LOG_ENTRIES).increment(entries - entries_before);
        metrics::counter!(stats::LOG_SYNCS).increment(self.segments.syncs - syncs_before);
        metrics::gauge!(stats::LOG_SEGMENTS).set(self.segments.used.len() as f64);
    }

    /// Keeps a batch for a later step, because the disk is full or the process has too many open files. It is too late
    /// to fail the batch's writes, because its records are already in the index, where readers can see them.
    fn delay(&mut self, batch: Batch, is_full: bool) -> AppendStep {
        let reason = if is_full { DISK_IS_FULL } else { "the process has too many open files" };
        let mut state = self.shared.state.lock();
        if self.waits_for != Some(reason) {
            tracing::error!(dir = %self.segments.dir.display(), reason, "log writes are waiting");
        }
        self.waits_for = Some(reason);
        if is_full {
            state.space.set_room(Some(0), self.segments.segment_bytes);
        }
        let closing = state.phase != LogPhase::Open;
        drop(state);
        if closing {
            return self.fail(reason, batch.waiting);
        }
        self.delayed = Some(batch);
        AppendStep::Full
    }

    fn fail(&self, reason: &str, waiting: Vec<super::Done>) -> AppendStep {
        tracing::error!(reason, dir = %self.segments.dir.display(), "log failed");
        self.shared.poison(reason, waiting);
        AppendStep::Stopped
    }

    /// Takes the next batch. If the oldest segment must be freed, adds copies of its live records to the batch.
    fn take(&mut self) -> Result<Option<Batch>, String> {
        let segment_to_reclaim = {
            let mut state = self.shared.state.lock();
            if matches!(state.phase, LogPhase::Closed | LogPhase::Poisoned(_)) || !state.has_work() {
                return Ok(None);
            }
            state.notify_pinning(self.capacity, &mut self.notified);
            let queued = state.queue.front().map_or(0, Batch::body_length);
            let budget = MIN_RECLAIM_BYTES.max(RECLAIM_FACTOR * queued);
            self.segment_to_reclaim(&state).map(|use_number| (use_number, budget))
        };
        let candidates = match segment_to_reclaim {
            Some((use_number, budget)) => self.candidates(use_number, budget)?,
            None => Candidates::default(),
        };
        let shared = self.shared.clone();
        let mut state = shared.state.lock();
        let Some(mut batch) = state.take() else {
            return Ok(None);
        };
        if !batch.closes {
            self.copy(&mut state, &mut batch, candidates);
        }
        Ok(Some(batch))
    }

    /// Reads about `budget` more bytes of the oldest segment, in whole batches, and returns the records of these
    /// batches.
    fn candidates(&mut self, use_number: u64, budget: usize) -> Result<Candidates, String> {
        let Some(used) = self.segments.used.get(&use_number) else {
            return Ok(Candidates::default());
        };
        if self.reclaimed.use_number != use_number || self.reclaimed.offset >= used.end {
            self.reclaimed = Slot { use_number, offset: FIRST_OFFSET };
        }
        let mut candidates = Candidates { next: self.reclaimed.offset, ..Candidates::default() };
        while candidates.next < used.end && candidates.next - self.reclaimed.offset < budget as u64 {
            let offset = candidates.next;
            candidates.read_batch(&self.segments, use_number, offset).map_err(|error| {
                format!("cannot read {} at byte {offset} to copy its records: {error}", used.segment.path.display())
            })?;
        }
        Ok(candidates)
    }

    /// Copies the live candidates into `batch`. A candidate is live if the index still points to the location from
    /// which it was read. The index is updated as soon as a record is queued. So a candidate stops being live even if
    /// the record that replaces it is not on disk yet.
    fn copy(&mut self, state: &mut QueueState, batch: &mut Batch, candidates: Candidates) {
        let mut next = candidates.next;
        for candidate in candidates.records {
            if state.index.location(candidate.replica, candidate.item) != Some(candidate.location) {
                continue;
            }
            let length = record::padded(candidate.length as usize);
            if (batch.body_length() + length) as u64 > self.capacity {
                next = candidate.batch_offset;
                break;
            }
            let offset = batch.body_length() as u32; // at most `capacity`
            batch.bytes.extend_from_slice(&candidates.bytes[candidate.start..candidate.start + length]);
            batch.count += 1;
            batch.batched.push(BatchedRecord {
                replica: candidate.replica,
                item: candidate.item,
                from: candidate.location,
                offset,
                length: candidate.length,
            });
            state.counters.copied_bytes += length as u64;
        }
        if next > 0 {
            self.reclaimed.offset = next;
        }
    }
}

impl Candidates {
    fn read_batch(&mut self, segments: &Segments, use_number: u64, offset: u64) -> io::Result<()> {
        let damaged = || io::Error::new(io::ErrorKind::InvalidData, "the batch is damaged");
        let used = segments.used.get(&use_number).ok_or_else(damaged)?;
        let mut header = [0; BATCH_HEADER_BYTES];
        used.segment.file.read_at(&mut header, offset)?;
        let header = BatchHeader::decode(&header, &segments.salt, use_number, offset).ok_or_else(damaged)?;
        let body_offset = offset + BATCH_HEADER_BYTES as u64;
        let start = self.bytes.len();
        self.bytes.resize(start + header.body_length as usize, 0);
        let body = &mut self.bytes[start..];
        used.segment.file.read_at(body, body_offset)?;
        if !header.matches(body, &segments.salt, offset) {
            return Err(damaged());
        }
        for found in record::records(body) {
            let found = found.map_err(|_| damaged())?;
            let Some(item) = Item::of(&found.record) else {
                continue;
            };
            // The cast is lossless, because offsets in a segment fit into 32 bits.
            let location =
                Location::Written { use_number, offset: body_offset as u32 + found.offset, length: found.length };
            self.records.push(Candidate {
                replica: found.replica,
                item,
                location,
                start: start + found.offset as usize,
                length: found.length,
                batch_offset: offset,
            });
        }
        self.next = body_offset + u64::from(header.body_length);
        Ok(())
    }
}

/// Poisons the log if the appender's thread ends unexpectedly, so that no caller waits forever.
struct PoisonOnExit(Arc<WalShared>);

impl Drop for PoisonOnExit {
    fn drop(&mut self) {
        let phase = self.0.state.lock().phase.clone();
        if matches!(phase, LogPhase::Open | LogPhase::Closing) {
            self.0.poison("the appender's thread has ended", Vec::new());
        }
    }
}
