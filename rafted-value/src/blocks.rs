//! The framing of all backup files, also of those that other crates write.
//!
//! ```text
//!   file:   magic  version u32  block…  (the last block has kind 0)
//!   block:  length of the rest u32  crc32c of the rest u32  kind u8  fields
//!   field:  a number u64, or a length u32 followed by that many bytes
//! ```
//!
//! All numbers are little-endian. [`BlockWriter`] puts two numbers into the last block: the length of all earlier
//! bytes, and a checksum of all earlier block headers. They reveal blocks that were lost, repeated or swapped.

use std::io;

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

/// The length of a block header, which contains the block's length and checksum.
pub const BLOCK_HEAD_BYTES: usize = 8;
/// The maximum size of a block's body.
pub const MAX_BLOCK_BYTES: usize = 63 << 20;
/// The kind of the last block.
const END: u8 = 0;

/// The destination of a file.
pub type Sink<'a> = &'a mut (dyn AsyncWrite + Unpin + Send);
/// The origin of a file.
pub type Source<'a> = &'a mut (dyn AsyncRead + Unpin + Send);

/// Why a backup file was refused.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum FileError {
    /// The file has another format.
    #[error("it is not a {expected}: it begins with {found:?}")]
    OtherKind {
        /// The name of the expected format.
        expected: &'static str,
        /// The beginning of the file.
        found: String,
    },
    /// A newer program wrote the file.
    #[error(
        "its format has version {found}, and this program reads version {supported}: use the program that wrote it"
    )]
    OtherVersion {
        /// The file's version.
        found: u32,
        /// This program's version.
        supported: u32,
    },
    /// A checksum is wrong.
    #[error("it is damaged: a checksum is wrong")]
    Damaged,
    /// A block has an impossible length.
    #[error("it is damaged: a block has {bytes} bytes, and at most {MAX_BLOCK_BYTES} are possible")]
    TooLarge {
        /// The length in the block's header.
        bytes: usize,
    },
    /// The end of the file is missing.
    #[error("it is cut off: copy it again, or use a backup that has finished")]
    Truncated,
    /// The file continues after its last block.
    #[error("other data follows its end: keep only its first {bytes} bytes")]
    Appended {
        /// The length of the valid part.
        bytes: u64,
    },
    /// The checksum is right, but the fields cannot be parsed.
    #[error("a block cannot be parsed: was the backup written by a newer program?")]
    Unknown,
    /// The file is intact, but this program's type cannot read the data in it.
    #[error("it does not fit this program's type: {reason}")]
    OtherType {
        /// The difference between the types, and the remedy.
        reason: String,
    },
    /// The input has returned an error.
    #[error("it cannot be read: {reason}")]
    Io {
        /// The error's kind.
        kind: io::ErrorKind,
        /// The error's text.
        reason: String,
    },
}

impl From<io::Error> for FileError {
    fn from(error: io::Error) -> Self {
        match error.kind() {
            io::ErrorKind::UnexpectedEof => Self::Truncated,
            kind => Self::Io { kind, reason: error.to_string() },
        }
    }
}

/// A kind of file.
#[derive(Debug, Clone, Copy)]
pub struct Format {
    /// The first bytes of each file: the format's name and a line feed.
    pub magic: &'static str,
    /// Increase this number whenever an older program would misread the new files.
    pub version: u32,
}

impl Format {
    /// Returns the file header, which precedes the first block.
    pub fn head(&self) -> Vec<u8> {
        [self.magic.as_bytes(), &self.version.to_le_bytes()[..]].concat()
    }

    /// Checks a file header.
    pub fn check_head(&self, head: &[u8]) -> Result<(), FileError> {
        let version = head.strip_prefix(self.magic.as_bytes()).and_then(|version| version.try_into().ok());
        match version.map(u32::from_le_bytes) {
            Some(found) if found == self.version => Ok(()),
            Some(found) => Err(FileError::OtherVersion { found, supported: self.version }),
            None => {
                let found = String::from_utf8_lossy(head).split('\n').next().unwrap_or_default().to_owned();
                Err(FileError::OtherKind { expected: self.magic.trim_end(), found })
            }
        }
    }
}

/// Returns the block with this body.
pub fn frame(body: &[u8]) -> Vec<u8> {
    [&head_of(body)[..], body].concat()
}

/// Checks exactly one block, and returns its body.
pub fn unframe(block: &[u8]) -> Result<&[u8], FileError> {
    let (head, body) = block.split_first_chunk::<BLOCK_HEAD_BYTES>().ok_or(FileError::Damaged)?;
    block_bytes(*head)?;
    if *head == head_of(body) { Ok(body) } else { Err(FileError::Damaged) }
}

/// Reads a block header, and returns the number of bytes that follow it.
pub fn block_bytes(head: [u8; BLOCK_HEAD_BYTES]) -> Result<usize, FileError> {
    let [a, b, c, d, ..] = head;
    let bytes = u32::from_le_bytes([a, b, c, d]) as usize;
    if bytes <= MAX_BLOCK_BYTES { Ok(bytes) } else { Err(FileError::TooLarge { bytes }) }
}

/// Appends a field of bytes to a body.
pub fn put(body: &mut Vec<u8>, bytes: &[u8]) {
    body.extend(length(bytes).to_le_bytes());
    body.extend_from_slice(bytes);
}

fn head_of(body: &[u8]) -> [u8; BLOCK_HEAD_BYTES] {
    ((u64::from(crc32c::crc32c(body)) << 32) | u64::from(length(body))).to_le_bytes()
}

/// The length as the format stores it. Blocks are far below 4 GiB.
fn length(bytes: &[u8]) -> u32 {
    u32::try_from(bytes.len()).unwrap_or(u32::MAX)
}

/// The unread part of a block's body. Its methods return `None` if bytes are missing.
pub struct Fields<'a>(pub &'a [u8]);

impl<'a> Fields<'a> {
    /// Reads one byte.
    pub fn kind(&mut self) -> Option<u8> {
        let (kind, rest) = self.0.split_first()?;
        self.0 = rest;
        Some(*kind)
    }

    /// Reads a number.
    pub fn number(&mut self) -> Option<u64> {
        let (number, rest) = self.0.split_first_chunk()?;
        self.0 = rest;
        Some(u64::from_le_bytes(*number))
    }

    /// Reads a field that [`put`] has written.
    pub fn bytes(&mut self) -> Option<&'a [u8]> {
        let (length, rest) = self.0.split_first_chunk()?;
        let (bytes, rest) = rest.split_at_checked(u32::from_le_bytes(*length) as usize)?;
        self.0 = rest;
        Some(bytes)
    }

    /// Reads a field of bytes as UTF-8.
    pub fn text(&mut self) -> Option<String> {
        String::from_utf8(self.bytes()?.to_vec()).ok()
    }

    /// Whether all bytes have been read.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

/// The length of a file so far, and the checksum of its block headers.
struct Totals {
    bytes: u64,
    checksum: u32,
}

impl Totals {
    fn add(&mut self, block: &[u8]) {
        self.bytes += block.len() as u64;
        self.checksum = crc32c::crc32c_append(self.checksum, &block[..BLOCK_HEAD_BYTES]);
    }

    fn end(&self) -> Vec<u8> {
        [&[END][..], &self.bytes.to_le_bytes()[..], &u64::from(self.checksum).to_le_bytes()[..]].concat()
    }
}

/// Writes a file. The file is valid only after [`BlockWriter::finish`].
pub struct BlockWriter<'a> {
    out: Sink<'a>,
    totals: Totals,
}

impl<'a> BlockWriter<'a> {
    /// Writes the file header.
    pub async fn begin(out: Sink<'a>, format: Format) -> io::Result<Self> {
        let head = format.head();
        out.write_all(&head).await?;
        Ok(Self { out, totals: Totals { bytes: head.len() as u64, checksum: 0 } })
    }

    /// Writes a block. The first byte of `body` is its kind, which must be above 0.
    pub async fn write(&mut self, body: &[u8]) -> io::Result<()> {
        let bytes = body.len();
        if bytes > MAX_BLOCK_BYTES {
            return Err(io::Error::other(format!("a block has {bytes} bytes, and may have {MAX_BLOCK_BYTES}")));
        }
        let block = frame(body);
        self.totals.add(&block);
        self.out.write_all(&block).await
    }

    /// Writes the last block, flushes the output, and returns the length of the file.
    pub async fn finish(mut self) -> io::Result<u64> {
        let end = self.totals.end();
        self.write(&end).await?;
        self.out.flush().await?;
        Ok(self.totals.bytes)
    }
}

/// Reads a file that a [`BlockWriter`] has written.
pub struct BlockReader<'a> {
    input: Source<'a>,
    totals: Totals,
    has_ended: bool,
}

impl<'a> BlockReader<'a> {
    /// Reads and checks the file header.
    pub async fn open(input: Source<'a>, format: Format) -> Result<Self, FileError> {
        let expected = format.head();
        let (mut head, mut filled) = (vec![0; expected.len()], 0);
        while filled < head.len() {
            match input.read(&mut head[filled..]).await? {
                0 if expected.starts_with(&head[..filled]) => return Err(FileError::Truncated),
                0 => break,
                count => filled += count,
            }
        }
        format.check_head(&head[..filled])?;
        Ok(Self { input, totals: Totals { bytes: filled as u64, checksum: 0 }, has_ended: false })
    }

    /// Returns the body of the next block. Only `None` proves that the file is complete.
    pub async fn read(&mut self) -> Result<Option<Vec<u8>>, FileError> {
        if self.has_ended {
            return Ok(None);
        }
        let mut head = [0; BLOCK_HEAD_BYTES];
        self.input.read_exact(&mut head).await?;
        let mut block = vec![0; BLOCK_HEAD_BYTES + block_bytes(head)?];
        block[..BLOCK_HEAD_BYTES].copy_from_slice(&head);
        self.input.read_exact(&mut block[BLOCK_HEAD_BYTES..]).await?;
        let (body, end) = (unframe(&block)?, self.totals.end());
        self.totals.add(&block);
        if body.first().is_some_and(|kind| *kind != END) {
            return Ok(Some(body.to_vec()));
        }
        if body != end.as_slice() {
            return Err(FileError::Damaged);
        }
        if self.input.read(&mut head).await? > 0 {
            return Err(FileError::Appended { bytes: self.totals.bytes });
        }
        self.has_ended = true;
        Ok(None)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FORMAT: Format = Format { magic: "test file\n", version: 1 };

    async fn read(mut file: &[u8]) -> Result<Vec<Vec<u8>>, FileError> {
        let (mut reader, mut bodies) = (BlockReader::open(&mut file, FORMAT).await?, Vec::new());
        while let Some(body) = reader.read().await? {
            bodies.push(body);
        }
        Ok(bodies)
    }

    #[tokio::test]
    async fn every_cut_every_changed_byte_and_every_moved_block_is_noticed() {
        let mut file = Vec::<u8>::new();
        let mut writer = BlockWriter::begin(&mut file, FORMAT).await.unwrap();
        writer.write(b"123456789").await.unwrap();
        writer.write(b"abcdefghi").await.unwrap();
        assert_eq!(writer.finish().await.unwrap(), 73);
        assert_eq!(file[..31], *b"test file\n\x01\0\0\0\x09\0\0\0\x83\x92\x06\xe3123456789");
        assert_eq!(read(&file).await, Ok(vec![b"123456789".to_vec(), b"abcdefghi".to_vec()]));
        for at in 0..file.len() {
            assert_eq!(read(&file[..at]).await, Err(FileError::Truncated), "{at}");
            let mut damaged = file.clone();
            damaged[at] ^= 0x10;
            assert!(read(&damaged).await.is_err(), "{at}");
        }
        let (head, one, two, end) = (&file[..14], &file[14..31], &file[31..48], &file[48..]);
        for blocks in [vec![head, two, one, end], vec![head, one, end], vec![head, one, one, two, end]] {
            assert_eq!(read(&blocks.concat()).await, Err(FileError::Damaged));
        }
        assert_eq!(read(&file.repeat(2)).await, Err(FileError::Appended { bytes: 73 }));
    }
}
