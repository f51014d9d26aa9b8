//! The errors that can occur when a log is opened.

use std::io;
use std::path::PathBuf;

/// Why a log cannot be opened.
#[derive(Debug, thiserror::Error)]
pub enum WalError {
    /// The operating system reported an error.
    #[error("the log cannot {action} {}: {source}", path.display())]
    Io {
        /// The attempted operation.
        action: &'static str,
        /// The file or directory.
        path: PathBuf,
        /// The system's error.
        source: io::Error,
    },
    /// Data that was synced earlier is missing or corrupt.
    #[error(
        "the log is damaged: {what} ({} at byte {offset}). This node may have lost acknowledged entries. \
         Keep this directory. If other nodes have the data, start this one with an empty directory, as a new node. \
         Otherwise, salvage the directory, or restore a backup",
        file.display()
    )]
    Damage {
        /// The damaged file.
        file: PathBuf,
        /// The position in the file where reading stopped.
        offset: u64,
        /// A description of the damage.
        what: String,
    },
    /// The directory contains a segment file that belongs to a different log.
    #[error("{} and the other segments belong to different logs: move this file out of the directory", file.display())]
    Foreign {
        /// The file.
        file: PathBuf,
    },
    /// A newer program wrote the log.
    #[error(
        "{} has log format {found} at byte {offset}, but this program supports only formats up to {supported}: \
         use the newer program",
        file.display()
    )]
    Version {
        /// The file.
        file: PathBuf,
        /// The position in the file where the unknown format begins.
        offset: u64,
        /// The format version that was found in the file.
        found: u32,
        /// The newest format version that this program can read.
        supported: u32,
    },
}
