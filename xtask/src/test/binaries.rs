//! Builds all test binaries, and runs them in parallel, because most tests spend most of their time waiting.

use std::{
    collections::VecDeque,
    env,
    fs::File,
    io::{Read, Seek},
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    sync::OnceLock,
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result};
use parking_lot::Mutex;
use serde_json::Value;

use super::{TestCounts, steps::FEATURES, steps::Tier};
use crate::workspace::{self, Built};

/// Up to `cores() + EXTRA_PARALLELISM` test binaries run at the same time. This is more than one per core, because some
/// binaries mostly wait. A higher number would overload the machine, and tests that depend on real time would fail.
const EXTRA_PARALLELISM: usize = 1;

/// The timeout for one binary. A binary that runs longer is assumed to hang, and is killed.
const BINARY_TIMEOUT: Duration = Duration::from_secs(30 * 60);

/// How often to check whether a binary has ended.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The slowest binaries, as `(crate, binary)`. They are started before all other binaries. Otherwise, one of them would
/// still run for minutes after the others have finished. The first binary in this list gets
/// `cores() + EXTRA_PARALLELISM` test threads, because its tests spend time waiting for child processes.
const SLOWEST: [(&str, &str); 3] = [("dist-agent", "it"), ("rafted-value", "rafted_value"), ("raft-fleet", "it")];

/// The binaries whose tests spend nearly all their time waiting, as `(crate, binary)`.
const WAITING: [(&str, &str); 1] = [("rafted-value", "it")];
/// The number of test threads per core for the binaries in `WAITING`.
const WAITING_TESTS_PER_CORE: usize = 3;
const TEST_THREADS: &str = "RUST_TEST_THREADS";

/// The binaries that measure memory usage, as `(crate, binary)`. They run only with `--full`, and no other test binary
/// runs at the same time.
const ALONE: [(&str, &str); 1] = [("batched-comm", "hostile")];

/// The examples that need their own executables, because tests start them as processes. All other examples are compiled
/// as modules of test binaries. This saves time: each separate executable takes seconds to build, mostly for linking.
const STARTED_EXAMPLES: [&str; 12] = [
    "assistant",
    "bank",
    "chat",
    "corrected",
    "desk",
    "devices",
    "echo",
    "file_transfer",
    "peer_chat",
    "queue",
    "soak",
    "support_desk",
];

/// The argument that makes a test binary also run the tests marked `#[ignore = "long"]`. It is passed with `--full`.
const WITH_LONG_TESTS: &str = "--include-ignored";
/// The arguments that make a test binary skip the tests whose names start with `heavy_`, in any module. These tests run
/// only with `--all`.
const WITHOUT_HEAVY_TESTS: [&str; 2] = ["--skip", "::heavy_"];

/// A test binary.
#[derive(Debug)]
struct Binary {
    package: String,
    /// The name of the binary. For a crate's unit tests, it is the crate's name.
    target: String,
    program: PathBuf,
    directory: PathBuf,
}

/// Builds and runs the tests of this tier. If `packages` is not empty, runs only the tests of those crates.
pub(super) fn run(tier: Tier, packages: &[String]) -> Result<TestCounts> {
    let started = Instant::now();
    let binaries = test_binaries(packages)?;
    println!("{} test binaries built in {:.0} s", binaries.len(), started.elapsed().as_secs_f64());
    let (alone, together): (Vec<_>, Vec<_>) = binaries.into_iter().partition(|binary| binary.is_one_of(&ALONE));
    let mut sum = run_all(together, cores() + EXTRA_PARALLELISM, tier);
    if tier >= Tier::Full {
        sum.add(run_all(alone, 1, tier));
    }
    Ok(sum)
}

fn cores() -> usize {
    thread::available_parallelism().map_or(1, usize::from)
}

/// Builds all tests. Returns `true` if there are no warnings.
pub(super) fn lint() -> Result<bool> {
    let warnings = whole_workspace()?.warnings;
    if warnings > 0 {
        println!("{warnings} warnings");
    }
    Ok(warnings == 0)
}

/// Runs `cargo check` with these arguments. Returns `true` if there are no warnings.
pub(super) fn check(arguments: &[&str]) -> Result<bool> {
    println!("cargo check {}", arguments.join(" "));
    let mut cargo = workspace::cargo(&["check"]);
    workspace::lint_while_checking(cargo.args(arguments));
    workspace::disable_incremental(&mut cargo);
    Ok(workspace::build(cargo)?.warnings == 0)
}

/// Returns the path of the node executable that was built together with the tests. A separate build of the node would
/// use other features, and so compile the node and all its dependencies again.
pub(super) fn node() -> Result<PathBuf> {
    let artifacts = &whole_workspace()?.artifacts;
    let node = artifacts.iter().find(|artifact| {
        artifact["target"]["name"] == "dist-agent" && artifact["target"]["kind"][0] == "bin" && !is_test(artifact)
    });
    let program = node.and_then(|node| node["executable"].as_str());
    Ok(program.context("cargo built no `dist-agent` executable")?.into())
}

/// Builds all tests. After a successful build, further calls do not run cargo.
fn whole_workspace() -> Result<&'static Built> {
    static BUILT: OnceLock<Built> = OnceLock::new();
    if let Some(built) = BUILT.get() {
        return Ok(built);
    }
    let built = build(&[])?;
    Ok(BUILT.get_or_init(|| built))
}

/// Builds the tests of `packages`, or all tests if `packages` is empty. Also builds the examples that the tests start.
fn build(packages: &[String]) -> Result<Built> {
    let mut built = build_tests(packages)?;
    // With `--package`, cargo has already built the crates' examples together with their tests.
    if packages.is_empty() {
        let mut cargo = workspace::cargo(&["build", "--workspace", FEATURES[0], FEATURES[1]]);
        cargo.args(STARTED_EXAMPLES.iter().flat_map(|example| ["--example", example]));
        workspace::lint_while_building(&mut cargo);
        workspace::disable_incremental(&mut cargo);
        built.warnings += workspace::build(cargo)?.warnings;
    }
    Ok(built)
}

fn build_tests(packages: &[String]) -> Result<Built> {
    let mut arguments = vec!["test", "--no-run"];
    if packages.is_empty() {
        arguments.extend(["--workspace", FEATURES[0], FEATURES[1], "--tests"]);
    }
    for package in packages {
        arguments.extend(["--package", package]);
        let features = FEATURES[1].split(',').filter(|feature| feature.split('/').next() == Some(package));
        features.for_each(|feature| arguments.extend([FEATURES[0], feature]));
    }
    let mut cargo = workspace::cargo(&arguments);
    workspace::lint_while_building(&mut cargo);
    // With `--package`, keep incremental compilation: the user is working on these crates, and will soon rebuild them.
    if packages.is_empty() {
        workspace::disable_incremental(&mut cargo);
    }
    workspace::build(cargo)
}

fn is_test(artifact: &Value) -> bool {
    artifact["profile"]["test"] == true
}

fn test_binaries(packages: &[String]) -> Result<Vec<Binary>> {
    let built = if packages.is_empty() { whole_workspace()? } else { &build(packages)? };
    let mut binaries: Vec<_> = built.artifacts.iter().filter_map(Binary::of_artifact).collect();
    binaries.sort_by_key(|binary| !binary.is_one_of(&SLOWEST));
    Ok(binaries)
}

impl Binary {
    fn of_artifact(artifact: &Value) -> Option<Binary> {
        let program = artifact["executable"].as_str()?;
        if !is_test(artifact) {
            return None;
        }
        let directory = Path::new(artifact["manifest_path"].as_str()?).parent()?.to_owned();
        let package = directory.file_name()?.to_string_lossy().into_owned();
        let target = artifact["target"]["name"].as_str()?.to_owned();
        Some(Binary { package, target, program: program.into(), directory })
    }

    fn is_one_of(&self, named: &[(&str, &str)]) -> bool {
        named.contains(&(&self.package, &self.target))
    }

    fn start(&self, tier: Tier, output: &File) -> Result<Child> {
        let mut command = Command::new(&self.program);
        workspace::remove_cargo_run_variables(&mut command);
        command.current_dir(&self.directory).env("CARGO_MANIFEST_DIR", &self.directory);
        // Turn off backtraces. Many tests panic on purpose, and each backtrace with line numbers takes a second.
        command.env("RUST_BACKTRACE", "0");
        match tier {
            Tier::First => &mut command,
            Tier::Full => command.arg(WITH_LONG_TESTS).args(WITHOUT_HEAVY_TESTS),
            Tier::All => command.arg(WITH_LONG_TESTS),
        };
        let threads = if self.is_one_of(&WAITING) {
            Some(WAITING_TESTS_PER_CORE * cores())
        } else if self.is_one_of(&SLOWEST[..1]) {
            Some(EXTRA_PARALLELISM + cores())
        } else {
            None
        };
        if let Some(threads) = threads.filter(|_| env::var_os(TEST_THREADS).is_none()) {
            command.env(TEST_THREADS, threads.to_string());
        }
        command.stdin(Stdio::null()).stdout(output.try_clone()?).stderr(output.try_clone()?);
        command.spawn().with_context(|| format!("cannot start {}", self.program.display()))
    }
}

/// Runs binaries, at most `parallelism` at the same time, and prints the result of each.
fn run_all(binaries: Vec<Binary>, parallelism: usize, tier: Tier) -> TestCounts {
    let waiting = Mutex::new(VecDeque::from(binaries));
    let total = Mutex::new(TestCounts::default());
    let next = || waiting.lock().pop_front();
    thread::scope(|scope| {
        for _ in 0..parallelism {
            scope.spawn(|| {
                while let Some(binary) = next() {
                    let started = Instant::now();
                    let ended = run_one(&binary, tier);
                    let seconds = started.elapsed().as_secs_f64();
                    // Hold the lock while printing, so that the output of different binaries is not interleaved.
                    let mut total = total.lock();
                    total.add(report(&binary, ended, seconds));
                }
            });
        }
    });
    total.into_inner()
}

/// Runs a binary. Returns its output, and whether it succeeded.
fn run_one(binary: &Binary, tier: Tier) -> Result<(String, bool)> {
    let mut output = tempfile::tempfile().context("cannot create a file for the test output")?;
    let mut child = binary.start(tier, &output)?;
    let deadline = Instant::now() + BINARY_TIMEOUT;
    let status = loop {
        if let Some(status) = child.try_wait()? {
            break Some(status);
        }
        if Instant::now() >= deadline {
            child.kill()?;
            child.wait()?;
            break None;
        }
        thread::sleep(POLL_INTERVAL);
    };
    output.rewind()?;
    let mut text = Vec::new();
    output.read_to_end(&mut text)?;
    let mut text = String::from_utf8_lossy(&text).into_owned();
    if status.is_none() {
        text.push_str(&format!(
            "\nkilled after {BINARY_TIMEOUT:?}: to find the test that hangs, \
             look for `has been running for over 60 seconds` above\n"
        ));
    }
    Ok((text, status.is_some_and(|status| status.success())))
}

/// Prints a summary line for a binary. If the binary failed, also prints its output, except for the lines of passed
/// tests.
fn report(binary: &Binary, ended: Result<(String, bool)>, seconds: f64) -> TestCounts {
    let (text, success) = ended.unwrap_or_else(|error| (format!("{error:#}\n"), false));
    let sum = sum_of(&text, success);
    let name = format!("{} {}", binary.package, binary.target);
    println!("{seconds:>6.0} s  {name:<34}  {:>4} passed, {} failed", sum.passed, sum.failed);
    if !success {
        for line in text.lines().filter(|line| !(line.starts_with("test ") && line.ends_with(" ... ok"))) {
            println!("    {line}");
        }
    }
    sum
}

/// Counts the passed and failed tests in a binary's output. If the output has no `test result:` line, the whole binary
/// counts as one test. A binary that failed always counts as at least one failure.
fn sum_of(text: &str, success: bool) -> TestCounts {
    let mut sums = text.lines().filter_map(TestCounts::of_line).peekable();
    let counts_tests = sums.peek().is_some();
    let mut sum = TestCounts::default();
    sums.for_each(|tests| sum.add(tests));
    if success && !counts_tests {
        sum.passed = 1;
    }
    if !success && sum.failed == 0 {
        sum.failed = 1;
    }
    sum
}

impl TestCounts {
    /// Parses the line `test result: ok. 3 passed; 1 failed; …` of a test binary.
    fn of_line(line: &str) -> Option<TestCounts> {
        let (_, counts) = line.trim().strip_prefix("test result: ")?.split_once(". ")?;
        let count = |word: &str| {
            let part = counts.split("; ").find_map(|part| part.strip_suffix(word))?;
            part.trim().parse().ok()
        };
        Some(TestCounts { passed: count("passed")?, failed: count("failed")? })
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn the_lines_of_test_binaries_are_added_up() {
        let line = "test result: FAILED. 30 passed; 2 failed; 0 ignored; 0 measured; 0 filtered out; finished in 0.1s";
        assert_eq!(TestCounts::of_line(line), Some(TestCounts { passed: 30, failed: 2 }));
        for other in ["test a::b ... ok", "test result: ok", "running 3 tests", ""] {
            assert_eq!(TestCounts::of_line(other), None, "{other}");
        }
        assert_eq!(sum_of(&format!("running\n{line}\n{line}\n"), false), TestCounts { passed: 60, failed: 4 });
        assert_eq!(sum_of("Segmentation fault", false), TestCounts { passed: 0, failed: 1 });
        assert_eq!(sum_of("scene flood ... ok", true), TestCounts { passed: 1, failed: 0 });
        assert_eq!(sum_of("test result: ok. 0 passed; 0 failed; 0 ignored", true), TestCounts::default());
    }

    #[test]
    fn only_test_artifacts_are_run() {
        let artifact = |test: bool, executable: Option<&str>| {
            let target = serde_json::json!({ "name": "it", "kind": ["test"] });
            let profile = serde_json::json!({ "test": test });
            serde_json::json!({
                "manifest_path": "/r/raft-kv/Cargo.toml", "target": target, "profile": profile, "executable": executable
            })
        };
        let binary = Binary::of_artifact(&artifact(true, Some("/t/it-1"))).unwrap();
        assert_eq!((&*binary.package, &*binary.target, &*binary.directory), ("raft-kv", "it", Path::new("/r/raft-kv")));
        assert!(Binary::of_artifact(&artifact(false, Some("/t/node"))).is_none());
        assert!(Binary::of_artifact(&artifact(true, None)).is_none());
    }
}
