//! Tests of named workers on the nodes of a fleet, in a simulated network and in virtual time.

mod restarts;
mod consistent;
mod defaults;
mod list_and_watch;
mod majority;
mod message_order;
mod meter;
mod pauses;
mod saved;

use std::sync::Arc;
use std::time::Duration;

use fleet_workers::limits::NAME_TIMEOUT;
use fleet_workers::{
    AskError, Attached, Failure, Handoff, Inbox, NameError, NotHappened, Origin, Ref, Registry, StopReason, Worker,
    WorkerContext, Workers,
};
use parking_lot::Mutex;
use raft_fleet::Fleet;
use raft_fleet::batched_comm::test_net::Link;
use raft_fleet::rafted_value::messages;
use testkit::fleet::{self, address, shutdown_all};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use crate::nodes::{ms, simulated, within};

messages! {
    pub enum ToDevice {
        Add(u64),
        Fail,
        /// The device stops itself.
        Leave,
        /// The device sleeps for this many milliseconds.
        Sleep(u64),
        /// Adds 1, but only if the total is this number.
        IncrementFrom(u64),
    }

    pub struct Seen {
        pub node: String,
        pub total: u64,
    }
}

/// After this time, all nodes that have opened a consistent registry run its workers and store its names. Before that,
/// the first of them may get all names, without copies.
const ALL_SERVE_AFTER: Duration = Duration::from_secs(6);

/// A size in bytes that exceeds the limit for messages between nodes.
const TOO_LONG: usize = 9 << 20;

/// The events of all devices, in order.
#[derive(Clone, Default)]
struct Log(Arc<Mutex<Vec<String>>>);

impl Log {
    fn add(&self, what: String) {
        self.0.lock().push(what);
    }

    fn take(&self) -> Vec<String> {
        std::mem::take(&mut *self.0.lock())
    }
}

/// Adds up the numbers that it gets, starting from its argument.
struct Device {
    me: WorkerContext<Device>,
    node: String,
    log: Log,
    total: u64,
}

struct Node(String);

impl Worker for Device {
    const KIND: &'static str = "device";
    type Args = u64;
    type Message = ToDevice;
    type Reply = Seen;
    type State = u64;

    async fn start(first: &u64, me: &WorkerContext<Self>) -> Result<Self, Failure> {
        if *first == 13 {
            return Err("it does not like this number".into());
        }
        let (node, log) = (me.resource::<Node>()?.0.clone(), me.resource::<Log>()?.clone());
        Ok(Self { me: me.clone(), node, log, total: *first })
    }

    async fn run(&mut self, inbox: &mut Inbox<Self>) -> Result<(), Failure> {
        self.log.add(format!("{} runs on {}", self.me.name().unwrap_or_default(), self.node));
        while let Some(received) = inbox.recv().await {
            match received.message {
                ToDevice::Add(number) => self.total += number,
                ToDevice::IncrementFrom(total) => self.total += u64::from(self.total == total),
                ToDevice::Fail => return Err("as asked".into()),
                ToDevice::Sleep(takes) => sleep(ms(takes)).await,
                ToDevice::Leave => {
                    let me = self.me.myself();
                    tokio::spawn(async move { me.stop().await });
                }
            }
            received.reply(Seen { node: self.node.clone(), total: self.total });
        }
        Ok(())
    }

    async fn begin_handoff(&mut self) -> Handoff<u64> {
        if self.total == 7 {
            return Handoff::Stay;
        }
        Handoff::Resume(self.total)
    }

    async fn end_handoff(&mut self, state: u64, from: Origin) {
        assert_eq!(from, Origin::Moved);
        self.total = state;
    }

    async fn resolve_conflict(&mut self, _: u64) {}

    async fn die(&mut self, why: StopReason) {
        self.log.add(format!("{} ends on {}: {why:?}", self.me.name().unwrap_or_default(), self.node));
    }
}

struct World {
    fleets: fleet::World,
    log: Log,
}

struct OnNode {
    fleet: Fleet,
    workers: Workers,
    devices: Registry<Device>,
    sessions: Registry<Session>,
}

type Session = Attached<String, u64>;

impl World {
    fn new() -> Self {
        Self { fleets: simulated(3), log: Log::default() }
    }

    async fn start(&self, nodes: std::ops::Range<usize>) -> Vec<OnNode> {
        let mut started = Vec::new();
        for fleet in self.fleets.start_all(nodes).await {
            let workers =
                Workers::builder().resource(Node(fleet.name().to_string())).resource(self.log.clone()).start();
            let devices = within("devices", workers.registry(&fleet, "devices").available()).await.unwrap();
            let sessions = within("sessions", workers.registry(&fleet, "sessions").available()).await.unwrap();
            started.push(OnNode { fleet, workers, devices, sessions });
        }
        started
    }
}

async fn add(device: &Ref<Device>, number: u64) -> Seen {
    let asked = device.ask(ToDevice::Add(number)).timeout(Duration::from_secs(20)).into_future();
    within("an answer", asked).await.unwrap_or_else(|error| panic!("{device}: {error}"))
}

/// Simulates a crash: the node neither hands over its workers nor notifies the other nodes.
async fn crash(node: OnNode) {
    fleet::crash(node.fleet.clone()).await;
}

async fn shutdown(nodes: Vec<OnNode>) {
    shutdown_all(nodes.into_iter().map(|node| node.fleet).collect()).await;
}

#[tokio::test(start_paused = true)]
async fn all_nodes_find_the_same_worker_for_a_name() {
    let world = World::new();
    let nodes = world.start(0..3).await;
    let mut hosts = std::collections::BTreeSet::new();
    for number in 0..12 {
        let name = format!("a-{number}");
        let device = within("registered", nodes[number % 3].devices.register(&name, &100)).await.unwrap();
        let asked = device.ask(ToDevice::Add(1)).timeout(Duration::MAX).into_future();
        let host = within("an answer", asked).await.unwrap().node;
        for (index, node) in nodes.iter().enumerate() {
            assert_eq!(node.devices.register(&name, &0).await.unwrap_err(), NameError::Taken);
            let found = node.devices.whereis(&name).await.unwrap().unwrap();
            assert_eq!(add(&found, 1).await, Seen { node: host.clone(), total: 102 + index as u64 });
        }
        hosts.insert(host);
    }
    assert_eq!(hosts.len(), 3, "workers spread over the nodes");
    let mut here = 0;
    for node in &nodes {
        let registries = node.workers.overview().registries;
        let reported: Vec<_> =
            registries.iter().map(|one| (&*one.name, one.kind, one.mode, one.nodes.join(" "))).collect();
        let all = "n0 n1 n2".to_owned();
        let expected = [("devices", "device", "available", all.clone()), ("sessions", "attached", "available", all)];
        assert_eq!(reported, expected);
        here += registries[0].here;
    }
    assert_eq!(here, 12, "each node's overview counts the workers that run on that node");
    assert!(nodes[0].devices.unregister("a-1").await.unwrap());
    assert!(!nodes[1].devices.unregister("a-1").await.unwrap());
    assert!(nodes[2].devices.whereis("a-1").await.unwrap().is_none());
    let refused = nodes[1].devices.register("a-1", &13).await.unwrap_err();
    assert_eq!(refused, NameError::StartFailed("it does not like this number".into()));
    assert!(matches!(nodes[1].devices.register("", &1).await, Err(NameError::InvalidName { .. })));
    let both = tokio::join!(nodes[1].devices.register("a-1", &5), nodes[2].devices.register("a-1", &5));
    assert!(both.0.is_ok() != both.1.is_ok(), "one of two simultaneous calls gets the name");
    // A device that fails is restarted on its node.
    let device = nodes[0].devices.whereis("a-1").await.unwrap().unwrap();
    device.ask(ToDevice::Fail).await.unwrap_err();
    assert_eq!(add(&device, 1).await.total, 6);
    // A device that stops itself is not restarted.
    device.ask(ToDevice::Leave).await.unwrap();
    sleep(Duration::from_secs(1)).await;
    assert!(nodes[0].devices.whereis("a-1").await.unwrap().is_none());
    shutdown(nodes).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "long"]
async fn a_registry_that_begins_while_its_node_is_cut_off_is_there_afterwards() {
    let world = World::new();
    let fleets = world.fleets.start_all(0..3).await;
    world.fleets.net().partition(&[&[address(0)], &[address(1), address(2)]]);
    let workers = Workers::builder().resource(Node("n0".to_owned())).resource(world.log.clone()).start();
    let devices: Registry<Device> = within("devices", workers.registry(&fleets[0], "devices")).await.unwrap();
    world.fleets.net().heal_all();
    let device = within("registered", devices.register("a", &100)).await.unwrap();
    assert_eq!(add(&device, 1).await.total, 101);
    for fleet in &fleets {
        within("shutdown", fleet.shutdown()).await;
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "long"]
async fn workers_start_again_elsewhere_when_their_node_dies_one_after_another() {
    let world = World::new();
    let mut nodes = world.start(0..5).await;
    let mut devices = Vec::new();
    for number in 0..10 {
        devices.push((
            number,
            within("registered", nodes[0].devices.register(&format!("a-{number}"), &(100 + number))).await.unwrap(),
        ));
    }
    for round in 0..2 {
        let host = add(&devices[0].1, 0).await.node;
        let index = nodes.iter().position(|node| node.fleet.name().as_str() == host).unwrap();
        crash(nodes.remove(index)).await;
        let began = Instant::now();
        for node in &nodes {
            for (first, _) in &devices {
                let device = within("found", node.devices.whereis(&format!("a-{first}"))).await.unwrap().unwrap();
                let seen = add(&device, 0).await;
                assert!(seen.total == 100 + *first && seen.node != host, "round {round}: {seen:?}");
            }
        }
        assert!(began.elapsed() < Duration::from_secs(10), "{:?}", began.elapsed());
        // Restart the node, which can then run workers again. Let the cluster settle before the next crash.
        let number = host[1..].parse().unwrap();
        nodes.extend(world.start(number..number + 1).await);
        let first = nodes[0].devices.whereis("a-0").await.unwrap().unwrap();
        devices[0].1 = first;
        sleep(Duration::from_secs(5)).await;
    }
    shutdown(nodes).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "long"]
async fn workers_take_their_state_along_when_a_node_joins_or_leaves() {
    let world = World::new();
    let mut nodes = world.start(0..3).await;
    let mut devices = Vec::new();
    for number in 0..30 {
        let device =
            within("registered", nodes[0].devices.register(&format!("a-{number}"), &(100 + number))).await.unwrap();
        add(&device, 1_000).await;
        devices.push(device);
    }
    let mut former = Vec::new();
    for number in 0..30 {
        former.push(within("found", nodes[0].devices.whereis(&format!("a-{number}"))).await.unwrap().unwrap());
    }
    nodes.extend(world.start(3..4).await);
    let until = Instant::now() + Duration::from_secs(60);
    let hosts = loop {
        let mut hosts = std::collections::BTreeMap::<String, usize>::new();
        for (number, device) in devices.iter().enumerate() {
            let seen = add(device, 0).await;
            assert_eq!(seen.total, 1_100 + number as u64);
            *hosts.entry(seen.node).or_default() += 1;
        }
        if hosts.len() == 4 || Instant::now() > until {
            break hosts;
        }
        sleep(Duration::from_secs(10)).await;
    };
    assert_eq!(hosts.len(), 4, "the new node has its share: {hosts:?}");
    // `try_tell` also reaches devices that have moved.
    for (number, device) in former.iter().enumerate() {
        within("the message arrives", async {
            while device.try_tell(ToDevice::Add(10_000)).is_err() {
                sleep(ms(10)).await;
            }
            while add(&devices[number], 0).await.total != 11_100 + number as u64 {
                sleep(ms(10)).await;
            }
        })
        .await;
    }
    world.log.take();
    let left = nodes.remove(1);
    let name = left.fleet.name().to_string();
    within("shutdown", left.fleet.shutdown()).await;
    let log = world.log.take();
    assert!(
        !log.is_empty() && log.iter().filter(|entry| entry.contains("ends")).all(|e| e.ends_with("Moved")),
        "{log:?}"
    );
    for (number, device) in devices.iter().enumerate() {
        let seen = add(device, 0).await;
        assert!(seen.total == 11_100 + number as u64 && seen.node != name, "{seen:?}");
    }
    shutdown(nodes).await;
}

#[tokio::test(start_paused = true)]
async fn the_last_node_shuts_down_without_waiting() {
    let world = World::new();
    let mut nodes = world.start(0..3).await;
    for _ in 0..2 {
        crash(nodes.remove(1)).await;
    }
    sleep(Duration::from_secs(5)).await;
    let device = within("registered", nodes[0].devices.register("a", &100)).await.unwrap();
    assert_eq!(add(&device, 1).await.total, 101);
    let began = Instant::now();
    shutdown(nodes).await;
    assert!(began.elapsed() < Duration::from_secs(5), "{:?}", began.elapsed());
}

#[tokio::test(start_paused = true)]
async fn messages_follow_a_worker_that_moves() {
    let world = World::new();
    let mut nodes = world.start(0..3).await;
    let device = within("registered", nodes[0].devices.register("a", &100)).await.unwrap();
    let host = add(&device, 0).await.node;
    let index = nodes.iter().position(|node| node.fleet.name().as_str() == host).unwrap();
    let left = nodes.remove(index);
    let device = within("found", nodes[0].devices.whereis("a")).await.unwrap().unwrap();
    // Keep the worker busy for 6 s. A move normally waits only `DEFAULT_GRACE` (5 s) for a busy worker, but it waits
    // longer if the worker's node is leaving.
    device.tell(ToDevice::Sleep(6_000)).await.unwrap();
    for _ in 0..20 {
        device.tell(ToDevice::Add(1)).await.unwrap();
    }
    within("shutdown", left.fleet.shutdown()).await;
    let seen = add(&device, 0).await;
    assert!(seen.total == 120 && seen.node != host, "{seen:?}");
    shutdown(nodes).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "long"]
async fn a_worker_that_does_not_move_ends_in_order_at_a_shutdown_and_starts_again_elsewhere() {
    let world = World::new();
    let mut nodes = world.start(0..3).await;
    let device = within("registered", nodes[0].devices.register("a", &7)).await.unwrap();
    let host = add(&device, 0).await.node;
    let index = nodes.iter().position(|node| node.fleet.name().as_str() == host).unwrap();
    let left = nodes.remove(index);
    world.log.take();
    within("the workers' shutdown", left.workers.shutdown().into_future()).await;
    let log = world.log.take();
    assert!(log.contains(&format!("a ends on {host}: Stopped")), "{log:?}");
    within("shutdown", left.fleet.shutdown()).await;
    let device = within("found", nodes[0].devices.whereis("a")).await.unwrap().unwrap();
    let seen = add(&device, 0).await;
    assert!(seen.total == 7 && seen.node != host, "{seen:?}");
    shutdown(nodes).await;
}

#[tokio::test(start_paused = true)]
async fn a_request_for_a_name_fails_in_time_if_no_node_can_decide() {
    let world = World::new();
    let nodes = world.start(0..3).await;
    let ending: JoinSet<()> = nodes.iter().map(|node| node.workers.shutdown().into_future()).collect();
    within("the workers' shutdown", ending.join_all()).await;
    let attached = within("an answer", nodes[0].sessions.attach("ann").into_future()).await;
    assert_eq!(attached.err(), Some(NameError::NotReached(NAME_TIMEOUT)));
    assert!(nodes[0].workers.registry::<Device>(&nodes[0].fleet, "late").await.is_err());
    shutdown(nodes).await;
}

#[tokio::test(start_paused = true)]
async fn a_connection_that_hangs_does_not_keep_its_name_from_the_next_one() {
    let world = World::new();
    let nodes = world.start(0..3).await;
    // Never read this inbox. This simulates a task that hangs, and so does not notice that it must end.
    let first = within("attached", nodes[0].sessions.attach("ann").into_future()).await.unwrap();
    let began = Instant::now();
    let mut second = within("attached", nodes[1].sessions.attach("ann").replacing().into_future()).await.unwrap();
    assert!(began.elapsed() < Duration::from_secs(7), "{:?}", began.elapsed());
    drop(first);
    let ann = within("found", nodes[2].sessions.whereis("ann")).await.unwrap().unwrap();
    let asked = tokio::spawn(ann.ask("hello".to_owned()).into_future());
    within("a message", second.recv()).await.unwrap().reply(2);
    assert_eq!(asked.await.unwrap(), Ok(2));
    shutdown(nodes).await;
}

#[tokio::test(start_paused = true)]
async fn a_message_to_a_freed_name_is_undelivered() {
    let world = World::new();
    let nodes = world.start(0..3).await;
    let device = within("registered", nodes[0].devices.register("a", &100)).await.unwrap();
    let host = add(&device, 0).await.node;
    let (there, others): (Vec<_>, Vec<_>) = nodes.iter().partition(|node| node.fleet.name().as_str() == host);
    let mut undelivered = there[0].workers.undelivered();
    let device = within("found", others[0].devices.whereis("a")).await.unwrap().unwrap();
    assert!(within("unregistered", others[1].devices.unregister("a")).await.unwrap());
    device.try_tell(ToDevice::Add(1)).unwrap();
    assert_eq!(within("undelivered", undelivered.recv()).await.kind, "device");
    shutdown(nodes).await;
}

#[tokio::test(start_paused = true)]
async fn a_connection_has_a_name_until_it_ends_or_comes_back_elsewhere() {
    let world = World::new();
    let nodes = world.start(0..3).await;
    let mut first = within("attached", nodes[0].sessions.attach("ann").into_future()).await.unwrap();
    let ann = nodes[1].sessions.whereis("ann").await.unwrap().unwrap();
    let asked = tokio::spawn(ann.ask("hello".to_owned()).into_future());
    let received = within("a message", first.recv()).await.unwrap();
    assert_eq!(received.message, "hello");
    received.reply(1);
    assert_eq!(asked.await.unwrap(), Ok(1));
    let refused = within("refused", ann.ask("a".repeat(TOO_LONG)).into_future()).await;
    assert!(matches!(refused, Err(AskError::NotHappened(NotHappened::Unreachable(_)))), "{refused:?}");
    let refused = ann.try_tell("a".repeat(TOO_LONG)).unwrap_err();
    assert!(matches!(&refused.why, NotHappened::Unreachable(why) if why.contains("at most")), "{refused:?}");
    let watching = tokio::spawn(async move { ann.ended().await });
    let ann = nodes[1].sessions.whereis("ann").await.unwrap().unwrap();
    let taken = within("refused", nodes[2].sessions.attach("ann").into_future()).await;
    assert_eq!(taken.err(), Some(NameError::Taken));
    let again = tokio::spawn(nodes[2].sessions.attach("ann").replacing().into_future());
    assert!(within("the first session is asked to end", first.recv()).await.is_none());
    assert_eq!(first.ending(), Some(StopReason::Replaced));
    sleep(ms(100)).await;
    assert!(!again.is_finished(), "the replacement waits until the old session has ended");
    drop(first);
    let mut second = within("attached", again).await.unwrap().unwrap();
    let asked = tokio::spawn(ann.ask("again".to_owned()).into_future());
    within("a message", second.recv()).await.unwrap().reply(2);
    assert_eq!(asked.await.unwrap(), Ok(2), "a reference follows the name");
    drop(second);
    within("the name is free", async {
        while nodes[0].sessions.whereis("ann").await.unwrap().is_some() {
            sleep(ms(10)).await;
        }
    })
    .await;
    within("the watcher sees the session end", watching).await.unwrap();
    let third = within("attached", nodes[0].sessions.attach("ann").into_future()).await.unwrap();
    let watching = tokio::spawn(async move { ann.ended().await });
    shutdown(nodes).await;
    within("the watcher returns after its node has shut down", watching).await.unwrap();
    drop(third);
}

#[tokio::test(start_paused = true)]
async fn a_cancelled_replacement_does_not_take_the_name_from_a_later_owner() {
    let world = World::new();
    let nodes = world.start(0..3).await;
    // Find the registrar: the node that owns the session's name. To do so, register a device with the same name,
    // because a device starts on its name's registrar.
    let device = within("registered", nodes[0].devices.register("ann", &100)).await.unwrap();
    let registrar: usize = add(&device, 0).await.node[1..].parse().unwrap();
    let (slow, quick) = ((registrar + 1) % 3, (registrar + 2) % 3);
    let first = within("attached", nodes[quick].sessions.attach("ann")).await.unwrap();
    world.fleets.net().set_link(address(slow), address(registrar), Link::with_delay(ms(300)..ms(301)));
    let given_up = tokio::time::timeout(ms(50), nodes[slow].sessions.attach("ann").replacing().into_future()).await;
    assert!(given_up.is_err());
    drop(first);
    let second = within("attached", async {
        loop {
            match nodes[quick].sessions.attach("ann").await {
                Err(NameError::Taken) => sleep(ms(5)).await,
                attached => return attached.unwrap(),
            }
        }
    })
    .await;
    sleep(Duration::from_secs(10)).await;
    assert_eq!(second.ending(), None);
    drop(second);
    shutdown(nodes).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "long"]
async fn a_node_ends_with_its_last_fleet_also_while_others_use_its_names() {
    let world = World::new();
    let mut nodes = world.start(0..3).await;
    let device = within("registered", nodes[0].devices.register("a", &100)).await.unwrap();
    let host = add(&device, 0).await.node;
    let index = nodes.iter().position(|node| node.fleet.name().as_str() == host).unwrap();
    let OnNode { fleet, workers: _workers, devices, sessions: _sessions } = nodes.remove(index);
    drop(fleet);
    let mut list = nodes[0].fleet.watch_nodes();
    let is_gone =
        |list: &Arc<raft_fleet::info::NodeList>| list.get(&host).is_some_and(|n| n.unreachable_since.is_some());
    within("the node is listed as unreachable", list.wait_for(is_gone)).await.unwrap();
    let device = within("found", nodes[0].devices.whereis("a")).await.unwrap().unwrap();
    assert_ne!(add(&device, 0).await.node, host);
    assert!(within("an error", devices.whereis("a")).await.is_err());
    shutdown(nodes).await;
}
