//! Forks a tree. The library never changes a data file, so both trees can have hard links to the same files.

use std::path::Path;
use std::{fs, io};

use lsm_tree::file::rewrite_atomic;

use super::checks;
use crate::disk::{Disk, RealDisk, create_private_dir};

/// Durably fills the empty directory `to` with the newest version of the tree in `from`.
pub(super) fn link(from: &Path, to: &Path) -> io::Result<()> {
    let data_dir = checks::data_dir(to);
    create_private_dir(&data_dir)?;
    for (file, _) in checks::current_files(from)? {
        fs::hard_link(&file, data_dir.join(file.file_name().unwrap_or_default()))?;
    }
    RealDisk.sync_dir(&data_dir)?;
    let (id, _) = checks::read_current(from)?;
    rewrite_atomic(&checks::version_path(to, id), &fs::read(checks::version_path(from, id))?)?;
    rewrite_atomic(&checks::current_path(to), &fs::read(checks::current_path(from))?)
}
