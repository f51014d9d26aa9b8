//! Tests corrupted files. A torn (partly written) batch at the end of the log is dropped. After any other damage,
//! opening the log fails with an error that names the file and the offset.

use super::record::{BATCH_HEADER_BYTES, change_version};
use super::*;

/// Creates a log with one replica, and writes `count` batches of one entry each. Does not close the log. Returns the
/// start offset of each of these batches.
fn written(disk: &FaultyDisk, count: u64) -> Vec<u64> {
    let (wal, mut appender) = open(disk);
    wal.create(replica(1), no_callback());
    step_all(&mut appender);
    let mut starts = Vec::new();
    for index in 0..count {
        starts.push(end(&wal));
        wal.append(1, vec![entry(1, index, &[index as u8; 100])], no_callback());
        step_all(&mut appender);
    }
    starts
}

/// Returns the offset at which the next batch starts. Assumes that all batches are in one segment (file of the log).
fn end(wal: &Wal) -> u64 {
    FIRST_OFFSET + wal.stats().bytes
}

/// Asserts that opening the log fails because of damage, and returns the file and the offset of the damage.
fn refused(disk: &FaultyDisk) -> (PathBuf, u64) {
    match try_open(disk).err() {
        Some(WalError::Damage { file, offset, .. }) => (file, offset),
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_torn_last_batch_is_dropped_and_stays_dropped() {
    let disk = FaultyDisk::default();
    let starts = written(&disk, 5);
    let last = starts[4];
    for bytes in [0, 20, BATCH_HEADER_BYTES as u64, 100] {
        let disk = disk.reopen();
        disk.change(&segment(1), |content| content[(last + bytes) as usize..].fill(0));
        let (wal, mut appender) = open(&disk);
        assert_eq!(entries(&wal, 1).len(), 4, "{bytes} bytes left");
        wal.append(1, vec![entry(2, 4, b"another")], no_callback());
        step_all(&mut appender);
        let (wal, _appender) = open(&disk.reopen());
        assert_eq!(entries(&wal, 1)[4], entry(2, 4, b"another"));
    }
}

#[test]
fn a_dropped_batch_does_not_come_back_when_its_bytes_do() {
    let disk = FaultyDisk::default();
    let starts = written(&disk, 5);
    let whole = disk.content(&segment(1));
    let last = starts[4] as usize;
    disk.change(&segment(1), |content| content[last + 60] ^= 1);
    let (wal, _appender) = open(&disk);
    assert_eq!(entries(&wal, 1).len(), 4);
    // Repair the body of the dropped batch. The batch must stay dropped, because opening the log has overwritten the
    // batch's header.
    disk.change(&segment(1), |content| content[last + 48..].copy_from_slice(&whole[last + 48..]));
    assert_eq!(entries(&open(&disk.reopen()).0, 1).len(), 4);
}

#[test]
fn a_flipped_bit_before_the_last_batch_is_damage() {
    let disk = FaultyDisk::default();
    let starts = written(&disk, 5);
    let end = disk.content(&segment(1)).len() as u64;
    for (at, &start) in starts.iter().enumerate() {
        for offset in [start, start + 9, start + 17, start + 44, start + 60, start + 130] {
            let disk = disk.reopen();
            disk.flip_bit(&segment(1), offset);
            if at < 4 {
                assert_eq!(refused(&disk), (segment(1), start), "bit at {offset}");
            } else {
                assert_eq!(entries(&open(&disk).0, 1).len(), 4, "bit at {offset} of {end}");
            }
        }
    }
}

#[test]
fn after_a_clean_stop_damage_of_the_last_entry_is_seen() {
    let disk = FaultyDisk::default();
    let starts = written(&disk, 3);
    let (wal, appender) = open(&disk);
    close(wal, appender);
    disk.flip_bit(&segment(1), starts[2] + 70);
    assert_eq!(refused(&disk), (segment(1), starts[2]));
}

/// Creates a log with several segments.
fn long(disk: &FaultyDisk) {
    let (wal, mut appender) = open(disk);
    wal.create(replica(1), no_callback());
    for index in 0..80 {
        wal.append(1, vec![entry(1, index, &[index as u8; 500])], no_callback());
        step_all(&mut appender);
    }
    assert!(wal.stats().segments >= 3);
}

#[test]
fn damage_of_any_byte_of_a_header_is_seen() {
    let disk = FaultyDisk::default();
    long(&disk);
    let healthy = contents(&open(&disk.reopen()).0);
    let segments = disk.list(Path::new(DIR)).unwrap();
    for name in segments {
        for offset in [0, 8, 20, 33, 41, 49, 61] {
            let disk = disk.reopen();
            let path = Path::new(DIR).join(&name);
            disk.flip_bit(&path, offset);
            match try_open(&disk) {
                // If the log opens, the damaged segment must have been a spare.
                Ok((wal, _appender)) => assert_eq!(contents(&wal), healthy, "{name} at {offset}"),
                Err(WalError::Damage { .. } | WalError::Version { .. }) => {}
                Err(other) => panic!("{name} at {offset}: {other}"),
            }
        }
    }
}

#[test]
fn damage_in_an_older_segment_names_it() {
    let disk = FaultyDisk::default();
    long(&disk);
    disk.flip_bit(&segment(1), FIRST_OFFSET + 5000);
    let (file, offset) = refused(&disk);
    assert_eq!(file, segment(1));
    assert!((FIRST_OFFSET + 4000..=FIRST_OFFSET + 5000).contains(&offset), "{offset}");
}

#[test]
fn a_missing_segment_is_damage() {
    let disk = FaultyDisk::default();
    long(&disk);
    for number in 1..3 {
        let disk = disk.reopen();
        disk.remove(&segment(number)).unwrap();
        refused(&disk);
    }
}

#[test]
fn a_log_with_only_spare_segments_is_damaged_and_not_new() {
    let disk = FaultyDisk::default();
    written(&disk, 1);
    disk.remove(&segment(1)).unwrap();
    assert!(!disk.list(Path::new(DIR)).unwrap().is_empty());
    refused(&disk);
}

#[test]
fn the_only_segment_without_its_header_is_damage() {
    let disk = FaultyDisk::default();
    written(&disk, 1);
    for number in 2..5 {
        let _ = disk.remove(&segment(number));
    }
    disk.change(&segment(1), |content| content[..512].fill(0));
    assert_eq!(refused(&disk), (segment(1), 0));
}

#[test]
fn a_segment_of_another_log_is_foreign() {
    let disk = FaultyDisk::default();
    long(&disk);
    let other = FaultyDisk::default();
    let config = config().with_salt(*b"another log here");
    drop(Wal::open(Arc::new(other.clone()), Path::new(DIR), config).unwrap());
    let content = other.content(&segment(1));
    disk.create(&segment(99)).unwrap().write_at(&content, 0).unwrap();
    assert!(matches!(try_open(&disk), Err(WalError::Foreign { file }) if file == segment(99)));
}

#[test]
fn a_newer_format_is_refused_with_an_error_that_names_the_file() {
    let disk = FaultyDisk::default();
    written(&disk, 1);
    disk.change(&segment(1), |content| content[8] = 9);
    let error = try_open(&disk).err().unwrap();
    assert!(matches!(error, WalError::Version { found: 9, supported: 1, .. }));
    assert!(error.to_string().contains("segment-000001 has log format 9"), "{error}");
}

#[test]
fn a_batch_of_a_newer_format_is_not_dropped_as_torn() {
    for at in [4, 2, 0] {
        let disk = FaultyDisk::default();
        let offset = written(&disk, 5)[at];
        let change = |content: &mut Vec<u8>, salt| {
            let header = &mut content[offset as usize..][..BATCH_HEADER_BYTES];
            change_version(header, 9, salt, 1, offset);
        };
        let damaged = disk.reopen();
        damaged.change(&segment(1), |content| change(content, b"a wrong checksum"));
        match try_open(&damaged) {
            Ok((wal, _)) => assert!(at == 4 && entries(&wal, 1).len() == 4, "only the last batch may count as torn"),
            Err(error) => assert!(at < 4 && matches!(error, WalError::Damage { .. }), "{error}"),
        }
        disk.change(&segment(1), |content| change(content, &SALT));
        let error = try_open(&disk).err().unwrap();
        assert!(
            matches!(&error, WalError::Version { file, offset: found_at, found: 9, supported: 1 }
                if *file == segment(1) && *found_at == offset),
            "{error}"
        );
        // The failed attempt to open the log must have changed nothing, so that a newer program would find all entries.
        // To check this, restore the original version number and open the log.
        disk.change(&segment(1), |content| {
            change_version(&mut content[offset as usize..][..BATCH_HEADER_BYTES], 1, &SALT, 1, offset);
        });
        assert_eq!(entries(&open(&disk).0, 1).len(), 5);
    }
}

#[test]
fn a_read_of_a_damaged_entry_is_an_error() {
    let disk = FaultyDisk::default();
    let (wal, mut appender) = open(&disk);
    wal.create(replica(1), no_callback());
    for index in 0..40 {
        wal.append(1, vec![entry(1, index, &[index as u8; 100])], no_callback());
        step_all(&mut appender);
    }
    disk.flip_bit(&segment(1), FIRST_OFFSET + 200);
    let error = wal.read(1, 0..40, usize::MAX).unwrap_err();
    assert_eq!(error.kind(), io::ErrorKind::InvalidData);
    assert!(error.to_string().contains("entry 0 of replica 0000000000000001 is not at byte"), "{error}");
}

#[test]
fn a_payload_is_never_mistaken_for_a_batch() {
    let disk = FaultyDisk::default();
    written(&disk, 5);
    let content = disk.content(&segment(1));
    // Use the bytes of valid batches as the payload of the last entry, and then damage that entry. Recovery must not
    // mistake these bytes for later batches.
    let copied = content[FIRST_OFFSET as usize..FIRST_OFFSET as usize + 1000].to_vec();
    let (wal, mut appender) = open(&disk);
    wal.append(1, vec![entry(1, 5, &copied)], no_callback());
    step_all(&mut appender);
    let content = disk.content(&segment(1));
    let end = content.iter().rposition(|&byte| byte != 0).unwrap();
    disk.flip_bit(&segment(1), end as u64 - 8);
    assert_eq!(entries(&open(&disk).0, 1).len(), 5);
}

/// Returns `all` without the last entry of replica 1. A torn write may lose that entry.
fn without_last(all: &LogContents) -> LogContents {
    let mut before = all.clone();
    let (_, state, entries) = before.0.get_mut(&1).unwrap();
    entries.pop();
    state.last = entries.last().map(|entry| position(entry.term, entry.index)).or(state.last_purged);
    before
}

#[test]
#[ignore = "long"]
fn a_flipped_bit_gives_damage_a_torn_tail_or_nothing_and_never_other_content() {
    flip_bits(7, 101);
}

#[test]
#[ignore = "long"]
fn a_bit_flipped_anywhere_gives_damage_a_torn_tail_or_nothing_and_never_other_content() {
    flip_bits(3, 61);
}

/// Flips one bit at a time, and opens the log after each flip. Every byte of each segment's header is tested. In the
/// batches, the tested bytes are `step_of_first` apart for the first 700 bytes, and `step_of_rest` apart after that.
fn flip_bits(step_of_first: usize, step_of_rest: usize) {
    let not_closed = FaultyDisk::default();
    long(&not_closed);
    let closed = not_closed.reopen();
    let (wal, appender) = open(&closed);
    close(wal, appender);
    for (disk, is_closed) in [(not_closed, false), (closed, true)] {
        let healthy = contents(&open(&disk.reopen()).0);
        let torn = without_last(&healthy);
        let mut counts = [0; 3];
        for name in disk.list(Path::new(DIR)).unwrap() {
            let path = Path::new(DIR).join(&name);
            let length = disk.content(&path).len() as u64;
            let first = (FIRST_OFFSET..FIRST_OFFSET + 700).step_by(step_of_first);
            let places = (0..64).chain(first).chain((FIRST_OFFSET + 700..length).step_by(step_of_rest));
            for offset in places.filter(|&offset| offset < length) {
                let disk = disk.reopen();
                disk.change(&path, |content| content[offset as usize] ^= 1 << (offset % 8));
                match try_open(&disk) {
                    Err(WalError::Damage { file, offset: at, .. }) => {
                        // Without its header, a segment counts as missing. The error then names the next segment.
                        let is_near = file == path && at <= offset || offset < 64;
                        assert!(is_near, "byte {offset} of {name}: reported byte {at} of {}", file.display());
                        counts[0] += 1;
                    }
                    Err(WalError::Version { file, .. } | WalError::Foreign { file }) => {
                        // The flipped bit must be in the version or the salt. The salt is a random value that all
                        // segments of a log share. If two salts differ, the log cannot know which is correct, so the
                        // error may name any file.
                        assert!((8..12).contains(&offset) && file == path || (16..32).contains(&offset), "{offset}");
                        counts[0] += 1;
                    }
                    Err(other) => panic!("byte {offset} of {name}: {other}"),
                    Ok((wal, _appender)) => {
                        let found = contents(&wal);
                        let is_torn = found == torn && !is_closed;
                        assert!(found == healthy || is_torn, "byte {offset} of {name} changed the log's content");
                        counts[if is_torn { 1 } else { 2 }] += 1;
                    }
                }
            }
        }
        let [refused, torn, unharmed] = counts;
        assert!(refused > 100 && (torn > 0) != is_closed && unharmed > 100, "{counts:?}");
    }
}

#[test]
fn a_salvage_reports_unreadable_sectors_that_no_later_batch_reveals() {
    let disk = FaultyDisk::default();
    written(&disk, 1);
    let read = |unreadable: std::ops::Range<u64>| {
        disk.set_unreadable(&segment(1), unreadable);
        let log = LogRemains::read(&disk, Path::new(DIR)).unwrap();
        (log.has_gaps, log.entry(1, 0).is_some())
    };
    assert_eq!(read(0..0), (false, true));
    assert_eq!(read(2 * FIRST_OFFSET..MIN_SEGMENT_BYTES), (true, true), "the sectors after the last batch");
    assert_eq!(read(FIRST_OFFSET..MIN_SEGMENT_BYTES), (true, false), "all batches");
    assert_eq!(read(0..MIN_SEGMENT_BYTES), (true, false), "the header, too");
}
