//! Reads all user data. A backup is a sequence of *blocks*, and each request transfers one block. The
//! data consists of quotas (tenants) and keyspaces (sharded key-value maps). One of the keyspaces stores the agents.
//! Each request has a *cursor* that says which block comes next. So any node can answer the request, even if the node
//! that sent the previous block has failed.
//!
//! ```text
//!   moment --> quotas --> for each keyspace: its policy --> its keys or agents --> its idempotency keys --> end
//! ```
//!
//! A backup saves all data as of the same *moment*. The first request takes a *checkpoint*: each shard keeps a copy of
//! its keys. The cursor names this checkpoint, and later requests read the copies, and the quotas as of the same
//! moment. A deleted keyspace takes its copies with it, so the backup must then begin again.

pub mod checkpoint;
pub mod values;
mod large_agent;
mod requests;
mod typed;

use std::time::Duration;

use dist_agent_api::Code;
use dist_agent_api::bodies::{BackupQuery, Detail};
use dist_agent_core::agents::saved_rows::missing_rows;
use dist_agent_core::agents::{CELL_VERSION, Restorer, SavedAt, Saver};
use dist_agent_core::blob::Blob;
use dist_agent_core::node_support::http_error::ApiError;
use dist_agent_core::node_support::quota_limits::{SavedQuota, read_all};
use dist_agent_core::quotas::state::QuotaMoment;
use dist_agent_core::state_machine::registry::SavedTypes;
use dist_agent_core::stored::message::AGENTS_KEYSPACE;
use raft_kv::request::ScanCursor;
use raft_kv::{CHECKPOINT_KEPT_FOR, CHECKPOINT_RENEWAL_INTERVAL, Checkpoint, KeyedValue as _, KvError, final_name};
use rafted_value::LogTime;
use rafted_value::routing::BoxFuture;
use serde::{Deserialize, Serialize};

use self::large_agent::LargeAgent;
use self::requests::Requests;
use self::typed::Typed;
use super::{KeyPosition, Node, decoded, encoded, to_json};
use crate::format::{Block, SavedKey};

/// The time limit for renewing or deleting a checkpoint.
const RENEWAL_TIMEOUT: Duration = Duration::from_secs(2);

/// The number of quotas in one block.
const QUOTAS_PER_BLOCK: u32 = 200;

/// A scheduled backup would otherwise replace the very file that the cluster waits for.
const RESTORING: &str = "the cluster waits for a restore, so a backup would be incomplete: finish the restore first. \
                         See `ctl status`";

const LOST: &str = "the cluster has lost its copy for this backup, because a node has restarted, the backup has \
                    stalled, too many other backups have begun, or too many tenants have changed";

/// The cursor of a backup.
#[derive(Debug, Serialize, Deserialize)]
#[serde(untagged)]
enum Cursor {
    /// The client renews the checkpoint, and asks for the rows of large agents separately (`checkpoint.rs`).
    WithoutRows {
        without_rows: NextBlock,
        moment: Moment,
    },
    /// The backup contains idempotency keys.
    WithRequests {
        with_requests: NextBlock,
        moment: Moment,
    },
    AtMoment {
        next: NextBlock,
        moment: Moment,
    },
}

/// A serializable [`Checkpoint`], and the time of its last renewal. Times are in ms since 1970.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
struct Moment {
    id: u64,
    time: u64,
    newest_keyspace: u64,
    renewed: u64,
    /// The fields of the [`QuotaMoment`]. A node of the previous release omits this field and the next one.
    quotas: Option<(u64, u64)>,
    /// The number of keyspaces that the backup has not begun to read.
    unread: Option<usize>,
}

impl Moment {
    fn checkpoint(self) -> Checkpoint {
        Checkpoint { id: self.id, time: LogTime::from_millis(self.time), newest_keyspace: self.newest_keyspace }
    }

    fn saved_at(self) -> SavedAt {
        (self.id, self.quotas.map(|(index, last_number)| QuotaMoment { index, last_number }))
    }
}

/// The block that comes next.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
enum NextBlock {
    Quotas {
        after: Option<String>,
    },
    /// The first keyspace after this name.
    Keyspace {
        after: Option<String>,
    },
    Keys {
        keyspace: String,
        from: Option<KeyPosition>,
    },
    Agents {
        from: Option<KeyPosition>,
    },
    LargeAgent(LargeAgent),
    Requests(Requests),
    Typed(Typed),
}

/// Returns a block, and the cursor of the next one.
pub async fn read(node: &Node, asked: BackupQuery) -> Result<(Block, Option<String>), ApiError> {
    let without: Vec<String> =
        asked.without.unwrap_or_default().split(',').map(|name| name.trim().to_owned()).collect();
    let position = asked.cursor.map(decoded::<Cursor>).transpose()?;
    let reading = async {
        let mut position = match position {
            Some(position) => position,
            None if Restorer::new(&node.agents).restores(node.timeout()).await?.blocks_clients() => {
                return Err(ApiError::new(Code::WrongState, RESTORING));
            }
            None => {
                let (next, moment) = (NextBlock::Quotas { after: None }, begin(node, &without).await?);
                let first = match asked.idempotency {
                    true => Cursor::WithRequests { with_requests: next, moment },
                    false => Cursor::AtMoment { next, moment },
                };
                if asked.moment {
                    return Ok((Block::Moment { time: moment.time }, Some(first)));
                }
                first
            }
        };
        let (has_rows, has_requests) =
            (!matches!(position, Cursor::WithoutRows { .. }), !matches!(position, Cursor::AtMoment { .. }));
        let (Cursor::WithoutRows { without_rows: place, moment }
        | Cursor::WithRequests { with_requests: place, moment }
        | Cursor::AtMoment { next: place, moment }) = &mut position;
        if has_rows {
            *moment = renewed(node, *moment).await?;
        }
        let (block, next) = block(node, (place.clone(), *moment), (&without, has_rows)).await?;
        match block {
            Block::End => delete(node, moment.checkpoint()).await,
            Block::Keyspace { .. } | Block::TypedKeyspace { .. } => {
                moment.unread = moment.unread.map(|count| count.saturating_sub(1));
            }
            _ => {}
        }
        let next = match &block {
            Block::Keyspace { name, .. } if asked.without_values => {
                Some(NextBlock::Keyspace { after: Some(name.clone()) })
            }
            _ => next,
        };
        let Some(next) = next else { return Ok((block, None)) };
        *place = if has_requests { Requests::between(&block, next) } else { next };
        Ok((block, Some(position)))
    };
    let late = |_| ApiError::new(Code::NoLeader, "the shards did not answer before the request's deadline");
    let (block, next) = tokio::time::timeout(node.timeout(), reading).await.map_err(late)??;
    Ok((block, next.as_ref().map(encoded).transpose()?))
}

/// Takes a checkpoint.
async fn begin(node: &Node, without: &[String]) -> Result<Moment, ApiError> {
    begin_for(node, without, CHECKPOINT_KEPT_FOR).await
}

/// Takes a checkpoint that expires after `keep`.
async fn begin_for(node: &Node, without: &[String], keep: Duration) -> Result<Moment, ApiError> {
    let quotas = node.agents.quotas().clone();
    let read = move |timeout| -> BoxFuture<_> {
        let quotas = quotas.clone();
        Box::pin(async move { quotas.moment(timeout).await.ok() })
    };
    let taken = node.kv.take_checkpoint_with(without.to_vec(), keep, read).timeout(node.timeout()).await?;
    let Some((Checkpoint { id, time, newest_keyspace }, keyspaces, quotas)) = taken else {
        let message = "the shards could not be paused at the same time, because they are overloaded or moving, or a \
                       transaction is stuck: back up later, and see `ctl status`";
        return Err(ApiError { detail: Some(Detail::NotPaused), ..ApiError::new(Code::WrongState, message) });
    };
    let (time, quotas) = (time.as_millis(), quotas.map(|at| (at.index, at.last_number)));
    Ok(Moment { id, time, newest_keyspace, renewed: time, quotas, unread: Some(keyspaces) })
}

/// Renews the checkpoint if that is due.
async fn renewed(node: &Node, moment: Moment) -> Result<Moment, ApiError> {
    let now = node.fleet().store().clock().wall().as_millis();
    if Duration::from_millis(now.abs_diff(moment.renewed)) < CHECKPOINT_RENEWAL_INTERVAL {
        return Ok(moment);
    }
    node.kv.keep_checkpoint(moment.checkpoint(), CHECKPOINT_KEPT_FOR).timeout(RENEWAL_TIMEOUT).await?;
    Ok(Moment { renewed: now, ..moment })
}

async fn delete(node: &Node, checkpoint: Checkpoint) {
    // Ignore a failure: the checkpoint then expires.
    let _ = node.kv.keep_checkpoint(checkpoint, Duration::ZERO).timeout(RENEWAL_TIMEOUT).await;
}

/// Deletes a checkpoint that cannot be read completely, and returns the error for its backup.
async fn give_up(node: &Node, checkpoint: Checkpoint, reason: &str) -> ApiError {
    delete(node, checkpoint).await;
    let error = ApiError::new(Code::WrongState, format!("{reason}: back up again"));
    ApiError { detail: Some(Detail::BackUpAgain), ..error }
}

async fn deleted(node: &Node, checkpoint: Checkpoint, keyspace: &str) -> ApiError {
    give_up(node, checkpoint, &format!("the keyspace {keyspace:?} was deleted during the backup")).await
}

/// Reads a block, and returns the position of the next one.
async fn block(
    node: &Node,
    (position, moment): (NextBlock, Moment),
    (without, has_rows): (&[String], bool),
) -> Result<(Block, Option<NextBlock>), ApiError> {
    let (checkpoint, at) = (moment.checkpoint(), moment.saved_at());
    let lost = || give_up(node, checkpoint, LOST);
    match position {
        NextBlock::Quotas { after } => match quotas(node, at.1, after).await? {
            Some((block, next)) => Ok((block, Some(next))),
            None => Err(lost().await),
        },
        NextBlock::Keyspace { after } => {
            let is_saved = |name: &String| {
                !without.contains(name) && final_name(name).is_none() && node.kv.is_in_checkpoint(name, checkpoint)
            };
            let mut found = node.kv.keyspaces_after(after.as_deref(), usize::MAX).await?;
            found.retain(|keyspace| is_saved(&keyspace.name));
            if moment.unread.is_some_and(|unread| found.len() < unread) {
                return Err(give_up(node, checkpoint, "a keyspace was deleted during the backup").await);
            }
            let Some(keyspace) = found.into_iter().next() else { return Ok((Block::End, None)) };
            let name = keyspace.name;
            let policy = to_json(&keyspace.policy)?;
            let Some(next) = first_block(&name, &keyspace.type_name) else {
                return Typed::new(name).block(node, checkpoint).await;
            };
            let is_agents = name == AGENTS_KEYSPACE;
            let mut block = Block::Keyspace { name, policy };
            if is_agents {
                let settings = node.agents.history_settings(node.timeout()).await?.into_iter();
                block.put_histories(&settings.map(|one| (one.module, one.keep.as_millis() as u64)).collect());
                block.put_types(&SavedTypes { cluster: node.cluster(), ..node.agents.registry().saved_types() });
            }
            Ok((block, Some(next)))
        }
        NextBlock::Keys { keyspace: name, from } => {
            let from = from.map(KeyPosition::into_cursor);
            let behind = NextBlock::Keyspace { after: Some(name.clone()) };
            let (keys, next) = match scan_keys(node, &name, (checkpoint, from)).await {
                Ok(Some(scan)) => scan,
                Ok(None) => return Err(lost().await),
                Err(KvError::KeyspaceNotFound { .. }) => return Err(deleted(node, checkpoint, &name).await),
                Err(error) => return Err(error.into()),
            };
            let next = match next {
                Some(position) => NextBlock::Keys { keyspace: name.clone(), from: Some(KeyPosition::new(position)) },
                None => behind,
            };
            Ok((Block::of_keys(name, keys), Some(next)))
        }
        NextBlock::Typed(position) => position.block(node, checkpoint).await,
        NextBlock::LargeAgent(position) => match position.block(node, at).await? {
            Some((block, next)) => Ok((block, Some(next))),
            None => Err(lost().await),
        },
        NextBlock::Requests(position) => match position.block(node, checkpoint).await? {
            Some((block, next)) => Ok((block, Some(next))),
            None => Err(lost().await),
        },
        NextBlock::Agents { from } => {
            let from = from.map(KeyPosition::into_cursor);
            let saved = Saver::new(&node.agents).save_at(at, from, node.timeout()).await?;
            let Some((mut agents, next)) = saved else { return Err(lost().await) };
            let is_large = |cell: &[u8]| cell.is_empty() || (has_rows && missing_rows(cell).is_some());
            let large = agents.iter().position(|(_, cell)| is_large(cell));
            let next = match (large.and_then(|at| agents.drain(at..).next()), next) {
                (Some((agent, _)), _) => NextBlock::LargeAgent(LargeAgent::new(agent, has_rows)),
                (None, Some(position)) => NextBlock::Agents { from: Some(KeyPosition::new(position)) },
                (None, None) => NextBlock::Keyspace { after: Some(AGENTS_KEYSPACE.to_owned()) },
            };
            Ok((Block::Agents { version: CELL_VERSION, agents }, Some(next)))
        }
    }
}

/// Reads the next keys of a keyspace, and the position after them. Returns `None` if the checkpoint is lost.
async fn scan_keys(
    node: &Node,
    keyspace: &str,
    (checkpoint, from): (Checkpoint, Option<ScanCursor>),
) -> Result<Option<(Vec<SavedKey>, Option<ScanCursor>)>, KvError> {
    let scan = node.kv.keyspace::<Blob>(keyspace).scan_at(checkpoint.id, (), from).timeout(node.timeout()).await?;
    Ok(scan.map(|scan| (scan.keys.into_iter().map(saved_key).collect(), scan.next)))
}

fn saved_key((key, (value, deadline)): (String, (Vec<u8>, Option<LogTime>))) -> SavedKey {
    (key, value, deadline.map(LogTime::as_millis))
}

/// Returns the cursor of a keyspace's first block of keys or agents; `None` if its values have a type of the user.
fn first_block(keyspace: &str, type_name: &str) -> Option<NextBlock> {
    match (keyspace, type_name) {
        (_, Blob::NAME) => Some(NextBlock::Keys { keyspace: keyspace.to_owned(), from: None }),
        (AGENTS_KEYSPACE, _) => Some(NextBlock::Agents { from: None }),
        _ => None,
    }
}

/// Reads the quotas of a moment, or the present ones. Returns `None` if the moment is lost.
async fn quotas(
    node: &Node,
    at: Option<QuotaMoment>,
    after: Option<String>,
) -> Result<Option<(Block, NextBlock)>, ApiError> {
    let quotas = node.agents.quotas();
    let (names, found) = match at {
        Some(at) => match quotas.page_at(at, (after, QUOTAS_PER_BLOCK), node.timeout()).await? {
            Some(found) => (found.iter().map(|quota| quota.name.clone()).collect(), found),
            None => return Ok(None),
        },
        None => {
            let names = quotas.list(after.as_deref(), QUOTAS_PER_BLOCK, node.timeout()).await?;
            let found = read_all(quotas, &names, node.timeout()).await?;
            (names, found)
        }
    };
    let next = match names.last().filter(|_| names.len() >= QUOTAS_PER_BLOCK as usize) {
        Some(last) => NextBlock::Quotas { after: Some(last.clone()) },
        None => NextBlock::Keyspace { after: None },
    };
    let limits = found.into_iter().map(|quota| Ok((quota.name.clone(), to_json(&SavedQuota::of(&quota))?)));
    Ok(Some((Block::Quotas(limits.collect::<Result<_, ApiError>>()?), next)))
}

#[cfg(test)]
mod tests {
    use dist_agent_core::stored::message::AgentCell;

    use super::*;

    #[test]
    fn positions_round_trip_through_cursors() {
        let positions = [
            NextBlock::Quotas { after: Some("q".into()) },
            NextBlock::Keyspace { after: None },
            NextBlock::Keys { keyspace: "k".into(), from: Some(KeyPosition(u64::MAX, 7, Some("é".into()))) },
            NextBlock::Agents { from: None },
        ];
        for position in positions {
            let text = encoded(&position).unwrap();
            assert_eq!(decoded::<NextBlock>(text).unwrap(), position);
        }
    }

    #[test]
    fn the_type_of_a_keyspace_selects_its_blocks() {
        assert_eq!(first_block("k", Blob::NAME).unwrap(), NextBlock::Keys { keyspace: "k".into(), from: None });
        assert_eq!(first_block(AGENTS_KEYSPACE, AgentCell::NAME).unwrap(), NextBlock::Agents { from: None });
        assert_eq!(first_block("orders", "order"), None);
    }
}
