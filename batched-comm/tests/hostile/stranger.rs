//! A hostile QUIC client, with or without a certificate. Also builds raw batches, frames and *hellos*. A hello is the
//! first message on a connection.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::timeout;

use crate::quic_client::quic_client;
use crate::{DEADLINE, LOOPBACK};

const PROTOCOL: &[u8] = b"batched-comm/1";

/// The values of the hello's `purpose` field: a connection carries either messages (`LANE`) or bulk transfers.
pub const LANE: u8 = 1;
pub const BULK: u8 = 2;

const RECEIVE_BUFFER_BYTES: usize = 4 * 1024 * 1024;

pub struct Stranger {
    pub quic: quinn::Endpoint,
}

impl Stranger {
    /// Creates a client that trusts the CA in `dir`. If `certificate` is `Some((own, name))`, the client presents the
    /// certificate for `name` from the directory `own`. Otherwise, it presents no certificate.
    pub fn new(dir: &Path, certificate: Option<(&Path, &str)>) -> Stranger {
        let mut client = quic_client(dir, certificate, PROTOCOL);
        let mut transport = quinn::TransportConfig::default();
        transport.keep_alive_interval(Some(Duration::from_secs(1)));
        // During the handshake, the packet that closes a connection may be lost. The client then waits for this
        // timeout.
        transport.max_idle_timeout(Some(Duration::from_secs(6).try_into().unwrap()));
        client.transport_config(Arc::new(transport));
        let socket = std::net::UdpSocket::bind(LOOPBACK).unwrap();
        // Enlarge the receive buffer, because the victim may close a hundred connections at the same time. If the
        // buffer overflows, a packet with the reason for closing is lost. The client then gets only a stateless reset,
        // the QUIC packet for "unknown connection", which carries no reason.
        socket2::SockRef::from(&socket).set_recv_buffer_size(RECEIVE_BUFFER_BYTES).unwrap();
        let runtime = quinn::default_runtime().unwrap();
        let mut quic = quinn::Endpoint::new(quinn::EndpointConfig::default(), None, socket, runtime).unwrap();
        quic.set_default_client_config(client);
        Stranger { quic }
    }

    pub async fn connect(&self, to: SocketAddr) -> Result<quinn::Connection, quinn::ConnectionError> {
        soon("the handshake", self.quic.connect(to, "victim").unwrap()).await
    }

    /// Opens a connection, sends `bytes` on its first stream, and ends the stream if `finish` is true. Returns the
    /// reason why the connection was closed.
    pub async fn send_until_closed(&self, to: SocketAddr, bytes: &[u8], finish: bool) -> String {
        let connection = self.connect(to).await.unwrap();
        let (mut send, _recv) = connection.open_bi().await.unwrap();
        // Ignore a write error. If the victim closes the connection, `closed` below returns the reason.
        let _ = send.write_all(bytes).await;
        if finish {
            let _ = send.finish();
        }
        soon("the end of the connection", connection.closed()).await.to_string()
    }

    /// Opens a connection, sends a hello, and waits until the victim accepts it.
    pub async fn connect_with_hello(&self, to: SocketAddr, name: &str, purpose: u8, instance: u64) -> Accepted {
        let connection = self.connect(to).await.unwrap();
        let (mut send, mut recv) = connection.open_bi().await.unwrap();
        send.write_all(&hello(name, 1, purpose, instance)).await.unwrap();
        let mut answer = [0; 16];
        soon("the answer", recv.read_exact(&mut answer)).await.unwrap();
        assert_eq!((&answer[..4], answer[8]), (&b"BCre"[..], 0), "the hello must be accepted");
        let rest = usize::from(u16::from_le_bytes([answer[6], answer[7]])) - 16;
        soon("the rest of the answer", recv.read_exact(&mut vec![0; rest])).await.unwrap();
        Accepted { connection, send, recv }
    }
}

pub struct Accepted {
    pub connection: quinn::Connection,
    pub send: quinn::SendStream,
    pub recv: quinn::RecvStream,
}

pub async fn soon<T>(what: &str, future: impl Future<Output = T>) -> T {
    timeout(DEADLINE, future).await.unwrap_or_else(|_| panic!("timed out waiting for {what} after {DEADLINE:?}"))
}

/// Builds a hello byte by byte.
pub fn hello(name: &str, version: u16, purpose: u8, instance: u64) -> Vec<u8> {
    let bytes = (48 + name.len()).next_multiple_of(16);
    let mut hello = b"BChi".to_vec();
    hello.extend_from_slice(&version.to_le_bytes());
    hello.extend_from_slice(&(bytes as u16).to_le_bytes());
    hello.extend_from_slice(&[purpose, 0x30, name.len() as u8, 0, 0, 0, 7, 0]);
    hello.resize(40, 0);
    hello.extend_from_slice(&instance.to_le_bytes());
    hello.extend_from_slice(name.as_bytes());
    hello.resize(bytes, 0);
    hello
}

/// Builds a frame byte by byte. `kind` is 1 for a cast (a message without an answer), and 2 for a call.
pub fn frame(kind: u8, mailbox: &str, call: u64, body: &[u8]) -> Vec<u8> {
    let mut frame = vec![kind, mailbox.len() as u8, 0, 0, 1, 0, 0, 0];
    frame.extend_from_slice(&call.to_le_bytes());
    frame.extend_from_slice(&(body.len() as u32).to_le_bytes());
    frame.extend_from_slice(&[0; 4]);
    frame.extend_from_slice(mailbox.as_bytes());
    frame.resize(frame.len().next_multiple_of(16), 0);
    frame.extend_from_slice(body);
    frame.resize(frame.len().next_multiple_of(16), 0);
    frame
}

/// Builds a batch whose header contains the given values, whether or not they match `frames`.
pub fn batch_of(messages: u32, compression: u8, wire_bytes: u32, raw_bytes: u32, frames: &[u8]) -> Vec<u8> {
    let mut batch = vec![0x7c, 0xba, 1, compression];
    for number in [messages, wire_bytes, raw_bytes] {
        batch.extend_from_slice(&number.to_le_bytes());
    }
    batch.extend_from_slice(frames);
    batch
}

/// Builds a batch with a correct header.
pub fn batch(frames: &[Vec<u8>]) -> Vec<u8> {
    let bytes = frames.concat();
    batch_of(frames.len() as u32, 0, bytes.len() as u32, bytes.len() as u32, &bytes)
}
