//! Reads a snapshot for a salvage. It corrects one flipped bit in each frame, and accepts a damaged table.

use std::path::Path;

use crc32c::crc32c_append;

use super::file::Source;
use super::format::{CHECKSUM_BYTES, HEADER_BYTES, START_BYTES};
use super::{Content, SnapshotError, rows};
use crate::disk::{Disk, RealDisk};
use crate::storage::wal::SnapshotPointer;
use crate::storage::{correction, tables};
use crate::value::erased_value::ValueFactory;

/// Reads a snapshot in the data directory `dir`. Adds a line to `damage` for each damage that it can pass over.
pub(crate) fn read_remains(
    dir: &Path,
    pointer: &SnapshotPointer,
    factory: &ValueFactory,
    damage: &mut Vec<String>,
) -> Result<Content, SnapshotError> {
    let mut bytes = pointer.inline.clone();
    if !pointer.file.is_empty() {
        let path = dir.join("snapshots").join(&pointer.file);
        let (mut content, _) = correction::read_around_errors(&*RealDisk.open_to_read(&path)?)?;
        let corrected = |bit: usize| format!("{}, byte {}: a flipped bit was corrected", path.display(), bit / 8);
        damage.extend(correct(&mut content).into_iter().map(corrected));
        bytes = content.into();
    }
    let open = |name: &str| tables::SalvagedBase::open(&dir.join(tables::FOLDER).join(name), damage);
    Content::read(&Source::Inline(bytes), factory, |frames| rows::read_salvaged(frames, open))
}

/// Corrects the frames up to the first one with larger damage. Returns the corrected bits.
fn correct(bytes: &mut [u8]) -> Vec<usize> {
    let (mut bits, mut at, mut checksum) = (Vec::new(), 0, 0);
    while at < bytes.len() {
        // The first checksum covers the start of the file, too.
        let (rest, body) = (&mut bytes[at..], if at == 0 { START_BYTES + HEADER_BYTES } else { HEADER_BYTES });
        // Returns where the frame's checksum is, and its difference from the right one.
        let check = |rest: &[u8]| {
            let end = body.checked_add(u32::from_le_bytes(*rest.get(..body)?.last_chunk()?) as usize)?;
            Some((end, u32::from_le_bytes(*rest.get(end..)?.first_chunk()?) ^ crc32c_append(checksum, &rest[..end])))
        };
        let is_valid = |rest: &[u8]| check(rest).is_some_and(|(_, difference)| difference == 0);
        if !is_valid(rest) {
            let bit = correction::by_trial(rest, body, is_valid).or_else(|| match check(rest)? {
                (end, difference) if difference.is_power_of_two() => {
                    Some(8 * end + difference.ilog2() as usize).inspect(|bit| correction::flip(rest, *bit))
                }
                (end, difference) => correction::by_crc(&mut rest[..end], difference),
            });
            bits.extend(bit.map(|bit| 8 * at + bit));
        }
        let Some((end, 0)) = check(rest) else { break };
        (at, checksum) = (at + end + CHECKSUM_BYTES, crc32c_append(checksum, &rest[..end]));
    }
    bits
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::snapshot::format::{FrameWriter, Kind};

    #[test]
    fn each_flipped_bit_of_a_snapshot_is_corrected() {
        let mut frames = FrameWriter::begin(Vec::new(), 7).unwrap();
        frames.piece(Kind::Head, b"head").unwrap();
        frames.piece(Kind::Value, &[5; 70]).unwrap();
        let whole = frames.end().unwrap();
        for bit in 0..8 * whole.len() {
            let mut bytes = whole.clone();
            correction::flip(&mut bytes, bit);
            assert_eq!(correct(&mut bytes), [bit]);
            assert_eq!(bytes, whole);
        }
    }
}
