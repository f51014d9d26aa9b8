//! Reads hand-written TOML files. Errors name the file and the line, but never quote the file's text, because it may
//! contain secrets.

use std::ops::Range;
use std::path::{Path, PathBuf};

use batched_comm::text;

use crate::node::compressed;

/// The error for a file that is unreadable or invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{}{}: {reason}", path.display(), line.map(|line| format!(", line {line}")).unwrap_or_default())]
pub(crate) struct FileError {
    path: PathBuf,
    /// The line number, starting at 1. `None` if the error concerns the whole file.
    line: Option<usize>,
    reason: String,
}

impl FileError {
    /// Creates an error that concerns the whole file.
    pub(crate) fn new(path: &Path, reason: impl ToString) -> Self {
        Self { path: path.to_owned(), line: None, reason: reason.to_string() }
    }

    /// Creates an error for the line that contains the offset `byte` of `text`.
    pub(crate) fn at(path: &Path, text: &str, byte: usize, reason: impl ToString) -> Self {
        Self::in_line(path, line_of(text, byte), reason)
    }

    /// Creates an error for the line with this number.
    pub(crate) fn in_line(path: &Path, line: usize, reason: impl ToString) -> Self {
        Self { line: Some(line), ..Self::new(path, reason) }
    }

    /// Converts an error of the TOML parser. Only its message is used, because its `Display` output would quote the
    /// line.
    pub(crate) fn wrong_toml(path: &Path, text: &str, error: &toml::de::Error) -> Self {
        let Range { start, .. } = error.span().unwrap_or_default();
        let line = text.lines().nth(line_of(text, start) - 1).unwrap_or_default();
        let hint = match line {
            _ if line.contains(['“', '”', '„', '‘', '’']) => {
                "; replace the typographic quotes with straight ones (\")"
            }
            _ if line.contains(['\u{a0}', '\u{200b}']) => "; the line has a no-break or zero-width space: retype it",
            _ => "",
        };
        Self::at(path, text, start, format!("{}{hint}", error.message()))
    }
}

/// Returns the number of the line that contains the offset `byte`. The first line is 1.
pub(crate) fn line_of(text: &str, byte: usize) -> usize {
    1 + text.bytes().take(byte).filter(|&byte| byte == b'\n').count()
}

/// Reads a whole file in UTF-8, or in UTF-16, which some Windows programs write.
pub(crate) fn read(path: &Path) -> Result<String, FileError> {
    let bytes = std::fs::read(path).map_err(|error| FileError::new(path, error))?;
    compressed::refuse(&bytes).map_err(|error| FileError::new(path, error))?;
    text::decode(&bytes).map(String::from).map_err(|error| FileError::new(path, error))
}

/// Whether only the file's owner can read it, as a file with secrets requires. If root owns the file, the file's group
/// is allowed to read it, too. The same rule applies to the private keys of certificates.
#[cfg(unix)]
pub(crate) fn is_private(path: &Path) -> Result<bool, FileError> {
    use std::os::unix::fs::MetadataExt as _;
    let metadata = std::fs::metadata(path).map_err(|error| FileError::new(path, error))?;
    let others = if metadata.uid() == 0 { 0o037 } else { 0o077 };
    Ok(metadata.mode() & others == 0)
}

#[cfg(not(unix))]
pub(crate) fn is_private(_: &Path) -> Result<bool, FileError> {
    Ok(true)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_name_the_line_and_quote_nothing() {
        let text = "a = 1\nb = \"secret\nc = 2\n";
        let error = toml::from_str::<toml::Table>(text).unwrap_err();
        let error = FileError::wrong_toml(Path::new("f.toml"), text, &error).to_string();
        assert!(error.starts_with("f.toml, line 2: ") && !error.contains("secret"), "{error}");
        assert_eq!(FileError::new(Path::new("f"), "why").to_string(), "f: why");
        assert_eq!((line_of(text, 0), line_of(text, 5), line_of(text, 6), line_of(text, 999)), (1, 1, 2, 4));
    }
}
