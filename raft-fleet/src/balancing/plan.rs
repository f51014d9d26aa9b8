//! The planner: a pure function that improves the places of groups by a few steps. Nodes and groups are numbers here.
//!
//! 1. A replica moves from a fuller node to an emptier one. A node's *fill* is its bytes divided by its room.
//! 2. A busy leader moves away from a node whose load per core is well above the mean.
//! 3. Idle leaders spread by their number (`idle_leaders.rs`).
//!
//! Each step of rules 1 and 2 lowers the highest level among the nodes that it touches. No rule undoes the work of an
//! earlier one. So with steady inputs, the planner stops.

mod idle_leaders;

/// A replica moves only from a node that is this many times as full as the target.
const FULLER: f64 = 1.1;
/// The part of the mean fill that a move must gain.
const MOVE_GAIN: f64 = 0.02;
/// The maximum number of copies in which a node takes part at a time.
const MAX_COPIES: usize = 2;
/// A step considers this many of the emptiest nodes, because the emptiest one may be too small.
const MAX_TARGETS: usize = 4;
/// A target must have this many times the group's size free, because its reserve grows by two copies.
const ROOM_FACTOR: f64 = 3.0;
/// A node sheds leaders above this multiple of the mean load.
const BUSIER: f64 = 1.2;
/// The part of the mean load that a transfer must gain. Load is noisier than size.
const TRANSFER_GAIN: f64 = 0.12;
/// The maximum number of busy leaders that a node sheds in one pass.
const MAX_TRANSFERS: usize = 4;
/// A group that needs less of a core is idle.
const IDLE_LOAD: f64 = 0.01;
/// Chains of two steps are tried between nodes with at most this many groups. With more, single steps are fine enough.
const MAX_CHAINED: usize = 12;

pub(super) struct Host<'a> {
    pub(super) zone: &'a str,
    /// The bytes that the node can hold in all.
    pub(super) room: f64,
    /// The free bytes above the node's reserve.
    pub(super) spare: f64,
    pub(super) cores: f64,
}

#[derive(Debug, Clone, PartialEq)]
pub(super) struct Group {
    /// The planned nodes, the leader first.
    pub(super) nodes: Vec<usize>,
    /// The nodes that get or give up a replica at the moment.
    pub(super) copying: Vec<usize>,
    /// The nodes whose programs lack the group's type.
    pub(super) unable: Vec<usize>,
    pub(super) bytes: f64,
    /// In cores; `None` while it is unknown.
    pub(super) load: Option<f64>,
    pub(super) family: u64,
    pub(super) is_pinned: bool,
    pub(super) may_move: bool,
    pub(super) may_transfer: bool,
}

/// Takes a replica or a leader from one node to another.
#[derive(Clone, Copy)]
struct Step {
    group: usize,
    from: usize,
    to: usize,
}

/// How full or how busy the nodes are.
pub(super) struct Scale {
    pub(super) level: Vec<f64>,
    pub(super) mean: f64,
    /// The groups that weigh on each node.
    pub(super) held: Vec<Vec<usize>>,
    capacity: Vec<f64>,
    weight: Vec<f64>,
}

/// Returns the nodes to which a step could take a group from a node.
type Targets<'a> = &'a dyn Fn(usize, usize) -> Vec<usize>;

/// Changes `nodes` and `copying` of some groups.
pub(super) fn plan(hosts: &[Host<'_>], groups: &mut [Group]) {
    move_replicas(hosts, groups);
    let is_overloaded = move_busy_leaders(hosts, groups);
    idle_leaders::spread(&is_overloaded, groups);
}

fn move_replicas(hosts: &[Host<'_>], groups: &mut [Group]) {
    let (mut scale, mut copies) = (Scale::of_bytes(hosts, groups), vec![0; hosts.len()]);
    let mut spare = Vec::from_iter(hosts.iter().map(|host| host.spare));
    for (group, &host) in groups.iter().flat_map(|group| group.copying.iter().map(move |host| (group, host))) {
        let arrives = group.nodes.contains(&host);
        // A copy to a full node may never end, so it must not block the node's relief.
        copies[host] += usize::from(!(arrives && hosts[host].is_full()));
        spare[host] -= if arrives { group.bytes } else { 0.0 };
    }
    for source in scale.highest_first() {
        while copies[source] < MAX_COPIES {
            let emptiest_first = Vec::from_iter(scale.highest_first().into_iter().rev());
            let able = |at: usize, from: usize| {
                let (group, spare) = (&groups[at], &spare);
                let is_free = hosts[from].is_full() || (group.may_move && group.is_steady());
                emptiest_first.iter().copied().take_while(move |_| is_free).filter(move |to| {
                    spare[*to] >= ROOM_FACTOR * group.bytes
                        && !group.nodes.contains(to)
                        && !group.unable.contains(to)
                        && keeps_zones(hosts, &group.nodes, from, *to)
                })
            };
            let step_targets = |at, from| {
                let mut emptier =
                    able(at, from).take_while(|&to| scale.level[from] > FULLER * scale.level[to]).peekable();
                // While the emptiest nodes are busy, a step to a much fuller one would have to be repeated later.
                let highest = emptier.peek().map_or(0.0, |&to| scale.mean.max(FULLER * scale.level[to]));
                let good = emptier.take_while(|&to| scale.level[to] <= highest);
                good.filter(|&to| copies[to] < MAX_COPIES).take(MAX_TARGETS).collect()
            };
            // A chain makes its middle node take part in two copies.
            let chain_targets = |at, from| able(at, from).filter(|&to| copies[to] == 0).collect();
            let may_chain = copies[source] == 0 && scale.level[source] > FULLER * scale.mean;
            let chain = || may_chain.then(|| scale.best_chain(source, MOVE_GAIN, &chain_targets)).flatten();
            let Some(steps) = scale.best_step(source, MOVE_GAIN, &step_targets).or_else(chain) else { break };
            for step @ Step { group, from, to } in steps {
                scale.apply(step);
                let group = &mut groups[group];
                // The new replica comes last. It may lead later, once no pin forbids that.
                group.nodes.retain(|host| *host != from);
                group.nodes.push(to);
                group.copying.extend([from, to]);
                (copies[from], copies[to], spare[to]) = (copies[from] + 1, copies[to] + 1, spare[to] - group.bytes);
            }
        }
    }
}

/// Returns for each node whether it is still overloaded.
fn move_busy_leaders(hosts: &[Host<'_>], groups: &mut [Group]) -> Vec<bool> {
    let loads = groups.iter().map(|group| match group.load.filter(|_| group.is_busy()) {
        Some(load) => (load, &group.nodes[..group.nodes.len().min(1)]),
        None => (0.0, &[][..]),
    });
    let mut scale = Scale::new(hosts.iter().map(|host| host.cores).collect(), loads);
    for source in scale.highest_first() {
        for _ in 0..MAX_TRANSFERS {
            let targets = |at: usize, _| Vec::from_iter(groups[at].successors());
            let best = || {
                let step = scale.best_step(source, TRANSFER_GAIN, &targets);
                step.or_else(|| scale.best_chain(source, TRANSFER_GAIN, &targets))
            };
            let Some(steps) = (scale.level[source] > BUSIER * scale.mean).then(best).flatten() else { break };
            for step in steps {
                scale.apply(step);
                groups[step.group].transfer(step.to);
            }
        }
    }
    scale.level.iter().map(|level| *level > BUSIER * scale.mean).collect()
}

/// Whether a group spreads over zones as well as before if its replica on `from` moves to `to`.
pub(super) fn keeps_zones(hosts: &[Host<'_>], nodes: &[usize], from: usize, to: usize) -> bool {
    let count = |other: usize| nodes.iter().filter(|&&host| hosts[host].zone == hosts[other].zone).count();
    hosts[from].zone == hosts[to].zone || count(to) < count(from)
}

impl Host<'_> {
    pub(super) fn is_full(&self) -> bool {
        self.spare < 0.0
    }
}

impl Group {
    pub(super) fn is_busy(&self) -> bool {
        self.load.is_some_and(|load| load >= IDLE_LOAD)
    }

    fn is_steady(&self) -> bool {
        !self.is_pinned && self.copying.is_empty()
    }

    /// The nodes that may take over the leadership now.
    fn successors(&self) -> impl Iterator<Item = usize> {
        let is_free = self.is_steady() && self.may_transfer && self.load.is_some();
        self.nodes.iter().copied().skip(1).filter(move |host| is_free && !self.unable.contains(host))
    }

    fn transfer(&mut self, to: usize) {
        self.nodes.sort_by_key(|host| *host != to);
        self.may_transfer = false;
    }
}

impl Scale {
    pub(super) fn of_bytes(hosts: &[Host<'_>], groups: &[Group]) -> Self {
        Self::new(hosts.iter().map(|host| host.room).collect(), groups.iter().map(|it| (it.bytes, &it.nodes[..])))
    }

    /// `groups` yields the weight of each group, and the nodes on which it weighs.
    fn new<'a>(capacity: Vec<f64>, groups: impl Iterator<Item = (f64, &'a [usize])>) -> Self {
        let (level, held) = (vec![0.0; capacity.len()], vec![Vec::new(); capacity.len()]);
        let mut scale = Self { level, mean: 0.0, held, capacity, weight: Vec::new() };
        let total: f64 = scale.capacity.iter().sum();
        for (group, (weight, nodes)) in groups.enumerate() {
            scale.weight.push(weight);
            for &host in nodes {
                scale.level[host] += weight / scale.capacity[host];
                scale.held[host].push(group);
                scale.mean += weight / total;
            }
        }
        scale
    }

    pub(super) fn highest_first(&self) -> Vec<usize> {
        let mut hosts = Vec::from_iter(0..self.level.len());
        hosts.sort_by(|a, b| self.level[*b].total_cmp(&self.level[*a]));
        hosts
    }

    /// A small group cannot gain `gain` times the mean, so half of its own weight is enough.
    fn best_step(&self, source: usize, gain: f64, targets: Targets<'_>) -> Option<Vec<Step>> {
        let gains_enough = |(worst, step): &(f64, Step)| {
            *worst < self.level[source] - (gain * self.mean).min(self.weight[step.group] / self.capacity[source] / 2.0)
        };
        let steps = self.steps(source, targets).map(|step| (self.worst_after(&[step]), step)).filter(gains_enough);
        steps.min_by(|a, b| a.0.total_cmp(&b.0)).map(|(_, step)| vec![step])
    }

    /// The target of the first step passes another group on, perhaps back to the source.
    fn best_chain(&self, source: usize, gain: f64, targets: Targets<'_>) -> Option<Vec<Step>> {
        let is_small = |host: usize| self.held[host].len() <= MAX_CHAINED;
        let firsts = is_small(source).then(|| self.steps(source, targets))?.filter(|first| is_small(first.to));
        let chains = firsts.flat_map(|first| {
            self.steps(first.to, targets).map(move |second| (self.worst_after(&[first, second]), [first, second]))
        });
        let best = chains.min_by(|a, b| a.0.total_cmp(&b.0));
        best.filter(|(worst, _)| *worst < self.level[source] - gain * self.mean).map(|(_, chain)| chain.to_vec())
    }

    fn steps(&self, from: usize, targets: Targets<'_>) -> impl Iterator<Item = Step> {
        let of_group = move |&group: &usize| targets(group, from).into_iter().map(move |to| Step { group, from, to });
        self.held[from].iter().flat_map(of_group)
    }

    /// Returns the highest level that one of the steps' nodes would have.
    fn worst_after(&self, steps: &[Step]) -> f64 {
        let change = |host: usize, step: &Step| {
            self.weight[step.group] * (f64::from(step.to == host) - f64::from(step.from == host))
        };
        let after =
            |host| self.level[host] + steps.iter().map(|step| change(host, step)).sum::<f64>() / self.capacity[host];
        steps.iter().flat_map(|step| [step.from, step.to]).map(after).fold(0.0, f64::max)
    }

    fn apply(&mut self, Step { group, from, to }: Step) {
        self.level[from] -= self.weight[group] / self.capacity[from];
        self.level[to] += self.weight[group] / self.capacity[to];
        self.held[from].retain(|held| *held != group);
        self.held[to].push(group);
    }
}

#[cfg(test)]
mod tests;
