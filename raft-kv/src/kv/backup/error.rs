//! The error of exports and imports.

use rafted_value::blocks::FileError;

use crate::error::KvError;

/// Why a keyspace was not exported or imported.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum BackupError {
    /// A request to the cluster has failed, despite retries.
    #[error(transparent)]
    Kv(#[from] KvError),
    /// The output has failed.
    #[error("the backup cannot be written: {0}")]
    Write(std::io::Error),
    /// The input has failed, or is not a complete and undamaged backup.
    #[error("the backup was not imported: {0}")]
    File(FileError),
    /// The backup is undamaged, but its values cannot be restored.
    #[error("the backup cannot be restored: {0}")]
    NotRestorable(String),
    /// Some data of the keyspace cannot be saved.
    #[error("the keyspace cannot be saved: {0}")]
    NotSavable(String),
    /// A keyspace with this name exists.
    #[error("there is a keyspace {0} already, and an import overwrites nothing: use another name, or delete it first")]
    AlreadyExists(String),
    /// The shards could not be copied at one moment.
    #[error("the shards could not be paused at the same time, because they are overloaded or moving: try again later")]
    NotPaused,
    /// A shard no longer has the copy that the export was reading.
    #[error("a shard has lost its copy, because a node has restarted, or too many backups have begun: export again")]
    CopyLost,
}

rafted_value::versioned_types::from_causes!(BackupError: Write(std::io::Error), File(FileError));
