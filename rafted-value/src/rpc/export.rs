//! The requests with which a caller fetches an export. Each of them can be repeated.

use crate::codec::coded;

#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) enum ExportStep {
    /// Asks the leader to copy its value.
    Begin,
    /// Asks the same replica for the next block, or again for the previous one. The reply is the block's body,
    /// [`NO_MORE_BLOCKS`], or empty if the block is still being encoded.
    Block(u64),
    /// Releases the copy.
    End,
}

pub(crate) const NO_MORE_BLOCKS: &[u8] = &[0];

coded!(enum ExportStep {
    0 => Begin,
    1 => Block(number),
    2 => End,
});
