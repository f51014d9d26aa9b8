//! Saves the idempotency keys of a keyspace, after its values.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use dist_agent_core::blob::Blob;
use dist_agent_core::node_support::http_error::ApiError;
use dist_agent_core::stored::message::{AGENTS_KEYSPACE, AgentCell};
use raft_kv::{Checkpoint, KvError};
use serde::{Deserialize, Serialize};

use super::{NextBlock, deleted};
use crate::format::Block;
use crate::serving::Node;

/// The position of a backup within the idempotency keys of a keyspace.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Requests {
    keyspace: String,
    /// The position of the next page in base64.
    from: String,
}

impl Requests {
    /// Returns `next`, unless `block` has the last values of a keyspace. Its idempotency keys then come first.
    /// The pages of a user's type already contain them.
    pub(super) fn between(block: &Block, next: NextBlock) -> NextBlock {
        match next {
            NextBlock::Keyspace { after: Some(keyspace) }
                if !matches!(block, Block::Requests { .. } | Block::TypedKeys { .. }) =>
            {
                NextBlock::Requests(Self { keyspace, from: String::new() })
            }
            next => next,
        }
    }

    /// Reads the next block, which may be empty. Returns `None` if the checkpoint is lost.
    pub(super) async fn block(
        self,
        node: &Node,
        checkpoint: Checkpoint,
    ) -> Result<Option<(Block, NextBlock)>, ApiError> {
        let (Self { keyspace, from }, id) = (self, Some(checkpoint.id));
        let from = STANDARD.decode(from).map_err(|_| ApiError::wrong_cursor())?;
        let page = match keyspace.as_str() {
            AGENTS_KEYSPACE => node.kv.keyspace::<AgentCell>(&keyspace).save_requests(id, &from, node.timeout()).await,
            _ => node.kv.keyspace::<Blob>(&keyspace).save_requests(id, &from, node.timeout()).await,
        };
        let (requests, next) = match page {
            Ok(Some(page)) => page,
            Ok(None) => return Ok(None),
            Err(KvError::KeyspaceNotFound { .. }) => return Err(deleted(node, checkpoint, &keyspace).await),
            Err(error) => return Err(error.into()),
        };
        let next = match next {
            Some(from) => NextBlock::Requests(Self { keyspace: keyspace.clone(), from: STANDARD.encode(from) }),
            None => NextBlock::Keyspace { after: Some(keyspace.clone()) },
        };
        Ok(Some((Block::Requests { keyspace, requests }, next)))
    }
}
