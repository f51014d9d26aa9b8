//! Checks the files of a log that is being written.

use std::io;

use crate::disk::{Disk, DiskFile};
use crate::storage::wal::Wal;
use crate::storage::wal::record::{BATCH_HEADER_BYTES, BatchHeader, FIRST_OFFSET, SEGMENT_HEADER_BYTES, SegmentHeader};

/// The next segment to check. A check goes backwards, because a segment's header says where the previous one ends.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Unchecked {
    use_number: u64,
    /// The sequence number after the segment's last synced batch.
    end: u64,
}

impl Wal {
    /// Begins a check of all batches that are synced now.
    pub(crate) fn begin_check(&self) -> io::Result<Unchecked> {
        let state = self.state_lock();
        let queued = state.queue.front().map_or(0, |batch| batch.sequence);
        // The appender may still be writing the batch that it has taken last.
        let end = queued.saturating_sub(state.writing_since.is_some().into());
        let newest = Unchecked { use_number: state.active_use, end };
        drop(state);
        self.check_open().map(|()| newest)
    }

    /// Checks a segment. Returns the previous segment and the number of checked bytes, or `None` if the log no longer
    /// needs this segment. This blocks.
    pub(crate) fn check_segment(&self, disk: &dyn Disk, at: Unchecked) -> io::Result<Option<(Unchecked, u64)>> {
        let needed = || {
            let state = self.state_lock();
            let segment = state.readers.get(&at.use_number).filter(|_| at.use_number >= state.oldest_use)?;
            Some((segment.path.clone(), at.use_number == state.active_use))
        };
        let Some((path, is_active)) = needed() else { return Ok(None) };
        // The log's own handle would hide that the file was deleted.
        let checked = disk.open_to_read(&path).and_then(|file| {
            // Writes to the active segment would have to wait for its dropped pages.
            if !is_active {
                file.drop_cache();
            }
            check_batches(&*file, at)
        });
        match checked {
            Ok(previous) => Ok(Some(previous)),
            // The file was reused or removed during the check.
            Err(_) if needed().is_none() => Ok(None),
            Err(error) if crate::disk::is_transient(&error) => Err(error),
            Err(error) => Err(io::Error::new(error.kind(), format!("{}: {error}", path.display()))),
        }
    }
}

fn check_batches(file: &dyn DiskFile, Unchecked { use_number, end }: Unchecked) -> io::Result<(Unchecked, u64)> {
    let damaged = |offset| io::Error::new(io::ErrorKind::InvalidData, format!("a checksum is wrong at byte {offset}"));
    let mut header = [0; SEGMENT_HEADER_BYTES];
    file.read_at(&mut header, 0)?;
    let SegmentHeader { salt, first_sequence, .. } = SegmentHeader::decode(&header).map_err(|_| damaged(0))?;
    let (mut offset, mut header, mut body) = (FIRST_OFFSET, [0; BATCH_HEADER_BYTES], Vec::new());
    for _ in first_sequence..end {
        file.read_at(&mut header, offset)?;
        let batch = BatchHeader::decode(&header, &salt, use_number, offset).ok_or_else(|| damaged(offset))?;
        body.resize(batch.body_length as usize, 0);
        file.read_at(&mut body, offset + BATCH_HEADER_BYTES as u64)?;
        if !batch.matches(&body, &salt, offset) {
            return Err(damaged(offset));
        }
        offset += (BATCH_HEADER_BYTES + body.len()) as u64;
    }
    Ok((Unchecked { use_number: use_number - 1, end: first_sequence }, offset))
}
