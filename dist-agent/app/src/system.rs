//! The system calls that only Unix has. On other systems, no pipe can be created, so no runner starts.

#[cfg(not(unix))]
pub(crate) use self::other::*;
#[cfg(unix)]
pub(crate) use self::unix::*;

/// The use of one end of a pipe.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Access {
    Read,
    Write,
}

#[cfg(unix)]
mod unix {
    use std::fs::{File, Permissions};
    use std::io;
    use std::os::unix::fs::{FileExt, PermissionsExt};
    use std::os::unix::process::CommandExt;
    use std::path::Path;
    use std::process::{Child, Command, ExitStatus};
    use std::time::Duration;

    use rustix::event::{PollFd, PollFlags, Timespec, poll};
    use rustix::fs::{Mode, OFlags};
    use rustix::io::Errno;
    use rustix::process::{Pid, Signal, WaitOptions, kill_process_group, waitpgid};
    use tempfile::TempDir;

    use super::Access;

    /// Creates a folder that only this user can open. If the disk is full or read-only, the folder is in memory.
    pub(crate) fn private_folder() -> io::Result<TempDir> {
        let mut builder = tempfile::Builder::new();
        builder.prefix("dist-agent-pipes-").permissions(Permissions::from_mode(0o700));
        builder.tempdir().or_else(|error| builder.tempdir_in("/dev/shm").map_err(|_| error))
    }

    /// Creates a named pipe, and returns its ends for reading and for writing. Neither end blocks.
    pub(crate) fn named_pipe(path: &Path) -> io::Result<(File, File)> {
        make_fifo(path)?;
        let open = |access: OFlags| rustix::fs::open(path, access | OFlags::NONBLOCK | OFlags::CLOEXEC, Mode::empty());
        Ok((File::from(open(OFlags::RDONLY)?), File::from(open(OFlags::WRONLY)?)))
    }

    #[cfg(not(target_vendor = "apple"))]
    fn make_fifo(path: &Path) -> io::Result<()> {
        Ok(rustix::fs::mkfifoat(rustix::fs::CWD, path, Mode::RUSR | Mode::WUSR)?)
    }

    /// rustix has no `mkfifoat` for macOS.
    #[cfg(target_vendor = "apple")]
    fn make_fifo(path: &Path) -> io::Result<()> {
        let status = Command::new("/usr/bin/mkfifo").arg(path).status()?;
        if status.success() { Ok(()) } else { Err(io::Error::other(format!("mkfifo has failed ({status})"))) }
    }

    /// Waits until the pipe is ready, a signal arrives, or the time has passed.
    pub(crate) fn wait_for(pipe: &File, access: Access, time: Duration) -> io::Result<()> {
        let flags = if access == Access::Read { PollFlags::IN } else { PollFlags::OUT };
        match poll(&mut [PollFd::new(pipe, flags)], Timespec::try_from(time).ok().as_ref()) {
            Ok(_) | Err(Errno::INTR) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    pub(crate) fn has_unread_bytes(pipe: &File) -> bool {
        rustix::io::ioctl_fionread(pipe).is_ok_and(|bytes| bytes > 0)
    }

    /// Reads from the start of a file, with one system call.
    pub(crate) fn read_start(file: &File, buffer: &mut [u8]) -> io::Result<usize> {
        file.read_at(buffer, 0)
    }

    pub(crate) fn page_bytes() -> u64 {
        rustix::param::page_size() as u64
    }

    pub(crate) fn spawn_group(command: &mut Command) -> io::Result<Child> {
        command.process_group(0).spawn()
    }

    /// Kills a child with its process group, and waits for the child.
    pub(crate) fn kill_group(child: &mut Child) -> io::Result<ExitStatus> {
        let group = Pid::from_child(child);
        let _ = kill_process_group(group, Signal::KILL);
        // The child may have left its group.
        let _ = child.kill();
        let status = child.wait();
        // The first process of a container inherits the child's children, which would stay as zombies.
        while std::process::id() == 1 && waitpgid(group, WaitOptions::empty()).is_ok() {}
        status
    }
}

#[cfg(not(unix))]
mod other {
    use std::fs::File;
    use std::io::{self, ErrorKind::Unsupported};
    use std::path::Path;
    use std::process::{Child, Command, ExitStatus};
    use std::time::Duration;

    use super::Access;

    pub(crate) fn private_folder() -> io::Result<tempfile::TempDir> {
        Err(Unsupported.into())
    }

    pub(crate) fn named_pipe(_: &Path) -> io::Result<(File, File)> {
        Err(Unsupported.into())
    }

    pub(crate) fn wait_for(_: &File, _: Access, _: Duration) -> io::Result<()> {
        Err(Unsupported.into())
    }

    pub(crate) fn has_unread_bytes(_: &File) -> bool {
        false
    }

    pub(crate) fn read_start(_: &File, _: &mut [u8]) -> io::Result<usize> {
        Err(Unsupported.into())
    }

    pub(crate) fn page_bytes() -> u64 {
        0
    }

    pub(crate) fn spawn_group(_: &mut Command) -> io::Result<Child> {
        Err(Unsupported.into())
    }

    pub(crate) fn kill_group(_: &mut Child) -> io::Result<ExitStatus> {
        Err(Unsupported.into())
    }
}
