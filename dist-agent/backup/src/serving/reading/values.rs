//! Lists the agents or plain keys of a checkpoint with their versions, and sends only the values that may have changed.

use dist_agent_api::Code;
use dist_agent_api::bodies::SavedValuesQuery;
use dist_agent_core::agents::{CELL_VERSION, Saver};
use dist_agent_core::blob::Blob;
use dist_agent_core::node_support::http_error::ApiError;
use dist_agent_core::stored::message::AGENTS_KEYSPACE;
use raft_kv::{HashRange, KeyHash, KvError, VersionPage, VersionScan, VersionedKey};
use rafted_value::{WireError, decode};

use super::{LOST, Moment, deleted, give_up};
use crate::serving::{Node, decoded};
use crate::value_page::{Item, ValuePage};

pub async fn read(node: &Node, asked: SavedValuesQuery) -> Result<Vec<u8>, ApiError> {
    let SavedValuesQuery { checkpoint, keyspace, lower, upper, after, known_version, known_stamp } = asked;
    let moment = decoded::<Moment>(checkpoint)?;
    let (checkpoint, is_agents) = (moment.checkpoint(), keyspace == AGENTS_KEYSPACE);
    let range = HashRange::new(KeyHash(lower), KeyHash(upper))
        .ok_or_else(|| ApiError::invalid(format!("lower is {lower}: it must not be above upper, which is {upper}")))?;
    let scan = VersionScan { range, after, known_version, known_stamp };
    let page = match is_agents {
        true => Saver::new(&node.agents).save_changed(moment.saved_at(), scan, node.timeout()).await?,
        false => {
            let page = node.kv.keyspace::<Blob>(&keyspace).versions_at(checkpoint.id, scan, (), node.timeout()).await;
            if let Err(KvError::KeyspaceNotFound { .. }) = page {
                return Err(deleted(node, checkpoint, &keyspace).await);
            }
            page?
        }
    };
    let Some(VersionPage { keys, upper, next, last_version, live_version, stamp, skipped }) = page else {
        return Err(give_up(node, checkpoint, LOST).await);
    };
    let cell_version = is_agents.then_some(CELL_VERSION);
    let item = |VersionedKey { key, version, deadline, answer, .. }| match is_agents {
        true => Ok(Item { key, version, value: answer, expiry: None }),
        false => Ok(Item { key, version, value: answer.as_deref().map(decode).transpose()?, expiry: deadline }),
    };
    let (upper, is_skipped) = (upper.0, skipped.is_some());
    let items = keys.into_iter().map(item).collect::<Result<_, WireError>>();
    let page = items.map(|items| ValuePage {
        items,
        lower,
        upper,
        next,
        last_version,
        live_version,
        stamp,
        is_skipped,
        cell_version,
    });
    page.and_then(|page| page.to_bytes()).map_err(|error| ApiError::new(Code::Internal, error.to_string()))
}
