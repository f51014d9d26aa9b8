//! Saves a keyspace whose values have a type of the user's program.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use dist_agent_api::Code;
use dist_agent_core::node_support::http_error::ApiError;
use raft_kv::{BackupError, Checkpoint, KvError};
use serde::{Deserialize, Serialize};

use super::{LOST, NextBlock, delete, deleted, give_up};
use crate::format::Block;
use crate::serving::Node;

/// The position of a backup within such a keyspace.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Typed {
    keyspace: String,
    /// The position of the next page in base64.
    from: String,
}

impl Typed {
    pub(super) fn new(keyspace: String) -> Self {
        Self { keyspace, from: String::new() }
    }

    /// Reads the next block, and returns the position of the block after it.
    pub(super) async fn block(
        self,
        node: &Node,
        checkpoint: Checkpoint,
    ) -> Result<(Block, Option<NextBlock>), ApiError> {
        let Self { keyspace, from } = self;
        let from = STANDARD.decode(from).map_err(|_| ApiError::wrong_cursor())?;
        let read = node.kv.export_page(&keyspace, checkpoint.id, &from, node.timeout()).await;
        let (page, keys, next) = match read {
            Ok(read) => read,
            Err(error) => return Err(failed(node, &keyspace, checkpoint, error).await),
        };
        let next = match next {
            Some(next) => NextBlock::Typed(Self { keyspace: keyspace.clone(), from: STANDARD.encode(next) }),
            None => NextBlock::Keyspace { after: Some(keyspace.clone()) },
        };
        let block = match from.is_empty() {
            true => Block::TypedKeyspace { name: keyspace, page },
            false => Block::TypedKeys { keyspace, keys, page },
        };
        Ok((block, Some(next)))
    }
}

/// Converts an error. Deletes the checkpoint unless a retry may help.
async fn failed(node: &Node, keyspace: &str, checkpoint: Checkpoint, error: BackupError) -> ApiError {
    match error {
        BackupError::CopyLost => give_up(node, checkpoint, LOST).await,
        BackupError::Kv(KvError::KeyspaceNotFound { .. }) => deleted(node, checkpoint, keyspace).await,
        BackupError::Kv(error) => error.into(),
        error => {
            delete(node, checkpoint).await;
            not_saved(keyspace, &error)
        }
    }
}

fn not_saved(keyspace: &str, error: &BackupError) -> ApiError {
    let message = format!("{keyspace}: {error}. To save all other data, run `ctl backup FILE --without {keyspace}`");
    ApiError::new(Code::WrongState, message)
}
