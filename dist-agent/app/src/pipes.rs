//! The two named pipes between the node and a runner, which carry lines. Inherited descriptors would be simpler, but
//! wrappers such as `npm run` close them, and the standard streams belong to the user's code.

use std::fs::File;
use std::io::{self, BufRead, BufReader, ErrorKind, Read, Seek, Write};
use std::path::Path;
use std::time::{Duration, Instant};

use tempfile::TempDir;

use crate::protocol::MAX_LINE_BYTES;
use crate::system::{self, Access};

/// The size of one read, which is the capacity of a pipe on Linux.
const READ_BYTES: usize = 64 << 10;
/// A buffer shrinks to this size after a longer line.
pub(crate) const KEPT_BUFFER_BYTES: usize = 256 << 10;
/// The longest wait before a pipe is tried again, because not every system's `poll` reports a closed named pipe.
const MAX_POLL_TIME: Duration = Duration::from_millis(500);

/// A private folder with the pipes `calls` and `results`, and the file `progress`, which a runner has yet to open.
#[derive(Debug)]
pub struct Pipes {
    folder: TempDir,
    sender: Sender,
    pub(crate) receiver: Receiver,
    /// Without these, the pipes would look closed until the runner has opened them.
    _runner_ends: [File; 2],
}

/// The node's end of `calls`. If it is dropped, the runner exits.
#[derive(Debug)]
pub struct Sender(File);

/// The node's end of `results`.
#[derive(Debug)]
pub struct Receiver {
    pipe: BufReader<File>,
    /// The last line with its line break, or the beginning of the next line.
    line: Vec<u8>,
    progress: File,
}

/// Why a line was not sent or received.
#[derive(Debug, thiserror::Error)]
pub enum PipeError {
    /// The runner has closed its end.
    #[error("the runner has ended")]
    Closed,
    /// The deadline has passed.
    #[error("the runner has not answered in time")]
    TimedOut,
    /// The line exceeds [`MAX_LINE_BYTES`].
    #[error("a message has more than the allowed {} bytes: pass less data in one call", MAX_LINE_BYTES)]
    TooLong,
    /// The system has reported another error.
    #[error("the pipe to the runner has failed: {0}")]
    Other(io::Error),
}

impl Pipes {
    /// Creates the folder and the pipes.
    pub fn create() -> io::Result<Self> {
        let folder = system::private_folder()?;
        let (calls_reader, calls) = system::named_pipe(&folder.path().join("calls"))?;
        let (results, results_writer) = system::named_pipe(&folder.path().join("results"))?;
        let mut progress = File::create_new(folder.path().join("progress"))?;
        progress.write_all(&0_u64.to_ne_bytes())?;
        let receiver = Receiver { pipe: BufReader::with_capacity(READ_BYTES, results), line: Vec::new(), progress };
        Ok(Self { folder, sender: Sender(calls), receiver, _runner_ends: [calls_reader, results_writer] })
    }

    /// The folder, which the runner needs.
    pub fn folder(&self) -> &Path {
        self.folder.path()
    }

    /// Deletes the folder. Call this once the runner has opened both pipes.
    pub(crate) fn connected(self) -> (Sender, Receiver) {
        (self.sender, self.receiver)
    }
}

impl Sender {
    /// Sends a line, which includes its line break. After any error but `TooLong`, a part may have been sent.
    pub fn send(&mut self, mut line: &[u8], deadline: Option<Instant>) -> Result<(), PipeError> {
        if line.len() > MAX_LINE_BYTES + 1 {
            return Err(PipeError::TooLong);
        }
        while !line.is_empty() {
            match self.0.write(line) {
                Ok(written) => line = &line[written..],
                Err(error) => {
                    check_retry(error, deadline)?;
                    wait(&self.0, Access::Write, deadline)?;
                }
            }
        }
        Ok(())
    }

    /// Whether the runner has certainly not read all that was sent.
    pub(crate) fn has_unread_bytes(&self) -> bool {
        system::has_unread_bytes(&self.0)
    }
}

impl Receiver {
    /// Returns the next line, without its line break. After a timeout, the next call continues the same line.
    pub fn receive(&mut self, deadline: Option<Instant>) -> Result<&[u8], PipeError> {
        if self.line.ends_with(b"\n") {
            self.line.clear();
            self.line.shrink_to(KEPT_BUFFER_BYTES);
        }
        loop {
            if self.pipe.buffer().is_empty() {
                wait(self.pipe.get_ref(), Access::Read, deadline)?;
            }
            let room = MAX_LINE_BYTES + 1 - self.line.len();
            let read = (&mut self.pipe).take(room as u64).read_until(b'\n', &mut self.line);
            match read {
                Ok(_) if self.line.ends_with(b"\n") => break,
                Ok(_) if self.line.len() > MAX_LINE_BYTES => return Err(PipeError::TooLong),
                Ok(_) => return Err(PipeError::Closed),
                Err(error) => check_retry(error, deadline)?,
            }
        }
        Ok(&self.line[..self.line.len() - 1])
    }

    /// Reads the number that the runner has last written to the file `progress`.
    pub(crate) fn progress(&self) -> Option<u64> {
        let (mut file, mut bytes) = (&self.progress, [0; size_of::<u64>()]);
        file.rewind().and_then(|()| file.read_exact(&mut bytes)).ok()?;
        Some(u64::from_ne_bytes(bytes))
    }

    /// Whether the pipe is open and empty, as it must be between two calls.
    pub(crate) fn is_quiet(&mut self) -> bool {
        self.pipe.fill_buf().is_err_and(|error| matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted))
    }
}

pub(crate) fn has_passed(deadline: Option<Instant>) -> bool {
    deadline.is_some_and(|deadline| Instant::now() >= deadline)
}

/// Returns `Ok` if a failed read or write should be tried again.
fn check_retry(error: io::Error, deadline: Option<Instant>) -> Result<(), PipeError> {
    match error.kind() {
        ErrorKind::WouldBlock if has_passed(deadline) => Err(PipeError::TimedOut),
        ErrorKind::WouldBlock | ErrorKind::Interrupted => Ok(()),
        ErrorKind::BrokenPipe => Err(PipeError::Closed),
        _ => Err(PipeError::Other(error)),
    }
}

fn wait(pipe: &File, access: Access, deadline: Option<Instant>) -> Result<(), PipeError> {
    let left = deadline.map_or(MAX_POLL_TIME, |deadline| deadline.saturating_duration_since(Instant::now()));
    system::wait_for(pipe, access, left.min(MAX_POLL_TIME)).map_err(PipeError::Other)
}

#[cfg(test)]
#[cfg(unix)]
mod tests {
    use super::*;

    /// Returns the node's ends, and the runner's ends of `calls` and `results`.
    fn connected() -> (Sender, Receiver, File, File) {
        let pipes = Pipes::create().unwrap();
        let folder = pipes.folder().to_owned();
        let calls = File::open(folder.join("calls")).unwrap();
        let results = File::options().write(true).open(folder.join("results")).unwrap();
        let (sender, receiver) = pipes.connected();
        assert!(!folder.exists());
        (sender, receiver, calls, results)
    }

    #[test]
    fn only_complete_lines_are_received() {
        let (_sender, mut receiver, _calls, mut results) = connected();
        assert!(receiver.is_quiet());
        results.write_all(b"one\ntw").unwrap();
        assert_eq!(receiver.receive(None).unwrap(), b"one");
        assert!(!receiver.is_quiet());
        assert!(matches!(receiver.receive(Some(Instant::now())), Err(PipeError::TimedOut)));
        results.write_all(b"o\nthr").unwrap();
        drop(results);
        assert_eq!(receiver.receive(None).unwrap(), b"two");
        assert!(matches!(receiver.receive(None), Err(PipeError::Closed)));
    }

    #[test]
    fn a_line_has_a_limit() {
        let (_sender, mut receiver, _calls, mut results) = connected();
        let writer = std::thread::spawn(move || {
            for last in [b"\n", b"x"] {
                results.write_all(&vec![0; MAX_LINE_BYTES]).unwrap();
                results.write_all(last).unwrap();
            }
        });
        assert_eq!(receiver.receive(None).unwrap().len(), MAX_LINE_BYTES);
        assert!(matches!(receiver.receive(None), Err(PipeError::TooLong)));
        writer.join().unwrap();
    }

    #[test]
    fn a_runner_that_does_not_read_cannot_block_the_sender() {
        let (mut sender, _receiver, calls, _results) = connected();
        let line = vec![0; 4 << 20];
        assert!(matches!(sender.send(&line, Some(Instant::now())), Err(PipeError::TimedOut)));
        drop(calls);
        assert!(matches!(sender.send(&line, None), Err(PipeError::Closed)));
    }
}
