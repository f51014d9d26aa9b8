//! A seeded schedule of faults for a simulated [`World`]. In each round, up to three faults overlap. They may hit
//! different nodes, so a group can lose its majority for a while.

use std::cell::RefCell;
use std::time::Duration;

use futures_util::future::{LocalBoxFuture, join_all};
use raft_fleet::batched_comm::test_net::Link;
use raft_fleet::rafted_value::FaultyDisk;
use tokio::time::{Instant, sleep};

use crate::fleet::{DELAY, World, address};
use crate::machines::Machines;
use crate::random::Random;

/// The maximum number of faults in a round.
const MAX_OVERLAP: usize = 3;

/// How long a [`Fault::TornWrite`] waits for the disk operation that it aims at.
const MAX_AIMING: Duration = Duration::from_secs(6);

/// The free space during half of the [`Fault::FullDisk`]s. The others leave none.
const LITTLE_ROOM_BYTES: u64 = 100 << 10;

/// A kind of fault.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    /// One node reaches no other node. Clients still reach it.
    Partition,
    /// One link is cut in one direction.
    OneWayCut,
    /// All links lose, delay and duplicate datagrams.
    LossAndDelay,
    /// One node is frozen, as by a signal or by its hypervisor.
    Pause,
    /// The wall clock of one node is wrong by up to a minute.
    WrongClock,
    /// One node loses power during a disk operation on its log, a snapshot or a table.
    TornWrite,
    /// All nodes lose power at the same instant.
    Blackout,
    /// Another program fills the disk of one node, or those of all nodes.
    FullDisk,
    /// Each write to one node's log takes up to 300 ms.
    SlowDisk,
    /// No write to one node's log ends.
    HungDisk,
}

impl Fault {
    /// All kinds.
    pub const ALL: [Self; 10] = {
        use Fault::*;
        [Partition, OneWayCut, LossAndDelay, Pause, WrongClock, TornWrite, Blackout, FullDisk, SlowDisk, HungDisk]
    };
}

/// The disks of the nodes, and the means to inject faults.
pub struct Faults<'a> {
    world: &'a World,
    machines: &'a Machines,
    disks: RefCell<Vec<FaultyDisk>>,
    /// The capacity of each disk that is full.
    capacities: RefCell<Vec<Option<u64>>>,
}

/// The test's side of a round.
pub trait Nodes {
    /// Records that a fault has begun.
    fn note(&self, event: String);
    /// Forgets the handles of a node that is losing power.
    fn forget(&self, node: usize);
    /// Starts a node on its machine, with [`Faults::disk`], unless it is running.
    fn start(&self, node: usize);
}

impl<'a> Faults<'a> {
    /// Gives each node an empty simulated disk.
    pub fn new(world: &'a World, machines: &'a Machines) -> Self {
        let disks = RefCell::new((0..world.count()).map(|_| FaultyDisk::default()).collect());
        Self { world, machines, disks, capacities: RefCell::new(vec![None; world.count()]) }
    }

    /// Returns a node's disk. It is replaced whenever the node loses power.
    pub fn disk(&self, node: usize) -> FaultyDisk {
        self.disks.borrow()[node].clone()
    }

    /// Injects some of these faults, each for some seconds. On return, all have ended, and all nodes are starting or
    /// running. The test must keep writing, so that the faults take effect.
    pub fn round<'b>(
        &'b self,
        kinds: &'b [Fault],
        random: &mut Random,
        nodes: &'b dyn Nodes,
    ) -> LocalBoxFuture<'b, ()> {
        let seeds: Vec<u64> = (0..=random.below(MAX_OVERLAP)).map(|_| random.number()).collect();
        Box::pin(async move {
            join_all(seeds.into_iter().map(|seed| self.inject(kinds, Random(seed), nodes))).await;
        })
    }

    async fn inject(&self, kinds: &[Fault], mut random: Random, nodes: &dyn Nodes) {
        let Some(&fault) = random.pick(kinds) else { return };
        sleep(random.ms(0..1_500)).await;
        let (net, count) = (self.world.net(), self.world.count());
        let node = random.below(count);
        // Short faults end before a node suspects anything. A disk counts as hung only after several seconds.
        let longest = [400, 3_000, 3_000, 8_000][random.below(4)];
        let (disk, duration) = (self.disk(node), random.ms(50..longest));
        nodes.note(format!("{fault:?} at {} for {duration:?}", self.world.name(node)));
        let other = (node + 1 + random.below(count - 1)) % count;
        let filled = if fault == Fault::FullDisk && random.percent(40) { 0..count } else { node..node + 1 };
        match fault {
            Fault::Partition => self.world.isolate(node),
            Fault::OneWayCut => net.cut_one_way(address(node), address(other)),
            Fault::LossAndDelay => {
                net.set_default_link(Link::with_delay(DELAY..DELAY * 12).with_loss(0.1).with_duplicates(0.05));
            }
            Fault::Pause => self.machines.set_paused(node, true),
            Fault::WrongClock => self.world.set_clock(node, random.below(120_000) as i64 - 60_000),
            Fault::TornWrite => {
                tear(&disk, &mut random).await;
                self.cut_power(node, &mut random, nodes);
            }
            Fault::Blackout => (0..count).for_each(|node| self.cut_power(node, &mut random, nodes)),
            Fault::FullDisk => {
                filled.clone().for_each(|node| self.fill(node, random.below(2) as u64 * LITTLE_ROOM_BYTES, nodes))
            }
            Fault::SlowDisk => disk.set_delay(random.ms(50..300)),
            Fault::HungDisk => disk.set_delay(Duration::MAX),
        }
        sleep(duration).await;
        match fault {
            Fault::Partition => (0..count).for_each(|other| net.heal(address(node), address(other))),
            Fault::OneWayCut => net.heal(address(node), address(other)),
            Fault::LossAndDelay => net.set_default_link(Link::with_delay(DELAY..DELAY)),
            Fault::Pause => self.machines.set_paused(node, false),
            Fault::WrongClock => self.world.set_clock(node, 0),
            Fault::TornWrite => nodes.start(node),
            Fault::Blackout => (0..count).for_each(|node| nodes.start(node)),
            Fault::FullDisk => filled.for_each(|node| self.limit(node, None)),
            Fault::SlowDisk | Fault::HungDisk => disk.set_delay(Duration::ZERO),
        }
    }

    /// Fills all disks completely, and restarts all nodes. The disks have room again once `check` has ended.
    pub async fn with_full_disks(&self, random: &mut Random, nodes: &dyn Nodes, check: impl Future<Output = ()>) {
        let all = 0..self.world.count();
        for node in all.clone() {
            self.cut_power(node, random, nodes);
            self.fill(node, 0, nodes);
        }
        sleep(random.ms(50..400)).await;
        all.clone().for_each(|node| nodes.start(node));
        check.await;
        all.for_each(|node| self.limit(node, None));
    }

    /// Cuts the power of a node, and starts it again.
    pub async fn restart(&self, node: usize, random: &mut Random, nodes: &dyn Nodes) {
        self.cut_power(node, random, nodes);
        sleep(random.ms(50..400)).await;
        nodes.start(node);
    }

    fn fill(&self, node: usize, room_bytes: u64, nodes: &dyn Nodes) {
        nodes.note(format!("{} has {room_bytes} bytes free", self.world.name(node)));
        self.limit(node, Some(self.disk(node).used_bytes() + room_bytes));
    }

    fn limit(&self, node: usize, capacity: Option<u64>) {
        self.capacities.borrow_mut()[node] = capacity;
        self.disk(node).set_capacity(capacity);
    }

    fn cut_power(&self, node: usize, random: &mut Random, nodes: &dyn Nodes) {
        nodes.note(format!("{} loses power", self.world.name(node)));
        let disk = self.disk(node);
        disk.cut_power_after(0);
        self.disks.borrow_mut()[node] = disk.restart(random.number());
        // Deleted files may return. A real file system would not have given their space to other files.
        let capacity = self.capacities.borrow()[node];
        self.limit(node, capacity.map(|capacity| capacity.max(self.disk(node).used_bytes())));
        self.world.net().crash(address(node));
        nodes.forget(node);
        self.machines.reset(node);
    }
}

/// Makes a disk lose power during one of its next operations, and waits for that. Snapshots and tables have few
/// operations, so most attempts aim at them.
async fn tear(disk: &FaultyDisk, random: &mut Random) {
    let (began, operations) = (Instant::now(), random.below(8) as u64);
    match random.below(4) {
        0 => disk.cut_power_after(operations),
        1 => disk.cut_power_in("snapshots", operations),
        _ => disk.cut_power_in("tables", operations),
    }
    while !disk.crashed() && began.elapsed() < MAX_AIMING {
        sleep(DELAY).await;
    }
}
