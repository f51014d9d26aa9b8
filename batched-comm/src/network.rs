//! One task runs all the work between an endpoint's socket and its mailboxes. In this file, that task is the *network*,
//! and each future that runs in it is a *part*. Some parts are *drivers*: the futures with which the library quinn runs
//! the QUIC protocol. The other parts read and write *lanes*, the QUIC streams that carry messages.
//!
//! ```text
//!   socket --> endpoint's driver --> connection's driver --> lane's reader --> mailboxes, callers
//!          <--                   <-- connection's driver <-- lane's writer <-- outbox
//! ```
//!
//! A datagram passes through all of these parts in one go. If each part were a separate tokio task, it would have to
//! wake the next part's task. On a runtime with several threads, this would also wake idle threads that then find
//! nothing to do. In a measurement, these wake-ups took 50 % of the CPU time of a node that answered calls (requests
//! from other nodes). With a single task, a part can wake the next part without waking a thread. Outside this task, a
//! part wakes only the users of the endpoint, such as the receivers of messages.
//!
//! By default, the network task has a thread of its own, on which user code never runs. So if a node's handlers block
//! all threads of the runtime, the node still answers pings, and receives messages until its queues are full. The price
//! is latency: if only one call is in flight at a time, each answer needs two extra thread wake-ups. If the setting
//! `network_thread` is off, the task runs on the user's runtime instead. In tests that simulate the sockets, the task
//! always runs on the user's runtime, because the simulation uses that runtime's clock.
//!
//! *Bulk transfers*, which send large amounts of data, use separate connections. The driver of such a connection
//! encrypts or decrypts hundreds of kilobytes at a time. If that driver ran in the same task as the lanes, it could
//! delay an ordinary call at each step of the diagram above. So the drivers of bulk connections run in a second network
//! task. The purpose of a connection is known only after its driver has started. For that reason, every driver starts
//! in the first task, and moves to the second if its connection turns out to be for bulk transfers.

use std::any::Any;
use std::cell::Cell;
use std::io;
use std::panic::AssertUnwindSafe;
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll};
use std::thread;
use std::time::Instant;

use futures_util::FutureExt;
use futures_util::future::{AbortHandle, Abortable};
use futures_util::stream::{FuturesUnordered, Stream};
use tokio::runtime;
use tokio::sync::{mpsc, oneshot};

type Part = Pin<Box<dyn Future<Output = ()> + Send>>;

/// The names of the threads, for debuggers.
const THREAD_NAME: &str = "batched-comm";
const BULK_THREAD_NAME: &str = "batched-bulk";

/// A handle to the network's task, which runs futures ("parts"). The task ends when all handles are dropped and all
/// parts have ended.
#[derive(Debug, Clone)]
pub(crate) struct Network {
    /// New parts for the task. The channel needs no bound, because the number of connections limits the number of
    /// parts.
    parts: mpsc::UnboundedSender<Part>,
    /// The runtime on which the task runs; `None` if it has a thread of its own.
    runtime: Option<runtime::Handle>,
}

impl Network {
    /// Creates a network with a thread of its own. The thread exits when the task ends. Also returns the thread's
    /// runtime, because the socket must be registered with that runtime.
    pub(crate) fn on_own_thread() -> io::Result<(Network, runtime::Handle)> {
        Self::on_thread(THREAD_NAME)
    }

    fn on_thread(name: &str) -> io::Result<(Network, runtime::Handle)> {
        // Start the thread before creating its runtime. If the runtime were created first and the thread failed to
        // start, the runtime would be dropped here. That would panic, because a runtime must not be dropped inside
        // another runtime.
        let (sender, receiver) = std::sync::mpsc::channel::<(runtime::Runtime, NetworkTask)>();
        let run = move || {
            if let Ok((runtime, task)) = receiver.recv() {
                runtime.block_on(tokio::task::unconstrained(task));
            }
        };
        thread::Builder::new().name(name.into()).spawn(run)?;
        let runtime = runtime::Builder::new_current_thread().enable_all().build()?;
        let handle = runtime.handle().clone();
        let (network, task) = Network::new(None);
        // This cannot fail, because the thread is waiting on the channel.
        let _ = sender.send((runtime, task));
        Ok((network, handle))
    }

    /// Creates a network whose task runs on `runtime`.
    pub(crate) fn on(runtime: &runtime::Handle) -> Network {
        let (network, task) = Network::new(Some(runtime.clone()));
        runtime.spawn(tokio::task::unconstrained(task));
        network
    }

    /// Creates a second network, for bulk transfers. If this network has a thread of its own, the new network gets one,
    /// too. Otherwise, both run on the same runtime.
    pub(crate) fn for_bulk(&self) -> io::Result<Network> {
        match &self.runtime {
            Some(runtime) => Ok(Self::on(runtime)),
            None => Ok(Self::on_thread(BULK_THREAD_NAME)?.0),
        }
    }

    /// Creates a network, and the task that runs its parts.
    fn new(runtime: Option<runtime::Handle>) -> (Network, NetworkTask) {
        let (parts, new_parts) = mpsc::unbounded_channel();
        (Network { parts, runtime }, NetworkTask { new_parts, parts: FuturesUnordered::new() })
    }

    /// Adds `part` to the network's task, which runs it to completion. If the part panics, the other parts keep
    /// running.
    pub(crate) fn spawn(&self, part: impl Future<Output = ()> + Send + 'static) {
        let guarded = AssertUnwindSafe(part).catch_unwind().map(|ended| {
            if let Err(panic) = ended {
                tracing::error!(panic = panic_message(&*panic), "network task panicked");
            }
        });
        // This fails if the task's runtime has ended. Then the part is dropped.
        let _ = self.parts.send(Box::pin(guarded));
    }
}

/// The message of a panic.
fn panic_message(panic: &(dyn Any + Send)) -> &str {
    let text = panic.downcast_ref::<&str>().copied();
    text.or_else(|| panic.downcast_ref::<String>().map(String::as_str)).unwrap_or("no message")
}

/// The future of the network's task, which runs all parts.
struct NetworkTask {
    new_parts: mpsc::UnboundedReceiver<Part>,
    parts: FuturesUnordered<Part>,
}

impl Future for NetworkTask {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        let is_last = loop {
            match self.new_parts.poll_recv(context) {
                Poll::Ready(Some(part)) => self.parts.push(part),
                Poll::Ready(None) => break true,
                Poll::Pending => break false,
            }
        };
        loop {
            match Pin::new(&mut self.parts).poll_next(context) {
                Poll::Ready(Some(())) => {}
                Poll::Ready(None) if is_last => return Poll::Ready(()),
                // There is nothing to do until a part is woken or added.
                Poll::Ready(None) | Poll::Pending => return Poll::Pending,
            }
        }
    }
}

thread_local! {
    /// The `DriverMover` for the driver that quinn spawned most recently on this thread. `NetworkRuntime::spawn` stores
    /// it here, and `DriverMover::capture` takes it.
    static STARTED: Cell<Option<DriverMover>> = const { Cell::new(None) };
}

/// Moves the driver of one connection to another network.
pub(crate) struct DriverMover(Arc<OnceLock<Network>>);

impl DriverMover {
    /// Calls `begin`, which must make quinn spawn the driver of a new connection. Returns the result of `begin`, and
    /// the `DriverMover` for that driver.
    pub(crate) fn capture<T>(begin: impl FnOnce() -> T) -> (T, Option<DriverMover>) {
        STARTED.take();
        let begun = begin();
        (begun, STARTED.take())
    }

    /// Makes the driver move to `network` the next time it is woken. Every packet, sent or received, wakes the driver.
    pub(crate) fn move_to(self, network: Network) {
        // This cannot fail, because a driver has only one `DriverMover`, and this method consumes it.
        let _ = self.0.set(network);
    }
}

/// The driver of a connection, which can be moved to another network once.
struct MovableDriver {
    driver: Option<Part>,
    to: Arc<OnceLock<Network>>,
}

impl Future for MovableDriver {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        let network = self.to.get().cloned();
        match (network, &mut self.driver) {
            (None, Some(driver)) => driver.as_mut().poll(context),
            (Some(network), driver) => {
                driver.take().into_iter().for_each(|driver| network.spawn(driver));
                Poll::Ready(())
            }
            (None, None) => Poll::Ready(()),
        }
    }
}

/// The runtime for quinn. It runs quinn's drivers as parts of the network.
#[derive(Debug)]
pub(crate) struct NetworkRuntime {
    network: Network,
    inner: Arc<dyn quinn::Runtime>,
}

impl NetworkRuntime {
    pub(crate) fn new(network: Network, inner: Arc<dyn quinn::Runtime>) -> NetworkRuntime {
        NetworkRuntime { network, inner }
    }
}

impl quinn::Runtime for NetworkRuntime {
    fn new_timer(&self, at: Instant) -> Pin<Box<dyn quinn::AsyncTimer>> {
        self.inner.new_timer(at)
    }

    fn spawn(&self, driver: Part) {
        let to = Arc::new(OnceLock::new());
        STARTED.set(Some(DriverMover(to.clone())));
        self.network.spawn(MovableDriver { driver: Some(driver), to });
    }

    fn wrap_udp_socket(&self, socket: std::net::UdpSocket) -> std::io::Result<Arc<dyn quinn::AsyncUdpSocket>> {
        self.inner.wrap_udp_socket(socket)
    }

    fn now(&self) -> Instant {
        self.inner.now()
    }
}

/// A part has panicked, or was cancelled.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Failed;

/// A set of parts, like tokio's `JoinSet`. Dropping the set cancels its parts.
pub(crate) struct PartSet<T> {
    network: Network,
    running: Vec<(AbortHandle, oneshot::Receiver<T>)>,
}

impl<T: Send + 'static> PartSet<T> {
    pub(crate) fn new(network: Network) -> PartSet<T> {
        PartSet { network, running: Vec::new() }
    }

    pub(crate) fn spawn(&mut self, part: impl Future<Output = T> + Send + 'static) {
        let (abort, registration) = AbortHandle::new_pair();
        let (ended, end) = oneshot::channel();
        self.network.spawn(async move {
            // The part is dropped at the end of this statement, before its result is sent.
            let result = Abortable::new(part, registration).await;
            if let Ok(result) = result {
                // This fails if the set no longer waits for the part.
                let _ = ended.send(result);
            }
        });
        self.running.push((abort, end));
    }

    /// Waits for the next part that ends, and returns its result. Returns `None` if there are no parts. This method is
    /// cancel safe.
    pub(crate) async fn join_next(&mut self) -> Option<Result<T, Failed>> {
        std::future::poll_fn(|context| {
            for index in 0..self.running.len() {
                if let Poll::Ready(ended) = self.running[index].1.poll_unpin(context) {
                    self.running.swap_remove(index);
                    return Poll::Ready(Some(ended.map_err(|_| Failed)));
                }
            }
            if self.running.is_empty() { Poll::Ready(None) } else { Poll::Pending }
        })
        .await
    }

    /// Cancels all parts, and waits until they are dropped.
    pub(crate) async fn shutdown(&mut self) {
        self.abort();
        while self.join_next().await.is_some() {}
    }
}

impl<T> PartSet<T> {
    fn abort(&self) {
        self.running.iter().for_each(|(abort, _)| abort.abort());
    }
}

impl<T> Drop for PartSet<T> {
    fn drop(&mut self) {
        self.abort();
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU64, Ordering};
    use std::time::Duration;

    use tokio::time::timeout;

    use super::*;

    const DEADLINE: Duration = Duration::from_secs(10);

    #[tokio::test]
    async fn the_task_ends_with_the_last_handle_and_the_last_part() {
        let (network, task) = Network::new(None);
        let running = tokio::spawn(task);
        let (go, gone) = oneshot::channel::<()>();
        network.spawn(async move { gone.await.unwrap() });
        drop(network);
        tokio::task::yield_now().await;
        assert!(!running.is_finished());
        go.send(()).unwrap();
        timeout(DEADLINE, running).await.unwrap().unwrap();
    }

    #[tokio::test]
    async fn a_panic_in_one_part_does_not_stop_the_network_task() {
        let (network, task) = Network::new(None);
        tokio::spawn(task);
        let mut parts = PartSet::new(network);
        parts.spawn(async { panic!("as planned") });
        assert_eq!(timeout(DEADLINE, parts.join_next()).await.unwrap(), Some(Err(Failed)));
        parts.spawn(async { 7 });
        assert_eq!(timeout(DEADLINE, parts.join_next()).await.unwrap(), Some(Ok(7)));
        assert_eq!(parts.join_next().await, None);
    }

    #[tokio::test]
    async fn a_driver_moves_when_it_is_woken_next() {
        let (lanes, handle) = Network::on_own_thread().unwrap();
        let bulk = lanes.for_bulk().unwrap();
        let runtime = {
            let _entered = handle.enter();
            NetworkRuntime::new(lanes, quinn::default_runtime().unwrap())
        };
        let (wake, mut woken) = mpsc::unbounded_channel::<oneshot::Sender<Option<String>>>();
        let driver = async move {
            while let Some(answer) = woken.recv().await {
                answer.send(thread::current().name().map(str::to_owned)).unwrap();
            }
        };
        let ((), mover) = DriverMover::capture(|| quinn::Runtime::spawn(&runtime, Box::pin(driver)));
        let thread = async || {
            let (answer, answered) = oneshot::channel();
            wake.send(answer).unwrap();
            timeout(DEADLINE, answered).await.unwrap().unwrap()
        };
        assert_eq!(thread().await.as_deref(), Some(THREAD_NAME));
        mover.unwrap().move_to(bulk);
        // The driver moves only when it is woken, so keep waking it.
        let moved = async { while thread().await.as_deref() != Some(BULK_THREAD_NAME) {} };
        timeout(DEADLINE, moved).await.unwrap();
        assert_eq!(thread().await.as_deref(), Some(BULK_THREAD_NAME));
        assert!(DriverMover::capture(|| ()).1.is_none(), "no driver was started");
    }

    #[tokio::test]
    async fn after_a_shutdown_the_parts_are_gone() {
        struct Guard(Arc<AtomicU64>);
        impl Drop for Guard {
            fn drop(&mut self) {
                self.0.fetch_add(1, Ordering::SeqCst);
            }
        }
        let (network, task) = Network::new(None);
        tokio::spawn(task);
        let dropped = Arc::new(AtomicU64::new(0));
        let mut parts = PartSet::<()>::new(network);
        for _ in 0..3 {
            let guard = Guard(dropped.clone());
            parts.spawn(async move {
                let _guard = guard;
                std::future::pending().await
            });
        }
        timeout(DEADLINE, parts.shutdown()).await.unwrap();
        assert_eq!(dropped.load(Ordering::SeqCst), 3);
    }
}
