//! Checks every byte of a snapshot, without knowledge of the value's type.

use std::io::{self, BufReader, Read};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use rkyv::util::AlignedVec;

use super::format::{FrameReader, Head, Kind};
use super::rows::NamedTree;
use crate::codec::{Coded, Reader};
use crate::disk::{Disk, DiskFile};
use crate::raft_types::SnapshotMeta;
use crate::storage::wal::SnapshotPointer;

/// How many bytes of a file are read at a time.
const BUFFER_BYTES: usize = 256 << 10;

/// A damaged part of a snapshot.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct SnapshotFlaw {
    /// The snapshot's file; `None` if the snapshot is stored inline in the log.
    pub(crate) file: Option<PathBuf>,
    /// The byte offset of the damaged part.
    pub(crate) offset: u64,
    pub(crate) what: String,
}

/// Reads and checks the snapshot to which the log points. The inner result is the length of the snapshot and
/// the name of its tree, or a description of its damage. The outer error means that the snapshot could not be read.
pub(crate) fn verify(
    disk: &dyn Disk,
    dir: &Path,
    pointer: &SnapshotPointer,
) -> io::Result<Result<(u64, Option<String>), SnapshotFlaw>> {
    let file = (!pointer.file.is_empty()).then(|| dir.join(&pointer.file));
    let flaw = |offset: u64, what: String| SnapshotFlaw { file: file.clone(), offset, what };
    let (length, checked) = match &file {
        None => (pointer.inline.len() as u64, check_frames(&pointer.inline[..], &pointer.meta)),
        Some(path) => match disk.open_to_read(path) {
            Ok(file) => {
                file.drop_cache();
                let length = file.len()?;
                let reader = BufReader::with_capacity(BUFFER_BYTES, FileReader { file, offset: 0, length });
                (length, check_frames(reader, &pointer.meta))
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                return Ok(Err(flaw(0, "the log points to this snapshot, but its file is missing".into())));
            }
            Err(error) => return Err(error),
        },
    };
    match checked {
        Ok(tree) => Ok(Ok((length, tree))),
        Err((offset, error)) if error.kind() == io::ErrorKind::InvalidData => Ok(Err(flaw(offset, error.to_string()))),
        Err((_, error)) => Err(error),
    }
}

fn check_frames(input: impl Read, pointed_to: &Bytes) -> Result<Option<String>, (u64, io::Error)> {
    let mut frames = FrameReader::begin(input).map_err(|error| (0, error))?;
    let invalid = |what: String| io::Error::new(io::ErrorKind::InvalidData, what);
    let (mut buffer, mut tree) = (AlignedVec::new(), None);
    loop {
        let kind = frames.peek().map_err(|error| (frames.frame_at(), error))?;
        if kind == Kind::End {
            break;
        }
        buffer.clear();
        frames.piece(kind, &mut buffer).map_err(|error| (frames.frame_at(), error))?;
        if kind == Kind::Tree {
            tree = Some(NamedTree::decode(&buffer).map_err(|error| (frames.frame_at(), error))?.name);
        }
        if kind == Kind::Head {
            let head = Head::decode(&buffer).map_err(|error| (frames.frame_at(), invalid(error.to_string())))?;
            let meta = SnapshotMeta::read(&mut Reader::new(pointed_to.clone(), "snapshot pointer"));
            let meta = meta.map_err(|error| (frames.frame_at(), invalid(error.to_string())))?;
            if head.meta != meta {
                let what = "its metadata differs from the metadata in the log".to_owned();
                return Err((frames.frame_at(), invalid(what)));
            }
        }
    }
    let end_at = frames.frame_at();
    frames.end().map(|()| tree).map_err(|error| (end_at, error))
}

/// Reads a file from its beginning to its end, without a buffer.
struct FileReader {
    file: Arc<dyn DiskFile>,
    offset: u64,
    length: u64,
}

impl Read for FileReader {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        // The cast is lossless, because the result is at most the length of a slice.
        let length = (self.length - self.offset).min(into.len() as u64) as usize;
        self.file.read_at(&mut into[..length], self.offset)?;
        self.offset += length as u64;
        Ok(length)
    }
}
