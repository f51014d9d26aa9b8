//! Checks whether this program can read the command in a log entry. The check runs before openraft sees the entry. An
//! unreadable entry in the log would force the replica to stop, because skipping the entry would make its value diverge
//! from the other replicas.

use std::io;

use bytes::Bytes;

use crate::config::{GroupConfig, UnreadableConfig};
use crate::raft_types::data_of;
use crate::runtime::threads::Threads;
use crate::sessions::command_envelope::{self, Command, Recipient};
use crate::sessions::shared_entry;
use crate::storage::wal::{LogEntry, Wal};
use crate::value::UpgradeError;
use crate::value::erased_value::ValueFactory;

/// A command in the log that this program cannot read.
#[derive(Debug, thiserror::Error)]
#[error("the command at index {index} cannot be read: {error}")]
pub(crate) struct UnreadableEntry {
    index: u64,
    error: UnreadableContent,
}

#[derive(Debug, thiserror::Error)]
enum UnreadableContent {
    #[error("{0}")]
    ToValue(#[from] UpgradeError),
    #[error("{0}")]
    ToGroup(#[from] UnreadableConfig),
}

/// The maximum number of bytes in one read of the log.
const STEP_BYTES: usize = 1 << 20;

/// Checks entries before they are written to the log. Each entry is a tuple of term, index and payload. The check
/// skips the commands of this program's version, because the leader has checked them, and has the same types.
///
/// A command may be encoded in a different version than this program uses. In that case, user code must convert the
/// command. That code must not block a network thread, so it runs on `threads`.
pub(crate) async fn entries(
    factory: &ValueFactory,
    threads: &Threads,
    entries: &[(u64, u64, Bytes)],
) -> io::Result<Result<(), UnreadableEntry>> {
    let mut others = Vec::new();
    for (_, index, payload) in entries {
        for command in commands_of(payload) {
            match command_envelope::schema(&command) {
                Some(schema) if schema == factory.version() => {}
                Some(_) => others.push((*index, command)),
                None => {
                    if let Err(unreadable) = check(factory, *index, command) {
                        return Ok(Err(unreadable));
                    }
                }
            }
        }
    }
    if others.is_empty() {
        return Ok(Ok(()));
    }
    let factory = factory.clone();
    threads.run(move || others.into_iter().try_for_each(|(index, command)| check(&factory, index, command))).await
}

fn commands_of(payload: &Bytes) -> impl Iterator<Item = Bytes> + use<> {
    data_of(payload).into_iter().flat_map(shared_entry::commands)
}

fn check(factory: &ValueFactory, index: u64, command: Bytes) -> Result<(), UnreadableEntry> {
    settings_in(factory, command).map(drop).map_err(|error| UnreadableEntry { index, error })
}

/// Checks a replica's log from the index `next` to the end, and passes each checked chunk to `on_checked`. Returns the
/// last group settings that these entries contain, if any, and the index of their entry. It may be uncommitted. This
/// function reads from disk, so it must not run on a network thread.
pub(crate) fn log(
    factory: &ValueFactory,
    wal: &Wal,
    replica: u64,
    mut next: u64,
    mut on_checked: impl FnMut(Vec<LogEntry>) -> io::Result<()>,
) -> io::Result<Result<Option<(u64, GroupConfig)>, UnreadableEntry>> {
    let mut settings = None;
    loop {
        let entries = wal.read(replica, next..u64::MAX, STEP_BYTES)?;
        let Some(last) = entries.last() else { return Ok(Ok(settings)) };
        next = last.index + 1;
        for found in &entries {
            for command in commands_of(&found.payload) {
                match settings_in(factory, command) {
                    Ok(newer) => settings = newer.map(|newer| (found.index, newer)).or(settings),
                    Err(error) => return Ok(Err(UnreadableEntry { index: found.index, error })),
                }
            }
        }
        on_checked(entries)?;
    }
}

/// Checks a command, and returns the new group settings if the command changes them.
fn settings_in(factory: &ValueFactory, command: Bytes) -> Result<Option<GroupConfig>, UnreadableContent> {
    let Ok(command) = Command::decode(command) else { return Ok(None) };
    let (found, known) = (command.version(), factory.version());
    if command.result.is_some() && !factory.version_parts().covers(known, found) {
        return Err(factory.in_users_versions(UpgradeError::UnknownVersion { found, known }).into());
    }
    match command.to {
        Recipient::Value => match factory.can_read(command.schema, &command.payload) {
            Ok(()) => Ok(None),
            Err(error) => Err(factory.in_users_versions(error).into()),
        },
        Recipient::Group => match GroupConfig::decode(command.schema, &command.payload) {
            Ok(settings) => Ok(Some(settings)),
            Err(error @ UnreadableConfig::Version(_)) => Err(error.into()),
            // Accept the entry, because applying it fails in the same way on every replica.
            Err(UnreadableConfig::Malformed(_) | UnreadableConfig::Invalid(_)) => Ok(None),
        },
    }
}
