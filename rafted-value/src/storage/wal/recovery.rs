//! Opens the directory of a log, and recovers the records that were synced. The log may end with a partly written
//! batch. Such a batch was never acknowledged, so it is dropped. Any other invalid data counts as damage, and prevents
//! the node from starting.
//!
//! The log consists of files (*segments*), which are reused. Each time a file is used, it gets a new, higher *use
//! number* in its header. These numbers give the order of the segments in the log. Recovery has three steps:
//!
//! 1. `segment_survey` reads the header of every segment.
//! 2. `replay` reads the batches of the newest segment. The last batch names the oldest segment that is still needed.
//!    `replay` then reads all segments in order, beginning with that oldest one. It stops at the first batch that is
//!    invalid or out of sequence. A crash can leave only the last batch incomplete, because a batch is written only
//!    after the previous one was synced. So if another batch follows the bad one, the log is damaged. `replay` detects
//!    this in two ways: it finds a valid batch header later in the same segment, or the next segment begins with a
//!    higher sequence number than expected.
//! 3. `rewrite_tail` makes the end of the log durable before the log is used. The last valid batch may be only in the
//!    page cache, and not on the disk. So `rewrite_tail` writes the batch again at the same offset, writes zeros where
//!    the next batch header would be, and syncs. After that, a crash can neither remove the last valid batch nor bring
//!    back a dropped batch.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use super::index::Index;
use super::record::{BATCH_HEADER_BYTES, FIRST_OFFSET, SEGMENT_HEADER_BYTES, SegmentHeader, UNUSED};
use super::replay::{LastBatch, Replay, replay};
use super::segment::{SegmentFile, Segments, Spare, Used, segment_path};
use super::segment_survey::{UsedSegment, failed, survey};
use super::{WalConfig, WalError};
use crate::disk::Disk;

/// A recovered or newly created log.
pub(super) struct RecoveredLog {
    pub(super) index: Index,
    pub(super) segments: Segments,
    pub(super) next_sequence: u64,
    pub(super) oldest_use: u64,
}

pub(super) fn recover(disk: Arc<dyn Disk>, dir: &Path, config: &WalConfig) -> Result<RecoveredLog, WalError> {
    disk.create_dir_all(dir).map_err(failed("create", dir))?;
    disk.overwrite_in_place(dir);
    if let Some(parent) = dir.parent().filter(|parent| !parent.as_os_str().is_empty()) {
        disk.sync_dir(parent).map_err(failed("sync", parent))?;
    }
    let found = survey(&*disk, dir)?;
    let spare = |segment, filled| Spare { segment: Arc::new(segment), filled };
    let mut segments = Segments {
        disk,
        dir: dir.to_owned(),
        salt: found.salt.or(config.salt).unwrap_or_else(crate::runtime::random),
        segment_bytes: config.segment_bytes,
        reserve: config.reserve_segments,
        is_lending: false,
        used: BTreeMap::new(),
        spares: found.spares.into_iter().map(|found| spare(found.segment, found.length)).collect(),
        next_number: found.next_number,
        syncs: 0,
        full_retry_in: None,
        retired_below: UNUSED,
        unremoved: Vec::new(),
    };
    let Some((_, newest)) = found.used.last_key_value() else {
        return create(segments, config);
    };
    let largest = found.used.values().map(|used| used.length).max().unwrap_or(0);
    let threads = config.recovery_threads(largest);
    let replay = replay(&segments.salt, &found.used, newest, config.cache_bytes, threads)?;
    let Replay { index, oldest_use, next_sequence, extents, last } = replay;
    for (use_number, UsedSegment { segment, length, .. }) in found.used {
        match extents.get(&use_number) {
            Some(extent) => {
                let used = Used { segment: Arc::new(segment), end: extent.end as u64, filled: length };
                segments.used.insert(use_number, used);
            }
            None => segments.spares.push(spare(segment, length)),
        }
    }
    rewrite_tail(&mut segments, last)?;
    Ok(RecoveredLog { index, segments, next_sequence, oldest_use })
}

/// Creates a new log.
fn create(mut segments: Segments, config: &WalConfig) -> Result<RecoveredLog, WalError> {
    let dir = segments.dir.clone();
    let use_number = UNUSED + 1;
    let spare = match segments.spares.pop() {
        Some(spare) => spare,
        None => {
            let path = segment_path(&dir, segments.next_number);
            segments.next_number += 1;
            let file = segments.disk.create(&path).map_err(failed("create", &path))?;
            Spare { segment: Arc::new(SegmentFile { path, file }), filled: 0 }
        }
    };
    let header = SegmentHeader { salt: segments.salt, use_number, first_sequence: 1, oldest_use: use_number }.encode();
    let file = &spare.segment.file;
    let written = file.write_at(&header, 0).and_then(|()| file.sync());
    written.map_err(failed("write", &spare.segment.path))?;
    segments.disk.sync_dir(&dir).map_err(failed("sync", &dir))?;
    let filled = spare.filled.max(header.len() as u64);
    segments.used.insert(use_number, Used { segment: spare.segment, end: FIRST_OFFSET, filled });
    Ok(RecoveredLog { index: Index::new(config.cache_bytes), segments, next_sequence: 1, oldest_use: use_number })
}

/// Makes the end of the log durable, without changing the valid batches.
fn rewrite_tail(segments: &mut Segments, last: Option<LastBatch>) -> Result<(), WalError> {
    if let Some(last) = last {
        rewrite_at(segments, last.use_number, last.offset, last.bytes)?;
    }
    let newest = segments.active_use();
    if let Some(active) = segments.used.get(&newest)
        && active.end == FIRST_OFFSET
    {
        let path = active.segment.path.clone();
        let mut header = vec![0; SEGMENT_HEADER_BYTES];
        active.segment.file.read_at(&mut header, 0).map_err(failed("read", &path))?;
        rewrite_at(segments, newest, 0, header)?;
        rewrite_at(segments, newest, FIRST_OFFSET, Vec::new())?;
    }
    let dir = segments.dir.clone();
    segments.disk.sync_dir(&dir).map_err(failed("sync", &dir))
}

/// Rewrites `bytes`, which the file already contains at `offset`, and syncs the file. Also writes zeros where the next
/// batch header would be, but stops at the end of the file. So the file does not grow, and this works even on a full
/// disk.
fn rewrite_at(segments: &mut Segments, use_number: u64, offset: u64, mut bytes: Vec<u8>) -> Result<(), WalError> {
    let Some(used) = segments.used.get(&use_number) else {
        return Ok(());
    };
    let end = offset + bytes.len() as u64;
    let zeros = (BATCH_HEADER_BYTES as u64).min(used.filled.saturating_sub(end));
    bytes.resize(bytes.len() + zeros as usize, 0);
    let file = &used.segment.file;
    let written = file.write_at(&bytes, offset).and_then(|()| file.sync());
    written.map_err(failed("write", &used.segment.path))?;
    segments.syncs += 1;
    Ok(())
}
