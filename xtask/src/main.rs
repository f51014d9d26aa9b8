//! The repository's own commands: `cargo xtask …`.

mod test;
mod dist;
mod cluster;
mod tidy;

mod workspace;
/// The options of the benchmarks. The benchmarks are a separate program, which includes this file too. Some code in the
/// file is used only by that program.
#[allow(dead_code)]
#[path = "../bench/src/options.rs"]
mod bench;

use std::process::ExitCode;

use clap::{Parser, Subcommand};

#[derive(Parser)]
#[command(name = "cargo xtask", about = "The repository's own commands", version)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
#[allow(clippy::large_enum_variant, reason = "there is only one value")]
enum Command {
    /// Build the node, start a cluster on this machine, and open a console
    Cluster(cluster::Options),
    /// Run the tests, and check the formatting, the lints and the code layout
    Test(test::Options),
    /// Check only the code layout, such as module order, file lengths and allowed dependencies
    Tidy,
    /// Inject faults into a local cluster, and check that its clients get correct answers
    Chaos(cluster::ChaosOptions),
    /// Upgrade a local cluster from an earlier release and roll it back, while clients check their answers
    Upgrade(cluster::UpgradeOptions),
    /// Build the release archive and the packages for pip and npm, or the packages for crates.io
    Dist(dist::Options),
    /// Run the benchmarks of one crate or of all crates, and compare the results with other systems
    Bench(bench::Options),
}

/// The exit code for invalid arguments. clap uses the same code.
const EXIT_USAGE: u8 = 2;

fn main() -> ExitCode {
    match Cli::parse().command {
        Command::Cluster(options) => cluster::run(&options),
        Command::Test(options) => test::run(&options),
        Command::Tidy => tidy::run(),
        Command::Chaos(options) => cluster::run_chaos(&options),
        Command::Upgrade(options) => cluster::run_upgrade(&options),
        Command::Dist(options) => dist::run(&options),
        Command::Bench(options) => run_bench(&options),
    }
}

/// Builds and runs the benchmark program in release mode, and passes the command line on to it. The benchmarks are a
/// separate workspace, so that other builds need not compile their dependencies.
fn run_bench(options: &bench::Options) -> ExitCode {
    if let Some(refusal) = options.refusal() {
        eprintln!("error: {refusal}");
        return ExitCode::from(EXIT_USAGE);
    }
    let profile = if options.quick_build { "--profile=measure" } else { "--release" };
    let mut cargo = workspace::cargo(&["run", profile, "--manifest-path", "xtask/bench/Cargo.toml", "--"]);
    if options.profile {
        workspace::build_for_profiles(&mut cargo);
    }
    match cargo.args(std::env::args_os().skip(2)).status() {
        Ok(status) => status.code().and_then(|code| u8::try_from(code).ok()).map_or(ExitCode::FAILURE, ExitCode::from),
        Err(error) => {
            eprintln!("error: cannot run cargo: {error}");
            ExitCode::FAILURE
        }
    }
}
