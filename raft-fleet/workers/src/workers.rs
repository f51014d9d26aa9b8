//! The entry point of the crate: resources, groups and shutdown.

use std::any::TypeId;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use crate::attached::Attached;
use crate::config::{DEFAULT_INBOX, SHUTDOWN_GRACE};
use crate::context::{Context, Ended};
use crate::each::Each;
use crate::group::Group;
use crate::local_group::LocalGroup;
use crate::make::{GroupBuilder, Together};
use crate::overview::Overview;
use crate::sizing::Size;
use crate::supervisor::Strategy;
use crate::undelivered::UndeliveredMessages;
use crate::worker::Worker;
use crate::worker::core::{BoxFuture, WorkerContext};
use crate::worker::inbox::Inbox;

/// Starts workers, and keeps track of their groups. A clone refers to the same workers. Dropping the last clone does
/// not stop the workers: see [`Workers::shutdown`].
#[derive(Clone)]
pub struct Workers(pub(crate) Arc<Context>);

impl fmt::Debug for Workers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Workers").finish_non_exhaustive()
    }
}

impl Default for Workers {
    fn default() -> Self {
        Self::new()
    }
}

/// A builder for [`Workers`] with shared resources.
#[derive(Default)]
pub struct WorkersBuilder(pub(crate) Context);

impl WorkersBuilder {
    /// Adds a value that workers share. A worker looks the value up by its type, with `me.resource::<T>()?`. A second
    /// value of the same type replaces the first.
    pub fn resource<T: Send + Sync + 'static>(mut self, resource: T) -> Self {
        self.0.resources.insert(TypeId::of::<T>(), Arc::new(resource));
        self
    }

    /// Sets a function that is called each time an instance of a worker ends. (Each start or restart of a worker
    /// creates a new instance.) The function is not called if a healthy worker is restarted together with a failed one.
    /// The function is meant for logging, and must return quickly.
    ///
    /// While the function runs, no other worker of the same group or registry is started or stopped. A *registry* is a
    /// set of named workers. The delay matters in a *consistent* registry, which promises that a worker never runs on
    /// two nodes at once. If a node is cut off from the cluster, it must stop its workers before other nodes restart
    /// them. If the function blocks for longer than a moment, that stop may come too late, and a worker may then run on
    /// two nodes.
    ///
    /// ```
    /// # use fleet_workers::Workers;
    /// let workers = Workers::builder().on_end(|ended| eprintln!("{ended}")).start();
    /// ```
    pub fn on_end(mut self, on_end: impl Fn(&Ended) + Send + Sync + 'static) -> Self {
        self.0.on_end = Some(Box::new(on_end));
        self
    }

    /// Returns the `Workers`, which have no groups yet.
    pub fn start(self) -> Workers {
        Workers(Arc::new(self.0))
    }
}

impl Workers {
    /// Makes `Workers` without resources.
    pub fn new() -> Self {
        Self::builder().start()
    }

    /// Returns a builder. Use it to give the workers shared resources.
    pub fn builder() -> WorkersBuilder {
        WorkersBuilder::default()
    }

    /// Makes a group of workers of type `W`. Groups with different worker types can have the same name.
    pub fn make_group<W: Worker>(&self, name: &str) -> GroupBuilder<W> {
        GroupBuilder::new(self.0.clone(), name)
    }

    /// Makes a group whose members call this closure for each message.
    ///
    /// ```
    /// # use fleet_workers::{Failure, Workers};
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), Failure> {
    /// let doubles = Workers::new().make_pool("doubles", 10, |number: u64| async move { number * 2 }).await?;
    /// assert_eq!(doubles.ask_one(21).await?, 42);
    /// # Ok(()) }
    /// ```
    pub fn make_pool<M: Send + 'static, F: Future<Output: Send + 'static> + Send + 'static>(
        &self,
        name: &str,
        count: impl Into<Size>,
        work: impl Fn(M) -> F + Send + Sync + 'static,
    ) -> GroupBuilder<Each<M, F::Output>> {
        self.make_group(name).run(Each::new(work), count)
    }

    /// Returns the group of this name, even if no process has made it yet.
    pub fn group<W: Worker>(&self, name: &str) -> Group<W> {
        Group(LocalGroup::of(&self.0, name))
    }

    /// Puts groups with different worker types under one supervisor:
    /// `workers.together(RestForOne).group(lines).group(pool).await?`.
    pub fn together(&self, strategy: Strategy) -> Together {
        Together::new(self.0.clone(), strategy)
    }

    /// Returns an inbox that turns an existing task, such as a connection handler, into a worker. Other tasks can send
    /// to the worker through the reference from [`Inbox::myself`], or through any group that the worker joins. Dropping
    /// the inbox ends the worker. The task should end when `recv` returns `None`.
    pub fn attach<M: Send + 'static, R: Send + 'static>(&self) -> Inbox<Attached<M, R>> {
        Attached::inbox(&self.0, None, DEFAULT_INBOX)
    }

    /// Returns a stream of the messages that no worker handled.
    pub fn undelivered(&self) -> UndeliveredMessages {
        self.0.undelivered_queue.open()
    }

    /// Returns an overview of the workers in this process. The call briefly inspects every group member, and is meant
    /// for a monitor that polls every few seconds.
    pub fn overview(&self) -> Overview {
        self.0.overview()
    }

    /// Ends all workers, starting with the newest group. The workers handle the messages in their inboxes, and then
    /// end. Workers that are still running at the end of the grace period are aborted. After the shutdown, no group can
    /// be made. Call and await this at the end of `main`.
    pub fn shutdown(&self) -> Shutdown {
        Shutdown { context: self.0.clone(), grace: SHUTDOWN_GRACE }
    }
}

/// Returned by [`Workers::shutdown`]. Await it to end all workers.
#[must_use = "the shutdown begins when it is awaited"]
pub struct Shutdown {
    context: Arc<Context>,
    grace: Duration,
}

impl Shutdown {
    /// Sets the grace period, after which workers that are still running are aborted. Default: [`SHUTDOWN_GRACE`].
    pub fn grace(mut self, grace: Duration) -> Self {
        self.grace = grace;
        self
    }
}

impl IntoFuture for Shutdown {
    type Output = ();
    type IntoFuture = BoxFuture<()>;

    fn into_future(self) -> BoxFuture<()> {
        Box::pin(async move { self.context.shut_down(self.grace).await })
    }
}

impl<W: Worker> WorkerContext<W> {
    /// Returns the `Workers` that this worker belongs to. Use it to look up groups or to make new ones.
    pub fn workers(&self) -> Workers {
        Workers(self.core.context.clone())
    }
}
