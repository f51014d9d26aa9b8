//! Encodes commands and queries so that they can be sent to a group, and decodes the replies and answers.

use bytes::Bytes;

use crate::config::{ENCODING_VERSION, GroupConfig};
use crate::error::{CommandError, NotHappened, QueryError, UnknownOutcome};
use crate::forms::Forms;
use crate::sessions::command_envelope::{Command, CommandId, Recipient};
use crate::value::conversions::{upgrade_reply, write_command};
use crate::value::version_parts::VersionParts;
use crate::value::wire::{WireError, decode, encode_to_vec, with_encoded};
use crate::value::{LogTime, Value};

/// Encodes a command. With an id, it runs once, however often it arrives. Without an id, it must be safe to run twice.
/// `key_hash` is the hash of the key that the command is about, or zero if there is none.
pub fn encode_command<V: Value>(
    command: &V::Command,
    id: Option<CommandId>,
    key_hash: u32,
) -> Result<Bytes, WireError> {
    let (to, stamp, payload) = (Recipient::Value, LogTime::default(), Bytes::new());
    let header = Command { id, to, schema: V::VERSION, stamp, key_hash, payload, result: None };
    with_encoded(command, |payload| header.encode_with(payload).freeze())
}

/// Encodes a command in an older `version` of the value's format. Returns `None` if the command does not exist in that
/// version (see [`Value::downgrade_command`]).
pub fn encode_command_as<V: Value>(
    version: u32,
    command: &V::Command,
    id: Option<CommandId>,
    key_hash: u32,
) -> Option<Bytes> {
    let payload = Bytes::from(write_command::<V>(version, command)?);
    let (to, stamp) = (Recipient::Value, LogTime::default());
    Some(Command { id, to, schema: version, stamp, key_hash, payload, result: None }.encode().freeze())
}

/// Sends a command in the format of this program's version. The group refuses the command if a member cannot read that
/// format. This function then resends the command in an older format, provided that [`Value::downgrade_command`] can
/// convert it. Returns the encoded reply, in this program's version.
pub async fn send_readable<V: Value, F: Future<Output = Result<Bytes, CommandError>>>(
    command: &V::Command,
    id: Option<CommandId>,
    key_hash: u32,
    send: impl FnMut(Bytes) -> F,
) -> Result<Bytes, CommandError> {
    send_in_forms::<V, F>(Forms::NEWEST, command, id, key_hash, send).await
}

/// Like [`send_readable`], but for use during an upgrade. At that time, the cluster might not accept this program's
/// newest formats yet.
///
/// The number `forms` says which data formats the cluster may write. From it, [`Value::version_in`] derives the version
/// in which to send the command. If the command cannot be converted to that version, it is sent in this program's
/// version.
pub async fn send_in_forms<V: Value, F: Future<Output = Result<Bytes, CommandError>>>(
    forms: u32,
    command: &V::Command,
    id: Option<CommandId>,
    key_hash: u32,
    mut send: impl FnMut(Bytes) -> F,
) -> Result<Bytes, CommandError> {
    let malformed = |error: WireError| NotHappened::Malformed(error.to_string());
    let written = Some(V::version_in(forms)).filter(|written| *written < V::VERSION);
    let older = written.and_then(|written| Some((written, encode_command_as::<V>(written, command, id, key_hash)?)));
    let (mut version, mut bytes) = match older {
        Some(older) => older,
        None => (V::VERSION, encode_command::<V>(command, id, key_hash).map_err(malformed)?),
    };
    loop {
        let refusal = match send(bytes).await {
            Err(CommandError::NotHappened(refusal)) => refusal,
            Ok(reply) => {
                return upgrade_reply::<V>(version, reply).map_err(|error| UnknownOutcome::Interrupted(error).into());
            }
            Err(error) => return Err(error),
        };
        let NotHappened::VersionNotReadable { readable: Some(readable), .. } = &refusal else {
            return Err(refusal.into());
        };
        // If the value is a container for another type, its version has two parts: one for the container and one for
        // the content (see `VersionParts`). The group can read `readable`, and has refused `version`. `readable` may be
        // older than `version` in one part, but newer in the other. So take the minimum of each part.
        let older = VersionParts { inner_bits: V::INNER_VERSION_BITS }.older(*readable, version);
        // Each iteration sends an older version, so the loop ends.
        if older == version {
            return Err(refusal.into());
        }
        let Some(again) = encode_command_as::<V>(older, command, id, key_hash) else { return Err(refusal.into()) };
        (version, bytes) = (older, again);
    }
}

/// Encodes a command that changes a group's settings. The command runs only once, and its reply is empty.
pub fn encode_config_change(config: &GroupConfig, id: CommandId) -> Bytes {
    let (id, to, stamp, payload) = (Some(id), Recipient::Group, LogTime::default(), config.encode());
    Command { id, to, schema: ENCODING_VERSION, stamp, key_hash: 0, payload, result: None }.encode().freeze()
}

/// Decodes a command's reply.
pub fn decode_reply<V: Value>(reply: &[u8]) -> Result<V::Reply, WireError> {
    decode(reply)
}

/// Decodes a command's reply, and converts a decoding error into the error that the command's sender gets. If the reply
/// cannot be decoded, the command has still run, so the error is an unknown outcome.
pub fn reply_of<V: Value>(reply: &[u8]) -> Result<V::Reply, CommandError> {
    decode_reply::<V>(reply).map_err(|error| UnknownOutcome::Interrupted(error.to_string()).into())
}

/// Encodes a query, sends it with `send`, and decodes the answer.
pub async fn send_query<V: Value, F: Future<Output = Result<Bytes, QueryError>>>(
    query: &V::Query,
    send: impl FnOnce(Bytes) -> F,
) -> Result<V::Answer, QueryError> {
    let malformed = |error: WireError| NotHappened::Malformed(error.to_string());
    let answer = send(encode_query::<V>(query).map_err(malformed)?).await?;
    Ok(decode_answer::<V>(&answer).map_err(malformed)?)
}

/// Encodes a query.
pub fn encode_query<V: Value>(query: &V::Query) -> Result<Bytes, WireError> {
    Ok(Bytes::from(encode_to_vec(query)?))
}

/// Decodes a query's answer.
pub fn decode_answer<V: Value>(answer: &[u8]) -> Result<V::Answer, WireError> {
    decode(answer)
}
