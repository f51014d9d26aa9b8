//! Accepts connections, reads their hellos, and passes each connection to the *driver* of the peer that has dialled it.
//! A driver is the task that manages one peer. The *hello* is the first message on a connection. It contains the name
//! of the node that has dialled, and the purpose of the connection.

use std::sync::Arc;

use tokio::sync::oneshot;
use tokio::time::timeout;

use super::shared::Shared;
use crate::bulk;
use crate::error::Refusal;
use crate::hello::Purpose;
use crate::link::{Close, PeerConnection};
use crate::network::DriverMover;
use crate::peer::{Offer, Peer, PeerGuard, PeerState};

/// The number of *slots* for concurrent handshakes. A new connection occupies a slot until its hello has arrived.
const MAX_HANDSHAKES: usize = 256;
/// If the number of handshakes in progress exceeds this limit, a new connection must first pass a QUIC *retry*. In a
/// retry, the dialling side echoes a token, which proves that it receives packets at its source address. So packets
/// with spoofed source addresses cannot occupy the remaining handshake slots.
const MAX_UNVALIDATED: usize = MAX_HANDSHAKES / 2;
/// New connections are refused while at least `peers * CONNECTIONS_PER_PEER + MAX_NON_PEER_CONNECTIONS` connections are
/// open. `MAX_HANDSHAKES` alone would not bound the memory, because a connection can outlive its slot. An aborted
/// handshake frees its slot immediately, but QUIC keeps the connection for three more seconds, to answer late packets.
const MAX_NON_PEER_CONNECTIONS: usize = 4 * MAX_HANDSHAKES;
/// The number of open connections that are allowed for each peer. A peer needs three: one for messages, and one for
/// bulk transfers in each direction. This constant allows twice as many, because an old connection and its replacement
/// may be open at the same time.
const CONNECTIONS_PER_PEER: usize = 6;

/// Accepts connections until the endpoint is closed.
pub(super) async fn run(shared: Arc<Shared>) {
    let mut handshakes = Handshakes::default();
    // This task holds a handle to the QUIC endpoint until the task ends. A shutdown waits until all such handles are
    // dropped.
    let Some(quic) = shared.connector.quic() else { return };
    while let Some(incoming) = quic.accept().await {
        if handshakes.count() > MAX_UNVALIDATED && !incoming.remote_address_validated() {
            // `retry` fails only if the sender's address is already validated, which was ruled out above.
            let _ = incoming.retry();
            continue;
        }
        let allowed_for_peers = shared.peer_count() * CONNECTIONS_PER_PEER;
        if quic.open_connections() >= allowed_for_peers + MAX_NON_PEER_CONNECTIONS {
            incoming.refuse();
            continue;
        }
        // QUIC counts a connection only once it is accepted. If a task did that, a whole burst would pass the limit.
        if let (Ok(connecting), driver) = DriverMover::capture(|| incoming.accept()) {
            shared.spawn(receive(shared.clone(), (connecting, driver), handshakes.enter()));
        }
        // A handshake is slow, and other tasks may share this thread.
        tokio::task::yield_now().await;
    }
    if !shared.is_closed() {
        tracing::error!(
            name = %shared.name,
            "network socket failed: this node can reach no other node, and cannot be reached; restart the program"
        );
    }
}

/// The handshakes in progress.
#[derive(Default)]
struct Handshakes {
    slots: Vec<oneshot::Sender<()>>,
}

impl Handshakes {
    fn count(&mut self) -> usize {
        self.slots.retain(|slot| !slot.is_closed());
        self.slots.len()
    }

    /// Returns a slot for a new connection. The caller must keep the slot until the hello has arrived. Until then, a
    /// newer connection may take the slot, which *evicts* the handshake. The slot is a `oneshot::Receiver`, whose
    /// channel closes on eviction. The caller must then abort its connection.
    ///
    /// If no slot is free, a random handshake is evicted. A normal handshake needs its slot only for milliseconds, so
    /// it is rarely evicted. A handshake that an attacker stalls is evicted sooner or later. (sshd's setting
    /// `MaxStartups` also drops connections at random.)
    fn enter(&mut self) -> oneshot::Receiver<()> {
        if self.count() >= MAX_HANDSHAKES {
            self.slots.swap_remove(rand::random_range(0..self.slots.len()));
        }
        let (kept, slot) = oneshot::channel();
        self.slots.push(kept);
        slot
    }
}

async fn receive(
    shared: Arc<Shared>,
    accepted: (quinn::Connecting, Option<DriverMover>),
    mut slot: oneshot::Receiver<()>,
) {
    let evicted = async { drop((&mut slot).await) };
    let Some(mut link) = shared.connector.receive(accepted, evicted).await else { return };
    drop(slot);
    match link.purpose {
        Purpose::Lane => offer(&shared, link).await,
        Purpose::Bulk => serve_bulk(&shared, link).await,
        Purpose::Probe => {
            if shared.connector.accept(&mut link).await {
                // The other node closes the connection after it has read the answer.
                let _ = timeout(shared.connector.hello_timeout(), link.connection.closed()).await;
                link.connection.close(Close::Normal.code(), b"");
            }
        }
    }
}

/// Returns the peer that dialled `link`, and a guard that keeps this peer from being removed as idle. If the dialling
/// node cannot become a peer, returns the reason to refuse the connection.
fn peer_of(shared: &Shared, link: &PeerConnection) -> Result<(Arc<Peer>, PeerGuard), Refusal> {
    if link.peer.name == shared.name {
        return Err(Refusal::OwnName { name: shared.name.clone() });
    }
    let refusal = if shared.is_closed() { Refusal::ShuttingDown } else { Refusal::Busy };
    shared.guarded_peer(&link.peer.name).ok_or(refusal)
}

/// Serves incoming bulk transfers on a connection until the connection ends.
async fn serve_bulk(shared: &Shared, mut link: PeerConnection) {
    let (peer, guard) = match peer_of(shared, &link) {
        Ok(peer) => peer,
        Err(refusal) => return shared.connector.refuse(link, &refusal).await,
    };
    if shared.connector.accept(&mut link).await && peer.bulk.admit(link.peer.instance, &link.connection) {
        let PeerConnection { connection, peer, send, recv, .. } = link;
        // Close the stream that carried the hello. Otherwise, it would count against the limit on concurrent transfers.
        drop((send, recv));
        bulk::serve(connection, peer.name, shared.bulk_registry.clone()).await;
    }
    drop(guard);
    if peer.name.is_client() {
        // A *client* is an endpoint that only dials. The function `offer` removes a client from the peers when the
        // client's connection for messages ends. But a client that uses only bulk transfers may never open a connection
        // for messages. So also remove the client here, if it is idle.
        shared.remove_if_idle(&peer.name);
    }
}

/// Passes a connection to the peer's driver, which accepts or refuses it. The peer may be a *client*: an endpoint that
/// only dials and cannot be dialled. If so, this function also waits until the client's last connection ends, and then
/// removes the peer. Without this removal, unused peers would accumulate, because a client has a new name after each
/// restart.
async fn offer(shared: &Shared, link: PeerConnection) {
    let (peer, guard) = match peer_of(shared, &link) {
        Ok(peer) => peer,
        Err(refusal) => return shared.connector.refuse(link, &refusal).await,
    };
    let connection = link.connection.clone();
    let refusal = offer_to_driver(&peer, link).await;
    if !peer.name.is_client() {
        drop(guard);
        if let Some((link, refusal)) = refusal {
            shared.connector.refuse(link, &refusal).await;
        }
        return;
    }
    match refusal {
        Some((link, refusal)) => {
            drop(guard);
            shared.remove_if_idle(&peer.name);
            shared.connector.refuse(link, &refusal).await;
        }
        None => {
            connection.closed().await;
            drop(guard);
            // The client may already have opened another connection. In that case, the peer's state is still `Up`, so
            // wait until the other connection has ended, too.
            let is_gone =
                |state: &Option<PeerState>| !matches!(state, Some(PeerState::Up { .. } | PeerState::Suspect { .. }));
            if shared.watches.watch(&peer.name).wait_for(is_gone).await.is_ok() {
                shared.remove_if_idle(&peer.name);
            }
        }
    }
}

/// Offers `link` to the peer's driver. Returns `None` if the driver accepts it. Otherwise, returns `link` and the
/// reason for the refusal.
async fn offer_to_driver(peer: &Peer, link: PeerConnection) -> Option<(PeerConnection, Refusal)> {
    let (refused, answer) = oneshot::channel();
    match peer.offer(Box::new(Offer { link, refused })) {
        Ok(()) => answer.await.ok(),
        Err(offer) => Some((offer.link, Refusal::Busy)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn at_the_limit_a_new_handshake_evicts_another() {
        let mut handshakes = Handshakes::default();
        let mut slots: Vec<_> = (0..MAX_HANDSHAKES).map(|_| handshakes.enter()).collect();
        assert_eq!(handshakes.count(), MAX_HANDSHAKES);
        let mut newest = handshakes.enter();
        assert_eq!(handshakes.count(), MAX_HANDSHAKES);
        let lost = slots.iter_mut().filter_map(|slot| slot.try_recv().err());
        assert_eq!(lost.filter(|error| *error == oneshot::error::TryRecvError::Closed).count(), 1);
        assert_eq!(newest.try_recv(), Err(oneshot::error::TryRecvError::Empty), "the new connection has a slot");
        slots.truncate(MAX_HANDSHAKES / 2);
        assert!(handshakes.count() <= MAX_HANDSHAKES / 2 + 1, "a slot is free when its handshake has ended");
    }
}
