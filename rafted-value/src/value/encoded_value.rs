//! A whole value as bytes. It carries the initial value of a group to the group's first replica.

use crate::value::snapshot_pieces::{PieceError, PieceReader, PieceSource, PieceWriter};
use crate::value::{UpgradeError, Value};

/// A value is encoded as a list of chunks, called pieces. `EncodedValue::bytes` counts this many bytes of overhead for
/// each piece.
const PIECE_BYTES: usize = 8;
/// The version that marks a reference.
const REFERENCE: u32 = u32::MAX;

crate::messages! {
    /// A value, encoded as for a snapshot: see [`Value::write_pieces`].
    #[derive(Eq)]
    pub struct EncodedValue {
        /// The `Value::VERSION` with which the pieces were written.
        version: u32,
        pieces: Vec<Vec<u8>>,
    }
}

impl EncodedValue {
    /// Encodes a value, and checks that the result can be decoded. Without this check, a decoding error would be
    /// noticed only after the new group was created. That group would then be left waiting for its initial value.
    pub fn of<V: Value>(value: &V) -> Result<Self, UpgradeError> {
        Self::in_version(value, V::VERSION)
    }

    /// Like [`Self::of`], but writes an older `version`, if the value supports that ([`Value::write_pieces_as`]).
    pub fn in_version<V: Value>(value: &V, mut version: u32) -> Result<Self, UpgradeError> {
        let mut pieces = Vec::new();
        if version == V::VERSION || !value.write_pieces_as(version, &mut PieceWriter::to_list(&mut pieces))? {
            version = V::VERSION;
            value.write_pieces(&mut PieceWriter::to_list(&mut pieces))?;
        }
        let encoded = Self { version, pieces };
        encoded.clone().read(|version, pieces| V::read_pieces(version, &mut PieceReader::new(pieces)))?;
        Ok(encoded)
    }

    pub(crate) fn of_pieces(version: u32, pieces: Vec<Vec<u8>>) -> Self {
        Self { version, pieces }
    }

    /// Returns a stand-in for a value that is stored elsewhere. The caller defines the meaning of `location`.
    pub fn reference(location: Vec<u8>) -> Self {
        Self::of_pieces(REFERENCE, vec![location])
    }

    /// Returns the location, if this is a [reference](Self::reference).
    pub fn as_reference(&self) -> Option<&[u8]> {
        self.pieces.first().filter(|_| self.version == REFERENCE).map(Vec::as_slice)
    }

    /// The encoded size in bytes, including 8 bytes of overhead per piece.
    pub fn bytes(&self) -> usize {
        self.pieces.iter().map(|piece| piece.len() + PIECE_BYTES).sum()
    }

    pub(crate) fn version(&self) -> u32 {
        self.version
    }

    /// Decodes the value with `read`, which calls the user's code. Fails if `read` leaves pieces unread.
    pub(crate) fn read<T>(
        self,
        read: impl FnOnce(u32, &mut dyn PieceSource) -> Result<T, UpgradeError>,
    ) -> Result<T, UpgradeError> {
        let mut pieces = self.pieces.into_iter();
        let value = read(self.version, &mut pieces)?;
        match pieces.len() {
            0 => Ok(value),
            left => Err(PieceError::Failed(format!("`read_pieces` left {left} pieces unread")).into()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    crate::messages! {
        /// A faulty value. It writes each of its numbers as one piece, but reads back at most two pieces.
        #[derive(Default)]
        struct Numbers { numbers: Vec<u64> }
    }

    impl Value for Numbers {
        crate::testing::no_requests!();

        fn write_pieces(&self, pieces: &mut PieceWriter<'_>) -> Result<(), PieceError> {
            self.numbers.iter().try_for_each(|number| pieces.write(number))
        }

        fn read_pieces(_: u32, pieces: &mut PieceReader<'_>) -> Result<Self, UpgradeError> {
            let mut numbers = Vec::new();
            while let Some(number) = if numbers.len() < 2 { pieces.read()? } else { None } {
                numbers.push(number);
            }
            Ok(Self { numbers })
        }
    }

    #[test]
    fn a_value_that_cannot_be_read_back_is_refused_before_a_group_waits_for_it() {
        for count in 0..=2 {
            let encoded = EncodedValue::of(&Numbers { numbers: vec![7; count] }).unwrap();
            assert_eq!(encoded.bytes(), count * 16);
        }
        let error = EncodedValue::of(&Numbers { numbers: vec![7; 3] }).unwrap_err();
        assert!(error.to_string().contains("left 1 pieces unread"), "{error}");
    }
}
