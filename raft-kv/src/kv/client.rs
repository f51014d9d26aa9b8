//! A client of the cluster's keyspaces: a process that is not a node.

use std::net::SocketAddr;
use std::sync::Arc;

use raft_fleet::ClientError;
use raft_fleet::batched_comm::Identity;
use rafted_value::Forms;

use crate::keyed_value::KeyedValue;
use crate::kv::keyspace::Keyspace;
use crate::routing::dispatcher::Dispatcher;
use crate::routing::fleet_groups::FleetGroups;

/// A client of a cluster's keyspaces: a process that is not a node, such as a web server or a batch job.
///
/// A client has the same [`Keyspace`] interface and the same guarantees as a node. But when shards are split or merged,
/// only the nodes are notified. A client learns of the change when it sends a request to a shard that no longer owns
/// the key. So after a split or merge, a client's first request may need one more message than a node's request does.
///
/// Clones are handles of the same client. Call [`Client::shutdown`] to end it. It also ends when all its clones and all
/// its [`Keyspace`] handles are dropped.
#[derive(Clone)]
pub struct Client {
    fleet: raft_fleet::Client,
    dispatcher: Arc<Dispatcher>,
}

impl Client {
    /// Connects to a cluster through the node addresses in `seeds`. At least one seed must answer within ten seconds.
    /// `identity` must be issued by the same CA as the nodes' certificates. Any number of processes may share an
    /// identity.
    pub async fn connect(seeds: Vec<SocketAddr>, identity: Identity) -> Result<Self, ClientError> {
        Ok(Self::new(raft_fleet::Client::connect(seeds, identity).await?))
    }

    /// Wraps a `raft_fleet::Client` that you have configured yourself: see [`raft_fleet::Client::builder`].
    pub fn new(fleet: raft_fleet::Client) -> Self {
        // During an upgrade, a cluster may still be limited to older data formats. A client does not know whether that
        // is the case, so it sends commands in the newest format. If a leader refuses a format as too new, the client
        // tries an older one.
        let (client, clock) = (fleet.client().clone(), fleet.clock().clone());
        let groups = FleetGroups { client, clock, typed: Default::default(), forms: || Forms::NEWEST };
        let dispatcher = Arc::new(Dispatcher::new(Arc::new(groups), fleet.session().clone()));
        Self { fleet, dispatcher }
    }

    /// Returns a handle of the keyspace with this name. This does not check whether the keyspace exists; the first
    /// request does.
    pub fn keyspace<K: KeyedValue>(&self, name: &str) -> Keyspace<K> {
        Keyspace::new(self.dispatcher.clone(), name)
    }

    /// Returns the underlying `raft_fleet::Client`.
    pub fn fleet(&self) -> &raft_fleet::Client {
        &self.fleet
    }

    /// Closes the connections and ends all tasks. The [`Keyspace`] handles from this client stop working, too.
    pub async fn shutdown(&self) {
        self.fleet.shutdown().await;
    }
}

impl std::fmt::Debug for Client {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Client").field("name", self.fleet.name()).finish_non_exhaustive()
    }
}
