//! The node's side of backups and restores. Each function answers one route, and keeps no state.

pub mod letters;
pub mod restores;
pub mod writing;
pub mod reading;

use std::time::Duration;

use dist_agent_api::Code;
use dist_agent_core::agents::Agents;
use dist_agent_core::node_support::http_error::ApiError;
use raft_fleet::Fleet;
use raft_kv::request::ScanCursor;
use raft_kv::{KeyHash, Kv};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

/// A node that answers one request.
pub struct Node {
    kv: Kv,
    agents: Agents,
    deadline: Instant,
}

impl Node {
    pub fn new(kv: Kv, agents: Agents, timeout: Duration) -> Self {
        Self { kv, agents, deadline: rafted_value::deadline_in(timeout) }
    }

    fn fleet(&self) -> &Fleet {
        self.kv.fleet()
    }

    /// The id of the cluster, as its backups record it.
    fn cluster(&self) -> Option<String> {
        self.fleet().store().node().cluster.map(|cluster| format!("{:032x}", cluster.id))
    }

    /// The time that the request has left.
    fn timeout(&self) -> Duration {
        self.deadline.saturating_duration_since(Instant::now())
    }
}

/// A serializable [`ScanCursor`]: the keyspace's id, the lowest hash that remains to be scanned, and the last key that
/// was read, if any.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct KeyPosition(u64, u32, Option<String>);

impl KeyPosition {
    fn new(position: ScanCursor) -> Self {
        Self(position.keyspace_id, position.lower.0, position.after)
    }

    fn into_cursor(self) -> ScanCursor {
        let Self(keyspace_id, lower, after) = self;
        ScanCursor { keyspace_id, lower: KeyHash(lower), after }
    }
}

/// Encodes a position for a header or a URL.
fn encoded(position: &impl Serialize) -> Result<String, ApiError> {
    to_json(position).map(dist_agent_api::to_hex)
}

fn decoded<T: DeserializeOwned>(text: String) -> Result<T, ApiError> {
    let json = dist_agent_api::from_hex(&text);
    json.and_then(|json| serde_json::from_slice(&json).ok()).ok_or_else(ApiError::wrong_cursor)
}

fn to_json(settings: &impl Serialize) -> Result<Vec<u8>, ApiError> {
    serde_json::to_vec(settings).map_err(|error| ApiError::new(Code::Internal, error.to_string()))
}

fn from_json<T: DeserializeOwned>(json: &[u8]) -> Result<T, ApiError> {
    serde_json::from_slice(json).map_err(|error| ApiError::invalid(format!("the block has invalid JSON: {error}")))
}
