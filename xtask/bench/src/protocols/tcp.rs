//! A baseline that sends frames over one TCP connection with TLS. The frames have the same length as in batched-comm,
//! and are batched in the same way. Senders append frames to a buffer. A single task swaps that buffer for an empty
//! one, and writes the collected frames.

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use anyhow::{Context, Result, ensure};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Notify, oneshot};
use tokio_rustls::{TlsAcceptor, TlsConnector};

use super::{Client, Counter, PeerOptions, Role, serve_commands, tls};

const PROTOCOL: &[u8] = b"bench";
/// The size of a frame's header. Bytes `8..16` hold the call's id, or 0 for a one-way message, and bytes `16..20` hold
/// the body's length. All other bytes are zero. batched-comm's header has the same size if the destination mailbox has
/// a short name.
const HEADER_BYTES: usize = 32;
/// Senders wait while the buffer holds at least this many bytes.
const MAX_QUEUED_BYTES: usize = 1024 * 1024;
const MAX_BODY_BYTES: usize = 1024 * 1024;

/// The frames that wait to be written.
#[derive(Default)]
struct Queue {
    buffer: Mutex<Vec<u8>>,
    filled: Notify,
    emptied: Notify,
}

impl Queue {
    /// Adds a frame. Waits until there is room.
    async fn push(&self, call: u64, body: &[u8]) {
        loop {
            let emptied = self.emptied.notified();
            if self.try_push(call, body, MAX_QUEUED_BYTES) {
                return;
            }
            emptied.await;
        }
    }

    fn try_push(&self, call: u64, body: &[u8], max_bytes: usize) -> bool {
        let mut buffer = self.buffer.lock().unwrap_or_else(PoisonError::into_inner);
        if buffer.len() >= max_bytes {
            return false;
        }
        let was_empty = buffer.is_empty();
        let mut header = [0; HEADER_BYTES];
        header[8..16].copy_from_slice(&call.to_le_bytes());
        header[16..20].copy_from_slice(&(body.len() as u32).to_le_bytes());
        buffer.extend_from_slice(&header);
        buffer.extend_from_slice(body);
        let padded = buffer.len().next_multiple_of(16);
        buffer.resize(padded, 0);
        drop(buffer);
        if was_empty {
            self.filled.notify_one();
        }
        true
    }

    async fn write(&self, mut to: impl AsyncWrite + Unpin) -> Result<()> {
        let mut batch = Vec::new();
        loop {
            self.filled.notified().await;
            tokio::task::yield_now().await;
            batch.clear();
            std::mem::swap(&mut batch, &mut *self.buffer.lock().unwrap_or_else(PoisonError::into_inner));
            self.emptied.notify_waiters();
            to.write_all(&batch).await?;
            to.flush().await?;
        }
    }
}

/// Reads frames, and calls `each` with every frame's call id and body.
async fn read(mut from: impl AsyncRead + Unpin, mut each: impl FnMut(u64, &[u8])) -> Result<()> {
    let mut buffer = vec![0; 256 * 1024];
    let mut filled = 0;
    loop {
        let bytes = from.read(&mut buffer[filled..]).await?;
        ensure!(bytes > 0, "the connection was closed");
        filled += bytes;
        let mut start = 0;
        while filled - start >= HEADER_BYTES {
            let call = u64::from_le_bytes(buffer[start + 8..start + 16].try_into()?);
            let bytes = u32::from_le_bytes(buffer[start + 16..start + 20].try_into()?) as usize;
            ensure!(bytes <= MAX_BODY_BYTES, "a body of {bytes} bytes is too large");
            let end = (start + HEADER_BYTES + bytes).next_multiple_of(16);
            if end > filled {
                break;
            }
            each(call, &buffer[start + HEADER_BYTES..start + HEADER_BYTES + bytes]);
            start = end;
        }
        buffer.copy_within(start..filled, 0);
        filled -= start;
        if filled == buffer.len() {
            buffer.resize(filled * 2, 0);
        }
    }
}

pub async fn serve(options: &PeerOptions) -> Result<()> {
    let acceptor = TlsAcceptor::from(Arc::new(tls::server(&options.tls, PROTOCOL)?));
    let listener = TcpListener::bind(options.address).await?;
    let counter = Counter::default();
    let address = listener.local_addr()?;
    tokio::spawn(accept(listener, acceptor, counter.clone()));
    serve_commands(address, &counter).await
}

async fn accept(listener: TcpListener, acceptor: TlsAcceptor, counter: Counter) -> Result<()> {
    loop {
        let (stream, _) = listener.accept().await?;
        stream.set_nodelay(true)?;
        let Ok(stream) = acceptor.accept(stream).await else { continue };
        let (from, to) = tokio::io::split(stream);
        let (queue, counter) = (Arc::new(Queue::default()), counter.clone());
        let answers = queue.clone();
        tokio::spawn(async move { queue.write(to).await });
        tokio::spawn(read(from, move |call, body| {
            counter.add(1);
            if call > 0 {
                answers.try_push(call, body, usize::MAX);
            }
        }));
    }
}

#[derive(Clone)]
pub struct Tcp {
    queue: Arc<Queue>,
    calls: Arc<Calls>,
}

#[derive(Default)]
struct Calls {
    last: AtomicU64,
    pending: Mutex<HashMap<u64, oneshot::Sender<Vec<u8>>>>,
}

pub async fn connect(options: &PeerOptions) -> Result<Tcp> {
    let connector = TlsConnector::from(Arc::new(tls::client(&options.tls, PROTOCOL)?));
    let stream = TcpStream::connect(options.address).await?;
    stream.set_nodelay(true)?;
    let stream = connector.connect(tls::name(Role::Server).try_into()?, stream).await?;
    let (from, to) = tokio::io::split(stream);
    let client = Tcp { queue: Arc::default(), calls: Arc::default() };
    let (queue, calls) = (client.queue.clone(), client.calls.clone());
    tokio::spawn(async move { queue.write(to).await });
    tokio::spawn(read(from, move |call, body| {
        let caller = calls.pending.lock().unwrap_or_else(PoisonError::into_inner).remove(&call);
        // Ignore the result of `send`: this benchmark never cancels a call, so the caller is still waiting.
        let _ = caller.map(|caller| caller.send(body.to_vec()));
    }));
    Ok(client)
}

impl Client for Tcp {
    async fn cast(&self, body: &[u8]) -> Result<()> {
        self.queue.push(0, body).await;
        Ok(())
    }

    async fn call(&self, body: &[u8]) -> Result<()> {
        let (caller, answer) = oneshot::channel();
        let call = self.calls.last.fetch_add(1, Ordering::Relaxed) + 1;
        self.calls.pending.lock().unwrap_or_else(PoisonError::into_inner).insert(call, caller);
        self.queue.push(call, body).await;
        let answer = answer.await.context("the connection was closed")?;
        ensure!(answer == body, "the answer is wrong");
        Ok(())
    }
}
