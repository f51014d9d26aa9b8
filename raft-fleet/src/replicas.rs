//! Creates, starts, finds, stops and removes the replicas on this node. A replica "sleeps" while its group hibernates,
//! which means that the group is idle and sends no messages. A group's "incarnation" is an epoch number that changes
//! when the group is recovered after losing its majority. The cluster group is the Raft group that stores which nodes
//! and groups exist.

mod copies;
pub(crate) mod wake_queue;
pub(crate) mod rollback_gate;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use checked_locks::{Mutex, MutexGuard, RwLock};
use rafted_value::error::{InitializeError, StartError};
use rafted_value::hosting::{ReplicaSpec, StoredReplica, UntypedReplica, ValueFactory};
use rafted_value::recovery::RecoveryPlan as LogRecoveryPlan;
use rafted_value::routing::{ClusterTag, Transport};
use rafted_value::{GroupConfig, LogTime, Member, ReplicaId, Role, Store, messages};
use tokio::sync::{Notify, Semaphore};
use tokio::task::JoinSet;
use tokio::time::Instant;

use self::copies::Copies;
use crate::cluster::replica_report::LogEnd;
use crate::cluster::{CLUSTER_GROUP, InitialValue, is_set_aside};
use crate::messages::StoppedAt;

messages! {
    /// The data that a node stores with a replica.
    pub(crate) struct ReplicaMetadata {
        /// The registered name of the group's type.
        pub(crate) type_name: String,
        /// The log position of the membership that the group had when the replica was created. `None` if the replica is
        /// one of the group's initial members.
        pub(crate) after: Option<LogEnd>,
    }
}

/// A running replica.
#[derive(Debug, Clone)]
pub(crate) struct Hosted {
    pub(crate) replica: UntypedReplica,
    pub(crate) type_name: Arc<str>,
    /// If this replica must give up its leadership, the term and the time in which it first found a successor that had
    /// not applied its log.
    pub(crate) successor_wait: Arc<Mutex<Option<(u64, Instant)>>>,
}

impl Hosted {
    pub(crate) fn id(&self) -> ReplicaId {
        self.replica.spec().replica
    }

    pub(crate) fn group(&self) -> &str {
        &self.replica.spec().group
    }

    pub(crate) fn incarnation(&self) -> u64 {
        self.replica.spec().incarnation
    }

    pub(crate) fn is_cluster(&self) -> bool {
        self.group() == CLUSTER_GROUP
    }

    /// Runs `ask`, which must make the replica start an election. Then waits until the group has a leader in a later
    /// term. `timeout` limits both steps together.
    pub(crate) async fn await_election(&self, timeout: Duration, ask: impl Future<Output = ()>) {
        let term = self.replica.status().term;
        let elected = async {
            let mut changes = self.replica.status_changes();
            ask.await;
            let is_led = || self.replica.leader_and_term().is_some_and(|(_, now)| now > term);
            while !is_led() && changes.changed().await {}
        };
        // Ignore a timeout: this replica's election timer will start another election.
        let _ = tokio::time::timeout(timeout, elected).await;
    }
}

/// Why a replica could not be created, started or removed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum ReplicaError {
    #[error("{0}")]
    Damaged(String),
    /// This program cannot use the stored data of a user's type.
    #[error("{0}")]
    Unusable(String),
    #[error("{0}")]
    Other(String),
}

/// The total number of permits of the semaphore `Replicas::changing`. Each starting replica takes one permit. The total
/// is so large that starting replicas never use up all permits.
const ALL_PERMITS: u32 = 1_024;
/// The number of locks in `Replicas::starting`.
const START_LOCKS: usize = 64;
/// [`Replicas::awake`] scans all replicas once in this many calls. The calls in between check only the replicas that
/// are recorded as awake.
const CALLS_PER_SCAN: u64 = 30;
/// How long a damaged replica is still listed after its deletion, so that an operator learns of the faulty disk.
const DAMAGE_LISTED_FOR: Duration = Duration::from_secs(600);

/// All replicas of this node.
pub(crate) struct Replicas {
    store: Store,
    types: HashMap<String, ValueFactory>,
    config: GroupConfig,
    transport: Arc<dyn Transport>,
    /// The transport for the replica of the cluster group. It sends nothing until the node knows that its data
    /// directory was not rolled back (see `rollback_gate.rs`).
    cluster_transport: Arc<dyn Transport>,
    cluster: OnceLock<ClusterTag>,
    running: RwLock<Running>,
    /// Creating or removing a replica takes all permits, so these operations run one at a time. A retried request to
    /// create a replica therefore finds the replica from the first attempt, instead of creating a second one. Starting
    /// a replica takes a single permit.
    changing: Semaphore,
    /// Striped locks that prevent two concurrent starts of the same replica. The replica's id selects the lock.
    starting: [tokio::sync::Mutex<()>; START_LOCKS],
    /// The replicas whose status may have changed.
    pub(crate) dirty: Arc<Dirty>,
    /// The replicas that were awake at the last check, or have woken since. Without this set, finding the awake
    /// replicas would require a scan that touches the memory of thousands of sleeping ones.
    awake: Arc<Mutex<BTreeSet<ReplicaId>>>,
    awake_calls: AtomicU64,
    watchers: Mutex<JoinSet<()>>,
    /// The replicas that have failed, each with the reason. An entry stays until its replica starts or is removed.
    failures: Mutex<BTreeMap<ReplicaId, ReplicaFailure>>,
    /// The damaged replicas that were deleted lately, each with the time of its deletion.
    past_damage: Mutex<Vec<(Instant, ReplicaFailure)>>,
    /// Is notified when a replica has stopped, or has failed to start.
    pub(crate) ended: Arc<Notify>,
    pub(crate) copies: Copies,
}

/// A replica that failed to start, or has stopped unexpectedly.
#[derive(Debug, Clone)]
pub(crate) struct ReplicaFailure {
    pub(crate) group: String,
    pub(crate) incarnation: u64,
    pub(crate) reason: String,
    /// Whether the replica's files are damaged. It is then replaced instead of restarted (`groups/damage.rs`).
    pub(crate) is_damaged: bool,
    /// See [`ReplicaError::Unusable`].
    pub(crate) is_unusable: bool,
}

#[derive(Default)]
struct Running {
    by_id: HashMap<ReplicaId, Hosted>,
    by_group: HashMap<String, Vec<ReplicaId>>,
}

/// A set of replicas to check. It cannot grow beyond the number of replicas.
#[derive(Debug, Default)]
pub(crate) struct Dirty {
    replicas: Mutex<BTreeSet<ReplicaId>>,
    marked: Notify,
}

impl Dirty {
    pub(crate) fn mark(&self, replica: ReplicaId) {
        self.replicas.lock().insert(replica);
        self.marked.notify_one();
    }

    /// Waits until the set is not empty, and then takes all replicas out of it.
    pub(crate) async fn take(&self) -> BTreeSet<ReplicaId> {
        loop {
            let taken = std::mem::take(&mut *self.replicas.lock());
            if !taken.is_empty() {
                return taken;
            }
            self.marked.notified().await;
        }
    }
}

impl Replicas {
    pub(crate) fn new(
        store: Store,
        types: HashMap<String, ValueFactory>,
        config: GroupConfig,
        transport: Arc<dyn Transport>,
        cluster_transport: Arc<dyn Transport>,
    ) -> Self {
        Self {
            store,
            types,
            config,
            transport,
            cluster_transport,
            cluster: OnceLock::new(),
            running: RwLock::default(),
            changing: Semaphore::new(ALL_PERMITS as usize),
            starting: [const { tokio::sync::Mutex::const_new(()) }; START_LOCKS],
            dirty: Arc::default(),
            awake: Arc::default(),
            awake_calls: AtomicU64::new(0),
            watchers: Mutex::default(),
            failures: Mutex::default(),
            past_damage: Mutex::default(),
            ended: Arc::default(),
            copies: Copies::default(),
        }
    }

    /// Sets the cluster to which the replicas belong. It never changes while the node runs.
    pub(crate) fn set_cluster(&self, cluster: ClusterTag) {
        let _ = self.cluster.set(cluster);
    }

    pub(crate) fn cluster(&self) -> Option<ClusterTag> {
        self.cluster.get().copied()
    }

    /// Returns the replica with this id.
    pub(crate) fn get(&self, id: ReplicaId) -> Option<Hosted> {
        self.running.read().by_id.get(&id).cloned()
    }

    /// Returns this node's replica of a group. If there are several, prefers the latest incarnation, then the leader,
    /// and then a replica that is a member.
    pub(crate) fn of_group(&self, group: &str) -> Option<Hosted> {
        {
            let running = self.running.read();
            if let [id] = running.by_group.get(group)?.as_slice() {
                return running.by_id.get(id).cloned();
            }
        }
        self.all_of_group(group).into_iter().max_by_key(|hosted| {
            let status = hosted.replica.status();
            let is_member = status.members.replicas.contains_key(&status.replica);
            (hosted.incarnation(), status.role == Role::Leader, is_member)
        })
    }

    pub(crate) fn all_of_group(&self, group: &str) -> Vec<Hosted> {
        let running = self.running.read();
        let ids = running.by_group.get(group).map(Vec::as_slice).unwrap_or_default();
        ids.iter().filter_map(|id| running.by_id.get(id).cloned()).collect()
    }

    pub(crate) fn all(&self) -> Vec<Hosted> {
        self.running.read().by_id.values().cloned().collect()
    }

    /// Returns the replicas that are awake, except for the replica of the cluster group, which never sleeps. Scans all
    /// replicas only once per [`CALLS_PER_SCAN`] calls.
    pub(crate) fn awake(&self) -> Vec<Hosted> {
        let mut awake = Vec::new();
        if self.awake_calls.fetch_add(1, Ordering::Relaxed).is_multiple_of(CALLS_PER_SCAN) {
            let all = self.all();
            let found = all.iter().filter(|hosted| !hosted.replica.is_asleep()).map(|hosted| hosted.id());
            self.awake.lock().extend(found);
        }
        // This cannot lose a replica that wakes concurrently. A replica first becomes awake, and then takes this lock
        // to insert itself into the set. So either this check sees that the replica is awake, or the insertion follows
        // the check.
        self.awake.lock().retain(|&id| {
            let hosted = self.get(id).filter(|hosted| !hosted.replica.is_asleep());
            let stays = hosted.is_some();
            awake.extend(hosted.filter(|hosted| !hosted.is_cluster()));
            stays
        });
        awake
    }

    /// Whether the replica was asleep at the last check, and has not woken since.
    pub(crate) fn has_slept(&self, id: ReplicaId) -> bool {
        !self.awake.lock().contains(&id)
    }

    /// Returns all stored replicas, running or not, except those that are *set aside*: kept on disk, but no longer
    /// used. A recovery of the whole cluster sets aside surplus replicas of the cluster group.
    pub(crate) fn stored(&self) -> Vec<StoredReplica> {
        self.store.replicas().into_iter().filter(|stored| !is_set_aside(stored)).collect()
    }

    /// Returns a stored replica, running or not.
    pub(crate) fn stored_as(&self, id: ReplicaId) -> Option<StoredReplica> {
        self.store.replica(id).filter(|stored| !is_set_aside(stored))
    }

    /// Creates an empty replica, or returns the existing replica with the same group, incarnation and metadata
    /// (`detail`). The replica is synced to disk when this returns.
    pub(crate) async fn get_or_create(
        &self,
        group: &str,
        incarnation: u64,
        detail: &ReplicaMetadata,
    ) -> Result<ReplicaId, ReplicaError> {
        self.factory(&detail.type_name)?;
        let bytes = rafted_value::encode(detail).map_err(failed)?.to_vec();
        let _permit = self.changing.acquire_many(ALL_PERMITS).await.map_err(failed)?;
        let same = |stored: &StoredReplica| stored.incarnation == incarnation && stored.detail == bytes;
        if let Some(stored) = self.store.replicas_of(group).into_iter().find(same) {
            return Ok(stored.replica);
        }
        self.store.create_replica(group, incarnation, bytes).await.map_err(failed)
    }

    /// Starts a stored replica, unless it is already running. A start may have to read a lot of data, so different
    /// replicas are allowed to start concurrently.
    pub(crate) async fn start(&self, id: ReplicaId) -> Result<Hosted, ReplicaError> {
        let _permit = self.changing.acquire().await.map_err(failed)?;
        let _guard = self.starting[(id.get() % START_LOCKS as u64) as usize].lock().await;
        if let Some(hosted) = self.get(id) {
            return Ok(hosted);
        }
        let stored = self.stored_as(id).ok_or_else(|| failed(format!("replica {id} is not stored here")))?;
        let (group, incarnation) = (stored.group.clone(), stored.incarnation);
        let hosted = self.open(stored).await.inspect_err(|error| {
            let (reason, is_damaged) = (error.to_string(), matches!(error, ReplicaError::Damaged(_)));
            if is_damaged {
                self.copies.note_damage(id, reason.clone());
            }
            let is_unusable = matches!(error, ReplicaError::Unusable(_));
            self.failures.lock().insert(id, ReplicaFailure { group, incarnation, reason, is_damaged, is_unusable });
            self.ended.notify_one();
        })?;
        self.failures.lock().remove(&id);
        if !self.insert(hosted.clone()) {
            hosted.replica.shutdown().await;
            return Err(failed("the node is shutting down"));
        }
        Ok(hosted)
    }

    pub(crate) fn factory(&self, type_name: &str) -> Result<&ValueFactory, ReplicaError> {
        let unknown = || {
            let what = format!("this program does not know the type {type_name}");
            failed(format!("{what}: start this node with a program that registers it"))
        };
        self.types.get(type_name).ok_or_else(unknown)
    }

    async fn open(&self, stored: StoredReplica) -> Result<Hosted, ReplicaError> {
        let detail: ReplicaMetadata = rafted_value::decode(&stored.detail).map_err(failed)?;
        let factory = self.factory(&detail.type_name)?.clone();
        let (is_cluster, is_built_in) = (stored.group == CLUSTER_GROUP, factory.is_built_in());
        let transport = if is_cluster { &self.cluster_transport } else { &self.transport };
        let spec = ReplicaSpec {
            group: stored.group,
            incarnation: stored.incarnation,
            replica: stored.replica,
            cluster: self.cluster().ok_or_else(|| failed("this node is in no cluster yet"))?,
            config: self.config.clone(),
            is_alone: false,
        };
        let started = UntypedReplica::start(&self.store, spec, factory, transport.clone()).await;
        let replica = started.map_err(|error| match error {
            // A node cannot register without its replica of the cluster group, so it cannot get that one replaced.
            StartError::Damaged { reason, .. } if !is_cluster => ReplicaError::Damaged(reason),
            StartError::Unreadable { .. } | StartError::Invalid(_) if !is_built_in => {
                ReplicaError::Unusable(error.to_string())
            }
            error => failed(error),
        })?;
        Ok(Hosted { replica, type_name: detail.type_name.into(), successor_wait: Arc::default() })
    }

    /// Adds a running replica. Returns `false` if the node is shutting down: the caller must then stop the replica.
    fn insert(&self, hosted: Hosted) -> bool {
        let id = hosted.id();
        let mut changes = hosted.replica.status_changes();
        let (dirty, ended) = (self.dirty.clone(), self.ended.clone());
        let (woken, awake) = (dirty.clone(), self.awake.clone());
        hosted.replica.sleeper().on_wake(move || {
            awake.lock().insert(id);
            woken.mark(id);
        });
        {
            let mut running = self.running.write();
            // Check under the lock. `shutdown` closes the semaphore before it empties `running`. So either this check
            // sees the closed semaphore, or `shutdown` finds this replica and stops it.
            if self.changing.is_closed() {
                return false;
            }
            running.by_group.entry(hosted.group().to_owned()).or_default().push(id);
            running.by_id.insert(id, hosted);
        }
        self.awake.lock().insert(id);
        dirty.mark(id);
        let mut watchers = self.watchers.lock();
        while watchers.try_join_next().is_some() {}
        watchers.spawn(async move {
            while changes.changed().await {
                dirty.mark(id);
            }
            dirty.mark(id);
            ended.notify_one();
        });
        true
    }

    /// Stops a replica and deletes its data. The caller must have proof that the replica is no longer needed.
    pub(crate) async fn remove(&self, id: ReplicaId) -> Result<(), ReplicaError> {
        let _permit = self.changing.acquire_many(ALL_PERMITS).await.map_err(failed)?;
        if let Some(hosted) = self.withdraw(id) {
            hosted.replica.shutdown().await;
        }
        if self.stored_as(id).is_some()
            && let Err(error) = self.store.remove_replica(id).await
        {
            if self.stored_as(id).is_some() {
                return Err(failed(error));
            }
            // The file may have been missing. If it exists, the node's next start removes it.
            tracing::warn!(replica = %id, %error, "a file of a deleted replica was not removed");
        }
        self.copies.forget(id);
        let damage = self.failures.lock().remove(&id).filter(|failure| failure.is_damaged);
        self.past_damage().extend(damage.map(|failure| (Instant::now(), failure)));
        self.dirty.mark(id);
        Ok(())
    }

    /// Stops a replica and keeps its data. Returns `false` if it was not running.
    pub(crate) async fn stop(&self, id: ReplicaId) -> bool {
        let Ok(_permit) = self.changing.acquire_many(ALL_PERMITS).await else { return false };
        let Some(hosted) = self.withdraw(id) else { return false };
        hosted.replica.shutdown().await;
        self.dirty.mark(id);
        true
    }

    /// Applies a recovery plan to a stopped replica, and starts it.
    pub(crate) async fn recover(&self, id: ReplicaId, plan: &LogRecoveryPlan) -> Result<(), ReplicaError> {
        {
            let _permit = self.changing.acquire_many(ALL_PERMITS).await.map_err(failed)?;
            self.store.recover(plan).await.map_err(failed)?;
            self.copies.state.lock().kept.remove(&id);
        }
        self.start(id).await.map(drop)
    }

    /// Makes an empty replica one of the initial members of its group, with `initial` as the group's first value. This
    /// restarts the replica. If the replica is already initialized, its data is unchanged.
    pub(crate) async fn found(
        &self,
        id: ReplicaId,
        type_name: &str,
        members: &BTreeMap<ReplicaId, Member>,
        initial: InitialValue,
    ) -> Result<(), ReplicaError> {
        let factory = self.factory(type_name)?;
        let log_time = LogTime::from_millis(initial.log_time_ms);
        self.restart_with(id, self.store.found(id, members, initial.value, log_time, factory)).await
    }

    /// Like [`Self::found`], for a group without a first value, and a replica that has already voted.
    pub(crate) async fn initialize_after_vote(
        &self,
        id: ReplicaId,
        members: &BTreeMap<ReplicaId, Member>,
    ) -> Result<(), ReplicaError> {
        self.restart_with(id, self.store.initialize_after_vote(id, members)).await
    }

    async fn restart_with(
        &self,
        id: ReplicaId,
        first_write: impl Future<Output = Result<(), InitializeError>>,
    ) -> Result<(), ReplicaError> {
        self.stop(id).await;
        // Hold no permit here, so that other replicas can be created and removed in the meantime. The write may have
        // to wait behind other work, and for disk space.
        let founded = first_write.await;
        self.start(id).await?;
        match founded {
            Ok(()) | Err(InitializeError::AlreadyInitialized) => Ok(()),
            Err(error) => Err(failed(error)),
        }
    }

    fn withdraw(&self, id: ReplicaId) -> Option<Hosted> {
        let mut running = self.running.write();
        let hosted = running.by_id.remove(&id)?;
        if let Some(ids) = running.by_group.get_mut(hosted.group()) {
            ids.retain(|other| *other != id);
            if ids.is_empty() {
                running.by_group.remove(hosted.group());
            }
        }
        Some(hosted)
    }

    /// Forgets replicas that have stopped unexpectedly, so that they can be started again. Their data stays.
    pub(crate) async fn drop_stopped(&self) {
        let Ok(_permit) = self.changing.acquire_many(ALL_PERMITS).await else { return };
        let all = self.all().into_iter();
        for id in all.filter(|hosted| hosted.replica.has_stopped()).map(|hosted| hosted.id()) {
            if let Some(hosted) = self.withdraw(id) {
                let reason = "the replica has stopped and will be restarted; see this node's log".to_owned();
                let (group, incarnation) = (hosted.group().to_owned(), hosted.incarnation());
                self.failures
                    .lock()
                    .insert(id, ReplicaFailure { group, incarnation, reason, is_damaged: false, is_unusable: false });
                hosted.replica.shutdown().await;
            }
            self.dirty.mark(id);
        }
    }

    /// Stops the replicas whose tables are damaged, and records their failures. Their data stays.
    pub(crate) async fn stop_damaged(&self) {
        let damaged = self.store.table_stats().map(|stats| stats.damaged).unwrap_or_default();
        for (id, reason) in damaged.into_iter().filter(|(id, _)| !self.is_damaged(*id)) {
            self.copies.note_damage(id, reason);
            self.stop_if_damaged(id).await;
        }
    }

    /// If a replica's files are known to be damaged, stops it, so that its group replaces it. Its data stays.
    pub(crate) async fn stop_if_damaged(&self, id: ReplicaId) {
        let Ok(_permit) = self.changing.acquire_many(ALL_PERMITS).await else { return };
        let Some(StoredReplica { group, incarnation, .. }) = self.stored_as(id) else { return self.copies.forget(id) };
        let reason = self.copies.state.lock().damaged.get(&id).cloned();
        let Some(reason) = reason.filter(|_| !self.is_damaged(id)) else { return };
        tracing::error!(group, replica = %id, reason, "replica is damaged; asking its group to replace it");
        self.failures
            .lock()
            .insert(id, ReplicaFailure { group, incarnation, reason, is_damaged: true, is_unusable: false });
        if let Some(hosted) = self.withdraw(id) {
            hosted.replica.shutdown().await;
        }
        self.dirty.mark(id);
        self.ended.notify_one();
    }

    /// Gives up a damaged or abandoned replica, but keeps its files until `groups/damage.rs` deletes them.
    pub(crate) async fn keep(&self, id: ReplicaId) {
        if self.copies.state.lock().kept.insert(id) {
            tracing::info!(replica = %id, "keeping an unused replica until a majority has verified its own files");
            self.stop_if_damaged(id).await;
            self.copies.to_settle.notify_one();
        }
    }

    /// Whether a stored replica's group must treat it as lost.
    pub(crate) fn is_given_up(&self, id: ReplicaId) -> bool {
        self.is_damaged(id) || self.copies.is_kept(id)
    }

    /// Whether a replica was stopped because of damage.
    pub(crate) fn is_damaged(&self, id: ReplicaId) -> bool {
        self.failures.lock().get(&id).is_some_and(|failure| failure.is_damaged)
    }

    /// Locks the list of the damaged replicas that were deleted within [`DAMAGE_LISTED_FOR`].
    pub(crate) fn past_damage(&self) -> MutexGuard<'_, Vec<(Instant, ReplicaFailure)>> {
        let mut past = self.past_damage.lock();
        past.retain(|(deleted, _)| deleted.elapsed() < DAMAGE_LISTED_FOR);
        past
    }

    /// Returns the replicas that failed to start or have stopped unexpectedly, with the reasons.
    pub(crate) fn failures(&self) -> Vec<ReplicaFailure> {
        self.failures.lock().values().cloned().collect()
    }

    /// Returns the name and incarnation of each group that has a stored replica on this node, but no running replica.
    pub(crate) fn not_running(&self) -> BTreeSet<StoppedAt> {
        let at = |group: &str, incarnation| StoppedAt { group: group.to_owned(), incarnation };
        let all = self.all();
        let running = all.iter().filter(|hosted| !hosted.replica.has_stopped());
        let running: BTreeSet<StoppedAt> = running.map(|hosted| at(hosted.group(), hosted.incarnation())).collect();
        let stored = self.stored().into_iter().map(|stored| at(&stored.group, stored.incarnation));
        stored.filter(|replica| !running.contains(replica)).collect()
    }

    /// Stops all replicas and keeps their data.
    pub(crate) async fn shutdown(&self) {
        self.changing.close();
        let hosted = std::mem::take(&mut *self.running.write()).by_id;
        let stopping: JoinSet<()> =
            hosted.into_values().map(|hosted| async move { hosted.replica.shutdown().await }).collect();
        stopping.join_all().await;
        self.watchers.lock().abort_all();
    }
}

fn failed(error: impl std::fmt::Display) -> ReplicaError {
    ReplicaError::Other(error.to_string())
}

/// Returns the name of a replica's type, given the `detail` that its store keeps.
pub fn stored_type_name(detail: &[u8]) -> Option<String> {
    rafted_value::decode::<ReplicaMetadata>(detail).ok().map(|detail| detail.type_name)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use bytes::Bytes;
    use futures_util::future::join_all;
    use rafted_value::routing::{Body, BoxFuture, TransportError};

    use super::*;
    use crate::cluster::Cluster;

    struct Nowhere;

    impl Transport for Nowhere {
        fn call(&self, _: &str, _: Bytes, _: Duration) -> BoxFuture<Result<Bytes, TransportError>> {
            Box::pin(async { Err(TransportError::NotSent("there is no other node".into())) })
        }

        fn call_with_body(
            &self,
            node: &str,
            request: Bytes,
            _: Box<dyn Body>,
            timeout: Duration,
        ) -> BoxFuture<Result<Bytes, TransportError>> {
            self.call(node, request, timeout)
        }
    }

    fn replicas(store: &Store) -> Replicas {
        let types = HashMap::from([("t".to_owned(), ValueFactory::of::<Cluster>(None))]);
        let nowhere: Arc<dyn Transport> = Arc::new(Nowhere);
        let replicas = Replicas::new(store.clone(), types, GroupConfig::default(), nowhere.clone(), nowhere);
        replicas.set_cluster(ClusterTag { id: 1, generation: 0 });
        replicas
    }

    fn detail() -> ReplicaMetadata {
        ReplicaMetadata { type_name: "t".into(), after: None }
    }

    #[tokio::test]
    async fn a_replica_starts_once_and_none_is_left_running_when_the_node_ends() {
        let store = Store::memory("n1");
        let replicas = replicas(&store);
        let mut ids = Vec::new();
        for group in 0..20 {
            ids.push(replicas.get_or_create(&format!("g{group}"), 1, &detail()).await.unwrap());
        }
        let (first, rest) = ids.split_at(10);
        let twice = join_all(first.iter().chain(first).map(|id| replicas.start(*id))).await;
        assert!(twice.iter().all(Result::is_ok), "{twice:?}");
        assert_eq!(replicas.all().len(), 10);
        // When the node shuts down, some of these replicas are starting, and others have not begun to start.
        let starting = join_all(rest.iter().map(|id| replicas.start(*id)));
        let (started, ()) = tokio::join!(starting, async {
            tokio::task::yield_now().await;
            replicas.shutdown().await;
        });
        assert!(replicas.all().is_empty());
        for hosted in started.into_iter().chain(twice).flatten() {
            assert_eq!(hosted.replica.status().role, Role::Stopped);
        }
        store.close().await;
    }

    #[tokio::test]
    async fn a_replica_that_has_stopped_can_be_started_again() {
        let store = Store::memory("n1");
        let (replicas, detail) = (replicas(&store), detail());
        let mut ids = Vec::new();
        for group in ["stopped", "panicked", "running"] {
            let id = replicas.get_or_create(group, 1, &detail).await.unwrap();
            replicas.start(id).await.unwrap();
            ids.push(id);
        }
        replicas.get(ids[0]).unwrap().replica.shutdown().await;
        replicas.get(ids[1]).unwrap().replica.panic_core().await;
        replicas.drop_stopped().await;
        assert!(replicas.get(ids[2]).is_some());
        for (id, group) in ids.into_iter().zip(["stopped", "panicked"]) {
            assert!(replicas.get(id).is_none() && replicas.all_of_group(group).is_empty(), "{group}");
            let again = replicas.start(id).await.unwrap();
            assert_ne!(again.replica.status().role, Role::Stopped, "{group}");
        }
        replicas.shutdown().await;
        store.close().await;
    }
}
