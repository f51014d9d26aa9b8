//! A deterministic simulation of the whole crate in virtual time. It runs the real code of replicas, openraft,
//! sessions, snapshots and the log. The network and the disks are simulated, and many faults are injected into both.
//! The same seed gives the same trace of events.
//!
//! ```text
//!   world    injects random faults; at the end, repairs all of them and waits for recovery
//!     |-- node      disk, store, the log's task, replica      |-- client    appends, reads, retries; keeps a history
//!     |-- members   moves the group to other nodes            |-- network   delays, losses, partitions
//!     '-- checker   checks at every step: one leader per term, one state per log index
//!           |-- ledger    commands and answers: each runs once, none is lost, no read is stale
//!           '-- counts    checks that each kind of event happens often enough
//!   plant    deliberately planted bugs, which the simulation must find
//!   thread_races   runs the same nodes, clients and checks on real threads and in real time, instead of `world`
//! ```
//!
//! `RAFTED_VALUE_SEEDS=1000 cargo test --release -p rafted-value simulation` runs 1,000 seeds instead of the default
//! few. They begin at `RAFTED_VALUE_FIRST_SEED`, or at 0. `RAFTED_VALUE_SEED=17` runs one seed and prints its events.
//!
//! The simulation runs the crate's production code, including openraft. It replaces only the parts that depend on the
//! machine: time (`clock.rs`), tasks and randomness (`runtime.rs`), threads (`runtime/threads.rs`) and the disk
//! (`disk.rs`). To get the same trace from the same seed, the crate's `select!` calls poll their branches in a fixed
//! order, and its watch channels wake their receivers in a fixed order (`checked_locks::Published`).

mod thread_races;
mod world;
mod members;
mod node;
mod client;
mod network;
mod settings;
mod history;
mod clock;
mod value;
mod decider;
mod checker;
mod plant;
mod ledger;
mod counts;

use std::ops::Range;

use self::counts::Counts;
use self::plant::Plant;
use self::world::run;

/// The seeds for the default tests.
const SEEDS: Range<u64> = 0..3;

/// The seeds for the long tests.
const LONG_SEEDS: Range<u64> = 3..9;

fn variable(name: &str) -> Option<u64> {
    std::env::var(name).ok()?.parse().ok()
}

#[test]
fn nothing_acknowledged_is_lost_and_nothing_runs_twice() {
    let one = variable("RAFTED_VALUE_SEED").map(|seed| seed..seed + 1);
    let first = variable("RAFTED_VALUE_FIRST_SEED").unwrap_or(0);
    run_all(one.or(variable("RAFTED_VALUE_SEEDS").map(|seeds| first..first + seeds)).unwrap_or(SEEDS));
}

#[test]
#[ignore = "long"]
fn nothing_acknowledged_is_lost_and_nothing_runs_twice_by_many_seeds() {
    run_all(LONG_SEEDS);
}

fn run_all(seeds: Range<u64>) {
    let mut counts = Counts::default();
    let count = seeds.end - seeds.start;
    for seed in seeds {
        let report = run(seed, Plant::Nothing).unwrap_or_else(|error| panic!("{error}"));
        if count == 1 {
            return println!("{report:?}");
        }
        counts.add_all(&report.counts);
    }
    println!("{count} seeds: {counts:?}");
    let too_few = counts.too_few(count);
    assert!(too_few.is_empty(), "{too_few:?} of {counts:?}");
}

#[test]
fn the_same_seed_gives_the_same_trace() {
    check_trace(0);
}

#[test]
#[ignore = "long"]
fn the_same_seed_gives_the_same_trace_whichever_it_is() {
    check_trace(17);
}

fn check_trace(seed: u64) {
    let first = run(seed, Plant::Nothing).unwrap_or_else(|error| panic!("{error}"));
    let again = run(seed, Plant::Nothing).unwrap_or_else(|error| panic!("{error}"));
    assert_eq!(first, again, "seed {seed}");
}

/// The maximum number of seeds that a test runs while it searches for a planted bug. The bugs that are hardest to find
/// have needed up to 57 seeds.
const SEEDS_TO_FIND: u64 = 300;

/// Returns the first seed for which the planted bug causes an error that contains `words`. The seed may differ after
/// any change to the crate.
fn found(plant: Plant, words: &str) -> u64 {
    found_from(0, plant, words)
}

/// Like [`found`], but begins at the seed `first`. If a search takes long, pass the seed that it has printed.
fn found_from(first: u64, plant: Plant, words: &str) -> u64 {
    let finds = |&seed: &u64| {
        let reported = run(seed, plant).err().map(|error| error.lines().next().unwrap_or("").to_owned());
        reported.is_some_and(|reported| {
            println!("{reported}");
            reported.contains(words)
        })
    };
    (first..first + SEEDS_TO_FIND)
        .find(finds)
        .unwrap_or_else(|| panic!("{plant:?} was not found with {SEEDS_TO_FIND} seeds"))
}

#[test]
fn an_acknowledgement_before_the_sync_is_found() {
    println!("found with seed {}", found(Plant::AcknowledgeBeforeSync, "acknowledged"));
}

#[test]
#[ignore = "long"]
fn a_forgotten_vote_is_found() {
    println!("found with seed {}", found(Plant::ForgetVote, "votes for"));
}

#[test]
#[ignore = "long"]
fn a_stale_read_is_found() {
    println!("found with seed {}", found(Plant::StaleRead, "a read sees"));
}

#[test]
fn sessions_that_a_snapshot_drops_are_found() {
    println!("found with seed {}", found(Plant::DropSessions, "runs twice"));
}

#[test]
fn a_decision_that_runs_on_any_state_is_found() {
    println!("found with seed {}", found(Plant::CompareNoNames, "decided on"));
}

#[test]
fn a_decision_of_an_earlier_term_is_found() {
    println!("found with seed {}", found(Plant::CompareNoTerms, "decided on"));
}

#[test]
fn a_decision_while_commands_are_on_their_way_is_found() {
    println!("found with seed {}", found_from(224, Plant::DecideTooEarly, "decided on"));
}

#[test]
fn a_follower_that_keeps_conflicting_entries_is_found() {
    println!("found with seed {}", found_from(56, Plant::KeepSuffix, "is next"));
}
