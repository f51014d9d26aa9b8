//! Measures three nodes whose data is five times as large as their memory. The nodes get all requests over HTTP, so
//! any `dist-agent` program can be measured.
//!
//! Loading the data takes minutes, so most *phases* share one cluster. If a phase fails, the nodes that have ended are
//! started again, and the next phase runs.

mod grow;
mod chart;
mod aged;
mod upgrade;
mod points;
mod operations;
mod idle;
pub mod rates;
pub mod run;
mod writes;
mod data;
pub mod servers;
pub mod api;

use std::time::Instant;

use anyhow::{Context, Result, ensure};
use dist_agent_dev::signals;

use self::data::TENTHS;
use self::run::Run;
use self::servers::{MIB, Memory, Servers};
use crate::options::{Options, Phase};
use crate::row::{Rounds, Row, Target};

type Work = fn(&mut Run<'_>, &mut Servers) -> Result<()>;

/// The work on the shared cluster, in its order. A step runs if any of its phases is selected. A step without phases
/// always runs.
const STEPS: &[(&str, &[Phase], Work)] = &[
    ("load-tenth", &[], |run, servers| load(run, servers, "load-tenth", 1)),
    ("restart-tenth", &[Phase::Restart], operations::restart_with_a_tenth),
    ("load", &[], |run, servers| load(run, servers, "load-rest", TENTHS)),
    ("restart", &[Phase::Restart], operations::restart),
    ("failover", &[Phase::Failover], operations::failover),
    ("timers", &[Phase::Timers], idle::timers),
    ("idle", &[Phase::Idle], idle::cpu),
    ("counters", &[Phase::Counters], rates::counters),
    ("spread", &[Phase::Spread], rates::spread),
    ("split", &[Phase::Split], operations::split),
    ("replace", &[Phase::Replace], operations::replace),
    ("backup", &[Phase::Backup, Phase::Restore], operations::back_up),
    ("points", &[Phase::Points], points::measure),
    ("check", &[Phase::Check, Phase::Failover], operations::check),
    ("delete", &[Phase::Delete], idle::delete),
];

/// The phases that do not need the shared cluster.
const SEPARATE: [Phase; 4] = [Phase::Upgrade, Phase::Aged, Phase::Grow, Phase::Compare];
/// The rows whose times the phase `compare` takes, each with the name of its result.
const COMPARED: [(&str, &str); 3] =
    [("split", "compare-split"), ("backup", "compare-backup"), ("restore", "compare-restore")];
/// The times of a run count only if these rows are 0.
const FAULTS: [&str; 3] = ["failed-phases", "ended-nodes", "restore-faults"];

/// Measures all rows.
pub fn measure(options: &Options) -> Result<Vec<Row>> {
    signals::install().context("cannot install signal handlers")?;
    run_phases(options)
}

fn run_phases(options: &Options) -> Result<Vec<Row>> {
    let (mut run, phases) = (Run::new(options)?, &options.disk.phases);
    let selects = |any: &[Phase]| any.is_empty() || phases.is_empty() || any.iter().any(|one| phases.contains(one));
    if phases.is_empty() || phases.iter().any(|phase| !SEPARATE.contains(phase)) {
        let mut servers = run.start(&run.program, Memory::Limited)?;
        for (name, _, work) in STEPS.iter().filter(|(_, phases, _)| selects(phases)) {
            step(&mut run, &mut servers, name, *work);
        }
    }
    // Each cluster is deleted before the next one gets its data, to save disk space.
    if selects(&[Phase::Restore]) {
        let servers = run.start(&run.program, Memory::Limited);
        step_alone(&mut run, servers, "restore", operations::restore);
    }
    match (selects(&[Phase::Upgrade]), &options.disk.old_program) {
        (true, Some(old)) => {
            let servers = run.start(old, Memory::Unlimited);
            step_alone(&mut run, servers, "upgrade", upgrade::measure);
        }
        (true, None) => println!("skipped: the upgrade (pass --old-program FILE)"),
        (false, _) => {}
    }
    if selects(&[Phase::Aged]) {
        let servers = run.start(&run.program, Memory::Limited);
        step_alone(&mut run, servers, "aged", aged::measure);
    }
    if selects(&[Phase::Grow]) {
        let servers = run.start(&run.program, Memory::Unlimited);
        step_alone(&mut run, servers, "grow", grow::measure);
    }
    if phases.contains(&Phase::Compare)
        && let Err(error) = compare(&mut run)
    {
        run.fail("compare", &error);
    }
    run.figure("ended-nodes", "nodes", run.ended_nodes as f64, Some(Target::AtMost(0.0)));
    run.figure("failed-phases", "phases", run.failures as f64, Some(Target::AtMost(0.0)));
    Ok(run.rows)
}

/// Runs a split, a backup and a restore with both programs in turns, each time on new clusters.
fn compare(run: &mut Run<'_>) -> Result<()> {
    let mut options = run.options.clone();
    options.disk.phases = vec![Phase::Split, Phase::Restore];
    let programs = [run.program.clone(), options.disk.old_program.take().context("pass --old-program")?];
    let mut times: [[Rounds; 2]; COMPARED.len()] = Default::default();
    for _ in 0..run.options.rounds {
        for (side, program) in programs.iter().enumerate() {
            println!("{}:", program.display());
            options.disk.program = Some(program.clone());
            let rows = run_phases(&options)?;
            let value = |name: &str| rows.iter().find(|row| row.name == name).map_or(f64::NAN, |row| row.value);
            for name in FAULTS {
                ensure!(value(name) == 0.0, "{name} is {} with {}", value(name), program.display());
            }
            for ((name, _), times) in COMPARED.into_iter().zip(&mut times) {
                times[side].add(value(name), None);
            }
        }
    }
    for ((_, name), [ours, old]) in COMPARED.into_iter().zip(&times) {
        run.add(Row::against(name, "s", ours, ("the old program", old), None));
    }
    Ok(())
}

fn load(run: &mut Run<'_>, servers: &mut Servers, name: &str, tenths: u64) -> Result<()> {
    let start = Instant::now();
    while run.data.tenths < tenths {
        servers.api.begin_phase();
        run.data.load_tenth(&servers.api)?;
        println!("  {} of {TENTHS} tenths after {:.0?}: {}", run.data.tenths, start.elapsed(), servers.summary());
    }
    run.figure(name, "s", start.elapsed().as_secs_f64(), None);
    // A shard that has grown too large is split, which would disturb the next phases.
    servers.wait_for("/v1/keyspaces/agents", |found| found["moves"] == 0).map(drop)
}

/// Runs a step that has its own cluster.
fn step_alone(run: &mut Run<'_>, servers: Result<Servers>, name: &str, work: Work) {
    match servers {
        Ok(mut servers) => step(run, &mut servers, name, work),
        Err(error) => run.fail(name, &error),
    }
}

fn step(run: &mut Run<'_>, servers: &mut Servers, name: &str, work: Work) {
    if signals::interrupted() {
        return;
    }
    println!("{name} …");
    let start = Instant::now();
    servers.api.begin_phase();
    let (result, peak) = servers.with_peak_memory(|servers| {
        servers.start_missing()?;
        work(run, servers)
    });
    if let Err(error) = result {
        run.fail(name, &error);
        println!("{}", servers.nodes.log_tails());
    }
    if servers.memory == Memory::Limited {
        let setting = ("the setting", servers.max_memory / MIB);
        run.ratio(&format!("{name}-memory"), "MiB", peak as f64 / MIB, setting, Some(Target::AtMost(1.0)));
    }
    run.ended_nodes += servers.take_ended();
    println!("  after {:.0?}: {}", start.elapsed(), servers.summary());
    servers.print_problems();
}
