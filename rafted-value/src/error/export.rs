//! The errors of exports and imports.

use super::{NotHappened, StartError};
use crate::blocks::FileError;

/// Why an export has failed. The group is unchanged. Discard the output.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ExportError {
    /// The export has not begun.
    #[error("the export did not begin: {0}")]
    NotHappened(NotHappened),
    /// The node that sends the value has stopped, or cannot encode the value.
    #[error("the export from {node} failed: {reason}")]
    Failed {
        /// The node's name.
        node: String,
        /// The cause and the remedy.
        reason: String,
    },
    /// The output has returned an error.
    #[error("the export cannot be written: {0}")]
    Output(std::io::Error),
}

versioned_types::from_causes!(ExportError: NotHappened(NotHappened), Output(std::io::Error));

/// Why an import has failed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ImportError {
    /// The file was refused. Nothing has changed.
    #[error("the file was not imported, because {0}")]
    File(FileError),
    /// One of the members has or had a group of this name. That group is unchanged.
    #[error(
        "group {group} already exists on {node}, and an import creates a new group: use empty directories or another \
         name; to continue with the existing group, call `start` unless it is running"
    )]
    AlreadyExists {
        /// The group.
        group: String,
        /// The node that has the group.
        node: String,
    },
    /// The replica did not start. If it has already stored the value, a second import returns `AlreadyExists`.
    #[error(transparent)]
    Start(#[from] StartError),
}

versioned_types::from_causes!(ImportError: File(FileError));
