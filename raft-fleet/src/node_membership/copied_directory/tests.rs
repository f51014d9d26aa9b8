//! Tests of data directories that were copied or moved.

use std::net::SocketAddr;
use std::sync::Arc;

use batched_comm::test_net::TestNet;
use batched_comm::{Identity, MemoryCa};
use testkit::copy_directory;
use tokio::net::UdpSocket;

use super::*;
use crate::error::FleetError;
use crate::fleet::Fleet;

struct World {
    net: TestNet,
    ca: MemoryCa,
    disk: tempfile::TempDir,
}

impl World {
    fn new() -> Self {
        Self { net: TestNet::new(1), ca: Identity::in_memory_ca().unwrap(), disk: tempfile::tempdir().unwrap() }
    }

    fn address(place: u16) -> SocketAddr {
        ([127, 0, 0, 1], 7_000 + place).into()
    }

    /// Starts a node of a cluster of `expect` nodes. `directory` names its data directory, and `place` selects its
    /// port.
    async fn start(&self, name: &str, directory: &str, place: u16, expect: u32) -> Fleet {
        let builder = Fleet::builder(name).in_test_net(&self.net).listen(Self::address(place));
        let builder = builder.identity(self.ca.issue(name).unwrap()).data_dir(self.disk.path().join(directory));
        let builder = if expect == 1 { builder } else { builder.seeds(vec![Self::address(1)]) };
        builder.bootstrap_expect(expect).start().await.unwrap()
    }
}

/// Waits until the node has stored the registrations of all nodes, including its own. After that, the node no longer
/// replaces files in its data directory, so a test can copy the directory.
async fn await_stored_nodes(fleet: &Fleet) {
    fleet.ready().await.unwrap();
    let node = fleet.node();
    let registered = node.view.get();
    let mut stored = node.state_file.subscribe();
    let are_known = |stored: &Arc<crate::node_state_file::StoredNodeState>| {
        let start = |name: &String| stored.known.get(name).map(|known| known.start.start);
        registered.nodes().all(|(name, record)| start(name) == Some(record.start))
    };
    stored.wait_for(are_known).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn the_copy_of_a_running_node_fails_and_the_original_keeps_running_with_its_connections() {
    let world = World::new();
    let mut fleets = Vec::new();
    for place in 1..=3 {
        fleets.push(world.start(&format!("n{place}"), &format!("n{place}"), place, 3).await);
    }
    for fleet in &fleets {
        await_stored_nodes(fleet).await;
    }
    let connections = |fleet: &Fleet| {
        let peers = fleet.endpoint().peers();
        peers.iter().map(|peer| (peer.name.to_string(), peer.traffic.connections)).collect::<Vec<_>>()
    };
    let before = connections(&fleets[0]);
    copy_directory(&world.disk.path().join("n3"), &world.disk.path().join("clone"));
    let original = World::address(3);
    for place in 4..=5 {
        // Drop the first datagram. Later, drop all datagrams for about the duration of one request.
        world.net.cut(World::address(place), original);
        let clone = world.start("n3", "clone", place, 3).await;
        let losing = async {
            tokio::time::sleep(Duration::from_millis(500)).await;
            world.net.heal(World::address(place), original);
            tokio::time::sleep(Duration::from_secs(3)).await;
            world.net.cut(World::address(place), original);
            tokio::time::sleep(Duration::from_secs(2)).await;
            world.net.heal(World::address(place), original);
        };
        let (refused, ()) = tokio::join!(clone.ready(), losing);
        let refused = refused.unwrap_err();
        let in_use = NodeFailure::NameInUse { name: "n3".into(), address: original.to_string() };
        assert!(matches!(&refused, FleetError::Refused(failure) if *failure == in_use), "{refused}");
        clone.shutdown().await;
    }
    assert_eq!(connections(&fleets[0]), before);
    assert!(fleets[2].node().is_running());
    for fleet in fleets {
        fleet.shutdown().await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_moved_node_starts_even_if_another_has_its_old_address() {
    for other in [None, Some("n2"), Some("n1")] {
        let world = World::new();
        let before = world.start("n1", "n1", 1, 1).await;
        await_stored_nodes(&before).await;
        before.shutdown().await;
        let other = match other {
            Some(name) => Some(world.start(name, "other", 1, 1).await),
            None => None,
        };
        let moved = world.start("n1", "n1", 2, 1).await;
        moved.ready().await.unwrap();
        for fleet in other.into_iter().chain([moved]) {
            fleet.shutdown().await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_directory_that_moved_waits_for_the_end_of_its_former_process() {
    let world = World::new();
    let before = world.start("n1", "n1", 1, 1).await;
    await_stored_nodes(&before).await;
    copy_directory(&world.disk.path().join("n1"), &world.disk.path().join("moved"));
    let moved = world.start("n1", "moved", 2, 1).await;
    let ending = async {
        tokio::time::sleep(NAME_TIMEOUT / 2).await;
        assert!(!moved.is_ready());
        before.shutdown().await;
    };
    let (ready, ()) = tokio::join!(moved.ready(), ending);
    ready.unwrap();
    moved.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_whose_former_address_leads_to_itself_starts() {
    let world = World::new();
    let outside = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let advertised = outside.local_addr().unwrap();
    let listens = UdpSocket::bind("127.0.0.1:0").await.unwrap().local_addr().unwrap();
    let translating = tokio::spawn(translate(outside, listens));
    for _ in 0..2 {
        let builder = Fleet::builder("n1").listen(listens).advertise(advertised);
        let builder = builder.identity(world.ca.issue("n1").unwrap()).data_dir(world.disk.path().join("n1"));
        let fleet = builder.start().await.unwrap();
        await_stored_nodes(&fleet).await;
        let asked = async {
            loop {
                // Retry after a timeout: a handshake is limited to two seconds, and may take longer on a busy machine.
                match fleet.endpoint().identify(advertised, MAX_TIMEOUT).await {
                    Err(ConnectError::Timeout { .. }) => {}
                    who => return who.unwrap(),
                }
            }
        };
        let who = tokio::time::timeout(Duration::from_secs(20), asked).await.unwrap();
        assert_eq!(who, (fleet.node().name.clone(), fleet.endpoint().instance()));
        check_original(fleet.node()).await.expect("the check must also pass when it is rerun after a panic");
        fleet.shutdown().await;
    }
    translating.abort();
}

/// Acts as a NAT router for one sender: forwards its datagrams to `inside`, and forwards the answers back.
async fn translate(outside: UdpSocket, inside: SocketAddr) {
    let inner = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    inner.connect(inside).await.unwrap();
    let (mut request, mut answer, mut sender) = (vec![0; 65_536], vec![0; 65_536], inside);
    loop {
        tokio::select! {
            Ok((length, from)) = outside.recv_from(&mut request) => {
                sender = from;
                // The datagram is lost if no socket listens there yet.
                drop(inner.send(&request[..length]).await);
            }
            Ok(length) = inner.recv(&mut answer) => drop(outside.send_to(&answer[..length], sender).await),
        }
    }
}
