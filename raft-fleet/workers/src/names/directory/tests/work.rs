//! Tests how many calls a request costs, and how much work the directory does per step. The *directory* is the state
//! machine that manages a node's worker names. A name's *registrar* is the node that owns it, and a *copy* is a replica
//! on another node.

use super::*;

fn attach(nodes: &mut Cluster, node: usize, replace: bool) -> Run {
    nodes.events.push_back((node, Event::Attach { ticket: 1, name: "a".into(), replace }));
    nodes.work();
    match nodes.answers.remove(&1) {
        Some(Answer::Registered(run)) => run,
        other => panic!("{other:?}"),
    }
}

#[test]
fn replacing_a_worker_on_another_node_takes_five_calls_at_most() {
    let mut nodes = Cluster::new(3);
    attach(&mut nodes, 0, true);
    for node in [1, 2, 0, 1] {
        let before = nodes.called;
        let run = attach(&mut nodes, node, true);
        assert_eq!((nodes.find("a"), nodes.running.len()), (Some(run), 0));
        // Replacing the worker takes four calls: one to the registrar, one to the old worker's node, and one to each of
        // the two copies. In the fifth call, the old worker's node reports that worker's end to the registrar.
        assert!(nodes.called - before <= 5, "{} calls", nodes.called - before);
    }
    assert!(nodes.directories.iter().all(|directory| directory.pending_work().is_none()));
}

#[test]
fn a_step_checks_a_limited_number_of_names() {
    const CHECKS: usize = 50;
    let mut nodes = Cluster::new(4);
    nodes.directories.iter_mut().for_each(|directory| directory.limit(MAX_BYTES, CHECKS));
    let names: Vec<String> = (0..2_000).map(|number| format!("a{number}")).collect();
    names.iter().for_each(|name| drop(nodes.register(name, b"")));
    nodes.longest_step = 0;
    nodes.crash(&[0]);
    nodes.crash(&[1]);
    assert!((CHECKS..CHECKS + 10).contains(&nodes.longest_step), "{}", nodes.longest_step);
    assert!(names.iter().all(|name| nodes.runs(name) == [nodes.registrar(name)]));
    nodes.crash(&[2]);
    assert!(names.iter().all(|name| nodes.runs(name) == [3]), "the names should have been replicated again");
}

#[test]
fn a_batch_of_events_checks_no_more_names_than_a_single_event() {
    const CHECKS: usize = 50;
    let mut nodes = Cluster::new(2);
    (0..200).for_each(|number| drop(nodes.register(&format!("a{number}"), b"")));
    let (now, directory) = (nodes.now, &mut nodes.directories[0]);
    directory.limit(MAX_BYTES, CHECKS);
    directory.reconcile_all();
    for _ in 0..10 {
        assert!(directory.handle(now, Event::More).is_empty());
    }
    assert!((CHECKS..CHECKS + 10).contains(&directory.checked) && directory.has_more());
    let left = directory.unreconciled.len();
    directory.finish();
    directory.handle(now, Event::More);
    assert!(directory.unreconciled.len() < left);
}

#[test]
fn few_messages_with_copies_are_in_flight_and_all_names_arrive() {
    let mut nodes = Cluster::new(3);
    let names: Vec<Name> = (0..3_000).map(|number| format!("a{number}").into()).collect();
    for (ticket, name) in (1..).zip(&names) {
        let (registrar, call) = (nodes.registrar(name), Call::Register { name: name.clone(), args: [].into() });
        nodes.events.push_back((registrar, Event::Called { ticket, from: id_of(0), call }));
    }
    nodes.work();
    assert_eq!(nodes.most_copying, replication::MAX_MESSAGES);
    assert!(nodes.called < names.len(), "{} calls for {} names", nodes.called, names.len());
    assert!(nodes.answers.values().all(|answer| matches!(answer, Answer::Registered(_))));
    assert_eq!(nodes.answers.len(), names.len());
    assert!(
        nodes.directories.iter().all(|directory| directory.pending_work().is_none() && directory.replication.is_idle())
    );
    nodes.crash(&[0, 1]);
    assert!(nodes.running.len() == names.len() && nodes.running.iter().all(|(_, run)| run.host == id_of(2)));
}

#[test]
fn names_that_come_together_are_copied_with_one_message() {
    let mut nodes = Cluster::new(2);
    let names = (0..).map(|number| Name::from(format!("a{number}")));
    let names: Vec<Name> = names.filter(|name| nodes.registrar(name) == 0).take(100).collect();
    let (now, directory, mut effects) = (nodes.now, &mut nodes.directories[0], Vec::new());
    for (ticket, name) in (1..).zip(&names) {
        let call = Call::Register { name: name.clone(), args: [].into() };
        effects.extend(directory.handle(now, Event::Called { ticket, from: id_of(0), call }));
    }
    for effect in effects {
        let Effect::Start { name, token, .. } = effect else { panic!() };
        assert!(directory.handle(now, Event::Started { name, token, result: Ok(()) }).is_empty());
    }
    let sent = directory.finish();
    let [Effect::Call { call: Call::Copy(copies), .. }] = &sent[..] else { panic!("{sent:?}") };
    assert_eq!(copies.iter().map(|copy| copy.names.len()).sum::<usize>(), names.len());
}

#[test]
fn workers_leave_a_node_one_after_another_without_a_pause() {
    let mut nodes = Cluster::new(3);
    (0..1_000).for_each(|number| drop(nodes.register(&format!("a{number}"), b"")));
    nodes.list.members[0].serves = false;
    nodes.list.members[0].changed += 1;
    nodes.decide(&[0, 1, 2]);
    let one_tick = Duration::from_millis(500);
    nodes.pass(one_tick);
    assert!(nodes.running.len() == 1_000 && nodes.running.iter().all(|(_, run)| run.host != id_of(0)));
}

#[test]
fn a_node_with_a_copy_knows_the_current_worker_and_never_returns_a_former_one() {
    let mut nodes = Cluster::new(3);
    let known_run =
        |nodes: &Cluster| nodes.directories.iter().map(|directory| directory.known_run("a")).collect::<Vec<_>>();
    let Answer::Registered(run) = nodes.register("a", b"") else { panic!() };
    assert_eq!(known_run(&nodes), [Some(run); 3]);
    nodes.ask(Call::Unregister { name: "a".into() }, "a");
    assert_eq!(known_run(&nodes), [None; 3]);
    // A node that is cut off misses the name's later changes, so it must not return the worker from its stale copy.
    let Answer::Registered(_) = nodes.register("a", b"") else { panic!() };
    let [registrar, copy, late] = nodes.nodes_of("a");
    nodes.events.push_back((late, Event::Silent([id_of(registrar)].into())));
    nodes.work();
    assert_eq!(nodes.directories[late].known_run("a"), None);
    nodes.events.push_back((late, Event::Silent(BTreeSet::new())));
    nodes.decide(&[registrar, copy]);
    nodes.ask(Call::Unregister { name: "a".into() }, "a");
    nodes.list(&[0, 1, 2]);
    assert_eq!(known_run(&nodes), [None; 3]);
}

#[test]
fn a_process_with_a_new_directory_gets_all_copies_again() {
    let mut nodes = Cluster::new(3);
    let names: Vec<String> = (0..40).map(|number| format!("a{number}")).collect();
    names.iter().for_each(|name| drop(nodes.register(name, b"")));
    // Node 2 loses its `Directory`, and with it all of its names. The other nodes never see node 2 as unreachable.
    nodes.directories[2] = Directory::new(id_of(2), Mode::Available, nodes.now);
    nodes.running.retain(|(_, run)| run.host != id_of(2));
    nodes.list.members[2].generation = 7;
    nodes.list.members[2].changed += 1;
    nodes.list(&[0, 1, 2]);
    assert!(names.iter().all(|name| nodes.runs(name) == [nodes.registrar(name)]));
    nodes.crash(&[0, 1]);
    assert!(names.iter().all(|name| nodes.runs(name) == [2]));
}

#[test]
fn in_available_mode_a_registration_waits_for_its_copy_unless_the_other_node_is_silent() {
    for is_reachable in [true, false] {
        let mut nodes = Cluster::new(2);
        let [registrar, copy, _] = nodes.nodes_of("a");
        nodes.muted = Some(copy);
        let ticket = nodes.begin(registrar, Call::Register { name: "a".into(), args: [].into() });
        nodes.pass(Duration::from_secs(5));
        assert!(nodes.answers.is_empty(), "the answer should wait until the name is replicated");
        if is_reachable {
            nodes.muted = None;
            nodes.pass(Duration::from_secs(1));
        } else {
            nodes.events.push_back((registrar, Event::Silent([id_of(copy)].into())));
            nodes.work();
        }
        assert!(matches!(nodes.answers.remove(&ticket), Some(Answer::Registered(_))), "{is_reachable}");
    }
}

#[test]
fn a_registrar_that_gets_a_slot_back_ignores_answers_about_former_copies() {
    let mut nodes = Cluster::new(2);
    let names = of_one_slot(2);
    let [registrar, copy, _] = nodes.nodes_of(&names[0]);
    nodes.register(&names[0], b"");
    let call = Call::Register { name: (*names[1]).into(), args: [].into() };
    let directory = &mut nodes.directories[registrar];
    let step = |directory: &mut Directory, event| directory.step(nodes.now, event);
    let started = step(directory, Event::Called { ticket: 1, from: id_of(registrar), call });
    let [Effect::Start { name, token, .. }] = &started[..] else { panic!("{started:?}") };
    let copied = step(directory, Event::Started { name: name.clone(), token: *token, result: Ok(()) });
    let [Effect::Call { id, call: Call::Copy(copies), .. }] = &copied[..] else { panic!("{copied:?}") };
    let old = Answer::Copied(vec![Copied::Has(Some(copies[0].version))]);
    // Simulate that another node has owned the slot (a hash bucket of names) in the meantime. The slot then returns to
    // this node, with additional names that other nodes have reported.
    directory.replication.reopen(Slot::of(&names[0]));
    directory.reconcile_now(Slot::of(&names[0]));
    let anew = step(directory, Event::More);
    let [Effect::Call { call: Call::Copy(all), .. }] = &anew[..] else { panic!("{anew:?}") };
    assert!(all[0].since.is_none() && all[0].names.len() == 2);
    let after = step(directory, Event::Answered { id: *id, answer: Some(old) });
    assert!(after.is_empty(), "node {copy} has not confirmed its version yet: {after:?}");
}

#[test]
fn at_most_64_workers_move_at_the_same_time() {
    let mut nodes = Cluster::new(2);
    nodes.list(&[0]);
    (0..400).for_each(|number| drop(nodes.register(&format!("a{number}"), b"")));
    nodes.list(&[0, 1]);
    nodes.pass(ALMOST_STABLE);
    nodes.holds = true;
    nodes.pass(Duration::from_secs(10));
    assert_eq!(nodes.held.len(), 64);
}
