//! The state that all tasks of a node share.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use batched_comm::{Address, CallError, Endpoint, Message, NodeName, PeerState, Request};
use checked_locks::{Mutex, Published, Subscription};
use rafted_value::error::QueryError;
use rafted_value::hosting::DirectoryStart;
use rafted_value::{ReplicaId, Store};
use tokio::sync::broadcast;
use tokio::time::Instant;

use crate::advice::Advice;
use crate::balancing_state::BalancingState;
use crate::bootstrap::{Bootstrap, BootstrapRole, Event};
use crate::cluster::{Answer, Cluster, Query};
use crate::config::FleetConfig;
use crate::discovery::log_backoff::LogBackoff;
use crate::discovery::seeds::Seeds;
use crate::disk_faults::DiskFaults;
use crate::error::NodeFailure;
use crate::event::FleetEvent;
use crate::import_state::Imports;
use crate::leave_work::LeaveWork;
use crate::messages::{BootstrapPlan, FLEET_MAILBOX, NodeStart};
use crate::node_state_file::{NodeStateFile, Refused};
use crate::purge_state::Purges;
use crate::replicas::Replicas;
use crate::replicas::rollback_gate::Gate;
use crate::replicas::wake_queue::WakeQueue;
use crate::routing::cluster_view::View;
use crate::routing::group_access::Access;
use crate::routing::leader_cache::Leaders;
use crate::routing::leaderless_since::Leaderless;
use crate::routing::peer_liveness::Peers;
use crate::routing::routes::Contacts;
use crate::upgrade::OwnUpgradeState;

/// The progress of a node's startup.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) enum Progress {
    /// The node is searching for its cluster, or registering with it.
    #[default]
    Joining,
    /// The node is registered, and its replicas run.
    Running,
    /// The node has failed or was shut down. This state is final.
    Failed(NodeFailure),
}

/// The small parts of a node's state that change. No code calls out or takes another lock while it holds their lock.
pub(crate) struct LocalState {
    /// The attributes that the node will send with its next registration. In addition to these, the registration
    /// contains an attribute that is generated from [`Profile::upgrade_state`].
    pub(crate) attributes: BTreeMap<String, String>,
    /// Why the node is not a part of its cluster yet.
    pub(crate) waiting_reason: Option<String>,
    waiting_log: LogBackoff,
    /// The replica of the cluster group, its term, and the time at which that group's leader last confirmed that the
    /// replica votes. The cluster group is the Raft group that stores which nodes and groups exist.
    pub(crate) confirmed: Option<(ReplicaId, u64, Instant)>,
    pub(crate) balancing: BalancingState,
}

impl LocalState {
    pub(crate) fn new(attributes: BTreeMap<String, String>) -> Self {
        let (waiting_log, balancing) = (LogBackoff::after(WAIT_BEFORE_LOG), BalancingState::default());
        Self { attributes, waiting_reason: None, waiting_log, confirmed: None, balancing }
    }

    /// Returns how long ago the confirmation came, if it was for this replica in this term.
    pub(crate) fn since_confirmation(&self, replica: ReplicaId, term: u64) -> Option<Duration> {
        self.confirmed.filter(|(id, at, _)| (*id, *at) == (replica, term)).map(|(_, _, since)| since.elapsed())
    }

    /// Records that the node does not wait any more.
    pub(crate) fn end_waiting(&mut self) {
        self.waiting_log.next(Instant::now().into_std(), None);
        self.waiting_reason = None;
    }
}

/// This node's leadership of the cluster group.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Leadership {
    pub(crate) term: u64,
    pub(crate) since: Instant,
}

/// The data that a node registers about itself.
pub(crate) struct Profile {
    pub(crate) zone: String,
    /// The address at which other nodes reach this one.
    pub(crate) address: SocketAddr,
    /// The names of the value types that this node's program has registered.
    pub(crate) types: BTreeSet<String>,
    /// Whether this node immediately replaces an unreachable node with the same name, instead of waiting until that
    /// node is marked as dead.
    pub(crate) replace: bool,
    /// The upgrade state that the node reports to the cluster. It says which data formats the node can read, and which
    /// formats the cluster may write.
    pub(crate) upgrade_state: OwnUpgradeState,
}

/// The state that a node needs to find and join its cluster.
pub(crate) struct Joining {
    pub(crate) seeds: Seeds,
    pub(crate) contacts: Arc<Contacts>,
    pub(crate) role: BootstrapRole,
    /// This node's settings for creating a new cluster. The field `members` is not filled in here.
    pub(crate) plan: BootstrapPlan,
    pub(crate) advice: Advice,
    /// The number of nodes with which a new cluster begins. The number is used only if this process helps to create the
    /// cluster.
    pub(crate) expected_nodes: usize,
    /// Whether this process helped to create the cluster.
    pub(crate) is_founder: AtomicBool,
}

impl Joining {
    /// Returns the number of nodes that must be registered before this node is ready. For a node that joins an existing
    /// cluster, the number is 1 (the node itself), because the node cannot know the cluster's current size.
    pub(crate) fn awaited_nodes(&self) -> usize {
        if self.is_founder.load(Ordering::Relaxed) { self.expected_nodes } else { 1 }
    }
}

/// How long a reason to wait must last before it is logged.
const WAIT_BEFORE_LOG: Duration = Duration::from_secs(2);

/// The role of this node in the cluster group.
#[derive(Default)]
pub(crate) struct ClusterRole {
    /// After a restart, this gate keeps the node's replica of the cluster group from sending and receiving messages.
    /// The gate opens once the node has verified that its data directory is not an older copy.
    pub(crate) gate: Gate,
    /// Set while this node leads the cluster group.
    pub(crate) leads: Published<Option<Leadership>>,
}

/// The state of a node's startup and shutdown.
#[derive(Default)]
pub(crate) struct Lifecycle {
    pub(crate) progress: Published<Progress>,
    /// The work that the program does before the node leaves.
    pub(crate) leave_work: LeaveWork,
    /// Whether the node was removed because it was *drained*: it moved all its replicas to other nodes in order to
    /// leave. Such a removal is intended, so it is not logged as an error.
    pub(crate) was_drained: AtomicBool,
}

/// A running node.
pub(crate) struct Node {
    pub(crate) name: NodeName,
    pub(crate) start: NodeStart,
    pub(crate) profile: Profile,
    pub(crate) joining: Joining,
    pub(crate) lifecycle: Lifecycle,
    pub(crate) cluster_role: ClusterRole,
    pub(crate) config: FleetConfig,
    pub(crate) store: Store,
    pub(crate) state_file: Arc<NodeStateFile>,
    pub(crate) endpoint: Endpoint,
    pub(crate) peers: Arc<Peers>,
    pub(crate) disk_faults: DiskFaults,
    pub(crate) purges: Purges,
    pub(crate) imports: Imports,
    pub(crate) view: Arc<View>,
    pub(crate) leaders: Arc<Leaders>,
    pub(crate) leaderless: Leaderless,
    pub(crate) local: Mutex<LocalState>,
    pub(crate) replicas: Arc<Replicas>,
    pub(crate) waking: Arc<WakeQueue>,
    pub(crate) access: Arc<Access>,
    pub(crate) events: broadcast::Sender<FleetEvent>,
}

impl Node {
    pub(crate) fn is_here(&self, node: &str) -> bool {
        self.name.as_str() == node
    }

    /// Records why the node is not a part of its cluster yet. If `is_logged` is set, also logs the reason, at growing
    /// intervals.
    pub(crate) fn set_waiting(&self, reason: String, is_logged: bool) {
        let next = self.local.lock().waiting_log.next(Instant::now().into_std(), is_logged.then_some(reason.as_str()));
        if let Some(next) = next {
            tracing::warn!(node = %self.name, "{reason}; next report in {:?}", next.again_in);
        }
        self.local.lock().waiting_reason = Some(reason);
    }

    /// Returns the nodes to which the replicas of a group are assigned, the preferred leader first.
    pub(crate) fn places<'a>(&self, view: &'a Cluster, group: &str, replicas: u32) -> Vec<&'a str> {
        let mut places = view.places(group, replicas);
        let preferred = self.local.lock().balancing.preferred_leaders.get(group).cloned();
        let preferred = preferred.and_then(|node| places.iter().position(|place| *place == node));
        if let Some(at) = preferred {
            places[..=at].rotate_right(1);
        }
        places
    }

    /// Applies an event to the bootstrap state machine. Returns the new state after it has been synced to disk.
    pub(crate) async fn bootstrap(&self, event: Event) -> Result<Bootstrap, NodeFailure> {
        self.state_file.bootstrap(self.joining.role, event, self.joining.contacts.get()).await
    }

    /// Returns the names of the nodes and clients that are connected.
    pub(crate) fn connected_peers(&self) -> HashSet<String> {
        let connected = self.endpoint.peers().into_iter().filter(|peer| matches!(peer.state, PeerState::Up { .. }));
        connected.map(|peer| peer.name.to_string()).collect()
    }

    /// Sends a request to a node, which may be this one, and returns the answer.
    pub(crate) async fn call<R: Request>(
        &self,
        node: &str,
        request: &R,
        timeout: Duration,
    ) -> Result<R::Reply, CallError> {
        self.endpoint.call(&self.mailbox_of(node)?, request, timeout).await
    }

    /// Sends a message to another node, if it is connected.
    pub(crate) fn cast<M: Message>(&self, node: &str, message: &M) {
        if let Ok(address) = self.mailbox_of(node)
            && let Err(error) = self.endpoint.try_send(&address, message)
        {
            tracing::debug!(node, %error, "message was not sent; the receiver will catch up later");
        }
    }

    fn mailbox_of(&self, node: &str) -> Result<Address, batched_comm::error::SendError> {
        let unknown = || batched_comm::error::SendError::UnknownPeer { peer: self.name.clone() };
        let name: NodeName = node.parse().map_err(|_| unknown())?;
        Address::new(&name, FLEET_MAILBOX).map_err(|_| unknown())
    }

    /// Returns the log index at which the cluster's state last changed. The read is linearizable.
    pub(crate) async fn changed_at(&self, timeout: Duration) -> Result<u64, QueryError> {
        match self.access.cluster_query(Query::ChangedAt, timeout).await? {
            Answer::ChangedAt(index) => Ok(index),
            _ => Err(QueryError::Failed("the cluster group's answer does not match the query".into())),
        }
    }

    pub(crate) fn fail(&self, failure: NodeFailure) {
        self.lifecycle.progress.send_if_modified(|progress| {
            if matches!(progress, Progress::Failed(_)) {
                return false;
            }
            if failure == NodeFailure::Removed && self.lifecycle.was_drained.load(Ordering::Relaxed) {
                tracing::info!(node = %self.name, "the node was drained, and has left the cluster");
            } else if failure != NodeFailure::ShutDown {
                tracing::error!(node = %self.name, %failure, "node failed, and no longer takes part in the cluster");
            }
            *progress = Progress::Failed(failure);
            true
        });
    }

    /// Fails the node, as [`Node::fail`] does. If the cluster has permanently refused the data directory, first records
    /// the refusal in the node's state file.
    pub(crate) async fn fail_permanently(&self, failure: NodeFailure) {
        if let Some(refused) = Refused::of(&failure)
            && let Err(error) = self.state_file.update(move |stored| stored.refused = Some(refused)).await
        {
            tracing::warn!(node = %self.name, %error, "could not record that the cluster refused this data directory");
        }
        self.fail(failure);
    }

    /// Whether this node's data directory was replaced by an older copy. `seen` is a start of this node's process that
    /// another node remembers. The directory records every start. If it has no record of `seen`, it is an older copy. A
    /// start with another `node_id` is ignored, because it used a different directory.
    pub(crate) fn is_rolled_back(&self, seen: NodeStart) -> bool {
        seen.node_id == self.start.node_id
            && self.store.starts().lack(DirectoryStart { boot: seen.boot, number: seen.number })
    }

    /// Waits until the node has failed or was shut down, and returns the reason.
    pub(crate) async fn failed(&self) -> NodeFailure {
        let mut progress = self.lifecycle.progress.subscribe();
        let failed = progress.wait_for_some(|progress| match progress {
            Progress::Failed(failure) => Some(failure.clone()),
            _ => None,
        });
        failed.await.unwrap_or(NodeFailure::ShutDown)
    }

    pub(crate) fn is_running(&self) -> bool {
        self.lifecycle.progress.read(|progress| *progress == Progress::Running)
    }

    /// Waits until the node is registered and its replicas run. If the node has failed, this never returns.
    pub(crate) async fn running(&self) {
        // The wait cannot fail, because the sender is a field of `self`.
        let _ = self.lifecycle.progress.subscribe().wait_for(|progress| *progress == Progress::Running).await;
    }
}

/// Waits until this node leads the cluster group.
pub(crate) async fn leadership(leads: &mut Subscription<Option<Leadership>>) -> Leadership {
    loop {
        if let Some(leadership) = leads.get_and_update() {
            return leadership;
        }
        if leads.changed().await.is_err() {
            std::future::pending::<()>().await;
        }
    }
}
