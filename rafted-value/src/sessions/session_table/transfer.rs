//! A group keeps a record of each command that it has run, to detect retries. This module moves these records to
//! another group when that group takes over some of the keys. Suppose that a command runs in the old group, then its
//! key moves, and then the command is retried in the new group. Without these records, the command would run twice. The
//! records move in several *parts*, each in this format:
//!
//! ```text
//! | format | session | low water | until | count | records .. | session ..
//! ```
//!
//! All client sessions are copied, even those that have no record for the moving keys. The reason is that the new group
//! needs each session's *low-water mark*, the sequence number up to which the client's commands are finished. A late
//! duplicate of a finished command may arrive at the new group, which must then refuse it.
//!
//! The keys and their values are copied in several rounds. The records are sent only in the last round.

use bytes::Bytes;

use crate::codec::{Coded, Malformed, Reader, Writer};
use crate::sessions::command_envelope::SessionId;
use crate::value::SessionRecords;

use super::{CommandRecord, RECORD_BYTES, SESSION_SENTINEL, Session};

/// The maximum number of records and sessions that are examined for one part.
pub(super) const MAX_CHECKED: usize = 4_096;
/// A part ends as soon as its records reach this size.
const MAX_BYTES: usize = 256 << 10;
/// The maximum size of a reply that moves with its record. If a reply is larger, the other group only learns that the
/// command ran.
pub(super) const MAX_MOVED_REPLY_BYTES: usize = 512 << 10;

const FORMAT: u8 = crate::formats::MOVED_SESSIONS;

/// Sessions with their records, as they move to another group.
pub(crate) type Moved = Vec<(SessionId, Session, Vec<(u64, CommandRecord)>)>;

/// Collects one part of the records.
#[derive(Default)]
pub(super) struct Export {
    moved: Moved,
    checked: usize,
    bytes: usize,
}

impl Export {
    pub(super) fn begin(&mut self, id: SessionId, session: &Session) {
        self.moved.push((id, session.clone(), Vec::new()));
    }

    /// Counts one examined record of the current session. If `moves` is `Some`, adds that record to the part. Returns
    /// whether the part is full.
    pub(super) fn check_record(&mut self, serial: u64, moves: Option<&CommandRecord>) -> bool {
        if let (Some(record), Some((.., records))) = (moves, self.moved.last_mut()) {
            let reply = record.reply.clone().filter(|reply| reply.len() <= MAX_MOVED_REPLY_BYTES);
            self.bytes += RECORD_BYTES + reply.as_ref().map_or(0, Bytes::len);
            records.push((serial, CommandRecord { reply, ..record.clone() }));
        }
        self.checked += 1;
        self.checked >= MAX_CHECKED || self.bytes >= MAX_BYTES
    }

    pub(super) fn end(self, next: Option<(u128, u64)>) -> SessionRecords {
        if self.moved.is_empty() {
            return SessionRecords { bytes: Vec::new(), next };
        }
        let mut writer = Writer::with_capacity(self.bytes + 64);
        writer.u8(FORMAT);
        for (id, session, records) in self.moved {
            writer.u128(id.0);
            session.write(&mut writer);
            writer.length(records.len());
            records.into_iter().for_each(|(serial, record)| record.write(serial, &mut writer));
        }
        SessionRecords { bytes: writer.into_bytes().to_vec(), next }
    }
}

/// Decodes the result of [`Export::end`].
pub(crate) fn read(bytes: &[u8]) -> Result<Moved, Malformed> {
    let mut reader = Reader::new(Bytes::copy_from_slice(bytes), "records of sessions");
    let mut moved = Moved::new();
    if reader.is_empty() {
        return Ok(moved);
    }
    if reader.u8()? != FORMAT {
        return Err(reader.malformed());
    }
    while !reader.is_empty() {
        let (id, session) = (SessionId(reader.u128()?), Session::read(&mut reader)?);
        let mut records = Vec::new();
        for _ in 0..reader.count(RECORD_BYTES)? {
            let (serial, record) = CommandRecord::read(&mut reader)?;
            if serial == SESSION_SENTINEL {
                return Err(reader.malformed());
            }
            records.push((serial, record));
        }
        moved.push((id, session, records));
    }
    Ok(moved)
}
