//! Converts shard commands between the current format and the format of an older program. Such a program has an older
//! version of the user's value type. The conversion uses its attributes, or its `OlderForm` for that version.

use rafted_value::{UpgradeError, decode, encode};

use super::message::{Chunk, DueKey, Run, ShardCommand};
use super::moves::Cursor;
use super::transaction_messages::{HopStep, KeptOutcome, Receipt, Settle, Unlock};
use super::version::{declared, format_of, join, reads_schema, schema_of, unknown};
use crate::forms::{FORMAT, OLDEST_FORMAT, SHARD, TRANSACTIONS};
use crate::keyed_value::{KeyedValue, OlderForm, OlderForms};
use crate::rows::batch::RowBatch;
use crate::rows::layout::Space;

/// Implements `Value::upgrade_command`.
pub(crate) fn upgrade<K: KeyedValue>(version: u32, bytes: &[u8]) -> Result<ShardCommand<K::Command>, UpgradeError> {
    let command = match schema_of(version) {
        Some(schema) if schema == K::VERSION => decode(bytes)?,
        Some(schema) => match declared::<K, ShardCommand<K::Command>>(schema) {
            Some(part) => part.read(schema, bytes)?,
            None => K::older(schema, ReadCommand { version, bytes })?,
        },
        None => return Err(unknown::<K>(version)),
    };
    match command {
        // This program cannot read the chunk's values. Return a decoding error, which stops this replica. Merely
        // refusing the chunk would make the replicas diverge, because the others may install it.
        ShardCommand::Install(chunk) if !reads_schema::<K>(chunk.schema) => {
            Err(unknown::<K>(join(FORMAT, chunk.schema)))
        }
        ShardCommand::Import(page) if !reads_schema::<K>(page.schema) => Err(unknown::<K>(join(FORMAT, page.schema))),
        command => Ok(command),
    }
}

/// Implements `Value::downgrade_command`.
pub(super) fn downgrade<K: KeyedValue>(version: u32, command: &ShardCommand<K::Command>) -> Option<Vec<u8>> {
    let is_transaction = match command {
        // A shard that could not end locks must not get any.
        ShardCommand::Install(chunk) if matches!(chunk.from, Cursor::Rows(_)) => {
            let of_transaction = |row: &[u8]| {
                row.first().is_some_and(|space| [Space::Locks as u8, Space::Verdicts as u8].contains(space))
            };
            RowBatch(chunk.keys.clone()).iter().any(|(row, _)| of_transaction(row))
        }
        command => matches!(command, ShardCommand::Hop(_) | ShardCommand::Settle(_)),
    };
    let oldest = if is_transaction { SHARD.at(TRANSACTIONS.forms()) } else { OLDEST_FORMAT };
    let schema = schema_of(version).filter(|_| format_of(version) >= oldest)?;
    // The reply comes from another shard, and the replicas decode it.
    if let ShardCommand::Settle(settle) = command
        && let Settle::Unlock(Unlock { receipt: Some(Receipt { outcome, .. }), .. }) = &**settle
        && matches!(outcome, KeptOutcome::FailedCommand { reply, .. } if reply.schema > schema)
    {
        return None;
    }
    if schema == K::VERSION {
        return encode(command).ok().map(|bytes| bytes.to_vec());
    }
    let relabeled;
    let command = match command {
        ShardCommand::Timeouts { .. } if schema < K::DECIDES_SINCE => return None,
        ShardCommand::Import(page) if schema < page.schema => return None,
        // A chunk is a batch of keys that move here from another shard. Its values are already encoded, and this
        // function does not convert them. So accept the chunk only if its values are already in the older version.
        // Some replicas may be unable to read any other version.
        ShardCommand::Install(chunk) if chunk.schema != schema => {
            // Sessions contain replies, which an older program would misread if their type has changed.
            let has_newer_replies = !chunk.sessions.is_empty()
                && K::VERSIONS.is_some_and(|all| schema < all.parts.reply.facts().changed.min(chunk.schema));
            if !chunk.keys.is_empty() || has_newer_replies {
                return None;
            }
            relabeled = ShardCommand::Install(Chunk { schema, ..chunk.clone() });
            &relabeled
        }
        other => other,
    };
    match declared::<K, ShardCommand<K::Command>>(schema) {
        Some(part) => part.write(schema, command).ok(),
        None => K::older(schema, WriteCommand { command }),
    }
}

/// Decodes a command in an older format, and upgrades it.
struct ReadCommand<'a> {
    version: u32,
    bytes: &'a [u8],
}

/// Downgrades a command, and encodes it in an older format.
struct WriteCommand<'a, C> {
    command: &'a ShardCommand<C>,
}

impl<K: KeyedValue> OlderForms<K> for ReadCommand<'_> {
    type Found = Result<ShardCommand<K::Command>, UpgradeError>;

    fn form<O: OlderForm<K>>(self) -> Self::Found {
        Ok(match decode::<ShardCommand<O::Command>>(self.bytes)? {
            ShardCommand::Run(Run { key, precondition, once, command }) => {
                ShardCommand::Run(Run { key, precondition, once, command: O::upgrade_command(command) })
            }
            ShardCommand::Timeouts { keys, more } => {
                let upgrade = |DueKey { key, command }| DueKey { key, command: command.map(O::upgrade_command) };
                ShardCommand::Timeouts { keys: keys.into_iter().map(upgrade).collect(), more }
            }
            ShardCommand::Hop(mut hop) => {
                let upgrade = |HopStep { place, path, key, precondition, command }| HopStep {
                    place,
                    path,
                    key,
                    precondition,
                    command: O::upgrade_command(command),
                };
                let steps = std::mem::take(&mut hop.steps).into_iter().map(upgrade).collect();
                ShardCommand::Hop(Box::new(hop.with_steps(steps)))
            }
            other => copy_for(&other).ok_or_else(|| unknown::<K>(self.version))?,
        })
    }

    fn unknown(self) -> Self::Found {
        Err(unknown::<K>(self.version))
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
            ShardCommand::Hop(hop) => {
                let steps = hop.steps.iter().map(|step| Some(step.with_command(O::downgrade_command(&step.command)?)));
                ShardCommand::Hop(Box::new(hop.with_steps(steps.collect::<Option<_>>()?)))
            }
            other => copy_for(other)?,
        };
        encode(&older).ok().map(|bytes| bytes.to_vec())
    }

    fn unknown(self) -> Self::Found {
        None
    }
}

/// Copies a command for another type of users' commands. Returns `None` if it contains such a command.
fn copy_for<C, D>(command: &ShardCommand<C>) -> Option<ShardCommand<D>> {
    Some(match command {
        ShardCommand::Run(_) | ShardCommand::Timeouts { .. } | ShardCommand::Hop(_) => return None,
        ShardCommand::Settle(settle) => ShardCommand::Settle(settle.clone()),
        ShardCommand::Install(chunk) => ShardCommand::Install(chunk.clone()),
        ShardCommand::Tick { limit } => ShardCommand::Tick { limit: *limit },
        ShardCommand::RemovePrefix { prefix, limit } => {
            ShardCommand::RemovePrefix { prefix: prefix.clone(), limit: *limit }
        }
        ShardCommand::StageRows(page) => ShardCommand::StageRows(page.clone()),
        ShardCommand::RestoreRequests(page) => ShardCommand::RestoreRequests(page.clone()),
        ShardCommand::KeepHistory(rule) => ShardCommand::KeepHistory(rule.clone()),
        ShardCommand::Import(page) => ShardCommand::Import(page.clone()),
        ShardCommand::IndexGroup(asked) => ShardCommand::IndexGroup(asked.clone()),
        ShardCommand::SetTerms(keys) => ShardCommand::SetTerms(keys.clone()),
        ShardCommand::Take(step) => ShardCommand::Take(*step),
        ShardCommand::Pause { id } => ShardCommand::Pause { id: *id },
        ShardCommand::Resume { id, keep_ms } => ShardCommand::Resume { id: *id, keep_ms: *keep_ms },
        ShardCommand::ForgetClient { key, client, after } => {
            ShardCommand::ForgetClient { key: key.clone(), client: client.clone(), after: *after }
        }
    })
}
