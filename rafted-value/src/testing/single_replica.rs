//! A single replica for tests: a group of one member on a store, without a network.

mod bounded;
mod command_context;
mod crash;
mod failing;
mod fifth_forms;
mod first_attempt;
mod frozen;
mod full;
mod hung;
mod key_limit;
mod long_queries;
#[cfg(unix)]
mod open_files;
mod permits;
mod pinned;
mod processor_time;
mod restarting;
mod shared_entries;
mod snapshot_concurrency;
mod startup_latency;
mod waiting;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use crate::config::GroupConfig;
use crate::replica::{ReplicaSpec, UntypedReplica};
use crate::rpc::ClusterTag;
use crate::sessions::encoding::encode_command;
use crate::status::{Member, Role};
use crate::storage::store::{Store, StoredReplica};
use crate::transport::{Body, BoxFuture, Transport, TransportError};
use crate::value::Value;
use crate::value::erased_value::ValueFactory;

/// The timeout for each wait for another thread.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(30);
testkit::waits!(TIMEOUT, interval_ms = 2);
/// The size of a command. A snapshot that contains two such commands is too large to be stored inline in the log, so it
/// becomes a file.
pub(crate) const COMMAND_BYTES: usize = 40_000;

/// A value that keeps the bytes of all commands.
#[derive(Debug, Clone, PartialEq, Default, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
pub(crate) struct Bag(Vec<Vec<u8>>);

impl Value for Bag {
    const RUNS_ON_LEADER: bool = false;
    type Command = Vec<u8>;
    type Reply = ();
    type Query = ();
    type Answer = ();
    fn command(&mut self, bytes: Vec<u8>) {
        self.0.push(bytes);
    }
    fn query(&self, (): ()) {}
}

pub(crate) struct NoNetwork;

impl Transport for NoNetwork {
    fn call(&self, _: &str, _: Bytes, _: Duration) -> BoxFuture<Result<Bytes, TransportError>> {
        Box::pin(async { Err(TransportError::NotSent("there is no network".into())) })
    }

    fn call_with_body(
        &self,
        node: &str,
        request: Bytes,
        _: Box<dyn Body>,
        timeout: Duration,
    ) -> BoxFuture<Result<Bytes, TransportError>> {
        self.call(node, request, timeout)
    }
}

/// Creates a group with a single member, and waits until the member is the leader.
pub(crate) async fn start(store: &Store, group: &str) -> UntypedReplica {
    start_as(store, group, GroupConfig::default(), ValueFactory::of::<Bag>(None)).await
}

/// Like [`start`], but with the given settings and value type.
pub(crate) async fn start_as(store: &Store, group: &str, config: GroupConfig, factory: ValueFactory) -> UntypedReplica {
    let replica = store.create_replica(group, 3, Vec::new()).await.unwrap();
    let (group, cluster) = (group.to_owned(), ClusterTag::default());
    let spec = ReplicaSpec { group, incarnation: 3, replica, cluster, config, is_alone: false };
    let started = UntypedReplica::start(store, spec, factory, Arc::new(NoNetwork)).await.unwrap();
    found(&started).await;
    started
}

/// Restarts the stored replica of a single-member group, and waits until the replica is the leader.
pub(crate) async fn restart(store: &Store, stored: StoredReplica) -> UntypedReplica {
    let StoredReplica { replica, group, incarnation, .. } = stored;
    let (cluster, config) = (ClusterTag::default(), GroupConfig::default());
    let spec = ReplicaSpec { group, incarnation, replica, cluster, config, is_alone: false };
    let factory = ValueFactory::of::<Bag>(None);
    let started = UntypedReplica::start(store, spec, factory, Arc::new(NoNetwork)).await.unwrap();
    lead(&started).await;
    started
}

/// Initializes a group with the new `replica` as its only member, and waits until the replica is the leader.
pub(crate) async fn found(replica: &UntypedReplica) {
    replica.initialize([(replica.spec().replica, Member::default())].into()).await.unwrap();
    lead(replica).await;
}

pub(crate) async fn lead(replica: &UntypedReplica) {
    let mut changes = replica.status_changes();
    while replica.status().role != Role::Leader {
        assert!(tokio::time::timeout(TIMEOUT, changes.changed()).await.unwrap());
    }
}

/// Runs `count` commands of [`COMMAND_BYTES`] each.
pub(crate) async fn add(replica: &UntypedReplica, count: usize) {
    for _ in 0..count {
        let command = encode_command::<Bag>(&vec![7; COMMAND_BYTES], None, 0).unwrap();
        replica.propose(command, TIMEOUT).await.unwrap();
    }
}
