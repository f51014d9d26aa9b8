//! The files of the log, which are called segments. A spare segment is *prepared* before it is needed, by filling the
//! whole file with zeros. So a later sync does not have to allocate blocks, and a full disk is noticed while there is
//! still room for records. Segments are freed in the order in which they were used, and their files are then reused.
//! Batches of records are written to the *active* segment. When it is full, the log *rolls* over to a spare. Each time
//! a file becomes the active segment, it gets the next *use number* (`use_number`).
//!
//! ```text
//!   nothing --create--> spare --roll--> active --roll--> used --free--> spare, or removed
//! ```

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, LazyLock};

use super::record::{FIRST_OFFSET, SEGMENT_HEADER_BYTES, Salt, SegmentHeader, UNUSED};
use crate::disk::{Disk, DiskFile, is_full, is_out_of_files};

/// The number of zero bytes in one write. It is small enough that such a write does not noticeably delay batches. Zeros
/// are written in two cases. First, they extend the active segment's file if that file is too short for the next batch.
/// Second, if a spare segment is not fully prepared yet, it gets more zeros after each batch.
const FILL_BYTES: u64 = 256 * 1024;
static ZEROS: LazyLock<Vec<u8>> = LazyLock::new(|| vec![0; FILL_BYTES as usize]);
/// A spare segment is synced each time this many zero bytes were written to it. Otherwise, the sync of the segment's
/// first batch would have to flush all the zeros, and would be slow.
const FILL_SYNC_BYTES: u64 = 4 * 1024 * 1024;
/// If the disk is too full to prepare a segment, the next attempt is made after this many batches.
const FULL_RETRY_BATCHES: u32 = 64;
/// The maximum number of preparation steps in one call of [`Segments::prepare_again`]. While the disk is too full to
/// prepare a spare, the log's writer thread calls that function in its idle time.
const FULL_RETRY_STEPS: u32 = 64;

/// One file of the log.
pub(crate) struct SegmentFile {
    pub(crate) path: PathBuf,
    pub(crate) file: Arc<dyn DiskFile>,
}

/// A segment that is in use.
pub(crate) struct Used {
    pub(crate) segment: Arc<SegmentFile>,
    /// The offset at which the segment's last batch ends.
    pub(crate) end: u64,
    /// The allocated length of the file: every byte before this offset was written at least once.
    pub(crate) filled: u64,
}

/// A segment that is empty or whose content is no longer needed. It can become the next active segment.
pub(crate) struct Spare {
    pub(crate) segment: Arc<SegmentFile>,
    pub(crate) filled: u64,
}

/// Why there is no room for a batch.
#[derive(Debug)]
pub(crate) enum SpaceError {
    /// The disk is full; nothing was changed.
    Full,
    /// No more files can be opened; nothing was changed.
    OutOfFiles,
    /// The disk failed.
    Failed(io::Error),
}

impl From<io::Error> for SpaceError {
    fn from(error: io::Error) -> Self {
        match error {
            error if is_full(&error) => Self::Full,
            error if is_out_of_files(&error) => Self::OutOfFiles,
            error => Self::Failed(error),
        }
    }
}

/// The location for a batch, as returned by [`Segments::reserve`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Slot {
    pub(crate) use_number: u64,
    pub(crate) offset: u64,
}

pub(crate) struct Segments {
    pub(crate) disk: Arc<dyn Disk>,
    pub(crate) dir: PathBuf,
    pub(crate) salt: Salt,
    pub(crate) segment_bytes: u64,
    /// How many spare segments to keep.
    pub(crate) reserve: usize,
    /// While this is set, one spare is enough (`space.rs`).
    pub(crate) is_lending: bool,
    /// The segments in use, keyed by their consecutive use numbers. The map is never empty, and its last segment is the
    /// active one.
    pub(crate) used: BTreeMap<u64, Used>,
    pub(crate) spares: Vec<Spare>,
    pub(crate) next_number: u32,
    pub(crate) syncs: u64,
    /// The number of batches until the next retry to prepare a segment; `None` if the disk was not full.
    pub(crate) full_retry_in: Option<u32>,
    /// The segments with lower use numbers are not reused (`scrub.rs`).
    pub(crate) retired_below: u64,
    /// The retired files that could not be removed.
    pub(crate) unremoved: Vec<PathBuf>,
}

impl Segments {
    pub(crate) fn active_use(&self) -> u64 {
        self.used.last_key_value().map_or(UNUSED, |(&use_number, _)| use_number)
    }

    /// Finds space for a batch of `length` bytes. If the batch does not fit into the active segment, rolls over to the
    /// next segment.
    pub(crate) fn reserve(&mut self, length: u64, sequence: u64) -> Result<Slot, SpaceError> {
        let use_number = self.active_use();
        if use_number < self.retired_below {
            match self.roll(length, sequence) {
                // A scrub can wait, but the batch should not.
                Err(SpaceError::Full | SpaceError::OutOfFiles) => {}
                rolled => return rolled,
            }
        }
        let limit = self.segment_bytes;
        if let Some(active) = self.used.get_mut(&use_number)
            && active.end + length <= limit
        {
            match fill(&active.segment, active.filled, active.end + length, limit) {
                // The active file cannot grow, but a spare already has the space.
                Err(SpaceError::Full) if self.spares.iter().any(|spare| spare.filled >= FIRST_OFFSET + length) => {}
                filled => {
                    active.filled = filled?;
                    return Ok(Slot { use_number, offset: active.end });
                }
            }
        }
        self.roll(length, sequence)
    }

    /// Writes a batch at its reserved location, and syncs it.
    pub(crate) fn write(&mut self, slot: Slot, batch: &[u8]) -> io::Result<()> {
        let Some(active) = self.used.get_mut(&slot.use_number) else {
            return Err(io::Error::other("the batch's segment is not in use"));
        };
        active.segment.file.write_at(batch, slot.offset)?;
        self.syncs += 1;
        active.segment.file.sync()?;
        active.end = slot.offset + batch.len() as u64;
        Ok(())
    }

    /// Makes a spare the active segment. Its header is synced before anything else is written to it.
    fn roll(&mut self, length: u64, sequence: u64) -> Result<Slot, SpaceError> {
        let use_number = self.active_use() + 1;
        let fullest = (0..self.spares.len()).rev().max_by_key(|&at| self.spares[at].filled);
        let at = match fullest {
            Some(at) => at,
            None => {
                let spare = self.create()?;
                self.spares.push(spare);
                self.spares.len() - 1
            }
        };
        // The header's `oldest_use` names the oldest segment that must be read at startup. Do not take it from the
        // batch that is about to be written. That batch may make old segments obsolete, but if a crash loses it, they
        // are still needed.
        let oldest_use = self.used.first_key_value().map_or(use_number, |(&first, _)| first);
        let header = SegmentHeader { salt: self.salt, use_number, first_sequence: sequence, oldest_use };
        let spare = &mut self.spares[at];
        spare.filled = fill(&spare.segment, spare.filled, FIRST_OFFSET + length, self.segment_bytes)?;
        // This overwrites existing bytes, so it works on a full disk, too. Treat any error as fatal: a retry might pick
        // another spare, and then two files would have the same use number.
        spare.segment.file.write_at(&header.encode(), 0).map_err(SpaceError::Failed)?;
        self.syncs += 1;
        spare.segment.file.sync().map_err(SpaceError::Failed)?;
        let Spare { segment, filled } = self.spares.remove(at);
        self.used.insert(use_number, Used { segment, end: FIRST_OFFSET, filled });
        Ok(Slot { use_number, offset: FIRST_OFFSET })
    }

    /// Frees the segments before `oldest_use`, and returns their use numbers. Each batch stores an `oldest_use`, which
    /// identifies the oldest segment that is still needed. Pass only the `oldest_use` of a batch that is already
    /// synced.
    pub(crate) fn free(&mut self, oldest_use: u64) -> Vec<u64> {
        let mut freed = Vec::new();
        while let Some(first) = self.used.first_entry()
            && *first.key() < oldest_use
        {
            let (use_number, used) = first.remove_entry();
            freed.push(use_number);
            if use_number < self.retired_below {
                self.remove_retired(&used.segment);
            } else {
                self.spares.push(Spare { segment: used.segment, filled: used.filled });
            }
        }
        if !freed.is_empty() {
            self.remove_extra_spares();
        }
        freed
    }

    pub(crate) fn set_lending(&mut self, is_lending: bool) {
        if std::mem::replace(&mut self.is_lending, is_lending) != is_lending {
            self.remove_extra_spares();
        }
    }

    fn remove_extra_spares(&mut self) {
        while self.spares.len() > self.wanted_spares() {
            let Some(at) = (0..self.spares.len()).min_by_key(|&at| self.spares[at].filled) else {
                break;
            };
            let spare = self.spares.remove(at);
            if let Err(error) = self.disk.remove(&spare.segment.path) {
                tracing::warn!(path = %spare.segment.path.display(), %error, "cannot remove a spare segment");
                self.spares.push(spare);
                break;
            }
        }
    }

    /// Removes the spares, and makes the next batch go to a new file.
    pub(crate) fn retire(&mut self) {
        self.retired_below = self.active_use() + 1;
        std::mem::take(&mut self.spares).iter().for_each(|spare| self.remove_retired(&spare.segment));
    }

    fn remove_retired(&mut self, segment: &SegmentFile) {
        if self.disk.remove(&segment.path).is_err() {
            self.unremoved.push(segment.path.clone());
        }
    }

    /// Whether no retired segment is in use, and new spares are ready for a full disk.
    pub(crate) fn has_replaced_retired(&self) -> bool {
        self.used.range(..self.retired_below).next().is_none() && self.ready() >= self.wanted_spares()
    }

    /// Retries the failed removals, and makes all removals durable.
    pub(crate) fn confirm_removals(&mut self) -> io::Result<()> {
        while let Some(path) = self.unremoved.last() {
            match self.disk.remove(path) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
                _ => self.unremoved.pop(),
            };
        }
        self.disk.sync_dir(&self.dir)
    }

    /// Continues to prepare the spare segments. Call this after each batch, with the batch's size as `written`. If the
    /// spares are not ready yet, writes at least `written` zero bytes. This way, preparation keeps up even with large
    /// batches. If the disk is full, [`Segments::is_full`] returns `true` until all spares are ready.
    pub(crate) fn prepare(&mut self, written: u64) -> io::Result<()> {
        for _ in 0..=written / FILL_BYTES {
            self.prepare_once()?;
            if self.full_retry_in.is_some() || self.ready() >= self.wanted_spares() {
                break;
            }
        }
        Ok(())
    }

    fn prepare_once(&mut self) -> io::Result<()> {
        if let Some(batches) = &mut self.full_retry_in {
            *batches = batches.saturating_sub(1);
            if *batches > 0 {
                return Ok(());
            }
        }
        match self.prepare_step() {
            // If the disk is marked as full, keep the mark until all spares are ready. Otherwise the node would flap
            // between accepting and refusing commands.
            Ok(()) if self.full_retry_in.is_some() && self.ready() < self.wanted_spares() => {
                self.full_retry_in = Some(0)
            }
            Ok(()) => self.full_retry_in = None,
            Err(SpaceError::Full) => self.full_retry_in = Some(FULL_RETRY_BATCHES),
            // Running out of file descriptors does not mean that the disk is full. So do not mark the disk as full. If
            // it is already marked as full, postpone the next retry.
            Err(SpaceError::OutOfFiles) => self.full_retry_in = self.full_retry_in.map(|_| FULL_RETRY_BATCHES),
            Err(SpaceError::Failed(error)) => return Err(error),
        }
        Ok(())
    }

    /// Retries preparing the spare segments after the disk was full. Takes at most [`FULL_RETRY_STEPS`] steps.
    pub(crate) fn prepare_again(&mut self) -> io::Result<()> {
        for _ in 0..FULL_RETRY_STEPS {
            if self.full_retry_in.is_none() {
                return Ok(());
            }
            self.full_retry_in = Some(0);
            self.prepare_once()?;
            if self.full_retry_in.is_some_and(|batches| batches > 0) {
                return Ok(());
            }
        }
        Ok(())
    }

    fn wanted_spares(&self) -> usize {
        if self.is_lending { 1 } else { self.reserve }
    }

    fn ready(&self) -> usize {
        self.spares.iter().filter(|spare| spare.filled >= self.segment_bytes).count()
    }

    fn prepare_step(&mut self) -> Result<(), SpaceError> {
        let limit = self.segment_bytes;
        if let Some(spare) = self.spares.iter_mut().find(|spare| spare.filled < limit) {
            let before = spare.filled / FILL_SYNC_BYTES;
            spare.filled = fill(&spare.segment, spare.filled, (spare.filled + 1).min(limit), limit)?;
            if spare.filled / FILL_SYNC_BYTES > before || spare.filled >= limit {
                self.syncs += 1;
                spare.segment.file.sync().map_err(SpaceError::Failed)?;
            }
        } else if self.spares.len() < self.wanted_spares() {
            // Create a spare only if the disk has room for the whole file. If there is less free space, leave it for
            // snapshots and for the file that stores the node's identity.
            if self.disk.available_bytes(&self.dir)? < limit {
                return Err(SpaceError::Full);
            }
            let spare = self.create()?;
            self.spares.push(spare);
        }
        Ok(())
    }

    /// Whether the disk is marked as full. The mark is set when preparing a spare runs out of space, and it stays set
    /// until all spares are ready.
    pub(crate) fn is_full(&self) -> bool {
        self.full_retry_in.is_some() && self.ready() < self.wanted_spares()
    }

    /// While the disk is marked as full, returns how many bytes can still be written.
    pub(crate) fn room_bytes(&self) -> Option<u64> {
        let (_, active) = self.used.last_key_value().filter(|_| self.is_full())?;
        let limit = self.segment_bytes;
        // If a whole spare seems to fit, the number is misleading: a disk quota has refused the writes.
        let free = self.disk.available_bytes(&self.dir).ok().filter(|free| *free < limit).unwrap_or(0);
        let in_active = (active.filled + free - free % FILL_BYTES).min(limit).saturating_sub(active.end);
        let in_spares = self.spares.iter().map(|spare| spare.filled.min(limit).saturating_sub(FIRST_OFFSET));
        Some(in_active + in_spares.sum::<u64>())
    }

    fn create(&mut self) -> Result<Spare, SpaceError> {
        let path = segment_path(&self.dir, self.next_number);
        self.next_number += 1;
        let file = self.disk.create(&path)?;
        let header = SegmentHeader { salt: self.salt, use_number: UNUSED, first_sequence: 0, oldest_use: 0 };
        let written = file.write_at(&header.encode(), 0).and_then(|()| self.disk.sync_dir(&self.dir));
        if let Err(error) = written {
            // The file is not in use, so it does no harm if it cannot be removed.
            let _ = self.disk.remove(&path);
            return Err(error.into());
        }
        let segment = Arc::new(SegmentFile { path, file });
        Ok(Spare { segment, filled: SEGMENT_HEADER_BYTES as u64 })
    }
}

/// Writes zeros from the offset `filled` to the offset `needed`. The end is rounded up to a multiple of [`FILL_BYTES`],
/// but not beyond `limit`. Returns the new allocated length, which is `filled` if the file is already long enough.
fn fill(segment: &SegmentFile, filled: u64, needed: u64, limit: u64) -> Result<u64, SpaceError> {
    let mut filled = filled;
    if filled >= needed {
        return Ok(filled);
    }
    let end = needed.next_multiple_of(FILL_BYTES).min(limit).max(needed);
    while filled < end {
        let length = (end - filled).min(FILL_BYTES);
        segment.file.write_at(&ZEROS[..length as usize], filled)?;
        filled += length;
    }
    Ok(filled)
}

const NAME_PREFIX: &str = "segment-";

pub(crate) fn segment_path(dir: &Path, number: u32) -> PathBuf {
    dir.join(format!("{NAME_PREFIX}{number:06}"))
}

/// Returns the number in the name of a segment's file; `None` for other files.
pub(crate) fn segment_number(name: &str) -> Option<u32> {
    let digits = name.strip_prefix(NAME_PREFIX)?;
    (digits.len() >= 6 && digits.bytes().all(|byte| byte.is_ascii_digit())).then(|| digits.parse().ok())?
}
