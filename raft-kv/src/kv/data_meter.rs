//! Measures the memory that the data of all shards on a node needs.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use checked_locks::Mutex;
use futures_util::FutureExt as _;
use raft_fleet::LocalReplica;
use rafted_value::{LogTime, ReplicaId};

use super::Kv;
use crate::blocking::{BeingRead, run_blocking};
use crate::shard::ShardMemory;
use crate::types::registry::KeyedTypes;

/// How long a measurement waits for replicas that are running a command.
const READ_TIMEOUT: Duration = Duration::from_millis(250);

/// Measures the memory that one node's data needs. Use the same meter for all measurements. A replica cannot be read
/// while it runs a command, which may take long. So the meter remembers the last size of each replica, and uses that
/// size if the replica is busy.
#[derive(Debug, Clone, Default)]
pub struct DataMeter {
    being_read: BeingRead,
    replicas: Arc<Mutex<HashMap<ReplicaId, ShardMemory>>>,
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
            self.replicas.lock().values().map(|memory| memory.bytes).sum()
        }
        .boxed()
    }

    /// Returns how many bytes of the last measurement are idempotency records, and when the first of these records
    /// expires. Removing a key does not remove its records.
    pub fn idempotency_records(&self) -> (u64, Option<LogTime>) {
        let replicas = self.replicas.lock();
        let bytes = replicas.values().map(|memory| memory.idempotency_bytes).sum();
        (bytes, replicas.values().filter_map(|memory| memory.first_expiry).min())
    }

    fn read(&self, replicas: &[LocalReplica], types: &KeyedTypes) {
        let running: HashSet<ReplicaId> = replicas.iter().map(LocalReplica::id).collect();
        self.replicas.lock().retain(|id, _| running.contains(id));
        for replica in replicas {
            let Some(keyed) = types.of_group(replica.type_name()) else { continue };
            if let Some(memory) = self.being_read.read(replica.group(), || keyed.memory(replica)).flatten() {
                self.replicas.lock().insert(replica.id(), memory);
            }
        }
    }
}
