//! Converts the state of a replica to the pieces of a snapshot, and back.

use std::io;

use rkyv::util::AlignedVec;

use super::SnapshotError;
use super::file::{Source, Spool};
use super::format::{FrameReader, FrameWriter, Head, Kind};
use super::rows::Frames;
use crate::config::GroupConfig;
use crate::raft_types::SnapshotMeta;
use crate::sessions::session_table::Sessions;
use crate::value::LogTime;
use crate::value::erased_value::{AnyValue, ValueFactory};
use crate::value::snapshot_pieces::{PieceError, PieceSink, PieceSource};
use crate::value::table::Table;

/// The state of a replica after a certain entry.
pub(crate) struct Content {
    pub(crate) meta: SnapshotMeta,
    pub(crate) log_time: LogTime,
    pub(crate) sessions: Sessions,
    /// The settings on which the group has agreed, if any.
    pub(crate) config: Option<GroupConfig>,
    pub(crate) value: Box<dyn AnyValue>,
}

impl Content {
    pub(super) fn take_table(&mut self) -> Table {
        self.value.table().map(std::mem::take).unwrap_or_default()
    }

    /// Writes all pieces before the table. This runs user code, and takes long for a large value.
    pub(super) fn write(&self, id: u64, spool: Spool) -> io::Result<FrameWriter<Spool>> {
        let mut frames = FrameWriter::begin(spool, id)?;
        let (version, version_in_use) = (self.value.version(), self.sessions.version_in_use());
        let (log_time, meta, config) = (self.log_time, self.meta.clone(), self.config.clone());
        let head = Head { version, log_time, version_in_use, config, meta };
        frames.piece(Kind::Head, &head.encode())?;
        self.sessions.write_pieces(|piece| frames.piece(Kind::Sessions, piece))?;
        let mut sink = ValueSink { frames, failed: None };
        let written = self.value.write_pieces(&mut sink);
        match (sink.failed, written) {
            // If a piece could not be written, return that error, even if the user's code has ignored it.
            (Some(error), _) => Err(error),
            (None, Err(error)) => Err(io::Error::other(error)),
            (None, Ok(())) => Ok(sink.frames),
        }
    }

    /// Reads the whole content and checks every byte. `read_table` reads the pieces after the value.
    pub(super) fn read(
        source: &Source,
        factory: &ValueFactory,
        read_table: impl FnOnce(Frames) -> io::Result<Table>,
    ) -> Result<Self, SnapshotError> {
        let mut frames = FrameReader::begin(source.reader())?;
        let malformed = |error: crate::codec::Malformed| SnapshotError::Damaged(error.to_string());
        let mut buffer = AlignedVec::new();
        frames.piece(Kind::Head, &mut buffer)?;
        let Head { version, log_time, version_in_use, config, meta } = Head::decode(&buffer).map_err(malformed)?;
        let mut sessions = Sessions::default();
        if let Some(version) = version_in_use {
            sessions.use_version(version);
        }
        while frames.peek()? == Kind::Sessions {
            buffer.clear();
            frames.piece(Kind::Sessions, &mut buffer)?;
            sessions.read_piece(&buffer).map_err(malformed)?;
        }
        drop(buffer);
        let mut source = ValueSource { frames, failed: None };
        let value = factory.restore(version, &mut source);
        if let Some(error) = source.failed {
            return Err(error.into());
        }
        let mut value = value.map_err(SnapshotError::Unreadable)?;
        match value.table() {
            Some(table) if source.frames.peek()? != Kind::End => *table = read_table(source.frames)?,
            _ => source.frames.end()?,
        }
        Ok(Self { meta, log_time, sessions, config, value })
    }
}

/// Writes the value's pieces into frames.
struct ValueSink {
    frames: FrameWriter<Spool>,
    failed: Option<io::Error>,
}

impl PieceSink for ValueSink {
    fn put(&mut self, piece: &[u8]) -> Result<(), PieceError> {
        let written = match &self.failed {
            None => self.frames.piece(Kind::Value, piece),
            Some(_) => return Err(PieceError::Failed("an earlier piece was not written".into())),
        };
        written.map_err(|error| {
            let message = format!("a piece was not written: {error}");
            self.failed = Some(error);
            PieceError::Failed(message)
        })
    }
}

/// Reads the value's pieces from frames.
struct ValueSource {
    frames: Frames,
    failed: Option<io::Error>,
}

impl PieceSource for ValueSource {
    fn take(&mut self, buffer: &mut AlignedVec) -> Result<bool, PieceError> {
        let mut taken = || {
            let found = self.frames.peek()? == Kind::Value;
            if found {
                self.frames.piece(Kind::Value, buffer)?;
            }
            Ok(found)
        };
        taken().map_err(|error: io::Error| {
            let message = format!("a piece was not read: {error}");
            self.failed.get_or_insert(error);
            PieceError::Failed(message)
        })
    }
}
