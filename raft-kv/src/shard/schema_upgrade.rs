//! Converts shard commands between the current format and the format of an older program. Such a program has an older
//! version of the user's value type. The conversion uses the `OlderForm` that the value type declares for that version.

use rafted_value::{UpgradeError, Wire, decode, encode};

use super::Shard;
use super::message::{Chunk, DueKey, Run, ShardCommand};
use crate::keyed_value::{KeyedValue, OlderForm, OlderForms};

/// Checks whether this program knows a given older version of the value type.
pub(super) struct IsKnown;

/// Decodes a command in an older format, and upgrades it.
pub(super) struct ReadCommand<'a> {
    pub(super) version: u32,
    pub(super) bytes: &'a [u8],
}

/// Downgrades a command, and encodes it in an older format.
pub(super) struct WriteCommand<'a, C> {
    pub(super) schema: u32,
    pub(super) command: &'a ShardCommand<C>,
}

impl<K: KeyedValue> OlderForms<K> for IsKnown {
    type Found = bool;

    fn form<O: OlderForm<K>>(self) -> bool {
        true
    }

    fn unknown(self) -> bool {
        false
    }
}

impl<K: KeyedValue> OlderForms<K> for ReadCommand<'_> {
    type Found = Result<ShardCommand<K::Command>, UpgradeError>;

    fn form<O: OlderForm<K>>(self) -> Self::Found {
        Ok(match decode::<ShardCommand<O::Command>>(self.bytes)? {
            ShardCommand::Run(Run { key, precondition, once, command }) => {
                ShardCommand::Run(Run { key, precondition, once, command: O::upgrade_command(command) })
            }
            ShardCommand::Tick { limit } => ShardCommand::Tick { limit },
            ShardCommand::RemovePrefix { prefix, limit } => ShardCommand::RemovePrefix { prefix, limit },
            ShardCommand::StageRows(page) => ShardCommand::StageRows(page),
            ShardCommand::RestoreRequests(page) => ShardCommand::RestoreRequests(page),
            ShardCommand::KeepHistory(rule) => ShardCommand::KeepHistory(rule),
            ShardCommand::Take(step) => ShardCommand::Take(step),
            ShardCommand::Install(chunk) => ShardCommand::Install(chunk),
            ShardCommand::Pause { id } => ShardCommand::Pause { id },
            ShardCommand::Resume { id, keep_ms } => ShardCommand::Resume { id, keep_ms },
            ShardCommand::ForgetClient { key, client, after } => ShardCommand::ForgetClient { key, client, after },
            ShardCommand::Timeouts { keys, more } => {
                let upgrade = |DueKey { key, command }| DueKey { key, command: command.map(O::upgrade_command) };
                ShardCommand::Timeouts { keys: keys.into_iter().map(upgrade).collect(), more }
            }
        })
    }

    fn unknown(self) -> Self::Found {
        Err(Shard::<K>::unknown(self.version))
    }
}

impl<K: KeyedValue> OlderForms<K> for WriteCommand<'_, K::Command> {
    type Found = Option<Vec<u8>>;

    fn form<O: OlderForm<K>>(self) -> Self::Found {
        let older = match self.command {
            ShardCommand::Run(Run { key, precondition, once, command }) => {
                let command = O::downgrade_command(command)?;
                ShardCommand::Run(Run { key: key.clone(), precondition: *precondition, once: once.clone(), command })
            }
            ShardCommand::Tick { limit } => ShardCommand::Tick { limit: *limit },
            ShardCommand::RemovePrefix { prefix, limit } => {
                ShardCommand::RemovePrefix { prefix: prefix.clone(), limit: *limit }
            }
            ShardCommand::StageRows(page) => ShardCommand::StageRows(page.clone()),
            ShardCommand::RestoreRequests(page) => ShardCommand::RestoreRequests(page.clone()),
            ShardCommand::KeepHistory(rule) => ShardCommand::KeepHistory(rule.clone()),
            ShardCommand::Take(step) => ShardCommand::Take(*step),
            ShardCommand::Pause { id } => ShardCommand::Pause { id: *id },
            ShardCommand::Resume { id, keep_ms } => ShardCommand::Resume { id: *id, keep_ms: *keep_ms },
            ShardCommand::ForgetClient { key, client, after } => {
                ShardCommand::ForgetClient { key: key.clone(), client: client.clone(), after: *after }
            }
            ShardCommand::Timeouts { .. } if self.schema < K::DECIDES_SINCE => return None,
            ShardCommand::Timeouts { keys, more } => {
                let downgrade = |DueKey { key, command }: &DueKey<K::Command>| {
                    let command = match command {
                        Some(command) => Some(O::downgrade_command(command)?),
                        None => None,
                    };
                    Some(DueKey { key: key.clone(), command })
                };
                ShardCommand::Timeouts { keys: keys.iter().map(downgrade).collect::<Option<_>>()?, more: *more }
            }
            // A chunk is a batch of keys that move here from another shard. Its values are already encoded, and this
            // function does not convert them. So accept the chunk only if its values are already in the older version,
            // `self.schema`. Some replicas may be unable to read any other version.
            ShardCommand::Install(chunk) if chunk.schema != self.schema && !chunk.keys.is_empty() => return None,
            ShardCommand::Install(chunk) => ShardCommand::Install(Chunk { schema: self.schema, ..chunk.clone() }),
        };
        encode(&older).ok().map(|bytes| bytes.to_vec())
    }

    fn unknown(self) -> Self::Found {
        None
    }
}

/// Converts a command to shard format 4, the format of this crate's first published version. In that format, a shard
/// always keeps a client's idempotency records for a day. So if the command specifies its own retention time for these
/// records, the conversion removes that time.
pub(super) fn in_first_format<C: Wire>(command: &ShardCommand<C>) -> Option<ShardCommand<C>> {
    // Copy the command by encoding and decoding it, because the user's command type need not be `Clone`.
    let mut command = decode(&encode(command).ok()?).ok()?;
    if let ShardCommand::Run(Run { once: Some(once), .. }) = &mut command {
        once.take_retention();
    }
    Some(command)
}
