//! Binary patches between two encoded states. The leader writes a patch to the log instead of the whole new state,
//! because most commands change only a small part of a large state.
//!
//! ```text
//!   old:      [ common prefix ][ rest            ]
//!   new:      [ common prefix ][ rest, with an addition ]
//!   patch:    length of the prefix, length of `new`, LZ4(rest of `new` - rest of `old`)
//! ```
//!
//! The rest of the old state is subtracted byte by byte from the rest of the new state, with their ends aligned. This
//! alignment suits rkyv, the library that encodes states. It puts the root object at the end, and stores pointers as
//! relative offsets. If data is inserted in the middle, the following bytes keep their distance from the end, and most
//! of them keep their values. So most bytes of the difference are 0.

use lz4_flex::block::{compress_into, decompress_into, get_maximum_output_size};

/// The maximum size of a state that is rebuilt from a patch. Valid states are always smaller.
pub(crate) const MAX_PATCHED_BYTES: usize = 64 << 20;
/// A state that is smaller than this is written to the log in full, not as a patch.
const MIN_BYTES: usize = 256;
/// The size of a patch's header, which contains the length of the common prefix and the length of the new state.
const HEAD_BYTES: usize = 8;

/// Returns the patch that turns `old` into `new`. Returns `None` if either state is smaller than [`MIN_BYTES`], or if
/// the patch would be larger than 50 % of `new`.
pub(crate) fn make(old: &[u8], new: &[u8]) -> Option<Vec<u8>> {
    if old.len() < MIN_BYTES || new.len() < MIN_BYTES {
        return None;
    }
    let begin = common_prefix(old, new);
    let mut rest = new[begin..].to_vec();
    subtract(&mut rest, &old[begin..]);
    let mut patch = vec![0; HEAD_BYTES + get_maximum_output_size(rest.len())];
    patch[..4].copy_from_slice(&u32::try_from(begin).ok()?.to_le_bytes());
    patch[4..HEAD_BYTES].copy_from_slice(&u32::try_from(new.len()).ok()?.to_le_bytes());
    let compressed = compress_into(&rest, &mut patch[HEAD_BYTES..]).ok()?;
    patch.truncate(HEAD_BYTES + compressed);
    (patch.len() <= new.len() / 2).then_some(patch)
}

/// Applies `patch` to `old`, and returns the new state. Returns `None` if the patch is invalid for `old`, or if the new
/// state would be larger than `max_bytes`.
pub(crate) fn apply(old: &[u8], patch: &[u8], max_bytes: usize) -> Option<Vec<u8>> {
    let length = |at: usize| Some(u32::from_le_bytes(patch.get(at..at + 4)?.try_into().ok()?) as usize);
    let (begin, total) = (length(0)?, length(4)?);
    if total > max_bytes || begin > total || begin > old.len() {
        return None;
    }
    let mut new = vec![0; total];
    new[..begin].copy_from_slice(&old[..begin]);
    let written = decompress_into(&patch[HEAD_BYTES..], &mut new[begin..]).ok()?;
    if written != total - begin {
        return None;
    }
    add(&mut new[begin..], &old[begin..]);
    Some(new)
}

/// Returns the length of the common prefix. Compares whole blocks first, which is many times faster than comparing
/// single bytes.
fn common_prefix(old: &[u8], new: &[u8]) -> usize {
    const BLOCK_BYTES: usize = 64;
    let blocks = old.as_chunks::<BLOCK_BYTES>().0.iter().zip(new.as_chunks::<BLOCK_BYTES>().0);
    let equal = BLOCK_BYTES * blocks.take_while(|(old, new)| old == new).count();
    equal + old[equal..].iter().zip(&new[equal..]).take_while(|(old, new)| old == new).count()
}

fn subtract(rest: &mut [u8], old: &[u8]) {
    for (byte, old) in rest.iter_mut().rev().zip(old.iter().rev()) {
        *byte = byte.wrapping_sub(*old);
    }
}

fn add(rest: &mut [u8], old: &[u8]) {
    for (byte, old) in rest.iter_mut().rev().zip(old.iter().rev()) {
        *byte = byte.wrapping_add(*old);
    }
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    use super::*;

    const MAX: usize = 1 << 20;

    #[test]
    fn a_patch_makes_the_new_state_from_the_old_one() {
        let mut random = StdRng::seed_from_u64(7);
        let mut patched = 0;
        for _ in 0..2_000 {
            let old: Vec<u8> = (0..random.random_range(0..4_000)).map(|_| random.random()).collect();
            let mut new = old.clone();
            for _ in 0..random.random_range(0..4) {
                let at = random.random_range(0..=new.len());
                match random.random_range(0..3) {
                    0 => new.truncate(at),
                    1 => drop(new.splice(at..at, vec![7; random.random_range(0..300)])),
                    _ => new[at..].iter_mut().take(8).for_each(|byte| *byte = byte.wrapping_add(1)),
                }
            }
            if let Some(patch) = make(&old, &new) {
                patched += 1;
                assert!(patch.len() <= new.len() / 2);
                assert_eq!(apply(&old, &patch, MAX), Some(new));
            }
        }
        assert!(patched > 1_000, "only {patched} of 2,000 changed states got a patch");
    }

    #[test]
    fn a_line_that_is_added_to_a_long_text_makes_a_short_patch() {
        let old: Vec<u8> = (0..100_000_u32).map(|n| (n.wrapping_mul(2_654_435_761) >> 13) as u8).collect();
        let mut new = old.clone();
        new.splice(50_000..50_000, *b"one more line\n");
        assert!(make(&old, &new).unwrap().len() < 500);
        assert_eq!(make(&old[..200], &new[..200]), None, "a short state gets no patch");
    }

    #[test]
    fn an_invalid_patch_or_an_oversized_result_is_refused() {
        let (old, new) = (vec![1; 1_000], vec![2; 1_200]);
        let patch = make(&old, &new).unwrap();
        assert_eq!(apply(&old, &patch, 1_199), None);
        assert_eq!(apply(&old, &patch[..9], MAX), None);
        assert_eq!(apply(&[], &make(&[1; 1_000], &[vec![1; 900], vec![2; 100]].concat()).unwrap(), MAX), None);
        assert_eq!(apply(&old, &[], MAX), None);
    }
}
