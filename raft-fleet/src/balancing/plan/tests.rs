//! Runs the planner on modelled clusters, in which each copy ends before the next pass.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;

const GB: f64 = 1e9;
const MAX_PASSES: usize = 400;

struct Model {
    hosts: Vec<Host<'static>>,
    groups: Vec<Group>,
    copied: f64,
    slowest: Duration,
}

fn host(zone: &'static str, room: f64) -> Host<'static> {
    Host { zone, room, spare: room, cores: 4.0 }
}

impl Model {
    /// Places groups with these bytes and loads by the hash.
    fn new(seed: u64, hosts: Vec<Host<'static>>, weights: impl Iterator<Item = (f64, f64)>) -> Self {
        let names = Vec::from_iter((0..hosts.len()).map(|host| host.to_string()));
        let group = |(number, (bytes, load))| {
            let nodes = names.iter().zip(&hosts).map(|(name, host)| (name.as_str(), host.zone));
            let nodes =
                crate::place(&format!("{seed}.{number}"), nodes, 3).iter().map(|it| it.parse().unwrap()).collect();
            let (copying, unable, load) = (Vec::new(), Vec::new(), Some(load));
            Group {
                nodes,
                copying,
                unable,
                bytes,
                load,
                family: 0,
                is_pinned: false,
                may_move: true,
                may_transfer: true,
            }
        };
        Self { groups: weights.enumerate().map(group).collect(), hosts, copied: 0.0, slowest: Duration::ZERO }
    }

    /// Plans once, checks the invariants, and returns the number of changed groups.
    fn pass(&mut self) -> usize {
        let levels = Scale::of_bytes(&self.hosts, &self.groups).level;
        self.hosts.iter_mut().zip(levels).for_each(|(host, level)| host.spare = host.room * (1.0 - level));
        let (before, began) = (self.groups.clone(), Instant::now());
        plan(&self.hosts, &mut self.groups);
        self.slowest = self.slowest.max(began.elapsed());
        let (mut copies, mut arriving) = (vec![0; self.hosts.len()], vec![0.0; self.hosts.len()]);
        let zones = |group: &Group| BTreeSet::from_iter(group.nodes.iter().map(|&host| self.hosts[host].zone)).len();
        for (before, after) in before.iter().zip(&self.groups) {
            assert_eq!(BTreeSet::from_iter(&after.nodes).len(), before.nodes.len());
            assert!(zones(after) >= zones(before), "{before:?} became {after:?}");
            let is_relieved = before.nodes.iter().any(|&host| self.hosts[host].is_full());
            assert!(!before.is_pinned || is_relieved || before.nodes == after.nodes, "{before:?} became {after:?}");
            after.copying.iter().for_each(|&host| copies[host] += 1);
            for &host in after.nodes.iter().filter(|host| !before.nodes.contains(host)) {
                (arriving[host], self.copied) = (arriving[host] + after.bytes, self.copied + after.bytes);
                assert!(arriving[host] <= self.hosts[host].spare, "node {host} has no room");
                assert!(!after.unable.contains(&host));
            }
        }
        assert!(copies.iter().all(|count| *count <= MAX_COPIES), "{copies:?}");
        self.groups.iter_mut().for_each(|group| (group.copying, group.may_transfer) = (Vec::new(), true));
        before.iter().zip(&self.groups).filter(|(before, after)| before.nodes != after.nodes).count()
    }

    fn settle(&mut self) -> usize {
        (0..MAX_PASSES).position(|_| self.pass() == 0).expect("the planner does not stop")
    }

    /// The highest fill among some nodes, as a multiple of their mean.
    fn skew(&self, counts: impl Fn(&Host<'_>) -> bool) -> f64 {
        let levels = self.hosts.iter().zip(Scale::of_bytes(&self.hosts, &self.groups).level).filter(|it| counts(it.0));
        let (highest, bytes, room) = levels.fold((0.0, 0.0, 0.0), |(highest, bytes, room), (host, level)| {
            (level.max(highest), bytes + level * host.room, room + host.room)
        });
        highest / (bytes / room)
    }

    fn led(&self, weight: impl Fn(&Group) -> f64) -> Vec<f64> {
        let of = |host| self.groups.iter().filter(|group| group.nodes[0] == host).map(&weight).sum();
        (0..self.hosts.len()).map(of).collect()
    }

    fn load_skew(&self) -> f64 {
        let loads = self.led(|group| group.load.unwrap());
        let mean = loads.iter().sum::<f64>() / self.hosts.iter().map(|host| host.cores).sum::<f64>();
        loads.iter().zip(&self.hosts).map(|(load, host)| load / host.cores / mean).fold(0.0, f64::max)
    }
}

/// The widths of `count` shards that were halved, the widest first.
fn widths(count: usize) -> impl Iterator<Item = f64> {
    let narrow = count.next_power_of_two();
    (0..count).map(move |shard| if shard < narrow - count { 2.0 } else { 1.0 } / narrow as f64)
}

#[test]
fn a_hundred_uneven_nodes_with_4000_groups_converge() {
    let mut random = StdRng::seed_from_u64(1);
    let zone_of = |number: usize| ["a", "b", "c", "d"][[40, 70, 90, 100].partition_point(|end| *end <= number)];
    let hosts = (0..100).map(|number| {
        let (room, cores) = (GB * [300.0, 500.0, 1_000.0][random.random_range(0..3)], [4.0, 8.0][number % 2]);
        Host { cores, ..host(zone_of(number), room) }
    });
    let hosts = hosts.collect();
    let load = |number: usize| if number.is_multiple_of(100) { 0.7 } else { 0.02 + (number % 7) as f64 * 0.01 };
    let mut model = Model::new(1, hosts, (0..4_000).map(|number| (random.random_range(0.3..2.0) * GB, load(number))));
    model.groups.iter_mut().step_by(50).for_each(|group| (group.is_pinned, group.family) = (true, 1));
    model.groups.iter_mut().skip(1).step_by(10).for_each(|group| group.unable = vec![7]);
    let (before, passes) = ((model.skew(|_| true), model.load_skew()), model.settle());
    let (after, all) =
        ((model.skew(|_| true), model.load_skew()), model.groups.iter().map(|it| it.bytes * 3.0).sum::<f64>());
    println!("{before:.2?} to {after:.2?} in {passes} passes, {:.2} copied, {:?}", model.copied / all, model.slowest);
    // The zone "a" has 40 % of the room, but can hold only a third of the replicas.
    assert!([true, false].into_iter().all(|is_a| model.skew(|host| (host.zone == "a") == is_a) <= FULLER));
    assert!(after.1 <= 1.25 && model.copied < all / 3.0);
    assert!(cfg!(debug_assertions) || model.slowest < Duration::from_secs(1));

    let weights = Vec::from_iter(model.groups.iter().map(|group| (group.bytes, group.load.unwrap())));
    let mut noisy_pass = || {
        for (group, (bytes, load)) in model.groups.iter_mut().zip(&weights) {
            (group.bytes, group.load) =
                (bytes * random.random_range(0.98..1.02), Some(load * random.random_range(0.9..1.1)));
        }
        model.pass()
    };
    let changes = [(); 8].map(|()| noisy_pass());
    assert!(changes[4..].iter().all(|count| *count < 40), "{changes:?}");
}

#[test]
fn a_shard_per_node_spreads_evenly_at_each_size() {
    const ZONES: [&str; 9] = ["1", "2", "3", "4", "5", "6", "7", "8", "9"];
    for (seed, count) in (0..40).flat_map(|seed| (4..=9).map(move |count| (seed, count))) {
        let mut random = StdRng::seed_from_u64(seed);
        let weights = widths(count).map(|width| (width * GB * random.random_range(0.98..1.02), 0.0));
        let mut model = Model::new(seed, ZONES[..count].iter().map(|zone| host(zone, 9.0 * GB)).collect(), weights);
        model.settle();
        let (skew, led) = (model.skew(|_| true), model.led(|_| 1.0));
        assert!(skew <= if count == 6 { 1.15 } else { 1.2 }, "seed {seed}, {count} nodes: {skew} {:?}", model.groups);
        assert!(led.iter().filter(|led| **led != 1.0).count() <= 2, "seed {seed}: {led:?}");
    }
}

#[test]
fn larger_disks_get_more_and_full_ones_are_relieved_even_of_pinned_groups() {
    let hosts = |small| Vec::from_iter([small, small, small, 1.2, 1.2, 1.2].map(|room| host("", room * GB)));
    for seed in 0..40 {
        let mut model = Model::new(seed, hosts(0.6), widths(6).map(|width| (width * 0.3 * GB, 0.0)));
        model.settle();
        assert!(model.skew(|_| true) <= 1.25, "seed {seed}: {:?}", model.groups);
        model.groups.iter_mut().for_each(|group| (group.is_pinned, group.may_move) = (true, false));
        model.hosts = hosts(1e-9);
        model.settle();
        assert!(model.groups.iter().flat_map(|group| &group.nodes).all(|host| *host >= 3), "{:?}", model.groups);
    }
}

#[test]
fn no_replica_goes_to_a_node_without_room_for_it() {
    let mut model = Model::new(0, Vec::from_iter([0; 3].map(|_| host("", GB))), [(0.6 * GB, 0.0); 2].into_iter());
    model.hosts.push(host("", 1.1 * GB));
    assert_eq!((model.settle(), model.copied), (1, 0.0));
}

#[test]
fn busy_leaders_part_and_idle_ones_even_out_each_family() {
    let mut model = Model::new(0, Vec::from_iter([0; 3].map(|_| host("", GB))), [(1.0, 0.0); 36].into_iter());
    for (number, group) in model.groups.iter_mut().enumerate() {
        (group.nodes, group.family, group.load) =
            (vec![0, 1, 2], number as u64 / 12, Some(f64::from(number < 3) / 9.0));
    }
    model.settle();
    assert_eq!(model.led(|group| f64::from(group.is_busy())), [1.0; 3]);
    (0..3).for_each(|family| assert_eq!(model.led(|group| f64::from(group.family == family)), [4.0; 3]));
}
