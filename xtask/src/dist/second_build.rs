//! `cargo xtask dist --reproduce`: checks that a second build gives the same archive, byte for byte.
//!
//! The second build shares only the installed tools with the first. It has its own copy of the repository, its own
//! downloads of the dependencies, and its own build folder. So a path or a time that gets into the archive is noticed.

use std::fs;

use anyhow::{Context, Result, ensure};

use super::{
    packages::{copy_repository, directory, remove},
    program::{COMMIT_VARIABLE, archive_name, commit},
};
use crate::workspace::{self, run};

/// Builds the archive again, and compares it with the existing archive. If they differ, keeps both.
pub(super) fn compare() -> Result<()> {
    let name = archive_name()?;
    let first = directory().join(&name);
    let expected =
        fs::read(&first).with_context(|| format!("cannot read {}; run `cargo xtask dist` first", first.display()))?;
    let elsewhere = directory().join("second-build");
    remove(&elsewhere)?;
    let (sources, target) = (elsewhere.join("sources"), elsewhere.join("built"));
    copy_repository(&sources)?;
    let mut cargo = workspace::cargo(&["run", "--locked", "--package", "xtask", "--", "dist"]);
    // Git would report the copy as changed, because it has files in place of symbolic links.
    cargo.env(COMMIT_VARIABLE, commit());
    run(cargo.current_dir(&sources).env("CARGO_TARGET_DIR", &target).env("CARGO_HOME", elsewhere.join("downloads")))?;
    let second = target.join("dist").join(&name);
    ensure!(
        fs::read(&second).with_context(|| format!("cannot read {}", second.display()))? == expected,
        "{} and {} differ. If you changed a file after the first build, run `cargo xtask dist` again. Otherwise, \
         unpack both archives, and compare their files, for example with diffoscope",
        first.display(),
        second.display()
    );
    println!("the second build gave the same {} bytes as {}", expected.len(), first.display());
    remove(&elsewhere)
}
