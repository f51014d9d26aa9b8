//! The `Worker` trait, which users implement, and the parts of a worker that survive its restarts.

pub(crate) mod inbox;
pub(crate) mod core;

use std::future::{Ready, ready};
use std::pin::Pin;
use std::task::{Context, Poll};

use self::core::WorkerContext;
use self::inbox::Inbox;
use crate::stop_reason::StopReason;

/// Any error with which `start` or `run` can fail. Create one with `?` or `"text".into()`.
pub type Failure = Box<dyn std::error::Error + Send + Sync>;

/// A task with state in memory and an inbox.
///
/// You write the loop in `run`, so that you can await a connection and the inbox together:
///
/// ```
/// # use std::time::Duration;
/// # use fleet_workers::{Failure, Inbox, Worker, WorkerContext};
/// struct Clock { ticks: u64 }
///
/// impl Worker for Clock {
///     const KIND: &'static str = "clock";
///     type Args = Duration;
///     type Message = ();
///     type Reply = u64;
///     type State = ();
///
///     async fn start(_: &Duration, _: &WorkerContext<Self>) -> Result<Self, Failure> {
///         Ok(Clock { ticks: 0 })
///     }
///     async fn run(&mut self, inbox: &mut Inbox<Self>) -> Result<(), Failure> {
///         loop {
///             tokio::select! {
///                 received = inbox.recv() => match received {
///                     Some(received) => received.reply(self.ticks),
///                     None => return Ok(()), // the worker must end
///                 },
///                 () = tokio::time::sleep(Duration::from_secs(1)) => self.ticks += 1,
///             }
///         }
///     }
/// }
/// ```
///
/// Each start or restart of a worker creates a new *instance*. For each instance, `start`, `run` and `die` are called
/// in this order. The next instance starts when `die` has returned. With `panic = "abort"`, a panic ends the whole
/// process.
#[diagnostic::on_unimplemented(message = "`{Self}` is not a worker", note = "implement `fleet_workers::Worker` for it")]
pub trait Worker: Sized + Send + 'static {
    /// The name of this kind of worker. It appears in error texts and when a worker is displayed. It also identifies
    /// the kind to other nodes.
    const KIND: &'static str;
    /// The arguments with which the worker is started and restarted.
    type Args: Send + Sync + 'static;
    /// The messages that the worker receives.
    type Message: Send + 'static;
    /// The replies that the worker sends. Use `()` if it sends no replies.
    type Reply: Send + 'static;
    /// The state that an instance hands over to its successor on another node. Use `()` if there is no such state.
    /// With any other type, a registry requires [`Worker::begin_handoff`] and [`Worker::end_handoff`].
    type State: Send + 'static;

    /// Creates an instance. An error or a panic here counts as a failure of the worker. If the worker must end while it
    /// is starting, the future is dropped at its next `await`.
    fn start(args: &Self::Args, me: &WorkerContext<Self>) -> impl Future<Output = Result<Self, Failure>> + Send;

    /// Does the work until [`Inbox::recv`] returns `None`. If `run` returns an error, this instance ends, and the
    /// callers that wait for its reply get the error.
    ///
    /// If a move to another node fails, `run` is called again on the same instance.
    fn run(&mut self, inbox: &mut Inbox<Self>) -> impl Future<Output = Result<(), Failure>> + Send;

    /// Returns the state for the successor, which is the instance that takes over from this one. This is called when
    /// the worker must move to another node. It is also called before this instance ends because of a name conflict, or
    /// because its node has lost its lease. In the last case, the call has about 0.2 s, and only a successor on the
    /// same node gets the state.
    ///
    /// Close any exclusive resource here, such as a locked file, so that the successor can open it. Open such a
    /// resource in `run`, not in `start`, because only `run` is called again if the move fails.
    ///
    /// If the call takes longer than [`HANDOFF_TIMEOUT`](crate::limits::HANDOFF_TIMEOUT), its future is dropped at the current
    /// `await`. The worker then stays on its node, and `run` is called again. But if the node is about to leave the
    /// cluster, the worker moves anyway, as with [`Handoff::Restart`].
    fn begin_handoff(&mut self) -> impl Future<Output = Handoff<Self::State>> + Send {
        Omitted(ready(Handoff::Restart))
    }

    /// Receives the state that another instance handed over or saved. This is called before `run`.
    fn end_handoff(&mut self, state: Self::State, from: Origin) -> impl Future<Output = ()> + Send {
        let _ = (state, from);
        Omitted(ready(()))
    }

    /// Resolves a name conflict: during a network partition, another instance had the same name, and `theirs` is its
    /// state. This instance keeps the name, and the other instance ends after it has handed over its state. This method
    /// is called between two messages. Only a registry that was opened with `RegistryBuilder::available` has such
    /// conflicts. It requires this method if the worker has a state.
    fn resolve_conflict(&mut self, theirs: Self::State) -> impl Future<Output = ()> + Send {
        let _ = theirs;
        Omitted(ready(()))
    }

    /// Called when an instance ends, even after an error or a panic. It is not called if `start` failed, or if the
    /// instance took too long to end and its task was aborted.
    fn die(&mut self, why: StopReason) -> impl Future<Output = ()> + Send {
        let _ = why;
        async {}
    }
}

/// The future of a method that a worker has not implemented. A registry recognizes such a method by this type.
pub(crate) struct Omitted<T>(Ready<T>);

impl<T> Future for Omitted<T> {
    type Output = T;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<T> {
        Pin::new(&mut self.0).poll(context)
    }
}

/// The answer of a worker that is asked to move, returned by [`Worker::begin_handoff`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Handoff<S> {
    /// The successor starts from the worker's `Args`, and gets the last [saved](crate::WorkerContext::save) state, if
    /// there is one.
    Restart,
    /// The worker does not move now.
    Stay,
    /// The successor starts, and then gets this state.
    Resume(S),
}

/// Where the state for [`Worker::end_handoff`] comes from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Origin {
    /// The previous instance handed the state over, usually because the worker has moved.
    Moved,
    /// An earlier instance [saved](crate::WorkerContext::save) the state. No newer state was handed over, usually
    /// because that instance crashed.
    Crashed,
}
