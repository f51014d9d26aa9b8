//! Decides the next change of a group's members. This is a pure function that returns one step. Its inputs are the
//! observed members and the assigned nodes. The *assigned* nodes, also called *desired* nodes, are those that should
//! hold the group's replicas. A voter is *surplus* if its data is lost, or if its node is not assigned to the group.
//!
//! ```text
//! unfinished change of voters ---------------> FinishJoint
//! leader on a node that is not assigned -----> TransferLeader    early, because it makes learners catch up again
//! learner on a node that is not assigned ----> RemoveLearner
//! learner caught up, a surplus voter --------> ChangeVoters      adds the learner and removes the voter in one change
//! learner caught up, no surplus voter -------> Promote
//! assigned node without a replica -----------> AddLearner        the node must be reachable
//! a surplus voter ---------------------------> ChangeVoters
//! leader is not the preferred one -----------> TransferLeader
//! ```
//!
//! The voters are changed only if a majority of the new voters is reachable and caught up. Running a step twice does no
//! harm, because a step has no effect if the membership has changed since the step was decided.

use std::collections::{BTreeMap, BTreeSet};

use rafted_value::ReplicaId;

/// A node to which a replica is assigned.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Place {
    /// The name of the node.
    pub(crate) node: String,
    /// The id of the node's data directory. The group may list a replica on this node under a different `node_id`. Such
    /// a replica was stored in a former data directory, and is lost.
    pub(crate) node_id: u64,
    /// Whether a replica can be created on the node. For that, the node must answer, and its program must have
    /// registered the type of the group's value.
    pub(crate) reachable: bool,
}

/// A replica in the group's membership.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Replica {
    pub(crate) node: String,
    pub(crate) node_id: u64,
    pub(crate) voter: bool,
    /// Whether the replica is available: its node answers, still uses the data directory `node_id`, and still has the
    /// replica.
    pub(crate) reachable: bool,
    /// Whether the replica's node reports that it does not have the replica, or that the replica is damaged. Such a
    /// replica must be replaced.
    pub(crate) lost: bool,
    /// Whether its log is close to the leader's.
    pub(crate) caught_up: bool,
}

/// A group as its leader sees it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Observed {
    pub(crate) leader: ReplicaId,
    /// Whether the group is in joint consensus, that is, in the middle of a change of voters.
    pub(crate) joint: bool,
    pub(crate) replicas: BTreeMap<ReplicaId, Replica>,
}

impl Observed {
    /// Marks these replicas as lost.
    pub(crate) fn lose(&mut self, lost: &BTreeSet<ReplicaId>) {
        for (_, replica) in self.replicas.iter_mut().filter(|(id, _)| lost.contains(id)) {
            (replica.reachable, replica.lost) = (false, true);
        }
    }

    /// Whether a majority of the voters is reachable and caught up.
    pub(crate) fn has_majority(&self) -> bool {
        has_majority(&voters_of(self), self)
    }
}

/// The next step of a group's leader.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Step {
    /// The members are as desired, or no step is possible now.
    Nothing,
    /// A learner is catching up; check again soon.
    Wait,
    /// Leave joint consensus, which completes a change of voters.
    FinishJoint,
    /// Create a replica on `node`, and add it as a learner.
    AddLearner { node: String, node_id: u64 },
    /// Make a learner a voter.
    Promote { replica: ReplicaId },
    /// Make these replicas the voters. Other voters leave the group.
    ChangeVoters { voters: BTreeSet<ReplicaId> },
    /// Remove a learner.
    RemoveLearner { replica: ReplicaId },
    /// Transfer the leadership to this voter.
    TransferLeader { to: ReplicaId },
}

/// Decides the next step towards the nodes in `desired`. The first of these nodes is the preferred leader.
pub(crate) fn next_step(desired: &[Place], observed: &Observed) -> Step {
    if observed.joint {
        return Step::FinishJoint;
    }
    if desired.is_empty() {
        return Step::Nothing;
    }
    let wanted = wanted_replicas(desired, observed);
    if let Some(to) = first_leader(desired, observed).filter(|_| !wanted.contains(&observed.leader)) {
        return Step::TransferLeader { to };
    }
    if let Some(replica) = unwanted_learner(&wanted, observed) {
        return Step::RemoveLearner { replica };
    }
    if let Some(step) = advance_learner(&wanted, observed) {
        return step;
    }
    if let Some(place) = missing_place(desired, observed) {
        return Step::AddLearner { node: place.node.clone(), node_id: place.node_id };
    }
    if is_catching_up(&wanted, observed) {
        return Step::Wait;
    }
    if let Some(step) = drop_voter(desired, &wanted, observed) {
        return step;
    }
    prefer_leader(desired, observed)
}

/// Like [`next_step`], for a leader that cannot answer until it has applied its log. Any other voter on a desired node
/// is a better leader.
pub(crate) fn next_step_with_backlog(desired: &[Place], observed: &Observed) -> Step {
    let others = desired.iter().filter(|place| replica_at(place, observed) != Some(observed.leader));
    match first_leader(&Vec::from_iter(others.cloned()), observed) {
        Some(to) if !observed.joint => Step::TransferLeader { to },
        _ => next_step(desired, observed),
    }
}

/// Returns the replicas to keep: at most one on each desired node. If a node has both a voter and a learner, the voter
/// is kept.
fn wanted_replicas(desired: &[Place], observed: &Observed) -> BTreeSet<ReplicaId> {
    desired.iter().filter_map(|place| replica_at(place, observed)).collect()
}

fn replica_at(place: &Place, observed: &Observed) -> Option<ReplicaId> {
    let is_here = |r: &Replica| r.node == place.node && r.node_id == place.node_id && !r.lost;
    let mut here = observed.replicas.iter().filter(|(_, r)| is_here(r));
    let first = here.clone().find(|(_, r)| r.voter).or_else(|| here.next());
    first.map(|(&id, _)| id)
}

fn unwanted_learner(wanted: &BTreeSet<ReplicaId>, observed: &Observed) -> Option<ReplicaId> {
    let mut learners = observed.replicas.iter().filter(|(_, r)| !r.voter);
    learners.find(|(id, _)| !wanted.contains(id)).map(|(&id, _)| id)
}

/// Returns the step that promotes a caught-up learner to a voter. All learners catch up concurrently, so that a stuck
/// learner does not delay the others.
fn advance_learner(wanted: &BTreeSet<ReplicaId>, observed: &Observed) -> Option<Step> {
    let learners = observed.replicas.iter().filter(|(id, r)| !r.voter && wanted.contains(id));
    for (&learner, _) in learners.filter(|(_, r)| works(r)) {
        let mut voters = voters_of(observed);
        voters.insert(learner);
        if let Some(leaving) = leaving_voter(wanted, observed) {
            let mut exchanged = voters.clone();
            exchanged.remove(&leaving);
            if has_majority(&exchanged, observed) {
                return Some(Step::ChangeVoters { voters: exchanged });
            }
        }
        if has_majority(&voters, observed) {
            return Some(Step::Promote { replica: learner });
        }
    }
    None
}

/// Whether a learner may soon be promoted. If so, the removal of a voter is postponed, because a single change can then
/// both promote the learner and remove the voter.
fn is_catching_up(wanted: &BTreeSet<ReplicaId>, observed: &Observed) -> bool {
    observed.replicas.iter().any(|(id, r)| !r.voter && r.reachable && wanted.contains(id))
}

/// Returns the surplus voter to remove first. Lost or unreachable voters are removed before healthy ones. Never returns
/// the leader.
fn leaving_voter(wanted: &BTreeSet<ReplicaId>, observed: &Observed) -> Option<ReplicaId> {
    let voters = observed.replicas.iter().filter(|(id, r)| r.voter && !wanted.contains(id));
    voters.filter(|&(&id, _)| id != observed.leader).min_by_key(|(_, r)| (r.reachable, r.caught_up)).map(|(&id, _)| id)
}

fn missing_place<'a>(desired: &'a [Place], observed: &Observed) -> Option<&'a Place> {
    desired.iter().find(|place| place.reachable && replica_at(place, observed).is_none())
}

/// Returns the step that removes a surplus voter.
fn drop_voter(desired: &[Place], wanted: &BTreeSet<ReplicaId>, observed: &Observed) -> Option<Step> {
    let mut voters = voters_of(observed);
    // If the surplus voter is reachable, keep it until every desired node has a voter. The group then keeps its number
    // of replicas.
    let successors_vote =
        desired.iter().all(|place| replica_at(place, observed).is_some_and(|id| observed.replicas[&id].voter));
    let leaving = leaving_voter(wanted, observed).filter(|id| successors_vote || !observed.replicas[id].reachable);
    voters.remove(&leaving?);
    has_majority(&voters, observed).then_some(Step::ChangeVoters { voters })
}

fn prefer_leader(desired: &[Place], observed: &Observed) -> Step {
    match first_leader(desired, observed) {
        Some(to) if to != observed.leader => Step::TransferLeader { to },
        _ => Step::Nothing,
    }
}

/// Returns the first voter that is reachable and caught up, and so could lead immediately. The voters are checked in
/// the order of the desired nodes.
fn first_leader(desired: &[Place], observed: &Observed) -> Option<ReplicaId> {
    let mut replicas = desired.iter().filter(|place| place.reachable).filter_map(|place| replica_at(place, observed));
    replicas.find(|id| observed.replicas[id].voter && works(&observed.replicas[id]))
}

fn voters_of(observed: &Observed) -> BTreeSet<ReplicaId> {
    observed.replicas.iter().filter(|(_, r)| r.voter).map(|(&id, _)| id).collect()
}

fn has_majority(voters: &BTreeSet<ReplicaId>, observed: &Observed) -> bool {
    let working = voters.iter().filter(|id| works(&observed.replicas[id]));
    working.count() * 2 > voters.len()
}

fn works(replica: &Replica) -> bool {
    replica.reachable && replica.caught_up
}

#[cfg(test)]
mod fault_tests;
#[cfg(test)]
mod tests {
    use super::*;

    /// The initial state of the replica on one node.
    #[derive(Debug, Clone, Copy, PartialEq)]
    enum Start {
        None,
        Voter,
        Learner,
        /// A voter that was stored in a former data directory of the node. That directory is lost.
        Lost,
        /// A voter that is missing from its node, although the node has kept its data directory.
        Missing,
    }

    const STARTS: [Start; 5] = [Start::None, Start::Voter, Start::Learner, Start::Lost, Start::Missing];
    pub(super) const NODES: usize = 4;

    fn id(number: u64) -> ReplicaId {
        ReplicaId::new(number).unwrap()
    }

    fn name(node: usize) -> String {
        format!("n{node}")
    }

    fn place(node: usize, reachable: bool) -> Place {
        Place { node: name(node), node_id: 100 + node as u64, reachable }
    }

    fn replica(node: usize, start: Start, reachable: bool) -> Replica {
        let lost = matches!(start, Start::Lost | Start::Missing);
        Replica {
            node: name(node),
            node_id: if start == Start::Lost { 900 + node as u64 } else { 100 + node as u64 },
            voter: start != Start::Learner,
            reachable: reachable && !lost,
            lost: start == Start::Missing,
            caught_up: reachable && start == Start::Voter,
        }
    }

    fn layout(starts: &[Start], up: &[bool]) -> BTreeMap<ReplicaId, Replica> {
        let replicas = starts.iter().enumerate().filter(|(_, start)| **start != Start::None);
        replicas.map(|(node, &start)| (id(1 + node as u64), replica(node, start, up[node]))).collect()
    }

    fn quorum(observed: &Observed) -> bool {
        has_majority(&voters_of(observed), observed)
    }

    /// Applies a step, and lets all reachable replicas catch up.
    fn run(observed: &mut Observed, step: Step, next_id: &mut u64) {
        let replicas = &mut observed.replicas;
        match step {
            Step::Nothing | Step::Wait => {}
            Step::FinishJoint => observed.joint = false,
            Step::AddLearner { node, node_id } => {
                *next_id += 1;
                let replica = Replica { node, node_id, voter: false, reachable: true, lost: false, caught_up: false };
                replicas.insert(id(*next_id), replica);
            }
            Step::Promote { replica } => {
                let replica = replicas.get_mut(&replica).unwrap();
                assert!(replica.caught_up && !replica.voter);
                replica.voter = true;
            }
            Step::ChangeVoters { voters } => {
                assert!(voters.contains(&observed.leader), "the leader removed itself");
                replicas.retain(|id, r| !r.voter || voters.contains(id));
                for voter in voters {
                    replicas.get_mut(&voter).unwrap().voter = true;
                }
            }
            Step::RemoveLearner { replica } => {
                assert!(!replicas.remove(&replica).unwrap().voter);
            }
            Step::TransferLeader { to } => {
                assert!(works(&replicas[&to]) && replicas[&to].voter);
                assert_ne!(to, observed.leader);
                observed.leader = to;
            }
        }
        for replica in replicas.values_mut() {
            replica.caught_up |= replica.reachable;
        }
    }

    fn check(mut observed: Observed, desired: &[Place]) {
        let start = observed.clone();
        let mut next_id = 100;
        for _ in 0..20 {
            let step = next_step(desired, &observed);
            let waits = matches!(step, Step::Nothing | Step::Wait)
                && observed.replicas.values().all(|r| r.caught_up || !r.reachable);
            if waits {
                return check_end(&start, &observed, desired);
            }
            let before = observed.clone();
            run(&mut observed, step.clone(), &mut next_id);
            assert!(quorum(&observed), "{step:?} of {before:?} broke the quorum, desired {desired:?}");
        }
        panic!("no end: {start:?} -> {observed:?}, desired {desired:?}");
    }

    fn check_end(start: &Observed, end: &Observed, desired: &[Place]) {
        let context = || format!("{start:?} -> {end:?}, desired {desired:?}");
        if !desired.iter().all(|place| place.reachable) {
            return;
        }
        let voters: BTreeSet<_> = end.replicas.values().map(|r| (r.node.clone(), r.node_id)).collect();
        let places: BTreeSet<_> = desired.iter().map(|p| (p.node.clone(), p.node_id)).collect();
        assert_eq!(voters, places, "{}", context());
        assert!(end.replicas.values().all(|r| r.voter && !r.lost), "{}", context());
        assert_eq!(end.replicas[&end.leader].node, desired[0].node, "{}", context());
    }

    pub(super) fn desired_lists() -> Vec<Vec<usize>> {
        let mut lists = Vec::new();
        for a in 0..NODES {
            lists.push(vec![a]);
            for b in (0..NODES).filter(|&b| b != a) {
                lists.push(vec![a, b]);
                lists.extend((0..NODES).filter(|&c| c != a && c != b).map(|c| vec![a, b, c]));
            }
        }
        lists
    }

    #[test]
    #[ignore = "long"]
    fn from_every_small_layout_the_steps_end_where_desired_and_keep_the_quorum() {
        let mut checked = 0;
        for code in 0..STARTS.len().pow(NODES as u32) {
            let starts: Vec<_> =
                (0..NODES).map(|node| STARTS[code / STARTS.len().pow(node as u32) % STARTS.len()]).collect();
            for mask in 0..1_u32 << NODES {
                let up: Vec<_> = (0..NODES).map(|node| mask & (1 << node) != 0).collect();
                let replicas = layout(&starts, &up);
                let leaders: Vec<_> = replicas.iter().filter(|(_, r)| r.voter && works(r)).map(|(&id, _)| id).collect();
                for leader in leaders {
                    let observed = Observed { leader, joint: false, replicas: replicas.clone() };
                    if !quorum(&observed) {
                        continue;
                    }
                    for list in desired_lists() {
                        let desired: Vec<_> = list.iter().map(|&node| place(node, up[node])).collect();
                        check(observed.clone(), &desired);
                        checked += 1;
                    }
                }
            }
        }
        assert!(checked > 10_000, "{checked}");
    }

    fn three_voters() -> Observed {
        let replicas = layout(&[Start::Voter, Start::Voter, Start::Voter], &[true; 3]);
        Observed { leader: id(1), joint: false, replicas }
    }

    fn step_of(desired: &[usize], change: impl FnOnce(&mut Observed)) -> Step {
        let mut observed = three_voters();
        change(&mut observed);
        let desired: Vec<_> = desired.iter().map(|&node| place(node, true)).collect();
        next_step(&desired, &observed)
    }

    #[test]
    fn each_situation_has_its_step() {
        assert_eq!(step_of(&[0, 1, 2], |_| {}), Step::Nothing);
        assert_eq!(step_of(&[0, 1, 3], |o| o.joint = true), Step::FinishJoint);
        assert_eq!(step_of(&[1, 0, 2], |_| {}), Step::TransferLeader { to: id(2) });
        let add = Step::AddLearner { node: "n3".into(), node_id: 103 };
        assert_eq!(step_of(&[0, 1, 3], |_| {}), add);
        let learner = |caught_up| {
            move |o: &mut Observed| {
                let replica = Replica { caught_up, ..replica(3, Start::Learner, true) };
                o.replicas.insert(id(4), replica);
            }
        };
        assert_eq!(step_of(&[0, 1, 3], learner(false)), Step::Wait, "the learner must catch up first");
        let exchange = Step::ChangeVoters { voters: [1, 2, 4].map(id).into() };
        assert_eq!(step_of(&[0, 1, 3], learner(true)), exchange);
        assert_eq!(step_of(&[0, 1, 2, 3], learner(true)), Step::Promote { replica: id(4) });
        assert_eq!(step_of(&[0, 1, 2], learner(true)), Step::RemoveLearner { replica: id(4) });
        let fewer = Step::ChangeVoters { voters: [1, 2].map(id).into() };
        assert_eq!(step_of(&[0, 1], |_| {}), fewer);
    }

    #[test]
    fn a_learner_that_is_stuck_holds_up_neither_the_leader_nor_other_learners() {
        let stuck = |o: &mut Observed| {
            o.replicas.insert(id(4), Replica { caught_up: false, ..replica(3, Start::Learner, true) });
        };
        let leads_on_no_place = step_of(&[1, 2, 3], stuck);
        assert_eq!(leads_on_no_place, Step::TransferLeader { to: id(2) });
        let other = Step::AddLearner { node: "n4".into(), node_id: 104 };
        assert_eq!(step_of(&[0, 1, 3, 4], stuck), other);
        let caught_up = |o: &mut Observed| {
            stuck(o);
            o.replicas.insert(id(5), Replica { caught_up: true, ..replica(4, Start::Learner, true) });
        };
        let exchange = Step::ChangeVoters { voters: [1, 3, 5].map(id).into() };
        assert_eq!(step_of(&[0, 3, 4], caught_up), exchange, "the learner that has caught up becomes a voter");
    }

    #[test]
    fn a_lost_voter_is_replaced_on_the_same_node() {
        let lose = |o: &mut Observed| o.lose(&BTreeSet::from([id(3)]));
        let add = Step::AddLearner { node: "n2".into(), node_id: 102 };
        assert_eq!(step_of(&[0, 1, 2], lose), add);
        let learner = |o: &mut Observed| {
            lose(o);
            o.replicas.insert(id(4), Replica { caught_up: true, ..replica(2, Start::Learner, true) });
        };
        assert_eq!(step_of(&[0, 1, 2], learner), Step::ChangeVoters { voters: [1, 2, 4].map(id).into() });
    }

    #[test]
    fn no_learner_is_added_on_an_unreachable_node() {
        let desired = [place(0, true), place(1, true), place(3, false)];
        assert_eq!(next_step(&desired, &three_voters()), Step::Nothing);
    }

    #[test]
    fn a_surplus_voter_stays_if_the_majority_needs_it() {
        let mut observed = three_voters();
        observed.replicas.get_mut(&id(2)).unwrap().reachable = false;
        let desired = [place(0, true), place(1, false)];
        assert_eq!(next_step(&desired, &observed), Step::Nothing);
    }
}
