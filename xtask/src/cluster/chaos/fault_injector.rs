//! Injects faults into a running cluster, several at a time, and later ends each fault. A fault is *open* from its
//! start to its end, and passes through these states:
//!
//! ```text
//! Kill           --> Down --> Starting --> ended            Join --> Starting --> ended
//! Pause          --> Paused ------------> ended            Wipe --> Removing --> Starting --> ended
//! Split, Cut, …  --> Cut ---------------> ended            Drain -> Draining --> Starting, or a spare again
//! SetClock       --> ClockSkewed -------> ended            RestartAll --> Restarting, node by node --> ended
//! Reshard        --> Resharding --------> ended            Upgrade, RollBack --> Starting --> ended
//! FillDisk       --> Filling --> Full --> ended            Slow --> Slow --> ended
//! ```
//!
//! One thread polls all open faults. Each step that waits for a node has a timeout.
//!
//! From time to time, the injector stops for a *calm period*. It waits until all faults have ended and the cluster has
//! recovered, and then checks that no election happens.
//!
//! If the cluster starts with an old executable, nodes are upgraded and rolled back during the first part of the test.
//! The injector then upgrades all nodes, and *releases* the upgrade, which makes it irreversible.

mod membership;
mod network;
mod programs;

use std::{
    collections::BTreeSet,
    sync::atomic::Ordering,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, bail};
use serde_json::Value;
use testkit::relay::Link;

use super::{
    super::{client::Request, command::NodeSelection, machines::Machines, random::Random},
    Plan,
    faults::{Fault, Situation, choose},
    health::{self, Calm},
    statistics::Statistics,
    workloads::Run,
};

/// The minimum and maximum time between the starts of two faults, in ms.
const FAULT_INTERVAL_MS: (u64, u64) = (500, 4_000);
/// The minimum and maximum duration of a fault, in ms. This applies to kills, pauses, partitions and clock skew.
const FAULT_DURATION_MS: (u64, u64) = (200, 8_000);
/// The delay and the packet loss between a node with the fault `Slow` and the other nodes.
const SLOW_LINK: Link = Link { delay: Duration::from_millis(40), loss: 0.05 };
/// The maximum number of open faults.
const MAX_OPEN: usize = 3;
/// The timeout for a started node to become ready. Other nodes may stop and start during this time.
const START_TIMEOUT: Duration = Duration::from_secs(90);
/// The timeout for a keyspace to reach the requested number of shards. Nodes may stop and start during this time.
const RESHARD_TIMEOUT: Duration = Duration::from_secs(180);
/// The time until the first calm period. A calm period is one of the `Pending` steps, which wait until no fault is
/// open. After any such step, at least `CALM_EVERY / 3` passes before the next calm period.
const CALM_EVERY: Duration = Duration::from_secs(75);
/// How long to wait for a node's log to run out of space after its disk has become full. The log does not fail
/// immediately, because it first fills the files that it has allocated in advance.
const FILL_TIMEOUT: Duration = Duration::from_secs(40);
/// The upgrade is released after `Plan::time / UPGRADE_SHARE`, where `Plan::time` is the test's duration.
const UPGRADE_SHARE: u32 = 5;
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The interval between requests while waiting for a node to leave, or for a keyspace to be resharded.
const REQUEST_INTERVAL: Duration = Duration::from_millis(500);

/// Injects faults into a running cluster.
pub struct FaultInjector<'a, 'b> {
    plan: &'a mut Plan<'b>,
    run: &'a Run<'a>,
    groups: usize,
    random: Random,
    start: Instant,
    members: Vec<String>,
    spares: Vec<String>,
    open: Vec<OpenFault>,
    /// A step that is due, but has to wait until all open faults have ended. It is a calm period, the release of the
    /// upgrade, or a fault that must start alone, such as the deletion of a node's data.
    pending: Option<Pending>,
    /// The nodes that have the old executable. `None` if no upgrade is under way.
    old_nodes: Option<BTreeSet<String>>,
    statistics: Statistics,
}

#[derive(Debug)]
enum Pending {
    Fault(Fault),
    Calm,
    Release,
}

/// A fault that has begun and has not ended.
#[derive(Debug)]
struct OpenFault {
    kind: &'static str,
    /// The affected nodes. They get no other fault while this one is open.
    nodes: Vec<String>,
    /// How many of `nodes` count as unreachable. New faults are chosen so that a majority of the nodes stays reachable.
    unreachable_count: usize,
    changes_membership: bool,
    state: State,
}

#[derive(Debug)]
enum State {
    Down {
        until: Instant,
    },
    Paused {
        until: Instant,
    },
    Cut {
        links: Vec<(usize, usize)>,
        until: Instant,
    },
    Slow {
        until: Instant,
    },
    Starting {
        since: Instant,
    },
    Removing {
        since: Instant,
        last_request: Instant,
    },
    Draining {
        since: Instant,
        last_request: Instant,
        comes_back: bool,
    },
    ClockSkewed {
        until: Instant,
    },
    /// The node's disk is full, but its log still has room. `refused` counts the log writes that the disk refused
    /// during earlier faults. Once the disk refuses one more, the log has run out of room.
    Filling {
        since: Instant,
        refused: i64,
    },
    Full {
        until: Instant,
    },
    Resharding {
        keyspace: &'static str,
        shards: u64,
        since: Instant,
        last_request: Instant,
        is_requested: bool,
    },
    /// A rolling restart. The first node in `OpenFault::nodes` is starting, and the others have yet to be restarted.
    Restarting {
        since: Instant,
    },
}

impl<'a, 'b> FaultInjector<'a, 'b> {
    /// Returns an injector for a cluster that consists of `members`. The nodes in `spares` may join it later.
    pub fn new(
        plan: &'a mut Plan<'b>,
        run: &'a Run<'a>,
        (members, spares): (&[String], &[String]),
        groups: usize,
    ) -> Self {
        Self {
            random: Random(plan.seed),
            old_nodes: plan.upgrade_to.map(|_| plan.nodes.names().into_iter().collect()),
            plan,
            run,
            groups,
            start: Instant::now(),
            members: members.to_vec(),
            spares: spares.to_vec(),
            open: Vec::new(),
            pending: None,
            statistics: Statistics::new(run.answered()),
        }
    }

    /// Injects faults for `plan.time`. Then waits until all faults have ended, and restores the original membership.
    /// Finishes with a calm period, unless `plan.plant` is set. A run with `plant` only tests whether the
    /// linearizability check detects false answers, so it needs no calm period.
    pub fn run(mut self) -> Result<Statistics> {
        let members = self.members.clone();
        let mut next = Instant::now();
        let mut calm = Instant::now() + CALM_EVERY;
        while self.start.elapsed() < self.plan.time {
            let now = Instant::now();
            if self.pending.is_none() && self.old_nodes.is_some() && now >= self.start + self.plan.time / UPGRADE_SHARE
            {
                self.pending = Some(Pending::Release);
            }
            if self.pending.is_none() && now >= calm {
                self.pending = Some(Pending::Calm);
            }
            match &self.pending {
                Some(_) if self.open.is_empty() => {
                    self.begin_pending()?;
                    calm = calm.max(Instant::now() + CALM_EVERY / 3);
                }
                None if now >= next && self.open.len() < MAX_OPEN => {
                    self.begin_another()?;
                    next = now + self.between(FAULT_INTERVAL_MS);
                }
                _ => {}
            }
            self.proceed()?;
        }
        self.heal()?;
        self.release()?;
        self.restore(&members)?;
        let settled = health::settle(self.plan.client, &members, self.groups)?;
        self.log(&format!("no more faults: settled after {:.1} s", settled.as_secs_f64()));
        if self.plan.plant.is_none() {
            self.calm(&members)?;
        }
        Ok(self.statistics)
    }

    fn begin_another(&mut self) -> Result<()> {
        let situation = self.situation();
        let Some(fault) = choose(&mut self.random, &situation) else { return Ok(()) };
        if fault.must_run_alone() {
            self.pending = Some(Pending::Fault(fault));
            return Ok(());
        }
        self.begin(&fault)
    }

    fn begin_pending(&mut self) -> Result<()> {
        let Some(pending) = self.pending.take() else { return Ok(()) };
        let members = self.members.clone();
        if let Pending::Fault(Fault::Wipe(_)) | Pending::Calm = pending {
            let settled = health::settle(self.plan.client, &members, self.groups)?;
            self.log(&format!("settled after {:.1} s", settled.as_secs_f64()));
        }
        match pending {
            Pending::Fault(fault) => self.begin(&fault),
            Pending::Calm => self.calm(&members),
            Pending::Release => self.release(),
        }
    }

    fn machines(&self) -> Result<&'b Machines> {
        self.plan.machines.context("clocks and disks cannot be changed on this system")
    }

    fn calm(&mut self, members: &[String]) -> Result<()> {
        match health::watch_for_elections(self.plan.client, members)? {
            Calm::NoElection => self.log("calm period: no leader changed"),
            Calm::Inconclusive => {
                self.statistics.inconclusive += 1;
                self.log("calm period: the machine was too busy to check for elections");
            }
        }
        Ok(())
    }

    fn situation(&self) -> Situation {
        Situation {
            members: self.members.clone(),
            spares: self.spares.clone(),
            busy: self.open.iter().flat_map(|open| open.nodes.iter().cloned()).collect(),
            unreachable_count: self.open.iter().map(|open| open.unreachable_count).sum(),
            is_changing: self.open.iter().any(|open| open.changes_membership),
            has_machines: self.plan.machines.is_some(),
            has_relays: self.plan.network.relays().is_some(),
            old_nodes: self.old_nodes.clone(),
        }
    }

    fn begin(&mut self, fault: &Fault) -> Result<()> {
        self.log(&format!("{fault:?}"));
        self.count_operations();
        let kind = fault.kind();
        self.statistics.count_fault(kind);
        let nodes = fault.nodes();
        let state = self.start_fault(fault).with_context(|| format!("cannot inject {fault:?}"))?;
        let Some(state) = state else { return Ok(()) };
        let unreachable_count = if fault.makes_unreachable() { nodes.len() } else { 0 };
        self.open.push(OpenFault {
            kind,
            nodes,
            unreachable_count,
            changes_membership: fault.changes_membership(),
            state,
        });
        self.apply_cuts()
    }

    /// Starts a fault, and returns its first state. The caller adds the fault to `self.open`. A fault that affects all
    /// nodes is an exception: for such a fault, this function updates `self.open` and returns `None`.
    fn start_fault(&mut self, fault: &Fault) -> Result<Option<State>> {
        let now = Instant::now();
        let until = now + self.between(FAULT_DURATION_MS);
        Ok(Some(match fault {
            Fault::Kill(node) => {
                self.plan.nodes.kill(&NodeSelection::One(node.clone()), self.plan.client)?;
                State::Down { until }
            }
            Fault::Pause(node) => {
                self.plan.nodes.set_paused(node, true, self.plan.client)?;
                State::Paused { until }
            }
            Fault::Split(_) | Fault::Deafen(_) | Fault::Silence(_) | Fault::Cut(..) => {
                State::Cut { links: self.links(fault)?, until }
            }
            Fault::Slow(node) => {
                self.set_links(node, SLOW_LINK)?;
                State::Slow { until }
            }
            Fault::Join(node) => {
                self.spares.retain(|spare| spare != node);
                self.plan.nodes.launch(node)?;
                State::Starting { since: now }
            }
            Fault::Drain { comes_back, .. } => {
                State::Draining { since: now, last_request: now - REQUEST_INTERVAL, comes_back: *comes_back }
            }
            Fault::Wipe(node) => {
                self.plan.nodes.kill(&NodeSelection::One(node.clone()), self.plan.client)?;
                self.wipe(node)?;
                State::Removing { since: now, last_request: now }
            }
            Fault::KillAll => {
                self.run.kills_of_all.fetch_add(1, Ordering::SeqCst);
                self.plan.nodes.kill(&NodeSelection::All, self.plan.client)?;
                for node in self.members.clone() {
                    self.plan.nodes.launch(&node)?;
                    let state = State::Starting { since: now };
                    self.open.push(OpenFault {
                        kind: fault.kind(),
                        nodes: vec![node],
                        unreachable_count: 1,
                        changes_membership: false,
                        state,
                    });
                }
                return Ok(None);
            }
            Fault::SetClock(node, ahead) => {
                self.machines()?.set_ahead(node, *ahead)?;
                State::ClockSkewed { until }
            }
            Fault::FillDisk(node) => {
                let refused = self.machines()?.refused_log_writes(node);
                self.machines()?.set_disk_full(node, true)?;
                State::Filling { since: now, refused }
            }
            Fault::Upgrade(node) | Fault::RollBack(node) => {
                self.set_program(node, matches!(fault, Fault::RollBack(_)))?;
                self.plan.nodes.restart(node, self.plan.client)?;
                State::Starting { since: now }
            }
            Fault::Reshard(keyspace, shards) => {
                // Drop any earlier resharding of this keyspace. It would never finish, because the new resharding
                // changes the requested number of shards.
                let is_same = |state: &State| matches!(state, State::Resharding { keyspace: of, .. } if of == keyspace);
                self.open.retain(|open| !is_same(&open.state));
                State::Resharding {
                    keyspace,
                    shards: *shards,
                    since: now,
                    last_request: now - REQUEST_INTERVAL,
                    is_requested: false,
                }
            }
            Fault::RestartAll => {
                let nodes = self.members.clone();
                if let Some(first) = nodes.first() {
                    self.plan.nodes.restart(first, self.plan.client)?;
                }
                let state = State::Restarting { since: now };
                self.open.push(OpenFault {
                    kind: fault.kind(),
                    nodes,
                    unreachable_count: MAX_OPEN,
                    changes_membership: true,
                    state,
                });
                return Ok(None);
            }
        }))
    }

    /// Takes the next step of each open fault.
    fn proceed(&mut self) -> Result<()> {
        health::wait(POLL_INTERVAL)?;
        self.count_operations();
        for open in std::mem::take(&mut self.open) {
            let nodes = open.nodes.clone();
            if let Some(open) = self.step(open).with_context(|| format!("during a fault on {nodes:?}"))? {
                self.open.push(open);
            }
        }
        self.apply_cuts()?;
        let is_filling = self.open.iter().any(|open| matches!(open.state, State::Filling { .. }));
        self.run.is_filling_a_disk.store(is_filling, Ordering::SeqCst);
        let leave = |open: &OpenFault| matches!(open.state, State::Draining { .. }).then(|| open.nodes.clone());
        let leaving: Vec<_> = self.open.iter().filter_map(leave).flatten().collect();
        self.plan.nodes.check_alive(&leaving)
    }

    fn count_operations(&mut self) {
        self.statistics.count_operations(self.run.answered(), self.open.iter().map(|open| open.kind).collect());
    }

    /// Takes the next step of a fault; returns `None` if it has ended.
    fn step(&mut self, mut open: OpenFault) -> Result<Option<OpenFault>> {
        let now = Instant::now();
        if let State::Resharding { .. } = open.state {
            return self.reshard(open);
        }
        let Some(node) = open.nodes.first().cloned() else { return Ok(None) };
        open.state = match open.state {
            State::ClockSkewed { until } if now >= until => {
                self.machines()?.set_ahead(&node, 0)?;
                self.log(&format!("{node}'s clock is correct again"));
                return Ok(None);
            }
            State::Filling { refused, .. } if self.machines()?.refused_log_writes(&node) > refused => {
                self.log(&format!("{node}'s log cannot grow"));
                self.statistics.stopped_logs += 1;
                State::Full { until: now + self.between(FAULT_DURATION_MS) }
            }
            State::Filling { since, .. } if since.elapsed() > FILL_TIMEOUT => State::Full { until: now },
            State::Full { until } if now >= until => {
                self.machines()?.set_disk_full(&node, false)?;
                self.log(&format!("{node}'s disk has space again"));
                return Ok(None);
            }
            State::Restarting { since } if self.plan.nodes.is_up(&node, self.plan.client)? => {
                self.log(&format!("{node} serves again after {:.1} s", since.elapsed().as_secs_f64()));
                open.nodes.remove(0);
                let Some(next) = open.nodes.first() else { return Ok(None) };
                self.plan.nodes.restart(next, self.plan.client)?;
                State::Restarting { since: now }
            }
            State::Restarting { since } if since.elapsed() > START_TIMEOUT => {
                bail!("{node} did not become ready within {START_TIMEOUT:?} after a graceful restart");
            }
            State::Down { until } if now >= until => {
                self.plan.nodes.launch(&node)?;
                State::Starting { since: now }
            }
            State::Paused { until } if now >= until => {
                self.plan.nodes.set_paused(&node, false, self.plan.client)?;
                return Ok(None);
            }
            State::Cut { until, .. } if now >= until => {
                self.log(&format!("{:?} can be reached again", open.nodes));
                return Ok(None);
            }
            State::Slow { until } if now >= until => {
                self.set_links(&node, Link::default())?;
                return Ok(None);
            }
            State::Starting { since } => {
                if self.plan.nodes.is_up(&node, self.plan.client)? {
                    self.log(&format!("{node} serves after {:.1} s", since.elapsed().as_secs_f64()));
                    if !self.members.contains(&node) {
                        self.members.push(node);
                    }
                    return Ok(None);
                }
                if since.elapsed() > START_TIMEOUT {
                    bail!("{node} did not become ready within {START_TIMEOUT:?} after its start");
                }
                State::Starting { since }
            }
            State::Removing { since, last_request } if last_request.elapsed() >= REQUEST_INTERVAL => {
                let request = Request::delete(format!("/v1/nodes/{node}"));
                if self.has_left(&node, since, &request, &["unreachable", "dead"])? {
                    self.plan.nodes.launch(&node)?;
                    State::Starting { since: now }
                } else {
                    State::Removing { since, last_request: Instant::now() }
                }
            }
            State::Draining { since, last_request, comes_back } if last_request.elapsed() >= REQUEST_INTERVAL => {
                let request = Request::post(format!("/v1/nodes/{node}/drain"), b"");
                if self.has_left(&node, since, &request, &["active"])? {
                    return self.drained(open, comes_back);
                }
                State::Draining { since, last_request: Instant::now(), comes_back }
            }
            same => same,
        };
        Ok(Some(open))
    }

    /// Takes the next step of a resharding: requests the new number of shards, and checks whether the keyspace has
    /// reached it. Returns `None` when the resharding is complete.
    fn reshard(&mut self, mut open: OpenFault) -> Result<Option<OpenFault>> {
        let State::Resharding { keyspace, shards, since, last_request, is_requested } = &mut open.state else {
            return Ok(Some(open));
        };
        if last_request.elapsed() < REQUEST_INTERVAL {
            return Ok(Some(open));
        }
        *last_request = Instant::now();
        let path = format!("/v1/keyspaces/{keyspace}");
        let busy = self.situation().busy;
        let Some(node) = self.members.iter().find(|member| !busy.contains(*member)) else { return Ok(Some(open)) };
        let policy = format!(r#"{{"min_shards":{shards},"max_shards":{shards}}}"#);
        if !*is_requested {
            *is_requested = self.plan.client.send_to(node, &Request::put(&path, policy.as_bytes())).is_ok();
        }
        let found = self.plan.client.send_to(node, &Request::get(&path));
        let found = found.map_err(anyhow::Error::new).and_then(|answer| Ok(answer.json()?));
        let has_all = |found: &Value| found["shards"] == *shards && found["moves"] == 0;
        if *is_requested && found.as_ref().is_ok_and(has_all) {
            let (what, seconds) = (format!("{keyspace} has {shards} shards"), since.elapsed().as_secs_f64());
            self.log(&format!("{what} after {seconds:.1} s"));
            return Ok(None);
        }
        if since.elapsed() > RESHARD_TIMEOUT {
            bail!("{keyspace} does not have {shards} shards after {RESHARD_TIMEOUT:?}: {node} answers {found:?}");
        }
        Ok(Some(open))
    }

    /// Waits until all open faults have ended.
    fn heal(&mut self) -> Result<()> {
        while !self.open.is_empty() {
            self.proceed()?;
        }
        Ok(())
    }

    fn between(&mut self, (lower, upper): (u64, u64)) -> Duration {
        Duration::from_millis(lower + self.random.below(upper - lower))
    }

    fn log(&self, what: &str) {
        println!("{:>7.1} s  {what}", self.start.elapsed().as_secs_f64());
    }
}
