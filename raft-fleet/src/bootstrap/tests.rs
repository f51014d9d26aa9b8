//! Tests every bootstrap state with every event, and runs a randomized model. In the model, nodes ask each other for
//! their states over a network that loses, repeats and reorders messages. The nodes also crash and restart.

use std::collections::BTreeSet;

use testkit::Random;

use super::*;

fn tag(id: u128) -> ClusterKey {
    ClusterKey { id, generation: 0 }
}

fn promise(node: usize) -> FirstMember {
    FirstMember { node: format!("n{node}"), node_id: 100 + node as u64, zone: String::new(), replica: 1 + node as u64 }
}

fn collecting(id: u128, nodes: &[usize]) -> Bootstrap {
    let promises = nodes.iter().map(|&node| (format!("n{node}"), promise(node))).collect();
    Bootstrap::Collecting { cluster: tag(id), promises }
}

fn decided(id: u128, nodes: &[usize]) -> Bootstrap {
    Bootstrap::Decided { cluster: tag(id), members: nodes.iter().map(|&node| promise(node)).collect() }
}

fn promised(id: u128) -> Bootstrap {
    Bootstrap::Promised { cluster: tag(id) }
}

fn member(id: u128) -> Bootstrap {
    Bootstrap::Member { cluster: tag(id) }
}

#[test]
fn every_state_with_every_event() {
    use Bootstrap::Fresh;
    use BootstrapRole::{Founder, Joiner};
    let initiator = BootstrapRole::Initiator { expect: 3 };
    let begin = || Event::Begin { cluster: tag(7), own: promise(1) };
    let asked = |id| Event::StatusReceived(BootstrapStatus::Asking { cluster: tag(id) });
    let member_of = |id| Event::StatusReceived(BootstrapStatus::Member { cluster: tag(id) });
    let arrives = |id, node| Event::PromiseArrived { cluster: tag(id), promise: promise(node) };
    let foreign = Err(Foreign { own: 7, other: 8 });
    let table = [
        ("only the initiator begins", initiator, Fresh, begin(), Ok(collecting(7, &[1]))),
        ("a founder waits", Founder, Fresh, begin(), Ok(Fresh)),
        ("a joiner waits", Joiner, Fresh, begin(), Ok(Fresh)),
        ("a lone initiator decides", BootstrapRole::Initiator { expect: 1 }, Fresh, begin(), Ok(decided(7, &[1]))),
        ("a founder promises", Founder, Fresh, asked(7), Ok(promised(7))),
        ("a joiner does not promise", Joiner, Fresh, asked(7), Ok(Fresh)),
        ("an initiator does not promise", initiator, Fresh, asked(7), Ok(Fresh)),
        ("a fresh node joins", Joiner, Fresh, member_of(7), Ok(member(7))),
        ("a wiped initiator joins", initiator, Fresh, member_of(7), Ok(member(7))),
        ("the initiator begins only once", initiator, collecting(8, &[1]), begin(), Ok(collecting(8, &[1]))),
        ("a promise counts", initiator, collecting(7, &[1]), arrives(7, 2), Ok(collecting(7, &[1, 2]))),
        ("a promise counts once", initiator, collecting(7, &[1, 2]), arrives(7, 2), Ok(collecting(7, &[1, 2]))),
        ("the last promise decides", initiator, collecting(7, &[1, 2]), arrives(7, 3), Ok(decided(7, &[1, 2, 3]))),
        ("a foreign promise is ignored", initiator, collecting(7, &[1, 2]), arrives(8, 3), Ok(collecting(7, &[1, 2]))),
        ("an initiator without promises joins", initiator, collecting(7, &[1]), member_of(8), Ok(member(8))),
        ("an initiator with a promise never joins", initiator, collecting(7, &[1, 2]), member_of(8), foreign.clone()),
        ("the members never change", initiator, decided(7, &[1, 2, 3]), arrives(7, 4), Ok(decided(7, &[1, 2, 3]))),
        ("the cluster group is initialized", initiator, decided(7, &[1, 2, 3]), Event::Initialized, Ok(member(7))),
        ("a decided initiator refuses to join", initiator, decided(7, &[1, 2, 3]), member_of(8), foreign.clone()),
        ("a founder promises only once", Founder, promised(7), asked(8), Ok(promised(7))),
        ("a founder joins the promised cluster", Founder, promised(7), member_of(7), Ok(member(7))),
        ("a founder refuses another cluster", Founder, promised(7), member_of(8), foreign.clone()),
        ("a founder restarted as a joiner still joins", Joiner, promised(7), member_of(7), Ok(member(7))),
        ("a member stays", Joiner, member(7), member_of(7), Ok(member(7))),
        ("a member refuses another cluster", Joiner, member(7), member_of(8), foreign),
        ("only the initiator initializes", Founder, promised(7), Event::Initialized, Ok(promised(7))),
    ];
    for (what, role, state, event, expected) in table {
        assert_eq!(state.next(role, event), expected, "{what}");
    }
}

#[derive(Debug, Clone)]
enum Message {
    AskBootstrapStatus,
    BootstrapStatusReply(BootstrapStatus),
    FirstMember(ClusterKey, FirstMember),
}

/// A bug that is injected to check that the model detects it.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Planted {
    Nothing,
    /// A node sends its promise to join a new cluster before it has stored that promise.
    PromiseIsNotSynced,
    /// The initiator (the node that creates the cluster) chooses a new cluster id each time that it restarts.
    IdIsNotSynced,
}

struct Model {
    random: Random,
    roles: Vec<BootstrapRole>,
    states: Vec<Bootstrap>,
    network: Vec<(usize, usize, Message)>,
    clusters: BTreeSet<ClusterKey>,
    next_id: u128,
    planted: Planted,
}

impl Model {
    fn new(seed: u64, roles: Vec<BootstrapRole>, planted: Planted) -> Self {
        let (random, states) = (Random(seed), vec![Bootstrap::Fresh; roles.len()]);
        Self { random, roles, states, network: Vec::new(), clusters: BTreeSet::new(), next_id: 0, planted }
    }

    fn below(&mut self, bound: usize) -> usize {
        self.random.below(bound)
    }

    fn event(&mut self, node: usize, event: Event) {
        let before = std::mem::take(&mut self.states[node]);
        let after = before.clone().next(self.roles[node], event).unwrap_or_else(|_| before.clone());
        if let (Some(old), Some(new)) = (before.bound_to(), after.bound_to()) {
            assert_eq!(old, new, "node {node} is bound to a second cluster");
        }
        self.states[node] = after;
    }

    /// Simulates one iteration of a node's bootstrap task: handles `Begin`, may initialize the cluster group, and asks
    /// all other nodes for their states.
    fn iterate(&mut self, node: usize) {
        self.next_id += 1;
        let begin = Event::Begin { cluster: tag(self.next_id), own: promise(node) };
        self.event(node, begin);
        if let Bootstrap::Decided { cluster, .. } = self.states[node] {
            self.clusters.insert(cluster);
            if self.below(2) == 0 {
                self.event(node, Event::Initialized);
            }
        }
        for other in (0..self.states.len()).filter(|&other| other != node) {
            self.network.push((node, other, Message::AskBootstrapStatus));
        }
    }

    fn deliver(&mut self, from: usize, to: usize, message: Message) {
        match message {
            Message::AskBootstrapStatus => {
                let status = self.states[to].status();
                self.network.push((to, from, Message::BootstrapStatusReply(status)));
            }
            Message::BootstrapStatusReply(status) => {
                self.event(to, Event::StatusReceived(status));
                if let (BootstrapStatus::Asking { cluster }, Bootstrap::Promised { cluster: own }) =
                    (status, &self.states[to])
                    && cluster == *own
                {
                    self.network.push((to, from, Message::FirstMember(cluster, promise(to))));
                }
            }
            Message::FirstMember(cluster, promise) => self.event(to, Event::PromiseArrived { cluster, promise }),
        }
    }

    fn crash(&mut self, node: usize) {
        let forgets = matches!(
            (&self.states[node], self.planted),
            (Bootstrap::Promised { .. }, Planted::PromiseIsNotSynced)
                | (Bootstrap::Collecting { .. } | Bootstrap::Decided { .. }, Planted::IdIsNotSynced)
        );
        if forgets {
            self.states[node] = Bootstrap::Fresh;
        }
    }

    fn random_steps(&mut self, count: usize) {
        for _ in 0..count {
            let node = self.below(self.states.len());
            match self.below(12) {
                0 | 1 => self.iterate(node),
                2 => self.crash(node),
                _ if self.network.is_empty() => self.iterate(node),
                kind => {
                    let at = self.below(self.network.len());
                    let (from, to, message) = match kind {
                        3 => self.network[at].clone(),
                        _ => self.network.swap_remove(at),
                    };
                    if kind > 4 {
                        self.deliver(from, to, message);
                    }
                }
            }
            self.network.truncate(64);
            if self.clusters.len() > 1 {
                return;
            }
        }
    }

    /// Runs 40 iterations on every node, without crashes or lost messages.
    fn run_without_faults(&mut self) {
        for _ in 0..40 {
            for node in 0..self.states.len() {
                self.iterate(node);
            }
            while let Some((from, to, message)) = self.network.pop() {
                self.deliver(from, to, message);
            }
        }
    }
}

/// Returns the roles of the nodes: one initiator, `founders - 1` nodes that may become first members of its cluster,
/// and `joiners` nodes that only join later.
fn roles(founders: usize, joiners: usize) -> Vec<BootstrapRole> {
    let mut roles = vec![BootstrapRole::Initiator { expect: founders }];
    roles.resize(founders, BootstrapRole::Founder);
    roles.resize(founders + joiners, BootstrapRole::Joiner);
    roles
}

#[test]
fn every_run_ends_with_all_nodes_in_one_cluster() {
    for seed in 0..3_000 {
        let founders = 1 + seed as usize % 5;
        let mut model = Model::new(seed, roles(founders, seed as usize % 3), Planted::Nothing);
        model.random_steps(200);
        model.run_without_faults();
        assert_eq!(model.clusters.len(), 1, "seed {seed}: {:?}", model.states);
        let cluster = *model.clusters.first().unwrap();
        let all = vec![Bootstrap::Member { cluster }; model.states.len()];
        assert_eq!(model.states, all, "seed {seed}");
    }
}

#[test]
fn two_initiators_by_mistake_make_at_most_one_cluster_when_they_expect_a_majority() {
    for seed in 0..2_000 {
        let count = 3 + seed as usize % 3;
        let mut roles = roles(count, 0);
        for initiator in &mut roles[..2] {
            *initiator = BootstrapRole::Initiator { expect: count / 2 + 1 };
        }
        let mut model = Model::new(seed, roles, Planted::Nothing);
        model.random_steps(300);
        model.run_without_faults();
        assert!(model.clusters.len() <= 1, "seed {seed}: {:?}", model.states);
    }
}

#[test]
fn the_model_finds_planted_bugs() {
    let two_clusters = |planted, roles: Vec<BootstrapRole>| {
        (0..2_000).any(|seed| {
            let mut model = Model::new(seed, roles.clone(), planted);
            model.random_steps(400);
            model.clusters.len() > 1
        })
    };
    let mut two_initiators = roles(3, 0);
    two_initiators[1] = BootstrapRole::Initiator { expect: 2 };
    two_initiators[0] = BootstrapRole::Initiator { expect: 2 };
    assert!(two_clusters(Planted::PromiseIsNotSynced, two_initiators));
    let mut alone_and_more = roles(1, 0);
    alone_and_more.push(BootstrapRole::Founder);
    assert!(two_clusters(Planted::IdIsNotSynced, alone_and_more));
}
