//! A model checker for the bootstrap of five nodes: a breadth-first search over all reachable states. In a bootstrap,
//! one node (the *initiator*) creates a cluster once `expect` nodes have *promised* to be its first members.
//!
//! Once a message has been sent, it can reach any node at any later time, any number of times, or never. This covers a
//! network that loses, repeats, delays and reorders messages, and any partition of any duration. To get this behaviour,
//! the model keeps all sent messages in a set, and never removes any. A crash resets a node to its last synced state,
//! and an operator may *wipe* a node (delete its data) at any moment. Nodes with the same role and the same history are
//! interchangeable, so states are compared without the names of nodes. The search ends when it finds no new state.

use std::collections::{BTreeMap, BTreeSet, HashSet, VecDeque};

use super::*;

/// A bug that is injected to check that the search detects it.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Planted {
    Nothing,
    /// A node that has given a promise gives another one to the next initiator that asks.
    PromisesAgain,
    /// The initiator restarts the bootstrap after it has decided on the first members.
    BeginsAgain,
    /// A node sends its promise before it has stored the promise.
    PromiseIsNotSynced,
    /// The initiator sends its cluster id before it has stored the id.
    IdIsNotSynced,
}

/// The nodes and faults of one search.
#[derive(Debug, Clone, Copy)]
struct Setting {
    initiators: usize,
    founders: usize,
    joiners: usize,
    expect: usize,
    /// The maximum number of wipes. Initiators are wiped only if `wipes_initiators` is set.
    wipes: usize,
    wipes_initiators: bool,
    planted: Planted,
}

const FIVE_OF_FIVE: Setting = Setting {
    initiators: 1,
    founders: 4,
    joiners: 0,
    expect: 5,
    wipes: 2,
    wipes_initiators: true,
    planted: Planted::Nothing,
};

/// A step of the search.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Step {
    Begin(usize),
    Receive(usize, BootstrapStatus),
    /// A promise arrives at an initiator. The fields are the initiator, the cluster, the promising node, and that
    /// node's data directory.
    TakePromise(usize, ClusterKey, usize, u64),
    /// The initiator writes the first members into its replica of the *cluster group*, the Raft group that stores the
    /// cluster's state.
    Initialize(usize),
    /// The node records in its bootstrap state that the cluster group is initialized.
    Initialized(usize),
    Crash(usize),
    Wipe(usize),
}

#[derive(Debug, Clone, PartialEq)]
struct Node {
    role: BootstrapRole,
    state: Bootstrap,
    synced: Bootstrap,
    /// The number of times that the node was wiped. Each time, it gets another data directory.
    directory: u64,
}

#[derive(Debug, Clone, PartialEq)]
struct World {
    nodes: Vec<Node>,
    /// The states that nodes have reported, as `(cluster id, is_member)`. If `is_member` is `false`, the state is
    /// `BootstrapStatus::Asking`: the initiator asks for promises.
    reported: BTreeSet<(u128, bool)>,
    /// The promises that were sent, as `(cluster id, node, data directory)`.
    promises: BTreeSet<(u128, usize, u64)>,
    /// The first members of each decided cluster, as a map from node to data directory.
    decided: BTreeMap<u128, BTreeMap<usize, u64>>,
    initialized: BTreeSet<u128>,
    last_cluster_id: u128,
    wipes: usize,
}

fn key(id: u128) -> ClusterKey {
    ClusterKey { id, generation: 0 }
}

fn promise(node: usize, directory: u64) -> FirstMember {
    FirstMember { node: node.to_string(), node_id: directory, zone: String::new(), replica: 1 }
}

fn by_node<'a>(promises: impl IntoIterator<Item = &'a FirstMember>) -> BTreeMap<usize, u64> {
    promises.into_iter().map(|promise| (promise.node.parse().unwrap(), promise.node_id)).collect()
}

/// Returns the next state like `Bootstrap::next`, but with the injected bug `planted`.
fn next(state: Bootstrap, role: BootstrapRole, event: Event, planted: Planted) -> Result<Bootstrap, Foreign> {
    match (planted, &state, &event) {
        (
            Planted::PromisesAgain,
            Bootstrap::Promised { .. },
            Event::StatusReceived(BootstrapStatus::Asking { cluster }),
        ) => Ok(Bootstrap::Promised { cluster: *cluster }),
        (Planted::BeginsAgain, Bootstrap::Decided { .. } | Bootstrap::Member { .. }, Event::Begin { .. }) => {
            Bootstrap::Fresh.next(role, event)
        }
        _ => state.next(role, event),
    }
}

impl World {
    fn new(setting: &Setting) -> Self {
        let roles = [
            (BootstrapRole::Initiator { expect: setting.expect }, setting.initiators),
            (BootstrapRole::Founder, setting.founders),
            (BootstrapRole::Joiner, setting.joiners),
        ];
        let node = |role| Node { role, state: Bootstrap::Fresh, synced: Bootstrap::Fresh, directory: 0 };
        let nodes = roles.into_iter().flat_map(|(role, count)| std::iter::repeat_n(node(role), count)).collect();
        Self {
            nodes,
            reported: BTreeSet::new(),
            promises: BTreeSet::new(),
            decided: BTreeMap::new(),
            initialized: BTreeSet::new(),
            last_cluster_id: 0,
            wipes: setting.wipes,
        }
    }

    /// Returns all steps that may come next. Many of them change nothing.
    fn steps(&self, setting: &Setting) -> Vec<Step> {
        let mut steps = Vec::new();
        for (at, node) in self.nodes.iter().enumerate() {
            let is_initiator = matches!(node.role, BootstrapRole::Initiator { .. });
            if is_initiator {
                steps.push(Step::Begin(at));
                let arriving = self.promises.iter();
                steps.extend(arriving.map(|&(id, from, directory)| Step::TakePromise(at, key(id), from, directory)));
            }
            steps.extend(self.reported.iter().map(|&(id, is_member)| {
                let cluster = key(id);
                Step::Receive(
                    at,
                    if is_member { BootstrapStatus::Member { cluster } } else { BootstrapStatus::Asking { cluster } },
                )
            }));
            match &node.state {
                Bootstrap::Decided { .. } => steps.extend([Step::Initialize(at), Step::Initialized(at)]),
                // The node's replica receives the first log entry of the cluster group. This has the same effect as
                // receiving the status `Member` from another node.
                Bootstrap::Promised { cluster } if self.initialized.contains(&cluster.id) => {
                    steps.push(Step::Receive(at, BootstrapStatus::Member { cluster: *cluster }));
                }
                _ => {}
            }
            if node.state != node.synced {
                steps.push(Step::Crash(at));
            }
            if self.wipes > 0 && (setting.wipes_initiators || !is_initiator) {
                steps.push(Step::Wipe(at));
            }
        }
        steps
    }

    fn take(&mut self, step: Step, planted: Planted) {
        match step {
            Step::Begin(at) => {
                let own = promise(at, self.nodes[at].directory);
                self.event(at, Event::Begin { cluster: key(self.last_cluster_id + 1), own }, planted);
                let begun = matches!(&self.nodes[at].state, Bootstrap::Collecting { cluster, .. }
                    | Bootstrap::Decided { cluster, .. } if cluster.id > self.last_cluster_id);
                self.last_cluster_id += u128::from(begun);
            }
            Step::Receive(at, status) => self.event(at, Event::StatusReceived(status), planted),
            Step::TakePromise(at, cluster, from, directory) => {
                self.event(at, Event::PromiseArrived { cluster, promise: promise(from, directory) }, planted);
            }
            Step::Initialize(at) => {
                let cluster = self.nodes[at].state.bound_to().unwrap();
                self.initialized.insert(cluster.id);
            }
            Step::Initialized(at) => {
                // This is possible only after the cluster group was initialized.
                let cluster = self.nodes[at].state.bound_to().unwrap();
                if self.initialized.contains(&cluster.id) {
                    self.event(at, Event::Initialized, planted);
                }
            }
            Step::Crash(at) => self.nodes[at].state = self.nodes[at].synced.clone(),
            Step::Wipe(at) => {
                let node = &mut self.nodes[at];
                (node.state, node.synced) = (Bootstrap::Fresh, Bootstrap::Fresh);
                node.directory += 1;
                self.wipes -= 1;
            }
        }
    }

    fn event(&mut self, at: usize, event: Event, planted: Planted) {
        let node = &mut self.nodes[at];
        let Ok(after) = next(node.state.clone(), node.role, event, planted) else { return };
        let bound = (node.state.bound_to(), after.bound_to());
        if let ((Some(before), Some(after)), Planted::Nothing) = (bound, planted) {
            assert_eq!(before, after, "a node was bound to a second cluster");
        }
        let is_synced = match &after {
            Bootstrap::Promised { .. } => planted != Planted::PromiseIsNotSynced,
            Bootstrap::Collecting { .. } | Bootstrap::Decided { .. } => planted != Planted::IdIsNotSynced,
            _ => true,
        };
        if is_synced {
            node.synced = after.clone();
        }
        node.state = after;
        match node.state.status() {
            BootstrapStatus::Waiting => {}
            BootstrapStatus::Asking { cluster } => drop(self.reported.insert((cluster.id, false))),
            BootstrapStatus::Member { cluster } => drop(self.reported.insert((cluster.id, true))),
        }
        match &node.state {
            Bootstrap::Promised { cluster } => drop(self.promises.insert((cluster.id, at, node.directory))),
            Bootstrap::Decided { cluster, members } => {
                let members = by_node(members);
                let first = self.decided.entry(cluster.id).or_insert_with(|| members.clone());
                assert_eq!(*first, members, "the first members have changed");
            }
            _ => {}
        }
    }

    /// Returns the number of clusters that can work. A cluster can work if a majority of its first members still have
    /// their data.
    fn working(&self) -> usize {
        let works = |id: &&u128| {
            let members = &self.decided[*id];
            let present = members.iter().filter(|&(&at, &directory)| self.nodes[at].directory == directory);
            present.count() * 2 > members.len()
        };
        self.initialized.iter().filter(works).count()
    }

    /// Encodes the state without the names of nodes.
    fn canonical(&self) -> Vec<u8> {
        let mut nodes: Vec<Vec<u8>> = (0..self.nodes.len()).map(|at| self.view_of(at)).collect();
        nodes.sort();
        let mut bytes = vec![self.wipes as u8, self.last_cluster_id as u8];
        bytes.extend(self.reported.iter().flat_map(|&(id, is_member)| [id as u8, u8::from(is_member)]));
        bytes.push(u8::MAX);
        bytes.extend(self.initialized.iter().map(|&id| id as u8));
        bytes.push(u8::MAX);
        bytes.extend(nodes.concat());
        bytes
    }

    /// Encodes everything that concerns one node. This includes the node's promises, even if other nodes store them.
    fn view_of(&self, at: usize) -> Vec<u8> {
        let node = &self.nodes[at];
        let role = match node.role {
            BootstrapRole::Initiator { .. } => at as u8,
            BootstrapRole::Founder => 100,
            BootstrapRole::Joiner => 101,
        };
        let mut bytes = vec![role, node.directory as u8];
        for state in [&node.state, &node.synced] {
            bytes.extend(match state {
                Bootstrap::Fresh => [0, 0],
                Bootstrap::Collecting { cluster, .. } => [1, cluster.id as u8],
                Bootstrap::Decided { cluster, .. } => [2, cluster.id as u8],
                Bootstrap::Promised { cluster } => [3, cluster.id as u8],
                Bootstrap::Member { cluster } => [4, cluster.id as u8],
            });
        }
        let given = self.promises.iter().filter(|(_, from, _)| *from == at);
        bytes.extend(given.flat_map(|&(id, _, directory)| [5, id as u8, directory as u8]));
        let decided = self.decided.iter().filter_map(|(&id, members)| Some((id, *members.get(&at)?)));
        bytes.extend(decided.flat_map(|(id, directory)| [6, id as u8, directory as u8]));
        let name = at.to_string();
        for (other, holder) in self.nodes.iter().enumerate() {
            for state in [&holder.state, &holder.synced] {
                if let Bootstrap::Collecting { promises, .. } = state
                    && let Some(held) = promises.get(&name)
                {
                    bytes.extend([7, other as u8, held.node_id as u8]);
                }
            }
        }
        bytes.push(u8::MAX);
        bytes
    }
}

/// The result of a search.
#[derive(Debug)]
enum Outcome {
    /// No reachable state has two working clusters.
    One { states: usize, steps: usize },
    /// These steps lead to two working clusters.
    Two(Vec<Step>),
}

fn explore(setting: &Setting) -> Outcome {
    let first = World::new(setting);
    let mut seen = HashSet::from([first.canonical()]);
    let mut path: Vec<(usize, Option<Step>)> = vec![(0, None)];
    let mut queue = VecDeque::from([(0, first)]);
    let mut count = 0;
    while let Some((at, world)) = queue.pop_front() {
        for step in world.steps(setting) {
            let mut after = world.clone();
            after.take(step, setting.planted);
            count += 1;
            if after == world || !seen.insert(after.canonical()) {
                continue;
            }
            path.push((at, Some(step)));
            if after.working() > 1 {
                let mut steps = Vec::new();
                let mut from = path.len() - 1;
                while let (before, Some(step)) = path[from] {
                    steps.push(step);
                    from = before;
                }
                steps.reverse();
                return Outcome::Two(steps);
            }
            assert!(path.len() <= MAX_STATES, "more than {MAX_STATES} states: {setting:?}");
            queue.push_back((path.len() - 1, after));
        }
    }
    Outcome::One { states: path.len(), steps: count }
}

/// The maximum number of states in a search. If a search exceeds it, its `Setting` is too large.
const MAX_STATES: usize = 1_000_000;

#[test]
#[ignore = "long"]
fn five_nodes_never_make_two_clusters() {
    let settings = [
        ("all five", FIVE_OF_FIVE, 2_000),
        ("four of five", Setting { expect: 4, ..FIVE_OF_FIVE }, 5_000),
        ("three of five", Setting { expect: 3, wipes_initiators: false, ..FIVE_OF_FIVE }, 4_000),
        ("one node is a joiner", Setting { founders: 3, joiners: 1, expect: 4, ..FIVE_OF_FIVE }, 2_000),
        ("two initiators", Setting { initiators: 2, founders: 3, expect: 3, wipes: 0, ..FIVE_OF_FIVE }, 400),
    ];
    for (what, setting, least) in settings {
        match explore(&setting) {
            Outcome::One { states, steps } => {
                println!("{what}: {states} states, {steps} steps");
                assert!(states >= least, "{what}: {states} states: the search has become incomplete");
            }
            Outcome::Two(steps) => panic!("{what}: two clusters after {steps:#?}"),
        }
    }
}

#[test]
#[ignore = "long"]
fn the_search_finds_planted_bugs() {
    let three = Setting { expect: 3, wipes: 0, ..FIVE_OF_FIVE };
    let two_initiators = Setting { initiators: 2, founders: 3, ..three };
    let planted = [
        (Planted::PromisesAgain, two_initiators),
        (Planted::PromisesAgain, Setting { wipes: 1, ..FIVE_OF_FIVE }),
        (Planted::BeginsAgain, three),
        (Planted::PromiseIsNotSynced, two_initiators),
        (Planted::IdIsNotSynced, three),
    ];
    for (planted, setting) in planted {
        let setting = Setting { planted, ..setting };
        let Outcome::Two(steps) = explore(&setting) else { panic!("{setting:?}: the planted bug was missed") };
        assert!(steps.len() <= 40, "{planted:?}: {steps:?}");
    }
}

/// Shows that `expect` should be larger than the smallest majority. With five nodes, `expect = 3` can lead to two
/// clusters, but `expect = 4` cannot. Suppose that the initiator loses its disk, and is cut off from the cluster that
/// it created. It then does not know that this cluster exists. With `expect = 3`, two nodes may not have joined the
/// first cluster yet. Their promises and the initiator's own are enough to create a second cluster.
#[test]
fn a_wiped_initiator_can_create_a_second_cluster_if_it_expects_only_a_bare_majority() {
    let lost = |expect| Setting { expect, wipes: 1, ..FIVE_OF_FIVE };
    assert!(matches!(explore(&lost(3)), Outcome::Two(_)));
    assert!(matches!(explore(&lost(4)), Outcome::One { .. }));
}
