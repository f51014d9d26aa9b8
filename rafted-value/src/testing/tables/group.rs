//! A group of [`Counters`] whose nodes have so little memory that all data moves to their tables.

use std::collections::{BTreeMap, BTreeSet};
use std::error::Error;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use checked_locks::Mutex;

use super::value::{Counters, Order, Read};
use crate::config::GroupConfig;
use crate::disk::Disk;
use crate::disk::faulty::FaultyDisk;
use crate::replica::proposal::ProposeError;
use crate::replica::{ReplicaSpec, UntypedReplica};
use crate::rpc::ClusterTag;
use crate::runtime::Scope;
use crate::sessions::encoding::{encode_command, encode_query};
use crate::status::Member;
use crate::storage::store::{Store, StoreConfig};
use crate::storage::tables::TableStats;
use crate::testing::single_replica::lead;
use crate::transport::{Body, BoxFuture, Transport, TransportError};
use crate::value::erased_value::ValueFactory;
use crate::value::wire::decode;

const DIR: &str = "/data";
pub(super) const TIMEOUT: Duration = Duration::from_secs(2);
testkit::waits!(Duration::from_secs(60), interval_ms = 20);

/// Lets the background work finish, in virtual time.
pub(super) async fn settle() {
    tokio::time::sleep(Duration::from_millis(500)).await;
}

#[derive(Default)]
struct Network {
    nodes: Mutex<BTreeMap<String, (Scope, UntypedReplica)>>,
    transfers: Mutex<u32>,
}

type Sent = BoxFuture<Result<Bytes, TransportError>>;

impl Network {
    fn send(&self, node: &str, handle: impl FnOnce(&UntypedReplica) -> BoxFuture<Bytes>) -> Sent {
        let answer = self.nodes.lock().get(node).map(|(scope, replica)| scope.spawn(handle(replica)));
        Box::pin(async move {
            tokio::time::sleep(Duration::from_millis(1)).await;
            let answer = answer.ok_or_else(|| TransportError::NotSent("the node is down".into()))?;
            answer.await.map_err(|error| TransportError::Lost(error.to_string()))
        })
    }
}

impl Transport for Network {
    fn call(&self, node: &str, request: Bytes, timeout: Duration) -> Sent {
        self.send(node, |replica| replica.handle(request, timeout))
    }

    fn call_with_body(&self, node: &str, request: Bytes, body: Box<dyn Body>, _: Duration) -> Sent {
        *self.transfers.lock() += 1;
        self.send(node, |replica| replica.handle_with_body(request, body))
    }
}

pub(super) struct Node {
    pub(super) disk: FaultyDisk,
    pub(super) has_engine: bool,
    has_small_drafts: bool,
    name: String,
    config: GroupConfig,
    network: Arc<Network>,
    /// The seed of the last start. Each start needs other random names for its files.
    seed: u64,
    scope: Scope,
    running: Option<(Store, UntypedReplica)>,
}

impl Node {
    pub(super) async fn start(&mut self) -> Result<(), Box<dyn Error>> {
        self.seed += 1;
        self.scope = Scope::new(self.seed);
        let (store, replica) = self.scope.run(self.open()).await?;
        self.network.nodes.lock().insert(self.name.clone(), (self.scope.clone(), replica.clone()));
        self.running = Some((store, replica));
        Ok(())
    }

    async fn open(&self) -> Result<(Store, UntypedReplica), Box<dyn Error>> {
        let sizes =
            if self.has_engine { StoreConfig::default().with_memory_bytes(1 << 20) } else { StoreConfig::default() };
        let sizes = if self.has_small_drafts { sizes.with_small_drafts() } else { sizes };
        let store =
            Store::open_simulated(DIR, &self.name, sizes.with_faulty_disk(self.disk.clone(), 256 << 10)).await?;
        let replica = match store.replicas().first() {
            Some(stored) => stored.replica,
            None => store.create_replica("g", 0, Vec::new()).await?,
        };
        let (cluster, config) = (ClusterTag::default(), self.config.clone());
        let spec = ReplicaSpec { group: "g".into(), incarnation: 0, replica, cluster, config, is_alone: false };
        let factory = ValueFactory::of::<Counters>(None);
        let replica = UntypedReplica::start(&store, spec, factory, self.network.clone()).await?;
        Ok((store, replica))
    }

    /// Ends the process. Unsynced data stays on the disk.
    pub(super) fn kill(&mut self) {
        self.end();
        self.disk = self.disk.reopen();
    }

    pub(super) fn lose_power(&mut self, seed: u64) {
        self.end();
        self.disk = self.disk.restart(seed);
    }

    fn end(&mut self) {
        self.disk.cut_power();
        self.scope.end();
        self.network.nodes.lock().remove(&self.name);
        self.running = None;
    }

    fn member(&self) -> Member {
        Member { name: self.name.clone(), ..Member::default() }
    }

    pub(super) fn store(&self) -> &Store {
        &self.running.as_ref().unwrap().0
    }

    pub(super) fn replica(&self) -> &UntypedReplica {
        &self.running.as_ref().unwrap().1
    }

    pub(super) fn stats(&self) -> TableStats {
        self.store().table_stats().unwrap_or_default()
    }

    pub(super) fn steps(&self) -> Option<u32> {
        self.replica().read_local(|value: &Counters, _| value.steps)
    }

    pub(super) fn files(&self, folder: &str) -> Vec<PathBuf> {
        let dir = Path::new(DIR).join(folder);
        self.disk.list(&dir).unwrap().iter().map(|name| dir.join(name)).collect()
    }

    pub(super) async fn command(&self, order: Order) -> Result<u32, ProposeError> {
        let command = encode_command::<Counters>(&order, None, 0).unwrap();
        self.replica().propose(command, TIMEOUT).await.map(|reply| decode(&reply).unwrap())
    }

    pub(super) async fn can_read(&self) -> bool {
        self.replica().read(encode_query::<Counters>(&(Read::Get(0), false)).unwrap(), TIMEOUT).await.is_ok()
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        self.end();
    }
}

pub(super) struct Group {
    pub(super) nodes: Vec<Node>,
    pub(super) leader: usize,
    /// The steps that must survive.
    pub(super) acknowledged: u32,
    sent: u32,
}

impl Group {
    /// Starts a node for each item of `engines`, which says whether it has an engine. Only the first is a member.
    pub(super) async fn start(engines: &[bool], snapshot_after_entries: u64) -> Self {
        let config = GroupConfig::default().with_snapshot_after_entries(snapshot_after_entries).unwrap();
        let (network, mut nodes) = (Arc::<Network>::default(), Vec::new());
        for (number, &has_engine) in (0_u64..).zip(engines) {
            let (name, config, network) = (format!("n{number}"), config.clone(), network.clone());
            let (disk, scope) = (FaultyDisk::default(), Scope::new(0));
            let mut node = Node {
                disk,
                has_engine,
                has_small_drafts: false,
                name,
                config,
                network,
                seed: number << 32,
                scope,
                running: None,
            };
            node.start().await.unwrap();
            nodes.push(node);
        }
        let first = nodes[0].replica();
        first.initialize([(first.spec().replica, nodes[0].member())].into()).await.unwrap();
        lead(first).await;
        Self { nodes, leader: 0, acknowledged: 0, sent: 0 }
    }

    pub(super) fn leader(&self) -> &Node {
        &self.nodes[self.leader]
    }

    /// The number of snapshots that were sent.
    pub(super) fn transfers(&self) -> u32 {
        *self.leader().network.transfers.lock()
    }

    /// Sends this many commands of `steps` steps. Returns `false` at the first error.
    pub(super) async fn write(&mut self, commands: u32, steps: u32) -> bool {
        for _ in 0..commands {
            self.sent += steps;
            let Ok(done) = self.leader().command(Order::Steps(steps)).await else { return false };
            let possible = self.acknowledged + steps..=self.sent;
            assert!(possible.contains(&done), "{done} steps instead of {possible:?}");
            self.acknowledged = done;
        }
        true
    }

    /// Writes enough for a flush, and waits for it.
    pub(super) async fn flush(&mut self) -> bool {
        let is_written = self.write(1, 70).await;
        settle().await;
        is_written
    }

    /// Restarts the first node, which then flushes even small changes to drafts.
    pub(super) async fn use_small_drafts(&mut self) {
        self.nodes[0].kill();
        self.nodes[0].has_small_drafts = true;
        self.nodes[0].start().await.unwrap();
        self.until_writable().await;
        settle().await;
    }

    /// Tries to add a learner.
    pub(super) async fn add(&self, node: usize) {
        let (leader, node) = (self.leader().replica(), &self.nodes[node]);
        let added = leader.add_learner(node.replica().spec().replica, node.member(), leader.status().members.position);
        let _ = tokio::time::timeout(TIMEOUT, added).await;
    }

    pub(super) async fn until_writable(&mut self) {
        lead(self.leader().replica()).await;
        WAIT.until("a command succeeds", async || self.write(1, 0).await).await;
    }

    /// Checks that all nodes get exactly the right rows, and keep no unused trees or snapshots.
    pub(super) async fn check(&mut self) {
        self.until_writable().await;
        for node in &self.nodes {
            eventually("the node catches up", || node.steps() == Some(self.acknowledged)).await;
            let rows = node.replica().read_local(|value: &Counters, _| value.rows());
            assert_eq!(rows, Some(Counters::rows_after(self.acknowledged)), "{}", node.name);
            let is_clean = || {
                let trees: BTreeSet<_> = node.files("tables").iter().map(|file| file.with_extension("")).collect();
                let (snapshots, stats) = (node.files("snapshots"), node.stats());
                let used = node.store().snapshots_of(node.replica().spec().replica).location();
                let is_clean = trees.len() == usize::from(stats.disk_bytes > 0)
                    && snapshots.iter().all(|file| *file == used)
                    && stats.stalled.is_empty();
                is_clean.then_some(()).ok_or(format!("{}: {trees:?}, {snapshots:?}, {stats:?}", node.name))
            };
            eventually("no file is left over", is_clean).await;
        }
    }
}
