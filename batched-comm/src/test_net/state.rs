//! The state of the simulated network. It has no clock: callers pass the time.

use std::cmp::Reverse;
use std::collections::{BinaryHeap, HashMap, HashSet};
use std::io;
use std::net::SocketAddr;
use std::task::Waker;
use std::time::{Duration, Instant};

use quinn::udp::EcnCodepoint;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use ring::hmac;

use super::flows::Flows;
use super::{Link, MAX_DATAGRAM_BYTES, MAX_DATAGRAMS_IN_FLIGHT, MAX_NODES, NetTraffic};

/// The number of random bytes that precede the token in a QUIC stateless reset. They make the reset look like an
/// ordinary packet.
const RESET_NOISE_BYTES: usize = 24;
const RESET_TOKEN_BYTES: usize = 16;

pub(super) struct NetState {
    rng: StdRng,
    /// The nodes by their addresses.
    nodes: HashMap<SocketAddr, Node>,
    /// The counter from which each socket and each datagram gets a unique number.
    numbers: u64,
    default_link: Link,
    links: HashMap<(SocketAddr, SocketAddr), Link>,
    cuts: HashSet<(SocketAddr, SocketAddr)>,
    flows: Flows,
    traffic: NetTraffic,
}

/// The receiving side of a node.
struct Node {
    /// The number of the socket that is currently bound to the node's address.
    socket: u64,
    reset_key: hmac::Key,
    inbox: BinaryHeap<Reverse<Datagram>>,
    reader: Option<Waker>,
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Datagram {
    at: Instant,
    /// Orders datagrams that arrive at the same moment: they are received in the order in which they were sent.
    number: u64,
    from: SocketAddr,
    bytes: Vec<u8>,
    /// The ECN codepoint as bits, because `EcnCodepoint` does not implement `Ord`.
    ecn: Option<u8>,
}

/// The result of receiving from a socket.
pub(super) enum Received {
    Datagram {
        from: SocketAddr,
        bytes: Vec<u8>,
        ecn: Option<EcnCodepoint>,
    },
    /// There is nothing to receive before this time. `None` means that no datagram is in flight.
    NothingBefore(Option<Instant>),
}

impl NetState {
    pub(super) fn new(seed: u64) -> NetState {
        NetState {
            rng: StdRng::seed_from_u64(seed),
            nodes: HashMap::new(),
            numbers: 0,
            default_link: Link::default(),
            links: HashMap::new(),
            cuts: HashSet::new(),
            flows: Flows::default(),
            traffic: NetTraffic::default(),
        }
    }

    pub(super) fn set_default_link(&mut self, link: Link) {
        self.default_link = link;
    }

    pub(super) fn set_link(&mut self, from: SocketAddr, to: SocketAddr, link: Link) {
        self.links.insert((from, to), link);
    }

    pub(super) fn cut(&mut self, from: SocketAddr, to: SocketAddr) {
        self.cuts.insert((from, to));
    }

    pub(super) fn heal(&mut self, from: SocketAddr, to: SocketAddr) {
        self.cuts.remove(&(from, to));
    }

    pub(super) fn heal_all(&mut self) {
        self.cuts.clear();
    }

    pub(super) fn traffic(&self) -> NetTraffic {
        self.traffic
    }

    /// Binds a new socket. Returns its number, its address, and a random seed for the endpoint that uses the socket.
    pub(super) fn bind(&mut self, address: SocketAddr, reset_key: hmac::Key) -> io::Result<(u64, SocketAddr, u64)> {
        if self.nodes.len() >= MAX_NODES {
            return Err(io::Error::other(format!("a test network has at most {MAX_NODES} nodes")));
        }
        let mut address = address;
        if address.port() == 0 {
            let free = (1..=u16::MAX).find(|port| !self.nodes.contains_key(&SocketAddr::new(address.ip(), *port)));
            // There is always a free port, because there are fewer nodes than ports.
            address.set_port(free.unwrap_or(1));
        }
        if self.nodes.contains_key(&address) {
            return Err(io::ErrorKind::AddrInUse.into());
        }
        let socket = self.number();
        self.nodes.insert(address, Node { socket, reset_key, inbox: BinaryHeap::new(), reader: None });
        Ok((socket, address, self.rng.random()))
    }

    /// Frees the address of a dropped socket.
    pub(super) fn close(&mut self, socket: u64, address: SocketAddr) {
        if self.nodes.get(&address).is_some_and(|node| node.socket == socket) {
            self.crash(address);
        }
    }

    pub(super) fn crash(&mut self, address: SocketAddr) {
        if let Some(node) = self.nodes.remove(&address) {
            self.traffic.lost += node.inbox.len() as u64;
        }
    }

    /// Sends a datagram. Returns the waker of the receiver if it must be woken.
    pub(super) fn send(
        &mut self,
        now: Instant,
        (socket, from): (u64, SocketAddr),
        to: SocketAddr,
        bytes: &[u8],
        ecn: Option<EcnCodepoint>,
    ) -> Option<Waker> {
        self.traffic.sent += 1;
        let is_bound = self.nodes.get(&from).is_some_and(|node| node.socket == socket);
        let inspection = if is_bound { self.flows.inspect(from, to, bytes) } else { Default::default() };
        self.traffic.handshakes += u64::from(inspection.handshake);
        let link = self.links.get(&(from, to)).unwrap_or(&self.default_link).clone();
        let passes = is_bound
            && !inspection.dead
            && bytes.len() <= MAX_DATAGRAM_BYTES
            && !self.cuts.contains(&(from, to))
            && !self.random_bool(link.loss);
        if !passes {
            self.traffic.lost += 1;
            return None;
        }
        let ecn = ecn.map(|ecn| ecn as u8);
        let mut waker = self.enqueue(now, &link, from, to, bytes, ecn);
        if self.random_bool(link.duplicates) {
            self.traffic.duplicated += 1;
            waker = self.enqueue(now, &link, from, to, bytes, ecn).or(waker);
        }
        waker
    }

    /// Returns the next datagram for a socket. If no datagram is due yet, returns the next arrival time instead. In
    /// that case, `reader` is woken as soon as a node sends a datagram that will arrive before that time.
    pub(super) fn receive(&mut self, now: Instant, socket: u64, address: SocketAddr, reader: &Waker) -> Received {
        let Some(node) = self.nodes.get_mut(&address).filter(|node| node.socket == socket) else {
            return Received::NothingBefore(None);
        };
        while let Some(Reverse(next)) = node.inbox.peek() {
            if next.at > now {
                break;
            }
            let Some(Reverse(datagram)) = node.inbox.pop() else { break };
            if self.cuts.contains(&(datagram.from, address)) {
                self.traffic.lost += 1;
                continue;
            }
            self.traffic.delivered += 1;
            let ecn = datagram.ecn.and_then(EcnCodepoint::from_bits);
            return Received::Datagram { from: datagram.from, bytes: datagram.bytes, ecn };
        }
        node.reader = Some(reader.clone());
        Received::NothingBefore(node.inbox.peek().map(|Reverse(next)| next.at))
    }

    /// Drops the current connections in the direction from `sender` to `receiver`. For each of them, `sender` gets a
    /// stateless reset that appears to come from `receiver`. Returns the waker of `sender` if it must be woken.
    pub(super) fn drop_connections(&mut self, now: Instant, sender: SocketAddr, receiver: SocketAddr) -> Option<Waker> {
        let ids = self.flows.drop_current(sender, receiver);
        let reset_key = self.nodes.get(&receiver)?.reset_key.clone();
        let mut waker = None;
        for id in ids {
            let mut reset = vec![0; RESET_NOISE_BYTES];
            self.rng.fill(&mut reset[..]);
            // Make the packet look like one with a short header: its first two bits must be `01`.
            reset[0] = reset[0] & 0x3f | 0x40;
            reset.extend_from_slice(&hmac::sign(&reset_key, &id).as_ref()[..RESET_TOKEN_BYTES]);
            let link = Link::with_delay(Duration::ZERO..Duration::ZERO);
            waker = self.enqueue(now, &link, receiver, sender, &reset, None).or(waker);
        }
        waker
    }

    fn enqueue(
        &mut self,
        now: Instant,
        link: &Link,
        from: SocketAddr,
        to: SocketAddr,
        bytes: &[u8],
        ecn: Option<u8>,
    ) -> Option<Waker> {
        let delay = if link.delay.is_empty() { link.delay.start } else { self.rng.random_range(link.delay.clone()) };
        let number = self.number();
        let node = self.nodes.get_mut(&to).filter(|node| node.inbox.len() < MAX_DATAGRAMS_IN_FLIGHT);
        // A datagram is lost if its arrival time overflows an `Instant`.
        let (Some(node), Some(at)) = (node, now.checked_add(delay)) else {
            self.traffic.lost += 1;
            return None;
        };
        let is_next = node.inbox.peek().is_none_or(|Reverse(next)| at < next.at);
        node.inbox.push(Reverse(Datagram { at, number, from, bytes: bytes.to_vec(), ecn }));
        if is_next { node.reader.take() } else { None }
    }

    /// Returns `true` with this probability. Values below 0 and above 1 count as 0 and 1. A probability of 0 consumes
    /// no random number.
    fn random_bool(&mut self, probability: f64) -> bool {
        probability > 0.0 && self.rng.random_bool(probability.min(1.0))
    }

    fn number(&mut self) -> u64 {
        self.numbers += 1;
        self.numbers
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    struct Two {
        state: NetState,
        a: (u64, SocketAddr),
        b: (u64, SocketAddr),
        start: Instant,
    }

    fn two(seed: u64) -> Two {
        let key = || hmac::Key::new(hmac::HMAC_SHA256, b"key");
        let mut state = NetState::new(seed);
        let mut bind = |address: &str| {
            let (socket, address, _) = state.bind(address.parse().unwrap(), key()).unwrap();
            (socket, address)
        };
        let (a, b) = (bind("10.0.0.1:1"), bind("10.0.0.2:1"));
        Two { state, a, b, start: Instant::now() }
    }

    impl Two {
        fn at(&self, ms: u64) -> Instant {
            self.start + Duration::from_millis(ms)
        }

        fn send(&mut self, ms: u64, bytes: &[u8]) {
            self.state.send(self.at(ms), self.a, self.b.1, bytes, Some(EcnCodepoint::Ce));
        }

        fn receive(&mut self, ms: u64) -> Vec<Vec<u8>> {
            let mut received = Vec::new();
            while let Received::Datagram { from, bytes, ecn } =
                self.state.receive(self.at(ms), self.b.0, self.b.1, Waker::noop())
            {
                assert_eq!((from, ecn), (self.a.1, Some(EcnCodepoint::Ce)));
                received.push(bytes);
            }
            received
        }
    }

    #[test]
    fn a_datagram_arrives_when_the_links_delay_is_over() {
        let mut two = two(1);
        let ms = Duration::from_millis;
        two.state.set_link(two.a.1, two.b.1, Link::with_delay(ms(20)..ms(20)));
        two.send(0, b"x");
        assert!(two.receive(19).is_empty());
        let next = two.state.receive(two.at(19), two.b.0, two.b.1, Waker::noop());
        assert!(matches!(next, Received::NothingBefore(at) if at == Some(two.at(20))));
        assert_eq!(two.receive(20), [b"x"]);
        two.state.set_link(two.a.1, two.b.1, Link::with_delay(ms(10)..ms(30)));
        let count = |two: &mut Two, at| two.receive(at).len();
        for _ in 0..1000 {
            two.send(100, b"y");
        }
        assert_eq!(count(&mut two, 109), 0);
        let early = count(&mut two, 120);
        assert!((400..600).contains(&early), "{early}");
        assert_eq!(early + count(&mut two, 130), 1000);
    }

    #[test]
    fn the_same_seed_has_the_same_losses_and_duplicates() {
        let run = |seed| {
            let mut two = two(seed);
            two.state.set_default_link(Link::default().with_loss(0.3).with_duplicates(0.2));
            for n in 0..1000_u16 {
                two.send(0, &n.to_be_bytes());
            }
            (two.receive(1), two.state.traffic())
        };
        let (received, traffic) = run(3);
        assert_eq!(run(3), (received.clone(), traffic));
        assert_ne!(run(4).0, received);
        assert!((250..350).contains(&traffic.lost), "{traffic:?}");
        assert!((90..190).contains(&traffic.duplicated), "{traffic:?}");
        assert_eq!(traffic.delivered, received.len() as u64);
        assert_eq!(traffic.delivered, traffic.sent - traffic.lost + traffic.duplicated);
    }

    #[test]
    fn a_cut_drops_datagrams_in_flight_and_affects_only_one_direction() {
        let mut two = two(1);
        two.send(0, b"lost");
        two.state.cut(two.a.1, two.b.1);
        two.send(0, b"lost, too");
        assert!(two.receive(5).is_empty());
        two.state.send(two.at(0), two.b, two.a.1, b"back", None);
        let back = two.state.receive(two.at(5), two.a.0, two.a.1, Waker::noop());
        assert!(matches!(back, Received::Datagram { .. }));
        two.state.heal(two.a.1, two.b.1);
        two.send(6, b"through");
        assert_eq!(two.receive(10), [b"through"]);
        assert_eq!(two.state.traffic().lost, 2);
    }

    #[test]
    fn a_crashed_node_cannot_send_and_its_address_is_free() {
        let mut two = two(1);
        let key = hmac::Key::new(hmac::HMAC_SHA256, b"key");
        assert!(two.state.bind(two.a.1, key.clone()).is_err());
        two.state.crash(two.a.1);
        two.send(0, b"a ghost");
        let (again, ..) = two.state.bind(two.a.1, key).unwrap();
        two.send(0, b"a ghost");
        assert!(two.receive(5).is_empty());
        two.state.close(two.a.0, two.a.1);
        two.a.0 = again;
        two.send(5, b"alive");
        assert_eq!(two.receive(9), [b"alive"]);
    }

    #[test]
    fn datagrams_beyond_the_limits_are_lost() {
        let mut two = two(1);
        two.send(0, &[0; MAX_DATAGRAM_BYTES + 1]);
        assert!(two.receive(5).is_empty());
        for _ in 0..=MAX_DATAGRAMS_IN_FLIGHT {
            two.send(5, &[0; MAX_DATAGRAM_BYTES]);
        }
        assert_eq!(two.receive(10).len(), MAX_DATAGRAMS_IN_FLIGHT);
        two.state.set_default_link(Link::with_delay(Duration::MAX..Duration::MAX));
        two.send(10, b"never");
        assert_eq!(two.state.traffic().lost, 3);
    }
}
