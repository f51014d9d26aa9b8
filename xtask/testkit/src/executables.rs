//! Gives tests executables that match the current sources.
//!
//! `cargo test NAME` builds no examples, so a file in `target` may be stale. Only cargo can tell: a source that was
//! edited during a build is older than the executable. So each test process asks cargo to build the examples it runs.

use std::collections::BTreeMap;
use std::env::{self, consts::EXE_EXTENSION};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::{fs, io};

use parking_lot::Mutex;

/// The example that contains several programs. Each has a file in the folder of this name in `tests`.
const TEST_NODE: &str = "test_node";

/// The prefixes of the environment variables that `cargo run` and `cargo test` set for the programs that they start.
const CARGO_RUN_VARIABLES: [&str; 4] = ["CARGO_PKG_", "CARGO_MANIFEST_", "CARGO_BIN_", "CARGO_CRATE_"];

/// Returns the path of a fresh build of an example of the crate under test, or of a program in its `tests/test_node`.
pub fn example(name: &str) -> PathBuf {
    static FRESH: Mutex<BTreeMap<String, PathBuf>> = Mutex::new(BTreeMap::new());
    let is_in_test_node = Path::new(&format!("tests/{TEST_NODE}/{name}.rs")).exists();
    let fresh = || if is_in_test_node { link_program(&build(TEST_NODE), name).unwrap() } else { build(name) };
    FRESH.lock().entry(name.to_owned()).or_insert_with(fresh).clone()
}

fn build(example: &str) -> PathBuf {
    build_messages(example);
    profile_folder().join("examples").join(example).with_extension(EXE_EXTENSION)
}

/// Returns the folder of the running test's profile, such as `target/debug`.
fn profile_folder() -> PathBuf {
    env::current_exe().unwrap().parent().unwrap().parent().unwrap().to_owned()
}

/// Builds an example with the profile and the features of the running test, so that cargo reuses the test's libraries.
/// Returns cargo's JSON messages, which name the files of these libraries.
pub fn build_messages(example: &str) -> String {
    let profile = profile_folder();
    let mut cargo = Command::new(env!("CARGO"));
    cargo.args(["build", "--example", example, "--target-dir"]).arg(profile.parent().unwrap());
    cargo.arg("--message-format=json-render-diagnostics");
    let name = if profile.ends_with("debug") { "test".as_ref() } else { profile.file_name().unwrap() };
    cargo.arg("--profile").arg(name);
    // Without this flag, cargo selects the crate in the working directory, which is the crate under test.
    cargo.args(cfg!(feature = "whole-workspace").then_some("--workspace"));
    remove_cargo_run_variables(&mut cargo);
    let output = cargo.output().unwrap();
    assert!(
        output.status.success(),
        "cannot build the example {example}:\n{}",
        String::from_utf8_lossy(&output.stderr)
    );
    String::from_utf8(output.stdout).unwrap()
}

/// Returns a path beside the executable `test_node` under which it runs the program `name`. The path is a hard link,
/// because `dev` starts its nodes from `current_exe`, which resolves symbolic links.
pub fn link_program(test_node: &Path, name: &str) -> io::Result<PathBuf> {
    let link = test_node.with_file_name(name).with_extension(EXE_EXTENSION);
    let modified = |path: &Path| path.metadata()?.modified();
    // Keep a link to the current build, because another test process may be using it.
    if modified(&link).ok() != Some(modified(test_node)?) {
        let _ = fs::remove_file(&link);
        fs::hard_link(test_node, &link)?;
    }
    Ok(link)
}

/// Removes the environment variables that cargo has set for this process. Some build scripts, such as that of the crate
/// `ring`, read them. With them, a cargo that this process starts would rerun those scripts and rebuild all crates that
/// depend on them, and so would the next plain cargo.
pub fn remove_cargo_run_variables(command: &mut Command) {
    for (name, _) in env::vars_os() {
        if name.to_str().is_some_and(|name| CARGO_RUN_VARIABLES.iter().any(|prefix| name.starts_with(prefix))) {
            command.env_remove(name);
        }
    }
}
