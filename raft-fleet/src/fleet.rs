//! [`Fleet`], the public handle to a node. The submodules `client` and `group` have the handles for clients and groups.
//!
//! The methods delegate to the crate's other modules. `lifecycle` starts and stops their background tasks.

pub(crate) mod balancing;
mod leaving;
pub(crate) mod health;
mod outages;
mod import;
mod membership;
pub(crate) mod purging;
mod group_config;
mod recovery;
mod redundancy;
mod upgrades;
pub(crate) mod builder;
pub(crate) mod client;
pub(crate) mod group;
pub(crate) mod lifecycle;
pub(crate) mod local_replica;
mod stored_types;

use std::any::TypeId;
use std::collections::HashMap;
use std::fmt;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use batched_comm::{Endpoint, NodeName};
use checked_locks::Mutex;
use futures_util::FutureExt;
use rafted_value::encoded::EncodedValue;
use rafted_value::hosting::ValueFactory;
use rafted_value::requests::ClientSession;
use rafted_value::routing::GroupClient;
use rafted_value::{Role, Store, UpgradeError, Value};
use tokio::sync::broadcast;
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::cluster::{
    CLUSTER_GROUP, Cluster, Command, Drain, GroupPhase, GroupRecord, MAX_INITIAL_VALUES, NodePhase, Refusal, Reply,
};
use crate::error::{FleetError, GroupError, NodeError, NodeFailure};
use crate::event::FleetEvent;
use crate::fleet::group::{Group, LedReplica};
use crate::fleet::redundancy::{unless_drain_stalls, unusable_replica};
use crate::info::{GroupInfo, GroupState, LedGroup, NodeInfo};
use crate::node_context::{Node, Progress};

pub use self::membership::MAX_ATTRIBUTES_BYTES;

/// The maximum length of a group's name, in bytes.
pub const MAX_GROUP_NAME_BYTES: usize = 255;
/// The maximum encoded size of a group's initial value ([`Fleet::add_group_with_value`]). The cluster group, which
/// stores which nodes and groups exist, holds this value until the new group has a leader. During that time, the value
/// takes memory on every voter of the cluster group.
pub const MAX_INITIAL_VALUE_BYTES: usize = 1 << 20;
/// How long [`Fleet::reaches_cluster`] keeps returning `true` after an answer from the cluster group. Health checks
/// call that method periodically, and get no answer while the cluster group holds an election. The previous check's
/// answer must stay valid during the election. Otherwise, all nodes would appear cut off.
const REACHED_FOR: Duration = Duration::from_secs(15);
/// The timeout for a change to groups or nodes. Such changes are rare. A change is retried until this timeout, and is
/// applied only once.
const ADMIN_TIMEOUT: Duration = Duration::from_secs(20);
const CALL_TIMEOUT: Duration = Duration::from_secs(2);

/// A running node of a cluster.
///
/// Clones refer to the same node. The node stops when you call [`Fleet::shutdown`] or drop the last clone.
#[derive(Clone)]
pub struct Fleet {
    inner: Arc<FleetInner>,
}

struct FleetInner {
    node: Arc<Node>,
    types: Types,
    /// Whether the number of registered nodes has ever reached `FleetBuilder::bootstrap_expect`. The flag stays set, so
    /// that the node stays ready when other nodes leave later.
    was_complete: AtomicBool,
    /// When the cluster group last answered [`Fleet::reaches_cluster`].
    cluster_answered: Mutex<Option<Instant>>,
    /// All background tasks of the node. Dropping the set aborts them.
    tasks: Mutex<JoinSet<()>>,
}

/// A handle that does not keep the node running: see [`Fleet::downgrade`].
#[derive(Clone)]
pub struct WeakFleet(Weak<FleetInner>);

impl WeakFleet {
    /// Returns a handle to the node, or `None` if all [`Fleet`] handles have been dropped.
    pub fn upgrade(&self) -> Option<Fleet> {
        self.0.upgrade().map(|inner| Fleet { inner })
    }
}

impl fmt::Debug for WeakFleet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("WeakFleet").finish_non_exhaustive()
    }
}

/// The registered types of values.
#[derive(Clone, Default)]
pub(crate) struct Types {
    pub(crate) factories: HashMap<String, ValueFactory>,
    pub(crate) names: HashMap<TypeId, String>,
}

impl Types {
    fn name_of<V: Value>(&self) -> Result<&str, GroupError> {
        let type_name = self.names.get(&TypeId::of::<V>()).map(String::as_str);
        type_name.ok_or_else(|| GroupError::UnknownType { type_name: std::any::type_name::<V>().to_owned() })
    }
}

impl Fleet {
    pub(crate) fn new(node: Arc<Node>, tasks: JoinSet<()>, types: Types) -> Self {
        let (was_complete, tasks) = (AtomicBool::new(false), Mutex::new(tasks));
        let cluster_answered = Mutex::default();
        let fleet = Self { inner: Arc::new(FleetInner { node, types, was_complete, cluster_answered, tasks }) };
        health::start_metrics(&fleet);
        fleet
    }

    pub(crate) fn node(&self) -> &Arc<Node> {
        &self.inner.node
    }

    /// Returns a weak handle, which does not keep the node running. Use it for work that should end with the node.
    pub fn downgrade(&self) -> WeakFleet {
        WeakFleet(Arc::downgrade(&self.inner))
    }

    /// Waits until the node is registered in its cluster and its replicas run. If the cluster is new, this also waits
    /// until as many nodes are registered as `FleetBuilder::bootstrap_expect` specifies. It is an error if this program
    /// cannot use the data of one of your groups, for instance because it is too old.
    pub fn ready(&self) -> impl Future<Output = Result<(), FleetError>> + Send {
        async move {
            let node = self.node();
            let mut progress = node.lifecycle.progress.subscribe();
            let settled = progress.wait_for_some(|now| (*now != Progress::Joining).then(|| now.clone())).await;
            // The node owns the sender, so the channel never closes, and the `ShutDown` fallback is never used.
            let settled = settled.unwrap_or(Progress::Failed(NodeFailure::ShutDown));
            if let Progress::Failed(failure) = settled {
                return Err(failure.into());
            }
            let complete = node.view.wait(|cluster| self.is_complete(cluster).then_some(()));
            tokio::select! {
                () = complete => unusable_replica(node).map_or(Ok(()), |reason| Err(FleetError::Setting(reason))),
                failure = self.failed() => Err(failure.into()),
            }
        }
        .boxed()
    }

    /// Whether [`Fleet::ready`] would return immediately without an error. A ready node stays ready when other nodes
    /// leave.
    pub fn is_ready(&self) -> bool {
        let node = self.node();
        node.is_running() && self.is_complete(&node.view.get()) && unusable_replica(node).is_none()
    }

    /// Whether all expected nodes are registered now, or were at some earlier time.
    fn is_complete(&self, cluster: &Cluster) -> bool {
        let was_complete = &self.inner.was_complete;
        if cluster.nodes().count() >= self.node().joining.awaited_nodes() {
            was_complete.store(true, Ordering::Relaxed);
        }
        was_complete.load(Ordering::Relaxed)
    }

    /// Sends a request to the leader of the cluster group, and returns `true` if the leader answers. Also returns
    /// `true` if an earlier call of this method got an answer within the last 15 seconds.
    pub fn reaches_cluster(&self, timeout: Duration) -> impl Future<Output = bool> + Send {
        async move {
            let answers = self.node().changed_at(timeout).await.is_ok();
            let mut answered = self.inner.cluster_answered.lock();
            if answers {
                *answered = Some(Instant::now());
            }
            answered.is_some_and(|at| at.elapsed() < REACHED_FOR)
        }
        .boxed()
    }

    /// Waits until this node has received all changes to nodes and groups that were committed before the call. Returns
    /// `false` if that takes longer than `timeout`. In that case, this node is cut off or the cluster group has no
    /// majority, so this node's view of the cluster may be stale.
    pub fn catch_up(&self, timeout: Duration) -> impl Future<Output = bool> + Send {
        async move {
            let catching_up = async {
                let Ok(index) = self.node().changed_at(timeout).await else { return false };
                self.node().view.reach(index).await;
                true
            };
            tokio::time::timeout(timeout, catching_up).await.unwrap_or(false)
        }
        .boxed()
    }

    /// Waits until the node has permanently stopped being part of its cluster, and returns the reason. Your program
    /// should then exit.
    pub fn failed(&self) -> impl Future<Output = NodeFailure> + Send {
        self.node().failed().boxed()
    }

    /// Whether the node has stopped because it was drained. [`Fleet::failed`] returns in that case, too, but nothing
    /// went wrong: the node was asked to leave the cluster.
    pub fn was_drained(&self) -> bool {
        self.node().lifecycle.was_drained.load(Ordering::Relaxed)
    }

    /// The name of the node.
    pub fn name(&self) -> &NodeName {
        &self.node().name
    }

    /// The id of the node's data directory. A node that starts with an empty directory gets a new id.
    pub fn node_id(&self) -> u64 {
        self.node().start.node_id
    }

    /// The zone of the node; empty if it has none.
    pub fn zone(&self) -> &str {
        &self.node().profile.zone
    }

    /// The address at which other nodes reach this one.
    pub fn address(&self) -> SocketAddr {
        self.node().profile.address
    }

    /// The endpoint of the node, on which you can open mailboxes of your own. The mailbox names `raft`, `fleet` and
    /// `clients` are reserved. Clients of the cluster can send to your mailboxes, too; [`NodeName::is_client`]
    /// distinguishes clients from nodes.
    pub fn endpoint(&self) -> &Endpoint {
        &self.node().endpoint
    }

    /// The client session of this process. It gives each command a request id, so that the command runs only once. To
    /// get that id before you send the command, call [`ClientSession::open`].
    pub fn session(&self) -> &ClientSession {
        &self.node().access.session
    }

    /// A low-level client, which sends commands to any group as bytes. Use it if you encode commands yourself. A
    /// [`Group`] handle first waits until this node has learned of the group, but this client skips that wait.
    pub fn client(&self) -> &GroupClient {
        &self.node().access.client
    }

    /// Whether this node can hold replicas of groups with this registered type.
    pub fn has_type(&self, type_name: &str) -> bool {
        self.inner.types.factories.contains_key(type_name)
    }

    /// The storage of the node.
    pub fn store(&self) -> &Store {
        &self.node().store
    }

    /// Whether this node leads the cluster group, as far as it knows.
    pub fn leads_cluster(&self) -> bool {
        self.node().cluster_role.leads.get().is_some()
    }

    /// Subscribes to future changes in the cluster.
    pub fn events(&self) -> broadcast::Receiver<FleetEvent> {
        self.node().events.subscribe()
    }
}

/// Methods for groups.
impl Fleet {
    /// Adds a group that replicates a value of type `V` on `replicas` nodes, or on every node if there are fewer nodes.
    /// Returns when the group has a leader.
    ///
    /// The group elects a leader once a majority of its replicas exists. If this returns [`GroupError::NoLeader`] or
    /// [`GroupError::TypeMissing`], the group has been added nonetheless, and keeps waiting for that majority.
    pub async fn add_group<V: Value>(&self, name: &str, replicas: u32) -> Result<(), GroupError> {
        self.add(name, self.inner.types.name_of::<V>()?, replicas, None).await
    }

    /// Adds a group that starts with this value instead of `V::default()`. See also [`Fleet::import_group`].
    ///
    /// The group serves no request before it has the value. So it never starts empty, even if a node crashes or this
    /// call fails with an unknown outcome. When this returns without an error, a majority of the replicas has stored
    /// the value. If a group of this name exists, it stays as it is, and the call returns
    /// [`GroupError::AlreadyExists`]. You also get this error if an earlier call with an unknown outcome has added the
    /// group.
    ///
    /// Before you copy the value from an old group, wait for the outcome of all commands that were sent to that group.
    /// The new group does not know which commands the old one has run. If a client retries a command that the old group
    /// has run, the new group runs it a second time.
    ///
    /// The encoded value must not exceed [`MAX_INITIAL_VALUE_BYTES`] or the maximum size of a command. One node writes
    /// the value into the new group. During an upgrade, that node may run an older program that cannot decode the
    /// value (see [`Value::version_in`]). The group then serves no requests until that node is upgraded.
    pub async fn add_group_with_value<V: Value>(&self, name: &str, replicas: u32, value: &V) -> Result<(), GroupError> {
        let type_name = self.inner.types.name_of::<V>()?;
        let invalid = |error: UpgradeError| GroupError::InvalidValue { reason: error.to_string() };
        let value = EncodedValue::in_version(value, V::version_in(self.written_forms())).map_err(invalid)?;
        let (bytes, max_bytes) = (value.bytes(), MAX_INITIAL_VALUE_BYTES);
        if bytes > max_bytes {
            return Err(GroupError::ValueTooLarge { bytes, max_bytes });
        }
        self.add(name, type_name, replicas, Some(value)).await
    }

    /// Like [`Fleet::add_group`], but takes the registered name of the value's type.
    pub fn add_group_of_type<'a>(
        &'a self,
        name: &'a str,
        type_name: &'a str,
        replicas: u32,
    ) -> impl Future<Output = Result<(), GroupError>> + Send {
        async move { self.add(name, type_name, replicas, None).await }.boxed()
    }

    async fn add(
        &self,
        name: &str,
        type_name: &str,
        replicas: u32,
        value: Option<EncodedValue>,
    ) -> Result<(), GroupError> {
        check_name(name)?;
        if replicas == 0 {
            return Err(GroupError::NoReplicas);
        }
        if !self.has_type(type_name) {
            return Err(GroupError::UnknownType { type_name: type_name.to_owned() });
        }
        let (node, deadline) = (self.node(), Instant::now() + ADMIN_TIMEOUT);
        // Before sending the value, check whether nodes are still deleting a removed group of this name. Otherwise, a
        // caller that retries until the name is free would send the value with every attempt.
        if value.is_some()
            && self.catch_up(CALL_TIMEOUT).await
            && let Some((_, removed)) = node.view.get().removed().find(|(removed, _)| *removed == name)
        {
            let pending = removed.pending.iter().cloned().collect();
            return Err(group_refused(name, Refusal::CleanupOngoing { pending }));
        }
        let add = Command::AddGroup { group: name.to_owned(), type_name: type_name.to_owned(), replicas, value };
        let index = group_command(node, name, add).await?;
        let settled = node.view.wait(|cluster| settled(cluster, name, index));
        match tokio::time::timeout_at(deadline, settled).await {
            Ok(settled) => settled,
            Err(_) => Err(GroupError::NoLeader { name: name.to_owned(), waited: ADMIN_TIMEOUT }),
        }
    }

    /// Changes the number of replicas of a group while the group keeps serving requests. If there are fewer nodes than
    /// `replicas`, each node gets one replica. Returns when the change is committed; the cluster then adds or removes
    /// replicas one by one.
    pub fn set_replicas<'a>(
        &'a self,
        name: &'a str,
        replicas: u32,
    ) -> impl Future<Output = Result<(), GroupError>> + Send {
        async move {
            if replicas == 0 {
                return Err(GroupError::NoReplicas);
            }
            let set = Command::SetReplicas { group: name.to_owned(), replicas };
            group_command(self.node(), name, set).await.map(drop)
        }
        .boxed()
    }

    /// Removes a group and its data. The name is free again when every node has deleted its replica.
    pub fn remove_group<'a>(&'a self, name: &'a str) -> impl Future<Output = Result<(), GroupError>> + Send {
        let remove = Command::RemoveGroup { group: name.to_owned() };
        async move { group_command(self.node(), name, remove).await.map(drop) }.boxed()
    }

    /// Returns a handle to the group with this name. This does not check whether the group exists; the first request
    /// does.
    pub fn group<V: Value>(&self, name: &str) -> Group<V> {
        Group::new(self.node().access.clone(), name)
    }

    /// All groups of the cluster, as this node knows them.
    pub fn groups(&self) -> Vec<GroupInfo> {
        let cluster = self.node().view.get();
        // Usually all nodes have registered a group's type. In that case, skip the search for nodes that should hold a
        // replica but lack the type.
        let mut known: HashMap<&str, bool> = HashMap::new();
        let mut infos = Vec::new();
        for (name, group) in cluster.groups() {
            let type_name = group.type_name.as_str();
            let all_have_type = *known.entry(type_name).or_insert_with(|| cluster.all_have_type(type_name));
            let unable = if all_have_type { Vec::new() } else { owned(&cluster.assigned_without_type(name, group)) };
            infos.push(group_info(self.node(), name, group, unable));
        }
        infos
    }

    /// The groups that this node leads.
    pub fn led_groups(&self) -> Vec<LedGroup> {
        let hosted = self.node().replicas.all().into_iter().filter(|hosted| !hosted.is_cluster());
        let led = hosted.filter_map(|hosted| {
            let status = hosted.replica.status();
            (status.role == Role::Leader).then(|| LedGroup {
                name: hosted.group().to_owned(),
                type_name: hosted.type_name.to_string(),
                term: status.term,
            })
        });
        let mut led: Vec<_> = led.collect();
        led.sort();
        led
    }

    /// Returns this node's replica of the group if it is the leader, and `None` otherwise.
    pub fn led<V: Value>(&self, name: &str) -> Option<LedReplica<V>> {
        let hosted = self.node().replicas.of_group(name)?;
        let current = self.node().view.get().group(name)?.incarnation;
        let leads = hosted.replica.status().role == Role::Leader && hosted.incarnation() == current;
        leads.then(|| LedReplica::new(hosted, self.node().config.request_timeout()))
    }

    /// Returns the nodes that should hold the replicas of a group with this name and replica count. The preferred
    /// leader is first.
    pub fn places(&self, group: &str, replicas: u32) -> Vec<String> {
        self.node().places(&self.node().view.get(), group, replicas).into_iter().map(str::to_owned).collect()
    }
}

/// Methods for nodes.
impl Fleet {
    /// All registered nodes, as this node knows them.
    pub fn nodes(&self) -> Vec<NodeInfo> {
        self.node().view.nodes()
    }

    /// Drains a node: the node moves its leaderships and replicas to other nodes, and then leaves the cluster. It
    /// cannot join again with the same data directory.
    ///
    /// Returns when the node has left. If the drain makes no progress for two minutes, this returns an error, and the
    /// drain continues; [`NodeInfo::drain`] shows its progress. While a replica is being copied, the limit is
    /// [`MAX_COPY_WAIT`](crate::limits::MAX_COPY_WAIT) instead.
    pub fn drain<'a>(&'a self, name: &'a str) -> impl Future<Output = Result<(), NodeError>> + Send {
        async move {
            self.begin_drain(name).await?;
            self.drained(name).await
        }
        .boxed()
    }

    /// Begins to drain a node, but does not wait for it to leave. Returns an error if the node is being drained
    /// already.
    pub fn begin_drain<'a>(&'a self, name: &'a str) -> impl Future<Output = Result<(), NodeError>> + Send {
        async move { node_command(self.node(), name, Command::Drain { node: name.to_owned() }).await }.boxed()
    }

    /// Waits until a node that is being drained has left.
    pub fn drained<'a>(&'a self, name: &'a str) -> impl Future<Output = Result<(), NodeError>> + Send {
        async move {
            let still_draining =
                |replicas, waited| NodeError::StillDraining { name: name.to_owned(), replicas, waited };
            let left = |cluster: &Cluster, seen: Option<Drain>| match cluster.node(name) {
                None => Some(Ok(None)),
                Some(record) if record.phase != NodePhase::Draining => {
                    Some(Err(NodeError::Cancelled { name: name.to_owned() }))
                }
                Some(record) => (record.drain != seen).then_some(Ok(record.drain)),
            };
            // Update this node's copy of the cluster's state first. Otherwise, a node that has just joined could be
            // missing from the copy, and would seem to have left.
            if !self.node().is_here(name) && !self.catch_up(ADMIN_TIMEOUT).await {
                return Err(still_draining(0, ADMIN_TIMEOUT));
            }
            let mut seen = None;
            loop {
                let changed = self.node().view.wait(|cluster| left(cluster, seen));
                match unless_drain_stalls(self, name, changed).await {
                    Ok(Ok(None)) => return Ok(()),
                    Ok(Ok(progress)) => seen = progress,
                    Ok(Err(cancelled)) => return Err(cancelled),
                    Err(waited) => return Err(still_draining(seen.map_or(0, |drain| drain.replicas), waited)),
                }
            }
        }
        .boxed()
    }

    /// Cancels the drain of a node, which then gets replicas again. Returns an error if the node is already active.
    pub fn activate<'a>(&'a self, name: &'a str) -> impl Future<Output = Result<(), NodeError>> + Send {
        async move { node_command(self.node(), name, Command::Activate { node: name.to_owned() }).await }.boxed()
    }

    /// Removes a node from the cluster. The cluster then replaces the node's replicas. The node must either be
    /// unreachable or have finished draining. Otherwise, this returns an error.
    ///
    /// A removed node never returns. So this also fails while a group without a majority may need the node's data.
    pub fn remove_node<'a>(&'a self, name: &'a str) -> impl Future<Output = Result<(), NodeError>> + Send {
        async move {
            match self.groups_that_need(name, ADMIN_TIMEOUT).await {
                Some(groups) if groups.is_empty() => self.force_remove_node(name).await,
                groups => Err(NodeError::Needed { name: name.to_owned(), groups: groups.unwrap_or_default() }),
            }
        }
        .boxed()
    }

    /// Like [`Fleet::remove_node`], for a node whose data is lost. Groups without a majority then need a recovery.
    pub fn force_remove_node<'a>(&'a self, name: &'a str) -> impl Future<Output = Result<(), NodeError>> + Send {
        async move { node_command(self.node(), name, Command::RemoveNode { node: name.to_owned() }).await }.boxed()
    }
}

impl fmt::Debug for Fleet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Fleet").field("name", &self.name()).field("address", &self.address()).finish_non_exhaustive()
    }
}

/// Sends the cluster group a command that changes the group `name`. Returns the log index of the change.
async fn group_command(node: &Node, name: &str, command: Command) -> Result<u64, GroupError> {
    match node.access.cluster_command(command, ADMIN_TIMEOUT).await? {
        Reply::Done { index } => Ok(index),
        Reply::Refused(refusal) => Err(group_refused(name, refusal)),
    }
}

fn group_info(node: &Node, name: &str, group: &GroupRecord, unable: Vec<String>) -> GroupInfo {
    let cached = node.leaders.get(name).unwrap_or_default();
    let leader = cached.leader.filter(|leader| !node.peers.is_silent(leader));
    let sleeps = || node.replicas.of_group(name).is_some_and(|hosted| hosted.replica.is_asleep());
    let state = match group.phase {
        GroupPhase::Founded { .. } if leader.is_none() && node.leaderless.is_reported(name) => GroupState::Leaderless,
        GroupPhase::Forming { .. } | GroupPhase::Founded { .. } => GroupState::Forming,
        GroupPhase::Recovering => GroupState::Recovering,
        GroupPhase::Running if leader.is_none() => GroupState::Leaderless,
        GroupPhase::Running if sleeps() => GroupState::Hibernating,
        GroupPhase::Running => GroupState::Running,
    };
    GroupInfo {
        name: name.to_owned(),
        type_name: group.type_name.clone(),
        incarnation: group.incarnation,
        replicas: node.view.get().effective_replicas(group.replicas),
        unable,
        members: cached.members,
        leader: leader.and_then(|leader| leader.parse().ok()),
        term: cached.term,
        state,
    }
}

async fn node_command(node: &Node, name: &str, command: Command) -> Result<(), NodeError> {
    let refusal = match node.access.cluster_command(command, ADMIN_TIMEOUT).await? {
        Reply::Done { index } => {
            // Wait for the change to reach this node's copy of the cluster's state, so that the caller sees it.
            let _ = tokio::time::timeout(CALL_TIMEOUT, node.view.reach(index)).await;
            return Ok(());
        }
        Reply::Refused(refusal) => refusal,
    };
    let name = name.to_owned();
    Err(match refusal {
        Refusal::NodeNotFound => NodeError::NotFound { name },
        Refusal::NodeInUse => NodeError::InUse { name },
        Refusal::AlreadyDraining => NodeError::AlreadyDraining { name },
        Refusal::AlreadyActive => NodeError::AlreadyActive { name },
        Refusal::NodeDead => NodeError::Dead { name },
        Refusal::LastNode => NodeError::LastNode { name },
        Refusal::StillDraining { replicas } => {
            NodeError::StillDraining { name, replicas: replicas.unwrap_or(0), waited: Duration::ZERO }
        }
        other => NodeError::Failed(other.to_string()),
    })
}

/// Returns the result of adding a group, or `None` if the caller should keep waiting for the group's first leader.
/// Unreachable nodes may return soon, so the caller waits for them. If too few nodes know the group's type, the result
/// is an error: the nodes that lack the type must first be restarted with another program.
fn settled(cluster: &Cluster, name: &str, added_at: u64) -> Option<Result<(), GroupError>> {
    if cluster.changed_at < added_at {
        return None;
    }
    let Some(group) = cluster.group(name) else { return Some(Err(GroupError::NotFound { name: name.to_owned() })) };
    let (unable, needed) = (cluster.assigned_without_type(name, group), cluster.founders_needed(name, group.replicas));
    match group.phase {
        GroupPhase::Running => Some(Ok(())),
        GroupPhase::Forming { .. } if cluster.count_with_type(&group.type_name) < needed && !unable.is_empty() => {
            let (name, type_name) = (name.to_owned(), group.type_name.clone());
            Some(Err(GroupError::TypeMissing { name, type_name, nodes: owned(&unable), needed }))
        }
        _ => None,
    }
}

fn owned(names: &[&str]) -> Vec<String> {
    names.iter().map(|&name| name.to_owned()).collect()
}

fn check_name(name: &str) -> Result<(), GroupError> {
    let is_name = !name.is_empty() && name.len() <= MAX_GROUP_NAME_BYTES && !name.chars().any(char::is_control);
    let invalid = || GroupError::InvalidName { name: name.to_owned(), max_bytes: MAX_GROUP_NAME_BYTES };
    (is_name && name != CLUSTER_GROUP).then_some(()).ok_or_else(invalid)
}

fn group_refused(name: &str, refusal: Refusal) -> GroupError {
    let name = name.to_owned();
    match refusal {
        Refusal::GroupExists => GroupError::AlreadyExists { name },
        Refusal::CleanupOngoing { pending } => GroupError::CleanupOngoing { name, pending },
        Refusal::GroupNotFound => GroupError::NotFound { name },
        Refusal::NoNodes => GroupError::NoNodes,
        Refusal::TooManyInitialValues => GroupError::TooManyWaiting { max: MAX_INITIAL_VALUES },
        other => GroupError::Failed(other.to_string()),
    }
}

#[cfg(test)]
mod tests;
