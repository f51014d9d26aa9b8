//! A simulated node. It always has a disk. While it runs, it also has a store, a task that writes the log, and possibly
//! a replica.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use checked_locks::Subscription;
use tokio::task::JoinHandle;
use tokio::time::Instant;

use super::checker::{Checker, Observer};
use super::clock::VirtualClock;
use super::counts::Event;
use super::network::SimulatedNetwork;
use super::plant::Plant;
use super::value::Chain;
use crate::config::GroupConfig;
use crate::disk::faulty::FaultyDisk;
use crate::error::StartError;
use crate::replica::{ReplicaSpec, UntypedReplica};
use crate::rpc::ClusterTag;
use crate::runtime::{Scope, random_range};
use crate::status::{Member, ReplicaId, Status};
use crate::storage::store::Store;
use crate::storage::wal::{AppendStep, Appender, LogEnd, LogView, WalConfig};
use crate::value::erased_value::ValueFactory;

pub(crate) const GROUP: &str = "chain";
/// The size of a segment (one file of the log). It is small, so that segments get reused. But it must be at least twice
/// the size of the largest record, and one record may hold a whole snapshot.
const SEGMENT_BYTES: u64 = 192 * 1024;
/// The maximum duration of one write and sync of the log, in milliseconds.
const MAX_SYNC: u64 = 5;
/// The maximum duration of one write and sync on a slow disk, in milliseconds.
const MAX_SLOW_SYNC: u64 = 300;
const DIR: &str = "/data";
/// How long the simulation waits for an operation of a node.
const OPERATION_TIMEOUT: Duration = Duration::from_secs(1);
/// How often the task that writes the log checks for work.
const IDLE: Duration = Duration::from_millis(1);

/// The state that all nodes of a simulation share.
#[derive(Clone)]
pub(crate) struct SharedEnvironment {
    pub(crate) network: SimulatedNetwork,
    pub(crate) checker: Arc<Checker>,
    pub(crate) plant: Plant,
    pub(crate) config: GroupConfig,
    /// Whether the nodes write their logs and run user code on real threads, as they do outside tests.
    pub(crate) has_threads: bool,
}

pub(crate) struct Node {
    pub(crate) name: String,
    pub(crate) disk: FaultyDisk,
    pub(crate) clock: Arc<VirtualClock>,
    pub(crate) running: Option<RunningNode>,
    /// When the node must be started again.
    pub(crate) start_at: Option<Instant>,
    /// The maximum duration of one write and sync on this node's disk, in milliseconds.
    max_sync: Arc<AtomicU64>,
}

pub(crate) struct RunningNode {
    pub(crate) scope: Scope,
    pub(crate) store: Store,
    pub(crate) replica: Option<UntypedReplica>,
    failed: Subscription<Option<String>>,
    /// The task that writes the log. `None` if a thread writes it.
    writer: Option<JoinHandle<()>>,
}

/// How a node stops.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) enum End {
    /// The process is killed. No written data is lost.
    Killed,
    /// The process shuts down gracefully. It is killed if the shutdown takes more than a second.
    Stopped,
    /// Power is lost. Anything that was not synced may be lost.
    PowerLost,
    /// The disk is lost.
    DiskLost,
}

impl Node {
    pub(crate) fn new(name: &str, start: Instant, plant: Plant) -> Self {
        let clock = Arc::new(VirtualClock::new(start));
        let disk = new_disk(plant);
        let max_sync = Arc::new(AtomicU64::new(MAX_SYNC));
        Self { name: name.to_owned(), disk, clock, running: None, start_at: None, max_sync }
    }

    /// Opens the disk, and starts the replica that is stored there.
    pub(crate) async fn start(&mut self, environment: &SharedEnvironment, seed: u64) -> Result<(), StartError> {
        let scope = Scope::new(seed);
        let config = WalConfig::default().with_segment_bytes(SEGMENT_BYTES).with_cache_bytes(4096);
        let (dir, clock) = (Path::new(DIR), self.clock.clone());
        let (store, writer) = if environment.has_threads {
            (Store::open_pausing(&self.disk, dir, &self.name, clock, config)?, None)
        } else {
            let disk = Arc::new(self.disk.clone());
            let (store, appender) =
                scope.run(async { Store::open_stepped(disk, dir, &self.name, clock, config) }).await?;
            (store, Some(scope.spawn(write(appender, self.max_sync.clone()))))
        };
        environment.plant.on_start(&store);
        let failed = store.failure();
        let mut running = RunningNode { scope, store, replica: None, failed, writer };
        let started = running.start_replica(&self.name, &self.disk, environment).await;
        self.start_at = None;
        self.running = Some(running);
        started
    }

    /// Creates a replica on this node, if there is none, and starts it.
    pub(crate) async fn create_replica(&mut self, environment: &SharedEnvironment) -> Result<(), StartError> {
        let Some(running) = &mut self.running else { return Ok(()) };
        if running.replica.is_none() {
            let store = running.store.clone();
            let created = running.scope.spawn(async move { store.create_replica(GROUP, 0, Vec::new()).await });
            // On a full disk, creating the replica blocks, so this wait times out. A later call of this function tries
            // again.
            if let Ok(Ok(created)) = tokio::time::timeout(OPERATION_TIMEOUT, created).await {
                created?;
                running.start_replica(&self.name, &self.disk, environment).await?;
            }
        }
        Ok(())
    }

    /// Deletes the replica, which the group has removed.
    pub(crate) async fn remove_replica(&mut self, environment: &SharedEnvironment) {
        let Some(running) = &mut self.running else { return };
        if let Some(replica) = running.replica.take() {
            environment.network.detach(&self.name);
            let (store, id) = (running.store.clone(), replica.spec().replica);
            let removal = running.scope.spawn(async move {
                replica.shutdown().await;
                // Ignore errors: if the disk has failed, the next start notices it.
                let _ = store.remove_replica(id).await;
            });
            let _ = tokio::time::timeout(OPERATION_TIMEOUT, removal).await;
        }
    }

    /// Shuts the node down gracefully, within [`OPERATION_TIMEOUT`]. [`Node::end`] later aborts any tasks that are
    /// still running.
    pub(crate) async fn stop(&mut self, environment: &SharedEnvironment) {
        environment.network.detach(&self.name);
        let Some(running) = &mut self.running else { return };
        let (store, replica) = (running.store.clone(), running.replica.take());
        let stopping = running.scope.spawn(async move {
            if let Some(replica) = replica {
                replica.shutdown().await;
            }
            store.close().await;
        });
        let stopped = async {
            let _ = stopping.await;
            if let Some(writer) = &mut running.writer {
                let _ = writer.await;
            }
        };
        let _ = tokio::time::timeout(OPERATION_TIMEOUT, stopped).await;
    }

    pub(crate) fn end(&mut self, environment: &SharedEnvironment, how: End, seed: u64) {
        if environment.has_threads {
            // The node's threads may keep running for a moment. Anything that they still write is lost at the restart,
            // so they must not acknowledge it. Cut the power to make these writes fail.
            self.disk.cut_power();
        }
        if let Some(running) = self.running.take() {
            running.scope.end();
        }
        environment.network.detach(&self.name);
        self.disk = match how {
            End::Killed | End::Stopped => self.disk.reopen(),
            End::PowerLost => self.disk.restart(seed),
            End::DiskLost => new_disk(environment.plant),
        };
        if how == End::PowerLost && self.has_torn_tail() {
            environment.checker.count(Event::TornTail);
        }
    }

    fn has_torn_tail(&self) -> bool {
        let log = LogView::read(&self.disk, &Path::new(DIR).join("wal"));
        matches!(log.and_then(|log| log.end()), Ok(LogEnd::Torn { .. }))
    }

    /// Makes the node's disk slow, or fast again.
    pub(crate) fn set_slow(&self, is_slow: bool) {
        self.max_sync.store(if is_slow { MAX_SLOW_SYNC } else { MAX_SYNC }, Ordering::Relaxed);
    }

    /// If the node has lost power or its log has failed, returns how the simulation must stop the node.
    pub(crate) fn must_end(&self) -> Option<End> {
        let running = self.running.as_ref()?;
        if self.disk.crashed() {
            return Some(End::PowerLost);
        }
        running.failed.get().is_some().then_some(End::Killed)
    }

    pub(crate) fn replica(&self) -> Option<&UntypedReplica> {
        self.running.as_ref()?.replica.as_ref()
    }

    pub(crate) fn status(&self) -> Option<Status> {
        self.replica().map(UntypedReplica::status)
    }

    pub(crate) fn id(&self) -> Option<ReplicaId> {
        Some(self.replica()?.spec().replica)
    }

    pub(crate) fn member(&self, decided_at: u64) -> Option<Member> {
        let node = self.running.as_ref()?.store.node().node_id;
        Some(Member { name: self.name.clone(), node, zone: String::new(), decided_at, addresses: Vec::new() })
    }

    /// Returns the replica's id and its last log index. If the replica's snapshot covers a higher index, returns that
    /// index instead.
    pub(crate) fn log_end(&self) -> Option<(ReplicaId, Option<u64>)> {
        let id = self.id()?;
        let state = self.running.as_ref()?.store.wal().state(id.get())?;
        let of_snapshot = state.snapshot.and_then(|pointer| pointer.position);
        Some((id, state.last.max(state.last_purged).max(of_snapshot).map(|position| position.index)))
    }

    /// Returns the last index that the value has applied, and the length and the hash of its list.
    pub(crate) fn state(&self) -> Option<(u64, u64, u64)> {
        self.replica()?.read_local(|chain: &Chain, context| (context.index(), chain.items.len() as u64, chain.hash))
    }

    pub(crate) fn items(&self) -> Option<Vec<u64>> {
        self.replica()?.read_local(|chain: &Chain, _| chain.items.clone())
    }
}

impl RunningNode {
    async fn start_replica(
        &mut self,
        name: &str,
        disk: &FaultyDisk,
        environment: &SharedEnvironment,
    ) -> Result<(), StartError> {
        let Some(stored) = self.store.replicas().into_iter().find(|stored| stored.group == GROUP) else {
            return Ok(());
        };
        let spec = ReplicaSpec {
            group: GROUP.into(),
            incarnation: 0,
            replica: stored.replica,
            cluster: ClusterTag::default(),
            config: environment.config.clone(),
            is_alone: false,
        };
        let observer =
            Observer { node: name.to_owned(), checker: environment.checker.clone(), plant: environment.plant };
        let factory = ValueFactory::of::<Chain>(Some(Arc::new(observer)));
        let (store, transport) = (self.store.clone(), environment.network.transport(name));
        // The task cannot be aborted, because the simulation never stops a node whose replica is still starting.
        let starting = self.scope.spawn(async move { UntypedReplica::start(&store, spec, factory, transport).await });
        let replica = starting.await.map_err(|error| StartError::Invalid(error.to_string()))??;
        if environment.plant == Plant::DropSessions {
            replica.forget_sessions();
        }
        environment.network.attach(name, replica.clone(), &self.scope, disk);
        self.replica = Some(replica);
        Ok(())
    }
}

fn new_disk(plant: Plant) -> FaultyDisk {
    let disk = FaultyDisk::default();
    if plant == Plant::AcknowledgeBeforeSync {
        disk.lie();
    }
    disk
}

/// Writes the log batch by batch. Each batch takes a random time.
async fn write(mut appender: Appender, max_sync: Arc<AtomicU64>) {
    loop {
        match appender.step() {
            AppendStep::Wrote => {
                let max = Duration::from_millis(max_sync.load(Ordering::Relaxed));
                tokio::time::sleep(random_range(Duration::ZERO..max)).await;
            }
            AppendStep::Idle => tokio::time::sleep(IDLE).await,
            AppendStep::Full => tokio::time::sleep(Duration::from_millis(MAX_SYNC)).await,
            AppendStep::Stopped => return,
        }
        if let AppendStep::Stopped = appender.retry_full_disk() {
            return;
        }
    }
}
