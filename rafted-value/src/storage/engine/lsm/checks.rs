//! Checks the parts of a tree's files that the library uses without checking them. It ignores the checksum of a version
//! file, where a flipped bit can bring old rows back. It also allocates memory for a file's table of contents before it
//! checks that table, so a flipped bit there can abort the process. Nothing here changes a file.

use std::fs::File;
use std::io::{self, BufReader, ErrorKind, Read};
use std::path::{Path, PathBuf};

use super::{checksum, named};
use crate::disk::DiskFile;

/// The length of the trailer that ends each version file and data file.
const TRAILER_BYTES: usize = 38;
/// The start of a trailer: its magic bytes, its format and its type of checksum.
const TRAILER_START: [u8; 6] = *b"SFA!\x01\x00";
/// The maximum length of a table of contents. A real one has about 200 bytes.
const MAX_CONTENTS_BYTES: u64 = 64 << 10;
/// The number of bytes that are read at a time when a whole file is checked.
const READ_BYTES: usize = 256 << 10;
/// The code of the library's only type of checksum.
const CHECKSUM_TYPE: u8 = 0;

pub(super) fn current_path(dir: &Path) -> PathBuf {
    dir.join("current")
}

pub(super) fn version_path(dir: &Path, id: u64) -> PathBuf {
    dir.join(format!("v{id}"))
}

pub(super) fn data_dir(dir: &Path) -> PathBuf {
    dir.join("tables")
}

pub(super) fn data_path(dir: &Path, id: u64) -> PathBuf {
    data_dir(dir).join(id.to_string())
}

/// Checks `current`, the version file, and the end of each data file. The library checks blocks when it reads them.
pub(super) fn before_opening(dir: &Path) -> io::Result<()> {
    data_files(dir)?.iter().try_for_each(|(path, _)| reading(path, table_of_contents).map(drop))
}

/// Like [`data_files`], for a tree that may be changing. A commit removes the previous version file.
pub(super) fn current_files(dir: &Path) -> io::Result<Vec<(PathBuf, u128)>> {
    loop {
        let (before, files) = (read_current(dir)?, data_files(dir));
        if files.is_ok() || read_current(dir)? == before {
            return files;
        }
    }
}

/// Checks one of the [`current_files`], and returns its size. A file that has left the tree meanwhile has size 0.
pub(super) fn every_byte(dir: &Path, listed: &(PathBuf, u128)) -> io::Result<u64> {
    let checked = reading(&listed.0, |file| {
        file.drop_cache();
        check_whole(file, listed.1)
    });
    if checked.is_err() && !current_files(dir)?.contains(listed) { Ok(0) } else { checked }
}

/// Returns the id and the checksum of the version file that `current` names.
pub(super) fn read_current(dir: &Path) -> io::Result<(u64, u128)> {
    reading(&current_path(dir), |mut file| {
        let found = (u64::from_le_bytes(take(&mut file)?), u128::from_le_bytes(take(&mut file)?));
        require(take(&mut file)? == [CHECKSUM_TYPE], "its type of checksum is unknown")?;
        Ok(found)
    })
}

/// Returns the content that `current` needs in order to name the version `id`.
pub(super) fn current_for(dir: &Path, id: u64) -> io::Result<Vec<u8>> {
    let sum = reading(&version_path(dir, id), |file| checksum(file))?;
    Ok([&id.to_le_bytes()[..], &sum.to_le_bytes(), &[CHECKSUM_TYPE]].concat())
}

/// Checks the newest version file, and returns the path and the checksum of each of its data files.
fn data_files(dir: &Path) -> io::Result<Vec<(PathBuf, u128)>> {
    Ok(runs(dir)?.concat())
}

/// Like [`data_files`], by runs. The newest run comes first.
pub(super) fn runs(dir: &Path) -> io::Result<Vec<Vec<(PathBuf, u128)>>> {
    let (id, expected) = read_current(dir)?;
    reading(&version_path(dir, id), |file| {
        check_whole(file, expected)?;
        let list = section(file, b"tables")?;
        let list = &mut list.as_slice();
        let mut runs = Vec::new();
        for _level in 0..u8::from_le_bytes(take(list)?) {
            for _run in 0..u8::from_le_bytes(take(list)?) {
                let mut files = Vec::new();
                for _file in 0..u32::from_le_bytes(take(list)?) {
                    let id = u64::from_le_bytes(take(list)?);
                    let [_checksum_type] = take(list)?;
                    files.push((data_path(dir, id), u128::from_le_bytes(take(list)?)));
                    let _sequence_number = u64::from_le_bytes(take(list)?);
                }
                runs.push(files);
            }
        }
        Ok(runs)
    })
}

/// Checks a file's checksum, and returns its length.
fn check_whole(file: &File, expected: u128) -> io::Result<u64> {
    require(checksum(BufReader::with_capacity(READ_BYTES, file))? == expected, "its checksum is wrong")?;
    file.len()
}

/// Reads and checks the list of a file's sections.
pub(super) fn table_of_contents(file: &File) -> io::Result<Vec<u8>> {
    let end = file.len()?.saturating_sub(TRAILER_BYTES as u64);
    let mut trailer = [0; TRAILER_BYTES];
    file.read_at(&mut trailer, end)?;
    let trailer = &mut trailer.as_slice();
    require(take(trailer)? == TRAILER_START, "its trailer is missing")?;
    let expected = u128::from_le_bytes(take(trailer)?);
    let (offset, length) = (u64::from_le_bytes(take(trailer)?), u64::from_le_bytes(take(trailer)?));
    require(length <= MAX_CONTENTS_BYTES && offset.checked_add(length) == Some(end), "its trailer is invalid")?;
    let mut contents = vec![0; length as usize];
    file.read_at(&mut contents, offset)?;
    require(checksum(contents.as_slice())? == expected, "the checksum of its table of contents is wrong")?;
    Ok(contents)
}

fn section(file: &File, wanted: &[u8]) -> io::Result<Vec<u8>> {
    let contents = table_of_contents(file)?;
    let contents = &mut contents.as_slice();
    let _magic_and_count: [u8; 8] = take(contents)?;
    loop {
        let (offset, length) = (u64::from_le_bytes(take(contents)?), u64::from_le_bytes(take(contents)?));
        let mut name = vec![0; u16::from_le_bytes(take(contents)?).into()];
        contents.read_exact(&mut name)?;
        if name == wanted {
            let mut bytes = vec![0; length as usize];
            return file.read_at(&mut bytes, offset).map(|()| bytes);
        }
    }
}

/// Opens a file for `read`, and adds its path to any error.
fn reading<T>(path: &Path, read: impl FnOnce(&File) -> io::Result<T>) -> io::Result<T> {
    File::open(path).and_then(|file| read(&file)).map_err(|error| named(path, error))
}

fn take<const N: usize>(reader: &mut impl Read) -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    reader.read_exact(&mut bytes).map(|()| bytes)
}

fn require(holds: bool, otherwise: &str) -> io::Result<()> {
    if holds { Ok(()) } else { Err(io::Error::new(ErrorKind::InvalidData, otherwise)) }
}
