//! Finds the repository, and calls cargo in it.

use std::{
    env,
    io::{self, BufRead, BufReader, IsTerminal},
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

use anyhow::{Context, Result, bail};
use serde_json::Value;

/// The repository's root.
pub fn root() -> PathBuf {
    let here = Path::new(env!("CARGO_MANIFEST_DIR"));
    here.parent().unwrap_or(here).to_owned()
}

/// Returns cargo's target directory, which is two levels above the current executable.
pub fn target_directory() -> Option<PathBuf> {
    Some(env::current_exe().ok()?.parent()?.parent()?.to_owned())
}

thread_local! {
    static IS_IN_BACKGROUND: std::cell::Cell<bool> = const { std::cell::Cell::new(false) };
}

/// Gives the lowest priority to the cargo commands that this thread creates from now on, so that these commands do not
/// slow down concurrent tests. On Windows, the priority stays the same. The commands build in `target/background`,
/// because cargo locks its build folder, and tests call cargo, too.
pub fn use_cargo_in_background() {
    IS_IN_BACKGROUND.set(true);
}

/// Returns a cargo command that runs in the root of the repository. It uses the same cargo that started xtask.
pub fn cargo(arguments: &[&str]) -> Command {
    let program = env::var_os("CARGO").unwrap_or_else(|| "cargo".into());
    let has_low_priority = cfg!(unix) && IS_IN_BACKGROUND.get();
    let mut command = Command::new(if has_low_priority { "nice".as_ref() } else { program.as_os_str() });
    if has_low_priority {
        command.args(["-n", "19"]).arg(program);
    }
    command.args(arguments).current_dir(root());
    // Use xtask's target directory for all builds, including the separate workspace of the benchmarks.
    if let Some(target) = target_directory() {
        command.env("CARGO_TARGET_DIR", if IS_IN_BACKGROUND.get() { target.join("background") } else { target });
    }
    testkit::remove_cargo_run_variables(&mut command);
    command
}

/// The environment variable from which cargo reads extra compiler flags.
const FLAGS: &str = "RUSTFLAGS";

/// Makes this cargo command build with frame pointers, so that a profiler can record complete stacks. The build goes to
/// `target/profile`, so that it does not overwrite the normal build of the benchmarks.
pub fn build_for_profiles(cargo: &mut Command) {
    let flags = env::var(FLAGS).unwrap_or_default();
    cargo.env(FLAGS, format!("{flags} -C force-frame-pointers=yes"));
    if let Some(target) = target_directory() {
        cargo.env("CARGO_TARGET_DIR", target.join("profile"));
    }
}

/// Returns the output of a program, or an error if it fails.
pub fn output(command: &mut Command) -> Result<String> {
    let output = command.stderr(Stdio::inherit()).output();
    let output = output.with_context(|| format!("cannot run {}", command.get_program().display()))?;
    if !output.status.success() {
        bail!("`{}` failed ({}); see its output above", words(command), output.status);
    }
    String::from_utf8(output.stdout).with_context(|| format!("`{}` printed invalid UTF-8", words(command)))
}

/// Runs a program, and shows its output on the terminal.
pub fn run(command: &mut Command) -> Result<()> {
    println!("{}", words(command));
    let status = command.status().with_context(|| format!("cannot run {}", command.get_program().display()))?;
    if status.success() { Ok(()) } else { bail!("`{}` failed ({status})", words(command)) }
}

fn words(command: &Command) -> String {
    let program = Path::new(command.get_program()).file_name().unwrap_or(command.get_program());
    let words: Vec<_> = [program].into_iter().chain(command.get_args()).map(|word| word.to_string_lossy()).collect();
    words.join(" ")
}

/// The results of a build.
pub struct Built {
    pub artifacts: Vec<Value>,
    /// The number of warnings, including the cached warnings of crates that were not rebuilt.
    pub warnings: usize,
}

/// Runs a cargo build command, and shows its progress and diagnostics on the terminal.
pub fn build(cargo: Command) -> Result<Built> {
    build_with(cargo, &[])
}

/// Like [`build`], for `cargo rustc`. The compiler gets `flags` only for the last crate.
pub fn build_with(mut cargo: Command, flags: &[&str]) -> Result<Built> {
    let ansi = if io::stderr().is_terminal() { "-diagnostic-rendered-ansi" } else { "" };
    cargo.arg(format!("--message-format=json{ansi}")).stdout(Stdio::piped());
    if !flags.is_empty() {
        cargo.arg("--").args(flags);
    }
    let mut child = cargo.spawn().context("cannot run cargo")?;
    let output = child.stdout.take().context("cannot read cargo's output")?;
    let mut built = Built { artifacts: Vec::new(), warnings: 0 };
    for line in BufReader::new(output).lines() {
        let mut line: Value = serde_json::from_str(&line?).unwrap_or_default();
        match line["reason"].as_str() {
            Some("compiler-artifact") => built.artifacts.push(line),
            Some("compiler-message") => {
                let message = line["message"].take();
                eprint!("{}", message["rendered"].as_str().unwrap_or_default());
                built.warnings += usize::from(message["level"] == "warning");
            }
            _ => {}
        }
    }
    let status = child.wait().context("cannot wait for cargo")?;
    if !status.success() {
        bail!("`{}` failed ({status}); see its output above", words(&cargo));
    }
    Ok(built)
}
