//! `cargo xtask dist`: packs the node's executable into an archive, for users without a Rust toolchain.

use std::{
    env, fs,
    fs::File,
    io::Write,
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

use anyhow::{Context, Result, bail, ensure};

use super::{
    bill_of_materials,
    crates::{self, Macros},
    licenses,
    packages::directory,
    pip_and_npm, static_linking, tar,
};
use crate::workspace::{self, output, run};

/// The cargo arguments for the node. They enable OpenTelemetry tracing, because users without a Rust toolchain cannot
/// rebuild the node to enable it.
const BUILD: [&str; 5] = ["--locked", "--package", "dist-agent", "--features", "otel"];

/// The substring that marks a target triple as Linux. For these targets, the C library is linked statically, so that
/// the executable runs on every Linux distribution. Operating systems other than Linux do not support static linking of
/// the C library.
const STATIC: &str = "-linux-";

/// The console script that tests the packed executable. It increments a counter repeatedly, and kills a node meanwhile.
const SMOKE_TEST_SCRIPT: &str = "command default counter c1 {\"add\":1}\ncount 1000 n2\n";

/// The name of the software bill of materials in the archive.
const BILL_OF_MATERIALS: &str = "dist-agent.cdx.json";

/// The variable from which the node's build takes the commit that `--help` shows.
pub(super) const COMMIT_VARIABLE: &str = "DIST_AGENT_COMMIT";

const CHECKSUMS: &str = "SHA256SUMS";
const CHECKSUM_TOOLS: [&[&str]; 2] = [&["sha256sum"], &["shasum", "--algorithm", "256"]];

/// Builds the node, packs it, and tests the archive. Then packs the archive's files for pip and npm. Returns the path
/// of the executable.
pub(super) fn pack() -> Result<PathBuf> {
    let (target, name) = (target()?, archive_folder()?);
    let program = build(&target)?;
    let root = workspace::root();
    // Include the licences of macros, because the code that a macro generates may be under the macro's licence.
    let mut files = licenses::files(&crates::list(&BUILD, Macros::Included)?, target.contains(STATIC))?;
    files.iter_mut().for_each(|file| file.name.insert_str(0, "licenses/"));
    let compiler = output(Command::new("rustc").arg("--version"))?;
    let bill = bill_of_materials::json(&crates::list(&BUILD, Macros::Excluded)?, &target, compiler.trim())?;
    files.push(tar::File { name: BILL_OF_MATERIALS.into(), is_program: false, content: bill.into_bytes() });
    let readme = include_str!("README.txt").into();
    files.push(tar::File { name: "README.txt".into(), is_program: false, content: readme });
    files.push(tar::File { name: "dist-agent".into(), is_program: true, content: fs::read(&program)? });
    for license in ["LICENSE-APACHE", "LICENSE-MIT"] {
        files.push(tar::File { name: license.into(), is_program: false, content: fs::read(root.join(license))? });
    }
    files.iter_mut().for_each(|file| file.name.insert_str(0, &format!("{name}/")));
    let archive = archive_name()?;
    compress(&tar::archive(files)?, &directory().join(&archive))?;
    let elsewhere = tempfile::tempdir()?;
    run(Command::new("tar").arg("xzf").arg(directory().join(&archive)).current_dir(&elsewhere))?;
    let unpacked = elsewhere.path().join(name);
    smoke_test(&unpacked)?;
    write_checksums(&directory())?;
    let kilobytes = directory().join(&archive).metadata()?.len() / 1_000;
    println!("{kilobytes} kB  {}, and {CHECKSUMS} beside it", directory().join(archive).display());
    pip_and_npm::pack(&unpacked)?;
    Ok(program)
}

/// Returns the file name of the archive for this machine.
pub(super) fn archive_name() -> Result<String> {
    Ok(format!("{}.tar.gz", archive_folder()?))
}

/// Returns the name of the only top-level folder in the archive.
fn archive_folder() -> Result<String> {
    Ok(format!("dist-agent-{}-{}", env!("CARGO_PKG_VERSION"), target()?))
}

fn target() -> Result<String> {
    Ok(output(Command::new("rustc").args(["--print", "host-tuple"]))?.trim().to_owned())
}

/// Returns [`COMMIT_VARIABLE`] if it is set. Otherwise asks git, which appends `-dirty` if files have been changed.
pub(super) fn commit() -> String {
    let mut git = Command::new("git");
    git.args(["describe", "--always", "--dirty", "--abbrev=12", "--exclude=*"]).current_dir(workspace::root());
    env::var(COMMIT_VARIABLE).or_else(|_| output(&mut git)).map_or("unknown".to_owned(), |text| text.trim().to_owned())
}

fn build(target: &str) -> Result<PathBuf> {
    // Remap the source paths that panic messages contain, so that the executable does not depend on where it was built.
    let cargo_home = env::var_os("CARGO_HOME").map(PathBuf::from).or_else(|| Some(env::home_dir()?.join(".cargo")));
    let cargo_home = cargo_home.context("cannot find cargo's home directory: set CARGO_HOME")?;
    // If several prefixes match a path, rustc uses the last one. So list the repository first, because it may contain
    // the other two folders.
    let folders = [
        (Some(workspace::root()), "dist-agent"),
        (workspace::target_directory(), "target"),
        (Some(cargo_home), "cargo"),
    ];
    let flags: Vec<String> = folders
        .into_iter()
        .filter_map(|(folder, name)| Some(format!("--remap-path-prefix={}={name}", folder?.display())))
        .collect();
    // Pass `--target`, so that cargo does not apply these flags to build scripts and procedural macros.
    let mut cargo = workspace::cargo(&[&["rustc", "--release", "--target", target], &BUILD[..]].concat());
    cargo.args(["--bin", "dist-agent"]);
    cargo.env("CARGO_ENCODED_RUSTFLAGS", flags.join("\x1f")).env("CARGO_PROFILE_RELEASE_STRIP", "symbols");
    // The C code of mimalloc contains `__DATE__` and `__TIME__`. This variable makes the C compiler use a fixed time.
    cargo.env("SOURCE_DATE_EPOCH", tar::MODIFICATION_TIME.to_string());
    cargo.env(COMMIT_VARIABLE, commit());
    let linking: &[&str] = if target.contains(STATIC) { &static_linking::FLAGS } else { &[] };
    let artifacts = workspace::build_with(cargo, linking)?.artifacts;
    let programs = artifacts.iter().filter_map(|artifact| artifact["executable"].as_str());
    programs.map(PathBuf::from).next_back().context("cargo built no program")
}

fn compress(archive: &[u8], path: &Path) -> Result<()> {
    fs::create_dir_all(directory())?;
    let file = File::create(path).with_context(|| format!("cannot write {}", path.display()))?;
    // `-n` omits the input's name and timestamp, so that the archive is reproducible.
    let mut gzip = Command::new("gzip").args(["-9", "-n"]).stdin(Stdio::piped()).stdout(file).spawn();
    let gzip = gzip.as_mut().map_err(|error| anyhow::anyhow!("cannot run gzip: {error}"))?;
    gzip.stdin.take().context("cannot write to gzip")?.write_all(archive)?;
    let status = gzip.wait()?;
    ensure!(status.success(), "gzip failed ({status})");
    Ok(())
}

/// Runs a cluster in the folder of the unpacked archive.
fn smoke_test(folder: &Path) -> Result<()> {
    let help = output(Command::new(folder.join("dist-agent")).arg("--help"))?;
    ensure!(help.contains(&commit()), "`--help` does not show the commit {}:\n{help}", commit());
    fs::write(folder.join("trial"), SMOKE_TEST_SCRIPT)?;
    let mut dev = Command::new(folder.join("dist-agent"));
    testkit::remove_cargo_run_variables(&mut dev);
    run(dev.args(["dev", "--script", "trial"]).current_dir(folder))
}

/// Writes the checksums of all archives in the folder. This includes any archives that were copied into the folder from
/// other machines.
fn write_checksums(directory: &Path) -> Result<()> {
    let mut names = Vec::new();
    for entry in fs::read_dir(directory)? {
        names.push(entry?.file_name());
    }
    names.retain(|name| name.to_string_lossy().ends_with(".tar.gz"));
    names.sort();
    for tool in CHECKSUM_TOOLS {
        let sums = Command::new(tool[0]).args(&tool[1..]).args(&names).current_dir(directory).output();
        match sums {
            Ok(sums) if sums.status.success() => return Ok(fs::write(directory.join(CHECKSUMS), sums.stdout)?),
            _ => {}
        }
    }
    bail!("cannot compute checksums: install sha256sum or shasum")
}
