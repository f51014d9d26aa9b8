//! Converts the data of a value between the versions that its attributes describe. All other versions are left to the
//! value's own methods.
//!
//! A reply has the version of its command, so that old and new programs keep the same reply. A retry may have another
//! version than the command that ran, so a kept reply begins with its version. Programs without conversions ignore that
//! prefix, because rkyv reads an archive from its end.

use std::any::TypeId;
use std::panic::{AssertUnwindSafe, catch_unwind};

use bytes::Bytes;
use versioned_types::{ConversionError, FIRST_VERSION, Part};

use crate::value::parts::Parts;
use crate::value::snapshot_pieces::{PieceError, PieceReader, PieceWriter, not_converted};
use crate::value::upgrade_error::UpgradeError;
use crate::value::version_parts::VersionParts;
use crate::value::wire::{Wire, decode, with_encoded};
use crate::value::{Value, kept_outcome};

/// The conversions of the value `V`.
pub type PartsOf<V> = Parts<V, <V as Value>::Command, <V as Value>::Reply, <V as Value>::Query, <V as Value>::Answer>;

/// The conversions of the messages that have no version in them. For a container, these take the inner version.
pub struct CallerParts<V: Value> {
    /// The oldest version that the attributes cover.
    pub oldest: u32,
    /// The conversions of a reply.
    pub reply: Part<V::Reply>,
    /// The conversions of a query.
    pub query: Part<V::Query>,
    /// The conversions of an answer.
    pub answer: Part<V::Answer>,
}

/// Precedes the version of a kept reply. Together they have 16 bytes, so the reply stays aligned.
const REPLY_MARK: &[u8; 12] = b"\xffreply\xfe\xc0in\xc1\xf8";

/// Prefixes a reply with its version.
pub fn mark_reply(version: u32, reply: &[u8]) -> Vec<u8> {
    [&REPLY_MARK[..], &version.to_le_bytes()[..], reply].concat()
}

/// Reverses [`mark_reply`]. Returns `None` for a reply without the prefix.
pub fn unmark_reply(kept: &[u8]) -> Option<(u32, &[u8])> {
    let (version, reply) = kept.strip_prefix(&REPLY_MARK[..])?.split_first_chunk::<4>()?;
    Some((u32::from_le_bytes(*version), reply))
}

/// Converts encoded data from the first version to the second.
type Convert = fn(u32, u32, &[u8]) -> Result<Bytes, String>;

/// The conversions for callers of other versions.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Converter {
    oldest: u32,
    pub(crate) newest: u32,
    /// The version from which on queries and answers have their present formats.
    pub(crate) queries_changed: u32,
    reply: Convert,
    pub(crate) query: Convert,
    pub(crate) answer: Convert,
}

impl Converter {
    /// Returns a kept reply in `version`, without its prefix.
    pub(crate) fn reply_in(&self, version: u32, kept: Bytes) -> Result<Bytes, String> {
        let (written, reply) = match unmark_reply(&kept) {
            Some((written, reply)) => (written, kept.slice_ref(reply)),
            None => (self.oldest, kept.clone()),
        };
        if written == version {
            return Ok(reply);
        }
        if !(self.oldest..=self.newest).contains(&written) {
            return Err(format!("it has version {written}, but this program reads {} to {}", self.oldest, self.newest));
        }
        (self.reply)(written, version.max(self.oldest), &reply)
    }
}

/// Returns `None` for a value that has no attributes, or has never changed.
fn changed_parts<V: Value>() -> Option<CallerParts<V>> {
    if content::<V>(V::VERSION) > FIRST_VERSION { V::caller_parts() } else { None }
}

fn content<V: Value>(version: u32) -> u32 {
    VersionParts { inner_bits: V::INNER_VERSION_BITS }.content(version)
}

fn parts_for<V: Value>(version: u32) -> Option<PartsOf<V>> {
    V::PARTS.filter(|parts| parts.covers(version))
}

pub(crate) fn converter<V: Value>() -> Option<Converter> {
    if const { V::PARTS.is_none() && V::INNER_VERSION_BITS == 0 } {
        return None;
    }
    changed_parts::<V>().map(|parts| Converter {
        oldest: parts.oldest,
        newest: content::<V>(V::VERSION),
        queries_changed: parts.query.facts().and(parts.answer.facts()).changed,
        reply: |from, to, bytes| convert(V::caller_parts().map(|parts| parts.reply), (from, to), true, bytes),
        query: |from, to, bytes| convert(V::caller_parts().map(|parts| parts.query), (from, to), false, bytes),
        answer: |from, to, bytes| convert(V::caller_parts().map(|parts| parts.answer), (from, to), true, bytes),
    })
}

fn convert<T: Wire>(
    part: Option<Part<T>>,
    (from, to): (u32, u32),
    is_lossy: bool,
    bytes: &[u8],
) -> Result<Bytes, String> {
    let Some(part) = part.filter(|part| from.min(to) < part.facts().changed) else {
        return Ok(Bytes::copy_from_slice(bytes));
    };
    let write = |value: T| if is_lossy { part.write_lossy(to, &value) } else { part.write(to, &value) };
    catch_panic(|| part.read(from, bytes).and_then(write))?.map(Bytes::from).map_err(|error| error.to_string())
}

/// Reads a command of any version.
pub(crate) fn read_command<V: Value>(version: u32, bytes: &[u8]) -> Result<V::Command, UpgradeError> {
    if version == V::VERSION {
        return Ok(decode(bytes)?);
    }
    if parts_for::<V>(version).is_some() {
        upgrade_command::<V>(version, bytes)
    } else {
        V::upgrade_command(version, bytes)
    }
}

pub(super) fn upgrade_command<V: Value>(version: u32, bytes: &[u8]) -> Result<V::Command, UpgradeError> {
    let parts = parts_for::<V>(version).ok_or(UpgradeError::UnknownVersion { found: version, known: V::VERSION })?;
    Ok(parts.command.read(version, bytes)?)
}

/// Writes a command in an older version, if that loses nothing.
pub(crate) fn write_command<V: Value>(version: u32, command: &V::Command) -> Option<Vec<u8>> {
    if parts_for::<V>(version).is_some() {
        downgrade_command::<V>(version, command)
    } else {
        V::downgrade_command(version, command)
    }
}

pub(super) fn downgrade_command<V: Value>(version: u32, command: &V::Command) -> Option<Vec<u8>> {
    parts_for::<V>(version)?.command.write(version, command).ok()
}

/// Encodes the reply to a command of `version`, in the form of `kept_outcome.rs`.
pub(super) fn keep_reply<V: Value>(version: u32, reply: &V::Reply) -> Result<Bytes, String> {
    let Some(parts) = changed_parts::<V>() else {
        return with_encoded(reply, kept_outcome::of_reply).map_err(|error| error.to_string());
    };
    let version = content::<V>(version).max(parts.oldest);
    match parts.reply.write_lossy(version, reply) {
        Ok(bytes) => Ok(kept_outcome::of_reply(&mark_reply(version, &bytes))),
        Err(error) => {
            Err(format!("the command has run, but its reply cannot be written in version {version}: {error}"))
        }
    }
}

/// Reads the reply to a command of `version`.
pub(crate) fn read_reply<V: Value>(version: u32, bytes: &[u8]) -> Result<V::Reply, ConversionError> {
    match changed_parts::<V>() {
        Some(parts) => parts.reply.read(content::<V>(version).max(parts.oldest), bytes),
        None => Ok(decode(bytes)?),
    }
}

/// Converts the reply to a command of `version` to this program's version.
pub(crate) fn upgrade_reply<V: Value>(version: u32, reply: Bytes) -> Result<Bytes, String> {
    let (version, own) = (content::<V>(version), content::<V>(V::VERSION));
    match (version < own).then(converter::<V>).flatten() {
        Some(converter) => (converter.reply)(version.max(converter.oldest), own, &reply),
        None => Ok(reply),
    }
}

/// Reads a state of any version that was written as one piece.
pub(super) fn read_state<V: Value>(version: u32, bytes: &[u8]) -> Result<V, UpgradeError> {
    if version == V::VERSION {
        return Ok(decode(bytes)?);
    }
    if parts_for::<V>(version).is_some() { upgrade_state(version, bytes) } else { V::upgrade(version, bytes) }
}

pub(super) fn upgrade_state<V: Value>(version: u32, bytes: &[u8]) -> Result<V, UpgradeError> {
    let parts = parts_for::<V>(version).ok_or(UpgradeError::UnknownVersion { found: version, known: V::VERSION })?;
    Ok(parts.state.read(version, bytes)?)
}

/// Writes a state in any version, if it can. The fields of later versions are left out: see [`settle`].
pub(super) fn write_state<V: Value>(value: &V, version: u32, pieces: &mut PieceWriter<'_>) -> Result<bool, PieceError> {
    if version == V::VERSION {
        return value.write_pieces(pieces).map(|()| true);
    }
    let Some(parts) = parts_for::<V>(version).filter(|_| !has_own_pieces::<V>()) else { return Ok(false) };
    pieces.write_bytes(&parts.state.write_lossy(version, value).map_err(not_converted)?).map(|()| true)
}

/// Like [`Value::write_pieces_as`], but the attributes have priority over an override for earlier versions.
pub(super) fn write_snapshot<V: Value>(
    value: &V,
    version: u32,
    pieces: &mut PieceWriter<'_>,
) -> Result<bool, PieceError> {
    if parts_for::<V>(version).is_some() && !has_own_pieces::<V>() {
        return write_state(value, version, pieces);
    }
    value.write_pieces_as(version, pieces)
}

/// Whether the value overrides [`Value::write_pieces`].
pub(super) fn has_own_pieces<V: Value>() -> bool {
    let mut list = Vec::new();
    let mut pieces = PieceWriter::to_list(&mut list);
    // The result does not matter, because the default method sets `whole` first.
    let _ = V::default().write_pieces(&mut pieces);
    pieces.whole != Some(TypeId::of::<V>())
}

/// Whether the state has changed, but the value's own code for snapshots knows nothing of the earlier version.
pub(super) fn lacks_older_pieces<V: Value>() -> bool {
    let Some(parts) = V::PARTS.filter(|parts| parts.state.facts().changed > parts.oldest) else { return false };
    let write = || V::default().write_pieces_as(parts.oldest, &mut PieceWriter::to_list(&mut Vec::new()));
    catch_panic(|| has_own_pieces::<V>() && write() == Ok(false)).unwrap_or(false)
}

/// Resets the fields that `version` does not have. Returns the name of the first such field that had a value.
///
/// A replica calls this when its group leaves `version`. Until then, some replicas may have run an older program, or
/// started from an older snapshot, so they lack anything that the new code has written into new fields.
pub(crate) fn settle<V: Value>(value: &mut V, version: u32) -> Result<Option<&'static str>, UpgradeError> {
    let Some(parts) = V::PARTS else { return Ok(None) };
    let version = version.max(parts.oldest);
    if version >= parts.state.facts().changed {
        return Ok(None);
    }
    let member = match parts.state.write(version, value) {
        Ok(_) => return Ok(None),
        Err(ConversionError::TooOld { member, .. }) => Some(member),
        // The value may be too large for one piece.
        Err(_) => None,
    };
    let mut list = Vec::new();
    if !write_snapshot(&*value, version, &mut PieceWriter::to_list(&mut list))? {
        return Err(UpgradeError::Failed(format!("`write_pieces_as` does not support version {version}")));
    }
    *value = V::read_pieces(version, &mut PieceReader::of_list(&mut list.into_iter()))?;
    Ok(member)
}

/// Runs the user's code. If it panics, the panic's message is returned as the error.
pub(super) fn catch_panic<T>(work: impl FnOnce() -> T) -> Result<T, String> {
    catch_message(work).map_err(|message| format!("it panicked: {message}"))
}

/// Like [`catch_panic`], but the error is only the message.
pub(super) fn catch_message<T>(work: impl FnOnce() -> T) -> Result<T, String> {
    catch_unwind(AssertUnwindSafe(work)).map_err(|panic| {
        let message = panic.downcast_ref::<&str>().copied().or_else(|| panic.downcast_ref().map(String::as_str));
        message.unwrap_or("no message").to_owned()
    })
}
