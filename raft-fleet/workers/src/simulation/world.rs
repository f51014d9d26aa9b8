//! The simulated nodes, network and callers.
//!
//! Each node has a *directory*, its table of worker names, which is the code under test. A *ticket* identifies a call
//! that a directory has yet to answer. A *registration* lasts from when a worker gets a name until the name is freed. A
//! *run* is one start of a named worker on a node, and a *slot* is a hash range of names.

mod faults;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use testkit::Random;

use super::ledger::Ledger;
use super::planted_bug::PlantedBug;
use crate::names::call::{Answer, Call, Copied, Effect, EndReason, Event, Ticket};
use crate::names::directory::{Directory, Mode};
use crate::names::run::{Bytes, Name, ProcessId, Run, Time};
use crate::names::slots::{List, Participant, Slot};

const NODES: usize = 5;
const EPISODES: usize = 4;
const TICK: Duration = Duration::from_millis(100);
/// Call IDs and tickets from this number up belong to simulated callers. Lower numbers belong to the nodes'
/// directories.
const CALLERS: u64 = 1 << 40;

#[derive(Debug)]
enum Planned {
    Tick(ProcessId),
    Call { to: ProcessId, from: ProcessId, id: u64, call: Call },
    Answer { to: ProcessId, id: u64, answer: Option<Answer> },
    Host { host: ProcessId, event: Event },
    Learn { node: ProcessId, list: Arc<List> },
    Read { node: ProcessId, begun: Time },
    ReadEnds { node: ProcessId, begun: Time, list: Arc<List> },
    // The host's lease (its time-limited permission to run workers) has expired, and these workers have ended.
    Gone { host: ProcessId, runs: Vec<(Name, u64)> },
    Wake(ProcessId),
    More(ProcessId),
    CheckNodes,
    Operate,
    Retry(Ticket),
    StartNode(usize),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    Starting,
    Runs,
    Frozen,
    Ends,
}

struct Node {
    process: ProcessId,
    is_up: bool,
    paused_until: Time,
    /// The speed of the node's clock, where 1,000 is the correct speed. The simulated speeds are off by up to 8.3 %,
    /// because the NTP daemon chrony can change a real clock's speed by that much.
    speed: u64,
    directory: Directory,
    workers: BTreeMap<(Name, u64), (Run, Phase)>,
    /// For each ticket: the calling node, the ID of its call, and an optional stamp. Only a `Call::Ask` has a stamp,
    /// which is a hash of the caller's list of nodes.
    tickets: BTreeMap<Ticket, (ProcessId, u64, Option<u64>)>,
    last_contact: BTreeMap<usize, Time>,
    silent: BTreeSet<ProcessId>,
}

/// A request of a caller.
#[derive(Debug, Clone)]
struct Operation {
    node: ProcessId,
    name: Name,
    call: Call,
    until: Time,
}

impl Operation {
    fn is_read_only(&self) -> bool {
        matches!(self.call, Call::Find { .. } | Call::Watch { .. })
    }
}

pub(super) struct World {
    mode: Mode,
    bug: PlantedBug,
    random: Random,
    now: Time,
    count: u64,
    queue: BTreeMap<(Time, u64), Planned>,
    nodes: Vec<Node>,
    cut: BTreeSet<(usize, usize)>,
    list: Arc<List>,
    missed: BTreeMap<usize, Time>,
    operations: BTreeMap<Ticket, Operation>,
    /// For each operation whose caller has timed out, the worker name that the operation was about.
    timed_out: BTreeMap<Ticket, Name>,
    /// For each run, the ID of the registration that it belongs to.
    origins: BTreeMap<Run, Run>,
    ledger: Ledger,
    /// Whether some nodes cannot reach each other, or hang.
    is_cut: bool,
    /// From this time on, restarts of existing workers always succeed. First starts and moves can still fail.
    calm_from: Time,
    crashes: usize,
    episode: usize,
    /// The maximum size of a message. With an even seed, this is `None`, and the normal limit applies. With an odd
    /// seed, the limit is so low that a message holds only a few names. An odd seed also limits a directory to one or
    /// two slots per step.
    max_bytes: Option<usize>,
    /// Whether a batch can hold several events. This is true for every fourth seed. After each event, the batch then
    /// continues in about half of the cases.
    groups_events: bool,
    trace: bool,
}

/// The worker names of the simulation. A few of them hash to the same slot.
fn names() -> &'static [Name] {
    static NAMES: OnceLock<Vec<Name>> = OnceLock::new();
    NAMES.get_or_init(|| {
        let slot = Slot::of("n0");
        let same = (1_u64..).map(|n| format!("n{n}")).filter(|name| Slot::of(name) == slot);
        let others = (0..6).map(|n| format!("m{n}"));
        same.take(3).chain(others).chain(["n0".to_owned()]).map(Name::from).collect()
    })
}

impl World {
    pub(super) fn new(mode: Mode, bug: PlantedBug, seed: u64) -> Self {
        let mut world = World {
            mode,
            bug,
            random: Random(seed),
            now: Time::from_secs(1),
            count: 0,
            queue: BTreeMap::new(),
            nodes: Vec::new(),
            cut: BTreeSet::new(),
            list: Arc::new(List { revision: 1, ..List::default() }),
            missed: BTreeMap::new(),
            operations: BTreeMap::new(),
            timed_out: BTreeMap::new(),
            origins: BTreeMap::new(),
            ledger: Ledger::new(mode),
            is_cut: false,
            calm_from: Time::MAX,
            crashes: 0,
            episode: 0,
            max_bytes: (seed % 2 == 1).then_some(250),
            groups_events: seed % 4 == 3,
            trace: std::env::var("FLEET_WORKERS_TRACE").is_ok(),
        };
        (0..NODES).for_each(|at| world.start_node(at));
        world.plan(Duration::ZERO, Planned::CheckNodes);
        world.plan(Duration::ZERO, Planned::Operate);
        world
    }

    pub(super) fn run(mut self) -> Result<(), String> {
        self.pass(Duration::from_secs(8))?;
        for episode in 0..EPISODES {
            self.episode = episode;
            for _ in 0..=self.random.below(3) {
                self.inject_fault();
                let pause = self.random.ms(50..4_000);
                self.pass(pause)?;
            }
            self.heal();
            let paused = self.nodes.iter().map(|node| node.paused_until).max().unwrap_or_default();
            self.pass(paused.saturating_sub(self.now))?;
            let is_last = episode + 1 == EPISODES;
            self.pass(Duration::from_secs(if is_last { 42 } else { 10 }))?;
            self.check(is_last)?;
        }
        Ok(())
    }

    fn trace(&self, what: impl FnOnce() -> String) {
        if self.trace {
            println!("{:>9.3} {}", self.now.as_secs_f64(), what());
        }
    }

    fn plan(&mut self, after: Duration, what: Planned) {
        self.count += 1;
        self.queue.insert((self.now + after, self.count), what);
    }

    fn pass(&mut self, time: Duration) -> Result<(), String> {
        let until = self.now + time;
        while let Some(entry) = self.queue.first_entry().filter(|entry| entry.key().0 <= until) {
            let ((now, _), what) = entry.remove_entry();
            self.now = now;
            self.perform(what);
            if let Some(wrong) = self.ledger.wrong.take() {
                return Err(format!("at {:.3} s: {wrong}", self.now.as_secs_f64()));
            }
        }
        self.now = until;
        Ok(())
    }

    fn at(&self, process: ProcessId) -> Option<usize> {
        let at = (process.node_id - 1) as usize;
        self.nodes.get(at).filter(|node| node.is_up && node.process == process).map(|_| at)
    }

    fn can_reach(&self, to: usize, from: usize) -> bool {
        !self.cut.contains(&(from, to))
    }

    /// Whether the nodes can reach each other, and neither hangs.
    fn is_linked(&self, one: usize, two: usize) -> bool {
        let is_there = |at: usize| self.nodes[at].is_up && self.nodes[at].paused_until <= self.now;
        is_there(one) && is_there(two) && self.can_reach(one, two) && self.can_reach(two, one)
    }

    fn leader(&self) -> Option<usize> {
        (0..self.nodes.len())
            .find(|at| (0..self.nodes.len()).filter(|other| self.is_linked(*at, *other)).count() * 2 > NODES)
    }

    fn perform(&mut self, what: Planned) {
        let node = match &what {
            Planned::Tick(node)
            | Planned::More(node)
            | Planned::Learn { node, .. }
            | Planned::ReadEnds { node, .. } => Some(*node),
            Planned::Call { to, .. } | Planned::Answer { to, .. } => Some(*to),
            Planned::Host { host, .. } => Some(*host),
            _ => None,
        };
        if let Some(process) = node {
            let Some(at) = self.at(process) else { return };
            if self.nodes[at].paused_until > self.now {
                return self.plan(self.nodes[at].paused_until - self.now, what);
            }
        }
        match what {
            Planned::Tick(process) => self.tick(process),
            Planned::More(process) => self.step(process, Event::More),
            Planned::Call { to, from, id, call } => {
                if !self.can_reach((to.node_id - 1) as usize, (from.node_id - 1) as usize) {
                    return;
                }
                let Some(at) = self.at(to) else { return };
                self.count += 1;
                let asked = if let Call::Ask { stamp, .. } = &call { Some(*stamp) } else { None };
                self.nodes[at].tickets.insert(self.count, (from, id, asked));
                let call = self.bug.call(&self.nodes[at].directory, call);
                self.step(to, Event::Called { ticket: self.count, from, call });
            }
            Planned::Answer { to, id, answer } if id >= CALLERS => {
                let _ = to;
                self.conclude(id, answer);
            }
            Planned::Answer { to, id, answer } => self.step(to, Event::Answered { id, answer }),
            Planned::Host { host, event } => self.host(host, event),
            Planned::Learn { node, list } => self.step(node, Event::List(list)),
            Planned::Read { node, begun } => {
                let Some(at) = self.at(node) else { return };
                if self.leader().is_some_and(|leader| self.is_linked(at, leader)) {
                    let (list, delay) = (self.list.clone(), self.random.ms(1..30));
                    self.plan(delay, Planned::ReadEnds { node, begun, list });
                }
            }
            Planned::ReadEnds { node, begun, list } => {
                self.step(node, Event::List(list));
                self.step(node, Event::Read { begun });
            }
            Planned::Gone { host, runs } => {
                for (name, token) in runs {
                    self.ledger.ends(&name, Run { token, host });
                }
            }
            Planned::Wake(process) => {
                self.tick(process);
                let up: BTreeSet<_> = self.acting();
                self.ledger.resumed(process, |host| up.contains(&host));
            }
            Planned::CheckNodes => self.check_nodes(),
            Planned::Operate => self.operate(),
            Planned::Retry(ticket) => self.send(ticket),
            Planned::StartNode(at) => self.start_node(at),
        }
    }

    fn acting(&self) -> BTreeSet<ProcessId> {
        let acting = self.nodes.iter().filter(|node| node.is_up && node.paused_until <= self.now);
        acting.map(|node| node.process).collect()
    }

    fn start_node(&mut self, at: usize) {
        let boot = self.nodes.get(at).map_or(1, |node| node.process.boot + 1);
        let process = ProcessId { node_id: at as u64 + 1, boot };
        let speed = 917 + self.random.below(167) as u64;
        let mut node = Node {
            process,
            is_up: true,
            paused_until: Time::ZERO,
            speed,
            directory: Directory::new(process, self.mode, local(self.now, speed)),
            workers: BTreeMap::new(),
            tickets: BTreeMap::new(),
            last_contact: BTreeMap::new(),
            silent: BTreeSet::new(),
        };
        self.trace(|| format!("{process:?} starts"));
        if let Some(max_bytes) = self.max_bytes {
            node.directory.limit(max_bytes, 2);
        }
        node.last_contact = (0..NODES).map(|other| (other, self.now)).collect();
        if at < self.nodes.len() {
            self.nodes[at] = node;
        } else {
            self.nodes.push(node);
        }
        let delay = self.random.ms(0..100);
        self.plan(delay, Planned::Tick(process));
    }

    fn tick(&mut self, process: ProcessId) {
        let Some(at) = self.at(process) else { return };
        let linked: Vec<usize> = (0..self.nodes.len()).filter(|other| self.is_linked(at, *other)).collect();
        let now = self.now;
        linked.into_iter().for_each(|other| {
            self.nodes[at].last_contact.insert(other, now);
        });
        let timeout = Duration::from_millis(1_200);
        let is_silent =
            |other: &Node| self.nodes[at].last_contact[&((other.process.node_id - 1) as usize)] + timeout < now;
        let silent: BTreeSet<ProcessId> = self
            .list
            .members
            .iter()
            .filter(|m| is_silent(&self.nodes[(m.process.node_id - 1) as usize]))
            .map(|m| m.process)
            .collect();
        if silent != self.nodes[at].silent {
            self.nodes[at].silent = silent.clone();
            self.step(process, Event::Silent(silent));
        }
        self.step(process, Event::Tick);
        if self.bug == PlantedBug::NoLastRead {
            // The planted bug: report a successful read of the list of nodes without doing the read.
            let begun = local(now, self.nodes[at].speed);
            if self.nodes[at].directory.nodes.view().is_some() && self.leader().is_some() {
                self.step(process, Event::Read { begun });
            }
        }
        let every = if self.mode == Mode::Consistent { 200 } else { 1_000 };
        if now.as_millis() / every != (now + TICK).as_millis() / every {
            let (begun, delay) = (local(now, self.nodes[at].speed), self.random.ms(1..30));
            self.plan(delay, Planned::Read { node: process, begun });
        }
        self.plan(TICK, Planned::Tick(process));
    }

    /// Simulates the cluster's leader, which checks which nodes answer, and updates the list of nodes.
    fn check_nodes(&mut self) {
        self.plan(Duration::from_millis(500), Planned::CheckNodes);
        self.allow_losses();
        let Some(leader) = self.leader() else { return };
        let mut members = self.list.members.clone();
        for at in 0..self.nodes.len() {
            let process = self.nodes[at].process;
            if self.is_linked(leader, at) {
                self.missed.remove(&at);
                match members.iter_mut().find(|member| member.process.node_id == process.node_id) {
                    Some(member) => (member.process, member.is_reachable) = (process, true),
                    None => members.push(Participant {
                        process,
                        name: format!("node{at}").into(),
                        zone: format!("zone{}", at % 3).into(),
                        serves: true,
                        is_starting: false,
                        is_reachable: true,
                        changed: 0,
                        generation: 0,
                    }),
                }
            } else if *self.missed.entry(at).or_insert(self.now) + Duration::from_secs(2) <= self.now {
                let missed = members.iter_mut().filter(|member| member.process.node_id == process.node_id);
                missed.for_each(|member| member.is_reachable = false);
            }
        }
        self.decide(leader, members);
    }

    fn decide(&mut self, leader: usize, mut members: Vec<Participant>) {
        // If nothing has changed, still publish a new revision in 5 % of the cases.
        if members == self.list.members && !self.random.percent(5) {
            return;
        }
        let revision = self.list.revision + 1 + self.random.below(5) as u64;
        let old = &self.list.members;
        members.iter_mut().filter(|member| !old.contains(member)).for_each(|member| member.changed = revision);
        self.list = Arc::new(List { revision, members, has_long_leases: false });
        let reachable: Vec<_> =
            self.list.members.iter().filter(|m| m.is_reachable).map(|m| m.process.node_id).collect();
        self.trace(|| format!("revision {}: {reachable:?} answer", self.list.revision));
        for at in 0..self.nodes.len() {
            if self.is_linked(leader, at) {
                let (node, list, delay) = (self.nodes[at].process, self.list.clone(), self.random.ms(0..300));
                self.plan(delay, Planned::Learn { node, list });
            }
        }
    }

    fn step(&mut self, process: ProcessId, event: Event) {
        let Some(at) = self.at(process) else { return };
        if !matches!(event, Event::Tick | Event::Read { .. }) {
            self.trace(|| format!("  {} <- {event:?}", process.node_id));
        }
        let now = local(self.now, self.nodes[at].speed);
        let is_last = !self.groups_events || matches!(event, Event::Tick) || self.count.is_multiple_of(2);
        let directory = &mut self.nodes[at].directory;
        let mut effects = directory.handle(now, event);
        if is_last {
            effects.append(&mut directory.finish());
        }
        for effect in effects {
            self.trace(|| format!("    {} -> {effect:?}", process.node_id));
            self.effect(at, process, effect);
        }
        if self.nodes[at].directory.has_more() {
            let delay = self.random.ms(0..3);
            self.plan(delay, Planned::More(process));
        }
    }

    fn delay(&mut self) -> Duration {
        if self.random.percent(4) { self.random.ms(5..300) } else { self.random.ms(1..5) }
    }

    fn effect(&mut self, at: usize, here: ProcessId, effect: Effect) {
        match effect {
            Effect::Call { id, to, call } => {
                let timeout = match &call {
                    Call::Ask { .. } | Call::Copy(_) => 700,
                    _ => 4_000,
                };
                self.plan(Duration::from_millis(timeout), Planned::Answer { to: here, id, answer: None });
                if self.bug == PlantedBug::CopiesNotRenewed
                    && self.episode > 0
                    && let Call::Copy(copies) = &call
                {
                    let outcomes = copies.iter().map(|copy| Copied::Has(Some(copy.version)));
                    let answer = Some(Answer::Copied(outcomes.collect()));
                    return self.plan(Duration::from_millis(1), Planned::Answer { to: here, id, answer });
                }
                let delay = self.delay();
                self.plan(delay, Planned::Call { to, from: here, id, call });
            }
            Effect::Reply { ticket, answer } if ticket >= CALLERS => self.conclude(ticket, Some(answer)),
            Effect::Reply { ticket, answer } => {
                let Some((to, id, asked)) = self.nodes[at].tickets.remove(&ticket) else { return };
                let answer = self.bug.answer(asked, answer);
                if let Some(name) = self.timed_out.get(&id) {
                    // The caller has timed out, but the operation was carried out.
                    self.ledger.unknown(name);
                }
                if self.can_reach((to.node_id - 1) as usize, at) {
                    let delay = self.delay();
                    self.plan(delay, Planned::Answer { to, id, answer: Some(answer) });
                }
            }
            Effect::Start { name, token, state, .. } => {
                let run = Run { token, host: here };
                self.nodes[at].workers.insert((name.clone(), token), (run, Phase::Starting));
                let is_first = self.nodes[at].directory.origin(&name, token) == Some(run);
                let may_fail = is_first || state.is_some() || self.now < self.calm_from;
                let delay = if self.random.percent(3) { self.random.ms(500..2_000) } else { self.random.ms(1..50) };
                let result =
                    if self.random.percent(10) && may_fail { Err("it would not start".into()) } else { Ok(()) };
                self.plan(delay, Planned::Host { host: here, event: Event::Started { name, token, result } });
            }
            Effect::End { name, token, why } => {
                let node = &mut self.nodes[at];
                if let Some((_, phase)) = node.workers.get_mut(&(name.clone(), token)) {
                    *phase = Phase::Ends;
                }
                let origin = node
                    .directory
                    .origin(&name, token)
                    .filter(|_| why == EndReason::Conflict || why == EndReason::Replaced);
                origin.into_iter().for_each(|origin| self.ledger.mark_uncertain(&name, origin));
                let delay = self.random.ms(0..200);
                self.plan(delay, Planned::Host { host: here, event: Event::Ended { name, token, again: false } });
            }
            Effect::Freeze { name, token } => {
                let delay = self.random.ms(0..50);
                let state = Some(Bytes::from([1]));
                self.plan(delay, Planned::Host { host: here, event: Event::Frozen { name, token, state } });
            }
            Effect::Resume { name, token } => {
                let Some((run, phase)) = self.nodes[at].workers.get_mut(&(name.clone(), token)) else { return };
                if self.bug == PlantedBug::DieFirst {
                    return;
                }
                *phase = Phase::Runs;
                let run = *run;
                self.begins(&name, run);
            }
            Effect::Stop { by } => {
                let left =
                    by.saturating_sub(local(self.now, self.nodes[at].speed)) * 1_000 / self.nodes[at].speed as u32;
                let delay = left * self.random.below(100) as u32 / 100;
                let runs: Vec<_> = std::mem::take(&mut self.nodes[at].workers).into_keys().collect();
                for (name, token) in &runs {
                    self.ledger.crashed_with(name, Run { token: *token, host: here });
                }
                if left.is_zero() {
                    self.perform(Planned::Gone { host: here, runs });
                } else {
                    self.plan(delay, Planned::Gone { host: here, runs });
                }
            }
        }
    }

    fn begins(&mut self, name: &Name, run: Run) {
        let acting = self.acting();
        self.ledger.begins(name, run, self.now, |host| acting.contains(&host));
    }

    /// Handles an event of a worker.
    fn host(&mut self, host: ProcessId, event: Event) {
        let Some(at) = self.at(host) else { return };
        let event = match event {
            Event::Started { name, token, result } => {
                let key = (name.clone(), token);
                match (self.nodes[at].workers.get_mut(&key), &result) {
                    (Some((run, phase @ Phase::Starting)), Ok(())) => {
                        *phase = Phase::Runs;
                        let run = *run;
                        self.begins(&name, run);
                    }
                    (Some((_, Phase::Starting)), Err(_)) => {
                        self.nodes[at].workers.remove(&key);
                    }
                    _ => return,
                }
                Event::Started { name, token, result }
            }
            Event::Ended { name, token, again } => {
                if self.nodes[at].workers.remove(&(name.clone(), token)).is_none() {
                    return;
                }
                if self.bug == PlantedBug::EndsLate {
                    let runs = vec![(name.clone(), token)];
                    self.plan(Duration::from_millis(100), Planned::Gone { host, runs });
                } else {
                    self.ledger.ends(&name, Run { token, host });
                }
                Event::Ended { name, token, again }
            }
            Event::Frozen { name, token, state } => {
                let Some((_, phase @ Phase::Runs)) = self.nodes[at].workers.get_mut(&(name.clone(), token)) else {
                    return;
                };
                *phase = Phase::Frozen;
                self.ledger.ends(&name, Run { token, host });
                Event::Frozen { name, token, state }
            }
            event => event,
        };
        let started = if let Event::Started { name, token, .. } = &event { Some((name.clone(), *token)) } else { None };
        self.step(host, event);
        if let Some((name, token)) = started
            && let Some(origin) = self.nodes[at].directory.origin(&name, token)
        {
            self.origins.insert(Run { token, host }, origin);
        }
    }

    /// Starts a random operation on a random node.
    fn operate(&mut self) {
        let pause = self.random.ms(20..250);
        self.plan(pause, Planned::Operate);
        let up: Vec<ProcessId> =
            self.nodes.iter().filter(|node| node.is_up && node.paused_until <= self.now).map(|n| n.process).collect();
        let (Some(node), Some(name)) = (self.random.pick(&up).copied(), self.random.pick(names()).cloned()) else {
            return;
        };
        if self.operations.values().any(|operation| operation.name == name && !operation.is_read_only()) {
            return;
        }
        self.count += 1;
        let ticket = CALLERS + self.count;
        if self.random.percent(5) {
            return self.finish(node);
        }
        let call = match self.random.below(10) {
            0..6 => Call::Register { name: name.clone(), args: Bytes::from(ticket.to_le_bytes()) },
            6 if ticket.is_multiple_of(2) => Call::Find { name: name.clone() },
            6 => Call::Watch { name: name.clone(), known: None },
            7 => Call::Unregister { name: name.clone() },
            kind => {
                let attach = Call::Attach { name: name.clone(), run: Run { token: 0, host: node }, replace: kind == 8 };
                self.operations.insert(ticket, Operation { node, name: name.clone(), call: attach, until: self.now });
                return self.step(node, Event::Attach { ticket, name, replace: kind == 8 });
            }
        };
        let until = self.now + Duration::from_secs(4);
        self.operations.insert(ticket, Operation { node, name, call, until });
        self.send(ticket);
    }

    /// Simulates a worker that ends by itself, or an attached task that drops its inbox.
    fn finish(&mut self, node: ProcessId) {
        let Some(at) = self.at(node) else { return };
        let running = self.nodes[at].workers.iter().filter(|(_, (_, phase))| *phase == Phase::Runs);
        let Some((name, token)) = running.map(|(key, _)| key.clone()).next() else { return };
        if let Some(origin) = self.nodes[at].directory.origin(&name, token) {
            self.ledger.finished(&name, origin);
        }
        self.host(node, Event::Ended { name, token, again: false });
    }

    fn send(&mut self, ticket: Ticket) {
        let Some(operation) = self.operations.get(&ticket).cloned() else { return };
        let Some(at) = self.at(operation.node) else { return };
        let view = self.nodes[at].directory.nodes.view();
        let Some(to) = view.and_then(|view| view.registrar(Slot::of(&operation.name))) else {
            return self.conclude(ticket, Some(Answer::CutOff));
        };
        let delay = self.delay();
        self.plan(delay, Planned::Call { to, from: operation.node, id: ticket, call: operation.call });
        self.plan(Duration::from_secs(5), Planned::Answer { to: operation.node, id: ticket, answer: None });
    }

    /// Handles the outcome of an operation.
    fn conclude(&mut self, ticket: Ticket, answer: Option<Answer>) {
        let Some(operation) = self.operations.get(&ticket).cloned() else { return };
        self.trace(|| format!("{ticket}: {:?} -> {answer:?}", operation.call));
        let (is_read_only, name) = (operation.is_read_only(), operation.name);
        match answer.clone() {
            Some(Answer::Elsewhere { .. }) if self.now < operation.until => {
                return self.plan(Duration::from_millis(30), Planned::Retry(ticket));
            }
            Some(Answer::Registered(run)) => {
                if matches!(operation.call, Call::Attach { .. })
                    && let Some(at) = self.at(operation.node)
                {
                    self.nodes[at].workers.insert((name.clone(), run.token), (run, Phase::Runs));
                    self.ledger.attached(run);
                    self.begins(&name, run);
                }
                if matches!(operation.call, Call::Attach { replace: true, .. }) {
                    self.ledger.replaced(&name);
                }
                self.ledger.registered(&name, self.origins.get(&run).copied().unwrap_or(run));
            }
            Some(Answer::Unregistered(Some(origin))) => self.ledger.unregistered(&name, origin),
            None | Some(Answer::Lost(_)) if !is_read_only => self.ledger.unknown(&name),
            _ => {}
        }
        if answer.is_none() && !is_read_only {
            self.timed_out.insert(ticket, name);
        }
        self.operations.remove(&ticket);
    }
}

/// Converts the simulation's time into the time on a node's own clock.
fn local(now: Time, speed: u64) -> Time {
    now * speed as u32 / 1_000
}
