//! rafted-value in memory, with three replicas in one process and without a network. This measures the crate alone.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use anyhow::{Context, Result};
use bytes::Bytes;
use rafted_value::hosting::{ReplicaSpec, UntypedReplica, ValueFactory};
use rafted_value::routing::{Body, BoxFuture, ClusterTag, GroupClient, Transport, TransportError};
use rafted_value::{GroupConfig, Member, ReplicaId, Store};

use super::raft::{Members, RaftClient, Table, group_name};

const NODES: [&str; 3] = ["n1", "n2", "n3"];

/// The replicas in this process, by node name. Requests are function calls.
#[derive(Default)]
struct Hub(OnceLock<BTreeMap<&'static str, UntypedReplica>>);

#[derive(Clone)]
struct Link(Arc<Hub>);

impl Link {
    fn target(&self, node: &str) -> Result<UntypedReplica, TransportError> {
        let found = self.0.0.get().and_then(|replicas| replicas.get(node)).cloned();
        found.ok_or_else(|| TransportError::NotSent(format!("{node} is not running yet")))
    }
}

impl Transport for Link {
    fn call(&self, node: &str, request: Bytes, timeout: Duration) -> BoxFuture<Result<Bytes, TransportError>> {
        let target = self.target(node);
        Box::pin(async move { Ok(target?.handle(request, timeout).await) })
    }

    fn call_with_body(
        &self,
        node: &str,
        request: Bytes,
        body: Box<dyn Body>,
        _timeout: Duration,
    ) -> BoxFuture<Result<Bytes, TransportError>> {
        let target = self.target(node);
        Box::pin(async move { Ok(target?.handle_with_body(request, body).await) })
    }
}

/// Starts three nodes, and returns a client on the leader's node.
pub async fn connect() -> Result<RaftClient> {
    let link = Link(Arc::default());
    let group = group_name(0);
    let (mut replicas, mut members) = (BTreeMap::new(), BTreeMap::<ReplicaId, Member>::new());
    for name in NODES {
        let store = Store::memory(name);
        let replica = store.create_replica(&group, 0, Vec::new()).await?;
        let spec = ReplicaSpec {
            group: group.clone(),
            incarnation: 0,
            replica,
            cluster: ClusterTag::default(),
            config: GroupConfig::default(),
            is_alone: false,
        };
        let node = store.node().node_id;
        let addresses = Vec::new();
        let member = Member { name: name.to_owned(), node, zone: String::new(), addresses, decided_at: 0 };
        members.insert(replica, member);
        let factory = ValueFactory::of::<Table>(None);
        replicas.insert(name, UntypedReplica::start(&store, spec, factory, Arc::new(link.clone())).await?);
    }
    let first = replicas.get(NODES[0]).cloned().context("no node")?;
    link.0.0.set(replicas).ok().context("the replicas were set twice")?;
    // The node that initializes the group becomes its first leader.
    first.initialize(members).await?;
    let route = Members::new(NODES[0], NODES.map(str::to_owned).to_vec(), Some(first));
    let client = RaftClient::new(vec![(group, GroupClient::new(Arc::new(route), Arc::new(link)))]);
    client.ready().await?;
    Ok(client)
}
