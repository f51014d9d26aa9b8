//! A keyspace on default settings gets nodes, and loses them again, while faults hit them. The planner must even out the
//! nodes at each size. No write may be lost or repeated, and no listing or backup may miss an acknowledged key.

use std::cell::{Cell, RefCell};
use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt, stream};
use parking_lot::Mutex;
use raft_kv::{Client, KeyedTypes, KeyedValue, Keyspace, Kv, Outcome, Policy};
use rafted_value::{StoreConfig, messages};
use testkit::Random;
use testkit::faults::{Fault, Faults, Nodes};
use testkit::fleet::{World, address};
use testkit::machines::Machines;
use tokio::time::{Instant, sleep, timeout};

use crate::cluster::{PATIENT, SEGMENT_BYTES};

/// The first seed of this simulation.
pub const FIRST_SEED: usize = 4_000_000;
/// The number of keys that make up nearly all data, and the size of each.
const LARGE_KEYS: usize = 400;
const LARGE_BYTES: usize = 500;
/// So few keys make shards uneven by chance, so this is above the 1.2 of a real cluster.
const MAX_SKEW: f64 = 1.3;
/// So many keys are written while a leader is paused. Then each shard gets one.
const LATE_KEYS: usize = 40;
const MEMORY_BYTES: u64 = 64 << 20;
/// The free space of a nearly full disk.
const LITTLE_ROOM_BYTES: u64 = 20 << 20;
/// For so long, the planner must leave an emptied node alone. This includes the pause after a restart.
const WATCHED_FOR: Duration = Duration::from_secs(70);

/// A node's handle, once the node serves.
type Serving = Arc<Mutex<Option<Kv>>>;

messages! { #[derive(Default)] struct Text { text: String } }

impl KeyedValue for Text {
    const NAME: &'static str = "text";
    /// Appends this many bytes.
    type Command = u32;
    type Reply = ();
    type Query = ();
    type Answer = u32;

    fn command(current: Option<&Self>, _: &str, bytes: u32) -> Outcome<Self, ()> {
        Outcome::set(Self { text: current.cloned().unwrap_or_default().text + &" ".repeat(bytes as usize) }, ())
    }

    fn query(&self, _: &str, (): ()) -> u32 {
        self.text.len() as u32
    }
}

struct Cluster<'a> {
    world: &'a World,
    machines: &'a Machines,
    faults: Faults<'a>,
    /// The nodes below this number belong to the cluster.
    size: Cell<usize>,
    /// The entry of a node is `None` while it has no power, and is empty while it starts.
    nodes: RefCell<Vec<Option<Serving>>>,
    began: Instant,
    /// The number of small keys that are acknowledged.
    written: Cell<usize>,
}

/// Runs a seed on the calling thread. A finding is a panic. `plants_room` plants a bug once a full node is empty.
pub fn run(seed: u64, mut random: Random, plants_room: bool) {
    let most = [5, 7, 9][(seed as usize - FIRST_SEED) % 3];
    let machines = Machines::new(most);
    machines.run(async {
        let world = World::seeded(most, random.number()).expecting(3).numbered_from_one().on_disk();
        let cluster = Cluster {
            world: &world,
            machines: &machines,
            faults: Faults::new(&world, &machines),
            size: Cell::new(3),
            nodes: RefCell::new(vec![None; most]),
            began: Instant::now(),
            written: Cell::new(0),
        };
        Box::pin(cluster.test(random, plants_room)).await;
    });
}

impl Cluster<'_> {
    async fn test(&self, mut random: Random, plants_room: bool) {
        (0..3).for_each(|node| self.start(node));
        self.on(0, async |kv| drop(kv.open_keyspace::<Text>("texts", Policy::by_load()).await.unwrap())).await;
        let texts = Client::new(self.world.connect("writer").await).keyspace::<Text>("texts");
        let large = async |number| append(&texts, format!("large {number}"), LARGE_BYTES).await;
        stream::iter(0..LARGE_KEYS).for_each_concurrent(64, large).await;
        let (has_ended, mut pauses) = (Cell::new(false), Random(random.number()));
        let traffic = async {
            while !has_ended.get() {
                append(&texts, format!("small {}", self.written.get()), 1).await;
                self.written.set(self.written.get() + 1);
                let list = async || texts.list("small", None, 1_000).await.map_err(|error| error.to_string());
                assert_eq!(PATIENT.until("the keys are listed", list).await.keys.len(), self.written.get());
                sleep(pauses.ms(0..2_000)).await;
            }
        };
        let resizing = async {
            for size in (5..=self.world.count()).step_by(2).chain((3..self.world.count()).step_by(2).rev()) {
                self.resize(size, &mut random).await;
                if size == self.world.count() {
                    for node in 0..size {
                        self.list_at_former_leader(node, &texts).await;
                    }
                    self.fill_disk(size - 1, plants_room).await;
                }
            }
            has_ended.set(true);
        };
        tokio::join!(traffic, resizing);
        let sizes = [("large", LARGE_KEYS, LARGE_BYTES), ("small", self.written.get(), 1)];
        let keys = sizes
            .into_iter()
            .flat_map(|(kind, count, bytes)| (0..count).map(move |it| (format!("{kind} {it}"), bytes)));
        let check = async |(key, bytes): (String, usize)| {
            assert_eq!(texts.query(&key, ()).timeout(PATIENT.timeout).await, Ok(bytes as u32), "{key}");
        };
        stream::iter(keys).for_each_concurrent(64, check).await;
    }

    async fn resize(&self, size: usize, random: &mut Random) {
        let before = self.size.replace(self.size.get().max(size));
        (before..size).for_each(|node| self.start(node));
        for node in size..before {
            let name = self.world.name(node);
            self.on(0, async move |kv| kv.fleet().begin_drain(&name).await).await.unwrap();
        }
        for _ in 0..2 {
            sleep(random.ms(0..6_000)).await;
            self.faults.round(&Fault::ALL, random, self).await;
        }
        let export = async |kv: Kv| kv.export_keyspace("texts", tokio::io::sink()).await.map_err(|it| it.to_string());
        let acknowledged = LARGE_KEYS + self.written.get();
        let saved = PATIENT.until("a backup is complete", async || self.on(1, export).await).await;
        assert!(saved as usize >= acknowledged, "a backup has {saved} of {acknowledged} keys");
        PATIENT.until("the nodes are even", async || self.on(0, move |kv| check_even(kv, size)).await).await;
        self.size.set(size);
        self.note(format!("reached: {size} even nodes"));
    }

    /// Pauses a node until others have written to the shards that it led. Its first deed after the pause is a listing.
    async fn list_at_former_leader(&self, node: usize, texts: &Keyspace<Text>) {
        let prefix = format!("late {node}");
        let kv = self.on(node, async |kv| kv).await;
        // Without the cut, the news of an election would await the node.
        self.world.isolate(node);
        self.machines.set_paused(node, true);
        let late = async |number| append(texts, format!("{prefix} {number}"), 1).await;
        stream::iter(0..LATE_KEYS).for_each_concurrent(LATE_KEYS, late).await;
        // A slow disk keeps the node from catching up at once.
        self.faults.disk(node).set_delay(Duration::from_millis(300));
        let list = async move { kv.keyspace::<Text>("texts").list(&prefix, None, 1_000).await };
        let listed = self.machines.handle(node).spawn(list);
        (0..self.size.get()).for_each(|other| self.world.net().heal(address(node), address(other)));
        self.machines.set_paused(node, false);
        if let Ok(page) = listed.await.unwrap() {
            assert_eq!(page.keys.len(), LATE_KEYS, "a former leader has listed too few keys");
        }
        self.faults.disk(node).set_delay(Duration::ZERO);
    }

    /// A node whose disk is nearly full must give up its shards, and get no others.
    async fn fill_disk(&self, node: usize, plants_room: bool) {
        let (disk, name) = (self.faults.disk(node), self.world.name(node));
        disk.set_capacity(Some(disk.used_bytes() + LITTLE_ROOM_BYTES));
        let has_no_place = async || {
            let name = name.clone();
            let check = async move |kv: Kv| {
                let shards = kv.shards("texts").await.map_err(|error| error.to_string())?;
                let is_there = |group: &str| kv.fleet().places(group, 3).iter().any(|place| **place == *name);
                // Find the groups by their type, because the target of a running split is not a shard yet.
                let groups = kv.fleet().groups();
                let first = groups.iter().find(|group| group.name == shards[0].group).ok_or("a shard has no group")?;
                Ok::<_, String>(!groups.iter().any(|group| group.type_name == first.type_name && is_there(&group.name)))
            };
            self.on(0, check).await
        };
        PATIENT.until("the full node is empty", async || has_no_place().await == Ok(true)).await;
        self.note("reached: an emptied node".into());
        if plants_room {
            raft_fleet::plant_endless_room();
        }
        let began = Instant::now();
        while began.elapsed() < WATCHED_FOR {
            assert_ne!(has_no_place().await, Ok(false), "a shard is planned for {name}, which has no room");
            sleep(Duration::from_secs(1)).await;
        }
        disk.set_capacity(None);
    }

    /// Waits until a node serves, and runs a call on its machine. No fault may hit the node meanwhile.
    async fn on<T: Send + 'static, F: Future<Output = T> + Send + 'static>(
        &self,
        node: usize,
        call: impl FnOnce(Kv) -> F,
    ) -> T {
        let serving = || self.nodes.borrow()[node].as_ref().and_then(|serving| serving.lock().clone());
        let kv = PATIENT.until("the node serves", async || serving()).await;
        timeout(PATIENT.timeout, self.machines.handle(node).spawn(call(kv))).await.expect("a call is stuck").unwrap()
    }
}

async fn append(texts: &Keyspace<Text>, key: String, bytes: usize) {
    let attempt = async || texts.command(&key, bytes as u32).run_once("once").await.map_err(|error| error.to_string());
    PATIENT.until("the text is written", attempt).await;
}

/// Counts the bytes of the shards on their actual members, without the planner's own figures.
async fn check_even(kv: Kv, size: usize) -> Result<(), String> {
    let (shards, groups) = (kv.shards("texts").await.map_err(|error| error.to_string())?, kv.fleet().groups());
    let held = |node: &raft_fleet::info::NodeInfo| {
        let is_member = |group: &str| groups.iter().any(|it| it.name == group && it.members.contains(&node.name));
        shards
            .iter()
            .filter(|shard| is_member(&shard.group))
            .filter_map(|shard| Some(shard.stats.as_ref()?.bytes))
            .sum()
    };
    let bytes: Vec<u64> = kv.fleet().nodes().iter().map(held).collect();
    let mean = bytes.iter().sum::<u64>() as f64 / size as f64;
    let is_even = bytes.len() == size && bytes.iter().all(|bytes| *bytes as f64 <= mean * MAX_SKEW);
    let is_whole = mean * size as f64 > (3 * LARGE_KEYS * LARGE_BYTES) as f64;
    if is_even && is_whole { Ok(()) } else { Err(format!("the nodes hold {bytes:?} bytes in {} shards", shards.len())) }
}

impl Nodes for Cluster<'_> {
    fn note(&self, event: String) {
        println!("{:8.3} {:7} {event}", self.began.elapsed().as_secs_f64(), self.world.net().traffic().sent);
    }

    fn forget(&self, node: usize) {
        self.nodes.borrow_mut()[node] = None;
    }

    fn start(&self, node: usize) {
        if node >= self.size.get() || self.nodes.borrow()[node].is_some() {
            return;
        }
        let serving = Arc::downgrade(self.nodes.borrow_mut()[node].insert(Arc::default()));
        std::fs::create_dir_all(self.world.directory(node)).unwrap();
        // A simulated store has tables only if its memory is limited. Cover both kinds.
        let store = StoreConfig::default();
        let store = if node % 3 == 1 { store } else { store.with_memory_bytes(MEMORY_BYTES) };
        let store = store.with_faulty_disk(self.faults.disk(node), SEGMENT_BYTES);
        let builder = self.world.builder(node).store_config(store);
        self.machines.handle(node).spawn(async move {
            // The power may fail during the start, or the node may have been drained. Waits notice any other failure.
            let Ok(kv) = Kv::open(builder, KeyedTypes::new().with::<Text>()).await else { return };
            serving.upgrade().inspect(|serving| *serving.lock() = Some(kv.clone()));
            // Keep a handle, so that the node ends together with its machine.
            std::future::pending::<()>().await;
        });
    }
}
