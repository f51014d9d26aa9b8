//! Reads damaged logs (`damage.rs`). A part is the header of a segment, the header of a batch, or a record. The files
//! are kept without the unused bytes after their header, so that each edit hits data.
#![allow(clippy::unwrap_used, reason = "a panic reports a failure to the fuzzer")]

use std::path::Path;
use std::sync::{Arc, LazyLock};

use bytes::{Buf, Bytes};

use super::appender::AppendStep;
use super::inspect::LogView;
use super::record::{
    BATCH_HEADER_BYTES, BATCH_MAGIC, BatchHeader, FIRST_OFFSET, RECORD_HEADER_BYTES, SEGMENT_HEADER_BYTES,
    SEGMENT_MAGIC, Salt, SegmentHeader, padded, record_crc,
};
use super::remains::LogRemains;
use super::scan::scan;
use super::segment::segment_path;
use super::{Done, LogEntry, ReplicaLogState, ReplicaRecord, SnapshotPointer, VoteRecord, Wal, WalConfig};
use crate::damage::{self, Parts};
use crate::disk::Disk;
use crate::disk::faulty::FaultyDisk;
use crate::raft_types::decode_payload;
use crate::status::LogPosition;

const DIR: &str = "/wal";
const UNUSED_BYTES: usize = FIRST_OFFSET as usize - SEGMENT_HEADER_BYTES;

type Contents = Vec<(ReplicaRecord, ReplicaLogState, Vec<LogEntry>)>;

/// The parts of a log with several segments and all kinds of records, and its contents after each batch.
static SAMPLE: LazyLock<(Parts, Vec<Contents>)> = LazyLock::new(|| {
    let disk = FaultyDisk::default();
    let (wal, mut appender) = Wal::open_stepped(Arc::new(disk.clone()), Path::new(DIR), config()).unwrap();
    let (done, at) = (|| -> Done { Box::new(Result::unwrap) }, |index| LogPosition { term: 1, index });
    let entry = |index| LogEntry { term: 1, index, payload: Bytes::from_static(b"\x01command") };
    let (meta, inline) = (Bytes::from_static(b"meta"), Bytes::from_static(b"inline"));
    let mut history = vec![Contents::new()];
    let mut sync = || {
        while appender.step() == AppendStep::Wrote {}
        history.push(contents(&wal));
    };
    for replica in 1..=2 {
        wal.create(ReplicaRecord { replica, group: "g".into(), incarnation: 1, detail: meta.clone() }, done());
        wal.save_vote(replica, VoteRecord { term: 1, voted_for: 2, committed: true }, done());
        sync();
        wal.append_with(super::Wake::Now, replica, (0..4).map(entry).collect(), done());
        sync();
    }
    wal.append_with(super::Wake::Now, 1, (3..6).map(entry).collect(), done());
    sync();
    wal.save_committed(1, at(4));
    wal.save_snapshot(1, SnapshotPointer { position: Some(at(2)), meta, file: "f".into(), inline }, done());
    wal.purge(1, at(1));
    sync();
    wal.remove(2, done());
    sync();
    wal.close();
    sync();
    let mut parts = Parts::new();
    for (_, file) in disk.files() {
        let header = SegmentHeader::decode(&file).unwrap();
        parts.push(file[..SEGMENT_HEADER_BYTES].to_vec());
        scan(&file, &header.salt, &header, |at, found| {
            let at = at as usize;
            parts.extend((found.offset == 0).then(|| file[at - BATCH_HEADER_BYTES..at].to_vec()));
            parts.push(file[at..at + found.length as usize].to_vec());
        });
    }
    (parts, history)
});

fn config() -> WalConfig {
    let mut config = WalConfig::default();
    (config.segment_bytes, config.salt, config.recovery_threads) = (FIRST_OFFSET + 1024, Some([7; 16]), Some(1));
    config
}

fn contents(wal: &Wal) -> Contents {
    let of_replica = |record: ReplicaRecord| {
        let id = record.replica;
        (record, wal.state(id).unwrap(), wal.read(id, 0..u64::MAX, usize::MAX).unwrap())
    };
    wal.replicas().into_iter().map(of_replica).collect()
}

/// Corrects all checksums and lengths, and the number of records in each batch.
fn seal(parts: &[Vec<u8>]) -> Parts {
    let is_segment = |part: &[u8]| part.len() == SEGMENT_HEADER_BYTES && part.starts_with(&SEGMENT_MAGIC);
    let is_batch = |part: &[u8]| part.len() == BATCH_HEADER_BYTES && part.starts_with(&BATCH_MAGIC);
    let mut files = Parts::new();
    for segment in parts.chunk_by(|_, next| !is_segment(next)).filter(|parts| is_segment(&parts[0])) {
        let mut file = segment[0][..SEGMENT_HEADER_BYTES - 4].to_vec();
        file.extend(crc32c::crc32c(&file).to_le_bytes());
        let salt: Salt = *file[16..].first_chunk().unwrap();
        for batch in segment[1..].chunk_by(|_, next| !is_batch(next)).filter(|parts| is_batch(&parts[0])) {
            let (start, count) = (file.len(), batch.len() as u32 - 1);
            file.extend(&batch[0]);
            for mut record in batch[1..].iter().cloned() {
                record.resize(record.len().max(RECORD_HEADER_BYTES), 0);
                let length = (record.len() - RECORD_HEADER_BYTES) as u32;
                record[..4].copy_from_slice(&length.to_le_bytes());
                let crc = record_crc(&record);
                record[4..8].copy_from_slice(&crc.to_le_bytes());
                record.resize(padded(record.len()), 0);
                file.extend(record);
            }
            let [use_number, sequence, oldest_use] = [8, 16, 24].map(|at| (&batch[0][at..]).get_u64_le());
            let header = BatchHeader { use_number, sequence, oldest_use, count, body_length: 0, body_crc: 0 };
            header.seal(&mut file[start..], &salt, (start + UNUSED_BYTES) as u64);
        }
        files.push(file);
    }
    files
}

/// Returns the contents with which a node starts, or `None` if it refuses the log.
fn read(files: Parts) -> Option<Contents> {
    let (disk, dir) = (FaultyDisk::default(), Path::new(DIR));
    disk.create_dir_all(dir).unwrap();
    for (number, bytes) in (1..).zip(files) {
        let file = disk.create(&segment_path(dir, number)).unwrap();
        let (header, batches) = bytes.split_at(bytes.len().min(SEGMENT_HEADER_BYTES));
        file.write_at(header, 0).and_then(|()| file.write_at(batches, FIRST_OFFSET)).unwrap();
    }
    if let Ok(remains) = LogRemains::read(&disk, dir) {
        for ReplicaRecord { replica, .. } in remains.replicas() {
            remains.state(replica).last.and_then(|last| remains.entry(replica, last.index));
        }
    }
    let is_intact = LogView::read(&disk, dir).is_ok_and(|view| {
        let _ = (view.segments(), view.end(), view.replicas());
        view.damage().is_none()
    });
    let open = || Wal::open_stepped(Arc::new(disk.clone()), dir, config()).ok().map(|(wal, _)| contents(&wal));
    let found = open();
    assert_eq!(is_intact, found.is_some(), "an inspection reports damage exactly if a node refuses the log");
    assert_eq!(open(), found, "a second start finds the same contents");
    for (_, state, entries) in found.iter().flatten() {
        assert_eq!(state.last.map(|last| last.index), entries.last().map(|last| last.index).or(purged(state)));
        entries.iter().for_each(|entry| drop(decode_payload(entry.payload.clone())));
    }
    found
}

fn purged(state: &ReplicaLogState) -> Option<u64> {
    state.last_purged.map(|position| position.index)
}

/// Salvages, inspects and opens a log that `script` has damaged.
///
/// # Panics
/// If a reader panics, the readers disagree, or a log opens but cannot return all its entries.
pub fn log(script: &[u8]) {
    read(damage::apply(script, &SAMPLE.0, seal));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_damaged_log_is_refused_or_loses_only_its_end_unless_its_checksums_are_correct() {
        let ((parts, history), mut changed) = (&*SAMPLE, 0);
        assert!(parts.iter().filter(|part| part.starts_with(&BATCH_MAGIC)).count() > 7);
        assert_eq!(read(seal(parts)).as_ref(), history.last());
        for script in damage::scripts(1_000) {
            let is_invented = read(damage::apply(&script, parts, seal)).is_some_and(|found| !history.contains(&found));
            assert!(!is_invented || damage::is_sealed(&script), "{script:?}");
            changed += usize::from(is_invented);
        }
        assert!(changed > 10, "only {changed} scripts got past the checksums");
    }

    /// Sets each aligned number of the wanted parts to the highest value, one at a time.
    fn read_with_highest_numbers(is_wanted: impl Fn(&[u8]) -> bool) {
        for (number, part) in SAMPLE.0.iter().enumerate().filter(|(_, part)| is_wanted(part)) {
            for at in (8..=part.len() - 8).step_by(8) {
                let mut parts = SAMPLE.0.clone();
                parts[number][at..at + 8].fill(0xff);
                read(seal(&parts));
                // A file without a header makes the readers look for the next use number.
                read([seal(&parts), vec![Vec::new()]].concat());
            }
        }
    }

    #[test]
    fn no_number_in_the_header_of_a_segment_overflows() {
        read_with_highest_numbers(|part| part.starts_with(&SEGMENT_MAGIC));
    }

    #[test]
    fn no_number_in_the_header_of_a_batch_overflows() {
        read_with_highest_numbers(|part| part.starts_with(&BATCH_MAGIC));
    }

    #[test]
    fn no_number_in_a_record_overflows() {
        read_with_highest_numbers(|part| !part.starts_with(&SEGMENT_MAGIC) && !part.starts_with(&BATCH_MAGIC));
    }
}
