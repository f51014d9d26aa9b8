//! Cuts a large value into *pieces*, which are records of their own. A saved agent contains up to 256 KiB of rows, and
//! one new row should not store them all again. The content decides where a piece ends, so an insertion or a removal
//! changes only the pieces around it.
//!
//! If a value has pieces, its own record lists them. Each u32 in that list is a position among the sorted pieces.

use rafted_value::blocks::MAX_BLOCK_BYTES;

use super::layer::Digest;

/// A value up to this size has no pieces.
pub(super) const MAX_WHOLE_BYTES: usize = 4 << 10;

const MIN_PIECE_BYTES: usize = 512;
const MAX_PIECE_BYTES: usize = 16 << 10;
/// A piece ends where this many bits of a rolling hash are 0, which happens about once per KiB.
const BOUNDARY_BITS: u32 = 10;

/// The encoded digest of a piece, and its bytes.
type Piece<'a> = (Vec<u8>, &'a [u8]);

/// Returns the distinct pieces, sorted by digest, and the list.
pub(super) fn cut(mut value: &[u8]) -> (Vec<Piece<'_>>, Vec<u8>) {
    let mut pieces = Vec::new();
    while !value.is_empty() {
        let (piece, rest) = value.split_at(first_length(value));
        pieces.push((Digest::of(piece).to_bytes(), piece));
        value = rest;
    }
    let mut sorted = pieces.clone();
    sorted.sort_unstable();
    sorted.dedup();
    let positions = pieces.iter().map(|piece| sorted.partition_point(|other| other.0 < piece.0) as u32);
    let list = positions.flat_map(u32::to_le_bytes).collect();
    (sorted, list)
}

/// Returns the value that a record and its pieces stand for. Returns `None` if the list is invalid.
pub(super) fn assemble(pieces: &[Vec<u8>], record: Vec<u8>) -> Option<Vec<u8>> {
    if pieces.is_empty() {
        return Some(record);
    }
    let piece = |position: &[u8; 4]| pieces.get(u32::from_le_bytes(*position) as usize).map(Vec::as_slice);
    let listed: Vec<&[u8]> = record.as_chunks().0.iter().map(piece).collect::<Option<_>>()?;
    // A list may repeat a piece, so a short list could otherwise fill the memory.
    let bytes: u64 = listed.iter().map(|piece| piece.len() as u64).sum();
    (bytes <= MAX_BLOCK_BYTES as u64).then(|| listed.concat())
}

fn first_length(value: &[u8]) -> usize {
    let (mut hash, mut length, end) = (0_u64, 0, value.len().min(MAX_PIECE_BYTES));
    while length < end && (length < MIN_PIECE_BYTES || hash.leading_zeros() < BOUNDARY_BITS) {
        // The shift removes a byte from the hash after 64 steps. The factor spreads a byte over all bits.
        let spread = (u64::from(value[length]) + 1).wrapping_mul(0x9E37_79B9_7F4A_7C15);
        hash = (hash << 1).wrapping_add(spread ^ (spread >> 29));
        length += 1;
    }
    length
}
