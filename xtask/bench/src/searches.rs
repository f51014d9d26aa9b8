//! Measures indexes: their cost per command, the time to build them, and searches among many orders.
//!
//! Loading the orders takes minutes, so most *phases* share one cluster. If a phase fails, the next one runs.

mod phases;
mod pages;
mod orders;
pub mod program;

use std::time::Instant;

use anyhow::{Context, Result};
use dist_agent_dev::signals;

use self::phases::Phases;
use self::program::{INDEXED, PLAIN};
use crate::disk::servers::Servers;
use crate::machine::raise_open_file_limit;
use crate::options::{Options, SearchPhase};
use crate::row::Row;

type Work<'a> = &'a dyn Fn(&mut Phases<'_>, &mut Servers) -> Result<()>;

/// Measures all rows.
pub fn measure(options: &Options) -> Result<Vec<Row>> {
    signals::install().context("cannot install signal handlers")?;
    raise_open_file_limit();
    let (mut phases, selected) = (Phases::new(options)?, &options.searches.search_phases);
    if selected.contains(&SearchPhase::Commands) {
        println!("commands …");
        phases.commands().unwrap_or_else(|error| phases.run.fail("commands", &error));
    }
    if selected.iter().any(|phase| *phase != SearchPhase::Commands) {
        on_shared_cluster(options, &mut phases).unwrap_or_else(|error| phases.run.fail("start", &error));
    }
    let mut run = phases.run;
    run.faults("ended-nodes", "nodes", run.ended_nodes as u64);
    run.faults("failed-phases", "phases", run.failures as u64);
    Ok(run.rows)
}

fn on_shared_cluster(options: &Options, phases: &mut Phases<'_>) -> Result<()> {
    let selects = |phase: SearchPhase| options.searches.search_phases.contains(&phase);
    let counts: &[u32] = if selects(SearchPhase::Shards) { &options.searches.shards[..] } else { &[] };
    let in_one_shard = [SearchPhase::Backfill, SearchPhase::Find, SearchPhase::Report, SearchPhase::Deletions];
    let needs_one = in_one_shard.into_iter().any(selects);
    let first_count = counts.first().copied().filter(|_| !needs_one).unwrap_or(1);
    let servers = &mut phases.start(if selects(SearchPhase::Backfill) { PLAIN } else { INDEXED })?;
    if !step(phases, servers, "load", &|phases, servers| phases.load(servers, first_count)) {
        return Ok(());
    }
    if selects(SearchPhase::Backfill) {
        step(phases, servers, "backfill", &|phases, servers| phases.backfill(servers));
    }
    if selects(SearchPhase::Find) || selects(SearchPhase::Shards) {
        step(phases, servers, "postgres", &|phases, _| phases.start_postgres());
    }
    if selects(SearchPhase::Find) {
        step(phases, servers, "find-1", &|phases, servers| phases.newest(servers, 1));
    }
    if selects(SearchPhase::Report) {
        step(phases, servers, "report", &|phases, servers| phases.report(servers));
    }
    if selects(SearchPhase::Deletions) {
        step(phases, servers, "deletions", &|phases, servers| phases.deletions(servers));
    }
    for &count in counts {
        step(phases, servers, &format!("find-{count}"), &|phases, servers| phases.newest(servers, count));
    }
    Ok(())
}

/// Returns whether the work has succeeded.
fn step(phases: &mut Phases<'_>, servers: &mut Servers, name: &str, work: Work<'_>) -> bool {
    if signals::interrupted() {
        return false;
    }
    println!("{name} …");
    let start = Instant::now();
    servers.api.begin_phase();
    let result = servers.start_missing().and_then(|()| work(phases, servers));
    if let Err(error) = &result {
        phases.run.fail(name, error);
        println!("{}", servers.nodes.log_tails());
    }
    phases.run.ended_nodes += servers.take_ended();
    phases.print_state(servers);
    println!("  took {:.0?}", start.elapsed());
    result.is_ok()
}
