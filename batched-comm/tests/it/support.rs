//! Helpers for all tests: they create endpoints and messages, and wait for conditions.

use std::net::SocketAddr;
use std::time::Duration;

use batched_comm::error::BindError;
use batched_comm::test_net::TestNet;
use batched_comm::{
    Address, Endpoint, EndpointConfig, Identity, Mailbox, MemoryCa, Message, PeerEvent, PeerState, Request, rkyv,
};
use tokio::sync::broadcast;

pub use self::within as soon;
pub use crate::relay::Relay;

/// The timeout for every wait in a test.
pub const DEADLINE: Duration = Duration::from_secs(20);
testkit::waits!(DEADLINE, interval_ms = 2);

#[derive(Debug, Clone, PartialEq, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
#[rkyv(crate = rkyv)]
pub struct Note {
    pub number: u64,
    pub text: String,
}

impl Message for Note {
    const TYPE: u32 = 7;
}

impl Request for Note {
    type Reply = Note;
}

pub fn note(number: u64) -> Note {
    Note { number, text: format!("note {number}") }
}

pub fn any_port() -> SocketAddr {
    "127.0.0.1:0".parse().unwrap()
}

pub fn ca() -> MemoryCa {
    Identity::in_memory_ca().unwrap()
}

pub async fn bind(ca: &MemoryCa, name: &str) -> Endpoint {
    bind_with(ca, name, EndpointConfig::default()).await
}

pub async fn bind_with(ca: &MemoryCa, name: &str, config: EndpointConfig) -> Endpoint {
    Endpoint::bind_with(any_port(), ca.issue(name).unwrap(), config).await.unwrap()
}

/// Binds an endpoint to `address`. Retries while an earlier socket still occupies the port.
pub async fn bind_again(address: SocketAddr, identity: &Identity) -> Endpoint {
    let bind = async || match Endpoint::bind(address, identity.clone()).await {
        Err(BindError::AddressInUse { .. }) => None,
        bound => Some(bound.unwrap()),
    };
    WAIT.until("the address is free", bind).await
}

/// Creates two connected endpoints, "a" and "b". Only "a" knows the other's address.
pub async fn pair() -> (Endpoint, Endpoint) {
    let ca = ca();
    let (a, b) = (bind(&ca, "a").await, bind(&ca, "b").await);
    connect(&a, &b).await;
    (a, b)
}

/// Like [`pair`], but in a simulated network.
pub async fn simulated_pair() -> (TestNet, Endpoint, Endpoint) {
    let (net, ca) = (TestNet::new(1), ca());
    let mut nodes = Vec::new();
    for (name, host) in [("a", 1), ("b", 2)] {
        let address = SocketAddr::from(([10, 0, 0, host], 1));
        nodes.push(Endpoint::bind_in(&net, address, ca.issue(name).unwrap(), EndpointConfig::new()).await.unwrap());
    }
    connect(&nodes[0], &nodes[1]).await;
    (net, nodes.remove(0), nodes.remove(0))
}

pub async fn connect(from: &Endpoint, to: &Endpoint) {
    from.set_peer(to.name(), vec![to.local_address()]);
    eventually("a connection", || is_up(from, to) && is_up(to, from)).await;
}

pub fn is_up(endpoint: &Endpoint, peer: &Endpoint) -> bool {
    let peers = endpoint.peers();
    peers.iter().any(|p| p.name == *peer.name() && matches!(p.state, PeerState::Up { .. }))
}

pub fn at(endpoint: &Endpoint, mailbox: &str) -> Address {
    Address::new(endpoint.name(), mailbox).unwrap()
}

/// Waits for the next event for which `wanted` returns a value, and returns that value.
pub async fn event<T>(
    events: &mut broadcast::Receiver<PeerEvent>,
    what: &str,
    mut wanted: impl FnMut(PeerEvent) -> Option<T>,
) -> T {
    soon(what, async {
        loop {
            if let Some(found) = wanted(events.recv().await.unwrap()) {
                return found;
            }
        }
    })
    .await
}

/// Answers every call with the note that it contains.
pub fn echo(mut mailbox: Mailbox) {
    tokio::spawn(async move {
        while let Some(incoming) = mailbox.recv().await {
            let note: Note = incoming.decode().unwrap();
            // Ignore errors, because the caller may have stopped waiting.
            let _ = incoming.reply(&note);
        }
    });
}
