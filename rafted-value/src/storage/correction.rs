//! Reads damaged files for a salvage, and finds a single flipped bit by its checksum.

use std::io;

use crate::disk::DiskFile;

/// After a read error, a file is read in parts of this size.
const SECTOR_BYTES: usize = 4096;
/// The polynomial of CRC32C, with its lowest power in the highest bit.
const POLYNOMIAL: u32 = 0x82F6_3B78;

/// Reads a whole file. Sectors that the disk cannot read become zeros. Also returns whether there were any.
pub(super) fn read_around_errors(file: &dyn DiskFile) -> io::Result<(Vec<u8>, bool)> {
    let mut has_bad_sectors = false;
    let mut bytes = vec![0; usize::try_from(file.len()?).map_err(io::Error::other)?];
    if file.read_at(&mut bytes, 0).is_err() {
        for (sector, offset) in bytes.chunks_mut(SECTOR_BYTES).zip((0..).step_by(SECTOR_BYTES)) {
            if file.read_at(sector, offset).is_err() {
                sector.fill(0);
                has_bad_sectors = true;
            }
        }
    }
    Ok((bytes, has_bad_sectors))
}

pub(super) fn flip(bytes: &mut [u8], bit: usize) {
    bytes[bit / 8] ^= 1 << (bit % 8);
}

/// Tries each bit of the first `length` bytes, and keeps the first change that makes the bytes valid.
pub(super) fn by_trial(bytes: &mut [u8], length: usize, is_valid: impl Fn(&[u8]) -> bool) -> Option<usize> {
    (0..8 * length.min(bytes.len())).find(|&bit| {
        flip(bytes, bit);
        let is_found = is_valid(bytes);
        if !is_found {
            flip(bytes, bit);
        }
        is_found
    })
}

/// Flips the bit that changes the CRC32C of `bytes` by `difference`, if there is one. That change depends only on the
/// bit's distance from the end. Two flipped bits never look like one. Larger damage does with a probability of
/// `bytes.len() / 2^29`.
pub(super) fn by_crc(bytes: &mut [u8], difference: u32) -> Option<usize> {
    let mut change = 1_u32;
    let bit = (0..8 * bytes.len()).rev().find(|_| {
        change = (change >> 1) ^ ((change & 1) * POLYNOMIAL);
        change == difference
    })?;
    flip(bytes, bit);
    Some(bit)
}

#[cfg(test)]
mod tests {
    use crc32c::crc32c;

    use super::*;

    #[test]
    fn a_checksum_finds_each_single_bit_and_no_pair() {
        let whole: Vec<u8> = (0..100).collect();
        for bit in 0..800 {
            let mut bytes = whole.clone();
            flip(&mut bytes, bit);
            let mut twice = bytes.clone();
            flip(&mut twice, (bit + 13) % 800);
            let differences = [&bytes, &twice].map(|damaged| crc32c(damaged) ^ crc32c(&whole));
            assert_eq!((by_crc(&mut bytes, differences[0]), by_crc(&mut twice, differences[1])), (Some(bit), None));
            assert_eq!(bytes, whole);
        }
    }
}
