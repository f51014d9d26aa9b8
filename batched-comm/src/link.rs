//! Establishes authenticated QUIC connections. The two sides verify each other with mutual TLS, check the names in the
//! certificates, and exchange a *hello* and its answer, in which they identify themselves. There are two kinds of
//! connection. One carries the *lane*, which is the stream for messages. The other carries *bulk transfers*, which are
//! streams for large content.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use checked_locks::{Mutex, RwLock};
use quinn::congestion::CubicConfig;
use quinn::{AckFrequencyConfig, IdleTimeout, MtuDiscoveryConfig, RecvStream, SendStream, TransportConfig, VarInt};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::config::EndpointConfig;
use crate::error::{ConnectError, Refusal};
use crate::hello::{self, HelloError, Introduction, PREFIX_BYTES, Purpose};
use crate::name::{ClusterId, NodeName};
use crate::network::{DriverMover, Network};
use crate::socket::ClosableSocket;
use crate::tls;

/// The maximum number of concurrent bulk transfers on one connection. Each transfer is a QUIC stream with its own
/// receive window. This limit keeps the sum of those windows below the receive window of the whole connection.
/// Otherwise, transfers that nobody reads could use up the connection's window, and so block the other transfers.
const MAX_STREAMS: u32 = CONNECTION_WINDOW_BYTES / STREAM_WINDOW_BYTES - 1;
/// The receive window of one stream: the maximum number of bytes that have arrived but were not read yet.
const STREAM_WINDOW_BYTES: u32 = 1024 * 1024;
/// The receive window of a connection, which all its streams share.
const CONNECTION_WINDOW_BYTES: u32 = 8 * 1024 * 1024;
/// The initial receive window of an incoming connection. It is small, but more than enough for a hello. The window is
/// enlarged when this node accepts the hello.
const HELLO_WINDOW_BYTES: u32 = 16 * 1024;
/// The send window: the maximum number of unacknowledged bytes that QUIC buffers. With a larger window, bulk transfers
/// would have more bytes in flight, and calls would wait longer behind them.
const SEND_WINDOW_BYTES: u64 = 2 * 1024 * 1024;
/// The upper limit for QUIC's path MTU discovery. Loopback and networks with jumbo frames can carry datagrams of this
/// size. Such datagrams need about 33 % less CPU time per byte than datagrams of the usual size. The limit cannot be
/// much higher, because quinn passes ten datagrams in one system call, and the kernel accepts at most 64 KiB per call.
/// If the ten datagrams exceeded 64 KiB together, all of them would be lost, and QUIC would fall back to its minimum
/// datagram size.
pub(crate) const MAX_DATAGRAM_BYTES: u16 = 6_500;
/// The initial congestion window: ten datagrams of the maximum size, by analogy with the ten segments that RFC 6928
/// allows for TCP. quinn's default window holds only about two datagrams of the maximum size. That default is too
/// small: the large probe packets of MTU discovery could fill the whole window. QUIC could then send nothing else, not
/// even the packet that closes the connection.
const INITIAL_WINDOW_BYTES: u64 = 10 * MAX_DATAGRAM_BYTES as u64;
/// The number of received packets that a node may leave unacknowledged. It acknowledges them together with its next
/// message, or after 25 ms. If more packets arrive before then, it acknowledges them immediately.
///
/// The delay saves work, because a separate acknowledgement costs as much as a small batch of messages. But this limit
/// must stay low. After packet loss, a sender's congestion window may hold only a few packets. With a high limit, the
/// sender would fill that window, and then stall until the delayed acknowledgement arrives.
const MAX_UNACKNOWLEDGED: u32 = 3;
/// After refusing a connection, this node waits up to this long for the other node to read the reason. Then it closes
/// the connection.
const REFUSAL_TIMEOUT: Duration = Duration::from_millis(500);
/// After closing the socket, [`Connector::release`] waits for the operations that still use it. This is how often it
/// checks whether they have ended.
const SOCKET_POLL: Duration = Duration::from_millis(1);
/// QUIC requires a server name. The nodes ignore it, because they compare the names in the certificates.
const SERVER_NAME: &str = "node";

/// The TLS alerts that indicate a rejected certificate (RFC 8446, section 6.2). They are `bad_certificate` (42) through
/// `certificate_unknown` (46), `unknown_ca` (48), `access_denied` (49), `decrypt_error` (51) and `certificate_required`
/// (116). `decrypt_error` occurs if the certificate was signed by a CA that has the expected name but a different key.
const CERTIFICATE_ALERTS: [u8; 9] = [42, 43, 44, 45, 46, 48, 49, 51, 116];

/// The reason for closing a connection, as sent to the other side.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Close {
    Normal = 0,
    Replaced = 1,
    Protocol = 2,
    Refused = 3,
    Dead = 4,
    Removed = 5,
    ShutDown = 6,
}

impl Close {
    pub(crate) fn code(self) -> VarInt {
        VarInt::from_u32(self as u32)
    }

    /// Closes `connection` with this reason.
    pub(crate) fn end(self, connection: &quinn::Connection) {
        let reason = match self {
            Close::Normal => "no longer needed",
            Close::Replaced => "replaced by a newer connection",
            Close::Protocol => "the protocol was violated",
            Close::Refused => "refused",
            Close::Dead => "nothing was received for too long",
            Close::Removed => "the peer was removed",
            Close::ShutDown => "the node is shut down",
        };
        connection.close(self.code(), reason.as_bytes());
    }
}

/// A connection to a peer, with the stream that carried the hello and its answer.
pub(crate) struct PeerConnection {
    pub(crate) connection: quinn::Connection,
    pub(crate) send: SendStream,
    pub(crate) recv: RecvStream,
    /// The other side's introduction. The name in it was verified against the other side's certificate.
    pub(crate) peer: Introduction,
    pub(crate) purpose: Purpose,
    /// The cluster id that this node sent in its hello, or in its answer to the other side's hello.
    pub(crate) announced: Option<ClusterId>,
}

/// A QUIC connection before the exchange of hellos.
pub(crate) struct NewConnection {
    address: SocketAddr,
    expected: Option<NodeName>,
    connection: quinn::Connection,
    driver: Option<DriverMover>,
    names: Vec<NodeName>,
}

/// quinn runs a background task, the *driver*, for each connection. A [`Network`] is an executor for such drivers.
/// There is one for lanes, and one for bulk transfers.
struct Networks {
    lanes: Network,
    /// Created with the first connection for bulk transfers.
    bulk: Option<Network>,
}

/// Makes connections to other nodes over the socket of an endpoint.
pub(crate) struct Connector {
    /// `None` after [`Connector::release`].
    quic: RwLock<Option<quinn::Endpoint>>,
    socket: Arc<ClosableSocket>,
    client: RwLock<quinn::ClientConfig>,
    own: RwLock<Introduction>,
    /// The names whose certificates are refused, although a trusted CA has issued them.
    refused: RwLock<Arc<BTreeSet<String>>>,
    hello_timeout: Duration,
    /// Set to `None` by [`Connector::release`]. Otherwise, a remaining owner of this connector would keep the network
    /// threads alive.
    networks: Mutex<Option<Networks>>,
}

impl Connector {
    pub(crate) fn new(
        (quic, network): (quinn::Endpoint, Network),
        socket: Arc<ClosableSocket>,
        client: quinn::ClientConfig,
        own: Introduction,
        hello_timeout: Duration,
    ) -> Connector {
        let networks = Mutex::new(Some(Networks { lanes: network, bulk: None }));
        let (client, own, refused) = (RwLock::new(client), RwLock::new(own), RwLock::default());
        Connector { quic: RwLock::new(Some(quic)), socket, client, own, refused, hello_timeout, networks }
    }

    pub(crate) fn quic(&self) -> Option<quinn::Endpoint> {
        self.quic.read().clone()
    }

    /// Closes the socket, so that its address can be bound again. This works even if other objects still hold this
    /// connector or a connection. Before closing the socket, waits up to `max_wait` for QUIC to close all connections.
    pub(crate) async fn release(&self, max_wait: Duration) {
        self.networks.lock().take();
        let quic = self.quic.write().take();
        match quic {
            // Limit the wait, because an unanswered handshake takes seconds to time out. It is harmless to close the
            // socket during such a handshake, because the handshake still times out as usual.
            Some(quic) => drop(timeout(max_wait, quic.wait_idle()).await),
            // An earlier call is still waiting for QUIC, or was cancelled during that wait.
            None if self.socket.is_open() => sleep(max_wait).await,
            None => return,
        }
        let Some(socket) = self.socket.close() else { return };
        let gone = async {
            while socket.strong_count() > 0 {
                sleep(SOCKET_POLL).await;
            }
        };
        let _ = timeout(max_wait, gone).await;
    }

    /// Moves quinn's driver of a bulk connection to the [`Network`] for bulk transfers, so that the driver does not
    /// delay ordinary messages.
    fn move_to_bulk_network(&self, driver: Option<DriverMover>) {
        let mut networks = self.networks.lock();
        let (Some(driver), Some(Networks { lanes, bulk })) = (driver, &mut *networks) else { return };
        match bulk.take().map_or_else(|| lanes.for_bulk(), Ok) {
            Ok(network) => driver.move_to(bulk.insert(network).clone()),
            Err(error) => tracing::warn!(%error, "cannot start a thread for bulk transfers; they will delay calls"),
        }
    }

    /// The introduction that this node sends.
    pub(crate) fn own(&self) -> Introduction {
        self.own.read().clone()
    }

    pub(crate) fn set_cluster(&self, cluster: ClusterId) {
        self.own.write().cluster = Some(cluster);
    }

    pub(crate) fn set_client(&self, client: quinn::ClientConfig) {
        *self.client.write() = client;
    }

    pub(crate) fn set_refused(&self, names: Arc<BTreeSet<String>>) {
        *self.refused.write() = names;
    }

    fn check_refused(&self, certified: &[NodeName]) -> Result<(), Refusal> {
        let refused = self.refused.read();
        let found = certified.iter().find(|name| refused.contains(name.as_str()));
        found.map_or(Ok(()), |name| Err(Refusal::ListedClient { name: name.clone() }))
    }

    /// Dials `address`. If `expected` is given, fails unless the other node's certificate contains that name.
    pub(crate) async fn connect(
        &self,
        address: SocketAddr,
        expected: Option<&NodeName>,
    ) -> Result<NewConnection, ConnectError> {
        let client = self.client.read().clone();
        let handshake = |reason: String| ConnectError::Handshake { address, reason };
        let Some(quic) = self.quic() else { return Err(ConnectError::ShutDown) };
        let (connecting, driver) = DriverMover::capture(|| quic.connect_with(client, address, SERVER_NAME));
        let connecting = match connecting {
            Ok(connecting) => connecting,
            Err(quinn::ConnectError::EndpointStopping) => return Err(ConnectError::ShutDown),
            Err(error) => return Err(handshake(error.to_string())),
        };
        let connection = match timeout(self.hello_timeout, connecting).await {
            Ok(Ok(connection)) => connection,
            Ok(Err(quinn::ConnectionError::TimedOut)) | Err(_) => {
                return Err(ConnectError::Timeout { address, after: self.hello_timeout });
            }
            Ok(Err(error)) => return Err(connect_error(address, &error)),
        };
        let names = tls::peer_names(&connection);
        if let Err(refusal) = self.check_refused(&names) {
            connection.close(Close::Refused.code(), refusal.to_string().as_bytes());
            return Err(ConnectError::Refused { address, refusal });
        }
        match expected {
            Some(expected) if !names.contains(expected) => {
                connection.close(Close::Refused.code(), b"another node was expected here");
                let found = names.iter().map(NodeName::to_string).collect();
                Err(ConnectError::WrongName { address, found, expected: expected.clone() })
            }
            _ => Ok(NewConnection { address, expected: expected.cloned(), connection, driver, names }),
        }
    }

    /// Sends the hello and waits for its answer.
    pub(crate) async fn send_hello(
        &self,
        connected: NewConnection,
        purpose: Purpose,
    ) -> Result<PeerConnection, ConnectError> {
        let NewConnection { address, expected, connection, driver, names } = connected;
        if purpose == Purpose::Bulk {
            self.move_to_bulk_network(driver);
        }
        let greeting = async {
            let own = self.own();
            let Answered { send, recv, peer, answer } = exchange_hellos(&own, address, &connection, purpose).await?;
            answer.map_err(|refusal| ConnectError::Refused { address, refusal })?;
            check_answer(&own, &peer, &names).map_err(|refusal| ConnectError::Refused { address, refusal })?;
            // The certificate may have several names, so also check that the name in the answer is the expected one.
            if let Some(expected) = expected.filter(|expected| *expected != peer.name) {
                return Err(ConnectError::WrongName { address, found: vec![peer.name.to_string()], expected });
            }
            Ok(PeerConnection { connection: connection.clone(), send, recv, peer, purpose, announced: own.cluster })
        };
        let timed_out = ConnectError::Timeout { address, after: self.hello_timeout };
        let result = timeout(self.hello_timeout, greeting).await.unwrap_or(Err(timed_out));
        if let Err(error) = &result {
            connection.close(Close::Refused.code(), error.to_string().as_bytes());
        }
        result
    }

    /// Exchanges hellos, and returns the other node's introduction: its name and other data about it. This works even
    /// if the connection is refused, because a refusal also contains the introduction. The connection is closed
    /// afterwards.
    pub(crate) async fn identify(&self, connected: NewConnection) -> Result<Introduction, ConnectError> {
        let NewConnection { address, connection, names, .. } = connected;
        let asked =
            timeout(self.hello_timeout, exchange_hellos(&self.own(), address, &connection, Purpose::Probe)).await;
        Close::Normal.end(&connection);
        let peer = asked.unwrap_or(Err(ConnectError::Timeout { address, after: self.hello_timeout }))?.peer;
        check_name(&peer, &names).map_err(|refusal| ConnectError::Refused { address, refusal })?;
        Ok(peer)
    }

    /// Completes a handshake and reads the hello, which the caller must answer. Returns `None` if the connection was
    /// refused, or if `evicted` completes first. `evicted` completes when this handshake must be aborted to make room
    /// for a newer one.
    pub(crate) async fn receive(
        &self,
        (connecting, driver): (quinn::Connecting, Option<DriverMover>),
        evicted: impl Future<Output = ()>,
    ) -> Option<PeerConnection> {
        let address = connecting.remote_address();
        let deadline = Instant::now() + self.hello_timeout;
        let mut evicted = pin!(evicted);
        let connection = tokio::select! {
            connection = timeout_at(deadline, connecting) => connection.ok()?.ok()?,
            () = &mut evicted => return None,
        };
        let reason = tokio::select! {
            received = timeout_at(deadline, self.receive_hello(connection.clone(), address)) => match received {
                Ok(link) => {
                    if link.as_ref().is_some_and(|link| link.purpose == Purpose::Bulk) {
                        self.move_to_bulk_network(driver);
                    }
                    return link;
                }
                Err(_) => format!("no hello was received within {:?}", self.hello_timeout),
            },
            () = evicted => "too many connections are being established at the same time".into(),
        };
        connection.close(Close::Refused.code(), reason.as_bytes());
        None
    }

    async fn receive_hello(&self, connection: quinn::Connection, address: SocketAddr) -> Option<PeerConnection> {
        let (send, mut recv) = connection.accept_bi().await.ok()?;
        let names = tls::peer_names(&connection);
        let own = self.own();
        let received = match read_hello(&mut recv).await {
            Ok(bytes) => hello::decode_hello(&bytes),
            Err(ReadHelloError::Invalid(error)) => Err(error),
            // The peer has ended its stream too early, or the connection is lost. If the connection is lost, the
            // refusal below never reaches the peer.
            Err(ReadHelloError::Lost(_)) => Err(HelloError::Malformed("it is too short")),
        };
        let checked = match received {
            Ok((peer, purpose)) => self.check_refused(&names).and(check(&own, &peer, &names)).map(|()| (peer, purpose)),
            Err(HelloError::Version { given }) => Err(Refusal::OtherVersion { given, spoken: hello::VERSION }),
            Err(HelloError::Malformed(reason)) => Err(Refusal::Malformed(reason.into())),
        };
        match checked {
            Ok((peer, purpose)) => {
                let peer = Introduction { name: peer.known_as(), ..peer };
                Some(PeerConnection { connection, send, recv, peer, purpose, announced: None })
            }
            Err(refusal) => {
                tracing::warn!(%address, %refusal, "connection refused");
                refuse(connection, send, &own, &refusal).await;
                None
            }
        }
    }

    /// The timeout for the exchange of the hello and its answer on a new connection.
    pub(crate) fn hello_timeout(&self) -> Duration {
        self.hello_timeout
    }

    /// Accepts an incoming connection by answering its hello. Returns `true` if the answer was written, after which
    /// messages can flow.
    pub(crate) async fn accept(&self, link: &mut PeerConnection) -> bool {
        let own = self.own();
        let answer = hello::encode_answer(&own, Ok(()));
        link.announced = own.cluster;
        link.connection.set_receive_window(VarInt::from_u32(CONNECTION_WINDOW_BYTES));
        if link.purpose == Purpose::Bulk {
            link.connection.set_max_concurrent_bi_streams(VarInt::from_u32(MAX_STREAMS));
        }
        let written = timeout(self.hello_timeout, link.send.write_all(&answer)).await;
        matches!(written, Ok(Ok(())))
    }

    /// Refuses an incoming connection.
    pub(crate) async fn refuse(&self, link: PeerConnection, refusal: &Refusal) {
        refuse(link.connection, link.send, &self.own(), refusal).await;
    }
}

/// The QUIC settings of connections that other nodes dial. Until its hello is accepted, the other node gets only one
/// stream and a small receive window. A connection for messages never needs a second stream, because the messages
/// follow the hello on the first one.
pub(crate) fn dialled_by_peer(config: &EndpointConfig) -> Arc<TransportConfig> {
    let mut transport = transport(config);
    transport.max_concurrent_bidi_streams(VarInt::from_u32(1)).receive_window(VarInt::from_u32(HELLO_WINDOW_BYTES));
    Arc::new(transport)
}

/// The QUIC settings of connections that this node dials. Only this node may open streams.
pub(crate) fn dialled_by_us(config: &EndpointConfig) -> Arc<TransportConfig> {
    Arc::new(transport(config))
}

/// The QUIC settings that incoming and outgoing connections have in common. The values are based on measurements; see
/// the comments on the constants.
fn transport(config: &EndpointConfig) -> TransportConfig {
    let mut transport = TransportConfig::default();
    // The conversion cannot fail, because `dead_after` is far below QUIC's maximum idle timeout.
    let idle = IdleTimeout::try_from(config.dead_after()).ok();
    let mut mtu_discovery = MtuDiscoveryConfig::default();
    mtu_discovery.upper_bound(MAX_DATAGRAM_BYTES);
    let mut acks = AckFrequencyConfig::default();
    // If there is a gap in the received packets, send an acknowledgement immediately, as QUIC does by default.
    acks.ack_eliciting_threshold(VarInt::from_u32(MAX_UNACKNOWLEDGED)).reordering_threshold(VarInt::from_u32(1));
    let mut congestion = CubicConfig::default();
    congestion.initial_window(INITIAL_WINDOW_BYTES);
    transport
        .max_concurrent_bidi_streams(VarInt::from_u32(0))
        .max_concurrent_uni_streams(VarInt::from_u32(0))
        .datagram_receive_buffer_size(None)
        .stream_receive_window(VarInt::from_u32(STREAM_WINDOW_BYTES))
        .receive_window(VarInt::from_u32(CONNECTION_WINDOW_BYTES))
        .send_window(SEND_WINDOW_BYTES)
        .keep_alive_interval(Some(config.ping_interval()))
        .max_idle_timeout(idle)
        .mtu_discovery_config(Some(mtu_discovery))
        .ack_frequency_config(Some(acks))
        .congestion_controller_factory(Arc::new(congestion));
    transport
}

/// Describes why a connection has ended, with the reason that the other side sent.
pub(crate) fn describe(error: &quinn::ConnectionError) -> String {
    match error {
        quinn::ConnectionError::ApplicationClosed(close) => {
            format!("closed by the other side: {}", String::from_utf8_lossy(&close.reason))
        }
        quinn::ConnectionError::ConnectionClosed(close) => {
            let reason = String::from_utf8_lossy(&close.reason);
            format!("refused by the other side: {} {reason}", close.error_code)
        }
        other => other.to_string(),
    }
}

/// Converts the QUIC error of an outgoing connection into a [`ConnectError`].
fn connect_error(address: SocketAddr, error: &quinn::ConnectionError) -> ConnectError {
    let code = match error {
        quinn::ConnectionError::TransportError(error) => Some(error.code),
        quinn::ConnectionError::ConnectionClosed(close) => Some(close.error_code),
        _ => None,
    };
    let reason = describe(error);
    if CERTIFICATE_ALERTS.iter().any(|alert| code == Some(quinn::TransportErrorCode::crypto(*alert))) {
        ConnectError::Certificate { address, reason }
    } else {
        ConnectError::Handshake { address, reason }
    }
}

/// The answer to a hello.
struct Answered {
    send: SendStream,
    recv: RecvStream,
    peer: Introduction,
    answer: Result<(), Refusal>,
}

async fn exchange_hellos(
    own: &Introduction,
    address: SocketAddr,
    connection: &quinn::Connection,
    purpose: Purpose,
) -> Result<Answered, ConnectError> {
    let opened = connection.open_bi().await;
    let (mut send, mut recv) = opened.map_err(|error| connect_error(address, &error))?;
    // If writing fails, reading the answer fails, too, and gives a better reason.
    let _ = send.write_all(&hello::encode_hello(own, purpose)).await;
    let bytes = match read_hello(&mut recv).await {
        Ok(bytes) => bytes,
        Err(ReadHelloError::Lost(reason)) => {
            let lost = ConnectError::Handshake { address, reason };
            return Err(connection.close_reason().map_or(lost, |reason| connect_error(address, &reason)));
        }
        Err(ReadHelloError::Invalid(error)) => return Err(invalid_answer(address, error)),
    };
    let (peer, answer) = hello::decode_answer(&bytes, own).map_err(|error| invalid_answer(address, error))?;
    Ok(Answered { send, recv, peer, answer })
}

/// Checks whether this node may keep a connection that it has dialled.
fn check_answer(own: &Introduction, peer: &Introduction, certified: &[NodeName]) -> Result<(), Refusal> {
    check(own, peer, certified).map_err(|refusal| match refusal {
        Refusal::OtherCluster { given, own } => Refusal::OtherCluster { given: own, own: given },
        refusal => refusal,
    })
}

/// Checks whether this node may accept a connection that the peer has dialled.
fn check(own: &Introduction, peer: &Introduction, certified: &[NodeName]) -> Result<(), Refusal> {
    check_name(peer, certified)?;
    // Refuse another process that has this node's name. A different `instance` number shows that the peer is another
    // process. A client (an endpoint that only dials) may share this node's certificate, and must not be refused. It
    // passes this check, because `known_as` gives each client a unique name.
    if peer.known_as() == own.known_as() && peer.instance != own.instance {
        return Err(Refusal::OwnName { name: own.name.clone() });
    }
    match (own.cluster, peer.cluster) {
        (Some(own), Some(given)) if own != given => Err(Refusal::OtherCluster { given, own }),
        _ if peer.forms.is_none() => Err(Refusal::OlderRelease { name: peer.name.clone() }),
        _ => Ok(()),
    }
}

fn check_name(peer: &Introduction, certified: &[NodeName]) -> Result<(), Refusal> {
    if certified.contains(&peer.name) {
        return Ok(());
    }
    let certified = certified.iter().map(NodeName::to_string).collect();
    Err(Refusal::WrongName { claimed: peer.name.to_string(), certified })
}

async fn refuse(connection: quinn::Connection, mut send: SendStream, own: &Introduction, refusal: &Refusal) {
    let announced = async {
        send.write_all(&hello::encode_answer(own, Err(refusal))).await.ok()?;
        send.finish().ok()?;
        connection.closed().await;
        Some(())
    };
    // The connection is closed even if the other side does not read the reason.
    let _ = timeout(REFUSAL_TIMEOUT, announced).await;
    connection.close(Close::Refused.code(), refusal.to_string().as_bytes());
}

fn invalid_answer(address: SocketAddr, error: HelloError) -> ConnectError {
    match error {
        HelloError::Version { given: answered } => {
            let refusal = Refusal::OtherVersion { given: hello::VERSION, spoken: answered };
            ConnectError::Refused { address, refusal }
        }
        HelloError::Malformed(reason) => ConnectError::Malformed { address, reason: reason.to_owned() },
    }
}

enum ReadHelloError {
    Lost(String),
    Invalid(HelloError),
}

async fn read_hello(recv: &mut RecvStream) -> Result<Vec<u8>, ReadHelloError> {
    let lost = |error: quinn::ReadExactError| ReadHelloError::Lost(error.to_string());
    let mut prefix = [0; PREFIX_BYTES];
    recv.read_exact(&mut prefix).await.map_err(lost)?;
    let length = hello::length(&prefix).map_err(ReadHelloError::Invalid)?;
    let mut bytes = prefix.to_vec();
    bytes.resize(length, 0);
    recv.read_exact(&mut bytes[PREFIX_BYTES..]).await.map_err(lost)?;
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::compression::Compressions;

    #[test]
    fn both_sides_name_the_cluster_of_the_dialling_node_first() {
        let introduction = |name: &str, id| Introduction {
            name: name.parse().unwrap(),
            is_client: false,
            forms: Some(hello::FORMS),
            cluster: Some(ClusterId { id, generation: 1 }),
            instance: 1,
            compressions: Compressions::default(),
        };
        let (dialler, dialled) = (introduction("a", 0xa), introduction("b", 0xb));
        let names = |of: &Introduction| [of.name.clone()];
        let by_dialled = check(&dialled, &dialler, &names(&dialler)).unwrap_err();
        let by_dialler = check_answer(&dialler, &dialled, &names(&dialled)).unwrap_err();
        assert_eq!(by_dialled, by_dialler);
        expect_test::expect!["the node that dialled belongs to cluster 0000000000000000000000000000000a.1, the one that was dialled to 0000000000000000000000000000000b.1: check the addresses, or wipe the node that is wrong"]
            .assert_eq(&by_dialler.to_string());

        let old = Introduction { forms: None, ..introduction("b", 0xa) };
        let refusal = Err(Refusal::OlderRelease { name: old.name.clone() });
        assert_eq!([check, check_answer].map(|check| check(&dialler, &old, &names(&old))), [refusal.clone(), refusal]);
        assert_eq!(check(&dialler, &Introduction { forms: Some(0), ..old.clone() }, &names(&old)), Ok(()));
    }
}
