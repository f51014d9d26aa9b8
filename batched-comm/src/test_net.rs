//! A simulated network, for tests of this crate and of programs that use it (feature `test-net`).
//!
//! [`Endpoint::bind_in`](crate::Endpoint::bind_in) creates a node in this network. It is a normal
//! [`Endpoint`](crate::Endpoint) with real QUIC and real TLS, but its datagrams go through memory instead of a socket.
//! You can choose any addresses. The link between two nodes can delay, reorder, lose and duplicate datagrams. You can
//! also cut a link, in one direction or in both. Nodes can crash without closing their connections.
//!
//! Everything uses tokio's clock. Under `#[tokio::test(start_paused = true)]`, hours pass in an instant. Delays are
//! then exact, even on a slow machine, except that tokio rounds them up to milliseconds.
//!
//! ```
//! # use std::time::Duration;
//! # use batched_comm::{Endpoint, EndpointConfig, Identity, test_net::{Link, TestNet}};
//! # let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build()?;
//! # runtime.block_on(async {
//! let net = TestNet::new(7);
//! net.set_default_link(Link::with_delay(Duration::from_millis(10)..Duration::from_millis(30)));
//! let ca = Identity::in_memory_ca()?;
//! let (at_a, at_b) = ("10.0.0.1:1".parse()?, "10.0.0.2:1".parse()?);
//! let a = Endpoint::bind_in(&net, at_a, ca.issue("a")?, EndpointConfig::new()).await?;
//! let b = Endpoint::bind_in(&net, at_b, ca.issue("b")?, EndpointConfig::new()).await?;
//! a.set_peer(b.name(), vec![at_b]);
//! let mut events = a.events();
//! println!("{:?}", events.recv().await?); // up
//! net.cut(at_a, at_b);
//! println!("{:?}", events.recv().await?); // suspect
//! println!("{:?}", events.recv().await?); // down: dead
//! net.heal(at_a, at_b);
//! println!("{:?}", events.recv().await?); // up again
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! # })?;
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! # What a seed reproduces
//!
//! The seed determines every delay, loss and duplicate. It also determines each node's backoffs, connection ids and
//! instance number, and QUIC's random numbers. The *instance number* identifies one start of a node.
//!
//! Some things do not depend on the seed:
//! - the keys and signatures of TLS. The length of a signature can differ by a byte or two, which changes the length of
//!   a datagram;
//! - the order in which `tokio::select!` checks branches that are ready at the same moment;
//! - the order of tasks on a runtime with several threads.
//!
//! These differences can add or remove a datagram, which changes all later random numbers. So a seed does not repeat a
//! run exactly. If a test derives its own actions from a seed, those actions happen at the same times in every run. But
//! in a long test with much traffic, the network's behaviour still differs from run to run. To reproduce a failure,
//! rerun the test with the same seed until it fails again.

mod socket;
mod state;
mod flows;

use std::fmt;
use std::io;
use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use checked_locks::{Mutex, MutexGuard};
use quinn::AsyncUdpSocket;

use crate::clock;
use crate::tls::Identity;
use socket::NetSocket;
use state::NetState;

/// The ports for tests. They are below the range of ephemeral ports, which begins at 32,768 on Linux and higher on
/// other systems.
const PORTS: Range<u16> = 10_000..32_768;

/// Returns unused addresses on loopback, for tests with real sockets. The operating system never assigns these ports as
/// ephemeral ports. So while a node is stopped, no other socket gets its port by chance. After a restart, the node can
/// bind its old address again.
///
/// # Panics
/// If no socket can be opened at all, for example because of too many open files.
pub fn free_addresses(count: usize) -> Vec<SocketAddr> {
    let mut held: Vec<UdpSocket> = Vec::new();
    while held.len() < count {
        match UdpSocket::bind((Ipv4Addr::LOCALHOST, rand::random_range(PORTS))) {
            Ok(socket) => held.push(socket),
            Err(error) if error.kind() == io::ErrorKind::AddrInUse => {}
            Err(error) => panic!("cannot open a UDP socket on loopback: {error}"),
        }
    }
    held.iter().filter_map(|socket| socket.local_addr().ok()).collect()
}

/// The maximum number of nodes in a network.
pub const MAX_NODES: usize = 4096;
/// The maximum number of datagrams in flight to one node. Further datagrams are lost, as with a full socket buffer.
pub const MAX_DATAGRAMS_IN_FLIGHT: usize = 8192;
/// The maximum size of a datagram: the UDP payload that fits into an Ethernet frame. Larger datagrams are lost.
pub const MAX_DATAGRAM_BYTES: usize = 1472;

/// A network in memory. Clones share one network. See the [module](self).
#[derive(Clone)]
pub struct TestNet {
    state: Arc<Mutex<NetState>>,
}

// Programs may rely on this type being unwind safe. The traits must be implemented by hand, because `parking_lot`'s
// `Mutex`, unlike `std`'s, does not implement them.
impl std::panic::UnwindSafe for TestNet {}
impl std::panic::RefUnwindSafe for TestNet {}

/// The behaviour of one direction of the link between two nodes.
#[derive(Debug, Clone, PartialEq)]
pub struct Link {
    /// The delay of each datagram, chosen at random from this range. A wide range reorders datagrams. If the range is
    /// empty, the delay is always `delay.start`.
    pub delay: Range<Duration>,
    /// The probability that a datagram is lost, from 0 to 1.
    pub loss: f64,
    /// The probability that a datagram arrives twice, from 0 to 1.
    pub duplicates: f64,
}

impl Default for Link {
    /// A lossless link with a delay of one millisecond.
    fn default() -> Link {
        let delay = Duration::from_millis(1);
        Link { delay: delay..delay, loss: 0.0, duplicates: 0.0 }
    }
}

impl Link {
    /// Creates a lossless link with this delay.
    pub fn with_delay(delay: Range<Duration>) -> Link {
        Link { delay, ..Link::default() }
    }

    /// Sets the probability of loss, from 0 to 1.
    #[must_use]
    pub fn with_loss(self, loss: f64) -> Link {
        Link { loss, ..self }
    }

    /// Sets the probability of duplicates, from 0 to 1.
    #[must_use]
    pub fn with_duplicates(self, duplicates: f64) -> Link {
        Link { duplicates, ..self }
    }
}

/// Counts of the datagrams and handshakes in a network since it was created.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct NetTraffic {
    /// Datagrams that were sent by nodes.
    pub sent: u64,
    /// Datagrams that were received by nodes, including duplicates.
    pub delivered: u64,
    /// Datagrams that were lost: because of a link's loss, a cut, a full queue, or a missing recipient.
    pub lost: u64,
    /// Datagrams that were duplicated on their way.
    pub duplicated: u64,
    /// QUIC handshakes that have begun.
    pub handshakes: u64,
}

impl TestNet {
    /// Creates a network without nodes. `seed` determines its random numbers.
    pub fn new(seed: u64) -> TestNet {
        TestNet { state: Arc::new(Mutex::new(NetState::new(seed))) }
    }

    /// Sets the behaviour of every link that was not configured with `set_link`. The change applies to datagrams that
    /// are sent from now on.
    pub fn set_default_link(&self, link: Link) {
        self.state().set_default_link(link);
    }

    /// Sets the behaviour of the link from one node to another. This does not change the other direction.
    pub fn set_link(&self, from: SocketAddr, to: SocketAddr, link: Link) {
        self.state().set_link(from, to, link);
    }

    /// Cuts the link between two nodes. A datagram that is already in flight is lost if the link is still cut at its
    /// arrival time.
    pub fn cut(&self, a: SocketAddr, b: SocketAddr) {
        self.cut_one_way(a, b);
        self.cut_one_way(b, a);
    }

    /// Cuts the link between two nodes in one direction.
    pub fn cut_one_way(&self, from: SocketAddr, to: SocketAddr) {
        self.state().cut(from, to);
    }

    /// Restores the link between two nodes in both directions. Datagrams that were lost stay lost.
    pub fn heal(&self, a: SocketAddr, b: SocketAddr) {
        let mut state = self.state();
        state.heal(a, b);
        state.heal(b, a);
    }

    /// Cuts the links between nodes of different `groups`. Nodes that are in no group stay connected to all nodes.
    /// Links within a group are unchanged: if such a link was cut earlier, it stays cut.
    pub fn partition(&self, groups: &[&[SocketAddr]]) {
        let mut state = self.state();
        for (index, group) in groups.iter().enumerate() {
            let others = groups.iter().enumerate().filter(|(other, _)| *other != index).flat_map(|(_, other)| *other);
            for to in others {
                group.iter().for_each(|from| state.cut(*from, *to));
            }
        }
    }

    /// Removes all cuts.
    pub fn heal_all(&self) {
        self.state().heal_all();
    }

    /// Ends the connections between two nodes and allows new ones, like a NAT or firewall that has lost its connection
    /// table.
    ///
    /// Both nodes receive a *stateless reset*, the QUIC packet with which a restarted peer reports that it does not
    /// know a connection. To verify a reset, a node needs a token from the other side. Only the node that dialled has
    /// such a token. That node accepts the reset, and dials again. The other node ignores the reset. It keeps the old
    /// connection until the new one arrives, or until the old one times out.
    pub fn drop_connections(&self, a: SocketAddr, b: SocketAddr) {
        let now = clock::now();
        let mut state = self.state();
        let wakers = [state.drop_connections(now, a, b), state.drop_connections(now, b, a)];
        drop(state);
        wakers.into_iter().flatten().for_each(std::task::Waker::wake);
    }

    /// Disconnects a node without closing its connections. Nothing that it sends arrives, nothing reaches it, and its
    /// address can be bound again. The endpoint itself keeps running until it is dropped.
    pub fn crash(&self, address: SocketAddr) {
        self.state().crash(address);
    }

    /// The number of datagrams and handshakes so far.
    pub fn traffic(&self) -> NetTraffic {
        self.state().traffic()
    }

    /// Creates a socket at `address`. Port 0 chooses a free port. Also returns a random seed for the endpoint that uses
    /// the socket.
    pub(crate) fn bind(&self, address: SocketAddr, identity: &Identity) -> io::Result<(Arc<dyn AsyncUdpSocket>, u64)> {
        let (number, address, seed) = self.state().bind(address, identity.reset_key())?;
        Ok((Arc::new(NetSocket::new(self.state.clone(), number, address)), seed))
    }

    fn state(&self) -> MutexGuard<'_, NetState> {
        self.state.lock()
    }
}

impl fmt::Debug for TestNet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "TestNet({:?})", self.traffic())
    }
}
