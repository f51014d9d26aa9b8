//! Tests of the cluster group's state machine: what each command changes, when it is refused, and how the nodes' local
//! copies of the state stay up to date.

mod fifth_forms;

use super::*;
use crate::cluster::replica_report::{LogEnd, MemberRecord, Survivor};
use rafted_value::{Context, LogTime, Value};
use testkit::Random;

/// A cluster state, and the log index of the last command that was applied to it.
#[derive(Default)]
struct Run {
    cluster: Cluster,
    index: u64,
}

impl Run {
    fn with_nodes(count: usize) -> Self {
        let mut run = Self::default();
        for node in 1..=count {
            run.done(register(&format!("n{node}"), 100 + node as u64, 1));
        }
        run
    }

    fn reply(&mut self, command: Command) -> Reply {
        self.index += 1;
        let now = LogTime::from_millis(self.index * 1_000);
        self.cluster.command_in(&Context::new(now, self.index, None), command)
    }

    fn done(&mut self, command: Command) {
        let what = format!("{command:?}");
        assert!(matches!(self.reply(command), Reply::Done { .. }), "{what}");
    }

    fn refused(&mut self, command: Command) -> Refusal {
        let before = self.cluster.clone();
        match self.reply(command) {
            Reply::Refused(refusal) => {
                assert_eq!(self.cluster, before, "{refusal:?} changed something");
                refusal
            }
            done => panic!("{done:?}"),
        }
    }

    fn incarnation(&self, group: &str) -> u64 {
        self.cluster.group(group).unwrap().incarnation
    }

    fn founders(&self, group: &str) -> Vec<(String, u64, u64)> {
        let GroupPhase::Forming { founders } = &self.cluster.group(group).unwrap().phase else { panic!() };
        let replica = |name: &String| (name.clone(), self.cluster.node(name).unwrap().node_id, 7);
        founders.iter().map(replica).collect()
    }
}

/// Returns a cluster with the nodes `n1`, `n2`, and so on. Each item of `nodes` says whether the node is reachable, and
/// lists the group types that the node knows, separated by spaces.
pub(crate) fn cluster_of(nodes: &[(bool, &str)]) -> Cluster {
    let mut cluster = Cluster::default();
    for (node_id, (answers, types)) in (1..).zip(nodes) {
        let node = format!("n{node_id}");
        let registration = Registration {
            node: node.clone(),
            node_id,
            starts: vec![(1, 1)],
            start: 1,
            zone: String::new(),
            address: String::new(),
            attributes: BTreeMap::new(),
            types: types.split_whitespace().map(str::to_owned).collect(),
            replace: false,
        };
        cluster.command(Command::Register(registration));
        cluster.command(Command::SetReachable { node, node_id, reachable: *answers });
    }
    cluster
}

fn register(node: &str, node_id: u64, boot: u64) -> Command {
    Command::Register(Registration {
        node: node.into(),
        node_id,
        starts: (1..=boot).map(|boot| (boot, boot * 100)).collect(),
        start: boot * 10,
        zone: format!("z{}", node_id % 2),
        address: "127.0.0.1:1".into(),
        attributes: BTreeMap::new(),
        types: ["int".to_owned()].into(),
        replace: false,
    })
}

fn replacing(node: &str, node_id: u64) -> Command {
    let Command::Register(registration) = register(node, node_id, 1) else { unreachable!() };
    Command::Register(Registration { replace: true, ..registration })
}

fn reachable(node: &str, node_id: u64, reachable: bool) -> Command {
    Command::SetReachable { node: node.into(), node_id, reachable }
}

fn purge(node: &str, node_id: u64) -> Command {
    Command::Purge { node: node.into(), node_id }
}

fn add(group: &str, replicas: u32) -> Command {
    Command::AddGroup { group: group.into(), type_name: "int".into(), replicas, value: None }
}

fn remove(group: &str) -> Command {
    Command::RemoveGroup { group: group.into() }
}

fn cleaned_up(node: &str, group: &str, incarnation: u64) -> Command {
    Command::CleanedUp { node: node.into(), groups: vec![(group.into(), incarnation)] }
}

#[test]
fn a_directory_without_a_record_of_its_registered_start_is_refused() {
    let with = |starts: &[(u64, u64)]| {
        let Command::Register(given) = register("n1", 101, 1) else { unreachable!() };
        Command::Register(Registration { starts: starts.to_vec(), ..given })
    };
    let mut run = Run::with_nodes(1);
    run.done(with(&[(1, 100)]));
    run.done(with(&[(1, 100), (2, 200), (3, 300)]));
    run.done(with(&[(1, 100), (2, 200), (3, 300)]));
    assert_eq!(run.cluster.node("n1").unwrap().boot, 3);
    let refused = |given, registered| Refusal::RolledBack { given, registered };
    assert_eq!(run.refused(with(&[(1, 100)])), refused(1, 3), "an older copy of the directory is refused");
    assert_eq!(run.refused(with(&[(1, 100), (2, 201), (3, 301)])), refused(3, 3), "a copy that was started twice");
    assert_eq!(run.refused(with(&[(1, 100), (2, 201), (3, 301), (4, 401)])), refused(4, 3), "a copy started 3 times");
    let crashed = [(1, 100), (2, 200), (3, 300), (4, 400), (5, 500), (6, 600), (7, 700)];
    run.done(with(&crashed));
    assert_eq!(run.refused(with(&crashed[..6])), refused(6, 7), "a copy from before the latest start is refused");
    let long: Vec<_> = (3..2_000).map(|boot| (boot, boot * 100)).collect();
    run.done(with(&long));
}

#[test]
fn all_directories_of_a_removed_node_are_refused() {
    let mut run = Run::with_nodes(2);
    run.done(reachable("n1", 101, false));
    run.done(replacing("n1", 999));
    run.done(reachable("n1", 999, false));
    run.done(Command::RemoveNode { node: "n1".into() });
    for node_id in [101, 999] {
        assert_eq!(run.refused(register("n1", node_id, 2)), Refusal::Removed);
        assert_eq!(run.refused(replacing("n1", node_id)), Refusal::Removed);
    }
    run.done(register("n1", 1_000, 1));
    run.done(register("n2", 102, 2));
}

#[test]
#[ignore = "long"]
fn the_list_of_removed_directories_is_bounded() {
    let mut run = Run::default();
    for node_id in 1..=MAX_REMOVED_NODE_IDS as u64 + 1 {
        run.done(register("n1", node_id, 1));
        run.done(reachable("n1", node_id, false));
        run.done(Command::RemoveNode { node: "n1".into() });
    }
    assert_eq!(run.refused(register("n1", 2, 1)), Refusal::Removed);
    run.done(register("n1", 1, 1));
}

#[test]
fn a_second_directory_takes_over_a_name_only_from_a_dead_node() {
    let mut run = Run::with_nodes(2);
    assert!(matches!(run.refused(register("n1", 999, 1)), Refusal::NameInUse { node_id: 101, .. }));
    assert!(matches!(run.refused(replacing("n1", 999)), Refusal::NameInUse { .. }));
    run.done(reachable("n1", 101, false));
    assert!(matches!(run.refused(register("n1", 999, 1)), Refusal::WaitsForPurge { node_id: 101, since: 5_000 }));
    run.done(purge("n1", 101));
    run.done(register("n1", 999, 1));
    assert_eq!(run.cluster.node("n1").unwrap().phase, NodePhase::Active);
    run.done(reachable("n1", 999, false));
    assert_eq!(run.refused(register("n1", 101, 2)), Refusal::Fenced, "even if the name's new owner is unreachable");
    run.done(replacing("n1", 998));
    assert_eq!(run.refused(purge("n1", 999)), Refusal::Outdated);
}

#[test]
fn a_node_that_returns_in_time_keeps_its_place_and_one_that_was_purged_is_active_again() {
    let mut run = Run::with_nodes(3);
    run.done(reachable("n2", 102, false));
    assert_eq!(run.cluster.node("n2").unwrap().unreachable_since, Some(4_000));
    assert_eq!(run.cluster.places("g", 9).len(), 3, "nothing moves until the node is declared dead");
    run.done(reachable("n2", 102, false));
    assert_eq!(run.cluster.node("n2").unwrap().unreachable_since, Some(4_000), "the time of the first report counts");
    run.done(reachable("n2", 102, true));
    assert_eq!(run.refused(purge("n2", 102)), Refusal::NodeInUse);
    run.done(reachable("n2", 102, false));
    run.done(purge("n2", 102));
    assert_eq!(run.cluster.places("g", 9).len(), 2);
    run.done(register("n2", 102, 2));
    assert_eq!(run.cluster.places("g", 9).len(), 3);
}

#[test]
fn a_working_node_is_drained_before_it_is_removed() {
    let mut run = Run::with_nodes(3);
    let remove_node = |node: &str| Command::RemoveNode { node: node.into() };
    assert_eq!(run.refused(remove_node("n1")), Refusal::NodeInUse);
    assert_eq!(run.refused(remove_node("n9")), Refusal::NodeNotFound);
    let (drain, activate) = (Command::Drain { node: "n1".into() }, Command::Activate { node: "n1".into() });
    assert_eq!(run.refused(activate.clone()), Refusal::AlreadyActive);
    run.done(drain.clone());
    assert_eq!(run.refused(drain.clone()), Refusal::AlreadyDraining);
    assert_eq!(run.cluster.places("g", 9).len(), 2);
    run.done(activate.clone());
    assert_eq!(run.refused(activate), Refusal::AlreadyActive);
    assert_eq!(run.cluster.places("g", 9).len(), 3);
    run.done(drain);
    run.done(register("n1", 101, 2));
    assert_eq!(run.cluster.node("n1").unwrap().phase, NodePhase::Draining, "a restart does not cancel the drain");
    let report =
        |replicas, leaderships| Command::ReportDrain { node: "n1".into(), node_id: 101, replicas, leaderships };
    assert_eq!(run.refused(remove_node("n1")), Refusal::StillDraining { replicas: None }, "n1 has not reported yet");
    for (replicas, leaderships) in [(2, 1), (1, 0)] {
        run.done(report(replicas, leaderships));
        assert_eq!(run.refused(remove_node("n1")), Refusal::StillDraining { replicas: Some(replicas) });
    }
    run.done(report(0, 0));
    run.done(remove_node("n1"));
    assert!(run.cluster.node("n1").is_none());
}

#[test]
fn a_draining_node_that_is_unreachable_is_removed_whatever_it_holds() {
    let mut run = Run::with_nodes(2);
    run.done(Command::Drain { node: "n1".into() });
    run.done(Command::ReportDrain { node: "n1".into(), node_id: 101, replicas: 5, leaderships: 1 });
    run.done(reachable("n1", 101, false));
    run.done(Command::RemoveNode { node: "n1".into() });
    assert!(run.cluster.node("n1").is_none());
}

#[test]
fn drain_progress_is_recorded_and_the_last_reachable_node_is_not_drained() {
    let mut run = Run::with_nodes(3);
    let drain = |node: &str| Command::Drain { node: node.into() };
    let report = |node_id, replicas| Command::ReportDrain { node: "n1".into(), node_id, replicas, leaderships: 1 };
    let progress = |run: &Run| run.cluster.node("n1").unwrap().drain.map(|drain| (drain.replicas, drain.since));
    assert_eq!(run.refused(report(101, 5)), Refusal::Outdated, "n1 is not draining");
    run.done(drain("n1"));
    assert_eq!(progress(&run), None);
    run.done(report(101, 5));
    let since = run.index * 1_000;
    run.done(report(101, 5));
    assert_eq!(progress(&run), Some((5, since)), "a repeated report is not progress");
    assert_eq!(run.refused(report(999, 0)), Refusal::Outdated, "the report is from another data directory");
    run.done(register("n1", 101, 2));
    assert_eq!(progress(&run), Some((5, since)), "a restart is not progress");
    run.done(reachable("n2", 102, false));
    assert_eq!(run.refused(drain("n3")), Refusal::LastNode);
    run.done(purge("n2", 102));
    assert_eq!(run.refused(drain("n2")), Refusal::NodeDead);
    run.done(Command::Activate { node: "n1".into() });
    assert_eq!(progress(&run), None);
    run.done(drain("n3"));
}

#[test]
fn a_group_is_founded_once_by_exactly_its_founders() {
    let mut run = Run::with_nodes(4);
    run.done(add("g", 3));
    assert_eq!(run.refused(add("g", 3)), Refusal::GroupExists);
    assert_eq!(run.refused(add(CLUSTER_GROUP, 3)), Refusal::GroupExists);
    let (first, replicas) = (run.incarnation("g"), run.founders("g"));
    assert_eq!(replicas.len(), 3);
    let found =
        |incarnation, replicas: &[_]| Command::Found { group: "g".into(), incarnation, replicas: replicas.to_vec() };
    assert_eq!(run.refused(found(first, &replicas[1..])), Refusal::Outdated, "one founder is missing");
    run.done(Command::Reform { group: "g".into(), incarnation: first, without: vec![replicas[0].0.clone()] });
    assert_eq!(run.refused(found(first, &replicas)), Refusal::Outdated, "the command is for an earlier incarnation");
    let refuses = replicas[0].0.clone();
    let (second, replicas) = (run.incarnation("g"), run.founders("g"));
    assert!(second > first);
    assert!(replicas.iter().all(|(node, _, _)| *node != refuses), "{refuses} must not be a founder: {replicas:?}");
    run.done(found(second, &replicas));
    assert_eq!(run.refused(found(second, &replicas)), Refusal::Outdated, "the group is founded already");
    let reform = Command::Reform { group: "g".into(), incarnation: second, without: Vec::new() };
    assert_eq!(run.refused(reform), Refusal::Outdated, "a founded group may have data, so it keeps its founders");
    run.done(Command::SetRunning { group: "g".into(), incarnation: second });
    run.done(Command::SetRunning { group: "g".into(), incarnation: second });
}

#[test]
fn an_initial_value_is_left_out_of_copies_and_dropped_once_the_group_runs() {
    let mut run = Run::with_nodes(3);
    let value = EncodedValue::of(&Cluster::default()).unwrap();
    let add_with = |group: &str| {
        let (group, type_name, value) = (group.to_owned(), "int".to_owned(), Some(value.clone()));
        Command::AddGroup { group, type_name, replicas: 3, value }
    };
    let kept = |run: &Run, incarnation| {
        let answer = run.cluster.query(Query::InitialValue { group: "g".into(), incarnation });
        matches!(answer, Answer::InitialValue(Some(initial)) if initial.value == value)
    };
    run.done(add_with("g"));
    let first = run.incarnation("g");
    assert!(kept(&run, first));
    run.done(reform(&run, &["n1"]));
    let second = run.incarnation("g");
    assert!(kept(&run, second) && !kept(&run, first), "the value is returned only for the group's latest incarnation");
    run.done(found(&run));
    assert!(kept(&run, second));
    let mut copy = Cluster::default();
    copy.apply(run.cluster.delta(0).unwrap());
    assert!(copy.initial_values.is_empty() && copy.group("g").unwrap().has_initial_value);
    run.done(Command::SetRunning { group: "g".into(), incarnation: second });
    assert!(!kept(&run, second) && run.cluster.initial_values.is_empty());

    (0..MAX_INITIAL_VALUES).for_each(|n| run.done(add_with(&format!("h{n}"))));
    assert_eq!(run.refused(add_with("i")), Refusal::TooManyInitialValues);
    run.done(add("empty", 3));
    run.done(remove("h0"));
    run.done(add_with("i"));
}

/// Returns a command that registers a node. The node's program lacks the group type `int`.
fn older(node: &str, node_id: u64, boot: u64) -> Command {
    let Command::Register(registration) = register(node, node_id, boot) else { unreachable!() };
    Command::Register(Registration { types: ["other".to_owned()].into(), ..registration })
}

fn found(run: &Run) -> Command {
    Command::Found { group: "g".into(), incarnation: run.incarnation("g"), replicas: run.founders("g") }
}

fn reform(run: &Run, without: &[&str]) -> Command {
    let without = without.iter().map(|&name| name.to_owned()).collect();
    Command::Reform { group: "g".into(), incarnation: run.incarnation("g"), without }
}

#[test]
fn a_group_is_founded_by_no_fewer_than_a_majority_of_the_replicas_that_it_should_have() {
    let table: [(&str, u32, &[u64], usize); 6] = [
        ("all nodes are reachable", 5, &[], 5),
        ("two of five nodes are unreachable", 5, &[1, 2], 3),
        ("as many replicas as nodes", u32::MAX, &[1, 2], 3),
        ("reachable nodes replace unreachable ones", 3, &[1, 2], 3),
        ("one replica", 1, &[1, 2, 3, 4], 1),
        ("two founders for three replicas", 3, &[1, 2, 3], 2),
    ];
    let with_silent = |silent: &[u64]| {
        let mut run = Run::with_nodes(5);
        silent.iter().for_each(|node| run.done(reachable(&format!("n{node}"), 100 + node, false)));
        run
    };
    for (what, replicas, silent, founders) in table {
        let mut run = with_silent(silent);
        run.done(add("g", replicas));
        assert_eq!(run.founders("g").len(), founders, "{what}");
        run.done(found(&run));
    }
    let few = Refusal::TooFewNodes { able: 2, needed: 3 };
    let mut run = with_silent(&[1, 2, 3]);
    run.done(add("g", 5));
    assert_eq!(run.refused(found(&run)), few, "the group was added, and waits for more founders");
    run.done(reform(&run, &[]));
    assert_eq!(run.refused(found(&run)), few);
    run.done(reachable("n1", 101, true));
    run.done(reform(&run, &["n1"]));
    assert_eq!(run.refused(found(&run)), few, "a node that failed to create its replica does not count");
    run.done(reform(&run, &[]));
    run.done(found(&run));
    let mut run = with_silent(&[1, 2, 3]);
    for node in 1..=3 {
        run.done(purge(&format!("n{node}"), 100 + node));
    }
    run.done(add("g", 5));
    run.done(found(&run));
}

#[test]
fn a_new_group_with_too_few_founders_does_not_block_a_drain() {
    let mut run = Run::with_nodes(3);
    run.done(reachable("n2", 102, false));
    run.done(add("g", 3));
    let incarnation = run.incarnation("g");
    let names = |run: &Run| run.founders("g").into_iter().map(|(name, _, _)| name).collect::<BTreeSet<_>>();
    assert_eq!(names(&run), ["n1", "n3"].map(str::to_owned).into(), "only the reachable nodes are founders");
    let leaves = |run: &Run| run.cluster.has_leaving_founder(run.cluster.group("g").unwrap());
    let is_enough = |run: &Run| run.cluster.has_founders("g", run.cluster.group("g").unwrap(), &[]);
    assert!(!leaves(&run) && is_enough(&run));
    run.done(Command::Drain { node: "n1".into() });
    assert!(leaves(&run) && !is_enough(&run));
    run.done(reform(&run, &[]));
    let answer = run.cluster.query(Query::Incarnation { group: "g".into() });
    let Answer::Incarnation { current: Some(current), spared, .. } = answer else { panic!("{answer:?}") };
    assert!(current > incarnation && spared.is_empty(), "the replica on n1 is not needed any more");
    assert_eq!(names(&run), ["n3".to_owned()].into());
    assert!(!leaves(&run), "none of the new founders is leaving");
    run.done(reachable("n3", 103, false));
    run.done(reform(&run, &[]));
    assert!(names(&run).is_empty());
    assert_eq!(run.refused(found(&run)), Refusal::TooFewNodes { able: 0, needed: 2 });
    for node in [2, 3] {
        run.done(reachable(&format!("n{node}"), 100 + node, true));
    }
    assert!(is_enough(&run));
    run.done(reform(&run, &[]));
    run.done(found(&run));
}

#[test]
fn nodes_without_the_type_are_listed_and_are_not_chosen_as_founders() {
    let mut run = Run::with_nodes(1);
    run.done(older("n2", 102, 1));
    run.done(older("n3", 103, 1));
    run.done(add("g", 3));
    let state = |run: &Run| {
        let group = run.cluster.group("g").unwrap();
        let unable: BTreeSet<_> =
            run.cluster.assigned_without_type("g", group).into_iter().map(str::to_owned).collect();
        (Vec::from_iter(unable), run.cluster.has_founders("g", group, &[]))
    };
    assert_eq!(state(&run), (vec!["n2".to_owned(), "n3".to_owned()], false));
    assert!(!run.cluster.all_have_type("int"));
    let before = run.cluster.clone();
    run.done(register("n2", 102, 2));
    assert!(!run.cluster.has_same_nodes(&before), "the nodes have changed, so failed attempts can be retried");
    assert_eq!(state(&run), (vec!["n3".to_owned()], true));
    run.done(reform(&run, &[]));
    let names: BTreeSet<_> = run.founders("g").into_iter().map(|(name, _, _)| name).collect();
    assert_eq!(names, ["n1", "n2"].map(str::to_owned).into());
    run.done(Command::Drain { node: "n3".into() });
    assert_eq!(state(&run), (Vec::new(), true), "a draining node gets no replica");
    assert!(run.cluster.all_have_type("int"));
    run.done(Command::Activate { node: "n3".into() });
    run.done(older("n1", 101, 2));
    run.done(older("n2", 102, 3));
    assert_eq!(run.refused(add("h", 3)), Refusal::NoNodes);
}

#[test]
fn a_group_is_founded_again_when_all_founders_have_lost_their_data() {
    let mut run = Run::with_nodes(6);
    run.done(add("g", 3));
    let replicas = run.founders("g");
    run.done(found(&run));
    let incarnation = run.incarnation("g");
    for (position, (name, node_id, _)) in replicas.iter().enumerate() {
        assert_eq!(run.refused(reform(&run, &[])), Refusal::Outdated, "{position} founders lost; others may have data");
        run.done(reachable(name, *node_id, false));
        match position {
            0 => run.done(replacing(name, 999)),
            _ => {
                run.done(purge(name, *node_id));
                assert_eq!(run.refused(reform(&run, &[])), Refusal::Outdated, "a dead node may return");
                run.done(Command::RemoveNode { node: name.clone() });
            }
        }
    }
    run.done(reform(&run, &[]));
    assert!(run.incarnation("g") > incarnation);
    assert_eq!(run.founders("g").len(), 3);
}

#[test]
fn a_founded_group_is_recovered_by_what_is_left_of_its_founders() {
    let (mut run, recovery) = founded_on_three();
    run.done(Command::Recover { group: "g".into(), recovery: recovery.clone(), absent: Vec::new() });
    assert_eq!(run.cluster.group("g").unwrap().phase, GroupPhase::Recovering);
    let mut run = Run::with_nodes(3);
    run.done(add("g", 3));
    let recovery = Recovery { ended: run.incarnation("g"), ..recovery };
    let recover = Command::Recover { group: "g".into(), recovery, absent: Vec::new() };
    assert_eq!(run.refused(recover), Refusal::Outdated, "the group has no members yet");
}

#[test]
fn new_groups_are_listed_oldest_first() {
    let mut run = Run::with_nodes(3);
    for name in ["z", "b", "a"] {
        run.done(add(name, 3));
    }
    let names: Vec<_> = run.cluster.new_groups().into_iter().map(|(name, _)| name.as_str()).collect();
    assert_eq!(names, ["z", "b", "a"]);
}

#[test]
fn founding_is_refused_if_a_founder_has_lost_its_data() {
    let mut run = Run::with_nodes(3);
    run.done(add("g", 3));
    let (incarnation, replicas) = (run.incarnation("g"), run.founders("g"));
    run.done(reachable("n1", 101, false));
    run.done(replacing("n1", 999));
    assert_eq!(run.refused(Command::Found { group: "g".into(), incarnation, replicas }), Refusal::Outdated);
}

#[test]
fn a_removed_group_keeps_its_name_until_every_node_has_cleaned_up() {
    let mut run = Run::with_nodes(3);
    run.done(add("g", 2));
    let incarnation = run.incarnation("g");
    assert_eq!(run.refused(remove("h")), Refusal::GroupNotFound);
    run.done(remove("g"));
    assert_eq!(run.refused(remove("g")), Refusal::GroupNotFound);
    run.done(cleaned_up("n1", "g", incarnation));
    run.done(cleaned_up("n1", "g", incarnation));
    run.done(cleaned_up("n2", "g", incarnation + 1));
    let pending = vec!["n2".to_owned(), "n3".to_owned()];
    assert_eq!(run.refused(add("g", 2)), Refusal::CleanupOngoing { pending });
    run.done(cleaned_up("n2", "g", incarnation));
    run.done(reachable("n3", 103, false));
    run.done(Command::RemoveNode { node: "n3".into() });
    run.done(add("g", 2));
    assert!(run.incarnation("g") > incarnation);
}

#[test]
fn a_dead_node_is_not_waited_for() {
    let mut run = Run::with_nodes(2);
    run.done(add("g", 2));
    run.done(reachable("n1", 101, false));
    run.done(remove("g"));
    run.done(cleaned_up("n2", "g", 3));
    assert!(matches!(run.refused(add("g", 2)), Refusal::CleanupOngoing { .. }));
    run.done(purge("n1", 101));
    run.done(add("g", 2));
    run.done(remove("g"));
    run.done(cleaned_up("n2", "g", 9));
    run.done(add("g", 2));
}

/// Returns a cluster with a group on n1, n2 and n3. The group is *founded*: its first replicas are recorded, but it has
/// not reported a leader yet. Also returns a recovery in which only the replica on n1 survives.
fn founded_on_three() -> (Run, Recovery) {
    let mut run = Run::with_nodes(3);
    run.done(add("g", 3));
    let (ended, mut replicas) = (run.incarnation("g"), run.founders("g"));
    for (_, node_id, replica) in &mut replicas {
        *replica = *node_id;
    }
    run.done(Command::Found { group: "g".into(), incarnation: ended, replicas });
    let member = MemberRecord { replica: 101, node: "n1".into(), node_id: 101, zone: "z1".into(), decided_at: 0 };
    let last = Some(LogEnd { term: 1, index: 7 });
    (run, Recovery { ended, term: 1 << 21, chosen: 101, last, survivors: vec![Survivor { member, last }] })
}

/// Returns a cluster with a running group on n1, n2 and n3. Also returns a recovery in which only the replica on n1
/// survives.
fn running_on_three() -> (Run, Recovery) {
    let (mut run, recovery) = founded_on_three();
    run.done(Command::SetRunning { group: "g".into(), incarnation: recovery.ended });
    (run, recovery)
}

#[test]
fn a_recovery_is_refused_if_an_absent_node_is_reachable_again() {
    let (mut run, recovery) = running_on_three();
    let absent = vec![("n2".to_owned(), 102), ("n3".to_owned(), 103)];
    let recover = || Command::Recover { group: "g".into(), recovery: recovery.clone(), absent: absent.clone() };
    assert_eq!(run.refused(recover()), Refusal::Answers { node: "n2".into() }, "n2 is not marked as unreachable yet");
    run.done(reachable("n2", 102, false));
    assert_eq!(run.refused(recover()), Refusal::Answers { node: "n3".into() });
    run.done(reachable("n3", 103, false));
    run.done(purge("n3", 103));
    run.done(register("n3", 103, 2));
    assert_eq!(run.refused(recover()), Refusal::Answers { node: "n3".into() }, "n3 was dead, and has returned");
    run.done(reachable("n3", 103, false));
    run.done(replacing("n3", 999));
    run.done(recover());
    assert_eq!(run.cluster.group("g").unwrap().phase, GroupPhase::Recovering, "n3 has another data directory now");
    let before = run.cluster.clone();
    run.done(reachable("n2", 102, true));
    let decided = run.cluster.clone();
    run.done(recover());
    assert_eq!(run.cluster, decided, "repeating the recovery changes nothing");
    assert_eq!(run.incarnation("g"), before.group("g").unwrap().incarnation);
}

#[test]
fn groups_are_founded_on_nodes_that_answer() {
    let mut run = Run::with_nodes(3);
    run.done(reachable("n1", 101, false));
    run.done(add("g", u32::MAX));
    assert_eq!(run.founders("g").len(), 2);
    run.done(reachable("n2", 102, false));
    run.done(reachable("n3", 103, false));
    assert_eq!(run.refused(add("h", 1)), Refusal::NoNodes);
}

#[test]
fn the_number_of_voters_is_odd_where_that_helps() {
    let expected = [(0, 0), (1, 1), (2, 2), (3, 3), (4, 3), (5, 5), (6, 5), (100, 5)];
    for (nodes, voters) in expected {
        assert_eq!(voter_count(nodes, 5), voters, "{nodes} nodes");
    }
    assert_eq!(voter_count(100, 7), 7);
    assert_eq!(voter_count(100, 3), 3);
    let mut run = Run::with_nodes(6);
    let zones = |run: &Run| -> BTreeSet<String> {
        run.cluster.voters(3).iter().map(|name| run.cluster.node(name).unwrap().zone.clone()).collect()
    };
    assert_eq!(zones(&run).len(), 2);
    run.done(reachable("n1", 101, false));
    assert_eq!(run.cluster.voters(5).len(), 5);
    run.done(purge("n1", 101));
    assert!(!run.cluster.voters(5).contains(&"n1"));
}

fn random_command(random: &mut Random, cluster: &Cluster) -> Command {
    let mut below = |end| random.below(end) as u64;
    let node = 1 + below(4);
    let (name, node_id) = (format!("n{node}"), 100 + node + 10 * below(2));
    let group = format!("g{}", below(4));
    let incarnation = cluster.group(&group).map_or(0, |group| group.incarnation);
    match below(11) {
        0 => register(&name, node_id, below(50)),
        1 => replacing(&name, node_id),
        2 => reachable(&name, node_id, false),
        3 => reachable(&name, node_id, true),
        4 => purge(&name, node_id),
        5 => Command::RemoveNode { node: name },
        6 => add(&group, 2),
        7 => Command::Reform { group, incarnation, without: vec![name] },
        8 => remove(&group),
        9 => {
            let removed: Vec<_> = cluster.removed().map(|(name, group)| (name.clone(), group.incarnation)).collect();
            Command::CleanedUp { node: name, groups: removed }
        }
        _ => Command::Drain { node: name },
    }
}

#[test]
fn a_copy_that_is_updated_at_random_times_matches_the_state() {
    for seed in 0..200 {
        let mut random = Random(seed);
        let mut run = Run::default();
        let mut copies = [Cluster::default(), Cluster::default(), Cluster::default()];
        for _ in 0..random.below(400) {
            let command = random_command(&mut random, &run.cluster);
            run.reply(command);
            let which = random.below(30);
            let Some(copy) = copies.get_mut(which) else {
                continue;
            };
            if let Some(delta) = run.cluster.delta(copy.changed_at) {
                let bytes = rafted_value::encode(&delta).unwrap();
                copy.apply(rafted_value::decode(&bytes).unwrap());
                copy.apply(delta);
            }
            let all_but_gone = Cluster { removed_node_ids: VecDeque::new(), ..run.cluster.clone() };
            assert_eq!(*copy, all_but_gone, "seed {seed}");
        }
    }
}

#[test]
fn a_copy_that_is_far_behind_gets_everything() {
    let mut run = Run::with_nodes(1);
    let mut copy = Cluster::default();
    copy.apply(run.cluster.delta(0).unwrap());
    for _ in 0..MAX_FORGOTTEN {
        run.done(add("g", 1));
        let incarnation = run.incarnation("g");
        run.done(remove("g"));
        run.done(cleaned_up("n1", "g", incarnation));
    }
    assert!(run.cluster.forgotten.len() <= MAX_FORGOTTEN);
    copy.apply(run.cluster.delta(copy.changed_at).unwrap());
    assert_eq!(copy, run.cluster);
}

#[test]
fn the_state_survives_its_encoding() {
    let mut run = Run::with_nodes(3);
    run.done(add("g", 3));
    let bytes = rafted_value::encode(&run.cluster).unwrap();
    assert_eq!(rafted_value::decode::<Cluster>(&bytes).unwrap(), run.cluster);
}
