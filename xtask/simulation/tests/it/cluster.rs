//! The nodes and clients of a run, and its trace.

use std::cell::{Cell, RefCell};
use std::sync::Arc;
use std::time::Duration;

use dist_agent::state_machine::registry::Registry;
use dist_agent::{AgentError, Agents, AgentsConfig};
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use raft_kv::{KeyedTypes, Kv};
use rafted_value::{ReplicaId, StoreConfig};
use testkit::Random;
use testkit::faults::{Faults, Nodes};
use testkit::fleet::World;
use testkit::machines::Machines;
use testkit::wait::Wait;
use tokio::runtime::Handle;
use tokio::time::{Instant, sleep};

use crate::plan::Plan;

/// All faults end long before this timeout. A request that has not succeeded by then is stuck.
pub const PATIENT: Wait = Wait { timeout: Duration::from_secs(180), interval: Duration::from_millis(100) };

/// The size of a log file. It is small, so that files get reused. But a record may fill at most half a file, and a move
/// of a shard writes records of 2 MiB.
pub const SEGMENT_BYTES: u64 = 5 << 20;

/// How long the faults must have ended until no request of a dead caller is in flight.
const CALM_AFTER: Duration = Duration::from_secs(2);

/// A node's handle, once the node serves.
type Serving = Arc<Mutex<Option<Agents>>>;

/// Returns the modules of a starting node, and adds to its settings.
pub type Program<'a> = &'a dyn Fn(usize, AgentsConfig) -> (Registry, AgentsConfig);

pub struct Cluster<'a> {
    pub plan: &'a Plan,
    pub world: &'a World,
    pub faults: Faults<'a>,
    /// Each client has its own routes, so one client may still ask a leader that the other knows to be replaced.
    pub clients: Vec<Agents>,
    machines: &'a Machines,
    program: Program<'a>,
    /// The entry of a node is `None` while it has no power.
    nodes: RefCell<Vec<Option<Serving>>>,
    began: Instant,
    /// When the last round of faults has ended; `None` during a round.
    pub calm_since: Cell<Option<Instant>>,
    /// How many workloads wait for a calm cluster. The next round waits for them.
    pub waiting_for_calm: Cell<usize>,
    /// While this is set, the faults continue beyond the rounds of the plan.
    pub wants_more_faults: Cell<bool>,
    /// While this is set, the workloads and the next round wait. Constant moves or damage keep a purge from ending.
    pub awaits_purge: Cell<bool>,
    pub has_ended: Cell<bool>,
    /// The replicas in whose tables a bit was flipped, with their groups.
    pub damaged: RefCell<Vec<(ReplicaId, String)>>,
}

impl<'a> Cluster<'a> {
    pub async fn new(plan: &'a Plan, (world, machines): (&'a World, &'a Machines), program: Program<'a>) -> Self {
        let mut cluster = Self {
            plan,
            world,
            faults: Faults::new(world, machines),
            clients: Vec::new(),
            machines,
            program,
            nodes: RefCell::new(vec![None; world.count()]),
            began: Instant::now(),
            calm_since: Cell::new(Some(Instant::now())),
            waiting_for_calm: Cell::new(0),
            wants_more_faults: Cell::new(false),
            awaits_purge: Cell::new(false),
            has_ended: Cell::new(false),
            damaged: RefCell::default(),
        };
        (0..world.count()).for_each(|node| cluster.start(node));
        cluster.all_serving().await;
        for name in ["writer", "reader"] {
            cluster.clients.push(Agents::from_client(raft_kv::Client::new(world.connect(name).await)));
        }
        cluster
    }

    /// Returns the nodes that serve, with their numbers.
    pub fn serving(&self) -> Vec<(usize, Agents)> {
        let nodes = self.nodes.borrow();
        nodes.iter().enumerate().filter_map(|(node, serving)| Some((node, serving.as_ref()?.lock().clone()?))).collect()
    }

    /// Notes that the run has reached a path for which a test looks.
    pub fn reach(&self, path: &str) {
        self.note(format!("reached: {path}"));
    }

    pub async fn all_serving(&self) {
        PATIENT.until("all nodes serve", async || self.serving().len() == self.world.count()).await;
    }

    /// Pauses between two requests. Returns `false` when the faults have ended.
    pub async fn continues(&self, random: &mut Random, max_pause_ms: u64) -> bool {
        sleep(random.ms(0..max_pause_ms)).await;
        PATIENT.until("the purge ends", async || !self.awaits_purge.get()).await;
        !self.has_ended.get()
    }

    /// Waits until a request with an unknown outcome has either run or never will.
    pub async fn calm(&self) {
        self.waiting_for_calm.update(|count| count + 1);
        PATIENT.until("the faults pause", async || self.calm_since.get().is_some()).await;
        self.all_serving().await;
        sleep(CALM_AFTER).await;
        self.waiting_for_calm.update(|count| count - 1);
    }

    /// Sends a request from a random client or node.
    pub async fn anywhere<T: Send + 'static, F: Future<Output = Result<T, AgentError>> + Send + 'static>(
        &self,
        random: &mut Random,
        request: impl FnOnce(Agents) -> F,
    ) -> Result<T, AgentError> {
        match random.percent(50) {
            true => on(Handle::current(), request(self.clients[random.below(2)].clone()).boxed()).await,
            false => self.on_node(random, request).await,
        }
    }

    /// Sends a request from a random node, which may be paused or lose power meanwhile.
    pub async fn on_node<T: Send + 'static, F: Future<Output = Result<T, AgentError>> + Send + 'static>(
        &self,
        random: &mut Random,
        request: impl FnOnce(Agents) -> F,
    ) -> Result<T, AgentError> {
        let Some((node, agents)) = random.pick(&self.serving()).cloned() else {
            return Err(AgentError::not_happened("no node serves".into()));
        };
        on(self.machines.handle(node), request(agents).boxed()).await
    }
}

async fn on<T: Send + 'static>(
    machine: Handle,
    request: BoxFuture<'static, Result<T, AgentError>>,
) -> Result<T, AgentError> {
    let lost = |_| Err(AgentError::unknown("the calling node has lost power".into()));
    machine.spawn(request).await.unwrap_or_else(lost)
}

/// Returns the text of an error that a fault can explain. Panics on any other error.
#[track_caller]
pub fn explained(error: AgentError) -> String {
    assert!(error.is_unknown() || error.is_retryable(), "no fault explains this error: {error}");
    error.to_string()
}

impl Nodes for Cluster<'_> {
    /// Adds a line to the trace. The count of datagrams shows the first line at which two runs differ.
    fn note(&self, event: String) {
        println!("{:8.3} {:7} {event}", self.began.elapsed().as_secs_f64(), self.world.net().traffic().sent);
    }

    fn forget(&self, node: usize) {
        self.nodes.borrow_mut()[node] = None;
    }

    fn start(&self, node: usize) {
        if self.nodes.borrow()[node].is_some() {
            return;
        }
        self.note(format!("{} starts", self.world.name(node)));
        let serving = Arc::downgrade(self.nodes.borrow_mut()[node].insert(Serving::default()));
        // The records of types and conversions are real files.
        std::fs::create_dir_all(self.world.directory(node)).unwrap();
        let disk = self.faults.disk(node);
        let store =
            self.plan.memory_bytes[node].into_iter().fold(StoreConfig::default(), StoreConfig::with_memory_bytes);
        // Cover both kinds of flushes.
        let store = if node == 1 { store.with_small_drafts() } else { store };
        let builder = self.world.builder(node).store_config(store.with_faulty_disk(disk.clone(), SEGMENT_BYTES));
        let config = AgentsConfig::default().with_tick_interval(Duration::from_millis(100)).unwrap();
        let (registry, config) = {
            // An app's runners of tasks must end with their machine.
            let machine = self.machines.handle(node);
            let _entered = machine.enter();
            (self.program)(node, config)
        };
        let (registry, config) = (Arc::new(registry), config.with_shards(1).unwrap());
        let types = KeyedTypes::new().with::<dist_agent::blob::Blob>();
        let (builder, types) = Agents::register(builder, types, registry.clone(), &config).unwrap();
        self.machines.handle(node).spawn(async move {
            let ready = async {
                let fleet = builder.start().await?;
                fleet.ready().await.map(|()| fleet)
            };
            let fleet = match ready.await {
                // The power has failed during the start, so the machine is about to be reset.
                Err(_) if disk.crashed() => return,
                fleet => fleet.expect("the node starts"),
            };
            let agents = Agents::start(Kv::start(fleet, types), registry, config).await;
            serving.upgrade().inspect(|serving| *serving.lock() = Some(agents.clone()));
            // Keep a handle, so that the node ends together with its machine.
            std::future::pending::<()>().await;
        });
    }
}
