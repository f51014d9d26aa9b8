//! Simulates whole clusters in virtual time, with the production code from agents down to the log and QUIC. The same
//! seed gives the same run. Each run has a process of its own, because libraries keep counters in statics.
//! The README has the commands.

#![cfg(all(target_os = "linux", target_env = "gnu", target_pointer_width = "64"))]

extern crate dist_agent_core as dist_agent;

mod replay;
mod bank;
mod disaster;
mod run;
mod growth;
mod changed_code;
mod exact;
mod points;
mod job;
mod prices;
mod accounts;
mod ledger;
mod damage;
mod moves;
mod replicas;
mod cluster;
mod plan;
mod pinning;

use std::process::{Command, exit};
use std::time::Duration;

use raft_kv::TestSwitch;
use testkit::faults::Fault;
use testkit::{Random, number_from};
use tracing_subscriber::filter::Targets;
use tracing_subscriber::prelude::*;

use crate::disaster::{Bug, Change};
use crate::plan::{FIRST_FILTER_SEED, Feature, Plan};

/// If this variable is set, the process is the child that runs a seed.
const IS_CHILD: &str = "SIMULATION_CHILD";
const PLANT: &str = "SIMULATION_PLANT";

/// Futures are large in a debug build.
const STACK_BYTES: usize = 64 << 20;
/// A task that never waits would stop the virtual time, so no timeout within the run could end it.
const MAX_REAL_TIME: Duration = Duration::from_secs(900);

#[test]
fn one_seed() {
    let (seed, plant) = (number_from("SIMULATION_SEED", 2), Plant::from_variable());
    if std::env::var_os(IS_CHILD).is_some() {
        run_here(seed as u64, plant);
    }
    let run = Run::of(seed, plant);
    println!("{}", run.trace);
    run.assert_passed();
}

#[test]
#[ignore = "long"]
fn many_seeds() {
    let runs = seeds(&[30, 47, 86, 138, 140, 179])
        .into_iter()
        .map(|seed| Run::of(seed, Plant::from_variable()))
        .inspect(|run| println!("seed {}: {}", run.seed, run.verdict()));
    let failed: Vec<_> = runs.filter_map(|run| run.finding.is_some().then_some(run.seed)).collect();
    assert!(failed.is_empty(), "these seeds have failed: {failed:?}");
}

#[test]
#[ignore = "long"]
fn the_same_seed_gives_the_same_trace() {
    let mut traces = Vec::new();
    for seed in seeds(&[8, 16, 68, 1_303_034]) {
        let [first, second] = [(); 2].map(|()| Run::of(seed, None));
        first.assert_passed();
        let difference = first.trace.lines().zip(second.trace.lines()).find(|(one, other)| one != other);
        assert!(first.trace == second.trace, "two runs of the seed {seed} differ: {difference:#?}");
        assert!(first.trace.contains("have the hash") && !traces.contains(&first.trace), "{}", first.trace);
        traces.push(first.trace);
    }
}

#[test]
#[ignore = "long"]
fn a_flush_before_its_snapshot_is_found() {
    const FIRST_SEED: usize = 333;
    // The bug shows only if a node with tables loses power during a flush. Skip the seeds that can hardly do that.
    let may_find = |plan: &Plan| {
        let tears_often = plan.faults.len() <= 4 && plan.faults.contains(&Fault::TornWrite);
        let flushes_often = plan.has(Feature::Rows) && plan.scale.max_row_bytes > 1_000 && plan.max_pause_ms <= 200;
        tears_often && flushes_often && plan.memory_bytes.iter().all(Option::is_some)
    };
    Plant::EarlyFlush.find(FIRST_SEED, may_find);
}

#[test]
#[ignore = "long"]
fn a_search_that_returns_strays_is_found() {
    const FIRST_SEED: usize = 0;
    assert!(Plant::Strays.find(FIRST_SEED, is_short_with_moving_index).contains("a search is wrong"));
}

#[test]
#[ignore = "long"]
fn a_search_that_ignores_empty_pages_is_found() {
    const FIRST_SEED: usize = 10_987;
    // With these features, the run without the bug adds to the coverage of `many_seeds`.
    let may_find =
        |plan: &Plan| is_short_with_moving_index(plan) && plan.has(Feature::Aborts) && plan.has(Feature::Upgrade);
    assert!(Plant::EmptyPages.find(FIRST_SEED, may_find).contains("a search is wrong"));
}

#[test]
#[ignore = "long"]
fn a_filter_that_counts_strays_is_found() {
    const FIRST_SEED: usize = 6_001_842;
    let may_find = |plan: &Plan| is_short_with_moving_index(plan) && !plan.has(Feature::App);
    assert!(Plant::Strays.find(FIRST_SEED, may_find).contains("a filter is wrong"));
}

#[test]
#[ignore = "long"]
fn filters_meet_moves_and_mixed_releases() {
    let paths = vec!["a filter during a move", "a filter on mixed releases", "a filter on converted data"];
    let may_reach =
        |plan: &Plan| is_short_with_deploys(plan) && plan.has(Feature::Filters) && plan.has(Feature::Searches);
    assert_reached(paths, &[6_002_165], may_reach);
}

#[test]
#[ignore = "long"]
fn damaged_tables_are_replaced() {
    const MAX_SEEDS: usize = 10;
    let may_flip = |seed: &usize| {
        let plan = Plan::new(&mut Random(*seed as u64));
        let has_files = plan.bad_disk.is_some_and(|node| plan.memory_bytes[node] == Some(1 << 20));
        let is_short = plan.memory_bytes.len() == 3 && plan.rounds == 2 && plan.max_pause_ms == 200;
        has_files && is_short && plan.has(Feature::Rows) && plan.scale.max_row_bytes == 8_000
    };
    let runs = (0..).filter(may_flip).take(MAX_SEEDS).map(|seed| Run::of(seed, None));
    assert!(runs.inspect(Run::assert_passed).any(|run| run.trace.contains("a bit flips")), "no table was damaged");
}

#[test]
#[ignore = "long"]
fn backlogs_cron_timers_and_reasons_meet_the_other_features() {
    let has_all = |plan: &Plan| {
        use Feature::*;
        let has_features =
            [Timers, Rewind, End, Erase, Purge, Moves, Upgrade, Bystanders].into_iter().all(|it| plan.has(it));
        let is_small = plan.scale.max_row_bytes == 300 && plan.max_pause_ms == 200;
        // A backlog is only visible on a node that does not park it.
        let is_mixed = plan.memory_bytes.contains(&Some(1 << 20)) && plan.memory_bytes.contains(&Some(128 << 20));
        has_features && is_small && plan.faults.contains(&Fault::FullDisk) && is_mixed
    };
    let paths = vec![
        "a backlog in a held upgrade",
        "a moved backlog",
        "a backlog at Trickle",
        "a backlog at Rewind",
        "a backlog at End",
        "a backlog at Erase",
        "a backlog from a saved cell",
        "a backlog on full disks",
        "a parked backlog",
        "a full batch",
        "a cron timer that has fired",
        "a refusal with a reason",
        "a call of a missing agent",
        "a cron timer that is put back",
    ];
    assert_reached(paths, &[253_999, 124_497, 172_465], has_all);
    assert_reached(vec!["a backlog from pages"], &[], |plan| {
        plan.scale.max_rows > 1_000 && !plan.has(Feature::Rows) && plan.max_pause_ms == 1_500
    });
}

#[test]
#[ignore = "long"]
fn callbacks_and_the_ids_of_timers_meet_the_other_features() {
    assert_reached(vec!["a callback of an ended agent", "a restored timer that delivers"], &[457, 5_535], |plan| {
        use Feature::*;
        let has_features = [Timers, Effects, Rewind, End, Erase, Restore, Moves].into_iter().all(|it| plan.has(it));
        let is_small = plan.scale.max_row_bytes == 300 && plan.max_pause_ms == 200 && !plan.has(Upgrade);
        has_features && is_small && plan.memory_bytes.contains(&Some(1 << 20)) && plan.faults.contains(&Fault::FullDisk)
    });
}

#[test]
#[ignore = "long"]
fn forgetting_meets_the_other_features() {
    let has_all = |plan: &Plan| {
        use Feature::*;
        let has_features = [Rows, Listeners, Repeats, Rewind, Purge, Restore, Moves].into_iter().all(|it| plan.has(it));
        let is_small = plan.scale.max_row_bytes == 300 && plan.max_pause_ms == 200 && !plan.has(App);
        let parks = plan.memory_bytes.contains(&Some(1 << 20));
        has_features && is_small && parks && plan.has(Upgrade) && plan.faults.contains(&Fault::FullDisk)
    };
    let seeds = (plan::FIRST_FORGET_SEED as usize..).filter(|seed| has_all(&Plan::new(&mut Random(*seed as u64))));
    assert_reached(
        vec!["a forgotten secret", "a rewind to a forgotten time"],
        &Vec::from_iter(seeds.take(20)),
        has_all,
    );
}

#[test]
#[ignore = "long"]
fn refusals_outlive_erasures_also_after_an_upgrade() {
    let cases = [("an erased refusal", false, 7_003_334), ("an erased refusal after an upgrade", true, 7_032_036)];
    for (path, is_upgraded, first_seed) in cases {
        let may_reach = |plan: &Plan| {
            use Feature::*;
            let is_small = plan.scale.max_row_bytes == 300 && plan.max_pause_ms == 20 && !plan.has(App);
            is_small && plan.has(Upgrade) == is_upgraded && [Repeats, Erase, Moves].into_iter().all(|it| plan.has(it))
        };
        let seeds = (first_seed..).filter(|seed: &usize| may_reach(&Plan::new(&mut Random(*seed as u64))));
        assert_reached(vec![path], &Vec::from_iter(seeds.take(500)), |_| true);
    }
}

#[test]
#[ignore = "long"]
fn refreshed_indexes_meet_the_other_features() {
    let has_all = |plan: &Plan| {
        use Feature::*;
        let is_small = is_short_with_moving_index(plan) && plan.pairs == 1 && !plan.has(App) && !plan.has(Bystanders);
        let has_features = [Refresh, Effects, Restore].into_iter().all(|it| plan.has(it));
        is_small && has_features && plan.memory_bytes.contains(&Some(1 << 20)) && plan.faults.contains(&Fault::FullDisk)
    };
    let seeds =
        (plan::FIRST_REFRESH_SEED as usize + 98_850..).filter(|seed| has_all(&Plan::new(&mut Random(*seed as u64))));
    let paths = vec!["a refresh after a changed body", "a refresh after a check"];
    assert_reached(paths, &Vec::from_iter(seeds.take(20)), has_all);
}

#[test]
#[ignore = "long"]
fn the_data_of_an_app_meets_the_other_features() {
    let paths = vec![
        "an app in a held upgrade",
        "a task at a split",
        "a parked task",
        "a task at Rewind",
        "a task at End",
        "a task at Erase",
        "a task at Restore",
        "a task on full disks",
    ];
    assert_reached(paths, &[1_119_241, 1_312_550, 1_344_927], |plan| {
        use Feature::*;
        let has_features = [App, Rewind, End, Erase, Purge, Moves, Upgrade].into_iter().all(|it| plan.has(it));
        let is_mixed = plan.memory_bytes.contains(&Some(1 << 20)) && plan.memory_bytes.contains(&Some(128 << 20));
        has_features && plan.scale.max_row_bytes == 300 && plan.faults.contains(&Fault::FullDisk) && is_mixed
    });
}

#[test]
#[ignore = "long"]
fn the_releases_and_tasks_of_an_app_meet_the_other_features() {
    let paths = vec!["a rollback of an app on hold", "an app without its old version", "each end of a task"];
    assert_reached(paths, &[2_066_081], is_short_with_deploys);
}

/// The filter for heavy tests finds only those in a module.
mod deploys {
    use super::*;

    #[test]
    #[ignore = "long"]
    fn heavy_deploys_take_each_way_back() {
        let paths = vec![
            "a rollback of some nodes' app",
            "a rewind of a converted till",
            "a restore of a converted till",
            "a task that a fault has repeated",
        ];
        assert_reached(paths, &[2_099_315, 2_068_137], is_short_with_deploys);
    }
}

#[test]
#[ignore = "long"]
fn changed_code_keeps_the_past_and_a_planted_difference_is_found() {
    let runs = Vec::from_iter((changed_code::FIRST_SEED..).take(4).map(|seed| Run::of(seed, None)));
    runs.iter().for_each(Run::assert_passed);
    assert!(runs[1].trace.contains("reached: a planted difference"), "{}", runs[1].trace);
}

#[test]
#[ignore = "long"]
fn a_cluster_grows_and_shrinks_amid_faults_listings_and_backups() {
    let run = Run::of(growth::FIRST_SEED, None);
    run.assert_passed();
    assert!(run.trace.contains("reached: 5 even nodes"), "{}", run.trace);
}

#[test]
#[ignore = "long"]
fn a_stale_term_in_a_proof_is_found() {
    let finding = Plant::StaleTerms.find(growth::FIRST_SEED, |_| true);
    assert!(finding.contains("a former leader has listed"), "{finding}");
}

#[test]
#[ignore = "long"]
fn a_target_without_room_is_found() {
    let finding = Plant::EndlessRoom.find(growth::FIRST_SEED, |_| true);
    assert!(finding.contains("which has no room"), "{finding}");
}

#[test]
#[ignore = "long"]
fn killed_backups_and_restores_survive_a_disaster() {
    // The second seed restores a file.
    let runs = [0, 3].map(|offset| Run::of(disaster::FIRST_SEED + offset, None));
    runs.iter().for_each(Run::assert_passed);
    for path in [
        "a killed point",
        "a checked point of changes",
        "a repeated restore",
        "a backup of a deleted tenant",
        "a drill with restarts",
    ] {
        assert!(runs.iter().any(|run| run.trace.contains(&format!("reached: {path}\n"))), "{path}");
    }
}

#[test]
#[ignore = "long"]
fn an_early_release_of_timers_is_found() {
    let finding = Plant::InBackups(Bug::EarlyRelease).find(disaster::FIRST_SEED, |_| true);
    assert!(finding.contains("a timer has created a purse before its restore"), "{finding}");
}

#[test]
#[ignore = "long"]
fn a_copy_that_acts_is_found() {
    let finding = Plant::InBackups(Bug::NoDrill).find(disaster::FIRST_SEED, |_| true);
    assert!(finding.contains("during the drill"), "{finding}");
}

#[test]
#[ignore = "long"]
fn a_change_that_a_point_misses_is_found() {
    for change in Change::ALL {
        let finding = Plant::InBackups(Bug::Missed(change)).find(disaster::FIRST_SEED, |_| true);
        assert!(finding.contains("misses a change of") && finding.contains("note0"), "{change:?}: {finding}");
    }
}

#[test]
#[ignore = "long"]
fn a_backup_that_reads_later_tenants_is_found() {
    let finding = Plant::InBackups(Bug::PresentTenants).find(disaster::FIRST_SEED, |_| true);
    assert!(finding.contains("other tenants or agents than its moment"), "{finding}");
}

#[test]
#[ignore = "long"]
fn transactions_meet_the_other_features() {
    let runs = [0, 1].map(|offset| Run::of(bank::FIRST_SEED + offset, None));
    runs.iter().for_each(Run::assert_passed);
    let paths = ["a transaction in a held upgrade", "a lock during a move", "an overdue lock", "a restored bank"];
    for path in paths.into_iter().chain(["a driver is cut off", "an erased participant", "a rewound participant"]) {
        assert!(runs.iter().any(|run| run.trace.contains(&format!("reached: {path}\n"))), "{path}");
    }
}

/// Runs short seeds with effects and restores, until each of the paths was reached.
fn assert_reached(mut paths: Vec<&str>, first_seeds: &[usize], may_reach: fn(&Plan) -> bool) {
    const MAX_SEEDS: usize = 20;
    let is_wanted = |seed: &usize| {
        let plan = Plan::new(&mut Random(*seed as u64));
        let is_short = plan.memory_bytes.len() == 3 && plan.rounds == 2;
        is_short && plan.has(Feature::Effects) && plan.has(Feature::Restore) && may_reach(&plan)
    };
    for seed in first_seeds.iter().copied().chain(0..).filter(is_wanted).take(MAX_SEEDS) {
        let run = Run::of(seed, None);
        run.assert_passed();
        paths.retain(|path| !run.trace.contains(&format!("reached: {path}\n")));
        println!("still missing after the seed {seed}: {paths:?}");
        if paths.is_empty() {
            return;
        }
    }
    panic!("no seed has reached {paths:?}");
}

fn is_short_with_deploys(plan: &Plan) -> bool {
    use Feature::*;
    let is_short = plan.pairs == 1 && plan.max_pause_ms == 1_500 && plan.scale.max_row_bytes == 300;
    is_short && !plan.has(Bystanders) && [Deploys, Rewind, Moves].into_iter().all(|it| plan.has(it))
}

fn is_short_with_moving_index(plan: &Plan) -> bool {
    let is_short = plan.memory_bytes.len() == 3 && plan.rounds == 2 && plan.max_pause_ms == 1_500;
    is_short && plan.scale.max_row_bytes == 300 && plan.has(Feature::Moves) && plan.has(Feature::ShortPages)
}

/// Returns the seeds that the variables ask for. The usual ones have short runs with many features, because a debug
/// build is slow.
fn seeds(usual: &[usize]) -> Vec<usize> {
    if ["SIMULATION_SEED", "SIMULATION_SEEDS"].iter().all(|name| std::env::var_os(name).is_none()) {
        return usual.to_vec();
    }
    (number_from("SIMULATION_SEED", 0)..).take(number_from("SIMULATION_SEEDS", usual.len())).collect()
}

/// A planted bug.
#[derive(Debug, Clone, Copy)]
enum Plant {
    EarlyFlush,
    Strays,
    EmptyPages,
    StaleTerms,
    EndlessRoom,
    InBackups(Bug),
    InTransactions(TestSwitch),
}

impl Plant {
    fn from_variable() -> Option<Self> {
        let name = std::env::var(PLANT).ok()?;
        let mut all = vec![Self::EarlyFlush, Self::Strays, Self::EmptyPages, Self::StaleTerms, Self::EndlessRoom];
        all.extend(
            Change::ALL
                .map(Bug::Missed)
                .into_iter()
                .chain([Bug::EarlyRelease, Bug::NoDrill, Bug::PresentTenants])
                .map(Self::InBackups),
        );
        all.extend(bank::BUGS.map(|(bug, ..)| Self::InTransactions(bug)));
        let plant = all.iter().copied().find(|plant| format!("{plant:?}") == name);
        assert!(plant.is_some(), "{PLANT} is {name:?}: set it to one of {all:?}");
        plant
    }

    /// Returns the finding of a seed that fails only with this bug. If the search takes long, set `first_seed` to the
    /// seed that it has printed.
    fn find(self, first_seed: usize, may_find: fn(&Plan) -> bool) -> String {
        const MAX_SEEDS: usize = 30;
        let seeds = number_from("SIMULATION_SEED", first_seed)..;
        let seeds = seeds.filter(|seed| may_find(&Plan::new(&mut Random(*seed as u64))));
        let runs = seeds.take(MAX_SEEDS).map(|seed| Run::of(seed, Some(self)));
        let mut runs = runs.inspect(|run| println!("{self:?}, seed {}: {}", run.seed, run.verdict()));
        let (seed, finding) =
            runs.find_map(|run| Some((run.seed, run.finding?))).expect("a seed finds the planted bug");
        // Another test runs that seed without a bug.
        if seed != growth::FIRST_SEED && seed != disaster::FIRST_SEED {
            Run::of(seed, None).assert_passed();
        }
        finding
    }
}

/// The result of a child process.
struct Run {
    seed: usize,
    plant: Option<Plant>,
    trace: String,
    finding: Option<String>,
}

impl Run {
    fn of(seed: usize, plant: Option<Plant>) -> Self {
        let mut child = Command::new(std::env::current_exe().unwrap());
        child.args(["--exact", "one_seed", "--nocapture"]).env(IS_CHILD, "1").env("SIMULATION_SEED", seed.to_string());
        // The child ends without running destructors, so it cannot remove its own temporary files.
        let directory = tempfile::tempdir().unwrap();
        child.env("TMPDIR", directory.path());
        let output = child.env_remove(PLANT).envs(plant.map(|plant| (PLANT, format!("{plant:?}")))).output().unwrap();
        let finding = format!("{}\n{}", output.status, String::from_utf8_lossy(&output.stderr).trim_end());
        // The test harness prints this line on a slow machine.
        let notice = "test one_seed has been running for over 60 seconds\n";
        let (trace, finding) = (String::from_utf8_lossy(&output.stdout).replace(notice, ""), Some(finding));
        Self { seed, plant, trace, finding: finding.filter(|_| !output.status.success()) }
    }

    fn verdict(&self) -> String {
        let Some(finding) = &self.finding else { return "no finding".into() };
        let plant = self.plant.map(|plant| format!("{PLANT}='{plant:?}' ")).unwrap_or_default();
        let profile = if cfg!(debug_assertions) { "" } else { " --release" };
        let command = format!("{plant}SIMULATION_SEED={} cargo test{profile} -p simulation one_seed", self.seed);
        format!("{finding}\nTo repeat this run, with its trace:\n    {command}")
    }

    #[track_caller]
    fn assert_passed(&self) {
        assert!(self.finding.is_none(), "{}", self.verdict());
    }
}

/// Runs a seed, and ends the process. Any panic is a finding, even if a node would restart its task.
fn run_here(seed: u64, plant: Option<Plant>) -> ! {
    let report = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        report(panic);
        exit(1)
    }));
    if let Ok(filter) = std::env::var("SIMULATION_LOG") {
        let log = tracing_subscriber::fmt::layer().without_time().with_ansi(false);
        tracing_subscriber::registry().with(log.with_filter(filter.parse::<Targets>().unwrap())).init();
    }
    let run = move || {
        pinning::pin(seed);
        match plant {
            Some(Plant::EarlyFlush) => rafted_value::plant_early_flush(),
            Some(Plant::Strays) => TestSwitch::ReturnStrays.enable(),
            Some(Plant::EmptyPages) => TestSwitch::IgnoreEmptyPages.enable(),
            Some(Plant::InTransactions(bug)) => bug.enable(),
            Some(Plant::StaleTerms) => rafted_value::plant_stale_terms(),
            Some(Plant::EndlessRoom | Plant::InBackups(_)) | None => {}
        }
        let mut random = Random(seed);
        if seed >= bank::FIRST_SEED as u64 {
            bank::run(random);
            exit(0)
        }
        if seed >= FIRST_FILTER_SEED {
            replay::record(seed, || run::run(&Plan::new(&mut random), random));
            exit(0)
        }
        if seed >= disaster::FIRST_SEED as u64 {
            disaster::run(seed, random, if let Some(Plant::InBackups(bug)) = plant { Some(bug) } else { None });
            exit(0)
        }
        if seed >= growth::FIRST_SEED as u64 {
            growth::run(seed, random, matches!(plant, Some(Plant::EndlessRoom)));
            exit(0)
        }
        if seed >= changed_code::FIRST_SEED as u64 {
            changed_code::run(seed, random);
            exit(0)
        }
        replay::record(seed, || run::run(&Plan::new(&mut random), random));
        exit(0)
    };
    // Use a new thread, because this one has already drawn the random keys of its hash maps.
    std::thread::Builder::new().stack_size(STACK_BYTES).spawn::<_, ()>(run).unwrap();
    std::thread::sleep(MAX_REAL_TIME);
    panic!("the run has not ended within {MAX_REAL_TIME:?}; a task may be looping without waiting");
}
