//! Observes QUIC packets from outside, like a middlebox. It tracks connection ids, so that a test can drop connections.
//! It also detects the start of each handshake.

use std::collections::{HashMap, HashSet, VecDeque};
use std::hash::Hash;
use std::net::SocketAddr;

use crate::tls::CONNECTION_ID_BYTES;

/// The maximum number of connections that are tracked from one node to another. Beyond this number, the least recently
/// used connection is forgotten, and a test can no longer drop it.
const MAX_CONNECTIONS: usize = 16;
/// The maximum number of ids in each of the sets `Flows::dead` and `Flows::handshakes`.
const MAX_IDS: usize = 16 * 1024;

/// The destination connection id in a packet's header. The id was chosen by the node that receives the packet.
pub(super) type ConnectionId = [u8; CONNECTION_ID_BYTES];

/// This bit of the first byte marks a long header.
const LONG_HEADER: u8 = 0x80;
/// These bits of the first byte are the packet type of a long header. Zero is an Initial packet.
const TYPE: u8 = 0x30;

#[derive(Default)]
pub(super) struct Flows {
    /// For each `(from, to)` pair of nodes, the connection ids in recent packets. The most recently used id comes last.
    current: HashMap<(SocketAddr, SocketAddr), VecDeque<ConnectionId>>,
    /// The ids of dropped connections.
    dead: RecentSet<ConnectionId>,
    /// The source and destination ids of the handshakes seen so far. They are remembered so that each handshake is
    /// counted only once.
    handshakes: RecentSet<Vec<u8>>,
}

/// The result of inspecting a datagram.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Inspection {
    /// The datagram belongs to a connection that was dropped.
    pub(super) dead: bool,
    /// The datagram begins a handshake.
    pub(super) handshake: bool,
}

impl Flows {
    pub(super) fn inspect(&mut self, from: SocketAddr, to: SocketAddr, datagram: &[u8]) -> Inspection {
        let Some((first, rest)) = datagram.split_first() else { return Inspection::default() };
        if first & LONG_HEADER != 0 {
            let handshake = first & TYPE == 0 && self.begins_handshake(rest);
            return Inspection { dead: false, handshake };
        }
        let Some(id) = rest.first_chunk::<CONNECTION_ID_BYTES>() else { return Inspection::default() };
        if self.dead.contains(id) {
            return Inspection { dead: true, handshake: false };
        }
        let current = self.current.entry((from, to)).or_default();
        if current.back() != Some(id) {
            current.retain(|known| known != id);
            current.push_back(*id);
            if current.len() > MAX_CONNECTIONS {
                current.pop_front();
            }
        }
        Inspection::default()
    }

    /// Drops the current connections from one node to another. Returns their ids.
    pub(super) fn drop_current(&mut self, from: SocketAddr, to: SocketAddr) -> Vec<ConnectionId> {
        let ids: Vec<_> = self.current.remove(&(from, to)).into_iter().flatten().collect();
        ids.iter().for_each(|id| self.dead.insert(*id));
        ids
    }

    /// Whether a QUIC packet of the type Initial is the first packet of its handshake. `rest` is the packet without its
    /// first byte. The dialling node picks a random destination id for the first packet, so that id has not been seen
    /// before. Later packets have a destination id that already appeared in an earlier packet of the handshake.
    fn begins_handshake(&mut self, rest: &[u8]) -> bool {
        let Some((_version, ids)) = rest.split_at_checked(4) else { return false };
        let Some((to, ids)) = take_id(ids) else { return false };
        let Some((from, _)) = take_id(ids) else { return false };
        let is_first = !self.handshakes.contains(&to.to_vec());
        self.handshakes.insert(to.to_vec());
        self.handshakes.insert(from.to_vec());
        is_first
    }
}

fn take_id(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    let (length, rest) = bytes.split_first()?;
    rest.split_at_checked(usize::from(*length))
}

/// A set that keeps only the latest items.
struct RecentSet<T> {
    all: HashSet<T>,
    by_age: VecDeque<T>,
}

impl<T> Default for RecentSet<T> {
    fn default() -> Self {
        RecentSet { all: HashSet::new(), by_age: VecDeque::new() }
    }
}

impl<T: Clone + Eq + Hash> RecentSet<T> {
    fn contains(&self, item: &T) -> bool {
        self.all.contains(item)
    }

    fn insert(&mut self, item: T) {
        if self.all.insert(item.clone()) {
            self.by_age.push_back(item);
        }
        if self.by_age.len() > MAX_IDS
            && let Some(oldest) = self.by_age.pop_front()
        {
            self.all.remove(&oldest);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn initial(to: &[u8], from: &[u8]) -> Vec<u8> {
        let mut bytes = vec![0xc3, 0, 0, 0, 1, to.len() as u8];
        bytes.extend_from_slice(to);
        bytes.push(from.len() as u8);
        bytes.extend_from_slice(from);
        bytes
    }

    #[test]
    fn a_handshake_is_counted_once_however_many_packets_it_has() {
        let mut flows = Flows::default();
        let (a, b) = ("10.0.0.1:1".parse().unwrap(), "10.0.0.2:1".parse().unwrap());
        assert!(flows.inspect(a, b, &initial(b"made up ", b"of a")).handshake);
        assert!(!flows.inspect(a, b, &initial(b"made up ", b"of a")).handshake, "sent again");
        assert!(!flows.inspect(b, a, &initial(b"of a", b"of b")).handshake, "the answer");
        assert!(!flows.inspect(a, b, &initial(b"of b", b"of a")).handshake, "the answer's answer");
        assert!(flows.inspect(a, b, &initial(b"another!", b"of a2")).handshake);
        for cut in 0..12 {
            assert!(!flows.inspect(a, b, &initial(b"cut off!", b"")[..cut]).handshake);
        }
    }

    #[test]
    fn only_packets_of_a_dropped_connection_are_dead() {
        let mut flows = Flows::default();
        let (a, b) = ("10.0.0.1:1".parse().unwrap(), "10.0.0.2:1".parse().unwrap());
        let packet = |id: u8| [&[0x40], &[id; CONNECTION_ID_BYTES][..], b"sealed"].concat();
        assert_eq!(flows.inspect(a, b, &packet(1)), Inspection::default());
        assert_eq!(flows.drop_current(b, a), Vec::<ConnectionId>::new());
        assert_eq!(flows.drop_current(a, b), [[1; CONNECTION_ID_BYTES]]);
        assert!(flows.inspect(a, b, &packet(1)).dead);
        assert!(!flows.inspect(a, b, &packet(2)).dead);
        assert!(!flows.inspect(a, b, b"").dead);
    }
}
