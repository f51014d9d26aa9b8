//! Bulk transfers: streams of any number of bytes, for content that is too large for a message.
//!
//! ```
//! # use batched_comm::{Address, Endpoint, Identity};
//! # fn main() -> Result<(), Box<dyn std::error::Error>> {
//! # tokio::runtime::Runtime::new()?.block_on(async {
//! # let ca = Identity::in_memory_ca()?;
//! # let n1 = Endpoint::bind("127.0.0.1:0".parse()?, ca.issue("n1")?).await?;
//! # let n2 = Endpoint::bind("127.0.0.1:0".parse()?, ca.issue("n2")?).await?;
//! # n1.set_peer(n2.name(), vec![n2.local_address()]);
//! let mut listener = n2.bulk_listener("files", 10)?;
//! tokio::spawn(async move {
//!     while let Some(mut transfer) = listener.accept().await {
//!         let mut received = 0;
//!         // `None` marks the end. A transfer that was cancelled or lost ends with an error.
//!         while let Ok(Some(chunk)) = transfer.read_chunk().await {
//!             received += chunk.len();
//!         }
//!         let _ = transfer.reply(format!("{received} bytes").as_bytes()).await;
//!     }
//! });
//!
//! let mut transfer = n1.open_bulk(&Address::new(n2.name(), "files")?, b"a.txt").await?;
//! transfer.write("hello".into()).await?;
//! assert_eq!(transfer.finish().await?, "5 bytes");
//! # Ok(())
//! # })
//! # }
//! ```
//!
//! # Wire format
//!
//! **Other versions read this format, so it must not change.** Transfers have their own connection, which is opened on
//! demand. If they shared the connection that carries messages, they would slow down calls (requests that wait for an
//! answer): the median latency of a call would rise from microseconds to tens of milliseconds. Each transfer is one
//! bidirectional QUIC stream:
//!
//! ```text
//! request: version u8 | mailbox_bytes u8 | 0 u16 | header_bytes u32, mailbox, header, the bytes, FIN
//! reply:   status u8 | 0 u8 x3 | reply_bytes u32, reply, FIN
//! ```
//!
//! A transfer is complete only when FIN, the normal end of a stream, arrives. The stream of a cancelled transfer is
//! *reset* in both directions instead, so the receiver never mistakes a partial transfer for a complete one.

mod connections;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use checked_locks::Mutex;
use futures_util::FutureExt;
use quinn::{RecvStream, SendStream, VarInt, WriteError};
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::config::MAX_MESSAGE_BYTES;
use crate::error::{BulkError, MailboxError};
use crate::link::describe;
use crate::name::{MailboxName, NodeName};
use connections::TransferGuard;

pub(crate) use connections::BulkLink;

/// The maximum size of a transfer's header.
pub const MAX_BULK_HEADER_BYTES: usize = 64 * 1024;

/// The maximum capacity of a `BulkListener`. A listener's capacity is the number of incoming transfers that can wait to
/// be accepted.
pub const MAX_BULK_BACKLOG: usize = 1024;

const VERSION: u8 = 1;
const FIXED_BYTES: usize = 8;
/// The maximum size of a chunk that [`BulkReceiver::read_chunk`] reads from the network.
const MAX_CHUNK_BYTES: usize = 256 * 1024;
/// The maximum number of chunks in flight when a node sends a transfer to itself.
const LOCAL_CHUNKS: usize = 8;
/// The timeout for receiving the header of a transfer.
const HEADER_TIMEOUT: Duration = Duration::from_secs(5);
/// The error code of a cancelled stream.
const ABORTED: VarInt = VarInt::from_u32(1);

/// The status with which the receiver ends a transfer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
enum TransferStatus {
    Done = 0,
    UnknownMailbox = 1,
    Busy = 2,
    Malformed = 3,
}

/// The sending end of a transfer. Dropping it before `finish` cancels the transfer: the bytes in flight are discarded,
/// and the receiver gets an error immediately.
#[derive(Debug)]
pub struct BulkSender {
    transport: SenderTransport,
    mailbox: MailboxName,
    /// True during a write. If the write is cancelled or fails, it is unknown how much of the chunk was sent. The flag
    /// then stays true, so that the transfer cannot continue.
    writing: bool,
    /// The receiver's reply, if it arrived before the end of the transfer.
    early_reply: Option<Bytes>,
    sent_bytes: u64,
}

#[derive(Debug)]
enum SenderTransport {
    Remote { send: SendStream, recv: RecvStream, _guard: TransferGuard },
    Local { chunks: Option<mpsc::Sender<LocalChunk>>, reply: oneshot::Receiver<Bytes> },
}

/// An item in the channel of a transfer from a node to itself. If the channel closes without `End`, the transfer was
/// cancelled.
#[derive(Debug)]
enum LocalChunk {
    Bytes(Bytes),
    End,
}

impl BulkSender {
    fn new(transport: SenderTransport, mailbox: MailboxName) -> BulkSender {
        BulkSender { transport, mailbox, writing: false, early_reply: None, sent_bytes: 0 }
    }

    /// The number of bytes written so far, excluding the header. The last few megabytes may still be in flight. If the
    /// receiver reads to the end before it replies, all bytes have arrived when `finish` returns that reply.
    pub fn sent_bytes(&self) -> u64 {
        self.sent_bytes
    }

    /// Sends `chunk`. Waits if the receiver cannot keep up. Chunk boundaries are not preserved. If the receiver has
    /// already replied, further chunks are ignored, and `finish` returns the reply. Dropping the future before it is
    /// ready cancels the transfer.
    ///
    /// # Errors
    /// If the receiver refused or cancelled the transfer, if the connection is lost, or if an earlier write was
    /// cancelled.
    pub fn write(&mut self, chunk: Bytes) -> impl Future<Output = Result<(), BulkError>> + Send {
        async move {
            if self.early_reply.is_some() {
                return Ok(());
            }
            if std::mem::replace(&mut self.writing, true) {
                self.abort();
                return Err(BulkError::Aborted);
            }
            let chunk_bytes = chunk.len() as u64;
            self.early_reply = self.transport.write(chunk, &self.mailbox).await?;
            self.writing = false;
            if self.early_reply.is_none() {
                self.sent_bytes += chunk_bytes;
            }
            Ok(())
        }
        .boxed()
    }

    /// Ends the transfer, and waits for the receiver's reply.
    ///
    /// # Errors
    /// If the receiver refused or cancelled the transfer, if the connection is lost, or if a write was cancelled.
    /// Despite the error, the whole transfer may have arrived.
    pub fn finish(mut self) -> impl Future<Output = Result<Bytes, BulkError>> + Send {
        async move {
            if let Some(reply) = self.early_reply.take() {
                return Ok(reply);
            }
            if self.writing {
                self.abort();
                return Err(BulkError::Aborted);
            }
            match &mut self.transport {
                SenderTransport::Remote { send, recv, .. } => {
                    // Ignore an error here. It means that the receiver has stopped reading, and its reply gives the
                    // reason.
                    let _ = send.finish();
                    read_reply(recv, &self.mailbox).await
                }
                SenderTransport::Local { chunks, reply } => {
                    if let Some(chunks) = chunks {
                        // An error here means that the receiver was dropped. Ignore the error, because `reply` shows
                        // whether the receiver replied before it was dropped.
                        let _ = chunks.send(LocalChunk::End).await;
                    }
                    reply.await.map_err(|_| BulkError::Aborted)
                }
            }
        }
        .boxed()
    }

    /// Cancels the transfer. The stream is reset instead of finished, so that the receiver does not mistake the partial
    /// transfer for a complete one.
    fn abort(&mut self) {
        match &mut self.transport {
            SenderTransport::Remote { send, recv, .. } => {
                // These calls fail if the stream has already ended or was reset, which is harmless.
                let _ = send.reset(ABORTED);
                let _ = recv.stop(ABORTED);
            }
            SenderTransport::Local { chunks, .. } => *chunks = None,
        }
    }
}

impl SenderTransport {
    /// Sends a chunk. Returns the receiver's reply if it has replied before the end of the transfer.
    async fn write(&mut self, chunk: Bytes, mailbox: &MailboxName) -> Result<Option<Bytes>, BulkError> {
        match self {
            SenderTransport::Remote { send, recv, .. } => match send.write_chunk(chunk).await {
                Ok(()) => Ok(None),
                // A receiver that stops reading may have sent a reply first.
                Err(WriteError::Stopped(_)) => read_reply(recv, mailbox).await.map(Some),
                Err(error) => Err(write_error(error)),
            },
            SenderTransport::Local { chunks: Some(chunks), reply } => match chunks.send(LocalChunk::Bytes(chunk)).await
            {
                Ok(()) => Ok(None),
                Err(_) => reply.await.map(Some).map_err(|_| BulkError::Aborted),
            },
            SenderTransport::Local { chunks: None, .. } => Err(BulkError::Aborted),
        }
    }
}

impl Drop for BulkSender {
    fn drop(&mut self) {
        // Reset the stream explicitly. Otherwise, quinn would finish the dropped stream normally, and the receiver
        // would mistake a partial transfer for a complete one. After `finish` has returned the reply, the reset has no
        // effect.
        self.abort();
    }
}

/// The receiving end of a transfer. Dropping it without calling `reply` cancels the transfer, and the sender gets an
/// error immediately.
#[derive(Debug)]
pub struct BulkReceiver {
    /// The sending node.
    pub from: NodeName,
    /// The sender's description of the transfer.
    pub header: Bytes,
    transport: ReceiverTransport,
    ended: bool,
    /// The error with which the transfer has failed. quinn returns an error only once, and reports a normal end of the
    /// stream on later reads. So the error is stored, and `read_chunk` returns it again.
    failed: Option<BulkError>,
    received_bytes: u64,
}

#[derive(Debug)]
enum ReceiverTransport {
    Remote { send: SendStream, recv: RecvStream, replied: bool },
    Local { chunks: mpsc::Receiver<LocalChunk>, reply: Option<oneshot::Sender<Bytes>> },
}

impl BulkReceiver {
    fn new(from: NodeName, header: Bytes, transport: ReceiverTransport) -> BulkReceiver {
        BulkReceiver { from, header, transport, ended: false, failed: None, received_bytes: 0 }
    }

    /// The number of bytes that were read so far.
    pub fn received_bytes(&self) -> u64 {
        self.received_bytes
    }

    /// Waits for the next chunk. Returns `None` at the end of the transfer. The bytes arrive in order, in chunks of any
    /// size.
    ///
    /// # Errors
    /// If the sender cancelled the transfer, or if the connection is lost. In both cases, the received data is
    /// incomplete.
    pub fn read_chunk(&mut self) -> impl Future<Output = Result<Option<Bytes>, BulkError>> + Send {
        async move {
            if let Some(error) = &self.failed {
                return Err(error.clone());
            }
            if self.ended {
                return Ok(None);
            }
            let read = match &mut self.transport {
                ReceiverTransport::Remote { recv, .. } => {
                    let read = recv.read_chunk(MAX_CHUNK_BYTES, true).await;
                    read.map(|chunk| chunk.map(|chunk| chunk.bytes)).map_err(read_error)
                }
                ReceiverTransport::Local { chunks, .. } => match chunks.recv().await {
                    Some(LocalChunk::Bytes(bytes)) => Ok(Some(bytes)),
                    Some(LocalChunk::End) => Ok(None),
                    None => Err(BulkError::Aborted),
                },
            };
            match &read {
                Ok(Some(chunk)) => self.received_bytes += chunk.len() as u64,
                Ok(None) => self.ended = true,
                Err(error) => self.failed = Some(error.clone()),
            }
            read
        }
        .boxed()
    }

    /// Replies to the sender, which ends the transfer. Bytes that were not read are discarded.
    ///
    /// # Errors
    /// If the sender or the connection no longer exists, or if a reply to another node is larger than 8 MiB.
    pub fn reply(mut self, reply: &[u8]) -> impl Future<Output = Result<(), BulkError>> + Send {
        async move {
            let ended = self.ended;
            match &mut self.transport {
                ReceiverTransport::Remote { send, recv, replied } => {
                    *replied = true;
                    if !ended {
                        let _ = recv.stop(ABORTED);
                    }
                    write_reply(send, TransferStatus::Done, reply).await
                }
                ReceiverTransport::Local { reply: sender, .. } => {
                    let sender = sender.take().ok_or(BulkError::Aborted)?;
                    sender.send(Bytes::copy_from_slice(reply)).map_err(|_| BulkError::Aborted)
                }
            }
        }
        .boxed()
    }
}

impl Drop for BulkReceiver {
    fn drop(&mut self) {
        if let ReceiverTransport::Remote { send, recv, replied: false } = &mut self.transport {
            let _ = send.reset(ABORTED);
            let _ = recv.stop(ABORTED);
        }
    }
}

/// Accepts the transfers that are sent to one mailbox name. Dropping the listener releases the name.
#[derive(Debug)]
pub struct BulkListener {
    name: MailboxName,
    incoming: mpsc::Receiver<BulkReceiver>,
    registry: Arc<BulkRegistry>,
}

impl BulkListener {
    /// Waits for the next transfer. Returns `None` once the endpoint is shut down.
    pub fn accept(&mut self) -> impl Future<Output = Option<BulkReceiver>> + Send {
        async move { self.incoming.recv().await }.boxed()
    }
}

impl Drop for BulkListener {
    fn drop(&mut self) {
        self.incoming.close();
        let mut listeners = self.registry.listeners.lock();
        if listeners.by_name.get(&self.name).is_some_and(mpsc::Sender::is_closed) {
            listeners.by_name.remove(&self.name);
        }
    }
}

/// The listeners of an endpoint.
#[derive(Debug, Default)]
pub(crate) struct BulkRegistry {
    listeners: Mutex<Listeners>,
}

// Programs may rely on this type being unwind safe. The traits must be implemented by hand, because `parking_lot`'s
// `Mutex`, unlike `std`'s, does not implement them.
impl std::panic::UnwindSafe for BulkRegistry {}
impl std::panic::RefUnwindSafe for BulkRegistry {}

#[derive(Debug, Default)]
struct Listeners {
    by_name: HashMap<MailboxName, mpsc::Sender<BulkReceiver>>,
    /// The endpoint is shut down, so new listeners are refused.
    closed: bool,
}

impl BulkRegistry {
    pub(crate) fn register(self: &Arc<Self>, name: &str, capacity: usize) -> Result<BulkListener, MailboxError> {
        let name: MailboxName = name.parse()?;
        if capacity == 0 || capacity > MAX_BULK_BACKLOG {
            return Err(MailboxError::Capacity { given: capacity, max: MAX_BULK_BACKLOG });
        }
        let mut listeners = self.listeners.lock();
        if listeners.closed {
            return Err(MailboxError::ShutDown);
        }
        if listeners.by_name.contains_key(&name) {
            return Err(MailboxError::Exists { name: name.to_string() });
        }
        let (sender, incoming) = mpsc::channel(capacity);
        listeners.by_name.insert(name.clone(), sender);
        Ok(BulkListener { name, incoming, registry: self.clone() })
    }

    /// Closes all listeners and refuses new ones.
    pub(crate) fn close(&self) {
        *self.listeners.lock() = Listeners { by_name: HashMap::new(), closed: true };
    }

    /// Opens a transfer to a listener of this endpoint.
    pub(crate) fn open_local(
        &self,
        own: &NodeName,
        mailbox: &MailboxName,
        header: &[u8],
    ) -> Result<BulkSender, BulkError> {
        check_header(header)?;
        let (chunks, incoming) = mpsc::channel(LOCAL_CHUNKS);
        let (reply_sender, reply) = oneshot::channel();
        let transport = ReceiverTransport::Local { chunks: incoming, reply: Some(reply_sender) };
        let header = Bytes::copy_from_slice(header);
        let receiver = BulkReceiver::new(own.clone(), header, transport);
        match self.deliver(mailbox, receiver) {
            Ok(()) => {
                let transport = SenderTransport::Local { chunks: Some(chunks), reply };
                Ok(BulkSender::new(transport, mailbox.clone()))
            }
            Err((_, status)) => Err(refused(status, mailbox)),
        }
    }

    fn deliver(
        &self,
        mailbox: &MailboxName,
        receiver: BulkReceiver,
    ) -> Result<(), (Box<BulkReceiver>, TransferStatus)> {
        let listeners = self.listeners.lock();
        let Some(listener) = listeners.by_name.get(mailbox) else {
            return Err((Box::new(receiver), TransferStatus::UnknownMailbox));
        };
        listener.try_send(receiver).map_err(|error| match error {
            mpsc::error::TrySendError::Full(receiver) => (Box::new(receiver), TransferStatus::Busy),
            mpsc::error::TrySendError::Closed(receiver) => (Box::new(receiver), TransferStatus::UnknownMailbox),
        })
    }
}

/// Serves incoming transfers on one connection until the connection ends.
pub(crate) async fn serve(connection: quinn::Connection, from: NodeName, registry: Arc<BulkRegistry>) {
    let mut transfers = JoinSet::new();
    // QUIC's limit on streams also limits the number of running transfers.
    while let Ok((send, recv)) = connection.accept_bi().await {
        while transfers.try_join_next().is_some() {}
        transfers.spawn(receive(send, recv, from.clone(), registry.clone()));
    }
}

async fn receive(mut send: SendStream, mut recv: RecvStream, from: NodeName, registry: Arc<BulkRegistry>) {
    let (mailbox, header) = match timeout(HEADER_TIMEOUT, read_header(&mut recv)).await {
        Ok(Ok(read)) => read,
        Ok(Err(BulkError::Malformed { reason })) => {
            tracing::warn!(peer = %from, reason, "bulk transfer refused");
            let _ = recv.stop(ABORTED);
            let _ = write_reply(&mut send, TransferStatus::Malformed, reason.as_bytes()).await;
            return;
        }
        Ok(Err(_)) | Err(_) => {
            let _ = send.reset(ABORTED);
            let _ = recv.stop(ABORTED);
            return;
        }
    };
    let transport = ReceiverTransport::Remote { send, recv, replied: false };
    let receiver = BulkReceiver::new(from, header, transport);
    if let Err((mut receiver, status)) = registry.deliver(&mailbox, receiver)
        && let ReceiverTransport::Remote { send, recv, replied } = &mut receiver.transport
    {
        *replied = true;
        // Write the reply before calling `recv.stop`, because the sender tries to read the reply as soon as it sees
        // that the stream was stopped.
        let _ = write_reply(send, status, b"").await;
        let _ = recv.stop(ABORTED);
    }
}

fn check_header(header: &[u8]) -> Result<(), BulkError> {
    if header.len() <= MAX_BULK_HEADER_BYTES {
        return Ok(());
    }
    Err(BulkError::HeaderTooLarge { given_bytes: header.len(), max_bytes: MAX_BULK_HEADER_BYTES })
}

async fn read_header(recv: &mut RecvStream) -> Result<(MailboxName, Bytes), BulkError> {
    let malformed = |reason: String| BulkError::Malformed { reason };
    let mut fixed = [0; FIXED_BYTES];
    recv.read_exact(&mut fixed).await.map_err(read_exact_error)?;
    if fixed[0] != VERSION {
        return Err(malformed(format!("version {} is not supported, only version {VERSION} is", fixed[0])));
    }
    let header_bytes = u32::from_le_bytes([fixed[4], fixed[5], fixed[6], fixed[7]]) as usize;
    if header_bytes > MAX_BULK_HEADER_BYTES {
        return Err(malformed(format!(
            "the header has {header_bytes} bytes, and at most {MAX_BULK_HEADER_BYTES} are allowed"
        )));
    }
    let mut name = vec![0; usize::from(fixed[1])];
    recv.read_exact(&mut name).await.map_err(read_exact_error)?;
    let name = std::str::from_utf8(&name).ok().and_then(|name| name.parse().ok());
    let name = name.ok_or_else(|| malformed("the mailbox's name is not valid".into()))?;
    let mut header = vec![0; header_bytes];
    recv.read_exact(&mut header).await.map_err(read_exact_error)?;
    Ok((name, header.into()))
}

async fn write_reply(send: &mut SendStream, status: TransferStatus, reply: &[u8]) -> Result<(), BulkError> {
    if reply.len() > MAX_MESSAGE_BYTES {
        let _ = send.reset(ABORTED);
        let reason = format!("the reply has {} bytes, and at most {MAX_MESSAGE_BYTES} are allowed", reply.len());
        return Err(BulkError::Malformed { reason });
    }
    let mut fixed = [status as u8, 0, 0, 0, 0, 0, 0, 0];
    fixed[4..].copy_from_slice(&(reply.len() as u32).to_le_bytes());
    send.write_all(&fixed).await.map_err(write_error)?;
    send.write_all(reply).await.map_err(write_error)?;
    send.finish().map_err(|_| BulkError::Aborted)
}

async fn read_reply(recv: &mut RecvStream, mailbox: &MailboxName) -> Result<Bytes, BulkError> {
    let mut fixed = [0; FIXED_BYTES];
    recv.read_exact(&mut fixed).await.map_err(read_exact_error)?;
    let reply_bytes = u32::from_le_bytes([fixed[4], fixed[5], fixed[6], fixed[7]]) as usize;
    if reply_bytes > MAX_MESSAGE_BYTES {
        return Err(BulkError::Malformed { reason: format!("the reply is too large: {reply_bytes} bytes") });
    }
    let reply = recv.read_to_end(reply_bytes).await.map_err(|error| match error {
        quinn::ReadToEndError::Read(error) => read_error(error),
        quinn::ReadToEndError::TooLong => {
            BulkError::Malformed { reason: "the reply is longer than its header says".into() }
        }
    })?;
    match fixed[0] {
        0 if reply.len() == reply_bytes => Ok(reply.into()),
        0 => Err(BulkError::Malformed { reason: "the reply is shorter than its header says".into() }),
        1 => Err(refused(TransferStatus::UnknownMailbox, mailbox)),
        2 => Err(refused(TransferStatus::Busy, mailbox)),
        _ => Err(BulkError::Malformed { reason: String::from_utf8_lossy(&reply).into_owned() }),
    }
}

fn refused(status: TransferStatus, mailbox: &MailboxName) -> BulkError {
    let mailbox = mailbox.to_string();
    match status {
        TransferStatus::UnknownMailbox => BulkError::UnknownMailbox { mailbox },
        TransferStatus::Busy => BulkError::Busy { mailbox },
        TransferStatus::Done | TransferStatus::Malformed => BulkError::Aborted,
    }
}

fn write_error(error: WriteError) -> BulkError {
    match error {
        WriteError::ConnectionLost(error) => BulkError::Lost { reason: describe(&error) },
        _ => BulkError::Aborted,
    }
}

fn read_error(error: quinn::ReadError) -> BulkError {
    match error {
        quinn::ReadError::ConnectionLost(error) => BulkError::Lost { reason: describe(&error) },
        _ => BulkError::Aborted,
    }
}

fn read_exact_error(error: quinn::ReadExactError) -> BulkError {
    match error {
        quinn::ReadExactError::FinishedEarly(_) => BulkError::Aborted,
        quinn::ReadExactError::ReadError(error) => read_error(error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_closed_registry_refuses_new_listeners() {
        let registry = Arc::new(BulkRegistry::default());
        registry.close();
        assert!(matches!(registry.register("late", 1), Err(MailboxError::ShutDown)));
    }
}
