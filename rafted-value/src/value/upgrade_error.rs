//! The error for data of another version.

use crate::value::snapshot_pieces::PieceError;
use crate::value::wire::WireError;

/// A snapshot or command of another version could not be read.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum UpgradeError {
    /// The program does not know this version.
    #[error(
        "the data was written by version {found} of the value, but this program has version {known}; run a program \
         that can read both versions"
    )]
    UnknownVersion {
        /// The version that wrote the data.
        found: u32,
        /// This program's version of the value.
        known: u32,
    },
    /// The value's code for reading another version failed.
    #[error("the code that reads another version failed: {0}")]
    Failed(String),
    /// The bytes are labeled with a version, but do not have that version's format.
    #[error("the bytes do not have the format of their version: {0}")]
    Malformed(WireError),
    /// The snapshot's pieces are not what the value expects.
    #[error("the pieces of the snapshot cannot be read: {0}")]
    Pieces(PieceError),
}

versioned_types::from_causes!(UpgradeError: Malformed(WireError), Pieces(PieceError));

impl From<versioned_types::ConversionError> for UpgradeError {
    fn from(error: versioned_types::ConversionError) -> Self {
        match error {
            versioned_types::ConversionError::Wire(error) => Self::Malformed(error),
            other => Self::Failed(other.to_string()),
        }
    }
}
