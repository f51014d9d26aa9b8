//! A wrapper for a UDP socket. The wrapper can be closed while other objects still hold references to it. It also
//! retries after receive errors.
//!
//! Every handle to a QUIC connection holds a reference to the socket. So do both ends of each *bulk transfer*, which is
//! a stream for large data. But a node that is shut down must release its address even if such handles still exist.
//!
//! If a socket returns a receive error, quinn stops reading from that socket for good. So this wrapper hides such
//! errors from quinn, and retries after a pause. This is rarely needed: the wrapped (*inner*) socket already ignores
//! nearly all receive errors, as of quinn 0.11.12.

use std::io::{self, IoSliceMut};
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use checked_locks::{Mutex, RwLock};
use quinn::udp::{RecvMeta, Transmit};
use quinn::{AsyncUdpSocket, UdpPoller};
use tokio::time::{Sleep, sleep};

/// The pause after a receive error. Without the pause, a persistent error would keep a thread busy.
const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// The socket of an endpoint.
#[derive(Debug)]
pub(crate) struct ClosableSocket {
    /// `None` after the socket was closed. A closed socket discards outgoing datagrams, and receives nothing.
    open: RwLock<Option<Arc<dyn AsyncUdpSocket>>>,
    /// The number of errors since the last received datagram.
    errors: AtomicU32,
    /// The timer for the pause after an error; `None` if there is no pause.
    pause: Mutex<Option<Pin<Box<Sleep>>>>,
    address: SocketAddr,
    max_transmit_segments: usize,
    max_receive_segments: usize,
    may_fragment: bool,
}

impl ClosableSocket {
    pub(crate) fn new(socket: Arc<dyn AsyncUdpSocket>) -> io::Result<ClosableSocket> {
        Ok(ClosableSocket {
            address: socket.local_addr()?,
            max_transmit_segments: socket.max_transmit_segments(),
            max_receive_segments: socket.max_receive_segments(),
            may_fragment: socket.may_fragment(),
            open: RwLock::new(Some(socket)),
            errors: AtomicU32::new(0),
            pause: Mutex::new(None),
        })
    }

    /// Closes the socket. Operations in progress on other threads may still use the inner socket. The operating
    /// system's socket is closed once the returned `Weak` can no longer be upgraded.
    pub(crate) fn close(&self) -> Option<Weak<dyn AsyncUdpSocket>> {
        let open = self.open.write().take();
        open.map(|socket| Arc::downgrade(&socket))
    }

    pub(crate) fn is_open(&self) -> bool {
        self.open.read().is_some()
    }

    fn open(&self) -> Option<Arc<dyn AsyncUdpSocket>> {
        self.open.read().clone()
    }

    /// Counts a receive error, and begins a pause. Logs only the 1st, 2nd, 4th, 8th, ... consecutive error.
    fn record_error(&self, error: &io::Error) {
        let errors = self.errors.fetch_add(1, Ordering::Relaxed).saturating_add(1);
        if errors.is_power_of_two() {
            tracing::error!(address = %self.address, %error, errors, "network socket cannot receive; trying again");
        }
        *self.pause.lock() = Some(Box::pin(sleep(RETRY_PAUSE)));
    }

    /// Waits until the pause after an error has ended.
    fn poll_pause(&self, context: &mut Context<'_>) -> Poll<()> {
        let mut pause = self.pause.lock();
        if let Some(sleep) = pause.as_mut() {
            ready!(sleep.as_mut().poll(context));
            *pause = None;
        }
        Poll::Ready(())
    }
}

impl AsyncUdpSocket for ClosableSocket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Box::pin(Poller { socket: self, waiting: None })
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        self.open().map_or(Ok(()), |socket| socket.try_send(transmit))
    }

    fn poll_recv(
        &self,
        context: &mut Context<'_>,
        buffers: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        let Some(socket) = self.open() else { return Poll::Pending };
        loop {
            if self.errors.load(Ordering::Relaxed) > 0 {
                ready!(self.poll_pause(context));
            }
            match ready!(socket.poll_recv(context, buffers, meta)) {
                // Do not pause after `ConnectionReset`. Anyone on the network can cause that error, so a pause would
                // let an attacker stall this node. Returning the error is safe, because quinn ignores it.
                Err(error) if error.kind() != io::ErrorKind::ConnectionReset => self.record_error(&error),
                received => {
                    self.errors.store(0, Ordering::Relaxed);
                    return Poll::Ready(received);
                }
            }
        }
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(self.address)
    }

    fn max_transmit_segments(&self) -> usize {
        // Ask the inner socket each time, because its maximum number of segments can decrease while it is in use.
        self.open().map_or(self.max_transmit_segments, |socket| socket.max_transmit_segments())
    }

    fn max_receive_segments(&self) -> usize {
        self.max_receive_segments
    }

    fn may_fragment(&self) -> bool {
        self.may_fragment
    }
}

/// Waits until the socket is writable. The poller keeps a reference to the inner socket only during a wait, so an idle
/// poller does not keep a closed socket alive.
#[derive(Debug)]
struct Poller {
    socket: Arc<ClosableSocket>,
    waiting: Option<Pin<Box<dyn UdpPoller>>>,
}

impl UdpPoller for Poller {
    fn poll_writable(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let Some(socket) = self.socket.open() else {
            self.waiting = None;
            return Poll::Ready(Ok(()));
        };
        let waiting = self.waiting.get_or_insert_with(|| socket.create_io_poller());
        let writable = ready!(waiting.as_mut().poll_writable(context));
        self.waiting = None;
        Poll::Ready(writable)
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;
    use std::io::ErrorKind;

    use super::*;

    /// A socket whose `poll_recv` returns each of these errors once. After that, every call returns one datagram.
    #[derive(Debug)]
    struct Failing(Mutex<Vec<ErrorKind>>);

    impl AsyncUdpSocket for Failing {
        fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
            unreachable!("the test never sends on this socket")
        }

        fn try_send(&self, _: &Transmit<'_>) -> io::Result<()> {
            Ok(())
        }

        fn poll_recv(
            &self,
            _: &mut Context<'_>,
            _: &mut [IoSliceMut<'_>],
            _: &mut [RecvMeta],
        ) -> Poll<io::Result<usize>> {
            Poll::Ready(self.0.lock().pop().map_or(Ok(1), |kind| Err(kind.into())))
        }

        fn local_addr(&self) -> io::Result<SocketAddr> {
            Ok(([127, 0, 0, 1], 1).into())
        }
    }

    #[tokio::test(start_paused = true)]
    async fn receiving_is_retried_after_socket_errors() {
        let errors = vec![ErrorKind::ConnectionReset, ErrorKind::NetworkDown, ErrorKind::OutOfMemory];
        let socket = ClosableSocket::new(Arc::new(Failing(Mutex::new(errors)))).unwrap();
        let begun = tokio::time::Instant::now();
        let receive = || poll_fn(|context| socket.poll_recv(context, &mut [], &mut []));
        assert_eq!(receive().await.unwrap_err().kind(), ErrorKind::ConnectionReset);
        assert_eq!(begun.elapsed(), 2 * RETRY_PAUSE, "each error except ConnectionReset causes one pause");
        assert_eq!(receive().await.unwrap(), 1);
        assert_eq!(begun.elapsed(), 2 * RETRY_PAUSE);
    }
}
