//! `cargo xtask dist`: builds the files for a release.
//!
//! ```text
//! static executable --+--> target/dist/dist-agent-VERSION-TARGET.tar.gz --> unpacked elsewhere, and tested
//! licences -----------+--> target/dist/pip, target/dist/npm --> installed in an empty folder, and tested
//! bill of materials --+
//! sources ---------------> packages for crates.io --> tested with a crate outside the workspace
//! ```

mod outside;
mod second_build;
mod program;
mod static_linking;
mod pip_and_npm;
mod packages;

mod bill_of_materials;
mod licenses;

mod crates;
mod tar;

use std::process::ExitCode;

use clap::Args;
use dist_agent_dev::session::exit_code;

#[derive(Args)]
pub struct Options {
    /// Build the packages for crates.io instead of the release archive and the packages for pip and npm
    #[arg(long)]
    crates: bool,
    /// Build everything, and test it. The packages for pip and npm are installed and used in an empty folder. Those for
    /// crates.io are used by a crate outside the workspace, with the newest versions of all dependencies. They must
    /// also compile with the lowest allowed versions of their direct dependencies. On Linux, the program must resolve
    /// host names among the libraries of a second distribution. The first program of each README must work with only
    /// the features that it names
    #[arg(long, conflicts_with = "crates")]
    check: bool,
    /// Check that the release archive is reproducible: build it again in another folder, and compare it with the
    /// archive that `cargo xtask dist` has built
    #[arg(long, conflicts_with_all = ["crates", "check"])]
    reproduce: bool,
}

/// Builds the archive or the packages, depending on the options.
pub fn run(options: &Options) -> ExitCode {
    let made = match options {
        Options { check: true, .. } => check(),
        Options { crates: true, .. } => packages::pack().map(drop),
        Options { reproduce: true, .. } => second_build::compare(),
        _ => program::pack().map(drop),
    };
    exit_code(made)
}

fn check() -> anyhow::Result<()> {
    let program = program::pack()?;
    if cfg!(target_os = "linux") {
        static_linking::check(&program)?;
    }
    pip_and_npm::check()?;
    outside::check()?;
    outside::check_first_programs()
}

pub use self::outside::resolve;
