//! A *shared entry* is a log entry that holds several commands. Raft and the log then do their work once for all of
//! these commands, which are committed together. A value opts in through
//! [`Value::shares_entries`](crate::Value::shares_entries).
//!
//! ```text
//!   | header of a command, with the schema `MARKER` | length (u32) | command | length (u32) | command | …
//! ```
//!
//! Each command is encoded as if it had its own entry (`command_envelope.rs`). A program that does not know shared
//! entries sees a single command of an unknown version. So that program refuses the entry instead of skipping it.

use bytes::{Buf, Bytes};

use super::command_envelope::{self, Command, HEADER_BYTES, Recipient};
use crate::value::LogTime;

/// The content of the header's field `schema` in a shared entry.
const MARKER: u32 = u32::MAX - 2;
const LENGTH_BYTES: usize = 4;

/// The maximum number of commands in one entry.
pub(crate) const MAX_COMMANDS: usize = 1_024;
/// The maximum total size of the commands in a shared entry. A larger command gets its own entry.
const MAX_BYTES: usize = 64 << 10;

/// Returns a command's [`Context::index`](crate::Context::index) if the value has opted in to shared entries. `entry`
/// is the log index, and `position` is the command's position in the entry.
pub(crate) fn command_index(entry: u64, position: usize) -> u64 {
    entry * MAX_COMMANDS as u64 + position as u64
}

/// Returns how many commands from the front of `commands` go into the next entry. The result is at least 1. `may_share`
/// says whether a command of a given version may share an entry.
pub(crate) fn count_for_entry<'a>(commands: impl Iterator<Item = &'a [u8]>, may_share: impl Fn(u32) -> bool) -> usize {
    let mut bytes = 0;
    let fits = |command: &&[u8]| {
        bytes += command.len();
        bytes <= MAX_BYTES && command_envelope::schema(command).is_some_and(&may_share)
    };
    commands.take(MAX_COMMANDS).take_while(fits).count().max(1)
}

/// Encodes a shared entry, and sets the timestamp of each command to `now`.
pub(crate) fn encode<'a>(commands: impl Iterator<Item = &'a [u8]> + Clone, now: LogTime) -> Bytes {
    let header = Command {
        id: None,
        to: Recipient::Value,
        schema: MARKER,
        stamp: now,
        key_hash: 0,
        payload: Bytes::new(),
        result: None,
    };
    let mut entry = header.encode();
    entry.reserve(commands.clone().map(|command| LENGTH_BYTES + command.len()).sum());
    for command in commands {
        // The cast is lossless, because the command has at most `MAX_BYTES`.
        entry.extend_from_slice(&(command.len() as u32).to_le_bytes());
        let start = entry.len();
        entry.extend_from_slice(command);
        command_envelope::set_stamp(&mut entry[start..], now);
    }
    entry.freeze()
}

/// Whether `entry` is a shared entry.
pub(crate) fn is_shared(entry: &[u8]) -> bool {
    entry.len() >= HEADER_BYTES && command_envelope::schema(entry) == Some(MARKER)
}

/// Returns the encoded commands of any entry, shared or not. They use the buffer of `entry`, without a copy.
pub(crate) fn commands(entry: Bytes) -> impl Iterator<Item = Bytes> {
    let (single, mut rest) =
        if is_shared(&entry) { (None, entry.slice(HEADER_BYTES..)) } else { (Some(entry), Bytes::new()) };
    single.into_iter().chain(std::iter::from_fn(move || {
        let length = (rest.len() >= LENGTH_BYTES).then(|| rest.get_u32_le())? as usize;
        // If the length is wrong, the command is malformed, and fails in the same way on every replica.
        Some(rest.split_to(length.min(rest.len())))
    }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sessions::command_envelope::{CommandId, SessionId};

    fn command(to: Recipient, schema: u32, payload: &[u8]) -> Bytes {
        let not_after = LogTime::from_millis(9);
        let id = Some(CommandId { session: SessionId(1), serial: 2, low_water: 1, not_after, attempt: 1 });
        let payload = Bytes::copy_from_slice(payload);
        Command { id, to, schema, stamp: LogTime::default(), key_hash: 5, payload, result: None }.encode().freeze()
    }

    #[test]
    fn the_stored_bytes_stay_the_same() {
        let sent = [command(Recipient::Value, 3, b"a"), command(Recipient::Value, 4, b"bc")];
        let entry = encode(sent.iter().map(|command| &command[..]), LogTime::from_millis(7));
        let hex: String = entry.iter().map(|byte| format!("{byte:02x}")).collect();
        let id =
            "0100000000000000 0000000000000000 0200000000000000 0100000000000000 0900000000000000 05000000 01000000";
        let expected = format!(
            "01020000 fdffffff 0700000000000000 {} 41000000 01010000 03000000 0700000000000000 {id} 61 \
             42000000 01010000 04000000 0700000000000000 {id} 6263",
            "00".repeat(48)
        );
        assert_eq!(hex, expected.replace(' ', ""));
        let stamped = sent.map(|command| command_envelope::stamped(command, LogTime::from_millis(7)));
        assert_eq!(commands(entry).collect::<Vec<_>>(), stamped);
        assert_eq!(commands(stamped[0].clone()).collect::<Vec<_>>(), stamped[..1], "an entry with a single command");
    }

    #[test]
    fn an_entry_ends_at_a_limit_or_before_a_command_that_may_not_share_it() {
        let (new, old) = (command(Recipient::Value, 2, b"x"), command(Recipient::Value, 1, b"x"));
        let (settings, half) = (command(Recipient::Group, 2, b"x"), command(Recipient::Value, 2, &[0; MAX_BYTES / 2]));
        let empty = command(Recipient::Value, 2, b"");
        let table = [
            ("three usual commands", vec![&new, &new, &new], 3),
            ("an older version follows", vec![&new, &new, &old, &new], 2),
            ("an older version comes first", vec![&old, &new], 1),
            ("a change of settings", vec![&settings, &new], 1),
            ("too many bytes", vec![&new, &half, &half], 2),
            ("too many commands", vec![&empty; MAX_COMMANDS + 1], MAX_COMMANDS),
        ];
        for (name, sent, expected) in table {
            let count = count_for_entry(sent.iter().map(|command| &command[..]), |version| version >= 2);
            assert_eq!(count, expected, "{name}");
        }
    }

    #[test]
    fn a_truncated_entry_yields_only_its_own_bytes() {
        let sent = command(Recipient::Value, 3, b"abc");
        let entry = encode([&sent[..], &sent[..]].into_iter(), LogTime::default());
        for length in 0..entry.len() {
            assert!(commands(entry.slice(..length)).map(|command| command.len()).sum::<usize>() <= length);
        }
    }
}
