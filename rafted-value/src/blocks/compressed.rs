//! Recognizes compressed data by its first bytes, so that an error can name the cause.

/// The error for input that must be unpacked first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("it is compressed with {format}: unpack it with {tool}")]
pub struct Compressed {
    /// The name of the compression.
    pub format: &'static str,
    tool: &'static str,
}

/// Returns an error if `start` is the beginning of a compressed file.
pub fn refuse(start: &[u8]) -> Result<(), Compressed> {
    let (format, tool) = match start {
        [0x1f, 0x8b, ..] => ("gzip", "gunzip"),
        [b'P', b'K', 3, 4, ..] => ("zip", "unzip"),
        [0xfd, b'7', b'z', b'X', b'Z', 0, ..] => ("xz", "unxz"),
        [0x28, 0xb5, 0x2f, 0xfd, ..] => ("zstd", "unzstd"),
        [b'B', b'Z', b'h', _, b'1', b'A', b'Y', b'&', ..] => ("bzip2", "bunzip2"),
        [b'7', b'z', 0xbc, 0xaf, ..] => ("7-Zip", "7z"),
        _ => return Ok(()),
    };
    Err(Compressed { format, tool })
}
