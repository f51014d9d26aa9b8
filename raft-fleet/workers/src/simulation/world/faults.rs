//! Injects faults, and checks the state after them.

use std::time::Duration;

use super::{NODES, Planned, World};
use crate::names::directory::{Directory, Mode};
use crate::names::run::{Name, Run, Time};
use crate::names::slots::Slot;

impl World {
    pub(super) fn inject_fault(&mut self) {
        self.calm_from = Time::MAX;
        match self.random.below(7) {
            6 => {
                // Cut one node off from the leader, so that it gets no updates of the list of nodes.
                let (at, leader) = (self.random.below(NODES), self.leader().unwrap_or(0));
                self.cut.extend([(at, leader), (leader, at)]);
                self.is_cut = true;
            }
            0 | 1 => {
                for _ in 0..=self.random.below(2) {
                    let at = self.random.below(NODES);
                    if self.nodes.iter().filter(|node| !node.is_up).count() < 2 {
                        self.crash(at);
                    }
                }
            }
            2 => {
                let sides = self.random.number();
                let side = |at: usize| sides >> at & 1;
                let pairs = (0..NODES).flat_map(|from| (0..NODES).map(move |to| (from, to)));
                self.cut.extend(pairs.filter(|(from, to)| side(*from) != side(*to)));
                self.is_cut = true;
            }
            3 => {
                let (from, to) = (self.random.below(NODES), self.random.below(NODES));
                self.cut.insert((from, to));
                self.is_cut = true;
            }
            4 => {
                let (at, pause) = (self.random.below(NODES), self.random.ms(500..9_000));
                if self.nodes[at].is_up && self.nodes[at].paused_until <= self.now {
                    self.nodes[at].paused_until = self.now + pause;
                    self.trace(|| format!("node {} hangs for {pause:?}", at + 1));
                    self.plan(pause, Planned::Wake(self.nodes[at].process));
                }
                self.is_cut = true;
            }
            _ => {
                let at = self.random.below(NODES);
                if let Some(leader) = self.leader() {
                    let mut members = self.list.members.clone();
                    members
                        .iter_mut()
                        .filter(|m| m.process.node_id == at as u64 + 1)
                        .for_each(|m| m.serves = !m.serves);
                    self.decide(leader, members);
                }
            }
        }
        self.ledger.may_split = self.is_cut && self.mode == Mode::Available;
        self.trace(|| format!("cut: {:?}", self.cut));
    }

    fn crash(&mut self, at: usize) {
        if !self.nodes[at].is_up {
            return;
        }
        let process = self.nodes[at].process;
        self.trace(|| format!("{process:?} crashes"));
        self.nodes[at].is_up = false;
        self.ledger.crashed(process);
        for (name, token) in self.nodes[at].workers.keys().cloned().collect::<Vec<_>>() {
            self.ledger.crashed_with(&name, Run { token, host: process });
        }
        let gone: Vec<_> =
            self.operations.iter().filter(|(_, o)| o.node == process).map(|(ticket, _)| *ticket).collect();
        gone.into_iter().for_each(|ticket| self.conclude(ticket, None));
        self.crashes += 1;
        self.allow_losses();
        let pause = self.random.ms(100..6_000);
        self.plan(pause, Planned::StartNode(at));
    }

    /// Relaxes the checks of the ledger, which records the answers that callers got. Does so only after more than two
    /// crashes, or after a partition. In these cases, names may be lost, and unregistered names may reappear.
    pub(super) fn allow_losses(&mut self) {
        if !self.is_cut && self.crashes <= 2 {
            return;
        }
        // A consistent registry never runs two workers with the same name. In such a registry, only the majority side
        // of a partition assigns names, and it ignores the nodes on the other side. So a name is certain to stay
        // registered only if the leader can reach a node that remembers the registration.
        let leader = self.leader().filter(|_| self.mode == Mode::Consistent);
        let is_asked = |at: usize| leader.is_none_or(|leader| self.is_linked(leader, at));
        let up: Vec<(bool, &Directory)> =
            (0..NODES).filter(|at| self.nodes[*at].is_up).map(|at| (is_asked(at), &self.nodes[at].directory)).collect();
        self.ledger.allow_losses(
            |name, origin| up.iter().any(|(is_asked, directory)| *is_asked && directory.remembers(name, origin)),
            |name, origin| up.iter().any(|(_, directory)| directory.remembers(name, origin)),
            |name, origin| up.iter().any(|(_, directory)| directory.knows_end(name, origin)),
        );
    }

    pub(super) fn heal(&mut self) {
        self.trace(|| "heals".to_owned());
        self.cut.clear();
        self.calm_from = self.now + Duration::from_secs(3);
        if let Some(leader) = self.leader() {
            let mut members = self.list.members.clone();
            members.iter_mut().for_each(|member| member.serves = true);
            self.decide(leader, members);
        }
    }

    pub(super) fn check(&mut self, is_last: bool) -> Result<(), String> {
        // First stop issuing operations, and wait until all callers have their answers.
        self.queue.retain(|_, what| !matches!(what, Planned::Operate));
        while !self.operations.is_empty() {
            self.pass(Duration::from_millis(100))?;
        }
        self.pass(Duration::from_secs(2))?;
        // Wait up to six seconds for workers that are still moving. A worker can take two seconds to start on its new
        // node.
        let until = self.now + Duration::from_secs(6);
        while self.now < until && self.nodes.iter().any(|node| node.directory.pending_work().is_some()) {
            self.pass(Duration::from_millis(100))?;
        }
        let fail = |what: String| Err(format!("at {:.3} s: {what}", self.now.as_secs_f64()));
        for node in &self.nodes {
            if let Some(pending_work) = node.directory.pending_work() {
                return fail(format!("{:?} does not become idle: {pending_work}", node.process));
            }
        }
        let mut listed = Vec::new();
        for name in super::names() {
            let deciding: Vec<_> =
                self.nodes.iter().filter_map(|node| Some((node.process, node.directory.decided(name)?))).collect();
            let [(registrar, record)] = &deciding[..] else {
                return fail(format!("{} nodes act as the registrar of {name}", deciding.len()));
            };
            let registrars = self
                .nodes
                .iter()
                .map(|node| node.directory.nodes.view().and_then(|view| view.registrar(Slot::of(name))));
            if registrars.into_iter().any(|other| other != Some(*registrar)) {
                return fail(format!("not all nodes agree that {registrar:?} is the registrar of {name}"));
            }
            if is_last && record.as_ref().is_some_and(|r| r.args.is_some() && r.run.host != *registrar) {
                return fail(format!("{name} has not moved to {registrar:?}: {record:?}"));
            }
            listed.extend(record.as_ref().map(|record| (name.clone(), record.run)));
            self.ledger.check(name, record.as_ref());
        }
        let mut found: Vec<_> = self.nodes.iter().flat_map(|node| all_names(&node.directory)).collect();
        found.sort_unstable();
        listed.sort_unstable();
        if found != listed {
            return fail(format!("the nodes list the names {found:?}, but the registered names are {listed:?}"));
        }
        (self.is_cut, self.crashes) = (false, 0);
        self.ledger.may_split = false;
        self.plan(Duration::ZERO, Planned::Operate);
        self.pass(Duration::ZERO)
    }
}

/// Returns the worker names that a node's directory is responsible for. Reads them in short pages, to exercise paging.
fn all_names(directory: &Directory) -> Vec<(Name, Run)> {
    let (mut all, mut has_more) = (Vec::new(), true);
    while has_more {
        let (names, more) = directory.names(all.last().map(|(name, _)| name), 2);
        all.extend(names);
        has_more = more;
    }
    all
}
