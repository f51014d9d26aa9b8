//! Tests a registry on real threads that pause at random (`checked_locks::pauses`). Several threads register, take
//! over and stop the same few names. A name must never have two owners, and nothing may be left at the end.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use checked_locks::Mutex;
use checked_locks::pauses::random;
use checked_locks::runs::{Timers, on_thread, or_cancel, run_seeds};
use raft_fleet::Fleet;
use raft_fleet::batched_comm::Identity;
use raft_fleet::batched_comm::test_net::TestNet;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use crate::config::DEFAULT_GRACE;
use crate::registry::NameError;
use crate::{Attached, Failure, Inbox, Registry, Worker, WorkerContext, Workers};

const SEEDS: u64 = 2;
/// One in this many seeds runs a consistent registry (one that guarantees unique names) on three nodes. Such a registry
/// needs five seconds to start. To save time, the other seeds run a default registry on one node.
const SEEDS_PER_CLUSTER: u64 = 10;
const THREADS: usize = 4;
const STEPS: usize = 40;
/// The names that workers register.
const WORKER_NAMES: [&str; 2] = ["w1", "w2"];
/// The names that existing tasks attach to.
const TASK_NAMES: [&str; 2] = ["t1", "t2"];
/// The time limit of one step. If a worker misses a wake-up, the registry ends it by force after `DEFAULT_GRACE`, and
/// the step then succeeds. This limit is shorter than `DEFAULT_GRACE`, so that a missed wake-up fails the test.
const MAX_STEP_TIME: Duration = DEFAULT_GRACE.saturating_sub(Duration::from_millis(100));

/// Records which names have an owner.
#[derive(Default)]
struct Owners {
    names: Mutex<BTreeSet<String>>,
    /// The names that have had two owners at the same time.
    doubled: Mutex<Vec<String>>,
}

/// Marks a name as owned until it is dropped.
struct Ownership(Arc<Owners>, String);

impl Ownership {
    fn new(owners: &Arc<Owners>, name: &str) -> Self {
        if !owners.names.lock().insert(name.to_owned()) {
            owners.doubled.lock().push(name.to_owned());
        }
        Self(owners.clone(), name.to_owned())
    }
}

impl Drop for Ownership {
    fn drop(&mut self) {
        self.0.names.lock().remove(&self.1);
    }
}

/// The worker owns its name from its start until it is dropped. A message makes it finish.
impl Worker for Ownership {
    const KIND: &'static str = "owner";
    type Args = ();
    type Message = ();
    type Reply = ();
    type State = ();

    async fn start((): &(), me: &WorkerContext<Self>) -> Result<Self, Failure> {
        Ok(Self::new(me.resource::<Arc<Owners>>()?, me.name().unwrap()))
    }

    async fn run(&mut self, inbox: &mut Inbox<Self>) -> Result<(), Failure> {
        inbox.recv().await;
        Ok(())
    }
}

#[derive(Clone)]
struct Node {
    fleet: Fleet,
    workers: Workers,
    started: Registry<Ownership>,
    attached: Registry<Attached<()>>,
    owners: Arc<Owners>,
    /// The attached tasks end when this channel closes.
    ended: watch::Receiver<()>,
}

#[test]
fn a_name_has_one_owner_at_a_time_and_nothing_is_left_behind() {
    run_seeds(SEEDS, Timers::Running, |seed| Box::pin(live(seed)));
}

async fn live(seed: u64) {
    let (owners, (end, ended)) = (Arc::new(Owners::default()), watch::channel(()));
    let count = if (seed + 1).is_multiple_of(SEEDS_PER_CLUSTER) { 3 } else { 1 };
    let nodes = start(seed, count, &owners, &ended).await;
    let threads: Vec<_> = nodes.iter().cycle().take(THREADS).map(|node| on_thread(node.clone().act())).collect();
    let mut acquired = 0;
    for thread in threads {
        acquired += thread.await;
    }
    assert!(acquired >= STEPS / 4, "only {acquired} requests have got a name");
    drop(end);
    for name in WORKER_NAMES {
        nodes[0].started.unregister(name).await.unwrap();
    }
    for node in &nodes {
        while !node.is_empty().await {
            sleep(Duration::from_millis(2)).await;
        }
    }
    assert_eq!(*owners.names.lock(), BTreeSet::new(), "these names are free, but still have an owner");
    assert_eq!(*owners.doubled.lock(), [""; 0], "these names have had two owners");
    for node in nodes {
        node.workers.shutdown().await;
        node.fleet.shutdown().await;
    }
}

async fn start(seed: u64, count: u16, owners: &Arc<Owners>, ended: &watch::Receiver<()>) -> Vec<Node> {
    let (net, ca) = (TestNet::new(seed), Identity::in_memory_ca().unwrap());
    let address = |node| SocketAddr::from(([127, 0, 0, 1], 7_000 + node));
    let mut fleets = Vec::new();
    for node in 0..count {
        let name = format!("n{node}");
        let builder = Fleet::builder(&name).in_test_net(&net).listen(address(node)).in_memory();
        let builder = builder.identity(ca.issue(&name).unwrap()).seeds(vec![address(0)]);
        fleets.push(builder.bootstrap_expect(count.into()).start().await.unwrap());
    }
    let mut nodes = Vec::new();
    for fleet in fleets {
        let workers = Workers::builder().resource(owners.clone()).start();
        let (mut started, mut attached) = (workers.registry(&fleet, "started"), workers.registry(&fleet, "attached"));
        if count > 1 {
            (started, attached) = (started.consistent(), attached.consistent());
        }
        let (started, attached) = (started.await.unwrap(), attached.await.unwrap());
        nodes.push(Node { fleet, workers, started, attached, owners: owners.clone(), ended: ended.clone() });
    }
    for node in &nodes {
        while !node.is_empty().await {
            sleep(Duration::from_millis(2)).await;
        }
    }
    nodes
}

impl Node {
    /// Takes random steps, and returns how many of them got a name.
    async fn act(self) -> usize {
        let mut acquired = 0;
        for _ in 0..STEPS {
            let kind = random(9);
            match timeout(MAX_STEP_TIME, self.step(kind)).await {
                Ok(Ok(has_name)) => acquired += usize::from(has_name),
                Ok(Err(NameError::Taken)) => {}
                failed => panic!("a step of kind {kind} has failed: {failed:?}"),
            }
        }
        acquired
    }

    /// Returns whether the step got a name.
    async fn step(&self, kind: u64) -> Result<bool, NameError> {
        let (worker, task) = (WORKER_NAMES[random(2) as usize], TASK_NAMES[random(2) as usize]);
        let attach = self.attached.attach(task);
        let inbox = match kind {
            0 | 1 => return self.started.register(worker, &()).await.map(|_| true),
            2 => return self.started.unregister(worker).await.map(|_| false),
            3 => {
                // Sending fails if the worker has just ended.
                self.started.whereis(worker).await?.and_then(|worker| worker.try_tell(()).ok());
                None
            }
            4 => return self.attached.unregister(task).await.map(|_| false),
            5 => Some(attach.await?),
            6 => or_cancel(attach.replacing().into_future()).await.transpose()?,
            _ => Some(attach.replacing().await?),
        };
        let Some(mut inbox) = inbox else { return Ok(false) };
        let (ownership, mut ended) = (Ownership::new(&self.owners, task), self.ended.clone());
        // Some tasks give the name back immediately. The others keep it until the registry or the test ends them.
        let keeps_name = random(3) > 0;
        tokio::spawn(async move {
            tokio::select! {
                _ = inbox.recv() => {}
                _ = ended.changed() => {}
                () = async {}, if !keeps_name => {}
            }
            drop(ownership);
            drop(inbox);
        });
        Ok(true)
    }

    /// Whether both registries answer and have no names, and no worker is on this node.
    async fn is_empty(&self) -> bool {
        matches!(self.started.registered().next().await, Ok(None))
            && matches!(self.attached.registered().next().await, Ok(None))
            && self.workers.overview().registries.iter().all(|registry| registry.here == 0)
    }
}
