//! Tests of the upgrade states that nodes report and agree on. To "release" an upgrade is to finalize it, so that nodes
//! may write new data formats. A "hold" is an operator's request that prevents the release. If both are requested at
//! the same time, only one of them wins.

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;
use crate::cluster::tests::cluster_of;

const DAY: u64 = 24 * 3_600_000;
/// `NEW` is the format number of this program, and `OLD` is the format number of the previous program.
const NEW: u32 = Forms::NEWEST;
const OLD: u32 = NEW - 1;

fn reported(reads: u32, agreed: Agreed) -> UpgradeState {
    UpgradeState { reads, releasing: 0, agreed }
}

fn complete(turn: u64, since: u64) -> Agreed {
    Agreed { complete: Complete { turn, since }, ..Agreed::default() }
}

fn nodes(states: &[(u32, bool)]) -> Vec<NodeProgram> {
    let program = |(at, (reads, answers)): (usize, &(u32, bool))| NodeProgram {
        name: format!("n{}", at + 1),
        reported: reported(*reads, Agreed::default()),
        answers: *answers,
    };
    states.iter().enumerate().map(program).collect()
}

#[test]
fn a_state_survives_its_encoding_and_an_older_program_reports_none() {
    let hold = Hold { turn: 3, is_held: true, since: 5, note: "counter:1-1, since = monday note=x".into() };
    let agreed = Agreed { released: 1, hold, complete: Complete { turn: 4, since: 1_766_280_000_000 } };
    let state = UpgradeState { reads: 2, releasing: 2, agreed };
    assert_eq!(UpgradeState::read(&state.to_string()), state);
    assert_eq!(
        UpgradeState::read("reads=7 later=x released=2"),
        reported(7, Agreed { released: 2, ..Agreed::default() })
    );
    for nothing in ["", "reads", "reads=x released=99999999999999999999 hold=-1", "\u{0}"] {
        assert_eq!(UpgradeState::read(nothing), UpgradeState::default(), "{nothing:?}");
    }
    let cluster = cluster_of(&[(true, "")]);
    assert_eq!(UpgradeState::of(cluster.node("n1").unwrap()), UpgradeState::default());
}

#[test]
fn the_countdown_restarts_with_each_upgraded_node_but_not_with_a_restart() {
    let (first, old, new) =
        (reported(Forms::FIRST, Agreed::default()), reported(OLD, Agreed::default()), reported(NEW, Agreed::default()));
    let rows = [
        ("a cluster is founded", None, true, complete(0, NOT_YET), (1, 0)),
        ("the second node of a new cluster", None, true, complete(1, 0), (1, 0)),
        ("first node upgraded, from the oldest version", Some(&first), false, complete(0, NOT_YET), (1, NOT_YET)),
        ("first node upgraded, from the previous version", Some(&old), false, complete(1, 0), (2, NOT_YET)),
        ("last node upgraded", Some(&old), false, complete(2, 5), (3, NOT_YET)),
        ("a restart", Some(&new), false, complete(2, 5), (2, 5)),
        ("a new node", None, false, complete(2, 5), (3, NOT_YET)),
    ];
    for (what, before, founds, agreed, (turn, since)) in rows {
        let first = UpgradeState::first(before, agreed, founds);
        assert_eq!((first.reads, first.agreed.complete), (Forms::NEWEST, Complete { turn, since }), "{what}");
    }
}

#[test]
fn an_upgrade_is_released_a_day_after_the_last_node_came_unless_it_is_held_or_a_node_is_missing() {
    let all: &[_] = &[(NEW, true), (NEW, true)];
    let held = Hold { turn: 1, is_held: true, ..Hold::default() };
    let count = Some(UpgradeAction::StartCountdown(Complete { turn: 3, since: 9 }));
    let rows = [
        ("the countdown has not begun", complete(2, NOT_YET), all, 9, count),
        ("one node is not upgraded", complete(2, NOT_YET), &[(NEW, true), (OLD, true)], 9, None),
        ("the day is not over", complete(2, 10), all, DAY + 9, None),
        ("the day is over", complete(2, 10), all, DAY + 10, Some(UpgradeAction::Release)),
        ("one node does not answer", complete(2, 10), &[(NEW, true), (NEW, false)], DAY + 10, None),
        ("upgrades are on hold", Agreed { hold: held, ..complete(2, 10) }, all, DAY + 10, None),
        ("the cluster is new", complete(1, 0), all, 1, Some(UpgradeAction::Release)),
        ("the upgrade was released", Agreed { released: NEW, ..complete(2, 10) }, all, DAY + 10, None),
        (
            "the previous upgrade was released",
            Agreed { released: OLD, ..complete(2, 10) },
            all,
            DAY + 10,
            Some(UpgradeAction::Release),
        ),
    ];
    for (what, agreed, states, now, expected) in rows {
        assert_eq!(next_action(&agreed, &nodes(states), now, DAY), expected, "{what}");
    }
}

#[test]
fn lagging_nodes_are_named() {
    let lagging = release_blocker(&Agreed::default(), &nodes(&[(NEW, true), (OLD, true), (NEW, false)]));
    assert_eq!(lagging, Some(ReleaseBlocker::Lagging(vec!["n2".into(), "n3".into()])));
}

/// The progress of one node in the simulation below. The nodes report their states to a shared log. A node's view of
/// that log may be stale, but always includes the node's own last report.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Progress {
    Begin,
    HasReported(usize),
    Holds { forms: u32 },
    Released,
    Refused,
}

/// Appends a changed state of a node to the log, and returns its index.
fn report(log: &mut Vec<[UpgradeState; 2]>, node: usize, change: &dyn Fn(&mut UpgradeState)) -> usize {
    let mut next = log.last().unwrap().clone();
    change(&mut next[node]);
    log.push(next);
    log.len() - 1
}

/// Returns a random log entry at or after the index `since`. This simulates the view of a node whose own last report is
/// at `since`: the node may or may not have received the later entries.
fn seen(log: &[[UpgradeState; 2]], random: &mut StdRng, since: usize) -> [UpgradeState; 2] {
    log[random.random_range(since..log.len())].clone()
}

fn agreed(states: &[UpgradeState; 2]) -> Agreed {
    states.iter().map(|reported| reported.agreed.clone()).fold(Agreed::default(), Agreed::with)
}

/// Requests a hold on one node and a release on another. Their steps are interleaved randomly. Each node sees the log
/// up to a random entry, but always sees its own last report.
#[test]
fn of_a_hold_and_a_release_at_the_same_moment_one_wins() {
    let (mut held, mut released) = (0, 0);
    for seed in 0..20_000 {
        let mut random = StdRng::seed_from_u64(seed);
        // Each log entry has the states of both nodes. Node 0 sets the hold, and node 1 releases the upgrade.
        let mut log = vec![[reported(NEW, Agreed::default()), reported(NEW, Agreed::default())]];
        let mut progress = [Progress::Begin; 2];
        let is_done =
            |progress: Progress| matches!(progress, Progress::Holds { .. } | Progress::Released | Progress::Refused);
        while !progress.iter().copied().all(is_done) {
            let node = random.random_range(0..2);
            progress[node] = match (node, progress[node]) {
                (0, Progress::Begin) => Progress::HasReported(report(&mut log, 0, &|reported| {
                    reported.agreed.hold = Hold { turn: 1, is_held: true, ..Hold::default() }
                })),
                (1, Progress::Begin) => {
                    Progress::HasReported(report(&mut log, 1, &|reported| reported.releasing = NEW))
                }
                (0, Progress::HasReported(at)) => {
                    let states = seen(&log, &mut random, at);
                    if states[1].releasing == 0 {
                        Progress::Holds { forms: agreed(&states).released }
                    } else {
                        progress[0]
                    }
                }
                (_, Progress::HasReported(at)) => {
                    let states = seen(&log, &mut random, at);
                    match release_blocker(&agreed(&states), &nodes(&[(NEW, true), (NEW, true)])) {
                        None => {
                            report(&mut log, 1, &|reported| (reported.releasing, reported.agreed.released) = (0, NEW));
                            Progress::Released
                        }
                        Some(_) => {
                            report(&mut log, 1, &|reported| reported.releasing = 0);
                            Progress::Refused
                        }
                    }
                }
                (_, done) => done,
            };
        }
        let last = agreed(log.last().unwrap()).released;
        match progress {
            [Progress::Holds { forms }, Progress::Released] => assert_eq!((forms, last), (NEW, NEW), "seed {seed}"),
            [Progress::Holds { forms }, Progress::Refused] => assert_eq!((forms, last), (1, 1), "seed {seed}"),
            other => panic!("seed {seed}: {other:?}"),
        }
        *(if last == NEW { &mut released } else { &mut held }) += 1;
    }
    assert!(held > 1_000 && released > 1_000, "too few wins: {held} by the hold, {released} by the release");
}
