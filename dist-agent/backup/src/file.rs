//! Reads a backup as often as a restore needs it. A compressed file is unpacked during each pass. Data that can be read
//! only once is first copied to a temporary file.

mod temporary;

use std::cell::Cell;
use std::fmt::Display;
use std::fs::File;
use std::io::{self, BufRead, BufReader, IsTerminal as _, Read, Seek as _};
use std::path::{Path, PathBuf};

use flate2::read::MultiGzDecoder;

use self::temporary::Temporary;
use crate::format::{self, BLOCK_HEAD_BYTES, Block, FormatError, HEAD_BYTES, SealCheck};
use crate::{Error, file_error};

/// The highest value of `zstd --long`. Only a file that was written with it needs that much memory.
const MAX_WINDOW_LOG: u32 = if usize::BITS < 64 { 30 } else { 31 };

const CUT_OFF: &str = "the file is cut off: the backup is incomplete";

/// Gets a block and its encoding.
type Take<'a> = &'a mut dyn FnMut(Block, &[u8]) -> Result<(), Error>;

/// Shows the progress of a pass. It gets a word for the pass and the total size, and its result gets each block.
pub type Meter = fn(&'static str, Option<u64>) -> Box<dyn FnMut(&Block, usize)>;

/// Shows nothing.
#[cfg(any(test, feature = "test-store"))]
pub const SILENT: Meter = |_, _| Box::new(|_, _| ());

/// A backup. It stays open, so a job that replaces or deletes the file does not disturb the restore.
pub struct BackupFile {
    name: PathBuf,
    file: File,
    /// The size without compression. It is known at the latest after the first pass.
    bytes: Cell<Option<u64>>,
    meter: Meter,
}

impl BackupFile {
    /// Opens a file or a pipe. `-` is standard input, unless a file has this name.
    pub fn open(path: &Path, meter: Meter) -> Result<Self, Error> {
        if path == Path::new("-") {
            if path.exists() {
                eprintln!("reading the file with the name \"-\"; for standard input, give /dev/stdin");
            } else if io::stdin().is_terminal() {
                return Err(Error::Input("standard input is a terminal: pipe a backup in, or give a file".into()));
            } else {
                return Self::of_pipe(Path::new("standard input"), &mut io::stdin().lock(), meter);
            }
        }
        let failed = |error: io::Error| file_error(path, &error);
        let with_slip = |error| match dist_agent_api::slip(path) {
            Some(slip) => file_error(path, &format!("{error}; {slip}")),
            None => failed(error),
        };
        let mut file = File::open(path).map_err(with_slip)?;
        let found = file.metadata().map_err(failed)?;
        if !found.is_file() {
            return Self::of_pipe(path, &mut file, meter);
        }
        let is_plain = read_start(&mut file).map_err(failed)?.starts_with(&format::head());
        Ok(Self { name: path.to_owned(), file, bytes: Cell::new(is_plain.then_some(found.len())), meter })
    }

    fn of_pipe(name: &Path, pipe: &mut dyn Read, meter: Meter) -> Result<Self, Error> {
        Self::copy(name, meter, |take| read(name, pipe, take).map(drop))
    }

    /// Makes a temporary file. `fill` provides all blocks except for the end marker.
    pub fn copy(name: &Path, meter: Meter, fill: impl FnOnce(Take<'_>) -> Result<(), Error>) -> Result<Self, Error> {
        let (mut copy, mut progress) = (Temporary::new(&std::env::temp_dir())?, meter("fetched", None));
        copy.write(&format::head())?;
        fill(&mut |block: Block, bytes: &[u8]| {
            progress(&block, bytes.len());
            copy.write(bytes)
        })?;
        copy.write(&Block::End.to_bytes())?;
        let (file, bytes) = copy.finish()?;
        Ok(Self { name: name.to_owned(), file, bytes: Cell::new(Some(bytes)), meter })
    }

    /// Calls `take` with each block and its encoding, except for the seals and the end marker. `what` names this pass
    /// in the progress bar.
    pub fn for_each_block(
        &self,
        what: &'static str,
        mut take: impl FnMut(Block, &[u8]) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let (mut file, mut progress) = (&self.file, (self.meter)(what, self.bytes.get()));
        file.rewind().map_err(|error| self.error(&error))?;
        let bytes = read(&self.name, &mut file, &mut |block, bytes| {
            progress(&block, bytes.len());
            take(block, bytes)
        })?;
        self.bytes.set(Some(bytes));
        Ok(())
    }

    /// After a pass, returns the size without compression, seals and padding.
    pub fn bytes(&self) -> u64 {
        self.bytes.get().unwrap_or_default()
    }

    pub fn error(&self, reason: &dyn Display) -> Error {
        file_error(&self.name, reason)
    }
}

/// Reads a whole backup, and returns its size. An error about a block includes the block's byte offset. The size leaves
/// out the seals, so that it is the same for a file and its temporary copy.
pub(crate) fn read(name: &Path, input: &mut dyn Read, take: Take<'_>) -> Result<u64, Error> {
    let (mut input, context) = unpacked(input).map_err(|error| file_error(name, &error))?;
    let refuse = |reason: &dyn Display| file_error(name, &format!("{context}{reason}"));
    let wrong = |at: u64, reason: &dyn Display| refuse(&format!("from byte {at} on, {reason}"));
    let unreadable = |at: u64, error: io::Error| match error.kind() {
        io::ErrorKind::UnexpectedEof => wrong(at, &CUT_OFF),
        _ => wrong(at, &format!("it is damaged or cannot be read: {error}")),
    };
    let start = read_start(&mut input).map_err(|error| unreadable(0, error))?;
    check_start(&start).map_err(|reason| refuse(&reason))?;
    let (mut input, mut at) = (BufReader::new(input), HEAD_BYTES as u64);
    let (mut seals, mut seal_bytes) = (SealCheck::default(), 0);
    loop {
        let mut head = [0; BLOCK_HEAD_BYTES];
        input.read_exact(&mut head).map_err(|error| unreadable(at, error))?;
        let length = format::block_bytes(head).map_err(|error| wrong(at, &error))?;
        let mut bytes = vec![0; BLOCK_HEAD_BYTES + length];
        bytes[..BLOCK_HEAD_BYTES].copy_from_slice(&head);
        input.read_exact(&mut bytes[BLOCK_HEAD_BYTES..]).map_err(|error| unreadable(at, error))?;
        let block = Block::from_bytes(&bytes).map_err(|error| wrong(at, &error))?;
        seals.add(&block, &bytes).map_err(|reason| refuse(&format!("it is damaged, because {reason}")))?;
        at += bytes.len() as u64;
        match block {
            Block::End => break,
            _ if block.is_seal() => seal_bytes += bytes.len() as u64,
            _ => take(block, &bytes)?,
        }
    }
    // If a job appends its backups to one file, a restore would otherwise use the oldest one.
    if has_more_than_padding(input).map_err(|error| unreadable(at, error))? {
        return Err(refuse(&format!(
            "more data follows the end of the backup, perhaps a second backup: split the file with `head -c {at}` and \
             `tail -c +{}`, and restore one part",
            at + 1
        )));
    }
    Ok(at - seal_bytes)
}

/// Returns the data without its compression, and the first words of an error about this data.
fn unpacked(input: &mut dyn Read) -> io::Result<(Box<dyn Read + '_>, &'static str)> {
    let start = read_start(input)?;
    let whole = io::Cursor::new(start.clone()).chain(input);
    match start[..] {
        [0x1f, 0x8b, ..] => Ok((Box::new(MultiGzDecoder::new(whole)), "unpacked with gzip, ")),
        // `pzstd` begins with a skippable frame.
        [0x28, 0xb5, 0x2f, 0xfd, ..] | [0x50..=0x5f, 0x2a, 0x4d, 0x18, ..] => {
            let mut decoder = zstd::Decoder::new(whole)?;
            decoder.window_log_max(MAX_WINDOW_LOG)?;
            Ok((Box::new(decoder), "unpacked with zstd, "))
        }
        _ => Ok((Box::new(whole), "")),
    }
}

fn read_start(input: &mut dyn Read) -> io::Result<Vec<u8>> {
    let mut start = Vec::new();
    Read::take(input, HEAD_BYTES as u64).read_to_end(&mut start)?;
    Ok(start)
}

fn check_start(start: &[u8]) -> Result<(), String> {
    format::check_head(start).map_err(|error| match error {
        _ if start.is_empty() => "it is empty, and so not a dist-agent backup: check the command that wrote it".into(),
        FormatError::OtherKind { .. } => format!(
            "{error}; give the unchanged file, which may be compressed with gzip or zstd. Unpack or decrypt any other \
             format, and pipe the result into `ctl restore -`"
        ),
        _ => error.to_string(),
    })
}

fn has_more_than_padding(rest: impl BufRead) -> io::Result<bool> {
    let is_padding = |byte: &u8| *byte == 0 || byte.is_ascii_whitespace();
    Ok(rest.bytes().find(|byte| !byte.as_ref().is_ok_and(is_padding)).transpose()?.is_some())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn count(file: Result<BackupFile, Error>) -> Result<usize, Error> {
        let (file, mut count) = (file?, 0);
        file.for_each_block("read", |_, _| Ok(()))?;
        file.for_each_block("read again", |_, _| {
            count += 1;
            Ok(())
        })?;
        Ok(count)
    }

    /// Reads the bytes from a file that is deleted meanwhile, and from a pipe whose first byte arrives alone.
    fn blocks(bytes: &[u8]) -> Result<usize, String> {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("backup");
        std::fs::write(&path, bytes).unwrap();
        let (first, rest) = bytes.split_at(bytes.len().min(1));
        let opened =
            [BackupFile::open(&path, SILENT), BackupFile::of_pipe(&path, &mut Read::chain(first, rest), SILENT)];
        drop(directory);
        let [of_file, of_pipe] = opened.map(|file| count(file).map_err(|error| error.to_string()));
        assert_eq!(of_file, of_pipe);
        of_file
    }

    fn with_gzip(bytes: &[u8]) -> Vec<u8> {
        let mut packed = Vec::new();
        flate2::read::GzEncoder::new(bytes, flate2::Compression::fast()).read_to_end(&mut packed).unwrap();
        packed
    }

    fn with_zstd(bytes: &[u8]) -> Vec<u8> {
        zstd::encode_all(bytes, 1).unwrap()
    }

    #[test]
    fn a_compressed_backup_is_read_only_if_it_is_whole() {
        let keys = Block::Keys { keyspace: "k".into(), keys: vec![("a".into(), vec![7; 1_000])] }.to_bytes();
        let whole = [format::head(), keys, Block::End.to_bytes()].concat();
        for pack in [with_gzip, with_zstd] {
            let packed = pack(&whole);
            assert_eq!(blocks(&packed), Ok(1));
            assert_eq!(blocks(&[pack(&whole[..9]), pack(&whole[9..])].concat()), Ok(1));
            assert!(blocks(&packed.repeat(2)).unwrap_err().contains("a second backup"));
            assert!(blocks(&packed[..packed.len() - 1]).unwrap_err().contains("cut off"));
            assert!(blocks(&pack(&whole[..600])).unwrap_err().contains("cut off"));
            assert!(
                blocks(&pack(&[&[0; 257][..], b"ustar"].concat())).unwrap_err().contains("not a dist-agent backup")
            );
        }
        assert_eq!(blocks(&[b"\x50\x2a\x4d\x18\x01\0\0\0x".to_vec(), with_zstd(&whole)].concat()), Ok(1));
    }

    #[test]
    fn a_file_is_read_completely_or_the_error_names_the_offset() {
        let keys = Block::Keys { keyspace: "k".into(), keys: vec![("a".into(), vec![7; 100])] }.to_bytes();
        let whole = [format::head(), keys.clone(), keys, Block::End.to_bytes()].concat();
        assert_eq!(blocks(&whole), Ok(2));
        let second = HEAD_BYTES + (whole.len() - HEAD_BYTES - Block::End.to_bytes().len()) / 2;
        let mut damaged = whole.clone();
        damaged[second + 50] ^= 1;
        let error = blocks(&damaged).unwrap_err();
        assert!(error.contains(&format!("from byte {second} on")) && error.contains("checksum"), "{error}");
        for length in [whole.len() - 1, whole.len() - 9, second + 50, HEAD_BYTES] {
            let error = blocks(&whole[..length]).unwrap_err();
            assert!(error.contains("cut off"), "{length}: {error}");
        }
        for other in [&b""[..], b"PK", &whole[1..]] {
            assert!(blocks(other).unwrap_err().contains("not a dist-agent backup"));
        }
    }

    /// Returns the first seal, three blocks, the second seal and the end.
    fn sealed(value: u8) -> Vec<Vec<u8>> {
        let (mut sealer, mut start) = format::Sealer::begin(None);
        let keys = |key: &str| Block::Keys { keyspace: "k".into(), keys: vec![(key.into(), vec![value])] }.to_bytes();
        let content = ["a", "b", "c"].map(keys);
        content.iter().for_each(|block| sealer.add(block));
        let mut seal = sealer.finish();
        let end = seal.split_off(seal.len() - Block::End.to_bytes().len());
        [start.split_off(HEAD_BYTES)].into_iter().chain(content).chain([seal, end]).collect()
    }

    #[test]
    fn a_missing_repeated_reordered_or_foreign_block_is_refused() {
        let read = |all: &[Vec<u8>]| blocks(&[format::head(), all.concat()].concat());
        let (whole, other) = (sealed(1), sealed(2));
        let unsealed = [&other[1..4], &other[5..]].concat();
        assert_eq!((read(&whole), read(&unsealed)), (Ok(3), Ok(3)));
        let mut damaged = Vec::new();
        for at in 0..5 {
            damaged.push([&whole[..at], &whole[at + 1..]].concat());
            damaged.push([&whole[..=at], &whole[at..]].concat());
            damaged.push([&whole[..=at], &other[1..2], &whole[at + 1..]].concat());
        }
        for at in 1..5 {
            let mut swapped = whole.clone();
            swapped.swap(at - 1, at);
            damaged.extend([swapped, [&whole[..at], &unsealed[at - 1..]].concat()]);
            damaged.extend([[&whole[..at], &whole[5..]].concat(), [&unsealed[..at - 1], &whole[at..]].concat()]);
        }
        damaged.push([&whole[..2], &other[2..]].concat());
        for (number, all) in damaged.iter().enumerate() {
            assert!(read(all).is_err_and(|error| error.contains("a block is missing, repeated")), "{number}");
        }
    }

    #[test]
    fn the_error_for_a_packed_converted_or_appended_backup_has_a_remedy() {
        let whole = [format::head(), Block::End.to_bytes()].concat();
        let utf_16 = [0xff, 0xfe].into_iter().chain(whole.iter().flat_map(|byte| [*byte, 0])).collect();
        let rows = [
            (b"\xfd7zXZ\0".to_vec(), "compressed with gzip or zstd"),
            (b"age-encryption.org/v1".to_vec(), "decrypt any other format"),
            (b"PK\x03\x04".to_vec(), "not a dist-agent backup"),
            (b"dist-agent backup\r\n\x01\0\0\0".to_vec(), r#"begins with "dist-agent backup\r""#),
            (utf_16, "give the unchanged file"),
            (["\u{feff}".as_bytes(), &whole].concat(), "give the unchanged file"),
            (whole.repeat(2), "`head -c 31` and `tail -c +32`"),
        ];
        for (bytes, cause) in rows {
            let error = blocks(&bytes).unwrap_err();
            assert!(error.contains(cause), "{error}");
        }
        assert_eq!(blocks(&[&whole[..], b"\n\0\0"].concat()), Ok(0));
    }
}
