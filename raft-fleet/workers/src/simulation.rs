//! Simulates a registry of named workers on several nodes. Clocks run at different speeds, and messages are delayed or
//! lost. Nodes crash, hang, are partitioned, join and leave. Each seed determines one simulation. Faults are injected
//! in several phases. Invariants are checked continuously, and again after each phase.

mod ledger;
mod planted_bug;
mod world;

use std::ops::Range;
use std::panic::{AssertUnwindSafe, catch_unwind};

use crate::names::directory::Mode;
use planted_bug::PlantedBug;
use world::World;

/// The first seeds, which take only seconds.
const SEEDS: Range<u64> = 0..15;
/// Further seeds.
const LONG_SEEDS: Range<u64> = 15..50;

fn variable(name: &str) -> Option<u64> {
    std::env::var(name).ok()?.parse().ok()
}

/// Returns `seeds`, unless environment variables override them. `FLEET_WORKERS_SEED` sets the first seed, and
/// `FLEET_WORKERS_SEEDS` sets the number of seeds.
fn wanted(seeds: Range<u64>) -> Range<u64> {
    let first = variable("FLEET_WORKERS_SEED");
    match (first, variable("FLEET_WORKERS_SEEDS")) {
        (None, None) => seeds,
        (first, count) => first.unwrap_or(0)..first.unwrap_or(0) + count.unwrap_or(1),
    }
}

/// Runs one seed. An error says which invariant was violated.
fn run(mode: Mode, bug: PlantedBug, seed: u64) -> Result<(), String> {
    let result = catch_unwind(AssertUnwindSafe(|| World::new(mode, bug, seed).run()));
    result.unwrap_or_else(|panic| Err(format!("panicked: {:?}", panic.downcast_ref::<String>())))
}

fn check_all(mode: Mode, seeds: Range<u64>) {
    let seeds = wanted(seeds);
    let count = seeds.end - seeds.start;
    let failed: Vec<_> = seeds.filter_map(|seed| Some((seed, run(mode, PlantedBug::Nothing, seed).err()?))).collect();
    let shown: Vec<_> = failed.iter().take(5).map(|(seed, what)| format!("\n  seed {seed}: {what}")).collect();
    assert!(failed.is_empty(), "{mode:?}: {} of {} seeds failed:{}", failed.len(), count, shown.concat());
}

#[test]
#[ignore = "long"]
fn in_available_mode_each_registered_name_has_exactly_one_worker_after_the_faults() {
    check_all(Mode::Available, SEEDS);
}

#[test]
fn consistent_names_never_run_twice() {
    check_all(Mode::Consistent, SEEDS);
}

#[test]
#[ignore = "long"]
fn heavy_the_invariants_hold_for_many_seeds() {
    check_all(Mode::Available, LONG_SEEDS);
    check_all(Mode::Consistent, LONG_SEEDS);
}

#[test]
#[ignore = "long"]
fn planted_bugs_are_found() {
    for (bug, mode, seeds) in planted_bug::ALL {
        let found = seeds.clone().find(|&seed| run(mode, bug, seed).is_err());
        let seed = found.unwrap_or_else(|| panic!("none of the seeds {seeds:?} finds the planted bug {bug:?}"));
        println!("{bug:?} was found with seed {seed}");
    }
}
