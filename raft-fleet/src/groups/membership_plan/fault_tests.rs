//! Tests `next_step`, which plans the changes of a group's members. Each run starts from one of the possible layouts of
//! replicas on four nodes, and injects one fault at a random time. The fault makes a node unreachable for a while,
//! deletes a node's data, or stops the leader in the middle of a change of voters. Every step must preserve the group's
//! quorum, and may promote only a replica that has caught up. At the end, the members must be on the desired nodes.

use testkit::Random;

use super::tests::{NODES, desired_lists};
use super::*;

/// The maximum number of steps in one run. This is far more than any layout needs.
const MAX_STEPS: usize = 60;
/// The number of faults to test for each combination of a layout and a list of desired nodes. The faults are random,
/// with a fixed seed.
const FAULTS_EACH: usize = 4;
/// The fault is injected after a random number of steps in `0..LATEST`.
const LATEST: u64 = 7;

/// The initial replicas on one node.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Start {
    None,
    Voter,
    Learner,
    /// A voter that was stored in a former data directory of the node. That directory is lost.
    Lost,
    /// A lost voter, and a learner that should replace it.
    LostAndLearner,
    /// A voter, and a learner that was created on the same node by mistake.
    VoterAndLearner,
    /// A voter that is being removed by an unfinished membership change.
    Leaving,
    /// A learner that is being promoted by an unfinished membership change.
    Coming,
}

const STARTS: [Start; 8] = [
    Start::None,
    Start::Voter,
    Start::Learner,
    Start::Lost,
    Start::LostAndLearner,
    Start::VoterAndLearner,
    Start::Leaving,
    Start::Coming,
];

#[derive(Debug, Clone, Copy, PartialEq)]
enum Fault {
    /// The node stays unreachable until the group can make no more progress without it.
    Unreachable,
    /// The node is unreachable for two steps.
    BriefOutage,
    /// The node returns immediately, but has lost its data.
    LosesDirectory,
    /// The node has lost its replicas of the group, and nothing else.
    LosesReplicas,
    /// The leader fails in the middle of the next change of voters, so the next leader must finish the change.
    LeaderFailsHalfway,
}

const FAULTS: [Fault; 5] =
    [Fault::Unreachable, Fault::BriefOutage, Fault::LosesDirectory, Fault::LosesReplicas, Fault::LeaderFailsHalfway];

#[derive(Debug, Clone)]
struct Model {
    replicas: BTreeMap<ReplicaId, Member>,
    joint: bool,
    leader: ReplicaId,
    /// The id of each node's data directory.
    node_ids: [u64; NODES],
    up: [bool; NODES],
    next_id: u64,
}

#[derive(Debug, Clone, Copy)]
struct Member {
    node: usize,
    node_id: u64,
    /// Whether the member is in the old and in the new set of voters. The two flags differ only during joint consensus.
    votes: [bool; 2],
    lost: bool,
    caught_up: bool,
}

/// Counts the cases that ran, so that the test can assert that it has run enough cases of each kind.
#[derive(Debug, Default)]
struct Checked {
    runs: u64,
    steps: u64,
    joint_starts: u64,
    two_on_a_node: u64,
    leader_places_away: u64,
    faults: BTreeMap<String, u64>,
    /// The number of runs that ended with the desired members. In the other runs, the group lost its majority because
    /// of the fault.
    ended: u64,
}

impl Model {
    fn new(starts: &[Start]) -> Self {
        let node_ids = std::array::from_fn(|node| 100 + node as u64);
        let mut model = Self {
            replicas: BTreeMap::new(),
            joint: starts.iter().any(|start| matches!(start, Start::Leaving | Start::Coming)),
            leader: ReplicaId::new(1).unwrap(),
            node_ids,
            up: [true; NODES],
            next_id: 0,
        };
        for (node, start) in starts.iter().enumerate() {
            let (own, lost) = (100 + node as u64, 900 + node as u64);
            match start {
                Start::None => {}
                Start::Voter => model.add(node, own, [true; 2], true),
                Start::Learner => model.add(node, own, [false; 2], false),
                Start::Lost => model.add(node, lost, [true; 2], false),
                Start::LostAndLearner => {
                    model.add(node, lost, [true; 2], false);
                    model.add(node, own, [false; 2], false);
                }
                Start::VoterAndLearner => {
                    model.add(node, own, [true; 2], true);
                    model.add(node, own, [false; 2], false);
                }
                Start::Leaving => model.add(node, own, [true, false], true),
                Start::Coming => model.add(node, own, [false, true], true),
            }
        }
        model
    }

    fn add(&mut self, node: usize, node_id: u64, votes: [bool; 2], caught_up: bool) {
        self.next_id += 1;
        self.replicas
            .insert(ReplicaId::new(self.next_id).unwrap(), Member { node, node_id, votes, lost: false, caught_up });
    }

    fn reaches(&self, member: &Member) -> bool {
        self.up[member.node] && self.node_ids[member.node] == member.node_id && !member.lost
    }

    fn works(&self, member: &Member) -> bool {
        self.reaches(member) && member.caught_up
    }

    /// Whether both the old and the new set of voters have a majority that is reachable and caught up.
    fn has_quorum(&self) -> bool {
        [0, 1].iter().all(|&set| {
            let voters: Vec<_> = self.replicas.values().filter(|member| member.votes[set]).collect();
            voters.iter().filter(|member| self.works(member)).count() * 2 > voters.len()
        })
    }

    /// Returns the replicas that could lead: the voters that are reachable and caught up.
    fn leaders(&self) -> Vec<ReplicaId> {
        let votes = |member: &Member| member.votes.contains(&true) && self.works(member);
        self.replicas.iter().filter(|(_, member)| votes(member)).map(|(&id, _)| id).collect()
    }

    fn observe(&self) -> Observed {
        let replica = |member: &Member| Replica {
            node: format!("n{}", member.node),
            node_id: member.node_id,
            voter: member.votes.contains(&true),
            reachable: self.reaches(member),
            lost: member.lost && self.up[member.node],
            caught_up: member.caught_up,
        };
        let replicas = self.replicas.iter().map(|(&id, member)| (id, replica(member))).collect();
        Observed { leader: self.leader, joint: self.joint, replicas }
    }

    fn places(&self, desired: &[usize]) -> Vec<Place> {
        let place =
            |&node: &usize| Place { node: format!("n{node}"), node_id: self.node_ids[node], reachable: self.up[node] };
        desired.iter().map(place).collect()
    }

    fn step(&mut self, step: &Step, halfway: bool) {
        match step {
            Step::Nothing | Step::Wait => self.catch_up(),
            Step::FinishJoint => {
                self.finish_joint();
                // If this change removed the leader, that leader has stepped down, so elect another one.
                self.elect();
            }
            Step::AddLearner { node, node_id } => {
                let node: usize = node[1..].parse().unwrap();
                assert!(self.up[node] && self.node_ids[node] == *node_id, "an unreachable node creates no replica");
                self.add(node, *node_id, [false; 2], false);
            }
            Step::Promote { replica } => {
                let mut voters: BTreeSet<_> = self.voters();
                voters.insert(*replica);
                self.change_voters(&voters, halfway);
            }
            Step::ChangeVoters { voters } => self.change_voters(voters, halfway),
            Step::RemoveLearner { replica } => {
                assert_eq!(self.replicas.remove(replica).unwrap().votes, [false; 2]);
            }
            Step::TransferLeader { to } => {
                assert!(self.works(&self.replicas[to]) && self.replicas[to].votes == [true; 2]);
                self.leader = *to;
            }
        }
    }

    fn voters(&self) -> BTreeSet<ReplicaId> {
        self.replicas.iter().filter(|(_, member)| member.votes[1]).map(|(&id, _)| id).collect()
    }

    fn change_voters(&mut self, voters: &BTreeSet<ReplicaId>, halfway: bool) {
        assert!(voters.contains(&self.leader), "the leader removed itself");
        for id in voters {
            let member = self.replicas[id];
            assert!(member.votes[1] || self.works(&member), "a replica that lacks entries was given a vote");
        }
        for (id, member) in &mut self.replicas {
            member.votes[1] = voters.contains(id);
        }
        self.joint = true;
        if !halfway {
            self.finish_joint();
        }
    }

    fn finish_joint(&mut self) {
        self.joint = false;
        self.replicas.retain(|_, member| member.votes != [true, false]);
        for member in self.replicas.values_mut() {
            member.votes[0] = member.votes[1];
        }
    }

    fn catch_up(&mut self) {
        let reached: Vec<_> =
            self.replicas.iter().filter(|(_, member)| self.reaches(member)).map(|(&id, _)| id).collect();
        for id in reached {
            self.replicas.get_mut(&id).unwrap().caught_up = true;
        }
    }

    fn is_caught_up(&self) -> bool {
        self.replicas.values().all(|member| member.caught_up || !self.reaches(member))
    }

    /// Elects another leader if the current one can no longer lead.
    fn elect(&mut self) {
        let leaders = self.leaders();
        if !leaders.contains(&self.leader) {
            self.leader = leaders[0];
        }
    }

    /// Applies the fault. Returns `false` if the group has lost its majority as a result. The test skips such runs.
    fn inject(&mut self, fault: Fault, node: usize) -> bool {
        match fault {
            Fault::Unreachable | Fault::BriefOutage => self.up[node] = false,
            Fault::LosesDirectory => self.node_ids[node] += 1_000,
            Fault::LosesReplicas => {
                self.replicas.values_mut().filter(|member| member.node == node).for_each(|member| member.lost = true);
            }
            Fault::LeaderFailsHalfway => {}
        }
        self.has_quorum()
    }
}

/// Takes steps until none is left. Returns `None` if the fault cost the group its majority.
fn run(
    mut model: Model,
    desired: &[usize],
    fault: Option<(Fault, u64, usize)>,
    checked: &mut Checked,
) -> Option<Model> {
    let mut back_at = None;
    let mut halfway = false;
    for taken in 0..MAX_STEPS {
        if let Some((fault, after, node)) = fault
            && after == taken as u64
        {
            if !model.inject(fault, node) {
                return None;
            }
            halfway = fault == Fault::LeaderFailsHalfway;
            back_at = (fault == Fault::BriefOutage).then_some(taken + 2);
            model.elect();
        }
        if back_at == Some(taken) {
            model.up = [true; NODES];
        }
        let step = next_step(&model.places(desired), &model.observe());
        let is_idle = matches!(step, Step::Nothing | Step::Wait) && model.is_caught_up();
        if is_idle && model.up == [true; NODES] && fault.is_none_or(|(_, after, _)| (taken as u64) > after) {
            return Some(model);
        }
        if is_idle && fault.is_some_and(|(_, after, _)| (taken as u64) > after) {
            model.up = [true; NODES];
            continue;
        }
        let before = model.clone();
        let is_change = matches!(step, Step::Promote { .. } | Step::ChangeVoters { .. });
        model.step(&step, halfway && is_change);
        checked.steps += 1;
        assert!(model.has_quorum(), "{step:?} of {before:?} broke the quorum, desired {desired:?}");
        if halfway && is_change {
            // Replace the leader that has just failed with any other replica that can lead.
            let others: Vec<_> = model.leaders().into_iter().filter(|&id| id != model.leader).collect();
            model.leader = others.first().copied().unwrap_or(model.leader);
            halfway = false;
        }
    }
    panic!("no end: {model:?}, desired {desired:?}, {fault:?}");
}

fn check_end(start: &Model, end: &Model, desired: &[usize], fault: Option<(Fault, u64, usize)>) {
    let context = || format!("{start:?} -> {end:?}, desired {desired:?}, {fault:?}");
    let stand: BTreeSet<_> = end.replicas.values().map(|member| (member.node, member.node_id)).collect();
    let wanted: BTreeSet<_> = desired.iter().map(|&node| (node, end.node_ids[node])).collect();
    assert_eq!(stand, wanted, "{}", context());
    assert_eq!(end.replicas.len(), desired.len(), "{}", context());
    assert!(end.replicas.values().all(|member| member.votes == [true; 2]), "{}", context());
    assert_eq!(end.replicas[&end.leader].node, desired[0], "{}", context());
}

#[test]
#[ignore = "long"]
fn from_every_layout_and_through_every_fault_the_steps_end_where_desired() {
    let mut checked = Checked::default();
    let mut random = Random(7);
    let desires = desired_lists();
    for code in 0..STARTS.len().pow(NODES as u32) {
        let starts: Vec<_> =
            (0..NODES).map(|node| STARTS[code / STARTS.len().pow(node as u32) % STARTS.len()]).collect();
        let model = Model::new(&starts);
        if !model.has_quorum() {
            continue;
        }
        // To keep the test short, combine each layout with only every tenth list of desired nodes. The offset varies
        // with the layout, so that all lists are tested.
        for desired in desires.iter().skip(code % 10).step_by(10) {
            let leaders = model.leaders();
            let start = Model { leader: leaders[random.below(leaders.len())], ..model.clone() };
            let mut faults = vec![None];
            for _ in 0..FAULTS_EACH {
                let fault = FAULTS[random.below(FAULTS.len())];
                faults.push(Some((fault, random.number() % LATEST, random.below(NODES))));
            }
            for fault in faults {
                checked.runs += 1;
                checked.joint_starts += u64::from(start.joint);
                checked.two_on_a_node +=
                    u64::from(starts.iter().any(|s| matches!(s, Start::LostAndLearner | Start::VoterAndLearner)));
                if let Some((fault, _, node)) = fault {
                    *checked.faults.entry(format!("{fault:?}")).or_default() += 1;
                    checked.leader_places_away += u64::from(fault == Fault::Unreachable && node == desired[0]);
                }
                if let Some(end) = run(start.clone(), desired, fault, &mut checked) {
                    check_end(&start, &end, desired, fault);
                    checked.ended += 1;
                }
            }
        }
    }
    println!("{checked:?}");
    assert!(checked.runs > 30_000 && checked.ended * 3 > checked.runs, "{checked:?}");
    assert!(checked.joint_starts > 3_000 && checked.two_on_a_node > 3_000, "{checked:?}");
    assert!(checked.leader_places_away > 500, "{checked:?}");
    assert!(FAULTS.iter().all(|fault| checked.faults[&format!("{fault:?}")] > 2_000), "{checked:?}");
}
