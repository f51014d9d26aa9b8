//! Simulates a keyspace over hours. Loads and sizes change at random, and the shards' leaders measure and report them.
//! All randomness comes from a seed.
//!
//! The hashes are divided into buckets of equal width, each with its own keys and load. There are two scenarios, one
//! for even seeds and one for odd seeds.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::{Duration, Instant};

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;
use crate::hash::KeyHash;
use crate::keyspaces::move_state::MoveKind;
use crate::keyspaces::node_demand::demands;
use crate::keyspaces::shard_load::{AllowedMoves, Sample, ShardLoad};
use crate::keyspaces::split_merge_plan::middle;
use crate::shard::Frozen;

/// One seed for each scenario.
const SEEDS: Range<u64> = 0..2;
const LONG_SEEDS: Range<u64> = 2..12;
const BUCKETS: usize = 256;
/// The allowed number of shards in each scenario. The first range allows enough shards for any load. The second range
/// allows too few shards for a high load.
const SHARDS: [std::ops::RangeInclusive<u32>; 2] = [2..=24, 4..=8];
const LIMIT: u64 = 1_000;
const COOL_DOWN: Duration = Duration::from_secs(60);
/// For each scenario: the interval between load changes, and the time after which the load no longer changes. Both are
/// in seconds.
const CHANGES: [(u64, u64); 2] = [(700, 2_100), (110, 2_400)];
const STEADY_FROM: u64 = 4_500;
const END: u64 = 6_000;
/// In each second, a running move (a split or merge) is aborted with a probability of `1 / ABORTED`. After
/// `STEADY_FROM` seconds, no more moves are aborted, and the shards must stay as they are.
const ABORTED: u32 = 60;

struct World {
    seed: u64,
    random: StdRng,
    policy: Policy,
    keyspaces: Keyspaces,
    nodes: usize,
    second: u64,
    begun: Instant,
    /// For each bucket: its number of keys, its average load per second, and its total load so far.
    buckets: Vec<(u64, u64, u64)>,
    gauges: BTreeMap<u64, ShardLoad>,
    /// The number of `Report` commands since `STEADY_FROM`.
    reported: u32,
    /// The number of leader changes since `STEADY_FROM`.
    elected: u32,
    /// For each bucket: the shard that owns it, and the time of the bucket's last move, if any.
    owners: Vec<(u64, Option<LogTime>)>,
    /// The source and target shard of each urgent split. A split is urgent if its source is far too large: its size or
    /// load is more than `FAR_OVER_LIMIT` times the policy's limit.
    urgent: BTreeSet<(u64, u64)>,
}

fn lower(bucket: usize) -> KeyHash {
    KeyHash((bucket as u32) << 24)
}

fn buckets(range: HashRange) -> std::ops::RangeInclusive<usize> {
    (range.lower().0 >> 24) as usize..=(range.upper().0 >> 24) as usize
}

fn policy(shards: std::ops::RangeInclusive<u32>) -> Policy {
    let policy = Policy::new().with_shards(shards).unwrap().with_max_keys_per_shard(LIMIT).unwrap();
    policy.with_max_load_per_shard(LIMIT).unwrap().with_cool_down(COOL_DOWN).unwrap()
}

impl World {
    fn new(seed: u64, policy: Policy) -> Self {
        let mut world = Self {
            seed,
            random: StdRng::seed_from_u64(seed),
            policy: policy.clone(),
            keyspaces: Keyspaces::default(),
            nodes: 1,
            second: 0,
            begun: Instant::now(),
            buckets: vec![(0, 0, 0); BUCKETS],
            gauges: BTreeMap::new(),
            reported: 0,
            elected: 0,
            owners: Vec::new(),
            urgent: BTreeSet::new(),
        };
        let (name, type_name) = ("a".into(), "t".into());
        world.apply(KeyspacesCommand::Create { name, type_name, policy, is_fixed: false });
        while let Some(&(keyspace, effect)) = world.keyspaces.effects().first() {
            world.apply(KeyspacesCommand::Done { keyspace, effect, ended: Ended::Done });
        }
        world.owners = world.found().into_iter().map(|owner| (owner, None)).collect();
        world
    }

    fn now(&self) -> LogTime {
        LogTime::from_millis(self.second * 1_000)
    }

    fn shards(&self) -> &BTreeMap<u64, HashRange> {
        &self.keyspaces.get(1).unwrap().shards
    }

    /// Returns the owner of each bucket according to the table of shards.
    fn found(&self) -> Vec<u64> {
        let mut found = vec![u64::MAX; BUCKETS];
        for (&shard, &range) in self.shards() {
            buckets(range).for_each(|bucket| found[bucket] = shard);
        }
        found
    }

    /// Adds each new split to `self.urgent` if its source is far too large. A split is new if it is not in `earlier`.
    fn record_urgent(&mut self, earlier: &BTreeMap<u64, Move>) {
        let Some(keyspace) = self.keyspaces.get(1) else { return };
        let is_far_too_large = |shard| {
            keyspace.reports.get(&shard).is_some_and(|(report, _)| report.usage_ratio(&self.policy) > FAR_OVER_LIMIT)
        };
        let begun = keyspace.moves.iter().filter(|(workflow, _)| !earlier.contains_key(workflow));
        let urgent = begun.filter(|(_, value)| value.kind == MoveKind::Split && is_far_too_large(value.source));
        self.urgent.extend(urgent.map(|(_, value)| (value.source, value.target)));
    }

    /// Applies a command. If a bucket moves to another shard, checks that its previous move was at least `COOL_DOWN`
    /// ago. Urgent splits are exempt.
    fn apply(&mut self, command: KeyspacesCommand) {
        let earlier = self.keyspaces.get(1).map(|keyspace| keyspace.moves.clone()).unwrap_or_default();
        self.keyspaces.command_in(&Context::new(self.now(), 1, None), command);
        self.record_urgent(&earlier);
        let (found, now) = (self.found(), self.now());
        for (bucket, (owner, since)) in
            self.owners.iter_mut().enumerate().filter(|(at, (owner, _))| *owner != found[*at])
        {
            let has_cooled_down = since.is_none_or(|since| since.saturating_add(COOL_DOWN) <= now);
            let is_urgent = self.urgent.contains(&(*owner, found[bucket]));
            let seed = self.seed;
            assert!(
                has_cooled_down || is_urgent,
                "seed {seed}: at {now:?} bucket {bucket} moves; last move: {since:?}"
            );
            (*owner, *since) = (found[bucket], Some(now));
        }
        let (shards, allowed) = (self.shards().len() as u32, self.policy.shards());
        assert!(allowed.contains(&shards), "seed {}: {shards} shards, but {allowed:?} are allowed", self.seed);
    }

    /// Picks new random loads and key counts. A few buckets get much more load than the others.
    fn change(&mut self) {
        let all = self.random.random_range(1..40);
        for bucket in 0..BUCKETS {
            let mut load = self.random.random_range(0..=all);
            if self.random.random_range(0..40) == 0 {
                load += self.random.random_range(0..900);
            }
            let keys = self.random.random_range(0..=all * 2);
            (self.buckets[bucket].0, self.buckets[bucket].1) = (keys, load);
        }
    }

    fn sum(&self, range: HashRange, of: impl Fn(&(u64, u64, u64)) -> u64) -> u64 {
        self.buckets[buckets(range)].iter().map(of).sum()
    }

    /// Returns the border between two buckets that best halves the shard, by load or by keys.
    fn split_at(&self, range: HashRange, by_load: bool) -> Option<KeyHash> {
        let weight = |bucket: &(u64, u64, u64)| if by_load { bucket.1 } else { bucket.0 };
        let total = self.sum(range, weight);
        if total == 0 {
            return Some(middle(range));
        }
        let below = |at: usize| self.sum(HashRange::new(range.lower(), KeyHash(lower(at).0 - 1)).unwrap(), weight);
        let borders = buckets(range).skip(1);
        borders.min_by_key(|&at| (below(at) * 2).abs_diff(total)).map(lower)
    }

    fn tick(&mut self) {
        self.second += 1;
        for bucket in 0..BUCKETS {
            let usual = self.buckets[bucket].1 * 10;
            self.buckets[bucket].2 += self.random.random_range(usual * 7 / 10..=usual * 13 / 10) / 10;
        }
        let now = self.begun + Duration::from_secs(self.second);
        let (policy, shards) = (self.policy.clone(), self.shards().clone());
        let allowed_moves = AllowedMoves::new(shards.len(), &policy);
        let mut ranges: Vec<HashRange> = shards.values().copied().collect();
        ranges.sort();
        let demands = demands(&policy, &ranges, self.nodes, policy.replicas() as usize);
        let mut reports = Vec::new();
        for (&shard, &range) in &shards {
            let demand = demands[ranges.binary_search(&range).unwrap()];
            let (keys, load) = (self.sum(range, |bucket| bucket.0), self.sum(range, |bucket| bucket.2));
            let sample = Sample { range, keys, bytes: keys, load, is_cpu_time: false };
            // Sometimes the shard gets another leader, which knows none of the earlier samples.
            let is_elected = self.random.random_range(0..1_000) == 0;
            self.elected += u32::from(is_elected && self.second > STEADY_FROM);
            let known = self.gauges.remove(&shard).filter(|_| !is_elected);
            let mut gauge = known.unwrap_or_else(|| ShardLoad::new(sample, now));
            let split_at = |report: &Report| self.split_at(report.range, report.should_split_by_load(&policy));
            if let Some(report) =
                gauge.add_sample(sample, &policy, allowed_moves, demand.min_load(&policy), now, split_at)
            {
                gauge.record_report(&report, &policy, allowed_moves, now);
                reports.push((shard, report));
            }
            self.gauges.insert(shard, gauge);
        }
        if !reports.is_empty() || !self.keyspaces.overdue(self.now()).is_empty() {
            self.reported += u32::from(self.second > STEADY_FROM);
            self.apply(KeyspacesCommand::Report { keyspace: 1, reports });
        }
        for (keyspace, effect) in self.keyspaces.effects() {
            let Effect::Move { workflow, step } = effect else { continue };
            if self.second < STEADY_FROM && self.random.random_range(0..ABORTED) == 0 {
                self.apply(KeyspacesCommand::Abort { keyspace, workflow });
            }
            // Some moves are much slower than others.
            if self.random.random_range(0..2 + workflow % 7) == 0 {
                let ended = match step {
                    MoveStep::Freeze => Ended::Frozen(Frozen { round: 1, last_version: 1, log_time: 1 }),
                    MoveStep::Abandon if self.random.random_range(0..2) == 0 => Ended::TooLate,
                    _ => Ended::Done,
                };
                self.apply(KeyspacesCommand::Done { keyspace, effect, ended });
            }
        }
    }

    /// Checks that the policy requires no further split or merge. The check has a tolerance, because the load varies at
    /// random.
    fn check_end(&self) {
        let shards: BTreeMap<HashRange, u64> = self.shards().iter().map(|(&shard, &range)| (range, shard)).collect();
        let ranges: Vec<HashRange> = shards.into_keys().collect();
        let part = |range: HashRange| {
            let most = self.sum(range, |bucket| bucket.0).max(self.sum(range, |bucket| bucket.1));
            most as f64 / LIMIT as f64
        };
        let (least, most) = self.policy.shards().into_inner();
        for &range in ranges.iter().filter(|range| ranges.len() < most as usize && buckets(**range).count() > 1) {
            assert!(part(range) < 1.1, "seed {}: {range} is not split at {} times its limit", self.seed, part(range));
        }
        for pair in ranges.windows(2).filter(|_| ranges.len() > least as usize) {
            let both = pair[0].join(pair[1]).unwrap();
            assert!(part(both) > 0.36, "seed {}: {both} is not merged at {} times its limit", self.seed, part(both));
        }
    }
}

#[test]
#[ignore = "long"]
fn only_far_too_large_shards_skip_the_cool_down_and_the_shard_count_settles() {
    run(SEEDS);
}

#[test]
#[ignore = "long"]
fn heavy_only_far_too_large_shards_skip_the_cool_down_with_many_seeds() {
    run(LONG_SEEDS);
}

#[test]
fn the_shard_count_adapts_to_the_node_count_and_then_stays_constant() {
    let mut world = World::new(1, Policy::by_load());
    // Each shard has three replicas.
    for (nodes, expected) in [(3, 1), (6, 6), (5, 5), (2, 1), (4, 4)] {
        world.nodes = nodes;
        // Allow plenty of time, because some splits and merges are aborted, and each abort blocks new ones for a
        // minute.
        (0..900).for_each(|_| world.tick());
        let shards = world.shards().clone();
        assert_eq!(shards.len(), expected, "{nodes} nodes");
        for _ in 0..300 {
            world.tick();
            assert_eq!(world.shards(), &shards, "with {nodes} nodes, at {} s", world.second);
        }
    }
}

fn run(seeds: Range<u64>) {
    let count = (seeds.end - seeds.start) as usize;
    let (mut splits, mut merges) = (0, 0);
    for seed in seeds {
        let kind = seed as usize % SHARDS.len();
        let (every, last) = CHANGES[kind];
        let mut world = World::new(seed, policy(SHARDS[kind].clone()));
        let mut steady = None;
        while world.second < END {
            if world.second <= last && world.second.is_multiple_of(every) {
                world.change();
            }
            let before = world.shards().len();
            world.tick();
            let after = world.shards().len();
            (splits, merges) = (splits + after.saturating_sub(before), merges + before.saturating_sub(after));
            if world.second >= STEADY_FROM {
                let shards = steady.get_or_insert_with(|| world.shards().clone());
                assert_eq!(world.shards(), shards, "seed {seed}: at {} s", world.second);
            }
        }
        world.check_end();
        let (reported, elected) = (world.reported, world.elected);
        assert!(
            reported <= elected + 5,
            "seed {seed}: {reported} reports in {} s, {elected} elections",
            END - STEADY_FROM
        );
    }
    assert!(splits > 8 * count && merges > 3 * count, "{splits} splits, {merges} merges");
}
