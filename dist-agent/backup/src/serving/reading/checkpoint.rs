//! Serves backups that run often, and store only what has changed. The client takes a checkpoint, renews it,
//! and asks only for the rows that it needs. The node keeps no state for the client.

use std::collections::BTreeMap;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use dist_agent_api::Code;
use dist_agent_api::bodies::{CHECKPOINT_LEASE, KeepCheckpoint, SavedRowsQuery, TakeCheckpoint, TakenCheckpoint};
use dist_agent_core::agents::{Restorer, Saver};
use dist_agent_core::node_support::http_error::ApiError;
use raft_fleet::info::GroupState;
use raft_kv::{KEYSPACES_GROUP, Keyspaces, KeyspacesAnswer, KeyspacesQuery, KvError, MoveStep, final_name};

use super::{Cursor, LOST, Moment, NextBlock, RENEWAL_TIMEOUT, RESTORING, begin_for, delete, first_block, give_up};
use crate::format::Block;
use crate::serving::{Node, decoded, encoded};

pub async fn take(node: &Node, asked: TakeCheckpoint) -> Result<TakenCheckpoint, ApiError> {
    let TakeCheckpoint { without, before_moves } = asked;
    // This check is repeated after the pause, because a restore may begin or end in between.
    restore_steps(node).await?;
    if !before_moves {
        let moving = ending_moves(node, &without).await?;
        if !moving.is_empty() {
            return Ok(TakenCheckpoint { moving, ..TakenCheckpoint::default() });
        }
    }
    let moment = begin_for(node, &without, CHECKPOINT_LEASE).await?;
    let taken = describe(node, moment).await;
    if taken.is_err() {
        delete(node, moment.checkpoint()).await;
    }
    taken
}

pub async fn keep(node: &Node, KeepCheckpoint { checkpoint, keep }: KeepCheckpoint) -> Result<(), ApiError> {
    let checkpoint = decoded::<Moment>(checkpoint)?.checkpoint();
    let lease = if keep { CHECKPOINT_LEASE } else { Duration::ZERO };
    node.kv.keep_checkpoint(checkpoint, lease).timeout(node.timeout().min(RENEWAL_TIMEOUT)).await?;
    Ok(())
}

/// Returns a block of rows, and the cursor of the next one.
pub async fn rows(node: &Node, asked: SavedRowsQuery) -> Result<(Block, Option<String>), ApiError> {
    let SavedRowsQuery { checkpoint, agent, stamp, cursor } = asked;
    let checkpoint = decoded::<Moment>(checkpoint)?.checkpoint();
    let from = cursor.map(|text| URL_SAFE_NO_PAD.decode(text)).transpose().map_err(|_| ApiError::wrong_cursor())?;
    let page = Saver::new(&node.agents).save_part(checkpoint.id, (&agent, stamp), from, node.timeout()).await?;
    let Some((rows, next)) = page else { return Err(give_up(node, checkpoint, LOST).await) };
    Ok((Block::Rows { agent, stamp, rows }, next.map(|next| URL_SAFE_NO_PAD.encode(next))))
}

/// Returns the keyspaces in which a split or merge has copied its keys, and must now hand them over. A checkpoint
/// would block that step. It blocks no other step, so a long copy delays no backup.
async fn ending_moves(node: &Node, without: &[String]) -> Result<Vec<String>, KvError> {
    // The routing table does not have the steps of moves.
    let query = node.fleet().group::<Keyspaces>(KEYSPACES_GROUP).query(KeyspacesQuery::Since { revision: 0 });
    let KeyspacesAnswer::Table(table) = query.timeout(node.timeout()).await? else { return Ok(Vec::new()) };
    let is_ending = |step: MoveStep| matches!(step, MoveStep::Freeze | MoveStep::Finish(_) | MoveStep::Own(_));
    let moving = table.keyspaces.into_values().filter(|keyspace| keyspace.moves.values().any(|it| is_ending(it.step)));
    let names = moving.map(|keyspace| keyspace.name);
    Ok(names.filter(|name| !without.contains(name) && final_name(name).is_none()).collect())
}

/// Returns how often a restore has begun or ended. Fails while a restore blocks the clients.
async fn restore_steps(node: &Node) -> Result<u64, ApiError> {
    let restores = Restorer::new(&node.agents).restores(node.timeout()).await?;
    if restores.blocks_clients() { Err(ApiError::new(Code::WrongState, RESTORING)) } else { Ok(restores.steps) }
}

/// The epochs are read after the moment, so that they include each recovery and restore before it.
async fn describe(node: &Node, moment: Moment) -> Result<TakenCheckpoint, ApiError> {
    let (fleet, restores) = (node.fleet(), restore_steps(node).await?);
    let is_current = fleet.catch_up(node.timeout()).await;
    let Some(cluster) = fleet.store().node().cluster.filter(|_| is_current) else {
        let message = "the cluster group does not answer: start the nodes that are down, or use `ctl backup FILE`";
        return Err(ApiError::new(Code::NoLeader, message));
    };
    let groups = fleet.groups().into_iter().filter(|group| group.state != GroupState::Forming);
    let mut epochs = BTreeMap::from_iter(groups.map(|group| (group.name, group.incarnation)));
    epochs.extend([("(cluster)".to_owned(), cluster.generation), ("(restores)".to_owned(), restores)]);
    Ok(TakenCheckpoint {
        moving: Vec::new(),
        checkpoint: encoded(&moment)?,
        cursor: encoded(&Cursor::WithoutRows { without_rows: NextBlock::Quotas { after: None }, moment })?,
        moment_ms: moment.time,
        cluster: format!("{:032x}", cluster.id),
        epochs,
        shards: shard_ends(node).await?,
        drill: Restorer::new(&node.agents).restores(node.timeout()).await?.drill_since.is_some(),
    })
}

/// Returns the shards of the keyspaces whose versions can be listed.
async fn shard_ends(node: &Node) -> Result<BTreeMap<String, Vec<u32>>, KvError> {
    let keyspaces = node.kv.keyspaces().await?.into_iter();
    let listed = keyspaces.filter(|keyspace| first_block(&keyspace.name, &keyspace.type_name).is_some());
    Ok(listed
        .map(|keyspace| (node.kv.shard_ends(&keyspace.name), keyspace.name))
        .map(|(ends, name)| (name, ends))
        .collect())
}
