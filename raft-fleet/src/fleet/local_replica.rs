//! Read access to all replicas on this node, whether they lead their groups or not.

use rafted_value::{ReplicaId, Value};

use super::Fleet;
use crate::replicas::Hosted;

/// A replica on this node.
#[derive(Debug, Clone)]
pub struct LocalReplica(Hosted);

impl Fleet {
    /// Returns the running replicas on this node, including those of hibernating groups. A *hibernating* group is an
    /// idle Raft group that sends no messages until it gets a request.
    pub fn local_replicas(&self) -> Vec<LocalReplica> {
        self.node().replicas.all().into_iter().map(LocalReplica).collect()
    }
}

impl LocalReplica {
    /// The id of the replica.
    pub fn id(&self) -> ReplicaId {
        self.0.id()
    }

    /// The name of the replica's group.
    pub fn group(&self) -> &str {
        self.0.group()
    }

    /// The registered name of the group's type.
    pub fn type_name(&self) -> &str {
        &self.0.type_name
    }

    /// Calls `read` with the replica's value, which may lag behind the committed log. Returns `None` if the value is
    /// not of type `V`. This does not wake a hibernating group. This method blocks while the replica runs a command, so
    /// call it only where blocking is allowed.
    pub fn read<V: Value, T>(&self, read: impl FnOnce(&V) -> T) -> Option<T> {
        self.0.replica.read_local(|value, _| read(value))
    }
}
