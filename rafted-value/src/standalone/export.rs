//! Exports the value of a standalone group, and creates a group from an export.
//!
//! ```text
//! import: check the whole file --> all members promise --> store members and value --> start --> a majority has them
//! ```
//!
//! Storing is one atomic step (`Store::found`). Before it, the group does not exist. After it, every start of this
//! replica sends the value to the other members as a snapshot.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use batched_comm::{Endpoint, NodeName};
use tokio::io::{AsyncRead, AsyncWrite};

use super::bootstrap::{Formation, JoinMode};
use super::local_member::LocalMember;
use super::route::MemberRoute;
use super::{Replica, ReplicaBuilder};
use crate::client::GroupClient;
use crate::error::{ExportError, ImportError, StartError, StoreError};
use crate::exported::ExportedValue;
use crate::quic::QuicTransport;
use crate::replica::UntypedReplica;
use crate::storage::store::Store;
use crate::value::Value;
use crate::value::erased_value::ValueFactory;

const INITIATOR: JoinMode = JoinMode::Founding { is_initiator: true };
/// The time between two log lines of an import that waits for a majority.
const REPORT_INTERVAL: Duration = Duration::from_secs(10);

impl<V: Value> Replica<V> {
    /// Writes the value to `out`, and returns the number of bytes. [`ReplicaBuilder::import`] restores it.
    ///
    /// The export has the value of one moment, with every command that was acknowledged before this call. Commands
    /// wait only while the leader clones the value. `out` is flushed; if it is a file, sync it afterwards.
    pub async fn export(&self, mut out: impl AsyncWrite + Unpin + Send) -> Result<u64, ExportError> {
        self.inner.check_member()?;
        self.inner.member.client.export(&self.inner.group, &mut out).await
    }
}

impl<V: Value> ReplicaBuilder<V> {
    /// Like [`ReplicaBuilder::start`], but creates the group with a value from [`Replica::export`]. Call this on the
    /// first of the listed [members](ReplicaBuilder::member), and `start` on the others, in any order. It waits for all
    /// of them without a timeout, and returns when the value is durable on a majority.
    ///
    /// The whole input is read into memory and checked first. An older version of the type is converted. The new group
    /// has this builder's settings, and runs a command again if you retry one that the old group has run.
    ///
    /// If the import is interrupted, repeat it. If that returns [`ImportError::AlreadyExists`], the first import has
    /// stored the whole value, and `start` completes it.
    pub async fn import(
        self,
        mut input: impl AsyncRead + Unpin + Send,
        store: &Store,
        endpoint: &Endpoint,
    ) -> Result<Replica<V>, ImportError> {
        let here = endpoint.name().as_str();
        if self.join_mode(here)? != INITIATOR {
            let advice = "call `import` on the node of the first `member`, and `start` on all others";
            return Err(StartError::Invalid(format!("{here} does not create the group: {advice}")).into());
        }
        let factory = ValueFactory::of::<V>(None);
        let exported = ExportedValue::read(&mut input, factory.clone()).await?;
        let value = exported.into_value(factory.clone()).await?;
        if store.replicas_of(&self.group).iter().any(|stored| store.has_log(stored.replica)) {
            return Err(ImportError::AlreadyExists { group: self.group.clone(), node: here.to_owned() });
        }
        // This records the types, and creates the replica, which must be stopped to take the value.
        let stopped = self.start_replica(store, endpoint).await?;
        stopped.shutdown().await;
        let id = stopped.spec().replica;
        let reserved = self.formation(stopped, store, endpoint)?.reserve().await;
        let members = reserved.map_err(|node| ImportError::AlreadyExists { group: self.group.clone(), node })?;
        if let Err(error) = store.found(id, &members, value, store.clock().wall(), &factory).await {
            let error = std::io::Error::other(error);
            return Err(StartError::from(StoreError::Io { path: store.dir(), error }).into());
        }
        let replica = self.start(store, endpoint).await?;
        reach_majority(replica.untyped()).await?;
        Ok(replica)
    }

    fn formation(&self, replica: UntypedReplica, store: &Store, endpoint: &Endpoint) -> Result<Formation, StartError> {
        let me = self.me(endpoint.name().as_str(), store, endpoint);
        let mut others = BTreeMap::new();
        for (name, address) in self.members.iter().filter(|(name, _)| **name != me.name) {
            let peer: NodeName = name.parse().map_err(|error| StartError::Invalid(format!("{name}: {error}")))?;
            endpoint.set_peer(&peer, vec![*address]);
            others.insert(name.clone(), vec![*address]);
        }
        let transport = Arc::new(QuicTransport::to_group(endpoint.clone(), &self.group));
        let route = Arc::new(MemberRoute::new(endpoint.clone(), self.members.clone(), replica.clone()));
        let client = GroupClient::new(route.clone(), transport.clone());
        Ok(Formation { member: LocalMember { replica, me, route, transport, client }, join_mode: INITIATOR, others })
    }
}

/// Waits until an entry after the imported value is committed. A majority has then stored both.
async fn reach_majority(replica: &UntypedReplica) -> Result<(), StartError> {
    let (mut applied, group) = (replica.applied(), &replica.spec().group);
    while !replica.has_stopped() {
        let committed = async { applied.wait_for(|&entries| entries > 1).await.is_ok() };
        if tokio::time::timeout(REPORT_INTERVAL, committed).await == Ok(true) {
            return Ok(());
        }
        tracing::warn!(group, "import waits until a majority of the members has stored the value");
    }
    let reason = "the replica has stored the imported value, and then stopped; see the log, and call `start`".into();
    Err(StartError::Raft { group: group.clone(), reason })
}
