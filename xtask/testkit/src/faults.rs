//! A seeded schedule of faults for a simulated [`World`]. In each round, a network fault overlaps with a disk fault.
//! The two faults may hit different nodes, so a group can lose its majority for a while.

use std::time::Duration;

use futures_util::future::LocalBoxFuture;
use raft_fleet::batched_comm::test_net::Link;
use raft_fleet::rafted_value::{FaultyDisk, Store, StoreConfig};
use tokio::time::sleep;

use crate::fleet::{DELAY, World, address, eventually};
use crate::random::Random;

/// Each kind of fault occurs within this many rounds.
pub const ROUNDS_PER_CYCLE: usize = DISK_FAULTS.len();

const NETWORK_FAULTS: [Fault; 3] = [Fault::Partition, Fault::OneWayCut, Fault::LossAndDelay];
const DISK_FAULTS: [Fault; 5] = [Fault::TornWrite, Fault::Blackout, Fault::FullDisk, Fault::SlowDisk, Fault::HungDisk];
/// The size of a log file. It is small, so that files get reused. A record may fill at most half a file.
const SEGMENT_BYTES: u64 = 192 * 1024;
/// A node refuses commands if its log cannot preallocate this many files.
const RESERVE_SEGMENTS: u64 = 2;

#[derive(Debug, Clone, Copy)]
enum Fault {
    Partition,
    OneWayCut,
    LossAndDelay,
    /// One node loses power during a disk operation.
    TornWrite,
    /// All nodes lose power at the same instant.
    Blackout,
    FullDisk,
    SlowDisk,
    HungDisk,
}

/// The faults of one run. They are printed as they happen.
pub struct Faults<'a> {
    world: &'a World,
    random: Random,
    disks: Vec<FaultyDisk>,
    /// The disk faults and the network faults that must occur before any of them is repeated.
    remaining: [Vec<Fault>; 2],
}

impl<'a> Faults<'a> {
    /// Gives all nodes simulated disks. The world must be [on disk](World::on_disk), and have no running nodes.
    pub fn new(world: &'a World, seed: u64) -> Self {
        let disks = (0..world.count()).map(|node| install(world, node, FaultyDisk::default())).collect();
        Self { world, random: Random(seed), disks, remaining: Default::default() }
    }

    /// Injects the faults of one round, and ends them after some seconds. Returns the nodes that have lost power. These
    /// nodes are cut off from their sockets and disks, and the caller must stop them and start them again. `stores`
    /// has the store of each node. The test must keep writing, so that the faults take effect.
    pub fn round(&mut self, stores: Vec<Store>) -> LocalBoxFuture<'_, Vec<usize>> {
        Box::pin(async move {
            let mut down = Vec::new();
            for (kind, all) in [&DISK_FAULTS[..], &NETWORK_FAULTS].into_iter().enumerate() {
                let remaining = &mut self.remaining[kind];
                if remaining.is_empty() {
                    remaining.extend(all);
                }
                let fault = remaining.swap_remove(self.random.below(remaining.len()));
                sleep(self.random.ms(0..500)).await;
                down.extend(self.inject(fault, &stores).await);
            }
            sleep(self.random.ms(1_000..3_000)).await;
            self.world.net().heal_all();
            self.world.net().set_default_link(Link::with_delay(DELAY..DELAY));
            for disk in &self.disks {
                disk.set_capacity(None);
                disk.set_delay(Duration::ZERO);
            }
            down
        })
    }

    /// Starts a fault, and returns the nodes that have lost power.
    async fn inject(&mut self, fault: Fault, stores: &[Store]) -> Vec<usize> {
        let (net, count) = (self.world.net(), self.world.count());
        let node = self.random.below(count);
        let disk = self.disks[node].clone();
        match fault {
            Fault::LossAndDelay | Fault::Blackout | Fault::FullDisk => println!("{fault:?}"),
            _ => println!("{fault:?} at {}", self.world.name(node)),
        }
        match fault {
            Fault::Partition => self.world.isolate(node),
            Fault::OneWayCut => net.cut_one_way(address(node), address((node + 1) % count)),
            Fault::LossAndDelay => {
                net.set_default_link(Link::with_delay(DELAY..DELAY * 12).with_loss(0.1).with_duplicates(0.05));
            }
            Fault::TornWrite => {
                disk.cut_power_after(self.random.below(4) as u64);
                eventually("the disk loses power", || disk.crashed()).await;
                return self.cut_power(vec![node]);
            }
            Fault::Blackout => return self.cut_power((0..count).collect()),
            Fault::FullDisk => {
                // A log needs space only when it begins a new file. So limit all disks, until one node notices.
                self.disks.iter().for_each(|disk| disk.set_capacity(Some(0)));
                let is_full = |store: &Store| store.log_stats().spare_segments < RESERVE_SEGMENTS;
                let full = eventually("a log is full", || stores.iter().position(is_full)).await;
                (0..count).filter(|other| *other != full).for_each(|other| self.disks[other].set_capacity(None));
            }
            Fault::SlowDisk => disk.set_delay(self.random.ms(50..300)),
            Fault::HungDisk => {
                disk.set_delay(Duration::MAX);
                eventually("the disk counts as hung", || stores[node].open_write_age() > Duration::from_secs(5)).await;
            }
        }
        Vec::new()
    }

    fn cut_power(&mut self, nodes: Vec<usize>) -> Vec<usize> {
        for &node in &nodes {
            self.world.net().crash(address(node));
            self.disks[node].cut_power_after(0);
            self.disks[node] = install(self.world, node, self.disks[node].restart(self.random.number()));
        }
        nodes
    }
}

/// Makes a node use `disk` at its next start.
fn install(world: &World, node: usize, disk: FaultyDisk) -> FaultyDisk {
    world.stores.lock()[node] = StoreConfig::default().with_faulty_disk(disk.clone(), SEGMENT_BYTES);
    disk
}
