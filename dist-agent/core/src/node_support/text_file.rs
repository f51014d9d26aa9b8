//! Reads hand-written files. Errors name the file and the line, but never quote the file's text, because it may
//! contain secrets.

use std::path::Path;

use batched_comm::text;
use dist_agent_api::Location;

/// The error for a file that is unreadable or invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{path}{}: {reason}", line.map(|line| format!(", line {line}")).unwrap_or_default())]
pub struct FileError {
    path: Location,
    /// The line number, starting at 1. `None` if the error concerns the whole file.
    line: Option<usize>,
    reason: String,
}

impl FileError {
    /// Creates an error that concerns the whole file.
    pub fn new(path: &Path, reason: impl ToString) -> Self {
        Self { path: Location::of_path(path), line: None, reason: reason.to_string() }
    }

    /// Creates an error for the line that contains the offset `byte` of `text`.
    pub fn at(path: &Path, text: &str, byte: usize, reason: impl ToString) -> Self {
        Self::in_line(path, line_of(text, byte), reason)
    }

    /// Creates an error for the line with this number.
    pub fn in_line(path: &Path, line: usize, reason: impl ToString) -> Self {
        Self { line: Some(line), ..Self::new(path, reason) }
    }
}

/// Returns the number of the line that contains the offset `byte`. The first line is 1.
pub fn line_of(text: &str, byte: usize) -> usize {
    1 + text.bytes().take(byte).filter(|&byte| byte == b'\n').count()
}

/// Reads a whole file in UTF-8, or in UTF-16, which some Windows programs write.
pub fn read(path: &Path) -> Result<String, FileError> {
    text::read(path).map_err(|error| FileError::new(path, error))
}

/// Whether only the file's owner can read it, as a file with secrets requires. If root owns the file, the file's group
/// is allowed to read it, too. The same rule applies to the private keys of certificates.
#[cfg(unix)]
pub fn is_private(path: &Path) -> Result<bool, FileError> {
    use std::os::unix::fs::MetadataExt as _;
    let metadata = std::fs::metadata(path).map_err(|error| FileError::new(path, error))?;
    let others = if metadata.uid() == 0 { 0o037 } else { 0o077 };
    Ok(metadata.mode() & others == 0)
}

#[cfg(not(unix))]
pub fn is_private(_: &Path) -> Result<bool, FileError> {
    Ok(true)
}
