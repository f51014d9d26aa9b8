//! Writes a compressed temporary copy of a backup. The file has no name, so other users cannot open it, and the
//! operating system frees it even if `ctl` is killed.

use std::fs::File;
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

use dist_agent_core::agents::data_limit::Size;

use crate::Error;
use crate::file_error;
use crate::syncing::SyncingWriter;

/// The fastest regular level of zstd.
const LEVEL: i32 = 1;

/// If the folder is in memory, a larger backup causes a warning.
const MAX_QUIET_BYTES: u64 = 16 << 20;

const REMEDY: &str = "set TMPDIR to a writable folder on a disk with room for the backup, such as /var/tmp";

pub(super) struct Temporary {
    folder: PathBuf,
    output: zstd::Encoder<'static, SyncingWriter<File>>,
    /// The size so far, before compression.
    bytes: u64,
    must_warn: bool,
}

impl Temporary {
    pub(super) fn new(folder: &Path) -> Result<Self, Error> {
        let output = tempfile::tempfile_in(folder).and_then(|file| zstd::Encoder::new(SyncingWriter::new(file), LEVEL));
        let output = output.map_err(|error| failed(folder, 0, &error))?;
        Ok(Self { folder: folder.to_owned(), output, bytes: 0, must_warn: is_in_memory(folder) })
    }

    pub(super) fn write(&mut self, bytes: &[u8]) -> Result<(), Error> {
        self.bytes += bytes.len() as u64;
        if let Some(warning) = self.take_warning() {
            eprintln!("\n{warning}");
        }
        self.output.write_all(bytes).map_err(|error| failed(&self.folder, self.bytes, &error))
    }

    /// Returns the file, and the size of its content before compression.
    pub(super) fn finish(self) -> Result<(File, u64), Error> {
        let Self { folder, output, bytes, .. } = self;
        output.finish().map(|writer| (writer.file, bytes)).map_err(|error| failed(&folder, bytes, &error))
    }

    /// A lack of memory causes no error that could be reported: the kernel kills a process, perhaps a node.
    fn take_warning(&mut self) -> Option<String> {
        (self.bytes > MAX_QUIET_BYTES && std::mem::take(&mut self.must_warn)).then(|| {
            format!(
                "warning: the temporary folder {} is in memory, and gets a compressed copy of the whole backup. If \
                 memory may run out, stop now, and {REMEDY}",
                self.folder.display()
            )
        })
    }
}

fn failed(folder: &Path, bytes: u64, error: &io::Error) -> Error {
    let cause = match error.kind() {
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => {
            let place = if is_in_memory(folder) { "in memory, and " } else { "" };
            format!("the temporary folder is {place}full after {} of the backup", Size(bytes))
        }
        _ => format!("a temporary copy of the backup cannot be written here: {error}"),
    };
    file_error(folder, &format!("{cause}. This run has restored nothing: {REMEDY}"))
}

#[cfg(target_os = "linux")]
fn is_in_memory(folder: &Path) -> bool {
    const TMPFS: u32 = 0x0102_1994;
    const RAMFS: u32 = 0x8584_58f6;
    rustix::fs::statfs(folder).is_ok_and(|found| matches!(found.f_type as u32, TMPFS | RAMFS))
}

#[cfg(not(target_os = "linux"))]
fn is_in_memory(_: &Path) -> bool {
    false
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;

    #[test]
    fn a_temporary_copy_has_no_name_even_while_it_is_written() {
        let folder = tempfile::tempdir().unwrap();
        let mut copy = Temporary::new(folder.path()).unwrap();
        copy.write(b"secret").unwrap();
        assert_eq!(folder.path().read_dir().unwrap().count(), 0);
        assert_eq!(copy.finish().unwrap().1, 6);
    }

    #[test]
    fn a_temporary_folder_that_is_missing_full_or_in_memory_is_named() {
        let error = Temporary::new(Path::new("/dev/null/folder")).err().unwrap().to_string();
        assert!(error.contains("/dev/null/folder") && error.contains("TMPDIR"), "{error}");
        let mut copy = Temporary::new(Path::new("/dev/shm")).unwrap();
        assert_eq!(copy.take_warning(), None);
        copy.bytes = MAX_QUIET_BYTES + 1;
        assert!(copy.take_warning().unwrap().contains("/dev/shm is in memory"));
        assert_eq!(copy.take_warning(), None);
        let full = File::options().write(true).open("/dev/full").unwrap();
        copy.output = zstd::Encoder::new(SyncingWriter::new(full), LEVEL).unwrap();
        copy.write(b"data").unwrap();
        let error = copy.finish().unwrap_err().to_string();
        assert!(error.contains("in memory, and full after 16") && error.contains("TMPDIR"), "{error}");
    }
}
