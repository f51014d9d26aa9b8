//! A node's endpoint, which owns the socket, the peers and all tasks.

mod accept;
mod sending;
mod sender;
mod stream;
mod shared;
mod batch_settings;
mod watching;

use std::fmt;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use socket2::{Domain, Protocol, SockAddr, Socket, Type};
use tokio::runtime;
use tokio::time::{Instant, sleep, timeout};

use crate::bulk::{BulkListener, BulkSender};
use crate::compression::Compressions;
use crate::config::{Batching, EndpointConfig};
use crate::error::{BindError, BulkError, ConfigError, ConnectError, MailboxError, SendError};
use crate::hello::{FORMS, Introduction, Purpose};
use crate::link::{Close, Connector, MAX_DATAGRAM_BYTES, dialled_by_peer, dialled_by_us};
use crate::mailbox::Mailbox;
use crate::message::Message;
use crate::name::{Address, ClusterId, NodeName};
use crate::network::{Network, NetworkRuntime};
use crate::peer::{MAX_ADDRESSES, PeerStatus, Stop};
use crate::random::RandomSource;
use crate::socket::ClosableSocket;
use crate::tls::Identity;
use crate::typed_mailbox::TypedMailbox;

pub use sender::Sender;
pub use shared::{MAX_CLIENTS, MAX_PEERS};
use shared::{Shared, Target};
pub use stream::MessageStream;
pub use watching::{PeerWatch, PeersWatch};

/// The size of the socket's send and receive buffers. Larger buffers would only add queueing delay.
const SOCKET_BUFFER_BYTES: usize = 1024 * 1024;
/// The maximum number of bytes that quinn buffers for one incoming connection before the connection is accepted. A
/// small buffer is enough, because connections are accepted almost immediately.
const UNACCEPTED_BYTES: u64 = 16 * 1024;
/// The maximum total number of bytes that quinn buffers for all incoming connections that are not accepted yet.
const ALL_UNACCEPTED_BYTES: u64 = 1024 * 1024;
/// The number of incoming connections that may wait to be accepted. Further ones are ignored, and their senders try
/// again.
const MAX_UNACCEPTED: usize = 512;
/// How long `shutdown` waits for all peers to receive the remaining messages.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a closing endpoint waits for QUIC to notify the peers that their connections are closed.
const RELEASE_TIMEOUT: Duration = Duration::from_millis(500);
/// How long `bind` waits for an address that is in use. A dropped endpoint closes its socket within this time.
const BIND_TIMEOUT: Duration = RELEASE_TIMEOUT.saturating_mul(2);
const BIND_RETRY_PAUSE: Duration = Duration::from_millis(10);

/// A node's access to the network, with one socket, its peers and its mailboxes.
///
/// Clones share one endpoint. Dropping the last clone cancels the endpoint's tasks and closes its connections
/// immediately. To send the queued messages first, call [`Endpoint::shutdown`].
#[derive(Clone)]
pub struct Endpoint {
    handle: Arc<Handle>,
}

/// Cancels all tasks when the last clone of the `Endpoint` is dropped. Tasks hold only an `Arc<Shared>` and never this
/// handle, so they do not keep the endpoint alive.
struct Handle {
    shared: Arc<Shared>,
}

impl Drop for Handle {
    fn drop(&mut self) {
        self.shared.stop(Close::ShutDown);
        self.shared.release(RELEASE_TIMEOUT);
    }
}

impl Endpoint {
    /// Listens on `address` with the default settings. Port 0 chooses a free port. If the address is in use, waits up
    /// to one second, because the socket of an earlier endpoint may still be closing.
    ///
    /// # Errors
    /// If the address is in use or does not belong to this machine, or if the identity cannot be used.
    pub fn bind(address: SocketAddr, identity: Identity) -> impl Future<Output = Result<Endpoint, BindError>> + Send {
        async move { Self::bind_with(address, identity, EndpointConfig::default()).await }.boxed()
    }

    /// Like [`Endpoint::bind`], but with the settings in `config`.
    ///
    /// # Errors
    /// The errors of [`Endpoint::bind`].
    pub fn bind_with(
        address: SocketAddr,
        identity: Identity,
        config: EndpointConfig,
    ) -> impl Future<Output = Result<Endpoint, BindError>> + Send {
        async move {
            let handle = runtime::Handle::try_current().map_err(|_| BindError::NoRuntime)?;
            let failed = |source| bind_error(address, source);
            let socket = bind_when_free(address, config.is_client()).await.map_err(failed)?;
            let (network, quic_handle) = match config.network_thread() {
                true => Network::on_own_thread().map_err(failed)?,
                false => (Network::on(&handle), handle.clone()),
            };
            // Enter the runtime that runs the network I/O, because the socket and QUIC's timers must be registered
            // there.
            let _entered = quic_handle.enter();
            let runtime = quinn::default_runtime().ok_or(BindError::NoRuntime)?;
            let socket = runtime.wrap_udp_socket(socket).map_err(failed)?;
            Self::start((socket, runtime), (handle, network), address, identity, config, RandomSource::System)
        }
        .boxed()
    }

    /// Joins a simulated network at `address`, which you can choose freely. Port 0 chooses a free port.
    ///
    /// # Errors
    /// The errors of [`Endpoint::bind`].
    #[cfg(feature = "test-net")]
    pub fn bind_in(
        net: &crate::test_net::TestNet,
        address: SocketAddr,
        identity: Identity,
        config: EndpointConfig,
    ) -> impl Future<Output = Result<Endpoint, BindError>> + Send {
        async move {
            let runtime = quinn::default_runtime().ok_or(BindError::NoRuntime)?;
            let (socket, seed) = net.bind(address, &identity).map_err(|source| bind_error(address, source))?;
            let handle = runtime::Handle::try_current().map_err(|_| BindError::NoRuntime)?;
            let network = Network::on(&handle);
            Self::start((socket, runtime), (handle, network), address, identity, config, RandomSource::seeded(seed))
        }
        .boxed()
    }

    /// Starts an endpoint on a real or simulated UDP socket. `address` is only used in errors.
    fn start(
        (socket, quic_runtime): (Arc<dyn quinn::AsyncUdpSocket>, Arc<dyn quinn::Runtime>),
        (handle, network): (runtime::Handle, Network),
        address: SocketAddr,
        identity: Identity,
        config: EndpointConfig,
        rng: RandomSource,
    ) -> Result<Endpoint, BindError> {
        let (server, client) = tls_configs(&identity, &config)?;
        let failed = |source: io::Error| BindError::Socket { address, source };
        let socket = Arc::new(ClosableSocket::new(socket).map_err(failed)?);
        let rng = Arc::new(rng);
        let quic_config = identity.quic_config(&rng, MAX_DATAGRAM_BYTES);
        let runtime = Arc::new(NetworkRuntime::new(network.clone(), quic_runtime));
        let server = (!config.is_client()).then_some(server);
        let quic = quinn::Endpoint::new_with_abstract_socket(quic_config, server, socket.clone(), runtime);
        let quic = quic.map_err(failed)?;
        let local_address = quic.local_addr().map_err(failed)?;
        let instance = config.instance().unwrap_or_else(|| rng.random());
        let own = Introduction {
            name: identity.name().clone(),
            is_client: config.is_client(),
            forms: Some(FORMS),
            cluster: None,
            instance,
            compressions: Compressions::OWN,
        };
        let name = own.known_as();
        let connector = Connector::new((quic, network.clone()), socket, client, own, config.hello_timeout());
        connector.set_refused(identity.refused.clone());
        let shared = Arc::new(Shared::new(name, local_address, connector, config, (handle, network), rng));
        shared.spawn(accept::run(shared.clone()));
        shared.spawn(shared.clone().flush_drop_logs());
        Ok(Endpoint { handle: Arc::new(Handle { shared }) })
    }

    /// The name by which peers know this endpoint.
    pub fn name(&self) -> &NodeName {
        &self.shared().name
    }

    /// The address at which this node listens.
    pub fn local_address(&self) -> SocketAddr {
        self.shared().address
    }

    /// The instance number, which differs each time the node starts. Peers receive it when they connect.
    pub fn instance(&self) -> u64 {
        self.shared().connector.own().instance
    }

    /// Sets the cluster to which this node belongs. A node without a cluster can connect to nodes of any cluster. Nodes
    /// of different clusters refuse each other. A cluster also has a *generation*, a number that increases with each
    /// disaster recovery and each restore from a backup. Nodes of the same cluster refuse each other if their
    /// generations differ.
    pub fn set_cluster(&self, cluster: ClusterId) {
        self.shared().connector.set_cluster(cluster);
        for peer in self.shared().all_peers() {
            peer.update_desired(|desired| desired.cluster = Some(cluster));
        }
    }

    /// Replaces the certificates. The new identity must have the same name as the old one. Peers that it
    /// [refuses](Identity::refusing) are removed. The other connections, the address and the mailboxes are unchanged.
    ///
    /// # Errors
    /// If the identity cannot be used, or belongs to another node.
    pub fn set_identity(&self, identity: &Identity) -> Result<(), BindError> {
        if identity.name().as_str() != self.name().certified() {
            let reason = format!("it belongs to {}, but this node is {}", identity.name(), self.name().certified());
            return Err(BindError::Tls { reason });
        }
        let (server, client) = tls_configs(identity, &self.shared().config)?;
        let is_node = !self.shared().config.is_client();
        if let Some(quic) = self.shared().connector.quic().filter(|_| is_node) {
            quic.set_server_config(Some(server));
        }
        self.shared().connector.set_client(client);
        self.shared().connector.set_refused(identity.refused.clone());
        for peer in self.shared().all_peers().iter().filter(|peer| identity.refused.contains(peer.name.certified())) {
            self.remove_peer(&peer.name);
        }
        Ok(())
    }

    /// Sets the addresses of a peer, replacing its previous addresses. The endpoint dials the peer immediately, and
    /// again whenever the connection is lost. At most [`MAX_ADDRESSES`] addresses are kept. Further addresses are
    /// dropped with a warning in the log.
    ///
    /// Returns `true` if the node `name` is now a peer. Returns `false` if `name` is this node's own name, if the
    /// endpoint is shut down, or if there is no room for another peer. An endpoint has room for [`MAX_PEERS`] peers. At
    /// that limit, it tries to make room by removing a peer that has neither a connection nor an address. If it cannot
    /// make room, it logs a warning.
    pub fn set_peer(&self, name: &NodeName, addresses: Vec<SocketAddr>) -> bool {
        self.update_addresses(name, |stored| *stored = addresses)
    }

    fn update_addresses(&self, name: &NodeName, update: impl FnOnce(&mut Vec<SocketAddr>)) -> bool {
        let shared = self.shared();
        if *name == shared.name || shared.is_closed() {
            return false;
        }
        let Some(peer) = shared.peer_or_new(name) else {
            tracing::warn!(peer = %name, max = MAX_PEERS, "peer not added: too many peers are known");
            return false;
        };
        peer.update_desired(|desired| {
            update(&mut desired.addresses);
            let given = desired.addresses.len();
            if given > MAX_ADDRESSES {
                tracing::warn!(peer = %name, given, max = MAX_ADDRESSES, "peer has too many addresses; the list is truncated");
                desired.addresses.truncate(MAX_ADDRESSES);
            }
        });
        true
    }

    /// Removes a peer and closes its connections. If the peer dials this node later, it becomes a peer again.
    pub fn remove_peer(&self, name: &NodeName) {
        self.shared().remove_peer(name);
    }

    /// The address that a peer had on its most recent connection. If the peer was never connected, this is the address
    /// that will be dialled.
    pub fn peer_address(&self, name: &NodeName) -> Option<SocketAddr> {
        self.shared().peer(name).and_then(|peer| peer.address())
    }

    /// Asks the node at `address` for its name, over a new connection with mutual TLS. Then adds that node as a peer.
    /// As with [`Endpoint::set_peer`], the node is not added if there is no room for another peer, or if the endpoint
    /// has shut down meanwhile. If `address` is this node's own address, this returns the node's own name and adds no
    /// peer.
    ///
    /// # Errors
    /// If no node answers, if the node uses a different CA or belongs to a different cluster, or if this endpoint is
    /// shut down.
    pub fn probe(
        &self,
        address: SocketAddr,
        within: Duration,
    ) -> impl Future<Output = Result<NodeName, ConnectError>> + Send {
        self.probe_forms(address, within).map(|probed| Ok(probed?.0))
    }

    /// Like [`Endpoint::probe`], but also returns the node's [`FORMS`].
    #[doc(hidden)]
    pub fn probe_forms(
        &self,
        address: SocketAddr,
        within: Duration,
    ) -> impl Future<Output = Result<(NodeName, u16), ConnectError>> + Send {
        async move {
            let connector = &self.shared().connector;
            let probing = async { connector.send_hello(connector.connect(address, None).await?, Purpose::Probe).await };
            let timed_out = ConnectError::Timeout { address, after: within };
            let link = timeout(within, probing).await.unwrap_or(Err(timed_out))?;
            link.connection.close(Close::Normal.code(), b"thank you");
            let name = link.peer.name;
            self.update_addresses(&name, |stored| {
                stored.retain(|known| *known != address);
                // If the list is full, drop its last entry to make room for `address`.
                stored.truncate(MAX_ADDRESSES - 1);
                stored.insert(0, address);
            });
            Ok((name, link.peer.forms.unwrap_or(0)))
        }
        .boxed()
    }

    /// Asks the node at `address` for its name and its instance number ([`Endpoint::instance`]). Unlike
    /// [`Endpoint::probe`], this method does not add a peer. The other node may refuse the connection, for example
    /// because both nodes have the same name. This method still succeeds, because the refusal also contains the name
    /// and the instance number.
    ///
    /// # Errors
    /// If no node answers, if the node uses a different CA, or if this endpoint is shut down.
    pub fn identify(
        &self,
        address: SocketAddr,
        within: Duration,
    ) -> impl Future<Output = Result<(NodeName, u64), ConnectError>> + Send {
        async move {
            let connector = &self.shared().connector;
            let identifying = async { connector.identify(connector.connect(address, None).await?).await };
            let timed_out = ConnectError::Timeout { address, after: within };
            let peer = timeout(within, identifying).await.unwrap_or(Err(timed_out))?;
            Ok((peer.name, peer.instance))
        }
        .boxed()
    }

    /// Creates a mailbox that receives the messages sent to `name`, and holds up to `capacity` of them. The messages of
    /// [streams](MessageStream) have room of their own. Unused capacity costs no memory.
    ///
    /// # Errors
    /// If a mailbox of this name exists, or if the name or the capacity is not allowed.
    pub fn mailbox(&self, name: &str, capacity: usize) -> Result<Mailbox, MailboxError> {
        if self.shared().is_closed() {
            return Err(MailboxError::ShutDown);
        }
        self.shared().registry.register(name, capacity)
    }

    /// Creates a mailbox like [`Endpoint::mailbox`], but for messages of one type. The mailbox decodes them.
    ///
    /// # Errors
    /// The errors of [`Endpoint::mailbox`].
    pub fn typed_mailbox<M: Message>(&self, name: &str, capacity: usize) -> Result<TypedMailbox<M>, MailboxError> {
        self.mailbox(name, capacity).map(TypedMailbox::new)
    }

    /// The status of each peer, sorted by name.
    pub fn peers(&self) -> Vec<PeerStatus> {
        let peers = self.shared().all_peers();
        let mut peers: Vec<_> = peers.iter().map(|peer| peer.public_status()).collect();
        peers.sort_by(|a, b| a.name.cmp(&b.name));
        peers
    }

    /// The default batch settings, which apply to every peer without an override ([`Endpoint::set_peer_batching`]).
    pub fn batching(&self) -> Batching {
        self.shared().batch_settings.lock().default
    }

    /// Changes the default batch settings, which apply to every peer without an override
    /// ([`Endpoint::set_peer_batching`]). The new settings apply from the next message on.
    pub fn set_batching(&self, batching: Batching) {
        self.shared().change_batching(|settings| settings.default = batching);
    }

    /// The batch settings that override the default for one peer. Returns `None` if the default,
    /// [`Endpoint::batching`], applies to the peer.
    pub fn peer_batching(&self, name: &NodeName) -> Option<Batching> {
        self.shared().batch_settings.lock().override_for(name)
    }

    /// Overrides the batch settings for one peer, from the next message on. `None` removes the override, so that the
    /// settings of [`Endpoint::set_batching`] apply again. The override is stored under the peer's name, independently
    /// of the peer itself. So you can set it for a node that is not a peer yet. It also stays in effect if the peer
    /// reconnects, or is removed and added again.
    ///
    /// # Errors
    /// If more than 4,096 peers would have an override.
    pub fn set_peer_batching(&self, name: &NodeName, batching: Option<Batching>) -> Result<(), ConfigError> {
        self.shared().change_batching(|settings| settings.set_override(name, batching))
    }

    /// Begins a *bulk transfer*, a stream for content that is too large for a message. The transfer goes to the
    /// listener at `to`, over a separate connection; see [`bulk`](crate::bulk). `header` describes the transfer. Up to
    /// seven transfers to one peer can run at the same time, and further transfers wait until one ends.
    ///
    /// # Errors
    /// If the peer cannot be reached, or if the transfer could not begin within five seconds. If the peer has no
    /// listener at `to`, this method still succeeds, and the error is returned later by [`BulkSender::write`] or
    /// [`BulkSender::finish`].
    pub fn open_bulk<'a>(
        &'a self,
        to: &'a Address,
        header: &'a [u8],
    ) -> impl Future<Output = Result<BulkSender, BulkError>> + Send {
        async move {
            let shared = self.shared();
            let unknown = || BulkError::UnknownPeer { peer: to.node.clone() };
            let peer = match shared.target(&to.node) {
                Ok(Target::Local) => {
                    return shared.bulk_registry.open_local(&shared.name, &to.mailbox, header);
                }
                Ok(Target::Peer(peer)) => peer,
                Err(SendError::ShutDown) => return Err(BulkError::ShutDown),
                Err(_) => return Err(unknown()),
            };
            let addresses = peer.addresses();
            let connect = async {
                let mut result = Err(unknown());
                for address in addresses {
                    result = shared.connect_bulk(address, &to.node).await;
                    if result.is_ok() {
                        break;
                    }
                }
                result
            };
            peer.bulk.open(&to.mailbox, header, connect).await
        }
        .boxed()
    }

    /// Listens for bulk transfers to `mailbox`. Up to `capacity` transfers can wait to be accepted. A bulk listener and
    /// a mailbox may have the same name.
    ///
    /// # Errors
    /// The errors of [`Endpoint::mailbox`].
    pub fn bulk_listener(&self, mailbox: &str, capacity: usize) -> Result<BulkListener, MailboxError> {
        if self.shared().is_closed() {
            return Err(MailboxError::ShutDown);
        }
        self.shared().bulk_registry.register(mailbox, capacity)
    }

    /// Shuts down the endpoint and all its clones, without losing messages that it has accepted for sending.
    ///
    /// From now on, the endpoint accepts no new messages for sending. Your code has half a second to answer the calls
    /// (requests) that have already arrived. Then the endpoint sends its queued messages, and waits for the messages
    /// that its peers have queued for it. So two nodes that shut down at the same time lose no messages. These steps
    /// take at most two seconds, even if a peer does not respond. Closing the socket can take up to one more second.
    ///
    /// After the shutdown, calls that are left in a mailbox are dropped, because they can no longer be answered. You
    /// can still read the other messages, and then the mailbox returns `None`.
    pub fn shutdown(&self) -> impl Future<Output = ()> + Send {
        async move {
            let shared = self.shared();
            shared.begin_close();
            let peers = shared.all_peers();
            for peer in &peers {
                peer.stop(Stop::ShutDown);
            }
            let flushed = async {
                for peer in &peers {
                    peer.ended().await;
                }
            };
            // Messages that are not delivered within the timeout are lost.
            let _ = timeout(SHUTDOWN_TIMEOUT, flushed).await;
            shared.stop(Close::ShutDown);
            shared.connector.release(RELEASE_TIMEOUT).await;
        }
        .boxed()
    }

    fn shared(&self) -> &Arc<Shared> {
        &self.handle.shared
    }
}

impl fmt::Debug for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Endpoint({} at {})", self.name(), self.local_address())
    }
}

fn tls_configs(
    identity: &Identity,
    config: &EndpointConfig,
) -> Result<(quinn::ServerConfig, quinn::ClientConfig), BindError> {
    let mut server = identity.server_config()?;
    server
        .transport_config(dialled_by_peer(config))
        .max_incoming(MAX_UNACCEPTED)
        .incoming_buffer_size(UNACCEPTED_BYTES)
        .incoming_buffer_size_total(ALL_UNACCEPTED_BYTES);
    let mut client = identity.client_config()?;
    client.transport_config(dialled_by_us(config));
    Ok((server, client))
}

fn bind_error(address: SocketAddr, source: io::Error) -> BindError {
    match source.kind() {
        io::ErrorKind::AddrInUse => BindError::AddressInUse { address },
        _ => BindError::Socket { address, source },
    }
}

/// Even a closed socket can occupy its address: a child process that any thread is starting has a copy of each
/// descriptor, until it executes its program.
async fn bind_when_free(address: SocketAddr, is_client: bool) -> io::Result<std::net::UdpSocket> {
    let deadline = Instant::now() + BIND_TIMEOUT;
    loop {
        let is_last = Instant::now() >= deadline;
        match bind_socket(address, is_client) {
            Err(error) if error.kind() == io::ErrorKind::AddrInUse && !is_last => sleep(BIND_RETRY_PAUSE).await,
            bound => return bound,
        }
    }
}

fn bind_socket(address: SocketAddr, is_client: bool) -> io::Result<std::net::UdpSocket> {
    let socket = Socket::new(Domain::for_address(address), Type::DGRAM, Some(Protocol::UDP))?;
    if is_client && address.is_ipv6() {
        // A *client* is an endpoint that only dials. It must reach both IPv4 and IPv6 addresses, so let its IPv6 socket
        // handle IPv4, too. For other endpoints, the system's default applies.
        socket.set_only_v6(false)?;
    }
    // Ignore errors: the system may only allow smaller buffers, and those work too.
    let _ = socket.set_recv_buffer_size(SOCKET_BUFFER_BYTES);
    let _ = socket.set_send_buffer_size(SOCKET_BUFFER_BYTES);
    socket.bind(&SockAddr::from(address))?;
    Ok(socket.into())
}
