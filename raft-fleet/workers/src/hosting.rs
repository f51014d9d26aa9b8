//! A registry is a set of workers that all nodes can find by name. This module runs a registry's workers on this node.

use std::sync::Arc;
use std::time::Duration;

use crate::context::Context;
use crate::handover::LifecycleHandler;
use crate::local_group::{Owner, RestartableWorker};
use crate::stop_reason::StopReason;
use crate::supervisor::{Leave, Restart, Strategy};
use crate::supervisor_task::{NewWorker, SupervisorHandle};
use crate::worker::Worker;
use crate::worker::core::Core;

#[cfg(test)]
mod tests;

/// The named workers of one registry on this node. Each worker has its own arguments. If a worker fails, only that
/// worker is restarted, according to the registry's [`Restart`] policy.
///
/// When the `Hosting` is dropped, the workers end. [`Core::ended`] waits until a worker has stopped permanently, and
/// returns the reason. [`Paused`](crate::handover::Paused) pauses a worker so that it can move to another node.
pub(crate) struct Hosting {
    context: Arc<Context>,
    supervisor: SupervisorHandle,
    inbox: usize,
}

impl Hosting {
    pub(crate) fn new(context: Arc<Context>, restart: Restart, inbox: usize, grace: Duration) -> Self {
        let supervisor = SupervisorHandle::new(Strategy::OneForOne, restart, grace, context.clone());
        Self { context, supervisor, inbox }
    }

    /// Creates a worker without starting it. [`Self::begin`] starts it. `lifecycle` is notified when the worker starts
    /// and ends.
    pub(crate) fn prepare<W: Worker>(
        &self,
        name: Arc<str>,
        args: Arc<W::Args>,
        lifecycle: Arc<dyn LifecycleHandler<W>>,
    ) -> (Arc<Core<W>>, NewWorker) {
        let supervisor = self.supervisor.events.clone();
        let core = Arc::new(Core::new(self.context.clone(), Some(name), Some(supervisor), None, self.inbox));
        let worker = RestartableWorker { core: core.clone(), args, owner: Owner::Registry(lifecycle) };
        (core.clone(), (core.number, Box::new(worker)))
    }

    /// Starts workers. If the first start of a worker fails, that worker is not started again.
    pub(crate) fn begin(&self, workers: Vec<NewWorker>) {
        self.supervisor.send(move |task| task.insert(workers, 0, true, Vec::new()));
    }

    /// Asks all workers to end, including those that are still starting. `within` is the timeout after which a worker's
    /// task is aborted.
    pub(crate) fn stop(&self, ending: StopReason, within: Duration) {
        let leave = Leave { ending, finish: None, grace: Some(within) };
        self.supervisor.send(move |task| drop(task.remove_rank(0, Some(leave))));
    }

    /// Lets all workers handle the messages in their inboxes, and then ends the workers. Returns when they have ended.
    pub(crate) async fn end(&self, grace: Duration) {
        self.supervisor.end(0, grace).await;
    }
}
