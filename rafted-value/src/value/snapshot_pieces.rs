//! Snapshots of large values, written and read in pieces, so that the whole encoded value never has to be in memory.

use std::any::TypeId;

use rkyv::util::AlignedVec;
use versioned_types::{ConversionError, Part, Versioned};

use crate::value::wire::{Wire, WireError, decode, encode_into};

/// The maximum capacity of a buffer that is reused for the next piece. Larger buffers are freed, because such large
/// pieces should be rare.
const MAX_KEPT_BUFFER_BYTES: usize = 4 << 20;

/// Why a piece of a snapshot was not written or read.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PieceError {
    /// The piece cannot be encoded, or its bytes are not what the type expects.
    #[error("{0}")]
    Wire(WireError),
    /// The value's code tried to read another piece, but the snapshot has no more pieces.
    #[error(
        "a piece is missing: the snapshot belongs to another version of the value, or the value's `write_pieces` did \
         not write it"
    )]
    Missing,
    /// Another failure, such as a storage error, a wrong checksum or a panic in the value's code.
    #[error("{0}")]
    Failed(String),
}

versioned_types::from_causes!(PieceError: Wire(WireError));

/// Returns the error for a piece that cannot be converted.
pub(super) fn not_converted(error: ConversionError) -> PieceError {
    match error {
        ConversionError::Wire(error) => PieceError::Wire(error),
        other => PieceError::Failed(other.to_string()),
    }
}

/// The destination of pieces.
pub(crate) trait PieceSink {
    fn put(&mut self, piece: &[u8]) -> Result<(), PieceError>;
}

/// The source of pieces, in the order in which they were written.
pub(crate) trait PieceSource {
    /// Puts the next piece into an empty buffer. Returns `false` after the last one.
    fn take(&mut self, buffer: &mut AlignedVec) -> Result<bool, PieceError>;
}

/// Writes a value into a snapshot, in pieces; see [`Value::write_pieces`](crate::Value::write_pieces).
///
/// Each piece is checksummed and written before the next one is encoded, so a snapshot needs memory only for its
/// largest piece. 64 to 256 KiB is a good size: smaller pieces cost more per byte, and larger ones gain nothing.
pub struct PieceWriter<'a> {
    sink: &'a mut dyn PieceSink,
    buffer: AlignedVec,
    /// The type that the default `write_pieces` has written, if any.
    pub(super) whole: Option<TypeId>,
}

/// The maximum size of a piece. The encoding cannot hold more, because its pointers are signed 32-bit numbers.
pub(crate) const MAX_PIECE_BYTES: u64 = 2 << 30;

/// Whether a piece has reached half of `MAX_PIECE_BYTES`. The user should then split it soon, before it exceeds the
/// limit.
fn is_near_limit(bytes: usize) -> bool {
    bytes as u64 >= MAX_PIECE_BYTES / 2
}

impl<'a> PieceWriter<'a> {
    pub(crate) fn new(sink: &'a mut dyn PieceSink) -> Self {
        Self { sink, buffer: AlignedVec::new(), whole: None }
    }

    /// Makes a writer that collects the pieces in a list. Use it to test a value's `write_pieces`.
    pub fn to_list(pieces: &'a mut Vec<Vec<u8>>) -> Self {
        Self::new(pieces)
    }

    /// Encodes and writes one piece, of up to 2 GiB.
    pub fn write<T: Wire>(&mut self, piece: &T) -> Result<(), PieceError> {
        let mut buffer = std::mem::take(&mut self.buffer);
        buffer.clear();
        let buffer = encode_into(piece, buffer)?;
        if is_near_limit(buffer.len()) {
            tracing::warn!(
                bytes = buffer.len(),
                max_bytes = MAX_PIECE_BYTES,
                "snapshot piece is near the size limit, above which snapshots fail; write smaller pieces in \
                 `Value::write_pieces`"
            );
        }
        self.sink.put(&buffer)?;
        if buffer.capacity() <= MAX_KEPT_BUFFER_BYTES {
            self.buffer = buffer;
        }
        Ok(())
    }

    /// Writes one piece as its type was in `version`, without the fields that were added later.
    pub fn write_as<T: Versioned>(&mut self, version: u32, piece: &T) -> Result<(), PieceError> {
        self.write_bytes(&Part::<T>::NEW.write_lossy(version, piece).map_err(not_converted)?)
    }

    /// Writes one piece that is already encoded.
    pub fn write_bytes(&mut self, piece: &[u8]) -> Result<(), PieceError> {
        self.sink.put(piece)
    }
}

/// Reads a value from a snapshot, in pieces; see [`Value::read_pieces`](crate::Value::read_pieces).
pub struct PieceReader<'a> {
    source: &'a mut dyn PieceSource,
    buffer: AlignedVec,
}

impl<'a> PieceReader<'a> {
    pub(crate) fn new(source: &'a mut dyn PieceSource) -> Self {
        Self { source, buffer: AlignedVec::new() }
    }

    /// Makes a reader that takes its pieces from a list. Use it to test a value's `read_pieces`.
    pub fn of_list(pieces: &'a mut std::vec::IntoIter<Vec<u8>>) -> Self {
        Self::new(pieces)
    }

    /// Reads and decodes the next piece; `None` after the last one.
    pub fn read<T: Wire>(&mut self) -> Result<Option<T>, PieceError> {
        Ok(self.read_bytes()?.map(decode).transpose()?)
    }

    /// Like [`PieceReader::read`], for a piece that was written in `version`. Check first that your value knows that
    /// version.
    pub fn read_as<T: Versioned>(&mut self, version: u32) -> Result<Option<T>, PieceError> {
        self.read_bytes()?.map(|bytes| Part::<T>::NEW.read(version, bytes).map_err(not_converted)).transpose()
    }

    /// Reads the next piece without decoding it. Returns `None` after the last piece. The returned slice is aligned to
    /// 16 bytes.
    pub fn read_bytes(&mut self) -> Result<Option<&[u8]>, PieceError> {
        if self.buffer.capacity() > MAX_KEPT_BUFFER_BYTES {
            self.buffer = AlignedVec::new();
        }
        self.buffer.clear();
        let found = self.source.take(&mut self.buffer)?;
        Ok(found.then_some(&self.buffer[..]))
    }
}

impl PieceSink for Vec<Vec<u8>> {
    fn put(&mut self, piece: &[u8]) -> Result<(), PieceError> {
        self.push(piece.to_vec());
        Ok(())
    }
}

impl PieceSource for std::vec::IntoIter<Vec<u8>> {
    fn take(&mut self, buffer: &mut AlignedVec) -> Result<bool, PieceError> {
        let Some(piece) = self.next() else { return Ok(false) };
        buffer.extend_from_slice(&piece);
        Ok(true)
    }
}

impl std::fmt::Debug for PieceWriter<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("PieceWriter").finish_non_exhaustive()
    }
}

impl std::fmt::Debug for PieceReader<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("PieceReader").finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_warning_about_large_pieces_starts_at_half_of_the_maximum_size() {
        for (bytes, is_large) in [(0, false), ((1 << 30) - 1, false), (1 << 30, true), ((2 << 30) - 1, true)] {
            assert_eq!(is_near_limit(bytes), is_large, "{bytes}");
        }
    }

    #[test]
    fn pieces_come_back_in_order_whatever_their_size() {
        let mut list = Vec::new();
        let mut writer = PieceWriter::to_list(&mut list);
        let large = vec![7_u64; 1_000_000];
        writer.write(&String::from("first")).unwrap();
        writer.write(&large).unwrap();
        writer.write_bytes(b"").unwrap();
        writer.write_bytes(b"xyz").unwrap();
        let mut list = list.into_iter();
        let mut reader = PieceReader::of_list(&mut list);
        assert_eq!(reader.read::<String>().unwrap().unwrap(), "first");
        assert_eq!(reader.read::<Vec<u64>>().unwrap().unwrap(), large);
        assert_eq!(reader.read_bytes().unwrap(), Some(&b""[..]));
        assert!(matches!(reader.read::<u64>(), Err(PieceError::Wire(_))), "a piece of another type must be an error");
        assert_eq!(reader.read::<u64>().unwrap(), None);
    }
}
