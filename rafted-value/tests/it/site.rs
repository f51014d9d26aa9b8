//! A test cluster of `Replica`s over the real transport, for tests in which members join and leave. The QUIC endpoints
//! use TLS. They are on loopback, or in a simulated network if the test runs in virtual time.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;

use batched_comm::test_net::TestNet;
use batched_comm::{Endpoint, EndpointConfig, Identity};
use rafted_value::{GroupConfig, Replica, ReplicaBuilder, Role, Store, ValueClient};

use crate::cluster::{Command, Journal, Query, eventually, is_virtual, open};

pub struct Node {
    pub endpoint: Endpoint,
    pub store: Store,
    pub replica: Replica<Journal>,
}

impl Node {
    pub fn address(&self) -> SocketAddr {
        self.endpoint.local_address()
    }

    pub fn role(&self) -> Role {
        self.replica.status().role
    }

    pub fn is_voter(&self) -> bool {
        let status = self.replica.status();
        status.members.is_voter(status.replica)
    }

    /// Returns the names of the members that this node knows.
    pub fn members(&self) -> Vec<String> {
        let members = self.replica.status().members;
        let mut names: Vec<String> = members.replicas.into_values().map(|member| member.name).collect();
        names.sort();
        names
    }

    async fn stop(self) {
        self.replica.shutdown().await;
        self.store.close().await;
        self.endpoint.shutdown().await;
    }
}

/// The nodes of one group. They store their data either on disk or in memory.
pub struct Site {
    pub nodes: BTreeMap<String, Node>,
    identities: BTreeMap<String, Identity>,
    dirs: Option<tempfile::TempDir>,
    config: GroupConfig,
    net: TestNet,
}

pub type Builder = ReplicaBuilder<Journal>;

impl Site {
    pub fn memory() -> Self {
        Self::new(None)
    }

    pub fn durable() -> Self {
        Self::new(Some(tempfile::tempdir().unwrap()))
    }

    fn new(dirs: Option<tempfile::TempDir>) -> Self {
        let ca = Identity::in_memory_ca().unwrap();
        let names = ["n1", "n2", "n3", "n4", "n5", "n6", "n7", "web"];
        let identities = names.map(|name| (name.to_owned(), ca.issue(name).unwrap())).into();
        Self {
            nodes: BTreeMap::new(),
            identities,
            dirs,
            config: GroupConfig::default(),
            net: TestNet::new(rand::random()),
        }
    }

    /// Sets the group's settings for all nodes that start later.
    pub fn with_config(self, config: GroupConfig) -> Self {
        Self { config, ..self }
    }

    pub fn dir(&self, name: &str) -> Option<PathBuf> {
        self.dirs.as_ref().map(|dirs| dirs.path().join(name))
    }

    pub async fn store(&self, name: &str) -> Store {
        open(self.dir(name), name).await.unwrap()
    }

    pub fn identity(&self, name: &str) -> Identity {
        self.identities[name].clone()
    }

    pub async fn endpoint(&self, name: &str) -> Endpoint {
        self.bind(name, EndpointConfig::default()).await
    }

    /// Returns a client that knows the nodes `members`, and its endpoint.
    pub async fn client(&self, members: &[&str]) -> (ValueClient<Journal>, Endpoint) {
        let endpoint = self.bind("web", EndpointConfig::builder().client().build().unwrap()).await;
        let members = members.iter().map(|name| (name, self.node(name).address()));
        (ValueClient::new(&endpoint, "journal", members).unwrap(), endpoint)
    }

    async fn bind(&self, name: &str, config: EndpointConfig) -> Endpoint {
        let (address, identity) = (([127, 0, 0, 1], 0).into(), self.identity(name));
        match is_virtual() {
            true => Endpoint::bind_in(&self.net, address, identity, config).await.unwrap(),
            false => Endpoint::bind_with(address, identity, config).await.unwrap(),
        }
    }

    /// Starts a node. The closure `configure` gets the replica's builder and the node's own address, and configures the
    /// builder.
    pub async fn start(&mut self, name: &str, configure: impl FnOnce(Builder, SocketAddr) -> Builder) {
        let endpoint = self.endpoint(name).await;
        let store = self.store(name).await;
        let builder = configure(Replica::builder("journal").config(self.config.clone()), endpoint.local_address());
        let replica = builder.start(&store, &endpoint).await.unwrap();
        self.nodes.insert(name.to_owned(), Node { endpoint, store, replica });
    }

    /// Starts `n1`, and lets the nodes in `names` join through it. Returns when all of them are voters.
    pub async fn grow(&mut self, names: &[&str]) {
        self.start("n1", |builder, own| builder.member("n1", own)).await;
        for name in names {
            self.join(name, "n1").await;
        }
    }

    /// Starts a node that joins through the node `through`, and waits until the new node is a voter.
    pub async fn join(&mut self, name: &str, through: &str) {
        let address = self.node(through).address();
        self.start(name, |builder, _| builder.join_through(through, address)).await;
        let node = self.node(name);
        eventually("the new node becomes a voter", || node.is_voter()).await;
    }

    pub fn node(&self, name: &str) -> &Node {
        &self.nodes[name]
    }

    pub fn replica(&self, name: &str) -> &Replica<Journal> {
        &self.nodes[name].replica
    }

    pub async fn stop(&mut self, name: &str) {
        self.nodes.remove(name).unwrap().stop().await;
    }

    pub async fn add(&self, name: &str, n: i64) -> u64 {
        self.replica(name).command(Command::Add(n)).timeout(crate::cluster::TIMEOUT).await.unwrap()
    }

    pub async fn all(&self, name: &str) -> Vec<i64> {
        self.replica(name).query(Query::All).timeout(crate::cluster::TIMEOUT).await.unwrap()
    }

    pub async fn leader(&self) -> String {
        let leads = || self.nodes.iter().find(|(_, node)| node.role() == Role::Leader);
        eventually("a leader", || leads().is_some()).await;
        leads().unwrap().0.clone()
    }

    pub async fn shutdown(mut self) {
        while let Some((_, node)) = self.nodes.pop_first() {
            node.stop().await;
        }
    }
}
