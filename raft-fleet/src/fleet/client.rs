//! A client of the cluster: a process that sends requests to the cluster's groups, but is not a node.
//!
//! A client has no replica, no data directory and no record in the cluster's state. It uses the same code as nodes to
//! find leaders, retry requests and ensure that each command runs once (`routing/`). It keeps a local copy of the
//! cluster's state, and can get updates for that copy from any node (`node_rpc/client_service.rs`).
//!
//! Many client processes may share one certificate. Each process gets a unique name. Client names use a syntax that is
//! not allowed in node names, so nodes can recognize a client by its name. If a client sends a request that is reserved
//! for nodes, the request is refused. A node forgets a client's name when the client's connection closes. Groups
//! remember a client's commands to detect retries. These records expire after a while, just like the records of
//! commands from nodes. Their age is measured in *log time*, the cluster's own clock.

mod search;

use std::fmt;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use checked_locks::Mutex;

use batched_comm::error::BindError;
#[cfg(feature = "test-net")]
use batched_comm::test_net::TestNet;
use batched_comm::{Endpoint, EndpointConfig, Identity, NodeName};
use rafted_value::requests::ClientSession;
use rafted_value::routing::GroupClient;
use rafted_value::{Clock, SystemClock, Value};
use tokio::task::JoinSet;

use self::search::Search;
use crate::config::FleetConfig;
use crate::discovery::Discovery;
use crate::discovery::seeds::Seeds;
use crate::error::ClientError;
use crate::fleet::group::Group;
use crate::info::NodeInfo;
use crate::routing::client_connections::{ClientConnections, ClientRoutes, ClientTransport};
use crate::routing::group_access::Access;
use crate::routing::routes::GroupLocator;
use crate::supervise::supervise;

/// The default timeout for finding the cluster. This is longer than a cluster needs to start.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// A client of a cluster: a process, such as a web server or a batch job, that sends requests to the cluster's groups
/// but is not a node.
///
/// The cluster keeps no record of its clients, and a client holds no replica. The client first finds the cluster
/// through a few known nodes, its *seeds*. From then on, it tracks all nodes as they join, leave and change their
/// addresses. So it keeps working even if all its seeds are removed later.
///
/// Clones refer to the same client. The client stops when you call [`Client::shutdown`], or when all clones and all
/// [`Group`] handles obtained from them are dropped.
#[derive(Clone)]
pub struct Client {
    access: Arc<Access>,
    endpoint: Endpoint,
    tasks: Arc<Mutex<JoinSet<()>>>,
}

/// A builder for a client, returned by [`Client::builder`].
pub struct ClientBuilder {
    identity: Identity,
    seeds: Vec<SocketAddr>,
    discoveries: Vec<Arc<dyn Discovery>>,
    local_address: Option<SocketAddr>,
    #[cfg(feature = "test-net")]
    test_net: Option<TestNet>,
    connect_timeout: Duration,
    request_timeout: Duration,
}

impl Client {
    /// Connects to the cluster through these seeds, using the default settings. One of the seeds must answer within ten
    /// seconds.
    pub async fn connect(seeds: Vec<SocketAddr>, identity: Identity) -> Result<Client, ClientError> {
        Self::builder(identity).seeds(seeds).connect().await
    }

    /// Returns a builder for a client with this certificate and key. The certificate must come from the nodes' CA. Any
    /// number of processes may use the same certificate at the same time.
    pub fn builder(identity: Identity) -> ClientBuilder {
        ClientBuilder {
            identity,
            seeds: Vec::new(),
            discoveries: Vec::new(),
            local_address: None,
            #[cfg(feature = "test-net")]
            test_net: None,
            connect_timeout: CONNECT_TIMEOUT,
            request_timeout: FleetConfig::default().request_timeout(),
        }
    }

    /// Returns a handle to the group with this name. This does not check whether the group exists; the first request
    /// does.
    pub fn group<V: Value>(&self, name: &str) -> Group<V> {
        Group::new(self.access.clone(), name)
    }

    /// The nodes of the cluster as this client knows them, sorted by name.
    pub fn nodes(&self) -> Vec<NodeInfo> {
        self.access.view.nodes()
    }

    /// Lists each group with the nodes to which it is assigned.
    pub fn replica_sets(&self) -> Vec<(String, Vec<String>)> {
        self.access.view.assigned_nodes()
    }

    /// The name by which the nodes know this process: the name in its certificate, plus a number that is new each time
    /// a client starts.
    pub fn name(&self) -> &NodeName {
        self.endpoint.name()
    }

    /// The network endpoint of the client. Use it to call mailboxes that your program has opened on the nodes
    /// ([`Fleet::endpoint`](crate::Fleet::endpoint)). A node can call a client only while the client has a connection
    /// to that node.
    pub fn endpoint(&self) -> &Endpoint {
        &self.endpoint
    }

    /// The client session of this process. It gives each command a request id, so that the command runs only once. To
    /// get that id before you send the command, call [`ClientSession::open`].
    pub fn session(&self) -> &ClientSession {
        &self.access.session
    }

    /// The low-level [`GroupClient`], which sends commands to any group as bytes. Use it if you encode commands
    /// yourself. A clone of the `GroupClient` keeps this [`Client`] running.
    pub fn client(&self) -> &GroupClient {
        &self.access.client
    }

    /// The clock of this client.
    pub fn clock(&self) -> &Arc<dyn Clock> {
        &self.access.clock
    }

    /// Closes the connections and stops all tasks, for this client and all its clones. Commands in flight fail with an
    /// unknown outcome. Later commands fail, too, and their error says that they were not sent.
    pub async fn shutdown(&self) {
        let mut tasks = std::mem::take(&mut *self.tasks.lock());
        tasks.shutdown().await;
        self.endpoint.shutdown().await;
    }
}

impl fmt::Debug for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Client({})", self.name())
    }
}

impl ClientBuilder {
    /// Sets the addresses of some nodes of the cluster. It is enough if one of these nodes answers.
    pub fn seeds(mut self, seeds: Vec<SocketAddr>) -> Self {
        self.seeds = seeds;
        self
    }

    /// Adds a source of seeds, as [`FleetBuilder::discovery`](crate::FleetBuilder::discovery) does for a node. It is
    /// used in addition to [`ClientBuilder::seeds`] and the sources added earlier. The client queries it again whenever
    /// all known nodes are unreachable.
    pub fn discovery(mut self, discovery: impl Discovery) -> Self {
        self.discoveries.push(Arc::new(discovery));
        self
    }

    /// Sets the address from which the client connects. The client accepts no incoming connections at this address.
    /// Default: any free port on all addresses, with both IPv6 and IPv4 if the machine has both.
    pub fn local_address(mut self, address: SocketAddr) -> Self {
        self.local_address = Some(address);
        self
    }

    /// Connects in a simulated network, for tests in virtual time (feature `test-net`), as
    /// [`FleetBuilder::in_test_net`](crate::FleetBuilder::in_test_net) does for a node.
    #[cfg(feature = "test-net")]
    pub fn in_test_net(mut self, net: &TestNet) -> Self {
        self.test_net = Some(net.clone());
        self
    }

    /// Sets how long [`ClientBuilder::connect`] looks for the cluster. Default: 10 seconds.
    pub fn connect_timeout(mut self, timeout: Duration) -> Self {
        self.connect_timeout = timeout;
        self
    }

    /// Sets the timeout for commands and queries that do not set their own. Default: 5 seconds.
    pub fn request_timeout(mut self, timeout: Duration) -> Self {
        self.request_timeout = timeout;
        self
    }

    /// Connects to the cluster. Returns when a node has sent its copy of the cluster's state.
    pub async fn connect(self) -> Result<Client, ClientError> {
        if self.seeds.is_empty() && self.discoveries.is_empty() {
            return Err(ClientError::NoSeeds);
        }
        let endpoint = self.bind().await?;
        let clock = self.clock();
        let locator = GroupLocator::new(FleetConfig::default().cluster_voters());
        let view = locator.view.clone();
        let connections = Arc::new(ClientConnections::new(endpoint.clone(), locator));
        let seeds = Arc::new(Seeds::of(endpoint.name().clone(), self.seeds, self.discoveries));
        let mut tasks = JoinSet::new();
        let name = endpoint.name().to_string();
        supervise(&mut tasks, &name, "seeds", &seeds, |seeds| async move { seeds.run().await });
        let search = Arc::new(Search::new(connections.clone(), seeds));
        if let Err(error) = search.find(self.connect_timeout).await {
            endpoint.shutdown().await;
            return Err(error);
        }
        supervise(&mut tasks, &name, "following", &search, |search| async move { search.follow().await });
        let tasks = Arc::new(Mutex::new(tasks));
        let routes = ClientRoutes { here: name, connections: connections.clone(), _tasks: tasks.clone() };
        let client = GroupClient::new(Arc::new(routes), Arc::new(ClientTransport(connections)));
        let access = Arc::new(Access::new(view, client, clock, self.request_timeout));
        Ok(Client { access, endpoint, tasks })
    }

    async fn bind(&self) -> Result<Endpoint, BindError> {
        let (identity, config) = (self.identity.clone(), EndpointConfig::new().as_client());
        #[cfg(feature = "test-net")]
        if let Some(net) = &self.test_net {
            let address = self.local_address.unwrap_or((Ipv4Addr::LOCALHOST, 0).into());
            return Endpoint::bind_in(net, address, identity, config).await;
        }
        if let Some(address) = self.local_address {
            return Endpoint::bind_with(address, identity, config).await;
        }
        // An IPv6 socket reaches IPv4 addresses, too.
        match Endpoint::bind_with((Ipv6Addr::UNSPECIFIED, 0).into(), identity.clone(), config.clone()).await {
            Ok(endpoint) => Ok(endpoint),
            Err(error) => {
                tracing::debug!(%error, "IPv6 is not available, using IPv4");
                Endpoint::bind_with((Ipv4Addr::UNSPECIFIED, 0).into(), identity, config).await
            }
        }
    }

    fn clock(&self) -> Arc<dyn Clock> {
        #[cfg(feature = "test-net")]
        if self.test_net.is_some() {
            return Arc::new(rafted_value::TokioClock::default());
        }
        Arc::new(SystemClock::default())
    }
}

impl fmt::Debug for ClientBuilder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ClientBuilder")
            .field("identity", &self.identity)
            .field("seeds", &self.seeds)
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use std::net::{IpAddr, UdpSocket};

    use super::*;

    #[tokio::test]
    async fn a_client_binds_to_all_addresses_even_if_its_seeds_are_on_loopback() {
        let identity = Identity::in_memory_ca().unwrap().issue("app").unwrap();
        let builder = Client::builder(identity).seeds(vec!["127.0.0.1:7101".parse().unwrap()]);
        let endpoint = builder.bind().await.unwrap();
        let any: IpAddr = match UdpSocket::bind("[::]:0") {
            Ok(_) => Ipv6Addr::UNSPECIFIED.into(),
            Err(_) => Ipv4Addr::UNSPECIFIED.into(),
        };
        assert_eq!(endpoint.local_address().ip(), any);
        endpoint.shutdown().await;
        let chosen = builder.local_address("127.0.0.1:0".parse().unwrap()).bind().await.unwrap();
        assert_eq!(chosen.local_address().ip(), Ipv4Addr::LOCALHOST);
        chosen.shutdown().await;
    }
}
