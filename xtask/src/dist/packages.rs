//! `cargo xtask dist --crates`: builds the packages for crates.io.
//!
//! The packages are built from a copy of the repository. In that copy, the crate `quota` is renamed to
//! `dist-agent-quota`, because the name `quota` is taken on crates.io. Programs that get the crate from this
//! repository, and not from crates.io, still use the name `quota`.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context, Result, ensure};

use crate::workspace::{self, output, run};

/// The files that each package must have.
const REQUIRED_FILES: [&str; 3] = ["README.md", "LICENSE-APACHE", "LICENSE-MIT"];

/// The changes in the copy: the file, the text to replace, and the new text.
const RENAMED: [(&str, &str, &str); 4] = [
    ("quota/Cargo.toml", "name = \"quota\"\n", "name = \"dist-agent-quota\"\n"),
    ("quota/Cargo.toml", "[features]\n", "[lib]\nname = \"quota\"\n\n[features]\n"),
    ("Cargo.toml", "\nquota = { path", "\nquota = { package = \"dist-agent-quota\", path"),
    ("Cargo.lock", "\"quota\"", "\"dist-agent-quota\""),
];

/// Returns the folder for the packages and the copy of the repository.
pub(super) fn directory() -> PathBuf {
    workspace::target_directory().unwrap_or_else(|| workspace::root().join("target")).join("dist")
}

/// Packs all crates, and returns the paths of their packages.
pub(super) fn pack() -> Result<Vec<PathBuf>> {
    let sources = sources()?;
    let packed = directory().join("package");
    remove(&packed)?;
    let arguments = [
        "package",
        "--workspace",
        "--exclude=xtask",
        "--exclude=simulation",
        "--exclude=testkit",
        "--no-verify",
        "--allow-dirty",
        "--quiet",
    ];
    run(workspace::cargo(&arguments).env("CARGO_TARGET_DIR", directory()).current_dir(&sources))?;
    let mut packages = Vec::new();
    for entry in fs::read_dir(&packed).with_context(|| format!("cannot read {}", packed.display()))? {
        let path = entry?.path();
        if path.extension().is_some_and(|extension| extension == "crate") {
            check(&path)?;
            packages.push(path);
        }
    }
    packages.sort();
    for path in &packages {
        println!("{:>5} kB  {}", path.metadata()?.len() / 1_000, path.display());
    }
    println!("to publish them, in {}: cargo publish --workspace --allow-dirty", sources.display());
    Ok(packages)
}

fn check(package: &Path) -> Result<()> {
    let files = output(Command::new("tar").arg("tzf").arg(package))?;
    for wanted in REQUIRED_FILES {
        let is_there = files.lines().any(|file| file.split_once('/').is_some_and(|(_, name)| name == wanted));
        ensure!(
            is_there,
            "{} has no {wanted}: in the crate's folder, add a symlink to the repository's file",
            package.display()
        );
    }
    Ok(())
}

/// Copies the repository, and gives the crates in the copy the names that they have on crates.io. Returns the copy's
/// folder.
pub(super) fn sources() -> Result<PathBuf> {
    let copy = directory().join("sources");
    copy_repository(&copy)?;
    for (name, from, to) in RENAMED {
        let path = copy.join(name);
        let text = fs::read_to_string(&path).with_context(|| format!("cannot read {}", path.display()))?;
        ensure!(text.contains(from), "{name} no longer contains {from:?}: update {}", file!());
        fs::write(&path, text.replace(from, to))?;
    }
    Ok(copy)
}

/// Replaces the folder `copy` with a copy of the repository, including uncommitted changes.
pub(super) fn copy_repository(copy: &Path) -> Result<()> {
    remove(copy)?;
    fs::create_dir_all(copy)?;
    let git = |arguments: &[&str], place: &Path| {
        let mut command = Command::new("git");
        command.args(arguments).current_dir(place);
        command
    };
    // Make the copy a git repository, so that cargo records the commit and the crate's folder in each package. The
    // links in the packages' READMEs depend on this information.
    let root = workspace::root();
    output(git(&["clone", "--quiet", "--no-checkout", "."], &root).arg(copy))?;
    let files = output(&mut git(&["ls-files", "-z", "--cached", "--others", "--exclude-standard"], &root))?;
    for name in files.split_terminator('\0') {
        let (from, to) = (root.join(name), copy.join(name));
        // Git also lists deleted files, and lists nested repositories as folders. Skip both.
        if from.is_file() {
            fs::create_dir_all(to.parent().unwrap_or(copy))?;
            fs::copy(&from, &to).with_context(|| format!("cannot copy {name}"))?;
        }
    }
    output(&mut git(&["add", "--all"], copy)).map(drop)
}

/// Removes a folder, if there is one.
pub(super) fn remove(directory: &Path) -> Result<()> {
    match fs::remove_dir_all(directory) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
            Err(error).with_context(|| format!("cannot remove {}", directory.display()))
        }
        _ => Ok(()),
    }
}
