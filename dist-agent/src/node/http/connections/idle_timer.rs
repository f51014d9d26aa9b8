//! Timeouts of idle connections. The timeout between two requests is long, because proxies keep idle connections open
//! to reuse them. A shorter timeout applies once the headers of a request have begun to arrive.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use checked_locks::Mutex;
use hyper::rt::{Sleep, Timer};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_util::io::InspectReader;

use super::{HEADERS_TIMEOUT, IDLE_TIMEOUT};

const NOT_AWAITED: u64 = u64::MAX;

/// The timer of a connection. hyper starts the timer before reading a request, and polls the timer after each attempt
/// to read more.
#[derive(Clone)]
pub(super) struct IdleTimer {
    /// The number of completed reads on the connection.
    reads: Arc<AtomicU64>,
    /// The value that `reads` had when hyper began to wait for the next request's headers. It is [`NOT_AWAITED`] while
    /// a request is being answered.
    idle_at: Arc<AtomicU64>,
    /// The deadline for the headers of the current request. One tokio timer is reused for all requests: resetting a
    /// timer takes no lock in the runtime, whereas creating a timer and dropping it each take a lock.
    end: Arc<Mutex<Pin<Box<tokio::time::Sleep>>>>,
}

impl IdleTimer {
    pub(super) fn new() -> Self {
        let end = Box::pin(tokio::time::sleep(IDLE_TIMEOUT));
        Self { reads: Arc::default(), idle_at: Arc::new(NOT_AWAITED.into()), end: Arc::new(Mutex::new(end)) }
    }

    /// Whether a request's headers have begun to arrive, but are not complete yet.
    pub(super) fn is_within_headers(&self) -> bool {
        let idle_at = self.idle_at.load(Ordering::Relaxed);
        idle_at != NOT_AWAITED && idle_at != self.reads.load(Ordering::Relaxed)
    }

    /// Wraps `stream` so that its reads are counted.
    pub(super) fn count_reads<S>(&self, stream: S) -> impl AsyncRead + AsyncWrite + Unpin + use<S>
    where
        S: AsyncRead + AsyncWrite + Unpin,
    {
        let reads = self.reads.clone();
        InspectReader::new(stream, move |_: &[u8]| {
            reads.fetch_add(1, Ordering::Relaxed);
        })
    }
}

impl Timer for IdleTimer {
    fn sleep(&self, duration: Duration) -> Pin<Box<dyn Sleep>> {
        self.sleep_until(self.now() + duration)
    }

    fn sleep_until(&self, deadline: Instant) -> Pin<Box<dyn Sleep>> {
        self.end.lock().as_mut().reset(deadline.into());
        self.idle_at.store(self.reads.load(Ordering::Relaxed), Ordering::Relaxed);
        Box::pin(HeadersTimer { timer: self.clone(), has_begun: false })
    }

    fn now(&self) -> Instant {
        tokio::time::Instant::now().into()
    }
}

/// The timer for the headers of one request.
struct HeadersTimer {
    timer: IdleTimer,
    has_begun: bool,
}

impl Future for HeadersTimer {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        let begins = !self.has_begun && self.timer.is_within_headers();
        self.has_begun |= begins;
        let mut end = self.timer.end.lock();
        if begins {
            end.as_mut().reset(tokio::time::Instant::now() + HEADERS_TIMEOUT);
        }
        end.as_mut().poll(context)
    }
}

impl Drop for HeadersTimer {
    fn drop(&mut self) {
        self.timer.idle_at.store(NOT_AWAITED, Ordering::Relaxed);
    }
}

impl Sleep for HeadersTimer {}
