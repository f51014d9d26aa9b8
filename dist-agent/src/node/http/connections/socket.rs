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

use socket2::{SockRef, TcpKeepalive};
use tokio::io::{AsyncRead, AsyncWrite, Interest, ReadBuf};
use tokio::net::TcpStream;
use tokio::sync::oneshot;
use tokio::time::Sleep;

/// The interval of TCP keepalive probes on a silent connection. The probes detect that the client's process has exited.
/// If the client runs on Linux, the detection takes about a minute.
const PROBE_EVERY: Duration = Duration::from_secs(15);

/// How long a write may stay blocked because the client does not read. After that, the connection is closed, because
/// the pending answer uses memory on the node.
pub(super) const UNREAD_TIMEOUT: Duration = Duration::from_secs(120);

/// The socket as hyper reads and writes it.
pub(super) struct Socket {
    stream: Arc<TcpStream>,
    /// The timer for [`UNREAD_TIMEOUT`]. It is set while a write is blocked.
    unread: Option<Pin<Box<Sleep>>>,
    /// Never sends. The receiver gets an error when the socket is dropped.
    _alive: oneshot::Sender<()>,
}

/// A second handle to the socket. It reports when the connection breaks.
#[derive(Clone)]
pub(super) struct SocketWatch(Arc<TcpStream>);

impl Socket {
    /// Wraps `stream`. The returned receiver completes when the socket is dropped.
    pub(super) fn new(stream: TcpStream) -> (Self, SocketWatch, oneshot::Receiver<()>) {
        // Ignore errors. Without these socket options, the connection is only slower, or a disconnect is detected
        // later.
        let _ = stream.set_nodelay(true);
        let probes = TcpKeepalive::new().with_time(PROBE_EVERY).with_interval(PROBE_EVERY);
        let _ = SockRef::from(&stream).set_tcp_keepalive(&probes);
        let stream = Arc::new(stream);
        let (alive, dropped) = oneshot::channel();
        (Self { stream: stream.clone(), unread: None, _alive: alive }, SocketWatch(stream), dropped)
    }

    /// Applies [`UNREAD_TIMEOUT`] to the result of a write: fails if writes have been blocked for that long.
    fn limit(&mut self, written: Poll<io::Result<usize>>, context: &mut Context<'_>) -> Poll<io::Result<usize>> {
        if written.is_ready() {
            self.unread = None;
            return written;
        }
        let unread = self.unread.get_or_insert_with(|| Box::pin(tokio::time::sleep(UNREAD_TIMEOUT)));
        unread.as_mut().poll(context).map(|()| Err(io::ErrorKind::TimedOut.into()))
    }
}

impl SocketWatch {
    /// Waits until the socket reports an error, which means that the client can no longer read an answer.
    pub(super) async fn broken(&self) {
        // `ready` fails only when the runtime shuts down, which ends the connection, too.
        let _ = self.0.ready(Interest::ERROR).await;
    }

    /// Waits until the client has shut down its write half.
    #[cfg(any(target_os = "linux", target_os = "android"))]
    pub(super) async fn write_half_closed(self) {
        // `Interest::PRIORITY` fires for TCP urgent data and for a closed write half. HTTP clients send no urgent data,
        // so this detects only the closed write half, even if other data is still unread.
        let _ = self.0.ready(Interest::PRIORITY).await;
    }

    /// Never returns, because the closed write half is detected only on Linux and Android. On other systems, an event
    /// stream ends only when sending an event or a keep-alive comment fails.
    #[cfg(not(any(target_os = "linux", target_os = "android")))]
    pub(super) async fn write_half_closed(self) {
        std::future::pending().await
    }
}

/// Calls `attempt` whenever the socket is ready, until the result is not `WouldBlock`. If the socket is not ready,
/// returns `Pending`, and the task is woken once the socket is ready again.
fn poll_io<T>(
    mut poll_ready: impl FnMut() -> Poll<io::Result<()>>,
    mut attempt: impl FnMut() -> io::Result<T>,
) -> Poll<io::Result<T>> {
    loop {
        ready!(poll_ready())?;
        match attempt() {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            result => return Poll::Ready(result),
        }
    }
}

impl AsyncRead for Socket {
    fn poll_read(self: Pin<&mut Self>, context: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        poll_io(|| self.stream.poll_read_ready(context), || self.stream.try_read_buf(buffer)).map_ok(drop)
    }
}

impl AsyncWrite for Socket {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let written = poll_io(|| self.stream.poll_write_ready(context), || self.stream.try_write(bytes));
        self.limit(written, context)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = poll_io(|| self.stream.poll_write_ready(context), || self.stream.try_write_vectored(parts));
        self.limit(written, context)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(SockRef::from(&*self.stream).shutdown(Shutdown::Write))
    }
}
