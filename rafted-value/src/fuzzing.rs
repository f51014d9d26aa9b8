//! The entry points of the fuzz targets in `dist-agent/backup/fuzz`. This module is not part of normal builds.

pub use crate::storage::snapshot::fuzzing::snapshot;
pub use crate::storage::wal::fuzzing::log;
