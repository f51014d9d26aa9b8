//! Syncs a large file in small steps while it is written, even a temporary one. Otherwise a final sync or the kernel
//! writes the file in one burst, which delays the log syncs of any node that uses the same disk.

use std::borrow::Borrow;
use std::fs::File;
use std::io::{self, Write};

/// A disk with 125 MB/s writes this much in 8 ms.
const MAX_UNSYNCED_BYTES: usize = 1 << 20;

/// Writes to a `File` or a `&File`. The last bytes are durable only after [`sync`].
pub struct SyncingWriter<F> {
    pub file: F,
    unsynced_bytes: usize,
}

impl<F> SyncingWriter<F> {
    pub fn new(file: F) -> Self {
        Self { file, unsynced_bytes: 0 }
    }
}

impl<F: Borrow<File>> Write for SyncingWriter<F> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let mut file = <F as Borrow<File>>::borrow(&self.file);
        if self.unsynced_bytes == MAX_UNSYNCED_BYTES {
            sync(file)?;
            self.unsynced_bytes = 0;
        }
        let length = file.write(&bytes[..bytes.len().min(MAX_UNSYNCED_BYTES - self.unsynced_bytes)])?;
        self.unsynced_bytes += length;
        Ok(length)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

pub fn sync(file: &File) -> io::Result<()> {
    match file.sync_all() {
        // A pipe has nothing to sync.
        Err(error) if error.kind() == io::ErrorKind::InvalidInput => Ok(()),
        synced => synced,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_large_write_is_cut_into_steps_and_arrives_whole() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let bytes = b"abc".repeat(MAX_UNSYNCED_BYTES + 1);
        let mut writer = SyncingWriter::new(file.as_file());
        writer.write_all(&bytes[..5]).unwrap();
        assert_eq!(writer.write(&bytes[5..]).unwrap(), MAX_UNSYNCED_BYTES - 5);
        writer.write_all(&bytes[MAX_UNSYNCED_BYTES..]).unwrap();
        assert_eq!(writer.unsynced_bytes, 3);
        assert!(std::fs::read(file.path()).unwrap() == bytes, "the file has other bytes");
    }
}
