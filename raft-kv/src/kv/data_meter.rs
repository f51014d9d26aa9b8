//! Measures the memory that the data of all shards on a node needs.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use parking_lot::Mutex;
use raft_fleet::LocalReplica;
use rafted_value::ReplicaId;

use super::Kv;
use crate::blocking::{BeingRead, run_blocking};
use crate::types::registry::KeyedTypes;

/// How long a measurement waits for replicas that are running a command.
const READ_TIMEOUT: Duration = Duration::from_millis(250);

/// Measures the memory that one node's data needs. Use the same meter for all measurements. A replica cannot be read
/// while it runs a command, which may take long. So the meter remembers the last size of each replica, and uses that
/// size if the replica is busy.
#[derive(Debug, Clone, Default)]
pub struct DataMeter {
    being_read: BeingRead,
    bytes: Arc<Mutex<HashMap<ReplicaId, u64>>>,
}

impl DataMeter {
    /// Returns the estimated bytes of memory for the keys in all replicas on this node, both leaders and followers.
    /// This sends no request, and does not wake hibernating groups (idle Raft groups that have stopped sending
    /// messages).
    pub fn measure<'a>(&'a self, kv: &'a Kv) -> impl Future<Output = u64> + Send + 'a {
        async move {
            let (meter, fleet, types) = (self.clone(), kv.fleet.clone(), kv.types.clone());
            let reading = run_blocking(move || meter.read(&fleet.local_replicas(), &types));
            // After a timeout, the thread that runs `read` keeps waiting for the busy replica. The next measurement
            // skips that replica, and reads the others.
            let _ = tokio::time::timeout(READ_TIMEOUT, reading).await;
            self.bytes.lock().values().sum()
        }
        .boxed()
    }

    fn read(&self, replicas: &[LocalReplica], types: &KeyedTypes) {
        let running: HashSet<ReplicaId> = replicas.iter().map(LocalReplica::id).collect();
        self.bytes.lock().retain(|id, _| running.contains(id));
        for replica in replicas {
            let Some(keyed) = types.of_group(replica.type_name()) else { continue };
            if let Some(bytes) = self.being_read.read(replica.group(), || keyed.memory_bytes(replica)).flatten() {
                self.bytes.lock().insert(replica.id(), bytes);
            }
        }
    }
}
