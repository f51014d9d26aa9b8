//! Runs the simulation for one seed. The seed determines the behaviour of nodes and clients, and the faults. At the
//! end, all faults are repaired, and the group must recover.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::time::Instant;

use super::checker::Checker;
use super::client::{Client, SharedHistory};
use super::clock::VirtualClock;
use super::counts::{Counts, Event};
use super::history;
use super::members::{Placement, leader};
use super::network::{NetworkFaults, SimulatedNetwork};
use super::node::{End, Node, SharedEnvironment};
use super::plant::Plant;
use super::settings;
use crate::config::GroupConfig;
use crate::disk::faulty::Fault;
use crate::replica::UntypedReplica;
use crate::runtime::Scope;
use crate::status::{LogPosition, Role, Status};

const NODES: usize = 5;
const CLIENTS: usize = 3;
/// How long faults are injected.
const FAULT_PERIOD: Duration = Duration::from_secs(8);
/// How long the group may take to recover after the faults are repaired.
const RECOVERY: Duration = Duration::from_secs(60);
const MAX_STEP: Duration = Duration::from_millis(60);

/// The result of a run, with event counts that show whether the run covered enough situations.
#[derive(Debug, Default, Clone, PartialEq)]
pub(crate) struct Report {
    pub(crate) counts: Counts,
    pub(crate) fingerprint: (u64, u64),
}

pub(crate) struct World {
    random: StdRng,
    /// The probability of a fault in a step.
    fault_probability: f64,
    nodes: Vec<Node>,
    environment: SharedEnvironment,
    placement: Placement,
    shared: Arc<SharedHistory>,
    /// The number of steps so far.
    steps: u64,
    observations: BTreeMap<String, Observation>,
    /// Replicas that have lost their disk and are still members.
    lost_disks: BTreeSet<crate::status::ReplicaId>,
}

/// The state of a node at the last step.
#[derive(Default)]
struct Observation {
    snapshot: Option<LogPosition>,
    use_number: u64,
    is_full: bool,
}

/// Runs the simulation with `seed`. An error describes the problem and the events before it.
pub(crate) fn run(seed: u64, plant: Plant) -> Result<Report, String> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
    runtime.block_on(async {
        let mut world = World::new(seed, plant);
        let outcome = world.live().await;
        let checker = &world.environment.checker;
        let describe = |error| format!("seed {seed}, {plant:?}: step {}: {error}\n{}", world.steps, checker.log_text());
        outcome.map_err(describe)?;
        Ok(Report { counts: checker.counts(), fingerprint: checker.fingerprint() })
    })
}

impl World {
    fn new(seed: u64, plant: Plant) -> Self {
        let mut random = StdRng::seed_from_u64(seed);
        let checker = Arc::new(Checker::new(Instant::now()));
        let network = SimulatedNetwork::new(random.random(), checker.clone(), plant);
        let entries = random.random_range(10..80);
        let config = GroupConfig::default().with_snapshot_after_entries(entries).unwrap();
        // If a bug was deliberately planted (see `plant.rs`), use the highest fault rate, so that the bug is found
        // sooner.
        let fault_probability =
            if plant == Plant::Nothing { [0.02, 0.08, 0.25][random.random_range(0..3)] } else { 0.25 };
        let start = Instant::now();
        let nodes: Vec<Node> = (1..=NODES).map(|n| Node::new(&format!("n{n}"), start, plant)).collect();
        let environment = SharedEnvironment { network, checker, plant, config, has_threads: false };
        let (placement, shared) = (Placement::default(), Arc::default());
        let (steps, observations, lost_disks) = (0, BTreeMap::new(), BTreeSet::new());
        Self { random, fault_probability, nodes, environment, placement, shared, steps, observations, lost_disks }
    }

    async fn live(&mut self) -> Result<(), String> {
        self.found().await?;
        if self.random.random_bool(0.3) {
            // Make one node's disk nearly full. Do it before the node's log has preallocated its spare files, so that
            // the preallocation runs out of space.
            let at = self.random.random_range(0..self.nodes.len());
            let used = self.nodes[at].disk.used_bytes();
            self.nodes[at].disk.set_capacity(Some(used + 40_000));
        }
        let clients = self.start_clients();
        let end = Instant::now() + FAULT_PERIOD;
        while Instant::now() < end {
            self.step(true).await?;
        }
        self.shared.stop.store(true, Ordering::Relaxed);
        self.heal();
        let end = Instant::now() + RECOVERY;
        while !(self.is_back() && clients.iter().all(tokio::task::JoinHandle::is_finished)) {
            if Instant::now() > end {
                let states: Vec<_> = self.nodes.iter().map(|node| (&node.name, node.status())).collect();
                return Err(format!("not recovered after {RECOVERY:?}: {states:#?}"));
            }
            self.step(false).await?;
        }
        for client in clients {
            client.await.map_err(|error| format!("a client failed: {error}"))?;
        }
        self.check_history()
    }

    /// Creates the group with its first members: three or five nodes.
    async fn found(&mut self) -> Result<(), String> {
        let count = if self.random.random_bool(0.6) { 3 } else { NODES };
        self.placement.wanted = self.nodes.iter().take(count).map(|node| node.name.clone()).collect();
        for at in 0..self.nodes.len() {
            self.start(at).await?;
        }
        for node in self.nodes.iter_mut().take(count) {
            node.create_replica(&self.environment).await.map_err(|error| error.to_string())?;
        }
        let members = self.nodes.iter().take(count).filter_map(|node| Some((node.id()?, node.member(0)?))).collect();
        let (Some(founder), Some(running)) = (self.nodes[0].replica(), &self.nodes[0].running) else {
            return Err("the first node is not running".into());
        };
        let founder = founder.clone();
        let founded = running.scope.spawn(async move { founder.initialize(members).await });
        founded.await.map_err(|error| error.to_string())?.map_err(|error| error.to_string())
    }

    fn start_clients(&mut self) -> Vec<tokio::task::JoinHandle<()>> {
        let names: Vec<String> = self.nodes.iter().map(|node| node.name.clone()).collect();
        let start = Instant::now();
        let mut tasks = Vec::new();
        for n in 1..=CLIENTS {
            let clock = Arc::new(VirtualClock::new(start));
            clock.set_wrong_by(self.random.random_range(-2_000..2_000));
            let client = Client {
                name: format!("c{n}"),
                nodes: names.clone(),
                network: self.environment.network.clone(),
                clock,
                shared: self.shared.clone(),
                checker: self.environment.checker.clone(),
                is_stubborn: n == 1,
                max_pause_millis: 60,
            };
            tasks.push(Scope::new(self.random.random()).spawn(client.run()));
        }
        tasks
    }

    /// Advances the time, may inject a fault if `with_faults` is set, and then checks all invariants.
    async fn step(&mut self, with_faults: bool) -> Result<(), String> {
        tokio::time::sleep(self.random.random_range(Duration::from_millis(1)..MAX_STEP)).await;
        self.supervise_nodes().await?;
        if with_faults && self.random.random_bool(self.fault_probability) {
            self.cause_fault().await;
            self.provoke().await?;
        }
        if self.random.random_bool(0.3) {
            self.placement.advance(&mut self.nodes, &self.environment).await;
        }
        self.check_replicas()?;
        self.steps += 1;
        self.environment.checker.violation().map_or(Ok(()), Err)
    }

    /// Checks the current state of each replica.
    fn check_replicas(&mut self) -> Result<(), String> {
        let checker = &self.environment.checker;
        for node in &self.nodes {
            if let Some(fatal) = node.replica().and_then(UntypedReplica::fatal)
                && node.must_end().is_none()
            {
                return Err(format!("{} has stopped: {fatal}", node.name));
            }
            let Some((index, length, hash)) = node.state() else { continue };
            checker.check(&node.name, |ledger, _| ledger.sees_state(index, length, hash));
            let (Some(status), Some(running)) = (node.status(), &node.running) else { continue };
            let settings = settings::number(&status.config);
            checker.check(&node.name, |ledger, _| ledger.sees_settings(index, settings));
            if status.role == Role::Leader {
                checker.leads(status.term, status.replica.get());
                if Some(status.term) >= checker.newest_term() {
                    checker.check(&node.name, |ledger, _| ledger.sees_newest_leader(status.last_log_index));
                    self.check_matched(&status)?;
                }
            }
            let use_number = running.store.wal().active_use();
            let is_full = running.store.wal().is_short();
            let now = Observation { snapshot: status.snapshot, use_number, is_full };
            let before = self.observations.insert(node.name.clone(), now).unwrap_or_default();
            if status.snapshot > before.snapshot {
                checker.count(Event::Snapshot);
            }
            if is_full && !before.is_full {
                checker.count(Event::DiskFull);
            }
            checker.count_many(Event::SegmentRolled, use_number.saturating_sub(before.use_number.max(1)));
        }
        Ok(())
    }

    /// Checks that each replica has all entries up to its match index, even after a restart. The match index is the
    /// last index that the replica has acknowledged to the newest leader.
    fn check_matched(&self, leader: &Status) -> Result<(), String> {
        for (replica, last) in self.nodes.iter().filter_map(Node::log_end) {
            let matched = leader.matched.get(&replica).copied().flatten();
            if matched > last {
                return Err(format!("match index {matched:?} of {replica} is beyond its last log index {last:?}"));
            }
        }
        Ok(())
    }

    async fn supervise_nodes(&mut self) -> Result<(), String> {
        for at in 0..self.nodes.len() {
            if let Some(how) = self.nodes[at].must_end() {
                self.environment.checker.count(Event::DiskFault);
                self.end(at, how);
            }
            let is_due = self.nodes[at].start_at.is_some_and(|start| start <= Instant::now());
            if self.nodes[at].running.is_none() && is_due {
                self.start(at).await?;
            }
        }
        Ok(())
    }

    async fn start(&mut self, at: usize) -> Result<(), String> {
        let seed = self.random.random();
        let node = &mut self.nodes[at];
        match node.start(&self.environment, seed).await {
            Ok(()) => self.environment.checker.log(format!("{} starts", node.name)),
            // The start ran into an injected disk fault.
            Err(_) if node.disk.crashed() || node.disk.has_failed() => {
                self.environment.checker.count(Event::DiskFault);
                self.end(at, End::PowerLost);
            }
            // The disk is full. Make room, and start the node again.
            Err(_) if node.disk.is_full() => {
                node.disk.set_capacity(None);
                self.end(at, End::Killed);
            }
            Err(error) => return Err(format!("{} failed to start: {error}", node.name)),
        }
        Ok(())
    }

    fn end(&mut self, at: usize, how: End) {
        let seed = self.random.random();
        let pause = match self.random.random_range(0..3) {
            0 => self.random.random_range(0..20),
            1 => self.random.random_range(0..400),
            _ => self.random.random_range(0..2_000),
        };
        let node = &mut self.nodes[at];
        self.environment.checker.log(format!("{} {how:?}, restarts in {pause} ms", node.name));
        self.environment.checker.count(match how {
            End::Killed => Event::Killed,
            End::Stopped => Event::Stopped,
            End::PowerLost => Event::PowerLost,
            End::DiskLost => Event::DiskLost,
        });
        if how == End::DiskLost {
            self.lost_disks.extend(node.id());
            self.observations.remove(&node.name);
        }
        node.end(&self.environment, how, seed);
        node.start_at = Some(Instant::now() + Duration::from_millis(pause));
    }

    async fn stop(&mut self, at: usize) {
        self.nodes[at].stop(&self.environment).await;
        self.end(at, End::Stopped);
    }

    /// Some deliberately planted bugs (see `plant.rs`) have an effect only in a rare situation. If such a bug is
    /// planted, this function sets up the situation. Otherwise, finding the bug would take many seeds.
    async fn provoke(&mut self) -> Result<(), String> {
        match self.environment.plant {
            Plant::StaleRead => self.leave_an_old_leader(),
            Plant::ForgetVote => {
                let one = self.random.random_range(0..self.nodes.len());
                let other = (one + self.random.random_range(1..self.nodes.len())) % self.nodes.len();
                self.ask_for_votes_in_one_term(one, other).await?;
            }
            _ => {}
        }
        Ok(())
    }

    /// Tries to make the voters vote twice in one term. Partitions two nodes from each other, and makes them start
    /// elections, one after the other. Before each election, all other nodes restart.
    ///
    /// A node refuses to vote if it has recently heard from a leader, so the first restart makes the voters forget the
    /// leader. At the second restart, the planted bug `ForgetVote` erases the votes of the first election.
    async fn ask_for_votes_in_one_term(&mut self, one: usize, other: usize) -> Result<(), String> {
        let sides = [one, other].map(|at| BTreeSet::from([self.nodes[at].name.clone()]));
        self.environment.network.heal();
        self.environment.network.cut(&sides[0], &sides[1]);
        self.environment.network.cut(&sides[1], &sides[0]);
        for candidate in [one, other] {
            for at in (0..self.nodes.len()).filter(|at| ![one, other].contains(at)) {
                if self.nodes[at].running.is_some() {
                    self.end(at, End::Killed);
                }
                self.nodes[at].start_at = Some(Instant::now());
            }
            self.supervise_nodes().await?;
            self.elect(candidate);
            tokio::time::sleep(self.random.random_range(Duration::from_millis(1)..MAX_STEP)).await;
        }
        Ok(())
    }

    /// Injects a random fault or another disruptive event, such as an election or a membership change.
    async fn cause_fault(&mut self) {
        let at = self.random.random_range(0..self.nodes.len());
        // Choose the leader more often than other nodes.
        let at = match leader(&self.nodes) {
            Some((leads, _)) if self.random.random_bool(0.4) => leads,
            _ => at,
        };
        let is_up = self.nodes[at].running.is_some();
        match self.random.random_range(0..23) {
            0..=2 if is_up => self.end(at, End::Killed),
            3 if is_up => self.end(at, End::PowerLost),
            // The power loss comes during a write, or shortly before a sync.
            4 if is_up => {
                let operation = self.nodes[at].disk.operations() + self.random.random_range(0..4);
                self.nodes[at].disk.fail_at(operation, Fault::Crash);
            }
            5..=6 if is_up => {
                let fault = if self.random.random_bool(0.7) { Fault::Crash } else { Fault::Fail };
                let operation = self.nodes[at].disk.operations() + self.random.random_range(0..40);
                self.nodes[at].disk.fail_at(operation, fault);
            }
            7 => self.lose_disk(at),
            8 => {
                let many: Vec<usize> = (0..self.nodes.len()).filter(|&at| self.nodes[at].running.is_some()).collect();
                let how = if self.random.random_bool(0.5) { End::Killed } else { End::PowerLost };
                self.environment.checker.count(Event::AllEnded);
                many.into_iter().for_each(|at| self.end(at, how));
            }
            9..=10 => self.partition(at),
            11 => self.leave_an_old_leader(),
            12..=13 => self.environment.network.heal(),
            14 => {
                let mut often = || self.random.random_range(0.0..0.3);
                let faults = NetworkFaults { lost: often(), late: often(), twice: often() };
                self.environment.network.set_faults(faults);
            }
            15..=16 => self.want_others(),
            17 => self.ask(at),
            18 => {
                let wrong = self.random.random_range(-5_000..5_000);
                self.nodes[at].clock.set_wrong_by(wrong);
                self.environment.checker.count(Event::ClockJumped);
            }
            19 => {
                let used = self.nodes[at].disk.used_bytes();
                let room = if self.random.random_bool(0.4) { None } else { Some(used + 40_000) };
                self.nodes[at].disk.set_capacity(room);
            }
            20 if is_up => self.stop(at).await,
            21..=22 => {
                let is_slow = self.random.random_bool(0.5);
                self.nodes[at].set_slow(is_slow);
                if is_slow {
                    self.environment.checker.count(Event::DiskSlow);
                }
            }
            _ => {}
        }
    }

    /// Wipes the disk of a node other than the leader, but only if the group can survive the loss. For that, the
    /// membership must be committed and have at least three voters. All voters must be running and nearly up to date,
    /// and no member may have lost its disk already.
    fn lose_disk(&mut self, at: usize) {
        let Some((leads, status)) = leader(&self.nodes) else { return };
        let members = &status.members;
        self.lost_disks.retain(|id| members.replicas.contains_key(id));
        let certain = members.committed && !members.is_joint() && self.lost_disks.is_empty();
        let others_are_up = members.voters.iter().flatten().all(|id| {
            self.nodes.iter().any(|node| node.id() == Some(*id)) && crate::membership::plan::is_close(&status, *id)
        });
        if at != leads && certain && others_are_up && members.voter_ids().len() >= 3 {
            self.end(at, End::DiskLost);
        }
    }

    fn partition(&mut self, at: usize) {
        let all: BTreeSet<String> = self.nodes.iter().map(|node| node.name.clone()).collect();
        let clients: BTreeSet<String> = (1..=CLIENTS).map(|n| format!("c{n}")).collect();
        let mut side: BTreeSet<String> = BTreeSet::from([self.nodes[at].name.clone()]);
        if self.random.random_bool(0.5) {
            side.extend(all.iter().filter(|_| self.random.random_bool(0.4)).cloned());
        }
        side.extend(clients.iter().filter(|_| self.random.random_bool(0.4)).cloned());
        let rest: BTreeSet<String> = all.union(&clients).filter(|name| !side.contains(*name)).cloned().collect();
        self.environment.checker.log(format!("{side:?} are separated from the others"));
        self.environment.network.cut(&side, &rest);
        // Some links are broken only in one direction.
        if self.random.random_bool(0.8) {
            self.environment.network.cut(&rest, &side);
            self.environment.checker.count(Event::Cut);
        } else {
            self.environment.checker.count(Event::CutOneWay);
        }
    }

    /// Cuts off the leader from the other nodes, which then elect a new leader. The client `c1` can still reach the old
    /// leader, and keeps sending requests to it.
    fn leave_an_old_leader(&mut self) {
        let Some((leads, _)) = leader(&self.nodes) else { return };
        let side = BTreeSet::from([self.nodes[leads].name.clone(), "c1".to_owned()]);
        let others = self.nodes.iter().map(|node| node.name.clone());
        let rest: BTreeSet<String> = others.filter(|name| !side.contains(name)).collect();
        self.environment.checker.log(format!("{side:?} can only reach each other"));
        self.environment.network.heal();
        self.environment.network.cut(&side, &rest);
        self.environment.network.cut(&rest, &side);
        self.environment.checker.count(Event::Cut);
    }

    fn want_others(&mut self) {
        let count = if self.random.random_bool(0.7) { 3 } else { NODES };
        let mut names: Vec<String> = self.nodes.iter().map(|node| node.name.clone()).collect();
        while names.len() > count {
            let gone = self.random.random_range(0..names.len());
            names.remove(gone);
        }
        self.environment.checker.log(format!("the wanted members are now {names:?}"));
        self.placement.wanted = names.into_iter().collect();
    }

    fn elect(&self, at: usize) {
        if let (Some(replica), Some(running)) = (self.nodes[at].replica().cloned(), &self.nodes[at].running) {
            drop(running.scope.spawn(async move { replica.elect().await }));
        }
    }

    /// Makes a replica take a snapshot, start an election or transfer the leadership, at random. These operations are
    /// safe at any time.
    fn ask(&mut self, at: usize) {
        let (Some(replica), Some(running)) = (self.nodes[at].replica(), &self.nodes[at].running) else { return };
        let replica = replica.clone();
        match self.random.random_range(0..3) {
            0 => drop(running.scope.spawn(async move { replica.snapshot().await })),
            1 => self.elect(at),
            _ => {
                let to = self.nodes[self.random.random_range(0..NODES)].id();
                let Some(to) = to else { return };
                self.environment.checker.expect_leader(to);
                drop(running.scope.spawn(async move { replica.transfer_leader(to).await }));
            }
        }
    }

    fn heal(&mut self) {
        self.environment.checker.log("all faults are repaired".into());
        self.environment.network.heal();
        self.environment.network.spare_receivers();
        for node in &mut self.nodes {
            node.set_slow(false);
            node.disk.set_capacity(None);
            node.disk.fail_at(u64::MAX, Fault::Fail);
            node.clock.set_wrong_by(0);
            if node.running.is_none() {
                node.start_at.get_or_insert(Instant::now());
            }
        }
    }

    /// Whether the nodes in `placement.wanted` are the group's members, and have applied the leader's whole log.
    fn is_back(&self) -> bool {
        let Some((_, leader)) = leader(&self.nodes) else { return false };
        let has_all = |node: &Node| {
            node.status().is_some_and(|status| status.applied.map(|at| at.index) == leader.last_log_index)
        };
        let wanted = |node: &&Node| self.placement.wanted.contains(&node.name);
        self.placement.is_reached(&self.nodes) && self.nodes.iter().filter(wanted).all(has_all)
    }

    /// Compares the history with the state of the replicas.
    fn check_history(&mut self) -> Result<(), String> {
        let wanted = self.nodes.iter().filter(|node| self.placement.wanted.contains(&node.name));
        let lists: Vec<Vec<u64>> = wanted.filter_map(Node::items).collect();
        let Some(items) = lists.first() else { return Err("no replica is left".into()) };
        if lists.iter().any(|list| list != items) {
            return Err(format!("replicas differ: {lists:?}"));
        }
        let wanted = self.nodes.iter().filter(|node| self.placement.wanted.contains(&node.name));
        for number in wanted.filter_map(Node::status).map(|status| settings::number(&status.config)) {
            self.shared.settings.lock().check(number)?;
        }
        history::check(&self.shared.history.lock(), items)
    }
}
