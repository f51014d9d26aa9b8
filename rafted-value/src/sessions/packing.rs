//! Compresses a command's payload by omitting the 8-byte words that are zero. An rkyv-archived enum is as large as its
//! largest variant, so about half of a small command is padding. Without packing, every replica would copy, encrypt,
//! checksum and sync that padding.
//!
//! ```text
//!   | length (u32) | bitmap | the words that are not zero | the last `length % 8` bytes |
//! ```
//!
//! `length` is the size of the original payload. The bitmap has one bit per word, beginning with the lowest bit of its
//! first byte. A bit is set if its word is not zero. Unlike LZ4, this encoding needs no hash table, so it is cheap
//! enough for every command.

/// The maximum size of a payload that is packed. Larger payloads are not packed, because their share of padding is
/// negligible.
pub(super) const MAX_PAYLOAD_BYTES: usize = 4 << 10;

const WORD_BYTES: usize = 8;
/// The number of payload bytes that one byte of the bitmap covers.
const GROUP_BYTES: usize = 8 * WORD_BYTES;

/// Appends the packed form of a payload of at most [`MAX_PAYLOAD_BYTES`] to `out`.
pub(super) fn pack(payload: &[u8], out: &mut Vec<u8>) {
    let (words, tail) = payload.as_chunks::<WORD_BYTES>();
    out.extend_from_slice(&(payload.len() as u32).to_le_bytes());
    let bitmap_at = out.len();
    out.resize(bitmap_at + words.len().div_ceil(8), 0);
    for (number, word) in words.iter().enumerate().filter(|(_, word)| **word != [0; WORD_BYTES]) {
        out[bitmap_at + number / 8] |= 1 << (number % 8);
        out.extend_from_slice(word);
    }
    out.extend_from_slice(tail);
}

/// Returns the original payload, or `None` if `packed` is not a valid output of [`pack`].
pub(super) fn unpack(packed: &[u8]) -> Option<Vec<u8>> {
    let (length, rest) = packed.split_first_chunk()?;
    let length = usize::try_from(u32::from_le_bytes(*length)).ok().filter(|length| *length <= MAX_PAYLOAD_BYTES)?;
    let mut payload = vec![0; length];
    let (words, tail) = payload.split_at_mut(length - length % WORD_BYTES);
    let (bitmap, mut rest) = rest.split_at_checked(words.len().div_ceil(GROUP_BYTES))?;
    for (group, mut bits) in words.chunks_mut(GROUP_BYTES).zip(bitmap.iter().copied()) {
        let (group, _) = group.as_chunks_mut::<WORD_BYTES>();
        while bits != 0 {
            let (word, after) = rest.split_first_chunk()?;
            *group.get_mut(bits.trailing_zeros() as usize)? = *word;
            (bits, rest) = (bits & (bits - 1), after);
        }
    }
    (rest.len() == tail.len()).then(|| tail.copy_from_slice(rest))?;
    Some(payload)
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    use super::*;

    fn packed(payload: &[u8]) -> Vec<u8> {
        let mut out = Vec::new();
        pack(payload, &mut out);
        out
    }

    #[test]
    fn payloads_round_trip_and_truncated_or_extended_bytes_are_refused() {
        for seed in 0..500 {
            let mut random = StdRng::seed_from_u64(seed);
            let length = if seed < 200 { seed as usize } else { random.random_range(0..=MAX_PAYLOAD_BYTES) };
            let density = [0.0, 0.05, 0.5, 1.0][random.random_range(0..4)];
            let payload: Vec<u8> =
                (0..length).map(|_| if random.random_bool(density) { random.random() } else { 0 }).collect();
            let mut packed = packed(&payload);
            assert_eq!(unpack(&packed), Some(payload), "seed {seed}");
            assert_eq!(unpack(&packed[..random.random_range(0..packed.len())]), None, "seed {seed}");
            packed.push(1);
            assert_eq!(unpack(&packed), None, "seed {seed}");
        }
    }

    #[test]
    fn a_length_above_the_limit_and_a_bit_beyond_the_last_word_are_refused() {
        assert!(unpack(&packed(&[0; MAX_PAYLOAD_BYTES])).is_some());
        assert_eq!(unpack(&packed(&[0; MAX_PAYLOAD_BYTES + 1])), None);
        assert_eq!(unpack(&[8, 0, 0, 0, 0b10, 1, 1, 1, 1, 1, 1, 1, 1]), None);
    }
}
