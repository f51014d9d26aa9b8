//! This process's copy of the cluster's state, which records the cluster's nodes and groups. All tasks share it, and
//! one task keeps it up to date.

use std::sync::Arc;

use checked_locks::{Mirror, Mutex, Published, Subscription};
use rafted_value::LogTime;

use crate::cluster::{Cluster, Delta, NodePhase, NodeRecord};
use crate::info::{DrainProgress, ListedNode, NodeInfo, NodeList, NodeState};

/// This process's copy of the cluster's state. Reading it only clones an `Arc`.
#[derive(Debug)]
pub(crate) struct View {
    current: Published<Arc<Cluster>>,
    /// The list of nodes, derived from the cluster's state. The list is updated before `current`, so it is never older
    /// than `current`.
    nodes: Published<Arc<NodeList>>,
    pub(crate) nodes_for_users: Mirror<Arc<NodeList>>,
    /// Orders the writers. A writer must never lock both values at once, because a reader of the list may call a method
    /// that reads `current`.
    writing: Mutex<()>,
}

impl Default for View {
    fn default() -> Self {
        let (nodes, listed) = Published::channel(Arc::default());
        Self { current: Published::default(), nodes, nodes_for_users: Mirror::new(listed), writing: Mutex::new(()) }
    }
}

impl View {
    pub(crate) fn get(&self) -> Arc<Cluster> {
        self.current.get()
    }

    /// Returns the nodes, converted to the public type [`NodeInfo`].
    pub(crate) fn nodes(&self) -> Vec<NodeInfo> {
        self.get().nodes().map(|(name, record)| node_info(name, record)).collect()
    }

    /// Returns the name of each group, and the nodes to which it is assigned.
    pub(crate) fn assigned_nodes(&self) -> Vec<(String, Vec<String>)> {
        let cluster = self.get();
        let nodes = |name: &str, replicas| cluster.places(name, replicas).into_iter().map(str::to_owned).collect();
        cluster.groups().map(|(name, group)| (name.to_string(), nodes(name, group.replicas))).collect()
    }

    /// Watches the list of nodes.
    pub(crate) fn subscribe_nodes(&self) -> Subscription<Arc<NodeList>> {
        self.nodes.subscribe()
    }

    /// Watches the copy.
    pub(crate) fn subscribe(&self) -> Subscription<Arc<Cluster>> {
        self.current.subscribe()
    }

    /// Applies changes to the copy. Changes that are older than the copy are ignored.
    pub(crate) fn apply(&self, delta: Delta) {
        let _writing = self.writing.lock();
        if self.get().may_change_nodes(&delta) {
            let mut cluster = Cluster::clone(&self.get());
            cluster.apply(delta);
            self.list_nodes(&cluster);
            let cluster = Arc::new(cluster);
            self.current
                .send_if_modified(|current| std::mem::replace(current, cluster).changed_at < current.changed_at);
        } else {
            // Most changes concern only groups. Apply them in place, because a cluster may have thousands of groups.
            self.current.send_if_modified(|current| {
                let before = current.changed_at;
                Arc::make_mut(current).apply(delta);
                current.changed_at > before
            });
        }
    }

    /// Replaces the copy with a complete state, even an older one. This is needed after a recovery of the cluster,
    /// which can roll the state back.
    pub(crate) fn reset(&self, all: Delta) {
        let _writing = self.writing.lock();
        let mut cluster = Cluster::default();
        cluster.apply(all);
        self.list_nodes(&cluster);
        self.current.send_replace(Arc::new(cluster));
    }

    fn list_nodes(&self, cluster: &Cluster) {
        let revision = cluster.nodes_changed_at();
        let has_changed = self.nodes.send_if_modified(|list| {
            if list.revision == revision {
                return false;
            }
            let nodes = cluster.nodes().map(|(name, record)| ListedNode {
                info: node_info(name, record),
                revision: record.changed_at,
                instance: record.start,
                unreachable_since: record.unreachable_since.map(LogTime::from_millis),
            });
            *list = Arc::new(NodeList { revision, nodes: nodes.collect() });
            true
        });
        if has_changed {
            self.nodes_for_users.update();
        }
    }

    /// Waits until this copy includes all changes up to the log index `index`.
    pub(crate) async fn reach(&self, index: u64) {
        self.wait(|cluster| (cluster.changed_at >= index).then_some(())).await;
    }

    /// Calls `check` now and after each change of the copy, until it returns `Some`.
    pub(crate) async fn wait<T>(&self, mut check: impl FnMut(&Cluster) -> Option<T>) -> T {
        let mut changes = self.subscribe();
        loop {
            // Unlock the channel first, so that `check` may read the copy, too.
            let cluster = changes.get_and_update();
            if let Some(found) = check(&cluster) {
                return found;
            }
            drop(cluster);
            if changes.changed().await.is_err() {
                // This cannot happen, because the sender is a field of `self`, which is borrowed during this call.
                std::future::pending::<()>().await;
            }
        }
    }
}

fn node_info(name: &str, record: &NodeRecord) -> NodeInfo {
    let (state, since) = match (record.phase, record.unreachable_since) {
        (NodePhase::Dead, _) => (NodeState::Dead, record.since),
        (NodePhase::Active, Some(since)) => (NodeState::Unreachable, since),
        (NodePhase::Active, None) => (NodeState::Active, record.since),
        (NodePhase::Draining, _) => (NodeState::Draining, record.since),
    };
    NodeInfo {
        name: name.to_owned(),
        node_id: record.node_id,
        zone: record.zone.clone(),
        address: record.address.clone(),
        attributes: record.attributes.clone(),
        state,
        since: LogTime::from_millis(since),
        boot: record.boot,
        drain: record.drain.map(|drain| DrainProgress {
            replicas: drain.replicas,
            leaderships: drain.leaderships,
            since: LogTime::from_millis(drain.since),
        }),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;
    use std::thread;
    use std::time::Duration;

    use rafted_value::{Context, Value};

    use super::*;
    use crate::cluster::Command;
    use crate::cluster::tests::cluster_of;

    fn one_node() -> Delta {
        let mut cluster = cluster_of(&[(true, "")]);
        let command = Command::SetReachable { node: "n1".into(), node_id: 1, reachable: false };
        cluster.command_in(&Context::new(LogTime::from_millis(100), 100, None), command);
        cluster.delta(0).unwrap()
    }

    /// In tests, the locks abort the process if the writer takes them in the opposite order.
    #[test]
    fn a_reader_of_the_nodes_can_read_the_state() {
        let view = View::default();
        view.apply(one_node());
        assert_eq!(view.subscribe_nodes().read(|list| (list.nodes.len(), view.get().nodes().count())), (1, 1));
    }

    #[test]
    fn a_guard_of_a_user_does_not_block_the_writer() {
        let view = View::default();
        let nodes = view.nodes_for_users.subscribe();
        let before = nodes.borrow();
        view.apply(one_node());
        assert_eq!((before.nodes.len(), view.nodes().len()), (0, 1));
    }

    #[test]
    fn a_thread_that_borrows_the_nodes_can_read_the_state_while_nodes_change() {
        const LAST_INDEX: u64 = 2_000;
        let mut view = View::default();
        view.nodes_for_users.max_wait = Duration::from_secs(60);
        let (view, (done, ended)) = (Arc::new(view), mpsc::channel());
        let written = view.clone();
        thread::spawn(move || {
            let mut cluster = cluster_of(&[(true, "")]);
            for index in 100..=LAST_INDEX {
                let command = Command::SetReachable { node: "n1".into(), node_id: 1, reachable: index % 2 == 1 };
                cluster.command_in(&Context::new(LogTime::from_millis(index), index, None), command);
                written.apply(cluster.delta(written.get().changed_at).unwrap());
            }
        });
        thread::spawn(move || {
            let (nodes, mut seen) = (view.nodes_for_users.subscribe(), 0);
            while seen < LAST_INDEX {
                let list = nodes.borrow();
                thread::yield_now();
                seen = view.get().changed_at;
                assert!(list.revision >= seen, "the list is older than the state");
            }
            done.send(()).unwrap();
        });
        ended.recv_timeout(Duration::from_secs(30)).expect("the reader hangs, or has panicked");
    }
}
