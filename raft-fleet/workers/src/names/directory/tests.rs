//! Tests of the individual rules of the *directory*, the state machine that manages a node's worker names. Most
//! reproduce a bug that was found by the simulation or in a real cluster. In these tests, messages arrive immediately.
//! A name's *registrar* is the node that owns it, and a *copy* is a replica on another node.

mod conflicts;
mod inspection;
mod starting;
mod work;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use super::super::run::{Bytes, Record};
use super::super::slots::{List, Participant};
use super::*;

/// Simulated nodes whose workers start and end immediately.
struct Cluster {
    directories: Vec<Directory>,
    list: List,
    now: Time,
    events: VecDeque<(usize, Event)>,
    /// The caller of each ticket, with the id of its call.
    tickets: BTreeMap<(usize, Ticket), (usize, u64)>,
    answers: BTreeMap<Ticket, Answer>,
    last: Ticket,
    running: BTreeSet<(Name, Run)>,
    moved: usize,
    /// Whether workers fail to start. `refused` counts the failed starts.
    refuses: bool,
    refused: usize,
    /// If true, events from workers (such as a completed start) wait in `held` until `release` is called.
    holds: bool,
    held: Vec<(usize, Event)>,
    /// A node that receives no calls.
    muted: Option<usize>,
    /// The number of `Call::Ask` calls, with which a registrar asks another node to report its data.
    asked: usize,
    /// The number of calls.
    called: usize,
    /// The greatest number of names that one step has checked.
    longest_step: usize,
    /// The greatest number of replication messages that were in flight to one node.
    most_copying: usize,
}

const CALLERS: Ticket = 1 << 40;

fn id_of(node: usize) -> ProcessId {
    ProcessId { node_id: node as u64 + 1, boot: 1 }
}

impl Cluster {
    fn new(count: usize) -> Self {
        Self::of(Mode::Available, count)
    }

    fn of(mode: Mode, count: usize) -> Self {
        let mut nodes = Self::without_list(mode, count);
        nodes.list(&(0..count).collect::<Vec<_>>());
        nodes
    }

    fn without_list(mode: Mode, count: usize) -> Self {
        let directories = (0..count).map(|node| Directory::new(id_of(node), mode, Time::ZERO)).collect();
        Self {
            directories,
            list: List::default(),
            now: Time::ZERO,
            events: VecDeque::new(),
            tickets: BTreeMap::new(),
            answers: BTreeMap::new(),
            last: CALLERS,
            running: BTreeSet::new(),
            moved: 0,
            refuses: false,
            refused: 0,
            holds: false,
            held: Vec::new(),
            muted: None,
            asked: 0,
            called: 0,
            longest_step: 0,
            most_copying: 0,
        }
    }

    fn list(&mut self, reachable: &[usize]) {
        self.decide(reachable);
        self.pass(Duration::from_secs(3));
    }

    /// Commits a new list in which only the given nodes are reachable, and sends the list to these nodes.
    fn decide(&mut self, reachable: &[usize]) {
        let revision = self.list.revision + 1;
        let member = |node: usize| {
            let (old, is_reachable) = (self.list.members.get(node), reachable.contains(&node));
            let changed = old.filter(|old| old.is_reachable == is_reachable).map_or(revision, |old| old.changed);
            let (serves, is_starting, generation) =
                old.map_or((true, false, 0), |old| (old.serves, old.is_starting, old.generation));
            let (process, name, zone) = (id_of(node), format!("n{node}").into(), "".into());
            Participant { process, name, zone, serves, is_starting, is_reachable, changed, generation }
        };
        let members = (0..self.directories.len()).map(member).collect();
        self.list = List { revision, members, has_long_leases: false };
        for node in reachable {
            self.events.push_back((*node, Event::List(Arc::new(self.list.clone()))));
        }
        self.work();
    }

    fn pass(&mut self, time: Duration) {
        let until = self.now + time;
        while self.now < until {
            self.now += Duration::from_millis(500);
            let reachable: Vec<_> =
                (0..self.directories.len()).filter(|node| self.list.is_reachable(id_of(*node))).collect();
            for node in reachable {
                self.events.push_back((node, Event::Read { begun: self.now }));
                self.events.push_back((node, Event::Tick));
            }
            self.work();
        }
    }

    fn work(&mut self) {
        let has_more = |nodes: &Self| {
            let is_there = |node: &usize| nodes.list.is_reachable(id_of(*node)) && nodes.directories[*node].has_more();
            (0..nodes.directories.len()).find(is_there).map(|node| (node, Event::More))
        };
        while let Some((node, event)) = self.events.pop_front().or_else(|| has_more(self)) {
            let mut effects = self.directories[node].handle(self.now, event);
            self.longest_step = self.longest_step.max(self.directories[node].checked);
            effects.append(&mut self.directories[node].finish());
            let copying = self.directories[node].replication.most_messages();
            self.most_copying = self.most_copying.max(copying);
            for effect in effects {
                self.perform(node, effect);
            }
        }
    }

    fn perform(&mut self, node: usize, effect: Effect) {
        // Allow twice the limit, because a report can contain a name both as a record and as a running worker.
        assert!(bytes(&effect) <= 2 * self.directories[node].max_bytes, "the effect exceeds the message size limit");
        let event = match effect {
            Effect::Call { id, to, call } => {
                self.last += 1;
                let at = to.node_id as usize - 1;
                self.called += usize::from(to != id_of(node));
                self.asked += usize::from(matches!(call, Call::Ask { .. }));
                if !self.list.is_reachable(to) || self.muted == Some(at) {
                    return self.events.push_back((node, Event::Answered { id, answer: None }));
                }
                self.tickets.insert((at, self.last), (node, id));
                return self.events.push_back((at, Event::Called { ticket: self.last, from: id_of(node), call }));
            }
            Effect::Reply { ticket, answer } => match self.tickets.remove(&(node, ticket)) {
                Some((asker, id)) => {
                    return self.events.push_back((asker, Event::Answered { id, answer: Some(answer) }));
                }
                None => return drop(self.answers.insert(ticket, answer)),
            },
            Effect::Start { name, token, args, .. } if self.refuses || *args == *b"no" => {
                self.refused += 1;
                Event::Started { name, token, result: Err("no".into()) }
            }
            Effect::Start { name, token, state, .. } => {
                let is_free = self.directories[node].nodes.mode == Mode::Available || self.runs(&name).is_empty();
                assert!(is_free || state.is_some(), "{name} runs twice");
                self.moved += usize::from(state.is_some());
                self.running.insert((name.clone(), Run { token, host: id_of(node) }));
                Event::Started { name, token, result: Ok(()) }
            }
            Effect::End { name, token, .. } => {
                self.running.remove(&(name.clone(), Run { token, host: id_of(node) }));
                Event::Ended { name, token, again: false }
            }
            Effect::Freeze { name, token } => Event::Frozen { name, token, state: Some([1].into()) },
            Effect::Resume { .. } | Effect::Stop { .. } => return,
        };
        if self.holds {
            return self.held.push((node, event));
        }
        self.events.push_back((node, event));
    }

    /// The indices of the registrar and of the nodes with copies.
    fn nodes_of(&self, name: &str) -> [usize; 3] {
        let reachable = (0..self.directories.len()).find(|node| self.list.is_reachable(id_of(*node))).unwrap();
        let assigned = self.directories[reachable].nodes.view().unwrap().nodes_of(Slot::of(name));
        assigned.map(|process| process.map_or(usize::MAX, |process| process.node_id as usize - 1))
    }

    fn registrar(&self, name: &str) -> usize {
        self.nodes_of(name)[0]
    }

    /// Sends a request to a node. The answer may come later.
    fn begin(&mut self, node: usize, call: Call) -> Ticket {
        self.last += 1;
        self.events.push_back((node, Event::Called { ticket: self.last, from: id_of(node), call }));
        let ticket = self.last;
        self.work();
        ticket
    }

    fn release(&mut self) {
        self.holds = false;
        self.events.extend(self.held.drain(..));
        self.work();
    }

    fn ask(&mut self, call: Call, name: &str) -> Answer {
        let ticket = self.begin(self.registrar(name), call);
        self.answers.remove(&ticket).unwrap()
    }

    fn register(&mut self, name: &str, args: &[u8]) -> Answer {
        self.ask(Call::Register { name: name.into(), args: args.into() }, name)
    }

    fn find(&mut self, name: &str) -> Option<Run> {
        match self.ask(Call::Find { name: name.into() }, name) {
            Answer::Found(run) => run,
            other => panic!("{other:?}"),
        }
    }

    fn runs(&self, name: &str) -> Vec<usize> {
        self.running
            .iter()
            .filter(|(other, _)| **other == *name)
            .map(|(_, run)| run.host.node_id as usize - 1)
            .collect()
    }

    fn crash(&mut self, dead: &[usize]) {
        self.running.retain(|(_, run)| !dead.contains(&(run.host.node_id as usize - 1)));
        let is_left = |node: &usize| !dead.contains(node) && self.list.is_reachable(id_of(*node));
        self.list(&(0..self.directories.len()).filter(is_left).collect::<Vec<_>>());
    }
}

/// The total size of the names and records in a message.
fn bytes(effect: &Effect) -> usize {
    let size = |(name, record): (&Name, &Record)| record.bytes(name);
    match effect {
        Effect::Call { call: Call::Copy(copies), .. } => {
            let names = copies.iter().flat_map(|copy| &copy.names);
            names.filter_map(|(name, record)| Some(size((name, record.as_ref()?)))).sum()
        }
        Effect::Reply { answer: Answer::Report { slots, .. }, .. } => {
            let states = slots.iter().filter_map(|report| report.state.as_ref()).flat_map(|state| state.records.iter());
            let runs = slots.iter().flat_map(|report| &report.runs).map(|(name, record)| (name, record));
            states.chain(runs).map(size).sum()
        }
        _ => 0,
    }
}

/// Returns `count` names that hash to the same slot.
fn of_one_slot(count: usize) -> Vec<String> {
    let names = (0_u32..).map(|number| format!("s{number}"));
    names.filter(|name| Slot::of(name) == Slot::of("s0")).take(count).collect()
}

#[test]
fn failover_works_as_often_as_it_is_needed() {
    let mut nodes = Cluster::new(6);
    let names: Vec<String> = (0..50).map(|number| format!("a{number}")).collect();
    for name in &names {
        assert!(matches!(nodes.register(name, b""), Answer::Registered(_)));
    }
    for dead in 0..5 {
        let before = nodes.running.clone();
        nodes.crash(&[dead]);
        for name in &names {
            assert_eq!(nodes.runs(name), [nodes.registrar(name)], "{name} after {dead}");
        }
        let stays = |(_, run): &&(Name, Run)| run.host != id_of(dead);
        assert!(before.iter().filter(stays).all(|run| nodes.running.contains(run)), "a live node lost a worker");
    }
}

#[test]
fn a_new_registrar_makes_copies_even_if_no_worker_starts_again() {
    let mut nodes = Cluster::new(5);
    nodes.list(&[0, 1, 2, 3]);
    let names: Vec<String> = (0..40).map(|number| format!("a{number}")).collect();
    names.iter().for_each(|name| drop(nodes.register(name, b"")));
    nodes.list(&[0, 1, 2, 3, 4]);
    // Some names now have a new registrar. Wait until the nodes that used to store these names have dropped their
    // copies. Meanwhile, make all starts fail, so that no worker moves.
    nodes.refuses = true;
    nodes.pass(Duration::from_secs(70));
    nodes.refuses = false;
    let name = names.iter().find(|name| nodes.registrar(name) == 4).unwrap();
    nodes.crash(&[4]);
    let [host, copy, other] = nodes.nodes_of(name);
    assert_eq!(nodes.runs(name), [host]);
    nodes.crash(&[host, copy]);
    assert_eq!(nodes.runs(name), [other], "the name should survive the crash of two nodes at the same time");
}

#[test]
fn a_failed_start_leaves_no_state_and_a_name_can_be_registered_only_once() {
    let mut nodes = Cluster::new(3);
    for number in 0..100 {
        assert_eq!(nodes.register(&format!("a{number}"), b"no"), Answer::StartFailed("no".into()));
    }
    let is_empty =
        |directory: &Directory| directory.states.len() == 0 && directory.runs.is_empty() && directory.tasks.is_empty();
    assert!(nodes.directories.iter().all(is_empty));
    assert!(matches!(nodes.register("a1", b""), Answer::Registered(_)));
    assert!(matches!(nodes.register("a1", b""), Answer::Taken(_)));
}

#[test]
fn requests_for_a_busy_name_are_limited() {
    let mut nodes = Cluster::new(1);
    let directory = &mut nodes.directories[0];
    let mut ask = |call: Call| directory.step(nodes.now, Event::Called { ticket: 1, from: id_of(0), call });
    ask(Call::Register { name: "a".into(), args: [].into() });
    let answered = (0..5_000).filter(|_| !ask(Call::Find { name: "a".into() }).is_empty()).count();
    assert_eq!(answered, 5_000 - 1_024, "1,024 requests should wait for the worker to start");
}

#[test]
fn workers_move_to_a_new_node_only_after_a_stable_period() {
    let mut nodes = Cluster::new(4);
    nodes.list(&[0, 1, 2]);
    for number in 0..1_000 {
        nodes.register(&format!("a{number}"), b"");
    }
    let before = nodes.running.clone();
    nodes.list(&[0, 1, 2, 3]);
    assert_eq!(nodes.running, before);
    nodes.pass(ALMOST_STABLE);
    assert_eq!(nodes.moved, 0, "no worker should move until the list of nodes has been stable for 30 s");
    nodes.pass(Duration::from_secs(10));
    assert!((200..300).contains(&nodes.moved), "{}", nodes.moved);
    for number in 0..1_000 {
        let name = format!("a{number}");
        assert_eq!(nodes.runs(&name), [nodes.registrar(&name)]);
    }
}

const ALMOST_STABLE: Duration = Duration::from_secs(25);

#[test]
fn a_failed_move_is_repeated_after_a_pause() {
    let mut nodes = Cluster::new(4);
    nodes.list(&[0, 1, 2]);
    let names: Vec<String> = (0..40).map(|number| format!("a{number}")).collect();
    for name in &names {
        nodes.register(name, b"");
    }
    nodes.list(&[0, 1, 2, 3]);
    nodes.refuses = true;
    let strays = names.iter().filter(|name| nodes.runs(name) != [nodes.registrar(name)]).count();
    nodes.pass(ALMOST_STABLE);
    nodes.pass(Duration::from_secs(12));
    assert!(strays > 0 && (strays..=11 * strays).contains(&nodes.refused), "{} for {strays} workers", nodes.refused);
    nodes.refuses = false;
    nodes.pass(Duration::from_secs(2));
    assert!(names.iter().all(|name| nodes.runs(name) == [nodes.registrar(name)]));
}

#[test]
fn a_stale_record_does_not_block_the_name() {
    let mut nodes = Cluster::new(3);
    let other = (nodes.registrar("a") + 1) % 3;
    let run = Run { token: 1 << 30, host: id_of(other) };
    for (args, expected) in [(None, vec![]), (Some(Bytes::from([])), vec![nodes.registrar("a")])] {
        let registrar = nodes.registrar("a");
        let record = Record { origin: run, run, args };
        let state = nodes.directories[registrar].states.get_or_insert_with(Slot::of("a"), SlotState::default);
        state.records.insert("a".into(), record);
        nodes.directories[registrar].reconcile_all();
        nodes.pass(Duration::from_secs(40));
        assert_eq!(nodes.runs("a"), expected, "only a worker with arguments should be restarted");
    }
}

#[test]
fn an_outdated_record_that_arrives_late_does_not_block_the_name() {
    let mut nodes = Cluster::new(6);
    let assigned = nodes.nodes_of("a");
    let [registrar, copy, late] = assigned;
    let mut left = nodes.list.clone();
    assigned.iter().for_each(|node| left.members[*node].serves = false);
    let next = View::new(&left).registrar(Slot::of("a"));
    let host = (0..6).find(|node| !assigned.contains(node) && next != Some(id_of(*node))).unwrap();
    nodes.events.push_back((host, Event::Attach { ticket: 1, name: "a".into(), replace: false }));
    nodes.work();
    let Some(Answer::Registered(run)) = nodes.answers.remove(&1) else { panic!() };
    // The copy on the node `late` does not learn that the worker has ended. Then the registrar and the node with the
    // other copy crash. Only afterwards does `late` report its stale record to the new registrar.
    nodes.muted = Some(late);
    nodes.events.push_back((host, Event::Ended { name: "a".into(), token: run.token, again: false }));
    nodes.pass(Duration::from_secs(2));
    nodes.list.members[late].serves = false;
    nodes.crash(&[registrar, copy]);
    assert_eq!(nodes.find("a"), None);
    nodes.muted = None;
    nodes.pass(Duration::from_secs(2));
    assert_eq!(nodes.find("a"), None, "the worker is missing from its host's report");
}

#[test]
fn in_consistent_mode_a_worker_that_a_report_supersedes_ends_before_its_successor_starts() {
    let mut nodes = Cluster::of(Mode::Consistent, 3);
    nodes.pass(Duration::from_secs(10));
    let Answer::Registered(ours) = nodes.register("a", b"") else { panic!() };
    let [registrar, copy, late] = nodes.nodes_of("a");
    // Cut off the node `late`, and give it a newer record of the name, as if the name had been freed and registered
    // again. That record places the worker in a process that no longer exists.
    nodes.decide(&[registrar, copy]);
    let state = nodes.directories[late].states.get_mut(Slot::of("a")).unwrap();
    let origin = state.remove("a").unwrap().origin;
    let run = Run { token: origin.token + 1, host: ProcessId { boot: 0, ..id_of(copy) } };
    state.records.insert("a".into(), Record { origin: run, run, args: Some([].into()) });
    nodes.list(&[0, 1, 2]);
    nodes.pass(Duration::from_secs(10));
    let runs: Vec<_> = nodes.running.iter().map(|(_, run)| *run).collect();
    assert!(runs.len() == 1 && runs[0].host == id_of(registrar) && runs[0] != ours, "{runs:?}");
}

#[test]
fn a_node_that_was_unreachable_for_a_moment_reports_all_its_workers() {
    let mut nodes = Cluster::new(4);
    let registrar = nodes.registrar("a");
    let [host, muted, other] = [1, 2, 3].map(|step| (registrar + step) % 4);
    nodes.events.push_back((host, Event::Attach { ticket: 1, name: "a".into(), replace: false }));
    nodes.work();
    assert!(matches!(nodes.answers.remove(&1), Some(Answer::Registered(_))));
    // List `host` as unreachable, and register another worker under the name. The registrar is still waiting for the
    // report of the node `muted` when `host` becomes reachable again.
    nodes.muted = Some(muted);
    nodes.decide(&[registrar, muted, other]);
    nodes.begin(registrar, Call::Register { name: "a".into(), args: [].into() });
    nodes.events.push_back((host, Event::List(Arc::new(nodes.list.clone()))));
    nodes.muted = None;
    nodes.list(&[0, 1, 2, 3]);
    assert_eq!(nodes.runs("a"), [registrar]);
    assert!(nodes.directories[host].runs.is_empty(), "the attached worker should end");
}

#[test]
fn a_host_obeys_only_the_current_process_of_the_registrar() {
    let mut nodes = Cluster::new(3);
    nodes.register("a", b"");
    let (registrar, run) = (nodes.registrar("a"), nodes.find("a").unwrap());
    let orders =
        [Call::End { name: "a".into(), run, why: EndReason::Conflict }, Call::HandOver { name: "a".into(), run }];
    let again = ProcessId { boot: 2, ..id_of(registrar) };
    for (call, from) in orders.into_iter().flat_map(|call| [(call.clone(), id_of((registrar + 1) % 3)), (call, again)])
    {
        nodes.events.push_back((registrar, Event::Called { ticket: 1, from, call }));
        nodes.work();
        assert_eq!(nodes.answers.remove(&1), Some(Answer::Elsewhere { revision: 1 }));
    }
    assert_eq!(nodes.runs("a"), [registrar]);
}

#[test]
fn both_sides_of_a_split_continue_and_are_merged_without_losing_names() {
    let mut nodes = Cluster::new(5);
    let names: Vec<String> = (0..40).map(|number| format!("a{number}")).collect();
    for name in &names {
        nodes.register(name, b"");
    }
    // The nodes that are cut off keep their workers, because no order to end them arrives.
    nodes.list(&[0, 1, 2]);
    assert!(names.iter().any(|name| nodes.runs(name).len() == 2));
    assert!(names.iter().all(|name| !nodes.runs(name).is_empty()));
    nodes.list(&[0, 1, 2, 3, 4]);
    for name in &names {
        assert_eq!(nodes.runs(name), [nodes.find(name).unwrap().host.node_id as usize - 1], "{name}");
    }
    let pending_work: Vec<_> = nodes.directories.iter().filter_map(Directory::pending_work).collect();
    assert!(pending_work.is_empty(), "{pending_work:?}");
}

#[test]
fn all_names_are_listed_in_pages_and_each_one_once() {
    let mut nodes = Cluster::new(3);
    let mut names: Vec<Name> = (0..300).map(|number| format!("a{number}").into()).collect();
    names.iter().for_each(|name| drop(nodes.register(name, b"")));
    let mut report = Vec::new();
    for node in 0..3 {
        let (mut after, mut has_more) = (None, true);
        while has_more {
            let ticket = nodes.begin(node, Call::Names { after, limit: 7 });
            let Some(Answer::Names { names, has_more: more }) = nodes.answers.remove(&ticket) else { panic!() };
            assert!(names.len() == 7 || !more);
            (after, has_more) = (names.last().map(|(name, _)| name.clone()), more);
            report.extend(names.into_iter().map(|(name, _)| name));
            // Unregister the page's last name, to check that the next page can start after a name that no longer
            // exists.
            after.iter().for_each(|name| drop(nodes.ask(Call::Unregister { name: name.clone() }, name)));
        }
    }
    report.sort_unstable();
    names.sort_unstable();
    assert_eq!(report, names);
}

#[test]
fn a_watcher_learns_about_another_worker_and_waits_20_s_at_most() {
    let mut nodes = Cluster::new(3);
    let watch = |known| Call::Watch { name: "a".into(), known };
    let first = nodes.begin(nodes.registrar("a"), watch(None));
    nodes.register("b", b"");
    assert!(nodes.answers.is_empty());
    let Answer::Registered(run) = nodes.register("a", b"") else { panic!() };
    assert_eq!(nodes.answers.remove(&first), Some(Answer::Found(Some(run))));
    assert_eq!(nodes.ask(watch(None), "a"), Answer::Found(Some(run)), "the run already differs from `known`");

    let second = nodes.begin(nodes.registrar("a"), watch(Some(run)));
    nodes.pass(Duration::from_secs(19));
    assert!(nodes.answers.is_empty());
    nodes.pass(Duration::from_secs(2));
    assert_eq!(nodes.answers.remove(&second), Some(Answer::Found(Some(run))), "the watch should time out");

    let third = nodes.begin(nodes.registrar("a"), watch(Some(run)));
    nodes.ask(Call::Unregister { name: "a".into() }, "a");
    assert_eq!(nodes.answers.remove(&third), Some(Answer::Found(None)));

    let old = nodes.registrar("a");
    let fourth = nodes.begin(old, watch(None));
    nodes.list.members[old].serves = false;
    nodes.list(&[0, 1, 2]);
    assert!(matches!(nodes.answers.remove(&fourth), Some(Answer::Elsewhere { .. })), "another node is the registrar");
    assert!(nodes.directories.iter().all(|directory| directory.watchers.is_empty()));
}

#[test]
fn a_worker_that_fails_to_restart_keeps_its_name_and_is_tried_less_and_less_often() {
    let mut nodes = Cluster::new(3);
    let names: Vec<String> = (0..40).map(|number| format!("a{number}")).collect();
    names.iter().for_each(|name| drop(nodes.register(name, b"")));
    nodes.refuses = true;
    nodes.crash(&[0]);
    let lost: Vec<_> = names.iter().filter(|name| nodes.runs(name).is_empty()).collect();
    assert!(lost.len() > 5);
    for name in &lost {
        assert!(nodes.find(name).is_some() && matches!(nodes.register(name, b""), Answer::Taken(_)), "{name}");
    }
    nodes.pass(Duration::from_secs(120));
    assert!((8 * lost.len()..14 * lost.len()).contains(&nodes.refused), "{} for {} names", nodes.refused, lost.len());
    let Answer::Unregistered(Some(_)) = nodes.ask(Call::Unregister { name: (**lost[0]).into() }, lost[0]) else {
        panic!("unregistering the name failed")
    };
    nodes.refuses = false;
    nodes.pass(Duration::from_secs(31));
    assert!(lost[1..].iter().all(|name| nodes.runs(name) == [nodes.registrar(name)]));
    assert!(nodes.runs(lost[0]).is_empty() && nodes.find(lost[0]).is_none());
    assert!(nodes.directories.iter().all(|directory| directory.tasks.is_empty()));
}

#[test]
fn a_slow_start_delays_no_other_name_and_does_not_count_as_ended() {
    let (mut nodes, names) = (Cluster::new(4), of_one_slot(2));
    let (slow, quick) = (&*names[0], &*names[1]);
    let assigned = nodes.nodes_of(slow);
    nodes.holds = true;
    let registering = nodes.begin(assigned[0], Call::Register { name: slow.into(), args: [].into() });
    let asking = nodes.begin(assigned[0], Call::Register { name: slow.into(), args: [].into() });
    let held = std::mem::take(&mut nodes.held);
    nodes.holds = false;
    assert!(matches!(nodes.register(quick, b""), Answer::Registered(_)));
    nodes.ask(Call::Unregister { name: quick.into() }, quick);
    // The registration of `quick` began after that of `slow`, and has already ended. One copy knows of that end, but
    // does not learn about `slow`.
    nodes.muted = Some(assigned[2]);
    nodes.held = held;
    nodes.release();
    nodes.pass(Duration::from_secs(2));
    let answers = [registering, asking].map(|ticket| nodes.answers.remove(&ticket));
    assert!(matches!(answers, [Some(Answer::Registered(_)), Some(Answer::Taken(_))]), "only one may win: {answers:?}");
    nodes.muted = None;
    nodes.crash(&[assigned[0]]);
    assert_eq!(nodes.runs(slow), [assigned[1]]);
}

#[test]
fn a_slot_that_exceeds_a_message_is_sent_in_parts() {
    let (mut nodes, names) = (Cluster::new(5), of_one_slot(8));
    nodes.directories.iter_mut().for_each(|directory| directory.limit(1_000, MAX_CHECKED));
    names.iter().for_each(|name| drop(nodes.register(name, &[7; 600])));
    for _ in 0..4 {
        nodes.crash(&[nodes.registrar(&names[0])]);
        assert!(names.iter().all(|name| nodes.runs(name) == [nodes.registrar(name)]));
    }
}

#[test]
fn only_a_relevant_change_of_the_list_begins_an_inquiry() {
    let mut nodes = Cluster::new(3);
    let (asked, registrar) = (nodes.asked, nodes.registrar("a"));
    nodes.list(&[0, 1, 2]);
    assert_eq!(nodes.asked, asked);
    let others: Vec<_> = (0..3).filter(|node| *node != registrar).collect();
    nodes.decide(&others);
    nodes.register("a", b"");
    nodes.decide(&[0, 1, 2]);
    assert!(nodes.registrar("a") == registrar && nodes.find("a").is_some(), "the returning registrar lost the name");
}

#[test]
fn reports_are_sent_immediately_and_requests_wait_for_them() {
    let nodes = Cluster::new(2);
    let mut directory = Directory::new(id_of(0), Mode::Available, Time::ZERO);
    let stamp = nodes.directories[0].nodes.view().unwrap().stamp;
    let asks = directory.step(Time::ZERO, Event::List(Arc::new(nodes.list.clone())));
    let [Effect::Call { id, call: Call::Ask { .. }, .. }] = asks[..] else { panic!("{asks:?}") };
    let call = Call::Ask { stamp, since: vec![], from: None };
    let report = directory.step(Time::ZERO, Event::Called { ticket: 1, from: id_of(1), call });
    assert!(matches!(report[..], [Effect::Reply { ticket: 1, answer: Answer::Report { .. } }]), "expected a report");
    let mut names = (0..).map(|number| Name::from(format!("a{number}")));
    let name = names.find(|name| directory.nodes.registrar(Slot::of(name)) == Some(id_of(0))).unwrap();
    for call in [Call::Find { name }, Call::Names { after: None, limit: 1 }] {
        assert!(directory.step(Time::ZERO, Event::Called { ticket: 2, from: id_of(1), call }).is_empty());
    }
    let answer = Some(Answer::Report { stamp, slots: vec![], next: None });
    assert_eq!(directory.step(Time::ZERO, Event::Answered { id, answer }).len(), 2, "both requests get answers");
}

#[test]
fn a_replacing_worker_gets_the_name_only_after_the_old_worker_has_ended() {
    let mut nodes = Cluster::new(3);
    nodes.register("a", b"");
    nodes.holds = true;
    nodes.events.push_back((0, Event::Attach { ticket: 1, name: "a".into(), replace: true }));
    nodes.work();
    assert!(nodes.answers.is_empty() && nodes.held.len() == 1);
    nodes.release();
    assert!(matches!(nodes.answers.remove(&1), Some(Answer::Registered(run)) if run.host == id_of(0)));
}

#[test]
fn an_attached_workers_name_is_freed_if_the_registrar_changes_during_a_replacement() {
    let mut nodes = Cluster::new(3);
    let registrar = nodes.registrar("a");
    for (node, replace) in [((registrar + 1) % 3, false), (registrar, true)] {
        nodes.events.push_back((node, Event::Attach { ticket: 1, name: "a".into(), replace }));
        nodes.work();
        nodes.holds = true;
    }
    nodes.list.members[registrar].serves = false;
    nodes.list(&[0, 1, 2]);
    nodes.release();
    assert_eq!(nodes.find("a"), None);
}

#[test]
fn memory_does_not_grow_with_registrations_that_have_ended() {
    let mut nodes = Cluster::new(3);
    for round in 0..20 {
        for number in 0..50 {
            let name = format!("a{number}");
            nodes.register(&name, &[round]);
            nodes.ask(Call::Unregister { name: (*name).into() }, &name);
        }
    }
    nodes.pass(Duration::from_secs(1));
    for directory in &nodes.directories {
        let kept = directory.states.iter().map(|(_, state)| state.records.len() + state.history.len());
        assert!(directory.states.len() <= 50 && kept.sum::<usize>() <= 50);
        assert!(directory.runs.is_empty() && directory.tasks.is_empty() && directory.pending_work().is_none());
    }
}

#[test]
#[ignore = "long"]
fn names_survive_a_crash_even_if_they_do_not_fit_into_one_message() {
    let mut nodes = Cluster::new(2);
    let names: Vec<String> = (0..60_000).map(|number| format!("device-{number}")).collect();
    names.iter().for_each(|name| drop(nodes.register(name, &[7; 20])));
    assert_eq!(nodes.running.len(), names.len());
    nodes.crash(&[0]);
    let hosts: BTreeSet<_> = nodes.running.iter().map(|(_, run)| run.host).collect();
    assert_eq!((nodes.running.len(), hosts), (names.len(), BTreeSet::from([id_of(1)])));
    nodes.list(&[0, 1]);
    assert!(names.iter().all(|name| nodes.find(name).is_some()));
}
