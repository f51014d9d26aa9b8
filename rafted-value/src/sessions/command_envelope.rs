//! The encoding of a command, both in the log and in a request to the leader.
//!
//! ```text
//!  0        1      2        4         8       16        32       40          48          56         60        64
//!  | format | kind | to  0 | schema  | stamp | session | serial | low water | not after | key hash | attempt | payload
//! ```
//!
//! Numbers are little-endian. `to` is the recipient: 0 for the replicated value, or 1 for the group itself. A command
//! to the group replaces the group's settings. `schema` is the version of the payload's format. `stamp` is the
//! command's timestamp on the group's clock, the *log time*. It is zero until the leader sets it. See `CommandId` for
//! the meaning of `session`, `serial`, `low water`, `not after` and `attempt`.
//!
//! The leader may *decide* a command, that is, compute the command's result in advance and replace the payload with
//! that result. The leader then *packs* (compresses) the new payload (`packing.rs`). In a packed command, the field
//! `schema` holds the marker [`PACKED`]. The header is followed by the real schema, and then by the packed payload.
//!
//! The marker is in `schema` for the sake of older programs that do not know packing. Such a program interprets the
//! marker as a version that it cannot read, and stops its replica. If the marker were in `format`, that program would
//! skip the command, and its value would diverge from that of the other replicas.
//!
//! If a command has run on the leader, `schema` holds the marker [`WITH_RESULT`]. The header is followed by a
//! [`LeaderResult`], which begins with its version, and then by the command's own schema and payload.

use bytes::{Bytes, BytesMut};

use crate::codec::{Coded, Malformed, Reader, Writer};
use crate::sessions::packing;
use crate::value::LogTime;
use crate::value::decider::LeaderResult;

/// The size of the header, which precedes the payload.
pub(crate) const HEADER_BYTES: usize = 64;

const FORMAT: u8 = crate::formats::COMMAND_ENVELOPE;
const KIND_ONCE: u8 = 1;
const KIND_PLAIN: u8 = 2;
const TO_VALUE: u8 = 0;
const TO_GROUP: u8 = 1;
const TO_AT: usize = 2;
const SCHEMA_AT: std::ops::Range<usize> = 4..8;
const STAMP_AT: std::ops::Range<usize> = 8..16;
const SERIAL_AT: std::ops::Range<usize> = 32..40;
/// The serial of every command with an idempotency key. No client's session reaches it.
pub(crate) const KEY_SERIAL: u64 = 1 << 62;
/// The content of the field `schema` in a packed command.
const PACKED: u32 = u32::MAX - 1;
/// The content of the field `schema` in a command with a result.
const WITH_RESULT: u32 = u32::MAX - 3;
const PACKED_SCHEMA_AT: std::ops::Range<usize> = HEADER_BYTES..HEADER_BYTES + 4;

/// The id of one client process: 128 random bits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SessionId(pub u128);

/// Identifies a command, so that it runs once. A resent command keeps its `session` and `serial`, even if it is sent to
/// another node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CommandId {
    /// The client process.
    pub session: SessionId,
    /// The command's sequence number. It is unique within the session, across all groups.
    pub serial: u64,
    /// The low-water mark: the client promises never to resend a command whose `serial` is at or below this number.
    pub low_water: u64,
    /// The command's expiry time, in log time. After this time, the group refuses the command, and may forget that the
    /// command ran.
    pub not_after: LogTime,
    /// The number of the attempt. The replicated value can refuse to run an attempt (see
    /// [`Value::ran`](crate::Value::ran)). To retry, the client must resend the command with a higher `attempt`. Late
    /// duplicates of the refused attempt do not run.
    pub attempt: u32,
}

impl CommandId {
    /// The same command, sent as another attempt.
    pub fn with_attempt(self, attempt: u32) -> Self {
        Self { attempt, ..self }
    }

    /// Returns a number that identifies the command. It is the same for all duplicates and attempts of the command.
    pub fn number(&self) -> u128 {
        // Session ids are random 128-bit numbers, so commands of different sessions practically never get the same sum.
        self.session.0.wrapping_add(self.serial.into())
    }
}

/// The recipient of a command.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Recipient {
    /// The user's value.
    Value,
    /// The group itself: the payload is its settings.
    Group,
}

/// A command as it is sent and stored: its id, version, time and payload.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Command {
    /// `None` for commands that may safely run twice, such as periodic timer ticks.
    pub(crate) id: Option<CommandId>,
    pub(crate) to: Recipient,
    /// The version of the payload's format: a version of the value, or of the group's settings.
    pub(crate) schema: u32,
    /// The log time that the leader has assigned to the command.
    pub(crate) stamp: LogTime,
    /// If the replicated value is a map, this is the hash of the key that the command accesses. It is zero if there is
    /// no such key.
    pub(crate) key_hash: u32,
    /// The user's encoded command, or the group's encoded settings.
    pub(crate) payload: Bytes,
    /// The result, if the command has run on the leader. Only [`with_result`] encodes it.
    pub(crate) result: Option<Box<LeaderResult>>,
}

impl Command {
    pub(crate) fn encode(&self) -> BytesMut {
        self.encode_with(&self.payload)
    }

    /// Like [`Command::encode`], but with `payload` in place of the command's own payload.
    pub(crate) fn encode_with(&self, payload: &[u8]) -> BytesMut {
        let mut bytes = BytesMut::with_capacity(HEADER_BYTES + payload.len());
        let kind = if self.id.is_some() { KIND_ONCE } else { KIND_PLAIN };
        let id = self.id.unwrap_or(CommandId {
            session: SessionId(0),
            serial: 0,
            low_water: 0,
            not_after: LogTime::from_millis(0),
            attempt: 0,
        });
        let to = match self.to {
            Recipient::Value => TO_VALUE,
            Recipient::Group => TO_GROUP,
        };
        bytes.extend_from_slice(&[FORMAT, kind, to, 0]);
        bytes.extend_from_slice(&self.schema.to_le_bytes());
        bytes.extend_from_slice(&self.stamp.as_millis().to_le_bytes());
        bytes.extend_from_slice(&id.session.0.to_le_bytes());
        bytes.extend_from_slice(&id.serial.to_le_bytes());
        bytes.extend_from_slice(&id.low_water.to_le_bytes());
        bytes.extend_from_slice(&id.not_after.as_millis().to_le_bytes());
        bytes.extend_from_slice(&self.key_hash.to_le_bytes());
        bytes.extend_from_slice(&id.attempt.to_le_bytes());
        bytes.extend_from_slice(payload);
        bytes
    }

    /// Decodes a command. Unless the payload is packed, it is a slice of `bytes`, and is not copied.
    pub(crate) fn decode(bytes: Bytes) -> Result<Self, Malformed> {
        let mut reader = Reader::new(bytes, "command");
        let (format, kind) = (reader.u8()?, reader.u8()?);
        let to = match reader.u8()? {
            TO_VALUE => Recipient::Value,
            TO_GROUP => Recipient::Group,
            _ => return Err(reader.malformed()),
        };
        if format != FORMAT || reader.u8()? != 0 {
            return Err(reader.malformed());
        }
        let schema = reader.u32()?;
        let stamp = LogTime::from_millis(reader.u64()?);
        let (session, serial, low_water) = (SessionId(reader.u128()?), reader.u64()?, reader.u64()?);
        let not_after = LogTime::from_millis(reader.u64()?);
        let key_hash = reader.u32()?;
        let id = CommandId { session, serial, low_water, not_after, attempt: reader.u32()? };
        let id = match kind {
            KIND_ONCE => Some(id),
            KIND_PLAIN => None,
            _ => return Err(reader.malformed()),
        };
        let result = (schema == WITH_RESULT).then(|| LeaderResult::read(&mut reader).map(Box::new)).transpose()?;
        let (schema, payload) = match schema {
            WITH_RESULT => (reader.u32()?, reader.rest()),
            PACKED => (reader.u32()?, packing::unpack(&reader.rest()).ok_or_else(|| reader.malformed())?.into()),
            _ => (schema, reader.rest()),
        };
        Ok(Self { id, to, schema, stamp, key_hash, payload, result })
    }

    /// The version that a replica must be able to read.
    pub(crate) fn version(&self) -> u32 {
        self.result.as_ref().map_or(self.schema, |result| result.version)
    }
}

/// Sets the stamp of an encoded command to `now`. If it already has this stamp, the bytes are not copied.
pub(crate) fn stamped(encoded: Bytes, now: LogTime) -> Bytes {
    let stamp = now.as_millis().to_le_bytes();
    if encoded.get(STAMP_AT).is_none_or(|field| field == stamp) {
        return encoded;
    }
    let mut bytes = BytesMut::from(encoded);
    set_stamp(&mut bytes, now);
    bytes.freeze()
}

/// Sets the stamp of an encoded command, which must have a complete header.
pub(crate) fn set_stamp(encoded: &mut [u8], now: LogTime) {
    encoded[STAMP_AT].copy_from_slice(&now.as_millis().to_le_bytes());
}

/// Whether an encoded command has an idempotency key.
pub(crate) fn has_key(encoded: &[u8]) -> bool {
    encoded.get(SERIAL_AT).is_some_and(|serial| serial == KEY_SERIAL.to_le_bytes())
}

/// Returns [`Command::version`], or `None` if the command is for the group itself.
pub(crate) fn schema(encoded: &[u8]) -> Option<u32> {
    let read = |at: std::ops::Range<usize>| Some(u32::from_le_bytes(encoded.get(at)?.try_into().ok()?));
    let schema = read(SCHEMA_AT).filter(|_| encoded.get(TO_AT) == Some(&TO_VALUE))?;
    if matches!(schema, PACKED | WITH_RESULT) { read(PACKED_SCHEMA_AT) } else { Some(schema) }
}

/// Returns a copy of an encoded command with the stamp `now` and a new payload. `schema` is the version of the new
/// payload's format.
pub(crate) fn with_payload(encoded: &[u8], schema: u32, now: LogTime, payload: &[u8]) -> Bytes {
    let mut bytes = Vec::with_capacity(HEADER_BYTES + payload.len());
    bytes.extend_from_slice(&encoded[..HEADER_BYTES]);
    set_stamp(&mut bytes, now);
    if payload.len() <= packing::MAX_PAYLOAD_BYTES {
        bytes[SCHEMA_AT].copy_from_slice(&PACKED.to_le_bytes());
        bytes.extend_from_slice(&schema.to_le_bytes());
        packing::pack(payload, &mut bytes);
    } else {
        bytes[SCHEMA_AT].copy_from_slice(&schema.to_le_bytes());
        bytes.extend_from_slice(payload);
    }
    bytes.into()
}

/// Returns a copy of a caller's command with the stamp `now` and a result.
pub(crate) fn with_result(encoded: Bytes, now: LogTime, result: &LeaderResult) -> Result<Bytes, Malformed> {
    let command = Command::decode(encoded)?;
    let mut bytes = Writer::with_capacity(2 * HEADER_BYTES + result.bytes.len() + command.payload.len());
    bytes.raw(&Command { schema: WITH_RESULT, stamp: now, ..command.clone() }.encode_with(&[]));
    result.write(&mut bytes);
    bytes.u32(command.schema);
    bytes.raw(&command.payload);
    Ok(bytes.into_bytes())
}

/// Whether an encoded command has an id, which makes it safe to send more than once.
pub(crate) fn has_id(encoded: &[u8]) -> bool {
    encoded.get(1) == Some(&KIND_ONCE)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn example() -> Command {
        Command {
            id: Some(CommandId {
                session: SessionId(0x0102_0304_0506_0708_090A_0B0C_0D0E_0F10),
                serial: 17,
                low_water: 16,
                not_after: LogTime::from_millis(1_000),
                attempt: 3,
            }),
            to: Recipient::Value,
            schema: 2,
            stamp: LogTime::from_millis(0),
            key_hash: 0xDEAD_BEEF,
            payload: Bytes::from_static(b"pay"),
            result: None,
        }
    }

    #[test]
    fn the_bytes_are_these() {
        let bytes = stamped(example().encode().freeze(), LogTime::from_millis(0x1122));
        let mut golden = vec![1, 1, 0, 0, 2, 0, 0, 0, 0x22, 0x11, 0, 0, 0, 0, 0, 0];
        golden.extend((1..=16).rev());
        golden.extend([17, 0, 0, 0, 0, 0, 0, 0, 16, 0, 0, 0, 0, 0, 0, 0, 0xE8, 3, 0, 0, 0, 0, 0, 0]);
        golden.extend([0xEF, 0xBE, 0xAD, 0xDE, 3, 0, 0, 0]);
        golden.extend(b"pay");
        assert_eq!(&bytes[..], &golden[..]);
        assert_eq!(bytes.len(), HEADER_BYTES + 3);
        assert_eq!(schema(&bytes), Some(2));
        let settings = Command { to: Recipient::Group, ..example() }.encode();
        golden[2] = 1;
        golden[8..10].fill(0);
        assert_eq!(&settings[..], &golden[..]);
        assert_eq!(schema(&settings), None);
    }

    #[test]
    fn a_decided_command_is_packed_unless_it_is_large() {
        let (sent, now) = (example().encode(), LogTime::from_millis(0x1122));
        let payload = [&[0; 8][..], b"one word", &[0; 64], b"end"].concat();
        let bytes = with_payload(&sent, 7, now, &payload);
        assert_eq!(bytes[..16], [1, 1, 0, 0, 0xFE, 0xFF, 0xFF, 0xFF, 0x22, 0x11, 0, 0, 0, 0, 0, 0]);
        assert_eq!(bytes[16..HEADER_BYTES], sent[16..HEADER_BYTES]);
        assert_eq!(bytes[HEADER_BYTES..], [&[7, 0, 0, 0, 83, 0, 0, 0, 0b10, 0][..], b"one word", b"end"].concat());
        assert!(Command::decode(bytes.slice(..bytes.len() - 1)).is_err());

        for payload in [payload, vec![0; packing::MAX_PAYLOAD_BYTES], vec![0; packing::MAX_PAYLOAD_BYTES + 1]] {
            let bytes = with_payload(&sent, 7, now, &payload);
            assert_eq!(schema(&bytes), Some(7));
            let expected = Command { schema: 7, stamp: now, payload: payload.into(), ..example() };
            assert_eq!(Command::decode(bytes).unwrap(), expected);
        }
    }

    #[test]
    fn a_result_precedes_its_command() {
        let (sent, now) = (example().encode().freeze(), LogTime::from_millis(0x1122));
        let result = LeaderResult { version: 3, term: 4, chain: Some((5, 6)), bytes: "next".into() };
        let bytes = with_result(sent.clone(), now, &result).unwrap();
        assert_eq!(bytes[..16], [1, 1, 0, 0, 0xFC, 0xFF, 0xFF, 0xFF, 0x22, 0x11, 0, 0, 0, 0, 0, 0]);
        assert_eq!(bytes[16..HEADER_BYTES], sent[16..HEADER_BYTES]);
        let [term, follows, number] = [4_u64, 5, 6].map(u64::to_le_bytes);
        let rest = [&[3, 0, 0, 0][..], &term, &[1], &follows, &number, b"\x04\0\0\0next\x02\0\0\0pay"];
        assert_eq!((&bytes[HEADER_BYTES..], schema(&bytes)), (&rest.concat()[..], Some(3)));
        assert_eq!(
            Command::decode(bytes).unwrap(),
            Command { stamp: now, result: Some(Box::new(result)), ..example() }
        );
    }

    #[test]
    fn commands_survive_a_round_trip() {
        let command = example();
        assert_eq!(Command::decode(command.encode().freeze()).unwrap(), command);
        let settings = Command { to: Recipient::Group, ..command.clone() };
        assert_eq!(Command::decode(settings.encode().freeze()).unwrap(), settings);
        let plain = Command { id: None, ..command };
        assert_eq!(Command::decode(plain.encode().freeze()).unwrap(), plain);
    }

    #[test]
    fn unknown_formats_and_short_bytes_are_errors() {
        let bytes = example().encode().freeze();
        for length in 0..HEADER_BYTES {
            assert!(Command::decode(bytes.slice(..length)).is_err());
        }
        for at in 0..3 {
            let mut wrong = bytes.to_vec();
            wrong[at] = 9;
            assert!(Command::decode(wrong.into()).is_err(), "byte {at}");
        }
    }
}
