//! The error of writing or reading a point.

use std::fmt::Display;
use std::path::Path;

use crate::Error;
use crate::file_error;

#[derive(Debug, thiserror::Error)]
pub enum PointError {
    /// The chain has a missing or damaged object. A retry does not help, but a full point can still be written.
    #[error("{0}")]
    Damaged(String),
    /// The cluster has an old value that the chain lacks.
    #[error("{0:?} has an old version that the previous point lacks, so the nodes' data may have been rolled back")]
    Diverged(String),
    #[error(transparent)]
    Other(#[from] Error),
}

impl PointError {
    pub(super) fn of(place: &str, reason: &dyn Display) -> Self {
        Self::Other(file_error(Path::new(place), reason))
    }

    pub(super) fn of_store(reason: impl Display) -> Self {
        Self::of("the repository", &reason)
    }

    pub(super) fn of_node(reason: &str) -> Self {
        Self::of("a node's answer", &format!("{reason}: back up with the program that the nodes run"))
    }
}

impl From<PointError> for Error {
    fn from(error: PointError) -> Self {
        match error {
            PointError::Damaged(fault) => file_error(
                Path::new("the repository"),
                &format!("{fault}: use another point; `ctl backups verify` checks them all"),
            ),
            PointError::Diverged(_) => Self::Repository(error.to_string()),
            PointError::Other(error) => error,
        }
    }
}
