//! The error types of this crate, one for each kind of operation.
//!
//! After a failed operation, a caller must know whether its request may have been handled. After a [`SendError`], the
//! request was certainly not handled. After [`CallError::Lost`], [`CallError::Timeout`] and [`CallError::Unanswered`],
//! the request may have been handled.

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use thiserror::Error;

pub use crate::name::NameError;
use crate::name::{ClusterId, NodeName};

/// The reason why a certificate, a key or a CA could not be created or read.
#[derive(Debug, Error)]
pub enum IdentityError {
    /// The name is not a valid node name.
    #[error(transparent)]
    Name(#[from] NameError),
    /// A file could not be read or written.
    #[error("cannot {action} {path}: {source}")]
    File {
        /// The action that failed, such as "read" or "write".
        action: &'static str,
        /// The file.
        path: PathBuf,
        /// The system's error.
        source: io::Error,
    },
    /// A required file is missing, and this operation cannot create it.
    #[error("{path} is missing: {hint}")]
    Missing {
        /// The file.
        path: PathBuf,
        /// Advice on how to get the file.
        hint: &'static str,
    },
    /// A file does not contain a valid certificate or key.
    #[error("{path} has no valid {what}: {reason}")]
    Content {
        /// The file, the argument of `Identity::from_pem`, or "memory" for an identity that was created in memory.
        path: PathBuf,
        /// The expected content, such as "certificate" or "private key".
        what: &'static str,
        /// The problem with the content.
        reason: String,
    },
    /// A key file is accessible to users other than its owner.
    #[error("other users can access the key {path} (mode {mode:04o}), so it is not used: run chmod 600 {path}")]
    Permissions {
        /// The file.
        path: PathBuf,
        /// The file's permissions.
        mode: u32,
    },
    /// The node's name is reserved, because the node's files would have the same names as the CA's files.
    #[error("a node cannot be named {name}: ca.pem and ca.key are the CA's files; choose another name")]
    Reserved {
        /// The name.
        name: NodeName,
    },
    /// The certificate is for a different node.
    #[error(
        "the certificate in {path} is for {found:?}, not for {expected}: issue one for {expected}. Only a URI names a \
         node, so with openssl, add the extension subjectAltName=URI:node:{expected}. In a chain, put the node's \
         certificate first"
    )]
    OtherName {
        /// The file.
        path: PathBuf,
        /// The names in the certificate.
        found: Vec<String>,
        /// The expected name.
        expected: NodeName,
    },
    /// The certificate was not issued by this CA, or is not valid now.
    #[error(
        "the certificate of {name} is not accepted by the trusted CA (ca.pem): {reason}; issue it again with that CA, \
         with basicConstraints=CA:FALSE and extendedKeyUsage=serverAuth,clientAuth, and append any intermediate CAs"
    )]
    NotIssued {
        /// The node to which the certificate belongs.
        name: NodeName,
        /// The reason why the verification failed.
        reason: String,
    },
    /// There is a CA already, and a CA is never overwritten.
    #[error("{path} exists already: a CA is never overwritten; delete it only if every node gets a new certificate")]
    Exists {
        /// The file.
        path: PathBuf,
    },
    /// A certificate or a key could not be created.
    #[error("cannot create a certificate: {reason}")]
    Issue {
        /// The error from the library that creates certificates.
        reason: String,
    },
}

/// The reason why an endpoint could not start.
#[derive(Debug, Error)]
pub enum BindError {
    /// The port is in use.
    #[error("{address} is in use: stop the process that uses it, or choose another port")]
    AddressInUse {
        /// The address.
        address: SocketAddr,
    },
    /// The socket could not be opened.
    #[error("cannot listen on {address}: {source}")]
    Socket {
        /// The address.
        address: SocketAddr,
        /// The system's error.
        source: io::Error,
    },
    /// The identity cannot be used for TLS.
    #[error("the identity cannot be used: {reason}")]
    Tls {
        /// The error from the TLS library.
        reason: String,
    },
    /// The caller is not in a tokio runtime.
    #[error("there is no tokio runtime here: create the endpoint inside one")]
    NoRuntime,
}

/// A setting is out of its range.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error("{setting} = {given}: allowed is {allowed}")]
pub struct ConfigError {
    /// The setting.
    pub setting: &'static str,
    /// The rejected value.
    pub given: String,
    /// The allowed values.
    pub allowed: String,
}

/// The reason why a connection was refused. Both nodes show the same error text. So the texts avoid the words "this
/// node", which would be ambiguous.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[non_exhaustive]
pub enum Refusal {
    /// The two nodes have different protocol versions.
    #[error("the protocol versions {given} and {spoken} do not match: install the same release on both nodes")]
    OtherVersion {
        /// The version of the node that was refused.
        given: u16,
        /// The version of the node that refused it.
        spoken: u16,
    },
    /// A node runs a release from before forms 5.
    #[error("{name} runs a release that is too old to connect: stop all nodes, and start them with the same release")]
    OlderRelease {
        /// The name of that node.
        name: NodeName,
    },
    /// The two nodes belong to different clusters.
    #[error(
        "the node that dialled belongs to cluster {given}, the one that was dialled to {own}: \
         check the addresses, or wipe the node that is wrong"
    )]
    OtherCluster {
        /// The cluster of the node that dialled.
        given: ClusterId,
        /// The cluster of the node that was dialled.
        own: ClusterId,
    },
    /// A node claims a name that is not in its certificate.
    #[error("a node claims the name {claimed}, but its certificate is for {certified:?}: issue one for {claimed}")]
    WrongName {
        /// The name that the node gave in the *hello*. The hello is the exchange in which both sides identify
        /// themselves.
        claimed: String,
        /// The names in the certificate.
        certified: Vec<String>,
    },
    /// The name in a certificate is one of those given to [`Identity::refusing`](crate::Identity::refusing).
    #[error(
        "{name} is listed as a client, so its certificate cannot connect to nodes: issue a node's certificate with \
         another name"
    )]
    ListedClient {
        /// The name.
        name: NodeName,
    },
    /// Both nodes have the same name.
    #[error("the node that dialled and the one that was dialled are both called {name}: every node needs its own name")]
    OwnName {
        /// The name.
        name: NodeName,
    },
    /// The two nodes are connected already.
    #[error("the two nodes are already connected, and keep their existing connection")]
    Duplicate,
    /// The node has too many connections or peers.
    #[error("the node has too many connections or peers: try again later")]
    Busy,
    /// The node is shutting down.
    #[error("the node is shutting down")]
    ShuttingDown,
    /// The connection does not begin with a valid *hello*, the message in which the dialling node identifies itself.
    #[error("the hello is not valid: {0}")]
    Malformed(String),
    /// Any other reason that the peer has sent, including reasons that this version does not know. Only the reason's
    /// code and text are available.
    #[error("refused (code {code}): {reason}")]
    Other {
        /// The number of the reason, as received.
        code: u8,
        /// The text of the reason, as received.
        reason: String,
    },
}

/// The reason why a connection to an address failed.
#[derive(Debug, Clone, Error)]
pub enum ConnectError {
    /// The address does not answer.
    #[error(
        "{address} does not answer within {after:?}: check that the node is running, and that the address is right"
    )]
    Timeout {
        /// The address that was dialled.
        address: SocketAddr,
        /// The timeout.
        after: Duration,
    },
    /// One side has rejected the other's certificate.
    #[error(
        "{address}: a certificate was rejected ({reason}): both sides need a valid certificate from the same CA; \
         compare their ca.pem files, and their clocks. Each certificate needs subjectAltName=URI:node:NAME, and must \
         allow both serverAuth and clientAuth"
    )]
    Certificate {
        /// The address that was dialled.
        address: SocketAddr,
        /// The error from the TLS library.
        reason: String,
    },
    /// The TLS or QUIC handshake failed for another reason, for example because another kind of server is at the
    /// address.
    #[error("{address}: {reason}")]
    Handshake {
        /// The address that was dialled.
        address: SocketAddr,
        /// The reason why the handshake failed.
        reason: String,
    },
    /// The node at the address is not the expected one.
    #[error("{address} belongs to {found:?}, not to {expected}: correct the address of {expected}")]
    WrongName {
        /// The address that was dialled.
        address: SocketAddr,
        /// The names in its certificate.
        found: Vec<String>,
        /// The node that was expected.
        expected: NodeName,
    },
    /// The node refused the connection.
    #[error("{address} refused the connection: {refusal}")]
    Refused {
        /// The address that was dialled.
        address: SocketAddr,
        /// The reason.
        refusal: Refusal,
    },
    /// The node's answer to the *hello* is not valid. The hello is the first message on a connection.
    #[error("{address} sent an invalid answer to the hello: {reason}")]
    Malformed {
        /// The address that was dialled.
        address: SocketAddr,
        /// The problem with the answer.
        reason: String,
    },
    /// This endpoint is shut down.
    #[error("this endpoint is shut down")]
    ShutDown,
}

/// The reason why bytes from a peer are not a valid batch or frame. A *frame* is one message with its header, and a
/// *batch* is a sequence of frames. After such an error, this node closes the connection, and sends the error's text to
/// the peer as the reason.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub(crate) enum FrameError {
    /// The bytes do not begin with the magic number of a batch.
    #[error("a batch begins with {given:#06x} instead of {expected:#06x}")]
    Magic {
        /// The first two bytes.
        given: u16,
        /// The magic number with which every batch begins.
        expected: u16,
    },
    /// The batch has an unsupported format version.
    #[error("batch version {given} is not supported, only version {known} is")]
    Version {
        /// The version of the batch.
        given: u8,
        /// The supported version.
        known: u8,
    },
    /// This node does not support the compression of the batch.
    #[error("compression {given} is not supported")]
    Compression {
        /// The code of the compression algorithm.
        given: u8,
    },
    /// A length is above its limit.
    #[error("{what} of {given} bytes: at most {max} are allowed")]
    Length {
        /// The item that is too long.
        what: &'static str,
        /// The length in the header.
        given: u64,
        /// The limit.
        max: u64,
    },
    /// The content of a compressed batch does not match its header.
    #[error("a compressed batch cannot be unpacked: {0}")]
    Compressed(&'static str),
    /// The lengths and counts in a batch contradict each other.
    #[error("malformed batch: {0}")]
    Shape(&'static str),
    /// The kind of a frame is not known.
    #[error("frame kind {0} is not known")]
    Kind(u8),
    /// The name of a mailbox is not valid.
    #[error("a mailbox's name is not valid")]
    MailboxName,
}

/// A value could not be encoded.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error("the message cannot be encoded: {reason}")]
pub struct EncodeError {
    /// The error from rkyv, or the difference between the sender's type and the receiver's.
    pub reason: String,
}

/// The bytes are not a value of the expected type.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum DecodeError {
    /// The message's type number is not the expected one.
    #[error("message type {given} was received where {expected} was expected")]
    OtherType {
        /// The number that was received.
        given: u32,
        /// The expected number.
        expected: u32,
    },
    /// The bytes failed validation, or their sender has another type.
    #[error("the bytes are not a valid {what}: {reason}")]
    Invalid {
        /// The expected type.
        what: &'static str,
        /// The error from rkyv, or the difference between the sender's type and the receiver's.
        reason: String,
    },
}

/// The reason why a message was not sent. The message has certainly not arrived.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum SendError {
    /// The node is not a peer.
    #[error("{peer} is not a known peer: set its address with set_peer")]
    UnknownPeer {
        /// The node.
        peer: NodeName,
    },
    /// There is no connection at the moment.
    #[error("{peer} is not connected{}", last_error.as_ref().map(|e| format!(" ({e})")).unwrap_or_default())]
    NotConnected {
        /// The node.
        peer: NodeName,
        /// The reason why the last attempt to connect failed, if any attempt has failed.
        last_error: Option<String>,
    },
    /// The send queue for this peer is full.
    #[error(
        "{max_queued_bytes} bytes are already queued for {peer}: send more slowly, or use send() or \
         reply_waiting(), which wait for room"
    )]
    Full {
        /// The node.
        peer: NodeName,
        /// The limit.
        max_queued_bytes: usize,
    },
    /// Too many calls are waiting for answers from this peer.
    #[error("{max_calls} calls to {peer} are pending already: wait for answers first")]
    TooManyCalls {
        /// The node.
        peer: NodeName,
        /// The limit.
        max_calls: usize,
    },
    /// The message is above the size limit.
    #[error("the message has {given_bytes} bytes, and at most {max_bytes} are allowed: use a bulk transfer")]
    TooLarge {
        /// The size in bytes.
        given_bytes: usize,
        /// The limit.
        max_bytes: usize,
    },
    /// The value could not be encoded, or the receiver of a call has another version of its type, and refused it.
    #[error(transparent)]
    Encode(#[from] EncodeError),
    /// The receiver has no such mailbox.
    #[error("{node} has no mailbox {mailbox}")]
    UnknownMailbox {
        /// The receiver.
        node: NodeName,
        /// The mailbox.
        mailbox: String,
    },
    /// The receiver's mailbox is full.
    #[error("the mailbox {mailbox} of {node} is full")]
    MailboxFull {
        /// The receiver.
        node: NodeName,
        /// The mailbox.
        mailbox: String,
    },
    /// The receiver does not accept messages of this type, or cannot decode them.
    #[error("the mailbox {mailbox} of {node} cannot decode the message: check that both sides use the same type")]
    NotUnderstood {
        /// The receiver.
        node: NodeName,
        /// The mailbox.
        mailbox: String,
    },
    /// This endpoint is shut down.
    #[error("this endpoint is shut down")]
    ShutDown,
}

/// The reason why a *call*, a request that waits for an answer, has failed.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum CallError {
    /// The request did not reach a handler, so it was certainly not handled.
    #[error("not sent: {0}")]
    NotSent(SendError),
    /// There was no answer in time. The request may have been handled, or may still be handled.
    #[error("{peer} did not answer within {after:?}; the request may have been handled")]
    Timeout {
        /// The node.
        peer: NodeName,
        /// The timeout.
        after: Duration,
    },
    /// The connection was lost before the answer arrived. The request may have been handled.
    #[error("the connection to {peer} was lost; the request may have been handled")]
    Lost {
        /// The node.
        peer: NodeName,
    },
    /// The receiver dropped the request without answering it. The request may have been handled.
    #[error("{peer} dropped the request without an answer; the request may have been handled")]
    Unanswered {
        /// The node.
        peer: NodeName,
    },
    /// The answer is not of the expected type. The request was handled.
    #[error("the answer cannot be decoded: {0}")]
    Decode(DecodeError),
}

versioned_types::from_causes!(CallError: NotSent(SendError), Decode(DecodeError));

impl CallError {
    /// Whether the request may have been handled.
    pub fn is_unknown(&self) -> bool {
        !matches!(self, CallError::NotSent(_))
    }
}

/// The reason why a [`MessageStream`](crate::MessageStream) could not be opened, or could not send.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[non_exhaustive]
pub enum StreamError {
    /// The stream was not opened, or this one message was not sent.
    #[error(transparent)]
    NotSent(#[from] SendError),
    /// The node did not confirm the new stream in time.
    #[error("{peer} did not open the stream within {after:?}: try again")]
    Timeout {
        /// The node.
        peer: NodeName,
        /// The timeout.
        after: Duration,
    },
    /// The stream has ended, because its mailbox was closed.
    #[error(
        "the mailbox {mailbox} of {node} was closed, and the messages since the last flush may be lost: \
         open a new stream"
    )]
    Closed {
        /// The receiver.
        node: NodeName,
        /// The mailbox.
        mailbox: String,
    },
    /// The stream has ended, because its receiver could not decode a message from this node.
    #[error(
        "the mailbox {mailbox} of {node} could not decode a message, and has dropped it and all later ones: see the \
         reason in the log of {node}, give both programs matching types, and open a new stream"
    )]
    Undecodable {
        /// The receiver.
        node: NodeName,
        /// The mailbox.
        mailbox: String,
    },
    /// The stream has ended together with its connection.
    #[error("the connection to {peer} has ended, and the messages since the last flush may be lost: open a new stream")]
    Lost {
        /// The node.
        peer: NodeName,
    },
}

/// The endpoint is shut down, so the watched value does not change any more.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
#[error("the watch has ended, because its endpoint is shut down")]
pub struct WatchEnded;

/// The reason why a mailbox or a bulk listener could not be created.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum MailboxError {
    /// The name is not valid.
    #[error(transparent)]
    Name(#[from] NameError),
    /// The name is in use. Mailboxes and bulk listeners have separate namespaces, so a mailbox conflicts only with
    /// another mailbox, and a listener only with another listener.
    #[error("the name {name} is in use: drop the existing mailbox or bulk listener first")]
    Exists {
        /// The name.
        name: String,
    },
    /// The capacity is zero or too large.
    #[error("the capacity must be 1 to {max}, not {given}")]
    Capacity {
        /// The rejected capacity.
        given: usize,
        /// The maximum capacity.
        max: usize,
    },
    /// This endpoint is shut down.
    #[error("this endpoint is shut down")]
    ShutDown,
}

/// The reason why a bulk transfer failed.
#[derive(Debug, Clone, Error)]
pub enum BulkError {
    /// The node is not a peer, or it has no address.
    #[error("{peer} is not a known peer: set its address with set_peer")]
    UnknownPeer {
        /// The node.
        peer: NodeName,
    },
    /// The connection to the peer could not be established.
    #[error(transparent)]
    Connect(#[from] ConnectError),
    /// The header is above its size limit.
    #[error("the header has {given_bytes} bytes, and at most {max_bytes} are allowed")]
    HeaderTooLarge {
        /// The size in bytes.
        given_bytes: usize,
        /// The limit.
        max_bytes: usize,
    },
    /// There is no listener for bulk transfers at this mailbox.
    #[error("the mailbox {mailbox} has no listener for bulk transfers")]
    UnknownMailbox {
        /// The mailbox.
        mailbox: String,
    },
    /// Too many transfers are waiting for the receiver's listener to accept them.
    #[error("too many bulk transfers are waiting at {mailbox}: try again later")]
    Busy {
        /// The mailbox.
        mailbox: String,
    },
    /// One of the two sides cancelled the transfer.
    #[error("the transfer was cancelled")]
    Aborted,
    /// The connection was lost.
    #[error("the connection was lost: {reason}")]
    Lost {
        /// The reason why the connection ended.
        reason: String,
    },
    /// The transfer could not begin in time. Either too many transfers to the receiving node were already running, or
    /// the connection was slow.
    #[error("the transfer could not begin within {after:?}: wait until other transfers to this node have ended")]
    Timeout {
        /// The timeout.
        after: Duration,
    },
    /// One of the two sides violated the protocol, for example with a reply that is too large.
    #[error("the transfer is not valid: {reason}")]
    Malformed {
        /// The violation.
        reason: String,
    },
    /// This endpoint is shut down.
    #[error("this endpoint is shut down")]
    ShutDown,
}
