//! `cargo xtask test`: runs all checks that must pass, step by step.
//!
//! There are three tiers. The first tier has the checks to run before each commit. The full tier (`--full`), which CI
//! runs, adds the slower checks. The last tier (`--all`) adds the heavy tests, for which CI has no time.
//!
//! The last line of the output is `N passed, N failed`. One step runs the test binaries, and each of their tests is
//! counted separately. Every other step counts as one test.

mod binaries;
mod steps;

use std::{
    io,
    path::{Path, PathBuf},
    process::{Command, ExitCode, Stdio},
    time::{Duration, Instant},
};

use anyhow::{Context, Result, anyhow};
use clap::Args;

use self::steps::{COMPILER_STEPS, RUNNING_STEPS, STEPS, Step, Tier, Work};
use crate::{dist, tidy, workspace};

#[derive(Args)]
pub struct Options {
    /// Also run the slow checks: long tests, other feature sets, docs, lints of the benchmarks, the rules for
    /// dependencies, the Python and TypeScript clients, and tests that kill nodes of a real cluster
    #[arg(long)]
    full: bool,
    /// Like --full, but also run the heavy tests, which take several more minutes
    #[arg(long)]
    all: bool,
    /// If a tool such as rustfmt, clippy or Node.js is missing, fail instead of skipping the steps that need it
    #[arg(long)]
    strict: bool,
    /// Run only the tests of this crate; you can repeat this flag
    #[arg(short, long = "package", value_name = "CRATE", conflicts_with_all = ["full", "all"])]
    packages: Vec<String>,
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

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct TestCounts {
    passed: u64,
    failed: u64,
}

/// The result of a step that was run or skipped.
struct StepResult {
    name: &'static str,
    sum: TestCounts,
    took: Duration,
    /// If the step was skipped, its name and the reason.
    skipped: Option<String>,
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
        let sum = match missing_tool {
            Some(tool) => missing(tool, options.strict),
            None => run_step(step, tier, options, &xtask).unwrap_or_else(|error| {
                eprintln!("error: {error:#}");
                TestCounts { passed: 0, failed: 1 }
            }),
        };
        let skipped = missing_tool.map(|tool| format!("{} ({} is missing)", step.name, tool.name));
        StepResult { name: step.name, sum, took: started.elapsed(), skipped }
    };
    let wanted =
        |steps: &'static [Step]| steps.iter().filter(|step| is_wanted(step, tier, options)).collect::<Vec<_>>();
    let mut ended: Vec<StepResult> = wanted(STEPS).iter().map(run).collect();
    if !wanted(COMPILER_STEPS).is_empty() {
        // Look up the executables now. The lookup runs cargo, so a later lookup would have to wait while
        // `COMPILER_STEPS` lock the build folder. Ignore an error here: each step that needs an executable reports it.
        let _ = binaries::node();
    }
    // Tests and nodes often wait. `COMPILER_STEPS` have the lowest priority, and so use only that idle time.
    std::thread::scope(|scope| {
        let compiling = scope.spawn(|| {
            workspace::lower_cargo_priority();
            wanted(COMPILER_STEPS).iter().map(run).collect::<Vec<_>>()
        });
        ended.extend(wanted(RUNNING_STEPS).iter().map(run));
        ended.extend(compiling.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)));
    });
    print_summary(&ended);
    if ended.iter().all(|step| step.sum.failed == 0) { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// Whether to run `step`. With `--package`, only the step that runs the tests is selected.
fn is_wanted(step: &Step, tier: Tier, options: &Options) -> bool {
    step.tier <= tier && (options.packages.is_empty() || matches!(step.work, Work::Tests))
}

fn print_summary(ended: &[StepResult]) {
    println!("\n== seconds");
    for step in ended {
        let verdict = if step.sum.failed == 0 { "" } else { "  FAILED" };
        println!("{:>6.0}  {}{verdict}", step.took.as_secs_f64(), step.name);
    }
    let skipped: Vec<&str> = ended.iter().filter_map(|step| step.skipped.as_deref()).collect();
    if !skipped.is_empty() {
        println!("skipped: {}", skipped.join("; "));
    }
    let mut sum = TestCounts::default();
    ended.iter().for_each(|step| sum.add(step.sum));
    println!("{} passed, {} failed", sum.passed, sum.failed);
}

fn run_step(step: &Step, tier: Tier, options: &Options, xtask: &io::Result<PathBuf>) -> Result<TestCounts> {
    let result = match &step.work {
        Work::Tests => return binaries::run(tier, &options.packages),
        Work::Lints => binaries::lint(),
        Work::Tidy => Ok(tidy::run() == ExitCode::SUCCESS),
        Work::Cargo { arguments, environment } => run_cargo(arguments, environment),
        Work::Check { arguments } => binaries::check(arguments),
        Work::Versions => dist::resolve().map(|()| true),
        Work::Script { words } => run_script(words),
        Work::Cluster { arguments, code } => {
            let xtask = xtask.as_ref().map_err(|error| anyhow!("cannot find the path of xtask: {error}"))?;
            run_cluster(xtask, arguments).map(|ended| ended == i32::from(*code))
        }
    };
    let success = result?;
    Ok(TestCounts { passed: success.into(), failed: (!success).into() })
}

fn run_cargo(arguments: &[&str], environment: &[(&str, &str)]) -> Result<bool> {
    println!("cargo {}", arguments.join(" "));
    let mut cargo = workspace::cargo(arguments);
    // For `cargo test`, use the same settings as the step that builds the tests. For any other cargo command, use the
    // same settings as the steps that run `cargo check`. Cargo can then reuse the results of those steps.
    let is_test = arguments.first() == Some(&"test");
    if is_test {
        workspace::lint_while_building(&mut cargo)
    } else {
        workspace::lint_while_checking(&mut cargo)
    }
    workspace::disable_incremental(&mut cargo);
    let status = cargo.envs(environment.iter().copied()).status().context("cannot run cargo")?;
    Ok(status.success())
}

/// Runs a script. The environment variable `DIST_AGENT_PROGRAM` gives the script the path of the node executable that
/// was built together with the tests.
fn run_script(words: &[&str]) -> Result<bool> {
    println!("{}", words.join(" "));
    let status = program(words).env("DIST_AGENT_PROGRAM", binaries::node()?).stdin(Stdio::null()).status();
    Ok(status.with_context(|| format!("cannot run {}", words[0]))?.success())
}

/// Returns a command that runs in the root of the repository. `words` has the program and its arguments.
fn program(words: &[&str]) -> Command {
    if let ["cargo", arguments @ ..] = words {
        return workspace::cargo(arguments);
    }
    let mut command = Command::new(words[0]);
    command.args(&words[1..]).current_dir(workspace::root());
    workspace::remove_cargo_run_variables(&mut command);
    command
}

/// Runs `cargo xtask cluster` with the node executable that was built together with the tests. Returns the exit code.
fn run_cluster(xtask: &Path, arguments: &[&str]) -> Result<i32> {
    println!("cargo xtask cluster {}", arguments.join(" "));
    let node = binaries::node()?;
    let mut cluster = Command::new(xtask);
    cluster.arg("cluster").args(arguments).arg("--program").arg(node).current_dir(workspace::root());
    let status = cluster.stdin(Stdio::null()).status().context("cannot run xtask")?;
    status.code().with_context(|| format!("the cluster ended with {status}"))
}

impl TestCounts {
    fn add(&mut self, other: TestCounts) {
        self.passed += other.passed;
        self.failed += other.failed;
    }
}

fn is_installed(tool: &Tool) -> bool {
    let status = program(tool.probe).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).status();
    status.is_ok_and(|status| status.success())
}

fn missing(tool: &Tool, strict: bool) -> TestCounts {
    println!("{} is missing: {}", tool.name, tool.remedy);
    if strict {
        println!("with --strict, a missing tool is an error");
    }
    TestCounts { passed: 0, failed: strict.into() }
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
        assert!(first.len() < full.len() && full.len() == ALL.into_iter().flatten().count());
        assert_eq!(steps(&["--all"]), full);
        assert_eq!(steps(&["-p", "quota", "-p", "xtask"]), ["tests"]);
    }
}
