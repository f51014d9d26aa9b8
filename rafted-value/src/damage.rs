//! Damages valid files for fuzz targets and property tests. `dist-agent-backup` includes this file, too.
//!
//! The input of a fuzz target is a *script* of edits, so it needs no seed files: the empty script changes nothing.
//!
//! ```text
//!   script:  mode u8 | edit ..
//!   edit:    kind u8 | part u8 | offset u16 | argument u8 | two bytes
//! ```
//!
//! A target takes its sample apart into *parts* without checksums, and *seals* them again. In an odd mode, the edits
//! change the parts, so the damage gets correct checksums. In an even mode, they change the sealed files.

/// Files, or their parts.
pub(crate) type Parts = Vec<Vec<u8>>;

const EDIT_BYTES: usize = 7;
/// Each edit can double a part, so the number of edits alone would not limit the size.
const MAX_PART_BYTES: usize = 32 << 10;
const MAX_EDITS: usize = 32;

/// Whether the damage of this script gets correct checksums.
pub(crate) fn is_sealed(script: &[u8]) -> bool {
    script.first().is_some_and(|mode| mode % 2 == 1)
}

/// Returns the damaged files.
pub(crate) fn apply(script: &[u8], parts: &[Vec<u8>], seal: impl FnOnce(&[Vec<u8>]) -> Parts) -> Parts {
    let edits = script.get(1..).unwrap_or_default().as_chunks().0;
    let edited = |mut parts: Parts| {
        edits.iter().take(MAX_EDITS).for_each(|bytes| edit(*bytes, &mut parts));
        parts
    };
    if is_sealed(script) { seal(&edited(parts.to_vec())) } else { edited(seal(parts)) }
}

fn edit([kind, part, low, high, argument, first, second]: [u8; EDIT_BYTES], parts: &mut Parts) {
    let count = parts.len();
    let Some(number) = usize::from(part).checked_rem(count) else { return };
    let (other, bytes) = (usize::from(argument) % count, &mut parts[number]);
    let at = usize::from(u16::from_le_bytes([low, high])) % bytes.len().max(1);
    let end = bytes.len().min(at + usize::from(argument));
    let from = usize::from(u16::from_le_bytes([first, second])) % bytes.len().max(1);
    let copy = bytes[from..bytes.len().min(from + usize::from(argument))].to_vec();
    let mut overwrite = |new: &[u8]| bytes[at..].iter_mut().zip(new).for_each(|(old, new)| *old = *new);
    match kind % 16 {
        0 | 1 => overwrite(&[argument]),
        2 => overwrite(&[argument, first, second]),
        3 => overwrite(&u32::from(argument).to_le_bytes()),
        4 => overwrite(&(u64::MAX - u64::from(argument % 4)).to_le_bytes()),
        5 => overwrite(&vec![0; end - at]),
        6 => overwrite(&copy),
        7 => bytes.iter_mut().skip(at).take(1).for_each(|byte| *byte ^= 1 << (argument % 8)),
        8 => drop(bytes.splice(at..at, copy)),
        9 => drop(bytes.splice(at..at, (u64::MAX >> (argument % 64)).to_string().into_bytes())),
        10 => drop(bytes.drain(at..end)),
        11 => bytes.truncate(at),
        12 => {
            bytes.extend_from_within(at..);
            bytes.truncate(MAX_PART_BYTES);
        }
        13 => drop(parts.remove(number)),
        14 => parts.insert(other, parts[number].clone()),
        _ => parts.swap(number, other),
    }
}

/// Returns the same scripts in each run. Each has one to three edits, and their modes count up.
#[cfg(test)]
pub(crate) fn scripts(count: u64) -> impl Iterator<Item = Vec<u8>> {
    (0..count).map(|seed| {
        let mut random = testkit::Random(seed);
        let length = EDIT_BYTES * (1 + random.below(3));
        std::iter::once(seed as u8).chain((0..length).map(|_| random.number() as u8)).collect()
    })
}
