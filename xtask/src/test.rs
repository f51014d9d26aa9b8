//! `cargo xtask test`: runs all checks that must pass, step by step.
//!
//! There are three tiers. The first tier has the checks to run before each commit. The full tier (`--full`), which CI
//! runs, adds the slower checks. The last tier (`--all`) adds the checks for which CI has no time.
//!
//! The output ends with the last lines of each failed step, and then with `N passed, N failed`, which counts the steps.

mod affected;
mod steps;
mod tail;

use std::{
    io,
    path::{Path, PathBuf},
    process::{Command, ExitCode, Stdio},
    sync::OnceLock,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, anyhow};
use clap::Args;

use self::steps::{COMPILER_STEPS, RUNNING_STEPS, STEPS, Step, Tier, Work};
use self::tail::Tail;
use crate::{cluster, dist, tidy, workspace};

#[derive(Args)]
pub struct Options {
    /// Also run the slow checks: long tests, lints of the library alone and of the benchmarks, the rules for
    /// dependencies, the Python and TypeScript clients, and tests that kill nodes of a real cluster
    #[arg(long)]
    full: bool,
    /// Like --full, but also run the heavy tests, and check the docs and more feature sets
    #[arg(long)]
    all: bool,
    /// If a tool such as rustfmt, clippy or Node.js is missing, fail instead of skipping the steps that need it
    #[arg(long)]
    strict: bool,
    /// Leave out the quick tests, because `cargo test` has just run them
    #[arg(long, conflicts_with = "packages")]
    skip_quick: bool,
    /// Run only the tests of this crate; you can repeat this flag
    #[arg(short, long = "package", value_name = "CRATE", conflicts_with_all = ["full", "all"])]
    packages: Vec<String>,
    /// Run only the quick tests of the crates that the changes since this commit can affect
    #[arg(long, value_name = "COMMIT", num_args = 0..=1, default_missing_value = "HEAD")]
    #[arg(conflicts_with_all = ["full", "all", "skip_quick", "packages"])]
    changed: Option<String>,
}

impl Options {
    fn tier(&self) -> Tier {
        match (self.all, self.full) {
            (true, _) => Tier::All,
            (false, true) => Tier::Full,
            (false, false) => Tier::First,
        }
    }
}

/// A tool that a step needs in addition to cargo and a C compiler. It may not be installed.
struct Tool {
    name: &'static str,
    /// A command that succeeds if the tool is installed.
    probe: &'static [&'static str],
    /// How to install the tool.
    remedy: &'static str,
}

/// The result of a step that was run or skipped.
struct StepResult {
    name: &'static str,
    has_failed: bool,
    took: Duration,
    /// If the step was skipped, its name and the reason.
    skipped: Option<String>,
    tail: Tail,
}

/// Runs all steps, even if some fail.
pub fn run(options: &Options) -> ExitCode {
    let tier = options.tier();
    // Get the path of the current executable now. Building the tests replaces that file, and `current_exe` then no
    // longer returns a valid path.
    let xtask = std::env::current_exe();
    let run = |step: &&Step| {
        println!("\n== {}", step.name);
        let (started, missing_tool) = (Instant::now(), step.needs.as_ref().filter(|tool| !is_installed(tool)));
        let tail = Tail::default();
        let has_failed = match missing_tool {
            Some(tool) => missing(tool, options.strict, &tail),
            None => !run_step(step, tier, options, &xtask, &tail).unwrap_or_else(|error| {
                tail.print(&format!("error: {error:#}"));
                false
            }),
        };
        let skipped = missing_tool.map(|tool| format!("{} ({} is missing)", step.name, tool.name));
        StepResult { name: step.name, has_failed, took: started.elapsed(), skipped, tail }
    };
    let wanted =
        |steps: &'static [Step]| steps.iter().filter(|step| is_wanted(step, tier, options)).collect::<Vec<_>>();
    let run_all = |steps: &'static [Step]| wanted(steps).iter().map(run).collect::<Vec<_>>();
    // Tests, clients and nodes often wait. `COMPILER_STEPS` have the lowest priority, and so use only that idle time.
    let ended = std::thread::scope(|scope| {
        let compiling = scope.spawn(|| {
            workspace::use_cargo_in_background();
            run_all(COMPILER_STEPS)
        });
        let mut ended = run_all(STEPS);
        if tier >= Tier::Full {
            // Look up the executables now, because cargo may replace a file that a step is about to start.
            // Ignore an error here: each step that needs the executable reports it.
            let _ = (node(), year_node());
        }
        ended.extend(run_all(RUNNING_STEPS));
        ended.extend(compiling.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)));
        ended
    });
    print_summary(&ended);
    if ended.iter().all(|step| !step.has_failed) { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// Whether to run `step`. With `--package`, only the step that runs the tests is selected.
fn is_wanted(step: &Step, tier: Tier, options: &Options) -> bool {
    step.tier <= tier
        && if matches!(step.work, Work::QuickTests) { !options.skip_quick } else { options.packages.is_empty() }
}

fn print_summary(ended: &[StepResult]) {
    println!("\n== seconds");
    for step in ended {
        let verdict = if step.has_failed { "  FAILED" } else { "" };
        println!("{:>6.0}  {}{verdict}", step.took.as_secs_f64(), step.name);
    }
    let skipped: Vec<&str> = ended.iter().filter_map(|step| step.skipped.as_deref()).collect();
    if !skipped.is_empty() {
        println!("skipped: {}", skipped.join("; "));
    }
    for step in ended.iter().filter(|step| step.has_failed) {
        println!("\n== FAILED: {}\n{}\n", step.name, step.tail.text());
    }
    let passed = ended.iter().filter(|step| !step.has_failed && step.skipped.is_none()).count();
    println!("{passed} passed, {} failed", ended.iter().filter(|step| step.has_failed).count());
}

fn run_step(step: &Step, tier: Tier, options: &Options, xtask: &io::Result<PathBuf>, tail: &Tail) -> Result<bool> {
    let xtask = || xtask.as_ref().map_err(|error| anyhow!("cannot find the path of xtask: {error}"));
    match &step.work {
        Work::QuickTests => {
            let affected = options.changed.as_deref().map(affected::since).transpose()?;
            if affected.as_ref().is_some_and(Vec::is_empty) {
                println!("no file has changed: to include the last commit, give `--changed HEAD~`");
                return Ok(true);
            }
            let packages = affected.iter().flatten().chain(&options.packages).flat_map(|name| ["--package", name]);
            run_cargo(&["test", "--no-fail-fast"].into_iter().chain(packages).collect::<Vec<_>>(), &[], tail)
        }
        Work::LongTests => {
            // Long tests put more load on the machine than quick ones, so fewer run at the same time.
            let threads = format!("--test-threads={}", std::thread::available_parallelism()?.get() + 2);
            let skip: &[&str] = if tier == Tier::All { &[] } else { &["--skip", "::heavy_"] };
            run_cargo(&[&["test", "--no-fail-fast", "--tests", "--", "--ignored", &threads], skip].concat(), &[], tail)
        }
        Work::Tidy => Ok(tidy::run() == ExitCode::SUCCESS),
        Work::Cargo { arguments, environment } => run_cargo(arguments, environment, tail),
        // Clippy checks our crates again whenever its flags change, so all steps must pass the same ones.
        Work::Check { arguments } => {
            run_cargo(&[&["clippy"], *arguments, &["--", "-D", "warnings"]].concat(), &[], tail)
        }
        Work::Versions => dist::resolve().map(|()| true),
        Work::Script { words } => run_script(words, tier, tail),
        Work::Cluster { arguments, code } => {
            run_cluster(xtask()?, arguments, tail).map(|ended| ended == i32::from(*code))
        }
        Work::Year { arguments } => run_year(xtask()?, arguments, tail),
    }
}

/// Returns the node's executable, which `cargo test` has built.
fn node() -> Result<&'static Path> {
    static NODE: OnceLock<Result<PathBuf>> = OnceLock::new();
    NODE.get_or_init(cluster::debug_node).as_deref().map_err(|error| anyhow!("{error:#}"))
}

/// Returns the chat service's executable, which `cargo test` has built.
fn year_node() -> Result<&'static Path> {
    static NODE: OnceLock<Result<PathBuf>> = OnceLock::new();
    NODE.get_or_init(cluster::debug_year_node).as_deref().map_err(|error| anyhow!("{error:#}"))
}

fn run_cargo(arguments: &[&str], environment: &[(&str, &str)], tail: &Tail) -> Result<bool> {
    println!("cargo {}", arguments.join(" "));
    let mut cargo = workspace::cargo(arguments);
    cargo.envs(environment.iter().copied());
    Ok(tail.run(cargo)?.success())
}

/// Runs a script. The environment variable `DIST_AGENT_PROGRAM` gives the script the path of the node executable that
/// was built together with the tests. `DIST_AGENT_FULL_SIZE` enlarges the tests of agents in Python.
fn run_script(words: &[&str], tier: Tier, tail: &Tail) -> Result<bool> {
    println!("{}", words.join(" "));
    let mut script = program(words);
    script.env("DIST_AGENT_PROGRAM", node()?);
    if tier == Tier::All {
        script.env("DIST_AGENT_FULL_SIZE", "1");
    }
    Ok(tail.run(script)?.success())
}

/// Returns a command that runs in the root of the repository. `words` has the program and its arguments.
fn program(words: &[&str]) -> Command {
    if let ["cargo", arguments @ ..] = words {
        return workspace::cargo(arguments);
    }
    let mut command = Command::new(words[0]);
    command.args(&words[1..]).current_dir(workspace::root());
    testkit::remove_cargo_run_variables(&mut command);
    command
}

/// Runs `cargo xtask cluster` with the node executable that was built together with the tests. Returns the exit code.
fn run_cluster(xtask: &Path, arguments: &[&str], tail: &Tail) -> Result<i32> {
    // With so little memory, the nodes move each key to its shard's table, so the faults hit that code, too.
    let (variable, size) = ("DIST_AGENT_MAX_MEMORY", "1MiB");
    println!("{variable}={size} cargo xtask cluster {}", arguments.join(" "));
    let node = node()?;
    let mut cluster = Command::new(xtask);
    cluster.arg("cluster").args(arguments).arg("--program").arg(node).current_dir(workspace::root());
    cluster.env(variable, size);
    let status = tail.run(cluster)?;
    status.code().with_context(|| format!("the cluster ended with {status}"))
}

fn run_year(xtask: &Path, arguments: &[&str], tail: &Tail) -> Result<bool> {
    println!("cargo xtask chaos --year {}", arguments.join(" "));
    let mut year = Command::new(xtask);
    year.args(["chaos", "--year", "--program"]).arg(year_node()?).args(arguments).current_dir(workspace::root());
    Ok(tail.run(year)?.success())
}

fn is_installed(tool: &Tool) -> bool {
    let status = program(tool.probe).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).status();
    status.is_ok_and(|status| status.success())
}

/// Reports a missing tool. Returns whether that is a failure.
fn missing(tool: &Tool, strict: bool, tail: &Tail) -> bool {
    tail.print(&format!("{} is missing: {}", tool.name, tool.remedy));
    if strict {
        println!("with --strict, a missing tool is an error");
    }
    strict
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Cli {
        #[command(flatten)]
        options: Options,
    }

    const ALL: [&[Step]; 3] = [STEPS, COMPILER_STEPS, RUNNING_STEPS];

    fn steps(arguments: &[&str]) -> Vec<&'static str> {
        let options = Cli::parse_from([&["test"], arguments].concat()).options;
        let tier = options.tier();
        ALL.into_iter().flatten().filter(|step| is_wanted(step, tier, &options)).map(|step| step.name).collect()
    }

    #[test]
    fn the_first_tier_is_a_part_of_the_full_one_and_named_crates_are_only_tested() {
        let (first, full) = (steps(&[]), steps(&["--full"]));
        assert!(first.iter().all(|step| full.contains(step)));
        assert!(first.len() < full.len());
        let mut all = steps(&["--all"]);
        assert_eq!(all.len(), ALL.into_iter().flatten().count());
        all.retain(|step| !full.contains(step));
        assert_eq!(all, ["docs", "the node without OpenTelemetry", "the independent crates without default features"]);
        assert_eq!(steps(&["-p", "quota", "-p", "xtask"]), ["quick tests"]);
        assert_eq!(steps(&["--full", "--skip-quick"]).len(), full.len() - 1);
    }
}
