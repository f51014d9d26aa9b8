//! Reads and writes a plain key and its commands in the versions of earlier forms.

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
    const IS_WRITTEN: bool = true;

    fn upgrade(self) -> Self {
        self
    }

    fn downgrade(value: &Self) -> Option<Self> {
        Some(value.clone())
    }

    fn upgrade_command(command: BlobCommand) -> BlobCommand {
        command
    }

    fn downgrade_command(command: &BlobCommand) -> Option<BlobCommand> {
        Some(command.clone())
    }
}

impl OlderForm<Blob> for BlobV1 {
    type Command = BlobCommandV1;
    const IS_WRITTEN: bool = true;

    fn upgrade(self) -> Blob {
        Blob { bytes: self.bytes, expires_at: NEVER }
    }

    fn downgrade(value: &Blob) -> Option<Self> {
        (value.expires_at == NEVER).then(|| Self { bytes: value.bytes.clone() })
    }

    fn upgrade_command(command: BlobCommandV1) -> BlobCommand {
        match command {
            BlobCommandV1::Put(bytes) => BlobCommand::Put(bytes),
            BlobCommandV1::Delete => BlobCommand::Delete,
        }
    }

    fn downgrade_command(command: &BlobCommand) -> Option<BlobCommandV1> {
        match command {
            BlobCommand::Put(bytes) => Some(BlobCommandV1::Put(bytes.clone())),
            BlobCommand::Delete => Some(BlobCommandV1::Delete),
            BlobCommand::PutFor(_) | BlobCommand::PutUntil(_) => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use raft_kv::KeyedValue as _;

    use super::*;

    #[test]
    fn an_expiry_is_never_lost_in_the_older_format() {
        assert_eq!([1, 2, 3, 4].map(Blob::version_in), [1, 1, 2, 3]);
        assert_eq!(BlobV1::downgrade(&Blob { bytes: Vec::new(), expires_at: 1 }), None);
        assert_eq!(BlobV1::downgrade_command(&BlobCommand::PutFor(Box::new((Vec::new(), 1_000)))), None);
    }
}
