//! Runs *live workers* (supervised async tasks that are not replicated) on a node, next to its agents. The workers
//! start once the node serves requests, and stop before the node does. The HTTP interface lists them.

use std::sync::Arc;
use std::time::Duration;

use dist_agent_api::bodies::WorkerRow;
use dist_agent_api::time::rfc3339;
use dist_agent_core::id::IdError;
use dist_agent_core::state_store::AgentStateStore;
use fleet_workers::monitoring::{GroupOverview, RegistryOverview};
use fleet_workers::{Failure, Workers};
use tokio::sync::oneshot;

use super::NodeBuilder;
use super::http::live_workers::{self, LiveWorkers};
use super::own_code::{NodeHandle, OwnCodeError, outcome_of};

/// How long a stopping node waits for its workers to move to other nodes or to stop.
const END_GRACE: Duration = Duration::from_secs(10);

/// The maximum length of a failure message in the list of workers, in characters.
const MAX_FAILURE_CHARS: usize = 300;

impl NodeHandle {
    /// Returns a store that saves the states of workers in agents, so that the states survive crashes. These agents
    /// belong to the given quota (tenant).
    pub fn state_store(&self, quota: &str) -> Result<Arc<AgentStateStore>, IdError> {
        AgentStateStore::new(self.agents(), quota).map(Arc::new)
    }
}

impl NodeBuilder {
    /// Runs live workers on the node, in addition to its agents. `begin` starts the workers and returns them. Each node
    /// calls it as soon as the node serves requests. The node waits for `begin` to return before it becomes
    /// [ready](https://github.com/dist-agent/dist-agent/blob/main/docs/reference/http-admin.md#health-and-metrics). If `begin`
    /// returns an error, the node stops with that error. `GET /v1/workers` and `ctl workers` list the workers of all
    /// nodes.
    ///
    /// Do not register named workers in `begin` itself. Spawn a task that registers them and retries after an error.
    /// Workers with a [state store](AgentStateStore) cannot start until every node runs a program that includes the
    /// store. Suppose that a rolling upgrade adds the store. If `begin` registered the workers, it would fail on the
    /// first upgraded node, and that node would stop.
    ///
    /// When a node stops, it first moves its workers to other nodes, which takes at most 10 seconds.
    ///
    /// If you call this method more than once, only the last `begin` is used.
    ///
    /// ```no_run
    /// use dist_agent::Node;
    /// use dist_agent::fleet_workers::{Each, Workers};
    ///
    /// fn main() -> std::process::ExitCode {
    ///     let node = Node::builder().built_in_modules().workers(|node| async move {
    ///         let workers = Workers::builder().fleet(node.fleet()).kind::<Each<String, u64>>().start().await?;
    ///         workers.make_pool("lengths", 10, |text: String| async move { text.len() as u64 }).await?;
    ///         Ok(workers)
    ///     });
    ///     node.main()
    /// }
    /// ```
    pub fn workers<F: Future<Output = Result<Workers, Failure>> + Send + 'static>(
        mut self,
        begin: impl FnOnce(NodeHandle) -> F + Send + 'static,
    ) -> Self {
        if self.own.get_mut().workers.is_none() {
            self.modules.add(AgentStateStore::register);
        }
        let (started, has_started) = oneshot::channel();
        let task = |node: NodeHandle| async move {
            let (stopping, handle) = (node.stopping(), node.clone());
            let workers = tokio::select! {
                begun = outcome_of(async { begin(handle).await }) => begun.map_err(OwnCodeError::Workers)?,
                () = stopping => return Ok(()),
            };
            tokio::spawn(live_workers::answer(node.fleet().clone(), Arc::new(workers.clone())));
            // Ignore the error: it means that the node is stopping.
            let _ = started.send(());
            node.stopping().await;
            workers.shutdown().grace(END_GRACE).await;
            Ok(())
        };
        self.own.get_mut().workers = Some((Box::new(|node| Box::pin(task(node))), has_started));
        self
    }
}

impl LiveWorkers for Workers {
    fn rows(&self) -> Vec<WorkerRow> {
        let overview = self.overview();
        let registries = overview.registries.iter().map(registry_row);
        overview.groups.iter().map(group_row).chain(registries).collect()
    }
}

fn group_row(group: &GroupOverview) -> WorkerRow {
    let last = group.last_failure.as_ref();
    let failure = last.map(|last| last.ending.to_string().chars().take(MAX_FAILURE_CHARS).collect::<String>());
    WorkerRow {
        name: group.name.clone(),
        r#type: "group".into(),
        kind: group.kind.to_owned(),
        balance: Some(group.balance.map(str::to_owned)),
        workers: group.load.members,
        busy: Some(group.load.busy),
        waiting: Some(group.load.waiting),
        restarts: Some(group.restarts),
        failed_at: Some(last.map(|last| rfc3339(last.at))),
        failure: Some(failure),
        ..WorkerRow::default()
    }
}

fn registry_row(registry: &RegistryOverview) -> WorkerRow {
    WorkerRow {
        name: registry.name.clone(),
        r#type: "registry".into(),
        kind: registry.kind.to_owned(),
        mode: Some(registry.mode.to_owned()),
        workers: registry.here,
        nodes: Some(registry.nodes.clone()),
        ..WorkerRow::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::own_code_tests::TestNode;

    #[tokio::test]
    async fn a_node_whose_workers_do_not_start_stops_with_their_error() {
        let builder = NodeBuilder::default().workers(|_| async { Err("the gateway is closed".into()) });
        let error = TestNode::start(builder, "").await.failure().await;
        assert_eq!(error, "this node is stopping, because its workers did not start: the gateway is closed");
    }

    #[tokio::test]
    async fn a_node_is_not_ready_while_its_workers_start_and_can_stop_meanwhile() {
        let node = TestNode::start(NodeBuilder::default().workers(|_| std::future::pending()), "").await;
        node.until("GET /readyz", "its workers are starting").await;
        assert_eq!(node.stop().await, [""; 0]);
    }
}
