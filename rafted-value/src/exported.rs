//! The file to which a value is exported. It has the pieces of a snapshot, in the framing of `blocks.rs`.
//!
//! ```text
//!   kind 1, once:  the value's version | the name of its type | the description of its type, as a `Record`
//!   kind 2:        fragments, each:  whether it ends its piece u8 | bytes
//! ```
//!
//! The file has nothing else of the group, such as its members, its settings or the ids of its commands.

use std::sync::Arc;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use rkyv::util::AlignedVec;
use versioned_types::Record;

use crate::blocks::{BlockReader, Fields, FileError, Format, Source, put};
use crate::runtime::threads::spawn_blocking;
use crate::value::encoded_value::EncodedValue;
use crate::value::erased_value::{AnyValue, ValueFactory, discard};
use crate::value::size;
use crate::value::snapshot_pieces::{PieceError, PieceSink, PieceSource};

pub(crate) const FORMAT: Format = Format { magic: "rafted-value export\n", version: crate::formats::EXPORT };
const HEAD: u8 = 1;
const FRAGMENTS: u8 = 2;
/// The size at which a block is full. Each block travels as one message, and must leave room for heartbeats.
const FULL_BLOCK_BYTES: usize = 512 << 10;

/// Passes the bodies of a value's blocks to `send`, which returns `false` to stop. This runs user code.
pub(crate) fn write(
    value: &dyn AnyValue,
    factory: &ValueFactory,
    send: &mut dyn FnMut(Vec<u8>) -> bool,
) -> Result<(), PieceError> {
    let mut head = vec![HEAD];
    head.extend(u64::from(value.version()).to_le_bytes());
    put(&mut head, factory.type_name().as_bytes());
    let described = factory.types().map(|types| types.state_in(value.version()).text());
    put(&mut head, described.unwrap_or_default().as_bytes());
    let mut packer = Packer { body: head, send };
    packer.flush()?;
    value.write_pieces(&mut packer)?;
    packer.flush()
}

/// Packs pieces of any size into blocks.
struct Packer<'a> {
    body: Vec<u8>,
    send: &'a mut dyn FnMut(Vec<u8>) -> bool,
}

impl Packer<'_> {
    fn flush(&mut self) -> Result<(), PieceError> {
        let is_sent = (self.send)(std::mem::replace(&mut self.body, vec![FRAGMENTS]));
        if is_sent { Ok(()) } else { Err(PieceError::Failed("the export was cancelled".into())) }
    }
}

impl PieceSink for Packer<'_> {
    fn put(&mut self, mut piece: &[u8]) -> Result<(), PieceError> {
        loop {
            if self.body.len() >= FULL_BLOCK_BYTES {
                self.flush()?;
            }
            let (fragment, rest) = piece.split_at(piece.len().min(FULL_BLOCK_BYTES - self.body.len()));
            self.body.push(u8::from(rest.is_empty()));
            put(&mut self.body, fragment);
            if rest.is_empty() {
                return Ok(());
            }
            piece = rest;
        }
    }
}

/// The reverse of [`Packer`].
struct Unpacker<'a> {
    blocks: std::slice::Iter<'a, Vec<u8>>,
    fields: Fields<'a>,
}

impl Unpacker<'_> {
    /// Passes the fragments of the next piece to `append`. Returns `false` after the last piece.
    fn piece(&mut self, append: &mut dyn FnMut(&[u8])) -> Result<bool, FileError> {
        let mut has_begun = false;
        loop {
            while self.fields.is_empty() {
                match self.blocks.next().map(Vec::as_slice) {
                    Some([FRAGMENTS, fragments @ ..]) => self.fields = Fields(fragments),
                    None if !has_begun => return Ok(false),
                    _ => return Err(FileError::Unknown),
                }
            }
            let is_last = self.fields.kind() == Some(1);
            append(self.fields.bytes().ok_or(FileError::Unknown)?);
            if is_last {
                return Ok(true);
            }
            has_begun = true;
        }
    }
}

impl PieceSource for Unpacker<'_> {
    fn take(&mut self, buffer: &mut AlignedVec) -> Result<bool, PieceError> {
        let taken = self.piece(&mut |fragment| buffer.extend_from_slice(fragment));
        taken.map_err(|error| PieceError::Failed(error.to_string()))
    }
}

/// An exported value in memory: the bodies of all its blocks.
#[derive(Clone)]
pub struct ExportedValue(pub Arc<[Vec<u8>]>);

impl ExportedValue {
    /// Reads a whole file, and checks that the type of `factory` can decode it.
    pub fn read(input: Source<'_>, factory: ValueFactory) -> BoxFuture<'_, Result<Self, FileError>> {
        async move {
            let (mut reader, mut blocks) = (BlockReader::open(input, FORMAT).await?, Vec::new());
            while let Some(body) = reader.read().await? {
                blocks.push(body);
            }
            let exported = Self(blocks.into());
            let check = move || exported.try_decoding(&factory).map(|()| exported);
            spawn_blocking(check).await.map_err(std::io::Error::other)?
        }
        .boxed()
    }

    /// Checks the description of the type, and returns the value for [`Store::found`](crate::Store::found).
    pub fn into_value(self, factory: ValueFactory) -> BoxFuture<'static, Result<EncodedValue, FileError>> {
        let join = move || -> Result<EncodedValue, FileError> {
            let (version, mut unpacker) = self.open(&factory)?;
            let (mut pieces, mut piece) = (Vec::new(), Vec::<u8>::new());
            while unpacker.piece(&mut |fragment| piece.extend_from_slice(fragment))? {
                pieces.push(std::mem::take(&mut piece));
            }
            Ok(EncodedValue::of_pieces(version, pieces))
        };
        async move { spawn_blocking(join).await.map_err(std::io::Error::other)? }.boxed()
    }

    fn try_decoding(&self, factory: &ValueFactory) -> Result<(), FileError> {
        let (version, mut unpacker) = self.open(factory)?;
        let value = factory.restore(version, &mut unpacker);
        let value = value.map_err(|error| FileError::OtherType { reason: error.to_string() })?;
        let fits = if factory.runs_on_leader() { size::check(&*value) } else { Ok(()) };
        discard(value);
        fits.map_err(|reason| FileError::OtherType { reason })?;
        if unpacker.piece(&mut |_| ())? {
            return Err(FileError::OtherType {
                reason: "`read_pieces` must read all pieces, and has left some".into(),
            });
        }
        Ok(())
    }

    /// Compares the file's type with that of `factory`. Returns the value's version and its pieces.
    fn open(&self, factory: &ValueFactory) -> Result<(u32, Unpacker<'_>), FileError> {
        let mut blocks = self.0.iter();
        let (version, name, described) = blocks.next().and_then(|body| read_head(body)).ok_or(FileError::Unknown)?;
        let (own, newest) = (factory.type_name(), factory.version());
        let refused =
            |why: String| FileError::OtherType { reason: format!("the file has version {version} of `{name}`, {why}") };
        if version > newest {
            return Err(refused(format!("and `{own}` reads versions up to {newest}; use the newer program")));
        }
        if let Some(types) = factory.types() {
            let conflicts = types.record.conflicts_with(&Record::parse(&described));
            let advice = "Import the file with its own type, or mark the change:";
            types.judge(&conflicts).map_err(|lines| refused(format!("and `{own}` differs. {advice}{lines}")))?;
        }
        Ok((version, Unpacker { blocks, fields: Fields(&[]) }))
    }
}

fn read_head(body: &[u8]) -> Option<(u32, String, String)> {
    let mut fields = Fields(body.strip_prefix(&[HEAD])?);
    Some((u32::try_from(fields.number()?).ok()?, fields.text()?, fields.text()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pieces_of_any_size_come_back_from_bounded_blocks() {
        let pieces = [2, 0, FULL_BLOCK_BYTES - 13, 0, 3 * FULL_BLOCK_BYTES, 1].map(|bytes| vec![7_u8; bytes]);
        let mut blocks = Vec::new();
        let mut send = |body: Vec<u8>| {
            assert!(body.len() <= FULL_BLOCK_BYTES + 5);
            blocks.push(body);
            true
        };
        let mut packer = Packer { body: vec![FRAGMENTS], send: &mut send };
        pieces.iter().for_each(|piece| packer.put(piece).unwrap());
        packer.flush().unwrap();
        assert_eq!(blocks[0][..13], [2, 1, 2, 0, 0, 0, 7, 7, 1, 0, 0, 0, 0], "the format is stable");
        let mut unpacker = Unpacker { blocks: blocks.iter(), fields: Fields(&[]) };
        for piece in pieces {
            let mut buffer = AlignedVec::new();
            assert_eq!(unpacker.take(&mut buffer), Ok(true));
            assert!(buffer.as_slice() == piece.as_slice(), "{} bytes", piece.len());
        }
        assert_eq!(unpacker.piece(&mut |_| ()), Ok(false));
    }

    #[test]
    fn the_head_has_these_bytes() {
        assert_eq!(FORMAT.head(), b"rafted-value export\n\x01\0\0\0");
        assert_eq!(read_head(b"\x01\x03\0\0\0\0\0\0\0\x01\0\0\0n\x01\0\0\0d"), Some((3, "n".into(), "d".into())));
    }
}
