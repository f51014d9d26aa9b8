//! The interface to the file system. This file defines the operations that the crate needs, and implements them for the
//! real disk. Tests can use a simulated disk instead, which loses and damages unsynced data. All platform-specific file
//! code is here. Each write and sync calls [`blocking`], so tests fail if it happens under a lock of async tasks.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::path::Path;
use std::sync::Arc;

use checked_locks::blocking;

/// A file that any thread can read and write at any offset.
pub(crate) trait DiskFile: Send + Sync {
    /// The file's length in bytes.
    fn len(&self) -> io::Result<u64>;
    /// Fills `buffer` with the bytes from `offset` on. Returns `UnexpectedEof` if the file is too short.
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()>;
    /// Writes all of `bytes` at `offset`. After an error, any part of them may be in the file.
    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()>;
    /// Makes the file's content durable, so that it survives a power loss. If the file has grown, this includes its new
    /// length.
    fn sync(&self) -> io::Result<()>;
    /// Asks the system to drop the file from its page cache, so that the next reads test the disk itself.
    fn drop_cache(&self) {}
}

/// Files and directories. Creating, renaming or removing a file is durable only after [`Disk::sync_dir`].
pub(crate) trait Disk: Send + Sync {
    /// Creates `dir` and its parents if they are missing. The new directories survive a crash.
    fn create_dir_all(&self, dir: &Path) -> io::Result<()>;
    /// Opens an existing file for reading and writing.
    fn open(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>>;
    /// Creates an empty file. It replaces an existing file of that name.
    fn create(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>>;
    /// Renames a file. It replaces an existing file of the new name.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;
    /// Removes a file.
    fn remove(&self, path: &Path) -> io::Result<()>;
    /// Returns the sorted names of the files in `dir`. Subdirectories are left out.
    fn list(&self, dir: &Path) -> io::Result<Vec<String>>;
    /// Makes the directory entries of `dir` durable, so that they survive a crash.
    fn sync_dir(&self, dir: &Path) -> io::Result<()>;
    /// Takes an exclusive lock on the file `path`, which is created if it is missing. Returns `WouldBlock` while
    /// another process holds the lock.
    fn lock(&self, path: &Path) -> io::Result<DiskLock>;
    /// Opens an existing file for reading only.
    fn open_to_read(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        self.open(path)
    }
    /// Takes a shared lock on the file `path`, for processes that only read. Returns `None` if the file is missing, and
    /// `WouldBlock` while another process has an exclusive lock.
    fn lock_to_read(&self, path: &Path) -> io::Result<Option<DiskLock>> {
        self.lock(path).map(Some)
    }
    /// Returns how many more bytes can be written to the file system that contains `dir`.
    fn available_bytes(&self, dir: &Path) -> io::Result<u64>;
    /// Disables copy-on-write for new files in `dir`, so that these files can be overwritten even on a full disk. (With
    /// copy-on-write, overwriting needs free blocks.) Does nothing if the file system has no such option.
    fn overwrite_in_place(&self, _dir: &Path) {}
    /// Frees the space of a part of a file that is never read again. Does nothing if the file system cannot do that.
    fn discard(&self, _path: &Path, _offset: u64, _length: u64) {}
    /// Returns the space that a file takes, or a directory with all its content. Unreadable parts count as empty.
    /// So do files with further hard links, because their removal frees nothing.
    fn occupied_bytes(&self, path: &Path) -> u64 {
        self.open_to_read(path).and_then(|file| file.len()).unwrap_or(0)
    }
    /// The additional virtual time that writing a batch of the log takes.
    #[cfg(any(test, feature = "test-store"))]
    fn delay(&self) -> std::time::Duration {
        std::time::Duration::ZERO
    }
}

/// A lock that is held until this value is dropped or the process ends.
pub(crate) struct DiskLock {
    _held: Box<dyn Send + Sync>,
}

/// Whether an error means that there is no room: the disk is full, or a quota is used up.
pub(crate) fn is_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

/// Whether an error means that the process, or the system, has too many open files.
pub(crate) fn is_out_of_files(error: &io::Error) -> bool {
    error.raw_os_error().is_some_and(system::is_out_of_files)
}

/// Whether an error is temporary: the disk is full, or too many files are open. Such an error does not indicate damage,
/// so the caller should retry later.
pub(crate) fn is_transient(error: &io::Error) -> bool {
    is_full(error) || is_out_of_files(error)
}

/// Returns what the operator can do about an error.
pub(crate) fn advice(error: &io::Error) -> &'static str {
    if is_out_of_files(error) {
        "raise the limit on open files (ulimit -n), and restart the process; nothing is damaged"
    } else {
        "check the path, its permissions and the space on its disk"
    }
}

/// Raises the process's limit of open files as far as the system allows. The default is often 1,024, but a node needs
/// more for its connections and for the files of its groups.
pub(crate) use system::allow_open_files;

/// Returns the process's limit of open files, if it has one.
#[cfg(feature = "disk")]
pub(crate) fn max_open_files() -> Option<u64> {
    #[cfg(unix)]
    return rustix::process::getrlimit(rustix::process::Resource::Nofile).current;
    #[cfg(not(unix))]
    None
}

/// Creates a directory. On Unix, only its owner can enter it, which also protects files that a library creates in it.
pub(crate) fn create_private_dir(dir: &Path) -> io::Result<()> {
    let builder = &mut fs::DirBuilder::new();
    #[cfg(unix)]
    std::os::unix::fs::DirBuilderExt::mode(builder, 0o700);
    builder.create(dir)
}

/// Returns options that open a file for writing, and create it if it is missing. On Unix, only the owner can use the
/// new file.
fn private_file() -> OpenOptions {
    let mut options = OpenOptions::new();
    options.write(true).create(true);
    #[cfg(unix)]
    std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o600);
    options
}

/// The operating system's file system. New files and directories are private. Existing ones keep their permissions.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct RealDisk;

impl Disk for RealDisk {
    #[cfg(target_os = "linux")]
    fn discard(&self, path: &Path, offset: u64, length: u64) {
        use rustix::fs::{FallocateFlags, fallocate};
        let flags = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
        let file = OpenOptions::new().write(true).open(path);
        if let Err(error) = file.and_then(|file| Ok(fallocate(file, flags, offset, length)?)) {
            tracing::trace!(path = %path.display(), %error, "cannot free a part of the file");
        }
    }

    fn occupied_bytes(&self, path: &Path) -> u64 {
        match fs::symlink_metadata(path) {
            Ok(found) if found.is_dir() => {
                let entries = fs::read_dir(path).into_iter().flatten().flatten();
                entries.map(|entry| self.occupied_bytes(&entry.path())).sum()
            }
            #[cfg(unix)]
            Ok(found) if std::os::unix::fs::MetadataExt::nlink(&found) > 1 => 0,
            #[cfg(unix)]
            Ok(found) => found.len().min(std::os::unix::fs::MetadataExt::blocks(&found) * 512),
            #[cfg(not(unix))]
            Ok(found) => found.len(),
            Err(_) => 0,
        }
    }

    fn overwrite_in_place(&self, dir: &Path) {
        if let Err(error) = system::overwrite_in_place(dir) {
            tracing::trace!(dir = %dir.display(), %error, "cannot disable copy-on-write for the directory");
        }
    }

    fn create_dir_all(&self, dir: &Path) -> io::Result<()> {
        let missing: Vec<_> = dir.ancestors().take_while(|dir| !dir.as_os_str().is_empty() && !dir.exists()).collect();
        for dir in missing.into_iter().rev() {
            match create_private_dir(dir) {
                Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(error),
                _ => {}
            }
            let parent = dir.parent().filter(|parent| !parent.as_os_str().is_empty());
            self.sync_dir(parent.unwrap_or(Path::new(".")))?;
        }
        Ok(())
    }

    fn open(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        Ok(Arc::new(OpenOptions::new().read(true).write(true).open(path)?))
    }

    fn create(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        blocking();
        Ok(Arc::new(private_file().read(true).truncate(true).open(path)?))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        blocking();
        fs::rename(from, to)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        blocking();
        fs::remove_file(path)
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        for entry in fs::read_dir(dir)? {
            let entry = entry?;
            if entry.file_type()?.is_file() {
                names.push(entry.file_name().to_string_lossy().into_owned());
            }
        }
        names.sort();
        Ok(names)
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        blocking();
        system::sync_dir(dir)
    }

    fn lock(&self, path: &Path) -> io::Result<DiskLock> {
        Ok(DiskLock { _held: Box::new(system::lock(path)?) })
    }

    fn open_to_read(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        Ok(Arc::new(File::open(path)?))
    }

    fn lock_to_read(&self, path: &Path) -> io::Result<Option<DiskLock>> {
        match system::lock_to_read(path) {
            Ok(held) => Ok(Some(DiskLock { _held: Box::new(held) })),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }

    fn available_bytes(&self, dir: &Path) -> io::Result<u64> {
        system::available_bytes(dir)
    }
}

impl DiskFile for File {
    #[cfg(target_os = "linux")]
    fn drop_cache(&self) {
        // If this fails, reads use the cache.
        let _ = rustix::fs::fadvise(self, 0, None, rustix::fs::Advice::DontNeed);
    }

    fn len(&self) -> io::Result<u64> {
        Ok(self.metadata()?.len())
    }

    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        system::read_at(self, buffer, offset)
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        blocking();
        system::write_at(self, bytes, offset)
    }

    fn sync(&self) -> io::Result<()> {
        blocking();
        self.sync_data()
    }
}

#[cfg(unix)]
mod system {
    use super::*;
    use rustix::fs::FlockOperation;
    use rustix::io::Errno;
    use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
    use std::os::unix::fs::FileExt;

    /// `OPEN_MAX`, the limit for a process on macOS.
    const MACOS_MAX_OPEN_FILES: u64 = 10_240;

    pub(super) fn read_at(file: &File, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        file.read_exact_at(buffer, offset)
    }

    pub(super) fn write_at(file: &File, bytes: &[u8], offset: u64) -> io::Result<()> {
        file.write_all_at(bytes, offset)
    }

    pub(super) fn sync_dir(dir: &Path) -> io::Result<()> {
        File::open(dir)?.sync_all()
    }

    /// Sets the `NOCOW` flag, which only btrfs supports.
    #[cfg(target_os = "linux")]
    pub(super) fn overwrite_in_place(dir: &Path) -> io::Result<()> {
        let dir = File::open(dir)?;
        let flags = rustix::fs::ioctl_getflags(&dir)?;
        Ok(rustix::fs::ioctl_setflags(&dir, flags | rustix::fs::IFlags::NOCOW)?)
    }

    #[cfg(not(target_os = "linux"))]
    pub(super) fn overwrite_in_place(_dir: &Path) -> io::Result<()> {
        Ok(())
    }

    /// A file that is unlocked when this is dropped. Closing the file would not be enough: while another thread starts
    /// a child process, that process has a copy of the descriptor, and the copy would keep the lock.
    pub(super) struct LockedFile(pub(super) File);

    impl Drop for LockedFile {
        fn drop(&mut self) {
            // If this fails, the lock ends when the last descriptor is closed.
            let _ = rustix::fs::flock(&self.0, FlockOperation::Unlock);
        }
    }

    pub(super) fn lock(path: &Path) -> io::Result<LockedFile> {
        let file = private_file().open(path)?;
        rustix::fs::flock(&file, FlockOperation::NonBlockingLockExclusive)?;
        Ok(LockedFile(file))
    }

    pub(super) fn lock_to_read(path: &Path) -> io::Result<LockedFile> {
        let file = File::open(path)?;
        rustix::fs::flock(&file, FlockOperation::NonBlockingLockShared)?;
        Ok(LockedFile(file))
    }

    pub(super) fn available_bytes(dir: &Path) -> io::Result<u64> {
        let space = rustix::fs::statvfs(dir)?;
        Ok(space.f_bavail.saturating_mul(space.f_frsize))
    }

    pub(super) fn is_out_of_files(code: i32) -> bool {
        [Errno::MFILE, Errno::NFILE].iter().any(|errno| errno.raw_os_error() == code)
    }

    pub(crate) fn allow_open_files() {
        let files = getrlimit(Resource::Nofile);
        let allow = |current| setrlimit(Resource::Nofile, Rlimit { current, ..files });
        // Raise the soft limit to the hard limit. On macOS, that can fail: the hard limit may be unlimited, but the
        // soft limit must be at most `MACOS_MAX_OPEN_FILES`. So try that value next. If the system refuses both values,
        // the limit does not change.
        if allow(files.maximum).is_err() && files.current.is_some_and(|current| current < MACOS_MAX_OPEN_FILES) {
            let _ = allow(Some(MACOS_MAX_OPEN_FILES));
        }
    }
}

#[cfg(windows)]
mod system {
    use super::*;
    use std::os::windows::fs::{FileExt, OpenOptionsExt};

    /// The code `ERROR_SHARING_VIOLATION`: another process has the file open.
    const SHARING_VIOLATION: i32 = 32;
    /// The code `ERROR_TOO_MANY_OPEN_FILES`.
    const TOO_MANY_OPEN_FILES: i32 = 4;
    /// The flag `FILE_SHARE_READ`: other processes may read the file, too.
    const SHARE_READ: u32 = 1;

    pub(super) fn read_at(file: &File, mut buffer: &mut [u8], mut offset: u64) -> io::Result<()> {
        while !buffer.is_empty() {
            match file.seek_read(buffer, offset)? {
                0 => return Err(io::ErrorKind::UnexpectedEof.into()),
                count => {
                    buffer = &mut buffer[count..];
                    offset += count as u64;
                }
            }
        }
        Ok(())
    }

    pub(super) fn write_at(file: &File, mut bytes: &[u8], mut offset: u64) -> io::Result<()> {
        while !bytes.is_empty() {
            match file.seek_write(bytes, offset)? {
                0 => return Err(io::ErrorKind::WriteZero.into()),
                count => {
                    bytes = &bytes[count..];
                    offset += count as u64;
                }
            }
        }
        Ok(())
    }

    pub(super) fn overwrite_in_place(_dir: &Path) -> io::Result<()> {
        Ok(())
    }

    /// Does nothing. Directories cannot be synced on Windows, and NTFS journals changes to directories.
    pub(super) fn sync_dir(_dir: &Path) -> io::Result<()> {
        Ok(())
    }

    pub(super) fn lock(path: &Path) -> io::Result<File> {
        let mut options = OpenOptions::new();
        options.write(true).create(true).truncate(false).share_mode(0);
        options.open(path).map_err(locked)
    }

    pub(super) fn lock_to_read(path: &Path) -> io::Result<File> {
        OpenOptions::new().read(true).share_mode(SHARE_READ).open(path).map_err(locked)
    }

    fn locked(error: io::Error) -> io::Error {
        match error.raw_os_error() {
            Some(SHARING_VIOLATION) => io::ErrorKind::WouldBlock.into(),
            _ => error,
        }
    }

    /// Returns `u64::MAX`, because querying the free space would need unsafe code. A full disk is still detected when
    /// the next log segment is preallocated.
    pub(super) fn available_bytes(_dir: &Path) -> io::Result<u64> {
        Ok(u64::MAX)
    }

    pub(super) fn is_out_of_files(code: i32) -> bool {
        code == TOO_MANY_OPEN_FILES
    }

    /// Does nothing, because the limit on Windows is high enough.
    pub(crate) fn allow_open_files() {}
}

pub(crate) mod guarded;
pub(crate) mod read_only;
#[cfg(any(test, feature = "test-store"))]
#[cfg_attr(not(test), allow(dead_code, reason = "other crates use only some of the faults"))]
pub(crate) mod faulty;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_keeps_what_was_written_at_offsets() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("file");
        let file = RealDisk.create(&path).unwrap();
        file.write_at(b"world", 6).unwrap();
        file.write_at(b"hello ", 0).unwrap();
        file.sync().unwrap();
        RealDisk.sync_dir(dir.path()).unwrap();
        let file = RealDisk.open(&path).unwrap();
        let mut bytes = vec![0; 11];
        file.read_at(&mut bytes, 0).unwrap();
        assert_eq!((bytes.as_slice(), file.len().unwrap()), (&b"hello world"[..], 11));
        assert_eq!(file.read_at(&mut bytes, 1).unwrap_err().kind(), io::ErrorKind::UnexpectedEof);
        assert_eq!(RealDisk.list(dir.path()).unwrap(), ["file"]);
    }

    #[cfg(unix)]
    #[test]
    fn a_lock_ends_although_a_starting_child_process_has_its_descriptor() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("lock");
        for lock in [system::lock, system::lock_to_read] {
            let held = lock(&path).unwrap();
            let _inherited = held.0.try_clone().unwrap();
            assert_eq!(RealDisk.lock(&path).err().map(|error| error.kind()), Some(io::ErrorKind::WouldBlock));
            drop(held);
            assert!(RealDisk.lock(&path).is_ok());
        }
    }

    #[cfg(unix)]
    #[test]
    fn new_files_and_directories_are_private() {
        use std::os::unix::fs::PermissionsExt as _;
        let dir = tempfile::tempdir().unwrap();
        let at = |name: &str| dir.path().join(name);
        fs::set_permissions(&dir, fs::Permissions::from_mode(0o755)).unwrap();
        RealDisk.create_dir_all(&at("one/two")).unwrap();
        RealDisk.create(&at("file")).unwrap();
        RealDisk.lock(&at("lock")).unwrap();
        let mode = |name| at(name).metadata().unwrap().permissions().mode() & 0o777;
        assert_eq!([".", "one", "one/two", "file", "lock"].map(mode), [0o755, 0o700, 0o700, 0o600, 0o600]);
    }

    #[test]
    fn directories_are_made_with_all_their_parents() {
        let dir = tempfile::tempdir().unwrap();
        let deep = dir.path().join("one/two/three");
        RealDisk.create_dir_all(&deep).unwrap();
        RealDisk.create_dir_all(&deep).unwrap();
        assert!(deep.is_dir());
        std::fs::write(dir.path().join("file"), b"x").unwrap();
        RealDisk.create_dir_all(&dir.path().join("file/below")).unwrap_err();
    }

    #[test]
    fn an_exclusive_lock_blocks_other_locks_until_it_is_dropped() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("lock");
        let held = RealDisk.lock(&path).unwrap();
        let refused = RealDisk.lock(&path).err().map(|error| error.kind());
        assert_eq!(refused, Some(io::ErrorKind::WouldBlock));
        let refused = RealDisk.lock_to_read(&path).err().map(|error| error.kind());
        assert_eq!(refused, Some(io::ErrorKind::WouldBlock));
        drop(held);
        let readers = [RealDisk.lock_to_read(&path).unwrap(), RealDisk.lock_to_read(&path).unwrap()];
        assert!(readers.iter().all(Option::is_some) && RealDisk.lock(&path).is_err());
        drop(readers);
        RealDisk.lock(&path).unwrap();
        assert!(RealDisk.lock_to_read(&dir.path().join("none")).unwrap().is_none());
    }

    #[test]
    fn a_disk_reports_its_free_space() {
        assert!(RealDisk.available_bytes(&std::env::temp_dir()).unwrap() > 0);
    }
}
