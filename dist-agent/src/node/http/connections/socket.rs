//! The socket of a connection, and a second handle to it. hyper owns the socket, so the second handle is needed to
//! detect that the client has disconnected.
//!
//! A client may shut down its write half after a request, as `nc` does, and still wait for the answer. So the end of
//! the input does not prove that the client has disconnected. If the client really has disconnected, its kernel resets
//! the connection when the answer arrives, and the socket then reports an error.
//!
//! Event streams are an exception: they end as soon as the client shuts down its write half. A stream may send nothing
//! for a long time, so the reset would come too late.

use std::io::{self, IoSlice};
use std::net::Shutdown;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use checked_locks::Mutex;
use socket2::{SockRef, TcpKeepalive};
use tokio::io::{AsyncRead, AsyncWrite, Interest, ReadBuf};
use tokio::net::TcpStream;
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::sync::oneshot;
use tokio::time::Sleep;

use super::intake::{Turns, Wait};

/// The interval of TCP keepalive probes on a silent connection. The probes detect that the client's process has exited.
/// If the client runs on Linux, the detection takes about a minute.
const PROBE_EVERY: Duration = Duration::from_secs(15);

/// How long a write may stay blocked because the client does not read. After that, the connection is closed, because
/// the pending answer uses memory on the node.
pub(super) const UNREAD_TIMEOUT: Duration = Duration::from_secs(120);

/// The socket as hyper reads and writes it.
pub(super) struct Socket {
    /// After a read that has emptied the socket, this half waits for more input. `TcpStream::try_read` would first
    /// read again, which costs one more system call per request.
    reader: OwnedReadHalf,
    turns: Turns,
    /// When its last handle is dropped, this half shuts down writing, and the socket is closed.
    writer: Arc<OwnedWriteHalf>,
    /// The timer for [`UNREAD_TIMEOUT`]. It is set while a write is blocked.
    unread: Option<Pin<Box<Sleep>>>,
    /// Never sends. The receiver gets an error when the socket is dropped.
    _alive: oneshot::Sender<()>,
}

/// A second handle to the socket. It reports when the connection breaks.
#[derive(Clone)]
pub(super) struct SocketWatch {
    writer: Arc<OwnedWriteHalf>,
    wait: Arc<Mutex<Wait>>,
}

impl Socket {
    /// Wraps `stream`. The returned receiver completes when the socket is dropped.
    pub(super) fn new(stream: TcpStream, turns: Turns) -> (Self, SocketWatch, oneshot::Receiver<()>) {
        // Ignore errors. Without these socket options, the connection is only slower, or a disconnect is detected
        // later.
        let _ = stream.set_nodelay(true);
        let probes = TcpKeepalive::new().with_time(PROBE_EVERY).with_interval(PROBE_EVERY);
        let _ = SockRef::from(&stream).set_tcp_keepalive(&probes);
        let (reader, writer) = stream.into_split();
        let writer = Arc::new(writer);
        let (alive, dropped) = oneshot::channel();
        let watch = SocketWatch { writer: writer.clone(), wait: turns.wait.clone() };
        (Self { reader, turns, writer, unread: None, _alive: alive }, watch, dropped)
    }

    pub(super) fn turns(&self) -> &Turns {
        &self.turns
    }

    /// Calls `write` whenever the socket is ready, until the result is not `WouldBlock`. Fails if writes have been
    /// blocked for [`UNREAD_TIMEOUT`].
    fn poll_write_with(
        &mut self,
        context: &mut Context<'_>,
        write: impl Fn(&TcpStream) -> io::Result<usize>,
    ) -> Poll<io::Result<usize>> {
        let stream: &TcpStream = (*self.writer).as_ref();
        while stream.poll_write_ready(context)?.is_ready() {
            match write(stream) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                written => {
                    self.unread = None;
                    return Poll::Ready(written);
                }
            }
        }
        let unread = self.unread.get_or_insert_with(|| Box::pin(tokio::time::sleep(UNREAD_TIMEOUT)));
        unread.as_mut().poll(context).map(|()| Err(io::ErrorKind::TimedOut.into()))
    }
}

impl SocketWatch {
    /// Returns the socket's last wait for a turn to read.
    pub(super) fn last_wait(&self) -> Wait {
        *self.wait.lock()
    }

    /// Waits until the socket reports an error, which means that the client can no longer read an answer.
    pub(super) async fn broken(&self) {
        // `ready` fails only when the runtime shuts down, which ends the connection, too.
        let _ = self.writer.ready(Interest::ERROR).await;
    }

    /// Waits until the client has shut down its write half.
    #[cfg(any(target_os = "linux", target_os = "android"))]
    pub(super) async fn write_half_closed(self) {
        // `Interest::PRIORITY` fires for TCP urgent data and for a closed write half. HTTP clients send no urgent data,
        // so this detects only the closed write half, even if other data is still unread.
        let _ = self.writer.ready(Interest::PRIORITY).await;
    }

    /// Never returns, because the closed write half is detected only on Linux and Android. On other systems, an event
    /// stream ends only when sending an event or a keep-alive comment fails.
    #[cfg(not(any(target_os = "linux", target_os = "android")))]
    pub(super) async fn write_half_closed(self) {
        std::future::pending().await
    }
}

impl AsyncRead for Socket {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        ready!(self.reader.as_ref().poll_read_ready(context))?;
        ready!(self.turns.poll_take(context));
        let before = buffer.filled().len();
        let read = Pin::new(&mut self.reader).poll_read(context, buffer);
        self.turns.count_read(buffer.filled().len() - before, buffer.remaining() == 0);
        read
    }
}

impl AsyncWrite for Socket {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_with(context, |stream| stream.try_write(bytes))
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_with(context, |stream| stream.try_write_vectored(parts))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(SockRef::from(self.reader.as_ref()).shutdown(Shutdown::Write))
    }
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use futures_util::FutureExt as _;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpListener;

    use super::super::intake::Intake;
    use super::*;

    #[tokio::test]
    async fn a_short_request_costs_one_read() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let (mut socket, ..) = Socket::new(listener.accept().await.unwrap().0, Intake::start().turns());
        for _ in 0..2 {
            client.write_all(b"request").await.unwrap();
            assert_eq!(socket.read(&mut [0; 64]).await.unwrap(), 7);
            assert!(socket.reader.readable().now_or_never().is_none(), "the next read would be a useless system call");
        }
    }
}
