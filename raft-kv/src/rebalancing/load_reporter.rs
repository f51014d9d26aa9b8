//! Samples the shards that this node leads, and reports those that are too large, too busy, or small enough to merge.
//! The reports go to the Raft group `keyspaces`, which decides on splits and merges. Each keyspace's reports are sent
//! in one command. Sampling only reads local memory. On the node that leads the `keyspaces` group, the reporter also
//! starts postponed splits and merges (*moves*). A move is postponed if its shard is still in the *cool-down*, a
//! waiting time that follows the shard's previous move.
//!
//! A *pass* takes one sample of each shard that this node leads. If a shard is running a slow command, the pass blocks
//! at that shard. New passes start in the meantime and skip that shard, so that all other shards can still be split and
//! merged.
//!
//! The reporter also weighs the shards for the fleet, which balances them.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use checked_locks::Mutex;
use futures_util::stream::{FuturesUnordered, StreamExt};
use raft_fleet::info::{NodeList, NodeState};
use raft_fleet::{Fleet, Weight};
use tokio::time::{Instant, sleep, timeout};

use crate::blocking::{BeingRead, run_blocking};
use crate::hash::HashRange;
use crate::keyspaces::node_demand::{NodeDemand, demands};
use crate::keyspaces::shard_load::{AllowedMoves, ShardLoad};
use crate::keyspaces::split_merge_plan::{Report, middle};
use crate::keyspaces::{Keyspaces, KeyspacesCommand, MAX_REPORTS_AT_ONCE};
use crate::policy::Policy;
use crate::routing::dispatcher::{Dispatcher, KEYSPACES_GROUP};
use crate::routing::{Route, RouteShard};
use crate::types::registry::{KeyedType, KeyedTypes};

/// Watches the shards that this node leads.
#[derive(Clone)]
pub(crate) struct LoadReporter {
    pub(crate) fleet: Fleet,
    pub(crate) types: KeyedTypes,
    pub(crate) dispatcher: Arc<Dispatcher>,
    weights: Arc<Mutex<Weights>>,
}

/// The last weight of each shard that this node leads, and its time.
type Weights = HashMap<Arc<str>, (Weight, Instant)>;

/// The loads of the shards that this node leads, by group name. Clones share the same data.
#[derive(Clone, Default)]
struct ShardLoads {
    by_group: Arc<Mutex<HashMap<Arc<str>, ShardLoad>>>,
    being_read: BeingRead,
}

/// An unsent report about one shard.
struct ShardReport {
    group: Arc<str>,
    number: u64,
    report: Report,
    /// When the shard was sampled.
    at: std::time::Instant,
}

/// The pause between two passes over all shards. If a pass takes longer than this, the reporter stops waiting for it.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);
/// How long the reporter remembers a shard's load after the last sample of that shard.
const LOAD_KEPT_FOR: Duration = Duration::from_secs(60);
/// The pause between two searches for postponed moves that can start now.
const OVERDUE_CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// The timeout for sending reports.
const REPORT_TIMEOUT: Duration = Duration::from_secs(2);

impl LoadReporter {
    pub(crate) fn new(fleet: Fleet, types: KeyedTypes, dispatcher: Arc<Dispatcher>) -> Self {
        let reporter = Self { fleet, types, dispatcher, weights: Arc::default() };
        let weights = reporter.weights.clone();
        reporter.fleet.balance(move |led| weights.lock().get(&*led.name).map(|(weight, _)| *weight));
        reporter
    }

    /// Runs until the future is dropped.
    pub(crate) async fn run(self) {
        tokio::join!(self.report_loads(), self.begin_overdue_moves());
    }

    async fn report_loads(&self) {
        let (loads, mut passes) = (ShardLoads::default(), FuturesUnordered::new());
        loop {
            sleep(SAMPLE_INTERVAL).await;
            let (sampler, shared) = (self.clone(), loads.clone());
            passes.push(run_blocking(move || sampler.sample_all(&shared)));
            while let Ok(Some(found)) = timeout(SAMPLE_INTERVAL, passes.next()).await {
                for (route, reports) in found {
                    self.send_reports(&route, reports, &loads).await;
                }
            }
        }
    }

    /// Returns how many replicas each shard gets. The cluster's minimum may raise the policy's number.
    fn replicas(&self, policy: &Policy) -> usize {
        // The group's name affects only which nodes are chosen.
        self.fleet.places("", policy.replicas()).len()
    }

    /// Starts postponed moves once their cool-down has expired. The `keyspaces` group starts a keyspace's moves only
    /// when it applies a command for that keyspace. So this method sends the group an empty report. Does nothing unless
    /// this node leads that group.
    async fn begin_overdue_moves(&self) {
        loop {
            sleep(OVERDUE_CHECK_INTERVAL).await;
            let Some(keyspaces) = self.fleet.led::<Keyspaces>(KEYSPACES_GROUP) else { continue };
            self.fleet.placement().widen(KEYSPACES_GROUP).await;
            self.replace_former_defaults().await;
            let (led, now) = (keyspaces.clone(), keyspaces.latest_log_time());
            let overdue = run_blocking(move || led.read(|keyspaces, _| keyspaces.overdue(now))).await;
            for keyspace in overdue.unwrap_or_default() {
                let command = KeyspacesCommand::Report { keyspace, reports: Vec::new() };
                if let Err(error) = keyspaces.propose(command).await {
                    tracing::debug!(keyspace, %error, "overdue moves were not started, will retry");
                    break;
                }
            }
        }
    }

    /// Gives larger shards to keyspaces that have `Policy::by_load` of an earlier release, once their keys can go to
    /// the disk. Other policies stay, because the user may have chosen their numbers.
    async fn replace_former_defaults(&self) {
        if self.fleet.store().table_stats().is_none() {
            return;
        }
        for route in self.dispatcher.routing.all().iter().filter(|route| route.policy.follows_cluster()) {
            let policies = Box::new((route.policy.clone(), route.policy.with_current_defaults()));
            if policies.0 != policies.1 && self.types.get(&route.type_name).is_some_and(|keyed| keyed.parks()) {
                let command = KeyspacesCommand::ReplacePolicy { name: route.name.clone(), policies };
                if let Err(error) = self.dispatcher.command_keyspaces(&command, REPORT_TIMEOUT).await {
                    tracing::debug!(keyspace = route.name, %error, "former default policy not replaced, will retry");
                }
            }
        }
    }

    /// Samples the shards that this node leads, and returns the reports to send, grouped by keyspace. Forgets the loads
    /// of shards that were not sampled for `LOAD_KEPT_FOR`.
    fn sample_all(&self, loads: &ShardLoads) -> Vec<(Arc<Route>, Vec<ShardReport>)> {
        let now = Instant::now().into_std();
        loads.by_group.lock().retain(|_, load| load.time_since_sample(now) < LOAD_KEPT_FOR);
        self.weights.lock().retain(|_, (_, at)| at.elapsed() < LOAD_KEPT_FOR);
        let mut found = Vec::new();
        for route in self.dispatcher.routing.all() {
            let Some(keyed) = self.types.get(&route.type_name) else { continue };
            let reports = self.sample_keyspace(&*keyed, &route, loads);
            if !reports.is_empty() {
                found.push((route, reports));
            }
        }
        found
    }

    /// Samples the shards of one keyspace.
    fn sample_keyspace(&self, keyed: &dyn KeyedType, route: &Route, loads: &ShardLoads) -> Vec<ShardReport> {
        let (mut found, allowed) = (Vec::new(), AllowedMoves::new(route.shards.len(), &route.policy));
        let ranges: Vec<HashRange> = route.shards.iter().map(|shard| shard.range).collect();
        let nodes = eligible_nodes(&self.fleet.subscribe_nodes().get()).count();
        for (shard, demand) in
            route.shards.iter().zip(demands(&route.policy, &ranges, nodes, self.replicas(&route.policy)))
        {
            let sample = || {
                let mut weight = keyed.weigh(&self.fleet, &shard.group)?;
                // A shard that is about to be split would be copied in vain.
                (weight.family, weight.is_pinned) =
                    (route.id, weight.is_pinned || keyed.moves() && demand == NodeDemand::Split);
                self.weights.lock().insert(shard.group.clone(), (weight, Instant::now()));
                // A merge would copy another shard onto this one's nodes.
                let must_stay = demand == NodeDemand::Nothing && self.fleet.placement().lacks_room(&shard.group);
                let demand = if must_stay { NodeDemand::Stay } else { demand };
                keyed.moves().then(|| self.sample_shard(keyed, &route.policy, shard, demand, allowed, loads))?
            };
            let report = loads.being_read.read(&shard.group, sample).flatten();
            found.extend(report.filter(|_| found.len() < MAX_REPORTS_AT_ONCE));
        }
        found
    }

    fn sample_shard(
        &self,
        keyed: &dyn KeyedType,
        policy: &Policy,
        shard: &RouteShard,
        demand: NodeDemand,
        allowed: AllowedMoves,
        loads: &ShardLoads,
    ) -> Option<ShardReport> {
        let (group, now) = (&shard.group, || Instant::now().into_std());
        let passed = loads.by_group.lock().get(group).map(|load| load.time_since_sample(now()));
        // This pass may have been blocked, and a newer pass may have just sampled the shard. If so, skip the shard. Two
        // samples so close together would give an inaccurate load per second.
        if passed.is_some_and(|passed| passed < SAMPLE_INTERVAL / 2) {
            return None;
        }
        let load = loads.by_group.lock().remove(group);
        // Report only if this node's routing table has the same range as the shard. The table comes from the
        // `keyspaces` group. If the ranges differ, that group may not have recorded the shard's last move yet, and
        // would ignore the report.
        let sample = keyed.sample(&self.fleet, group, policy, passed.unwrap_or_default());
        let sample = sample.filter(|sample| sample.range == shard.range)?;
        let at = now();
        let mut load = load.unwrap_or_else(|| ShardLoad::new(sample, at));
        let split_at = |report: &Report| {
            let by_load = report.should_split_by_load(policy);
            if demand == NodeDemand::Split && (!by_load || report.keys < 2) {
                // This shard is split only because the keyspace has too few shards for the number of nodes. The shard's
                // few keys do not predict how future load will be distributed, so split the hash range in the middle.
                return keyed.can_split(&self.fleet, group).then(|| middle(report.range));
            }
            keyed.split_at(&self.fleet, group, by_load)
        };
        let report = load.add_sample(sample, policy, allowed, demand.min_load(policy), at, split_at);
        loads.by_group.lock().insert(group.clone(), load);
        Some(ShardReport { group: group.clone(), number: shard.number, report: report?, at })
    }

    async fn send_reports(&self, route: &Route, mut found: Vec<ShardReport>, loads: &ShardLoads) {
        // If this pass had to wait for a shard, later passes have newer samples of the other shards. Drop the reports
        // that are based on stale samples.
        found.retain(|one| loads.by_group.lock().get(&one.group).is_some_and(|load| load.sampled_at() == one.at));
        if found.is_empty() {
            return;
        }
        let reports = found.iter().map(|one| (one.number, one.report)).collect();
        let command = KeyspacesCommand::Report { keyspace: route.id, reports };
        if let Err(error) = self.dispatcher.command_keyspaces(&command, REPORT_TIMEOUT).await {
            tracing::debug!(keyspace = route.name, %error, "shard sizes were not reported, will retry");
            return;
        }
        let (allowed, now) = (AllowedMoves::new(route.shards.len(), &route.policy), Instant::now().into_std());
        for one in &found {
            if let Some(load) = loads.by_group.lock().get_mut(&one.group) {
                load.record_report(&one.report, &route.policy, allowed, now);
            }
        }
    }
}

/// Returns the nodes that are eligible for replicas, with their zones. This includes nodes that have been unreachable
/// for a short time.
fn eligible_nodes(nodes: &NodeList) -> impl Iterator<Item = (&str, &str)> {
    let infos = nodes.nodes.iter().map(|node| &node.info);
    let eligible = infos.filter(|info| matches!(info.state, NodeState::Active | NodeState::Unreachable));
    eligible.map(|info| (info.name.as_str(), info.zone.as_str()))
}
