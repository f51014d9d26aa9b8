//! The interface between the driver and the cluster's Raft groups. The *driver* carries out the workflows that create,
//! split, merge and delete shards.
//!
//! The driver accesses groups only through this interface. So a test can run the real driver, and inject a fault at
//! each operation (`driver/crash_tests.rs`). Examples of such faults are a stopped node and a lost answer.

use raft_fleet::GroupError;
use rafted_value::CommandError;
use rafted_value::error::QueryError;
use rafted_value::routing::BoxFuture;

use crate::keyspaces::{Keyspaces, KeyspacesCommand};
use crate::shard::{ShardId, StepRefused};
use crate::types::shard_groups::ShardGroups;

/// The driver's access to the `keyspaces` group, which this node leads, and to the groups of the shards.
pub(crate) trait GroupOps: Send + Sync {
    /// Whether this node still leads the `keyspaces` group.
    fn leads(&self) -> bool;
    /// Calls `read` with the local state of the `keyspaces` group, if this node still leads that group.
    fn read(&self, read: &mut dyn FnMut(&Keyspaces));
    /// Commits a command in the `keyspaces` group.
    fn propose(&self, command: KeyspacesCommand) -> BoxFuture<Result<(), CommandError>>;
    /// Returns access to the shards whose values have this type; `None` if this node does not know the type.
    fn shards(&self, type_name: &str) -> Option<Box<dyn ShardGroups>>;
    /// Returns the names of all groups, each with the number of replicas that was requested for it.
    fn groups(&self) -> Vec<(String, u32)>;
    /// Changes the number of replicas of a group.
    fn set_replicas(&self, group: String, replicas: u32) -> BoxFuture<Result<(), GroupError>>;
    /// Removes a group of any type.
    fn remove_group(&self, group: String) -> BoxFuture<Result<(), GroupError>>;
}

/// Why an effect failed. An effect is a single action of a workflow; the driver retries it after a failure.
#[derive(Debug, thiserror::Error)]
pub(crate) enum EffectError {
    #[error(transparent)]
    Group(#[from] GroupError),
    #[error(transparent)]
    Command(#[from] CommandError),
    #[error(transparent)]
    Query(#[from] QueryError),
    #[error("the type {0} is not registered on this node; register it on every node")]
    UnknownType(String),
    #[error("the shard refused the step: {0}")]
    Refused(#[from] StepRefused),
    #[error("the source returned no chunk: {0}")]
    NotExported(String),
    #[error("one of the shards no longer takes part in this copy; another driver has advanced the move")]
    NotInMove,
}

/// Adds the group of a shard, unless it exists.
pub(crate) async fn add_group(shards: &dyn ShardGroups, shard: ShardId, replicas: u32) -> Result<(), EffectError> {
    match shards.add(shard.group(), replicas).await {
        Ok(()) | Err(GroupError::AlreadyExists { .. }) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

/// Removes the group of a shard, if it exists.
pub(crate) async fn remove_group(group_ops: &dyn GroupOps, shard: ShardId) -> Result<(), EffectError> {
    match group_ops.remove_group(shard.group()).await {
        Ok(()) | Err(GroupError::NotFound { .. } | GroupError::CleanupOngoing { .. }) => Ok(()),
        Err(error) => Err(error.into()),
    }
}
