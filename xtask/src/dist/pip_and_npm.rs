//! Builds and tests the packages for pip and npm, with the scripts in `dist-agent/packages`. The scripts are in
//! Python, because its standard library can write all formats of these packages.

use std::{path::Path, process::Command};

use anyhow::{Context, Result};

use super::packages::directory;
use crate::workspace::{self, run};

/// Packs both clients, and the program and licences of the unpacked release archive.
pub(super) fn pack(unpacked: &Path) -> Result<()> {
    run(script("pack.py").arg(unpacked.join("dist-agent")).arg(directory()))
        .context("the archive is complete, but not the packages for pip and npm; they need Python 3.11 and Node.js 20")
}

/// Installs and uses the packages that [`pack`] has built.
pub(super) fn check() -> Result<()> {
    run(script("check.py").arg(directory()))
}

fn script(name: &str) -> Command {
    let mut python = Command::new("python3");
    python.arg(workspace::root().join("dist-agent/packages").join(name));
    python
}
