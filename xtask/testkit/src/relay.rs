//! A UDP relay that simulates partitions, delay and loss. Every datagram from one node to another passes through it.
//!
//! The relay has two kinds of sockets. It has one *front socket* for each node, and the node advertises that socket's
//! address as its own. It also has one *back socket* for each pair of a source node and a target node. The relay uses
//! the back socket to send the source's datagrams to the target, and to receive the target's answers.
//!
//! ```text
//! request:  n1 --> front of n2 ---[dropped if 1 -> 2 is cut]--> back of (n1, n2) --> n2
//! answer:   n1 <-- front of n2 <--[dropped if 2 -> 1 is cut]--- back of (n1, n2) <-- n2
//! ```
//!
//! Nodes know each other only by their front sockets, so the relay can cut each direction between two nodes separately.
//! A restarted node keeps its address, so the relay's sockets for it stay valid.
//!
//! Each direction also has a [`Link`], which sets its delay and its loss. Delayed datagrams wait in one queue, and one
//! thread sends them when they are due.

use std::{
    collections::BTreeMap,
    hash::{DefaultHasher, Hash, Hasher},
    net::{Ipv4Addr, SocketAddr, UdpSocket},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

use anyhow::{Context, Result};
use parking_lot::{Condvar, Mutex};

/// The size of the largest possible datagram.
const MAX_DATAGRAM_BYTES: usize = 65_535;
/// The stack size of a relay thread. It is small, because the thread only copies datagrams.
const STACK_BYTES: usize = 256 * 1024;
/// The maximum total size of the delayed datagrams in one direction. Like a router, the relay drops any excess.
const MAX_DELAYED_BYTES: usize = 4 << 20;
/// The resolution of [`Link::loss`].
const LOSS_STEPS: u64 = 1_000_000;

/// The properties of one direction between two nodes. The default has no delay and no loss.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct Link {
    /// How long the relay holds each datagram. A round trip takes the delays of both directions.
    pub delay: Duration,
    /// The probability that a datagram is dropped, from 0 to 1.
    pub loss: f64,
}

/// The relays of all nodes. Dropping this value stops their threads.
pub struct Relays {
    links: Arc<Links>,
    fronts: Vec<SocketAddr>,
    /// The addresses of all sockets. `drop` sends a datagram to each, to wake up the thread that reads from it.
    addresses: Vec<SocketAddr>,
    threads: Vec<JoinHandle<()>>,
}

/// The state that the threads share.
struct Links {
    nodes: Vec<SocketAddr>,
    state: Mutex<State>,
    /// Wakes up the thread that sends the delayed datagrams.
    alarm: Condvar,
    passed: AtomicU64,
    dropped: AtomicU64,
    ends: AtomicBool,
}

struct State {
    /// The directions between the nodes, in the order of [`Links::index`].
    directions: Vec<Direction>,
    /// The delayed datagrams, ordered by the time at which they are due, and then by their serial number.
    delayed: BTreeMap<(Instant, u64), Delayed>,
    next_serial: u64,
}

struct Direction {
    is_cut: bool,
    link: Link,
    /// Decides which datagrams are lost. It hashes the seed, the direction, and the number of datagrams in this
    /// direction so far. So traffic in other directions does not change the decisions.
    random: DefaultHasher,
    delayed_bytes: usize,
}

/// The socket through which a datagram leaves the relay, and the datagram's destination.
#[derive(Clone)]
struct Route {
    direction: usize,
    through: Arc<UdpSocket>,
    to: SocketAddr,
}

struct Delayed {
    route: Route,
    bytes: Vec<u8>,
}

impl Relays {
    /// Starts relays for nodes that listen at these addresses. At first, all datagrams pass without delay.
    pub fn start(nodes: &[SocketAddr]) -> Result<Relays> {
        Relays::start_with_seed(nodes, 0)
    }

    /// Like `start`, but with a seed for the loss. With the same seed and the same links, each direction loses the same
    /// datagrams, such as its 3rd and its 17th.
    pub fn start_with_seed(nodes: &[SocketAddr], seed: u64) -> Result<Relays> {
        let direction = |index: usize| {
            let mut random = DefaultHasher::new();
            (seed, index).hash(&mut random);
            Direction { is_cut: false, link: Link::default(), random, delayed_bytes: 0 }
        };
        let directions = (0..nodes.len() * nodes.len()).map(direction).collect();
        let state = Mutex::new(State { directions, delayed: BTreeMap::new(), next_serial: 0 });
        let (passed, dropped, ends) = (AtomicU64::new(0), AtomicU64::new(0), AtomicBool::new(false));
        let links = Arc::new(Links { nodes: nodes.to_vec(), state, alarm: Condvar::new(), passed, dropped, ends });
        let mut relays =
            Relays { links: links.clone(), fronts: Vec::new(), addresses: Vec::new(), threads: Vec::new() };
        for target in 0..nodes.len() {
            let front = Arc::new(socket()?);
            relays.fronts.push(front.local_addr()?);
            relays.addresses.push(front.local_addr()?);
            let mut back_sockets = Vec::new();
            for source in 0..nodes.len() {
                let back_socket = Arc::new(socket()?);
                relays.addresses.push(back_socket.local_addr()?);
                let (links, from, to) = (links.clone(), back_socket.clone(), front.clone());
                relays.spawn(move || links.forward_answers(&from, &to, target, source))?;
                back_sockets.push(back_socket);
            }
            let links = links.clone();
            relays.spawn(move || links.forward(&front, &back_sockets, target))?;
        }
        relays.spawn(move || links.send_delayed())?;
        Ok(relays)
    }

    /// Returns the address at which other nodes reach `node`.
    pub fn front_address(&self, node: usize) -> SocketAddr {
        self.fronts[node]
    }

    /// Drops all datagrams from one node to another, or lets them pass again. Delayed datagrams that are already on
    /// their way still arrive.
    pub fn set_cut(&self, source: usize, target: usize, cut: bool) {
        self.links.state.lock().directions[self.links.index(source, target)].is_cut = cut;
    }

    /// Sets the delay and the loss of later datagrams from one node to another. If the delay gets shorter, these
    /// datagrams can overtake earlier ones. A direction that is cut stays cut.
    pub fn set_link(&self, source: usize, target: usize, link: Link) {
        self.links.state.lock().directions[self.links.index(source, target)].link = link;
    }

    /// Returns the number of forwarded datagrams and the number of dropped datagrams.
    pub fn counts(&self) -> (u64, u64) {
        (self.links.passed.load(Ordering::Relaxed), self.links.dropped.load(Ordering::Relaxed))
    }

    fn spawn(&mut self, work: impl FnOnce() + Send + 'static) -> Result<()> {
        let thread = thread::Builder::new().name("relay".into()).stack_size(STACK_BYTES).spawn(work);
        self.threads.push(thread.context("cannot start a relay thread")?);
        Ok(())
    }
}

impl Links {
    /// Returns the index of a direction in [`State::directions`].
    fn index(&self, source: usize, target: usize) -> usize {
        source * self.nodes.len() + target
    }

    /// Forwards the datagrams that arrive at the front socket of `target`. Drops datagrams from unknown senders,
    /// because such a sender has no back socket that could receive the answers.
    fn forward(&self, front: &UdpSocket, back_sockets: &[Arc<UdpSocket>], target: usize) {
        self.forward_all(front, |sender| {
            let source = self.nodes.iter().position(|node| *node == sender)?;
            let through = back_sockets[source].clone();
            Some(Route { direction: self.index(source, target), through, to: self.nodes[target] })
        });
    }

    /// Forwards answers from the node `source` to the node `target`. They arrive at `back_socket`, and leave through
    /// `front`.
    fn forward_answers(&self, back_socket: &UdpSocket, front: &Arc<UdpSocket>, source: usize, target: usize) {
        let back = Route { direction: self.index(source, target), through: front.clone(), to: self.nodes[target] };
        self.forward_all(back_socket, |sender| (sender == self.nodes[source]).then(|| back.clone()));
    }

    /// Forwards datagrams until the relays are dropped. `route` maps a sender's address to the datagram's route.
    fn forward_all(&self, incoming: &UdpSocket, route: impl Fn(SocketAddr) -> Option<Route>) {
        let mut datagram = vec![0; MAX_DATAGRAM_BYTES];
        loop {
            let received = incoming.recv_from(&mut datagram);
            if self.ends.load(Ordering::SeqCst) {
                return;
            }
            // Ignore receive errors. Such an error only means that an earlier datagram went to a node that is not
            // running.
            let Ok((length, sender)) = received else { continue };
            if let Some(route) = route(sender) {
                self.accept(route, &datagram[..length]);
            }
        }
    }

    /// Drops, delays or sends a datagram, depending on the state of its direction.
    fn accept(&self, route: Route, bytes: &[u8]) {
        let mut state = self.state.lock();
        let direction = &mut state.directions[route.direction];
        let Link { delay, loss } = direction.link;
        direction.random.write_u8(0);
        let is_lost = ((direction.random.finish() % LOSS_STEPS) as f64) < loss * LOSS_STEPS as f64;
        if direction.is_cut || is_lost || direction.delayed_bytes + bytes.len() > MAX_DELAYED_BYTES {
            self.dropped.fetch_add(1, Ordering::Relaxed);
        } else if delay.is_zero() {
            drop(state);
            self.send(&route, bytes);
        } else {
            direction.delayed_bytes += bytes.len();
            let key = (Instant::now() + delay, state.next_serial);
            state.next_serial += 1;
            if state.delayed.first_key_value().is_none_or(|(first, _)| key < *first) {
                self.alarm.notify_one();
            }
            state.delayed.insert(key, Delayed { route, bytes: bytes.to_vec() });
        }
    }

    /// Sends each delayed datagram when it is due, until the relays are dropped.
    fn send_delayed(&self) {
        while let Some(Delayed { route, bytes }) = self.next_due() {
            self.send(&route, &bytes);
        }
    }

    /// Waits until a delayed datagram is due. Returns `None` when the relays are dropped.
    fn next_due(&self) -> Option<Delayed> {
        let mut state = self.state.lock();
        while !self.ends.load(Ordering::SeqCst) {
            match state.delayed.first_key_value().map(|((due, _), _)| *due) {
                None => self.alarm.wait(&mut state),
                Some(due) if due > Instant::now() => _ = self.alarm.wait_until(&mut state, due),
                Some(_) => {
                    let (_, delayed) = state.delayed.pop_first()?;
                    state.directions[delayed.route.direction].delayed_bytes -= delayed.bytes.len();
                    return Some(delayed);
                }
            }
        }
        None
    }

    fn send(&self, route: &Route, bytes: &[u8]) {
        // A datagram that cannot be sent is lost, as in any network.
        let counter = if route.through.send_to(bytes, route.to).is_ok() { &self.passed } else { &self.dropped };
        counter.fetch_add(1, Ordering::Relaxed);
    }
}

impl Drop for Relays {
    fn drop(&mut self) {
        // Hold the lock, so that `next_due` cannot miss the notification between its check of `ends` and its wait.
        let state = self.links.state.lock();
        self.links.ends.store(true, Ordering::SeqCst);
        self.links.alarm.notify_one();
        drop(state);
        let Ok(alarm) = socket() else { return };
        for address in &self.addresses {
            // Ignore errors: this datagram only wakes up the thread that reads from the socket.
            let _ = alarm.send_to(&[], address);
        }
        for thread in self.threads.drain(..) {
            drop(thread.join());
        }
    }
}

fn socket() -> Result<UdpSocket> {
    UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).context("there is no free UDP port on 127.0.0.1")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns three sockets that act as nodes, and their relays.
    fn three() -> (Vec<UdpSocket>, Relays) {
        three_with_seed(0)
    }

    fn three_with_seed(seed: u64) -> (Vec<UdpSocket>, Relays) {
        let nodes: Vec<_> = (0..3).map(|_| socket().unwrap()).collect();
        for node in &nodes {
            node.set_read_timeout(Some(Duration::from_secs(10))).unwrap();
        }
        let addresses: Vec<_> = nodes.iter().map(|node| node.local_addr().unwrap()).collect();
        let relays = Relays::start_with_seed(&addresses, seed).unwrap();
        (nodes, relays)
    }

    fn receive(node: &UdpSocket) -> (Vec<u8>, SocketAddr) {
        let mut bytes = [0; 64];
        let (length, sender) = node.recv_from(&mut bytes).unwrap();
        (bytes[..length].to_vec(), sender)
    }

    #[test]
    fn a_datagram_passes_and_its_answer_comes_from_the_front_socket() {
        let (nodes, relays) = three();
        nodes[0].send_to(b"there", relays.front_address(1)).unwrap();
        let (there, back_socket) = receive(&nodes[1]);
        assert_eq!(there, b"there");
        nodes[1].send_to(b"back", back_socket).unwrap();
        assert_eq!(receive(&nodes[0]), (b"back".to_vec(), relays.front_address(1)));
        nodes[2].send_to(b"other", relays.front_address(1)).unwrap();
        let (other, other_back_socket) = receive(&nodes[1]);
        assert_eq!(other, b"other");
        assert_ne!(other_back_socket, back_socket);
    }

    #[test]
    fn one_direction_is_cut_and_the_other_is_not() {
        let (nodes, relays) = three();
        nodes[0].send_to(b"1", relays.front_address(1)).unwrap();
        let (_, back_socket) = receive(&nodes[1]);
        relays.set_cut(0, 1, true);
        nodes[0].send_to(b"2", relays.front_address(1)).unwrap();
        // The other direction works, both for answers and for new datagrams.
        nodes[1].send_to(b"3", back_socket).unwrap();
        assert_eq!(receive(&nodes[0]).0, b"3");
        nodes[1].send_to(b"4", relays.front_address(0)).unwrap();
        let (four, back) = receive(&nodes[0]);
        assert_eq!(four, b"4");
        // This answer goes in the direction that is cut.
        nodes[0].send_to(b"5", back).unwrap();
        // The other nodes are not affected.
        nodes[2].send_to(b"6", relays.front_address(1)).unwrap();
        assert_eq!(receive(&nodes[1]).0, b"6");
        while relays.counts().1 < 2 {
            thread::yield_now();
        }
        relays.set_cut(0, 1, false);
        nodes[0].send_to(b"7", relays.front_address(1)).unwrap();
        assert_eq!(receive(&nodes[1]).0, b"7");
    }

    #[test]
    fn delayed_datagrams_arrive_late_and_in_order() {
        let (nodes, relays) = three();
        let delay = Duration::from_millis(20);
        relays.set_link(0, 1, Link { delay, loss: 0.0 });
        let start = Instant::now();
        for number in 0..10 {
            nodes[0].send_to(&[number], relays.front_address(1)).unwrap();
        }
        for number in 0..10 {
            assert_eq!(receive(&nodes[1]).0, [number]);
            assert!(start.elapsed() >= delay);
        }
    }

    #[test]
    fn a_slow_direction_has_a_bounded_queue_and_delays_no_other() {
        let (nodes, relays) = three();
        relays.set_link(0, 1, Link { delay: Duration::from_secs(3_600), loss: 0.0 });
        relays.set_link(2, 1, Link { delay: Duration::from_millis(1), loss: 0.0 });
        let large = [0; 8_192];
        for _ in 0..=MAX_DELAYED_BYTES / large.len() {
            assert_eq!(relays.counts().1, 0);
            nodes[0].send_to(&large, relays.front_address(1)).unwrap();
            // Both datagrams pass the same socket. So when the second arrives, the relay has handled the first.
            nodes[2].send_to(b"fast", relays.front_address(1)).unwrap();
            assert_eq!(receive(&nodes[1]).0, b"fast");
            relays.set_link(2, 1, Link::default());
        }
        assert_eq!(relays.counts().1, 1);
    }

    #[test]
    fn the_seed_decides_which_datagrams_are_lost() {
        let arrivals = |seed| {
            let (nodes, relays) = three_with_seed(seed);
            relays.set_link(0, 1, Link { delay: Duration::ZERO, loss: 0.25 });
            for number in 0..100 {
                nodes[0].send_to(&[number], relays.front_address(1)).unwrap();
            }
            nodes[2].send_to(b"end", relays.front_address(1)).unwrap();
            std::iter::repeat_with(|| receive(&nodes[1]).0).take_while(|bytes| bytes != b"end").collect::<Vec<_>>()
        };
        let first = arrivals(1);
        assert!((60..90).contains(&first.len()), "{} of 100 datagrams arrived with seed 1", first.len());
        assert_eq!(first, arrivals(1));
        assert_ne!(first, arrivals(2));
    }
}
