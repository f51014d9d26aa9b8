//! Tests of live workers in real processes, which are killed, paused, cut off and restarted under load. Each test runs
//! a cluster of such processes. The processes print their events, and the test checks the events at the end.
//!
//! ```text
//! test --> cluster --(commands, a line each)--> this program again, as a `node` --> device, session, server
//!            '--> history <--(events, a line each)--'
//! ```
//!
//! By default, each cluster registers relatively few named workers. For more workers, and for measurements, run
//! `DEVICES=10000 cargo test -p fleet-workers --features fleet --test it NAME -- --ignored --nocapture`.

mod cluster;
mod node;
mod device;
mod history;
mod event;

use std::collections::BTreeSet;
use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;
use std::time::{Duration, Instant};

use cluster::{Cluster, Setting};
use event::{Call, Event, Outcome};
use history::Nodes;

/// Reads a parameter of a cluster from the environment variable `name`. Returns `default` if the variable is not set.
fn number(name: &str, default: u32) -> u32 {
    testkit::number_from(name, default as usize) as u32
}

/// Whether the tests that kill and restart nodes use a consistent registry. Set `CONSISTENT=1` to enable this.
fn is_consistent() -> bool {
    number("CONSISTENT", 0) == 1
}

/// Returns the command that starts callers on a node. Its arguments are the number of callers, the interval between
/// their calls in milliseconds, and the number of names to choose from.
fn calls(names: u32) -> String {
    format!("call {} {} {names}", number("CALLERS", 8), number("EVERY_MS", 20))
}

/// The entry point of a node process, not a real test. A cluster starts the current executable with only this test
/// selected.
#[test]
fn node() {
    if let Ok(order) = std::env::var(node::NODE) {
        node::run(&order);
    }
}

/// Kills one node after another, and then two at the same time. Usually the test waits for other nodes to take over
/// before it restarts the killed nodes. Sometimes it restarts them immediately. With `KILLS=8`, each node is killed
/// twice.
#[test]
#[ignore = "long"]
fn names_outlive_their_nodes_one_after_another() {
    let (names, kills) = (0..number("DEVICES", 100), number("KILLS", 3) as usize);
    let mut cluster = Cluster::start(5, Setting { consistent: is_consistent(), ..Setting::default() });
    let all = cluster.running();
    cluster.distribute(&all, "register", names.clone());
    cluster.wait_settled("devices", &all, names.clone());
    cluster.command_all(&all, &calls(names.end));
    let killed = [0..1, 1..2, 3..5, 2..3].into_iter().cycle().take(kills);
    for (at, nodes) in killed.enumerate() {
        nodes.clone().for_each(|node| cluster.kill(node));
        if at % 3 != 1 {
            let left = cluster.running();
            let (took, _) = cluster.wait_settled("devices", &left, names.clone());
            println!("without {nodes:?}: all workers run after {took:?}");
        }
        cluster.start_nodes(nodes.clone());
        let (took, _) = cluster.wait_settled("devices", &all, names.clone());
        println!("with {nodes:?} again: all workers run after {took:?}");
        cluster.command_all(&nodes.collect::<Vec<_>>(), &calls(names.end));
    }
    cluster.command_all(&all, "stop");
    cluster.wait_settled("devices", &all, names);
    println!("{} messages", cluster.history().check(Nodes::Crashed));
    if is_consistent() {
        cluster.history().check_no_overlap();
    }
}

#[test]
#[ignore = "long"]
fn a_rolling_restart_loses_no_message_and_no_state() {
    let (count, names) = (number("NODES", 3) as usize, 0..number("DEVICES", 100));
    let mut cluster = Cluster::start(count, Setting { consistent: is_consistent(), ..Setting::default() });
    let all = cluster.running();
    cluster.distribute(&all, "register", names.clone());
    cluster.wait_settled("devices", &all, names.clone());
    cluster.command_all(&all, &calls(names.end));
    for node in 0..count {
        let began = Instant::now();
        // Stop the callers on this node before the node leaves.
        cluster.command(node, "stop");
        cluster.leave(node);
        println!("n{node} left after {:?}", began.elapsed());
        cluster.start_nodes(node..node + 1);
        cluster.command(node, &calls(names.end));
    }
    cluster.command_all(&all, "stop");
    let (_, totals) = cluster.wait_settled("devices", &all, names);
    let history = cluster.history();
    println!("{} messages, {} moves at most", history.check(Nodes::Left), history.most_moves());
    let taken = history.taken();
    for (name, total) in totals {
        assert_eq!(taken.get(&name).copied().unwrap_or(0), total, "{name}\n{}", history.excerpt_for_name(name));
    }
    if is_consistent() {
        // The number of moves is not checked here. In a consistent registry, a restarted node must wait 4.8 s before it
        // accepts workers. The next node leaves during that wait, so its workers go to nodes that have yet to restart,
        // and must move again.
        history.check_no_overlap();
    } else {
        assert!(history.most_moves() <= 2);
    }
}

#[test]
#[ignore = "long"]
fn available_names_run_on_both_sides_of_a_split_and_one_worker_of_each_is_left_when_it_heals() {
    let names = 0..number("DEVICES", 100);
    let mut cluster = Cluster::start(5, Setting { has_relays: true, ..Setting::default() });
    let (all, sides) = (cluster.running(), [vec![0, 1, 2], vec![3, 4]]);
    cluster.distribute(&all, "register", names.clone());
    cluster.wait_settled("devices", &all, names.clone());
    cluster.command_all(&all, &calls(names.end));
    let running = |cluster: &mut Cluster| {
        let answers = cluster.command_all(&sides[1], "running");
        BTreeSet::from_iter(answers.iter().flat_map(|answer| answer.split_whitespace().map(str::to_owned)))
    };
    let before = running(&mut cluster);
    cluster.set_cut_off(&sides[1], true);
    let (took, _) = cluster.wait_settled("devices", &sides[0], names.clone());
    println!("nodes {:?} run all workers after {took:?}", sides[0]);
    let new = names.end..names.end * 2;
    cluster.distribute(&sides[0], "register", new.clone());
    assert!(!before.is_empty() && running(&mut cluster) == before, "the smaller side must keep just its own workers");
    cluster.set_cut_off(&sides[1], false);
    let (took, _) = cluster.wait_settled("devices", &all, names.start..new.end);
    println!("one worker per name is left after {took:?}");
    cluster.command_all(&all, "stop");
    let conflicts = before.iter().map(|instance| instance.split_once(':').unwrap().0.parse().unwrap()).collect();
    println!("{} messages", cluster.history().check_with_conflicts(Nodes::Crashed, &conflicts));
}

#[test]
#[ignore = "long"]
fn consistent_names_run_on_the_larger_side_of_a_split_alone() {
    let names = 0..number("DEVICES", 100);
    let mut cluster = Cluster::start(5, Setting { has_relays: true, consistent: true, ..Setting::default() });
    let (all, sides) = (cluster.running(), [[0, 1, 2].as_slice(), &[3, 4]]);
    cluster.distribute(&all, "register", names.clone());
    cluster.wait_settled("devices", &all, names.clone());
    cluster.command_all(&all, &calls(names.end));
    cluster.set_cut_off(sides[1], true);
    let (took, _) = cluster.wait_settled("devices", sides[0], names.clone());
    println!("nodes {:?} run all workers after {took:?}", sides[0]);
    assert!(cluster.command_all(sides[1], "running").iter().all(String::is_empty));
    cluster.set_cut_off(sides[1], false);
    cluster.command_all(&all, "stop");
    let (took, _) = cluster.wait_settled("devices", &all, names);
    println!("all nodes find all workers after {took:?}; {} messages", cluster.history().check(Nodes::Crashed));
    cluster.history().check_no_overlap();
}

#[test]
#[ignore = "long"]
fn late_writes_of_a_stopped_process_have_older_tokens() {
    let names = 0..number("DEVICES", 100);
    for consistent in [false, true] {
        write_late(names.clone(), consistent);
    }
}

fn write_late(names: std::ops::Range<u32>, consistent: bool) {
    let mut cluster = Cluster::start(3, Setting { consistent, writes: true, ..Setting::default() });
    let all = cluster.running();
    cluster.distribute(&all, "register", names.clone());
    cluster.wait_settled("devices", &all, names.clone());
    let began = Instant::now();
    cluster.set_stopped(2, true);
    cluster.wait_settled("devices", &[0, 1], names.clone());
    println!("all workers run on other nodes after {:?}", began.elapsed());
    std::thread::sleep(Duration::from_secs(10).saturating_sub(began.elapsed()));
    cluster.set_stopped(2, false);
    let (took, _) = cluster.wait_settled("devices", &all, names);
    let refused = cluster.history().refused_writes(2);
    println!("one worker per name is left after {took:?}; {refused} late writes were refused");
    // In a consistent registry, a worker whose lease has expired may end before it writes again.
    assert!(refused > 0 || consistent);
}

#[test]
#[ignore = "long"]
fn users_that_reconnect_to_another_node_have_one_live_session_each() {
    let (names, rounds) = (0..number("USERS", 1_000), number("ROUNDS", 3));
    let mut cluster = Cluster::start(3, Setting::default());
    let all = cluster.running();
    for round in 0..=rounds {
        let (mut nodes, began) = (all.clone(), Instant::now());
        nodes.rotate_left(round as usize % all.len());
        cluster.distribute(&nodes, "attach", names.clone());
        println!("{:.0} sessions attached per second", f64::from(names.end) / began.elapsed().as_secs_f64());
        cluster.wait_settled("sessions", &all, names.clone());
    }
}

/// A member panics every ten milliseconds, and a node with a third of the members is killed.
#[test]
#[ignore = "long"]
fn each_request_to_a_server_over_a_group_is_answered_or_reported_as_unknown() {
    const CLIENTS: u64 = 8;
    let requests = u64::from(number("REQUESTS", 500));
    let mut cluster = Cluster::start(3, Setting::default());
    cluster.command_all(&[0, 1, 2], "make_group 34");
    let address = cluster.command(0, "listen");
    cluster.command(0, "panic 10");
    let half = std::sync::Barrier::new(CLIENTS as usize + 1);
    let client = |caller: u64| {
        let mut line = BufReader::new(TcpStream::connect(&address).unwrap());
        let mut outcomes = Vec::new();
        for number in 0..requests {
            if number == requests / 2 {
                half.wait();
            }
            writeln!(line.get_mut(), "{caller} {number}").unwrap();
            let mut answer = String::new();
            line.read_line(&mut answer).unwrap();
            outcomes.push(Event::Returns {
                name: 0,
                call: Call { caller, number },
                outcome: answer.trim().parse().unwrap(),
            });
        }
        outcomes
    };
    let outcomes: Vec<Event> = std::thread::scope(|threads| {
        let clients: Vec<_> = (0..CLIENTS).map(|caller| threads.spawn(move || client(caller))).collect();
        half.wait();
        cluster.kill(2);
        clients.into_iter().flat_map(|client| client.join().unwrap()).collect()
    });
    let unknown =
        outcomes.iter().filter(|event| matches!(event, Event::Returns { outcome: Outcome::Unknown, .. })).count();
    // Send a command to flush the events that are still in flight. When a process's answer arrives, all its earlier
    // events have arrived, too.
    cluster.command_all(&[0, 1], "running");
    outcomes.into_iter().for_each(|event| cluster.history().add(Duration::ZERO, 0, event));
    let answered = cluster.history().check(Nodes::Crashed) as u64;
    println!("{answered} answered, {unknown} unknown");
    assert!(answered > CLIENTS * requests * 9 / 10);
}

#[test]
#[ignore = "long"]
fn many_names_fit_into_three_nodes_and_outlive_one() {
    let names = 0..number("NAMES", 3_000);
    let mut cluster = Cluster::start(3, Setting::default());
    let (all, began) = (cluster.running(), Instant::now());
    println!("{:?} MB without names", cluster.memory());
    cluster.distribute(&all, "register", names.clone());
    println!("{:.0} names registered per second", f64::from(names.end) / began.elapsed().as_secs_f64());
    cluster.wait_settled("devices", &all, names.clone());
    println!("{:?} MB with {} names", cluster.memory(), names.end);
    cluster.kill(2);
    let (took, _) = cluster.wait_settled("devices", &[0, 1], names);
    println!("with one node killed, all workers run after {took:?}; {:?} MB", cluster.memory());
}
