//! A compiler wrapper. During the builds of `cargo xtask test`, cargo compiles the workspace's crates by calling a copy
//! of xtask instead of rustc.
//!
//! The wrapper compiles with clippy, so that one build also runs the lints. Library targets are an exception, and are
//! compiled with plain rustc. Their code is linted anyway when their unit tests are built. The exception saves time in
//! two ways. Compiling with clippy takes 10 % longer than with rustc. And code that clippy compiled runs about 14 %
//! slower, because clippy skips some optimizations.
//!
//! The wrapper cannot be a shell script, because some shells drop environment variables with a hyphen in their names.
//! The tests need such a variable when they are compiled: `CARGO_BIN_EXE_dist-agent`, the path of the node's
//! executable.

use std::env;
use std::ffi::{OsStr, OsString};
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode, id};
use std::sync::OnceLock;

/// The file name of the copy of xtask that cargo calls.
const NAME: &str = "xtask-compiler";
/// The environment variable with the path of `clippy-driver`.
pub const CLIPPY: &str = "XTASK_CLIPPY_DRIVER";
/// If this environment variable is set, the crate `CORE` is compiled with optimization. The build then takes 80 seconds
/// longer, but the long tests need much less CPU time.
const OPTIMIZE: &str = "XTASK_OPTIMIZED_CORE";
const CORE: &str = "rafted_value";
const OPTIMIZED: [&str; 4] = ["-C", "opt-level=1", "-C", "debug-assertions=on"];

/// Copies the current executable into `folder`, and returns the copy's path; `None` if copying fails.
///
/// Only the first call makes a copy. Building xtask's own tests replaces the original executable, so a later call would
/// copy a different file. Cargo would then see a new compiler, and compile everything again.
pub fn installed(folder: &Path) -> Option<PathBuf> {
    static COPY: OnceLock<Option<PathBuf>> = OnceLock::new();
    COPY.get_or_init(|| install(folder).ok()).clone()
}

fn install(folder: &Path) -> io::Result<PathBuf> {
    let (program, copy) = (env::current_exe()?, folder.join(NAME).with_extension(env::consts::EXE_EXTENSION));
    if fs::read(&copy).ok() != Some(fs::read(&program)?) {
        // Replace the old copy by a rename, because another xtask process may be using it.
        let new = folder.join(format!("{NAME}.{}", id()));
        fs::copy(program, &new)?;
        fs::rename(new, &copy)?;
    }
    Ok(copy)
}

/// Runs the compiler if the current executable is the wrapper copy. Otherwise returns `None`.
pub fn run() -> Option<ExitCode> {
    let mut arguments = env::args_os();
    let program = PathBuf::from(arguments.next()?);
    (program.file_stem() == Some(OsStr::new(NAME))).then(|| compile(arguments.collect()))
}

fn compile(arguments: Vec<OsString>) -> ExitCode {
    let has = |words: &[&str]| arguments.windows(words.len()).any(|found| found == words);
    let is_library = has(&["--crate-type", "lib"]) && !has(&["--test"]);
    let clippy = env::var_os(CLIPPY).filter(|_| !is_library);
    let (program, arguments) = match (&clippy, arguments.split_first()) {
        (Some(clippy), _) => (clippy, &arguments[..]),
        (None, Some((rustc, arguments))) => (rustc, arguments),
        (None, None) => return ExitCode::FAILURE,
    };
    let mut command = Command::new(program);
    command.args(arguments);
    if is_library && has(&["--crate-name", CORE]) && env::var_os(OPTIMIZE).is_some_and(|set| !set.is_empty()) {
        command.args(OPTIMIZED);
    }
    match command.status() {
        Ok(status) => status.code().and_then(|code| u8::try_from(code).ok()).map_or(ExitCode::FAILURE, ExitCode::from),
        Err(error) => {
            eprintln!("error: cannot run {}: {error}", command.get_program().display());
            ExitCode::FAILURE
        }
    }
}
