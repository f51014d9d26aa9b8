//! The connections of a client. A connection is opened on first use, and closed after it has been idle for a while. So
//! a client of a large cluster is connected only to the nodes that it needs.
//!
//! A request fails immediately if its node cannot be reached. A request in flight fails as soon as the failure detector
//! suspects the node. A suspected node is called "silent". `failfast_transport.rs` does the same for requests that
//! nodes send.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use batched_comm::{Address, Endpoint, NodeName, PeerState, PeerWatch, Request};
use bytes::Bytes;
use checked_locks::Mutex;
use rafted_value::deadline_in;
use rafted_value::hosting::UntypedReplica;
use rafted_value::routing::{Body, BoxFuture, ClusterTag, QuicTransport, Route, Transport, TransportError};
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout_at};

use crate::bootstrap::ClusterKey;
use crate::messages::{CLIENTS_MAILBOX, RAFT_MAILBOX};
use crate::routing::routes::GroupLocator;

/// How long a connection may be unused before it is closed.
const IDLE: Duration = Duration::from_secs(60);

/// The client's knowledge of the cluster, and its connections to the nodes.
pub(crate) struct ClientConnections {
    pub(crate) endpoint: Endpoint,
    transport: QuicTransport,
    pub(crate) locator: GroupLocator,
    /// The cluster of this client, once it has found one.
    cluster: Mutex<Option<ClusterKey>>,
    connections: Mutex<HashMap<String, Connection>>,
}

/// A connection to a node. It reconnects whenever it is lost.
struct Connection {
    address: String,
    last_used: Instant,
    /// Counts the requests in flight: each one holds a clone of this `Arc`.
    users: Arc<()>,
}

/// A guard that keeps a connection from being closed while a request uses it.
struct ConnectionInUse {
    node: NodeName,
    watch: PeerWatch,
    _user: Arc<()>,
}

impl ClientConnections {
    pub(crate) fn new(endpoint: Endpoint, locator: GroupLocator) -> Self {
        let transport = QuicTransport::new(endpoint.clone(), RAFT_MAILBOX);
        Self { endpoint, transport, locator, cluster: Mutex::default(), connections: Mutex::default() }
    }

    pub(crate) fn cluster(&self) -> Option<ClusterKey> {
        *self.cluster.lock()
    }

    pub(crate) fn set_cluster(&self, cluster: ClusterKey) {
        *self.cluster.lock() = Some(cluster);
    }

    /// Whether this client has tried to reach the node and currently gets no answer.
    pub(crate) fn is_silent(&self, node: &str) -> bool {
        let Ok(name) = node.parse() else { return true };
        matches!(self.endpoint.watch_peer(&name).get(), Some(PeerState::Suspect { .. } | PeerState::BackingOff { .. }))
    }

    /// Whether this client is connected to the node, or is trying to connect.
    pub(crate) fn has_connection(&self, node: &str) -> bool {
        self.connections.lock().contains_key(node)
    }

    /// Sends a request to the node's mailbox for clients, and waits for the reply.
    pub(crate) async fn ask<R: Request>(&self, node: &str, request: &R, timeout: Duration) -> Result<R::Reply, String> {
        let deadline = deadline_in(timeout);
        let mut connection = self.take(node).ok_or_else(|| format!("no address of {node} is known"))?;
        connection.connected(deadline).await.map_err(|error| error.to_string())?;
        let mailbox = Address::new(&connection.node, CLIENTS_MAILBOX).map_err(|error| error.to_string())?;
        let left = deadline.saturating_duration_since(Instant::now());
        self.endpoint.call(&mailbox, request, left).await.map_err(|error| error.to_string())
    }

    /// Closes idle connections, and connections to nodes that have left the cluster.
    pub(crate) fn sweep(&self) {
        let mut connections = self.connections.lock();
        connections.retain(|node, connection| {
            let is_known = self.address_of(node).is_some();
            let is_used =
                Arc::strong_count(&connection.users) > 1 || (is_known && connection.last_used.elapsed() < IDLE);
            if let (false, Ok(name)) = (is_used, node.parse::<NodeName>()) {
                self.endpoint.remove_peer(&name);
            }
            is_used
        });
    }

    /// Returns the address of a node. Looks first among the contacts (the nodes that the client has reached through its
    /// configured addresses), and then in the cluster's state.
    fn address_of(&self, node: &str) -> Option<String> {
        let registered = || self.locator.view.get().node(node).map(|record| record.address.clone());
        self.locator.contacts.address(node).or_else(registered)
    }

    /// Returns the connection to a node, and opens it if necessary; `None` if no address is known.
    fn take(&self, node: &str) -> Option<ConnectionInUse> {
        let address = self.address_of(node)?;
        let name: NodeName = node.parse().ok()?;
        let mut connections = self.connections.lock();
        if connections.get(node).is_none_or(|connection| connection.address != address) {
            self.endpoint.set_peer(&name, vec![address.parse().ok()?]);
            let users = connections.remove(node).map(|connection| connection.users).unwrap_or_default();
            connections.insert(node.to_owned(), Connection { address, last_used: Instant::now(), users });
        }
        let connection = connections.get_mut(node)?;
        connection.last_used = Instant::now();
        Some(ConnectionInUse { watch: self.endpoint.watch_peer(&name), node: name, _user: connection.users.clone() })
    }
}

impl ConnectionInUse {
    /// Waits until the node is connected, or the first attempt to connect has failed.
    async fn connected(&mut self, deadline: Instant) -> Result<(), TransportError> {
        let not_sent = |what: &str| Err(TransportError::NotSent(format!("{} {what}", self.node)));
        let is_settled = |state: &Option<PeerState>| !matches!(state, Some(PeerState::Idle | PeerState::Connecting));
        match timeout_at(deadline, self.watch.wait_for(is_settled)).await {
            Ok(Ok(Some(PeerState::Up { .. }))) => Ok(()),
            Ok(Ok(_)) => not_sent("cannot be reached"),
            Ok(Err(_)) => not_sent("cannot be called, because this client was shut down"),
            Err(_) => not_sent("was not reached in time"),
        }
    }

    async fn silent(&mut self) {
        if self.watch.wait_for(|state| matches!(state, Some(PeerState::Suspect { .. }))).await.is_err() {
            // The endpoint has shut down. Wait forever, because the shutdown makes the call itself fail.
            std::future::pending::<()>().await;
        }
    }
}

/// The transport for a client's commands and queries.
pub(crate) struct ClientTransport(pub(crate) Arc<ClientConnections>);

impl Transport for ClientTransport {
    fn call(&self, node: &str, request: Bytes, timeout: Duration) -> BoxFuture<Result<Bytes, TransportError>> {
        let deadline = deadline_in(timeout);
        let Some(mut connection) = self.0.take(node) else {
            let reason = format!("no address of {node} is known");
            return Box::pin(async { Err(TransportError::NotSent(reason)) });
        };
        let transport = self.0.transport.clone();
        Box::pin(async move {
            connection.connected(deadline).await?;
            let left = deadline.saturating_duration_since(Instant::now());
            let call = transport.call(connection.node.as_str(), request, left);
            tokio::select! {
                answer = call => answer,
                () = connection.silent() => Err(TransportError::Lost("the node fell silent".into())),
            }
        })
    }

    /// Forwards the call without opening a connection. Clients do not need this method, because only replicas send
    /// requests with a streamed body.
    fn call_with_body(
        &self,
        node: &str,
        request: Bytes,
        body: Box<dyn Body>,
        timeout: Duration,
    ) -> BoxFuture<Result<Bytes, TransportError>> {
        self.0.transport.call_with_body(node, request, body, timeout)
    }
}

/// The routes of a client, which has no replicas.
pub(crate) struct ClientRoutes {
    /// The name of the client. It never equals the name of a node.
    pub(crate) here: String,
    pub(crate) connections: Arc<ClientConnections>,
    /// Keeps the client's background tasks running until the last handle to this client is dropped.
    pub(crate) _tasks: Arc<Mutex<JoinSet<()>>>,
}

impl Route for ClientRoutes {
    fn here(&self) -> &str {
        &self.here
    }

    fn local(&self, _group: &str) -> Option<UntypedReplica> {
        None
    }

    fn nodes(&self, group: &str) -> Vec<String> {
        let view = self.connections.locator.view.get();
        // A client has tried to reach only a few nodes itself, so it also uses the cluster's record of unreachable
        // nodes.
        let is_unreachable = |node: &str| view.node(node).is_some_and(|record| record.unreachable_since.is_some());
        self.connections.locator.nodes(group, |node| is_unreachable(node) || self.connections.is_silent(node))
    }

    fn identity(&self, group: &str) -> Option<(ClusterTag, u64)> {
        let cluster = self.connections.cluster()?;
        let tag = ClusterTag { id: cluster.id, generation: cluster.generation };
        Some((tag, self.connections.locator.incarnation(group)?))
    }

    fn leader(&self, group: &str) -> Option<String> {
        self.connections.locator.leaders.leader(group).filter(|leader| !self.connections.is_silent(leader))
    }

    fn set_leader(&self, group: &str, node: Option<&str>) {
        self.connections.locator.leaders.set(group, node);
    }
}
