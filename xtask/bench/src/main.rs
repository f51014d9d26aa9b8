//! Side-by-side benchmarks: `cargo xtask bench [SUITE] [--json FILE]`.
//!
//! A benchmark compares two systems, called *sides*. The sides run in separate processes, and alternate (A B A B …) for
//! several timed *rounds*. Each *row* of the result table shows the medians of the rounds, and the ratio between the
//! sides. The CPU time per operation includes both client and server.
//!
//! ```text
//!   main --> batched_comm (rows) --> pair, one per side --> child: this program, as `peer PROTOCOL server|client`
//!      |                                                       '--> protocols/{ours, streams, grpc, tcp}
//!      '---> rafted_value (rows) --> cluster, one per side --> child, as `peer PROTOCOL ...`, or etcd
//!      |---> dist_agent (rows) --> agent_nodes, as `peer agents ...`; cluster, as `node ...`, a group or a database
//!      |---> commands (rows) --> agent_nodes or cluster, of this program and of an earlier one
//!      |---> methods (rows) --> agent_nodes, one set per side
//!      |---> zones (rows) --> cluster, whose nodes are connected through relay or tcp_relay
//!      |---> growth (rows) --> agent_nodes, each limited by cpu_shares
//!      |---> tenfold (rows) --> cluster, which gets its requests from this process; agent_nodes; zones
//!      |---> disk (rows) --> nodes of any program, in cgroups, which get their requests from this process
//!      |---> searches (rows) --> the nodes of `disk`, and PostgreSQL, which get their requests from this process
//!      |---> quota (rows), in this process
//!      |---> raft_fleet (rows) --> nodes of fleets, as `peer fleet server`
//!      |---> workers (rows) --> nodes with live workers, as `peer workers server`
//!      |---> raft_kv (rows) --> cluster, one per side --> child, as `peer keyspace ...`, or etcd
//!                 |    '--> snapshots (rows)                    '--> protocols/{raft, shard, in_process, ...}
//!                 '--> row: medians, ratio, target
//! ```
//!
//! With `--profile`, the module `profile` samples the processes of each round, and draws flame graphs. The result table
//! is then not printed.

mod searches;
mod disk;
mod tenfold;
mod zones;
mod growth;
mod methods;
mod commands;
mod dist_agent;
mod quota;
mod batched_comm;
mod workers;
mod raft_fleet;
mod raft_kv;
mod rafted_value;
mod snapshots;
mod side;
mod agent_nodes;
mod cluster;
mod tcp_relay;
mod cpu_shares;
mod cgroups;
mod databases;
mod child;
mod protocols;
mod numbered_keys;
mod load;
mod profile;
mod machine;
mod row;
mod options;

use std::process::ExitCode;

use anyhow::{Context, Result};
use clap::{Parser, Subcommand};

use options::{Options, Suite};
use row::Row;

/// The same allocator as in a dist-agent node.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// The exit code for wrong usage.
const EXIT_USAGE: u8 = 2;

#[derive(Parser)]
#[command(name = "cargo xtask bench", about = "Side-by-side benchmarks, ratios first", version)]
#[command(args_conflicts_with_subcommands = true)]
struct Cli {
    #[command(flatten)]
    options: Options,
    #[command(subcommand)]
    peer: Option<Internal>,
}

impl Options {
    /// Whether the rows of this *suite* (a group of benchmarks) are measured. A network flag such as `--delay` selects
    /// the suite `zones`, unless the command line names a suite.
    fn measures(&self, suite: Suite) -> bool {
        let named = self.suite.or(self.network.is_given().then_some(Suite::Zones));
        named.is_none_or(|named| named == suite)
    }

    /// Whether `--only` selects any of these rows. Without `--only`, all rows are selected.
    fn selects(&self, names: &[&str]) -> bool {
        let is_named = |only: &str, name: &str| match only.strip_suffix('*') {
            Some(beginning) => name.starts_with(beginning),
            None => name == only,
        };
        self.only.as_deref().is_none_or(|only| names.iter().any(|name| is_named(only, name)))
    }

    /// Prints which rows are measured next.
    fn begin(&self, names: &[&str]) {
        println!("{} …", names.join(", "));
        self.name_profile(names[0]);
    }

    /// Sets the row name that is used in the file names of the next flame graphs. Does nothing without `--profile`.
    fn name_profile(&self, name: &str) {
        if self.profile {
            profile::name(name);
        }
    }
}

#[derive(Subcommand)]
enum Internal {
    /// A server or client of a benchmark, which reads commands from its standard input
    #[command(hide = true)]
    Peer(protocols::PeerOptions),
}

/// If the first argument is one of these commands, the program behaves like the program `dist-agent`.
const DIST_AGENT_COMMANDS: [&str; 2] = ["node", "ctl"];

fn main() -> ExitCode {
    if std::env::args_os().nth(1).is_some_and(|first| DIST_AGENT_COMMANDS.iter().any(|command| first == *command)) {
        let node = ::dist_agent::Node::builder().built_in_modules().agent::<protocols::Wallet>();
        return searches::program::with_orders(node).main();
    }
    let cli = Cli::parse();
    let done = match cli.peer {
        Some(Internal::Peer(options)) => protocols::run(options).map(|()| ExitCode::SUCCESS),
        None => measure(&cli.options),
    };
    done.unwrap_or_else(|error| {
        eprintln!("error: {error:#}");
        ExitCode::FAILURE
    })
}

fn measure(options: &Options) -> Result<ExitCode> {
    if let Some(refusal) = options.refusal() {
        eprintln!("error: {refusal}");
        return Ok(ExitCode::from(EXIT_USAGE));
    }
    let mut rows = Vec::new();
    if options.measures(Suite::BatchedComm) {
        rows.extend(batched_comm::measure(options)?);
    }
    if options.measures(Suite::RaftedValue) {
        rows.extend(rafted_value::measure(options)?);
    }
    if options.measures(Suite::RaftFleet) {
        rows.extend(raft_fleet::measure(options)?);
    }
    if options.measures(Suite::Workers) {
        rows.extend(workers::measure(options)?);
    }
    if options.measures(Suite::RaftKv) {
        rows.extend(raft_kv::measure(options)?);
    }
    if options.measures(Suite::Quota) {
        rows.extend(quota::measure(options)?);
    }
    if options.measures(Suite::DistAgent) {
        rows.extend(match &options.disk.program {
            Some(program) => child::with_node_program(program, || dist_agent::measure(options))?,
            None => dist_agent::measure(options)?,
        });
    }
    if options.measures(Suite::Commands) {
        rows.extend(commands::measure(options)?);
    }
    if options.measures(Suite::Methods) {
        rows.extend(methods::measure(options)?);
    }
    if options.measures(Suite::Zones) {
        rows.extend(zones::measure(options)?);
    }
    if options.measures(Suite::Growth) {
        rows.extend(growth::measure(options)?);
    }
    if options.measures(Suite::Tenfold) {
        rows.extend(tenfold::measure(options)?);
    }
    // This suite needs many gigabytes of disk space, so it runs only if it is named.
    if options.suite == Some(Suite::Disk) {
        rows.extend(disk::measure(options)?);
    }
    if options.suite == Some(Suite::Searches) {
        rows.extend(searches::measure(options)?);
    }
    if let (true, Some(only)) = (rows.is_empty(), &options.only) {
        eprintln!("no row is named {only:?}; a trailing `*` matches any suffix, as in \"idle-*\"");
        return Ok(ExitCode::from(EXIT_USAGE));
    }
    if options.profile {
        return Ok(end_of_profile());
    }
    println!("\n{}", row::table(&rows));
    if let Some(path) = &options.json {
        let text = serde_json::to_string_pretty(&rows.iter().map(Row::to_json).collect::<Vec<_>>())?;
        std::fs::write(path, text + "\n").with_context(|| format!("{} cannot be written", path.display()))?;
    }
    let missed: Vec<_> = rows.iter().filter(|row| row.is_met() == Some(false)).map(|row| row.name).collect();
    if !missed.is_empty() {
        println!("\nrows that missed their targets: {}", missed.join(", "));
    }
    Ok(ExitCode::SUCCESS)
}

/// Ends a run with `--profile`. Prints no rows, because profiling distorts the results. The distorted results could be
/// mistaken for valid measurements.
fn end_of_profile() -> ExitCode {
    if profile::written() == 0 {
        eprintln!("no flame graph was drawn: rows that time an event, such as a failover, are not profiled");
        return ExitCode::from(EXIT_USAGE);
    }
    println!("\nOpen the flame graphs in a browser. The .txt next to each lists the CPU shares of threads and crates.");
    println!("Ignore the timings above: sampling and frame pointers slow the processes down.");
    ExitCode::SUCCESS
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_row_is_chosen_by_its_name_and_many_by_how_they_begin() {
        let idle: [&[&str]; 2] = [&["idle-1000", "idle-1000-memory"], &["idle-10000", "idle-10000-memory"]];
        let table: [(&[&str], [bool; 2]); 7] = [
            (&[], [true, true]),
            (&["--only", "idle-1000"], [true, false]),
            (&["--only", "idle-1000-memory"], [true, false]),
            (&["--only", "idle-1000*"], [true, true]),
            (&["--only", "idle-1000-*"], [true, false]),
            (&["--only", "*"], [true, true]),
            (&["--only", "idle"], [false, false]),
        ];
        for (arguments, wanted) in table {
            let all = ["bench", "raft-fleet"].iter().chain(arguments);
            let options = Cli::try_parse_from(all).unwrap().options;
            assert_eq!(idle.map(|names| options.selects(names)), wanted, "{arguments:?}");
        }
    }

    #[test]
    fn the_flags_of_a_network_select_the_suite_zones() {
        let parse = |arguments: &[&str]| Cli::try_parse_from([&["bench"], arguments].concat()).map(|cli| cli.options);
        let options = parse(&["--delay", "0.5ms", "--loss", "1%"]).unwrap();
        assert_eq!(options.network.delay, Some(std::time::Duration::from_micros(500)));
        assert_eq!(options.network.loss, Some(0.01));
        assert!(options.measures(Suite::Zones) && !options.measures(Suite::Quota));
        assert!(parse(&["quota", "--delay", "2ms"]).unwrap().refusal().is_some());
        for wrong in ["--delay=2", "--delay=-1ms", "--delay=NaNms", "--slow-link=201ms", "--loss=0.01", "--loss=21%"] {
            assert!(parse(&[wrong]).is_err(), "{wrong}");
        }
    }

    #[test]
    fn node_programs_are_only_for_the_suites_that_use_them() {
        let file = std::env::current_exe().unwrap();
        let file = file.to_str().unwrap();
        let table: [(&[&str], bool); 4] = [
            (&["dist-agent", "--program", file, "--old-program", file], true),
            (&["disk", "--phases", "compare", "--old-program", file], true),
            (&["disk", "--phases", "compare"], false),
            (&["quota", "--program", file], false),
        ];
        for (arguments, is_accepted) in table {
            let options = Cli::try_parse_from(["bench"].iter().chain(arguments)).unwrap().options;
            assert_eq!(options.refusal().is_none(), is_accepted, "{arguments:?}");
        }
    }

    #[test]
    fn a_profile_is_one_long_round() {
        let parse = |arguments: &[&str]| Cli::try_parse_from([&["bench"], arguments].concat()).map(|cli| cli.options);
        let table: [(&[&str], (u32, f64)); 3] =
            [(&[], (5, 2.0)), (&["--profile"], (1, 10.0)), (&["--profile", "--seconds", "3"], (1, 3.0))];
        for (arguments, expected) in table {
            let options = parse(arguments).unwrap();
            assert_eq!((options.rounds, options.seconds), expected, "{arguments:?}");
        }
        assert!(parse(&["--profile", "--rounds", "2"]).is_err());
    }
}
