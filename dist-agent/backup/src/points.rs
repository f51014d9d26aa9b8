//! Writes and reads the content of a *point*, which is one backup in a repository.
//!
//! The blocks of a backup are taken apart into sorted *records*, whose keys depend on neither shards nor pages. A
//! *layer* stores how these records differ from those of an earlier point. So a point is a *chain* of layers, and the
//! first one has all records. Each step is a stream, so memory does not grow with the data:
//!
//! ```text
//!   write:  blocks --> records --> compare with the merged digests of a chain --> a new layer
//!   read:   the layers of a chain --> merge --> records --> blocks
//! ```
//!
//! A record also has the version of each agent and plain key. The nodes send no value that is older than the base's
//! checkpoint, but only its version. If the base has another one, the point must be full. So a point is exact even if
//! the nodes' disks were rolled back.

#[cfg(test)]
mod tests;
#[cfg(any(test, fuzzing))]
pub(crate) mod sample;
mod writing;
mod reading;
mod sorting;
mod pieces;
mod layout;
mod comparing;
mod merging;
mod layer;
mod objects;
mod error;

pub use self::error::PointError;
pub use self::layer::{Layer, Mark, Marks};
use self::reading::Reader;
pub use self::writing::{Blocks, Pages, Written};
use crate::store::Store;

/// The size of a full point's objects, before compression.
const FULL_OBJECT_BYTES: u64 = 8 << 20;
/// The objects of other layers are smaller, because a merge keeps some of each layer in memory.
const CHANGES_OBJECT_BYTES: u64 = 1 << 20;

/// No layer is added to a chain whose merge needs this much memory.
const MAX_MERGE_BYTES: u64 = 128 << 20;
/// The maximum length of a chain. Each new point needs two requests per layer.
const MAX_LAYERS: usize = 16;
/// The maximum length to which a chain is cut back.
const MAX_KEPT_LAYERS: usize = 8;
/// When a chain is cut back, a layer stays unless all later ones together are more than this many times as large.
const KEPT_LAYER_RATIO: u64 = 4;
/// Up to this size, the changes in a chain are no reason for a full point.
const NEGLIGIBLE_CHANGES_BYTES: u64 = 16 << 20;
/// The verification of a layer stops after this many faults, because a wrong manifest may name countless objects.
const MAX_FAULTS: usize = 1_000;

/// Returns on how many of the chain's first layers the next point must build. 0 means a full point.
pub fn base_length(chain: &[Layer]) -> usize {
    let bytes_after = |at: usize| chain[at + 1..].iter().map(|layer| layer.bytes).sum::<u64>();
    if chain.first().is_none_or(|full| bytes_after(0) > full.bytes.max(NEGLIGIBLE_CHANGES_BYTES)) {
        return 0;
    }
    if chain.len() < MAX_LAYERS && chain.iter().map(Layer::memory_bytes).sum::<u64>() < MAX_MERGE_BYTES {
        return chain.len();
    }
    // The next layer stores the changes of the dropped ones again, so keep the large ones.
    let is_large = |at: &usize| chain[*at].bytes * KEPT_LAYER_RATIO >= bytes_after(*at);
    1 + (1..chain.len().min(MAX_KEPT_LAYERS)).take_while(is_large).count()
}

/// Stores how `source` differs from the chain `base`. `folder` must be new, and end in a slash.
pub fn write(store: &dyn Store, folder: &str, base: &[Layer], source: &mut dyn Blocks) -> Result<Written, PointError> {
    let object_bytes = if base.is_empty() { FULL_OBJECT_BYTES } else { CHANGES_OBJECT_BYTES };
    writing::write(store, Layer::new(folder, object_bytes), base, source)
}

/// Begins to read the point that is the last layer of `chain`.
pub fn read<'a>(store: &'a dyn Store, chain: &[Layer]) -> Result<Reader<'a>, PointError> {
    Reader::new(store, chain)
}

/// Reads all objects of a layer. Returns a message for each one that is missing or damaged, up to `MAX_FAULTS`.
pub fn verify(store: &dyn Store, layer: &Layer) -> Result<Vec<String>, PointError> {
    layer.check_format()?;
    let mut faults = Vec::new();
    for series in layer.series() {
        for number in series.numbers() {
            match series.get(store, number) {
                Ok(_) => {}
                Err(PointError::Damaged(fault)) => faults.push(fault),
                Err(error) => return Err(error),
            }
            if faults.len() == MAX_FAULTS {
                return Ok(faults);
            }
        }
    }
    Ok(faults)
}
