//! The builder of a node: checks the settings, opens the storage and starts the tasks.

use std::any::{Any, TypeId};
use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use batched_comm::error::{BindError, MailboxError};
#[cfg(feature = "test-net")]
use batched_comm::test_net::TestNet;
use batched_comm::{Endpoint, EndpointConfig, Identity, Mailbox, NodeName};
use checked_locks::Mutex;
use rafted_value::error::StoreError;
use rafted_value::hosting::{DirectoryStart, ValueFactory};
use rafted_value::routing::{GroupClient, QuicTransport, Transport, serve};
use rafted_value::{Forms, LeaderHook, Store, StoreConfig, Value};
use tokio::sync::broadcast;
use tokio::task::JoinSet;

use crate::advice::Advice;
use crate::bootstrap::BootstrapRole;
use crate::cluster::Cluster;
use crate::config::FleetConfig;
use crate::discovery::Discovery;
use crate::discovery::seeds::Seeds;
use crate::disk_faults::DiskFaults;
use crate::error::FleetError;
use crate::fleet::{Fleet, Types};
use crate::fleet::{lifecycle, stored_types};
use crate::messages::{BootstrapPlan, CLIENTS_MAILBOX, FLEET_MAILBOX, NodeStart, RAFT_MAILBOX};
use crate::node_context::{ClusterRole, Joining, Lifecycle, LocalState, Node, Profile};
use crate::node_membership::join::CLUSTER_TYPE;
use crate::node_rpc::client_service;
use crate::node_rpc::node_service;
use crate::node_state_file::NodeStateFile;
use crate::purge_state::Purges;
use crate::replicas::Replicas;
use crate::replicas::rollback_gate::{Gate, Gated};
use crate::replicas::wake_queue::WakeQueue;
use crate::routing::failfast_transport::FailfastTransport;
use crate::routing::group_access::Access;
use crate::routing::leaderless_since::Leaderless;
use crate::routing::peer_liveness::Peers;
use crate::routing::request_router::Router;
use crate::routing::routes::{GroupLocator, Routes};
use crate::upgrade::OwnUpgradeState;

/// How many events a subscriber may lag behind before it misses the oldest ones.
const EVENT_BACKLOG: usize = 1_024;

/// A builder for a node, returned by [`Fleet::builder`].
pub struct FleetBuilder {
    name: String,
    zone: String,
    listen: Option<SocketAddr>,
    advertise: Option<SocketAddr>,
    storage: Option<Storage>,
    store_config: StoreConfig,
    #[cfg(feature = "test-net")]
    test_net: Option<TestNet>,
    #[cfg(feature = "test-net")]
    test_clock: rafted_value::TokioClock,
    is_upgraded: bool,
    identity: Option<Identity>,
    seeds: Vec<SocketAddr>,
    discoveries: Vec<Arc<dyn Discovery>>,
    bootstrap_expect: Option<u32>,
    bootstrap_node: Option<String>,
    replace: bool,
    advice: Advice,
    network_thread: bool,
    attributes: BTreeMap<String, String>,
    config: FleetConfig,
    types: Types,
    /// The first error returned by a closure that was passed to [`FleetBuilder::attempt`].
    refused: Option<FleetError>,
}

enum Storage {
    Directory(PathBuf),
    Memory,
}

impl Fleet {
    /// Returns a builder for a node with this name, which must be the name in its certificate.
    pub fn builder(name: &str) -> FleetBuilder {
        FleetBuilder {
            name: name.to_owned(),
            zone: String::new(),
            listen: None,
            advertise: None,
            storage: None,
            store_config: StoreConfig::default(),
            #[cfg(feature = "test-net")]
            test_net: None,
            #[cfg(feature = "test-net")]
            test_clock: rafted_value::TokioClock::default(),
            is_upgraded: false,
            identity: None,
            seeds: Vec::new(),
            discoveries: Vec::new(),
            bootstrap_expect: None,
            bootstrap_node: None,
            replace: false,
            advice: Advice::default(),
            network_thread: true,
            attributes: BTreeMap::new(),
            config: FleetConfig::default(),
            types: Types::default(),
            refused: None,
        }
    }
}

impl FleetBuilder {
    /// Sets the zone of the node. The cluster spreads the replicas of a group over zones. Default: no zone.
    pub fn zone(mut self, zone: &str) -> Self {
        self.zone = zone.to_owned();
        self
    }

    /// Sets the address on which the node listens. Required.
    pub fn listen(mut self, address: SocketAddr) -> Self {
        self.listen = Some(address);
        self
    }

    /// Sets the address at which other nodes reach this one. Default: the address on which it listens.
    pub fn advertise(mut self, address: SocketAddr) -> Self {
        self.advertise = Some(address);
        self
    }

    /// Sets the directory in which the node stores its data. This or [`FleetBuilder::in_memory`] is required.
    pub fn data_dir(mut self, directory: impl AsRef<Path>) -> Self {
        self.storage = Some(Storage::Directory(directory.as_ref().to_owned()));
        self
    }

    /// The data directory, if one was set. It may not exist yet.
    pub fn directory(&self) -> Option<&Path> {
        match &self.storage {
            Some(Storage::Directory(directory)) => Some(directory),
            _ => None,
        }
    }

    /// Keeps all data in memory. After a restart, the node joins as a new node. Its name still belongs to the previous
    /// process until the cluster marks that process as unreachable. The new node then takes over the name, as with
    /// [`FleetBuilder::replace`].
    pub fn in_memory(mut self) -> Self {
        self.storage = Some(Storage::Memory);
        self
    }

    /// Sets the storage settings, mainly the size of each log file. A node has three to six log files. The settings may
    /// differ between nodes and between restarts. An in-memory node ignores them.
    pub fn store_config(mut self, config: StoreConfig) -> Self {
        self.store_config = config;
        self
    }

    /// Makes the node behave as if it had been upgraded from an older program, for tests of upgrades (feature
    /// `test-net`).
    #[cfg(feature = "test-net")]
    pub fn as_if_upgraded(mut self) -> Self {
        self.is_upgraded = true;
        self
    }

    /// Starts the node in a simulated network, for tests in virtual time (feature `test-net`). The addresses are
    /// virtual, all work runs as tasks of the current runtime, and all clocks follow tokio's clock. See
    /// [`test_net`](batched_comm::test_net).
    #[cfg(feature = "test-net")]
    pub fn in_test_net(mut self, net: &TestNet) -> Self {
        self.test_net = Some(net.clone());
        self
    }

    /// Sets the clock of a node [in a simulated network](FleetBuilder::in_test_net).
    #[cfg(feature = "test-net")]
    pub fn test_clock(mut self, clock: rafted_value::TokioClock) -> Self {
        self.test_clock = clock;
        self
    }

    /// Sets the certificate and the key of the node. Required.
    pub fn identity(mut self, identity: Identity) -> Self {
        self.identity = Some(identity);
        self
    }

    /// Sets the *seeds*: the addresses of some nodes, through which this node finds its cluster. Use the same list on
    /// every node. This node's own address may be among them. Without seeds, the node waits until others connect to it.
    pub fn seeds(mut self, seeds: Vec<SocketAddr>) -> Self {
        self.seeds = seeds;
        self
    }

    /// Adds a source of seeds: a [`SeedFile`](crate::discovery::SeedFile), a [`SeedList`](crate::discovery::SeedList)
    /// with DNS names, or your own [`Discovery`]. It is used in addition to [`FleetBuilder::seeds`] and the sources
    /// added earlier. The node queries it on every attempt to find the cluster.
    pub fn discovery(mut self, discovery: impl Discovery) -> Self {
        self.discoveries.push(Arc::new(discovery));
        self
    }

    /// Sets the number of nodes that create a new cluster together; at least 1.
    ///
    /// One of them, the *creating node*, takes the initiative. It creates the cluster once the given number of nodes,
    /// including itself, have agreed to take part. No other node ever creates a cluster.
    ///
    /// The creating node is the one that listens on the first of the [`FleetBuilder::seeds`]. That seed may be the
    /// node's advertised address, or another address of the same machine. Seeds from a discovery have no fixed order.
    /// So if you use a discovery, call [`FleetBuilder::bootstrap_node`] to name the creating node.
    ///
    /// Without this setting, a node joins an existing cluster if it has seeds, a discovery or a
    /// [`FleetBuilder::bootstrap_node`]. Otherwise, it creates a single-node cluster.
    ///
    /// If you call this method on N nodes, pass a number greater than `(N + 1) / 2`. For example, pass 3 on three
    /// nodes, and at least 4 on five nodes. With a smaller number, you risk a second cluster. If the creating node
    /// loses its disk, it forgets the first cluster. If it is also cut off from that cluster, it may find enough other
    /// nodes to create a new one.
    pub fn bootstrap_expect(mut self, nodes: u32) -> Self {
        self.bootstrap_expect = Some(nodes);
        self
    }

    /// Names the node that creates a new cluster. By default, this is the node that listens on the first seed.
    /// [`FleetBuilder::bootstrap_expect`] is required, too.
    pub fn bootstrap_node(mut self, name: &str) -> Self {
        self.bootstrap_node = Some(name.to_owned());
        self
    }

    /// Sets what happens if the cluster already has a node with this name, and that node is unreachable and has a
    /// different data directory. With `true`, this node replaces the other node immediately. By default, it waits until
    /// the cluster has declared the other node dead.
    pub fn replace(mut self, replace: bool) -> Self {
        self.replace = replace;
        self
    }

    /// Makes the node's messages name your program's flags and commands instead of this crate's methods.
    #[doc(hidden)]
    pub fn advice(mut self, advice: Advice) -> Self {
        self.advice = advice;
        self
    }

    /// Sets whether the network runs on a thread of its own (the default) or as a task of the current runtime. A task
    /// uses less CPU time. But code that blocks the runtime then also blocks the network, and other nodes may consider
    /// this node dead ([`EndpointConfig::with_network_thread`]).
    pub fn network_thread(mut self, network_thread: bool) -> Self {
        self.network_thread = network_thread;
        self
    }

    /// Adds an attribute that all nodes can read in [`NodeInfo::attributes`](crate::info::NodeInfo::attributes), such
    /// as the address of an HTTP server.
    pub fn attribute(mut self, key: &str, value: &str) -> Self {
        self.attributes.insert(key.to_owned(), value.to_owned());
        self
    }

    /// Sets the other settings of the node. Default: `FleetConfig::default()`.
    pub fn config(mut self, config: FleetConfig) -> Self {
        self.config = config;
        self
    }

    /// Registers the value type `V` under `type_name`, so that this node can hold replicas of groups of this type. Use
    /// the same name on every node.
    ///
    /// If the name is invalid, [`FleetBuilder::start`] returns the error.
    pub fn group_type<V: Value>(self, type_name: &str) -> Self {
        self.attempt(|builder| builder.register::<V>(type_name))
    }

    /// Applies a fallible `step` to the builder, and defers its error. [`FleetBuilder::start`] returns the first
    /// deferred error.
    ///
    /// ```
    /// # use raft_fleet::{Fleet, FleetBuilder, rafted_value::{LeaderHook, Value}};
    /// # fn build<Int: Value>(hook: impl LeaderHook<Int>) -> FleetBuilder {
    /// Fleet::builder("n1").attempt(|builder| builder.register_with_hook::<Int>("int", None, hook)).in_memory()
    /// # }
    /// ```
    pub fn attempt(self, step: impl FnOnce(Self) -> Result<Self, FleetError>) -> Self {
        if self.refused.is_some() {
            return self;
        }
        let name = self.name.clone();
        // A failed step has consumed the builder. Losing its settings is harmless, because the node will not start.
        step(self).unwrap_or_else(|error| Self { refused: Some(error), ..Fleet::builder(&name) })
    }

    /// Like [`FleetBuilder::group_type`], but returns an error immediately if the name is invalid.
    pub fn register<V: Value>(self, type_name: &str) -> Result<Self, FleetError> {
        self.add_type::<V>(type_name, ValueFactory::of::<V>(None))
    }

    /// Registers a type together with an environment, a shared object that values of this type can access through
    /// [`Context::environment`](rafted_value::Context::environment).
    pub fn register_with<V: Value>(
        self,
        type_name: &str,
        environment: Arc<dyn Any + Send + Sync>,
    ) -> Result<Self, FleetError> {
        self.add_type::<V>(type_name, ValueFactory::of::<V>(Some(environment)))
    }

    /// Registers a type with a hook, and optionally with an environment. The hook observes each group of this type
    /// while this node leads the group; [`Leading::group`] returns the name of the group.
    ///
    /// [`Leading::group`]: rafted_value::Leading::group
    pub fn register_with_hook<V: Value>(
        self,
        type_name: &str,
        environment: Option<Arc<dyn Any + Send + Sync>>,
        hook: impl LeaderHook<V>,
    ) -> Result<Self, FleetError> {
        self.add_type::<V>(type_name, ValueFactory::with_hook::<V>(environment, hook))
    }

    fn add_type<V: Value>(mut self, type_name: &str, factory: ValueFactory) -> Result<Self, FleetError> {
        if type_name.is_empty() || type_name == CLUSTER_TYPE || self.types.factories.contains_key(type_name) {
            return Err(FleetError::Setting(format!(
                "the type name {type_name:?} is empty, already registered, or reserved; choose another name"
            )));
        }
        self.types.factories.insert(type_name.to_owned(), factory.called(type_name));
        self.types.names.entry(TypeId::of::<V>()).or_insert_with(|| type_name.to_owned());
        Ok(self)
    }

    /// Starts the node, and returns once it is running. To wait until the node has joined its cluster, call
    /// [`Fleet::ready`].
    pub async fn start(mut self) -> Result<Fleet, FleetError> {
        if let Some(error) = self.refused.take() {
            return Err(error);
        }
        let name: NodeName = self.name.parse()?;
        let missing = |what: &str| FleetError::Setting(format!("node {name} has no {what}; give it to the builder"));
        let listen = self.listen.ok_or_else(|| missing("address to listen on"))?;
        let identity = self.identity.clone().ok_or_else(|| missing("identity"))?;
        let storage = self.storage.as_ref().ok_or_else(|| missing("data directory (or `in_memory` setting)"))?;
        self.check(&name, &identity)?;
        // Bind first: opening the data directory increments its boot number, which should not happen if binding fails.
        let endpoint = self.bind(listen, identity).await?;
        let store = match self.open(storage, name.as_str()).await {
            Ok(store) => store,
            Err(error) => {
                endpoint.shutdown().await;
                return Err(error.into());
            }
        };
        let checked = stored_types::check(&store, &self.types).await;
        let fleet = checked.and_then(|()| self.assemble(store.clone(), endpoint.clone()));
        if fleet.is_err() {
            endpoint.shutdown().await;
            store.close().await;
        }
        fleet
    }

    async fn bind(&self, listen: SocketAddr, identity: Identity) -> Result<Endpoint, BindError> {
        #[cfg(feature = "test-net")]
        if let Some(net) = &self.test_net {
            return Endpoint::bind_in(net, listen, identity, EndpointConfig::default()).await;
        }
        let config = EndpointConfig::new().with_network_thread(self.network_thread);
        Endpoint::bind_with(listen, identity, config).await
    }

    async fn open(&self, storage: &Storage, name: &str) -> Result<Store, StoreError> {
        #[cfg(feature = "test-net")]
        if self.test_net.is_some() {
            return match storage {
                Storage::Directory(directory) => {
                    let (config, clock) = (self.store_config.clone(), self.test_clock.clone());
                    Store::open_simulated_with_clock(directory, name, config, clock).await
                }
                Storage::Memory => Ok(Store::memory_simulated_with_clock(name, self.test_clock.clone())),
            };
        }
        match storage {
            Storage::Directory(directory) => Store::open_with_config(directory, name, self.store_config.clone()).await,
            Storage::Memory => Ok(Store::memory(name)),
        }
    }

    fn check(&self, name: &NodeName, identity: &Identity) -> Result<(), FleetError> {
        if identity.name() != name {
            let (name, certified) = (name.to_string(), identity.name().to_string());
            return Err(FleetError::OtherIdentity { name, certified });
        }
        let setting = |text: &str| Err(FleetError::Setting(text.to_owned()));
        if self.bootstrap_expect == Some(0) {
            return setting("bootstrap_expect is 0; a cluster has at least 1 node");
        }
        let has_initiator = !self.seeds.is_empty() || self.bootstrap_node.is_some();
        if self.bootstrap_expect.is_some() && !self.discoveries.is_empty() && !has_initiator {
            return setting(
                "bootstrap_expect is given, but the seeds come from a discovery, so there is no first seed: name \
                 the node that creates the cluster with `bootstrap_node` (the same name on every node), or leave out \
                 bootstrap_expect to join an existing cluster",
            );
        }
        let reachable_by = self.advertise.or(self.listen);
        if reachable_by.is_some_and(|address| address.ip().is_unspecified()) {
            return setting("the node listens on every address; use `advertise` to set the address for other nodes");
        }
        Ok(())
    }

    /// Decides from the settings alone whether this node may create a cluster.
    fn role(&self, listen: SocketAddr, advertise: SocketAddr) -> BootstrapRole {
        // The heuristic `seed_reaches_this_node` may mistake the first seed for this node's address. A node that
        // expects no other nodes would then create a second cluster without asking anyone. So such a node skips the
        // heuristic: the first seed must exactly match its listen address or its advertised address.
        let needs_others = self.bootstrap_expect.is_some_and(|expect| expect > 1);
        let is_first = match (&self.bootstrap_node, self.seeds.first()) {
            (Some(initiator), _) => *initiator == self.name,
            (None, Some(first)) => {
                *first == listen
                    || *first == advertise
                    || (needs_others && seed_reaches_this_node(*first, listen, advertise))
            }
            (None, None) => self.discoveries.is_empty(),
        };
        let alone = self.seeds.is_empty() && self.discoveries.is_empty() && self.bootstrap_node.is_none();
        let expect = self.bootstrap_expect.or(alone.then_some(1));
        match (is_first, expect) {
            (true, Some(expect)) => BootstrapRole::Initiator { expect: expect as usize },
            (false, _) if self.bootstrap_expect.is_some() => BootstrapRole::Founder,
            _ => BootstrapRole::Joiner,
        }
    }

    fn assemble(self, store: Store, endpoint: Endpoint) -> Result<Fleet, FleetError> {
        let state_file = self.state_file(&store)?;
        let address = self.advertise.unwrap_or(endpoint.local_address());
        let role = self.role(endpoint.local_address(), address);
        let plan = BootstrapPlan {
            expect: self.bootstrap_expect,
            initiator: self.bootstrap_node.clone(),
            first_seed: self.seeds.first().filter(|_| self.bootstrap_node.is_none()).map(SocketAddr::to_string),
            members: Vec::new(),
        };
        // Start with the oldest data formats. The cluster decides later whether newer formats may be written.
        let forms = Forms::new(Forms::FIRST).with_max_kept_log_bytes(self.config.max_kept_log_bytes());
        let (gate, waking, peers) = (Gate::default(), Arc::<WakeQueue>::default(), Arc::<Peers>::default());
        let transport: Arc<dyn Transport> = Arc::new(QuicTransport::new(endpoint.clone(), RAFT_MAILBOX));
        let replicas = Arc::new(self.replicas(&store, &transport, &gate, &forms));
        let locator = GroupLocator::new(self.config.cluster_voters());
        let routes = Routes {
            here: self.name.clone(),
            locator: locator.clone(),
            replicas: replicas.clone(),
            peers: peers.clone(),
            waking: waking.clone(),
        };
        let access = self.access(routes, transport, &store);
        let GroupLocator { view, leaders, contacts, .. } = locator;
        let mut tasks = JoinSet::new();
        let client = access.client.clone();
        let router = Router { replicas: replicas.clone(), gate: gate.clone(), waking: waking.clone(), client };
        let [mailbox, clients] =
            open_mailboxes(&endpoint, router, &mut tasks).map_err(|error| FleetError::Setting(error.to_string()))?;
        let DirectoryStart { boot, number } = store.starts().latest();
        let start = NodeStart { node_id: store.node().node_id, boot, number, start: endpoint.instance() };
        let joining = Joining {
            seeds: Seeds::of(endpoint.name().clone(), self.seeds, self.discoveries),
            contacts,
            role,
            plan,
            advice: self.advice,
            expected_nodes: self.bootstrap_expect.unwrap_or(1) as usize,
            is_founder: AtomicBool::new(false),
        };
        let profile = Profile {
            zone: self.zone,
            address,
            types: self.types.factories.keys().cloned().collect(),
            replace: self.replace || matches!(self.storage, Some(Storage::Memory)),
            upgrade_state: OwnUpgradeState::new(forms, self.is_upgraded),
        };
        let node = Arc::new(Node {
            name: endpoint.name().clone(),
            start,
            profile,
            joining,
            lifecycle: Lifecycle::default(),
            cluster_role: ClusterRole { gate, ..ClusterRole::default() },
            config: self.config,
            store,
            state_file,
            endpoint,
            peers,
            view,
            leaders,
            leaderless: Leaderless::default(),
            disk_faults: DiskFaults::default(),
            purges: Purges::default(),
            imports: Default::default(),
            local: Mutex::new(LocalState::new(self.attributes)),
            replicas,
            waking,
            access: Arc::new(access),
            events: broadcast::Sender::new(EVENT_BACKLOG),
        });
        tasks.spawn(node_service::serve(node.clone(), mailbox));
        tasks.spawn(client_service::serve(node.clone(), clients));
        lifecycle::spawn_tasks(&node, &mut tasks);
        Ok(Fleet::new(node, tasks, self.types))
    }

    /// Reads the state that the node has stored. Returns an error if the cluster has permanently refused the data
    /// directory.
    fn state_file(&self, store: &Store) -> Result<Arc<NodeStateFile>, FleetError> {
        let state_file = NodeStateFile::open(store)?;
        match state_file.get().refused {
            Some(refused) => Err(refused.failure(&self.name).into()),
            None => Ok(state_file),
        }
    }

    fn access(&self, routes: Routes, transport: Arc<dyn Transport>, store: &Store) -> Access {
        let view = routes.locator.view.clone();
        let carrier = FailfastTransport { transport, peers: routes.peers.clone() };
        let client = GroupClient::new(Arc::new(routes), Arc::new(carrier));
        Access::new(view, client, store.clock().clone(), self.config.request_timeout())
    }

    /// Creates the set of replicas, with the registered types and the cluster group's type.
    fn replicas(&self, store: &Store, transport: &Arc<dyn Transport>, gate: &Gate, forms: &Forms) -> Replicas {
        let gated = Arc::new(Gated { gate: gate.clone(), transport: transport.clone() });
        let own = (CLUSTER_TYPE.to_owned(), ValueFactory::of::<Cluster>(None).called(CLUSTER_TYPE));
        let factories = self.types.factories.clone().into_iter().chain([own]);
        let factories = factories.map(|(name, factory)| (name, factory.with_forms(forms.clone()))).collect();
        Replicas::new(store.clone(), factories, self.config.group().clone(), transport.clone(), gated)
    }
}

/// Whether this node listens on all addresses of its machine, and `seed` is one of the addresses that it listens on.
/// The check sends no packets, so no other machine can influence the result.
fn seed_reaches_this_node(seed: SocketAddr, listen: SocketAddr, advertise: SocketAddr) -> bool {
    let is_heard = listen.ip().is_unspecified() && listen.port() == seed.port() && (listen.is_ipv6() || seed.is_ipv4());
    // Every machine has the loopback address, so a loopback seed identifies a node only if all nodes are on one
    // machine. The check assumes a single machine if this node advertises a loopback address.
    is_heard && if seed.ip().is_loopback() { advertise.ip().is_loopback() } else { is_own(seed) }
}

/// Whether `address` belongs to this machine. To find out, this connects a UDP socket to `address`, and reads the
/// source IP that the system has chosen. The source IP equals the destination IP only if that IP is local.
fn is_own(address: SocketAddr) -> bool {
    let any: IpAddr = if address.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let source = || {
        let socket = UdpSocket::bind((any, 0))?;
        socket.connect(address)?;
        socket.local_addr()
    };
    source().is_ok_and(|source| source.ip() == address.ip())
}

/// Starts serving Raft messages for the replicas, and opens the mailboxes for nodes and for clients.
fn open_mailboxes(endpoint: &Endpoint, router: Router, tasks: &mut JoinSet<()>) -> Result<[Mailbox; 2], MailboxError> {
    let nodes = endpoint.mailbox(FLEET_MAILBOX, node_service::MAILBOX_CAPACITY)?;
    let clients = endpoint.mailbox(CLIENTS_MAILBOX, client_service::MAILBOX_CAPACITY)?;
    serve(endpoint, RAFT_MAILBOX, Arc::new(router), tasks)?;
    Ok([nodes, clients])
}

#[cfg(test)]
mod tests;
