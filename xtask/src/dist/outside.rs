//! Tests the crates as dependencies of a user's project outside the workspace. Such a project ignores our `Cargo.lock`.
//! So cargo may choose newer versions of the dependencies than we have locked. It may also choose older versions, if
//! another crate requires them.

use std::{fs, path::Path, process::Command};

use anyhow::{Context, Result, ensure};

use super::packages::{directory, pack, remove, sources};
use crate::workspace::{self, output, run};

/// The cargo flags that select the lowest allowed versions of direct dependencies, and the newest versions of indirect
/// dependencies.
const LOWEST: [&str; 2] = ["-Z", "direct-minimal-versions"];

/// A script for the console of the `dev` command. The function `check` builds a sample project like a user's, and tests
/// the project's executable with this script.
const SMOKE_TEST_SCRIPT: &str = "command default room lobby {\"say\":{\"text\":\"hi\"}}\nkill n2\n\
                     query default room lobby {\"latest\":{}}\n";

/// Resolves the dependencies twice: once with the newest versions, and once with the lowest allowed versions. Builds
/// nothing. Fails if the newest versions need a crate that `deny.toml` bans.
pub fn resolve() -> Result<()> {
    let sources = sources()?;
    lock(&sources, &[])?;
    check_bans(&sources).context("users would get a banned crate with the newest versions of our dependencies")?;
    lock(&sources, &LOWEST)
}

/// Builds and runs a user's project outside the workspace. The project uses our packages and the newest versions of all
/// dependencies. Then runs `cargo check` on our crates with the lowest allowed versions of their direct dependencies.
pub(super) fn check() -> Result<()> {
    resolve()?;
    let packages = pack()?;
    let elsewhere = directory().join("outside");
    remove(&elsewhere)?;
    fs::create_dir_all(&elsewhere)?;
    let mut patches = String::new();
    for package in &packages {
        // Extract with the current time as the modification time (`m`), because cargo uses only modification times to
        // detect changed files.
        run(Command::new("tar").arg("xzmf").arg(package).current_dir(&elsewhere))?;
        let folder = package.file_stem().unwrap_or_default().to_string_lossy();
        let name = folder.rsplit_once('-').map_or(&*folder, |(name, _)| name);
        patches.push_str(&format!("{name} = {{ path = \"../{folder}\" }}\n"));
    }
    let version = env!("CARGO_PKG_VERSION");
    let (own, ours) = (elsewhere.join("chat"), elsewhere.join(format!("dist-agent-{version}")));
    fs::create_dir_all(own.join("src"))?;
    fs::copy(ours.join("examples/room.rs"), own.join("src/main.rs")).context("the packages have no example")?;
    let manifest = format!(
        "[package]\nname = \"chat\"\nversion = \"0.1.0\"\nedition = \"2024\"\n\n[workspace]\n\n[dependencies]\n\
         dist-agent = {{ version = \"{version}\", features = [\"otel\", \"workers\"] }}\n\n\
         [patch.crates-io]\n{patches}\n[profile.dev]\ndebug = false\n"
    );
    fs::write(own.join("Cargo.toml"), manifest)?;
    fs::write(own.join("trial"), SMOKE_TEST_SCRIPT)?;
    // Cargo shows the warnings of our packages here, because they are path dependencies.
    let warnings = workspace::build(cargo(&["build"], &own))?.warnings;
    ensure!(warnings == 0, "newer versions of other crates cause the warnings above");
    run(&mut cargo(&["run", "--quiet", "--", "dev", "--script", "trial"], &own))?;
    let sources = directory().join("sources");
    lock(&sources, &LOWEST)?;
    check_bans(&sources).context("users would get a banned crate with the lowest versions of our dependencies")?;
    run(&mut cargo(&["check", "--locked", "--package", "dist-agent", "--features", "otel,workers"], &sources))
}

/// Builds the first program of each README as a cargo project of its own, and runs its test.
pub(super) fn check_first_programs() -> Result<()> {
    let tests = ["test", "--test", "it", "manual::first_programs::", "--", "--ignored", "--test-threads=1"];
    run(workspace::cargo(&tests).env("BUILD_WITH_CARGO", "1"))
}

/// Generates a new `Cargo.lock` in `folder`.
fn lock(folder: &Path, arguments: &[&str]) -> Result<()> {
    let arguments = [&["generate-lockfile", "--quiet"], arguments].concat();
    // Selecting the lowest versions is an unstable cargo feature. This variable enables it on a stable toolchain.
    output(cargo(&arguments, folder).env("RUSTC_BOOTSTRAP", "1")).map(drop)
}

/// Checks the `Cargo.lock` in `folder` against the bans in `deny.toml`.
fn check_bans(folder: &Path) -> Result<()> {
    run(&mut cargo(&["deny", "--locked", "check", "bans"], folder))
}

fn cargo(arguments: &[&str], folder: &Path) -> Command {
    let mut cargo = workspace::cargo(arguments);
    cargo.env("CARGO_TARGET_DIR", directory()).current_dir(folder);
    cargo
}
