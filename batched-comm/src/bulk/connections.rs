//! The connections for bulk transfers between this node and one peer. For its outgoing transfers, this node dials one
//! connection, and keeps it open while it is in use. Incoming transfers use connections that the peer dials. Ordinary
//! messages use a separate connection. If the connection for messages is lost, or if the peer is removed, all bulk
//! connections are closed.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use checked_locks::Mutex;
use tokio::time::timeout;

use super::{BulkSender, FIXED_BYTES, SenderTransport, VERSION, check_header};
use crate::clock;
use crate::error::BulkError;
use crate::link::{Close, describe};
use crate::name::MailboxName;

/// The timeout for starting a transfer. It covers connecting, opening a stream and sending the header.
const OPEN_TIMEOUT: Duration = Duration::from_secs(5);
/// How long an idle outgoing connection stays open.
const IDLE_TIMEOUT: Duration = Duration::from_secs(5);
/// The maximum number of incoming connections from the peer. This leaves room for the connection that the peer
/// currently uses, and for one stale connection.
const MAX_INCOMING: usize = 2;

/// The bulk connections to and from one peer.
#[derive(Default)]
pub(crate) struct BulkLink {
    /// Locked while dialling, so that concurrent transfers do not each open a connection.
    dialling: tokio::sync::Mutex<()>,
    connections: Mutex<Connections>,
    activity: Arc<Activity>,
}

#[derive(Default)]
struct Connections {
    outgoing: Option<quinn::Connection>,
    /// The connections that the peer dialled, oldest first. Each is stored with the peer's *instance number*, which
    /// changes when the peer restarts.
    incoming: Vec<(u64, quinn::Connection)>,
    /// The peer was removed or the endpoint was shut down, so new connections are refused.
    ended: bool,
}

/// Counts the running transfers on the outgoing connection.
#[derive(Debug)]
struct Activity {
    started: Instant,
    running: AtomicU64,
    /// The time at which the last transfer ended, in milliseconds after `started`.
    last_end_ms: AtomicU64,
}

impl Default for Activity {
    fn default() -> Self {
        Activity { started: clock::now(), running: AtomicU64::new(0), last_end_ms: AtomicU64::new(0) }
    }
}

impl Activity {
    /// Whether no transfer is running, and the last transfer ended at least [`IDLE_TIMEOUT`] ago.
    fn is_idle(&self, now: Instant) -> bool {
        let last_end = Duration::from_millis(self.last_end_ms.load(Ordering::SeqCst));
        self.running.load(Ordering::SeqCst) == 0
            && now.saturating_duration_since(self.started).saturating_sub(last_end) >= IDLE_TIMEOUT
    }
}

/// A guard that counts as one running transfer in [`Activity`] until it is dropped.
#[derive(Debug)]
pub(super) struct TransferGuard(Arc<Activity>);

impl TransferGuard {
    fn new(activity: &Arc<Activity>) -> TransferGuard {
        activity.running.fetch_add(1, Ordering::SeqCst);
        TransferGuard(activity.clone())
    }
}

impl Drop for TransferGuard {
    fn drop(&mut self) {
        let ms = clock::now().saturating_duration_since(self.0.started).as_millis() as u64;
        self.0.last_end_ms.store(ms, Ordering::SeqCst);
        self.0.running.fetch_sub(1, Ordering::SeqCst);
    }
}

impl BulkLink {
    /// Begins a transfer. If there is no outgoing connection, awaits `connect` to open one.
    pub(crate) async fn open(
        &self,
        mailbox: &MailboxName,
        header: &[u8],
        connect: impl Future<Output = Result<quinn::Connection, BulkError>>,
    ) -> Result<BulkSender, BulkError> {
        check_header(header)?;
        let guard = TransferGuard::new(&self.activity);
        let opening = async {
            let connection = self.connection(connect).await?;
            // The peer limits the number of concurrent transfers. At that limit, this waits until a transfer ends.
            let opened = connection.open_bi().await;
            let (send, recv) = opened.map_err(|error| BulkError::Lost { reason: describe(&error) })?;
            let transport = SenderTransport::Remote { send, recv, _guard: guard };
            let mut sender = BulkSender::new(transport, mailbox.clone());
            sender.write(encode_header(mailbox, header).into()).await?;
            sender.sent_bytes = 0;
            Ok(sender)
        };
        let late = BulkError::Timeout { after: OPEN_TIMEOUT };
        timeout(OPEN_TIMEOUT, opening).await.unwrap_or(Err(late))
    }

    async fn connection(
        &self,
        connect: impl Future<Output = Result<quinn::Connection, BulkError>>,
    ) -> Result<quinn::Connection, BulkError> {
        if let Some(connection) = self.live() {
            return Ok(connection);
        }
        let _dialling = self.dialling.lock().await;
        if let Some(connection) = self.live() {
            return Ok(connection);
        }
        let connection = connect.await?;
        let mut connections = self.connections.lock();
        if connections.ended {
            Close::Removed.end(&connection);
            return Err(BulkError::Lost { reason: "the peer was removed".into() });
        }
        connections.outgoing = Some(connection.clone());
        Ok(connection)
    }

    fn live(&self) -> Option<quinn::Connection> {
        self.connections.lock().outgoing.clone().filter(|connection| connection.close_reason().is_none())
    }

    /// Accepts a connection that the peer has dialled. `instance` identifies the peer's process. If the peer already
    /// has `MAX_INCOMING` incoming connections, the oldest is closed. Returns `false` if the peer was removed.
    pub(crate) fn admit(&self, instance: u64, connection: &quinn::Connection) -> bool {
        let mut connections = self.connections.lock();
        if connections.ended {
            return false;
        }
        let incoming = &mut connections.incoming;
        incoming.retain(|(_, connection)| connection.close_reason().is_none());
        while incoming.len() >= MAX_INCOMING {
            Close::Replaced.end(&incoming.remove(0).1);
        }
        incoming.push((instance, connection.clone()));
        true
    }

    /// Closes the outgoing connection if it has been idle for [`IDLE_TIMEOUT`].
    pub(crate) fn sweep(&self) {
        self.sweep_at(clock::now());
    }

    fn sweep_at(&self, now: Instant) {
        // Check `activity` under the lock. A new transfer first increments `activity.running`, and then takes this lock
        // to get the connection. So this sweep never closes a connection that is about to be used.
        let mut connections = self.connections.lock();
        if !self.activity.is_idle(now) {
            return;
        }
        if let Some(connection) = connections.outgoing.take() {
            Close::Normal.end(&connection);
        }
    }

    /// Closes the outgoing connection, and the incoming connections from the peer's process `instance`. Transfers on
    /// these connections fail. Call this method when the connection for ordinary messages has ended, unless the same
    /// peer process has replaced it with a new one.
    pub(crate) fn close(&self, instance: u64, why: Close) {
        let mut connections = self.connections.lock();
        let incoming = &mut connections.incoming;
        incoming.iter().filter(|(of, _)| *of == instance).for_each(|(_, gone)| why.end(gone));
        incoming.retain(|(of, _)| *of != instance);
        if let Some(connection) = connections.outgoing.take() {
            why.end(&connection);
        }
    }

    /// Closes all connections and refuses new ones.
    pub(crate) fn end(&self, why: Close) {
        let mut connections = self.connections.lock();
        connections.ended = true;
        let incoming = std::mem::take(&mut connections.incoming).into_iter().map(|(_, connection)| connection);
        for connection in incoming.chain(connections.outgoing.take()) {
            why.end(&connection);
        }
    }
}

fn encode_header(mailbox: &MailboxName, header: &[u8]) -> Vec<u8> {
    let name = mailbox.as_str();
    let mut bytes = Vec::with_capacity(FIXED_BYTES + name.len() + header.len());
    // Both lengths were checked: the name has at most 64 bytes, and the header at most 64 KiB.
    bytes.extend_from_slice(&[VERSION, name.len() as u8, 0, 0]);
    bytes.extend_from_slice(&(header.len() as u32).to_le_bytes());
    bytes.extend_from_slice(name.as_bytes());
    bytes.extend_from_slice(header);
    bytes
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Identity;

    /// Both ends of a connection, and the endpoint that keeps them alive.
    async fn connection() -> (quinn::Endpoint, quinn::Connection, quinn::Connection) {
        let identity = Identity::in_memory_ca().unwrap().issue("n1").unwrap();
        let address = "127.0.0.1:0".parse().unwrap();
        let quic = quinn::Endpoint::server(identity.server_config().unwrap(), address).unwrap();
        let to = quic.local_addr().unwrap();
        let connecting = quic.connect_with(identity.client_config().unwrap(), to, "node").unwrap();
        let accepting = async { quic.accept().await.unwrap().await.unwrap() };
        let (near, far) = tokio::join!(connecting, accepting);
        (quic, near.unwrap(), far)
    }

    #[tokio::test]
    async fn a_sweep_keeps_the_connection_of_a_transfer_that_begins_meanwhile() {
        let (_quic, near, _far) = connection().await;
        let link = BulkLink::default();
        link.connections.lock().outgoing = Some(near.clone());
        let late = clock::now() + IDLE_TIMEOUT;
        // While this lock is held, the sweep can start, but it blocks before it checks `activity`.
        let held = link.connections.lock();
        let (begun, is_begun) = std::sync::mpsc::channel();
        let guard = std::thread::scope(|scope| {
            let link = &link;
            scope.spawn(move || {
                begun.send(()).unwrap();
                link.sweep_at(late);
            });
            is_begun.recv().unwrap();
            // Give the sweep time to reach the lock. A faulty sweep that read `activity` before locking would now see
            // no transfer, and would later close the connection.
            std::thread::sleep(Duration::from_millis(50));
            let guard = TransferGuard::new(&link.activity);
            drop(held);
            guard
        });
        assert!(link.live().is_some() && near.close_reason().is_none());
        // End the transfer. The connection stays open until it has been idle for `IDLE_TIMEOUT`.
        drop(guard);
        link.sweep_at(clock::now());
        assert!(link.live().is_some());
        link.sweep_at(late + IDLE_TIMEOUT);
        assert!(link.live().is_none() && near.close_reason().is_some());
    }
}
