//! Reads a plain key and its commands in the versions of earlier forms.

use raft_kv::{OlderForm, OlderForms};

use crate::blob::{Blob, BlobCommand, NEVER};

rafted_value::messages! {
    /// Version 1 of [`Blob`], which cannot expire.
    struct BlobV1 {
        bytes: Vec<u8>,
    }

    /// Version 1 of [`BlobCommand`].
    enum BlobCommandV1 {
        Put(Vec<u8>),
        Delete,
    }
}

/// Implements `KeyedValue::older`.
pub(crate) fn select<F: OlderForms<Blob>>(version: u32, forms: F) -> F::Found {
    match version {
        1 => forms.form::<BlobV1>(),
        2 => forms.form::<Blob>(),
        _ => forms.unknown(),
    }
}

/// Version 2 has the same layout as the current version.
impl OlderForm<Self> for Blob {
    type Command = BlobCommand;

    fn upgrade(self) -> Self {
        self
    }

    fn upgrade_command(command: BlobCommand) -> BlobCommand {
        command
    }
}

impl OlderForm<Blob> for BlobV1 {
    type Command = BlobCommandV1;

    fn upgrade(self) -> Blob {
        Blob { bytes: self.bytes, expires_at: NEVER }
    }

    fn upgrade_command(command: BlobCommandV1) -> BlobCommand {
        match command {
            BlobCommandV1::Put(bytes) => BlobCommand::Put(bytes),
            BlobCommandV1::Delete => BlobCommand::Delete,
        }
    }
}
